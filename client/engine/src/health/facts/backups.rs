//! Finds the latest backup of each computer that backs up into a vault, for `potluck status`. It also advises a prune
//! when snapshots have accumulated.
//!
//! A *guest* is a device that may add snapshots but not delete any; a snapshot's field `by` names the guest that made
//! it. A vault is *locked* if its devices do not have the recovery phrase.

use std::collections::BTreeMap;

use crate::human;
use crate::session::{ListedSnapshot, latest};

/// The command that `status` suggests. It keeps 23 snapshots.
const RETENTION_COMMAND: &str = "potluck forget --keep-daily 7 --keep-weekly 4 --keep-monthly 12 --prune";

/// The number of snapshots of one device and set of paths from which that command is suggested.
const PRUNE_ADVICE_THRESHOLD: usize = 60;

/// Returns advice if too many snapshots have accumulated from a device that cannot delete, or in a locked vault.
pub(super) fn prune_advice(listed: &[ListedSnapshot], is_locked: bool) -> Option<String> {
    let mut counts = BTreeMap::<_, usize>::new();
    for listed in listed.iter().filter(|listed| is_locked || listed.guest.is_some()) {
        *counts.entry((listed.guest, &listed.snapshot.host, &listed.snapshot.paths)).or_default() += 1;
    }
    let ((by, host, _), count) =
        counts.into_iter().max_by_key(|(_, count)| *count).filter(|(_, count)| *count >= PRUNE_ADVICE_THRESHOLD)?;
    let why = if by.is_some() { " and may not delete any" } else { "" };
    Some(format!("it is time to prune: {host:?} has {count} snapshots{why}. Run '{RETENTION_COMMAND}'"))
}

/// The latest backups in a vault.
#[derive(Debug, Default)]
pub struct LatestBackups {
    /// The snapshot that commands call "latest": usually the newest complete backup by a trusted device.
    pub last: Option<ListedSnapshot>,
    /// The latest snapshot of each other computer. The oldest comes first, as it is the most likely to be overdue.
    pub others: Vec<ListedSnapshot>,
    /// The newest trusted snapshot, if its backup did not finish.
    interrupted: Option<ListedSnapshot>,
}

impl LatestBackups {
    /// Selects the latest backups from snapshots that are sorted by time. `is_trusted` says whether a snapshot counts
    /// as the owner's own.
    pub(super) fn from_snapshots(
        listed: &[ListedSnapshot],
        is_trusted: impl Fn(&ListedSnapshot) -> bool,
        now_ms: u64,
    ) -> Self {
        // A guest may claim any host name, so its snapshots are grouped separately from that host's own.
        let computer = |listed: &ListedSnapshot| (listed.snapshot.host.clone(), listed.guest);
        let last = latest(listed, &is_trusted, now_ms).cloned();
        let mut groups: BTreeMap<_, Vec<ListedSnapshot>> = BTreeMap::new();
        let last_computer = last.as_ref().map(computer);
        for other in listed {
            if other.snapshot.is_of_live_files() || Some(computer(other)) == last_computer {
                continue;
            }
            groups.entry(computer(other)).or_default().push(other.clone());
        }
        let mut others: Vec<ListedSnapshot> =
            groups.values().filter_map(|all| latest(all, &is_trusted, now_ms).cloned()).collect();
        others.sort_by_key(|listed| listed.snapshot.time_ms);
        let newest = listed.iter().rfind(|listed| is_trusted(listed) && !listed.snapshot.is_dated_in_future(now_ms));
        Self { last, others, interrupted: newest.filter(|listed| !listed.snapshot.complete).cloned() }
    }

    /// Returns a sentence about an interrupted backup, if the newest one is.
    pub(super) fn interruption_warning(&self) -> Option<String> {
        let begun = human::date(self.interrupted.as_ref()?.snapshot.time_ms);
        Some(format!("the backup of {begun} has not finished: if it no longer runs, start it again"))
    }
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
        let by = |by: Option<u8>, count| {
            let by = by.map(|byte| potluck_proto::id::DeviceId([byte; 32]));
            vec![
                ListedSnapshot { id: String::new(), key: bytes::Bytes::new(), snapshot: Snapshot::default(), guest: by };
                count
            ]
        };
        assert_eq!(
            prune_advice(
                &[
                    by(None, PRUNE_ADVICE_THRESHOLD),
                    by(Some(1), PRUNE_ADVICE_THRESHOLD - 1),
                    by(Some(2), PRUNE_ADVICE_THRESHOLD - 1)
                ]
                .concat()
            ),
            None
        );
        assert!(prune_advice(&by(Some(1), PRUNE_ADVICE_THRESHOLD)).unwrap().contains("60 snapshots"));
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
