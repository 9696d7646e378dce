//! The maintenance steps that search new backups for *large losses*: many files deleted or rewritten since the backup
//! before. A loss raises an alarm, and protects the earlier backup from retention for 90 days.
//!
//! Other computers' backups are compared here too, because a stolen guest key cannot be trusted to report a loss.

use super::policy::applies_own_retention;
use super::{AutoMaintenance, MaintenanceState};
use crate::computers::facts::signer_of;
use crate::computers::losses::{complete_backups, files_were, fullest_versions, losses_of};
use crate::computers::notes::ComputerNotes;
use crate::computers::{self, ComputerNote, DELETED_FILE_RETENTION_MS, own_devices};
use crate::session::ListedSnapshot;
use crate::tasks::TaskError;

/// The maximum number of large losses that are remembered for one computer.
const MAX_LOSSES: usize = 90;

/// The maximum number of backups that one run compares, of this computer and of each other (which may back up hourly).
const MAX_OWN_COMPARISONS: usize = 8;
const MAX_OTHER_COMPARISONS: usize = 100;

/// The maximum number of other computers' backups that are tracked, shared equally. Each takes 33 bytes of the agent's
/// journal. Later backups are kept, and are compared once retention has removed earlier ones.
const MAX_TRACKED_BACKUPS: usize = 16_000;

impl AutoMaintenance<'_> {
    /// Searches this computer's new backups for large losses. Returns a sentence for the log if it finds any.
    pub(crate) async fn detect_own_losses(
        &self,
        saved_state: &mut MaintenanceState,
    ) -> Result<Option<String>, TaskError> {
        let session = self.session;
        let state = self.session.state().await?;
        let now_ms = self.started_ms;
        saved_state.large_losses.retain(|it| it.is_protected(now_ms));
        let all = session.snapshots(&state).await?;
        let Some(last) = all.iter().rfind(|listed| self.new_snapshots.contains(&listed.id) && listed.snapshot.complete)
        else {
            return Ok(None);
        };
        // Report the time of this backup to the nodes.
        session.maintenance().exchange_last_backups(Some(now_ms)).await;
        let devices = own_devices(session);
        let is_own_backup = |listed: &&ListedSnapshot| {
            let is_signed = signer_of(listed).is_some_and(|signer| devices.contains(&signer));
            let is_named_alike = listed.by == last.by && listed.snapshot.is_of_same_computer(&last.snapshot);
            listed.snapshot.complete && !listed.snapshot.is_of_live_files() && (is_signed || is_named_alike)
        };
        // A backup that a fast clock has dated in the future must not count as the newest.
        let is_in_order =
            |listed: &&ListedSnapshot| self.new_snapshots.contains(&listed.id) || !listed.snapshot.is_ahead(now_ms);
        let mut own = Vec::from_iter(all.iter().filter(is_own_backup).filter(is_in_order));
        own.sort_by_key(|listed| (self.new_snapshots.contains(&listed.id), listed.snapshot.made_ms(now_ms)));
        let mut own = fullest_versions(&own);

        // Besides this run's backups, compare those since the last comparison: manual ones, and those of a killed run.
        // `compared_ms` is 0 before the first comparison, which covers only this run's.
        let is_new = |listed: &ListedSnapshot| {
            self.new_snapshots.contains(&listed.id)
                || (1..listed.snapshot.made_ms(now_ms)).contains(&saved_state.compared_ms)
        };
        // Skip the oldest new backups beyond the limit. A loss in one of them then shows in the next backup's
        // comparison.
        let surplus = own.iter().filter(|listed| is_new(listed)).count().saturating_sub(MAX_OWN_COMPARISONS);
        own.extract_if(.., |listed| is_new(listed)).take(surplus).for_each(drop);
        let new = Vec::from_iter((0..own.len()).filter(|index| is_new(own[*index])));
        let known = saved_state.large_losses.len();
        for index in new {
            let mut found = losses_of(session, &state, &own[..index], own[index], now_ms).await?;
            found.retain(|loss| !loss.is_among(&saved_state.large_losses));
            saved_state.large_losses.append(&mut found);
        }

        let found = &saved_state.large_losses[known..];
        let summary = (!found.is_empty())
            .then(|| format!("Since the backup before, {} deleted or rewritten.", files_were(found)));
        saved_state.large_losses.drain(..saved_state.large_losses.len().saturating_sub(MAX_LOSSES));
        saved_state.compared_ms = last.snapshot.made_ms(now_ms).min(session.now_ms());
        Ok(summary)
    }

    /// Searches the new backups of computers that do not apply their own retention, and records their losses in the
    /// vault. Each compared backup is marked as *seen* in `first_seen`. One that cannot be compared stays unseen, so
    /// retention skips it.
    pub(crate) async fn detect_losses_of_others(
        &self,
        saved_state: &mut MaintenanceState,
    ) -> Result<Option<String>, TaskError> {
        let session = self.session;
        let now_ms = self.started_ms;
        let state = session.state().await?.with_catalog();
        let all = session.snapshots(&state).await?;
        let mut notes = ComputerNotes::read(session, &state).await?;
        let mut others = computers::list_with_notes(session, &state, &all, &notes).await?;
        others.retain(|it| {
            !it.is_this && (it.is_scheduled || it.signed_retention.is_some()) && !applies_own_retention(it, now_ms)
        });

        let mut sightings = saved_state.first_seen.clone();
        let since_ms = *sightings.since_ms.get_or_insert(now_ms);
        let mut watched = Vec::new();
        let mut summary = Vec::new();
        let mut failure = None;
        for computer in &others {
            let Some(device) = computer.devices.first().copied() else { continue };
            let mut backups = complete_backups(&all, &computer.devices, now_ms);
            backups.truncate(MAX_TRACKED_BACKUPS / others.len());
            let unseen =
                Vec::from_iter((0..backups.len()).filter(|index| sightings.seen_ms(backups[*index]).is_none()));
            let mut losses = computer.losses.clone();
            for index in unseen.into_iter().take(MAX_OTHER_COMPARISONS) {
                let backup = backups[index];
                let made_ms = backup.snapshot.made_ms(now_ms);
                // A guest must not be able to backdate a new loss, so its loss counts from now. Only backups from
                // before this computer began to watch keep their dates.
                let found_ms = if backup.by.is_some() && made_ms >= since_ms { now_ms } else { made_ms };
                if now_ms.saturating_sub(found_ms) < DELETED_FILE_RETENTION_MS {
                    let mut found = match losses_of(session, &state, &backups[..index], backup, found_ms).await {
                        Ok(found) => found,
                        Err(why) => {
                            failure = Some(why);
                            continue;
                        }
                    };
                    found.retain(|loss| !loss.is_among(&losses));
                    // A flood of losses must not evict the first one, which points to the undamaged files.
                    found.truncate(MAX_LOSSES.saturating_sub(losses.len()));
                    losses.append(&mut found);
                }
                sightings.add(backup, now_ms);
            }
            let found = losses.split_off(computer.losses.len());
            if !found.is_empty() {
                summary.push(format!("On {:?}, {} deleted or rewritten.", computer.name, files_were(&found)));
            }
            for loss in found {
                notes.add(device, ComputerNote::Loss(loss));
            }
            watched.append(&mut backups);
        }

        notes.commit(session).await?;
        sightings.keep_only(watched);
        saved_state.first_seen = sightings;
        match failure {
            Some(why) => Err(why.into()),
            None => Ok((!summary.is_empty()).then(|| summary.join(" "))),
        }
    }
}
