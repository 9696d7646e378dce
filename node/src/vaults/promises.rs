//! The *promises* that this head replica has made, which serialize concurrent changes of a vault policy.
//!
//! A policy's *rank* is its version number. As in Paxos, a device first has a quorum of replicas promise it a rank for
//! the next policy. Each replica keeps the highest promise for each vault, with the device's signature, so that no
//! replica can invent one.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use potluck_proto::id::VaultId;
use potluck_proto::records::vault_policy::RankPromise;
use potluck_proto::sync::Mutex;
use potluck_sys::durable;

const FILE: &str = "promises";

/// The highest promise for each vault, mirrored in a file.
pub(crate) struct Promises {
    path: PathBuf,
    made: Mutex<BTreeMap<VaultId, RankPromise>>,
}

impl Promises {
    pub(crate) fn open(folder: &Path) -> io::Result<Self> {
        let path = folder.join(FILE);
        let bytes = durable::read(&path)?.unwrap_or_default();
        let made =
            bytes.chunks_exact(RankPromise::LEN).flat_map(|bytes| RankPromise::decode(&Bytes::copy_from_slice(bytes)));
        Ok(Self { made: Mutex::new(made.map(|promise| (promise.vault, promise)).collect()), path })
    }

    /// Records `promise` if its rank is the highest so far. Blocks on the disk.
    ///
    /// Returns the highest earlier promise, and the result of `read`, which runs before any later promise is recorded.
    pub(crate) fn make<T>(&self, promise: RankPromise, read: impl FnOnce() -> T) -> io::Result<(Bytes, T)> {
        let mut made = self.made.lock();
        let (rank, before) = made.get(&promise.vault).map(|old| (old.rank, old.bytes.clone())).unwrap_or_default();
        if rank < promise.rank {
            made.insert(promise.vault, promise);
            durable::replace(&self.path, &Vec::from_iter(made.values().flat_map(|it| it.bytes.iter().copied())))?;
        }
        Ok((before, read()))
    }
}
