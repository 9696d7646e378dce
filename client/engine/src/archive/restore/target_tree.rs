//! Maps each *key* of a snapshot (a path as its tree stores it) to a local path below the restore's target, and creates
//! the folders above it.
//!
//! Keys arrive in order, so only the *branch*, the chain of folders that leads to the last key, is kept in memory, and
//! each folder is examined once. No path leads through a link, and no two keys get the same path. The folders of this
//! computer's vaults and nodes, which hold its secret keys, are never overwritten.
//!
//! A restore calls `begin`, then `resolve` for each key, and at the end `finish`, which sets the folders' metadata.
//!
//! The *root* is the folder of the snapshot that becomes the target. *Markers* are the files that identify a vault's or
//! a node's folder.

use std::collections::{BTreeMap, HashMap};
use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata};
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use potluck_proto::node_folder::{CLUSTER_KEY, NAMES};
use potluck_proto::text;

use super::RestoreOptions;
use super::metadata::MetadataErrors;
use crate::archive::error::{FileError, write_error};
use crate::archive::syncer::Syncer;
use crate::archive::temporary;
use crate::human;
use crate::os::metadata::set_mode;
use crate::os::{FileMetadata, NameBytes, files, names, process};
use crate::vault::entry::Entry;
use crate::vault::path;

/// The permissions that an owner needs to create files in a folder.
const OWNER_ALL: u32 = 0o700;

/// The maximum length of a name in bytes on most Linux file systems. Windows counts characters instead.
const NAME_LIMIT: usize = 255;

/// The files that identify the folder of a vault's device. A restore goes in key order, so it creates the second one
/// last.
const VAULT_MARKERS: [&str; 2] = ["device.key", "vault.cert"];

/// The same for a node: one pair for a node that has joined a cluster, and one for a node that has run.
const NODE_MARKERS: [[&str; 2]; 2] = [["node.key", "table"], ["node.key", "store/store"]];

/// Returns whether creating this file may make its folder look like that of a vault or a node.
///
/// If the restore crashed after that, the next one would refuse to write the folder's remaining files. So the caller
/// finishes all earlier files first.
pub(super) fn makes_folder_look_in_use(local_path: &Path) -> bool {
    NODE_MARKERS.iter().chain([&VAULT_MARKERS]).any(|[_, last]| local_path.ends_with(last))
}

/// Why a folder is part of a restore.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FolderRole {
    /// The folder itself is selected, and gets its stored metadata.
    Selected,
    /// It only leads to selected paths. If it exists, it is left unchanged.
    Ancestor,
}

/// The local folder tree that a restore writes into.
pub(super) struct TargetTree {
    options: RestoreOptions,
    root: BranchFolder,
    /// The folders between the root and the last key.
    branch: Vec<BranchFolder>,
    /// The folders whose metadata is set at the end, by their keys.
    folders: BTreeMap<Bytes, PendingFolder>,
    /// The vault and node folders below this folder count as *in use*, and are never overwritten. Restoring old secret
    /// keys or counters would lock this computer out.
    protected_area: Option<PathBuf>,
    /// The folder most recently checked to have no link in its path.
    last_checked: PathBuf,
    /// The keys that got another name. The caller drains and reports them.
    pub(super) renamed: Vec<RenamedKey>,
    /// Set when `resolve` fails because a file blocks a folder. The caller may then call `allow_removing` and retry.
    pub(super) file_in_the_way: Option<FileInTheWay>,
    /// The file that `allow_removing` has named.
    removable: Option<PathBuf>,
}

/// A key whose local path has a different name.
pub(super) struct RenamedKey {
    pub(super) key: Bytes,
    pub(super) local_path: PathBuf,
}

/// A local file at the path where the folder with this key belongs.
pub(super) struct FileInTheWay {
    pub(super) key: Bytes,
    pub(super) local_path: PathBuf,
}

/// A folder on the current branch.
struct BranchFolder {
    key: Bytes,
    local_path: PathBuf,
    /// The names assigned in it. Names that a file system may treat as equal are grouped under their `folded` form.
    names: HashMap<String, Vec<OsString>>,
    /// The last key that was assigned a name. A folder that cannot be created is requested repeatedly.
    last_assigned: Option<(Bytes, PathBuf)>,
    /// This folder belongs to a node on this computer.
    has_node: bool,
}

/// A folder whose metadata is set at the end of the restore.
#[derive(Default)]
struct PendingFolder {
    entry: Option<Entry>,
    /// `Selected` if the folder gets its stored metadata. It is `None` until the scan has reached the folder's entry.
    role: Option<FolderRole>,
    /// This restore has created the folder.
    was_created: bool,
    /// Set once the restore writes into the folder.
    local_path: Option<PathBuf>,
    /// Set if the folder had to be made writable.
    original_mode: Option<u32>,
}

impl BranchFolder {
    fn new(key: Bytes, local_path: PathBuf) -> Self {
        Self { key, local_path, names: HashMap::new(), last_assigned: None, has_node: false }
    }
}

impl TargetTree {
    /// Creates a tree in which the folder with the key `root_key` becomes `target`. `home` is Potluck's folder, which
    /// has this computer's vaults.
    pub(super) fn new(root_key: Bytes, target: &Path, home: &Path, options: RestoreOptions) -> Self {
        // A restore to the root of the file system protects every vault and node. Any other protects only those in
        // `home`.
        let file_system_root = target.canonicalize().ok().filter(|target| target.parent().is_none());
        let protected_area = file_system_root.or_else(|| home.canonicalize().ok());
        let root = BranchFolder::new(root_key, target.into());
        Self {
            options,
            root,
            branch: Vec::new(),
            folders: BTreeMap::new(),
            protected_area,
            last_checked: target.into(),
            renamed: Vec::new(),
            file_in_the_way: None,
            removable: None,
        }
    }

    /// Creates the target, which may be a link, and rewinds to the first key. Each scan of the snapshot begins with
    /// this.
    pub(super) fn begin(&mut self) -> Result<(), FileError> {
        let key = self.root.key.clone();
        let local_path = self.root.local_path.clone();
        self.root = self.branch_folder(key.clone(), local_path.clone());
        self.branch = Vec::new();
        if self.is_in_use(&local_path, VAULT_MARKERS) {
            return Err(FileError::InUse(local_path));
        }
        if !self.options.dry_run {
            let existing = fs::create_dir_all(&local_path)
                .and_then(|()| local_path.metadata())
                .map_err(write_error(&local_path))?;
            self.folders.entry(key).or_default().prepare_for_writing(&local_path, &existing);
        }
        Ok(())
    }

    /// Records a folder's entry in the snapshot, in case the restore writes into that folder later.
    pub(super) fn record_folder_entry(&mut self, key: &Bytes, entry: Entry, role: FolderRole) {
        let folder = self.folders.entry(key.clone()).or_default();
        folder.entry = Some(entry);
        folder.role = Some(role);
    }

    /// Returns the local path for a key. It creates the folders above it, and the key itself if that is a folder.
    pub(super) fn resolve(&mut self, key: &Bytes) -> Result<PathBuf, FileError> {
        if !key.strip_prefix(&self.root.key[..]).is_some_and(stays_below) {
            return Err(FileError::Unsupported("this path would lead out of the target".into()));
        }
        // Leave the folders of the branch that do not contain the key, and then descend to it.
        while self.branch.pop_if(|folder| !key.starts_with(&folder.key)).is_some() {}
        loop {
            let current = self.branch.last().unwrap_or(&self.root);
            let resolved_len = current.key.len();
            // Find the key's next component. It is a folder if a slash follows. Otherwise the key is that of the
            // current folder, or of a file in it.
            let subfolder_key = match key[resolved_len..].iter().position(|byte| *byte == b'/') {
                Some(slash) => key.slice(..=resolved_len + slash),
                None if resolved_len == key.len() => return Ok(current.local_path.clone()),
                None => return self.assign_name(key),
            };
            let local_path = self.assign_name(&subfolder_key)?;
            self.ensure_folder(&subfolder_key, &local_path)?;
            self.branch.push(self.branch_folder(subfolder_key, local_path));
        }
    }

    /// Allows the next call of `resolve` to delete the file at `local_path`, in order to create a folder there.
    pub(super) fn allow_removing(&mut self, local_path: PathBuf) {
        self.removable = Some(local_path);
    }

    /// Returns the local folder for a key above the root, and `None` for any other key.
    ///
    /// For example, if the root `code/.git/refs/` is restored to `/tmp/x/.git/refs`, then `code/.git/` is
    /// `/tmp/x/.git`. If it is restored to `/tmp/out`, no local folder corresponds, and the path is empty.
    pub(super) fn folder_above_target(&self, key: &[u8]) -> Option<PathBuf> {
        let rest = self.root.key.strip_prefix(key).filter(|rest| !rest.is_empty())?;
        let rest = PathBuf::from(&names::to_safe_name(rest));
        let target = std::path::absolute(&self.root.local_path).unwrap_or_default();
        let folder = if target.ends_with(&rest) { target.ancestors().nth(rest.components().count()) } else { None };
        Some(folder.map(PathBuf::from).unwrap_or_default())
    }

    /// Assigns a key a unique name in the current folder. A name that is too long or collides is changed, and the key
    /// is then added to `renamed`. Fails for one of a local node's own files.
    fn assign_name(&mut self, key: &Bytes) -> Result<PathBuf, FileError> {
        let folder = self.branch.last_mut().unwrap_or(&mut self.root);
        if let Some((_, local_path)) = folder.last_assigned.as_ref().filter(|(assigned_key, _)| assigned_key == key) {
            return Ok(local_path.clone());
        }
        let mut name = names::to_safe_name(path::name(key)).into_owned();
        // A node's own files, such as its key, are never overwritten.
        if folder.has_node && is_node_file(&name) {
            return Err(FileError::InUse(folder.local_path.clone()));
        }

        let is_too_long = |error: io::Error| error.kind() == io::ErrorKind::InvalidFilename;
        if name.len() > NAME_LIMIT && folder.local_path.join(&name).symlink_metadata().is_err_and(is_too_long) {
            name = shortened(&name);
        }
        // Number the name while the file system treats it as equal to an earlier one, such as `A.jpg` and `a.jpg`.
        loop {
            let similar_names = folder.names.entry(folded(&name)).or_default();
            let is_taken = !similar_names.is_empty()
                && !self.options.dry_run
                && temporary::collides(&folder.local_path, &name, similar_names)
                    .map_err(write_error(&folder.local_path))?;
            similar_names.push(name.clone());
            if !is_taken {
                break;
            }
            name = numbered(&name, similar_names.len());
        }

        let local_path = folder.local_path.join(&name);
        if name.as_bytes() != path::name(key) {
            self.renamed.push(RenamedKey { key: key.clone(), local_path: local_path.clone() });
        }
        folder.last_assigned = Some((key.clone(), local_path.clone()));
        Ok(local_path)
    }

    /// Makes sure that the folder for `key` exists and is writable.
    fn ensure_folder(&mut self, key: &Bytes, local_path: &Path) -> Result<(), FileError> {
        let existing = match fs::symlink_metadata(local_path) {
            Ok(existing) if existing.is_dir() => {
                if self.is_in_use(local_path, VAULT_MARKERS) {
                    return Err(FileError::InUse(local_path.into()));
                }
                Some(existing)
            }
            Ok(existing) => {
                self.remove_blocking_file(key, local_path, &existing)?;
                None
            }
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => None,
            Err(error) => return Err(write_error(local_path)(error)),
        };
        if self.options.dry_run {
            return Ok(());
        }
        let folder = self.folders.entry(key.clone()).or_default();
        let metadata = match existing {
            Some(metadata) => metadata,
            None => folder.create(local_path, self.options.preserve_all).map_err(write_error(local_path))?,
        };
        folder.prepare_for_writing(local_path, &metadata);
        Ok(())
    }

    /// Removes the file that is where the folder for `key` belongs, if `allow_removing` has named it. Otherwise this
    /// fails, and sets `file_in_the_way` if the caller may replace the file.
    fn remove_blocking_file(&mut self, key: &Bytes, local_path: &Path, existing: &Metadata) -> Result<(), FileError> {
        if existing.is_symlink() {
            let problem = "is a link, and nothing is written through links: remove it, or restore to another place";
            return Err(FileError::InTheWay(local_path.into(), problem));
        }
        // The option `keep` forbids replacing anything.
        if self.options.keep {
            return Err(FileError::InTheWay(local_path.into(), "is a file and was kept"));
        }
        let removable = self.removable.take();
        if removable.as_deref() != Some(local_path) {
            self.file_in_the_way = Some(FileInTheWay { key: key.clone(), local_path: local_path.into() });
            return Err(FileError::InTheWay(local_path.into(), "is a file and was not replaced"));
        }
        if !self.options.dry_run {
            fs::remove_file(local_path).map_err(write_error(local_path))?;
        }
        Ok(())
    }

    /// Returns the in-memory record for a folder of the branch, which says whether a node is using the folder.
    fn branch_folder(&self, key: Bytes, local_path: PathBuf) -> BranchFolder {
        let has_node = NODE_MARKERS.into_iter().any(|markers| self.is_in_use(&local_path, markers));
        BranchFolder { has_node, ..BranchFolder::new(key, local_path) }
    }

    /// Returns whether a folder has both marker files, and lies in the protected area.
    fn is_in_use(&self, folder: &Path, markers: [&str; 2]) -> bool {
        let Some(protected_area) = &self.protected_area else { return false };
        let has_markers = markers.iter().all(|name| folder.join(name).exists());
        has_markers && folder.canonicalize().is_ok_and(|folder| folder.starts_with(protected_area))
    }

    /// Checks that the ancestors of a path that was assigned earlier are still folders, and not links.
    pub(super) fn check_ancestors(&mut self, local_path: &Path) -> Result<(), FileError> {
        match local_path.parent() {
            Some(folder) if !self.options.dry_run => self.check_folder(folder),
            _ => Ok(()),
        }
    }

    /// Checks that `folder` and its ancestors are folders, and not links. Those that the last check covered are
    /// skipped.
    fn check_folder(&mut self, folder: &Path) -> Result<(), FileError> {
        for ancestor in folder.ancestors().take_while(|ancestor| !self.last_checked.starts_with(ancestor)) {
            if !ancestor.symlink_metadata().map_err(write_error(ancestor))?.is_dir() {
                return Err(FileError::InTheWay(ancestor.into(), "is no longer a folder"));
            }
        }
        self.last_checked = folder.into();
        Ok(())
    }

    /// Sets the folders' metadata and syncs them. Call this once nothing more will be created in them.
    pub(super) fn finish(&mut self, metadata_errors: &mut MetadataErrors) -> Result<(), FileError> {
        if self.options.dry_run {
            return Ok(());
        }
        let mut syncer = Syncer::default();
        let mut sync_result = Ok(());
        while let Some((local_path, folder)) = self.pop_innermost() {
            temporary::remove_stale(&local_path);
            // Open the folder for syncing first, because its final mode may forbid that.
            sync_result = sync_result.and_then(|()| syncer.add_path(&local_path).map_err(write_error(&local_path)));
            folder.restore_mode(&local_path);
            match &folder.entry {
                Some(entry) if folder.role == Some(FolderRole::Selected) => {
                    // The path is passed twice: as the one to change, and as the one to name in errors.
                    metadata_errors.set_metadata(&local_path, &local_path, entry, self.options.preserve_all)
                }
                _ => folder.set_metadata_if_created(&local_path, self.options.preserve_all),
            }
        }
        sync_result?;
        syncer.sync_with_ancestors(&self.root.local_path).map_err(write_error(&self.root.local_path))
    }

    /// Removes and returns the next folder that the restore has written into, children before parents. It skips a
    /// folder whose path now leads through a link.
    fn pop_innermost(&mut self) -> Option<(PathBuf, PendingFolder)> {
        loop {
            let (_, mut folder) = self.folders.pop_last()?;
            if let Some(local_path) = folder.local_path.take()
                && self.check_folder(&local_path).is_ok()
            {
                return Some((local_path, folder));
            }
        }
    }
}

impl Drop for TargetTree {
    /// Makes the read-only folders of an interrupted restore read-only again.
    fn drop(&mut self) {
        self.folders.retain(|_, folder| folder.original_mode.is_some());
        while let Some((local_path, folder)) = self.pop_innermost() {
            folder.restore_mode(&local_path);
        }
    }
}

impl PendingFolder {
    /// Creates the folder, and returns its metadata.
    fn create(&mut self, local_path: &Path, preserve_all: bool) -> io::Result<Metadata> {
        // Keep the folder private until it gets its final mode. An entry without a time has no mode either.
        let gets_mode = preserve_all && self.entry.as_ref().is_some_and(|entry| entry.modified_ns().is_some());
        files::make_folder(local_path, if gets_mode { OWNER_ALL } else { 0o777 })?;
        self.was_created = true;
        if self.role != Some(FolderRole::Selected) {
            // Do this now: a resumed restore would take this for the user's own folder and leave it unchanged.
            self.set_metadata_if_created(local_path, preserve_all);
        }
        fs::symlink_metadata(local_path)
    }

    /// Sets the metadata of an ancestor that this restore has created. Errors are ignored, as it was not selected.
    fn set_metadata_if_created(&self, local_path: &Path, preserve_all: bool) {
        if self.was_created
            && let Some(entry) = &self.entry
        {
            MetadataErrors::default().set_metadata(local_path, local_path, entry, preserve_all);
        }
    }

    /// Records that the restore writes into this folder, and makes it writable for now if it is read-only. If that
    /// fails, each file in it reports its own error.
    fn prepare_for_writing(&mut self, local_path: &Path, existing: &Metadata) {
        let mode = existing.mode() & 0o7777;
        let user = process::user();
        let is_read_only = mode & OWNER_ALL != OWNER_ALL && user != process::ROOT;
        // Only a folder that the snapshot has, and that this user owns, may be changed.
        let may_change = self.entry.is_some() && existing.owner().is_some_and(|(owner, _)| owner == user);
        if is_read_only && may_change && set_mode(local_path, mode | OWNER_ALL).is_ok() {
            self.original_mode = Some(mode);
        }
        self.local_path = Some(local_path.into());
    }

    /// Reverts the change that `prepare_for_writing` has made to the mode.
    fn restore_mode(&self, local_path: &Path) {
        if let Some(Err(error)) = self.original_mode.map(|mode| set_mode(local_path, mode)) {
            tracing::warn!(folder = %local_path.display(), %error, "the folder cannot be made read-only again");
        }
    }
}

/// Returns whether a node keeps one of its own files under this name.
fn is_node_file(name: &OsStr) -> bool {
    let mut node_files = NAMES.iter().chain([&CLUSTER_KEY]);
    node_files.any(|node_file| name == *node_file || (names::IGNORES_CASE && name.eq_ignore_ascii_case(node_file)))
}

/// Returns whether a relative key stays below its starting folder.
fn stays_below(rest: &[u8]) -> bool {
    // `path::file` rejects `..` and removes extra slashes. It must have removed nothing but a folder's final slash.
    rest.is_empty() || path::file(rest).is_ok_and(|key| rest.strip_suffix(b"/").unwrap_or(rest) == &key[..])
}

/// Returns a form that is shared by all names that some file system treats as equal. FAT drops trailing dots.
fn folded(name: &OsStr) -> String {
    let name = human::name(name.as_bytes());
    let name = name.trim_end_matches(['.', ' ']);
    if name.is_ascii() { name.to_ascii_lowercase() } else { text::case_fold(name) }
}

/// Shortens a long name to its first 200 bytes, its hash and its last 20 bytes, which keep the extension.
fn shortened(name: &OsStr) -> OsString {
    let text = name.to_string_lossy();
    let hash = blake3::hash(name.as_bytes()).to_hex();
    let head = text.floor_char_boundary(200);
    let tail = text.ceil_char_boundary(text.len().saturating_sub(20));
    format!("{}%{}%{}", &text[..head], &hash[..16], &text[tail..]).into()
}

/// Turns `cat.jpg` into `cat (name 2).jpg`.
fn numbered(name: &OsStr, number: usize) -> OsString {
    let (stem, ending) = name.as_bytes().split_at(Path::new(name).file_stem().unwrap_or(name).len());
    OsStr::from_bytes(&[stem, format!(" (name {number})").as_bytes(), ending].concat()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(target: &Path) -> TargetTree {
        let mut tree = TargetTree::new(Bytes::new(), target, Path::new(""), RestoreOptions::default());
        tree.begin().unwrap();
        tree
    }

    #[test]
    fn paths_stay_below_the_target() {
        let target = tempfile::tempdir().unwrap();
        let mut tree = tree(target.path());
        assert_eq!(tree.resolve(&"a/b".into()).unwrap(), target.path().join("a/b"));
        for bad in ["../a", "/etc/passwd", "a//b", "a/../../b", "a\0b"] {
            assert!(tree.resolve(&bad.into()).is_err(), "{bad:?}");
        }
    }

    #[cfg(unix)]
    #[test]
    fn the_longest_windows_name_gets_a_path() {
        let target = tempfile::tempdir().unwrap();
        let local_path = tree(target.path()).resolve(&format!("{}.jpg", "語".repeat(251)).into()).unwrap();
        fs::write(&local_path, "").unwrap();
        assert_eq!(local_path.extension().unwrap(), "jpg");
    }

    #[cfg(unix)]
    #[test]
    fn no_path_leads_through_a_link_even_one_that_appears_later() {
        let target = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        let link = |name| std::os::unix::fs::symlink(outside.path(), target.path().join(name)).unwrap();
        let mut tree = tree(target.path());
        link("early");
        assert!(tree.resolve(&"early/sub/a".into()).is_err() && tree.resolve(&"early/sub/b".into()).is_err());
        let late = tree.resolve(&"late/a".into()).unwrap();
        fs::remove_dir(target.path().join("late")).unwrap();
        link("late");
        assert!(tree.check_ancestors(&late).is_err());
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_file_and_a_folder_with_one_name_get_two_paths() {
        let target = tempfile::tempdir().unwrap();
        let mut tree = tree(target.path());
        let all = ["a.b", "a.b/x", "a.b/y"].map(|key| tree.resolve(&key.into()).unwrap());
        assert_eq!(all, ["a.b", "a (name 2).b/x", "a (name 2).b/y"].map(|local_path| target.path().join(local_path)));
    }
}
