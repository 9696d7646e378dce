//! The files that a backup passes over every night: those that a program keeps locked, and a cloud's placeholders.
//!
//! They keep their last version. Their names each night would hide the ones that matter, so they are only counted.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use potluck_sys::durable;

use crate::archive::report::{Event, Reporter};
use crate::human;
use crate::os::NameBytes;

/// Most locked files that are remembered. Further ones are named each time.
const LIMIT: usize = 10_000;

pub(super) struct Skipped {
    /// It names those that the last backup of the same paths found locked, one on a line.
    list: PathBuf,
    before: BTreeSet<String>,
    locked: BTreeSet<String>,
    pub(super) placeholders: u64,
}

impl Skipped {
    pub(super) fn of(vault: &Path, paths: &[Bytes]) -> Self {
        let list = vault.join(format!("in-use-{}.txt", &blake3::hash(&paths.join(&0)).to_hex()[..16]));
        let before = fs::read_to_string(&list).unwrap_or_default().lines().map(String::from).collect();
        Self { list, before, locked: BTreeSet::new(), placeholders: 0 }
    }

    /// Notes a locked file, and returns whether an earlier backup has named it.
    pub(super) fn is_locked_again(&mut self, path: &Path) -> bool {
        let name = human::name(path.as_os_str().as_bytes());
        self.locked.len() < LIMIT && self.locked.insert(name.clone()) && self.before.contains(&name)
    }

    pub(super) fn finish(&self, reporter: &dyn Reporter) {
        let Self { list, before, locked, placeholders } = self;
        if locked != before
            && let Err(error) =
                durable::replace(list, String::from_iter(locked.iter().flat_map(|it| [it, "\n"])).as_bytes())
        {
            tracing::warn!(%error, "cannot note which files were in use");
        }
        if let files @ 1.. = locked.intersection(before).count() as u64 {
            reporter.report(Event::StillInUse { files, list });
        }
        if *placeholders > 0 {
            reporter.report(Event::Placeholders(*placeholders));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_locked_file_is_named_anew_only_after_it_was_read() {
        let folder = tempfile::tempdir().unwrap();
        let night = |locked: &[&str]| {
            let mut skipped = Skipped::of(folder.path(), &[]);
            let known = Vec::from_iter(locked.iter().map(|name| skipped.is_locked_again(name.as_ref())));
            skipped.finish(&|_: Event<'_>| {});
            known
        };
        assert_eq!(
            [night(&["a", "b"]), night(&["a", "c"]), night(&["a", "b"])],
            [[false; 2], [true, false], [true, false]]
        );
    }
}
