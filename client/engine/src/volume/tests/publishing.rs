//! What other computers see of files that are still being written.

use super::*;

async fn texts(session: &Session) -> String {
    let files = stored(session).await.into_iter().filter(|(path, _)| !path.ends_with('/'));
    let lines = files.map(|(path, bytes)| format!("{}={}", groups::short(&path), String::from_utf8_lossy(&bytes)));
    Vec::from_iter(lines).join(" ")
}

/// A mount that has begun to save `old` anew, and to write `new`. Returns their inodes too.
async fn saving(setup: &Setup) -> (Arc<Volume>, [u64; 2]) {
    let mount = volume_of(&setup.device).await;
    mount.save("old", b"complete").await;
    mount.flush().await.unwrap();
    let files = [mount.file("old").await, mount.create("new").await];
    for ino in files {
        mount.truncate(ino, 0).await;
        mount.with_view(|view| view.write(ino, 0, b"part")).await.unwrap();
    }
    mount.flush().await.unwrap();
    (mount, files)
}

#[tokio::test]
async fn a_file_is_published_at_its_last_close_or_an_fsync() {
    let setup = Setup::new().await;
    let (mount, [old, new]) = saving(&setup).await;
    assert_eq!(texts(&setup.device).await, "old=complete");
    assert_eq!(mount.pending_changes().open_files, ["new", "old"]);
    assert_eq!(mount.pending_changes().bytes, 0, "their data is on the nodes");
    assert_eq!(mount.unattempted_position(), None, "no further upload is due");

    mount.file("old").await;
    mount.close(old, 0, OpenMode::Write);
    mount.fsync(new).await.unwrap();
    mount.flush().await.unwrap();
    assert_eq!(texts(&setup.device).await, "new=part old=complete");
    mount.close(old, 0, OpenMode::Write);
    mount.flush().await.unwrap();
    assert_eq!(texts(&setup.device).await, "new=part old=part");
}

#[tokio::test]
async fn only_a_new_file_is_published_by_time_alone() {
    let setup = Setup::new().await;
    let (mount, _) = saving(&setup).await;
    let begun_ms = mount.pending_changes().since_ms.unwrap();
    for (minutes, published) in [(45, "old=complete"), (55, "new=part old=complete"), (99_000, "new=part old=complete")]
    {
        mount.view().overlay.make_long_open_files_committable(begun_ms + minutes * 60_000).unwrap();
        mount.flush().await.unwrap();
        assert_eq!(texts(&setup.device).await, published);
    }
}

#[tokio::test]
async fn an_unfinished_replacement_becomes_a_conflict_copy_after_a_kill() {
    let setup = Setup::new().await;
    drop(saving(&setup).await);
    volume_of(&setup.device).await.flush().await.unwrap();
    assert_eq!(texts(&setup.device).await, "new=part old=complete old!=part");
}

#[tokio::test]
async fn an_open_temporary_file_does_not_empty_the_file_that_it_replaces() {
    let setup = Setup::new().await;
    let mount = volume_of(&setup.device).await;
    mount.save("letter", b"complete").await;
    let temporary = mount.file("temporary").await;
    mount.truncate(temporary, 0).await;
    mount.rename("temporary", "letter").await;
    mount.flush().await.unwrap();
    assert_eq!(texts(&setup.device).await, "letter=complete");
}

#[tokio::test]
async fn a_group_waits_for_its_unfinished_member() {
    let setup = Setup::new().await;
    let mount = volume_of(&setup.device).await;
    mount.with_view(|view| view.create(&new(TOP, ".git", EntryKind::Dir))).await.unwrap();
    let pack = mount.create(".git/pack").await;
    mount.with_view(|view| view.write(pack, 0, b"objects")).await.unwrap();
    mount.save(".git/main", b"commit").await;
    mount.save("other", b"file").await;
    mount.flush().await.unwrap();
    assert_eq!(texts(&setup.device).await, "other=file");
    assert_eq!(mount.pending_changes().open_files, [".git/", ".git/pack"]);
    mount.close(pack, 0, OpenMode::Write);
    mount.flush().await.unwrap();
    assert_eq!(texts(&setup.device).await, ".git/main=commit .git/pack=objects other=file");
}

#[tokio::test]
async fn sqlite_shrinks_its_files_in_place() {
    let setup = Setup::new().await;
    let mount = volume_of(&setup.device).await;
    mount.save("a.db", &[1; 1024]).await;
    mount.save("a.db-wal", b"log").await;
    let database = mount.file("a.db").await;
    let log = mount.file("a.db-wal").await;
    mount.truncate(database, 512).await;
    mount.truncate(log, 0).await;
    mount.flush().await.unwrap();
    assert!(stored(&setup.device).await.values().map(Vec::len).eq([512, 0]));
}
