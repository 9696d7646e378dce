//! Maps each key to its *place*, a path below the target, and creates the folders on the way.
//!
//! Keys arrive in order, so only the branch to the last one is remembered, and each folder is examined once. No path
//! leads through a link, and no two keys get the same place.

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
use crate::archive::error::{FileError, at};
use crate::archive::syncer::Syncer;
use crate::archive::temporary;
use crate::human;
use crate::os::metadata::set_mode;
use crate::os::{FileMetadata, NameBytes};
use crate::os::{files, names, process};
use crate::vault::entry::Entry;
use crate::vault::path;

/// The permissions that an owner needs to create files in a folder.
const OPEN: u32 = 0o700;

/// Most bytes of a name on most disks of Linux. Windows counts letters.
const NAME_LIMIT: usize = 255;

/// The files that identify the folder of a vault's device. A restore creates the second one last.
const VAULT_MARKS: [&str; 2] = ["device.key", "vault.cert"];

/// The same for a node that has joined, and for one that has run.
const NODE_MARKS: [[&str; 2]; 2] = [["node.key", "table"], ["node.key", "store/store"]];

/// Whether this file may complete the marks of a vault's or a node's folder.
pub(super) fn is_last_mark(place: &Path) -> bool {
    NODE_MARKS.iter().chain([&VAULT_MARKS]).any(|[_, last]| place.ends_with(last))
}

pub(super) struct Places {
    options: RestoreOptions,
    root: Level,
    /// The folders between the root and the last key.
    branch: Vec<Level>,
    folders: BTreeMap<Bytes, Folder>,
    /// Keys and counters below this folder are in use. Restoring old ones would lock this machine out.
    guarded: Option<PathBuf>,
    /// The folder most recently checked to have no link in its path.
    safe: PathBuf,
    /// The caller takes and reports these.
    pub(super) renamed: Vec<Renamed>,
    /// Why [`Self::of`] has failed, if the caller can change that: see [`Self::allow_removing`].
    pub(super) file_in_the_way: Option<FileInTheWay>,
    removable: Option<PathBuf>,
}

/// A key that got a place with another name.
pub(super) struct Renamed {
    pub(super) key: Bytes,
    pub(super) place: PathBuf,
}

/// A file that has the place of the folder with this key.
pub(super) struct FileInTheWay {
    pub(super) key: Bytes,
    pub(super) place: PathBuf,
}

/// A folder on the current branch.
struct Level {
    key: Bytes,
    place: PathBuf,
    /// The names assigned in it, grouped by their folded form.
    names: HashMap<String, Vec<OsString>>,
    /// The last key that was assigned a name. A folder that cannot be created is requested repeatedly.
    last: Option<(Bytes, PathBuf)>,
    /// A node of this machine lives in it.
    has_node: bool,
}

#[derive(Default)]
struct Folder {
    entry: Option<Entry>,
    /// The folder itself is selected. An existing folder that is only on the way stays unchanged.
    is_wanted: bool,
    is_made: bool,
    /// Set once the folder is entered.
    place: Option<PathBuf>,
    /// Set if the folder had to be made writable.
    original_mode: Option<u32>,
}

impl Level {
    fn new(key: Bytes, place: PathBuf) -> Self {
        Self { key, place, names: HashMap::new(), last: None, has_node: false }
    }
}

impl Places {
    /// The folder with the key `top` becomes `target`. This machine's vaults are in `home`.
    pub(super) fn new(top: Bytes, target: &Path, home: &Path, options: RestoreOptions) -> Self {
        let guarded =
            target.canonicalize().ok().filter(|target| target.parent().is_none()).or_else(|| home.canonicalize().ok());
        let root = Level::new(top, target.into());
        Self {
            options,
            root,
            branch: Vec::new(),
            folders: BTreeMap::new(),
            guarded,
            safe: target.into(),
            renamed: Vec::new(),
            file_in_the_way: None,
            removable: None,
        }
    }

    /// Creates the target, which may be a link, and rewinds to the first key.
    pub(super) fn begin(&mut self) -> Result<(), FileError> {
        let key = self.root.key.clone();
        let place = self.root.place.clone();
        (self.root, self.branch) = (self.level(key.clone(), place.clone()), Vec::new());
        if self.is_in_use(&place, VAULT_MARKS) {
            return Err(FileError::InUse(place));
        }
        if !self.options.dry_run {
            let there = fs::create_dir_all(&place).and_then(|()| place.metadata()).map_err(at(&place))?;
            self.folders.entry(key).or_default().enter(&place, &there);
        }
        Ok(())
    }

    /// Records a folder's entry, in case the folder is entered later.
    pub(super) fn expect(&mut self, key: &Bytes, entry: Entry, is_wanted: bool) {
        let folder = self.folders.entry(key.clone()).or_default();
        (folder.entry, folder.is_wanted) = (Some(entry), is_wanted);
    }

    /// The place of a key. Creates the folders above it, and the key itself if it is a folder.
    pub(super) fn of(&mut self, key: &Bytes) -> Result<PathBuf, FileError> {
        if !key.strip_prefix(&self.root.key[..]).is_some_and(stays_below) {
            return Err(FileError::Unsupported("this path would lead out of the target".into()));
        }
        while self.branch.pop_if(|level| !key.starts_with(&level.key)).is_some() {}
        loop {
            let level = self.branch.last().unwrap_or(&self.root);
            let known = level.key.len();
            let folder = match key[known..].iter().position(|byte| *byte == b'/') {
                Some(slash) => key.slice(..=known + slash),
                None if known == key.len() => return Ok(level.place.clone()),
                None => return self.claim(key),
            };
            let place = self.claim(&folder)?;
            self.make(&folder, &place)?;
            self.branch.push(self.level(folder, place));
        }
    }

    /// Lets the next call of [`Self::of`] delete the file at `place`, to create a folder there.
    pub(super) fn allow_removing(&mut self, place: PathBuf) {
        self.removable = Some(place);
    }

    /// The local folder that corresponds to a folder above the top key. `None` for any other key. The path is empty if
    /// the target has other names than the top key, so that no folder corresponds.
    pub(super) fn above_target(&self, key: &[u8]) -> Option<PathBuf> {
        let rest = self.root.key.strip_prefix(key).filter(|rest| !rest.is_empty())?;
        let rest = PathBuf::from(&names::holdable(rest));
        let target = std::path::absolute(&self.root.place).unwrap_or_default();
        let folder = if target.ends_with(&rest) { target.ancestors().nth(rest.components().count()) } else { None };
        Some(folder.map(PathBuf::from).unwrap_or_default())
    }

    /// Assigns a unique place in the current folder.
    fn claim(&mut self, key: &Bytes) -> Result<PathBuf, FileError> {
        let level = self.branch.last_mut().unwrap_or(&mut self.root);
        if let Some((_, place)) = level.last.as_ref().filter(|(last, _)| last == key) {
            return Ok(place.clone());
        }
        let mut name = names::holdable(path::name(key)).into_owned();
        if level.has_node
            && NAMES
                .iter()
                .chain([&CLUSTER_KEY])
                .any(|&own| name == own || (names::IGNORES_CASE && name.eq_ignore_ascii_case(own)))
        {
            return Err(FileError::InUse(level.place.clone()));
        }
        let is_too_long = |error: io::Error| error.kind() == io::ErrorKind::InvalidFilename;
        if name.len() > NAME_LIMIT && level.place.join(&name).symlink_metadata().is_err_and(is_too_long) {
            name = shortened(&name);
        }
        loop {
            let twins = level.names.entry(folded(&name)).or_default();
            let is_taken = !twins.is_empty()
                && !self.options.dry_run
                && temporary::collides(&level.place, &name, twins).map_err(at(&level.place))?;
            twins.push(name.clone());
            if !is_taken {
                break;
            }
            name = numbered(&name, twins.len());
        }
        let place = level.place.join(&name);
        if name.as_bytes() != path::name(key) {
            self.renamed.push(Renamed { key: key.clone(), place: place.clone() });
        }
        level.last = Some((key.clone(), place.clone()));
        Ok(place)
    }

    /// Creates a folder, replacing a file if that was allowed.
    fn make(&mut self, key: &Bytes, place: &Path) -> Result<(), FileError> {
        let there = match fs::symlink_metadata(place) {
            Ok(there) if there.is_dir() && self.is_in_use(place, VAULT_MARKS) => {
                return Err(FileError::InUse(place.into()));
            }
            Ok(there) if there.is_dir() => Some(there),
            Ok(there) if there.is_symlink() => {
                let what = "is a link, and nothing is written through links: remove it, or restore to another place";
                return Err(FileError::InTheWay(place.into(), what));
            }
            Ok(_) if self.options.keep => return Err(FileError::InTheWay(place.into(), "is a file and was kept")),
            Ok(_) if self.removable.take().is_none_or(|removable| removable != place) => {
                self.file_in_the_way = Some(FileInTheWay { key: key.clone(), place: place.into() });
                return Err(FileError::InTheWay(place.into(), "is a file and was not replaced"));
            }
            Ok(_) => {
                if !self.options.dry_run {
                    fs::remove_file(place).map_err(at(place))?;
                }
                None
            }
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => None,
            Err(error) => return Err(at(place)(error)),
        };
        if !self.options.dry_run {
            let folder = self.folders.entry(key.clone()).or_default();
            let there = there.map_or_else(|| folder.make(place, self.options.preserve_all), Ok).map_err(at(place))?;
            folder.enter(place, &there);
        }
        Ok(())
    }

    fn level(&self, key: Bytes, place: PathBuf) -> Level {
        let has_node = NODE_MARKS.into_iter().any(|marks| self.is_in_use(&place, marks));
        Level { has_node, ..Level::new(key, place) }
    }

    fn is_in_use(&self, folder: &Path, marks: [&str; 2]) -> bool {
        marks.iter().all(|name| folder.join(name).exists())
            && folder
                .canonicalize()
                .ok()
                .zip(self.guarded.as_ref())
                .is_some_and(|(folder, guarded)| folder.starts_with(guarded))
    }

    /// Checks again that only folders lead to a place that was assigned earlier.
    pub(super) fn check(&mut self, place: &Path) -> Result<(), FileError> {
        place.parent().filter(|_| !self.options.dry_run).map_or(Ok(()), |folder| self.check_folder(folder))
    }

    fn check_folder(&mut self, folder: &Path) -> Result<(), FileError> {
        for above in folder.ancestors().take_while(|above| !self.safe.starts_with(above)) {
            if !above.symlink_metadata().map_err(at(above))?.is_dir() {
                return Err(FileError::InTheWay(above.into(), "is no longer a folder"));
            }
        }
        self.safe = folder.into();
        Ok(())
    }

    /// Sets the folders' metadata, now that nothing more is created in them, and syncs them with their links.
    pub(super) fn finish(&mut self, metadata_errors: &mut MetadataErrors) -> Result<(), FileError> {
        if self.options.dry_run {
            return Ok(());
        }
        let mut syncer = Syncer::default();
        let mut added = Ok(());
        while let Some((place, folder)) = self.innermost() {
            temporary::clear(&place);
            // The final mode may not let anybody open the folder.
            added = added.and_then(|()| syncer.add_path(&place).map_err(at(&place)));
            folder.close(&place);
            match &folder.entry {
                Some(entry) if folder.is_wanted => {
                    metadata_errors.set_metadata(&place, &place, entry, self.options.preserve_all)
                }
                _ => folder.set_metadata_if_made(&place, self.options.preserve_all),
            }
        }
        added?;
        syncer.sync_way_to(&self.root.place).map_err(at(&self.root.place))
    }

    /// Removes and returns the next entered folder, children before parents.
    fn innermost(&mut self) -> Option<(PathBuf, Folder)> {
        loop {
            let (_, mut folder) = self.folders.pop_last()?;
            if let Some(place) = folder.place.take().filter(|place| self.check_folder(place).is_ok()) {
                return Some((place, folder));
            }
        }
    }
}

impl Drop for Places {
    /// An interrupted restore leaves no folder more open than it was.
    fn drop(&mut self) {
        self.folders.retain(|_, folder| folder.original_mode.is_some());
        while let Some((place, folder)) = self.innermost() {
            folder.close(&place);
        }
    }
}

impl Folder {
    fn make(&mut self, place: &Path, preserve_all: bool) -> io::Result<Metadata> {
        // Keep the folder private until it gets its final mode.
        let gets_mode = preserve_all && self.entry.as_ref().is_some_and(|entry| entry.modified_ns().is_some());
        files::make_folder(place, if gets_mode { OPEN } else { 0o777 })?;
        self.is_made = true;
        if !self.is_wanted {
            // A resumed restore would take this for the user's own folder and leave it unchanged.
            self.set_metadata_if_made(place, preserve_all);
        }
        fs::symlink_metadata(place)
    }

    /// Ignores errors, because the user did not ask for a folder that is only on the way.
    fn set_metadata_if_made(&self, place: &Path, preserve_all: bool) {
        if let Some(entry) = self.entry.as_ref().filter(|_| self.is_made) {
            MetadataErrors::default().set_metadata(place, place, entry, preserve_all);
        }
    }

    /// Makes a read-only folder writable for now. If that fails, each file in it reports its own error.
    fn enter(&mut self, place: &Path, there: &Metadata) {
        let mode = there.mode() & 0o7777;
        let user = process::user();
        let is_read_only = self.entry.is_some()
            && mode & OPEN != OPEN
            && user != process::ROOT
            && there.owner().is_some_and(|(owner, _)| owner == user);
        if is_read_only && set_mode(place, mode | OPEN).is_ok() {
            self.original_mode = Some(mode);
        }
        self.place = Some(place.into());
    }

    fn close(&self, place: &Path) {
        if let Some(Err(error)) = self.original_mode.map(|mode| set_mode(place, mode)) {
            tracing::warn!(folder = %place.display(), %error, "the folder cannot be made read-only again");
        }
    }
}

/// Whether a relative key stays below its starting folder.
fn stays_below(rest: &[u8]) -> bool {
    // Only one slash, at the end, may have been dropped.
    rest.is_empty() || path::file(rest).is_ok_and(|key| rest.strip_suffix(b"/").unwrap_or(rest) == &key[..])
}

/// A form shared by all names that some file system treats as equal. FAT drops trailing dots.
fn folded(name: &OsStr) -> String {
    let name = human::name(name.as_bytes());
    let name = name.trim_end_matches(['.', ' ']);
    if name.is_ascii() { name.to_ascii_lowercase() } else { text::folded(name) }
}

/// The beginning and the end of a long name, around its hash.
fn shortened(name: &OsStr) -> OsString {
    let text = name.to_string_lossy();
    let hash = blake3::hash(name.as_bytes()).to_hex();
    let head = text.floor_char_boundary(200);
    let tail = text.ceil_char_boundary(text.len().saturating_sub(20));
    format!("{}%{}%{}", &text[..head], &hash[..16], &text[tail..]).into()
}

/// `cat (name 2).jpg`.
fn numbered(name: &OsStr, number: usize) -> OsString {
    let (stem, ending) = name.as_bytes().split_at(Path::new(name).file_stem().unwrap_or(name).len());
    OsStr::from_bytes(&[stem, format!(" (name {number})").as_bytes(), ending].concat()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn places(target: &Path) -> Places {
        let mut places = Places::new(Bytes::new(), target, Path::new(""), RestoreOptions::default());
        places.begin().unwrap();
        places
    }

    #[test]
    fn paths_stay_below_the_target() {
        let target = tempfile::tempdir().unwrap();
        let mut places = places(target.path());
        assert_eq!(places.of(&"a/b".into()).unwrap(), target.path().join("a/b"));
        for bad in ["../a", "/etc/passwd", "a//b", "a/../../b", "a\0b"] {
            assert!(places.of(&bad.into()).is_err(), "{bad:?}");
        }
    }

    #[cfg(unix)]
    #[test]
    fn the_longest_name_of_windows_gets_a_place() {
        let target = tempfile::tempdir().unwrap();
        let place = places(target.path()).of(&format!("{}.jpg", "語".repeat(251)).into()).unwrap();
        fs::write(&place, "").unwrap();
        assert_eq!(place.extension().unwrap(), "jpg");
    }

    #[cfg(unix)]
    #[test]
    fn no_way_leads_through_a_link_however_late_it_came() {
        let target = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        let link = |name| std::os::unix::fs::symlink(outside.path(), target.path().join(name)).unwrap();
        let mut places = places(target.path());
        link("early");
        assert!(places.of(&"early/sub/a".into()).is_err() && places.of(&"early/sub/b".into()).is_err());
        let late = places.of(&"late/a".into()).unwrap();
        fs::remove_dir(target.path().join("late")).unwrap();
        link("late");
        assert!(places.check(&late).is_err());
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_file_and_a_folder_of_one_name_get_two_places() {
        let target = tempfile::tempdir().unwrap();
        let mut places = places(target.path());
        let all = ["a.b", "a.b/x", "a.b/y"].map(|key| places.of(&key.into()).unwrap());
        assert_eq!(all, ["a.b", "a (name 2).b/x", "a (name 2).b/y"].map(|place| target.path().join(place)));
    }
}
