//! The last backup of a vault, and that of every other machine that backs up into it.

use std::collections::BTreeMap;

use crate::human;
use crate::session::{ListedSnapshot, latest};

/// The rule that `status` proposes, and the number of one device's snapshots from which it does. The rule keeps 23.
const THINNING: &str = "potluck forget --keep-daily 7 --keep-weekly 4 --keep-monthly 12 --prune";
const PILE: usize = 60;

/// Advice if the snapshots of a device that cannot delete, or of a vault that `is_locked`, have piled up.
pub(super) fn time_to_prune(kept: &[ListedSnapshot], is_locked: bool) -> Option<String> {
    let mut piles = BTreeMap::<_, usize>::new();
    for kept in kept.iter().filter(|kept| is_locked || kept.by.is_some()) {
        *piles.entry((kept.by, &kept.snapshot.host, &kept.snapshot.paths)).or_default() += 1;
    }
    let ((by, host, _), count) =
        piles.into_iter().max_by_key(|(_, count)| *count).filter(|(_, count)| *count >= PILE)?;
    let why = if by.is_some() { " and may not delete any" } else { "" };
    Some(format!("it is time to prune: {host:?} has {count} snapshots{why}. Run '{THINNING}'"))
}

/// The newest backups into a vault.
#[derive(Debug, Default)]
pub struct Backups {
    /// The snapshot that 'latest' names.
    pub last: Option<ListedSnapshot>,
    /// The last of each other machine. The oldest comes first, as it is the one to worry about.
    pub others: Vec<ListedSnapshot>,
    /// The newest trusted snapshot, if its backup did not finish.
    interrupted: Option<ListedSnapshot>,
}

impl Backups {
    /// Picks from snapshots that are sorted by time.
    pub(super) fn among(kept: &[ListedSnapshot], is_trusted: impl Fn(&ListedSnapshot) -> bool, now_ms: u64) -> Self {
        // A guest may give any host's name, so its snapshots never stand in for that host's.
        let machine = |kept: &ListedSnapshot| (kept.snapshot.host.clone(), kept.by);
        let last = latest(kept, &is_trusted, now_ms).cloned();
        let mut groups: BTreeMap<_, Vec<ListedSnapshot>> = BTreeMap::new();
        for other in kept
            .iter()
            .filter(|kept| !kept.snapshot.is_of_present_files() && Some(machine(kept)) != last.as_ref().map(machine))
        {
            groups.entry(machine(other)).or_default().push(other.clone());
        }
        let mut others: Vec<ListedSnapshot> =
            groups.values().filter_map(|all| latest(all, &is_trusted, now_ms).cloned()).collect();
        others.sort_by_key(|kept| kept.snapshot.time_ms);
        let newest = kept.iter().rfind(|kept| is_trusted(kept) && !kept.snapshot.is_ahead(now_ms));
        Self { last, others, interrupted: newest.filter(|kept| !kept.snapshot.complete).cloned() }
    }

    /// A sentence about a backup that is still to be finished.
    pub(super) fn unfinished(&self) -> Option<String> {
        let begun = human::date(self.interrupted.as_ref()?.snapshot.time_ms);
        Some(format!("the backup of {begun} has not finished: if it no longer runs, start it again"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time_to_prune(kept: &[ListedSnapshot]) -> Option<String> {
        super::time_to_prune(kept, false)
    }
    use crate::vault::snapshot::Snapshot;

    #[test]
    fn it_is_time_to_prune_when_one_guest_has_a_pile() {
        let by = |by: Option<u8>, count| {
            let by = by.map(|byte| potluck_proto::id::DeviceId([byte; 32]));
            vec![
                ListedSnapshot { id: String::new(), key: bytes::Bytes::new(), snapshot: Snapshot::default(), by };
                count
            ]
        };
        assert_eq!(time_to_prune(&[by(None, PILE), by(Some(1), PILE - 1), by(Some(2), PILE - 1)].concat()), None);
        assert!(time_to_prune(&by(Some(1), PILE)).unwrap().contains("60 snapshots"));
    }

    #[test]
    fn an_interrupted_backup_hides_no_age() {
        let all = [("nas", 1, true), ("pc", 2, true), ("nas", 3, false), ("pc", 4, false)].map(
            |(host, time_ms, complete)| {
                let snapshot = Snapshot { host: host.into(), time_ms, complete, ..Snapshot::default() };
                ListedSnapshot { id: time_ms.to_string(), key: bytes::Bytes::new(), snapshot, by: None }
            },
        );
        let backups = Backups::among(&all, |_| true, 5);
        assert!(backups.last.iter().chain(&backups.others).map(|kept| &kept.id).eq(["2", "1"]));
        assert!(backups.unfinished().is_some());
        assert_eq!(Backups::among(&all[..2], |_| true, 5).unfinished(), None);
    }
}
