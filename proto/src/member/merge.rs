//! Converts the member table to its wire form, hashes it, and merges a received table into it.
//!
//! On the wire, a table is one list of signed *entries* for each kind: records, certificates, votes and so on. A merge
//! verifies each entry that is new, and passes it to the table's rule for that kind.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{MemberTable, RemovalStatement, SignedRecord};
use crate::cert::delegation::Delegation;
use crate::cert::{Revocation, VaultCert};
use crate::encoding::DecodeError;
use crate::id::Digest;
use crate::records::admin_record::AdminRecord;
use crate::records::advertisement::SignedAdvertisement;
use crate::records::loss_vote::LossVote;
use crate::records::vault_ending::VaultEnding;
use crate::records::vault_policy::VaultPolicy;
use crate::wire;

/// The part of the budget of `merge_within` that an entry with a bad signature uses up. An honest table has no such
/// entry.
pub(crate) const FORGED_ENTRY_COST: usize = 64;

/// The result of a merge.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MergeStats {
    /// Entries that were new.
    pub added: usize,
    /// Entries that could not be decoded, because they are damaged, forged or too long. Valid entries that the table
    /// does not want, such as those of another cluster, are not counted.
    pub refused: usize,
}

impl MemberTable {
    /// Adds every valid entry of `table`.
    pub fn merge(&mut self, table: &wire::Table) -> MergeStats {
        self.merge_within(table, usize::MAX)
    }

    /// Like [`MemberTable::merge`], but limits the work that a hostile sender can cause.
    ///
    /// Each entry that adds nothing uses up one unit of `budget`, and a forged one uses `FORGED_ENTRY_COST`. Once the
    /// budget is spent, at most one more unknown entry of each kind is checked.
    pub fn merge_within(&mut self, table: &wire::Table, budget: usize) -> MergeStats {
        // Most entries are known already, and equal bytes need no signature check.
        let current_entries = self.to_wire();
        let known = entries_by_kind(&current_entries).into_iter().flatten().map(|entry| &entry[..]).collect();
        let mut merge = Merge { known, budget, stats: MergeStats::default() };

        // Each kind of entry comes after the kinds that it refers to.
        merge.add_all(&table.delegations, Delegation::decode, |entry| self.insert_delegation(entry));
        merge.add_all(&table.vaults, VaultCert::decode, |entry| self.insert_vault(entry));
        merge.add_all(&table.records, SignedRecord::decode, |entry| self.insert_record(entry));
        merge.add_all(&table.statements, RemovalStatement::decode, |entry| self.insert_removal(entry));
        merge.add_all(&table.votes, LossVote::decode, |entry| self.insert_vote(entry));
        merge.add_all(&table.revocations, Revocation::decode, |entry| self.add_revocation(entry));
        merge.add_all(&table.endings, VaultEnding::decode, |entry| self.add_ending(entry));
        merge.add_all(&table.advertisement, SignedAdvertisement::decode, |entry| self.add_advertisement(entry));
        merge.add_all(&table.admin_records, AdminRecord::decode, |entry| self.insert_admin_record(entry));
        merge.add_all(&table.vault_policies, VaultPolicy::decode, |entry| self.insert_vault_policy(entry));

        if merge.stats.added > 0 {
            // The table keeps only a few of the certificates that a dismissed delegate has signed. Drop the others only
            // now, because a dismissal comes with renewed certificates for its vaults, and those are merged after it.
            self.drop_surplus_certificates();
            self.count_votes();
        }
        merge.stats
    }

    /// Returns the whole table in wire form.
    #[must_use]
    pub fn to_wire(&self) -> wire::Table {
        self.to_wire_filtered(|_| true)
    }

    /// Returns the entries that `is_wanted` accepts, in wire form.
    pub(super) fn to_wire_filtered(&self, is_wanted: impl Fn(&[u8]) -> bool) -> wire::Table {
        let bytes_if_wanted = |entry: &Bytes| is_wanted(entry).then(|| entry.clone());
        wire::Table {
            records: self.records.values().filter_map(|record| bytes_if_wanted(&record.bytes)).collect(),
            statements: self.removals.values().filter_map(|statement| bytes_if_wanted(&statement.bytes)).collect(),
            vaults: self.vaults.values().filter_map(|cert| bytes_if_wanted(cert.as_bytes())).collect(),
            revocations: self
                .revocations
                .values()
                .filter_map(|revocation| bytes_if_wanted(revocation.as_bytes()))
                .collect(),
            votes: self.votes.values().filter_map(|vote| bytes_if_wanted(vote.as_bytes())).collect(),
            endings: self.endings.values().filter_map(|ending| bytes_if_wanted(ending.as_bytes())).collect(),
            advertisement: self.advertisements.values().filter_map(|signed| bytes_if_wanted(&signed.bytes)).collect(),
            delegations: self
                .delegations
                .values()
                .filter_map(|delegation| bytes_if_wanted(delegation.as_bytes()))
                .collect(),
            admin_records: self
                .admin_records
                .values()
                .filter_map(|admin_record| bytes_if_wanted(&admin_record.bytes))
                .collect(),
            vault_policies: self
                .vault_policies
                .values()
                .filter_map(|vault_policy| bytes_if_wanted(vault_policy.as_bytes()))
                .collect(),
        }
    }

    /// Returns a hash of the whole table. Equal tables have equal digests.
    #[must_use]
    pub fn digest(&self) -> Digest {
        let mut hasher = blake3::Hasher::new();
        let table = self.to_wire();
        let [required @ .., endings, advertisement, delegations, admin_records, vault_policies] =
            entries_by_kind(&table);
        // The format leaves these parts out of the digest while they are empty.
        let optional = [endings, advertisement, delegations, admin_records, vault_policies]
            .into_iter()
            .filter(|part| !part.is_empty());
        for part in required.into_iter().chain(optional) {
            hasher.update(&(part.len() as u64).to_le_bytes());
            for bytes in part {
                hasher.update(blake3::hash(bytes).as_bytes());
            }
        }
        Digest(*hasher.finalize().as_bytes())
    }
}

/// The progress of one merge.
struct Merge<'a> {
    /// The entries that the table had before.
    known: BTreeSet<&'a [u8]>,
    /// How many more useless entries may be checked.
    budget: usize,
    stats: MergeStats,
}

impl Merge<'_> {
    /// Decodes the unknown `entries` of one kind and passes them to `insert`, which returns whether an entry was new.
    fn add_all<T>(
        &mut self,
        entries: &[Bytes],
        decode: fn(&[u8]) -> Result<T, DecodeError>,
        mut insert: impl FnMut(T) -> bool,
    ) {
        for entry in entries {
            if self.known.contains(&entry[..]) {
                continue;
            }
            match decode(entry).map(&mut insert) {
                Ok(true) => self.stats.added += 1,
                Ok(false) => self.budget = self.budget.saturating_sub(1),
                Err(error) => {
                    self.stats.refused += 1;
                    let cost = if matches!(error, DecodeError::Signature(_)) { FORGED_ENTRY_COST } else { 1 };
                    self.budget = self.budget.saturating_sub(cost);
                }
            }
            if self.budget == 0 {
                return;
            }
        }
    }
}

/// Returns the entries of a table by kind, in the order in which its digest hashes them.
pub(super) fn entries_by_kind(table: &wire::Table) -> [&Vec<Bytes>; 10] {
    [
        &table.records,
        &table.statements,
        &table.vaults,
        &table.revocations,
        &table.votes,
        &table.endings,
        &table.advertisement,
        &table.delegations,
        &table.admin_records,
        &table.vault_policies,
    ]
}
