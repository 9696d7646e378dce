//! Asks another member for its status on behalf of this node's operator.
//!
//! The operator's command cannot ask by itself: it has this node's key, so members would take it for this node.

use std::time::Duration;

use potluck_proto::id::NodeId;
use potluck_proto::wire::{self, reply, request};

use super::Rpc;

const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// A node with a shorter uptime may not know yet which members are up.
const STARTUP_PERIOD: Duration = Duration::from_secs(30);

/// Returns a reply with the status of `node`, or an empty one if it does not answer.
pub(super) async fn fetch_status(rpc: &Rpc, node: NodeId) -> wire::AdminReply {
    let view = rpc.membership.view();
    let mut answer = wire::AdminReply::default();
    let call = request::Kind::Status(wire::Status::default());
    let may_be_up = view.is_up(&node) || rpc.ctx.uptime() < STARTUP_PERIOD;
    if may_be_up
        && let Some(peer) = view.peer(&node)
        && let Ok((reply::Kind::Status(status), _)) = rpc.ctx.endpoint.call(&peer, call, Vec::new(), CALL_TIMEOUT).await
    {
        answer.report = Some(status);
    }
    answer
}
