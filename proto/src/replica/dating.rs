//! Makes one history of those that several nodes tell.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::head::{Causality, SignedHead};
use crate::wire;

/// Most heads taken from one node. An honest one keeps fewer.
const HEADS_LIMIT: usize = 1024;

/// The `genuine` heads in these nodes' histories, oldest first, each with its time in milliseconds since 1970.
///
/// That is the median of the nodes' times, or the later of two middle ones: a head that is dated too early would count
/// as from before a theft. No head is dated before one that it includes. Of two such dates, that of more nodes stays.
pub fn dated(told: Vec<Vec<wire::PastHead>>, genuine: impl Fn(Bytes) -> Option<SignedHead>) -> Vec<(u64, SignedHead)> {
    let mut times = BTreeMap::<Bytes, Vec<u64>>::new();
    for history in told {
        let own = BTreeMap::from_iter(history.into_iter().take(HEADS_LIMIT).map(|past| (past.head, past.time_ms)));
        own.into_iter().for_each(|(head, time_ms)| times.entry(head).or_default().push(time_ms));
    }
    let mut heads = Vec::from_iter(times.into_iter().filter_map(|(head, mut times)| {
        times.sort_unstable();
        Some((times[times.len() / 2], genuine(head)?, times.len()))
    }));
    heads.sort_by_cached_key(|(_, head, _)| head.vector.entries().map(|(_, count)| u128::from(count)).sum::<u128>());
    let includes = |head: &SignedHead, other: &SignedHead| head.vector.compare(&other.vector) == Causality::After;
    for at in 0..heads.len() {
        let (time_ms, head, witnesses) = &heads[at];
        let later =
            heads[..at].iter().filter(|(ms, other, count)| ms > time_ms && count >= witnesses && includes(head, other));
        heads[at].0 = later.map(|(ms, ..)| *ms).max().unwrap_or(*time_ms);
    }
    for at in (0..heads.len()).rev() {
        let (time_ms, head, _) = &heads[at];
        let earlier = heads[at..].iter().filter(|(ms, other, _)| ms < time_ms && includes(other, head));
        heads[at].0 = earlier.map(|(ms, ..)| *ms).min().unwrap_or(*time_ms);
    }
    heads.sort_by_key(|(time_ms, ..)| *time_ms);
    heads.into_iter().map(|(time_ms, head, _)| (time_ms, head)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cert::{DeviceCert, Rights};
    use crate::head::{Head, VersionVector};
    use crate::id::{ClusterId, Digest};
    use crate::key::SecretKey;

    /// Each node tells pairs of a commit's number and a time.
    fn dates(told: &[&[(u64, u64)]]) -> Vec<(u64, u64)> {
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
        let told = told.iter().map(|node| node.iter().map(past).collect()).collect();
        dated(told, |head| SignedHead::decode(head).ok()).iter().map(|(ms, head)| (head.vector.get(1), *ms)).collect()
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
