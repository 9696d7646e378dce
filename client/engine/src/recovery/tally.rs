//! Counts what a recovery has brought back, and names what is missing.

use std::error::Error;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::human;
use crate::os::names;
use crate::vault::gaps::{Gap, GapKind, Gaps};

/// Most reasons that are kept, and most letters of one.
const REASONS: usize = 10;
const REASON_LETTERS: usize = 500;

/// What has come back, or has not.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Tally {
    /// Bytes that are back.
    pub bytes: u64,
    /// Files that are in their places.
    pub files: u64,
    /// Files whose places were taken.
    pub put_aside: u64,
    /// Files that have not come back.
    pub left_out: u64,
    /// The first of those, each with its reason.
    pub reasons: Vec<String>,
}

impl Tally {
    /// Notes why something has not come to this place.
    pub(super) fn explain(&mut self, place: &Path, why: &dyn Error) {
        let mut reason = format!("{}: {why}", human::path(place));
        if let Some(cause) = why.source().map(ToString::to_string).filter(|cause| !reason.contains(cause)) {
            reason = format!("{reason}: {cause}");
        }
        self.add_reasons(&[reason.chars().take(REASON_LETTERS).collect()]);
    }

    pub(super) fn add_reasons(&mut self, reasons: &[String]) {
        for reason in reasons {
            if self.reasons.len() < REASONS && !self.reasons.contains(reason) {
                self.reasons.push(reason.clone());
            }
        }
    }
}

/// The gap of so many files at or below a local path.
pub(super) fn gap_at(place: &Path, count: u64, bytes: u64) -> Gap {
    Gap { count, ..Gap::new(GapKind::Unrecovered, &names::stored(place), bytes, false) }
}

/// How one part of the plan stands.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct PartResult {
    pub(super) tally: Tally,
    pub(super) gaps: Gaps,
}

impl PartResult {
    pub(super) fn miss(&mut self, gap: Gap) {
        self.tally.left_out = self.tally.left_out.saturating_add(gap.count);
        self.gaps.add(gap);
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.tally.bytes = self.tally.bytes.saturating_add(other.tally.bytes);
        self.tally.files += other.tally.files;
        self.tally.put_aside += other.tally.put_aside;
        self.tally.add_reasons(&other.tally.reasons);
        other.gaps.all().iter().for_each(|gap| self.miss(gap.clone()));
    }
}
