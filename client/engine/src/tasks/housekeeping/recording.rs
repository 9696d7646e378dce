//! The maintenance step that records this computer's retention settings, scheduled series and large losses as notes in
//! the vault, so that another computer can take over its maintenance.
//!
//! It commits only if a note has changed, which is rare.

use std::collections::{BTreeMap, BTreeSet};

use super::{Chores, Housekeeping};
use crate::computers::facts::series_of;
use crate::computers::notes::Notes;
use crate::computers::{AgentRule, Consent, Note, Wish, own_devices, plain_name};
use crate::local::choices::Choices;
use crate::session::{ListedSnapshot, OwnClock};
use crate::tasks::TaskError;

impl Housekeeping<'_> {
    /// Updates this computer's notes. Also migrates what older versions stored only in the local state.
    pub(super) async fn record(
        &self,
        clock: OwnClock,
        backup_succeeded: bool,
        saved_state: &mut Chores,
    ) -> Result<Option<String>, TaskError> {
        let session = self.session;
        let state = session.state().await?.with_catalog();
        let all = session.snapshots(&state).await?;
        if all.is_empty() {
            return Ok(None);
        }
        let mut notes = Notes::read(session, &state).await?;
        self.record_settings(&mut notes, backup_succeeded);
        self.record_series(&mut notes, &all, backup_succeeded, &saved_state.series);
        self.sync_losses(&mut notes, saved_state);
        if clock == OwnClock::Right {
            notes.remove(|_, note| matches!(note, Note::Loss(loss) if !loss.is_promised(self.begun_ms)));
            for device in
                saved_state.adoptions.iter().filter(|it| it.told_ms.is_some()).flat_map(|it| it.device.parse())
            {
                if notes.announced_ms(&[device].into()).is_none() {
                    notes.add(device, Note::Announced(self.begun_ms));
                }
            }
        }
        notes.commit(session).await?;
        saved_state.series = self.made.to_vec();
        Ok(None)
    }

    /// Records this computer's retention preference, its name and its nightly devices.
    fn record_settings(&self, notes: &mut Notes, backup_succeeded: bool) {
        let session = self.session;
        let own = session.device();
        let thinning = Consent::of(self.keep.is_some(), &Choices::of(session.folder()));
        let wish = Wish { thinning, keep: self.keep.unwrap_or_default() };
        // A run succeeds without making a snapshot only if no folders are configured.
        let backs_up = !backup_succeeded || !self.made.is_empty();
        notes.set(own, Note::Rule(AgentRule { wish, backs_up }));
        notes.set(own, Note::Name(plain_name(session.host())));
        notes.remove(|device, note| device == own && matches!(note, Note::Nightly(_)));
        let table = session.cluster().members().table();
        for nightly in own_devices(session) {
            if nightly != own && !table.vault_states().has_revoked(session.vault_id(), nightly) {
                notes.add(own, Note::Nightly(nightly.to_string()));
            }
        }
    }

    /// Records the series that this agent has made. A series ends when a successful run no longer adds to it, but stays
    /// recorded so that its deleted files still expire after 90 days.
    fn record_series(&self, notes: &mut Notes, all: &[ListedSnapshot], backup_succeeded: bool, inherited: &[String]) {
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
        if backup_succeeded {
            for (id, until_ms) in &mut series {
                *until_ms = until_ms.or(newest_ms.get(id).copied());
            }
        }
        // Backups that follow the agent's last one of a series were started by hand.
        series.extend(inherited.iter().filter_map(with_id).map(|last| (series_of(last), Some(last.snapshot.time_ms))));
        series.extend(self.made.iter().filter_map(with_id).map(|made| (series_of(made), None)));

        notes.remove(|device, note| device == own && matches!(note, Note::Series { .. }));
        for (id, until_ms) in series.into_iter().filter(|(id, _)| newest_ms.contains_key(id)) {
            notes.add(own, Note::Series { id, until_ms });
        }
    }

    /// Merges this computer's large losses both ways between the vault's notes and the local state.
    fn sync_losses(&self, notes: &mut Notes, saved_state: &mut Chores) {
        let mut noted = notes.losses(&own_devices(self.session));
        for loss in saved_state.shrunk.iter().filter(|loss| !loss.is_among(&noted)) {
            notes.add(self.session.device(), Note::Loss(loss.clone()));
        }
        noted.retain(|loss| loss.is_promised(self.begun_ms) && !loss.is_among(&saved_state.shrunk));
        saved_state.shrunk.append(&mut noted);
        saved_state.shrunk.sort_by_key(|loss| loss.found_ms);
    }
}
