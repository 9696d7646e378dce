//! How far a node can rely on its rolls. They lack what was acknowledged while it was off, suspended or leaving, until
//! other replicas have filled them.

use std::collections::BTreeSet;
use std::time::Duration;

use potluck_proto::id::{NodeId, VaultId};
use tokio::time::Instant;

use crate::membership::View;
use crate::store::VaultTag;

/// All holders have passed on what only they knew, once all members have been up for this long.
const CATCH_UP: Duration = Duration::from_secs(30);

/// A node was suspended if the time of day has gained so many milliseconds on its running time.
const SUSPENDED_MS: u64 = 10_000;

/// The released programs that keep no rolls, and so pass nothing on.
const WITHOUT_ROLLS: [&str; 2] = ["potluck 0.1.", "potluck 0.2."];

/// What a node has seen since it last may have missed commits.
#[derive(Debug, Default)]
pub(super) struct Assurance {
    /// Counts the times that it may have.
    pub(super) epoch: u64,
    /// The replicas that have had the same roll as this node.
    agreed: BTreeSet<(VaultTag, NodeId)>,
    /// Those among them that knew their rolls to be whole.
    whole: BTreeSet<(VaultTag, NodeId)>,
    /// The vaults that there were when this node first saw most members up. It has missed nothing of later ones.
    older: Option<BTreeSet<VaultTag>>,
    /// Since when holders may know stripes that are on no roll.
    unsure: Option<Instant>,
    /// Since when all members are up.
    all_up: Option<Instant>,
    has_met_older: bool,
    /// It has called a leave off or has found its folder to be an older copy, and has been unsure ever since.
    has_returned: bool,
    /// The time of day less the running time, at the last look.
    start_ms: Option<u64>,
}

/// The vaults whose heads this node replicates.
pub(super) fn replicated(view: &View) -> Vec<VaultId> {
    let vaults = view.table.vaults().map(|cert| cert.vault());
    vaults.filter(|vault| view.head_list(vault).contains(&view.me)).collect()
}

impl Assurance {
    /// That of a node that starts with empty rolls.
    pub(super) fn of_nothing(now: Instant) -> Self {
        Self { unsure: Some(now), ..Self::default() }
    }

    /// Notes that this node is back from a leave or an older image. It shares no node with the quorums of that time, so
    /// it proves nothing that others of its kind agree with it.
    pub(super) fn note_return(&mut self, now: Instant) {
        self.forget();
        (self.unsure, self.has_returned) = (Some(now), true);
    }

    /// Notes the time of day less the running time. Returns whether this node was suspended since the last call.
    pub(super) fn wakes(&mut self, start_ms: u64) -> bool {
        let wakes = self.start_ms.replace(start_ms).is_some_and(|last| start_ms.saturating_sub(last) >= SUSPENDED_MS);
        if wakes {
            self.forget();
        }
        wakes
    }

    fn forget(&mut self) {
        let Self { epoch, unsure, has_met_older, has_returned, start_ms, .. } = *self;
        *self = Self { epoch: epoch + 1, unsure, has_met_older, has_returned, start_ms, ..Self::default() };
    }

    /// Notes that another replica has the same roll of a vault. Returns whether it is news that its roll `is_whole`.
    pub(super) fn agree(&mut self, vault: VaultTag, node: NodeId, is_whole: bool) -> bool {
        self.agreed.insert((vault, node));
        is_whole && self.whole.insert((vault, node))
    }

    /// Takes in a view, and whether an older program `has_written` a head. Returns whether the rolls have all that
    /// holders know.
    pub(super) fn follow(&mut self, view: &View, has_written: bool, now: Instant) -> bool {
        if view.majority() && view.others_up().next().is_some() {
            self.older.get_or_insert_with(|| view.table.vaults().map(|cert| VaultTag::from(&cert.vault())).collect());
        }
        let is_older = |software: &str| WITHOUT_ROLLS.iter().any(|older| software.starts_with(older));
        if has_written || view.table.members().any(|record| is_older(&record.software)) {
            (self.unsure, self.has_met_older) = (Some(now), true);
        }
        let is_all_up = view.table.members().all(|record| view.is_up(&record.node()));
        self.all_up = is_all_up.then(|| self.all_up.unwrap_or(now));
        let has_caught_up = |since: Instant| self.all_up.is_some_and(|up| now - up.max(since) >= CATCH_UP);
        self.unsure =
            self.unsure.filter(|since| !has_caught_up(*since) && (self.has_met_older || !self.is_filled(view)));
        self.has_returned &= self.unsure.is_some();
        self.unsure.is_none()
    }

    /// Whether a node that started with empty rolls has no holder to wait for: all others are up and there is no vault
    /// yet, or half of the replicas have filled its rolls and know their own to be whole.
    fn is_filled(&self, view: &View) -> bool {
        if view.table.vaults().next().is_none() {
            return self.all_up.is_some() && view.others_up().next().is_some();
        }
        let is_whole = |vault: &VaultId| {
            let list = view.head_list(vault);
            2 * list.members().filter(|node| self.whole.contains(&(vault.into(), *node))).count() >= list.len()
        };
        let vaults = replicated(view);
        !vaults.is_empty() && vaults.iter().all(is_whole)
    }

    /// Whether this node may lack stripes that were acknowledged without it. Each is on the rolls of most replicas.
    pub(super) fn lags(&self, view: &View) -> bool {
        let is_behind = |vault: &VaultId| {
            let (list, tag) = (view.head_list(vault), VaultTag::from(vault));
            let agreed = list.members().filter(|node| *node == view.me || self.agreed.contains(&(tag, *node)));
            2 * agreed.count() < list.len() && self.older.as_ref().is_none_or(|older| older.contains(&tag))
        };
        let vaults = replicated(view);
        self.has_returned || (vaults.is_empty() && self.older.is_none()) || vaults.iter().any(is_behind)
    }
}
