//! Decides where a file or a folder goes when it is put back. Only [`Placing::Replace`] ever replaces anything.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use potluck_proto::text::clip;

use super::Source;
use crate::archive::local::Bounded;
use crate::archive::{Displacer, Reporter, Restore, RestoreError, RestoreOptions, RestoreStats, databases};
use crate::dates;
use crate::local::home::Home;
use crate::os::{FileMetadata, names};
use crate::session::Session;
use crate::vault::entry::{Entry, Kind};
use crate::vault::path;

/// Most bytes of a copy's name. Disks allow 255, and a database's log adds some.
const NAME_LIMIT: usize = 240;

/// Most bytes behind the last dot that count as the type of a file.
const EXTENSION_LIMIT: usize = 32;

/// Where things go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Placing {
    /// To their own place, or beside it with the backup's date if something else is there.
    KeepBoth,
    /// To their own place. Files that the backup lacks stay, and versions that the vault lacks are moved aside.
    Replace,
    /// Into this folder, beside what is there.
    Into(PathBuf),
}

/// Puts things back from one source.
#[expect(missing_docs, reason = "as in `Restore`")]
pub struct PutBack<'a> {
    pub session: &'a Session,
    pub home: &'a Home,
    pub source: &'a Source,
    pub placing: &'a Placing,
}

impl Source {
    /// Whether its paths have places on this computer. A guest could name any path, such as a login script.
    #[must_use]
    pub fn has_places(&self, session: &Session) -> bool {
        let has_place = |path: &Bytes| path.starts_with(b"/") && names::local(&self.current_key(path)).is_some();
        self.origin.as_ref().is_some_and(|origin| !origin.has_foreign_home)
            && self
                .snapshot
                .as_ref()
                .is_some_and(|it| session.snapshot_list().owns(it) && it.snapshot.paths.iter().all(has_place))
    }
}

impl PutBack<'_> {
    /// The path that an entry would get, or why it can have none.
    pub async fn target(&self, key: &[u8], entry: &Entry) -> Result<PathBuf, &'static str> {
        let place = match self.placing {
            _ if path::check_key(key).is_err() => return Err("this is no name of a file"),
            Placing::Into(folder) => folder.join(names::holdable(path::name(key))),
            _ => names::local(&self.source.current_key(&Bytes::copy_from_slice(key)))
                .filter(|_| self.source.has_places(self.session))
                .ok_or("this has no place here: choose a folder")?,
        };
        let real = place.ancestors().find_map(|above| above.canonicalize().ok());
        if real.zip(self.home.path().canonicalize().ok()).is_some_and(|(real, home)| real.starts_with(home)) {
            return Err("nothing is put into Potluck's own folder");
        }
        let there = place.symlink_metadata();
        // The log of a deleted database takes its place too.
        if *self.placing == Placing::Replace || (there.is_err() && !databases::has_log(&place)) {
            return Ok(place);
        }
        if let Ok(there) = there
            && there.is_file()
            && !there.is_placeholder()
            && there.len() == entry.size
            && entry.kind == Kind::File
            && !databases::has_log(&place)
            && let Ok(file) = File::open(&place)
            && self.source.reader.matches(entry, Bounded::new(file, &there)).await.is_ok_and(|is_same| is_same)
        {
            return Ok(place);
        }
        let day: String = dates::shown(self.source.time_ms as i64).chars().take(10).collect();
        let names = (1..1000).map(|number| beside(&place, entry.kind, &day, number));
        names.into_iter().find(|name| name.symlink_metadata().is_err()).ok_or("too many copies are there already")
    }

    /// Restores an entry as its [`PutBack::target`]. Entries that are put back together share the `displacer`.
    pub async fn run(
        &self,
        key: Bytes,
        entry: Entry,
        target: &Path,
        displacer: &Displacer,
        reporter: &dyn Reporter,
    ) -> Result<RestoreStats, RestoreError> {
        let Self { session, home, source, .. } = self;
        let keep = *self.placing != Placing::Replace;
        let options = RestoreOptions { preserve_all: source.has_places(session), keep, ..RestoreOptions::default() };
        Restore { session, reader: &source.reader, home, options, reporter }
            .get_with(key, entry, target, displacer)
            .await
    }
}

/// For example "cat (2026-12-22).jpg". A name that would be too long loses the end of its stem.
fn beside(place: &Path, kind: Kind, day: &str, number: u32) -> PathBuf {
    let extension = place.extension().filter(|extension| kind != Kind::Dir && extension.len() <= EXTENSION_LIMIT);
    let mut name = extension.and(place.file_stem()).or(place.file_name()).unwrap_or_default().to_owned();
    let mut ending = OsString::from(if number == 1 { format!(" ({day})") } else { format!(" ({day}, {number})") });
    ending.extend(extension.into_iter().flat_map(|extension| [OsStr::new("."), extension]));
    if name.len() + ending.len() > NAME_LIMIT {
        name = clip(&name.to_string_lossy(), NAME_LIMIT - ending.len()).into();
    }
    name.push(ending);
    place.with_file_name(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_names_get_a_copy_beside_them() {
        let folder = tempfile::tempdir().unwrap();
        for name in [format!("{}.jpg", "ü".repeat(125)), format!("a.{}", "b".repeat(253))] {
            let copy = beside(&folder.path().join(&name), Kind::File, "2026-12-22", 12);
            std::fs::write(&copy, "").unwrap();
            let copy = copy.to_str().unwrap();
            assert!(copy.contains(" (2026-12-22, 12)") && copy.ends_with(".jpg") == name.ends_with(".jpg"), "{copy}");
        }
    }
}
