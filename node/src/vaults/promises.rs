//! The *promises* that this head replica has made, which serialize concurrent changes of a vault policy.
//!
//! A policy's *rank* is its version number. As in the first phase of Paxos, a device asks a quorum of replicas to
//! record the rank that it wants for the next policy. Each replica returns the highest promise that it had before, and
//! its current policy, so the device learns of any competing change.
//!
//! A replica keeps only the highest promise for each vault, with the device's signature, so that it cannot invent one.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use potluck_proto::id::VaultId;
use potluck_proto::records::vault_policy::PrepareRequest;
use potluck_proto::sync::Mutex;
use potluck_sys::durable;

use crate::membership::{Membership, View};

/// What a replica answers to a promise.
pub(crate) struct PromiseOutcome {
    /// The highest earlier promise for the vault, encoded.
    pub(crate) previous: Option<Bytes>,
    /// The member table, with the vault's policy, as it was before any later promise was recorded.
    pub(crate) view: Arc<View>,
}

/// The file's name in the data directory.
const FILE: &str = "promises";

/// The highest promise for each vault, mirrored in a file.
pub(crate) struct Promises {
    path: PathBuf,
    highest: Mutex<BTreeMap<VaultId, PrepareRequest>>,
}

impl Promises {
    /// Reads the saved promises. Damaged ones are dropped.
    pub(crate) fn open(folder: &Path) -> io::Result<Self> {
        let path = folder.join(FILE);
        let bytes = durable::read(&path)?.unwrap_or_default();
        let (records, _) = bytes.as_chunks::<{ PrepareRequest::LEN }>();
        let highest = records.iter().flat_map(|bytes| PrepareRequest::decode(&Bytes::copy_from_slice(bytes)));
        Ok(Self { highest: Mutex::new(highest.map(|promise| (promise.vault, promise)).collect()), path })
    }

    /// Records `promise` if its rank is the highest so far. Blocks on the disk.
    pub(crate) fn record(&self, promise: PrepareRequest, membership: &Membership) -> io::Result<PromiseOutcome> {
        let mut highest = self.highest.lock();
        let previous = highest.get(&promise.vault).map(|previous| previous.bytes.clone());
        save_if_highest(&self.path, &mut highest, promise)?;
        // The lock is still held, so no later promise can come between.
        Ok(PromiseOutcome { previous, view: membership.view() })
    }
}

/// Adds `promise` to the file at `path`, and then to `highest`, unless its vault has one of at least that rank.
///
/// A promise that could not be saved must not be in memory. A retry would find it there and succeed without a write.
fn save_if_highest(
    path: &Path,
    highest: &mut BTreeMap<VaultId, PrepareRequest>,
    promise: PrepareRequest,
) -> io::Result<()> {
    let previous_rank = highest.get(&promise.vault).map_or(0, |previous| previous.rank);
    if promise.rank <= previous_rank {
        return Ok(());
    }
    let mut updated = highest.clone();
    updated.insert(promise.vault, promise);
    durable::replace(path, &Vec::from_iter(updated.values().flat_map(|promise| promise.bytes.iter().copied())))?;
    *highest = updated;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_after_a_failed_write_saves_the_promise() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path().join("data");
        let path = data.join(FILE);
        let promise = PrepareRequest { vault: VaultId([1; 32]), rank: 1, bytes: Bytes::from_static(b"signed") };
        let mut highest = BTreeMap::new();
        save_if_highest(&path, &mut highest, promise.clone()).unwrap_err();

        std::fs::create_dir(&data).unwrap();
        save_if_highest(&path, &mut highest, promise).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"signed");
    }
}
