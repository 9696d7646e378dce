//! Separates *twins*: computers that back up with the same device key, because one was cloned from the other. The user
//! can then choose which of them to recover.
//!
//! Each scheduled backup records a *trail*, the times of that computer's recent backups. The trails of twins diverge.

use super::LostComputer;
use crate::computers::facts::{DivergedBackup, diverged_backups};
use crate::session::{ListedSnapshot, Session, SessionError, State};

/// The maximum number of computers with one key.
const MAX_TWINS: usize = 4;

/// Splits a computer into its twins. The result is the computer itself if it has none.
async fn split(session: &Session, state: &State, shared: LostComputer) -> Result<Vec<LostComputer>, SessionError> {
    // The last backup of each twin.
    let mut last_backups =
        vec![DivergedBackup { listed: shared.main_backup(), trail: shared.recent_backup_times.clone() }];
    for diverged in
        diverged_backups(session, state, &shared.backups, &shared.devices, &shared.recent_backup_times).await
    {
        if last_backups.len() < MAX_TWINS
            && last_backups.iter().all(|last| last.trail.has_diverged_from(&diverged.trail))
        {
            last_backups.push(diverged);
        }
    }
    if last_backups.len() == 1 {
        return Ok(vec![shared]);
    }

    let mut twins = Vec::new();
    for DivergedBackup { listed: last, trail } in &last_backups {
        let is_of_twin = |backup: &&ListedSnapshot| {
            // A manual backup is in no trail, so only its host name can assign it to a twin.
            let is_manual = last_backups.iter().all(|last| last.trail.lacks(backup.snapshot.time_ms));
            let has_same_host = backup.snapshot.host == last.snapshot.host;
            backup == last || !trail.lacks(backup.snapshot.time_ms) || (is_manual && has_same_host)
        };
        let backups = shared.backups.iter().filter(is_of_twin).collect();
        let twin = shared.with_backups(session, state, backups).await?;
        twins.push(LostComputer { recent_backup_times: trail.clone(), ..twin });
    }
    Ok(twins)
}

/// Lists each twin separately. A twin that has since got a key of its own is listed only under that key.
pub(super) async fn separate_twins(
    session: &Session,
    state: &State,
    computers: Vec<LostComputer>,
) -> Result<Vec<LostComputer>, SessionError> {
    let mut all = Vec::new();
    for computer in computers {
        let twins = split(session, state, computer).await?;
        let has_twin = twins.len() > 1;
        all.extend(twins.into_iter().map(|twin| LostComputer { has_twin, ..twin }));
    }

    // Move the backups of a twin with a new key to the computer that is listed under that key.
    for index in (0..all.len()).rev() {
        let is_continuation = |other: &LostComputer| {
            other.belongs_to_owner
                && !other.has_twin
                && other.recent_backup_times.continues(&all[index].recent_backup_times)
        };
        if all[index].has_twin
            && let Some(continuation_index) = all.iter().position(is_continuation)
        {
            let earlier = std::mem::take(&mut all[index].backups);
            all[continuation_index].backups.splice(..0, earlier);
            all.remove(index);
        }
    }

    // A computer whose only twin was removed above no longer has one.
    let keys = Vec::from_iter(all.iter().map(|computer| computer.devices.clone()));
    for computer in &mut all {
        computer.has_twin &= keys.iter().filter(|devices| **devices == computer.devices).count() > 1;
    }
    Ok(all)
}
