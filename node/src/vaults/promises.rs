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
        let highest = bytes
            .chunks_exact(PrepareRequest::LEN)
            .flat_map(|bytes| PrepareRequest::decode(&Bytes::copy_from_slice(bytes)));
        Ok(Self { highest: Mutex::new(highest.map(|promise| (promise.vault, promise)).collect()), path })
    }

    /// Records `promise` if its rank is the highest so far. Blocks on the disk.
    pub(crate) fn record(&self, promise: PrepareRequest, membership: &Membership) -> io::Result<PromiseOutcome> {
        let mut highest = self.highest.lock();
        let previous = highest.get(&promise.vault);
        let previous_rank = previous.map_or(0, |previous| previous.rank);
        let previous = previous.map(|previous| previous.bytes.clone());
        if previous_rank < promise.rank {
            highest.insert(promise.vault, promise);
            durable::replace(
                &self.path,
                &Vec::from_iter(highest.values().flat_map(|promise| promise.bytes.iter().copied())),
            )?;
        }
        // The lock is still held, so no later promise can come between.
        Ok(PromiseOutcome { previous, view: membership.view() })
    }
}
