//! The bounded queue through which the rest of the node feeds failure detection.

use bytes::Bytes;
use potluck_proto::id::NodeId;
use tokio::sync::mpsc;

/// Most inputs that wait for the protocol. Further ones are dropped, as any datagram may be.
const QUEUE: usize = 1024;

pub(super) enum Input {
    Datagram(NodeId, Bytes),
    Heard(NodeId),
    Up(Vec<NodeId>),
}

/// The sending end of the queue.
#[derive(Clone)]
pub struct SwimHandle(mpsc::Sender<Input>);

impl SwimHandle {
    /// Passes on a datagram from a node that TLS has authenticated.
    pub fn datagram(&self, from: NodeId, data: Bytes) {
        let _ = self.0.try_send(Input::Datagram(from, data));
    }

    /// Reports that `node` has called or answered this one.
    pub fn hear(&self, node: NodeId) {
        let _ = self.0.try_send(Input::Heard(node));
    }

    /// Reports the nodes that another member says it reaches.
    pub fn hear_up(&self, nodes: Vec<NodeId>) {
        let _ = self.0.try_send(Input::Up(nodes));
    }

    /// Whether the protocol has ended: this node has said goodbye, or is about to.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.0.is_closed()
    }
}

/// The receiving end of the queue.
pub struct SwimQueue(pub(super) mpsc::Receiver<Input>, pub(super) SwimHandle);

/// Creates the queue.
#[must_use]
pub fn queue() -> (SwimHandle, SwimQueue) {
    let (sender, receiver) = mpsc::channel(QUEUE);
    let handle = SwimHandle(sender);
    (handle.clone(), SwimQueue(receiver, handle))
}
