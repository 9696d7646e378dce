//! The greatest rank that this replica has promised for each vault's next charter. See [`Promise`].

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use potluck_proto::charter::Promise;
use potluck_proto::durable;
use potluck_proto::id::{ID_LEN, VaultId};
use potluck_proto::sync::Mutex;

const FILE: &str = "promises";

pub(crate) struct Promises {
    path: PathBuf,
    ranks: Mutex<BTreeMap<VaultId, u64>>,
}

impl Promises {
    pub(crate) fn open(folder: &Path) -> io::Result<Self> {
        let path = folder.join(FILE);
        let bytes = durable::read(&path)?.unwrap_or_default();
        let ranks = bytes.chunks_exact(ID_LEN + 8).filter_map(|entry| {
            let (vault, rank) = entry.split_first_chunk()?;
            Some((VaultId(*vault), u64::from_le_bytes(rank.try_into().ok()?)))
        });
        Ok(Self { ranks: Mutex::new(ranks.collect()), path })
    }

    /// Returns the greatest rank that was promised before, and what `read` finds before the next promise is made.
    /// Blocks on the disk.
    pub(crate) fn make<T>(&self, promise: &Promise, read: impl FnOnce() -> T) -> io::Result<(u64, T)> {
        let mut ranks = self.ranks.lock();
        let before = ranks.get(&promise.vault).copied().unwrap_or(0);
        if before < promise.rank {
            ranks.insert(promise.vault, promise.rank);
            let entries = ranks.iter().flat_map(|(vault, rank)| vault.0.into_iter().chain(rank.to_le_bytes()));
            durable::replace(&self.path, &Vec::from_iter(entries))?;
        }
        Ok((before, read()))
    }
}
