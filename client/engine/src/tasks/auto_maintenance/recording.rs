//! The maintenance step that records this computer's state in the vault, so that another computer can take over its
//! maintenance.
//!
//! It writes *notes*, small trusted records in the snapshot tree, and commits only if one has changed. They record:
//!
//! - the agent's retention settings, the host name, and the guest device that makes the nightly backups;
//! - the *series* (backups with the same signer, paths and tags) that the agent makes, since retention deletes only
//!   those;
//! - the *large losses* (mass deletions or rewrites), each of which protects the backup before it for 90 days;
//! - when the member was notified that this computer will start to delete another computer's old backups.

use std::collections::{BTreeMap, BTreeSet};

use super::{AutoMaintenance, MaintenanceState};
use crate::computers::facts::series_of;
use crate::computers::notes::ComputerNotes;
use crate::computers::{
    ComputerNote, NotedAgentSettings, RetentionConsent, RetentionPreference, own_devices, sanitize_host_name,
};
use crate::local::choices::UserChoices;
use crate::session::{ClockStatus, ListedSnapshot};
use crate::tasks::TaskError;

impl AutoMaintenance<'_> {
    /// Updates this computer's notes, and commits them if any has changed.
    pub(super) async fn update_notes(
        &self,
        clock: ClockStatus,
        backup_succeeded: bool,
        saved_state: &mut MaintenanceState,
    ) -> Result<(), TaskError> {
        let session = self.session;
        let state = session.state().await?.with_catalog();
        let snapshots = session.snapshots(&state).await?;
        if snapshots.is_empty() {
            return Ok(());
        }
        let mut notes = ComputerNotes::read_all(session, &state).await?;
        self.record_settings(&mut notes, backup_succeeded);
        self.record_series(&mut notes, &snapshots, backup_succeeded, &saved_state.last_run_snapshot_ids);
        self.sync_losses(&mut notes, saved_state);
        // These two changes allow backups to be deleted, so they need the right time.
        if clock == ClockStatus::Correct {
            let is_expired_loss = |note: &ComputerNote| match note {
                ComputerNote::Loss(loss) => !loss.is_within_protection_period(self.started_ms),
                _ => false,
            };
            notes.remove(|_, note| is_expired_loss(note));
            self.record_notifications(&mut notes, saved_state);
        }
        notes.commit(session).await?;
        saved_state.last_run_snapshot_ids = self.new_snapshots.to_vec();
        Ok(())
    }

    /// Records each notification that retention will begin for another computer. The member has 30 days from then to
    /// object, whichever agent applies the retention.
    fn record_notifications(&self, notes: &mut ComputerNotes, saved_state: &MaintenanceState) {
        for pending in saved_state.pending_retentions.iter().filter(|pending| pending.notified_ms.is_some()) {
            let Ok(device) = pending.device.parse() else { continue };
            if notes.retention_notified_ms(&BTreeSet::from([device])).is_none() {
                notes.add(device, ComputerNote::RetentionNotified(self.started_ms));
            }
        }
    }

    /// Records this computer's retention preference, its name and its nightly devices.
    fn record_settings(&self, notes: &mut ComputerNotes, backup_succeeded: bool) {
        let session = self.session;
        let this_device = session.device();
        // The consent says whether the user has turned retention on, has turned it off, or has not decided.
        let consent = RetentionConsent::of(self.retention.is_some(), &UserChoices::of(session.folder()));
        let retention = RetentionPreference { consent, keep: self.retention.unwrap_or_default() };
        // A run succeeds without making a snapshot only if no folders are configured.
        let has_no_folders = backup_succeeded && self.new_snapshots.is_empty();
        let agent_settings = NotedAgentSettings { retention, backs_up: !has_no_folders };
        notes.set(this_device, ComputerNote::AgentSettings(agent_settings));
        notes.set(this_device, ComputerNote::Name(sanitize_host_name(session.host())));
        notes.remove(|device, note| device == this_device && matches!(note, ComputerNote::NightlyDevice(_)));
        let table = session.cluster().members().table();
        for nightly_device in own_devices(session) {
            if nightly_device != this_device && !table.vault_states().has_revoked(session.vault_id(), nightly_device) {
                notes.add(this_device, ComputerNote::NightlyDevice(nightly_device.to_string()));
            }
        }
    }

    /// Records the series that this agent has made, each with its end time, or `None` while it is open.
    ///
    /// For example, the user replaces `~/Photos` by `~` in the nightly backup. The series of `~/Photos` then ends at
    /// its last scheduled snapshot, and that of `~` is open. An ended series stays recorded, so that its deleted files
    /// still expire after 90 days.
    fn record_series(
        &self,
        notes: &mut ComputerNotes,
        snapshots: &[ListedSnapshot],
        backup_succeeded: bool,
        last_run_snapshot_ids: &[String],
    ) {
        let this_device = self.session.device();
        let newest_ms_by_series = newest_ms_by_series(snapshots);
        let mut end_ms_by_series = notes.series(&BTreeSet::from([this_device]));

        // Three rules set the end times, and each overrides the one before it. First, after a successful run every open
        // series ends at its newest snapshot. The third rule reopens those that are still in use.
        if backup_succeeded {
            for (id, end_ms) in &mut end_ms_by_series {
                if end_ms.is_none() {
                    *end_ms = newest_ms_by_series.get(id).copied();
                }
            }
        }
        // Second, a series of the previous run ends at that run's snapshot, since any later ones were made by hand.
        for listed in self.find_snapshots(snapshots, last_run_snapshot_ids) {
            end_ms_by_series.insert(series_of(listed), Some(listed.snapshot.time_ms));
        }
        // Third, a series that this run has added to is open.
        for listed in self.find_snapshots(snapshots, self.new_snapshots) {
            end_ms_by_series.insert(series_of(listed), None);
        }

        notes.remove(|device, note| device == this_device && matches!(note, ComputerNote::Series { .. }));
        for (id, until_ms) in end_ms_by_series {
            let has_snapshots = newest_ms_by_series.contains_key(&id);
            if has_snapshots {
                notes.add(this_device, ComputerNote::Series { id, until_ms });
            }
        }
    }

    /// Returns the snapshots with these ids. A guest can copy a snapshot including its id, so one that no other
    /// computer's guest has signed is preferred.
    fn find_snapshots<'s>(&self, snapshots: &'s [ListedSnapshot], ids: &[String]) -> Vec<&'s ListedSnapshot> {
        let devices = own_devices(self.session);
        let mut found = Vec::new();
        for id in ids {
            let with_id = || snapshots.iter().filter(|listed| listed.id == *id);
            let original = with_id().find(|listed| listed.guest.is_none_or(|guest| devices.contains(&guest)));
            found.extend(original.or_else(|| with_id().next()));
        }
        found
    }

    /// Merges this computer's large losses both ways between the vault's notes and the local state. Older versions
    /// stored them only in the local state.
    fn sync_losses(&self, notes: &mut ComputerNotes, saved_state: &mut MaintenanceState) {
        let mut noted_losses = notes.losses(&own_devices(self.session));
        for loss in saved_state.large_losses.iter().filter(|loss| !loss.is_among(&noted_losses)) {
            notes.add(self.session.device(), ComputerNote::Loss(loss.clone()));
        }
        noted_losses.retain(|loss| {
            loss.is_within_protection_period(self.started_ms) && !loss.is_among(&saved_state.large_losses)
        });
        saved_state.large_losses.append(&mut noted_losses);
        saved_state.large_losses.sort_by_key(|loss| loss.found_ms);
    }
}

/// Returns the date of the newest snapshot of each series.
fn newest_ms_by_series(snapshots: &[ListedSnapshot]) -> BTreeMap<String, u64> {
    let mut newest_times = BTreeMap::<String, u64>::new();
    for listed in snapshots {
        let newest_ms = newest_times.entry(series_of(listed)).or_default();
        *newest_ms = listed.snapshot.time_ms.max(*newest_ms);
    }
    newest_times
}
