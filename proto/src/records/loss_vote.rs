//! Votes by which a node's *witnesses* declare it lost, without an operator.
//!
//! Each node has up to 15 witnesses, chosen by hashing from the members. Once more than half of them report a long
//! absence, the node leaves the ring and stops being a witness itself. A vote names the *generation* (the sequence
//! number) of the node's member record, so the node's next record voids it. The node crate decides when to vote, and
//! the member table counts. Layout: FORMAT.md, "Votes".

use bytes::Bytes;

use crate::encoding::{DecodeError, Encoder};
use crate::id::{ClusterId, NodeId};
use crate::key::{SecretKey, SignatureContext};
use crate::signed::{check, seal, signed_part};

/// The newest format version of a vote.
pub(crate) const VOTE_VERSION: u16 = 1;

/// The most witnesses of a node.
pub const WITNESSES: usize = 15;

/// One witness's vote that a node is lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LossVote {
    cluster: ClusterId,
    about: NodeId,
    generation: u64,
    by: NodeId,
    bytes: Bytes,
}

impl LossVote {
    /// Signs, with the witness's key `by`, a vote that the node `about` is lost as of its record with this generation.
    #[must_use]
    pub fn cast(cluster: ClusterId, about: NodeId, generation: u64, by: &SecretKey, issued_ms: u64) -> Self {
        let witness = NodeId::from(by.public());
        let mut encoder = Encoder::new();
        encoder
            .u16(VOTE_VERSION)
            .raw(cluster.as_bytes())
            .raw(about.as_bytes())
            .u64(generation)
            .raw(witness.as_bytes())
            .u64(issued_ms);
        Self { cluster, about, generation, by: witness, bytes: seal(encoder, SignatureContext::Vote, by) }
    }

    /// Reads a vote and checks its witness' signature.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = signed_part(bytes, "vote")?;
        decoder.version("vote", VOTE_VERSION)?;
        let cluster = decoder.id("cluster")?;
        let about = decoder.id("node")?;
        let generation = decoder.u64("generation")?;
        let by: NodeId = decoder.id("witness")?;
        decoder.u64("issued")?;
        decoder.finish()?;
        check(bytes, SignatureContext::Vote, by.into(), "vote")?;
        Ok(Self { cluster, about, generation, by, bytes: Bytes::copy_from_slice(bytes) })
    }

    /// Returns the cluster that the vote is for.
    #[must_use]
    pub(crate) fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the absent node.
    #[must_use]
    pub(crate) fn about(&self) -> NodeId {
        self.about
    }

    /// Returns the newest generation of that node's record to which the vote applies.
    #[must_use]
    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the witness that has voted.
    #[must_use]
    pub(crate) fn by(&self) -> NodeId {
        self.by
    }

    /// Returns the signed bytes.
    #[must_use]
    pub(crate) fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Among a witness's votes about a node, the greater rank wins.
    pub(crate) fn rank(&self) -> (u64, &[u8]) {
        (self.generation, &self.bytes)
    }
}

/// Picks a node's witnesses from `others` by rendezvous hashing (Thaler and Ravishankar, 1998). A member that joins or
/// leaves changes at most one witness, whatever its capacity.
#[must_use]
pub fn witnesses(about: &NodeId, others: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
    let score = |node: &NodeId| {
        let mut hasher = blake3::Hasher::new();
        *hasher.update(about.as_bytes()).update(node.as_bytes()).finalize().as_bytes()
    };
    let others = others.into_iter().filter(|node| node != about);
    let mut scores: Vec<([u8; 32], NodeId)> = others.map(|node| (score(&node), node)).collect();
    scores.sort_unstable();
    scores.into_iter().take(WITNESSES).map(|(_, node)| node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn witnesses_hardly_change_with_the_members() {
        let node = |number: u8| NodeId([number; 32]);
        let all = (0..100).map(node).collect::<Vec<_>>();
        let about = node(7);
        let before = witnesses(&about, all.iter().copied());
        assert_eq!(before.len(), WITNESSES);
        assert!(!before.contains(&about));
        for gone in &all {
            let after = witnesses(&about, all.iter().copied().filter(|node| node != gone));
            let changed = after.iter().filter(|node| !before.contains(node)).count();
            assert_eq!(changed, usize::from(before.contains(gone)));
        }
        assert_eq!(witnesses(&about, [about, node(8)]), [node(8)]);
    }
}
