//! Statements by which the cluster's key lets a member invite, and takes that right back.
//!
//! Such a member is a *delegate*. It signs certificates with its node key, and puts its delegation into each. No date
//! plays a part, because a dismissed delegate could write any. Layout: FORMAT.md, "Mandates".

use bytes::Bytes;

use crate::encoding::{DecodeError, Encoder};
use crate::id::{ClusterId, NodeId};
use crate::key::{Context, SecretKey};
use crate::signed::{check, seal, signed_part};

/// Newest format version of a delegation.
pub const DELEGATION_VERSION: u16 = 1;

/// What a delegation says of its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Says {
    /// It may admit nodes and vaults.
    Invites = 1,
    /// It may not any more. Its certificates are void.
    Dismissed = 2,
    /// A delegate has admitted it, and it stays whatever becomes of that delegate.
    Endorsed = 3,
}

/// A statement about one node, signed by the cluster's key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Delegation {
    cluster: ClusterId,
    node: NodeId,
    number: u64,
    says: Says,
    bytes: Bytes,
}

impl Delegation {
    /// Makes a delegation. `number` is that of the node's last one plus one.
    #[must_use]
    pub fn issue(cluster: &SecretKey, node: NodeId, number: u64, says: Says) -> Self {
        let cluster_id = ClusterId::from(cluster.public());
        let mut encoder = Encoder::new();
        encoder.u16(DELEGATION_VERSION).raw(cluster_id.as_bytes()).raw(node.as_bytes()).u64(number).u8(says as u8);
        Self { cluster: cluster_id, node, number, says, bytes: seal(encoder, Context::Delegation, cluster) }
    }

    /// Reads a delegation and checks its signature by the cluster key that it names.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = signed_part(bytes, "mandate")?;
        decoder.version("mandate", DELEGATION_VERSION)?;
        let cluster: ClusterId = decoder.id("cluster")?;
        let node = decoder.id("node")?;
        let number = decoder.u64("number")?;
        let says = match decoder.u8("kind")? {
            1 => Says::Invites,
            2 => Says::Dismissed,
            3 => Says::Endorsed,
            _ => return Err(DecodeError::Invalid { field: "kind", why: "not that of a mandate" }),
        };
        decoder.finish()?;
        check(bytes, Context::Delegation, cluster.into(), "mandate")?;
        Ok(Self { cluster, node, number, says, bytes: Bytes::copy_from_slice(bytes) })
    }

    /// The cluster whose key has signed.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The node that it is about.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// What it says.
    #[must_use]
    pub fn says(&self) -> Says {
        self.says
    }

    /// Its number. The highest wins.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// The signed bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The delegation with the greater rank wins. With equal numbers that is the dismissal.
    pub(crate) fn rank(&self) -> (u64, Says) {
        (self.number, self.says)
    }
}
