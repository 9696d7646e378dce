//! Statements by which the cluster's key ends a vault, or reinstates it.
//!
//! An ended vault is read-only. Each node counts its own running time since it received the statement, and moves the
//! vault's shards to its trash after [`READ_ONLY`]. Dates play no part. The newest statement about a vault wins.
//! Layout: FORMAT.md, "Endings".

use std::time::Duration;

use bytes::Bytes;

use crate::encoding::{DecodeError, Encoder};
use crate::id::{ClusterId, VaultId};
use crate::key::{Context, SecretKey};
use crate::signed::{check, seal, signed_part};

/// Newest format version of such a statement.
pub const ENDING_VERSION: u16 = 1;

/// How long a node keeps the shards of an ended vault, in its own running time: 90 days.
pub const READ_ONLY: Duration = Duration::from_secs(90 * 86_400);

/// A statement that a vault ends, or that it stays.
#[derive(Clone, PartialEq, Eq)]
pub struct Ending {
    cluster: ClusterId,
    vault: VaultId,
    number: u64,
    ends: bool,
    issued_ms: u64,
    bytes: Bytes,
}

impl Ending {
    /// States that `vault` ends or, if `ends` is false, that it stays. `number` is the previous statement's plus one.
    #[must_use]
    pub fn issue(cluster: &SecretKey, vault: VaultId, number: u64, ends: bool, issued_ms: u64) -> Self {
        let cluster_id = ClusterId::from(cluster.public());
        let mut encoder = Encoder::new();
        encoder
            .u16(ENDING_VERSION)
            .raw(cluster_id.as_bytes())
            .raw(vault.as_bytes())
            .u64(number)
            .u8(if ends { 1 } else { 2 })
            .u64(issued_ms);
        let bytes = seal(encoder, Context::Ending, cluster);
        Self { cluster: cluster_id, vault, number, ends, issued_ms, bytes }
    }

    /// Reads a statement and checks its signature by the cluster key that it names.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = signed_part(bytes, "ending")?;
        decoder.version("ending", ENDING_VERSION)?;
        let cluster: ClusterId = decoder.id("cluster")?;
        let vault = decoder.id("vault")?;
        let number = decoder.u64("number")?;
        let ends = match decoder.u8("verdict")? {
            1 => true,
            2 => false,
            _ => return Err(DecodeError::Invalid { field: "verdict", why: "neither ends nor stays" }),
        };
        let issued_ms = decoder.u64("issued")?;
        decoder.finish()?;
        check(bytes, Context::Ending, cluster.into(), "ending")?;
        Ok(Self { cluster, vault, number, ends, issued_ms, bytes: Bytes::copy_from_slice(bytes) })
    }

    /// The cluster whose key has signed.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The vault that it is about.
    #[must_use]
    pub fn vault(&self) -> VaultId {
        self.vault
    }

    /// Its number. The statement with the highest number wins.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Whether the vault ends or stays.
    #[must_use]
    pub fn ends(&self) -> bool {
        self.ends
    }

    /// When it was issued, in milliseconds since 1970. Informational only.
    #[must_use]
    pub fn issued_ms(&self) -> u64 {
        self.issued_ms
    }

    /// The signed bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The statement with the greater rank wins. With equal numbers the vault stays.
    pub(crate) fn rank(&self) -> (u64, bool, &[u8]) {
        (self.number, !self.ends, &self.bytes)
    }
}
