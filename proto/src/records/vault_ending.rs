//! Statements by which the cluster key ends a vault, or reinstates one that it has ended.
//!
//! An ended vault is read-only. Each node counts its own running time since it received the statement, and moves the
//! vault's shards to its trash after [`ENDED_VAULT_RETENTION`]; wall clocks play no part. The statements travel in the
//! member table, where the newest one about a vault wins. Layout: FORMAT.md, "Endings".

use std::time::Duration;

use bytes::Bytes;

use crate::encoding::{DecodeError, Encoder};
use crate::id::{ClusterId, VaultId};
use crate::key::{SecretKey, SignatureContext};
use crate::signed::{check, seal, signed_part};

/// The newest format version of these statements.
pub(crate) const ENDING_VERSION: u16 = 1;

/// How long a node keeps the shards of an ended vault, in its own running time: 90 days.
pub const ENDED_VAULT_RETENTION: Duration = Duration::from_secs(90 * 86_400);

/// A signed statement that a vault is ended, or that it is reinstated.
#[derive(Clone, PartialEq, Eq)]
pub struct VaultEnding {
    cluster: ClusterId,
    vault: VaultId,
    number: u64,
    ends: bool,
    issued_ms: u64,
    bytes: Bytes,
}

impl VaultEnding {
    /// States that `vault` is ended or, if `ends` is false, reinstated. `number` is the previous statement's plus one.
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
        let bytes = seal(encoder, SignatureContext::VaultEnding, cluster);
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
        check(bytes, SignatureContext::VaultEnding, cluster.into(), "ending")?;
        Ok(Self { cluster, vault, number, ends, issued_ms, bytes: Bytes::copy_from_slice(bytes) })
    }

    /// Returns the cluster whose key has signed.
    #[must_use]
    pub(crate) fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the vault that the statement is about.
    #[must_use]
    pub fn vault(&self) -> VaultId {
        self.vault
    }

    /// Returns the sequence number. The highest wins.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Whether the statement ends the vault, rather than reinstating it.
    #[must_use]
    pub fn ends(&self) -> bool {
        self.ends
    }

    /// Returns the time of issue, in milliseconds since 1970. It is only informational.
    #[must_use]
    pub fn issued_ms(&self) -> u64 {
        self.issued_ms
    }

    /// Returns the signed bytes.
    #[must_use]
    pub(crate) fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Orders the statements about one vault: the greater rank wins. With equal numbers, a reinstatement wins.
    pub(crate) fn rank(&self) -> (u64, bool, &[u8]) {
        (self.number, !self.ends, &self.bytes)
    }
}
