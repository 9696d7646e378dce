//! Computes the folder sizes of one computer, for the web UI's space breakdown.
//!
//! A computer may back up different paths at different times, so each path is taken from its newest backup. Its backups
//! include those of the lost computers that it has replaced, whose files may have had other paths. So a file has a
//! *stored key*, its path in one snapshot, and a *current key*, its path on today's computer.
//!
//! A *source* (`BrowseSource`) is one backup, or the live files if it has no snapshot. A *root* is one backed-up path.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;

use crate::session::{Reader, SessionError};
use crate::tasks::browse::BrowseSource;
use crate::vault::path;

/// The maximum numbers of a folder's children that are examined, and that are listed by name.
const MAX_EXAMINED_CHILDREN: usize = 5000;
const MAX_LISTED_CHILDREN: usize = 40;

/// A file or folder with its size.
pub struct SizedPath<'a> {
    /// The backup that contains it.
    pub source: &'a BrowseSource,
    /// Its current key.
    pub key: Bytes,
    /// Its size, including all files below it.
    pub bytes: u64,
}

/// A folder's largest files and folders.
pub struct LargestChildren<'a> {
    /// The largest children, in descending order of size.
    pub largest: Vec<SizedPath<'a>>,
    /// The total size of all other children.
    pub other_bytes: u64,
}

/// A backed-up path, with the newest backup that covers it.
struct BackupRoot<'a> {
    source: &'a BrowseSource,
    /// Its current key.
    key: Bytes,
}

/// The last backups of one computer, or the live files.
pub struct LastBackups<'a> {
    /// The newest comes first. There is at least one.
    roots: Vec<BackupRoot<'a>>,
}

fn reader_of(source: &BrowseSource) -> Reader {
    source.reader.clone().with_catalog()
}

/// Returns the bytes at or below a current key in one backup.
async fn size_in(source: &BrowseSource, key: &Bytes) -> Result<u64, SessionError> {
    match source.stored_key(key) {
        Some(key) if key.is_empty() || key.ends_with(b"/") => source.size_of(&key).await,
        Some(key) => Ok(reader_of(source).get(&key).await?.map_or(0, |entry| entry.size)),
        None => Ok(0),
    }
}

/// Returns the inner one of two nested keys, which is all that they have in common. Returns `None` if they are not
/// nested.
fn intersection<'k>(root: &'k Bytes, key: &'k Bytes) -> Option<&'k Bytes> {
    // `is_within` takes the inner key first.
    if path::is_within(root, key) {
        Some(root)
    } else if path::is_within(key, root) {
        Some(key)
    } else {
        None
    }
}

impl<'a> LastBackups<'a> {
    /// Finds the newest backup of each path in one computer's `history`, which must be sorted newest first. Returns
    /// `None` if no backup has any of its paths.
    pub(super) async fn of(history: &[&'a BrowseSource]) -> Result<Option<Self>, SessionError> {
        let mut roots = Vec::<BackupRoot<'a>>::new();
        let mut covered_folders = Vec::<Bytes>::new();
        for source in history {
            let paths = match &source.snapshot {
                // An earlier state of the live files is not needed, as the live files themselves are a source.
                Some(listed) if listed.snapshot.is_of_live_files() => continue,
                Some(listed) => &listed.snapshot.paths[..],
                // The live files have a single root, the top folder.
                None => &[Bytes::new()],
            };
            for stored_path in paths {
                // The path may name a file. Treat it as a folder for this test, which then needs no read.
                let Ok(folder) = path::dir(stored_path).map(|folder| source.current_key(&folder)) else { continue };
                if covered_folders.iter().any(|covered_folder| path::is_within(&folder, covered_folder)) {
                    continue;
                }
                covered_folders.push(folder);
                // The lookup yields the real key, which ends in a slash only for a folder.
                if let Some((stored_key, _)) = reader_of(source).lookup(stored_path).await? {
                    roots.push(BackupRoot { source, key: source.current_key(&stored_key) });
                }
            }
        }
        Ok((!roots.is_empty()).then_some(Self { roots }))
    }

    /// Returns the backups from which the files are taken, newest first.
    pub(super) fn sources(&self) -> Vec<&'a BrowseSource> {
        let mut sources = Vec::from_iter(self.roots.iter().map(|root| root.source));
        sources.dedup_by_key(|source| &source.id);
        sources
    }

    /// Returns the deepest folder that contains all files.
    pub async fn common_folder(&self) -> Result<SizedPath<'a>, SessionError> {
        let newest = &self.roots[0];
        let contains_all_roots = |key: &Bytes| {
            (key.is_empty() || key.ends_with(b"/")) && self.roots.iter().all(|root| root.key.starts_with(key))
        };
        let mut common_key = newest.key.clone();
        while !contains_all_roots(&common_key) {
            common_key.truncate(path::parent(&common_key).len());
        }
        Ok(SizedPath { source: newest.source, bytes: self.size(&common_key).await?, key: common_key })
    }

    /// Returns the bytes at or below a current key. Where backups overlap, only the newest counts.
    ///
    /// For example, with a new backup of `/data/a` and an old one of `/data`, the size of `/data` is that of the new
    /// backup, plus the old one without its own `/data/a`.
    async fn size(&self, key: &Bytes) -> Result<u64, SessionError> {
        let mut total_bytes = 0_u64;
        // The keys whose sizes newer backups have contributed. None of them lies inside another.
        let mut counted_keys = Vec::<&Bytes>::new();
        for BackupRoot { source, key: root_key } in &self.roots {
            let Some(shared_key) = intersection(root_key, key) else { continue };
            let is_already_counted = counted_keys.iter().any(|counted_key| path::is_within(shared_key, counted_key));
            if is_already_counted {
                continue;
            }
            let mut bytes = size_in(source, shared_key).await?;
            let counted_inside =
                Vec::from_iter(counted_keys.extract_if(.., |counted_key| path::is_within(counted_key, shared_key)));
            for counted_key in counted_inside {
                bytes = bytes.saturating_sub(size_in(source, counted_key).await?);
            }
            counted_keys.push(shared_key);
            total_bytes = total_bytes.saturating_add(bytes);
        }
        Ok(total_bytes)
    }

    /// Returns the largest children of the folder with this current key.
    pub async fn largest_in(&self, folder: &Bytes) -> Result<LargestChildren<'a>, SessionError> {
        let mut children = BTreeMap::<Bytes, SizedPath<'a>>::new();
        for BackupRoot { source, key: root_key } in &self.roots {
            // The folder lies within this backup's path, so older backups add nothing.
            if path::is_within(folder, root_key) {
                self.add_children(source, folder, &mut children).await?;
                break;
            }
            let Some(child) = child_leading_to(folder, root_key) else { continue };
            if !children.contains_key(&child) {
                let bytes = self.size(&child).await?;
                children.insert(child.clone(), SizedPath { source, key: child, bytes });
            }
        }
        let mut largest = Vec::from_iter(children.into_values());
        largest.sort_by_key(|child| Reverse(child.bytes));
        largest.truncate(MAX_LISTED_CHILDREN);
        let listed_bytes = largest.iter().map(|child| child.bytes).fold(0, u64::saturating_add);
        let other_bytes = self.size(folder).await?.saturating_sub(listed_bytes);
        Ok(LargestChildren { largest, other_bytes })
    }

    /// Adds the children that one backup has in a folder, unless newer backups have them.
    async fn add_children(
        &self,
        source: &'a BrowseSource,
        folder: &Bytes,
        children: &mut BTreeMap<Bytes, SizedPath<'a>>,
    ) -> Result<(), SessionError> {
        let Some(stored_key) = source.stored_key(folder) else { return Ok(()) };
        let reader = reader_of(source);
        let mut listing = reader.list(stored_key)?;
        while children.len() < MAX_EXAMINED_CHILDREN
            && let Some(child) = listing.next().await?
        {
            let current_key = source.current_key(&child.key);
            if children.contains_key(&current_key) || !current_key.starts_with(folder) {
                continue;
            }
            let bytes = match child.entry {
                Some(file) if !child.key.ends_with(b"/") => file.size,
                // A folder's size is computed, since it may have no entry of its own and may span several backups.
                _ => self.size(&current_key).await?,
            };
            children.insert(current_key.clone(), SizedPath { source, key: current_key, bytes });
        }
        Ok(())
    }
}

/// Returns the child of `folder` on the way to `descendant`, such as `data/user/` for `data/` and `data/user/photos/`.
/// Returns `None` if `descendant` does not lie below `folder`.
fn child_leading_to(folder: &Bytes, descendant: &Bytes) -> Option<Bytes> {
    let relative_key = descendant.strip_prefix(&folder[..])?;
    let name_len = relative_key.iter().position(|byte| *byte == b'/').map_or(relative_key.len(), |slash| slash + 1);
    Some(descendant.slice(..folder.len() + name_len))
}
