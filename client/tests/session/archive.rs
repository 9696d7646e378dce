//! The engine of backup and restore, driven as a front end without a terminal would drive it.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::mpsc;

use potluck_engine::archive::{
    self, Backup, BackupOptions, BackupResult, Event, Excludes, Pattern, Put, PutInput, Restore, RestoreOptions,
    RestoreSnapshotError, Selection, SnapshotIdError, Source, StoreError,
};
use potluck_engine::local::home::Home;
use potluck_engine::session::Session;

use crate::cluster::{Cluster, noise};

/// Backs up `paths` without `*.o`, and returns the paths left out too. With `stop`, stops as early as possible.
async fn back_up(session: &Session, paths: &[PathBuf], stop: bool) -> (BackupResult, Vec<PathBuf>) {
    let patterns = Pattern::arguments(&["*.o".into()]);
    let source = Source::files(paths).unwrap().excluding(patterns, Excludes::default()).unwrap();
    let backup = Backup::new(session, &source, BackupOptions::default());
    let (sender, left_out) = mpsc::channel();
    let reporter = |event: Event<'_>| match event {
        Event::LeftOut { path, .. } => sender.send(path.into()).unwrap(),
        Event::Stoppable => backup.stop.store(stop, Ordering::Relaxed),
        _ => {}
    };
    let started = backup.start(&reporter).await.unwrap();
    let backed_up = backup.run(&started, session.writer().await.unwrap(), &reporter).await.unwrap();
    (backed_up, left_out.try_iter().collect())
}

/// Runs `job` on a task of its own, as a server would. It gets a vault and a folder with some files in `data`.
async fn spawn<F: Future<Output = ()> + Send + 'static>(job: impl FnOnce(Session, PathBuf) -> F) {
    let cluster = Cluster::of(4).await;
    let (session, _) = cluster.vault("laptop", Some("2+2")).await;
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    fs::create_dir_all(data.join("sub")).unwrap();
    fs::write(data.join("sub/photo"), noise(1, 300_000)).unwrap();
    fs::write(data.join("main.o"), "excluded").unwrap();
    std::os::unix::fs::symlink("sub/photo", data.join("link")).unwrap();
    tokio::spawn(job(session, folder.path().canonicalize().unwrap())).await.unwrap();
    cluster.end().await;
}

fn assert_is_copy(copy: &Path) {
    assert!(fs::read(copy.join("sub/photo")).unwrap() == noise(1, 300_000));
    assert_eq!(fs::read_link(copy.join("link")).unwrap(), Path::new("sub/photo"));
    assert!(!copy.join("main.o").exists());
}

fn ignore(_: Event<'_>) {}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_is_stopped_resumed_and_restored() {
    spawn(|session, root| async move {
        let paths = [root.join("data"), root.join("missing")];
        assert!(!back_up(&session, &paths, true).await.0.complete);
        let (BackupResult { id, complete, stats, .. }, left_out) = back_up(&session, &paths, false).await;
        assert_eq!((complete, stats.bytes, stats.lacks_named_path_or_disk), (true, 300_000, true));
        assert_eq!(left_out, paths[1..]);
        let state = session.state().await.unwrap();
        let [kept] = &session.snapshots(&state).await.unwrap()[..] else { panic!("the incomplete snapshot remains") };
        assert_eq!(kept.id, id);

        let reader = session.reader(&state.at(&kept.snapshot));
        let home = Home::at(root.join("home"));
        let target = root.join("out");
        let options = RestoreOptions { preserve_all: true, verify: true, ..RestoreOptions::default() };
        for created_and_same in [(2, 0), (0, 2)] {
            let restore = Restore { session: &session, reader: &reader, home: &home, options, reporter: &ignore };
            let stats = restore
                .snapshot(
                    &Selection::new(&kept.snapshot, vec![("".into(), potluck_engine::vault::entry::Entry::dir())]),
                    &target,
                )
                .await
                .unwrap();
            assert_eq!((stats.files, stats.already_in_place), created_and_same);
            assert_is_copy(&target.join(paths[0].strip_prefix("/").unwrap()));
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_folder_is_put_and_fetched() {
    spawn(|session, root| async move {
        let data = root.join("data");
        let exclude = ["main.o".into()];
        let put = Put { inputs: vec![(PutInput::Path(&data), "copy".into())], exclude: &exclude, ..Put::default() };
        assert_eq!(put.size().0, 300_000);
        put.run(session.writer().await.unwrap(), &ignore).await.unwrap();

        let reader = session.reader(&session.state().await.unwrap());
        let home = Home::at(root.join("home"));
        let (key, entry) = reader.lookup("copy").await.unwrap().unwrap();
        let options = RestoreOptions::default();
        let restore = Restore { session: &session, reader: &reader, home: &home, options, reporter: &ignore };
        restore.restore_entry(key, entry, &root.join("out")).await.unwrap();
        assert_is_copy(&root.join("out"));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_call_backs_up_and_one_restores_and_both_name_what_is_missing() {
    spawn(|session, root| async move {
        let target = root.join("out");
        let too_early = archive::restore(&session, "latest", &target).await;
        assert!(matches!(too_early, Err(RestoreSnapshotError::NoSnapshots)));
        let no_paths: [PathBuf; 0] = [];
        assert!(matches!(archive::back_up(&session, &no_paths).await, Err(StoreError::NoPaths)));

        let paths = [root.join("data"), root.join("missing")];
        let named = |left_out: &archive::LeftOut| Vec::from_iter(left_out.paths.iter().map(|named| named.path.clone()));
        let backed_up = archive::back_up(&session, &paths).await.unwrap();
        assert_eq!(named(&backed_up.left_out), paths[1..]);

        let restored = archive::restore(&session, "latest", &target).await.unwrap();
        let photo = target.join(paths[0].strip_prefix("/").unwrap()).join("sub/photo");
        assert!(fs::read(&photo).unwrap() == noise(1, 300_000));
        assert_eq!(restored.snapshot.id, backed_up.backup.id);
        assert_eq!(named(&restored.left_out), paths[1..]);
        assert_eq!(restored.warnings, []);

        // A local edit that the vault lacks is moved aside, not overwritten.
        fs::write(&photo, "edited").unwrap();
        let restored = archive::restore(&session, &backed_up.backup.id[..8], &target).await.unwrap();
        assert_eq!((restored.stats.displaced.files, restored.stats.displaced.bytes), (1, 6));
        assert!(fs::read(&photo).unwrap() == noise(1, 300_000));

        let unknown = archive::restore(&session, "newest", &target).await;
        assert!(matches!(unknown, Err(RestoreSnapshotError::Id(SnapshotIdError::Malformed(_)))));
    })
    .await;
}
