//! Compares a backup with its room before it uploads. If it does not fit, the small files go first.
//!
//! The files' sizes only raise the doubt: a renamed folder adds nothing, and text shrinks. So a backup that seems too
//! large is weighed, which costs local reading but none of the line. A later try weighs only the files that changed.

use std::collections::BTreeMap;

use super::{Pass, Stoppable, name_in};
use crate::archive::backup::parent::{ParentScan, Unread};
use crate::archive::local::{allocated_len, open};
use crate::archive::report::Event;
use crate::archive::walk::Found;
use crate::local::catalog::journal::Journal;
use crate::session::write::weighing;
use crate::session::{Reader, Session, SessionError, Weight, Writer};

/// A backup with fewer new bytes than this, and than a sixteenth of its room, is spared a second walk.
const UNCHECKED: u64 = 8 << 20;

/// A walk over many files takes minutes, so the limit is at least so many bytes for each file of the last backup.
const UNCHECKED_PER_FILE: u64 = 1 << 10;

/// Only a file that adds at most so many bytes may use the vault's reserve for small files.
const SMALL: u64 = 1 << 20;

/// What is known of the room. All figures are bytes of files.
pub(super) enum Room {
    /// `on_cluster` is rough, so the nodes are asked before it counts.
    Unchecked {
        by_quota: u64,
        on_cluster: u64,
        reserve: u64,
    },
    Enough,
    Short(Ration, Box<Journal>),
}

/// How a backup that does not fit spends its room.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Ration {
    /// All files up to this size fit, even if they do not shrink.
    sure: u64,
    /// What they leave for the larger ones.
    spare: u64,
    reserve: u64,
    /// The next size class, and its bytes that are still to come. They go before any larger file.
    next: (u64, u64),
}

/// The bytes of the files to be read, by their size class.
type Sizes = BTreeMap<u64, u64>;

/// Rounds a size up to four significant bits.
fn class_of(size: u64) -> u64 {
    size.checked_next_multiple_of(1 << size.max(8).ilog2().saturating_sub(3)).unwrap_or(u64::MAX)
}

impl Ration {
    fn of(sizes: &Sizes, room: u64, reserve: u64) -> Self {
        let mut ration = Self { sure: 0, spare: room, reserve, next: (0, 0) };
        for (class, bytes) in sizes {
            if *bytes > ration.spare.saturating_sub(if *class > SMALL { reserve } else { 0 }) {
                ration.next = (*class, *bytes);
                break;
            }
            (ration.sure, ration.spare) = (*class, ration.spare - bytes);
        }
        ration
    }

    /// The most that a larger file of this size may add, now that its turn has come.
    fn allowed(&mut self, size: u64) -> u64 {
        let (class, waiting) = &mut self.next;
        let held = if size > *class { *waiting } else { 0 };
        *waiting = waiting.saturating_sub(if size > *class { 0 } else { size });
        self.spare.saturating_sub(self.reserve).saturating_sub(held).max(self.spare.min(SMALL))
    }
}

impl Room {
    pub(super) async fn of(session: &Session) -> Self {
        let quota = session.capacity().quota().await;
        let scheme = session.scheme_choice().for_now();
        Self::Unchecked {
            by_quota: quota.map_or(u64::MAX, |quota| quota.room(scheme)),
            on_cluster: session.capacity().room_for_puts(None),
            reserve: quota.map_or(0, |quota| quota.reserve(scheme)),
        }
    }

    /// No more room is left than the nodes have just refused.
    pub(super) fn used_up(session: &Session) -> Self {
        Self::Short(Ration::default(), weights(session).into())
    }
}

/// A weight is too high once another backup has stored the same bytes, so each month weighs anew.
fn weights(session: &Session) -> Journal {
    session.journal(&[b"weights", &(session.now_ms() / (30 * 86_400_000)).to_le_bytes()])
}

impl Pass<'_> {
    /// Whether the vault's share or quota, and the nodes, have room for a file that is to be read.
    pub(super) async fn fits(&mut self, found: &Found, writer: &Writer, parent: &Reader) -> Result<bool, SessionError> {
        let size = allocated_len(&found.metadata);
        if let Room::Unchecked { by_quota, on_cluster, reserve } = self.room {
            let files = parent.root.as_ref().map_or(0, |root| root.count);
            let unchecked = UNCHECKED.max(files.saturating_mul(UNCHECKED_PER_FILE).min(on_cluster / 16));
            if self.opened.saturating_add(size) <= unchecked.min(by_quota.min(on_cluster) / 16) {
                self.opened += size;
                return Ok(true);
            }
            let sizes = self.sizes_from(&found.key, parent).await?;
            let new = sizes.values().fold(0, |sum: u64, bytes| sum.saturating_add(*bytes));
            let all_new = new.saturating_add(self.opened);
            let on_disks = self.backup.session.capacity().room_if_tight(all_new).await.filter(|room| *room < by_quota);
            let room = on_disks.unwrap_or(by_quota).saturating_sub(self.opened);
            self.room = Room::Enough;
            if new > room {
                self.reporter.report(match on_disks {
                    Some(room) => Event::RoomShort { new: all_new, room },
                    None => Event::QuotaShort { new: all_new, room: by_quota },
                });
                let journal = weights(self.backup.session);
                if self.outweighs(&found.key, (new, room), &journal, (writer, parent)).await? {
                    self.stats.meets_full_nodes = on_disks.is_some();
                    let reserve =
                        if on_disks.is_some() { self.backup.session.capacity().reserve_on_disks() } else { reserve };
                    self.room = Room::Short(Ration::of(&sizes, room, reserve), journal.into());
                }
            }
        }
        let allowed = match &mut self.room {
            Room::Short(ration, _) if size > ration.sure => ration.allowed(size),
            _ => return Ok(true),
        };
        let Room::Short(_, journal) = &self.room else { return Ok(true) };
        let weight = self.weigh(found, allowed, writer, (journal, false)).await?;
        if let (Room::Short(ration, _), true) = (&mut self.room, weight <= allowed) {
            ration.spare -= weight;
        }
        Ok(weight <= allowed)
    }

    /// The sizes of the files to be read, from this key on.
    async fn sizes_from(&mut self, first: &[u8], parent: &Reader) -> Result<Sizes, SessionError> {
        let mut scan = ParentScan::new(parent, self.backup.source, Unread::default()).await?;
        let mut sizes = Sizes::new();
        for found in self.backup.source.walk().flatten() {
            if self.stopped() {
                break;
            }
            if self.is_to_read(&mut scan, &found, first).await? {
                let size = allocated_len(&found.metadata);
                let sum = sizes.entry(class_of(size)).or_default();
                *sum = sum.saturating_add(size);
            }
        }
        Ok(sizes)
    }

    async fn outweighs(
        &mut self,
        first: &[u8],
        (new, room): (u64, u64),
        journal: &Journal,
        (writer, parent): (&Writer, &Reader),
    ) -> Result<bool, SessionError> {
        let mut scan = ParentScan::new(parent, self.backup.source, Unread::default()).await?;
        let mut bytes = 0;
        let fits = journal.name(&[b"fits"]);
        if journal.number(fits).is_some_and(|fitted| new <= fitted) {
            return Ok(false);
        }
        for found in self.backup.source.walk().flatten() {
            if bytes > room || self.stopped() {
                break;
            }
            if self.is_to_read(&mut scan, &found, first).await? {
                bytes += self.weigh(&found, room - bytes, writer, (journal, true)).await?;
            }
        }
        if journal.has_saved() {
            // The upload is about to outdate the weights. A run that resumes it need not spend hours here again.
            if bytes <= room && !self.stopped() {
                journal.end();
                journal.set(fits, &new.to_le_bytes());
            }
            journal.save();
        }
        Ok(bytes > room && !self.stopped())
    }

    /// The bytes that a file would add, or more than `room`. The journal keeps that for the next try. If the weight
    /// `is_summed` with those of other files, the chunks that they share count once.
    async fn weigh(
        &self,
        found: &Found,
        room: u64,
        writer: &Writer,
        (journal, is_summed): (&Journal, bool),
    ) -> Result<u64, SessionError> {
        let name = name_in(journal, &found.key, &found.metadata);
        // The lowest bit says that the file was weighed to its end.
        let known = journal.number(name).map(|note| (note >> 1, note & 1 == 1));
        if let Some((bytes, _)) = known.filter(|(bytes, is_whole)| *bytes > room || (*is_whole && is_summed)) {
            return Ok(bytes);
        }
        // The backup itself reports the files that cannot be read.
        let Ok(file) = open(found.place()) else { return Ok(0) };
        let source = writer.prepare_sparse(Stoppable { file, stop: self.backup.stop.clone() });
        let mut weight = Weight::new((is_summed && known.is_none()).then_some(journal));
        match weighing::weigh(writer, source, &mut weight, room).await {
            Err(SessionError::Source(_)) => {}
            weighed => weighed?,
        }
        let is_whole = weight.bytes <= room && !self.stopped();
        journal.set(name, &(weight.bytes << 1 | u64::from(is_whole)).to_le_bytes());
        journal.save_if_due();
        Ok(weight.bytes)
    }

    async fn is_to_read(
        &mut self,
        scan: &mut ParentScan<'_>,
        found: &Found,
        first: &[u8],
    ) -> Result<bool, SessionError> {
        let (old, _) = scan.until(Some(&found.key.clone().into())).await?;
        Ok(*found.key >= *first && found.size() > 0 && self.known(old.as_ref(), found).await.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_files_go_first_and_large_ones_leave_the_reserve() {
        const MIB: u64 = 1 << 20;
        let sizes = Sizes::from_iter(
            [(900, 3), (5 * MIB, 10), (50 * MIB, 1)].map(|(size, files)| (class_of(size), size * files)),
        );
        let of = |room| Ration::of(&sizes, room, 8 * MIB);
        assert_eq!([2000, 55 * MIB, 60 * MIB].map(|room| of(room).sure), [0, 960, 5 * MIB]);
        assert_eq!([2000, 5 * MIB, 60 * MIB].map(|room| of(room).allowed(5 * MIB + 1)), [2000, MIB, 2 * MIB - 2700]);
        assert_eq!([5 * MIB, 50 * MIB].map(|size| of(40 * MIB).allowed(size)), [32 * MIB - 2700, MIB]);
        assert_eq!([0, 7, 17, u64::MAX].map(class_of), [0, 7, 18, u64::MAX]);
    }
}
