//! Merges the histories of a vault's heads that several nodes report into one, with a trustworthy time for each head.
//!
//! After a theft, the owner goes back to the state before a given time. So a minority of wrong clocks or lying nodes
//! must not be able to move a head across that time. A head *includes* its ancestors, those whose version vectors it
//! dominates.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::head::{Causality, SignedHead};
use crate::wire;

/// The most heads that are taken from one node. An honest node keeps fewer.
const HEADS_LIMIT: usize = 1024;

/// A head with its time, in milliseconds since 1970.
struct DatedHead {
    time_ms: u64,
    head: SignedHead,
    /// How many nodes have reported the head.
    reporters: usize,
}

impl DatedHead {
    fn includes(&self, other: &Self) -> bool {
        self.head.vector.compare(&other.head.vector) == Causality::After
    }
}

/// Returns the heads in these nodes' histories that `verify` accepts, oldest first, each with its time in milliseconds
/// since 1970.
///
/// A head's time is the median of the nodes' times, or the later of two middle ones, because a head that is dated too
/// early would count as from before a theft. No head is dated before one that it includes. If a head's time and its
/// ancestor's contradict that, the time of the head that more nodes have reported wins.
pub fn merge_histories(
    histories: Vec<Vec<wire::PastHead>>,
    verify: impl Fn(Bytes) -> Option<SignedHead>,
) -> Vec<(u64, SignedHead)> {
    let mut times = BTreeMap::<Bytes, Vec<u64>>::new();
    for history in histories {
        // The map keeps a node from gaining weight by repeating a head.
        let distinct = BTreeMap::from_iter(history.into_iter().take(HEADS_LIMIT).map(|past| (past.head, past.time_ms)));
        for (head, time_ms) in distinct {
            times.entry(head).or_default().push(time_ms);
        }
    }

    let mut heads = Vec::new();
    for (bytes, mut times) in times {
        let Some(head) = verify(bytes) else { continue };
        times.sort_unstable();
        heads.push(DatedHead { time_ms: times[times.len() / 2], head, reporters: times.len() });
    }

    // In this order, each head comes after all that it includes.
    heads.sort_by_cached_key(|dated| dated.head.vector.entries().map(|(_, count)| u128::from(count)).sum::<u128>());

    // Move each head forward to the time of any ancestor that has at least as many reporters.
    for index in 0..heads.len() {
        let current = &heads[index];
        let ancestors = heads[..index].iter().filter(|other| {
            other.time_ms > current.time_ms && other.reporters >= current.reporters && current.includes(other)
        });
        heads[index].time_ms = ancestors.map(|other| other.time_ms).max().unwrap_or(current.time_ms);
    }

    // Resolve the remaining contradictions by moving the ancestor back.
    for index in (0..heads.len()).rev() {
        let current = &heads[index];
        let descendants =
            heads[index..].iter().filter(|other| other.time_ms < current.time_ms && other.includes(current));
        heads[index].time_ms = descendants.map(|other| other.time_ms).min().unwrap_or(current.time_ms);
    }

    heads.sort_by_key(|dated| dated.time_ms);
    heads.into_iter().map(|dated| (dated.time_ms, dated.head)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cert::{DeviceCert, Rights};
    use crate::head::{Head, VersionVector};
    use crate::id::{ClusterId, Digest};
    use crate::key::SecretKey;

    /// Each node reports pairs of a commit's number and a time.
    fn dates(reported: &[&[(u64, u64)]]) -> Vec<(u64, u64)> {
        let key = SecretKey::from_seed(&[1; 32]);
        let past = |(counter, time_ms): &(u64, u64)| {
            let device = DeviceCert::issue(&key, key.public().into(), Rights::ALL, 0, 0);
            let mut vector = VersionVector::default();
            vector.set(1, *counter);
            let cluster = ClusterId([0; 32]);
            let live_set_hash = Digest::default();
            let head = Head { cluster, device, vector, live_set: 0, live_set_hash, created_ms: 0, root: Vec::new() };
            wire::PastHead { head: head.sign(&key).bytes().clone(), time_ms: *time_ms }
        };
        let reported = reported.iter().map(|node| node.iter().map(past).collect()).collect();
        merge_histories(reported, |head| SignedHead::decode(head).ok())
            .iter()
            .map(|(ms, head)| (head.vector.get(1), *ms))
            .collect()
    }

    #[test]
    fn no_minority_moves_a_date_and_no_majority_turns_the_order() {
        let right: &[_] = &[(2, 100), (3, 200)];
        let slow: &[_] = &[(2, 100), (3, 7)];
        assert_eq!(dates(&[right, slow, right, slow, right]), right);
        assert_eq!(dates(&[right, slow]), right);
        assert_eq!(dates(&[right, slow, slow]), [(2, 100), (3, 100)]);
        // One node invents an early state, dates it late, and repeats another to gain weight.
        assert_eq!(dates(&[right, right, &[(1, 999), (3, 7), (3, 7), (3, 7)]]), [(1, 100), (2, 100), (3, 200)]);
        // It does so with a state that one other node still has.
        let long: &[_] = &[(1, 50), (2, 100), (3, 200)];
        let lying: &[_] = &[(1, 999), (2, 100), (3, 200)];
        assert_eq!(dates(&[right, long, lying]), [(1, 100), (2, 100), (3, 200)]);
    }
}
