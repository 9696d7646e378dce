//! Detects that the capacity of this member's *share* (how much the member may store) has dropped, and determines why.
//!
//! Each health check compares the current capacity with a *baseline*, the capacity that earlier checks have seen. The
//! baseline is kept in `room.json`.

use potluck_proto::time_units::{DAY_MS, HOUR_MS};
use serde::{Deserialize, Serialize};

use super::reports::NodeReports;
use crate::local::state_file::StateFile;
use crate::session::Session;

/// A change of less than `1 / TOLERANCE_DIVISOR` of the capacity is ignored.
const TOLERANCE_DIVISOR: u64 = 20;

/// A drop is reported for this long. Then the smaller capacity becomes the baseline.
const REPORT_PERIOD_MS: u64 = 14 * DAY_MS;

/// A larger capacity becomes the baseline after this time, so that a brief peak between two joins is not a drop.
const SETTLE_TIME_MS: u64 = HOUR_MS;

/// The capacity of a member's share, and the figures that it depends on.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct ShareCapacity {
    /// Bytes of files.
    files: u64,
    scheme: String,
    /// Bytes that the scheme can use on all disks.
    disks: u64,
    /// Bytes that the member contributes.
    #[serde(default)]
    given: u64,
}

/// The baseline, and any current deviation from it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct CapacityBaseline {
    /// The baseline itself.
    room: ShareCapacity,
    /// Since when the capacity has been below the baseline, in milliseconds since 1970.
    fell_ms: Option<u64>,
    /// A larger capacity that has not lasted long enough to become the baseline.
    #[serde(default)]
    rise: Option<CapacityRise>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct CapacityRise {
    room: ShareCapacity,
    /// In milliseconds since 1970.
    since_ms: u64,
}

impl StateFile for CapacityBaseline {
    const NAME: &str = "room.json";
    const IS_DECISION: bool = false;
}

/// A drop in the share's capacity, in bytes of files.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CapacityDrop {
    pub(crate) before: u64,
    pub(crate) now: u64,
    pub(crate) since_ms: u64,
    pub(crate) cause: CapacityDropCause,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CapacityDropCause {
    /// The cluster has switched from this scheme to another.
    Scheme(String),
    /// The member contributes less space.
    OwnOffer,
    /// Another node has left, or contributes less space.
    Disks,
    /// The member's own nodes have earned a smaller share, for example by being offline.
    Service,
}

impl CapacityBaseline {
    /// Updates the baseline with the current capacity, and returns the drop that should be reported.
    fn update(&mut self, now: ShareCapacity, now_ms: u64) -> Option<CapacityDrop> {
        if let Some(rise) = self.rise.take_if(|rise| now_ms.abs_diff(rise.since_ms) >= SETTLE_TIME_MS) {
            self.room = rise.room;
        }
        let baseline = &self.room;
        if now.files > baseline.files + baseline.files / TOLERANCE_DIVISOR {
            let same =
                self.rise.as_ref().filter(|rise| rise.room.files.abs_diff(now.files) <= now.files / TOLERANCE_DIVISOR);
            self.rise = Some(CapacityRise { since_ms: same.map_or(now_ms, |rise| rise.since_ms), room: now });
            self.fell_ms = None;
            return None;
        }

        self.rise = None;
        let has_fallen = now.files < baseline.files - baseline.files / TOLERANCE_DIVISOR;
        self.fell_ms = has_fallen.then(|| self.fell_ms.unwrap_or(now_ms));
        if let Some(since_ms) = self.fell_ms.filter(|ms| now_ms.abs_diff(*ms) < REPORT_PERIOD_MS) {
            let cause = if now.scheme != baseline.scheme {
                CapacityDropCause::Scheme(baseline.scheme.clone())
            } else if now.given < baseline.given {
                CapacityDropCause::OwnOffer
            } else if now.disks < baseline.disks {
                CapacityDropCause::Disks
            } else {
                CapacityDropCause::Service
            };
            return Some(CapacityDrop { before: baseline.files, now: now.files, since_ms, cause });
        }
        // Small decreases leave the baseline unchanged, so that a slow decline adds up.
        let files = if has_fallen { now.files } else { now.files.max(baseline.files) };
        *self = Self { room: ShareCapacity { files, ..now }, fell_ms: None, rise: None };
        None
    }
}

impl CapacityDrop {
    /// Compares the share in the nodes' `reports` with the saved baseline, and updates the baseline's file.
    pub(super) fn find(session: &Session, reports: &NodeReports) -> Option<Self> {
        let account = reports.shares.of_vault(&session.vault_id())?;
        let share = account.share_bytes?;
        let scheme = reports.club.scheme();
        let files = share / scheme.n() as u64 * scheme.k() as u64;
        let now = ShareCapacity {
            files,
            scheme: scheme.to_string(),
            disks: reports.club.disks().total(),
            given: account.given_bytes,
        };
        let found =
            session.folder().change_state(|baseline: &mut CapacityBaseline| baseline.update(now, session.now_ms()));
        found.inspect_err(|error| tracing::debug!(%error, "cannot note the room")).ok()?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drop_is_reported_with_its_cause_for_two_weeks_and_a_slow_one_adds_up() {
        let mut baseline = CapacityBaseline::default();
        let mut see = |day: u64, files, scheme: &str, disks| {
            let loss = baseline.update(
                ShareCapacity { files, scheme: scheme.into(), disks, given: if day < 40 { 50 } else { 30 } },
                day * DAY_MS,
            );
            loss.map(|loss| (loss.before, loss.cause))
        };
        assert_eq!(see(0, 900, "1+1", 100), None);
        assert_eq!(see(1, 600, "2+2", 80), Some((900, CapacityDropCause::Scheme("1+1".into()))));
        assert_eq!(see(15, 600, "2+2", 80), None);
        assert_eq!(see(16, 400, "2+2", 60), Some((600, CapacityDropCause::Disks)));
        assert_eq!([see(17, 600, "2+2", 80), see(18, 580, "2+2", 80)], [None, None]);
        assert_eq!(see(19, 560, "2+2", 80), Some((600, CapacityDropCause::Service)));
        assert_eq!(see(35, 560, "2+2", 80), None);
        assert_eq!(see(40, 300, "2+2", 60), Some((560, CapacityDropCause::OwnOffer)));
    }

    #[test]
    fn only_a_peak_that_lasts_an_hour_becomes_the_baseline() {
        let mut baseline = CapacityBaseline::default();
        let mut see = |minute: u64, files| {
            baseline
                .update(ShareCapacity { files, ..ShareCapacity::default() }, minute * 60_000)
                .map(|loss| loss.before)
        };
        assert_eq!([see(0, 1000), see(5, 1100), see(10, 700)], [None; 3]);
        assert_eq!([see(20, 900), see(50, 900), see(81, 700)], [None, None, Some(900)]);
    }
}
