//! The lines of `potluck status` about the last backups.

use std::time::Duration;

use potluck_engine::health::Backups;
use potluck_engine::human;
use potluck_engine::human::short;
use potluck_engine::session::ListedSnapshot;

use crate::cli::terminal::table::Table;

/// Most other machines on the screen.
const SHOWN: usize = 4;

pub(super) fn add_to(backups: &Backups, table: &mut Table, now_ms: u64) {
    let last = backups.last.as_ref().map(|kept| told(kept, now_ms));
    table.fact("last backup", last.as_deref().unwrap_or("none yet: 'potluck backup FOLDER' makes one"));
    for other in backups.others.iter().take(SHOWN) {
        table.fact("", told(other, now_ms));
    }
    if backups.others.len() > SHOWN {
        table.fact("", format!("and {} more: 'potluck snapshots' lists all", backups.others.len() - SHOWN));
    }
}

fn told(ListedSnapshot { id, snapshot, .. }: &ListedSnapshot, now_ms: u64) -> String {
    let flaw = match snapshot.left_out {
        _ if !snapshot.complete => ", incomplete".into(),
        0 => String::new(),
        paths => format!(", {} left out", human::count(paths, "path")),
    };
    let size = human::size(snapshot.size());
    format!("{} by {:?}: {}, {size}{flaw}", when(snapshot.time_ms, now_ms), snapshot.host, short(id))
}

/// A time with its age.
pub(super) fn when(ms: u64, now_ms: u64) -> String {
    let age = match now_ms.abs_diff(ms) {
        ..60_000 => "just now".into(),
        _ if ms > now_ms => "in the future".into(),
        age => format!("{} ago", human::span(Duration::from_millis(age))),
    };
    format!("{age} ({})", human::date(ms))
}

#[cfg(test)]
mod tests {
    #[test]
    fn no_date_is_too_far_ahead() {
        assert!(super::when(u64::MAX, 5).starts_with("in the future"));
    }
}
