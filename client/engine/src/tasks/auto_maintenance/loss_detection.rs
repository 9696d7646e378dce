//! The maintenance steps that search new backups for *large losses*: many files deleted or rewritten since the backup
//! before. A loss raises an alarm, and protects the earlier backup from retention for 90 days.
//!
//! `detect_own_losses` searches this computer's backups. `detect_losses_of_others` searches those of other computers,
//! because a thief with their guest keys would not report a loss. It stores what it finds as *notes*, the vault's
//! trusted records about its computers.
//!
//! Another computer's backup is *seen* once it has been compared. If a guest has signed it, its date may be forged. So
//! retention never forgets it while it is unseen, and counts its age from when it was seen.

use super::policy::applies_own_retention;
use super::state::FirstSeenTimes;
use super::{AutoMaintenance, MaintenanceState};
use crate::computers::facts::signer_of;
use crate::computers::losses::{
    complete_backups, count_files_with_verb, find_large_losses, without_superseded_versions,
};
use crate::computers::notes::ComputerNotes;
use crate::computers::{self, ComputerNote, DELETED_FILE_RETENTION_MS, LargeLoss, own_devices};
use crate::session::{ListedSnapshot, Session, SessionError, State};
use crate::tasks::TaskError;

/// The maximum number of large losses that are remembered for one computer.
const MAX_LOSSES: usize = 90;

/// The maximum number of backups that one run compares, of this computer and of each other (which may back up hourly).
const MAX_OWN_COMPARISONS: usize = 8;
const MAX_OTHER_COMPARISONS: usize = 100;

/// The maximum number of other computers' backups that are tracked, divided equally among the computers. Each takes 33
/// bytes of the agent's journal. Only a computer's oldest backups are tracked. Its newer ones stay unseen until
/// retention has removed enough older ones.
const MAX_TRACKED_BACKUPS: usize = 16_000;

impl AutoMaintenance<'_> {
    /// Searches this computer's new backups for large losses, and reports the backup's time to the nodes. Returns a
    /// sentence for the log if it finds any loss.
    pub(crate) async fn detect_own_losses(
        &self,
        saved_state: &mut MaintenanceState,
    ) -> Result<Option<String>, TaskError> {
        let session = self.session;
        let vault_state = self.session.state().await?;
        let now_ms = self.started_ms;
        saved_state.large_losses.retain(|loss| loss.is_within_protection_period(now_ms));
        let snapshots = session.snapshots(&vault_state).await?;
        let Some(newest) = snapshots.iter().rfind(|listed| self.is_from_this_run(listed) && listed.snapshot.complete)
        else {
            return Ok(None);
        };
        // Report the time of this complete backup to the nodes, so that other members can be notified if the backups
        // stop. The reply, which has those members' times, is not needed here.
        session.maintenance().exchange_last_backups(Some(now_ms)).await;

        // Besides this run's backups, compare those since the last comparison: manual ones, and those of a killed run.
        let last_compared_ms = saved_state.last_compared_backup_ms;
        let has_compared_before = last_compared_ms > 0;
        let needs_comparison = |listed: &ListedSnapshot| {
            self.is_from_this_run(listed) || (has_compared_before && listed.snapshot.made_ms(now_ms) > last_compared_ms)
        };
        let mut backups = self.own_backups(&snapshots, newest);
        drop_surplus_backups(&mut backups, needs_comparison);

        let earlier_loss_count = saved_state.large_losses.len();
        for (index, backup) in backups.iter().enumerate() {
            if needs_comparison(backup) {
                let mut losses = find_large_losses(session, &vault_state, &backups[..index], backup, now_ms).await?;
                losses.retain(|loss| !loss.is_among(&saved_state.large_losses));
                saved_state.large_losses.append(&mut losses);
            }
        }

        let new_losses = &saved_state.large_losses[earlier_loss_count..];
        let summary = (!new_losses.is_empty())
            .then(|| format!("Since the backup before, {} deleted or rewritten.", count_files_with_verb(new_losses)));
        saved_state.large_losses.drain(..saved_state.large_losses.len().saturating_sub(MAX_LOSSES));
        // The time is capped at now, so that a backup with a date in the future does not exempt later ones.
        saved_state.last_compared_backup_ms = newest.snapshot.made_ms(now_ms).min(session.now_ms());
        Ok(summary)
    }

    fn is_from_this_run(&self, listed: &ListedSnapshot) -> bool {
        self.new_snapshots.contains(&listed.id)
    }

    /// Returns this computer's complete backups, oldest first and with this run's at the end. `newest` is this run's
    /// last one. Of a backup that exists in several versions because an `--erase` was undone, only the last is
    /// returned.
    fn own_backups<'s>(&self, snapshots: &'s [ListedSnapshot], newest: &ListedSnapshot) -> Vec<&'s ListedSnapshot> {
        let now_ms = self.started_ms;
        let devices = own_devices(self.session);
        let mut backups = Vec::new();
        for listed in snapshots.iter().filter(|listed| listed.snapshot.complete && !listed.snapshot.is_of_live_files())
        {
            let is_signed_here = signer_of(listed).is_some_and(|signer| devices.contains(&signer));
            // A backup that was made with `--host` has no signer, and is recognised by its host name.
            let has_same_origin = listed.guest == newest.guest && listed.snapshot.is_of_same_computer(&newest.snapshot);
            // A backup that a fast clock has dated in the future must not count as the newest.
            let has_plausible_date = self.is_from_this_run(listed) || !listed.snapshot.is_dated_in_future(now_ms);
            if (is_signed_here || has_same_origin) && has_plausible_date {
                backups.push(listed);
            }
        }
        backups.sort_by_key(|listed| (self.is_from_this_run(listed), listed.snapshot.made_ms(now_ms)));
        without_superseded_versions(&backups)
    }

    /// Searches the new backups of the computers that do not apply retention themselves, and records their losses in
    /// the vault. A backup that cannot be compared stays unseen, and the error is returned at the end.
    pub(crate) async fn detect_losses_of_others(
        &self,
        saved_state: &mut MaintenanceState,
    ) -> Result<Option<String>, TaskError> {
        let session = self.session;
        let now_ms = self.started_ms;
        let vault_state = session.state().await?.with_catalog();
        let snapshots = session.snapshots(&vault_state).await?;
        let mut notes = ComputerNotes::read_all(session, &vault_state).await?;
        let mut other_computers = computers::list_with_notes(session, &vault_state, &snapshots, &notes).await?;
        other_computers.retain(|computer| {
            // Only an agent writes a retention preference into the vault.
            let has_agent = computer.is_scheduled || computer.trusted_retention.is_some();
            !computer.is_this_computer && has_agent && !applies_own_retention(computer, now_ms)
        });

        let mut first_seen = saved_state.first_seen.clone();
        let tracking_since_ms = *first_seen.since_ms.get_or_insert(now_ms);
        let mut search = UnseenBackupSearch {
            session,
            vault_state: &vault_state,
            now_ms,
            tracking_since_ms,
            first_seen,
            last_error: None,
        };
        let mut tracked_backups = Vec::new();
        let mut sentences = Vec::new();
        for computer in &other_computers {
            let Some(device) = computer.devices.first().copied() else { continue };
            let mut backups = complete_backups(&snapshots, &computer.devices, now_ms);
            backups.truncate(MAX_TRACKED_BACKUPS / other_computers.len());
            let new_losses = search.find_new_losses(&backups, &computer.losses).await;
            if !new_losses.is_empty() {
                sentences.push(format!(
                    "On {:?}, {} deleted or rewritten.",
                    computer.name,
                    count_files_with_verb(&new_losses)
                ));
            }
            for loss in new_losses {
                notes.add(device, ComputerNote::Loss(loss));
            }
            tracked_backups.append(&mut backups);
        }

        // The backups count as seen only once their losses are safely in the vault.
        notes.commit(session).await?;
        search.first_seen.keep_only(tracked_backups);
        saved_state.first_seen = search.first_seen;
        match search.last_error {
            Some(error) => Err(error.into()),
            None => Ok((!sentences.is_empty()).then(|| sentences.join(" "))),
        }
    }
}

/// Removes from the list the oldest backups that need a comparison, until at most `MAX_OWN_COMPARISONS` of those
/// remain. A loss in a skipped backup shows in the comparison of the next one.
fn drop_surplus_backups(backups: &mut Vec<&ListedSnapshot>, needs_comparison: impl Fn(&ListedSnapshot) -> bool) {
    let mut surplus_count =
        backups.iter().filter(|listed| needs_comparison(listed)).count().saturating_sub(MAX_OWN_COMPARISONS);
    backups.retain(|listed| {
        let is_dropped = surplus_count > 0 && needs_comparison(listed);
        if is_dropped {
            surplus_count -= 1;
        }
        !is_dropped
    });
}

/// One run's search through the unseen backups of the other computers.
struct UnseenBackupSearch<'a> {
    session: &'a Session,
    vault_state: &'a State,
    now_ms: u64,
    /// When this computer began to record the backups that it sees.
    tracking_since_ms: u64,
    first_seen: FirstSeenTimes,
    last_error: Option<SessionError>,
}

impl UnseenBackupSearch<'_> {
    /// Compares the unseen ones of a computer's `backups`, and marks them as seen. Returns the losses that are not yet
    /// among `noted_losses`.
    async fn find_new_losses(&mut self, backups: &[&ListedSnapshot], noted_losses: &[LargeLoss]) -> Vec<LargeLoss> {
        let unseen_indexes =
            Vec::from_iter((0..backups.len()).filter(|index| self.first_seen.seen_ms(backups[*index]).is_none()));
        let mut losses = noted_losses.to_vec();
        for index in unseen_indexes.into_iter().take(MAX_OTHER_COMPARISONS) {
            let backup = backups[index];
            let found_ms = self.loss_found_ms(backup);
            let is_recent = self.now_ms.saturating_sub(found_ms) < DELETED_FILE_RETENTION_MS;
            if is_recent {
                let earlier = &backups[..index];
                let compared = find_large_losses(self.session, self.vault_state, earlier, backup, found_ms).await;
                let mut new_losses = match compared {
                    Ok(new_losses) => new_losses,
                    Err(error) => {
                        self.last_error = Some(error);
                        continue;
                    }
                };
                new_losses.retain(|loss| !loss.is_among(&losses));
                // At the limit, drop the new losses and keep the first one, which points to the undamaged files.
                new_losses.truncate(MAX_LOSSES.saturating_sub(losses.len()));
                losses.append(&mut new_losses);
            }
            self.first_seen.add(backup, self.now_ms);
        }
        losses.split_off(noted_losses.len())
    }

    /// Returns the time at which a loss in this backup counts as found. Its 90 days of protection start then.
    fn loss_found_ms(&self, backup: &ListedSnapshot) -> u64 {
        let made_ms = backup.snapshot.made_ms(self.now_ms);
        let is_by_guest = backup.guest.is_some();
        // A guest must not be able to backdate a new loss. Only its backups from before the tracking began keep their
        // dates.
        if is_by_guest && made_ms >= self.tracking_since_ms { self.now_ms } else { made_ms }
    }
}
