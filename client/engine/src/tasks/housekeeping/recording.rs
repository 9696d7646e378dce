//! Writes into the vault what another computer must know to keep house in this one's place.
//!
//! It commits only if something has changed, which on most nights nothing has.

use std::collections::{BTreeMap, BTreeSet};

use super::{Chores, Housekeeping};
use crate::computers::facts::series_of;
use crate::computers::notes::Notes;
use crate::computers::{AgentRule, Consent, Note, Wish, own_devices, plain_name};
use crate::local::choices::Choices;
use crate::session::{ListedSnapshot, OwnClock};
use crate::tasks::TaskError;

impl Housekeeping<'_> {
    /// This also takes over what an older version has noted only in its `chores`.
    pub(super) async fn record(
        &self,
        clock: OwnClock,
        is_good: bool,
        chores: &mut Chores,
    ) -> Result<Option<String>, TaskError> {
        let session = self.session;
        let state = session.state().await?.with_catalog();
        let all = session.snapshots(&state).await?;
        if all.is_empty() {
            return Ok(None);
        }
        let mut notes = Notes::read(session, &state).await?;
        self.note_settings(&mut notes, is_good);
        self.note_series(&mut notes, &all, is_good, &chores.series);
        self.exchange_losses(&mut notes, chores);
        if clock == OwnClock::Right {
            notes.remove(|_, note| matches!(note, Note::Loss(loss) if !loss.is_promised(self.begun_ms)));
            for device in chores.adoptions.iter().filter(|it| it.told_ms.is_some()).flat_map(|it| it.device.parse()) {
                if notes.announced_ms(&[device].into()).is_none() {
                    notes.add(device, Note::Announced(self.begun_ms));
                }
            }
        }
        notes.commit(session).await?;
        chores.series = self.made.to_vec();
        Ok(None)
    }

    fn note_settings(&self, notes: &mut Notes, is_good: bool) {
        let session = self.session;
        let own = session.device();
        let thinning = Consent::of(self.keep.is_some(), &Choices::of(session.folder()));
        let wish = Wish { thinning, keep: self.keep.unwrap_or_default() };
        // Only a run without folders goes well and makes no snapshot.
        let backs_up = !is_good || !self.made.is_empty();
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

    /// A series ends when a good run no longer adds to it. Its vanished files must still go after their 90 days.
    fn note_series(&self, notes: &mut Notes, all: &[ListedSnapshot], is_good: bool, inherited: &[String]) {
        let own = self.session.device();
        let devices = own_devices(self.session);
        // A guest can copy a snapshot, and its id with it.
        let is_foreign = |listed: &&ListedSnapshot| listed.by.is_some_and(|by| !devices.contains(&by));
        let with_id = |id: &String| all.iter().filter(|listed| listed.id == *id).min_by_key(is_foreign);
        let mut newest_ms = BTreeMap::<String, u64>::new();
        for listed in all {
            let time_ms = newest_ms.entry(series_of(listed)).or_default();
            *time_ms = listed.snapshot.time_ms.max(*time_ms);
        }
        let mut series = notes.series(&BTreeSet::from([own]));
        for (id, until_ms) in series.iter_mut().filter(|_| is_good) {
            *until_ms = until_ms.or(newest_ms.get(id).copied());
        }
        // Backups that follow the agent's last one of a series are a person's own.
        series.extend(inherited.iter().filter_map(with_id).map(|last| (series_of(last), Some(last.snapshot.time_ms))));
        series.extend(self.made.iter().filter_map(with_id).map(|made| (series_of(made), None)));
        notes.remove(|device, note| device == own && matches!(note, Note::Series { .. }));
        for (id, until_ms) in series.into_iter().filter(|(id, _)| newest_ms.contains_key(id)) {
            notes.add(own, Note::Series { id, until_ms });
        }
    }

    /// Gives both the vault and the chores all of this computer's large losses.
    fn exchange_losses(&self, notes: &mut Notes, chores: &mut Chores) {
        let mut noted = notes.losses(&own_devices(self.session));
        for loss in chores.shrunk.iter().filter(|loss| !loss.is_among(&noted)) {
            notes.add(self.session.device(), Note::Loss(loss.clone()));
        }
        noted.retain(|loss| loss.is_promised(self.begun_ms) && !loss.is_among(&chores.shrunk));
        chores.shrunk.append(&mut noted);
        chores.shrunk.sort_by_key(|loss| loss.found_ms);
    }
}
