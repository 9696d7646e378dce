//! What a roll call has found, and how the node's status tells it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::verdict::mark;
use potluck_proto::wire;
use tokio::time::Instant;

use crate::membership::View;

/// The result of a call.
pub(crate) struct Called {
    /// The marks of the nodes that report stripes for this one.
    pub(super) keepers: BTreeSet<u32>,
    /// This node's share of the missing stripes' bytes, for each vault that has some.
    pub(super) missing: BTreeMap<VaultId, u64>,
    /// Nodes that count as up, and did not answer.
    pub(super) silent: BTreeSet<NodeId>,
    /// The smallest n of the stripes that other nodes report; 1 if one of them cannot be read.
    pub(super) narrowest: Option<u8>,
    /// It is not certain that the missing stripes are still needed, some wait to be revived, or silent nodes may have
    /// the rest of one.
    pub(super) is_unconfirmed: bool,
    /// Holders knew no acknowledged stripes of these vaults that the rolls lacked.
    pub(super) is_sure: bool,
    /// This node keeps the rolls of all vaults.
    pub(super) has_all_vaults: bool,
    /// The state of things at its beginning.
    pub basis: Basis,
    pub(super) at: Instant,
}

/// What the result of a call depends on.
#[derive(Clone)]
pub(crate) struct Basis {
    pub(super) view: Arc<View>,
    /// The rolls' version, and figures that change with the store and the sweeps.
    pub(super) figures: [u64; 4],
}

impl Basis {
    pub(crate) fn is_as(&self, other: &Self) -> bool {
        self.figures == other.figures && self.view.up == other.view.up && self.view.digest == other.view.digest
    }
}

impl Called {
    /// Whether it left a question open.
    pub(super) fn is_open(&self) -> bool {
        self.is_unconfirmed || (!self.missing.is_empty() && !self.silent.is_empty())
    }

    pub(crate) fn to_wire(&self, now: &Basis, lags: bool) -> wire::RollCall {
        let view = &self.basis.view;
        let missing = (!self.missing.is_empty()).then(|| wire::Share {
            bytes: self.missing.values().sum(),
            vaults: self.missing.keys().map(|vault| mark(&vault.0)).collect(),
        });
        let absent = view.table.electors().filter(|node| !view.is_up(node) || self.silent.contains(node));
        wire::RollCall {
            age_ms: self.at.elapsed().as_millis() as u64,
            keepers: self.keepers.iter().copied().collect(),
            awaited: absent.filter(|_| missing.is_some()).map(|node| mark(&node.0)).collect(),
            missing,
            covers_all: self.is_sure && self.has_all_vaults && self.basis.figures[0] == now.figures[0],
            narrowest: self.narrowest.map(u32::from),
            lags,
        }
    }
}
