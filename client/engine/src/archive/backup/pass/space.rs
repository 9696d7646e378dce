//! Checks that a backup fits into the vault's quota and onto the nodes. If it does not, small files get priority.
//!
//! File sizes are only an upper bound, because of deduplication and compression. So if a backup seems too large, its
//! files are chunked locally to *estimate* what they would add (`weight` in the code). That costs disk reads, but no
//! bandwidth. The estimates are saved in a local job journal, so a later attempt reads only the files that have
//! changed.
//!
//! The *reserve* is the last part of the free space, which only small files may use. A *size class* is a file size that
//! is rounded up to four significant bits.

use std::collections::BTreeMap;

use potluck_proto::time_units::DAY_MS;

use super::{BackupPass, StoppableReader, journal_key};
use crate::archive::backup::parent::{ParentScan, PathSet};
use crate::archive::local::{allocated_len, open};
use crate::archive::report::Event;
use crate::archive::walk::WalkEntry;
use crate::local::catalog::journal::JobJournal;
use crate::session::write::size_estimate;
use crate::session::{Reader, Session, SessionError, SizeEstimate, Writer};

/// The check needs a second walk. It is skipped while the new bytes stay below this and below 1/16 of the free space.
const MIN_UNCHECKED_BYTES: u64 = 8 << 20;

/// A walk over many files takes minutes, so that threshold grows by this many bytes for each file of the last backup.
const UNCHECKED_BYTES_PER_FILE: u64 = 1 << 10;

/// Only a file that adds at most this many bytes may use the vault's reserve for small files.
const SMALL_FILE_LIMIT: u64 = 1 << 20;

/// What is known about the free space. All figures are bytes of file contents, before erasure coding.
pub(super) enum SpaceCheck {
    /// No check was needed yet. `by_quota` is the space left in the vault's share or quota, and `on_cluster` that on
    /// the nodes' disks. The latter is a rough figure, so the nodes are asked before it limits the backup.
    Unchecked { by_quota: u64, on_cluster: u64, reserve: u64 },
    /// The whole backup fits.
    Enough,
    /// The backup does not fit. The journal has the estimates.
    Short(SpaceBudget, Box<JobJournal>),
}

/// How a backup that does not fit divides the free space among its files.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SpaceBudget {
    /// All files up to this size fit, even without compression.
    guaranteed_size: u64,
    /// The space that is left for larger files.
    spare: u64,
    /// The part of that space which only small files may use.
    reserve: u64,
    /// The smallest size class that does not fit entirely, and the total size of its files that the backup has not
    /// reached yet. That much space is held back from larger files.
    next: (u64, u64),
}

/// The total bytes of the files to be read, by size class.
type BytesBySizeClass = BTreeMap<u64, u64>;

/// Rounds a size up to four significant bits.
fn size_class(size: u64) -> u64 {
    size.checked_next_multiple_of(1 << size.max(8).ilog2().saturating_sub(3)).unwrap_or(u64::MAX)
}

impl SpaceBudget {
    /// Allots `room`, the free space in bytes, to the size classes, the smallest first.
    fn of(sizes: &BytesBySizeClass, room: u64, reserve: u64) -> Self {
        let mut budget = Self { guaranteed_size: 0, spare: room, reserve, next: (0, 0) };
        for (class, bytes) in sizes {
            if *bytes > budget.spare.saturating_sub(if *class > SMALL_FILE_LIMIT { reserve } else { 0 }) {
                budget.next = (*class, *bytes);
                break;
            }
            budget.guaranteed_size = *class;
            budget.spare -= bytes;
        }
        budget
    }

    /// Returns how many bytes a file of this size may add. Call it once for each file above the guaranteed size.
    fn allowed(&mut self, size: u64) -> u64 {
        let (class, waiting) = &mut self.next;
        let held = if size > *class { *waiting } else { 0 };
        *waiting = waiting.saturating_sub(if size > *class { 0 } else { size });
        // Any file may add up to `SMALL_FILE_LIMIT` bytes, even from the reserve.
        self.spare.saturating_sub(self.reserve).saturating_sub(held).max(self.spare.min(SMALL_FILE_LIMIT))
    }
}

impl SpaceCheck {
    /// Returns the initial state, with the free space that the quota and the member table show.
    pub(super) async fn of(session: &Session) -> Self {
        let quota = session.capacity().quota().await;
        let scheme = session.scheme_choice().effective();
        Self::Unchecked {
            by_quota: quota.map_or(u64::MAX, |quota| quota.free_bytes(scheme)),
            on_cluster: session.capacity().free_for_puts(None),
            reserve: quota.map_or(0, |quota| quota.reserve(scheme)),
        }
    }

    /// Returns the state after the nodes have refused an upload for exceeding the quota.
    pub(super) fn exhausted(session: &Session) -> Self {
        Self::Short(SpaceBudget::default(), estimate_journal(session).into())
    }
}

/// Opens the journal of estimates. An estimate is too high once another backup has stored the same bytes, so each
/// period of 30 days starts a new journal.
fn estimate_journal(session: &Session) -> JobJournal {
    session.journal(&[b"weights", &(session.now_ms() / (30 * DAY_MS)).to_le_bytes()])
}

impl BackupPass<'_> {
    /// Returns whether the vault's share or quota, and the nodes, have space for a file that is about to be read.
    pub(super) async fn fits(
        &mut self,
        found: &WalkEntry,
        writer: &Writer,
        parent: &Reader,
    ) -> Result<bool, SessionError> {
        let size = allocated_len(&found.metadata);
        if let SpaceCheck::Unchecked { by_quota, on_cluster, reserve } = self.space {
            let files = parent.root.as_ref().map_or(0, |root| root.count);
            let unchecked =
                MIN_UNCHECKED_BYTES.max(files.saturating_mul(UNCHECKED_BYTES_PER_FILE).min(on_cluster / 16));
            if self.unchecked_bytes.saturating_add(size) <= unchecked.min(by_quota.min(on_cluster) / 16) {
                self.unchecked_bytes += size;
                return Ok(true);
            }

            // The threshold is exceeded. Check once whether all remaining files fit, first by their sizes, and then by
            // estimates.
            let sizes = self.sizes_to_read(&found.key, parent).await?;
            let new = sizes.values().fold(0, |sum: u64, bytes| sum.saturating_add(*bytes));
            let all_new = new.saturating_add(self.unchecked_bytes);
            let on_disks = self.backup.session.capacity().free_if_tight(all_new).await.filter(|room| *room < by_quota);
            let room = on_disks.unwrap_or(by_quota).saturating_sub(self.unchecked_bytes);
            self.space = SpaceCheck::Enough;
            if new > room {
                self.reporter.report(match on_disks {
                    Some(room) => Event::RoomShort { new: all_new, room },
                    None => Event::QuotaShort { new: all_new, room: by_quota },
                });
                let journal = estimate_journal(self.backup.session);
                if self.estimate_exceeds(&found.key, (new, room), &journal, (writer, parent)).await? {
                    self.recorder.stats.is_limited_by_nodes = on_disks.is_some();
                    let reserve =
                        if on_disks.is_some() { self.backup.session.capacity().reserve_on_disks() } else { reserve };
                    self.space = SpaceCheck::Short(SpaceBudget::of(&sizes, room, reserve), journal.into());
                }
            }
        }

        // If space is short, admit a large file only if its estimate is within the budget.
        let allowed = match &mut self.space {
            SpaceCheck::Short(budget, _) if size > budget.guaranteed_size => budget.allowed(size),
            _ => return Ok(true),
        };
        let SpaceCheck::Short(_, journal) = &self.space else { return Ok(true) };
        let weight = self.estimate_file(found, allowed, writer, (journal, false)).await?;
        if weight <= allowed
            && let SpaceCheck::Short(budget, _) = &mut self.space
        {
            budget.spare -= weight;
        }
        Ok(weight <= allowed)
    }

    /// Walks the source again, and sums up the sizes of the files to be read, from the key `first` on.
    async fn sizes_to_read(&mut self, first: &[u8], parent: &Reader) -> Result<BytesBySizeClass, SessionError> {
        let mut scan = ParentScan::new(parent, self.backup.source, PathSet::default()).await?;
        let mut sizes = BytesBySizeClass::new();
        for found in self.backup.source.walk().flatten() {
            if self.stopped() {
                break;
            }
            if self.is_to_read(&mut scan, &found, first).await? {
                let size = allocated_len(&found.metadata);
                let sum = sizes.entry(size_class(size)).or_default();
                *sum = sum.saturating_add(size);
            }
        }
        Ok(sizes)
    }

    /// Estimates the files from the path key `first` on, and returns whether they add more than `room` bytes. `new` is
    /// their total size.
    async fn estimate_exceeds(
        &mut self,
        first: &[u8],
        (new, room): (u64, u64),
        journal: &JobJournal,
        (writer, parent): (&Writer, &Reader),
    ) -> Result<bool, SessionError> {
        let mut scan = ParentScan::new(parent, self.backup.source, PathSet::default()).await?;
        let mut bytes = 0;
        // An interrupted run may have recorded that this many bytes fit.
        let fits = journal.name(&[b"fits"]);
        if journal.number(fits).is_some_and(|fitted| new <= fitted) {
            return Ok(false);
        }
        for found in self.backup.source.walk().flatten() {
            if bytes > room || self.stopped() {
                break;
            }
            if self.is_to_read(&mut scan, &found, first).await? {
                bytes += self.estimate_file(&found, room - bytes, writer, (journal, true)).await?;
            }
        }
        if journal.has_saved() {
            // The upload will make the estimates obsolete. Record that it fits, so that a resumed run skips this step.
            if bytes <= room && !self.stopped() {
                journal.clear();
                journal.set(fits, &new.to_le_bytes());
            }
            journal.save();
        }
        Ok(bytes > room && !self.stopped())
    }

    /// Returns how many bytes a file would add, or some number above `room`. The result is saved in the journal. If the
    /// estimate `is_summed` with those of other files, the chunks that they share count only once.
    async fn estimate_file(
        &self,
        found: &WalkEntry,
        room: u64,
        writer: &Writer,
        (journal, is_summed): (&JobJournal, bool),
    ) -> Result<u64, SessionError> {
        let name = journal_key(journal, &found.key, &found.metadata);
        // The journal stores the bytes shifted left by one. The lowest bit says whether they cover the whole file.
        let known = journal.number(name).map(|note| (note >> 1, note & 1 == 1));
        if let Some((bytes, _)) = known.filter(|(bytes, is_whole)| *bytes > room || (*is_whole && is_summed)) {
            return Ok(bytes);
        }
        // The backup itself reports the files that cannot be read.
        let Ok(file) = open(found.read_path()) else { return Ok(0) };
        let source = writer.prepare_sparse(StoppableReader { file, stop: self.backup.stop.clone() });
        let mut weight = SizeEstimate::new((is_summed && known.is_none()).then_some(journal));
        match size_estimate::estimate_file(writer, source, &mut weight, room).await {
            Err(SessionError::Source(_)) => {}
            weighed => weighed?,
        }
        let is_whole = weight.bytes <= room && !self.stopped();
        journal.set(name, &(weight.bytes << 1 | u64::from(is_whole)).to_le_bytes());
        journal.save_if_due();
        Ok(weight.bytes)
    }

    /// Returns whether the backup will read a file: its key is `first` or later, and no snapshot has its content.
    async fn is_to_read(
        &mut self,
        scan: &mut ParentScan<'_>,
        found: &WalkEntry,
        first: &[u8],
    ) -> Result<bool, SessionError> {
        let (old, _) = scan.advance_to(Some(&found.key.clone().into())).await?;
        Ok(*found.key >= *first && found.size() > 0 && self.find_stored_content(old.as_ref(), found).await.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_files_go_first_and_large_ones_leave_the_reserve() {
        const MIB: u64 = 1 << 20;
        let sizes = BytesBySizeClass::from_iter(
            [(900, 3), (5 * MIB, 10), (50 * MIB, 1)].map(|(size, files)| (size_class(size), size * files)),
        );
        let of = |room| SpaceBudget::of(&sizes, room, 8 * MIB);
        assert_eq!([2000, 55 * MIB, 60 * MIB].map(|room| of(room).guaranteed_size), [0, 960, 5 * MIB]);
        assert_eq!([2000, 5 * MIB, 60 * MIB].map(|room| of(room).allowed(5 * MIB + 1)), [2000, MIB, 2 * MIB - 2700]);
        assert_eq!([5 * MIB, 50 * MIB].map(|size| of(40 * MIB).allowed(size)), [32 * MIB - 2700, MIB]);
        assert_eq!([0, 7, 17, u64::MAX].map(size_class), [0, 7, 18, u64::MAX]);
    }
}
