//! Pruning on the simulated network: space is freed and no needed data is lost, despite writers and absent nodes.

mod gifts;
mod mending;

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use potluck_engine::session::maintenance::pruning;
use potluck_engine::session::{Progress, Session, SessionError, SnapshotDraft};
use potluck_engine::vault::keyfile::Protection;
use potluck_engine::vault::snapshot::Snapshot;
use potluck_node::config::Settings;
use potluck_proto::human::Span;
use potluck_proto::wire;
use potluck_tests::cluster::{Device, SimCluster, quick};
use potluck_tests::sim::{self, NetConfig, Network};
use potluck_tests::vaults::{
    self, compare, noise, open_on_another_device, prune, put, remove, store, used, wait_for_live_set,
};

use crate::seed;

const NODES: usize = 10;

/// How long pruned data can be brought back.
const TRASH: Duration = Duration::from_secs(600);

/// Virtual time after which a scenario has failed.
const LIMIT: Duration = Duration::from_secs(24 * 3600);

async fn founded(network: Network) -> (SimCluster, Session) {
    let settings = Settings { trash_time: Some(Span(TRASH)), ..quick() };
    vaults::founded(network, seed(), settings, NODES, 5).await
}

#[test]
#[ignore = "slow"]
fn space_comes_back_after_its_time_in_the_trash() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, session) = founded(network).await;
        let gone = BTreeMap::from([("gone", noise(1, 9_000_000))]);
        let kept = BTreeMap::from([("kept", noise(2, 1_000_000)), ("small", b"few bytes".to_vec())]);
        store(&session, &gone).await;
        store(&session, &kept).await;
        let before = used(&cluster);
        remove(&session, "gone").await;

        // One node misses the prune. It has seen the stripes proved, so it will try to repair them when it returns.
        let are_proved = |cluster: &SimCluster| {
            let store = cluster.store(7);
            store.stripes(None, 100).iter().all(|stripe| store.shards_of(stripe).iter().all(|held| held.complete))
        };
        cluster.until("the stripes are proved", Duration::from_secs(900), are_proved).await.unwrap();
        cluster.stop(7).await;
        let live_set = prune(&session).await;
        wait_for_live_set(&session, live_set, NODES - 1).await;
        compare(&session, &kept).await;
        assert!(used(&cluster) >= before, "nothing is deleted before the trash time");
        // A proof takes nothing out of the trash that a live set has put there.
        let asker = cluster.node(0).unwrap();
        let holder = cluster.store(1);
        let trashed = holder.trashed_until(u64::MAX, None, 100);
        let peer = asker.membership().view().peer(&cluster.id(1));
        let proof =
            wire::ProveShard { stripe: trashed[0].stripe.0.to_vec().into(), index: trashed[0].index as u32, offset: 0 };
        asker.endpoint().call(&peer.unwrap(), wire::request::Kind::ProveShard(proof), Vec::new(), TRASH).await.unwrap();
        assert_eq!(holder.trashed_until(u64::MAX, None, 100), trashed);
        cluster.start(7).await.unwrap();
        // The removed file takes 14.4 MB on the nodes, the kept ones a ninth of that.
        let space = |cluster: &SimCluster| used(cluster) < before / 4;
        cluster.until("space has come back", 4 * TRASH, space).await.unwrap();
        session.cluster().refresh().await.unwrap();
        compare(&session, &kept).await;
        // Pruned stripes are neither repaired nor reported missing.
        let calm = |cluster: &SimCluster| {
            let lacking = |status: &wire::StatusReply| {
                status.stripes_degraded
                    + status.stripes_at_risk
                    + status.stripes_unreadable
                    + status.stripes_unconfirmed
            };
            cluster.running().all(|node| lacking(&node.status()) == 0)
        };
        cluster.until("all is whole", TRASH, calm).await.unwrap();
        assert!(used(&cluster) < before / 4);
    });
}

/// Adds `by` to the running time that each node keeps in its folder.
async fn age(cluster: &mut SimCluster, by: Duration) {
    for number in 0..cluster.len() {
        let node = cluster.node(number).unwrap();
        let (running, file) =
            (node.context().running_ms() + by.as_millis() as u64, node.identity().folder.join("running"));
        cluster.stop(number).await;
        std::fs::write(file, running.to_le_bytes()).unwrap();
        cluster.start(number).await.unwrap();
    }
    cluster.settled(Duration::from_secs(300)).await.unwrap();
}

/// An oversized backup fills the cluster. Once pruned, it stays in the trash for a day instead of a week.
#[test]
#[ignore = "slow"]
fn a_full_cluster_takes_back_the_space_of_what_was_pruned_a_day_ago() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, session) = vaults::founded(network, seed(), quick(), 8, 4).await;
        let big = BTreeMap::from([("big", noise(1, 50_000_000))]);
        let kept = BTreeMap::from([("kept", noise(2, 900_000))]);
        store(&session, &big).await;
        store(&session, &kept).await;
        let before = used(&cluster);
        // Make a snapshot of it, then forget the snapshot.
        let mut writer = session.writer().await.unwrap();
        let snapshot =
            Snapshot { files: writer.base().root.clone(), time_ms: 5, complete: true, ..Snapshot::default() };
        let snapshot =
            writer.save_snapshot(&mut SnapshotDraft::based_on(Some(&snapshot)), snapshot, None).await.unwrap();
        writer.commit().await.unwrap();
        let mut writer = session.writer().await.unwrap();
        writer.remove("big", false).await.unwrap();
        writer.forget_snapshots([snapshot.key.clone()]).await.unwrap();
        writer.commit().await.unwrap();
        let live_set = prune(&session).await;
        wait_for_live_set(&session, live_set, 8).await;
        (0..8).for_each(|number| cluster.fill(number));
        let full = |cluster: &SimCluster| cluster.running().filter(|node| node.status().full).count();
        assert_eq!(full(&cluster), 8);
        // Nothing is deleted for a day, however full the nodes are.
        age(&mut cluster, Duration::from_secs(23 * 3600)).await;
        tokio::time::sleep(Duration::from_secs(200)).await;
        assert_eq!(full(&cluster), 8);
        assert!(used(&cluster) >= before);
        age(&mut cluster, Duration::from_secs(3600)).await;
        cluster.until("there is space again", Duration::from_secs(300), |cluster| full(cluster) == 0).await.unwrap();
        let small = |cluster: &SimCluster| used(cluster) < before;
        cluster.until("the oldest of the trash has gone", Duration::from_secs(300), small).await.unwrap();
        session.cluster().refresh().await.unwrap();
        let new = BTreeMap::from([("new", noise(3, 3_000_000))]);
        store(&session, &new).await;
        compare(&session, &kept).await;
        compare(&session, &new).await;

        // Undeleting the snapshot reports the loss and changes nothing.
        let forgotten = session.maintenance().forgotten(&session.state().await.unwrap()).await.unwrap();
        let writer = session.writer().await.unwrap();
        let error = pruning::check_restorable(&writer, &forgotten[0]).await.unwrap_err();
        assert!(matches!(error, SessionError::SnapshotDataGone { away: 0, .. }), "{error}");
        drop(writer);
        compare(&session, &kept).await;
    });
}

#[test]
fn a_node_that_is_full_of_trash_still_counts_as_giving_its_space() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let mut cluster = SimCluster::found(network, seed(), quick()).await.unwrap();
        cluster.grow(3, 3).await.unwrap();
        cluster.settled(Duration::from_secs(60)).await.unwrap();
        let session = vaults::create(&mut cluster, "1+2".parse().unwrap()).await.unwrap();
        store(&session, &BTreeMap::from([("gone", noise(1, 6_000_000))])).await;
        remove(&session, "gone").await;
        wait_for_live_set(&session, prune(&session).await, 3).await;
        let trash = |cluster: &SimCluster| cluster.node(0).unwrap().store().usage().trash;
        cluster.until("it is in the trash", Duration::from_secs(300), |it| trash(it) > 6_000_000).await.unwrap();
        let capacity = trash(&cluster) + 500_000;
        cluster.stop(0).await;
        cluster.offer(0, capacity);
        cluster.start(0).await.unwrap();
        let view = cluster.node(0).unwrap().membership().view();
        let record = view.table.record(&view.me).unwrap();
        assert!(record.full && record.used() > capacity / 4 * 3, "{record:?}");
    });
}

/// 'potluck undelete' reads pruned data when it lists snapshots.
#[test]
#[ignore = "slow"]
fn what_was_pruned_can_be_read_for_a_while_and_goes_all_the_same() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (cluster, session) = founded(network).await;
        let gone = noise(1, 3_000_000);
        store(&session, &BTreeMap::from([("gone", gone.clone())])).await;
        let before = used(&cluster);
        let reader = session.reader(&session.state().await.unwrap());
        remove(&session, "gone").await;
        let live_set = prune(&session).await;
        wait_for_live_set(&session, live_set, NODES).await;
        let (_, entry) = reader.lookup("gone").await.unwrap().unwrap();
        assert!(reader.open(entry).read_at(0, gone.len()).await.unwrap()[..] == gone[..]);
        cluster.until("space has come back", 4 * TRASH, |cluster| used(cluster) < before / 4).await.unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn half_dead_stripes_are_rewritten() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (cluster, session) = founded(network).await;
        let mut files =
            BTreeMap::from([("a", noise(1, 3_000_000)), ("b", noise(2, 300_000)), ("c", noise(3, 3_000_000))]);
        store(&session, &files).await;
        let before = used(&cluster);
        for name in ["a", "c"] {
            files.remove(name);
            remove(&session, name).await;
        }
        let live_set = prune(&session).await;
        wait_for_live_set(&session, live_set, NODES).await;
        compare(&session, &files).await;
        cluster.until("space has come back", 4 * TRASH, |cluster| used(cluster) < before / 4).await.unwrap();
        compare(&session, &files).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_writer_who_slept_through_three_prunes_loses_nothing() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, session) = founded(network).await;
        let old = BTreeMap::from([("old", noise(1, 2_000_000))]);
        store(&session, &old).await;
        let other = open_on_another_device(&mut cluster, &session).await;
        let late = BTreeMap::from([("late/one", noise(2, 2_500_000)), ("late/two", noise(3, 90_000))]);
        let mut writer = other.writer().await.unwrap();
        put(&mut writer, &late).await;
        // Copy a file that will be pruned before the commit.
        writer.copy("old", "late/three").await.unwrap();
        remove(&session, "old").await;
        for _ in 0..3 {
            let live_set = prune(&session).await;
            wait_for_live_set(&session, live_set, NODES).await;
        }
        writer.commit().await.unwrap();
        let mut all = late;
        all.insert("late/three", old["old"].clone());
        for _ in 0..2 {
            tokio::time::sleep(2 * TRASH).await;
            for device in [&session, &other] {
                device.cluster().refresh().await.unwrap();
                compare(device, &all).await;
            }
            let live_set = prune(&session).await;
            wait_for_live_set(&session, live_set, NODES).await;
        }
    });
}

/// The laptop's cache lists chunks that the vault no longer has.
#[test]
#[ignore = "slow"]
fn a_backup_that_was_killed_before_three_prunes_goes_on_after_them() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, session) = founded(network).await;
        let Device { environment, folder, .. } = cluster.device(3_000).unwrap();
        let sheet = session.access().recovery_sheet().unwrap();
        let (laptop, _) = Session::recover(&environment, folder.clone(), &sheet, Protection::Bare).await.unwrap();
        let begun = BTreeMap::from([("one", noise(1, 2_500_000))]);
        let under_way = BTreeMap::from([("two", noise(2, 900_000)), ("three", noise(3, 90_000))]);
        store(&laptop, &begun).await;
        let mut writer = laptop.writer().await.unwrap();
        put(&mut writer, &under_way).await;
        drop((writer, laptop));
        remove(&session, "one").await;
        for _ in 0..3 {
            let live_set = prune(&session).await;
            wait_for_live_set(&session, live_set, NODES).await;
        }
        let empty = |cluster: &SimCluster| used(cluster) < 1_000_000;
        cluster.until("nothing of it is left", 4 * TRASH, empty).await.unwrap();

        let laptop = Session::open(&environment, folder, None).await.unwrap();
        let all: BTreeMap<_, _> = begun.into_iter().chain(under_way).collect();
        store(&laptop, &all).await;
        for device in [&session, &laptop] {
            device.cluster().refresh().await.unwrap();
            compare(device, &all).await;
        }
    });
}

/// Concurrent prunes may use the same live set number. Nodes follow either, so the data of both must survive.
#[test]
#[ignore = "slow"]
fn two_prunes_at_once_lose_nothing() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, session) = founded(network).await;
        let other = open_on_another_device(&mut cluster, &session).await;
        let mut files = BTreeMap::from([("kept", noise(1, 300_000))]);
        store(&session, &files).await;
        // The stripe with "one" will be mostly dead, so both prunes move that file.
        let added = BTreeMap::from([("gone", noise(10, 3_000_000)), ("one", noise(2, 200_000))]);
        store(&session, &added).await;
        remove(&session, "gone").await;
        files.extend(added.into_iter().filter(|(name, _)| *name != "gone"));
        let pruning = async |session: &Session| {
            let writer = session.writer().await?;
            let plan = session.maintenance().plan_prune(writer.base(), 0.3).await?;
            pruning::prune(writer, &plan, &Progress::default()).await
        };
        let (ours, theirs) = tokio::join!(pruning(&session), pruning(&other));
        assert!(ours.is_ok() || theirs.is_ok(), "{ours:?} {theirs:?}");
        // Some nodes check for a new live set only once an hour.
        tokio::time::sleep(Duration::from_secs(5500) + 2 * TRASH).await;
        for device in [&session, &other] {
            device.cluster().refresh().await.unwrap();
            compare(device, &files).await;
        }
    });
}

/// A future that is abandoned after a number of polls, as if its machine had died.
struct Mortal<F> {
    work: Pin<Box<F>>,
    steps: u64,
    /// Polls allowed.
    life: u64,
}

impl<F: Future> Mortal<F> {
    fn new(life: u64, work: F) -> Self {
        Self { work: Box::pin(work), steps: 0, life }
    }
}

impl<F: Future> Future for Mortal<F> {
    /// The number of polls, and the result if the work finished.
    type Output = (u64, Option<F::Output>);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if self.steps == self.life {
            return Poll::Ready((self.steps, None));
        }
        self.steps += 1;
        let steps = self.steps;
        self.work.as_mut().poll(context).map(|done| (steps, Some(done)))
    }
}

/// The pruning machine dies a little later in each round, while another device writes and nodes come and go.
#[test]
#[ignore = "slow"]
fn a_prune_that_ends_anywhere_loses_nothing_and_the_next_two_give_the_space_back() {
    const ROUNDS: usize = 9;
    const NAMES: &str = "abcdefghijklmnopqrstuvwxyz";
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, session) = founded(network).await;
        let Device { environment, folder, .. } = cluster.device(3_000).unwrap();
        let sheet = session.access().recovery_sheet().unwrap();
        drop(Session::recover(&environment, folder.clone(), &sheet, Protection::Bare).await.unwrap());
        // A snapshot has a file that is nowhere else.
        let old = BTreeMap::from([("old", noise(1, 200_000))]);
        store(&session, &old).await;
        let mut writer = session.writer().await.unwrap();
        let snapshot =
            Snapshot { files: writer.base().root.clone(), time_ms: 5, complete: true, ..Snapshot::default() };
        let kept = writer.save_snapshot(&mut SnapshotDraft::based_on(Some(&snapshot)), snapshot, None).await.unwrap();
        writer.commit().await.unwrap();
        remove(&session, "old").await;

        let mut files = BTreeMap::new();
        let mut whole = 0;
        let mut died = 0;
        for round in 0..=ROUNDS {
            let name = &NAMES[round..=round];
            // These share a stripe, so the prune must move the survivor.
            let new = BTreeMap::from([
                ("gone", noise(1_000 + round as u64, 600_000)),
                (name, noise(round as u64 + 2, 90_000)),
            ]);
            store(&session, &new).await;
            remove(&session, "gone").await;
            files.extend(new.into_iter().filter(|(name, _)| *name != "gone"));
            let sleeper = round % NODES;
            if round % 3 == 1 {
                cluster.stop(sleeper).await;
            }
            let late = BTreeMap::from([("late", noise(2_000 + round as u64, 300_000))]);
            let writing = {
                let session = session.clone();
                let late = late.clone();
                tokio::spawn(async move { store(&session, &late).await })
            };
            let pruner = Session::open(&environment, folder.clone(), None).await.unwrap();
            // The first prune runs to completion, to measure its length.
            let life = if round == 0 { u64::MAX } else { whole * round as u64 / ROUNDS as u64 };
            let (steps, done) = Mortal::new(life, async {
                let writer = pruner.writer().await?;
                let plan = pruner.maintenance().plan_prune(writer.base(), 0.3).await?;
                pruning::prune(writer, &plan, &Progress::default()).await
            })
            .await;
            drop(pruner);
            whole = whole.max(steps);
            died += usize::from(done.is_none());
            writing.await.unwrap();
            files.extend(late);
            if round % 3 == 1 {
                cluster.start(sleeper).await.unwrap();
            }
            session.cluster().refresh().await.unwrap();
            compare(&session, &files).await;
            // Let the trash of earlier prunes expire between later ones.
            tokio::time::sleep(TRASH / 3).await;
        }
        assert!(died > ROUNDS / 2, "{died} died");

        // Data moved by a killed prune was written for the next live set, so only the one after that frees it.
        for _ in 0..2 {
            let live_set = prune(&session).await;
            wait_for_live_set(&session, live_set, NODES).await;
        }
        tokio::time::sleep(3 * TRASH).await;
        session.cluster().refresh().await.unwrap();
        compare(&session, &files).await;
        let state = session.state().await.unwrap();
        let reader = session.reader(&state.at(&kept.snapshot));
        let (_, entry) = reader.lookup("old").await.unwrap().unwrap();
        assert!(reader.open(entry).read_at(0, 200_000).await.unwrap()[..] == old["old"][..]);
        let needed: usize = files.values().chain(old.values()).map(Vec::len).sum();
        // Allow for 8/5 coding, partly dead stripes, padding and record headers.
        let space = |cluster: &SimCluster| used(cluster) < needed as u64 * 3;
        cluster.until("space has come back", 4 * TRASH, space).await.unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn what_was_forgotten_is_found_behind_hundreds_of_commits() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (_cluster, session) = founded(network).await;
        store(&session, &BTreeMap::from([("photo", noise(1, 20_000))])).await;
        let mut writer = session.writer().await.unwrap();
        let snapshot = Snapshot { files: writer.base().root.clone(), complete: true, ..Snapshot::default() };
        let kept = writer.save_snapshot(&mut SnapshotDraft::based_on(Some(&snapshot)), snapshot, None).await.unwrap();
        writer.commit().await.unwrap();
        let mut writer = session.writer().await.unwrap();
        writer.forget_snapshots([kept.key]).await.unwrap();
        writer.commit().await.unwrap();
        for number in 0..300 {
            store(&session, &BTreeMap::from([("diary", noise(number, 10))])).await;
        }
        let forgotten = session.maintenance().forgotten(&session.state().await.unwrap()).await.unwrap();
        assert_eq!(forgotten.into_iter().map(|one| one.id).collect::<Vec<_>>(), [kept.id]);
    });
}

#[test]
#[ignore = "slow"]
fn a_forgotten_snapshot_can_be_brought_back_for_a_while() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (_cluster, session) = founded(network).await;
        let files = BTreeMap::from([("photos/one", noise(1, 2_000_000))]);
        store(&session, &files).await;
        let mut writer = session.writer().await.unwrap();
        let snapshot =
            Snapshot { files: writer.base().root.clone(), time_ms: 5, complete: true, ..Snapshot::default() };
        let kept = writer.save_snapshot(&mut SnapshotDraft::based_on(Some(&snapshot)), snapshot, None).await.unwrap();
        writer.commit().await.unwrap();
        remove(&session, "photos/one").await;
        let forget = || async {
            let mut writer = session.writer().await.unwrap();
            writer.forget_snapshots([kept.key.clone()]).await.unwrap();
            writer.commit().await.unwrap();
            let live_set = prune(&session).await;
            wait_for_live_set(&session, live_set, NODES).await;
            let state = session.state().await.unwrap();
            assert!(session.snapshots(&state).await.unwrap().is_empty());
            session.maintenance().forgotten(&state).await.unwrap()
        };
        let forgotten = forget().await;
        assert_eq!(forgotten.iter().map(|one| &one.id).collect::<Vec<_>>(), [&kept.id]);
        let mut writer = session.writer().await.unwrap();
        pruning::check_restorable(&writer, &forgotten[0]).await.unwrap();
        pruning::restore_forgotten(&mut writer, &forgotten[0]).await.unwrap();
        writer.commit().await.unwrap();
        tokio::time::sleep(3 * TRASH).await;
        let state = session.state().await.unwrap();
        assert!(session.maintenance().forgotten(&state).await.unwrap().is_empty());
        let reader = session.reader(&state.at(&session.snapshots(&state).await.unwrap()[0].snapshot));
        let (_, entry) = reader.lookup("photos/one").await.unwrap().unwrap();
        assert!(reader.open(entry).read_at(0, 2_000_000).await.unwrap()[..] == files["photos/one"][..]);
        // After the trash time the snapshot is gone, and the error says so.
        let forgotten = forget().await;
        tokio::time::sleep(3 * TRASH).await;
        let mut writer = session.writer().await.unwrap();
        let error = pruning::check_restorable(&writer, &forgotten[0]).await.unwrap_err();
        assert!(matches!(error, SessionError::SnapshotDataGone { away: 0, .. }), "{error}");
        pruning::restore_forgotten(&mut writer, &forgotten[0]).await.unwrap();
        let error = writer.commit().await.unwrap_err();
        assert_eq!(error.exit_code(), 5, "{error}");
    });
}
