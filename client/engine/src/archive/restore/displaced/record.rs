//! Remembers the dated folders into which restores have moved local files, so that `status` can list them until the
//! user deletes them.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::local::home::{Home, VaultFolder};
use crate::local::state_file::StateFile;
use crate::os::NameBytes;
use crate::session::Session;

/// Above this many records, folders that may only be on an unplugged disk are forgotten too.
const RECORD_LIMIT: usize = 1000;

/// A folder into which a restore has moved local files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DisplacedFolder {
    /// Its absolute path.
    pub path: PathBuf,
    /// Number of files that are in it now.
    pub files: u64,
    /// Their total size in bytes.
    pub bytes: u64,
}

impl DisplacedFolder {
    /// Returns the recorded folders that still exist, oldest first.
    #[must_use]
    pub fn all(vault: &VaultFolder) -> Vec<Self> {
        let recorded: RecordedFolders = vault.read_state().unwrap_or_default();
        let existing = recorded.folders.iter().map(RecordedPath::path).filter(|path| path.is_dir());
        let measure = |path: PathBuf| {
            let TreeSize { files, bytes } = TreeSize::of(&path);
            Self { path, files, bytes }
        };
        existing.map(measure).collect()
    }
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct RecordedFolders {
    folders: Vec<RecordedPath>,
}

impl StateFile for RecordedFolders {
    const NAME: &str = "displaced.json";
    const IS_DECISION: bool = false;
}

/// A path in JSON: a string if it is valid UTF-8, and otherwise an array of bytes.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum RecordedPath {
    Text(String),
    Bytes(Vec<u8>),
}

impl RecordedPath {
    fn of(path: &Path) -> Self {
        path.to_str().map_or_else(|| Self::Bytes(path.as_os_str().as_bytes().into()), |text| Self::Text(text.into()))
    }

    fn path(&self) -> PathBuf {
        match self {
            Self::Text(text) => text.into(),
            Self::Bytes(bytes) => OsStr::from_bytes(bytes).into_owned().into(),
        }
    }
}

/// Returns the folder of the session's vault on this computer. A session that reads only a copy has a temporary folder,
/// so the real one is searched in `home`.
pub(super) fn local_vault(session: &Session, home: &Home) -> Option<VaultFolder> {
    if !session.copies().has_only_folders() {
        return Some(session.folder().clone());
    }
    let mut vaults = home.vaults().ok()?.into_iter().filter_map(|name| home.vault(&name).ok());
    vaults.find(|vault| vault.settings().is_ok_and(|settings| settings.vault == session.vault_id()))
}

/// Records a new folder. A failure does not stop the restore, whose summary names the folder too.
pub(super) fn add(vault: &VaultFolder, folder: &Path) {
    let changed = vault.change_state(|RecordedFolders { folders }| {
        let has_room = folders.len() < RECORD_LIMIT;
        folders.retain(|recorded| {
            let path = recorded.path();
            let may_be_unplugged = || !path.parent().is_some_and(Path::exists);
            path != folder && (path.exists() || (has_room && may_be_unplugged()))
        });
        folders.push(RecordedPath::of(folder));
    });
    if let Err(error) = changed {
        tracing::warn!(%error, folder = %folder.display(), "the status will not list this folder");
    }
}

/// The number and the total length of the files at or below a path.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::archive::restore) struct TreeSize {
    pub(in crate::archive::restore) files: u64,
    pub(in crate::archive::restore) bytes: u64,
}

impl TreeSize {
    /// Measures a path. It follows no links, and skips what cannot be read.
    pub(in crate::archive::restore) fn of(path: &Path) -> Self {
        match fs::symlink_metadata(path) {
            Ok(folder) if folder.is_dir() => {
                fs::read_dir(path).into_iter().flatten().flatten().map(|entry| Self::of(&entry.path())).sum()
            }
            Ok(file) => Self { files: 1, bytes: file.len() },
            Err(_) => Self::default(),
        }
    }
}

impl std::ops::Add for TreeSize {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { files: self.files + other.files, bytes: self.bytes.saturating_add(other.bytes) }
    }
}

impl std::iter::Sum for TreeSize {
    fn sum<I: Iterator<Item = Self>>(sizes: I) -> Self {
        sizes.fold(Self::default(), std::ops::Add::add)
    }
}
