//! Counts the files that the recovery of a lost computer has restored, and records which are missing and why.

use std::error::Error;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::human;
use crate::os::names;
use crate::vault::gaps::{Gap, GapKind, Gaps};

/// The maximum number of reasons that are kept, and the maximum length of one in characters.
const MAX_REASONS: usize = 10;
const MAX_REASON_CHARS: usize = 500;

/// The progress of a recovery, or of one part of it. A *part* is one backed-up path from one snapshot.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct RecoveryTally {
    /// Bytes that are restored.
    pub bytes: u64,
    /// Files that are at their own paths.
    pub files: u64,
    /// Files that were restored into a separate folder, mostly because their own paths were occupied.
    pub put_aside: u64,
    /// Files that are not restored.
    pub left_out: u64,
    /// The first few of those, each with its reason.
    pub reasons: Vec<String>,
}

impl RecoveryTally {
    /// Records why something could not be restored to this path.
    pub(super) fn record_failure(&mut self, path: &Path, error: &dyn Error) {
        let mut reason = format!("{}: {error}", human::path(path));
        if let Some(cause) = error.source().map(ToString::to_string).filter(|cause| !reason.contains(cause)) {
            reason = format!("{reason}: {cause}");
        }
        self.add_reasons(&[reason.chars().take(MAX_REASON_CHARS).collect()]);
    }

    pub(super) fn add_reasons(&mut self, reasons: &[String]) {
        for reason in reasons {
            if self.reasons.len() < MAX_REASONS && !self.reasons.contains(reason) {
                self.reasons.push(reason.clone());
            }
        }
    }
}

/// Creates the gap for `count` missing files at or below a local path.
pub(super) fn missing_files_gap(path: &Path, count: u64, bytes: u64) -> Gap {
    Gap { count, ..Gap::new(GapKind::Unrecovered, &names::stored(path), bytes, false) }
}

/// The state of one part of the plan after its last comparison.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct PartResult {
    pub(super) tally: RecoveryTally,
    pub(super) gaps: Gaps,
}

impl PartResult {
    /// Records missing files.
    pub(super) fn add_missing(&mut self, gap: Gap) {
        self.tally.left_out = self.tally.left_out.saturating_add(gap.count);
        self.gaps.add(gap);
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.tally.bytes = self.tally.bytes.saturating_add(other.tally.bytes);
        self.tally.files += other.tally.files;
        self.tally.put_aside += other.tally.put_aside;
        self.tally.add_reasons(&other.tally.reasons);
        for gap in other.gaps.all() {
            self.add_missing(gap.clone());
        }
    }
}
