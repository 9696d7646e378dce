//! The protobuf messages that are generated from `wire/*.proto`, and their size limits.
//!
//! Ids and signed records are plain bytes here. The code that uses them decodes and verifies them.

use crate::encoding::DecodeError;
use crate::id::{NodeId, VaultId};

#[allow(missing_docs, clippy::all, clippy::pedantic, unreachable_pub)]
#[rustfmt::skip]
mod messages;

pub use messages::{
    Absence, Admin, AdminReply, Alert, AlertReply, CheckShard, CheckShardReply, Claim, Code, Count, Enroll,
    EnrollReply, Enrolled, Error, ExchangeHeads, FetchVault, FetchVaultReply, FollowLiveSet, FollowLiveSetReply,
    GetShard, GetShardReply, HaveShards, HaveShardsReply, HeadsReply, Hello, HolderSet, Holding, Holdings,
    HoldingsChanged, HoldingsReply, Introduce, Introduced, KeyBundle, Knock, Knocked, LastBackup, LastBackups,
    LastBackupsReply, Loss, Margin, Members, MembersReply, Memory, Moved, OldCopies, OpenInvite, PastHead, ProveShard,
    ProveShardReply, PutShard, PutShardReply, Ranges, Reach, ReadHeads, Rebuilding, RebuildingReply, Redeem, Redeemed,
    ReplicaList, Reply, Request, SchemeBytes, Share, Shortfall, Source, Spread, SpreadReply, Stall, Status,
    StatusReply, Steps, StoreStatus, Succeed, Summon, Summoned, Table, UsageReport, VaultBytes, VaultCount, VaultUse,
    VaultUseReply, Work, WriteHead, admin, reach, reply, request, shortfall, usage_report,
};

/// The protocol versions that this program speaks, oldest and newest.
pub const PROTOCOL_VERSIONS: (u32, u32) = (1, 1);

/// The longest protobuf message, in bytes. A longer member table travels in pages.
pub const MESSAGE_LIMIT: usize = 4 << 20;

/// The longest payload, which is the raw bytes after a message: one shard of the largest stripe with k = 1.
pub const PAYLOAD_LIMIT: usize = crate::stripe::DATA_LIMIT;

/// The most vaults in one list of a status reply.
pub const VAULTS_LIMIT: usize = 1024;

/// The most schemes in a head replica's report on one vault. Readers ignore any further ones.
pub const SCHEMES_LIMIT: usize = 16;

/// Returns the first eight bytes of a vault's id, by which reports name it. That is too long to forge: nobody can find
/// another key with the same prefix.
#[must_use]
pub fn vault_prefix(vault: &VaultId) -> u64 {
    id_prefix(&vault.0)
}

/// Returns the first eight bytes of an id, by which a report names nodes and vaults.
pub(crate) fn id_prefix(id: &[u8]) -> u64 {
    id.first_chunk().copied().map_or(0, u64::from_le_bytes)
}

/// The most stripes in one `HaveShards`.
pub const HAVE_LIMIT: usize = 4096;

/// The most stripes that one `Enroll` or `WriteHead` adds to a vault's inventory.
pub const ENROLL_LIMIT: usize = 16_384;

/// Decodes an id from a message's field, which must have exactly 32 bytes.
pub fn id<T: From<crate::encoding::RawId>>(field: &'static str, bytes: &[u8]) -> Result<T, DecodeError> {
    let mut decoder = crate::encoding::Decoder::new(bytes);
    let id = decoder.id(field)?;
    decoder.finish()?;
    Ok(id)
}

impl Error {
    /// An error with a code and a human-readable message.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code: code.into(), message: message.into() }
    }
}

impl StatusReply {
    /// Returns whether the reporting node sees `node` as up. A brief status lists no nodes.
    #[must_use]
    pub fn is_up(&self, node: &NodeId) -> bool {
        self.up.iter().any(|id| **id == node.0)
    }
}

impl From<DecodeError> for Error {
    fn from(error: DecodeError) -> Self {
        Self::new(Code::BadRequest, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::{CheckShard, Holding};

    #[test]
    fn the_messages_are_those_of_the_schema() {
        let files = [&include_bytes!("../wire/potluck.proto")[..], include_bytes!("../wire/admin.proto")];
        let schema = blake3::hash(&files.concat());
        let line = format!("//! Schema: {schema}\n");
        let advice = "the schema has changed: run `cargo run --manifest-path proto/wire/Cargo.toml`";
        assert!(include_str!("wire/messages.rs").contains(&line), "{advice}");
    }

    #[test]
    fn unknown_fields_are_ignored() {
        let holding = Holding { live: vec![1, 7], trash: vec![3], home: true, needed: 4, ..Holding::default() };
        let known = holding.encode_to_vec();
        assert_eq!(Holding::decode(&known[..]).as_ref(), Ok(&holding));
        // Unknown fields from a newer program: a varint, a string, a fixed64 and a fixed32.
        for unknown in [
            &[0xa0, 0x06, 0x05][..],
            &[0xa2, 0x06, 0x02, b'h', b'i'],
            &[0xa1, 6, 1, 2, 3, 4, 5, 6, 7, 8],
            &[0xa5, 6, 1, 2, 3, 4],
        ] {
            for newer in [[unknown, &known].concat(), [&known, unknown].concat()] {
                assert_eq!(Holding::decode(&newer[..]).as_ref(), Ok(&holding));
            }
        }
        // Fields that an older program omits get their default values.
        assert_eq!(Holding::decode(&[][..]), Ok(Holding::default()));
        assert!(CheckShard::decode(&[0x0a, 0x20, 1][..]).is_err(), "cut short");
    }
}
