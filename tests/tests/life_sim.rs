//! Members' lives under an oracle: "Yes" is true, and what was acknowledged stays. See tests/README.md.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use potluck_net::dht::{BOOTSTRAP_VARIABLE, Dht};
use potluck_proto::sync::Mutex;
use potluck_tests::life::script::Script;
use potluck_tests::life::sequences::SequenceEvent::{self, Copy, Erase, Folders, Handover, Loss, Night, Rot, Theft};
use potluck_tests::life::{self, EventLog, LifeCoverage, LifeReport, LifeSeed};
use potluck_tests::sim;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn given(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

/// The steps that `POTLUCK_LIFE_STEPS` lists.
fn given_steps() -> Option<Vec<usize>> {
    let list = std::env::var("POTLUCK_LIFE_STEPS").ok()?;
    Some(list.split_terminator(',').map(|number| number.parse().unwrap()).collect())
}

#[test]
fn an_upload_stops_within_seconds_on_a_slow_uplink() {
    for (command, time) in life::stopping::on_a_slow_uplink(given("POTLUCK_SIM_SEED").unwrap_or(1)).unwrap() {
        assert!(time.as_secs() <= 5, "{command} took {time:?}");
    }
}

fn script(seed: u64, steps: Option<&[usize]>) -> Script {
    let mut script = Script::generate(seed);
    script.steps.retain(|step| steps.is_none_or(|steps| steps.contains(&step.number)));
    script
}

fn print_command(soak: &str, seed: u64, steps: &[usize]) {
    let steps = Vec::from_iter(steps.iter().map(usize::to_string)).join(",");
    println!("\nPOTLUCK_SIM_SEED={seed} POTLUCK_LIFE_STEPS={steps} tests/soak {soak} 1");
}

/// Prints the shortest list of events that shows a fault of this kind, and how to run it.
fn shrink(seed: u64, kind: &str, tries: usize) {
    let fault = |script: &Script| life::run_life(script).unwrap().faults.into_iter().find(|fault| fault.kind == kind);
    let all = script(seed, given_steps().as_deref()).steps.iter().map(|step| step.number).collect();
    let steps = life::shrink(all, tries, |steps| fault(&script(seed, Some(steps))).is_some());
    print_command("life", seed, &steps);
    let short = script(seed, Some(&steps));
    for step in &short.steps {
        let after = if step.when_idle { "all commands end" } else { "the last event" };
        println!("  {:3}  {:6.1?} after {after}: {:?}", step.number, step.pause, step.event);
    }
    println!("  {}", fault(&short).unwrap());
}

/// Lives `POTLUCK_LIVES` seeds from `POTLUCK_SIM_SEED` on, and shrinks the first failure of each kind.
#[test]
#[ignore = "tests/soak life runs it"]
fn fresh_lives() {
    let first = sim::seed(1);
    let next = AtomicU64::new(first);
    let end = first + given("POTLUCK_LIVES").unwrap_or(1);
    let reports: Mutex<BTreeMap<u64, LifeReport>> = Mutex::default();
    std::thread::scope(|scope| {
        for _ in 0..threads() {
            scope.spawn(|| {
                for seed in
                    std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed)).take_while(|seed| *seed < end)
                {
                    let began = Instant::now();
                    let report = life::run_life(&script(seed, given_steps().as_deref())).unwrap();
                    let faults: String = report.faults.iter().map(|fault| format!("\n  {fault}")).collect();
                    println!(
                        "seed {seed}: {:.1?}, {} of {} exact{faults}",
                        began.elapsed(),
                        report.tally.exact,
                        report.tally.calm
                    );
                    reports.lock().insert(seed, report);
                }
            });
        }
    });
    let mut tally = LifeCoverage::default();
    let mut kinds = BTreeMap::<_, Vec<u64>>::new();
    for (seed, report) in reports.lock().iter() {
        tally.add(&report.tally);
        report.faults.iter().for_each(|fault| kinds.entry(fault.kind).or_default().push(*seed));
    }
    let failed = reports.lock().values().filter(|report| !report.faults.is_empty()).count();
    println!("\n{} lives, {failed} failed\n{tally}", end - first);
    kinds.iter().for_each(|(kind, seeds)| println!("{kind}: seeds {seeds:?}"));
    let tries = given("POTLUCK_LIFE_TRIES").unwrap_or(300) as usize;
    kinds.iter().filter(|_| tries > 0).for_each(|(kind, seeds)| shrink(seeds[0], kind, tries));
    assert_eq!(failed, 0);
}

/// Without this, a failure could be neither repeated nor shrunk.
#[test]
#[cfg(tokio_unstable)]
#[ignore = "slow"]
fn the_same_seed_gives_the_same_life() {
    let mut script = Script::generate(sim::seed(1));
    script.steps.truncate(40);
    let [first, second] = [(); 2].map(|()| life::run_life(&script).unwrap());
    assert_eq!(first, second);
}

#[test]
#[ignore = "slow"]
fn a_member_that_gives_nothing_and_takes_all_costs_nobody_a_share() {
    assert_eq!(life::run_life(&Script::greedy(sim::seed(1))).unwrap().faults, []);
}

/// In this life, other files fill two of three disks. The shares shrink with the usable space, so both run out.
#[test]
#[ignore = "slow"]
fn a_backup_blames_full_disks_and_not_the_share() {
    assert_eq!(life::run_life(&Script::generate(26_672_589)).unwrap().faults, []);
}

#[test]
fn a_device_that_uses_every_right_against_its_vault_costs_it_nothing() {
    let report = life::run_life(&Script::with_theft(sim::seed(1))).unwrap();
    assert_eq!(report.faults, []);
    assert!(report.tally.compared >= 10, "{}", report.tally);
}

#[test]
#[ignore = "slow"]
fn a_stolen_founder_or_delegate_destroys_nothing_by_invites() {
    for inviter in 0..2 {
        let report = life::run_life(&Script::overrun(sim::seed(1) + inviter as u64, inviter)).unwrap();
        assert_eq!(report.faults, [], "inviter {inviter}");
    }
}

/// In this life the list of snapshots loses a part, while a guest's head from before the last prune is unmerged.
#[test]
#[ignore = "slow"]
fn a_loss_can_be_accepted_while_a_merge_waits_for_it() {
    assert_eq!(life::run_life(&Script::generate(69_002_644)).unwrap().faults, []);
}

/// `POTLUCK_MONTHS=12` makes it a year.
#[test]
#[ignore = "slow"]
fn without_a_person_backups_stay_bounded_and_each_stop_is_told() {
    let months = given("POTLUCK_MONTHS").unwrap_or(2) as u32;
    let year = life::unattended::unattended(sim::seed(1), months).unwrap();
    println!("{year:?}");
    let monthly = [(10..=10, "failed"), (11..=11, "well"), (21..=22, "overdue"), (24..=24, "well")];
    assert_eq!(year.notices.len(), monthly.len() * months as usize);
    for ((day, cause), (days, expected)) in year.notices.iter().zip(monthly.iter().cycle()) {
        assert!(days.contains(&(day % 30)) && cause == expected, "day {day}: {cause}");
    }
    for (month, (snapshots, bytes)) in year.months.into_iter().enumerate() {
        // Each backup has the last copy of a version, which stays for 90 days. A month has 25 or 26 backups.
        let lately = 25 * (month + 1).min(3);
        assert!((lately..=lately + 13 + month).contains(&snapshots), "month {month}: {snapshots} snapshots");
        // With 2+2 a byte takes two. Waste waits 7 days for a prune, 3 for the delay, 7 in the trash, and 7 in which
        // its node is off.
        assert!(bytes <= (snapshots as u64 + 24) * 2 * life::unattended::DAILY_BYTES, "month {month}: {bytes} bytes");
    }
}

#[test]
#[ignore = "slow"]
fn each_file_comes_back_or_its_member_is_told() {
    let year = life::household::live(&LifeSeed::whole(sim::seed(1)), 45, true).unwrap();
    assert_eq!(year.chronicle.faults, BTreeMap::new(), "{:?}", year.notifications);
    assert!(year.judged.0 > 1000 && year.judged.1 > 100 && !year.notifications.is_empty(), "{year:?}");
    assert!(year.moved > 50 && year.deletions_listed > 0 && year.remedied.contains("stopped"), "{year:?}");
}

#[test]
#[ignore = "slow"]
fn a_copy_always_restores_its_last_complete_state() {
    let seen = life::copies::live(sim::seed(1), 22).unwrap();
    assert!(seen.cut_short > 0 && seen.deleted > 0, "{seen:?}");
}

/// Lives `POTLUCK_LIVES` years from `POTLUCK_SIM_SEED` on. The member of each tenth seed has no trouble.
#[test]
#[ignore = "tests/soak years runs it"]
fn fresh_years() {
    let days = given("POTLUCK_DAYS").unwrap_or(365) as u32;
    // Years in one process would share SQLite's random numbers, and not repeat.
    let faults = fresh_seeds("years", 1, |seed| {
        let year = life::household::live(seed, days, seed.seed % 10 != 0).unwrap();
        let summary = format!(
            "{} notices, {:?} judged, without room for {} days\n  remedied: {:?}; not tried: {:?}",
            year.notifications.len(),
            year.judged,
            year.crowded_days,
            year.remedied,
            year.untried
        );
        (summary, year.chronicle)
    });
    assert!(faults.is_empty(), "{faults:?}");
}

#[test]
#[ignore = "slow"]
fn a_club_grows_and_shrinks_and_nobody_is_harmed() {
    for (seed, most) in [(sim::seed(1) * 10, 4), (sim::seed(1), 5)] {
        let club = life::membership::live(&LifeSeed::whole(seed), most).unwrap();
        assert_eq!(club.chronicle.faults, BTreeMap::new(), "{:?}", club.chronicle.events);
        assert!(club.capacities_compared > 10 && club.files_compared > 20 && club.founder_recodes < 2.2, "{club:?}");
        assert!(club.remedies.contains("end-vault"), "{club:?}");
    }
}

/// Lives some steps of a cluster. The last event is named too, as another way of drawing would give another.
///
/// `tests/run` forbids the DHT and the soak does not, so one seed gives two different lives. To get the soak's, the
/// test starts itself again with a bootstrap node on loopback.
fn shrunk_club(seed: u64, steps: &[usize], last: &str) {
    if !Dht::is_allowed() {
        let test = std::thread::current().name().unwrap().to_owned();
        let mut again = Command::new(std::env::current_exe().unwrap());
        let ended =
            again.args(["--ignored", "--exact", &test]).env(BOOTSTRAP_VARIABLE, "127.0.0.1:9").output().unwrap();
        let said = String::from_utf8_lossy(&ended.stdout);
        return assert!(said.contains("test result: ok. 1 passed"), "{said}");
    }
    let chronicle = life::membership::live(&LifeSeed { seed, steps: Some(steps.into()) }, 8).unwrap().chronicle;
    assert_eq!(chronicle.faults, BTreeMap::new());
    assert_eq!(chronicle.events.values().next_back().unwrap(), last);
}

#[test]
#[ignore = "slow"]
fn votes_that_arrive_while_the_books_are_read_do_not_undo_a_move() {
    shrunk_club(672_281_503, &[1, 3, 4, 5, 7], "friend-5 joins with 16 MB: 2+2");
}

#[test]
#[ignore = "slow"]
fn a_recode_of_unevenly_spread_data_overdraws_no_share() {
    shrunk_club(841_058_703, &[1, 3, 5, 6, 7, 9, 10], "friend-3 is away for 21 days");
}

#[test]
#[ignore = "slow"]
fn status_names_the_small_disk_that_repair_fills_during_a_holiday() {
    let life = life::membership::live(&LifeSeed { seed: 388_232_619, steps: Some([1, 2, 3, 4].into()) }, 8).unwrap();
    assert_eq!(life.chronicle.faults, BTreeMap::new());
    assert!(life.remedies.contains("disk-for-repair"), "{life:?}");
}

/// Lives `POTLUCK_LIVES` clusters from `POTLUCK_SIM_SEED` on.
#[test]
#[ignore = "tests/soak clubs runs it"]
fn fresh_clubs() {
    let faults = fresh_seeds("clubs", threads(), |seed| {
        let club = life::membership::live(seed, given("POTLUCK_MEMBERS").unwrap_or(8) as usize).unwrap();
        let summary = format!(
            "the founder uploads {:.2} times again; remedies: {:?}\n  {}",
            club.founder_recodes,
            club.remedies,
            Vec::from_iter(club.chronicle.events.values().cloned()).join("; ")
        );
        (summary, club.chronicle)
    });
    assert!(faults.is_empty(), "{faults:?}");
}

#[test]
#[ignore = "slow"]
fn no_sequence_gives_up_a_sound_version() {
    let report = life::sequences::live(&LifeSeed::whole(sim::seed(3))).unwrap();
    assert_eq!(report.chronicle.faults, BTreeMap::new(), "{:?}", report.chronicle.events);
    assert!(report.compared > 100 && report.yeses > 0, "{report:?}");
}

/// Lives a shrunk sequence. It names its events, so it outlasts a change in how they are drawn.
fn shrunk_sequence(seed: u64, steps: &[(usize, SequenceEvent)]) {
    assert_eq!(life::sequences::live_steps(seed, steps).unwrap().chronicle.faults, BTreeMap::new());
}

#[test]
#[ignore = "slow"]
fn a_handover_moves_a_file_also_after_a_change_of_folders() {
    shrunk_sequence(12, &[(2, Folders), (3, Night), (8, Handover)]);
}

#[test]
#[ignore = "slow"]
fn a_copy_gives_back_what_a_revoked_computer_had_stored() {
    shrunk_sequence(7, &[(4, Theft), (9, Copy), (22, Loss), (23, Theft)]);
}

#[test]
#[ignore = "slow"]
fn rot_is_told_if_it_takes_the_place_of_lost_data_even_in_a_last_backup() {
    shrunk_sequence(21, &[(4, Rot), (23, Loss), (24, Handover)]);
}

#[test]
#[ignore = "slow"]
fn a_stolen_computer_does_not_take_the_name_of_one_whose_backups_it_has_erased() {
    shrunk_sequence(670_151_030, &[(2, Theft), (14, Handover)]);
}

#[test]
#[ignore = "slow"]
fn a_folder_that_was_erased_just_before_a_handover_keeps_its_place() {
    shrunk_sequence(274_690_202, &[(5, Erase), (8, Handover), (10, Handover), (12, Erase)]);
}

/// Each run has a process of its own, as a soak's has.
#[test]
#[cfg(tokio_unstable)]
#[ignore = "slow"]
fn the_same_seed_gives_the_same_year_and_the_same_club() {
    for soak in ["fresh_years", "fresh_clubs"] {
        let [first, second] = [(); 2].map(|()| {
            let output = Command::new(std::env::current_exe().unwrap())
                .args(["--ignored", "--nocapture", soak])
                .envs([("POTLUCK_SIM_SEED", "2"), ("POTLUCK_DAYS", "5"), ("POTLUCK_LIFE_STEPS", "1")])
                .output();
            let text = String::from_utf8(output.unwrap().stdout).unwrap();
            text.split(", ").find(|part| part.starts_with("trace ")).expect(&text).to_owned()
        });
        assert_eq!(first, second, "{soak}");
    }
}

/// Lives `POTLUCK_LIVES` sequences from `POTLUCK_SIM_SEED` on, and prints how many have had each pair of events.
#[test]
#[ignore = "tests/soak sequences runs it"]
fn fresh_sequences() {
    let pairs = Mutex::new(Vec::new());
    let faults = fresh_seeds("sequences", threads(), |seed| {
        let report = life::sequences::live(seed).unwrap();
        pairs.lock().extend(report.pairs);
        let summary = format!(
            "{} files compared, {} backups thinned, {} times Yes",
            report.compared, report.removed_by_retention, report.yeses
        );
        (summary, report.chronicle)
    });
    let pairs = pairs.lock();
    let events = SequenceEvent::PAIRED;
    println!("\nfirst \\ then {}", events.map(|event| format!("{:>6.6}", format!("{event:?}"))).join(" "));
    for first in events {
        let counts = events.map(|then| format!("{:6}", pairs.iter().filter(|pair| **pair == [first, then]).count()));
        println!("{:12} {}", format!("{first:?}"), counts.join(" "));
    }
    println!("{} of {} ordered pairs have run", BTreeSet::from_iter(pairs.iter()).len(), events.len().pow(2));
    assert!(faults.is_empty(), "{faults:?}");
}

/// Runs the lives of a `soak`, prints the summary and the faults of each, and shrinks the first failure of each kind.
/// Returns those kinds.
#[must_use]
fn fresh_seeds(soak: &str, threads: u64, live: impl Fn(&LifeSeed) -> (String, EventLog) + Sync) -> Vec<&'static str> {
    let first = sim::seed(1);
    let seeds = Mutex::new(first..first + given("POTLUCK_LIVES").unwrap_or(1));
    let failures = Mutex::new(BTreeMap::new());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                for seed in std::iter::from_fn(|| seeds.lock().next()) {
                    let began = Instant::now();
                    let (mut summary, EventLog { events, faults, trace }) =
                        live(&LifeSeed { seed, steps: given_steps() });
                    if !faults.is_empty() {
                        summary += &format!("\n  {events:?}");
                    }
                    for (kind, (count, first)) in faults {
                        summary += &format!("\n  FAULT: {kind}, {count} times; {first}");
                        failures.lock().entry(kind).or_insert((seed, Vec::from_iter(events.keys().copied())));
                    }
                    println!("seed {seed}: {:.1?}, trace {:.8}, {summary}", began.elapsed(), trace.to_string());
                }
            });
        }
    });
    let failures = failures.lock();
    let tries = given("POTLUCK_LIFE_TRIES").unwrap_or(60) as usize;
    for (kind, (seed, steps)) in failures.iter().filter(|_| tries > 0) {
        let chronicle = |steps: &[usize]| live(&LifeSeed { seed: *seed, steps: Some(steps.into()) }).1;
        let steps = life::shrink(steps.clone(), tries, |steps| chronicle(steps).faults.contains_key(kind));
        print_command(soak, *seed, &steps);
        let short = chronicle(&steps);
        short.events.iter().for_each(|(step, what)| println!("  {step:3}  {what}"));
        println!("  {kind}: {}", short.faults[kind].1);
    }
    failures.keys().copied().collect()
}

fn threads() -> u64 {
    given("POTLUCK_LIFE_THREADS").unwrap_or_else(|| std::thread::available_parallelism().unwrap().get() as u64)
}
