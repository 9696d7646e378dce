//! *Shares*: each member may store as much in the cluster as its nodes contribute.
//!
//! Each node makes a usage report (`usage_report`), smoothed by daily samples (`history`). While devices store here,
//! `task` collects the other nodes' reports and computes each vault's `ShareBalance`. `rpc::quota` then enforces it.

pub(crate) mod history;
pub(crate) mod task;
pub(crate) mod usage_report;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use potluck_proto::id::VaultId;
use potluck_proto::sync::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::history::UsageHistory;
use crate::membership::View;
use crate::store::{ShardInfo, VaultTag};

/// A fifth of each disk belongs to no share. That leaves free space for bytes that no member is charged for.
const UNCLAIMED_DIVISOR: u64 = 5;

/// The pause between two rounds of collecting usage reports.
pub(crate) const ROUND_INTERVAL: Duration = Duration::from_secs(10);

/// A vault's usage at the last round, with the usage and the allowance of its member, who may have several vaults. All
/// are in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ShareBalance {
    /// The vault's usage on this node.
    pub(crate) local_bytes: u64,
    /// Its member's usage on all nodes.
    pub(crate) member_used: u64,
    /// Its member's allowance on all nodes.
    pub(crate) member_limit: u64,
    pub(crate) measured_at: Instant,
}

impl ShareBalance {
    /// Returns whether these figures are recent enough to refuse a shard for good, instead of asking for a retry.
    pub(crate) fn is_current(&self) -> bool {
        self.measured_at.elapsed() < 2 * ROUND_INTERVAL
    }
}

/// This node's state for enforcing shares.
pub(crate) struct ShareAccounts {
    pub(crate) history: Mutex<UsageHistory>,
    /// Repair recomputes this in its periodic pass over the local shards, and adjusts it for the shards that it moves
    /// in between.
    pub(crate) uncharged: Mutex<UnchargedBytes>,
    pub(crate) balances: Mutex<BTreeMap<VaultId, ShareBalance>>,
    /// Notified to request a new round.
    pub(crate) round_requested: Notify,
}

impl ShareAccounts {
    pub(crate) fn open(folder: &Path) -> io::Result<Self> {
        let history = Mutex::new(UsageHistory::read(folder)?);
        Ok(Self { history, uncharged: Mutex::default(), balances: Mutex::default(), round_requested: Notify::new() })
    }

    /// Returns a vault's balance if it is known, and requests a new round.
    pub(crate) fn balance_and_request_refresh(&self, vault: &VaultId) -> Option<ShareBalance> {
        self.round_requested.notify_one();
        self.balances.lock().get(vault).copied()
    }
}

/// The local bytes that count towards no member's share. There are two kinds:
///
/// - Extra copies of a shard. If two nodes have it, only the one that comes first in the stripe's preference list
///   charges for it.
/// - Pruned stripes without parity. A cluster of one node writes those. When more nodes join, the data is stored again
///   with parity, and the old stripes wait out the grace period. The founder should not pay for both.
#[derive(Debug, Default)]
pub(crate) struct UnchargedBytes {
    /// The bytes of each vault, which is identified by the first eight bytes of its id.
    by_vault: BTreeMap<VaultTag, u64>,
    /// How many more bytes without parity may go uncharged. A member could abuse the exemption as free storage, by
    /// writing such stripes and pruning them. So it is limited to the part of the disk that belongs to no share.
    parityless_budget: u64,
}

impl UnchargedBytes {
    /// Starts a count with no uncharged bytes. The budget for stripes without parity follows from the capacity that
    /// this node offers according to the member table in `view`.
    pub(crate) fn new(view: &View) -> Self {
        // While this node is alone, all stripes lack parity and none is exempt, so the budget is 0.
        let own_record = if view.ring.len() > 1 { view.table.record(&view.me) } else { None };
        let offered_bytes = own_record.map_or(0, |record| record.weight());
        Self { by_vault: BTreeMap::new(), parityless_budget: offered_bytes / UNCLAIMED_DIVISOR }
    }

    /// Exempts this many more bytes of a vault.
    pub(crate) fn add(&mut self, vault: VaultTag, bytes: u64) {
        *self.by_vault.entry(vault).or_default() += bytes;
    }

    /// Subtracts an extra copy that is no longer on this node.
    pub(crate) fn remove_extra_copy(&mut self, copy: &ShardInfo) {
        self.by_vault.entry(copy.vault).and_modify(|bytes| *bytes = bytes.saturating_sub(copy.len.into()));
    }

    /// Adds a shard without parity that only its vault's grace period still keeps.
    pub(crate) fn add_parityless(&mut self, shard: &ShardInfo) {
        let bytes = self.parityless_budget.min(shard.len.into());
        self.parityless_budget -= bytes;
        self.add(shard.vault, bytes);
    }

    /// Returns a vault's uncharged bytes.
    pub(crate) fn of_vault(&self, vault: &VaultId) -> u64 {
        self.by_vault.get(&vault.into()).copied().unwrap_or(0)
    }
}
