//! Finds out when this computer was last backed up, and which *gaps* (files that a backup lacks) its recent backups
//! have. The health rules use this to report overdue and incomplete backups.
//!
//! A *nightly* backup is one that the agent makes on schedule, possibly with a device key of its own. Any other is
//! *manual*. The user can *accept* a gap, which then no longer counts as a problem.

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
use crate::vault::gaps::{Gap, GapKind, Gaps, is_within};

/// How long a backup counts as recent, in milliseconds. It allows for a manual backup once a week. For gaps, the age is
/// measured from the computer's newest backup, and otherwise from now.
pub(crate) const RECENT_BACKUP_MS: u64 = 8 * DAY_MS;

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

/// Returns the folders that the user has selected for backup since the last nightly backup, unless a recent manual
/// backup has them. `SelectionLog` records which folders the last nightly backup had, and when it ended.
fn unsaved_folders(session: &Session, own_backups: &[&ListedSnapshot]) -> Vec<PathBuf> {
    let vault = session.folder().shared_folder();
    let selection_log = SelectionLog::of(&vault);
    let last_nightly_ms = selection_log.saved_ms;
    let since_ms = last_nightly_ms.max(session.now_ms().saturating_sub(RECENT_BACKUP_MS));
    let manual_backups = own_backups.iter().filter(|listed| listed.snapshot.time_ms > since_ms);
    let covered_paths = Vec::from_iter(manual_backups.flat_map(|listed| paths_of(listed)));
    let mut folders = selection_log.unsaved(&vault);
    folders.retain(|folder| !covered_paths.iter().any(|path| is_within(&as_stored(folder).to_string_lossy(), path)));
    folders
}

/// Whether a later nightly backup has other paths than this one, as when a folder was deselected or its disk moved.
async fn has_superseded_paths(
    session: &Session,
    state: &State,
    listed: &ListedSnapshot,
    own_backups: &[&ListedSnapshot],
) -> bool {
    // A profile with several `[backup]` sections makes backups with different paths, which do not replace each other.
    // Potluck cannot edit such a profile, which is what `needs_manual_editing` tests.
    let has_single_backup_section =
        Profile::nightly(&session.folder().shared_folder()).is_ok_and(|profile| !profile.needs_manual_editing());
    if !has_single_backup_section || !is_nightly(session, state, listed).await {
        return false;
    }
    // Look for a nightly backup among those that are newer than the last backup with these paths. `is_nightly` reads
    // from the vault, so it is called only once for each set of paths.
    let mut checked_path_sets = BTreeSet::new();
    for later in own_backups.iter().rev().take_while(|later| later.snapshot.paths != listed.snapshot.paths) {
        if checked_path_sets.insert(&later.snapshot.paths) && is_nightly(session, state, later).await {
            return true;
        }
    }
    false
}

/// Whether a scheduled backup has made this snapshot. Only those record `BackupFacts`.
async fn is_nightly(session: &Session, state: &State, listed: &ListedSnapshot) -> bool {
    matches!(Box::pin(BackupFacts::read(session, state, listed)).await, Ok(Some(_)))
}

/// Returns the paths that a snapshot has backed up, as text.
fn paths_of(listed: &ListedSnapshot) -> Vec<String> {
    listed.snapshot.paths.iter().map(|path| String::from_utf8_lossy(path).into_owned()).collect()
}

/// Returns when a backup ended, in milliseconds since 1970.
fn ended_ms(listed: &ListedSnapshot, now_ms: u64) -> u64 {
    listed.snapshot.made_ms(now_ms).saturating_add(listed.snapshot.took_ms)
}

/// Selects this computer's complete backups from `snapshots`, in the same order. Those dated in the future are left
/// out.
fn own_backups<'a>(session: &Session, snapshots: &'a [ListedSnapshot], now_ms: u64) -> Vec<&'a ListedSnapshot> {
    let nightly_device = session.folder().nightly_device().and_then(|nightly| nightly.device().ok());
    let own_devices = [Some(session.device()), nightly_device];
    let mut backups = Vec::new();
    for listed in snapshots {
        let snapshot = &listed.snapshot;
        // A guest's signature takes priority over the device that the snapshot itself claims.
        let author_device = listed.guest.or(snapshot.device);
        // A new computer may reuse a lost one's host name, so the device decides. Only a backup with `--host`, which
        // records no device, is assigned by its host name.
        let is_own = match author_device {
            Some(_) => own_devices.contains(&author_device),
            None => hosts::has_used_host_name(session, &snapshot.host),
        };
        if is_own && snapshot.complete && !snapshot.is_of_live_files() && !snapshot.is_dated_in_future(now_ms) {
            backups.push(listed);
        }
    }
    backups
}

/// Collects the gaps of the recent backups among `own_backups`, which are sorted oldest first. A gap counts only if no
/// newer backup covers its path.
async fn recent_gaps(
    session: &Session,
    state: &State,
    own_backups: &[&ListedSnapshot],
    choices: &UserChoices,
    now_ms: u64,
) -> Vec<Gap> {
    let newest_ms = own_backups.iter().map(|listed| ended_ms(listed, now_ms)).max().unwrap_or(0);
    let mut covered_paths = Vec::<String>::new();
    let mut gaps = Vec::new();
    for listed in own_backups.iter().rev() {
        let has_relevant_gaps =
            is_still_relevant(session, state, listed, own_backups, &covered_paths, newest_ms, now_ms).await;
        if !has_relevant_gaps {
            continue;
        }
        let paths = paths_of(listed);
        let is_covered = |path: &str| covered_paths.iter().any(|newer_path| is_within(path, newer_path));
        if paths.iter().all(|path| is_covered(path)) {
            continue;
        }
        if may_have_gaps(session, listed, choices) {
            let recorded_gaps = session.snapshot_list().gaps(state, &listed.snapshot).await;
            gaps.extend(recorded_gaps.all().iter().filter(|gap| !is_covered(&gap.path)).cloned());
        }
        covered_paths.extend(paths);
    }
    gaps
}

/// Returns whether the gaps of a backup still matter. They do not if the backup is old, or if the user has changed the
/// selection of folders since.
///
/// `newer_paths` are the paths of the newer backups, and `newest_ms` is when the computer's newest backup ended.
async fn is_still_relevant(
    session: &Session,
    state: &State,
    backup: &ListedSnapshot,
    own_backups: &[&ListedSnapshot],
    newer_paths: &[String],
    newest_ms: u64,
    now_ms: u64,
) -> bool {
    let backup_ms = ended_ms(backup, now_ms);
    let is_recent = backup_ms.saturating_add(RECENT_BACKUP_MS) > newest_ms;
    if !is_recent {
        return false;
    }
    // If `/a` and `/b` were last backed up together days ago, and `/a` alone since then, the user has dropped `/b`.
    let shares_path_with_newer = paths_of(backup).iter().any(|path| newer_paths.contains(path));
    if shares_path_with_newer && backup_ms.saturating_add(OVERDUE_MS) < newest_ms {
        return false;
    }
    // A later nightly backup with other paths shows at once that the selection has changed. That check reads from the
    // vault, so skip it for a backup that would cause no warning anyway.
    !has_unaccepted_gaps(backup) || !has_superseded_paths(session, state, backup, own_backups).await
}

fn has_unaccepted_gaps(backup: &ListedSnapshot) -> bool {
    backup.snapshot.left_out > 0
}

/// Returns whether a backup's list of gaps is worth reading. A snapshot counts only its unaccepted gaps, so the list is
/// also read wherever there could be accepted ones:
///
/// - The user has accepted some gap.
/// - The computer makes nightly backups, which record a skipped mount as an accepted gap.
fn may_have_gaps(session: &Session, backup: &ListedSnapshot, choices: &UserChoices) -> bool {
    let has_nightly_backups = || session.folder().shared_folder().nightly_profile().exists();
    has_unaccepted_gaps(backup) || !choices.accepted_gaps.is_empty() || has_nightly_backups()
}

impl ComputerBackups {
    /// Derives the facts from the vault's `snapshots`, which are sorted by time.
    pub async fn from_snapshots(session: &Session, state: &State, snapshots: &[ListedSnapshot]) -> Self {
        let now_ms = session.now_ms();
        let choices = UserChoices::of(session.folder());
        let own_backups = own_backups(session, snapshots, now_ms);
        let mut gaps = recent_gaps(session, state, &own_backups, &choices, now_ms).await;

        // The files that a recovery could not restore count as gaps even before a backup has recorded them. The current
        // list replaces the recorded one.
        let unrecovered = recovery::unrecovered(session.folder());
        if !unrecovered.all().is_empty() {
            gaps.retain(|gap| gap.kind != GapKind::Unrecovered);
            gaps.extend_from_slice(unrecovered.all());
        }
        Self {
            backed_up_ms: own_backups.iter().map(|listed| ended_ms(listed, now_ms)).max(),
            gaps: choices.mark_accepted_gaps(&gaps.into_iter().collect()),
            restores_only: choices.restores_only,
            unsaved_folders: unsaved_folders(session, &own_backups),
        }
    }
}
