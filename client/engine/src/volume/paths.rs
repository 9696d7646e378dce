//! Works on a volume's files by their paths, for callers without a kernel. It takes the steps that the kernel takes.

use std::io;

use super::Volume;
use super::VolumeError;
use super::view::{Access, Caller, New};
use crate::vault::entry::{Entry, Kind};

/// The inode of the volume's top folder.
const TOP: u64 = 1;

impl Volume {
    /// Adds bytes to the end of a file, and creates the file if its folder lacks it. Returns the file's former length.
    /// The bytes are staged: [`Volume::flush`] commits them.
    pub async fn append(&self, path: &str, bytes: &[u8]) -> io::Result<u64> {
        let appended = async {
            let mut parent = TOP;
            let mut names = path.split('/');
            let name = names.next_back().unwrap_or_default();
            for folder in names {
                parent = self.with(|view| view.lookup(parent, folder.as_bytes())).await?.ino;
            }
            self.make_room(bytes.len() as u64).await?;
            let file = match self.with(|view| view.lookup(parent, name.as_bytes())).await {
                Err(VolumeError::NotFound) => {
                    let entry = Entry::inline(Kind::File, "");
                    let new = New { parent, name: name.into(), entry, caller: Caller::default() };
                    self.with(|view| view.create(&new)).await?
                }
                found => found?,
            };
            self.with(|view| view.open(file.ino, Access::Writes)).await?;
            let written = self.with(|view| view.write(file.ino, file.size, bytes)).await;
            self.view().close(file.ino, Access::Writes);
            written.map(|()| file.size)
        };
        appended.await.map_err(io::Error::other::<VolumeError>)
    }
}
