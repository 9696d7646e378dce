//! The state files of a *copy* (an encrypted replica of a vault in a local folder). Each update of the copy writes one
//! *state*, with the vault's heads at that time. FORMAT.md, "Copy", has the layout.
//!
//! A state also lists its *leftovers*: the stripes in the copy that only earlier states need. Each has the time of the
//! first state that did not need it. For example, Monday's state needs a stripe and Tuesday's does not. All states from
//! Tuesday on list it with Tuesday's time, and the stripe can be deleted once Monday's state has expired.
//!
//! A state is *incomplete* if the cluster had lost some of its stripes. Its leftovers may then hold the last copy of
//! the lost data, so they never expire.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use potluck_proto::cert::{Revocation, VaultCert};
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::head::SignedHead;
use potluck_proto::id::{StripeId, VaultId};
use potluck_proto::records::vault_policy::VaultPolicy;
use potluck_proto::wire;

const MAGIC: &[u8; 8] = b"potstate";
const VERSION: u16 = 1;
const CHECKSUM_LEN: usize = 32;

/// The time that an incomplete state gives all its leftovers. Nothing else in the file marks a state as incomplete.
const NEVER_EXPIRES: u64 = u64::MAX;

/// The first bytes of a stripe id, by which a state lists a leftover.
type StripeIdPrefix = [u8; 8];

fn id_prefix(StripeId(id): &StripeId) -> StripeIdPrefix {
    std::array::from_fn(|at| id[at])
}

/// One state of a copy.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct CopyState {
    /// When it was written, in milliseconds since 1970. It is later than that of the state before.
    pub(crate) time_ms: u64,
    /// The vault's newest heads. A guest's older heads are included too, until one of the owner's devices has merged
    /// them, because the guest's newest head may lack their snapshots.
    pub(crate) heads: Vec<SignedHead>,
    /// The vault's entries in the member table: its certificate, its vault policy and its revocations.
    pub(crate) table: wire::Table,
    /// The stripes that this state does not need, each with the time since which no state has needed it.
    pub(super) leftovers: BTreeMap<StripeIdPrefix, u64>,
}

/// Returns the member table entries that a reader of `vault` needs. They reveal nothing about the members.
pub(crate) fn vault_entries(table: &wire::Table, vault: VaultId) -> wire::Table {
    let own_entries = |entries: &[Bytes], vault_of: fn(&[u8]) -> Result<VaultId, DecodeError>| {
        entries.iter().filter(|entry| vault_of(entry).is_ok_and(|owner| owner == vault)).cloned().collect()
    };
    wire::Table {
        vaults: own_entries(&table.vaults, |bytes| Ok(VaultCert::decode(bytes)?.vault())),
        vault_policies: own_entries(&table.vault_policies, |bytes| Ok(VaultPolicy::decode(bytes)?.vault())),
        revocations: own_entries(&table.revocations, |bytes| Ok(Revocation::decode(bytes)?.vault())),
        ..wire::Table::default()
    }
}

impl CopyState {
    /// Returns the vault that the state's certificate names.
    pub(super) fn vault(&self) -> Option<VaultId> {
        Some(VaultCert::decode(self.table.vaults.first()?).ok()?.vault())
    }

    /// Builds the state that follows this one, with the vault's current `heads` and `table` entries. `unneeded` become
    /// its leftovers, and `is_complete` means that the copy has all stripes that the new heads need.
    ///
    /// Returns `None` if no new state is needed: the heads and the table are the same, and this state already lists
    /// each leftover with the right time.
    pub(crate) fn next<'a>(
        &self,
        (mut heads, table): (Vec<SignedHead>, wire::Table),
        unneeded: impl Iterator<Item = &'a StripeId>,
        is_complete: bool,
        now_ms: u64,
    ) -> Option<Self> {
        heads.sort_by_key(SignedHead::id);
        heads.dedup();
        // Times name the state files, so they must increase even if the clock was set back.
        let time_ms = now_ms.max(self.time_ms.saturating_add(1));
        let mut leftovers = BTreeMap::new();
        for stripe in unneeded.map(id_prefix) {
            let since_ms = if is_complete { self.leftover_since_ms(&stripe).unwrap_or(time_ms) } else { NEVER_EXPIRES };
            leftovers.insert(stripe, since_ms);
        }
        let has_new_or_retimed_leftover = leftovers.iter().any(|(stripe, ms)| self.leftovers.get(stripe) != Some(ms));
        let has_changed = has_new_or_retimed_leftover || heads != self.heads || table != self.table;
        has_changed.then_some(Self { time_ms, heads, table, leftovers })
    }

    /// Returns since when a stripe has been a leftover. Returns `None` if it is not one, or if this state is
    /// incomplete. In both cases, the next complete state starts counting from its own time.
    fn leftover_since_ms(&self, stripe: &StripeIdPrefix) -> Option<u64> {
        self.leftovers.get(stripe).copied().filter(|since_ms| *since_ms != NEVER_EXPIRES)
    }

    /// Returns whether this state is incomplete and has leftovers, so that nothing in the copy may be deleted.
    pub(super) fn prevents_expiry(&self) -> bool {
        self.leftovers.values().any(|ms| *ms == NEVER_EXPIRES)
    }

    pub(crate) fn is_leftover(&self, stripe: &StripeId) -> bool {
        self.leftovers.contains_key(&id_prefix(stripe))
    }

    /// Returns those of the `stripes` that have been leftovers since `time_ms` or longer.
    pub(crate) fn unneeded_since(&self, time_ms: u64, stripes: &BTreeSet<StripeId>) -> Vec<StripeId> {
        let is_old = |stripe: &&StripeId| self.leftovers.get(&id_prefix(stripe)).is_some_and(|ms| *ms <= time_ms);
        stripes.iter().filter(is_old).copied().collect()
    }

    /// Encodes the state file. It has at most one vault policy and one certificate; a missing one is written as empty.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut encoder = Encoder::new();
        encoder.raw(MAGIC).u16(VERSION).u64(self.time_ms);
        encoder.varint(self.heads.len() as u64);
        for head in &self.heads {
            encoder.bytes(head.bytes());
        }
        encoder.varint(self.table.revocations.len() as u64);
        for revocation in &self.table.revocations {
            encoder.bytes(revocation);
        }
        encoder.bytes(first_or_empty(&self.table.vault_policies));
        encoder.varint(self.leftovers.len() as u64);
        for (stripe, since_ms) in &self.leftovers {
            encoder.raw(stripe).u64(*since_ms);
        }
        encoder.bytes(first_or_empty(&self.table.vaults));
        let checksum = blake3::hash(encoder.as_slice());
        encoder.raw(checksum.as_bytes());
        encoder.into_bytes()
    }

    /// Decodes a state file, and verifies its checksum and the signatures of its heads.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let body = verified_body(bytes).ok_or(DecodeError::Invalid { field: "state", why: "is damaged" })?;
        let mut input = Decoder::new(body);
        // No count or length can exceed the file's length.
        let max_len = bytes.len();
        input.version("state of a copy", VERSION)?;
        let mut state = Self { time_ms: input.u64("time")?, ..Self::default() };
        let read_record = |input: &mut Decoder<'_>| input.bytes("entry", max_len).map(Bytes::copy_from_slice);
        for _ in 0..input.count("heads", max_len)? {
            state.heads.push(SignedHead::decode(read_record(&mut input)?)?);
        }
        for _ in 0..input.count("revocations", max_len)? {
            state.table.revocations.push(read_record(&mut input)?);
        }
        let vault_policy = read_record(&mut input)?;
        if !vault_policy.is_empty() {
            state.table.vault_policies.push(vault_policy);
        }
        for _ in 0..input.count("leftovers", max_len)? {
            state.leftovers.insert(input.array("stripe")?, input.u64("time")?);
        }
        let certificate = read_record(&mut input)?;
        if !certificate.is_empty() {
            state.table.vaults.push(certificate);
        }
        input.finish().map(|()| state)
    }
}

fn first_or_empty(records: &[Bytes]) -> &[u8] {
    records.first().map_or(&[][..], |record| &record[..])
}

/// Returns the bytes between a state file's magic number and its checksum, or `None` if either of those is wrong.
fn verified_body(file: &[u8]) -> Option<&[u8]> {
    let (contents, checksum) = file.split_last_chunk::<CHECKSUM_LEN>()?;
    if blake3::hash(contents) != *checksum {
        return None;
    }
    contents.strip_prefix(MAGIC)
}
