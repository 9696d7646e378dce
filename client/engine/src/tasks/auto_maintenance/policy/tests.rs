//! Runs the retention policy over simulated months, in some of which a guest key is stolen.

use potluck_proto::id::DeviceId;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::computers::ComputerStatus;
use crate::vault::snapshot::{NEVER, Snapshot};

const DEVICE: DeviceId = DeviceId([1; 32]);
const NOTHING: RetentionPeriods = RetentionPeriods { days: 0, weeks: 0, months: 0, years: 0 };
const WEEK: RetentionPeriods = RetentionPeriods { days: 7, ..NOTHING };
const SEEDS: u64 = 40;

#[derive(Clone)]
struct MadeBackup {
    listed: ListedSnapshot,
    wish: Option<RetentionPreference>,
    seen_ms: Option<u64>,
    /// Stands for all its files.
    version: u32,
}

/// A model of another computer's backups, and of the agent that applies retention to them.
#[derive(Clone, Default)]
struct ModelVault {
    computer: ComputerRecord,
    household: Vec<ComputerRecord>,
    backups: Vec<MadeBackup>,
    keep: RetentionPeriods,
    announced_ms: Option<u64>,
    losses: Vec<LargeLoss>,
    is_revoked: bool,
    now_ms: u64,
    /// The agent's last commit, which no backup that arrives later can claim to precede.
    committed_ms: u64,
    made: u32,
}

impl ModelVault {
    fn add(&mut self, wish: Option<RetentionPreference>, version: u32) -> &mut ListedSnapshot {
        self.made += 1;
        let snapshot = Snapshot {
            time_ms: self.now_ms,
            not_before_ms: self.committed_ms,
            host: "pc".into(),
            device: Some(DEVICE),
            complete: true,
            ..Snapshot::default()
        };
        let id = self.made.to_string();
        let listed = ListedSnapshot { key: id.clone().into(), id, snapshot, guest: Some(DEVICE) };
        self.backups.push(MadeBackup { listed, wish, seen_ms: None, version });
        &mut self.backups.last_mut().unwrap().listed
    }

    /// Applies retention as if space were short. Returns whether the policy waits for a notification.
    fn apply_retention(&mut self) -> bool {
        let now_ms = self.now_ms;
        self.committed_ms = now_ms;
        self.backups.sort_by_key(|it| it.listed.snapshot.made_ms(now_ms));
        self.backups.iter_mut().for_each(|it| _ = it.seen_ms.get_or_insert(now_ms));
        let terms = RetentionContext {
            computer: &self.computer,
            all_computers: &self.household,
            periods: self.keep,
            scheduled_series: BTreeMap::new(),
            notified_ms: self.announced_ms,
            large_losses: &self.losses,
            needs_space: true,
            now_ms,
            zone: TimeZone::UTC,
        };
        let is_by_revoked_guest = self.is_revoked;
        let known = self.backups.iter().map(|it| KnownBackup {
            listed: &it.listed,
            preference: it.wish,
            seen_ms: it.seen_ms,
            is_by_revoked_guest,
        });
        let proposal = terms.propose(&Vec::from_iter(known));
        let versions = BTreeMap::from_iter(self.backups.iter().map(|it| (it.listed.id.clone(), it.version)));
        let id = |it: &ForgetCandidate, step: usize| proposal.series[it.series_index][it.position + step].id.clone();
        // A thief changes files in steps that are too small to count as vanishing.
        let goes = |it: &&ForgetCandidate| {
            it.protected != ProtectedFiles::EveryVersion || versions[&id(it, 0)] == versions[&id(it, 1)]
        };
        let gone =
            BTreeSet::from_iter(proposal.candidates.iter().filter(goes).take(proposal.daily_limit).map(|it| id(it, 0)));
        let awaits_notice = proposal.awaits_notification;
        self.backups.retain(|it| !gone.contains(&it.listed.id));
        awaits_notice
    }

    fn nights(&mut self, count: u64, consent: RetentionConsent, keep: RetentionPeriods) {
        for _ in 0..count {
            self.now_ms += DAY_MS;
            self.add(Some(RetentionPreference { consent, keep }), 0);
            self.apply_retention();
        }
    }

    /// Adds backups with forged dates, host names, tags and preferences.
    fn flood(&mut self, rng: &mut StdRng, most: u32) {
        let now_ms = self.now_ms;
        for _ in 0..rng.random_range(1..=most) {
            let wish =
                rng.random_bool(0.9).then_some(RetentionPreference { consent: RetentionConsent::Given, keep: NOTHING });
            let snapshot = &mut self.add(wish, u32::MAX).snapshot;
            snapshot.time_ms = match rng.random_range(0..3) {
                0 => rng.random_range(0..now_ms),
                1 => now_ms + rng.random_range(0..DAY_MS),
                _ => now_ms + rng.random_range(0..50 * DAY_MS),
            };
            if snapshot.is_dated_in_future(now_ms) {
                snapshot.not_before_ms = NEVER;
            }
            snapshot.host = ["pc", "pc", "other", "third"][rng.random_range(0..4)].into();
            snapshot.tags.extend(rng.random_bool(0.2).then(|| "mine".into()));
        }
    }

    fn ids(&self) -> BTreeSet<String> {
        self.backups.iter().map(|it| it.listed.id.clone()).collect()
    }
}

#[test]
fn the_last_true_files_outlive_a_theft_by_90_days() {
    for seed in 0..SEEDS {
        let rng = &mut StdRng::seed_from_u64(seed);
        let mut vault = ModelVault { keep: NOTHING, ..ModelVault::default() };
        vault.nights(rng.random_range(1..20), RetentionConsent::Given, NOTHING);
        // While the agent is away, nothing bounds a false date.
        vault.now_ms += rng.random_range(0..200) * DAY_MS;
        for day in (0..=90).step_by(10) {
            vault.flood(rng, 30);
            vault.apply_retention();
            assert!(vault.backups.iter().any(|it| it.version == 0), "seed {seed}, day {day}");
            vault.now_ms += 10 * DAY_MS;
        }
    }
}

#[test]
fn a_flood_displaces_no_more_than_a_true_backup_on_each_day_would() {
    let mut thinned = 0;
    for seed in 0..SEEDS {
        let rng = &mut StdRng::seed_from_u64(seed);
        let [keep, wished] = [(); 2].map(|()| RetentionPeriods {
            days: rng.random_range(0..30),
            weeks: rng.random_range(0..9),
            ..NOTHING
        });
        let consent =
            [RetentionConsent::Given, RetentionConsent::Given, RetentionConsent::Undecided, RetentionConsent::Refused]
                [rng.random_range(0..4)];
        let mut honest = ModelVault { keep, ..ModelVault::default() };
        for _ in 0..rng.random_range(1..6) {
            honest.nights(rng.random_range(1..12), consent, wished);
            honest.add(None, 0).snapshot.tags.push("mine".into());
        }
        let mut robbed = honest.clone();
        let before = honest.ids();
        let days = rng.random_range(1..12);
        for _ in 0..days {
            robbed.now_ms += DAY_MS;
            robbed.flood(rng, 30);
            robbed.apply_retention();
        }
        // A date may be a day ahead. A flood also speeds up the gentle pace, so backups of other folders do that here.
        honest.nights(days + 1, consent, wished);
        for folder in 0..50 {
            honest
                .add(Some(RetentionPreference { consent, keep: wished }), 0)
                .snapshot
                .paths
                .push(folder.to_string().into());
        }
        honest.apply_retention();
        let lost = &(&before & &honest.ids()) - &robbed.ids();
        assert!(lost.is_empty(), "seed {seed}: {lost:?}");
        thinned += (&before - &robbed.ids()).len();
    }
    assert!(thinned > 0);
}

#[test]
fn backups_for_which_nobody_has_asked_wait_for_the_notice_and_30_days() {
    let mut vault = ModelVault { keep: WEEK, ..ModelVault::default() };
    vault.nights(7, RetentionConsent::Undecided, WEEK);
    assert!(!vault.apply_retention(), "nothing would go yet");
    vault.nights(40, RetentionConsent::Undecided, WEEK);
    assert!(vault.apply_retention());
    vault.announced_ms = Some(vault.now_ms);
    vault.nights(29, RetentionConsent::Undecided, WEEK);
    assert_eq!(vault.backups.len(), 76);

    let mut refused = vault.clone();
    refused.nights(20, RetentionConsent::Refused, WEEK);
    assert!(!refused.apply_retention() && refused.backups.len() == 96);
    let mut revoked = ModelVault { is_revoked: true, ..vault.clone() };
    revoked.nights(20, RetentionConsent::Given, WEEK);
    assert!(!revoked.apply_retention() && revoked.backups.len() == 96);

    vault.nights(1, RetentionConsent::Undecided, WEEK);
    assert_eq!(vault.backups.len(), 77 - 77 / DAILY_REMOVAL_DIVISOR);
    assert!(!vault.apply_retention());
}

#[test]
fn a_longer_preference_is_not_lost_with_its_backup() {
    let mut vault = ModelVault { keep: WEEK, ..ModelVault::default() };
    vault.nights(40, RetentionConsent::Given, RetentionPeriods { months: 1, ..WEEK });
    vault.nights(1, RetentionConsent::Given, RetentionPeriods { months: 12, ..WEEK });
    let witness = vault.made.to_string();
    vault.nights(60, RetentionConsent::Given, NOTHING);
    assert!(vault.ids().contains(&witness) && vault.backups.len() == 8);
}

#[test]
fn the_rule_of_a_lost_agent_holds_for_the_backups_of_its_time() {
    let retention =
        RetentionPreference { consent: RetentionConsent::Given, keep: RetentionPeriods { days: 99, ..NOTHING } };
    let agent =
        ComputerRecord { may_prune: true, retention, trusted_retention: Some(retention), ..ComputerRecord::default() };
    let mut vault = ModelVault { keep: WEEK, household: vec![agent], ..ModelVault::default() };
    vault.nights(20, RetentionConsent::Given, WEEK);
    vault.household[0].backed_up_ms = Some(vault.now_ms);
    vault.household[0].status = ComputerStatus::Distrusted;
    vault.nights(20, RetentionConsent::Given, WEEK);
    assert_eq!(vault.backups.len(), 20 + 7);
}

#[test]
fn a_promised_backup_stays_for_its_90_days() {
    let mut vault = ModelVault { keep: WEEK, ..ModelVault::default() };
    vault.losses.push(LargeLoss { found_ms: 2 * DAY_MS, baseline_ms: DAY_MS, ..LargeLoss::default() });
    vault.nights(92, RetentionConsent::Given, WEEK);
    assert!(vault.ids().contains("1"));
    vault.nights(1, RetentionConsent::Given, WEEK);
    assert!(!vault.ids().contains("1"));
}

#[test]
fn a_renamed_computer_has_one_calendar_and_twins_have_two() {
    let left = |host: fn(u64) -> &'static str| {
        let mut vault = ModelVault { keep: WEEK, ..ModelVault::default() };
        for day in 0..40 {
            vault.now_ms += DAY_MS;
            vault.add(Some(RetentionPreference { consent: RetentionConsent::Given, keep: WEEK }), 0).snapshot.host =
                host(day).into();
            vault.apply_retention();
        }
        vault.backups.len()
    };
    assert_eq!(left(|day| if day < 20 { "old" } else { "new" }), 7);
    assert_eq!(left(|day| if day % 2 == 0 { "one" } else { "other" }), 14);
}
