//! The shards that a node has claimed but failed to prove in an audit. They count as missing until it proves them.
//!
//! A shard that a node fails to revive from its trash is recorded here too. Before repair rebuilds a recorded shard, it
//! asks the node to send the whole shard, since the node may have it again.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::sync::Mutex;

/// The most stripes that are tracked. Claims about further ones are believed.
const MAX_STRIPES: usize = 65_536;

/// The failed claims, by stripe.
#[derive(Debug, Default)]
pub struct FailedAudits(Mutex<BTreeMap<StripeId, BTreeSet<(NodeId, usize)>>>);

impl FailedAudits {
    /// Records that a node did not prove this shard.
    pub fn add(&self, stripe: StripeId, node: NodeId, index: usize) {
        let mut stripes = self.0.lock();
        if stripes.len() < MAX_STRIPES || stripes.contains_key(&stripe) {
            stripes.entry(stripe).or_default().insert((node, index));
        }
    }

    /// Clears an entry: the node has proved the shard, or no longer claims it.
    pub(crate) fn remove(&self, stripe: &StripeId, node: NodeId, index: usize) {
        let mut stripes = self.0.lock();
        if let Some(claims) = stripes.get_mut(stripe) {
            claims.remove(&(node, index));
            if claims.is_empty() {
                stripes.remove(stripe);
            }
        }
    }

    /// Returns a stripe's failed claims, as node and index.
    #[must_use]
    pub fn of(&self, stripe: &StripeId) -> BTreeSet<(NodeId, usize)> {
        self.0.lock().get(stripe).cloned().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use potluck_proto::stripe::Scheme;

    use super::super::plan::{RepairStep, StripeFacts, plan};
    use super::*;
    use crate::repair::policy::census::{Census, HeadReference};
    use crate::store::VaultTag;

    #[test]
    fn an_unproved_shard_is_rebuilt_elsewhere() {
        let nodes: Vec<NodeId> = (1..=5).map(|number| NodeId([number; 32])).collect();
        let up = nodes.iter().copied().collect();
        let held = |index: usize| BTreeSet::from([index]);
        let mut census = Census {
            scheme: Scheme::new(2, 2).unwrap(),
            shard_len: 1,
            vault: VaultTag::default(),
            was_ever_readable: true,
            head_reference: HeadReference::NoInventory,
            upload_deadline: None,
            is_vault_being_deleted: false,
            live: (0..3).map(|index| (nodes[index], held(index))).collect(),
            trash: BTreeMap::from([(nodes[3], held(3))]),
            uncounted: BTreeMap::new(),
            homes: BTreeSet::new(),
            absent: BTreeMap::new(),
        };
        let steps = |census: &Census| {
            let facts = StripeFacts { rebuild_targets: &nodes, ..census.facts(&nodes, &up) };
            plan(&facts).steps
        };
        assert_eq!(steps(&census), [RepairStep::Revive { node: nodes[3], index: 3 }]);
        census.ignore_claim(nodes[3], 3);
        assert!(matches!(&steps(&census)[..], [RepairStep::Rebuild { index: 3, .. }]), "{:?}", steps(&census));
        census.ignore_claim(nodes[0], 0);
        assert!(!census.claims(&nodes[0], 0) && census.claims(&nodes[1], 1));
        assert_eq!(steps(&census).len(), 2);
        assert_eq!(census.uncounted.len(), 2, "they may still be read from");
    }

    #[test]
    fn failed_claims_are_kept_until_proved_and_memory_is_bounded() {
        let failed_audits = FailedAudits::default();
        let node = NodeId([7; 32]);
        let stripe = |number: usize| {
            let mut id = [0; 32];
            id[..8].copy_from_slice(&(number as u64).to_be_bytes());
            StripeId(id)
        };
        for number in 0..MAX_STRIPES + 10 {
            failed_audits.add(stripe(number), node, 3);
        }
        assert!(failed_audits.of(&stripe(MAX_STRIPES)).is_empty(), "no room");
        failed_audits.add(stripe(5), node, 4);
        assert_eq!(failed_audits.of(&stripe(5)), BTreeSet::from([(node, 3), (node, 4)]));
        failed_audits.remove(&stripe(5), node, 3);
        failed_audits.remove(&stripe(5), node, 4);
        assert!(failed_audits.of(&stripe(5)).is_empty());
        failed_audits.add(stripe(MAX_STRIPES), node, 3);
        assert_eq!(failed_audits.of(&stripe(MAX_STRIPES)).len(), 1, "there is room again");
    }
}
