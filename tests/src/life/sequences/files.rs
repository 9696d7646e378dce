//! The user's ordinary files in a sequence. A file's modification time seeds its contents, so the versions in any
//! folder, including a restored one, can be identified and compared with the model.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use anyhow::Context;

use crate::life::desk::write_dated;
use crate::vaults::noise;

/// The mount point of each computer's second disk.
pub(super) const DISK: &str = "disk";

/// A folder that is added to and removed from the nightly backup.
pub(super) const MUSIC: &str = "Music";

/// Each folder, with the extension of its files.
pub(super) const FOLDERS: [(&str, &str); 6] = [
    ("Papers/Letters", "txt"),
    ("Papers/Scans", "pdf"),
    ("Photos", "jpg"),
    (MUSIC, "flac"),
    ("disk/Films", "mpg"),
    ("disk/Slides", "jpg"),
];

/// The size of each file. It is large enough for a first backup's data to get its own stripe, which the cluster can
/// lose.
const SIZE: usize = 20_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileVersion {
    /// Seeds the bytes, and is the file's modification time in seconds.
    pub(super) number: u64,
    pub(super) is_rotten: bool,
}

/// File versions, by their paths relative to a computer's top folder.
pub(super) type FileTree = BTreeMap<PathBuf, FileVersion>;

impl FileVersion {
    pub(super) fn sound(number: u64) -> Self {
        Self { number, is_rotten: false }
    }

    pub(super) fn rotten(self) -> Self {
        Self { is_rotten: true, ..self }
    }

    fn bytes(self) -> Vec<u8> {
        let mut bytes = noise(self.number, SIZE).to_vec();
        bytes[SIZE / 2] ^= u8::from(self.is_rotten);
        bytes
    }

    pub(super) fn write(self, path: &Path) -> std::io::Result<()> {
        write_dated(path, &self.bytes(), self.number)
    }

    fn read(path: &Path) -> anyhow::Result<Self> {
        let sound = Self::sound(path.metadata()?.modified()?.duration_since(UNIX_EPOCH)?.as_secs());
        let bytes = fs::read(path)?;
        let version = [sound, sound.rotten()].into_iter().find(|version| version.bytes() == bytes);
        version.with_context(|| format!("nobody has written the bytes of {path:?}"))
    }
}

/// The member's files below a folder, which may be missing.
pub(super) fn read_tree(top: &Path) -> anyhow::Result<FileTree> {
    let mut tree = FileTree::new();
    let mut folders = Vec::from_iter(top.exists().then(|| top.to_owned()));
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let path = entry.path();
            if entry.file_type()?.is_dir() {
                folders.push(path);
            } else if entry.file_name().to_string_lossy().starts_with("file-") {
                tree.insert(path.strip_prefix(top)?.into(), FileVersion::read(&path)?);
            }
        }
    }
    Ok(tree)
}
