//! Command latency on the simulated network. No command waits for a node that is down, a slow link is not mistaken for
//! one, and no data is fetched where headers suffice.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::time::Duration;

use potluck_engine::session::{CommitResult, Meta, Progress, Session, SessionError, SnapshotDraft};
use potluck_engine::vault::keyfile::Protection;
use potluck_engine::vault::path;
use potluck_engine::vault::snapshot::Snapshot;
use potluck_tests::cluster::{Device, SimCluster, quick};
use potluck_tests::sim::{self, NetConfig, Network};
use potluck_tests::vaults::{compare, noise, read, store};
use tokio::time::Instant;

use crate::seed;

/// Virtual time after which a scenario has failed.
const LIMIT: Duration = Duration::from_secs(3600);

/// How long a command may take to say that it cannot be done.
const SOON: Duration = Duration::from_secs(10);

/// Each command opens the vault, does one thing, and exits.
const COMMANDS: [&str; 4] = ["put", "backup", "ls", "room"];

/// Runs of each command, with different homes each time. More would give the nodes time to notice the death.
const ROUNDS: u64 = 2;

/// A cluster, and a machine with a vault on it.
async fn founded(network: Network, seed: u64, nodes: usize, scheme: &str) -> (SimCluster, Device) {
    let mut cluster = SimCluster::found(network, seed, quick()).await.unwrap();
    cluster.grow(nodes, nodes).await.unwrap();
    cluster.settled(Duration::from_secs(60)).await.unwrap();
    let token = cluster.invite(true).await.unwrap();
    let device = cluster.device(1_000).unwrap();
    let scheme = Some(scheme.parse().unwrap());
    let made = Session::create(&device.environment, device.folder.clone(), &token, Protection::Bare, scheme);
    made.await.unwrap().0.close().await;
    (cluster, device)
}

async fn open(device: &Device) -> Session {
    Session::open(&device.environment, device.folder.clone(), None).await.unwrap()
}

async fn put(session: &Session, bytes: Vec<u8>) -> CommitResult {
    let mut writer = session.writer().await.unwrap();
    let key = path::file("file").unwrap();
    let meta = Meta { mode: 0o644, mtime_ns: 7 };
    writer.put_file(key, meta, Cursor::new(bytes), &Progress::default()).await.unwrap();
    writer.commit().await.unwrap()
}

async fn backup(session: &Session, bytes: Vec<u8>) {
    let mut writer = session.writer().await.unwrap();
    let mut draft = SnapshotDraft::default();
    let source = writer.prepare(Cursor::new(bytes));
    let (entry, _) = writer.upload_prepared(source, None, &Progress::default()).await.unwrap();
    writer.set_in_draft(&mut draft, path::file("file").unwrap(), Some(entry)).await.unwrap();
    let about = Snapshot { host: "home".into(), complete: true, ..Snapshot::default() };
    writer.save_snapshot(&mut draft, about, None).await.unwrap();
    writer.commit().await.unwrap();
}

async fn list(session: &Session) {
    let state = session.state().await.unwrap();
    let reader = session.reader(&state);
    assert!(reader.list("").unwrap().next().await.unwrap().is_some());
}

async fn status(session: &Session) {
    session.cluster().refresh().await.unwrap();
    session.cluster().reports().status().await;
}

/// The longest time that each command takes.
async fn times(device: &Device) -> [Duration; COMMANDS.len()] {
    let mut longest = [Duration::ZERO; COMMANDS.len()];
    for round in 0..ROUNDS {
        for (command, longest) in longest.iter_mut().enumerate() {
            let begun = Instant::now();
            let session = open(device).await;
            let bytes = noise(begun.elapsed().as_nanos() as u64 + round, 5000);
            match command {
                0 => _ = put(&session, bytes).await,
                1 => backup(&session, bytes).await,
                2 => list(&session).await,
                _ => status(&session).await,
            }
            session.close().await;
            *longest = begun.elapsed().max(*longest);
        }
    }
    longest
}

#[test]
#[ignore = "slow"]
fn no_command_waits_for_a_node_that_is_down() {
    // With the other seeds, the dead node is the first that a command asks.
    [seed(), 3, 8].into_iter().for_each(commands_around_a_death);
}

fn commands_around_a_death(seed: u64) {
    let config = NetConfig { latency: Duration::from_millis(20), ..NetConfig::perfect() };
    sim::run(seed, config, LIMIT, |network| async move {
        let (mut cluster, device) = founded(network, seed, 5, "2+2").await;
        let up = times(&device).await;
        cluster.kill(3).await;
        let unknown = times(&device).await;
        let unnoticed = !cluster.wrong_liveness_views().is_empty();
        cluster.settled(Duration::from_secs(300)).await.unwrap();
        let known = times(&device).await;
        for (number, command) in COMMANDS.iter().enumerate() {
            let [up, unknown, known] = [up, unknown, known].map(|times| times[number]);
            println!("{command}: {up:?} with all up, {unknown:?} just after a death, {known:?} once it is known");
        }
        assert!(unnoticed, "the others have noticed too early for this test");
        for (number, command) in COMMANDS.iter().enumerate() {
            // This asks each node, and waits for it a little longer.
            let more = if *command == "room" { 1100 } else { 300 };
            assert!(unknown[number] < up[number] + Duration::from_millis(more), "{command}");
            assert!(known[number] < up[number] + Duration::from_millis(300), "{command}");
        }
        // A verdict waits longer, but only for a node that the others still see.
        let session = open(&device).await;
        for (killed, most) in [(None, 500), (Some(4), 4000)] {
            session.cluster().refresh().await.unwrap();
            if let Some(number) = killed {
                cluster.kill(number).await;
            }
            let begun = Instant::now();
            session.cluster().reports().status_for_verdict().await;
            assert!(begun.elapsed() < Duration::from_millis(most), "{:?}", begun.elapsed());
        }
    });
}

/// Opens the vault, and returns the error with which `command` fails within ten seconds.
async fn refusal(device: &Device, command: impl AsyncFnOnce(&Session) -> anyhow::Result<()>) -> SessionError {
    let begun = Instant::now();
    let session = open(device).await;
    let error = command(&session).await.unwrap_err();
    assert!(begun.elapsed() < SOON, "{:?}: {error}", begun.elapsed());
    session.close().await;
    error.downcast().unwrap()
}

#[test]
fn what_cannot_be_is_told_within_ten_seconds() {
    let config = NetConfig { latency: Duration::from_millis(20), ..NetConfig::perfect() };
    sim::run(seed(), config, LIMIT, |network| async move {
        let (mut cluster, device) = founded(network, seed(), 5, "3+2").await;
        let session = open(&device).await;
        let bytes = noise(1, 2 << 20);
        put(&session, bytes.clone()).await;
        session.close().await;
        let write = async |session: &Session| Ok(session.writer().await.map(drop)?);
        let get = async |session: &Session| {
            assert!(read(&session.reader(&session.state().await?), "file").await?.as_ref() == Some(&bytes));
            Ok(())
        };

        cluster.kill(4).await;
        cluster.kill(3).await;
        cluster.settled(Duration::from_secs(300)).await.unwrap();
        let refused = refusal(&device, write).await;
        assert!(matches!(refused, SessionError::TooFewUp { up: 3, needed: 4, .. }), "{refused}");
        assert_eq!(refused.exit_code(), 5);
        let session = open(&device).await;
        get(&session).await.unwrap();
        session.close().await;

        cluster.kill(2).await;
        cluster.settled(Duration::from_secs(300)).await.unwrap();
        let refused = refusal(&device, write).await;
        assert!(matches!(refused, SessionError::NoQuorum(_)), "{refused}");
        // One live shard may hold the whole tree, but no two hold the whole file.
        let unread = refusal(&device, get).await;
        assert_eq!(unread.exit_code(), 5, "{unread}");

        cluster.kill(1).await;
        cluster.kill(0).await;
        let begun = Instant::now();
        let alone = Session::open(&device.environment, device.folder.clone(), None).await.err().unwrap();
        assert!(matches!(alone, SessionError::Disconnected(_)), "{alone}");
        assert!(begun.elapsed() < SOON, "{:?}", begun.elapsed());
    });
}

/// An uplink of 1 Mbit/s, in bytes per second.
const SLOW_LINE: u64 = 125_000;

#[test]
#[ignore = "slow"]
fn over_a_slow_line_all_shards_get_to_their_homes_and_none_is_sent_twice() {
    let config = NetConfig { latency: Duration::from_millis(20), ..NetConfig::perfect() };
    sim::run(seed(), config, LIMIT, |network| async move {
        network.limit_packets(1472);
        let (cluster, device) = founded(network.clone(), seed(), 10, "5+3").await;
        device.ips.iter().for_each(|ip| network.limit_uplink(*ip, SLOW_LINE, SLOW_LINE / 2));
        let session = open(&device).await;
        let begun = Instant::now();
        let bytes = noise(1, 40 << 20);
        let committed = put(&session, bytes.clone()).await;
        let sent: u64 = device.ips.iter().map(|ip| network.uplink_stats(*ip).bytes).sum();
        let more = sent as f64 / committed.bytes_stored as f64;
        println!("{:?}, {more:.3} bytes sent for each of the shards", begun.elapsed());
        assert!(committed.degraded.is_none(), "{committed:?}");
        assert!(more < 1.3, "{more}");
        // The nodes' lines may be as slow.
        (0..cluster.len()).for_each(|number| network.limit_uplink(cluster.ip(number), SLOW_LINE, SLOW_LINE / 2));
        let begun = Instant::now();
        compare(&session, &BTreeMap::from([("file", bytes)])).await;
        println!("{:?} to read it", begun.elapsed());
    });
}

#[test]
fn where_headers_are_enough_no_data_is_fetched() {
    let config = NetConfig { latency: Duration::from_millis(20), ..NetConfig::perfect() };
    sim::run(seed(), config, LIMIT, |network| async move {
        let (cluster, device) = founded(network.clone(), seed(), 4, "2+2").await;
        let session = open(&device).await;
        for number in 0..24 {
            let name = format!("{number}");
            store(&session, &BTreeMap::from([(&name[..], noise(number, 200_000))])).await;
        }
        session.close().await;
        (0..cluster.len()).for_each(|number| network.limit_uplink(cluster.ip(number), 100 << 20, 10 << 20));
        let sent = || (0..cluster.len()).map(|number| network.uplink_stats(cluster.ip(number)).bytes).sum::<u64>();
        let mut fetched = Vec::new();
        for command in ["prune", "recode", "check"] {
            let session = open(&device).await;
            let state = session.state().await.unwrap();
            // Connections and trees cost the same for any number of stripes.
            status(&session).await;
            session.reader(&state).ensure_tree_readable().await.unwrap();
            session.snapshots(&state).await.unwrap();
            let before = sent();
            match command {
                "prune" => _ = session.maintenance().plan_prune(&state, 1.0).await.unwrap(),
                "recode" => _ = session.maintenance().find_weak(&state).await.unwrap(),
                _ => _ = session.maintenance().check(&state, None, &Progress::default()).await.unwrap(),
            }
            fetched.push((sent() - before) / 24);
            session.close().await;
        }
        println!("bytes for each stripe, by prune, recode and check: {fetched:?}");
        assert!(fetched[0] > 0);
        // A check also fetches a proof for each of the four shards.
        assert!(fetched[0] <= 2048 && fetched[1] <= 2048 && fetched[2] <= 5 * 2048, "{fetched:?}");
    });
}
