//! The verdict's sentences, and that it promises no more than a model cluster keeps.

use std::sync::LazyLock;

use proptest::collection::{btree_set, vec};
use proptest::prelude::{any, prop_assert, prop_assert_eq, proptest};

use super::*;
use crate::cert::{MemberCert, VaultCert};
use crate::key::SecretKey;
use crate::member::{MemberRecord, Statement};
use crate::short::Reason;
use crate::wire::{Margin, RollCall, Share, Short, VaultBytes};

const VAULT: VaultId = VaultId([7; 32]);
const OFFER: u64 = 1 << 40;

static EIGHT: LazyLock<World> = LazyLock::new(|| World::new(8));

/// Nodes are numbered in the order of their ids.
#[derive(Clone)]
struct World {
    table: MemberTable,
    ids: Vec<NodeId>,
    replies: BTreeMap<usize, StatusReply>,
}

impl World {
    fn new(nodes: usize) -> Self {
        let cluster = SecretKey::from_seed(&[0; 32]);
        let mut table = MemberTable::new(cluster.public().into());
        table.add_vault(VaultCert::issue(&cluster, VAULT, 0, 0));
        for number in 0..nodes {
            let key = SecretKey::from_seed(blake3::hash(&number.to_le_bytes()).as_bytes());
            let (cert, capacity) = (MemberCert::issue(&cluster, key.public().into(), "", OFFER, 0), u64::MAX);
            let (generation, life, addresses, software, left, leaving, full, fill) = Default::default();
            let record =
                MemberRecord { cert, generation, life, addresses, capacity, left, leaving, full, fill, software };
            table.add_record(record.sign(&key));
        }
        Self { ids: table.records().map(|record| record.node()).collect(), table, replies: BTreeMap::new() }
    }

    fn marks(&self, nodes: &[usize]) -> Vec<u32> {
        nodes.iter().map(|node| mark(&self.ids[*node].0)).collect()
    }

    /// What node `me` reports of `stripes` of 12 MiB, of which half the shards are spare, while some nodes are `off`.
    fn count(&self, me: usize, stripes: &[Vec<usize>], off: &[usize]) -> StatusReply {
        let mut margin = Margin { age_ms: 5000, reached: (self.ids.len() - off.len()) as u32, ..Margin::default() };
        let held: Vec<_> = stripes.iter().filter(|holders| holders.contains(&me)).collect();
        for holders in &held {
            let (away, there): (Vec<usize>, Vec<usize>) = holders.iter().partition(|node| off.contains(node));
            let share = Some(Share { bytes: (12 << 20) / there.len() as u64, vaults: vec![mark(&VAULT.0)] });
            let (k, up) = (holders.len() as u32 / 2, there.len() as u32);
            (margin.narrowest, margin.narrowest_k) = (Some(2 * k), k);
            margin.holders.extend(self.marks(&there));
            if up < k {
                (margin.unreadable, margin.needed) = (share, k - up);
                margin.awaited.extend(self.marks(&away));
            } else if margin.spare.is_none_or(|spare| up - k < spare) {
                (margin.weakest, margin.spare) = (share, Some(up - k));
            }
        }
        StatusReply { uptime_ms: 900_000, shards: held.len() as u64, margin: Some(margin), ..StatusReply::default() }
    }

    /// The nodes counted while those of `then` were off, and those of `now` are silent.
    fn with(&self, stripes: &[Vec<usize>], then: &[usize], now: &[usize]) -> Self {
        let answering = (0..self.ids.len()).filter(|node| !now.contains(node));
        let count = |node| (node, self.count(node, stripes, if then.contains(&node) { now } else { then }));
        Self { replies: answering.map(count).collect(), ..self.clone() }
    }

    fn change(mut self, nodes: impl IntoIterator<Item = usize>, change: impl Fn(&mut StatusReply)) -> Self {
        nodes.into_iter().for_each(|node| change(self.replies.get_mut(&node).unwrap()));
        self
    }

    fn overview(&self) -> Overview {
        Overview::of(&self.table, self.replies.iter().map(|(node, reply)| (self.ids[*node], reply)), None)
    }

    /// The text and the advice, with the nodes called A, B and so on.
    fn said(&self) -> String {
        let Verdict { text, advice, .. } = self.overview().verdict;
        let all = format!("{text} {}", advice.unwrap_or_default());
        self.ids.iter().zip('A'..='H').fold(all, |text, (id, name)| text.replace(&id.short(), &name.to_string()))
    }
}

/// One stripe of 2+2 on the nodes A to D.
fn one(then: &[usize], now: &[usize]) -> World {
    EIGHT.with(&[vec![0, 1, 2, 3]], then, now)
}

fn margin(status: &mut StatusReply) -> &mut Margin {
    status.margin.as_mut().unwrap()
}

#[test]
fn a_cluster_of_one_has_no_other_member_to_blame() {
    let said = |nodes| {
        World::new(nodes).with(&[vec![0]], &[], &[]).change([0], |status| margin(status).spare = Some(0)).said()
    };
    assert!(said(1).contains("One machine cannot keep a spare copy"), "{}", said(1));
    assert!(said(2).contains("another member's data"), "{}", said(2));
}

#[test]
fn a_starting_node_may_be_the_last_holder_of_what_went_with_dropped_ones() {
    let mut world = EIGHT.with(&[vec![0, 1], vec![2, 7]], &[7], &[7]);
    let cluster = SecretKey::from_seed(&[0; 32]);
    world.table.add_statement(Statement::issue(&cluster, EIGHT.ids[7], crate::member::Verdict::Evicted, 0));
    assert_eq!(world.overview().verdict.may_fail, Some(0));
    let started = world.change([2], |status| status.uptime_ms = 6000);
    let alone = started.clone().change([2], |status| margin(status).reached = 1);
    let unfinished = started.change([2], |status| *margin(status) = Margin { partial: true, ..Margin::default() });
    for world in [alone, unfinished] {
        assert!(world.overview().verdict.counting, "{}", world.said());
    }
}

#[test]
fn each_situation_has_its_sentence() {
    let short = |reason: Reason| {
        move |status: &mut StatusReply| {
            status.short = vec![Short { reason: reason.into(), stripes: 1, ..Short::default() }]
        }
    };
    let repairs =
        |status: &mut StatusReply| (margin(status).replaced, status.repair_left_ms) = (EIGHT.marks(&[3]), 9_000_000);
    let lost = || one(&[3], &[]).change([0], repairs).change([0], short(Reason::Repairing));
    let cut_off = EIGHT.count(4, &[vec![4, 5, 6, 7]], &[0, 5, 6, 7]);
    let mut emptied = EIGHT.with(&[], &[], &[7]);
    let cluster = SecretKey::from_seed(&[0; 32]);
    emptied.table.add_statement(Statement::issue(&cluster, EIGHT.ids[7], crate::member::Verdict::Evicted, 0));
    let counting = "Not known yet: the machines are still counting";
    let cases = [
        (EIGHT.with(&[], &[], &[]), "Yes. Nothing is stored yet."),
        (EIGHT.with(&[], &[], &[]).change([0], |status| status.shards = 1), counting),
        (one(&[], &[]), "Yes. Any two machines may fail."),
        (one(&[], &[7]), "Yes. The machine H is away; two more may fail."),
        (one(&[], &[3]), "Yes. The machine D is away; one more may fail."),
        (one(&[3], &[3]).change([0], short(Reason::Away)), "Yes. The machine D is away; one more may fail."),
        (one(&[], &[]).change([3], |status| status.uptime_ms = 100), "Yes. Any one machine may fail."),
        (one(&[], &[]).change([3], |status| status.shards = 0), "Yes. Any one machine may fail."),
        (one(&[], &[]).change([3], |status| status.store.get_or_insert_default().deleted = 1), "Yes. Any one"),
        (
            one(&[], &[7]).change([0], |status| margin(status).possible = EIGHT.marks(&[6, 7])),
            "Yes. The machine H is away; one",
        ),
        (lost(), "Yes. Any one machine may fail."),
        (
            lost().change([0], |status| margin(status).repairing_ms = 2_399_000),
            "Yes, and repair puts back what was on the disk of D: 40 minutes left.",
        ),
        (
            one(&[3], &[3]).change([0], short(Reason::Full)),
            "Careful: one more machine may fail, after that 12 MiB of one vault cannot be read. The machine D is \
             away. Repair needs room: ask for more space.",
        ),
        (
            one(&[], &[]).change([0], short(Reason::CutOff)),
            "Yes, but repair cannot go on. Any two machines may fail. Some machines miss each other",
        ),
        (one(&[2, 3], &[2, 3]), "Careful: if one more machine fails, 12 MiB of one vault cannot be read."),
        (one(&[], &[]).change([0], |status| status.stripes_malformed = 1), "Careful: some data cannot be repaired."),
        (EIGHT.with(&[(0..6).collect()], &[], &[4, 5, 6, 7]), "Careful: only 4 of 8 machines can be reached"),
        (
            one(&[1, 2, 3], &[1, 2, 3]),
            "No: 12 MiB of one vault cannot be read until at least one of these machines is back: B, C and D.",
        ),
        (one(&[1, 2, 3], &[]), counting),
        (one(&[], &[1, 2, 3]), "Not known: so many machines have just gone"),
        (one(&[], &[0, 1, 2, 3]), "Not known: some data may lie only on machines that do not answer: A, B, C and D."),
        (one(&[], &[7]).change([0], |status| margin(status).doubtful = true), "Not known: some data cannot be read"),
        (
            one(&[], &[]).change([0], |status| margin(status).doubtful = true),
            "Not known: some data cannot be read: its upload was interrupted, or too many of its pieces are lost.",
        ),
        (one(&[], &[]).change(0..3, |status| margin(status).partial = true), "Yes."),
        (one(&[], &[]).change(0..4, |status| margin(status).partial = true), counting),
        (one(&[], &[]).change(0..4, |status| margin(status).age_ms = 700_000), counting),
        (one(&[], &[]).change([0], |status| *status = EIGHT.count(0, &[vec![0, 1]], &[1, 2, 3, 4, 5])), "Yes."),
        (one(&[], &[]).change([4], |status| *status = cut_off.clone()), "Yes."),
        (one(&[], &[]).change([4], |it| *it = cut_off.clone()).change([4], |it| margin(it).awaited.clear()), counting),
        (emptied, "Not known: the remaining machines hold nothing"),
        (EIGHT.clone(), "Not known: no machine answers."),
    ];
    for (world, expected) in cases {
        let said = world.said();
        assert!(said.starts_with(expected), "{said}\ninstead of: {expected}");
        assert!(!said.contains("stripe") && !said.contains("shard"), "{said}");
    }
}

#[test]
fn roll_calls_tell_what_no_holder_can() {
    let called = |world: World, call: RollCall| {
        let all: Vec<usize> = world.replies.keys().copied().collect();
        world.change(all, |status| status.roll_call = Some(call.clone()))
    };
    let found = RollCall { age_ms: 5000, keepers: EIGHT.marks(&[0]), covers_all: true, ..RollCall::default() };
    let missing = |awaited| {
        let missing = Some(Share { bytes: 1 << 20, vaults: vec![mark(&VAULT.0)] });
        RollCall { missing, awaited: EIGHT.marks(awaited), ..found.clone() }
    };
    let narrow = |now| EIGHT.with(&[vec![0, 1], vec![2, 3]], &[], now);
    let wide = || EIGHT.with(&[(0..6).collect()], &[], &[3, 4, 5, 6, 7]);
    let alone_on_h = RollCall { keepers: EIGHT.marks(&[7]), narrowest: Some(1), ..found.clone() };
    let mut bereft = one(&[], &[4, 5, 6, 7]);
    for node in &EIGHT.ids[4..7] {
        let cluster = SecretKey::from_seed(&[0; 32]);
        bereft.table.add_statement(Statement::issue(&cluster, *node, crate::member::Verdict::Evicted, 0));
    }
    let lagging = RollCall { lags: true, ..found.clone() };
    let caught_up = |status: &mut StatusReply| status.roll_call = Some(found.clone());
    let (counting, hiding) = ("Not known yet", "Not known: some data may lie only");
    let cases = [
        (called(one(&[], &[]), missing(&[])), "No: 8 MiB of one vault cannot be read, as too many"),
        (called(one(&[], &[7]), missing(&[7])), "No: 7 MiB of one vault cannot be read until H is back."),
        (called(one(&[], &[]), missing(&[7])), counting),
        (called(one(&[2, 3], &[2, 3]), missing(&[7])), "Not known: machines have just found each other"),
        (called(one(&[], &[]), found.clone()).change([7], |it| it.roll_call = Some(missing(&[0]))), "Yes."),
        (called(one(&[], &[]), found.clone()).change([0], |it| it.roll_call = Some(missing(&[7]))), counting),
        (called(one(&[], &[7]), found.clone()).change([1], |it| it.roll_call = Some(alone_on_h.clone())), hiding),
        (called(one(&[], &[]), found.clone()).change([0], |status| status.uptime_ms = 100), counting),
        (called(narrow(&[6, 7]), found.clone()), "Yes. The machines G and H are away; one more may fail."),
        (called(narrow(&[6, 7]), found.clone()).change([0, 1], |status| status.roll_call = None), "Yes."),
        (called(narrow(&[6, 7]), found.clone()).change([0, 1, 2], |status| status.roll_call = None), hiding),
        (called(narrow(&[6, 7]), RollCall { covers_all: false, ..found.clone() }), hiding),
        (called(narrow(&[0, 1]), found.clone()), hiding),
        (called(narrow(&[1, 5, 6, 7]), found.clone()), "Careful: if one more machine fails"),
        (called(narrow(&[1, 5, 6, 7]), RollCall { lags: true, ..found.clone() }), hiding),
        (called(one(&[], &[7]), alone_on_h.clone()), hiding),
        (called(one(&[2, 7], &[2, 3, 7]), alone_on_h), hiding),
        (called(bereft.clone(), found.clone()), "Yes."),
        (called(bereft, RollCall { keepers: EIGHT.marks(&[7]), ..found.clone() }), hiding),
        (called(wide(), found.clone()), "Careful: if one more machine fails"),
        (called(wide(), RollCall { lags: true, ..found.clone() }), hiding),
        (called(narrow(&[1, 4, 5, 6, 7]), found.clone()), "Careful: if one more machine fails"),
        (called(EIGHT.with(&[(0..6).collect()], &[], &[4, 5, 6, 7]), lagging), hiding),
        (called(wide(), RollCall { keepers: EIGHT.marks(&[7]), ..found.clone() }), hiding),
        (called(wide(), RollCall { lags: true, ..found.clone() }).change([0], caught_up), "Careful"),
    ];
    for (world, expected) in cases {
        let said = world.said();
        assert!(said.starts_with(expected), "{said}\ninstead of: {expected}");
    }
}

#[test]
fn older_nodes_are_believed_while_their_counts_are_current() {
    let older = |now: &[usize]| {
        one(&[], now).change(0..7, |status| {
            (status.margin, status.stripes_whole, status.stripes_by_spare) = (None, 1, vec![0, 0, 1]);
            status.up = EIGHT.ids.iter().map(|id| id.0.to_vec().into()).collect();
        })
    };
    let current = || older(&[]).change([7], |status| status.members_up = 8);
    let cases = [
        (current(), Answer::Yes, "safe"),
        (current().change([0], |status| status.stripes_degraded = 1), Answer::Yes, "repairing"),
        (current().change([0], |status| status.stripes_at_risk = 1), Answer::Yes, "at risk"),
        (current().change([0], |status| status.stripes_by_spare = vec![1]), Answer::Careful, "nothing to spare"),
        (current().change([0], |status| status.stripes_unreadable = 1), Answer::No, "unreadable"),
        (current().change([0], |status| status.survey_outdated = true), Answer::Unknown, "not yet known"),
        (current().change([0], |status| status.survey_age_ms = u64::MAX), Answer::Unknown, "not yet known"),
        (older(&[7]), Answer::Unknown, "not yet known"),
    ];
    for (world, answer, released) in cases {
        let overview = world.overview();
        assert_eq!((overview.verdict.answer, overview.stripes.released_verdict()), (answer, released));
    }
    assert_eq!(current().change([0], |status| status.stripes_at_risk = 1).overview().verdict.may_fail, Some(1));
}

#[test]
fn a_fifth_of_300_nodes_may_come_and_go() {
    let stripes: Vec<Vec<usize>> =
        (0..30).map(|at| (0..40).map(|index| (at * 10 + index * 7) % 300).collect()).collect();
    let then: Vec<usize> = (0..300).step_by(5).collect();
    let now = [&then[4..], &[1, 2, 3, 4]].concat();
    let started = |status: &mut StatusReply| {
        (status.uptime_ms, *margin(status)) = (9, Margin { partial: true, ..Margin::default() })
    };
    let said = World::new(300).with(&stripes, &then, &now).change([0, 5], started).said();
    // Each stripe had eight holders away, and no node shares stripes with more than two of those that went since.
    assert!(said.starts_with("Yes. 60 of 300 machines are away; 10 more may fail."), "{said}");
}

#[test]
fn narrow_stripes_get_a_yes_among_many_sleepers_only_if_a_loss_would_show() {
    let (world, away) = (World::new(300), Vec::from_iter((0..300).step_by(5)));
    let said = |n: usize, k: u32| {
        let stripes: Vec<Vec<usize>> = (0..290).map(|at| (at..at + n).collect()).collect();
        let many = |status: &mut StatusReply| (status.stripes_whole, margin(status).narrowest_k) = (10_000, k);
        let world = world.with(&stripes, &away, &away).change((0..300).filter(|node| node % 5 > 0), many);
        world.change([1], |liar| margin(liar).narrowest_k = 7).said()
    };
    let yes = said(8, 4);
    assert!(yes.starts_with("Yes. 60 of 300 machines are away; two more") && yes.contains("not proven"), "{yes}");
    for (n, k) in [(8, 1), (8, u32::MAX), (4, 2)] {
        assert!(said(n, k).starts_with("Not known: some data may lie only"), "{k} of {n}");
    }
}

#[test]
fn the_used_space_does_not_fall_while_a_machine_sleeps() {
    let vaults = vec![VaultBytes { vault: long_mark(&VAULT), bytes: 1000 }];
    let overview = one(&[], &[7]).change(0..7, |it| (it.used, it.vaults) = (1000, vaults.clone())).overview();
    assert_eq!([overview.used_bytes, overview.vaults[0].used_bytes], [8000; 2]);
}

#[test]
fn claims_are_bounded_and_improve_nothing() {
    let lies = one(&[3], &[3]).change([0, 1], |status| {
        [status.used, status.shards, status.stripes_whole, status.repair_left_ms] = [u64::MAX; 4];
        status.stripes_by_spare = vec![u64::MAX; 999];
        status.vaults = vec![VaultBytes { vault: long_mark(&VAULT), bytes: u64::MAX }; 3];
        status.excluded = vec![EIGHT.ids[2].0.to_vec().into(); 9];
        (margin(status).spare, margin(status).narrowest) = (Some(u32::MAX), Some(u32::MAX));
    });
    let overview = lies.overview();
    assert_eq!((overview.verdict.may_fail, overview.stripes.by_spare.len()), (Some(1), SPARES));
    assert_eq!([overview.used_bytes, overview.vaults[0].used_bytes], [2 * OFFER + OFFER / 16; 2]);
    assert_eq!(overview.members[2].state, State::Up);
    // Accusers cannot silence the holder that contradicts them.
    let overview = lies.change([4], |status| status.excluded = vec![EIGHT.ids[2].0.to_vec().into()]).overview();
    assert_eq!((overview.members[2].state, overview.verdict.may_fail), (State::Excluded, Some(1)));
}

proptest! {
    #[test]
    fn no_promise_exceeds_the_truth_and_current_counts_give_it_exactly(
        stripes in vec(btree_set(0..8usize, 4), 1..5),
        then in btree_set(0..8usize, 0..4),
        now in btree_set(0..8usize, 0..6),
        is_current in any::<bool>(),
    ) {
        let stripes: Vec<Vec<usize>> = stripes.into_iter().map(Vec::from_iter).collect();
        let (then, now) = (Vec::from_iter(then), Vec::from_iter(now));
        let verdict = EIGHT.with(&stripes, if is_current { &now } else { &then }, &now).overview().verdict;
        let left = stripes.iter().map(|holders| holders.iter().filter(|node| !now.contains(node)).count() as u64);
        let spare = left.min().unwrap().checked_sub(2);
        match verdict.answer {
            Answer::Yes => prop_assert!(verdict.may_fail >= Some(1) && verdict.may_fail <= spare),
            Answer::No => prop_assert_eq!(spare, None),
            Answer::Careful | Answer::Unknown => {}
        }
        if is_current && now.len() < 4 {
            prop_assert_eq!((verdict.may_fail, verdict.answer == Answer::No), (spare.or(Some(0)), spare.is_none()));
        }
    }
}
