//! Two computers that work on one database, one repository or one renamed folder.

use std::io::Cursor;

use bytes::Bytes;
use tempfile::TempDir;

use super::*;
use crate::session::{Meta, Progress};

/// Files by path. `None` removes one.
type Edits<'a> = &'a [(&'a str, Option<&'a str>)];

const DATABASE: Edits<'_> = &[("a.db", Some("base"))];
const REPOSITORY: Edits<'_> =
    &[("r/.git/index", Some("base")), ("r/.git/objects/1", Some("base")), ("r/.git/refs/main", Some("base"))];

/// A database file is padded to a whole page.
fn contents(path: &str, text: &str) -> Vec<u8> {
    let width = if path.ends_with(".db") { 512 } else { 0 };
    format!("{text:width$}").into_bytes()
}

/// A laptop with a mount, and a desktop that commits directly.
struct Pair {
    setup: Setup,
    laptop: Session,
    mount: Arc<Volume>,
    _home: TempDir,
}

impl Pair {
    async fn with(files: Edits<'_>) -> Self {
        let setup = Setup::new().await;
        commit(&setup.device, files).await;
        let (laptop, _home) = Setup::device(&setup.world, 9).await;
        let mount = volume_of(&laptop).await;
        Self { setup, laptop, mount, _home }
    }

    async fn remounted(self) -> Self {
        let Self { setup, laptop, mount, _home } = self;
        drop(mount);
        let mount = volume_of(&laptop).await;
        Self { setup, laptop, mount, _home }
    }

    async fn edit(&self, edits: Edits<'_>) {
        for (path, text) in edits {
            match text {
                Some(text) => self.mount.save(path, &contents(path, text)).await,
                None => {
                    let (folder, name) = self.mount.place(path).await;
                    self.mount.with_view(|view| view.remove(folder, name.as_bytes(), false)).await.unwrap();
                }
            }
        }
    }

    /// The vault's files after an upload, as `path=text`. The mark of a conflict copy is written as `!`.
    async fn uploaded(&self) -> String {
        self.mount.flush().await.unwrap();
        assert_eq!(self.mount.pending_changes().changes, 0);
        let files = stored(&self.setup.device).await.into_iter().filter(|(path, _)| !path.ends_with('/'));
        let lines = files.map(|(path, bytes)| format!("{}={}", short(&path), String::from_utf8_lossy(&bytes).trim()));
        Vec::from_iter(lines).join(" ")
    }

    /// The conflicts that `status` would name.
    async fn conflicts(&self) -> Vec<String> {
        let files = self.laptop.reader(&self.laptop.state().await.unwrap());
        let open = conflicts::open_conflicts(self.laptop.folder(), &files).await;
        open.iter().map(|conflict| format!("{} {}", conflict.path, short(&conflict.copy))).collect()
    }
}

pub(super) fn short(path: &str) -> String {
    match (path.find(" (conflict "), path.rfind(')')) {
        (Some(start), Some(end)) => format!("{}!{}", &path[..start], &path[end + 1..]),
        _ => path.into(),
    }
}

async fn commit(session: &Session, edits: Edits<'_>) {
    let mut writer = session.writer().await.unwrap();
    for (path, text) in edits {
        let key = Bytes::from(path.to_string());
        match text {
            Some(text) => {
                let source = Cursor::new(contents(path, text));
                writer.put_file(key, Meta::default(), source, &Progress::default()).await.unwrap();
            }
            None => writer.remove_entry(key).await.unwrap(),
        }
    }
    writer.commit().await.unwrap();
}

/// The result must not depend on when the mount learns of the other computer's commit.
async fn assert_merge(base: Edits<'_>, ours: Edits<'_>, theirs: Edits<'_>, files: &str, conflicts: &[&str]) {
    for learns_by in ["upload", "refresh", "remount"] {
        let mut pair = Pair::with(base).await;
        pair.edit(ours).await;
        commit(&pair.setup.device, theirs).await;
        match learns_by {
            "refresh" => pair.mount.refresh().await.unwrap(),
            "remount" => pair = pair.remounted().await,
            _ => {}
        }
        assert_eq!(pair.uploaded().await, files, "after a {learns_by}");
        assert_eq!(pair.conflicts().await, conflicts, "after a {learns_by}");
    }
}

#[tokio::test]
async fn a_database_that_both_computers_have_changed_conflicts_as_a_whole() {
    let journal: Edits<'_> = &[("a.db-wal", Some("log"))];
    let checkpoint: Edits<'_> = &[("a.db", Some("new"))];
    assert_merge(DATABASE, journal, checkpoint, "a!.db=new a.db=base a.db-wal=log", &["a.db a!.db"]).await;
    assert_merge(DATABASE, checkpoint, journal, "a!.db=base a!.db-wal=log a.db=new", &["a.db a!.db"]).await;
}

#[tokio::test]
async fn a_repository_that_both_computers_have_changed_conflicts_as_a_whole() {
    let ours = &[("r/.git/objects/2", Some("ours")), ("r/.git/refs/side", Some("ours"))];
    let theirs = &[("r/.git/objects/1", None), ("r/.git/objects/pack", Some("theirs"))];
    let files = "r/.git!/index=base r/.git!/objects/pack=theirs r/.git!/refs/main=base r/.git/index=base \
                 r/.git/objects/1=base r/.git/objects/2=ours r/.git/refs/main=base r/.git/refs/side=ours";
    assert_merge(REPOSITORY, ours, theirs, files, &["r/.git/ r/.git!/"]).await;
}

#[tokio::test]
async fn what_readers_write_is_no_change() {
    let reader: Edits<'_> = &[("a.db-shm", Some("read")), ("a.db-wal", Some(""))];
    let writer: Edits<'_> = &[("a.db-shm", Some("written")), ("a.db-wal", Some("log"))];
    for (ours, theirs) in [(reader, writer), (writer, reader)] {
        assert_merge(DATABASE, ours, theirs, "a.db=base a.db-shm=written a.db-wal=log", &[]).await;
    }
    let reader = &[("r/.git/FETCH_HEAD", Some("read")), ("r/.git/index", Some("read"))];
    let writer = &[("r/.git/index", Some("new")), ("r/.git/refs/main", Some("new"))];
    let files = "r/.git/index=new r/.git/objects/1=base r/.git/refs/main=new";
    assert_merge(REPOSITORY, reader, writer, files, &[]).await;
}

#[tokio::test]
async fn a_change_of_a_group_beats_its_removal() {
    let removal: Edits<'_> = &[("a.db", None)];
    let journal: Edits<'_> = &[("a.db-wal", Some("log"))];
    for (ours, theirs) in [(removal, journal), (journal, removal)] {
        assert_merge(DATABASE, ours, theirs, "a.db=base a.db-wal=log", &[]).await;
    }
}

#[tokio::test]
async fn files_that_are_only_named_like_a_group_are_merged_one_by_one() {
    let base = &[("trip", Some("base"))];
    let ours = &[("trip-journal", Some("ours")), ("trip-shm", Some("ours"))];
    let theirs = &[("trip", Some("theirs")), ("trip-shm", Some("theirs"))];
    let files = "trip=theirs trip-journal=ours trip-shm=ours trip-shm!=theirs";
    assert_merge(base, ours, theirs, files, &["trip-shm trip-shm!"]).await;
}

#[tokio::test]
async fn a_mount_keeps_showing_its_own_database_until_the_upload() {
    let pair = Pair::with(DATABASE).await;
    pair.edit(&[("a.db-wal", Some("log"))]).await;
    commit(&pair.setup.device, &[("a.db", Some("new")), ("a.db-journal", Some("hot"))]).await;
    pair.mount.refresh().await.unwrap();
    assert_eq!(pair.mount.read(pair.mount.file("a.db").await, None, 0..4).await.unwrap(), "base");
    assert_eq!(pair.mount.find(TOP, "a.db-journal").await, Err(VolumeError::NotFound));
}

#[tokio::test]
async fn an_open_database_stays_with_its_journal_when_another_computer_replaces_it() {
    let checkpoint: Edits<'_> = &[("a.db", Some("new")), ("a.db-wal", None)];
    let reader: Edits<'_> = &[("a.db-wal", None)];
    for (theirs, files) in [(checkpoint, "a!.db=new a.db=base a.db-wal=log"), (reader, "a.db=base a.db-wal=log")] {
        for looks_names_up in [false, true] {
            let pair = Pair::with(DATABASE).await;
            pair.mount.file("a.db").await;
            let journal = pair.mount.file("a.db-wal").await;
            pair.mount.flush().await.unwrap();
            commit(&pair.setup.device, theirs).await;
            pair.mount.refresh().await.unwrap();
            if looks_names_up {
                pair.mount.find(TOP, "a.db").await.unwrap();
            }
            pair.mount.with_view(|view| view.write(journal, 0, b"log")).await.unwrap();
            assert_eq!(pair.uploaded().await, files);
        }
    }
}

#[tokio::test]
async fn closing_a_database_does_not_delete_the_journal_of_another_computer() {
    for reads_again in [false, true] {
        let pair = Pair::with(DATABASE).await;
        let database = pair.mount.file("a.db").await;
        pair.edit(&[("a.db-wal", Some("")), ("a.db-shm", Some("read"))]).await;
        pair.mount.flush().await.unwrap();
        commit(&pair.setup.device, &[("a.db-wal", Some("log")), ("a.db-shm", Some("written"))]).await;
        pair.mount.refresh().await.unwrap();
        assert_eq!(pair.mount.pending_changes().changes, 0);
        if reads_again {
            pair.edit(&[("a.db-shm", Some("again"))]).await;
            pair.uploaded().await;
        }
        pair.edit(&[("a.db-shm", None), ("a.db-wal", None)]).await;
        pair.mount.close(database, 0, OpenMode::Write);
        assert_eq!(pair.uploaded().await, "a.db=base a.db-shm=written a.db-wal=log");
        assert_eq!(pair.mount.read(pair.mount.file("a.db-wal").await, None, 0..9).await.unwrap(), "log");
    }
}

#[tokio::test]
async fn an_idle_connection_writes_no_journal_beside_a_newer_database() {
    let pair = Pair::with(&[("a.db", Some("SQLite format 3\0base"))]).await;
    pair.mount.file("a.db").await;
    commit(&pair.setup.device, &[("a.db", Some("SQLite format 3\0new"))]).await;
    pair.mount.refresh().await.unwrap();
    pair.edit(&[("a.db-wal", Some("log"))]).await;
    assert_eq!(pair.uploaded().await.replace("SQLite format 3\0", ""), "a!.db=new a.db=base a.db-wal=log");
}

#[tokio::test]
async fn a_closed_database_shows_the_other_computers_version() {
    let pair = Pair::with(DATABASE).await;
    let database = pair.mount.file("a.db").await;
    commit(&pair.setup.device, &[("a.db", Some("new")), ("a.db-wal", Some("log"))]).await;
    pair.mount.refresh().await.unwrap();
    assert_eq!(pair.mount.find(TOP, "a.db-wal").await, Err(VolumeError::NotFound));
    pair.mount.close(database, 0, OpenMode::Write);
    assert_eq!(pair.mount.read(pair.mount.file("a.db").await, None, 0..3).await.unwrap(), "new");
    assert_eq!(pair.mount.read(pair.mount.file("a.db-wal").await, None, 0..3).await.unwrap(), "log");
}

#[tokio::test]
async fn a_database_on_an_unknown_base_gets_no_journal_from_the_vault() {
    let pair = Pair::with(DATABASE).await;
    pair.edit(&[("a.db", Some("ours"))]).await;
    commit(&pair.setup.device, &[("a.db-wal", Some("log"))]).await;
    pair.mount.view().overlay.staging.as_mut().unwrap().set_base("no heads".into());
    pair.edit(&[("other", Some("file"))]).await;
    assert_eq!(pair.remounted().await.uploaded().await, "a!.db=base a!.db-wal=log a.db=ours other=file");
}

#[tokio::test]
async fn an_edit_of_a_trashed_file_stays_under_its_old_name() {
    let pair = Pair::with(&[("Drafts/book", Some("one"))]).await;
    pair.mount.rename("Drafts", ".Trash-1000").await;
    commit(&pair.setup.device, &[("Drafts/book", Some("two"))]).await;
    assert_eq!(pair.uploaded().await, ".Trash-1000/book=two Drafts/book=two");

    pair.mount.rename("Drafts/book", ".Trash-1000/later").await;
    commit(&pair.setup.device, &[("Drafts/book", Some("three"))]).await;
    assert_eq!(pair.uploaded().await, ".Trash-1000/book=two .Trash-1000/later=two Drafts/book=three");
}

#[tokio::test]
async fn an_edit_follows_a_rename_or_is_a_reported_conflict() {
    let base = &[("Drafts/book", Some("one")), ("Drafts/notes", Some("one"))];
    let pair = Pair::with(base).await;
    pair.mount.rename("Drafts", "Book").await;
    pair.edit(&[("Book/notes", Some("ours"))]).await;
    commit(&pair.setup.device, &[("Drafts/book", Some("two")), ("Drafts/notes", Some("theirs"))]).await;
    assert_eq!(pair.uploaded().await, "Book/book=two Book/notes=ours Book/notes!=theirs");
    assert_eq!(pair.conflicts().await, ["Book/notes Book/notes!"]);
    assert_eq!(pair.mount.read(pair.mount.file("Book/book").await, None, 0..9).await.unwrap(), "two");

    let pair = Pair::with(base).await;
    pair.mount.rename("Drafts/book", "book").await;
    pair.mount.rename("Drafts/notes", "notes").await;
    pair.edit(&[("notes", Some("ours"))]).await;
    commit(&pair.setup.device, &[("Drafts/book", Some("two")), ("Drafts/notes", Some("theirs"))]).await;
    assert_eq!(pair.uploaded().await, "Drafts/notes=theirs book=two notes=ours");
    assert_eq!(pair.conflicts().await, ["notes Drafts/notes"]);

    let renamed = &[("Drafts/book", None), ("Book/book", Some("one"))];
    let files = "Book/book=one Drafts/book=two Drafts/notes=one";
    assert_merge(base, &[("Drafts/book", Some("two"))], renamed, files, &["Book/book Drafts/book"]).await;
}

#[tokio::test]
async fn a_repository_follows_the_rename_of_its_folder_as_a_whole() {
    let pair = Pair::with(REPOSITORY).await;
    pair.mount.rename("r", "s").await;
    commit(&pair.setup.device, &[("r/.git/objects/2", Some("new"))]).await;
    let files = "s/.git/index=base s/.git/objects/1=base s/.git/objects/2=new s/.git/refs/main=base";
    assert_eq!(pair.uploaded().await, files);
}

#[tokio::test]
async fn a_database_in_a_renamed_folder_conflicts_as_a_whole() {
    let pair = Pair::with(&[("d/a.db", Some("base"))]).await;
    pair.edit(&[("d/a.db-wal", Some("log"))]).await;
    pair.mount.rename("d", "e").await;
    commit(&pair.setup.device, &[("d/a.db", Some("new"))]).await;
    assert_eq!(pair.uploaded().await, "e/a!.db=new e/a.db=base e/a.db-wal=log");
}

#[tokio::test]
async fn a_renamed_folder_survives_what_another_computer_does_to_both_names() {
    let same_rename: Edits<'_> = &[("a/f", None), ("b/f", Some("edited"))];
    for (theirs, files) in [
        (&[("a/f", None)][..], "b/f=base"),
        (&[("a/f", None), ("c/f", Some("base"))], "b/f=base c/f=base"),
        (&[("a/f", None), ("a/g", Some("later"))], "b/f=base b/g=later"),
        (same_rename, "b/f=edited"),
        (&[("b/g", Some("theirs"))], "b!/g=theirs b/f=base"),
        (&[("b", Some("theirs"))], "b!=theirs b/f=base"),
    ] {
        for remounts in [false, true] {
            let mut pair = Pair::with(&[("a/f", Some("base"))]).await;
            pair.mount.rename("a", "b").await;
            commit(&pair.setup.device, theirs).await;
            if remounts {
                pair = pair.remounted().await;
            }
            assert_eq!(pair.uploaded().await, files);
        }
    }
}

#[tokio::test]
async fn renaming_a_folder_stages_one_change() {
    let names = Vec::from_iter((0..500).map(|number| format!("a/{number}")));
    let pair = Pair::with(&Vec::from_iter(names.iter().map(|name| (&name[..], Some("text"))))).await;
    pair.mount.rename("a", "b").await;
    assert_eq!(pair.mount.pending_changes().changes, 1);
    let shown = pair.mount.shown().await;
    pair.uploaded().await;
    assert!(shown.len() == 501 && stored(&pair.setup.device).await == shown);
}

#[tokio::test]
async fn paths_that_a_rename_makes_too_long_are_kept() {
    let deep = format!("a/z/{}file", format!("{}/", "x".repeat(199)).repeat(20));
    let names = Vec::from_iter((0..100).map(|number| format!("a/{number}")).chain([deep]));
    let pair = Pair::with(&Vec::from_iter(names.iter().map(|name| (&name[..], Some("text"))))).await;
    pair.mount.rename("a", &"b".repeat(200)).await;
    let files = pair.uploaded().await;
    assert_eq!(files.matches("=text").count(), 101);
    assert!(files.contains(" paths too long/") && pair.conflicts().await.len() == 1);
}

#[tokio::test]
async fn a_group_is_held_back_as_a_whole() {
    let pair = Pair::with(&[("a.db", Some("base")), ("a.db-wal", Some("log")), ("other", Some("base"))]).await;
    pair.edit(&[("a.db", Some("new")), ("a.db-wal", None), ("other", None)]).await;
    pair.mount.flush_scope(staging::UploadScope::NoData).await.unwrap();
    assert!(stored(&pair.setup.device).await.keys().eq(["a.db", "a.db-wal"]));
}
