//! File operations by path, for callers that use a volume (a mount's file system) without FUSE. They make the same
//! calls as the kernel would.

use std::io;

use super::view::{Caller, NewEntry, OpenMode, ROOT};
use super::{Volume, VolumeError};
use crate::vault::entry::{Entry, EntryKind};

impl Volume {
    /// Appends bytes to a file, which is created if necessary. Returns the file's previous length.
    /// The bytes are only kept on the local disk until [`Volume::flush`] commits them.
    pub async fn append(&self, path: &str, bytes: &[u8]) -> io::Result<u64> {
        let appended = async {
            let mut parent = ROOT;
            let mut names = path.split('/');
            let name = names.next_back().unwrap_or_default();
            for folder in names {
                parent = self.with_view(|view| view.lookup(parent, folder.as_bytes())).await?.ino;
            }
            self.wait_for_space(bytes.len() as u64).await?;
            let file = match self.with_view(|view| view.lookup(parent, name.as_bytes())).await {
                Err(VolumeError::NotFound) => {
                    let entry = Entry::inline(EntryKind::File, "");
                    let new = NewEntry { parent, name: name.into(), entry, caller: Caller::default() };
                    self.with_view(|view| view.create(&new)).await?
                }
                found => found?,
            };
            self.with_view(|view| view.open(file.ino, OpenMode::Write)).await?;
            let written = self.with_view(|view| view.write(file.ino, file.size, bytes)).await;
            self.view().close(file.ino, OpenMode::Write);
            written.map(|()| file.size)
        };
        appended.await.map_err(io::Error::other::<VolumeError>)
    }
}
