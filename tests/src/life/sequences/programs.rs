//! The programs that the member runs in a work folder: an editor, a file manager, SQLite and Git.
//!
//! Each takes a set of files and returns changes, so it works the same on a disk and in a mount, even an offline one.
//! The database is written by real SQLite. The repository only imitates Git's layout, as the tests must not need Git.

use std::collections::BTreeSet;
use std::fs;

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rusqlite::Connection;

use super::contents::{FileChange, FileSet, group_root, is_within};
use crate::vaults::noise;

/// The work folder's name, in the vault and in a backed-up folder.
pub(super) const WORK: &str = "Work";

const PAGE_SIZE: usize = 512;
const WAL_HEADER_SIZE: usize = 32;
const FRAME_HEADER_SIZE: usize = 24;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Program {
    SaveNote,
    DeleteNote,
    RenameFolder,
    DeleteFolder,
    WriteDatabase,
    ReadDatabase,
    Commit,
    Fetch,
}

impl Program {
    /// The programs that fill an empty work folder.
    pub(super) const FIRST: [Self; 6] =
        [Self::WriteDatabase, Self::Commit, Self::SaveNote, Self::SaveNote, Self::SaveNote, Self::SaveNote];

    /// Picks the programs for one work session.
    pub(super) fn draw(rng: &mut StdRng) -> Vec<Self> {
        let weights = [
            (Self::SaveNote, 5),
            (Self::DeleteNote, 1),
            (Self::RenameFolder, 2),
            (Self::WriteDatabase, 3),
            (Self::ReadDatabase, 1),
            (Self::Commit, 3),
            (Self::Fetch, 1),
        ];
        let urn = Vec::from_iter(weights.into_iter().flat_map(|(program, weight)| vec![program; weight]));
        (0..rng.random_range(1..=5)).filter_map(|_| urn.choose(rng).copied()).collect()
    }

    /// Returns no changes if it finds nothing to work on.
    pub(super) fn run(self, files: &FileSet, rng: &mut StdRng) -> anyhow::Result<Vec<FileChange>> {
        let database = find_group(files, "/catalog.db", rng);
        let repository = find_group(files, "/.git", rng);
        let note = notes(files).choose(rng).cloned();
        let folder = BTreeSet::from_iter(files.keys().filter_map(|path| project_of(path))).into_iter().choose(rng);
        Ok(match self {
            Self::SaveNote => save_note(files, note, rng),
            Self::DeleteNote => Vec::from_iter(note.map(|path| FileChange::Remove { path })),
            Self::RenameFolder => {
                let to = format!("{WORK}/Project-{}", rng.random::<u32>());
                Vec::from_iter(folder.map(|from| FileChange::Rename { from: from.into(), to }))
            }
            Self::DeleteFolder => {
                let folder = if rng.random_ratio(1, 4) { WORK } else { folder.unwrap_or(WORK) };
                remove_all(files, |path| is_within(path, folder))
            }
            Self::WriteDatabase => write_database(files, database.unwrap_or("Work/Album/catalog.db"), rng)?,
            Self::ReadDatabase => database.map(|path| read_database(files, path, rng)).unwrap_or_default(),
            Self::Commit => commit(files, repository.unwrap_or("Work/Thesis/.git"), rng),
            Self::Fetch => {
                let name = if rng.random() { "FETCH_HEAD" } else { "index.lock" };
                Vec::from_iter(repository.map(|root| FileChange::write(format!("{root}/{name}"), new_bytes(40, rng))))
            }
        })
    }
}

/// The folder directly below the work folder that holds a file.
pub(super) fn project_of(path: &str) -> Option<&str> {
    let (end, _) = path.match_indices('/').nth(1)?;
    is_within(path, WORK).then(|| &path[..end])
}

fn new_bytes(length: usize, rng: &mut StdRng) -> Vec<u8> {
    noise(rng.random(), length)
}

/// Returns the root of a random group whose path ends with `name`.
fn find_group<'f>(files: &'f FileSet, name: &str, rng: &mut StdRng) -> Option<&'f str> {
    let is_main_file = |path: &&String| path.ends_with(".db") || path.ends_with("/HEAD");
    let roots = files.keys().filter(is_main_file).filter_map(|path| group_root(path));
    BTreeSet::from_iter(roots.filter(|root| root.ends_with(name))).into_iter().choose(rng)
}

fn notes(files: &FileSet) -> impl Iterator<Item = &String> {
    files.keys().filter(|path| path.contains("/note-"))
}

fn remove_all(files: &FileSet, is_chosen: impl Fn(&str) -> bool) -> Vec<FileChange> {
    files.keys().filter(|path| is_chosen(path)).map(|path| FileChange::Remove { path: path.clone() }).collect()
}

/// Writes a note. New notes draw from few names, so that two computers sometimes choose the same one.
fn save_note(files: &FileSet, existing: Option<String>, rng: &mut StdRng) -> Vec<FileChange> {
    let path = match existing {
        Some(path) if notes(files).count() >= 3 => path,
        _ => {
            let folder = ["Drafts", "Drafts", "Thesis"][rng.random_range(0..3)];
            format!("{WORK}/{folder}/note-{}.txt", rng.random_range(0..4))
        }
    };
    // A very small file is stored inline in the tree.
    let bytes = new_bytes(if rng.random() { 100 } else { 2000 }, rng);
    if rng.random() {
        return vec![FileChange::write(path, bytes)];
    }
    let draft = format!("{path}.tmp");
    vec![FileChange::write(&draft, bytes), FileChange::Rename { from: draft, to: path }]
}

/// Adds rows. The program then either closes the database, or ends with the rows only in the write-ahead log.
fn write_database(files: &FileSet, path: &str, rng: &mut StdRng) -> anyhow::Result<Vec<FileChange>> {
    let folder = tempfile::tempdir()?;
    let local = |suffix: &str| folder.path().join(format!("db{suffix}"));
    for suffix in ["", "-wal"] {
        if let Some(bytes) = files.get(&format!("{path}{suffix}")) {
            fs::write(local(suffix), bytes)?;
        }
    }
    let connection = Connection::open(local(""))?;
    // A database can be corrupt only after a fault, which is reported already.
    if add_rows(&connection, rng).is_err() {
        return Ok(Vec::new());
    }
    let mut changes = remove_all(files, |other| other.strip_prefix(path) == Some("-journal"));
    if rng.random() {
        drop(connection);
        changes = remove_all(files, |other| other != path && group_root(other) == Some(path));
    } else {
        let salt = blake3::hash(&fs::read(local(""))?);
        let log = with_salt(fs::read(local("-wal"))?, &salt.as_bytes()[..8]);
        changes.push(FileChange::write(format!("{path}-wal"), log));
        changes.push(FileChange::write(format!("{path}-shm"), new_bytes(PAGE_SIZE, rng)));
    }
    let database = Bytes::from(fs::read(local(""))?);
    if files.get(path) != Some(&database) {
        changes.insert(0, FileChange::write(path, database));
    }
    Ok(changes)
}

fn add_rows(connection: &Connection, rng: &mut StdRng) -> rusqlite::Result<()> {
    connection.execute_batch(&format!(
        "PRAGMA synchronous = off; PRAGMA page_size = {PAGE_SIZE}; PRAGMA journal_mode = wal;
         BEGIN; CREATE TABLE IF NOT EXISTS photos (caption BLOB UNIQUE)"
    ))?;
    for _ in 0..rng.random_range(1..6) {
        connection.execute("INSERT INTO photos VALUES (?)", [new_bytes(60, rng)])?;
    }
    connection.execute_batch("COMMIT")
}

/// Replaces a log's random salt, which would make runs irreproducible. SQLite has one generator for all threads, so
/// seeding it would not help. See sqlite.org/fileformat.html, "The Write-Ahead Log".
fn with_salt(mut log: Vec<u8>, salt: &[u8]) -> Vec<u8> {
    let mut sums = [0_u32; 2];
    let mut add = |bytes: &[u8]| {
        for (index, word) in bytes.as_chunks().0.iter().enumerate() {
            let own = index % 2;
            sums[own] = sums[own].wrapping_add(u32::from_ne_bytes(*word)).wrapping_add(sums[1 - own]);
        }
        sums.map(u32::to_be_bytes).concat()
    };
    let (header, frames) = log.split_at_mut(WAL_HEADER_SIZE);
    header[16..24].copy_from_slice(salt);
    let checksum = add(&header[..24]);
    header[24..].copy_from_slice(&checksum);
    for frame in frames.as_chunks_mut::<{ FRAME_HEADER_SIZE + PAGE_SIZE }>().0 {
        frame[8..16].copy_from_slice(salt);
        add(&frame[..8]);
        let checksum = add(&frame[FRAME_HEADER_SIZE..]);
        frame[16..24].copy_from_slice(&checksum);
    }
    log
}

/// Returns the files that an open query leaves: the WAL index, and an empty journal if there was none.
fn read_database(files: &FileSet, path: &str, rng: &mut StdRng) -> Vec<FileChange> {
    let mut changes = vec![FileChange::write(format!("{path}-shm"), new_bytes(PAGE_SIZE, rng))];
    let journal = format!("{path}{}", if rng.random() { "-wal" } else { "-journal" });
    if !files.contains_key(&journal) {
        changes.push(FileChange::write(journal, ""));
    }
    changes
}

/// Commits to the main branch or to a new one, and at times packs the repository.
fn commit(files: &FileSet, root: &str, rng: &mut StdRng) -> Vec<FileChange> {
    let id = format!("{:032x}", rng.random::<u128>());
    let member = |name: &str| format!("{root}/{name}");
    let mut changes = remove_all(files, |path| path == member("index.lock"));
    let is_new = !files.contains_key(&member("HEAD"));
    if is_new {
        changes.push(FileChange::write(member("HEAD"), "ref: refs/heads/main\n"));
    }
    if !is_new && rng.random_ratio(1, 4) {
        changes.push(FileChange::write(member(&format!("objects/pack/pack-{id}.pack")), new_bytes(1500, rng)));
        changes.push(FileChange::write(member("packed-refs"), format!("{id} refs/heads/main\n")));
        changes
            .extend(remove_all(files, |path| is_within(path, &member("objects")) || is_within(path, &member("refs"))));
        return changes;
    }
    changes.push(FileChange::write(member(&format!("objects/{}/{}", &id[..2], &id[2..])), new_bytes(400, rng)));
    if is_new || rng.random() {
        changes.push(FileChange::write(member("index"), new_bytes(200, rng)));
        changes.push(FileChange::write(member("refs/heads/main"), format!("{id}\n")));
    } else {
        changes.push(FileChange::write(member(&format!("refs/heads/topic-{}", &id[..6])), format!("{id}\n")));
    }
    changes
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    /// The files after each of some writes.
    fn database_states() -> Vec<FileSet> {
        let mut rng = StdRng::seed_from_u64(1);
        let mut files = FileSet::new();
        let mut states = Vec::new();
        for _ in 0..8 {
            for change in write_database(&files, "x.db", &mut rng).unwrap() {
                change.apply(&mut files);
            }
            states.push(files.clone());
        }
        states
    }

    #[test]
    fn a_database_repeats_and_sqlite_accepts_its_log() {
        let states = database_states();
        assert_eq!(states, database_states());
        assert!(states.iter().any(|files| files.contains_key("x.db-wal")));
        let mut rows_before = 0;
        for files in states {
            let folder = tempfile::tempdir().unwrap();
            files.iter().for_each(|(name, bytes)| fs::write(folder.path().join(name), bytes).unwrap());
            let connection = Connection::open(folder.path().join("x.db")).unwrap();
            let rows: i64 = connection.query_row("SELECT count(*) FROM photos", [], |row| row.get(0)).unwrap();
            assert!(rows > rows_before);
            rows_before = rows;
        }
    }
}
