//! The maintenance step that records this computer's state in the vault, so that another computer can take over its
//! maintenance.
//!
//! It writes *notes*, small trusted records in the snapshot tree. They have the retention settings, the scheduled
//! *series* (backups with the same signer, paths and tags), and the *large losses* (mass deletions or rewrites). It
//! commits only if a note has changed, which is rare.

use std::collections::{BTreeMap, BTreeSet};

use super::{AutoMaintenance, MaintenanceState};
use crate::computers::facts::series_of;
use crate::computers::notes::ComputerNotes;
use crate::computers::{
    AgentRule, ComputerNote, RetentionConsent, RetentionPreference, own_devices, sanitize_host_name,
};
use crate::local::choices::UserChoices;
use crate::session::{ClockStatus, ListedSnapshot};
use crate::tasks::TaskError;

impl AutoMaintenance<'_> {
    /// Updates this computer's notes. Also migrates what older versions stored only in the local state.
    pub(super) async fn record(
        &self,
        clock: ClockStatus,
        backup_succeeded: bool,
        saved_state: &mut MaintenanceState,
    ) -> Result<Option<String>, TaskError> {
        let session = self.session;
        let state = session.state().await?.with_catalog();
        let all = session.snapshots(&state).await?;
        if all.is_empty() {
            return Ok(None);
        }
        let mut notes = ComputerNotes::read(session, &state).await?;
        self.record_settings(&mut notes, backup_succeeded);
        self.record_series(&mut notes, &all, backup_succeeded, &saved_state.series);
        self.sync_losses(&mut notes, saved_state);
        // Remove expired losses, and record for which other computers the member was notified of retention.
        if clock == ClockStatus::Correct {
            notes.remove(|_, note| matches!(note, ComputerNote::Loss(loss) if !loss.is_protected(self.started_ms)));
            for device in saved_state
                .pending_retentions
                .iter()
                .filter(|it| it.notified_ms.is_some())
                .flat_map(|it| it.device.parse())
            {
                if notes.announced_ms(&[device].into()).is_none() {
                    notes.add(device, ComputerNote::Announced(self.started_ms));
                }
            }
        }
        notes.commit(session).await?;
        saved_state.series = self.new_snapshots.to_vec();
        Ok(None)
    }

    /// Records this computer's retention preference, its name and its nightly devices.
    fn record_settings(&self, notes: &mut ComputerNotes, backup_succeeded: bool) {
        let session = self.session;
        let own = session.device();
        let consent = RetentionConsent::of(self.retention.is_some(), &UserChoices::of(session.folder()));
        let retention = RetentionPreference { consent, keep: self.retention.unwrap_or_default() };
        // A run succeeds without making a snapshot only if no folders are configured.
        let backs_up = !backup_succeeded || !self.new_snapshots.is_empty();
        notes.set(own, ComputerNote::Rule(AgentRule { retention, backs_up }));
        notes.set(own, ComputerNote::Name(sanitize_host_name(session.host())));
        notes.remove(|device, note| device == own && matches!(note, ComputerNote::Nightly(_)));
        let table = session.cluster().members().table();
        for nightly in own_devices(session) {
            if nightly != own && !table.vault_states().has_revoked(session.vault_id(), nightly) {
                notes.add(own, ComputerNote::Nightly(nightly.to_string()));
            }
        }
    }

    /// Records the series that this agent has made. A series ends when a successful run no longer adds to it, but stays
    /// recorded so that its deleted files still expire after 90 days. `inherited` are the ids of the last run's
    /// snapshots.
    fn record_series(
        &self,
        notes: &mut ComputerNotes,
        all: &[ListedSnapshot],
        backup_succeeded: bool,
        inherited: &[String],
    ) {
        let own = self.session.device();
        let devices = own_devices(self.session);
        // A guest can copy a snapshot including its id, so prefer the one that this computer signed.
        let is_foreign = |listed: &&ListedSnapshot| listed.by.is_some_and(|by| !devices.contains(&by));
        let with_id = |id: &String| all.iter().filter(|listed| listed.id == *id).min_by_key(is_foreign);
        let mut newest_ms = BTreeMap::<String, u64>::new();
        for listed in all {
            let time_ms = newest_ms.entry(series_of(listed)).or_default();
            *time_ms = listed.snapshot.time_ms.max(*time_ms);
        }

        let mut series = notes.series(&BTreeSet::from([own]));
        // End all series here. Those that this run has added to are opened again below.
        if backup_succeeded {
            for (id, until_ms) in &mut series {
                *until_ms = until_ms.or(newest_ms.get(id).copied());
            }
        }
        // End the last run's series at its snapshot, since any later backups in them were started by hand.
        series.extend(inherited.iter().filter_map(with_id).map(|last| (series_of(last), Some(last.snapshot.time_ms))));
        series.extend(self.new_snapshots.iter().filter_map(with_id).map(|made| (series_of(made), None)));

        notes.remove(|device, note| device == own && matches!(note, ComputerNote::Series { .. }));
        for (id, until_ms) in series.into_iter().filter(|(id, _)| newest_ms.contains_key(id)) {
            notes.add(own, ComputerNote::Series { id, until_ms });
        }
    }

    /// Merges this computer's large losses both ways between the vault's notes and the local state.
    fn sync_losses(&self, notes: &mut ComputerNotes, saved_state: &mut MaintenanceState) {
        let mut noted = notes.losses(&own_devices(self.session));
        for loss in saved_state.large_losses.iter().filter(|loss| !loss.is_among(&noted)) {
            notes.add(self.session.device(), ComputerNote::Loss(loss.clone()));
        }
        noted.retain(|loss| loss.is_protected(self.started_ms) && !loss.is_among(&saved_state.large_losses));
        saved_state.large_losses.append(&mut noted);
        saved_state.large_losses.sort_by_key(|loss| loss.found_ms);
    }
}
