//! Removal statements, by which the *cluster key*, the secret key that governs membership, takes a node out of the
//! cluster.
//!
//! A node that is declared *lost* becomes a member again if it runs and signs a newer record, which has a higher
//! *generation*. A node that is *evicted* cannot return.

use bytes::Bytes;

use super::MEMBER_VERSION;
use crate::encoding::{DecodeError, Encoder};
use crate::id::{ClusterId, NodeId};
use crate::key::{SecretKey, SignatureContext};
use crate::signed::{check, seal, signed_part};

/// Why the cluster key has removed a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RemovalReason {
    /// The node and its data are gone. A record with a higher generation overrides this.
    Lost {
        /// The newest generation that is declared lost.
        generation: u64,
    },
    /// The node is expelled permanently.
    Evicted,
}

/// A statement by the cluster key that a node is lost or evicted.
#[derive(Clone, PartialEq, Eq)]
pub struct RemovalStatement {
    pub(super) cluster: ClusterId,
    pub(super) node: NodeId,
    pub(super) reason: RemovalReason,
    pub(super) issued_ms: u64,
    pub(super) bytes: Bytes,
}

impl RemovalStatement {
    /// Signs a statement that removes `node`.
    #[must_use]
    pub fn issue(cluster: &SecretKey, node: NodeId, reason: RemovalReason, issued_ms: u64) -> Self {
        let cluster_id = ClusterId::from(cluster.public());
        let (kind, generation) = match reason {
            RemovalReason::Lost { generation } => (1, generation),
            RemovalReason::Evicted => (2, 0),
        };
        let mut encoder = Encoder::new();
        encoder
            .u16(MEMBER_VERSION)
            .raw(cluster_id.as_bytes())
            .raw(node.as_bytes())
            .u8(kind)
            .u64(generation)
            .u64(issued_ms);
        let bytes = seal(encoder, SignatureContext::RemovalStatement, cluster);
        Self { cluster: cluster_id, node, reason, issued_ms, bytes }
    }

    /// Reads a statement and checks its signature by the cluster key that it names.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = signed_part(bytes, "statement")?;
        decoder.version("statement", MEMBER_VERSION)?;
        let cluster: ClusterId = decoder.id("cluster")?;
        let node = decoder.id("node")?;
        let kind = decoder.u8("verdict")?;
        let generation = decoder.u64("generation")?;
        let issued_ms = decoder.u64("issued")?;
        decoder.finish()?;
        let reason = match kind {
            1 => RemovalReason::Lost { generation },
            2 => RemovalReason::Evicted,
            _ => return Err(DecodeError::Invalid { field: "verdict", why: "neither lost nor evicted" }),
        };
        check(bytes, SignatureContext::RemovalStatement, cluster.into(), "statement")?;
        Ok(Self { cluster, node, reason, issued_ms, bytes: Bytes::copy_from_slice(bytes) })
    }

    /// The signed bytes.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The statement with the greater rank wins.
    pub(super) fn rank(&self) -> (RemovalReason, &[u8]) {
        (self.reason, &self.bytes)
    }
}
