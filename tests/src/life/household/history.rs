//! Checks the web UI's view of a computer's backup history in the household simulation. The rules are numbered after
//! those in `judge` and `problems`:
//!
//! 6. A computer has one history, through all changes of its folders, its name and its hardware.
//! 7. The list of deleted files contains each file that has vanished from the backups once, and none that still exists.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use potluck_engine::recovery::Recovery;
use potluck_engine::session::Session;
use potluck_engine::tasks::browse::{BrowseSources, SearchHit, SearchQuery, search};
use potluck_engine::tasks::storage::last_backups_by_computer;

use super::HouseholdUser;
use crate::life::members::path_string;

/// What the web UI shows on the current computer.
struct ShownHistory {
    /// The number of computers under "Storage".
    computers: usize,
    deleted: Vec<PathBuf>,
}

async fn read(session: &Session) -> anyhow::Result<ShownHistory> {
    let recovered = Recovery::read(session.folder())?.map(|it| it.plan.locations.recovered_paths());
    let sources = BrowseSources::read(session, recovered.as_ref()).await?;
    let query = SearchQuery { only_deleted: true, name_substring: "file-".into(), ..SearchQuery::default() };
    let mut deleted = Vec::new();
    let note = |hit: SearchHit<'_>| {
        deleted.push(Path::new("/").join(&*String::from_utf8_lossy(&hit.source.current_key(&hit.key))));
        ControlFlow::Continue(())
    };
    search(&sources.listed, &query, note).await?;
    Ok(ShownHistory { computers: last_backups_by_computer(&sources.listed).await?.len(), deleted })
}

impl HouseholdUser {
    /// Checks rules 6 and 7. Call this after a backup.
    pub(super) async fn check_history(&mut self) -> anyhow::Result<()> {
        let Self { desk, folder, judge, laptop, .. } = self;
        let ShownHistory { computers, deleted } = desk
            .as_process(&desk.device, async |environment, vault| {
                let session = Session::open(&environment, vault, None).await?;
                let shown = read(&session).await;
                session.close().await;
                shown
            })
            .await?;
        if computers > 1 + usize::from(laptop.is_some()) {
            judge.fault("a computer has several histories", format!("{computers} are listed"));
        }
        let listed = BTreeSet::from_iter(&deleted);
        if listed.len() < deleted.len() {
            judge.fault("a deleted file is listed twice", format!("{deleted:?}"));
        }
        if let Some(path) = deleted.iter().find(|path| folder.has(path)) {
            judge.fault("a file that exists is listed as deleted", path_string(path));
        }
        // The photos may have been deleted while they were excluded.
        let letters = desk.top.join("home/Letters");
        let is_missed = |path: &&Path| path.starts_with(&letters) && !folder.has(path);
        let unlisted =
            judge.surely_kept().filter(is_missed).find(|path| !deleted.iter().any(|it| it == path)).map(path_string);
        if let Some(path) = unlisted {
            judge.fault("a deleted file is not listed", path);
        }
        judge.year.deletions_listed += deleted.len() as u64;
        Ok(())
    }
}
