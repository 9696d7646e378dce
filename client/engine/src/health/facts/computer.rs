//! Finds out when this computer was last backed up, and which *gaps* (files that a backup lacks) its recent backups
//! have. The health rules use this to report overdue and incomplete backups.
//!
//! A *nightly* backup is one that the agent makes on schedule, possibly with a device key of its own. Any other is
//! *manual*. A parameter `own` holds this computer's complete snapshots, oldest first.

use std::collections::BTreeSet;
use std::path::PathBuf;

use potluck_proto::time_units::DAY_MS;

use crate::archive::hosts;
use crate::archive::paths::as_stored;
use crate::computers::facts::BackupFacts;
use crate::health::policy::OVERDUE_MS;
use crate::local::choices::UserChoices;
use crate::local::recovery;
use crate::nightly::{Profile, SelectionLog};
use crate::session::{ListedSnapshot, Session, State};
use crate::vault::gaps::{GapKind, Gaps, is_within};

/// How long a manual backup counts as recent, in milliseconds.
pub(crate) const MANUAL_BACKUP_VALIDITY_MS: u64 = 8 * DAY_MS;

/// The state of this computer's own backups.
#[derive(Debug, Clone, Default)]
pub struct ComputerBackups {
    /// When its last complete backup ended, in milliseconds since 1970.
    pub backed_up_ms: Option<u64>,
    /// The gaps of its recent backups. If several backups include a path, the newest one counts.
    pub gaps: Gaps,
    /// The member has declared that this computer needs no backup.
    pub(crate) restores_only: bool,
    /// The newly selected folders that no backup has yet.
    pub(crate) unsaved_folders: Vec<PathBuf>,
}

/// Returns the folders that were selected after the last nightly backup, unless a recent manual backup has them.
fn unsaved_folders(session: &Session, own: &[&ListedSnapshot]) -> Vec<PathBuf> {
    let vault = session.folder().shared_folder();
    let log = SelectionLog::of(&vault);
    let since_ms = log.saved_ms.max(session.now_ms().saturating_sub(MANUAL_BACKUP_VALIDITY_MS));
    let manual = own.iter().filter(|listed| listed.snapshot.time_ms > since_ms);
    let covered =
        Vec::from_iter(manual.flat_map(|listed| &listed.snapshot.paths).map(|path| String::from_utf8_lossy(path)));
    let mut folders = log.unsaved(&vault);
    folders.retain(|folder| !covered.iter().any(|path| is_within(&as_stored(folder).to_string_lossy(), path)));
    folders
}

/// Whether a later nightly backup has other paths than this one, as when a folder was deselected or its disk moved.
async fn has_superseded_paths(
    session: &Session,
    state: &State,
    listed: &ListedSnapshot,
    own: &[&ListedSnapshot],
) -> bool {
    // With several `[backup]` sections, nightly backups have different paths without replacing each other.
    let has_one_list =
        Profile::nightly(&session.folder().shared_folder()).is_ok_and(|profile| profile.backup().is_ok());
    if !has_one_list || !is_nightly(session, state, listed).await {
        return false;
    }
    // Manual backups may have followed the last nightly one.
    let mut seen = BTreeSet::new();
    for later in own.iter().rev().take_while(|later| later.snapshot.paths != listed.snapshot.paths) {
        if seen.insert(&later.snapshot.paths) && is_nightly(session, state, later).await {
            return true;
        }
    }
    false
}

/// Whether a scheduled backup has made this snapshot. Only those record `BackupFacts`.
async fn is_nightly(session: &Session, state: &State, listed: &ListedSnapshot) -> bool {
    matches!(Box::pin(BackupFacts::read(session, state, listed)).await, Ok(Some(_)))
}

impl ComputerBackups {
    /// Derives the facts from the vault's snapshots, which are sorted by time.
    pub async fn among(session: &Session, state: &State, listed: &[ListedSnapshot]) -> Self {
        let folder = session.folder();
        let now_ms = session.now_ms();
        let choices = UserChoices::of(session.folder());
        let devices = [Some(session.device()), folder.nightly_device().and_then(|nightly| nightly.device().ok())];
        // A snapshot belongs to this computer if one of its devices has made it. The host name decides only for a
        // backup with `--host`, which has no device ID, because a new computer may reuse a lost one's name.
        let is_own = |listed: &&ListedSnapshot| match listed.by.or(listed.snapshot.device) {
            None => hosts::has_used_host_name(session, &listed.snapshot.host),
            device => devices.contains(&device),
        };
        let mut own = Vec::from_iter(listed.iter().filter(is_own));
        own.retain(|listed| {
            listed.snapshot.complete && !listed.snapshot.is_of_live_files() && !listed.snapshot.is_ahead(now_ms)
        });
        let ended_ms =
            |listed: &ListedSnapshot| listed.snapshot.made_ms(now_ms).saturating_add(listed.snapshot.took_ms);
        let backed_up_ms = own.iter().map(|listed| ended_ms(listed)).max();

        // Go from the newest backup to the oldest, and collect the gaps in paths that no newer backup covers.
        let mut covered = Vec::<String>::new();
        let mut gaps = Vec::new();
        for listed in own
            .iter()
            .rev()
            .filter(|listed| Some(ended_ms(listed).saturating_add(MANUAL_BACKUP_VALIDITY_MS)) > backed_up_ms)
        {
            let paths =
                Vec::from_iter(listed.snapshot.paths.iter().map(|path| String::from_utf8_lossy(path).into_owned()));
            let is_covered = |path: &str| covered.iter().any(|newer| is_within(path, newer));
            // Ignore a backup whose set of paths is obsolete: a newer backup has one of the same paths, and this set
            // has not been backed up for `OVERDUE_MS` before the newest backup.
            let is_replaced = paths.iter().any(|path| covered.contains(path))
                && Some(ended_ms(listed).saturating_add(OVERDUE_MS)) < backed_up_ms;
            let is_replaced = is_replaced
                || (listed.snapshot.left_out > 0 && has_superseded_paths(session, state, listed, &own).await);
            if is_replaced || paths.iter().all(|path| is_covered(path)) {
                continue;
            }
            // Read the recorded gaps only if there may be any. The count `left_out` omits accepted gaps, which the user
            // may have chosen, and which a nightly backup creates automatically for skipped mounts.
            if listed.snapshot.left_out > 0
                || !choices.accepted.is_empty()
                || folder.shared_folder().nightly_profile().exists()
            {
                let recorded = session.snapshot_list().gaps(state, &listed.snapshot).await;
                gaps.extend(recorded.all().iter().filter(|gap| !is_covered(&gap.path)).cloned());
            }
            covered.extend(paths);
        }

        // The files that a recovery could not restore count as gaps even before a backup has recorded them.
        let unrecovered = recovery::unrecovered(folder);
        gaps.retain(|gap| gap.kind != GapKind::Unrecovered || unrecovered.all().is_empty());
        gaps.extend_from_slice(unrecovered.all());
        Self {
            backed_up_ms,
            gaps: choices.apply(&gaps.into_iter().collect()),
            restores_only: choices.restores_only,
            unsaved_folders: unsaved_folders(session, &own),
        }
    }
}
