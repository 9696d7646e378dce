//! Notices that this member's share holds fewer files than before, and finds out why.

use serde::{Deserialize, Serialize};

use super::reports::Reports;
use crate::local::state_file::StateFile;
use crate::nightly::{DAY_MS, HOUR_MS};
use crate::session::Session;

/// A room that changes by less than one part in so many has not changed.
const STEP: u64 = 20;

/// After this time, the smaller room is the usual one.
const TOLD_FOR_MS: u64 = 14 * DAY_MS;

/// A larger room becomes the usual one after this time. A peak between two joins of one evening is none to miss.
const SETTLED_MS: u64 = HOUR_MS;

/// A member's room, and what it depends on.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct ShareRoom {
    /// Bytes of files.
    files: u64,
    scheme: String,
    /// Bytes that the scheme can use on all disks.
    disks: u64,
    /// Bytes that the member gives.
    #[serde(default)]
    given: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct UsualRoom {
    room: ShareRoom,
    /// Since when the room has been smaller, in milliseconds since 1970.
    fell_ms: Option<u64>,
    /// A larger room that has not settled yet.
    #[serde(default)]
    rise: Option<RoomRise>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct RoomRise {
    room: ShareRoom,
    /// In milliseconds since 1970.
    since_ms: u64,
}

impl StateFile for UsualRoom {
    const NAME: &str = "room.json";
    const IS_DECISION: bool = false;
}

/// A fall of the room, in bytes of files.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RoomLoss {
    pub(crate) before: u64,
    pub(crate) now: u64,
    pub(crate) since_ms: u64,
    pub(crate) cause: RoomLossCause,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RoomLossCause {
    /// The cluster had this scheme before.
    Scheme(String),
    /// The member gives less.
    OwnOffer,
    /// A machine has gone, or gives less.
    Disks,
    /// The member's own machines have earned less.
    Service,
}

impl UsualRoom {
    fn follow(&mut self, now: ShareRoom, now_ms: u64) -> Option<RoomLoss> {
        if let Some(rise) = self.rise.take_if(|rise| now_ms.abs_diff(rise.since_ms) >= SETTLED_MS) {
            self.room = rise.room;
        }
        let usual = &self.room;
        if now.files > usual.files + usual.files / STEP {
            let same = self.rise.as_ref().filter(|rise| rise.room.files.abs_diff(now.files) <= now.files / STEP);
            self.rise = Some(RoomRise { since_ms: same.map_or(now_ms, |rise| rise.since_ms), room: now });
            self.fell_ms = None;
            return None;
        }
        self.rise = None;
        let has_fallen = now.files < usual.files - usual.files / STEP;
        self.fell_ms = has_fallen.then(|| self.fell_ms.unwrap_or(now_ms));
        if let Some(since_ms) = self.fell_ms.filter(|ms| now_ms.abs_diff(*ms) < TOLD_FOR_MS) {
            let cause = match () {
                () if now.scheme != usual.scheme => RoomLossCause::Scheme(usual.scheme.clone()),
                () if now.given < usual.given => RoomLossCause::OwnOffer,
                () if now.disks < usual.disks => RoomLossCause::Disks,
                () => RoomLossCause::Service,
            };
            return Some(RoomLoss { before: usual.files, now: now.files, since_ms, cause });
        }
        // A slow fall adds up, as small steps down leave the usual figure alone.
        let files = if has_fallen { now.files } else { now.files.max(usual.files) };
        *self = Self { room: ShareRoom { files, ..now }, fell_ms: None, rise: None };
        None
    }
}

impl RoomLoss {
    pub(super) fn find(session: &Session, reports: &Reports) -> Option<Self> {
        let account = reports.shares.of_vault(&session.vault_id())?;
        let share = account.share_bytes?;
        let scheme = reports.club.scheme();
        let files = share / scheme.n() as u64 * scheme.k() as u64;
        let now = ShareRoom {
            files,
            scheme: scheme.to_string(),
            disks: reports.club.disks().room(),
            given: account.given_bytes,
        };
        let found = session.folder().change_state(|usual: &mut UsualRoom| usual.follow(now, session.now_ms()));
        found.inspect_err(|error| tracing::debug!(%error, "cannot note the room")).ok()?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fall_is_told_with_its_cause_for_two_weeks_and_a_slow_one_adds_up() {
        let mut usual = UsualRoom::default();
        let mut see = |day: u64, files, scheme: &str, disks| {
            let loss = usual.follow(
                ShareRoom { files, scheme: scheme.into(), disks, given: if day < 40 { 50 } else { 30 } },
                day * DAY_MS,
            );
            loss.map(|loss| (loss.before, loss.cause))
        };
        assert_eq!(see(0, 900, "1+1", 100), None);
        assert_eq!(see(1, 600, "2+2", 80), Some((900, RoomLossCause::Scheme("1+1".into()))));
        assert_eq!(see(15, 600, "2+2", 80), None);
        assert_eq!(see(16, 400, "2+2", 60), Some((600, RoomLossCause::Disks)));
        assert_eq!([see(17, 600, "2+2", 80), see(18, 580, "2+2", 80)], [None, None]);
        assert_eq!(see(19, 560, "2+2", 80), Some((600, RoomLossCause::Service)));
        assert_eq!(see(35, 560, "2+2", 80), None);
        assert_eq!(see(40, 300, "2+2", 60), Some((560, RoomLossCause::OwnOffer)));
    }

    #[test]
    fn a_peak_of_minutes_is_not_missed_but_one_of_an_hour_is() {
        let mut usual = UsualRoom::default();
        let mut see = |minute: u64, files| {
            usual.follow(ShareRoom { files, ..ShareRoom::default() }, minute * 60_000).map(|loss| loss.before)
        };
        assert_eq!([see(0, 1000), see(5, 1100), see(10, 700)], [None; 3]);
        assert_eq!([see(20, 900), see(50, 900), see(81, 700)], [None, None, Some(900)]);
    }
}
