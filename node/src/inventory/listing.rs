//! Maintains the inventory's *list*: the stripes of each vault whose upload was acknowledged. It adds new stripes and
//! removes pruned ones, keeping memory and the inventory file in step.
//!
//! An entry of the file is *outdated* once its stripe is pruned, or listed again under a newer live set. The file is
//! rewritten when most entries are.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use tokio::time::Instant;

use super::file::{FileEntry, pages};
use super::stripes::{ListState, prefix};
use super::{EnrolledStripe, Inventory, InventoryState, ROWS_PER_LOCK, UNPROVEN_LIMIT};
use crate::store::VaultTag;

/// The maximum number of entries that wait in memory while the file cannot be written.
const UNWRITTEN_LIMIT: usize = 1 << 16;

/// This many outdated entries are never worth a rewrite.
const REWRITE_SLACK: u64 = 1024;

/// How long other replicas are refused after one has sent a part of a list that this node lacks entirely.
const FILL_LEASE: Duration = Duration::from_secs(15);

impl EnrolledStripe {
    /// Its live set as a row keeps it. Live sets are numbered from 1, so 32 bits are enough.
    fn short_live_set(&self) -> u32 {
        self.live_set.try_into().unwrap_or(u32::MAX)
    }
}

impl Inventory {
    /// Returns whether a stripe's put is known to have been acknowledged.
    pub(crate) fn lists(&self, vault: VaultTag, stripe: &StripeId) -> bool {
        self.state.lock().vaults.get(&vault).and_then(|entry| entry.stripes.need(prefix(stripe)))
            == Some(ListState::Listed)
    }

    /// Returns a vault's list as 256 checksums (`Enroll.sums` in the wire schema), or `None` until the file is loaded.
    pub(crate) fn sums(&self, vault: VaultTag) -> Option<Vec<u64>> {
        let state = self.state.lock();
        state.is_loaded.then(|| state.vaults.get(&vault).map_or_else(|| vec![0; 256], |entry| entry.sums.clone()))
    }

    /// Returns whether some other replica is already sending a vault's list. If none is, and the call of this `replica`
    /// has brought stripes (`fills`), it becomes the sender.
    pub(crate) fn is_filled_by_another(&self, vault: VaultTag, replica: NodeId, fills: bool) -> bool {
        let fillers = &mut self.state.lock().fillers;
        let is_taken = fillers.get(&vault).is_some_and(|(node, at)| *node != replica && at.elapsed() < FILL_LEASE);
        if fills && !is_taken {
            fillers.insert(vault, (replica, Instant::now()));
        }
        is_taken
    }

    /// Adds stripes to a vault's list. Blocks on the disk.
    ///
    /// Returns false if some were left out because too many listed stripes have no holder. Their holders will report
    /// them.
    pub(crate) fn list(&self, tag: VaultTag, stripes: &[EnrolledStripe]) -> bool {
        let mut has_listed_all = true;
        let mut has_changed = false;
        let mut state = self.state.lock();
        let mut room = UNPROVEN_LIMIT.saturating_sub(state.unproven(None));
        let InventoryState { vaults, sources, unwritten, outdated, .. } = &mut *state;
        let vault = vaults.entry(tag).or_default();
        for entry in stripes {
            if vault.stripes.need(prefix(&entry.stripe)).is_none() {
                has_listed_all &= room > 0;
                let Some(left) = room.checked_sub(1) else { continue };
                room = left;
            }
            let Some(before) = vault.list(&entry.stripe, entry.short_live_set(), entry.bytes) else { continue };
            if before.class.need == ListState::Listed {
                *outdated += 1;
            } else if before.class.scheme.is_none_or(|scheme| before.class.holders().count() < scheme.n()) {
                // Some holders of the newly listed stripe are still unknown, so ask all nodes.
                sources.poll_all();
            }
            if unwritten.len() < UNWRITTEN_LIMIT {
                unwritten.push((tag, *entry));
            }
            has_changed = true;
        }
        state.version += u64::from(has_changed);
        drop(state);
        if has_changed {
            self.poll_due.notify_one();
            self.replication_due.notify_one();
            self.flush();
        }
        has_listed_all
    }

    /// Appends the pending entries to the file, unless another thread is using it. Blocks on the disk.
    pub(crate) fn flush(&self) {
        while let Ok(mut book) = self.file.try_lock() {
            let lines = std::mem::take(&mut self.state.lock().unwritten);
            if lines.is_empty() {
                return;
            }
            if let Err(error) = book.append(&lines) {
                tracing::warn!(%error, "the list of acknowledged stripes cannot be written: peers have it too");
                self.state.lock().unwritten.extend(lines);
                return;
            }
        }
    }

    pub(crate) fn has_unwritten(&self) -> bool {
        !self.state.lock().unwritten.is_empty()
    }

    /// Returns the number of entries in the file. Blocks while the file is in use.
    pub(crate) fn file_len(&self) -> u64 {
        self.flush();
        self.file().len()
    }

    /// Reads a range of the file, and returns the current entries whose vault is `wanted`. Blocks on the disk.
    pub(crate) fn read(&self, lines: Range<u64>, wanted: &dyn Fn(VaultTag) -> bool) -> io::Result<Vec<FileEntry>> {
        let mut lines = self.file().read(lines, wanted)?;
        self.retain_current(&mut lines);
        Ok(lines)
    }

    fn retain_current(&self, lines: &mut Vec<FileEntry>) {
        let state = self.state.lock();
        lines.retain(|(tag, entry)| {
            let stripe = state.vaults.get(tag).and_then(|vault| vault.stripes.get(prefix(&entry.stripe)));
            stripe.is_some_and(|stripe| {
                stripe.class.need == ListState::Listed && stripe.live_set == entry.short_live_set()
            })
        });
    }

    /// Loads the list and the saved holders. Until then the inventory knows only newly listed stripes. Blocks on the
    /// disk.
    pub(crate) fn load(&self) {
        let had_lines = self.file().was_there();
        if let Err(error) = self.load_holders() {
            tracing::warn!(%error, "the saved holders cannot be read: the nodes are asked again");
        }
        let all = self.file_len();
        let mut intact = 0;
        for page in pages(0..all) {
            let lines = self.file().read(page, &|_| true).unwrap_or_else(|error| {
                tracing::warn!(%error, "the list of acknowledged stripes cannot be read: peers have it too");
                Vec::new()
            });
            let state = &mut *self.state.lock();
            intact += lines.len() as u64;
            for (tag, entry) in lines {
                let before =
                    state.vaults.entry(tag).or_default().list(&entry.stripe, entry.short_live_set(), entry.bytes);
                state.outdated += u64::from(before.is_none_or(|before| before.class.need == ListState::Listed));
            }
        }
        let mut state = self.state.lock();
        if intact < all || !had_lines {
            state.assurance.note_gap(Instant::now());
        }
        state.outdated += all - intact;
        state.version += 1;
        state.is_loaded = true;
        state.saved = state.version;
        drop(state);
        self.progress.send_replace(());
    }

    /// Applies a vault's live set to its stripes, and drops the holders that are no longer members. Blocks on the disk.
    pub(crate) fn revise(&self, tag: VaultTag) -> io::Result<()> {
        let mut next = Some(0);
        let mut dropped = Vec::new();
        let mut live_set = None;
        while let Some(first) = next {
            let InventoryState { vaults, sources, counted, version, .. } = &mut *self.state.lock();
            let Some(vault) = vaults.get_mut(&tag) else { return Ok(()) };
            let number = *live_set.get_or_insert(vault.live_set.as_ref().map_or(0, |live_set| live_set.number()));
            let keep =
                Vec::from_iter((0..=u16::MAX).take(sources.numbered.len()).map(|entry| sources.node(entry).is_some()));
            let is_counted = counted.contains(&tag);
            next = vault.revise((first, ROWS_PER_LOCK), &|node| is_counted && keep[usize::from(node)], &mut dropped);
            if next.is_none() {
                vault.applied_live_set = number;
            }
            *version += 1;
        }
        self.progress.send_replace(());
        self.state.lock().outdated += dropped.len() as u64;
        self.remove_from_sums(tag, dropped.into_iter().collect())?;
        self.rewrite_if_bloated()
    }

    /// Removes pruned stripes from the checksums. That needs their full ids, which only the file has.
    fn remove_from_sums(&self, tag: VaultTag, mut dropped: BTreeSet<u64>) -> io::Result<()> {
        for page in pages(0..self.file_len()) {
            if dropped.is_empty() {
                break;
            }
            let lines = self.file().read(page, &|vault| vault == tag)?;
            let mut state = self.state.lock();
            let vault = state.vaults.entry(tag).or_default();
            for (_, entry) in lines {
                if dropped.remove(&prefix(&entry.stripe)) {
                    vault.toggle(&entry.stripe);
                }
            }
        }
        self.replication_due.notify_one();
        Ok(())
    }

    /// Rewrites the file if most of its entries are outdated. Blocks on the disk.
    pub(super) fn rewrite_if_bloated(&self) -> io::Result<()> {
        let mut book = self.file();
        let outdated = self.state.lock().outdated;
        if 2 * outdated > book.len() + REWRITE_SLACK {
            book.rewrite(&|lines| self.retain_current(lines))?;
            self.state.lock().outdated -= outdated;
        }
        Ok(())
    }
}
