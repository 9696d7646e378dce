//! Asks a shard's new holder whether this node is the one to rebuild it. The rules are in [`sharing`].

use std::time::Duration;

use bytes::Bytes;
use potluck_proto::id::NodeId;
use potluck_proto::stripe::SignedHeader;
use potluck_proto::wire::{self, reply, request};
use tokio::time::sleep;

use super::Round;
use crate::metrics::label::AuditResult;
use crate::policy::sharing;
use crate::repair::challenge::{CALL_DEADLINE, challenge_by};

/// How often a node asks whether another one is done with a shard.
pub(super) const POLL: Duration = Duration::from_secs(2);

pub(super) enum Turn {
    Ours,
    /// Another holder is at it.
    Theirs,
    /// Another holder has done it, and the target has proved that.
    Done,
}

impl Round<'_> {
    pub(super) fn is_shared(&self, header: &SignedHeader) -> bool {
        sharing::is_large(header.shard_len) && sharing::is_known_to_all(&self.view.table)
    }

    /// Returns once a faster holder has brought a shard to its target, so that a slow line is free for other work.
    pub(super) async fn overtaken(&self, header: &SignedHeader, (index, target): (usize, NodeId)) {
        loop {
            sleep(5 * POLL).await;
            if matches!(self.turn(header, index, target, Duration::ZERO).await, Turn::Done) {
                return;
            }
        }
    }

    /// In any doubt it is this node's turn. So a false answer delays a repair, but does not prevent it.
    pub(super) async fn turn(&self, header: &SignedHeader, index: usize, target: NodeId, waited: Duration) -> Turn {
        let (core, view, stripe) = (self.core, self.view, header.id());
        let takes = self.lines.lock().repair_time(header.shard_len);
        // A node that has failed an audit of this stripe could pass the next one by luck.
        let is_believed = target != view.me && core.failed_audits.of(&stripe).iter().all(|(node, _)| *node != target);
        let Some(peer) = view.peer(&target).filter(|_| self.is_shared(header) && is_believed) else {
            return Turn::Ours;
        };
        let call = request::Kind::Rebuilding(wire::Rebuilding {
            stripe: Bytes::copy_from_slice(stripe.as_bytes()),
            index: index as u32,
            takes_ms: u32::try_from(takes.as_millis()).unwrap_or(u32::MAX),
        });
        let Ok((reply::Kind::Rebuilding(reply), _)) = core.endpoint.call(&peer, call, Vec::new(), CALL_DEADLINE).await
        else {
            return Turn::Ours;
        };
        if reply.is_held && challenge_by(core, view, header, target, index).await == AuditResult::Passed {
            Turn::Done
        } else if reply.is_awaited && waited < 2 * sharing::overdue(takes) {
            Turn::Theirs
        } else {
            Turn::Ours
        }
    }
}
