//! Opens one *part* of the plan for a lost computer's recovery (one backed-up path from one snapshot) for reading:
//! which files it restores, and where each one goes.
//!
//! Parts can overlap, such as `/data/user` from Monday and `/data/user/Photos` from Tuesday. A file that both have is
//! restored only from the newer one.
//!
//! A file goes to the part's *target*, its normal location. If that is occupied, it is put *aside* in a separate
//! folder. Files are named by their *keys*, which are their paths in the snapshot. A *wave* is one batch of downloads.

mod backups;

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use potluck_proto::sync::Mutex;

pub(super) use self::backups::{AvailableBackups, OpenSnapshot};
use super::disks::resolve_links;
use super::locations::RecoveryLocations;
use super::plan::{PlanPart, RecoveryPlan};
use crate::archive::{FolderMapping, ReplaceableFiles};
use crate::file_group::FileGroup;
use crate::known_paths::is_agent_launcher;
use crate::local::home::Home;
use crate::os::names;
use crate::session::{Reader, SessionError, is_loss};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::path;

/// A folder of the snapshot, and the local folder that it is restored to.
pub(super) struct Destination {
    /// The key of the snapshot's folder.
    root_key: Bytes,
    pub(super) folder: PathBuf,
    /// The local folder, with links resolved.
    resolved_folder: PathBuf,
    /// The keys whose names the disk has refused, with the paths that they got instead.
    renamed: Mutex<HashMap<Vec<u8>, PathBuf>>,
}

impl Destination {
    fn new(root_key: Bytes, folder: &Path) -> Self {
        Self {
            root_key,
            folder: folder.into(),
            resolved_folder: resolve_links(folder),
            renamed: Mutex::new(HashMap::new()),
        }
    }

    /// Returns the mapping in the form that `RecoveryWave` takes.
    pub(super) fn for_wave(&self) -> FolderMapping<'_> {
        FolderMapping { snapshot_key: self.root_key.clone(), local_folder: &self.folder }
    }

    /// Returns the local path of a key at or below `root_key`.
    pub(super) fn local_path(&self, key: &[u8]) -> PathBuf {
        let renamed = self.renamed.lock();
        // Start from the renamed file or folder that is closest to the key, or else from the destination itself.
        let mut prefix_lengths = (1..=key.len()).rev().filter(|length| *length == key.len() || key[length - 1] == b'/');
        let closest_renamed = prefix_lengths.find_map(|length| Some((length, renamed.get(&key[..length])?)));
        let (prefix_length, base_path) = closest_renamed.unwrap_or((self.root_key.len(), &self.folder));
        base_path.join(names::to_safe_name(&key[prefix_length..])).components().collect()
    }

    /// Returns whether only real folders lead from the destination to this path. Anything behind a link is the user's
    /// own.
    pub(super) fn has_no_link_above(&self, path: &Path) -> bool {
        let mut parents = path.ancestors().skip(1).take_while(|parent| *parent != self.folder);
        parents.all(|parent| parent.symlink_metadata().ok().is_none_or(|metadata| metadata.is_dir()))
    }
}

/// One part of the plan, opened for reading.
pub(super) struct PartSource<'a> {
    pub(super) locations: &'a RecoveryLocations,
    pub(super) reader: Reader,
    /// The snapshot's time, in milliseconds since 1970.
    pub(super) time_ms: u64,
    /// The key and the entry of the backed-up path.
    pub(super) root: (Bytes, Entry),
    pub(super) target: Destination,
    /// Where files are put aside. `None` if the target itself is already inside that separate folder.
    pub(super) aside: Option<Destination>,
    /// The snapshots that this recovery was restoring before it switched to another plan, as when the old computer has
    /// made a newer backup.
    pub(super) superseded_backups: Vec<Reader>,
    /// The local files from those snapshots, which a wave may replace with their newer versions.
    pub(super) replaceable_files: ReplaceableFiles,
    /// The keys of the Git repositories that are put aside, because the local repository at that path differs.
    repositories_put_aside: Mutex<HashSet<Bytes>>,
    /// The snapshots of the newer parts that overlap this one. A file is left to them only if they have it.
    newer_part_readers: Vec<Reader>,
    /// Keys that only other parts restore, with everything below them, even the files that those parts lack.
    keys_of_other_parts: Vec<Bytes>,
    /// The folder of this computer's vaults, without links and in lower case.
    potluck_folder: PathBuf,
}

/// Converts a path to lower case, for comparisons on disks that may be case-insensitive.
fn lowercase_path(path: &Path) -> PathBuf {
    path.to_string_lossy().to_lowercase().into()
}

impl<'a> PartSource<'a> {
    /// Opens the part with this index. Returns `None` if no backup has it any more.
    pub(super) async fn open(
        plan: &'a RecoveryPlan,
        index: usize,
        backups: &AvailableBackups<'_>,
        home: &Home,
    ) -> Result<Option<Self>, SessionError> {
        let part = &plan.parts[index];
        let Some(OpenSnapshot { reader, time_ms }) = backups.open(part) else { return Ok(None) };
        let Some((key, entry)) = reader.lookup(&part.path).await? else { return Ok(None) };
        let local_path = plan.locations.local_path(&part.path);
        // A folder is its own target, and a single file is restored into its parent.
        let target = if entry.kind != EntryKind::Dir
            && let Some(folder) = local_path.parent()
        {
            Destination::new(key.slice(..path::parent(&key).len()), folder)
        } else {
            Destination::new(key.clone(), &local_path)
        };
        let aside = plan
            .locations
            .fallback_if_occupied(&part.path)
            .map(|mapping| Destination::new(mapping.snapshot_key, mapping.local_folder));
        // The plan lists the parts of newer snapshots first, so a part that is earlier in the list is a newer one.
        let overrides_part =
            |earlier: &&PlanPart| earlier.snapshot != part.snapshot && part.overriding_paths.contains(&earlier.path);
        let newer_parts = plan.parts[..index].iter().filter(overrides_part);
        Ok(Some(Self {
            locations: &plan.locations,
            reader,
            time_ms,
            root: (key, entry),
            target,
            aside,
            superseded_backups: backups.readers(plan.superseded.iter()),
            replaceable_files: ReplaceableFiles::default(),
            repositories_put_aside: Mutex::default(),
            newer_part_readers: backups.readers(newer_parts),
            keys_of_other_parts: part
                .subpaths_of_other_parts
                .iter()
                .flat_map(|subpath| [path::file(subpath), path::dir(subpath)])
                .flatten()
                .collect(),
            potluck_folder: lowercase_path(&resolve_links(home.path())),
        }))
    }

    /// Returns whether this part must not restore a key.
    pub(super) fn skips(&self, key: &[u8]) -> bool {
        let contains_key =
            |other_key: &Bytes| key == other_key || (other_key.ends_with(b"/") && key.starts_with(other_key));
        let belongs_to_other_part = self.keys_of_other_parts.iter().any(contains_key);
        let resolved_path = self.target.resolved_folder.join(names::to_safe_name(&key[self.target.root_key.len()..]));
        // Never restore into Potluck's own folder: the agent would take a new folder there for a vault, and run its
        // profile. Nor restore the file that starts the agent, which each computer creates for itself.
        belongs_to_other_part
            || lowercase_path(&resolved_path).starts_with(&self.potluck_folder)
            || is_agent_launcher(key)
    }

    /// Returns whether another part restores a newer version of this file.
    pub(super) async fn has_newer(&self, key: &[u8]) -> Result<bool, SessionError> {
        for reader in &self.newer_part_readers {
            if reader.get(key).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether another part restores a newer version of the `.git` folder with this key. A backup of only
    /// something inside that folder does not count.
    pub(super) async fn has_newer_repository(&self, root: &[u8]) -> Result<bool, SessionError> {
        for reader in &self.newer_part_readers {
            match reader.get(root).await {
                Ok(Some(folder)) => {
                    let is_ancestor_only = Attributes::of(&folder).is_ok_and(|attributes| attributes.is_ancestor_only);
                    if !is_ancestor_only {
                        return Ok(true);
                    }
                }
                Ok(None) => {}
                Err(error) if is_loss(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }

    /// Returns the repository that contains a key, if this part restores all of it.
    pub(super) fn repository_of(&self, key: &Bytes) -> Option<FileGroup> {
        let group = FileGroup::of(key)?;
        let (root_key, _) = &self.root;
        (matches!(group, FileGroup::Repository(_)) && group.root().starts_with(root_key)).then_some(group)
    }

    /// Marks the `.git` folder with this key to be put aside as a whole.
    pub(super) fn put_repository_aside(&self, root: &Bytes) {
        self.repositories_put_aside.lock().insert(root.clone());
    }

    /// Returns whether a file is put aside even if its own path is free.
    pub(super) fn is_always_put_aside(&self, key: &[u8]) -> bool {
        let is_in_repository_put_aside = || {
            let repositories_put_aside = self.repositories_put_aside.lock();
            !repositories_put_aside.is_empty()
                && FileGroup::of(&Bytes::copy_from_slice(key))
                    .is_some_and(|group| repositories_put_aside.contains(group.root()))
        };
        self.aside.is_some() && (self.locations.is_always_put_aside(key) || is_in_repository_put_aside())
    }

    /// Records that a key was restored under another name.
    pub(super) fn record_renamed(&self, key: &[u8], path: &Path) {
        let destination = self.aside.as_ref().filter(|aside| path.starts_with(&aside.folder)).unwrap_or(&self.target);
        destination.renamed.lock().insert(key.into(), path.into());
    }
}
