//! Clubs with signed votes, and the arithmetic on random histories.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::cert::{Issuer, MemberCert, VaultCert};
use crate::decree::{Owner, Ruling};
use crate::id::VaultId;
use crate::key::SecretKey;
use crate::member::MemberRecord;
use crate::whereabouts::{Habits, SchemeVote, Whereabouts};
use crate::wire::Table;

const GB: u64 = 1_000_000_000;
const NEW: &str = "potluck 0.5.0";

fn key(number: usize) -> SecretKey {
    SecretKey::from_seed(&[number as u8; 32])
}

fn node(number: usize) -> NodeId {
    key(number).public().into()
}

fn vault(number: usize) -> VaultId {
    key(100 + number).public().into()
}

fn scheme(text: &str) -> Scheme {
    text.parse().unwrap()
}

struct SignedClub(MemberTable);

impl SignedClub {
    fn of(gigabytes: &[u64]) -> Self {
        let mut club = Self(MemberTable::new(key(99).public().into()));
        gigabytes.iter().for_each(|size| club.join(*size, NEW));
        club
    }

    fn join(&mut self, gigabytes: u64, software: &str) {
        self.run(self.0.records().count(), gigabytes, software, (&key(99)).into());
        self.all_vote();
    }

    fn run(&mut self, number: usize, gigabytes: u64, software: &str, issuer: Issuer<'_>) {
        let zone = number.to_string();
        let life = self.0.record(&node(number)).map_or(1, |old| old.life + 1);
        let record = MemberRecord {
            cert: MemberCert::issue(issuer, node(number), &zone, if number == 0 { 0 } else { u64::MAX }, 0),
            generation: life,
            life,
            addresses: Vec::new(),
            capacity: gigabytes * GB,
            left: false,
            leaving: false,
            full: false,
            fill: 0,
            software: software.into(),
        };
        self.0.add_record(record.sign(&key(number)));
        self.0.add_vault(VaultCert::issue(issuer, vault(number), 0, 0));
        let belongs = Ruling::Belongs(vault(number), Owner { zone, node: Some(node(number)) });
        self.0.merge(&self.0.decree((&key(99)).into(), [belongs, Ruling::Shares(true)]));
    }

    fn cast(&mut self, number: usize, vote: Option<SchemeVote>) {
        let next = self.0.whereabouts(&node(number)).map_or(1, |old| old.number + 1);
        let habits = Habits { vote, ..Habits::default() };
        let signed = Whereabouts::default().sign_with(habits, self.0.cluster(), next, &key(number));
        self.0.merge(&Table { whereabouts: vec![signed.bytes], ..Table::default() });
        assert_eq!(record::vote_of(&self.0, &node(number)), vote);
    }

    fn all_vote(&mut self) {
        for number in (0..self.0.records().count()).rev() {
            let mut club = self.club();
            club.move_if_harmless();
            if self.0.confirms(&node(number)) && outdated_nodes(&self.0).all(|old| old != node(number)) {
                self.cast(number, club.vote(&self.0, node(number)));
            }
        }
    }

    fn club(&self) -> Club {
        Club::of(&self.0, &Aged::default())
    }
}

#[test]
fn equal_machines_stay_near_two_bytes_for_one_with_good_odds() {
    let mut signed = SignedClub::of(&[]);
    for (count, expected) in (1..).zip("1+0 1+1 1+2 2+2 2+2 3+3 3+3 4+4 4+4 5+5 5+5 6+6 6+6 7+7".split(' ')) {
        signed.join(2000, NEW);
        let club = signed.club();
        assert_eq!([club.scheme(), club.planner().goal()], [scheme(expected); 2], "{count}");
        let full = StatusReply { used: 2000 * GB, ..StatusReply::default() };
        let odds = Planner::odds_in(&signed.0, [&full].into_iter(), club.scheme());
        assert!(count < 6 || odds.yearly_loss < 1.0 / 2000.0, "{count}: {odds:?}");
        assert_eq!(odds.replacement_ms > 0, club.scheme().n() == count);
        assert!(price(&club) <= if count < 4 { 3.95 } else { 2.65 }, "{count}: {}", price(&club));
    }
}

/// Bytes given for a byte kept, with the 4.7 % of padding that photos have.
fn price(club: &Club) -> f64 {
    1.047 * (2000 * GB) as f64 / club.foresee(&[]).members[0].room as f64
}

#[test]
fn laptops_are_offered_more_parity_and_pay_only_for_that() {
    let mut club = SignedClub::of(&[2000; 8]).club();
    club.disks.iter_mut().for_each(|disk| disk.machine.uptime = 0.4);
    assert_eq!(club.safer(), Some(scheme("2+6")));
    club.apply(&Change::Choose(scheme("2+6")));
    assert!(price(&club) <= 5.5);
}

#[test]
fn a_club_of_two_names_a_third_copy_and_keeps_its_room_with_three() {
    let signed = SignedClub::of(&[900, 900]);
    assert_eq!(signed.club().signed_scheme(), scheme("1+2"));
    for (capacity, expected) in [(900 * GB, "1+2"), (800 * GB, "1+2"), (20 * GB, "1+1")] {
        let after = signed.club().foresee(&[Change::Join { zone: "new".into(), capacity }]);
        assert_eq!(after.scheme, expected);
        assert!(after.members[0].room >= Prospect::of_founder(900 * GB).files, "{after}");
    }
    assert_eq!(Prospect::of(&SignedClub::of(&[900]).0, "new", 0, 900 * GB).files / GB, 199);
}

#[test]
fn small_disks_move_nothing_until_a_person_has_chosen() {
    let mut signed = SignedClub::of(&[1600, 1600, 100, 100]);
    assert_eq!((signed.club().scheme().m(), signed.club().safer().map(Scheme::m)), (1, Some(2)));
    assert_eq!(signed.club().disks_for_next_loss(), Some(NeededDisks { machines: 2, bytes: 1600 * GB }));
    for chosen in ["2+2", "1+1"].map(scheme) {
        signed.0.merge(&signed.0.choose_scheme(&key(99), chosen));
        assert_eq!(signed.club().scheme(), chosen);
        signed.all_vote();
        assert_eq!((signed.club().scheme(), signed.club().safer()), (chosen, None));
    }
}

#[test]
fn a_club_with_released_nodes_keeps_the_planner_and_starts_from_its_scheme() {
    let mut signed = SignedClub::of(&[100]);
    (1..6).for_each(|_| signed.join(100, "potluck 0.4.0"));
    for number in 1..6 {
        assert!(!signed.club().is_recorded() && signed.club().check_choice(&signed.0, scheme("3+3")).is_err());
        signed.run(number, 100, NEW, (&key(99)).into());
        signed.all_vote();
        assert_eq!(signed.club().scheme(), scheme("2+4"));
    }
    assert!(signed.club().is_recorded());
}

#[test]
fn a_stolen_delegate_moves_the_scheme_neither_by_votes_nor_by_disks_nor_by_decree() {
    for (wish, software) in [("1+0", NEW), ("1+9", NEW), ("7+7", "potluck 0.4.0")] {
        let mut signed = SignedClub::of(&[100; 4]);
        signed.0.merge(&signed.0.delegation(&key(99), node(0)));
        let mandate = signed.0.mandate(&node(0)).cloned();
        let stolen = key(0);
        let thief = Issuer { key: &stolen, mandate: mandate.as_ref() };
        (4..20).for_each(|number| signed.run(number, 100, software, thief));
        signed.0.merge(&signed.0.decree(thief, [Ruling::Scheme(scheme(wish), 20)]));
        let vote = SchemeVote { scheme: scheme(wish), awaited: 3, choice: 0, promised: u64::MAX, given: 0 };
        (4..20).chain([0]).for_each(|number| signed.cast(number, Some(vote)));
        assert_eq!(signed.club().scheme(), scheme("2+2"));
        signed.all_vote();
        assert_eq!(signed.club().scheme(), scheme("2+2"));
    }
}

#[test]
fn a_vote_with_too_little_parity_is_void_even_from_most_nodes() {
    let mut signed = SignedClub::of(&[100; 5]);
    let vote = SchemeVote { scheme: scheme("4+1"), awaited: 0, choice: 0, promised: 0, given: 0 };
    (0..3).for_each(|number| signed.cast(number, Some(vote)));
    assert_eq!(signed.club().scheme(), scheme("2+2"));
}

#[test]
fn the_first_vote_after_an_upgrade_decides_nothing() {
    let mut signed = SignedClub::of(&[]);
    for software in ["potluck 0.4.0", NEW] {
        (0..6).for_each(|number| signed.run(number, 100, software, (&key(99)).into()));
    }
    signed.cast(0, Some(SchemeVote { scheme: scheme("1+1"), awaited: 0, choice: 0, promised: 0, given: 0 }));
    assert!(!signed.club().is_recorded());
    assert_eq!(signed.club().scheme(), scheme("2+4"));
}

#[test]
fn a_replacement_by_an_equal_machine_is_foreseen_to_change_nothing() {
    for machines in 3..=8 {
        let club = SignedClub::of(&vec![100; machines]).club();
        let after = club.foresee(&[Change::Join { zone: "1".into(), capacity: 100 * GB }, Change::Retire(node(1))]);
        assert_eq!(after.scheme, club.scheme().to_string());
    }
}

#[test]
fn a_scheme_that_is_offered_for_more_room_holds_more_files() {
    let mut club = SignedClub::of(&[120, 360, 240, 240, 160]).club();
    club.apply(&Change::Choose(scheme("2+3")));
    club.members.iter_mut().for_each(|member| member.account.taken_bytes = 110 * GB);
    assert_eq!(club.roomier(&vault(1)), Some(scheme("2+2")));
}

#[test]
fn a_leave_names_the_way_in_and_the_inviter() {
    let mut club = SignedClub::of(&[100; 4]).club();
    club.machines.iter_mut().for_each(|(id, machine)| machine.is_hidden = *id != node(0));
    let [founder, friend] = [0, 1].map(|number| club.foresee(&[Change::Leave(node(number))]));
    assert!(founder.loses_way_in && founder.loses_inviter && !friend.is_harmful());
}

#[test]
fn a_newcomer_hears_which_disk_limits_it_and_what_a_quota_holds() {
    let table = SignedClub::of(&[100, 101, 102, 103]).0;
    let [small, large, larger] = [20, 536, 4000].map(|given| Prospect::of(&table, "new", 0, given * GB));
    assert!(small.files < large.files && large.files == larger.files && small.limit.is_none());
    assert!(large.limit.unwrap().contains(&node(0).short()));
    let files = |(zone, quota)| Prospect::of(&table, zone, quota, 0).files / GB;
    assert_eq!([("new", 0), ("new", 40 * GB), ("0", 0)].map(files), [0, 20, 33]);
}

#[test]
fn a_machine_that_is_full_for_now_does_not_raise_a_newcomers_promise() {
    let mut club = SignedClub::of(&[100; 5]).club();
    let new = club.next_node();
    club.machines.get_mut(&node(1)).unwrap().is_full = true;
    club.apply(&Change::Join { zone: "new".into(), capacity: 300 * GB });
    assert!(!club.clone().move_if_harmless());
    club.machines.get_mut(&new).unwrap().promised = Some(club.promise_to_newcomer(new, "new"));
    club.machines.get_mut(&node(1)).unwrap().is_full = false;
    club.move_if_harmless();
    assert_eq!(club.scheme(), scheme("3+3"));
}

#[test]
fn an_overfull_club_does_not_move_below_a_promise() {
    let mut club = SignedClub::of(&[60, 300, 300, 300]).club();
    club.decision = scheme("2+2").into();
    club.machines.values_mut().for_each(|machine| machine.held = 52 * GB);
    club.members.iter_mut().find(|member| member.account.vaults == [vault(1)]).unwrap().account.taken_bytes = 100 * GB;
    club.members.iter_mut().find(|member| member.account.vaults == [vault(2)]).unwrap().account.taken_bytes = 108 * GB;
    let mut moves_despite = |promised| {
        club.machines.get_mut(&node(0)).unwrap().promised = Some(promised * GB);
        club.clone().move_if_harmless()
    };
    assert!(moves_despite(12) && !moves_despite(19));
}

#[test]
fn the_third_copy_needs_no_books_unless_the_third_disk_is_the_smallest() {
    for (third, expected) in [(240, "1+2"), (100, "1+1")] {
        let mut signed = SignedClub::of(&[240, 160]);
        signed.run(2, third, NEW, (&key(99)).into());
        assert_eq!(signed.club().scheme(), scheme(expected));
    }
}

#[test]
fn a_larger_disk_does_not_stand_against_the_scheme_that_it_allows() {
    let mut signed = SignedClub::of(&[240, 240, 240, 20]);
    let foreseen = signed.club().foresee(&[Change::Resize { node: node(3), capacity: 2000 * GB }]);
    signed.run(3, 2000, NEW, (&key(99)).into());
    signed.cast(3, signed.club().vote(&signed.0, node(3)));
    signed.all_vote();
    assert_eq!([signed.club().scheme(), scheme(&foreseen.scheme)], [scheme("2+2"); 2]);
}

#[test]
fn a_leaving_machines_shards_move_only_to_those_that_can_take_them() {
    let signed = SignedClub::of(&[100; 5]);
    // Each machine has 40 shards of a gigabyte, so 40 stripes are as wide as the club.
    for (stripes, full, moved) in [(50, 0, 40), (50, 1, 30), (40, 0, 0)] {
        let usual = StatusReply { used: 40 * GB, shards: 40, stripes_whole: stripes / 5, ..StatusReply::default() };
        let reports = Vec::from_iter((0..5).map(|number| StatusReply { full: number < full, ..usual.clone() }));
        let club = signed.club().with_reports(&signed.0, (0..5).map(node).zip(&reports));
        assert_eq!(club.foresee(&[Change::Leave(node(4))]).moved_bytes, moved * GB);
    }
}

#[test]
fn a_machine_that_is_being_vetted_is_no_reason_for_a_narrower_scheme() {
    for count in [4, 6] {
        let mut club = SignedClub::of(&vec![100; count]).club();
        club.machines.get_mut(&node(1)).unwrap().is_new = true;
        assert!(!club.has_better_scheme(), "{count}");
    }
}

#[test]
fn a_member_without_a_machine_is_promised_no_room() {
    let words = SignedClub::of(&[100; 2]).club().foresee(&[Change::Retire(node(0))]).to_string();
    assert!(words.contains("\"0\" gives no space") && words.contains("\"1\" has room"), "{words}");
}

/// Lets each member take a random part of its share.
fn fill(club: &mut Club, rng: &mut StdRng) {
    let limits = club.limits(club.decision, Horizon::Sure);
    for (member, limit) in club.members.iter_mut().zip(limits) {
        member.account.taken_bytes = (limit * rng.random_range(0.0..0.95)) as u64;
    }
    let disks = club.disks();
    let part = club.members.iter().map(|it| it.account.taken_bytes as f64).sum::<f64>() / disks.room() as f64;
    club.machines.iter_mut().for_each(|(node, machine)| machine.held = (part * disks.usable(node) as f64) as u64);
}

#[test]
#[ignore = "slow"]
fn in_ten_thousand_histories_no_join_harms_and_no_change_weakens() {
    let pairs = [[500, 500], [4000, 300], [1000, 2000]].map(|sizes| SignedClub::of(&sizes).club());
    let mut moves = 0;
    for seed in 0..10_000 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut club = pairs[rng.random_range(0..pairs.len())].clone();
        let spread: f64 = [1.0, 4.0, 100.0][rng.random_range(0..3)];
        for step in 0..rng.random_range(1..=12) {
            fill(&mut club, &mut rng);
            let before = club.clone();
            if club.machines.len() > 2 && rng.random_ratio(1, 4) {
                let gone = *club.machines.keys().nth(rng.random_range(0..club.machines.len())).unwrap();
                club.apply(&Change::Leave(gone));
                club.move_if_harmless();
            } else {
                let capacity = (500.0 * GB as f64 * spread.powf(rng.random_range(-0.5..0.5))) as u64;
                let zone = format!("friend {step}");
                let new = club.next_node();
                club.apply(&Change::Join { zone: zone.clone(), capacity });
                club.machines.get_mut(&new).unwrap().promised = Some(club.promise_to_newcomer(new, &zone));
                moves += usize::from(club.move_if_harmless());
                club.merits.clear();
                assert_unharmed(&before, &club, seed);
            }
            let kept = crate::planner::losses_survived(before.scheme(), club.machines.len());
            assert!(club.scheme().m() >= kept.max(1) && club.scheme().n() <= club.machines.len(), "seed {seed}");
            assert!(
                club.limits(club.decision, Horizon::Sure).iter().sum::<f64>() <= club.disks().room() as f64,
                "seed {seed}"
            );
        }
    }
    assert!(moves > 1000, "{moves}");
}

fn assert_unharmed(before: &Club, after: &Club, seed: u64) {
    let third_copy = overhead(before.signed_scheme()) / overhead(before.scheme());
    let limits =
        before.limits(before.decision, Horizon::Sure).into_iter().zip(after.limits(after.decision, Horizon::Sure));
    for (member, (old, new)) in before.members.iter().zip(limits) {
        let own = before.ring().find(|(disk, _)| Some(&disk.machine.zone) == member.zone.as_ref());
        let promised = own.and_then(|(_, machine)| machine.promised).unwrap_or(0) as f64;
        assert!(new >= third_copy * member.account.taken_bytes as f64, "seed {seed}: a backup stops");
        let owed = promised.min(old / overhead(before.scheme()));
        assert!(new / overhead(after.scheme()) >= 0.98 * owed, "seed {seed}: a promise is broken");
    }
}
