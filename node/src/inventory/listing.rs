//! Keeps the list of acknowledged stripes the same in memory and in the book.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use tokio::time::Instant;

use super::book::{Line, pages};
use super::stripes::{Need, prefix};
use super::{Enrolled, Inventory, ROWS_A_LOCK, State, UNPROVEN_LIMIT};
use crate::store::VaultTag;

/// Most lines that wait in memory while the book cannot be written.
const UNWRITTEN_LIMIT: usize = 1 << 16;

/// So many outdated lines are never worth a rewrite.
const SLACK: u64 = 1024;

/// How long the other replicas wait for the next part from one that is sending most of a list.
const FILLING_PAUSE: Duration = Duration::from_secs(15);

impl Enrolled {
    /// Its live set as a row keeps it. Live sets are numbered from 1, so 32 bits are enough.
    fn short_live_set(&self) -> u32 {
        self.live_set.try_into().unwrap_or(u32::MAX)
    }
}

impl Inventory {
    /// Whether a stripe's put is known to have been acknowledged.
    pub(crate) fn lists(&self, vault: VaultTag, stripe: &StripeId) -> bool {
        self.state.lock().vaults.get(&vault).and_then(|it| it.stripes.need(prefix(stripe))) == Some(Need::Listed)
    }

    /// A fingerprint of a vault's list: see `Enroll.sums` in the wire schema. `None` until the book has been read.
    pub(crate) fn sums(&self, vault: VaultTag) -> Option<Vec<u64>> {
        let state = self.state.lock();
        state.is_loaded.then(|| state.vaults.get(&vault).map_or_else(|| vec![0; 256], |it| it.sums.clone()))
    }

    /// Whether another than this `replica` is sending most of a vault's list. If none is, this one may say that it
    /// `fills` the list.
    pub(crate) fn is_filled_by_another(&self, vault: VaultTag, replica: NodeId, fills: bool) -> bool {
        let fillers = &mut self.state.lock().fillers;
        let is_taken = fillers.get(&vault).is_some_and(|(node, at)| *node != replica && at.elapsed() < FILLING_PAUSE);
        fillers.extend((fills && !is_taken).then(|| (vault, (replica, Instant::now()))));
        is_taken
    }

    /// Lists stripes. Returns false if it has left some out, because too many are listed that no node holds. Their
    /// holders will tell of them. Blocks on the disk.
    pub(crate) fn list(&self, tag: VaultTag, stripes: &[Enrolled]) -> bool {
        let mut is_all = true;
        let mut is_news = false;
        let mut state = self.state.lock();
        let mut room = UNPROVEN_LIMIT.saturating_sub(state.unproven(None));
        let State { vaults, sources, unwritten, outdated, .. } = &mut *state;
        let vault = vaults.entry(tag).or_default();
        for it in stripes {
            if vault.stripes.need(prefix(&it.stripe)).is_none() {
                is_all &= room > 0;
                let Some(left) = room.checked_sub(1) else { continue };
                room = left;
            }
            let Some(before) = vault.list(&it.stripe, it.short_live_set(), it.bytes) else { continue };
            if before.class.need == Need::Listed {
                *outdated += 1;
            } else if before.class.scheme.is_none_or(|scheme| before.class.holders().count() < scheme.n()) {
                sources.ask_all();
            }
            unwritten.extend((unwritten.len() < UNWRITTEN_LIMIT).then_some((tag, *it)));
            is_news = true;
        }
        state.version += u64::from(is_news);
        drop(state);
        if is_news {
            self.question_due.notify_one();
            self.sharing_due.notify_one();
            self.write_lines();
        }
        is_all
    }

    /// Appends the lines that wait. It leaves them to a later call while the book is in use. Blocks on the disk.
    pub(crate) fn write_lines(&self) {
        while let Ok(mut book) = self.book.try_lock() {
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

    /// The number of lines in the book. Blocks while the book is in use.
    pub(crate) fn lines(&self) -> u64 {
        self.write_lines();
        self.book().len()
    }

    /// The current ones among these lines of the book, if their vault is `wanted`. Blocks on the disk.
    pub(crate) fn read(&self, lines: Range<u64>, wanted: &dyn Fn(VaultTag) -> bool) -> io::Result<Vec<Line>> {
        let mut lines = self.book().read(lines, wanted)?;
        self.sift(&mut lines);
        Ok(lines)
    }

    fn sift(&self, lines: &mut Vec<Line>) {
        let state = self.state.lock();
        lines.retain(|(tag, it)| {
            let stripe = state.vaults.get(tag).and_then(|vault| vault.stripes.get(prefix(&it.stripe)));
            stripe.is_some_and(|stripe| stripe.class.need == Need::Listed && stripe.live_set == it.short_live_set())
        });
    }

    /// Reads both files. Until then the inventory knows only what was listed since the start. Blocks on the disk.
    pub(crate) fn load(&self) {
        let had_lines = self.book().was_there();
        if let Err(error) = self.load_holders() {
            tracing::warn!(%error, "the saved holders cannot be read: the nodes are asked again");
        }
        let all = self.lines();
        let mut sound = 0;
        for page in pages(0..all) {
            let lines = self.book().read(page, &|_| true).unwrap_or_else(|error| {
                tracing::warn!(%error, "the list of acknowledged stripes cannot be read: peers have it too");
                Vec::new()
            });
            let state = &mut *self.state.lock();
            sound += lines.len() as u64;
            for (tag, it) in lines {
                let before = state.vaults.entry(tag).or_default().list(&it.stripe, it.short_live_set(), it.bytes);
                state.outdated += u64::from(before.is_none_or(|before| before.class.need == Need::Listed));
            }
        }
        let mut state = self.state.lock();
        if sound < all || !had_lines {
            state.assurance.note_gap(Instant::now());
        }
        state.outdated += all - sound;
        state.version += 1;
        (state.is_loaded, state.saved) = (true, state.version);
        drop(state);
        self.progress.send_replace(());
    }

    /// Holds a vault's stripes against its live set, and forgets the holders that are no longer followed. Blocks on the
    /// disk.
    pub(crate) fn revise(&self, tag: VaultTag) -> io::Result<()> {
        let mut next = Some(0);
        let mut dropped = Vec::new();
        let mut live_set = None;
        while let Some(first) = next {
            let State { vaults, sources, counted, version, .. } = &mut *self.state.lock();
            let Some(vault) = vaults.get_mut(&tag) else { return Ok(()) };
            let number = *live_set.get_or_insert(vault.live_set.as_ref().map_or(0, |live_set| live_set.number()));
            let keep = Vec::from_iter((0..=u16::MAX).take(sources.numbered.len()).map(|it| sources.node(it).is_some()));
            let is_counted = counted.contains(&tag);
            next = vault.revise((first, ROWS_A_LOCK), &|node| is_counted && keep[usize::from(node)], &mut dropped);
            vault.swept = if next.is_none() { number } else { vault.swept };
            *version += 1;
        }
        self.progress.send_replace(());
        self.state.lock().outdated += dropped.len() as u64;
        self.take_out_of_sums(tag, dropped.into_iter().collect())?;
        self.rewrite_if_bloated()
    }

    /// The sums depend on more of an id than a row has.
    fn take_out_of_sums(&self, tag: VaultTag, mut dropped: BTreeSet<u64>) -> io::Result<()> {
        for page in pages(0..self.lines()) {
            if dropped.is_empty() {
                break;
            }
            let lines = self.book().read(page, &|vault| vault == tag)?;
            let mut state = self.state.lock();
            let vault = state.vaults.entry(tag).or_default();
            lines
                .iter()
                .filter(|(_, it)| dropped.remove(&prefix(&it.stripe)))
                .for_each(|(_, it)| vault.toggle(&it.stripe));
        }
        self.sharing_due.notify_one();
        Ok(())
    }

    /// Rewrites the book if most of its lines are outdated. Blocks on the disk.
    pub(super) fn rewrite_if_bloated(&self) -> io::Result<()> {
        let mut book = self.book();
        let outdated = self.state.lock().outdated;
        if 2 * outdated > book.len() + SLACK {
            book.rewrite(&|lines| self.sift(lines))?;
            self.state.lock().outdated -= outdated;
        }
        Ok(())
    }
}
