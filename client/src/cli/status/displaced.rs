//! The rows of `potluck status` on displaced files.
//!
//! Before a restore replaces a local file whose contents are in no backup, it moves that file into a dated folder. The
//! status lists those folders until the user deletes them.

use potluck_engine::archive::DisplacedFolder;
use potluck_engine::health::HealthStatus;
use potluck_engine::human;
use potluck_engine::local::home::VaultFolder;
use serde::Serialize;

use crate::cli::terminal::table::Table;

/// The most folders that are listed. JSON has all.
const MAX_SHOWN: usize = 4;

/// An element of `moved_aside` in JSON.
#[derive(Serialize)]
pub(super) struct FolderObject {
    folder: String,
    files: u64,
    bytes: u64,
}

pub(super) fn objects(vault: &VaultFolder) -> Vec<FolderObject> {
    let object =
        |DisplacedFolder { path, files, bytes }| FolderObject { folder: path.to_string_lossy().into(), files, bytes };
    DisplacedFolder::all(vault).into_iter().map(object).collect()
}

pub(super) fn add_to(status: &HealthStatus, table: &mut Table) {
    let folders = status.vault.as_ref().map(DisplacedFolder::all).unwrap_or_default();
    let (older, newest) = folders.split_at(folders.len().saturating_sub(MAX_SHOWN));
    for DisplacedFolder { path, bytes, .. } in newest.iter().rev() {
        let size = human::size(*bytes);
        table.labelled_row(
            "moved aside",
            format!("{size} in {}: take what you need, then delete it", human::path(path)),
        );
    }
    if !older.is_empty() {
        let size = human::size(older.iter().map(|folder| folder.bytes).sum());
        let count = human::count(older.len() as u64, "older folder");
        table.labelled_row("", format!("and {size} in {count}: 'potluck status --json' lists all"));
    }
}
