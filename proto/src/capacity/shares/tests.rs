//! Tests the shares in clusters with made-up usage reports.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::capacity::planner::SchemePlanner;
use crate::cert::{Issuer, MemberCert, VaultCert};
use crate::key::SecretKey;
use crate::member::MemberRecord;
use crate::records::admin_record::{RecordedDecision, VaultOwner};
use crate::wire::usage_report::{Earned, Taken};
use crate::wire::vault_prefix;

const GB: u64 = 1_000_000_000;

fn key(number: usize) -> SecretKey {
    SecretKey::from_seed(&[number as u8; 32])
}

fn node(number: usize) -> NodeId {
    key(number).public().into()
}

fn vault(number: usize) -> VaultId {
    key(100 + number).public().into()
}

/// Members with one machine and one vault each.
struct TestCluster {
    table: MemberTable,
    disks: UsableSpace,
    books: Vec<UsageReport>,
}

impl TestCluster {
    fn new(capacities: &[u64]) -> Self {
        let cluster = key(99);
        let mut table = MemberTable::new(cluster.public().into());
        for (number, &capacity) in capacities.iter().enumerate() {
            let zone = number.to_string();
            let addresses = Vec::new();
            let software = String::new();
            let cert = MemberCert::issue(&cluster, node(number), &zone, 0, 0);
            let [left, leaving, full] = [false; 3];
            let record = MemberRecord {
                cert,
                generation: 1,
                start_count: 1,
                addresses,
                capacity,
                left,
                leaving,
                full,
                used_sixteenths: 0,
                software,
            };
            table.add_record(record.sign(&key(number)));
            table.add_vault(VaultCert::issue(&cluster, vault(number), 0, 0));
            let belongs = RecordedDecision::AssignVault(vault(number), VaultOwner { zone, node: Some(node(number)) });
            table.merge(
                &table
                    .admin_records()
                    .sign_decisions((&cluster).into(), [belongs, RecordedDecision::EnforceShares(true)]),
            );
        }
        let disks = UsableSpace::of(&table, SchemePlanner::of(&table).best_scoring_scheme());
        Self { table, disks, books: vec![UsageReport::default(); capacities.len()] }
    }

    fn take(&mut self, member: usize, bytes: u64, daily: u64) {
        for (number, books) in self.books.iter_mut().enumerate() {
            let part = self.disks.usable(&node(number)) as f64 / self.disks.total() as f64;
            let bytes = (bytes as f64 * part) as u64;
            let daily = (daily as f64 * part) as i64;
            books.taken.push(Taken { vault: vault_prefix(&vault(member)), bytes, daily });
        }
    }

    fn say(&mut self, by: usize, member: usize, bytes: u64) {
        self.books[by].earned.push(Earned { member: member_hash(&member.to_string()), bytes, raised: 0 });
    }

    fn account(&self, member: usize) -> MemberAccount {
        let books = self.books.iter().enumerate().map(|(number, books)| (node(number), books));
        Shares::of(&self.table, &self.disks, books).of_vault(&vault(member)).unwrap().clone()
    }

    fn share(&self, member: usize) -> u64 {
        self.account(member).share_bytes.unwrap()
    }
}

#[test]
fn a_huge_disk_earns_only_what_the_scheme_can_use() {
    let fixture = TestCluster::new(&[4000 * GB, 100 * GB, 100 * GB, 100 * GB]);
    assert_eq!(fixture.disks.total().div_ceil(10 * GB), 40, "200 GB of files at 2+2");
    assert_eq!(fixture.share(0), fixture.share(1));
    let small = [1, 2, 3].map(|number| (node(number), 100));
    assert_eq!(fixture.disks.estimate_total(&small), 400, "while it is away, it counts as holding what the others do");
    assert_eq!(fixture.disks.estimate_total(&[&small[..], &[(node(0), u64::MAX)]].concat()), 500);
}

#[test]
fn whatever_the_others_take_every_share_stays_and_fits() {
    for seed in 0..100 {
        let mut rng = StdRng::seed_from_u64(seed);
        let count = rng.random_range(2..=12);
        let mut fixture =
            TestCluster::new(&Vec::from_iter((0..count).map(|_| (1e9 * 1000_f64.powf(rng.random())) as u64)));
        for member in 0..count {
            let earned = (fixture.disks.usable(&node(member)) as f64 * rng.random_range(0.3..1.5_f64).min(1.0)) as u64;
            (0..count).for_each(|by| fixture.say(by, member, earned));
        }
        let promised = Vec::from_iter((0..count).map(|member| fixture.share(member)));
        let mut taken = vec![0; count];
        let room = fixture.disks.total();
        let rounding = fixture.disks.total() / 10_000;
        for member in Vec::from_iter((0..count).map(|_| rng.random_range(0..count))).into_iter().chain(0..count) {
            let allowed = fixture.account(member).allowed_bytes.unwrap();
            assert!(allowed + rounding >= promised[member], "seed {seed}");
            let borrows = allowed > promised[member].max(taken[member]) + rounding;
            taken[member] = allowed.max(taken[member]);
            fixture.take(member, taken[member], 0);
            assert!(taken.iter().sum::<u64>() <= rounding + if borrows { room / 2 } else { room }, "seed {seed}");
        }
    }
}

#[test]
fn what_the_founder_has_stored_alone_takes_no_share_from_the_first_friend() {
    let mut fixture = TestCluster::new(&[4000 * GB, 100 * GB]);
    let promised = fixture.share(1);
    fixture.books[0].taken.push(Taken { vault: vault_prefix(&vault(0)), bytes: 300 * GB, daily: 0 });
    assert_eq!(fixture.share(1), promised);
    fixture.books[1].taken.push(Taken { vault: vault_prefix(&vault(0)), bytes: 90 * GB, daily: 0 });
    assert_eq!(fixture.share(1), promised, "nor does its second copy");
}

#[test]
fn loans_leave_a_tenth_of_the_room_for_what_placing_wastes() {
    let fixture = TestCluster::new(&[100 * GB; 4]);
    let others: u64 = (1..4).map(|member| fixture.share(member)).sum();
    let handed_out = fixture.account(0).allowed_bytes.unwrap() + others;
    assert_eq!((1000 * handed_out).div_ceil(fixture.disks.total()), 900);
}

#[test]
fn nobody_is_believed_about_itself_and_one_voice_takes_no_share_away() {
    let mut fixture = TestCluster::new(&[100 * GB; 3]);
    for (by, member, bytes) in [(0, 0, u64::MAX), (1, 0, 10 * GB), (0, 1, 0), (2, 1, 70 * GB)] {
        fixture.say(by, member, bytes);
    }
    assert_eq!([fixture.share(0), fixture.share(1)], [10 * GB, 70 * GB]);
}

#[test]
fn a_quota_takes_the_place_of_a_share_and_growth_is_told_a_month_ahead() {
    let mut fixture = TestCluster::new(&[100 * GB; 3]);
    fixture.table.add_vault(VaultCert::issue(&key(99), vault(0), 250 * GB, 1));
    fixture.take(0, 200 * GB, GB);
    assert_eq!((fixture.account(0).allowed_bytes, fixture.account(0).days_left), (Some(250 * GB), None));
    assert_eq!(
        fixture.share(1),
        TestCluster::new(&[100 * GB; 3]).share(1),
        "no share depends on how full the disks are"
    );
    fixture.take(0, 200 * GB, 4 * GB);
    assert_eq!(fixture.account(0).days_left, Some(13));
}

#[test]
fn a_delegate_switches_nothing_and_its_word_outlasts_its_dismissal() {
    let mut table = TestCluster::new(&[GB; 2]).table;
    let delegate = key(1);
    table.merge(&table.delegations().sign_permission(&key(99), node(1)));
    let delegation = table.delegations().permission(&node(1)).cloned();
    let issuer = Issuer { key: &delegate, delegation: delegation.as_ref() };
    let belongs = |zone: &str| RecordedDecision::AssignVault(vault(0), VaultOwner { zone: zone.into(), node: None });
    table.merge(
        &table.admin_records().sign_decisions(issuer, [belongs("before"), RecordedDecision::EnforceShares(false)]),
    );
    table.merge(&table.delegations().sign_dismissal(&key(99), node(1)));
    table.merge(&table.admin_records().sign_decisions(issuer, [belongs("after")]));
    assert_eq!(
        (table.admin_records().owner_name(&vault(0)), table.admin_records().are_shares_enforced()),
        (Some("before"), true)
    );
}

#[test]
fn a_founders_first_backups_neither_use_nor_stretch_a_small_friends_room() {
    let mut fixture = TestCluster::new(&[1000 * GB, 10 * GB]);
    fixture.books[0].taken.push(Taken { vault: vault_prefix(&vault(0)), bytes: 300 * GB, daily: 0 });
    fixture.take(1, 8 * GB, 0);
    assert!(fixture.account(0).allowed_bytes > Some(305 * GB));
    assert!(fixture.account(1).allowed_bytes < Some(10 * GB));
}

#[test]
fn a_newcomer_keeps_its_credit_among_members_who_have_earned_all() {
    let mut fixture = TestCluster::new(&[100 * GB; 4]);
    let promised = fixture.share(3);
    (0..3).for_each(|member| fixture.say(3, member, 100 * GB));
    assert!(fixture.share(3).abs_diff(promised) < GB / 100);
}

#[test]
fn a_guess_about_an_absent_machine_uses_up_no_share() {
    let mut fixture = TestCluster::new(&[100 * GB; 4]);
    [0, 2, 3].into_iter().for_each(|member| fixture.take(member, 70 * GB, 0));
    for (books, gigabytes) in fixture.books.iter_mut().zip([21, 21, 21, 14]) {
        books.taken.push(Taken { vault: vault_prefix(&vault(1)), bytes: gigabytes * GB, daily: 0 });
    }
    for _absent in 0..2 {
        let account = fixture.account(1);
        assert!(Some(account.stored_bytes) < account.allowed_bytes, "{account:?}");
        fixture.books.pop();
    }
}

#[test]
fn what_repair_has_rebuilt_for_an_absent_machine_counts_once() {
    let mut fixture = TestCluster::new(&[100 * GB; 5]);
    [0, 2, 3, 4].into_iter().for_each(|member| fixture.take(member, 70 * GB, 0));
    fixture.books.pop();
    let share = fixture.share(1);
    for books in &mut fixture.books {
        books.taken.push(Taken { vault: vault_prefix(&vault(1)), bytes: (share - GB) / 4, daily: 0 });
    }
    let account = fixture.account(1);
    let left = account.allowed_bytes.unwrap().saturating_sub(account.stored_bytes);
    assert!(left.abs_diff(GB) < GB / 100, "{account:?}");
}

#[test]
fn data_beside_the_room_stays_there_while_the_smallest_machine_is_away() {
    let mut fixture = TestCluster::new(&[400 * GB, 400 * GB, 400 * GB, 100 * GB]);
    fixture.disks = UsableSpace::of(&fixture.table, crate::stripe::Scheme::new(2, 2).unwrap());
    [1, 2, 3].into_iter().for_each(|member| fixture.take(member, 70 * GB, 0));
    for (books, gigabytes) in fixture.books.iter_mut().zip([60, 60, 10, 10]) {
        books.taken.push(Taken { vault: vault_prefix(&vault(0)), bytes: gigabytes * GB, daily: 0 });
    }
    let left = |account: MemberAccount| account.allowed_bytes.unwrap().saturating_sub(account.stored_bytes);
    let before = left(fixture.account(0));
    fixture.books.pop();
    let meanwhile = left(fixture.account(0));
    assert!(before > 30 * GB && (before..before + 11 * GB).contains(&meanwhile), "{before}, then {meanwhile}");
}

#[test]
fn reports_that_were_not_requested_add_nothing_to_a_share() {
    let mut fixture = TestCluster::new(&[100 * GB; 90]);
    (0..90).for_each(|member| fixture.take(member, 70 * GB, 0));
    fixture.books.truncate(MAX_USAGE_REPORTS);
    let account = fixture.account(1);
    assert!(account.allowed_bytes.unwrap() < account.share_bytes.unwrap() + GB, "{account:?}");
}
