//! A copy's record of one state of its vault, and the rule for what may be deleted.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use potluck_proto::cert::{Revocation, VaultCert};
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::head::SignedHead;
use potluck_proto::id::{StripeId, VaultId};
use potluck_proto::vault_policy::VaultPolicy;
use potluck_proto::wire;

const MAGIC: &[u8; 8] = b"potstate";
const VERSION: u16 = 1;
const SUM_LEN: usize = 32;

/// The time of each leftover of an incomplete state. It may be the last place of what that state has lost.
const NEVER: u64 = u64::MAX;

type Prefix = [u8; 8];

fn prefix(StripeId(id): &StripeId) -> Prefix {
    std::array::from_fn(|at| id[at])
}

/// One state of a copy.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Saved {
    /// When it was written, in milliseconds since 1970. It is later than that of the state before.
    pub(crate) time_ms: u64,
    /// The maximal heads, and the guests' former ones.
    pub(crate) heads: Vec<SignedHead>,
    /// The vault's certificate, its vault policy and its revocations.
    pub(crate) table: wire::Table,
    /// The stripes that it does not need, each with the time since which no state has.
    pub(super) leftovers: BTreeMap<Prefix, u64>,
}

/// The entries of a member table that a reader of this vault needs. They name no member.
pub(crate) fn of_vault(table: &wire::Table, vault: VaultId) -> wire::Table {
    let those = |entries: &[Bytes], owner: fn(&[u8]) -> Result<VaultId, DecodeError>| {
        entries.iter().filter(|entry| owner(entry).is_ok_and(|owner| owner == vault)).cloned().collect()
    };
    wire::Table {
        vaults: those(&table.vaults, |bytes| Ok(VaultCert::decode(bytes)?.vault())),
        vault_policies: those(&table.vault_policies, |bytes| Ok(VaultPolicy::decode(bytes)?.vault())),
        revocations: those(&table.revocations, |bytes| Ok(Revocation::decode(bytes)?.vault())),
        ..wire::Table::default()
    }
}

impl Saved {
    pub(super) fn vault(&self) -> Option<VaultId> {
        Some(VaultCert::decode(self.table.vaults.first()?).ok()?.vault())
    }

    /// The state that follows this one, if it says anything new. The copy has the `unneeded` stripes besides its own.
    pub(crate) fn next<'a>(
        &self,
        (mut heads, table): (Vec<SignedHead>, wire::Table),
        unneeded: impl Iterator<Item = &'a StripeId>,
        is_complete: bool,
        now_ms: u64,
    ) -> Option<Self> {
        heads.sort_by_key(SignedHead::id);
        heads.dedup();
        let time_ms = now_ms.max(self.time_ms.saturating_add(1));
        let since_ms = |stripe: Prefix| match is_complete {
            true => self.leftovers.get(&stripe).copied().filter(|ms| *ms != NEVER).unwrap_or(time_ms),
            false => NEVER,
        };
        let leftovers = BTreeMap::from_iter(unneeded.map(prefix).map(|stripe| (stripe, since_ms(stripe))));
        let has_new_time = leftovers.iter().any(|(stripe, ms)| self.leftovers.get(stripe) != Some(ms));
        (has_new_time || heads != self.heads || table != self.table).then_some(Self {
            time_ms,
            heads,
            table,
            leftovers,
        })
    }

    /// Whether it lacks lost data, which earlier states may have.
    pub(super) fn holds_leftovers_back(&self) -> bool {
        self.leftovers.values().any(|ms| *ms == NEVER)
    }

    pub(crate) fn is_leftover(&self, stripe: &StripeId) -> bool {
        self.leftovers.contains_key(&prefix(stripe))
    }

    /// Those of these stripes that no state has needed after this time.
    pub(crate) fn unneeded_by(&self, time_ms: u64, stripes: &BTreeSet<StripeId>) -> Vec<StripeId> {
        let is_old = |stripe: &&StripeId| self.leftovers.get(&prefix(stripe)).is_some_and(|ms| *ms <= time_ms);
        stripes.iter().filter(is_old).copied().collect()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut encoder = Encoder::new();
        encoder.raw(MAGIC).u16(VERSION).u64(self.time_ms).varint(self.heads.len() as u64);
        self.heads.iter().for_each(|head| _ = encoder.bytes(head.bytes()));
        encoder.varint(self.table.revocations.len() as u64);
        self.table.revocations.iter().for_each(|revocation| _ = encoder.bytes(revocation));
        encoder.bytes(self.table.vault_policies.first().map_or(&[], |it| it)).varint(self.leftovers.len() as u64);
        self.leftovers.iter().for_each(|(stripe, since_ms)| _ = encoder.raw(stripe).u64(*since_ms));
        encoder.bytes(self.table.vaults.first().map_or(&[], |it| it));
        let sum = blake3::hash(encoder.as_slice());
        encoder.raw(sum.as_bytes());
        encoder.into_bytes()
    }

    /// Reads a state's file. It checks the signatures of the heads.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let body = bytes.split_last_chunk::<SUM_LEN>().filter(|(body, sum)| blake3::hash(body) == **sum);
        let body = body.and_then(|(body, _)| body.strip_prefix(MAGIC));
        let mut input = Decoder::new(body.ok_or(DecodeError::Invalid { field: "state", why: "is damaged" })?);
        let most = bytes.len();
        input.version("state of a copy", VERSION)?;
        let mut saved = Self { time_ms: input.u64("time")?, ..Self::default() };
        let entry = |input: &mut Decoder<'_>| input.bytes("entry", most).map(Bytes::copy_from_slice);
        for _ in 0..input.count("heads", most)? {
            saved.heads.push(SignedHead::decode(entry(&mut input)?)?);
        }
        for _ in 0..input.count("revocations", most)? {
            saved.table.revocations.push(entry(&mut input)?);
        }
        saved.table.vault_policies.extend(Some(entry(&mut input)?).filter(|vault_policy| !vault_policy.is_empty()));
        for _ in 0..input.count("leftovers", most)? {
            saved.leftovers.insert(input.array("stripe")?, input.u64("time")?);
        }
        saved.table.vaults.extend(Some(entry(&mut input)?).filter(|cert| !cert.is_empty()));
        input.finish().map(|()| saved)
    }
}
