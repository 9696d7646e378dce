//! A replica that enters a list settles only after it has heard the required quorums.

use std::collections::BTreeMap;

use proptest::prelude::{any, prop_assert_eq, proptest};

use super::*;
use crate::cert::{DeviceCert, Rights};
use crate::head::{Head, VersionVector};
use crate::id::ClusterId;
use crate::key::SecretKey;
use crate::wire;

fn node(number: u8) -> NodeId {
    NodeId([number; 32])
}

fn list(numbers: impl IntoIterator<Item = u8>) -> ReplicaList {
    ReplicaList::new(numbers.into_iter().map(node))
}

fn head(counter: u64) -> SignedHead {
    let vault = SecretKey::from_seed(&[1; 32]);
    let device = SecretKey::from_seed(&[2; 32]);
    let cert = DeviceCert::issue(&vault, device.public().into(), Rights::ALL, 0, 0);
    let mut vector = VersionVector::default();
    vector.set(1, counter);
    let cluster = ClusterId([3; 32]);
    let live_set_hash = Digest([0; 32]);
    Head { cluster, device: cert, vector, live_set: 0, live_set_hash, created_ms: 0, root: vec![] }.sign(&device)
}

fn answer(list: &ReplicaList, settled: bool, past: &[ReplicaList]) -> ReplicaAnswer {
    ReplicaAnswer { list: list.id(), settled, past: past.to_vec(), loss_number: 0, forgotten: false }
}

fn entrant(list: &ReplicaList, before: &ReplicaList) -> Replica {
    let mut replica = Replica::default();
    replica.switch_list(list, Some(before));
    replica
}

#[test]
fn an_entrant_needs_a_quorum_of_the_new_and_of_the_old_list() {
    let old = list(1..=5);
    let new = list([1, 2, 3, 4, 6]);
    let replica = entrant(&new, &old);
    assert!(!replica.settled());
    let mut answers = BTreeMap::new();
    // Itself and one more: two of the three that either list needs.
    answers.insert(node(1), answer(&new, true, &[]));
    assert!(matches!(replica.settle_progress(node(6), &answers, |_| false, 9), SettleProgress::Missing { .. }));
    // Three of the new one, itself included, but only two of the old one.
    answers.insert(node(2), answer(&new, true, &[]));
    assert_eq!(
        replica.settle_progress(node(6), &answers, |_| false, 9),
        SettleProgress::Missing { list: old.clone(), heard: 2 }
    );
    answers.insert(node(3), answer(&new, true, &[]));
    assert_eq!(replica.settle_progress(node(6), &answers, |_| false, 9), SettleProgress::Done);
}

#[test]
fn answers_under_another_list_do_not_count() {
    let old = list(1..=5);
    let new = list([1, 2, 3, 4, 6]);
    let replica = entrant(&new, &old);
    let answers = (1..=4).map(|number| (node(number), answer(&old, true, &[]))).collect();
    assert!(matches!(
        replica.settle_progress(node(6), &answers, |_| false, 9),
        SettleProgress::Missing { heard: 0 | 1, .. }
    ));
}

#[test]
fn a_replica_from_an_older_copy_hears_all_with_whom_it_may_have_agreed_alone() {
    let all = list(1..=3);
    let mut replica = entrant(&all, &list([]));
    let one = BTreeMap::from([(node(2), answer(&all, true, &[]))]);
    assert_eq!(replica.settle_progress(node(1), &one, |_| false, 1), SettleProgress::Done);
    assert!(replica.settle(&all, false));
    replica.mark_forgotten(node(1));
    assert!(!replica.settled() && replica.forgotten());
    assert_eq!(replica.past(), [list([2, 3])], "so also those see it that do not know what it is to forget");
    assert_eq!(Replica::decode(&replica.encode()), Ok(replica.clone()));
    assert!(matches!(replica.settle_progress(node(1), &one, |_| false, 1), SettleProgress::Missing { .. }));
    let mut both: BTreeMap<NodeId, ReplicaAnswer> = [2, 3].map(|number| (node(number), answer(&all, true, &[]))).into();
    assert_eq!(replica.settle_progress(node(1), &both, |_| false, 0), SettleProgress::Done);
    // If two of three have forgotten, a head that they acknowledged may be lost.
    both.insert(node(2), ReplicaAnswer { forgotten: true, ..answer(&all, false, &[list([1, 3])]) });
    assert_eq!(replica.settle_progress(node(1), &both, |_| false, 0), SettleProgress::HeadsLost);
    assert!(replica.settle(&all, false) && !replica.forgotten());
}

/// Two replicas accepted a head. One was rolled back, and the other is away.
#[test]
fn what_a_forgetful_replica_says_counts_for_nobody() {
    let old = list(1..=3);
    let new = list(1..=4);
    let replica = entrant(&new, &old);
    let answers = |forgotten| {
        let first = ReplicaAnswer { forgotten, ..answer(&new, false, &[]) };
        BTreeMap::from([(node(1), first), (node(3), answer(&new, true, &[]))])
    };
    let settling =
        |forgotten, gone: bool| replica.settle_progress(node(4), &answers(forgotten), |id| gone && *id == node(2), 0);
    assert_eq!(settling(false, false), SettleProgress::Done);
    assert_eq!(settling(true, false), SettleProgress::Missing { list: old.clone(), heard: 2 });
    // Once the other is gone for good, the last one knows: it has settled since.
    assert_eq!(settling(true, true), SettleProgress::Done);
    let mut alone = answers(true);
    alone.insert(node(3), answer(&new, false, std::slice::from_ref(&old)));
    assert_eq!(replica.settle_progress(node(4), &alone, |id| *id == node(2), 0), SettleProgress::HeadsLost);
}

#[test]
fn the_past_of_unsettled_replicas_must_be_heard_too() {
    // Ten nodes joined at once and none has settled; the five that know the heads must be among those heard.
    let old = list(1..=5);
    let new = list(1..=15);
    let replica = entrant(&new, &list(1..=14));
    let newcomers = |range: std::ops::RangeInclusive<u8>| -> BTreeMap<NodeId, ReplicaAnswer> {
        range.map(|number| (node(number), answer(&new, false, std::slice::from_ref(&old)))).collect()
    };
    assert_eq!(
        replica.settle_progress(node(15), &newcomers(6..=14), |_| false, 9),
        SettleProgress::Missing { list: old.clone(), heard: 0 }
    );
    assert_eq!(replica.settle_progress(node(15), &newcomers(3..=14), |_| false, 9), SettleProgress::Done);
}

#[test]
fn a_list_that_one_replica_names_holds_back_only_until_all_were_heard() {
    // Two of fifteen may lie, so a list that two name may be invented. A list that three name is real.
    let now = list(1..=15);
    let before = list(1..=14);
    let replica = entrant(&now, &before);
    let made_up = list(200..=204);
    let evicted = list(100..=104);
    let gone = |id: &NodeId| (100..=104).contains(&id.0[0]);
    for (foreign, then) in
        [(made_up.clone(), SettleProgress::Missing { list: made_up, heard: 0 }), (evicted, SettleProgress::Done)]
    {
        let mut answers: BTreeMap<NodeId, ReplicaAnswer> =
            (3..=14).map(|number| (node(number), answer(&now, true, &[]))).collect();
        for liar in 1..=2 {
            answers.insert(node(liar), answer(&now, false, std::slice::from_ref(&foreign)));
        }
        let settling = |answers: &BTreeMap<NodeId, ReplicaAnswer>, unheard| {
            replica.settle_progress(node(15), answers, gone, unheard)
        };
        assert!(matches!(settling(&answers, 3), SettleProgress::Missing { heard: 0, .. }));
        assert_eq!(settling(&answers, 2), SettleProgress::Done);
        assert_eq!(settling(&answers, 0), SettleProgress::Done);
        // A node outside the list has no say about past lists.
        answers.insert(node(99), answer(&now, false, std::slice::from_ref(&foreign)));
        assert_eq!(settling(&answers, 0), SettleProgress::Done);
        answers.insert(node(3), answer(&now, false, std::slice::from_ref(&foreign)));
        // Evicted nodes never answer. The others have settled, so they heard those nodes in time.
        assert_eq!(settling(&answers, 0), then);
    }
}

proptest! {
    #[test]
    fn as_many_as_may_lie_can_neither_keep_a_replica_unsettled_nor_flag_the_vault(
        lies in proptest::collection::vec(
            (any::<bool>(), any::<bool>(), 0u64..3, proptest::collection::vec(proptest::collection::btree_set(0u8..=255, 0..12), 0..5)),
            0..=2,
        ),
        shared in any::<bool>(),
        gone in proptest::collection::btree_set(20u8..=255, 0..200),
    ) {
        let (now, before) = (list(1..=15), list(1..=14));
        let replica = entrant(&now, &before);
        let mut answers: BTreeMap<NodeId, ReplicaAnswer> =
            (3..=14).map(|number| (node(number), answer(&now, true, &[]))).collect();
        let mut silent = 2;
        for (number, (answers_at_all, settled, loss, past)) in (1..).zip(&lies) {
            if !answers_at_all {
                continue;
            }
            silent -= 1;
            // Alone, or in league with the other.
            let past = if shared { &lies[0].3 } else { past };
            let past: Vec<ReplicaList> = past.iter().map(|members| list(members.iter().copied())).collect();
            answers.insert(node(number), ReplicaAnswer { loss_number: *loss, ..answer(&now, *settled, &past) });
        }
        let is_gone = |id: &NodeId| gone.contains(&id.0[0]);
        prop_assert_eq!(replica.settle_progress(node(15), &answers, is_gone, silent), SettleProgress::Done);
    }
}

#[test]
#[ignore = "slow"]
fn heads_never_outgrow_a_message_and_none_that_is_held_is_dropped() {
    // Concurrent heads of about 70 KB each, as vaults with thousands of device numbers have.
    let large = |number: u64| {
        let mut vector = VersionVector::default();
        for entry in 0..4000 {
            vector.set(entry, u64::MAX / 2);
        }
        vector.set(10_000 + number, 1);
        let device = SecretKey::from_seed(&[2; 32]);
        Head { vector, ..(*head(1)).clone() }.sign(&device)
    };
    assert!(large(0).bytes().len() > 64 << 10);
    let mut replicas = [entrant(&list([1]), &list([])), entrant(&list([1]), &list([]))];
    let mut next = 0;
    for replica in &mut replicas {
        let refused = loop {
            next += 1;
            if let Err(refused) = replica.write(large(next)) {
                break refused;
            }
        };
        assert_eq!(refused, RefusedHead::TooManyConcurrent);
        assert!(replica.heads().len() > 10);
    }
    let [mut left, right] = replicas;
    assert_eq!(left.learn(right.heads().iter().cloned()), Ok(true));
    assert_eq!(left.heads().len(), 2 * right.heads().len());
    // This is more than two replicas accept from writers: the new heads are refused and the old ones stay.
    let before = left.clone();
    let more: Vec<SignedHead> = (500..520).map(large).collect();
    assert_eq!(left.learn(more.clone()), Err(RefusedHead::TooManyConcurrent));
    assert!(before.heads().iter().all(|held| left.heads().contains(&held.id())));
    assert!(more.iter().any(|head| !left.heads().contains(&head.id())));
    let reply = wire::HeadsReply {
        heads: left.heads().iter().map(|head| head.bytes().clone()).collect(),
        ..Default::default()
    };
    assert!(prost::Message::encoded_len(&reply) < wire::MESSAGE_LIMIT);
    assert_eq!(Replica::decode(&left.encode()), Ok(left.clone()));
    // A head that merges them all finds room.
    let mut merged = VersionVector::default();
    left.heads().iter().for_each(|head| merged.join(&head.vector));
    merged.set(1, u64::MAX);
    let merged = Head { vector: merged, ..(*head(1)).clone() }.sign(&SecretKey::from_seed(&[2; 32]));
    assert_eq!(left.write(merged), Ok(true));
    assert_eq!(left.heads().len(), 1);
}

#[test]
fn a_quorum_gone_for_good_is_said_and_only_after_all_were_heard() {
    let old = list(1..=3);
    let new = list([3, 4, 5]);
    let replica = entrant(&new, &old);
    let unsettled = |past| answer(&new, false, &[past]);
    let answers = BTreeMap::from([(node(3), unsettled(old.clone())), (node(4), unsettled(list([3, 5])))]);
    let gone = |id: &NodeId| *id == node(1) || *id == node(2);
    assert!(matches!(replica.settle_progress(node(5), &answers, gone, 9), SettleProgress::Missing { heard: 1, .. }));
    assert!(matches!(
        replica.settle_progress(node(5), &answers, |_| false, 0),
        SettleProgress::Missing { heard: 1, .. }
    ));
    assert_eq!(replica.settle_progress(node(5), &answers, gone, 0), SettleProgress::HeadsLost);
}

/// Four nodes: one is away for a month, while two leave in good order and are replaced.
#[test]
fn a_replica_that_slept_while_others_were_replaced_is_not_behind() {
    let old = list(1..=4);
    let new = list([1, 4, 5, 6]);
    let mut slept = entrant(&old, &list([]));
    slept.settle(&old, false);
    slept.unsettle();
    slept.switch_list(&new, None);
    let gone = |id: &NodeId| *id == node(2) || *id == node(3);
    let answers = |settled| [1, 5, 6].map(|number| (node(number), answer(&new, settled, &[]))).into();
    assert_eq!(slept.settle_progress(node(4), &answers(true), gone, 0), SettleProgress::Done);
    // The same holds if a power failure unsettles all replicas: those that had settled have no past lists.
    assert_eq!(slept.settle_progress(node(4), &answers(false), gone, 0), SettleProgress::Done);
    let mut restarted = entrant(&new, &old);
    restarted.settle(&new, false);
    restarted.unsettle();
    let named = BTreeMap::from([
        (node(4), answer(&new, false, std::slice::from_ref(&old))),
        (node(5), answer(&new, false, std::slice::from_ref(&old))),
    ]);
    assert_eq!(restarted.settle_progress(node(1), &named, gone, 0), SettleProgress::Done);
}

#[test]
fn a_replica_is_behind_if_more_than_f_others_are() {
    let behind = |list: &ReplicaList| ReplicaAnswer { loss_number: 1, ..answer(list, true, &[]) };
    for (replicas, liars) in [(3, 0), (7, 1), (15, 2)] {
        let new = list(1..=replicas);
        let old = list(2..=replicas);
        let mut replica = entrant(&new, &old);
        let mut answers: BTreeMap<NodeId, ReplicaAnswer> =
            (2..=replicas).map(|number| (node(number), answer(&new, true, &[]))).collect();
        answers.insert(node(99), behind(&new));
        for number in 0..liars {
            answers.insert(node(2 + number), behind(&new));
        }
        assert_eq!(replica.settle_progress(node(1), &answers, |_| false, 0), SettleProgress::Done, "{replicas}");
        answers.insert(node(2 + liars), behind(&new));
        assert_eq!(replica.settle_progress(node(1), &answers, |_| false, 0), SettleProgress::HeadsLost, "{replicas}");
        // Unless this replica knows that the loss was accepted.
        replica.write(accepting(1, 1)).unwrap();
        assert_eq!(replica.settle_progress(node(1), &answers, |_| false, 0), SettleProgress::Done, "{replicas}");
    }
}

/// A head that accepts `losses` losses.
fn accepting(counter: u64, losses: u64) -> SignedHead {
    let mut vector = head(counter).vector.clone();
    vector.set(crate::head::ACCEPTED_LOSSES_SLOT, losses);
    Head { vector, ..(*head(counter)).clone() }.sign(&SecretKey::from_seed(&[2; 32]))
}

#[test]
fn a_head_ends_the_loss_that_it_accepts_and_no_later_one() {
    let all = list([1]);
    let mut replica = entrant(&all, &list([]));
    let lose = |replica: &mut Replica| {
        replica.unsettle();
        assert!(replica.settle(&all, true));
        assert_eq!(Replica::decode(&replica.encode()), Ok(replica.clone()));
        replica.loss_number()
    };
    assert_eq!((replica.loss_number(), lose(&mut replica)), (0, 1));
    replica.write(head(1)).unwrap();
    assert!(replica.has_lost_heads(), "this one says nothing of it");
    replica.unsettle();
    assert!(replica.settle(&all, false) && replica.has_lost_heads(), "to settle anew ends nothing");
    let mut away = replica.clone();
    replica.write(accepting(2, 1)).unwrap();
    assert!(!replica.has_lost_heads());
    assert_eq!(lose(&mut replica), 2);
    // Later heads inherit the counter, and do not accept the second loss.
    replica.write(accepting(3, 1)).unwrap();
    assert_eq!(replica.loss_number(), 2);
    away.learn([accepting(3, 1)]).unwrap();
    assert!(!away.has_lost_heads(), "it hears of it when it is back");
    // In a replica stored by a version that does not count losses, any accepted loss clears the flag.
    let mut older = replica.encode();
    older[2] &= !LOSS_IS_NUMBERED;
    assert!(!Replica::decode(&older).unwrap().has_lost_heads());
    let mut older = entrant(&all, &list([]));
    lose(&mut older);
    let mut older = older.encode();
    older[2] &= !LOSS_IS_NUMBERED;
    assert_eq!(Replica::decode(&older).unwrap().loss_number(), 1);
}

#[test]
fn a_change_of_list_unsettles_and_settling_clears_the_past() {
    let mut replica = entrant(&list([1]), &list([]));
    assert!(replica.settle(&list([1]), false));
    assert!(replica.switch_list(&list([1, 2]), None));
    assert!(!replica.settled());
    assert_eq!(replica.past(), [list([1])]);
    assert!(!replica.switch_list(&list([1, 2]), None));
    // An unsettled replica that sees another change keeps all that it still has to hear.
    replica.switch_list(&list([1, 2, 3]), None);
    assert_eq!(replica.past(), [list([1]), list([1, 2])]);
    assert!(!replica.settle(&list([1, 2]), false));
    assert!(replica.settle(&list([1, 2, 3]), false));
    assert!(replica.past().is_empty());
}

/// The first list was 1 to 3. Nodes 1 and 2 are away, and may have acknowledged a head alone.
#[test]
fn merged_lists_are_heard_whole_or_through_a_replica_that_has_settled() {
    let now = list(1..=7);
    let mut replica = entrant(&now, &list(1..=3));
    for passing in 0..PAST_LIMIT as u8 {
        replica.switch_list(&list((3..=7).chain([100 + passing])), None);
    }
    replica.switch_list(&now, None);
    assert_eq!(replica.past().len(), PAST_LIMIT);
    let answers = |past: &[ReplicaList]| (4..=7).map(|number| (node(number), answer(&now, false, past))).collect();
    let settling = |answers| replica.settle_progress(node(3), &answers, |_| false, 0);
    assert!(matches!(settling(answers(replica.past())), SettleProgress::Missing { heard: 5, .. }));
    assert_eq!(settling(answers(&[])), SettleProgress::Done);
    let is_gone = |id: &NodeId| !(3..=7).contains(&id.0[0]);
    assert_eq!(replica.settle_progress(node(3), &answers(replica.past()), is_gone, 0), SettleProgress::HeadsLost);
}

#[test]
fn writes_are_refused_once_dominated() {
    let mut replica = entrant(&list([1]), &list([]));
    assert_eq!(replica.write(head(2)), Ok(true));
    assert_eq!(replica.write(head(2)), Ok(false));
    assert_eq!(replica.write(head(1)), Err(RefusedHead::Dominated));
    assert_eq!(replica.write(head(3)), Ok(true));
    assert_eq!(replica.heads().len(), 1);
}

#[test]
fn stored_form_round_trips() {
    let mut replica = entrant(&list(1..=4), &list(1..=3));
    replica.write(head(2)).unwrap();
    assert_eq!(Replica::decode(&replica.encode()), Ok(replica.clone()));
    let bytes = replica.encode();
    for cut in 0..bytes.len() {
        assert!(Replica::decode(&bytes[..cut]).is_err());
    }
}

/// The layout of the node's FORMAT.md, "Replicas", written here byte by byte.
#[test]
fn the_stored_form_is_as_documented() {
    let old = list([1, 2]);
    let new = list([2, 3]);
    let mut replica = entrant(&new, &old);
    replica.write(head(5)).unwrap();
    let head = head(5);
    let mut expected = vec![2, 0, 0b00, 2, 2];
    for number in [2, 3] {
        expected.extend_from_slice(&[number; 32]);
    }
    expected.push(2);
    for number in [1, 2] {
        expected.extend_from_slice(&[number; 32]);
    }
    expected.push(1);
    let mut length = Encoder::new();
    length.varint(head.bytes().len() as u64);
    expected.extend_from_slice(length.as_slice());
    expected.extend_from_slice(head.bytes());
    expected.push(0);
    assert_eq!(replica.encode(), expected);
    assert_eq!(Replica::decode(&expected), Ok(replica));
}

/// However often a thief writes, the guest's earlier heads stay until the owner has merged them.
#[test]
fn what_a_guest_said_is_kept_until_an_owners_head_includes_it() {
    const HOUR: u64 = 3_600_000;
    let vault = SecretKey::from_seed(&[1; 32]);
    let device = SecretKey::from_seed(&[3; 32]);
    let cert = DeviceCert::issue(&vault, device.public().into(), Rights::READ.union(Rights::WRITE), 0, 0);
    let number = cert.guest_number().unwrap();
    let guests = |counter: u64| {
        let mut vector = VersionVector::default();
        vector.set(number, counter);
        Head { device: cert.clone(), vector, ..(*head(1)).clone() }.sign(&device)
    };
    let mut replica = entrant(&list([1]), &list([]));
    let mut write = |head: SignedHead, now_ms| {
        let before = replica.clone();
        replica.write(head).unwrap();
        replica.keep_superseded(&before, now_ms);
        assert_eq!(Replica::decode(&replica.encode()), Ok(replica.clone()));
        replica.superseded().map(|head| head.vector.get(number)).collect::<Vec<_>>()
    };
    for night in 1..10 {
        write(guests(night), 24 * HOUR * night);
    }
    let mut kept = Vec::new();
    for forged in 0..200 {
        kept = write(guests(100 + forged), 24 * HOUR * 10 + 1000 * forged);
    }
    assert_eq!((kept.len(), &kept[..9]), (MAX_SUPERSEDED_HEADS, &[1, 2, 3, 4, 5, 6, 7, 8, 9][..]));
    let mut vector = VersionVector::default();
    vector.set(1, 2);
    vector.set(number, 1000);
    let owners = Head { vector, ..(*head(1)).clone() }.sign(&SecretKey::from_seed(&[2; 32]));
    assert!(write(owners, 0).is_empty());
}
