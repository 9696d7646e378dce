//! Which machines are new. A thief with a machine that invites can admit any number, so the others do not rely on a
//! machine until they have known it for 30 days, or the cluster's key has confirmed it.
//!
//! Each node and device goes by when it has first seen a machine itself: an inviter could write any date.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{MemberTable, SignedRecord, Standing};
use crate::clocks::Stamp;
use crate::encoding::{DecodeError, Decoder, Encoder};
use crate::id::NodeId;

/// How long a machine is new.
pub const VETTING: Duration = Duration::from_secs(30 * 86_400);

/// With fewer vetted machines, a cluster has no choice but to rely on its new ones.
pub const FEWEST_VETTED: usize = 3;

const VERSION: u16 = 1;

/// When each machine was first seen here. Layout: FORMAT.md, "Arrivals".
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Arrivals(BTreeMap<NodeId, Arrival>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Arrival {
    seen: Stamp,
    /// It was not there at the first look.
    has_joined: bool,
}

impl Arrivals {
    /// Notes the machines of a table. Returns whether there is anything to save.
    pub fn follow(&mut self, table: &MemberTable, now: Stamp) -> bool {
        let before = self.clone();
        let has_joined = !self.0.is_empty();
        for node in table.records().map(SignedRecord::node) {
            // A machine that hides as gone is in no notice, so its time starts when it shows itself.
            match table.standing(&node) {
                Some(Standing::Member) => {
                    _ = self.0.entry(node).or_insert(Arrival { seen: now, has_joined }).seen.mend(now)
                }
                Some(Standing::Lost) if self.0.get(&node).is_some_and(|it| it.seen.left(VETTING, now).is_zero()) => {}
                _ => _ = self.0.remove(&node),
            }
        }
        // A table that was lost fills again, and its machines are not new for that.
        if self.0.len() > 2 * super::MEMBER_LIMIT {
            self.0.retain(|node, _| table.record(node).is_some());
        }
        *self != before
    }

    /// The machines that have been known for long enough.
    #[must_use]
    pub fn aged(&self, now: Stamp) -> Aged {
        self.aged_by(|seen| seen.has_lasted(VETTING, now))
    }

    /// The same by the date alone, in milliseconds since 1970.
    #[must_use]
    pub fn aged_at(&self, wall_ms: u64) -> Aged {
        self.aged_by(|seen| seen.left(VETTING, Stamp { wall_ms: Some(wall_ms), running_ms: 0 }).is_zero())
    }

    /// The same by another rule, for a device, which has no running time.
    #[must_use]
    pub fn aged_by(&self, is_old: impl Fn(Stamp) -> bool) -> Aged {
        Aged(self.0.iter().filter(|(_, it)| is_old(it.seen)).map(|(node, _)| *node).collect())
    }

    /// When a machine has joined, in milliseconds since 1970; `None` if that was before the first look.
    #[must_use]
    pub fn joined_ms(&self, node: &NodeId) -> Option<u64> {
        self.0.get(node).filter(|it| it.has_joined)?.seen.wall_ms
    }

    /// The bytes of its file.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut encoder = Encoder::new();
        encoder.u16(VERSION);
        for (node, Arrival { seen, has_joined }) in &self.0 {
            seen.encode(encoder.raw(node.as_bytes()).u8((*has_joined).into()));
        }
        encoder.into_bytes()
    }

    /// Reads [`Arrivals::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = Decoder::new(bytes);
        let mut all = BTreeMap::new();
        decoder.version("arrivals", VERSION)?;
        while decoder.left() > 0 {
            let node = decoder.id("node")?;
            let has_joined = decoder.u8("joined")? == 1;
            all.insert(node, Arrival { seen: Stamp::decode(&mut decoder)?, has_joined });
        }
        Ok(Self(all))
    }
}

/// The machines that have been known for [`VETTING`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Aged(BTreeSet<NodeId>);

impl Aged {
    /// Whether a machine may be relied on.
    #[must_use]
    pub fn vets(&self, table: &MemberTable, node: &NodeId) -> bool {
        self.0.contains(node) || table.confirms(node)
    }

    /// The number of vetted machines on the ring, if some others are new and these can do without them.
    #[must_use]
    pub fn vetted_nodes(&self, table: &MemberTable) -> Option<usize> {
        let ring = || table.members().filter(|record| !record.leaving).map(SignedRecord::node);
        let vetted = ring().filter(|node| self.vets(table, node)).count();
        (FEWEST_VETTED..ring().count()).contains(&vetted).then_some(vetted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cert::{Issuer, MemberCert};
    use crate::key::SecretKey;
    use crate::member::MemberRecord;

    fn key(seed: u8) -> SecretKey {
        SecretKey::from_seed(&[seed; 32])
    }

    fn admit(table: &mut MemberTable, issuer: Issuer<'_>, seed: u8) -> NodeId {
        let cert = MemberCert::issue(issuer, key(seed).public().into(), "", 0, 0);
        let addresses = Vec::new();
        let software = String::new();
        let left = false;
        let leaving = false;
        let full = false;
        let record = MemberRecord {
            cert,
            generation: 1,
            life: 1,
            addresses,
            capacity: 1,
            left,
            leaving,
            full,
            fill: 0,
            software,
        };
        assert!(table.add_record(record.sign(&key(seed))));
        key(seed).public().into()
    }

    #[test]
    fn only_time_or_the_words_vet_a_delegates_guest_and_no_dismissal_does() {
        let cluster = key(1);
        let mut arrivals = Arrivals::default();
        let mut table = MemberTable::new(cluster.public().into());
        let day = |day: u64| Stamp { wall_ms: Some((1 + day) * 86_400_000), running_ms: day * 3 * 3_600_000 };
        let [founder, ..] = [2, 3, 4].map(|seed| admit(&mut table, (&cluster).into(), seed));
        table.merge(&table.delegation_entry(&cluster, founder));
        assert!(arrivals.follow(&table, day(0)) && !arrivals.follow(&table, day(1)));

        let delegation = table.delegation(&founder).cloned();
        let guests =
            [5, 6].map(|seed| admit(&mut table, Issuer { key: &key(2), delegation: delegation.as_ref() }, seed));
        arrivals.follow(&table, day(10));
        table.merge(&table.dismissal(&cluster, founder));
        assert_eq!([founder, guests[0]].map(|node| arrivals.joined_ms(&node)), [None, day(10).wall_ms]);
        assert_eq!([39, 40].map(|then| arrivals.aged(day(then)).vetted_nodes(&table)), [Some(3), None]);
        table.merge(&MemberTable::confirmation(&cluster, guests[1]));
        assert_eq!(guests.map(|node| arrivals.aged(day(11)).vets(&table, &node)), [false, true]);
        assert_eq!(Arrivals::decode(&arrivals.encode()).unwrap(), arrivals);

        for (generation, left, then) in [(2, true, 12), (3, false, 50)] {
            let old = MemberRecord::clone(table.record(&guests[0]).unwrap());
            table.add_record(MemberRecord { generation, left, ..old }.sign(&key(5)));
            arrivals.follow(&table, day(then));
        }
        assert_eq!(arrivals.joined_ms(&guests[0]), day(50).wall_ms, "it has hidden as gone");
    }
}
