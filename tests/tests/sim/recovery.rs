//! A lost computer's files come back while the new one is switched off at random, and the friends' machines sleep.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use potluck_engine::archive::{Backup, BackupOptions, Event, Source};
use potluck_engine::local::home::Home;
use potluck_engine::os::simulated;
use potluck_engine::recovery::{BackedUpComputer, Recovery, RecoveryPlan};
use potluck_engine::session::Session;
use potluck_engine::tasks::Unobserved;
use potluck_proto::stripe::Scheme;
use potluck_tests::cluster::{SimCluster, quick};
use potluck_tests::sim::{self, NetConfig};
use potluck_tests::vaults::{create, noise, open_on_another_device};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::{seconds, seed};

const NODES: usize = 5;

type Files = BTreeMap<PathBuf, Vec<u8>>;

fn write(files: &Files) {
    for (path, bytes) in files {
        fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, bytes)).unwrap();
    }
}

fn read(folder: &Path) -> Files {
    let paths = folder.read_dir().into_iter().flatten().map(|entry| entry.unwrap().path());
    let each =
        |path: PathBuf| if path.is_dir() { read(&path) } else { [(path.clone(), fs::read(path).unwrap())].into() };
    paths.flat_map(each).collect()
}

async fn snapshot(session: &Session, folder: &Path) {
    let source = Source::files(&[folder.into()]).unwrap();
    let backup = Backup::new(session, &source, BackupOptions::default());
    let start = backup.start(&Unobserved).await.unwrap();
    backup.run(&start, session.writer().await.unwrap(), &Unobserved).await.unwrap();
}

async fn plan(session: &Session, home: &Path) -> RecoveryPlan {
    let state = session.state().await.unwrap();
    let computers = BackedUpComputer::all(session, &state, &session.snapshots(&state).await.unwrap()).await.unwrap();
    RecoveryPlan::for_computer((session, &state), &computers[0], (home, false), |_| true).await.unwrap()
}

/// Leaves other bytes under a file's time, as a power cut can.
fn tear(path: &Path, bytes: &[u8]) {
    let time = path.metadata().unwrap().modified().unwrap();
    fs::write(path, bytes).unwrap();
    fs::File::options().write(true).open(path).unwrap().set_modified(time).unwrap();
}

/// Backs up files of all sizes in several nights, so that they lie in several stripes.
async fn back_up(session: &Session, folder: &Path, rng: &mut StdRng) -> Files {
    for night in 0..4 {
        let mut file = |number: usize| {
            let size = if number == 0 { rng.random_range(1..6_000_000) } else { rng.random_range(0..20_000) };
            (folder.join(format!("{}/{night}-{number}", number % 3)), noise(rng.random(), size))
        };
        write(&(0..10).map(&mut file).collect());
        snapshot(session, folder).await;
    }
    read(folder)
}

/// One run of the agent, which ends after so many events.
async fn carry_on(session: &Session, events: u32) {
    let vault = session.folder();
    let left = AtomicU32::new(events);
    let is_off = Notify::new();
    let mut recovery = Recovery::read(vault).unwrap().unwrap();
    let home = Home::at(vault.path().into());
    let reporter = |_: Event<'_>| {
        if left.fetch_sub(1, Ordering::Relaxed) == 0 {
            is_off.notify_one();
        }
    };
    tokio::select! {
        biased;
        () = is_off.notified() => {}
        // It fails if too few machines answer, and must then stay pending.
        _ = Box::pin(recovery.resume(session, (&home, vault), &reporter)) => {}
    }
}

async fn live(cluster: &mut SimCluster, lost: Session, rng: &mut StdRng) {
    let folder = cluster.new_folder().unwrap();
    let home = cluster.new_folder().unwrap();
    let old = simulated::on("old".into(), Box::pin(back_up(&lost, &folder, rng))).await;
    fs::remove_dir_all(&folder).and_then(|()| fs::create_dir(&folder)).unwrap();
    let taken = Files::from_iter(old.keys().filter(|_| rng.random_bool(0.1)).map(|it| (it.clone(), b"new".into())));
    write(&taken);

    let session = open_on_another_device(cluster, &lost).await;
    let plan = plan(&session, &home).await;
    let aside = |path: &Path| plan.locations.aside_folder.join(path.strip_prefix("/").unwrap());
    let mut wanted = Files::from_iter(taken.keys().map(|path| (aside(path), old[path].clone())));
    wanted.extend(old.into_iter().chain(taken.clone()));
    Recovery::new(plan).write(session.folder()).unwrap();

    let found = || Files::from_iter(read(&folder).into_iter().chain(read(&home)));
    for round in 0.. {
        let is_calm = round >= 12;
        for number in 0..NODES {
            match (!is_calm && rng.random_bool(0.3), cluster.node(number).is_some()) {
                (true, true) => cluster.stop(number).await,
                (false, false) => cluster.start(number).await.unwrap(),
                _ => {}
            }
        }
        sleep(seconds(60)).await;
        carry_on(&session, if is_calm { u32::MAX } else { 1 << rng.random_range(0..12) }).await;
        let found = found();
        assert!(taken.iter().all(|(path, bytes)| found.get(path) == Some(bytes)), "round {round} has overwritten");
        let wrong = found
            .iter()
            .find(|(path, bytes)| !bytes.is_empty() && wanted.get(*path).is_some_and(|right| right != *bytes));
        assert_eq!(wrong.map(|(path, _)| path), None, "round {round}");
        if !Recovery::is_pending(session.folder()) {
            let tally = Recovery::read(session.folder()).unwrap().unwrap().tally;
            assert_eq!(tally.left_out, 0, "round {round}: {:?}", tally.reasons);
            assert_eq!(Vec::from_iter(found.keys()), Vec::from_iter(wanted.keys()), "round {round}");
            return assert!(found == wanted, "round {round} has left a file empty");
        }
        assert!(!is_calm, "it does not end with all machines up");
        // The disk loses some of what has come.
        for path in found.keys().filter(|path| !taken.contains_key(*path)) {
            match rng.random_range(0..20) {
                0 => fs::remove_file(path).unwrap(),
                1 => tear(path, b""),
                _ => {}
            }
        }
    }
}

/// Runs a story on the new computer, with a session of the lost one.
fn in_a_club(seed: u64, story: impl AsyncFnOnce(&mut SimCluster, Session)) {
    sim::run(seed, NetConfig::perfect(), seconds(7200), async |network| {
        // A machine that sleeps for minutes must not count as lost.
        let mut settings = quick();
        settings.lost_after = None;
        let mut cluster = SimCluster::found(network, seed, settings).await.unwrap();
        cluster.grow(NODES, NODES).await.unwrap();
        cluster.settled(seconds(60)).await.unwrap();
        let lost = create(&mut cluster, Scheme::new(4, 1).unwrap()).await.unwrap();
        simulated::on("new".into(), Box::pin(story(&mut cluster, lost))).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_recovery_overwrites_nothing_and_ends_only_when_all_is_back() {
    for seed in (0..4).map(|number| seed() + number) {
        in_a_club(seed, async |cluster, lost| live(cluster, lost, &mut StdRng::seed_from_u64(seed)).await);
    }
}

/// A recovery that has not begun. The lost computer's files are still in the folder.
struct PlannedRecovery {
    session: Session,
    folder: PathBuf,
    home: PathBuf,
    files: Files,
}

impl PlannedRecovery {
    async fn of(cluster: &mut SimCluster, lost: &Session, sizes: &[(&str, usize)]) -> Self {
        let folder = cluster.new_folder().unwrap();
        let home = cluster.new_folder().unwrap();
        let files = Files::from_iter(sizes.iter().map(|(name, size)| (folder.join(name), noise(*size as u64, *size))));
        write(&files);
        simulated::on("old".into(), Box::pin(snapshot(lost, &folder))).await;
        let session = open_on_another_device(cluster, lost).await;
        Recovery::new(plan(&session, &home).await).write(session.folder()).unwrap();
        Self { session, folder, home, files }
    }

    fn rewrite(&self, change: impl FnOnce(&mut Value)) {
        let path = self.session.folder().path().join("recovery.json");
        let mut saved = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        change(&mut saved);
        fs::write(path, saved.to_string()).unwrap();
    }

    async fn run(&self) -> Recovery {
        carry_on(&self.session, u32::MAX).await;
        Recovery::read(self.session.folder()).unwrap().unwrap()
    }
}

#[test]
fn what_a_power_cut_has_left_of_a_released_recovery_is_mended_and_an_edit_is_not() {
    in_a_club(seed(), async |cluster, lost| {
        let sizes =
            [("empty", 5000), ("short", 5001), ("zeros", 5002), ("tagged", 5003), ("db", 4096), ("db-wal", 999)];
        let mut planned = PlannedRecovery::of(cluster, &lost, &sizes).await;
        planned.rewrite(|saved| {
            let released = ["host", "backup_ms", "places", "total", "notes", "is_partial", "parts"];
            saved["plan"].as_object_mut().unwrap().retain(|key, _| released.contains(&key.as_str()));
            let finished = [[0, 0], [1, 0]];
            *saved = json!({ "plan": saved["plan"], "tally": saved["tally"], "waited": [], "finished": finished });
        });
        let place = |name| planned.folder.join(name);
        tear(&place("empty"), b"");
        tear(&place("db-wal"), b"");
        tear(&place("short"), &planned.files[&place("short")][..4096]);
        tear(&place("zeros"), &[0; 5002]);
        tear(&place("tagged"), &[1; 5003]);
        let original = planned.files.insert(place("tagged"), vec![1; 5003]).unwrap();

        let tally = planned.run().await.tally;
        assert_eq!((tally.files, tally.put_aside, tally.left_out), (5, 1, 0), "{:?}", tally.reasons);
        assert!(read(&planned.folder) == planned.files && read(&planned.home).into_values().eq([original]));
    });
}

#[test]
fn files_that_stay_away_become_a_gap_and_come_later_without_undoing_the_members_work() {
    in_a_club(seed(), async |cluster, lost| {
        // The smallest files lie in the tree, which outlasts more absent machines.
        let sizes = [("film", 3_000_000), ("db", 512), ("db-wal", 9), ("edited", 10), ("old/deleted", 11)];
        let planned = PlannedRecovery::of(cluster, &lost, &sizes).await;
        let vault = planned.session.folder();
        let place = |name| planned.folder.join(name);
        ["film", "edited", "old/deleted"].into_iter().for_each(|name| fs::remove_file(place(name)).unwrap());
        for number in [3, 4] {
            cluster.stop(number).await;
        }
        assert!(planned.run().await.waits_for_nodes() && Recovery::is_pending(vault));

        write(&["edited", "db"].map(|name| (place(name), b"mine".into())).into());
        fs::remove_file(place("db-wal")).unwrap();
        planned.rewrite(|saved| saved["waited"] = json!([1, 2, 3, 4, 5, 6, 7]));
        let recovery = planned.run().await;
        assert!(!Recovery::is_pending(vault) && recovery.has_missing_files(vault) && recovery.tally.left_out == 1);

        fs::remove_dir_all(place("old")).unwrap();
        let mut wanted = read(&planned.folder);
        wanted.insert(place("film"), planned.files[&place("film")].clone());
        for number in [3, 4] {
            cluster.start(number).await.unwrap();
        }
        cluster.settled(seconds(60)).await.unwrap();
        assert!(!planned.run().await.has_missing_files(vault));
        assert!(read(&planned.folder) == wanted && read(&planned.home).is_empty());
        assert!(!place("old").exists() && !place("db-wal").exists());
    });
}
