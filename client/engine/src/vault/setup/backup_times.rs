//! Detects a cloned computer from the times of its backups.
//!
//! A clone has the same device key as the original, and perhaps the same name. But each computer remembers only the
//! backups that it has made itself. If one has the times `[1, 2, 4]` and the other `[1, 3, 5]`, they were one computer
//! until backup 1, and have *diverged* since.

use serde::{Deserialize, Serialize};

/// The start times of one computer's last nightly backups, in milliseconds since 1970, in ascending order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct BackupTimes(pub(super) Vec<u64>);

impl BackupTimes {
    /// Most times that are kept.
    pub(crate) const LIMIT: usize = 32;

    /// Most bytes that the times add to a record: the JSON key, and 20 digits and a comma for each.
    pub(super) const MAX_ENCODED_LEN: usize = 16 + 21 * Self::LIMIT;

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Appends a backup's start time, and drops the oldest times beyond the limit.
    pub(crate) fn push(&mut self, time_ms: u64) {
        let recorded_ms = match self.0.last() {
            // The clock was set back, so continue after the last time. The step is pseudo-random, so that two clones do
            // not record the same number.
            Some(&last_ms) if last_ms >= time_ms => last_ms.saturating_add(1 + time_ms % 1000),
            _ => time_ms,
        };
        self.0.push(recorded_ms);
        self.0.drain(..self.0.len().saturating_sub(Self::LIMIT));
    }

    pub(crate) fn has(&self, time_ms: u64) -> bool {
        self.0.contains(&time_ms)
    }

    /// Whether the list reaches back to this time, but does not contain it. `[2, 4]` lacks 3 and 5, but may just have
    /// dropped 1.
    pub(crate) fn lacks(&self, time_ms: u64) -> bool {
        self.0.first().is_some_and(|first| *first < time_ms) && !self.has(time_ms)
    }

    /// Whether this list contains the other's last backup, as `[1, 2, 3]` does for `[1, 2]`.
    pub(crate) fn continues(&self, other: &Self) -> bool {
        other.0.last().is_some_and(|last| self.has(*last))
    }

    /// Whether the other computer has backed up after the two diverged. A computer that was restored from a disk image
    /// also diverges from its former self, but that one never backs up again.
    pub(crate) fn is_active_clone(&self, other: &Self) -> bool {
        let Some(&other_last_ms) = other.0.last() else { return false };
        let had_diverged_before = self.0.iter().any(|own_ms| *own_ms < other_last_ms && other.lacks(*own_ms));
        self.lacks(other_last_ms) && had_diverged_before
    }

    /// Whether each list lacks the other's last backup.
    pub(crate) fn has_diverged_from(&self, other: &Self) -> bool {
        let is_unknown_to = |one: &Self, other: &Self| one.0.last().is_some_and(|last| other.lacks(*last));
        is_unknown_to(self, other) && is_unknown_to(other, self)
    }
}
