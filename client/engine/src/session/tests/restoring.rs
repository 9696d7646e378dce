//! A restore destroys no local contents when the cluster has lost data, or when a program writes meanwhile.

use std::fs;
use std::path::Path;

use super::losses::{noise, stripes};
use super::*;
use crate::archive::{Reporter, Restore, RestoreOptions, RestoreStats};
use crate::session::write::writer;

/// Large enough for a stripe of its own.
const SIZE: usize = 300_000;

impl Setup {
    /// Commits live files. Returns the new state, and the stripes that hold the first file's chunks.
    async fn store(&self, files: &[(&'static str, Vec<u8>)]) -> (Reader, BTreeSet<StripeId>) {
        let mut writer = writer::writer_with_timeout(&self.device, PATIENCE).await.unwrap();
        for (name, bytes) in files {
            let source = Cursor::new(bytes.clone());
            writer.put_file((*name).into(), Meta::default(), source, &Progress::default()).await.unwrap();
        }
        writer.commit().await.unwrap();
        let reader = self.device.reader(&self.device.state().await.unwrap());
        let first = reader.get(files[0].0.as_bytes()).await.unwrap().unwrap();
        let used = reader.open(first).stripes().await.unwrap();
        (reader, used)
    }

    pub(super) fn lose_stripes(&self, lost: &BTreeSet<StripeId>) {
        assert!(!lost.is_empty() && lost.is_subset(&stripes(&self.world)));
        for (_, fake) in self.world.nodes.values() {
            fake.state().shards.retain(|(stripe, _), _| !lost.contains(stripe));
        }
    }

    async fn restore(&self, reader: &Reader, target: &Path, reporter: &dyn Reporter) -> RestoreStats {
        let home = Home::at(self._home.path().into());
        let restore =
            Restore { session: &self.device, reader, home: &home, options: RestoreOptions::default(), reporter };
        restore.restore_entry(Bytes::new(), Entry::dir(), target).await.unwrap()
    }
}

fn ignore(_: Event<'_>) {}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stored_version_counts_only_while_the_cluster_and_the_local_file_have_it() {
    let setup = Setup::new().await;
    let (old, _) = setup.store(&[("file", b"old".into())]).await;
    let (_, new_stripes) = setup.store(&[("file", noise(1, SIZE))]).await;
    let target = tempfile::tempdir().unwrap();
    let file = target.path().join("file");
    let displaced_by_restore = async |reporter: &dyn Reporter| {
        fs::write(&file, noise(1, SIZE)).unwrap();
        let stats = setup.restore(&old, target.path(), reporter).await;
        assert_eq!(fs::read(&file).unwrap(), b"old");
        stats.displaced.folders.first().map(|folder| fs::read(folder.join("file")).unwrap())
    };
    assert!(displaced_by_restore(&ignore).await.is_none(), "the live file has these contents");

    // Progress is reported after the comparison, and before the rename.
    let edit = |event: Event<'_>| {
        if matches!(event, Event::Advanced(_)) {
            fs::write(&file, "edited").unwrap();
        }
    };
    assert!(displaced_by_restore(&edit).await == Some(b"edited".into()));

    setup.lose_stripes(&new_stripes);
    assert!(displaced_by_restore(&ignore).await == Some(noise(1, SIZE)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_local_file_group_stays_if_the_stored_one_is_incomplete() {
    let setup = Setup::new().await;
    let (_, mut lost) = setup.store(&[(".git/pack", noise(1, SIZE)), (".git/HEAD", b"stored".into())]).await;
    let (_, journal) = setup.store(&[("db-wal", noise(2, SIZE))]).await;
    let (reader, _) = setup.store(&[("db", noise(3, 1024))]).await;
    lost.extend(journal);
    setup.lose_stripes(&lost);

    let target = tempfile::tempdir().unwrap();
    fs::create_dir(target.path().join(".git")).unwrap();
    let local = [".git/HEAD", "db", "db-wal"].map(|name| target.path().join(name));
    for file in &local {
        fs::write(file, "local").unwrap();
    }
    let stats = setup.restore(&reader, target.path(), &ignore).await;
    assert_eq!((stats.files, stats.replaced, stats.left_out), (0, 0, 3));
    assert!(local.iter().all(|file| fs::read(file).unwrap() == b"local"));
    assert_eq!(fs::read_dir(target.path()).unwrap().count(), 3, "no temporary file is left");
}
