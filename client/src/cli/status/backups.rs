//! The rows of `potluck status --all` on the last backup of this computer and of the vault's other computers.

use std::time::Duration;

use potluck_engine::health::LatestBackups;
use potluck_engine::human;
use potluck_engine::human::short_id;
use potluck_engine::session::ListedSnapshot;

use crate::cli::terminal::table::Table;

/// The most backups of other computers that are listed.
const MAX_SHOWN: usize = 4;

pub(super) fn add_to(backups: &LatestBackups, table: &mut Table, now_ms: u64) {
    let last = backups.last.as_ref().map(|snapshot| describe(snapshot, now_ms));
    table.labelled_row("last backup", last.as_deref().unwrap_or("none yet: 'potluck backup FOLDER' makes one"));
    for other in backups.others.iter().take(MAX_SHOWN) {
        table.labelled_row("", describe(other, now_ms));
    }
    if backups.others.len() > MAX_SHOWN {
        table.labelled_row("", format!("and {} more: 'potluck snapshots' lists all", backups.others.len() - MAX_SHOWN));
    }
}

fn describe(ListedSnapshot { id, snapshot, .. }: &ListedSnapshot, now_ms: u64) -> String {
    let caveat = match snapshot.left_out {
        _ if !snapshot.complete => ", incomplete".into(),
        0 => String::new(),
        paths => format!(", {} left out", human::count(paths, "path")),
    };
    let size = human::size(snapshot.size());
    format!("{} by {:?}: {}, {size}{caveat}", time_with_age(snapshot.time_ms, now_ms), snapshot.host, short_id(id))
}

/// Formats a time in Unix milliseconds, with its age.
pub(super) fn time_with_age(ms: u64, now_ms: u64) -> String {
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
    fn the_largest_timestamp_can_be_formatted() {
        assert!(super::time_with_age(u64::MAX, 5).starts_with("in the future"));
    }
}
