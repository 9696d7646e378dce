//! A stripe whose holders are briefly absent, stay away, come back, or lose their disks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::Scheme;
use potluck_proto::verdict::shortfall::Reason;
use tokio::time::Instant;

use super::{LocationCache, StripeSummary};
use crate::repair::policy::plan::StripeCondition;
use crate::repair::policy::reason::Deficit;

const LAZY: Duration = Duration::from_secs(900);
const STRIPE: StripeId = StripeId([7; 32]);

fn node(number: u8) -> NodeId {
    NodeId([number; 32])
}

/// Eight nodes that hold a stripe of 4+4.
fn whole(now: Instant) -> (LocationCache, BTreeMap<NodeId, Instant>) {
    let up: BTreeMap<NodeId, Instant> = (1..=8).map(|number| (node(number), now)).collect();
    let mut locations = LocationCache::default();
    for (node, since) in &up {
        assert!(!locations.record_lineage(*node, *since, &Bytes::from_static(b"disk")));
    }
    learn(&mut locations, &up);
    (locations, up)
}

/// Every node that is up claims its original shard.
fn learn(locations: &mut LocationCache, up: &BTreeMap<NodeId, Instant>) {
    let holders: Vec<(NodeId, usize)> = up.keys().map(|node| (*node, usize::from(node.0[0]) - 1)).collect();
    let answered = up.keys().copied().collect();
    locations.record_assessment(STRIPE, (Scheme::new(4, 4).unwrap(), 50), &holders, &answered, |node| node.0[0].into());
}

#[test]
fn a_short_absence_is_waited_out_and_a_long_one_needs_an_assessment() {
    let begin = Instant::now();
    let (mut locations, mut up) = whole(begin);
    let at = |seconds| begin + Duration::from_secs(seconds);
    assert_eq!(
        locations.summarize(&STRIPE, LAZY, begin),
        Some(StripeSummary { condition: StripeCondition::Whole, leader: node(1), spare_shards: 4 })
    );
    assert_eq!(locations.summarize(&StripeId([8; 32]), LAZY, begin), None, "never seen");
    assert_eq!(locations.scheme(&STRIPE), Some(Scheme::new(4, 4).unwrap()));
    assert!(locations.holds(&node(1), &STRIPE) && !locations.holds(&node(9), &STRIPE));
    up.remove(&node(1));
    assert_eq!(locations.apply_view(&up, |_| false, at(10)), []);
    assert_eq!(
        locations.summarize(&STRIPE, LAZY, at(10)),
        Some(StripeSummary { condition: StripeCondition::Waiting, leader: node(2), spare_shards: 3 })
    );
    assert!(locations.within_grace(&STRIPE, LAZY, at(10)).map(|(index, _)| index).eq([0]));
    let lack = Deficit { reason: Reason::Away, bytes: 50, until: Some(at(910)), is_blocked: false };
    assert_eq!([10, 910].map(|seconds| locations.deficit_within_grace(&STRIPE, LAZY, at(seconds))), [Some(lack), None]);
    // Asking the others does not erase where the missing shard is.
    learn(&mut locations, &up);
    assert!(locations.within_grace(&STRIPE, LAZY, at(10)).map(|(index, _)| index).eq([0]));
    assert!(!locations.has_unknown_holder(&STRIPE));
    assert_eq!(
        (locations.summarize(&STRIPE, LAZY, at(910)), locations.within_grace(&STRIPE, LAZY, at(910)).count()),
        (None, 0)
    );
    // A returning node counts once it has reported its lineage.
    up.insert(node(1), at(950));
    assert_eq!(locations.apply_view(&up, |_| false, at(960)), [node(1)]);
    assert_eq!(locations.summarize(&STRIPE, LAZY, at(960)), None);
    assert!(!locations.record_lineage(node(1), at(950), &Bytes::from_static(b"disk")));
    assert_eq!(locations.apply_view(&up, |_| false, at(961)), []);
    assert_eq!(
        locations.summarize(&STRIPE, LAZY, at(961)),
        Some(StripeSummary { condition: StripeCondition::Whole, leader: node(1), spare_shards: 4 })
    );
}

#[test]
fn a_home_that_never_reported_is_assumed_to_have_its_shard_until_it_returns() {
    let begin = Instant::now();
    let at = |seconds| begin + Duration::from_secs(seconds);
    let (_, mut up) = whole(begin);
    [7, 8].into_iter().for_each(|number| _ = up.remove(&node(number)));
    let mut young = LocationCache::default();
    up.iter().for_each(|(node, since)| _ = young.record_lineage(*node, *since, &Bytes::from_static(b"disk")));
    learn(&mut young, &up);
    assert!(young.unknown_indices(&STRIPE).eq([6, 7]));
    // It is unknown which of the two has which index.
    young.assume_holder(&STRIPE, 7, node(7), begin);
    young.assume_holder(&STRIPE, 6, node(8), begin);
    let waits = StripeSummary { condition: StripeCondition::Waiting, leader: node(1), spare_shards: 2 };
    assert_eq!((young.summarize(&STRIPE, LAZY, at(10)), young.summarize(&STRIPE, LAZY, at(910))), (Some(waits), None));
    assert!(young.holds(&node(7), &STRIPE) && !young.has_unknown_holder(&STRIPE));
    up.insert(node(7), at(20));
    assert_eq!(young.apply_view(&up, |_| false, at(21)), [], "it is asked about the stripe, not only for its lineage");
    assert_eq!(
        (young.summarize(&STRIPE, LAZY, at(21)), young.nodes_to_recheck(&STRIPE)),
        (None, Some([node(7)].into()))
    );
    young.record_lineage(node(7), at(20), &Bytes::from_static(b"disk"));
    learn(&mut young, &up);
    assert!(young.unknown_indices(&STRIPE).eq([7]), "what is still missing nobody was heard to have");
    young.assume_holder(&STRIPE, 7, node(8), begin);
    assert_eq!(young.summarize(&STRIPE, LAZY, at(30)), Some(StripeSummary { spare_shards: 3, ..waits }));
    young.apply_view(&up, |gone| *gone == node(8), at(40));
    assert_eq!(young.summarize(&STRIPE, LAZY, at(40)), None);
    learn(&mut young, &up);
    assert!(
        !young.has_unknown_holder(&STRIPE) && young.within_grace(&STRIPE, LAZY, at(40)).count() == 0,
        "the shard is gone with its holder"
    );
}

#[test]
fn a_lost_shard_is_not_attributed_to_absent_nodes() {
    let begin = Instant::now();
    let (mut locations, mut up) = whole(begin);
    let mut young = LocationCache::default();
    up.remove(&node(8));
    up.iter().for_each(|(node, since)| _ = young.record_lineage(*node, *since, &Bytes::from_static(b"disk")));
    learn(&mut young, &up);
    assert!(young.has_reported_lineage(&node(1)) && !young.has_reported_lineage(&node(8)));
    // The third node has lost its shard, which explains the alert.
    let all = up.keys().copied().collect();
    let without = |lost: u8| up.keys().filter(move |id| **id != node(lost)).map(|id| (*id, usize::from(id.0[0]) - 1));
    let scheme = Scheme::new(4, 4).unwrap();
    for locations in [&mut young, &mut locations] {
        locations
            .record_assessment(STRIPE, (scheme, 50), &without(3).collect::<Vec<_>>(), &all, |node| node.0[0].into());
        locations.record_loss(&STRIPE);
    }
    assert!(young.unknown_indices(&STRIPE).eq([7]) && !locations.has_unknown_holder(&STRIPE));
    // No known holder has lost anything, so the shard never existed.
    learn(&mut young, &up);
    young.assume_holder(&STRIPE, 7, node(8), begin);
    learn(&mut young, &up);
    young.record_loss(&STRIPE);
    assert!(!young.has_unknown_holder(&STRIPE));
}

#[test]
fn a_stripe_with_few_holders_left_is_assessed_at_once() {
    let begin = Instant::now();
    let (mut locations, mut up) = whole(begin);
    // Two may go. A third leaves a margin of only one.
    [3, 4].into_iter().for_each(|number| _ = up.remove(&node(number)));
    locations.apply_view(&up, |_| false, begin);
    assert!(locations.summarize(&STRIPE, LAZY, begin).is_some());
    up.remove(&node(5));
    locations.apply_view(&up, |_| false, begin);
    assert_eq!(locations.summarize(&STRIPE, LAZY, begin), None);
}

#[test]
fn another_disk_is_another_holder() {
    let begin = Instant::now();
    let (mut locations, up) = whole(begin);
    assert!(locations.record_lineage(node(2), begin, &Bytes::from_static(b"new disk")));
    assert_eq!(locations.summarize(&STRIPE, LAZY, begin), None);
    assert_eq!(locations.nodes_to_recheck(&STRIPE), Some(BTreeSet::from([node(2)])), "it may have lost another one");
    learn(&mut locations, &up);
    assert_eq!(
        locations.summarize(&STRIPE, LAZY, begin),
        Some(StripeSummary { condition: StripeCondition::Whole, leader: node(1), spare_shards: 4 })
    );
    locations.mark_for_recheck(STRIPE, [node(3)]);
    assert_eq!(locations.nodes_to_recheck(&STRIPE), Some(BTreeSet::from([node(3)])));
    assert_eq!(locations.summarize(&STRIPE, LAZY, begin), None, "a shard has moved");
    learn(&mut locations, &up);
    locations.apply_view(&up, |gone| *gone == node(8), begin);
    assert_eq!(locations.summarize(&STRIPE, LAZY, begin), None, "nobody waits for who is gone for good");
    // A holder that is up without its shard has lost it. Nothing is known of a node absent since the start.
    let others = up.iter().filter(|(id, _)| **id != node(3)).map(|(id, since)| (*id, *since)).collect();
    let mut young = LocationCache::default();
    up.iter().for_each(|(node, since)| _ = young.record_lineage(*node, *since, &Bytes::from_static(b"disk")));
    learn(&mut young, &others);
    assert!(young.has_unknown_holder(&STRIPE) && !locations.has_unknown_holder(&STRIPE));
}
