//! Snapshots of this machine under another host name or list of paths, which may have some of the same files.
//!
//! They only save reading: a new snapshot takes the contents of unchanged files from them, and nothing else.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::Path;

use bytes::Bytes;

use super::stat::if_unchanged;
use crate::archive::walk::Found;
use crate::os::NameBytes;
use crate::session::{ListedSnapshot, Reader, Session, State};
use crate::vault::entry::Entry;
use crate::vault::snapshot::Snapshot;
use crate::vault::tree::Root;

/// Most snapshots in which a file is looked up.
const MOST: usize = 8;

/// Newest first.
#[derive(Default)]
pub(super) struct Related(Vec<(Root, Reader)>);

impl Related {
    /// Picks the newest snapshot per list of paths, among those made since this backup last completed.
    pub(super) fn of(session: &Session, state: &State, kept: &[ListedSnapshot], header: &Snapshot) -> Self {
        let is_within =
            |inner: &Bytes, outer: &Bytes| Path::new(&OsStr::from_bytes(inner)).starts_with(OsStr::from_bytes(outer));
        let overlaps = |path: &Bytes| header.paths.iter().any(|own| is_within(own, path) || is_within(path, own));
        let is_alike = |other: &Snapshot| {
            (&other.host, other.device, &other.paths) == (&header.host, header.device, &header.paths)
        };
        let mut lists = BTreeSet::new();
        let related = kept
            .iter()
            .rev()
            .filter(|kept| session.trusts(kept))
            .map(|kept| &kept.snapshot)
            .take_while(|other| !(other.complete && is_alike(other)))
            .filter(|other| {
                !is_alike(other) && other.device.map_or(other.host == header.host, |device| device == session.device())
            })
            .filter(|other| lists.insert((&other.paths, other.complete)) && other.paths.iter().any(overlaps));
        Self(
            related
                .take(MOST)
                .map(|other| (other.files.clone(), session.reader(&state.at(other)).with_catalog()))
                .collect(),
        )
    }

    pub(super) fn trees(&self) -> impl Iterator<Item = Root> {
        self.0.iter().map(|(tree, _)| tree.clone())
    }

    /// Finds an entry that has the file's current content.
    pub(super) async fn entry(&mut self, found: &Found) -> Option<Entry> {
        for (number, (_, reader)) in self.0.iter().enumerate() {
            match reader.get(&found.key).await {
                Ok(Some(entry)) if if_unchanged(&entry, found).is_some() => return Some(entry),
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(%error, "another snapshot cannot be read: its files are read from the disk");
                    self.0.remove(number);
                    break;
                }
            }
        }
        None
    }
}
