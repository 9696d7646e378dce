//! The bounded queue through which the rest of the node feeds failure detection. Input that does not fit is dropped.

use bytes::Bytes;
use potluck_proto::id::NodeId;
use tokio::sync::mpsc;

/// Datagrams and exchanges waiting for the protocol; more are dropped, as datagrams may be.
const QUEUE: usize = 1024;

pub(super) enum Input {
    Datagram(NodeId, Bytes),
    Heard(NodeId),
    Up(Vec<NodeId>),
}

/// Where datagrams and news for the protocol are handed in.
#[derive(Clone)]
pub struct SwimHandle(mpsc::Sender<Input>);

impl SwimHandle {
    /// A datagram from a node, as TLS proved it.
    pub fn datagram(&self, from: NodeId, data: Bytes) {
        let _ = self.0.try_send(Input::Datagram(from, data));
    }

    /// This node was called by another, or answered by it.
    pub fn hear(&self, node: NodeId) {
        let _ = self.0.try_send(Input::Heard(node));
    }

    /// Another member says that it reaches these nodes.
    pub fn hear_up(&self, nodes: Vec<NodeId>) {
        let _ = self.0.try_send(Input::Up(nodes));
    }

    /// Whether the protocol has ended: this node has said goodbye, or is about to.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.0.is_closed()
    }
}

/// What was handed in and waits for the protocol.
pub struct SwimQueue(pub(super) mpsc::Receiver<Input>, pub(super) SwimHandle);

/// Makes the queue between those who hear others and the protocol.
#[must_use]
pub fn queue() -> (SwimHandle, SwimQueue) {
    let (sender, receiver) = mpsc::channel(QUEUE);
    let handle = SwimHandle(sender);
    (handle.clone(), SwimQueue(receiver, handle))
}
