//! Detects sequential reads of a file, and sizes the read-ahead window for them. This module does no I/O.

use std::ops::Range;

/// The kernel sends several requests at once, so a read may be this many of its own lengths out of order.
const MAX_REORDERING: u64 = 16;

/// A read never continues a run from further away than this many bytes.
pub(super) const MAX_READ_DISTANCE: u64 = 2 << 20;

/// A run of up to this many bytes gets no read-ahead. Many programs look only at the start of a file.
const MIN_RUN_LEN: u64 = 256 << 10;

/// Most bytes fetched ahead of a run. They fill 1 Gbit/s at a round trip of 260 ms.
const WINDOW_LIMIT: u64 = 32 << 20;

/// A run of this many bytes is long.
const LONG_RUN_LEN: u64 = 16 << 20;

/// A sequence of reads at roughly consecutive offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SequentialRun {
    start: u64,
    /// The end of the furthest read.
    pub(super) end: u64,
    /// The sum of all reads' lengths.
    read: u64,
}

impl SequentialRun {
    pub(super) fn new(read: &Range<u64>) -> Self {
        Self { start: read.start, end: read.end, read: read.end - read.start }
    }

    /// Returns the run extended by one read, or `None` if that read is too far from its end.
    pub(super) fn extended(self, read: &Range<u64>) -> Option<Self> {
        let len = read.end - read.start;
        let is_near = read.start.abs_diff(self.end) <= MAX_READ_DISTANCE.min(len.saturating_mul(MAX_REORDERING));
        is_near.then(|| Self { end: self.end.max(read.end), read: self.read.saturating_add(len), ..self })
    }

    /// Bytes to fetch beyond the end: twice the run's length. Skipped and repeated bytes do not count.
    pub(super) fn window(self) -> u64 {
        if self.len() <= MIN_RUN_LEN { 0 } else { self.len().saturating_mul(2).min(WINDOW_LIMIT) }
    }

    /// Returns whether the run is so long that its bytes are unlikely to be read again soon.
    pub(super) fn is_long(self) -> bool {
        self.len() >= LONG_RUN_LEN
    }

    fn len(self) -> u64 {
        self.read.min(self.end - self.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window(len: u64, numbers: impl IntoIterator<Item = u64>) -> Option<u64> {
        let mut reads = numbers.into_iter().map(|number| number * len..(number + 1) * len);
        let first = SequentialRun::new(&reads.next()?);
        reads.try_fold(first, |run, read| run.extended(&read)).map(SequentialRun::window)
    }

    #[test]
    fn the_window_grows_only_while_reads_advance() {
        let windows = [2, 4, 16, 1000].map(|count| window(128 << 10, 0..count).unwrap());
        assert_eq!(windows, [0, 1 << 20, 4 << 20, WINDOW_LIMIT]);
        assert_eq!(window(128 << 10, [0, 3, 1, 2, 7, 6, 5, 4]), Some(2 << 20));
        assert_eq!(window(128 << 10, [5; 100]), Some(0));
        assert_eq!(window(128 << 10, (0..10).rev()), Some(0));
        assert_eq!(window(4096, [0, 1, 100]), None);
    }

    #[test]
    fn a_run_is_long_by_its_length_and_not_by_its_offset() {
        assert_eq!(
            [LONG_RUN_LEN - 1, LONG_RUN_LEN]
                .map(|len| SequentialRun::new(&(LONG_RUN_LEN..LONG_RUN_LEN + len)).is_long()),
            [false, true]
        );
    }
}
