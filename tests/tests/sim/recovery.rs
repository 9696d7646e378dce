//! A lost computer's files come back while the new one is switched off at random, and the friends' machines sleep.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use potluck::archive::{Backup, BackupOptions, Event, Source};
use potluck::session::{Home, Session};
use potluck_engine::os::simulated;
use potluck_engine::recovery::{LostComputer, Plan, Recovery};
use potluck_engine::tasks::Unobserved;
use potluck_proto::stripe::Scheme;
use potluck_tests::cluster::{SimCluster, quick};
use potluck_tests::sim::{self, NetConfig};
use potluck_tests::vaults::{another, create, noise};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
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

/// Backs up files of all sizes in several nights, so that they lie in several stripes.
async fn back_up(session: &Session, folder: &Path, rng: &mut StdRng) -> Files {
    for night in 0..4 {
        let mut file = |number: usize| {
            let size = if number == 0 { rng.random_range(1..6_000_000) } else { rng.random_range(0..20_000) };
            (folder.join(format!("{}/{night}-{number}", number % 3)), noise(rng.random(), size))
        };
        write(&(0..10).map(&mut file).collect());
        let source = Source::files(&[folder.into()]).unwrap();
        let backup = Backup::new(session, &source, BackupOptions::default());
        let start = backup.start(&Unobserved).await.unwrap();
        backup.run(&start, session.writer().await.unwrap(), &Unobserved).await.unwrap();
    }
    read(folder)
}

/// One run of the agent, which ends after so many events.
async fn carry_on(session: &Session, events: u32) {
    let (vault, left, is_off) = (session.folder(), AtomicU32::new(events), Notify::new());
    let (mut recovery, home) = (Recovery::read(vault).unwrap().unwrap(), Home::at(vault.path().into()));
    let reporter = |_: Event<'_>| {
        if left.fetch_sub(1, Ordering::Relaxed) == 0 {
            is_off.notify_one();
        }
    };
    tokio::select! {
        biased;
        () = is_off.notified() => {}
        // It fails if too few machines answer, and must then stay pending.
        _ = Box::pin(recovery.carry_on(session, (&home, vault), &reporter)) => {}
    }
}

async fn live(cluster: &mut SimCluster, lost: Session, rng: &mut StdRng) {
    let (folder, home) = (cluster.new_folder().unwrap(), cluster.new_folder().unwrap());
    let old = simulated::on("old".into(), Box::pin(back_up(&lost, &folder, rng))).await;
    fs::remove_dir_all(&folder).and_then(|()| fs::create_dir(&folder)).unwrap();
    let taken = Files::from_iter(old.keys().filter(|_| rng.random_bool(0.1)).map(|it| (it.clone(), b"new".into())));
    write(&taken);

    let session = another(cluster, &lost).await;
    let state = session.state().await.unwrap();
    let computers = LostComputer::all(&session, &state, &session.snapshots(&state).await.unwrap()).await.unwrap();
    let plan = Plan::of((&session, &state), &computers[0], (&home, false), |_| true).await.unwrap();
    let aside = |path: &Path| plan.places.aside.join(path.strip_prefix("/").unwrap());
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
        let wrong = found.iter().find(|(path, bytes)| wanted.get(*path).is_some_and(|right| right != *bytes));
        assert_eq!(wrong.map(|(path, _)| path), None, "round {round}");
        if !Recovery::is_pending(session.folder()) {
            let tally = Recovery::read(session.folder()).unwrap().unwrap().tally;
            assert_eq!(tally.left_out, 0, "round {round}: {:?}", tally.reasons);
            return assert_eq!(Vec::from_iter(found.keys()), Vec::from_iter(wanted.keys()), "round {round}");
        }
        assert!(!is_calm, "it does not end with all machines up");
    }
}

#[test]
fn a_recovery_overwrites_nothing_and_ends_only_when_all_is_back() {
    for seed in (0..4).map(|number| seed() + number) {
        sim::run(seed, NetConfig::perfect(), seconds(7200), async |network| {
            // A machine that sleeps for minutes must not count as lost.
            let mut settings = quick();
            settings.lost_after = None;
            let mut cluster = SimCluster::found(network, seed, settings).await.unwrap();
            cluster.grow(NODES, NODES).await.unwrap();
            cluster.settled(seconds(60)).await.unwrap();
            let lost = create(&mut cluster, Scheme::new(4, 1).unwrap()).await.unwrap();
            simulated::on("new".into(), Box::pin(live(&mut cluster, lost, &mut StdRng::seed_from_u64(seed)))).await;
        });
    }
}
