//! How far a node can rely on its list. It lacks what was acknowledged while it was off, suspended or leaving, until
//! other replicas have filled it.

use std::collections::BTreeSet;
use std::time::Duration;

use potluck_proto::id::{NodeId, VaultId};
use tokio::time::Instant;

use super::Inventory;
use crate::membership::View;
use crate::store::VaultTag;

/// All holders have passed on what only they knew, once all members have been up for this long.
const CATCH_UP: Duration = Duration::from_secs(30);

/// A node was suspended if the time of day has gained so many milliseconds on its running time.
const SUSPENDED_MS: u64 = 10_000;

/// What a node has seen since it last may have missed commits.
#[derive(Debug, Default)]
pub(super) struct Assurance {
    /// Counts the times that it may have.
    pub(super) epoch: u64,
    /// The replicas that have had the same list as this node.
    agreed: BTreeSet<(VaultTag, NodeId)>,
    /// Those among them that knew their lists to be whole.
    whole: BTreeSet<(VaultTag, NodeId)>,
    /// The vaults that there were when this node first saw most members up. It has missed nothing of later ones.
    older: Option<BTreeSet<VaultTag>>,
    /// Since when holders may know stripes that are on no list.
    unsure: Option<Instant>,
    /// Since when all members are up.
    all_up: Option<Instant>,
    /// It has called a leave off or has found its folder to be an older copy, and has been unsure ever since.
    has_returned: bool,
    /// The time of day less the running time, at the last look.
    start_ms: Option<u64>,
}

/// The vaults whose heads this node replicates.
pub(crate) fn replicated(view: &View) -> Vec<VaultId> {
    let vaults = view.table.vaults().map(|cert| cert.vault());
    vaults.filter(|vault| view.head_list(vault).contains(&view.me)).collect()
}

impl Assurance {
    /// Notes that the list was empty or damaged at the start.
    pub(super) fn note_gap(&mut self, now: Instant) {
        self.unsure = Some(now);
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
        let Self { epoch, unsure, has_returned, start_ms, .. } = *self;
        *self = Self { epoch: epoch + 1, unsure, has_returned, start_ms, ..Self::default() };
    }

    /// Notes that another replica has the same list of a vault. Returns whether it is news that its list `is_whole`.
    pub(super) fn agree(&mut self, vault: VaultTag, node: NodeId, is_whole: bool) -> bool {
        self.agreed.insert((vault, node));
        is_whole && self.whole.insert((vault, node))
    }

    /// Applies a new view. Returns whether the list contains every stripe that any holder knows.
    pub(super) fn follow(&mut self, view: &View, now: Instant) -> bool {
        if view.majority() && view.others_up().next().is_some() {
            self.older.get_or_insert_with(|| view.table.vaults().map(|cert| VaultTag::from(&cert.vault())).collect());
        }
        let is_all_up = view.table.members().all(|record| view.is_up(&record.node()));
        self.all_up = is_all_up.then(|| self.all_up.unwrap_or(now));
        let has_caught_up = |since: Instant| self.all_up.is_some_and(|up| now - up.max(since) >= CATCH_UP);
        self.unsure = self.unsure.filter(|since| !has_caught_up(*since) && !self.is_filled(view));
        self.has_returned &= self.unsure.is_some();
        self.unsure.is_none()
    }

    /// Whether a node that started with an empty list has no holder to wait for: all others are up and there is no
    /// vault yet, or half of the replicas have filled its list and know their own to be whole.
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

    /// Whether this node may lack stripes that were acknowledged without it. Each is on the lists of most replicas.
    pub(super) fn lags(&self, view: &View) -> bool {
        let is_behind = |vault: &VaultId| {
            let list = view.head_list(vault);
            let tag = VaultTag::from(vault);
            let agreed = list.members().filter(|node| *node == view.me || self.agreed.contains(&(tag, *node)));
            2 * agreed.count() < list.len() && self.older.as_ref().is_none_or(|older| older.contains(&tag))
        };
        let vaults = replicated(view);
        self.has_returned || (vaults.is_empty() && self.older.is_none()) || vaults.iter().any(is_behind)
    }
}

impl Inventory {
    /// Notes that this node is back from a leave or from an older image, and may lack any commit of that time.
    pub(crate) fn note_return(&self) {
        let mut state = self.state.lock();
        state.assurance.note_return(Instant::now());
        state.is_whole = false;
        self.sharing_due.notify_one();
    }

    /// Notes the time of day less the running time. It leaps when the node has been suspended.
    pub(crate) fn note_start(&self, start_ms: u64) {
        if self.state.lock().assurance.wakes(start_ms) {
            self.sharing_due.notify_one();
            self.ask_all();
        }
    }

    /// Notes that another replica has the same list of a vault, and whether it knows that to be whole.
    pub(crate) fn agree(&self, vault: VaultTag, node: NodeId, is_whole: bool) {
        if self.state.lock().assurance.agree(vault, node, is_whole) {
            self.following_due.notify_one();
        }
    }

    /// Whether no holder knows an acknowledged stripe that is not listed here.
    pub(crate) fn is_whole(&self) -> bool {
        self.state.lock().is_whole
    }

    /// Whether every acknowledged stripe of the replicated vaults is listed here.
    pub(crate) fn lists_all(&self, view: &View) -> bool {
        let state = self.state.lock();
        state.is_whole && !state.assurance.lags(view)
    }

    /// Counts the times that this node may have missed commits.
    pub(crate) fn epoch(&self) -> u64 {
        self.state.lock().assurance.epoch
    }
}
