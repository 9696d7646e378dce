//! Finds the latest backup of each computer that backs up into a vault, for `potluck status`. It also advises a prune
//! when snapshots have accumulated.
//!
//! A snapshot's field `guest` names the guest device that made it, and is `None` for the owner's devices. A snapshot
//! is *trusted* if it counts as the owner's own, which includes those of a valid device for scheduled backups.

use std::collections::BTreeMap;

use crate::human;
use crate::session::{ListedSnapshot, latest};

/// The command that `status` suggests. It keeps 23 snapshots.
const RETENTION_COMMAND: &str = "potluck forget --keep-daily 7 --keep-weekly 4 --keep-monthly 12 --prune";

/// The number of snapshots of one device and set of paths from which that command is suggested.
const PRUNE_ADVICE_THRESHOLD: usize = 60;

/// Returns advice to prune if too many snapshots of one device and set of paths have accumulated. In a locked vault,
/// all snapshots are counted. Otherwise only those of guests are, as a guest cannot delete its own.
pub(super) fn prune_advice(snapshots: &[ListedSnapshot], is_locked: bool) -> Option<String> {
    let mut snapshot_counts = BTreeMap::<_, usize>::new();
    for listed in snapshots {
        if is_locked || listed.guest.is_some() {
            *snapshot_counts.entry((listed.guest, &listed.snapshot.host, &listed.snapshot.paths)).or_default() += 1;
        }
    }
    let ((guest, host, _paths), count) = snapshot_counts.into_iter().max_by_key(|(_, count)| *count)?;
    if count < PRUNE_ADVICE_THRESHOLD {
        return None;
    }
    let guest_remark = if guest.is_some() { " and may not delete any" } else { "" };
    Some(format!("it is time to prune: {host:?} has {count} snapshots{guest_remark}. Run '{RETENTION_COMMAND}'"))
}

/// The latest backups in a vault.
#[derive(Debug, Default)]
pub struct LatestBackups {
    /// The snapshot that commands call "latest": the newest complete and trusted backup of any computer. If there is
    /// none, it is the next best snapshot, such as an incomplete one.
    pub last: Option<ListedSnapshot>,
    /// The latest snapshot of each computer except the one that made `last`. The oldest comes first, as it is the most
    /// likely to be overdue.
    pub others: Vec<ListedSnapshot>,
    /// The newest trusted snapshot, if its backup did not finish.
    interrupted: Option<ListedSnapshot>,
}

impl LatestBackups {
    /// Selects the latest backups from snapshots that are sorted by time. `is_trusted` says whether a snapshot counts
    /// as the owner's own.
    pub(super) fn from_snapshots(
        snapshots: &[ListedSnapshot],
        is_trusted: impl Fn(&ListedSnapshot) -> bool,
        now_ms: u64,
    ) -> Self {
        let last = latest(snapshots, &is_trusted, now_ms).cloned();
        let others = latest_of_other_computers(snapshots, last.as_ref(), &is_trusted, now_ms);
        let newest_trusted =
            snapshots.iter().rfind(|listed| is_trusted(listed) && !listed.snapshot.is_dated_in_future(now_ms));
        let interrupted = newest_trusted.filter(|listed| !listed.snapshot.complete).cloned();
        Self { last, others, interrupted }
    }

    /// Returns a sentence about an interrupted backup, if the newest one is.
    pub(super) fn interruption_warning(&self) -> Option<String> {
        let start_date = human::date(self.interrupted.as_ref()?.snapshot.time_ms);
        Some(format!("the backup of {start_date} has not finished: if it no longer runs, start it again"))
    }
}

/// Returns the latest backup of each computer except the one that made `last_backup`, oldest first.
fn latest_of_other_computers(
    snapshots: &[ListedSnapshot],
    last_backup: Option<&ListedSnapshot>,
    is_trusted: impl Fn(&ListedSnapshot) -> bool,
    now_ms: u64,
) -> Vec<ListedSnapshot> {
    // A guest may claim any host name, so it counts as a computer of its own.
    let computer_of = |listed: &ListedSnapshot| (listed.snapshot.host.clone(), listed.guest);
    let excluded_computer = last_backup.map(computer_of);

    let mut backups_by_computer: BTreeMap<_, Vec<ListedSnapshot>> = BTreeMap::new();
    for listed in snapshots {
        // A snapshot of the vault's live files, which a mount shows, is not a backup of any computer.
        let is_backup = !listed.snapshot.is_of_live_files();
        if is_backup && Some(computer_of(listed)) != excluded_computer {
            backups_by_computer.entry(computer_of(listed)).or_default().push(listed.clone());
        }
    }
    let mut latest_backups: Vec<ListedSnapshot> =
        backups_by_computer.values().filter_map(|backups| latest(backups, &is_trusted, now_ms).cloned()).collect();
    latest_backups.sort_by_key(|listed| listed.snapshot.time_ms);
    latest_backups
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prune_advice(listed: &[ListedSnapshot]) -> Option<String> {
        super::prune_advice(listed, false)
    }
    use crate::vault::snapshot::Snapshot;

    #[test]
    fn a_prune_is_advised_when_one_guest_has_many_snapshots() {
        let by_guest = |by_guest: Option<u8>, count| {
            let by_guest = by_guest.map(|byte| potluck_proto::id::DeviceId([byte; 32]));
            vec![
                ListedSnapshot {
                    id: String::new(),
                    key: bytes::Bytes::new(),
                    snapshot: Snapshot::default(),
                    guest: by_guest
                };
                count
            ]
        };
        assert_eq!(
            prune_advice(
                &[
                    by_guest(None, PRUNE_ADVICE_THRESHOLD),
                    by_guest(Some(1), PRUNE_ADVICE_THRESHOLD - 1),
                    by_guest(Some(2), PRUNE_ADVICE_THRESHOLD - 1)
                ]
                .concat()
            ),
            None
        );
        assert!(prune_advice(&by_guest(Some(1), PRUNE_ADVICE_THRESHOLD)).unwrap().contains("60 snapshots"));
    }

    #[test]
    fn an_interrupted_backup_does_not_count_as_the_latest() {
        let all = [("nas", 1, true), ("pc", 2, true), ("nas", 3, false), ("pc", 4, false)].map(
            |(host, time_ms, complete)| {
                let snapshot = Snapshot { host: host.into(), time_ms, complete, ..Snapshot::default() };
                ListedSnapshot { id: time_ms.to_string(), key: bytes::Bytes::new(), snapshot, guest: None }
            },
        );
        let backups = LatestBackups::from_snapshots(&all, |_| true, 5);
        assert!(backups.last.iter().chain(&backups.others).map(|listed| &listed.id).eq(["2", "1"]));
        assert!(backups.interruption_warning().is_some());
        assert_eq!(LatestBackups::from_snapshots(&all[..2], |_| true, 5).interruption_warning(), None);
    }
}
