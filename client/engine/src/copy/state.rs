//! The state files of a *copy* (an encrypted replica of a vault in a local folder). Each update of the copy writes one
//! *state*, with the vault's heads at that time. It is *incomplete* if it needs stripes that were lost.
//!
//! A state also lists its *leftovers*: stripes that are in the copy but that the state does not need, each with the
//! time since which it has been unneeded. A stripe is deleted only after all states from before that time are gone.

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

/// The time given to the leftovers of an incomplete state, so that they never expire. They may hold the last copy of
/// the data that the state has lost.
const NEVER: u64 = u64::MAX;

/// The first bytes of a stripe id, by which a state lists a leftover.
type StripeIdPrefix = [u8; 8];

fn prefix(StripeId(id): &StripeId) -> StripeIdPrefix {
    std::array::from_fn(|at| id[at])
}

/// One state of a copy.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct CopyState {
    /// When it was written, in milliseconds since 1970. It is later than that of the state before.
    pub(crate) time_ms: u64,
    /// The heads that no other head supersedes. It also has the heads that a guest device has replaced by newer ones,
    /// if no owner has merged their snapshots yet, because the guest's newest head may lack those snapshots.
    pub(crate) heads: Vec<SignedHead>,
    /// The vault's certificate, its vault policy and its revocations.
    pub(crate) table: wire::Table,
    /// The stripes that this state does not need, each with the time since which no state has needed it.
    pub(super) leftovers: BTreeMap<StripeIdPrefix, u64>,
}

/// Returns the member table entries that a reader of `vault` needs. They reveal nothing about the members.
pub(crate) fn vault_entries(table: &wire::Table, vault: VaultId) -> wire::Table {
    let own_entries = |entries: &[Bytes], owner: fn(&[u8]) -> Result<VaultId, DecodeError>| {
        entries.iter().filter(|entry| owner(entry).is_ok_and(|owner| owner == vault)).cloned().collect()
    };
    wire::Table {
        vaults: own_entries(&table.vaults, |bytes| Ok(VaultCert::decode(bytes)?.vault())),
        vault_policies: own_entries(&table.vault_policies, |bytes| Ok(VaultPolicy::decode(bytes)?.vault())),
        revocations: own_entries(&table.revocations, |bytes| Ok(Revocation::decode(bytes)?.vault())),
        ..wire::Table::default()
    }
}

impl CopyState {
    pub(super) fn vault(&self) -> Option<VaultId> {
        Some(VaultCert::decode(self.table.vaults.first()?).ok()?.vault())
    }

    /// Builds the state that follows this one, or returns `None` if nothing has changed. `unneeded` are the copy's
    /// stripes that the new state does not refer to.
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
        // A stripe that was already a leftover keeps its time.
        let since_ms = |stripe: StripeIdPrefix| {
            if !is_complete {
                return NEVER;
            }
            self.leftovers.get(&stripe).copied().filter(|ms| *ms != NEVER).unwrap_or(time_ms)
        };
        let leftovers = BTreeMap::from_iter(unneeded.map(prefix).map(|stripe| (stripe, since_ms(stripe))));
        let has_new_time = leftovers.iter().any(|(stripe, ms)| self.leftovers.get(stripe) != Some(ms));
        let has_changed = has_new_time || heads != self.heads || table != self.table;
        has_changed.then_some(Self { time_ms, heads, table, leftovers })
    }

    /// Returns whether this state is incomplete and has leftovers. Those may hold its lost data, so nothing may expire.
    pub(super) fn prevents_expiry(&self) -> bool {
        self.leftovers.values().any(|ms| *ms == NEVER)
    }

    pub(crate) fn is_leftover(&self, stripe: &StripeId) -> bool {
        self.leftovers.contains_key(&prefix(stripe))
    }

    /// Returns the `stripes` that no state has needed after `time_ms`.
    pub(crate) fn unneeded_since(&self, time_ms: u64, stripes: &BTreeSet<StripeId>) -> Vec<StripeId> {
        let is_old = |stripe: &&StripeId| self.leftovers.get(&prefix(stripe)).is_some_and(|ms| *ms <= time_ms);
        stripes.iter().filter(is_old).copied().collect()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut encoder = Encoder::new();
        encoder.raw(MAGIC).u16(VERSION).u64(self.time_ms).varint(self.heads.len() as u64);
        for head in &self.heads {
            encoder.bytes(head.bytes());
        }
        encoder.varint(self.table.revocations.len() as u64);
        for revocation in &self.table.revocations {
            encoder.bytes(revocation);
        }
        encoder.bytes(self.table.vault_policies.first().map_or(&[], |bytes| bytes)).varint(self.leftovers.len() as u64);
        for (stripe, since_ms) in &self.leftovers {
            encoder.raw(stripe).u64(*since_ms);
        }
        encoder.bytes(self.table.vaults.first().map_or(&[], |bytes| bytes));
        let checksum = blake3::hash(encoder.as_slice());
        encoder.raw(checksum.as_bytes());
        encoder.into_bytes()
    }

    /// Decodes a state file, and verifies its checksum and the signatures of its heads.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let body = bytes.split_last_chunk::<CHECKSUM_LEN>().filter(|(body, checksum)| blake3::hash(body) == **checksum);
        let body = body.and_then(|(body, _)| body.strip_prefix(MAGIC));
        let mut input = Decoder::new(body.ok_or(DecodeError::Invalid { field: "state", why: "is damaged" })?);
        let max_len = bytes.len();
        input.version("state of a copy", VERSION)?;
        let mut state = Self { time_ms: input.u64("time")?, ..Self::default() };
        let entry = |input: &mut Decoder<'_>| input.bytes("entry", max_len).map(Bytes::copy_from_slice);
        for _ in 0..input.count("heads", max_len)? {
            state.heads.push(SignedHead::decode(entry(&mut input)?)?);
        }
        for _ in 0..input.count("revocations", max_len)? {
            state.table.revocations.push(entry(&mut input)?);
        }
        state.table.vault_policies.extend(Some(entry(&mut input)?).filter(|vault_policy| !vault_policy.is_empty()));
        for _ in 0..input.count("leftovers", max_len)? {
            state.leftovers.insert(input.array("stripe")?, input.u64("time")?);
        }
        state.table.vaults.extend(Some(entry(&mut input)?).filter(|cert| !cert.is_empty()));
        input.finish().map(|()| state)
    }
}
