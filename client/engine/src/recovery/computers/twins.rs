//! Separates *twins*: computers that back up with the same device key, because one was cloned from the other. The user
//! can then choose which of them to recover.
//!
//! Each scheduled backup records a *trail*: the times of its computer's recent backups. If one trail has the times 1, 2
//! and 3, and another 1, 2 and 4, they have *diverged*, and come from twins. A trail with 1, 2, 4 and 5 *continues* the
//! second. A computer's `recent_backup_times` is its newest trail.

use super::BackedUpComputer;
use crate::computers::facts::{DivergedBackup, diverged_backups};
use crate::session::{ListedSnapshot, Session, SessionError, State};

/// The maximum number of computers with one key.
const MAX_TWINS: usize = 4;

/// Returns the last backup of each twin. `combined` is the computer as it was first listed, with the backups of all
/// twins, because they share their keys.
async fn last_backup_of_each_twin<'c>(
    session: &Session,
    state: &State,
    combined: &'c BackedUpComputer,
) -> Vec<DivergedBackup<'c>> {
    let backup_times = &combined.recent_backup_times;
    // The backup that has the newest setup record stands for the first twin.
    let mut last_backups = vec![DivergedBackup { listed: combined.main_backup(), trail: backup_times.clone() }];
    for candidate in diverged_backups(session, state, &combined.backups, &combined.devices, backup_times).await {
        let is_of_new_twin = last_backups.iter().all(|known| known.trail.has_diverged_from(&candidate.trail));
        if is_of_new_twin && last_backups.len() < MAX_TWINS {
            last_backups.push(candidate);
        }
    }
    last_backups
}

/// Returns whether the `twin` has made a `backup`. Each twin is given by its last backup.
fn is_made_by(backup: &ListedSnapshot, twin: &DivergedBackup<'_>, all_twins: &[DivergedBackup<'_>]) -> bool {
    // A trail has only the recent times. A backup from before its first one may therefore be any twin's.
    let may_list_backup = |twin: &DivergedBackup<'_>| !twin.trail.lacks(backup.snapshot.time_ms);
    // No twin lists a manual backup, so only its host name can assign it.
    let is_manual = !all_twins.iter().any(may_list_backup);
    let has_same_host = backup.snapshot.host == twin.listed.snapshot.host;
    backup == twin.listed || may_list_backup(twin) || (is_manual && has_same_host)
}

/// Splits a computer into its twins. The result is the computer itself if it has none.
async fn split(
    session: &Session,
    state: &State,
    combined: BackedUpComputer,
) -> Result<Vec<BackedUpComputer>, SessionError> {
    let last_backups = last_backup_of_each_twin(session, state, &combined).await;
    if last_backups.len() == 1 {
        return Ok(vec![combined]);
    }
    let mut twins = Vec::new();
    for last_backup in &last_backups {
        let backups = combined.backups.iter().filter(|backup| is_made_by(backup, last_backup, &last_backups)).collect();
        let twin = combined.with_backups(session, state, backups).await?;
        twins.push(BackedUpComputer { recent_backup_times: last_backup.trail.clone(), ..twin });
    }
    Ok(twins)
}

/// Lists each twin separately. A twin that has since got a key of its own is listed only under that key.
pub(super) async fn separate_twins(
    session: &Session,
    state: &State,
    computers: Vec<BackedUpComputer>,
) -> Result<Vec<BackedUpComputer>, SessionError> {
    let mut separated = Vec::new();
    for computer in computers {
        let twins = split(session, state, computer).await?;
        let has_twin = twins.len() > 1;
        separated.extend(twins.into_iter().map(|twin| BackedUpComputer { has_twin, ..twin }));
    }
    merge_rekeyed_twins(&mut separated);
    clear_lone_twin_flags(&mut separated);
    Ok(separated)
}

/// Removes each twin that has since got its own key, and gives its backups to the computer that is listed under that
/// key. The list also has friends who back up as guests. Their trails could be forged, so they get no backups here.
fn merge_rekeyed_twins(computers: &mut Vec<BackedUpComputer>) {
    // Go backwards, so that a removal does not shift the indexes that are still to come.
    for twin_index in (0..computers.len()).rev() {
        let twin = &computers[twin_index];
        if !twin.has_twin {
            continue;
        }
        let continues_twin = |computer: &BackedUpComputer| {
            computer.belongs_to_owner
                && !computer.has_twin
                && computer.recent_backup_times.continues(&twin.recent_backup_times)
        };
        let Some(rekeyed_index) = computers.iter().position(continues_twin) else { continue };
        let earlier_backups = std::mem::take(&mut computers[twin_index].backups);
        computers[rekeyed_index].backups.splice(..0, earlier_backups);
        computers.remove(twin_index);
    }
}

/// Clears `has_twin` for each computer that no longer shares its keys with another one in the list.
fn clear_lone_twin_flags(computers: &mut [BackedUpComputer]) {
    let device_sets = Vec::from_iter(computers.iter().map(|computer| computer.devices.clone()));
    for computer in computers {
        computer.has_twin &= device_sets.iter().filter(|devices| **devices == computer.devices).count() > 1;
    }
}
