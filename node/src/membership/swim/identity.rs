//! How gossip identifies a node to foca, the SWIM library: by its id and an *incarnation* number.
//!
//! Once gossip has declared an incarnation down, that is final. A node that restarts, or that was wrongly declared
//! down, therefore continues with a higher one. The upper bits of an incarnation are the `start_count` in the node's
//! member record. The lower bits count the node's *refutations* since: how often it has contradicted being declared
//! down.

use foca::Identity;
use potluck_proto::id::NodeId;
use serde::{Deserialize, Serialize};

/// The number of low bits of an incarnation that count refutations.
const REFUTATION_BITS: u32 = 20;

/// The most by which a gossiped start count may exceed that in the node's record, which may be stale here. Without a
/// limit, a liar could give the node an incarnation that it can never exceed.
const MAX_STARTS_AHEAD: u64 = 1024;

/// A node's identity in gossip: its id and its incarnation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipIdentity {
    /// The node's id.
    pub node: [u8; 32],
    /// A higher number supersedes a lower one.
    pub incarnation: u64,
}

impl GossipIdentity {
    /// Returns the first incarnation of a node whose record has this `start_count`. Refutations count up from there.
    #[must_use]
    pub fn new(node: NodeId, start_count: u64) -> Self {
        Self { node: node.0, incarnation: start_count << REFUTATION_BITS }
    }
}

impl Identity for GossipIdentity {
    type Addr = [u8; 32];

    /// Never renews automatically: foca would answer each "down" message with several that provoke more of them.
    fn renew(&self) -> Option<Self> {
        None
    }

    fn addr(&self) -> [u8; 32] {
        self.node
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.incarnation > adversary.incarnation
    }
}

/// Returns whether an incarnation is plausible, given the `start_count` in the node's record. foca would accept any.
pub(super) fn is_plausible_incarnation(identity: &GossipIdentity, recorded_start_count: u64) -> bool {
    identity.incarnation >> REFUTATION_BITS <= recorded_start_count.saturating_add(MAX_STARTS_AHEAD)
}
