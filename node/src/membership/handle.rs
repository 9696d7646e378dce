//! The bounded queue through which the rest of the node sends input to the failure detector in `swim`.

use bytes::Bytes;
use potluck_proto::id::NodeId;
use tokio::sync::mpsc;

/// The capacity of the queue. Further inputs are dropped, which SWIM tolerates like any lost datagram.
const QUEUE_CAPACITY: usize = 1024;

/// One input of the failure detector. The methods of `SwimHandle` describe the variants.
pub(super) enum SwimInput {
    Datagram(NodeId, Bytes),
    Contact(NodeId),
    Up(Vec<NodeId>),
}

/// The sending end of the queue.
#[derive(Clone)]
pub struct SwimHandle(mpsc::Sender<SwimInput>);

impl SwimHandle {
    /// Passes on a datagram from a node that TLS has authenticated.
    pub fn datagram(&self, from: NodeId, data: Bytes) {
        let _ = self.0.try_send(SwimInput::Datagram(from, data));
    }

    /// Reports that `node` has called or answered this one.
    pub(crate) fn report_contact(&self, node: NodeId) {
        let _ = self.0.try_send(SwimInput::Contact(node));
    }

    /// Reports the nodes that a peer sees as up.
    pub(crate) fn report_up(&self, nodes: Vec<NodeId>) {
        let _ = self.0.try_send(SwimInput::Up(nodes));
    }

    /// Returns whether the failure detector has stopped, because this node is shutting down.
    #[must_use]
    pub(crate) fn has_ended(&self) -> bool {
        self.0.is_closed()
    }
}

/// The receiving end of the queue, and a sending handle with which the failure detector's own probes report back.
pub(crate) struct SwimQueue(pub(super) mpsc::Receiver<SwimInput>, pub(super) SwimHandle);

/// Creates the queue.
#[must_use]
pub(crate) fn queue() -> (SwimHandle, SwimQueue) {
    let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
    let handle = SwimHandle(sender);
    (handle.clone(), SwimQueue(receiver, handle))
}
