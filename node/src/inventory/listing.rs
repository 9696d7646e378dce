//! Maintains the inventory's *list*: the stripes of each vault whose upload was acknowledged. The list lets a head
//! replica notice the loss of a stripe even if all its holders are gone.
//!
//! The list is kept twice, and this file keeps both in step:
//!
//! - In memory, each stripe has a *row*, found by the first eight bytes of its id. The row's `class` has its scheme,
//!   its holders and whether it is listed. Each vault also has checksums of its listed ids, which replicas compare.
//! - The inventory file has an *entry* with the full id. An entry is *outdated* once a live set has dropped its stripe,
//!   or the stripe is listed again under a newer live set. The file is rewritten when most entries are outdated.
//!
//! A vault is identified by its *tag*, the first eight bytes of its id. The *sources* are the nodes that are polled for
//! their shards, and a row names each holder by the small number that `Sources` has given it.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use tokio::time::Instant;

use super::file::{FileEntry, pages_newest_first};
use super::stripes::{Claimant, ListState, prefix};
use super::vault::ListChange;
use super::{Inventory, InventoryState, ListedStripe, ROWS_PER_LOCK, UNPROVEN_LIMIT};
use crate::store::VaultTag;

/// The maximum number of entries that wait in memory while the file cannot be written.
const UNWRITTEN_LIMIT: usize = 1 << 16;

/// The file is rewritten once its outdated entries outnumber the current ones by more than this.
const REWRITE_SLACK: u64 = 1024;

/// A node that lacks a whole list accepts it from one replica at a time. That replica stays the sender for this long
/// after each part.
const SENDER_LEASE: Duration = Duration::from_secs(15);

impl ListedStripe {
    /// Returns its live set's number in the 32 bits that a row has for it.
    fn live_set_u32(&self) -> u32 {
        self.live_set.try_into().unwrap_or(u32::MAX)
    }
}

impl Inventory {
    /// Returns whether a stripe's upload is known to have been acknowledged.
    pub(crate) fn is_listed(&self, vault: VaultTag, stripe: &StripeId) -> bool {
        let state = self.state.lock();
        let list_state = state.vaults.get(&vault).and_then(|inventory| inventory.stripes.list_state(prefix(stripe)));
        list_state == Some(ListState::Listed)
    }

    /// Returns a vault's list as 256 checksums, one for each first byte of a stripe id. Returns `None` until the file
    /// is loaded.
    pub(crate) fn list_checksums(&self, vault: VaultTag) -> Option<Vec<u64>> {
        let state = self.state.lock();
        state.is_loaded.then(|| {
            state.vaults.get(&vault).map_or_else(|| vec![0; 256], |inventory| inventory.list_checksums.clone())
        })
    }

    /// Returns whether `replica` may send a vault's list: false while another replica has the lease. If the answer is
    /// true and its call contained stripes (`has_sent_stripes`), `replica` gets the lease for `SENDER_LEASE`.
    pub(crate) fn try_accept_sender(&self, vault: VaultTag, replica: NodeId, has_sent_stripes: bool) -> bool {
        let senders = &mut self.state.lock().list_senders;
        let has_other_sender =
            senders.get(&vault).is_some_and(|(sender, sent_at)| *sender != replica && sent_at.elapsed() < SENDER_LEASE);
        if has_sent_stripes && !has_other_sender {
            senders.insert(vault, (replica, Instant::now()));
        }
        !has_other_sender
    }

    /// Adds stripes to a vault's list. Blocks on the disk.
    ///
    /// Returns false if some were left out because too many listed stripes have no holder. Their holders will report
    /// them.
    pub(crate) fn add_to_list(&self, tag: VaultTag, stripes: &[ListedStripe]) -> bool {
        let mut has_listed_all = true;
        let mut has_changed = false;
        let mut state = self.state.lock();
        // A listed stripe without any holder is *unproven*: only the writer or replica that lists it
        // (`Claimant::Lister`) says that it exists. Their number is limited, so that a liar cannot fill this node's
        // memory.
        let mut unproven_allowance = UNPROVEN_LIMIT.saturating_sub(state.unproven_count(Claimant::Lister));
        let InventoryState { vaults, sources, unwritten_entries, outdated_entry_count, .. } = &mut *state;
        let vault = vaults.entry(tag).or_default();
        for entry in stripes {
            let is_unknown = vault.stripes.list_state(prefix(&entry.stripe)).is_none();
            if is_unknown {
                if unproven_allowance == 0 {
                    has_listed_all = false;
                    continue;
                }
                unproven_allowance -= 1;
            }
            match vault.add_to_list(&entry.stripe, entry.live_set_u32(), entry.bytes) {
                ListChange::Unchanged => continue,
                ListChange::Renumbered => *outdated_entry_count += 1,
                // Ask all nodes for their shards, to find the new stripe's holders.
                ListChange::Added { has_unknown_holders: true } => sources.poll_all(),
                ListChange::Added { has_unknown_holders: false } => {}
            }
            if unwritten_entries.len() < UNWRITTEN_LIMIT {
                unwritten_entries.push((tag, *entry));
            }
            has_changed = true;
        }
        // Repair and `save_holders` watch the version for changes.
        state.version += u64::from(has_changed);
        drop(state);
        if has_changed {
            self.poll_due.notify_one();
            self.replication_due.notify_one();
            self.flush_list();
        }
        has_listed_all
    }

    /// Appends the pending entries to the file, unless another thread is using it. Blocks on the disk.
    pub(crate) fn flush_list(&self) {
        while let Ok(mut file) = self.file.try_lock() {
            let entries = std::mem::take(&mut self.state.lock().unwritten_entries);
            if entries.is_empty() {
                return;
            }
            if let Err(error) = file.append(&entries) {
                tracing::warn!(%error, "the list of acknowledged stripes cannot be written: peers have it too");
                self.state.lock().unwritten_entries.extend(entries);
                return;
            }
        }
    }

    pub(crate) fn has_unwritten(&self) -> bool {
        !self.state.lock().unwritten_entries.is_empty()
    }

    /// Returns the number of entries in the file. Blocks while the file is in use.
    pub(crate) fn file_len(&self) -> u64 {
        self.flush_list();
        self.file().len()
    }

    /// Reads a range of the file, and returns the current entries whose vault is `wanted`. Blocks on the disk.
    pub(crate) fn read_entries(
        &self,
        range: Range<u64>,
        wanted: &dyn Fn(VaultTag) -> bool,
    ) -> io::Result<Vec<FileEntry>> {
        let mut entries = self.file().read(range, wanted)?;
        self.retain_current(&mut entries);
        Ok(entries)
    }

    /// Removes the outdated entries.
    fn retain_current(&self, entries: &mut Vec<FileEntry>) {
        let state = self.state.lock();
        entries.retain(|(tag, entry)| {
            let stripe = state.vaults.get(tag).and_then(|vault| vault.stripes.get(prefix(&entry.stripe)));
            stripe.is_some_and(|stripe| {
                stripe.class.list_state == ListState::Listed && stripe.live_set_number == entry.live_set_u32()
            })
        });
    }

    /// Loads the list and the saved holders. Until then the inventory knows only newly listed stripes. Blocks on the
    /// disk.
    pub(crate) fn load(&self) {
        let had_entries = self.file().had_entries_at_open();
        if let Err(error) = self.load_holders() {
            tracing::warn!(%error, "the saved holders cannot be read: the nodes are asked again");
        }
        let entry_count = self.file_len();
        let mut intact_count = 0;
        for page in pages_newest_first(0..entry_count) {
            let entries = self.file().read(page, &|_| true).unwrap_or_else(|error| {
                tracing::warn!(%error, "the list of acknowledged stripes cannot be read: peers have it too");
                Vec::new()
            });
            let state = &mut *self.state.lock();
            intact_count += entries.len() as u64;
            for (tag, entry) in entries {
                let vault = state.vaults.entry(tag).or_default();
                let change = vault.add_to_list(&entry.stripe, entry.live_set_u32(), entry.bytes);
                // Unless the stripe is new, either this entry or an earlier one is outdated.
                if matches!(change, ListChange::Unchanged | ListChange::Renumbered) {
                    state.outdated_entry_count += 1;
                }
            }
        }
        let mut state = self.state.lock();
        let is_file_damaged = intact_count < entry_count;
        if is_file_damaged || !had_entries {
            // The list now counts as incomplete, until other nodes have filled it.
            state.completeness.record_lost_list(Instant::now());
        }
        state.outdated_entry_count += entry_count - intact_count;
        state.version += 1;
        state.is_loaded = true;
        state.saved_version = state.version;
        drop(state);
        self.wake_waiters();
    }

    /// Drops the stripes that a vault's live set omits, and forgets the holders that are no longer members. If this
    /// node no longer keeps track of the vault's holders, it forgets them all. Blocks on the disk.
    ///
    /// The rows are changed in batches, so that the lock is never held for long.
    pub(crate) fn clean_up_vault(&self, tag: VaultTag) -> io::Result<()> {
        let mut next_batch = Some(0);
        let mut dropped = Vec::new();
        // A newer live set may arrive between batches, and then misses the earlier rows. So only the live set of the
        // first batch is recorded as applied.
        let mut live_set_at_start = None;
        while let Some(first_prefix) = next_batch {
            let InventoryState { vaults, sources, tracked_vaults, version, .. } = &mut *self.state.lock();
            let Some(vault) = vaults.get_mut(&tag) else { return Ok(()) };
            let newest_live_set = vault.live_set.as_ref().map_or(0, |live_set| live_set.number());
            let live_set_number = *live_set_at_start.get_or_insert(newest_live_set);
            let is_tracked = tracked_vaults.contains(&tag);
            let is_member_by_number = sources.membership_by_number();
            let should_keep_holder = |number| is_tracked && is_member_by_number[usize::from(number)];
            next_batch = vault.clean_up_batch(first_prefix, ROWS_PER_LOCK, &should_keep_holder, &mut dropped);
            if next_batch.is_none() {
                vault.applied_live_set = live_set_number;
            }
            *version += 1;
        }
        self.wake_waiters();
        self.state.lock().outdated_entry_count += dropped.len() as u64;
        self.remove_from_checksums(tag, dropped.into_iter().collect())?;
        self.rewrite_if_bloated()
    }

    /// Removes the stripes with the `dropped` prefixes from the checksums. That needs their full ids, which only the
    /// file has.
    fn remove_from_checksums(&self, tag: VaultTag, mut dropped: BTreeSet<u64>) -> io::Result<()> {
        for page in pages_newest_first(0..self.file_len()) {
            if dropped.is_empty() {
                break;
            }
            let entries = self.file().read(page, &|vault| vault == tag)?;
            let mut state = self.state.lock();
            let vault = state.vaults.entry(tag).or_default();
            for (_, entry) in entries {
                if dropped.remove(&prefix(&entry.stripe)) {
                    // The checksums are XORs, so adding a stripe again removes it.
                    vault.toggle_in_checksum(&entry.stripe);
                }
            }
        }
        self.replication_due.notify_one();
        Ok(())
    }

    /// Rewrites the file if most of its entries are outdated. Blocks on the disk.
    pub(super) fn rewrite_if_bloated(&self) -> io::Result<()> {
        let mut file = self.file();
        let outdated = self.state.lock().outdated_entry_count;
        let is_bloated = 2 * outdated > file.len() + REWRITE_SLACK;
        if is_bloated {
            file.rewrite(&|entries| self.retain_current(entries))?;
            self.state.lock().outdated_entry_count -= outdated;
        }
        Ok(())
    }
}
