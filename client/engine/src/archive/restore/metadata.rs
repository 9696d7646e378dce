//! Sets the owner, permissions, extended attributes and time of a restored file.
//!
//! Many targets refuse some of these: a USB stick, a share, any disk unless the user is root. The file is kept.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use crate::os::metadata::{set_flags, set_mode, set_mtime, set_owner};
use crate::os::xattrs::set_xattrs;
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind};

/// The permissions restored if the owner is not: read, write and execute, but never set-user-id.
const MODE_MASK: u32 = 0o777;

/// For each kind of metadata that the target refused: the number of files, the first of them, and its error.
#[derive(Debug, Default)]
pub struct MetadataErrors(pub BTreeMap<&'static str, (u64, PathBuf, io::Error)>);

impl MetadataErrors {
    /// Sets the metadata of `path`, which will be renamed to `place`. Without `preserve_all`, sets only permissions and
    /// time.
    pub(super) fn set_metadata(&mut self, path: &Path, place: &Path, entry: &Entry, preserve_all: bool) {
        let attributes =
            preserve_all.then(|| self.note("owners", place, Attributes::of(entry).map_err(io::Error::other)));
        let attributes = attributes.flatten().unwrap_or_default();
        let mut mask = MODE_MASK;
        if let Some((user, group)) = attributes.owner {
            if self.note("owners", place, set_owner(path, user, group)).is_some() {
                mask = 0o7777;
            }
            self.note("extended attributes", place, set_xattrs(path, &attributes));
        }
        if let Some(ns) = entry.modified_ns() {
            self.note("times", place, set_mtime(path, ns));
        }
        // Without an owner, mode 0 means that none was recorded.
        if (attributes.owner.is_some() || entry.mode != 0) && entry.kind != Kind::Symlink {
            self.note("permissions", place, set_mode(path, entry.mode & mask));
        }
        if let Some(flags) = Attributes::flags(entry) {
            self.note("attributes", place, set_flags(path, flags));
        }
    }

    fn note<T>(&mut self, kind: &'static str, place: &Path, result: io::Result<T>) -> Option<T> {
        result.map_err(|error| self.0.entry(kind).or_insert_with(|| (0, place.into(), error)).0 += 1).ok()
    }
}
