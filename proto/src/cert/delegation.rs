//! Delegations: statements by which the cluster key lets a node invite others, or takes that right back.
//!
//! The *cluster key* is the secret key whose public half is the cluster's id. A node that may invite is a *delegate*.
//! It signs certificates with its node key, and embeds its delegation in each. Validity never depends on a date,
//! because a dismissed delegate could backdate its certificates. Layout: FORMAT.md, "Delegations".
//!
//! Decoding errors call a delegation by its old name, "mandate".

use bytes::Bytes;

use crate::encoding::{DecodeError, Encoder};
use crate::id::{ClusterId, NodeId};
use crate::key::{SecretKey, SignatureContext};
use crate::signed::{check, seal, signed_part};

/// The newest format version of a delegation.
pub(crate) const DELEGATION_VERSION: u16 = 1;

/// What a delegation states about its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum DelegationKind {
    /// The node may admit nodes and vaults.
    MayInvite = 1,
    /// The node may no longer admit any. The certificates that it has signed are void.
    Dismissed = 2,
    /// The node was admitted by a delegate, and stays a member even if that delegate is dismissed.
    Endorsed = 3,
}

/// A statement about one node, signed by the cluster's key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Delegation {
    cluster: ClusterId,
    node: NodeId,
    number: u64,
    kind: DelegationKind,
    bytes: Bytes,
}

impl Delegation {
    /// Signs a delegation. `number` must be one more than that of the node's previous delegation.
    #[must_use]
    pub(crate) fn issue(cluster: &SecretKey, node: NodeId, number: u64, kind: DelegationKind) -> Self {
        let cluster_id = ClusterId::from(cluster.public());
        let mut encoder = Encoder::new();
        encoder.u16(DELEGATION_VERSION).raw(cluster_id.as_bytes()).raw(node.as_bytes()).u64(number).u8(kind as u8);
        Self { cluster: cluster_id, node, number, kind, bytes: seal(encoder, SignatureContext::Delegation, cluster) }
    }

    /// Reads a delegation and checks its signature by the cluster key that it names.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = signed_part(bytes, "mandate")?;
        decoder.version("mandate", DELEGATION_VERSION)?;
        let cluster: ClusterId = decoder.id("cluster")?;
        let node = decoder.id("node")?;
        let number = decoder.u64("number")?;
        let kind = match decoder.u8("kind")? {
            1 => DelegationKind::MayInvite,
            2 => DelegationKind::Dismissed,
            3 => DelegationKind::Endorsed,
            _ => return Err(DecodeError::Invalid { field: "kind", why: "not that of a mandate" }),
        };
        decoder.finish()?;
        check(bytes, SignatureContext::Delegation, cluster.into(), "mandate")?;
        Ok(Self { cluster, node, number, kind, bytes: Bytes::copy_from_slice(bytes) })
    }

    /// Returns the cluster whose key has signed.
    #[must_use]
    pub(crate) fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the node that the delegation is about.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Returns what the delegation states.
    #[must_use]
    pub(crate) fn kind(&self) -> DelegationKind {
        self.kind
    }

    /// Returns the sequence number. The highest wins.
    #[must_use]
    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    /// Returns the signed bytes.
    #[must_use]
    pub(crate) fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Orders the delegations of one node: the greater rank wins. With equal numbers, a dismissal wins.
    pub(crate) fn rank(&self) -> (u64, DelegationKind) {
        (self.number, self.kind)
    }
}
