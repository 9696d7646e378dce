//! The encoding of a node's vote on the cluster's scheme. It is the last part of the node's *advertisement*, a signed
//! entry of the member table.
//!
//! The module `capacity::cluster` casts and counts these votes. A vote names the ring that it applies to, and remembers
//! the decision for the previous ring, so that a scheme comes back when a lost node does. For example, four nodes use
//! 2+2, one is lost and the scheme narrows to 1+2, then the node returns and 2+2 applies again.

use crate::encoding::{Decoder, Encoder};
use crate::stripe::Scheme;

/// The capacity that a small cluster keeps free. Up to three nodes store plain copies instead of an erasure code, and
/// add a copy for each node that joins, so the same files will need more space later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CapacityReserve {
    /// Nothing is kept free.
    None = 0,
    /// A third node has joined, but the scheme has stayed at two copies. The space for a third copy stays free.
    KeptAfterThirdNode = 1,
    /// The cluster has only its first node, which has stored too much for three copies, and keeps space for two.
    ForTwoCopies = 2,
    /// The cluster has one or two nodes, and keeps space for three copies.
    ForThreeCopies = 3,
}

/// The scheme for new data, and the reserve that goes with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SchemeDecision {
    pub(crate) scheme: Scheme,
    pub(crate) reserve: CapacityReserve,
}

/// A decision, and the ring that it applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RingDecision {
    pub(crate) decision: SchemeDecision,
    /// A hash of the nodes' zones and capacities. It is 0 in a stored vote of version 0.5.
    pub(crate) ring_hash: u64,
}

/// One node's opinion of the cluster's scheme.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SchemeVote {
    /// The decision for the ring as the node last saw it.
    pub(crate) current: RingDecision,
    /// The decision that applied before the ring last changed.
    pub(crate) previous: Option<RingDecision>,
    /// People can also choose a scheme by hand, and those choices are numbered. This is the newest number that the node
    /// has seen, or 0. A vote that was cast before the newest choice counts as a vote for that choice.
    pub(crate) choice_number: u64,
}

impl From<Scheme> for SchemeDecision {
    fn from(scheme: Scheme) -> Self {
        Self { scheme, reserve: CapacityReserve::None }
    }
}

impl SchemeDecision {
    fn encode(self, encoder: &mut Encoder) {
        encoder.u8(self.scheme.k() as u8).u8(self.scheme.m() as u8).u8(self.reserve as u8);
    }

    fn decode(decoder: &mut Decoder<'_>) -> Option<Self> {
        let scheme = Scheme::new(decoder.u8("k").ok()?.into(), decoder.u8("m").ok()?.into()).ok()?;
        let reserves = [
            CapacityReserve::None,
            CapacityReserve::KeptAfterThirdNode,
            CapacityReserve::ForTwoCopies,
            CapacityReserve::ForThreeCopies,
        ];
        let reserve = *reserves.get(usize::from(decoder.u8("reserve").ok()?))?;
        Some(Self { scheme, reserve })
    }
}

impl SchemeVote {
    pub(super) fn encode(self, encoder: &mut Encoder) {
        self.current.decision.encode(encoder);
        // Two filler words follow the choice. Version 0.5 gave them a meaning, and every reader still skips them.
        encoder.u64(self.choice_number).u64(u64::MAX).u64(0);
        encoder.u64(self.current.ring_hash);
        if let Some(former) = self.previous {
            former.decision.encode(encoder);
            encoder.u64(former.ring_hash);
        }
    }

    /// Returns `None` if the advertisement ends before the vote, or if the vote is invalid.
    pub(super) fn decode(decoder: &mut Decoder<'_>) -> Option<Self> {
        let decision = SchemeDecision::decode(decoder)?;
        let choice_number = decoder.u64("choice").ok()?;
        // Skip the two filler words.
        decoder.u64("promised").ok()?;
        decoder.u64("given").ok()?;
        let ring_hash = decoder.u64("ring").unwrap_or(0);
        let previous = SchemeDecision::decode(decoder)
            .and_then(|decision| Some(RingDecision { decision, ring_hash: decoder.u64("former ring").ok()? }));
        Some(Self { current: RingDecision { decision, ring_hash }, previous, choice_number })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layout_extends_that_of_version_0_5() {
        let decision = SchemeDecision { scheme: Scheme::new(1, 1).unwrap(), reserve: CapacityReserve::ForThreeCopies };
        let former = RingDecision { decision: Scheme::new(2, 2).unwrap().into(), ring_hash: 8 };
        let vote =
            SchemeVote { current: RingDecision { decision, ring_hash: 9 }, previous: Some(former), choice_number: 7 };
        let mut encoder = Encoder::new();
        vote.encode(&mut encoder);
        assert_eq!(SchemeVote::decode(&mut Decoder::new(encoder.as_slice())), Some(vote));

        let released = [&[1, 1, 3][..], &7_u64.to_le_bytes(), &[0xff; 8], &[0; 8]].concat();
        assert!(encoder.as_slice().starts_with(&released));
        let read = SchemeVote::decode(&mut Decoder::new(&released));
        assert_eq!(
            read,
            Some(SchemeVote { current: RingDecision { decision, ring_hash: 0 }, previous: None, choice_number: 7 })
        );
    }
}
