//! A node's vote on the cluster's scheme, as its advertisement carry it. The module `club` counts the votes.

use crate::encoding::{Decoder, Encoder};
use crate::stripe::Scheme;

/// The room that a cluster keeps free for the copies that later machines will bring.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reserve {
    None = 0,
    /// Three or more machines keep two copies, and room for a third.
    Kept = 1,
    /// A founder has stored too much for three copies.
    ForTwo = 2,
    /// One or two machines expect a third.
    ForThree = 3,
}

/// How a cluster codes new data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Decision {
    pub(crate) scheme: Scheme,
    pub(crate) reserve: Reserve,
}

/// A decision, and the ring that it holds for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RingDecision {
    pub(crate) decision: Decision,
    /// A hash of the machines' zones and sizes. It is 0 in a vote of version 0.5.
    pub(crate) ring: u64,
}

/// The scheme that a node holds the cluster to have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SchemeVote {
    pub(crate) present: RingDecision,
    /// What held before the ring last changed.
    pub(crate) former: Option<RingDecision>,
    /// The number of the person's choice that it follows on, or 0.
    pub(crate) choice: u64,
}

impl From<Scheme> for Decision {
    fn from(scheme: Scheme) -> Self {
        Self { scheme, reserve: Reserve::None }
    }
}

impl Decision {
    fn encode(self, encoder: &mut Encoder) {
        encoder.u8(self.scheme.k() as u8).u8(self.scheme.m() as u8).u8(self.reserve as u8);
    }

    fn decode(decoder: &mut Decoder<'_>) -> Option<Self> {
        let scheme = Scheme::new(decoder.u8("k").ok()?.into(), decoder.u8("m").ok()?.into()).ok()?;
        let reserves = [Reserve::None, Reserve::Kept, Reserve::ForTwo, Reserve::ForThree];
        let reserve = *reserves.get(usize::from(decoder.u8("reserve").ok()?))?;
        Some(Self { scheme, reserve })
    }
}

impl SchemeVote {
    pub(super) fn encode(self, encoder: &mut Encoder) {
        self.present.decision.encode(encoder);
        // Version 0.5 reads these as the room that was promised, and the bytes that were given for it. With the
        // largest promise it cuts nobody's room.
        encoder.u64(self.choice).u64(u64::MAX).u64(0);
        encoder.u64(self.present.ring);
        if let Some(former) = self.former {
            former.decision.encode(encoder);
            encoder.u64(former.ring);
        }
    }

    pub(super) fn decode(decoder: &mut Decoder<'_>) -> Option<Self> {
        let decision = Decision::decode(decoder)?;
        let choice = decoder.u64("choice").ok()?;
        decoder.u64("promised").ok()?;
        decoder.u64("given").ok()?;
        let ring = decoder.u64("ring").unwrap_or(0);
        let former = Decision::decode(decoder)
            .and_then(|decision| Some(RingDecision { decision, ring: decoder.u64("former ring").ok()? }));
        Some(Self { present: RingDecision { decision, ring }, former, choice })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vote_begins_as_in_version_0_5_and_reads_those() {
        let decision = Decision { scheme: Scheme::new(1, 1).unwrap(), reserve: Reserve::ForThree };
        let former = RingDecision { decision: Scheme::new(2, 2).unwrap().into(), ring: 8 };
        let vote = SchemeVote { present: RingDecision { decision, ring: 9 }, former: Some(former), choice: 7 };
        let mut encoder = Encoder::new();
        vote.encode(&mut encoder);
        assert_eq!(SchemeVote::decode(&mut Decoder::new(encoder.as_slice())), Some(vote));

        let released = [&[1, 1, 3][..], &7_u64.to_le_bytes(), &[0xff; 8], &[0; 8]].concat();
        assert!(encoder.as_slice().starts_with(&released));
        let read = SchemeVote::decode(&mut Decoder::new(&released));
        assert_eq!(read, Some(SchemeVote { present: RingDecision { decision, ring: 0 }, former: None, choice: 7 }));
    }
}
