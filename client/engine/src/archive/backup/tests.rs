//! Backups on top of snapshots that the cluster has partly lost.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use super::*;
use crate::archive::Excludes;
use crate::archive::filter::CACHE_TAG_FILE;
use crate::archive::walk::key_of;
use crate::session::tests::Setup;
use crate::session::tests::losses::stripes;
use crate::vault::gaps::GapKind;

/// The name of a file that sorts first in its folder, far from a `CACHEDIR.TAG`.
const SURVIVOR: &str = "0";

/// Backs up a folder without its caches. All devices count as one computer.
async fn back_up(session: &Session, folder: &Path, reporter: &dyn Reporter) -> BackupResult {
    let excludes = Excludes { caches: true, ..Excludes::default() };
    let source = Source::files(&[PathBuf::from(folder)]).unwrap().excluding(Vec::new(), excludes).unwrap();
    let options = BackupOptions { host: Some("laptop".into()), ..BackupOptions::default() };
    let backup = Backup::new(session, &source, options);
    let started = backup.start(reporter).await.unwrap();
    backup.run(&started, session.writer().await.unwrap(), reporter).await.unwrap()
}

fn ignore(_: Event<'_>) {}

#[tokio::test]
async fn the_retry_after_a_loss_keeps_what_is_left_of_a_related_snapshot() {
    let setup = Setup::new().await;
    let temporary = tempfile::tempdir().unwrap();
    let data = temporary.path().canonicalize().unwrap().join("data");
    let project = data.join("project");
    for folder in [&data, &project] {
        fs::create_dir(folder).unwrap();
        for number in 0..600 {
            fs::write(folder.join(format!("{number:03}")), [7; 100]).unwrap();
        }
        back_up(&setup.device, folder, &ignore).await;
    }
    let lost = stripes(&setup.world);

    // The next snapshots rewrite only the leaves with each folder and its `SURVIVOR`. The parent lacks the project.
    let aside = temporary.path().join("aside");
    fs::rename(&project, &aside).unwrap();
    fs::write(data.join(SURVIVOR), "new").unwrap();
    back_up(&setup.device, &data, &ignore).await;
    fs::rename(&aside, &project).unwrap();
    fs::write(project.join(SURVIVOR), "new").unwrap();
    back_up(&setup.device, &project, &ignore).await;
    for (_, fake) in setup.world.nodes.values() {
        fake.state().shards.retain(|(stripe, _), _| !lost.contains(stripe));
    }
    // The project is not read any more, and only the related snapshot has its files.
    fs::write(project.join(CACHE_TAG_FILE), "Signature: 8a477f597d28d172789f06886806bc55").unwrap();

    // A new device has no cached tree nodes.
    let (device, _home) = Setup::device(&setup.world, 9).await;
    let has_retried = AtomicBool::new(false);
    let reporter = |event: Event<'_>| {
        if let Event::ParentDamaged { .. } = event {
            has_retried.store(true, Ordering::Relaxed);
        }
    };
    let result = back_up(&device, &data, &reporter).await;
    assert!(has_retried.into_inner() && result.complete);
    assert_eq!(Vec::from_iter(result.stats.gaps.open().map(|gap| gap.kind)), [GapKind::Cache]);

    let state = device.state().await.unwrap();
    // The entries of the first two snapshots may be in a lost leaf of the list.
    let snapshots = readable_snapshots(&device, &state, &ignore).await.unwrap();
    let listed = snapshots.into_iter().find(|listed| listed.id == result.id).unwrap();
    let reader = device.reader(&state.at(&listed.snapshot));
    reader.ensure_tree_readable().await.unwrap();
    let is_folder = false;
    for path in [data.join("599"), project.join(SURVIVOR)] {
        assert!(reader.get(&key_of(&path, is_folder)).await.unwrap().is_some(), "{path:?}");
    }
}
