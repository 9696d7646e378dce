//! Sessions against real nodes, which run in this process on loopback and in temporary folders.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "session/archive.rs"]
mod archive;
#[path = "common/cluster.rs"]
mod cluster;
#[path = "session/recovery.rs"]
mod recovery;

use std::collections::BTreeMap;
use std::io::{Cursor, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use potluck_engine::session::maintenance::recoding;
use potluck_engine::session::{
    CHECKPOINT_INTERVAL, Environment, Freshness, Meta, Progress, Session, SessionError, SnapshotDraft, State, Writer,
};
use potluck_engine::vault::entry::{Entry, EntryKind};
use potluck_engine::vault::keyfile::{KdfCost, KeyfileError, Protection};
use potluck_engine::vault::path;
use potluck_engine::vault::sheet::RecoverySheet;
use potluck_engine::vault::snapshot::Snapshot;
use potluck_proto::invite::InviteKind;
use tokio::time::Instant;

use self::cluster::{Cluster, noise, put};

/// A passphrase that is cheap to guess: tests need not pay for it.
fn cheap() -> KdfCost {
    KdfCost::new(64, 1, 1).unwrap()
}

async fn read(session: &Session, state: &State, path: &str) -> Option<Vec<u8>> {
    let reader = session.reader(state);
    let (_, entry) = reader.lookup(path).await.unwrap()?;
    let file = reader.open(entry);
    let mut stream = file.stream(0..u64::MAX);
    let mut bytes = Vec::new();
    while let Some(part) = stream.next().await {
        bytes.extend_from_slice(&part.unwrap());
    }
    assert_eq!(bytes.len() as u64, file.size());
    Some(bytes)
}

/// All keys, and the bytes of files.
async fn everything(session: &Session) -> BTreeMap<String, Vec<u8>> {
    let state = session.state().await.unwrap();
    let reader = session.reader(&state);
    let mut scan = reader.scan(Bytes::new());
    let mut found = BTreeMap::new();
    while let Some((key, entry)) = scan.next().await.unwrap() {
        let file = reader.open(entry.clone());
        let bytes =
            if entry.kind == EntryKind::File { file.read_at(0, usize::MAX >> 1).await.unwrap() } else { Bytes::new() };
        found.insert(String::from_utf8(key.to_vec()).unwrap(), bytes.to_vec());
    }
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn what_is_put_is_read() {
    let cluster = Cluster::of(4).await;
    let (session, _) = cluster.vault("laptop", Some("2+2")).await;
    let state = session.state().await.unwrap();
    assert_eq!((state.file_count, state.head_count, state.rollback.clone()), (0, 1, None));

    let files =
        [("empty", 0), ("tiny", 100), ("dir/small", 3000), ("dir/medium", 3 << 20), ("dir/sub/large", 40 << 20)];
    let mut writer = session.writer().await.unwrap();
    for (seed, (path, len)) in files.iter().enumerate() {
        put(&mut writer, path, &noise(seed as u64, *len)).await;
    }
    writer.put_entry(path::dir("void").unwrap(), Entry::dir()).await.unwrap();
    assert_eq!(session.state().await.unwrap().file_count, 0, "nothing is visible before the commit");
    let committed = writer.commit().await.unwrap();
    assert_eq!((committed.files, committed.losses_survived, committed.degraded.clone()), (6, 2, None));
    assert!(committed.bytes_stored >= 2 * committed.bytes, "{committed:?}");

    let state = session.state().await.unwrap();
    assert_eq!(state.file_count, 6);
    for (seed, (path, len)) in files.iter().enumerate() {
        assert!(read(&session, &state, path).await.unwrap() == noise(seed as u64, *len), "{path}");
    }
    let reader = session.reader(&state);
    let (_, entry) = reader.lookup("dir/sub/large").await.unwrap().unwrap();
    assert_eq!((entry.mode, entry.mtime_ns), (0o644, 7));
    let file = reader.open(entry);
    let whole = noise(4, 40 << 20);
    for (offset, len) in [(0, 1), (1_234_567, 89), ((40 << 20) - 5, 100), (40 << 20, 1), (3 << 20, 5 << 20)] {
        let end = (offset + len).min(whole.len());
        assert!(file.read_at(offset as u64, len).await.unwrap() == whole[offset.min(end)..end], "{offset} {len}");
    }
    let mut listing = reader.list("dir").unwrap();
    let mut names = Vec::new();
    while let Some(listed) = listing.next().await.unwrap() {
        names.push(String::from_utf8(listed.key.to_vec()).unwrap());
    }
    assert_eq!(names, ["dir/medium", "dir/small", "dir/sub/"]);
    assert!(reader.lookup("nothing").await.unwrap().is_none());
    session.close().await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overwriting_renaming_copying_removing() {
    let cluster = Cluster::of(3).await;
    let (session, _) = cluster.vault("laptop", None).await;
    assert_eq!(session.scheme().to_string(), "1+2");
    let mut writer = session.writer().await.unwrap();
    put(&mut writer, "a/one", &noise(1, 500_000)).await;
    put(&mut writer, "a/two", b"two").await;
    put(&mut writer, "b", &noise(3, 1000)).await;
    let before = writer.checkpoint(&Progress::default()).await.unwrap();
    assert_eq!(session.state().await.unwrap().file_count, 3);

    put(&mut writer, "a/two", b"two anew").await;
    assert_eq!(writer.copy("a", "c").await.unwrap(), 2);
    assert_eq!(writer.rename("b", "c/three").await.unwrap(), 1);
    assert_eq!(writer.rename("a", "d").await.unwrap(), 2);
    assert!(matches!(writer.remove("c", false).await, Err(SessionError::WrongKind { .. })));
    assert!(matches!(writer.rename("c", "d").await, Err(SessionError::WrongKind { .. })));
    assert!(matches!(writer.copy("c", "c/inside").await, Err(SessionError::WrongKind { .. })));
    assert!(matches!(writer.remove("missing", true).await, Err(SessionError::NotFound(_))));
    assert_eq!(writer.remove("d/one", false).await.unwrap(), 1);
    let committed = writer.commit().await.unwrap();
    assert!(committed.bytes_stored < before.bytes_stored + 100_000, "no data moved: {committed:?}");

    let found = everything(&session).await;
    assert_eq!(found.keys().collect::<Vec<_>>(), ["c/one", "c/three", "c/two", "d/two"]);
    assert!(found["c/one"] == noise(1, 500_000) && found["c/three"] == noise(3, 1000));
    assert_eq!((&found["c/two"][..], &found["d/two"][..]), (&b"two anew"[..], &b"two anew"[..]));

    let mut writer = session.writer().await.unwrap();
    assert_eq!(writer.remove("", true).await.unwrap(), 4);
    writer.commit().await.unwrap();
    assert!(everything(&session).await.is_empty());
    let writer = session.writer().await.unwrap();
    assert!(writer.commit().await.unwrap().unchanged);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_is_a_files_or_a_directorys_never_both() {
    let cluster = Cluster::of(2).await;
    let (session, sheet) = cluster.vault("laptop", None).await;
    let mut writer = session.writer().await.unwrap();
    for path in ["dir/sub/file", "file", "other"] {
        put(&mut writer, path, path.as_bytes()).await;
    }
    writer.commit().await.unwrap();
    let before = everything(&session).await;
    let meta = Meta::default();
    let progress = Progress::default();
    // First with committed paths, then with paths that this writer has just put.
    for fresh in [false, true] {
        let mut writer = session.writer().await.unwrap();
        if fresh {
            writer.remove("", true).await.unwrap();
            for path in ["dir/sub/file", "file", "other"] {
                put(&mut writer, path, path.as_bytes()).await;
            }
        }
        let refused = |result: Result<(), SessionError>, named: &str| {
            let error = result.unwrap_err();
            assert!(matches!(&error, SessionError::WrongKind { path, .. } if path == named), "{error}");
            assert_eq!(error.exit_code(), 2);
        };
        for path in ["dir", "dir/sub"] {
            refused(writer.put_file(path.into(), meta, &b"x"[..], &progress).await.map(drop), path);
            refused(writer.put_entry(path.into(), Entry::symlink("x")).await, path);
        }
        refused(writer.put_file("file/x/y".into(), meta, &b"x"[..], &progress).await.map(drop), "file");
        refused(writer.put_file("dir/sub/file/x".into(), meta, &b"x"[..], &progress).await.map(drop), "dir/sub/file");
        refused(writer.put_entry("file/".into(), Entry::dir()).await, "file");
        for (from, to, named) in [
            ("file", "other/x", "other"),
            ("dir", "file", "file"),
            ("dir", "other/x", "other"),
            ("file", "file/x", "file"),
        ] {
            refused(writer.rename(from, to).await.map(drop), named);
            refused(writer.copy(from, to).await.map(drop), named);
        }
        refused(writer.rename("file", "dir").await.map(drop), "dir");
        writer.commit().await.unwrap();
        assert_eq!(everything(&session).await, before);
    }
    // A path that is removed first causes no clash.
    let mut writer = session.writer().await.unwrap();
    writer.remove("dir", true).await.unwrap();
    put(&mut writer, "dir", b"a file now").await;
    writer.remove("file", false).await.unwrap();
    put(&mut writer, "file/inside", b"a directory now").await;
    writer.commit().await.unwrap();

    // Two devices that do not know of each other.
    let env = Environment::real().unwrap();
    let (phone, _) = Session::recover(&env, cluster.machine("phone"), &sheet, Protection::Bare).await.unwrap();
    let mut one = session.writer().await.unwrap();
    let mut two = phone.writer().await.unwrap();
    put(&mut one, "name", b"a file").await;
    put(&mut two, "name/inside", b"in a directory").await;
    let (first, second) = tokio::join!(one.commit(), two.commit());
    first.unwrap();
    second.unwrap();
    let found = everything(&session).await;
    assert_eq!(found, everything(&phone).await);
    let copy = found.keys().find(|key| key.starts_with("name (conflict ")).unwrap();
    assert_eq!((&found[copy][..], &found["name/inside"][..]), (&b"a file"[..], &b"in a directory"[..]));
    assert!(!found.contains_key("name"));
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn equal_content_is_stored_once() {
    let cluster = Cluster::of(2).await;
    let (session, _) = cluster.vault("laptop", None).await;
    let progress = Progress::default();
    let bytes = noise(5, 6 << 20);
    let mut writer = session.writer().await.unwrap();
    let meta = Meta::default();
    let first = writer.put_file("a".into(), meta, Cursor::new(bytes.clone()), &progress).await.unwrap();
    let second = writer.put_file("b".into(), meta, Cursor::new(bytes.clone()), &progress).await.unwrap();
    assert_eq!((first.new_bytes, second.new_bytes, second.size), (6 << 20, 0, 6 << 20));
    writer.commit().await.unwrap();
    let mut longer = bytes.clone();
    longer.extend_from_slice(b"and a little more");
    let mut writer = session.writer().await.unwrap();
    let third = writer.put_file("a".into(), meta, Cursor::new(longer.clone()), &progress).await.unwrap();
    assert!(third.new_bytes < 3 << 20, "only the end is new: {third:?}");
    writer.commit().await.unwrap();
    let found = everything(&session).await;
    assert!(found["a"] == longer && found["b"] == bytes);
    cluster.end().await;
}

/// This holds after a crash before the commit, a rename of the file, or the loss of the index.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn what_was_sent_once_is_not_sent_again() {
    let cluster = Cluster::of(2).await;
    let (session, _) = cluster.vault("laptop", None).await;
    let progress = Progress::default();
    let bytes = noise(5, 20 << 20);
    let file = |name: &'static str| (Bytes::from(name), Meta::default(), Cursor::new(bytes.clone()));
    let mut writer = session.writer().await.unwrap();
    writer.load_chunk_index(true).await.unwrap();
    let (key, meta, source) = file("a");
    writer.put_file(key, meta, source, &progress).await.unwrap();
    let over = Instant::now() + Duration::from_secs(30);
    for number in 0.. {
        if progress.bytes_sent.load(std::sync::atomic::Ordering::Relaxed) > 0 {
            break;
        }
        assert!(Instant::now() < over, "nothing arrives");
        let little = Cursor::new(noise(number, 1000));
        writer.put_file("little".into(), meta, little, &progress).await.unwrap();
        tokio::task::yield_now().await;
    }
    drop(writer);
    assert!(everything(&session).await.is_empty());
    let index = session.folder().path().join("chunks");
    // The first stripe has 13 MiB, less up to one chunk of 2 MiB. Where chunks end depends on the vault's key.
    for (name, limit, lost, everything) in
        [("b", 9 << 20, false, true), ("c", 0, false, false), ("d", 0, true, true), ("e", 20 << 20, true, false)]
    {
        if lost {
            std::fs::remove_file(&index).unwrap();
        }
        let mut writer = session.writer().await.unwrap();
        writer.load_chunk_index(everything).await.unwrap();
        let (key, meta, source) = file(name);
        let stored = writer.put_file(key, meta, source, &Progress::default()).await.unwrap();
        assert!(stored.new_bytes <= limit && (stored.new_bytes > 0) == (limit > 0), "{name}: {stored:?}");
        writer.commit().await.unwrap();
    }
    let found = everything(&session).await;
    assert!(found.len() == 4 && found.values().all(|found| *found == bytes));
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_devices_write_at_the_same_time() {
    let cluster = Cluster::of(4).await;
    let (laptop, sheet) = cluster.vault("laptop", None).await;
    let env = Environment::real().unwrap();
    let mut writer = laptop.writer().await.unwrap();
    put(&mut writer, "shared", b"before").await;
    put(&mut writer, "gone", b"soon").await;
    writer.commit().await.unwrap();
    let (phone, recovered) = Session::recover(&env, cluster.machine("phone"), &sheet, Protection::Bare).await.unwrap();
    assert_eq!((recovered.state.file_count, &recovered.state.freshness), (2, &Freshness::Current));

    let mut one = laptop.writer().await.unwrap();
    let mut two = phone.writer().await.unwrap();
    put(&mut one, "from-laptop", &noise(1, 300_000)).await;
    put(&mut one, "shared", b"laptop").await;
    one.remove("gone", false).await.unwrap();
    put(&mut two, "from-phone", &noise(2, 300_000)).await;
    put(&mut two, "shared", b"phone").await;
    let (first, second) = tokio::join!(one.commit(), two.commit());
    first.unwrap();
    second.unwrap();

    let here = everything(&laptop).await;
    let there = everything(&phone).await;
    assert_eq!(here, there, "both see the same");
    assert!(here["from-laptop"] == noise(1, 300_000) && here["from-phone"] == noise(2, 300_000));
    assert!(!here.contains_key("gone"));
    let copies: Vec<_> =
        here.iter().filter(|(key, _)| key.starts_with("shared")).map(|(_, bytes)| &bytes[..]).collect();
    assert_eq!(copies.len(), 2, "{:?}", here.keys());
    assert!(copies.contains(&&b"laptop"[..]) && copies.contains(&&b"phone"[..]));

    let mut writer = phone.writer().await.unwrap();
    put(&mut writer, "after", b"joined").await;
    writer.commit().await.unwrap();
    let state = laptop.state().await.unwrap();
    assert_eq!((state.head_count, state.file_count), (1, 5), "the commit has joined both");
    cluster.end().await;
}

/// Keeps a snapshot with one file; it counts from the next commit on.
async fn snapshot(writer: &mut Writer, time_ms: u64) {
    let mut draft = SnapshotDraft::based_on(None);
    let progress = Progress::default();
    let source = writer.prepare(Cursor::new(noise(time_ms, 5000)));
    let (entry, _) = writer.upload_prepared(source, None, &progress).await.unwrap();
    writer.set_in_draft(&mut draft, "home/file".into(), Some(entry)).await.unwrap();
    writer.save_snapshot(&mut draft, Snapshot { time_ms, complete: true, ..Snapshot::default() }, None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_stays_though_another_device_was_faster() {
    let cluster = Cluster::of(4).await;
    let (laptop, sheet) = cluster.vault("laptop", None).await;
    let mut writer = laptop.writer().await.unwrap();
    put(&mut writer, "shared", b"before").await;
    writer.commit().await.unwrap();
    let env = Environment::real().unwrap();
    let (phone, _) = Session::recover(&env, cluster.machine("phone"), &sheet, Protection::Bare).await.unwrap();

    let mut one = laptop.writer().await.unwrap();
    let mut two = phone.writer().await.unwrap();
    snapshot(&mut one, 1).await;
    put(&mut two, "x", b"from the phone").await;
    two.commit().await.unwrap();
    assert_eq!(one.checkpoint(&Progress::default()).await.unwrap().concurrent, 1);
    // This writer has merged both, and adds only a snapshot.
    let mut two = phone.writer().await.unwrap();
    put(&mut two, "y", b"again").await;
    two.commit().await.unwrap();
    snapshot(&mut one, 2).await;
    assert!(!one.commit().await.unwrap().unchanged);

    for session in [&phone, &laptop] {
        let state = session.state().await.unwrap();
        let kept = session.snapshots(&state).await.unwrap();
        assert_eq!(kept.iter().map(|kept| kept.snapshot.time_ms).collect::<Vec<_>>(), [1, 2]);
        assert_eq!(everything(session).await.into_keys().collect::<Vec<_>>(), ["shared", "x", "y"]);
        let state = state.at(&kept[1].snapshot);
        assert!(read(session, &state, "home/file").await.unwrap() == noise(2, 5000));
    }
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_from_the_sheet_and_passphrases() {
    let cluster = Cluster::of(3).await;
    let env = Environment::real().unwrap();
    let token = cluster.invite(InviteKind::Vault, 9);
    let folder = cluster.machine("laptop");
    let secret = || Protection::Passphrase("open sesame", cheap());
    let (session, sheet) = Session::create(&env, folder.clone(), &token, secret(), None).await.unwrap();
    let mut writer = session.writer().await.unwrap();
    put(&mut writer, "photo", &noise(1, 2 << 20)).await;
    writer.commit().await.unwrap();
    session.close().await;

    let wrong = Session::open(&env, folder.clone(), Some("open simsim")).await.err().unwrap();
    assert!(matches!(wrong, SessionError::Keyfile(KeyfileError::WrongPassphrase)), "{wrong}");
    assert_eq!(wrong.exit_code(), 4);
    let none = Session::open(&env, folder.clone(), None).await.err().unwrap();
    assert!(matches!(none, SessionError::Keyfile(KeyfileError::PassphraseNeeded)), "{none}");
    let session = Session::open(&env, folder.clone(), Some("open sesame")).await.unwrap();
    assert_eq!(session.state().await.unwrap().file_count, 1);
    let taken = Session::create(&env, folder, &token, secret(), None).await.err().unwrap();
    assert_eq!(taken.exit_code(), 2, "{taken}");

    // Only the recovery sheet is left.
    let paper: RecoverySheet = sheet.to_string().parse().unwrap();
    let (again, recovered) = Session::recover(&env, cluster.machine("new"), &paper, secret()).await.unwrap();
    assert!(recovered.state.committed_ms > 0);
    assert_eq!(recovered.state.freshness, Freshness::Current);
    assert!(read(&again, &recovered.state, "photo").await.unwrap() == noise(1, 2 << 20));
    let mut writer = again.writer().await.unwrap();
    put(&mut writer, "new", b"from the new machine").await;
    writer.commit().await.unwrap();
    assert_eq!(session.state().await.unwrap().file_count, 2);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_an_older_state_of_a_file_has_is_not_fetched() {
    let mut cluster = Cluster::of(3).await;
    let (session, _) = cluster.vault("laptop", None).await;
    let mut writer = session.writer().await.unwrap();
    let film = noise(1, 5 << 20);
    let song = noise(2, 3 << 20);
    put(&mut writer, "film", &film).await;
    put(&mut writer, "song", &song).await;
    writer.commit().await.unwrap();
    let reader = session.reader(&session.state().await.unwrap());
    let (_, film_entry) = reader.lookup("film").await.unwrap().unwrap();
    let (_, song_entry) = reader.lookup("song").await.unwrap().unwrap();
    let over = async |entry: &Entry, older: &[u8]| {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(older).unwrap();
        let mut stream = reader.open(entry.clone()).stream_reusing(file);
        let mut read = Vec::new();
        while let Some(part) = stream.next().await {
            read.extend_from_slice(&part.unwrap());
        }
        read
    };
    // Cut off, changed in the middle, and another one.
    assert!(over(&film_entry, &film[..2 << 20]).await == film);
    let mut changed = film.clone();
    changed[3 << 20] ^= 1;
    assert!(over(&film_entry, &changed).await == film);
    assert!(over(&film_entry, &song).await == film);
    for number in 0..3 {
        cluster.kill(number).await;
    }
    assert!(over(&song_entry, &song).await == song, "it is all there");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scheme_that_does_not_fit_costs_no_invite() {
    let cluster = Cluster::of(3).await;
    let env = Environment::real().unwrap();
    let token = cluster.invite(InviteKind::Vault, 9);
    let create = async |scheme: &str| {
        let scheme = Some(scheme.parse().unwrap());
        let protection = Protection::Passphrase("open sesame", cheap());
        Session::create(&env, cluster.machine("laptop"), &token, protection, scheme).await
    };
    let refused = create("4+4").await.err().unwrap();
    assert!(matches!(refused, SessionError::SchemeRefused(_)), "{refused}");
    let text = refused.to_string();
    assert!(text.contains("1+2 would fit") && text.contains("the same invite"), "{text}");
    assert_eq!(refused.exit_code(), 2);
    assert!(!cluster.machine("laptop").is_set_up());
    let (session, _) = create("1+2").await.unwrap();
    assert_eq!(session.scheme_choice().chosen(), Some("1+2".parse().unwrap()));
    assert_eq!(session.state().await.unwrap().file_count, 0);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovered_vault_is_coded_as_before() {
    let cluster = Cluster::of(4).await;
    let env = Environment::real().unwrap();
    let (session, sheet) = cluster.vault("laptop", None).await;
    let recovered = async |machine: &str| {
        let folder = cluster.machine(machine);
        let (session, _) = Session::recover(&env, folder.clone(), &sheet, Protection::Bare).await.unwrap();
        assert_eq!(folder.settings().unwrap().scheme, session.scheme_choice().chosen());
        session.scheme_choice().chosen()
    };
    assert_eq!(recovered("one").await, None, "the cluster's size decides, as before");
    for (machine, scheme) in [("two", Some("2+1")), ("three", Some("1+1")), ("four", None)] {
        let scheme = scheme.map(|scheme| scheme.parse().unwrap());
        session.scheme_choice().set(scheme).unwrap();
        let mut writer = session.writer().await.unwrap();
        put(&mut writer, machine, b"coded as was chosen").await;
        writer.commit().await.unwrap();
        assert_eq!(recovered(machine).await, scheme);
    }
    cluster.end().await;
}

/// Without recoding, a vault begun on one node is lost with that node, however many there are now.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn what_was_stored_in_a_small_cluster_is_coded_anew() {
    let mut cluster = Cluster::of(5).await;
    let (session, _) = cluster.vault("laptop", Some("1+0")).await;
    assert_eq!(session.scheme_choice().weak_scheme_warning(), None);
    let files = [("tiny", 100), ("dir/small", 3000), ("dir/medium", 3 << 20), ("dir/large", 20 << 20)];
    let mut writer = session.writer().await.unwrap();
    for (seed, (path, len)) in files.iter().enumerate() {
        put(&mut writer, path, &noise(seed as u64, *len)).await;
    }
    writer.commit().await.unwrap();
    let before = everything(&session).await;

    session.scheme_choice().set(None).unwrap();
    let doubt = session.scheme_choice().weak_scheme_warning().unwrap();
    assert!(doubt.contains("coded 1+0") && doubt.contains("converts it to 2+2"), "{doubt}");
    let weak = session.maintenance().find_weak(&session.state().await.unwrap()).await.unwrap();
    assert!(weak.stripes() > 1 && (23 << 20..24 << 20).contains(&weak.bytes), "{weak:?}");
    // Data that already has the right scheme is not touched.
    let mut writer = session.writer().await.unwrap();
    put(&mut writer, "new", &noise(9, 1 << 20)).await;
    writer.commit().await.unwrap();
    let new = async || session.reader(&session.state().await.unwrap()).get(b"new").await.unwrap().unwrap();
    let untouched = new().await;
    let mut writer = session.writer().await.unwrap();
    let recoded = recoding::recode(&mut writer, &weak, &Progress::default()).await.unwrap();
    assert!(recoded.chunks > 3 && recoded.unreadable == 0, "{recoded:?}");
    let committed = writer.commit().await.unwrap();
    assert!(!committed.unchanged && committed.losses_survived == 2, "{committed:?}");
    // Padding adds up to an eighth, depending on where the vault's key cuts.
    assert!(committed.bytes_stored < 2 * (26 << 20), "{committed:?}");
    assert_eq!(new().await, untouched);

    let state = session.state().await.unwrap();
    assert!(session.maintenance().find_weak(&state).await.unwrap().is_empty());
    session.scheme_choice().record_weakest_scheme(session.scheme()).unwrap();
    assert_eq!(session.scheme_choice().weak_scheme_warning(), None);
    for index in [1, 3] {
        cluster.kill(index).await;
    }
    cluster.know_the_dead(3).await;
    let mut after = everything(&session).await;
    assert!(after.remove("new").unwrap() == noise(9, 1 << 20));
    assert!(after == before, "every file is as it was");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_upload_commits_what_it_has_and_tells_all_of_it_at_the_end() {
    let cluster = Cluster::of(2).await;
    let (session, _) = cluster.vault("laptop", None).await;
    let progress = Progress::default();
    let mut writer = session.writer().await.unwrap();
    put(&mut writer, "one", &noise(1, 300_000)).await;
    assert_eq!(writer.checkpoint_if_due(CHECKPOINT_INTERVAL, &progress).await.unwrap(), None, "too early");
    assert!(everything(&session).await.is_empty());
    let first = writer.checkpoint_if_due(Duration::ZERO, &progress).await.unwrap().unwrap();
    assert!(!first.unchanged && first.stripes > 0);
    assert_eq!(everything(&session).await.len(), 1, "seen while the upload goes on");
    put(&mut writer, "two", &noise(2, 300_000)).await;
    let second = writer.checkpoint_if_due(Duration::ZERO, &progress).await.unwrap().unwrap();
    let all = writer.commit().await.unwrap();
    assert_eq!(
        (all.stripes, all.bytes_stored),
        (first.stripes + second.stripes, first.bytes_stored + second.bytes_stored)
    );
    assert_eq!((all.unchanged, all.files), (false, 2), "nothing was left for the last commit, but all was stored");
    assert_eq!(everything(&session).await.len(), 2);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn writers_do_not_wait_for_each_other_and_a_dropped_one_leaves_nothing() {
    let cluster = Cluster::of(3).await;
    let (session, _) = cluster.vault("laptop", None).await;
    let mut writer = session.writer().await.unwrap();
    put(&mut writer, "half", &noise(1, 20 << 20)).await;
    // Both began at the same state.
    let mut second = session.writer().await.unwrap();
    let mut third = session.writer().await.unwrap();
    put(&mut third, "third", b"3").await;
    put(&mut second, "second", b"2").await;
    third.commit().await.unwrap();
    second.commit().await.unwrap();
    drop(writer);
    assert!(everything(&session).await.keys().eq(["second", "third"]));
    // Cut off in the middle of a file, too.
    let mut writer = session.writer().await.unwrap();
    let bytes = noise(2, 30 << 20);
    let progress = Arc::new(Progress::default());
    {
        let upload = writer.put_file("cut".into(), Meta::default(), Cursor::new(bytes.clone()), &progress);
        assert!(tokio::time::timeout(Duration::from_millis(1), upload).await.is_err(), "30 MiB in a millisecond");
    }
    drop(writer);
    assert_eq!(everything(&session).await.len(), 2);
    let mut writer = session.writer().await.unwrap();
    put(&mut writer, "whole", &bytes).await;
    writer.commit().await.unwrap();
    assert!(everything(&session).await["whole"] == bytes);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn nodes_die_while_a_file_is_put_and_after() {
    let mut cluster = Cluster::of(6).await;
    let (session, _) = cluster.vault("laptop", Some("2+2")).await;
    let one = noise(1, 40 << 20);
    let two = noise(2, 20 << 20);
    let mut writer = session.writer().await.unwrap();
    let progress = Progress::default();
    {
        let upload = writer.put_file("one".into(), Meta::default(), Cursor::new(one.clone()), &progress);
        tokio::pin!(upload);
        // Dies once the upload is under way.
        tokio::select! {
            stored = &mut upload => { stored.unwrap(); }
            () = async {
                while progress.bytes_read.load(std::sync::atomic::Ordering::Relaxed) < 20 << 20 {
                    tokio::task::yield_now().await;
                }
                cluster.kill(5).await;
            } => { upload.await.unwrap(); }
        }
    }
    put(&mut writer, "two", &two).await;
    writer.commit().await.unwrap();
    if cluster.nodes[5].is_some() {
        cluster.kill(5).await;
    }
    cluster.kill(4).await;

    // As many as the scheme survives are gone: all is still there, for a new session too.
    let found = everything(&session).await;
    assert!(found["one"] == one && found["two"] == two);
    session.close().await;
    let env = Environment::real().unwrap();
    let session = Session::open(&env, cluster.machine("laptop"), None).await.unwrap();
    let state = session.state().await.unwrap();
    assert!(read(&session, &state, "one").await.unwrap() == one);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollbacks_are_told_and_restored_images_take_a_new_number() {
    let cluster = Cluster::of(2).await;
    let (session, _) = cluster.vault("laptop", None).await;
    let file = |name: &str| cluster.machine("laptop").path().join(name);
    let number = || std::fs::read(file("counter")).unwrap()[2..10].to_vec();
    let commit = async |path: &str| {
        let mut writer = session.writer().await.unwrap();
        put(&mut writer, path, path.as_bytes()).await;
        writer.commit().await.unwrap();
    };
    commit("one").await;
    let image = std::fs::read(file("counter")).unwrap();
    let before = number();
    commit("two").await;
    assert_eq!(number(), before, "a device keeps its number");
    std::fs::write(file("counter"), &image).unwrap();
    commit("three").await;
    assert_ne!(number(), before, "its own counter was beyond what it knew");
    assert_eq!(everything(&session).await.len(), 3);

    // This device remembers a newer state than the cluster has.
    let token = cluster.invite(InviteKind::Vault, 78);
    let env = Environment::real().unwrap();
    let other = cluster.machine("other");
    let (_other, _) = Session::create(&env, other.clone(), &token, Protection::Bare, None).await.unwrap();
    std::fs::copy(other.path().join("seen"), file("seen")).unwrap();
    assert!(session.state().await.unwrap().rollback.is_some());
    let refused = session.writer().await.err().unwrap();
    assert!(matches!(refused, SessionError::RolledBack { .. }), "{refused}");
    assert!(session.state().await.unwrap().rollback.is_some(), "still");
    session.history().accept_rollback(&session.state().await.unwrap()).unwrap();
    assert_eq!(session.state().await.unwrap().rollback, None);
    commit("four").await;
    assert_eq!(everything(&session).await.len(), 4);
    cluster.end().await;
}
