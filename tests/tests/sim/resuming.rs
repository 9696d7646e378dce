//! Long jobs that are killed, and go on where they were. A job stands still for some minutes to reach its checkpoint.

use std::collections::BTreeSet;
use std::fs;
use std::future::poll_fn;
use std::path::{Path, PathBuf};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;

use potluck_engine::archive::{Backup, BackupOptions, Event, Restore, RestoreOptions, Selection, Source};
use potluck_engine::local::home::Home;
use potluck_engine::os::simulated;
use potluck_engine::session::maintenance::pruning;
use potluck_engine::session::{ListedSnapshot, Progress, Session, StripeSample};
use potluck_engine::tasks::Unobserved;
use potluck_engine::tasks::move_vault::VaultMove;
use potluck_engine::vault::content::ContentRefs;
use potluck_engine::vault::entry::Entry;
use potluck_proto::stripe::Scheme;
use potluck_tests::cluster::{Device, SimCluster};
use potluck_tests::sim::{self, NetConfig};
use potluck_tests::vaults::{create, newest, noise, open_on_another_device, prune, wait_for_live_set};
use tokio::time::sleep;

use super::{seconds, seed};

const MB: u64 = 1_000_000;

/// Runs a scenario with one node, a vault, and a folder for its files.
fn with_vault(scenario: impl AsyncFnOnce(&mut SimCluster, Session, PathBuf)) {
    sim::run(seed(), NetConfig::perfect(), seconds(7200), async |network| {
        let mut cluster = SimCluster::found(network, seed(), potluck_tests::cluster::quick()).await.unwrap();
        let session = create(&mut cluster, Scheme::new(1, 0).unwrap()).await.unwrap();
        let folder = cluster.new_folder().unwrap();
        simulated::on("laptop".into(), Box::pin(scenario(&mut cluster, session, folder))).await;
    });
}

/// Runs a job until a counter has passed so many bytes. The job must not end before.
async fn run_to<T>(mut job: Pin<&mut impl Future<Output = T>>, counter: &AtomicU64, bytes: u64) {
    poll_fn(|context| match job.as_mut().poll(context) {
        Poll::Ready(_) => panic!("the job has ended before {bytes} bytes"),
        Poll::Pending if counter.load(Ordering::Relaxed) > bytes => Poll::Ready(()),
        Poll::Pending => Poll::Pending,
    })
    .await;
}

/// Lets a job get to `first`, rest until it has to save its place, and get to `last`. Then it is killed.
async fn kill_after_rest<T>(job: impl Future<Output = T>, counter: &AtomicU64, [first, last]: [u64; 2]) {
    let mut job = Box::pin(job);
    run_to(job.as_mut(), counter, first).await;
    sleep(seconds(301)).await;
    run_to(job.as_mut(), counter, last).await;
}

async fn run(backup: &Backup<'_>, session: &Session) {
    backup.run(&backup.start(&Unobserved).await.unwrap(), session.writer().await.unwrap(), &Unobserved).await.unwrap();
}

async fn back_up(session: &Session, folder: &Path) {
    run(&Backup::new(session, &Source::files(&[folder.into()]).unwrap(), BackupOptions::default()), session).await;
}

async fn snapshots(session: &Session) -> Vec<ListedSnapshot> {
    session.snapshots(&session.state().await.unwrap()).await.unwrap()
}

/// The entry and the bytes of a file in the newest snapshot.
async fn stored(session: &Session, path: &Path) -> (Entry, Vec<u8>) {
    let reader = session.reader(&session.state().await.unwrap().at(&snapshots(session).await.pop().unwrap().snapshot));
    let (_, entry) = reader.lookup(path.to_str().unwrap()).await.unwrap().unwrap();
    let mut stream = reader.stream_all([entry.clone()]);
    let mut bytes = Vec::new();
    while let Some(part) = stream.next().await {
        bytes.extend_from_slice(&part.unwrap());
    }
    (entry, bytes)
}

fn write_files(folder: &Path, count: u64) {
    (0..count).for_each(|number| fs::write(folder.join(format!("{number:03}")), noise(number, MB as usize)).unwrap());
}

#[test]
#[ignore = "slow"]
fn a_backup_goes_on_inside_its_last_file_although_another_device_has_pruned() {
    with_vault(async |cluster, session, folder| {
        let film = folder.join("film");
        let bytes = noise(1, 80 * MB as usize);
        fs::write(&film, &bytes).unwrap();
        let source = Source::files(std::slice::from_ref(&folder)).unwrap();
        let backup = Backup::new(&session, &source, BackupOptions::default());
        kill_after_rest(run(&backup, &session), &backup.progress.bytes_read, [10 * MB, 70 * MB]).await;
        assert_eq!(Vec::from_iter(snapshots(&session).await.iter().map(|it| it.snapshot.complete)), [false]);
        let other = open_on_another_device(cluster, &session).await;
        wait_for_live_set(&other, prune(&other).await, 1).await;

        let incomplete = other.state().await.unwrap().at(&snapshots(&other).await[0].snapshot);
        let reader = other.reader(&incomplete);
        let mut scan = reader.scan(Default::default());
        let mut folders = 0;
        while let Some((key, _)) = scan.next().await.unwrap() {
            assert!(key.ends_with(b"/"), "{key:?} is shown");
            folders += 1;
        }
        assert_eq!(incomplete.bytes, 0);

        // A simulated machine has no change times, so a backup that read the start again would store these zeros.
        let file = fs::File::options().write(true).open(&film).unwrap();
        let modified = film.metadata().unwrap().modified();
        std::io::Write::write_all(&mut &file, &[0; 1000]).and_then(|()| file.set_modified(modified.unwrap())).unwrap();
        back_up(&session, &folder).await;
        let (resumed, found) = stored(&session, &film).await;
        assert!(found == bytes);
        assert_eq!(snapshots(&session).await[0].snapshot.files.as_ref().unwrap().count, folders + 1);
        fs::write(&film, &bytes).unwrap();
        back_up(&session, &folder).await;
        assert!(
            session.snapshot_list().same_content(&resumed, &stored(&session, &film).await.0),
            "it was cut elsewhere"
        );
    });
}

#[test]
fn the_lists_of_large_files_lie_together_and_end_no_stripe() {
    with_vault(async |_, session, folder| {
        let photos = ["a", "b", "c"].map(|name| folder.join(name));
        (0..).zip(&photos).for_each(|(seed, photo)| fs::write(photo, noise(seed, 7 * MB as usize)).unwrap());
        back_up(&session, &folder).await;
        let reader = newest(&session).await.unwrap();
        let keys = session.access().recovery_sheet().unwrap().secret.keys();
        let mut lists = Vec::new();
        let mut chunks = BTreeSet::new();
        for photo in photos {
            let mut all = ContentRefs::of(&stored(&session, &photo).await.0);
            while let Some((item, depth)) = all.next_unless(&reader, &keys, |_, _| false).await.unwrap() {
                if depth > 0 { lists.push(item.pointer.stripe) } else { _ = chunks.insert(item.pointer.stripe) }
            }
        }
        assert_eq!(lists, [snapshots(&session).await[0].snapshot.files.as_ref().unwrap().pointer.stripe; 3]);
        assert_eq!(chunks.len(), 2);
    });
}

#[test]
#[ignore = "slow"]
fn a_prune_keeps_its_copies_with_and_without_a_checkpoint() {
    with_vault(async |cluster, session, folder| {
        write_files(&folder, 150);
        back_up(&session, &folder).await;
        (0..150).step_by(3).for_each(|number| fs::remove_file(folder.join(format!("{number:03}"))).unwrap());
        back_up(&session, &folder).await;
        let mut writer = session.writer().await.unwrap();
        writer.forget_snapshots([snapshots(&session).await[0].key.clone()]).await.unwrap();
        writer.commit().await.unwrap();
        let plan = async || session.maintenance().plan_prune(&session.state().await.unwrap(), 0.2).await.unwrap();
        let prune = async |progress| {
            let mut writer = session.writer().await.unwrap();
            pruning::commit_pending_merge(&mut writer).await.unwrap();
            pruning::prune(writer, &plan().await, progress).await.unwrap()
        };

        let all = plan().await.bytes_to_move;
        let [first, second, last] = [(); 3].map(|()| Progress::default());
        kill_after_rest(prune(&first), &first.bytes_read, [10 * MB, 45 * MB]).await;
        let rest = plan().await.bytes_to_move;
        assert!(rest < all - 10 * MB, "no checkpoint: {rest} of {all} bytes are left");
        run_to(pin!(prune(&second)), &second.bytes_sent, 0).await;
        assert_eq!(plan().await.bytes_to_move, rest);
        assert!(prune(&last).await.moved.error.is_none());
        assert!(last.bytes_stored.load(Ordering::Relaxed) < rest - 10 * MB, "{last:?}");

        assert!(plan().await.bytes_to_move < MB);
        let other = open_on_another_device(cluster, &session).await;
        let checked = other
            .maintenance()
            .check(&other.state().await.unwrap(), Some(StripeSample::all()), &Progress::default())
            .await
            .unwrap();
        assert_eq!((checked.bytes_read, checked.unreadable_parts.len(), checked.degraded.len()), (100 * MB, 0, 0));
    });
}

#[test]
#[ignore = "slow"]
fn a_check_and_a_restore_go_on_where_they_were() {
    with_vault(async |cluster, session, folder| {
        let bytes = noise(1, 100 * MB as usize);
        let target = cluster.new_folder().unwrap();
        fs::write(folder.join("film"), &bytes).unwrap();
        back_up(&session, &folder).await;
        let state = session.state().await.unwrap();
        let progress = Progress::default();
        let reads = || session.connection().traffic();

        let check = session.maintenance().check(&state, Some(StripeSample::all()), &progress);
        kill_after_rest(check, &progress.bytes_read, [80 * MB, 85 * MB]).await;
        let before = reads();
        let checked =
            session.maintenance().check(&state, Some(StripeSample::all()), &Progress::default()).await.unwrap();
        assert_eq!(
            (checked.bytes_read, checked.unreadable_parts.len(), checked.complete_stripes),
            (100 * MB, 0, checked.stripes)
        );
        assert!(reads() - before < 30 * MB);

        let snapshot = snapshots(&session).await.remove(0).snapshot;
        let done = AtomicU64::new(0);
        let reporter = |event: Event<'_>| {
            if let Event::Advanced(bytes) = event {
                done.fetch_add(bytes, Ordering::Relaxed);
            }
        };
        let reader = session.reader(&state.at(&snapshot));
        let home = Home::at(session.folder().path().into());
        let selection = Selection::new(&snapshot, vec![reader.lookup("").await.unwrap().unwrap()]);
        let restore = || {
            let reader = &reader;
            let options = RestoreOptions::default();
            Restore { session: &session, reader, home: &home, options, reporter: &reporter }
                .snapshot(&selection, &target)
        };
        kill_after_rest(restore(), &done, [0, 20 * MB]).await;
        let before = reads();
        assert_eq!(restore().await.unwrap().files, 1);
        assert!(reads() - before < 90 * MB);
        let restored = target.join(folder.strip_prefix("/").unwrap());
        assert!(fs::read(restored.join("film")).unwrap() == bytes && fs::read_dir(restored).unwrap().count() == 1);
    });
}

#[test]
#[ignore = "slow"]
fn a_move_goes_on_inside_a_snapshot_and_a_file() {
    with_vault(async |cluster, from, folder| {
        write_files(&folder, 5);
        fs::write(folder.join("film"), noise(9, 70 * MB as usize)).unwrap();
        back_up(&from, &folder).await;
        let token = cluster.invite(true).await.unwrap();
        let Device { environment, folder, .. } = cluster.device(3).unwrap();
        let protection = potluck_engine::vault::keyfile::Protection::Bare;
        let (to, _) = Session::create(&environment, folder, &token, protection, None).await.unwrap();
        let state = from.state().await.unwrap();
        let progress = Progress::default();
        let planned = VaultMove::plan(&from, &state, &to).await.unwrap();
        kill_after_rest(planned.copy(&progress), &progress.bytes_read, [20 * MB, 70 * MB]).await;

        let reads = || from.connection().traffic();
        let before = reads();
        planned.copy(&Progress::default()).await.unwrap();
        assert!(reads() - before < 60 * MB, "{}", reads() - before);
        assert_eq!(planned.compare(&Progress::default()).await.unwrap().snapshots, 1);
        assert_eq!(Vec::from_iter(snapshots(&to).await.into_iter().map(|it| it.snapshot.complete)), [true]);
    });
}
