//! Lists a `.git` folder on this computer, so that a restore or a recovery can compare it with a stored one.
//!
//! A *member* is a file of the repository. A *reader trace*, such as a lock file, is one that Git writes even when it
//! only reads. All members but those and Git's index are *significant*: a difference in one means that the repository
//! has changed. See `file_group`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;

use super::temporary;
use crate::file_group::FileGroup;
use crate::os::names;

/// In a repository, the name alone classifies a member. Passing this as its size saves a system call.
const ANY_SIZE: u64 = 0;

/// The files and links in a local `.git` folder, without reader traces and temporary files.
#[derive(Default)]
pub(crate) struct LocalRepository {
    /// Their local paths, by the keys that they would have in a snapshot.
    pub(crate) paths: BTreeMap<Bytes, PathBuf>,
    /// Some folder could not be listed.
    pub(crate) is_incomplete: bool,
}

impl LocalRepository {
    /// Lists the folder at `path`. The result is empty if there is no such folder.
    pub(crate) fn list(group: &FileGroup, path: &Path) -> Self {
        let mut repository = Self::default();
        let mut folders = vec![(group.root().clone(), path.to_path_buf())];
        while let Some((key, folder)) = folders.pop() {
            let listed = repository.add_folder(group, &key, &folder, &mut folders);
            repository.is_incomplete |= listed.is_err_and(|error| !is_absent(&error));
        }
        repository
    }

    /// Returns the significant members, each with its key and local path.
    pub(crate) fn significant(&self, group: &FileGroup) -> Vec<(&Bytes, &PathBuf)> {
        self.paths.iter().filter(|(key, _)| group.is_significant(key, ANY_SIZE)).collect()
    }

    /// Adds the files of one folder, and appends its folders to `subfolders`.
    fn add_folder(
        &mut self,
        group: &FileGroup,
        key: &[u8],
        folder: &Path,
        subfolders: &mut Vec<(Bytes, PathBuf)>,
    ) -> io::Result<()> {
        for child in fs::read_dir(folder)? {
            let child = child?;
            let name = child.file_name();
            let key = [key, &names::slashed(name.as_ref())].concat();
            let kind = child.file_type()?;
            if kind.is_dir() {
                subfolders.push(([&key[..], b"/"].concat().into(), child.path()));
            } else if (kind.is_file() || kind.is_symlink())
                && !group.is_reader_trace(&key, ANY_SIZE)
                && temporary::process_id_of(&name).is_none()
            {
                self.paths.insert(key.into(), child.path());
            }
        }
        Ok(())
    }
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}
