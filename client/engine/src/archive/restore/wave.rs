//! Restores a folder in waves, the small and recent files first, and overwrites nothing.
//!
//! Where something else has a file's place, the file goes into another folder instead.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use potluck_proto::sync::Mutex;

use super::rounds::{Rounds, Wanted};
use super::{Restore, RestoreStats};
use crate::archive::databases::{self, LOGS};
use crate::archive::error::RestoreError;
use crate::archive::report::Event;
use crate::os::names;
use crate::vault::entry::{Entry, Kind};
use crate::vault::path;

/// Each file is in one of so many waves.
pub(crate) const WAVES: usize = 4;

/// A file is recent if it changed so many milliseconds before the backup, or later.
const RECENT_MS: i64 = 90 * 86_400_000;

/// The sizes in bytes of a document, and of a photo.
const SMALL: u64 = 1 << 20;
const MEDIUM: u64 = 16 << 20;

/// One wave over one file or folder of a snapshot.
pub(crate) struct Wave<'a> {
    pub(crate) number: usize,
    /// The snapshot's time, in milliseconds since 1970.
    pub(crate) time_ms: u64,
    pub(crate) root: (Bytes, Entry),
    /// Where the root goes.
    pub(crate) place: &'a Path,
    /// Keys that come from elsewhere, with all below them.
    pub(crate) without: &'a [Bytes],
    /// Whether a file goes aside even if its place is free.
    pub(crate) diverts: &'a (dyn Fn(&[u8]) -> bool + Sync),
    /// Keys at and below which a newer version may have a file's place. That file is then not put aside.
    pub(crate) newer: &'a [Bytes],
    /// The key of a folder above the root, and where that goes for the files whose places are taken.
    pub(crate) aside: Option<(Bytes, &'a Path)>,
}

fn wave_of(entry: &Entry, time_ms: u64) -> usize {
    let is_recent = entry.mtime_ns / 1_000_000 >= (time_ms as i64).saturating_sub(RECENT_MS);
    match entry.size {
        ..=MEDIUM if is_recent => 0,
        ..=SMALL => 1,
        size if size <= MEDIUM || is_recent => 2,
        _ => 3,
    }
}

/// Puts a database's logs into its wave. It has the files that may be databases and begin the last key.
#[derive(Default)]
struct Waves(Vec<(Bytes, usize)>);

impl Waves {
    /// Keys must come in order.
    fn of(&mut self, key: &[u8], entry: &Entry, time_ms: u64) -> usize {
        self.0.retain(|(database, _)| key.starts_with(database) && database != key);
        let owns = |database: &Bytes| LOGS.iter().any(|log| &key[database.len()..] == log.as_bytes());
        let wave = self.0.iter().find(|(database, _)| owns(database)).map_or(wave_of(entry, time_ms), |it| it.1);
        if entry.kind == Kind::File && databases::may_be_one(entry.size) {
            self.0.push((Bytes::copy_from_slice(key), wave));
        }
        wave
    }
}

fn is_among(key: &[u8], others: &[Bytes]) -> bool {
    others.iter().any(|other| key == other || ((other.is_empty() || other.ends_with(b"/")) && key.starts_with(other)))
}

/// Some disks take any case of a name.
fn lowered(path: &Path) -> PathBuf {
    path.to_string_lossy().to_lowercase().into()
}

/// A path without links, in lower case. Its last parts need not exist.
fn resolved(path: &Path) -> PathBuf {
    let real = |above: &Path| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?));
    lowered(&path.ancestors().find_map(real).unwrap_or_else(|| path.into()))
}

impl Restore<'_> {
    /// Returns what has come to its place, and what was put aside. The options must keep existing files.
    pub(crate) async fn wave(self, wave: Wave<'_>) -> Result<[RestoreStats; 2], RestoreError> {
        self.session.outlast_silence(self.options.wait);
        let (reader, roots, (key, entry)) = (&self.reader.clone().with_catalog(), [wave.root.clone()], &wave.root);
        let (above, target) = match (entry.kind, wave.place.parent()) {
            (Kind::Dir, _) | (_, None) => (key.clone(), wave.place),
            _ if wave_of(entry, wave.time_ms) != wave.number => return Ok(Default::default()),
            (_, Some(folder)) => (key.slice(..path::parent(key).len()), folder),
        };
        let (own, real) = (resolved(self.home.path()), resolved(target));
        let is_foreign = |key: &[u8]| {
            // The agent would take a folder there for a vault, and run its profile.
            is_among(key, wave.without) || lowered(&real.join(names::holdable(&key[above.len()..]))).starts_with(&own)
        };
        let (waves, taken) = (Mutex::new(Waves::default()), Mutex::new(HashSet::new()));
        let is_due =
            |key: &[u8], entry: &Entry| !is_foreign(key) && waves.lock().of(key, entry, wave.time_ms) == wave.number;
        let wanted = |key: &[u8], entry: &Entry| match entry.kind {
            Kind::Dir if is_foreign(key) || (wave.diverts)(key) => Wanted::No,
            // The root may be the user's home folder, which keeps its owner and its mode.
            Kind::Dir if *key == above => Wanted::OnTheWay,
            Kind::Dir => Wanted::Yes,
            _ if !is_due(key, entry) => Wanted::No,
            _ if (wave.diverts)(key) => {
                taken.lock().insert(Bytes::copy_from_slice(key));
                Wanted::No
            }
            _ => Wanted::Yes,
        };
        if entry.kind != Kind::Dir && is_foreign(key) {
            return Ok(Default::default());
        }
        // A file or a dead link may have the root's own place.
        let is_blocked = (entry.kind != Kind::Dir && (wave.diverts)(key))
            || std::fs::create_dir_all(target).is_err_and(|error| error.kind() != ErrorKind::StorageFull);
        let placed = match is_blocked && wave.aside.is_some() {
            true => RestoreStats::default(),
            false => {
                let rounds = Rounds::new(Restore { reader, ..self }, above.clone(), target, true);
                rounds.noting_taken(&taken).all(&roots, &wanted).await?
            }
        };
        let mut taken = std::mem::take(&mut *taken.lock());
        taken.retain(|key| !is_among(key, wave.newer) || (wave.diverts)(key));
        let Some((top, aside)) = wave.aside.clone().filter(|_| is_blocked || !taken.is_empty()) else {
            return Ok([placed, RestoreStats::default()]);
        };
        // The first part has reported these bytes.
        let reporter = &|event: Event<'_>| {
            if is_blocked || !matches!(event, Event::PassStarted | Event::Advanced(_)) {
                self.reporter.report(event);
            }
        };
        let wanted = |key: &[u8], entry: &Entry| match entry.kind {
            Kind::Dir => Wanted::No,
            _ if taken.contains(key) || (is_blocked && is_due(key, entry)) => Wanted::Yes,
            _ => Wanted::No,
        };
        let rounds = Rounds::new(Restore { reader, reporter, ..self }, top, aside, true);
        Ok([placed, rounds.all(&roots, &wanted).await?])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_and_recent_files_come_first_and_a_log_comes_with_its_database() {
        let (now_ms, mut waves) = (1000 * 86_400_000, Waves::default());
        let files = [
            ("a.txt", 100, 10, 0),
            ("mail", 64 << 20, 200, 3),
            ("mail-backup", 100, 200, 1),
            ("mail-wal", 100, 1, 3),
            ("new.mp4", 1 << 30, 1, 2),
            ("odd", (64 << 20) + 1, 200, 3),
            ("odd-wal", 100, 1, 0),
            ("old.jpg", 5 << 20, 200, 2),
        ];
        // A restore may go through the files again.
        for (key, size, days, wave) in [files, files].concat() {
            let mtime_ns = (now_ms - days * 86_400_000) * 1_000_000;
            let entry = Entry { size, mtime_ns, ..Entry::inline(Kind::File, "") };
            assert_eq!(waves.of(key.as_bytes(), &entry, now_ms as u64), wave, "{key}");
        }
    }
}
