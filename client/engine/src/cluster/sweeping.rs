//! Announces a vault's sweeps to the nodes.

use std::time::Duration;

use bytes::Bytes;
use potluck_proto::id::VaultId;
use potluck_proto::wire::{self, reply, request};

use super::Cluster;

/// Timeout for a node's progress report.
const DEADLINE: Duration = Duration::from_secs(10);

impl Cluster {
    /// Announces a sweep to all reachable nodes and returns their progress.
    pub async fn follow_sweep(&self, vault: VaultId, sweep: u64) -> Vec<wire::FollowSweepReply> {
        let call = wire::FollowSweep { vault: Bytes::copy_from_slice(vault.as_bytes()), sweep };
        let replies = self.ask_holders(request::Kind::FollowSweep(call), DEADLINE).await;
        let progress = |(_, reply)| if let reply::Kind::FollowSweep(progress) = reply { Some(progress) } else { None };
        replies.into_iter().filter_map(progress).collect()
    }
}
