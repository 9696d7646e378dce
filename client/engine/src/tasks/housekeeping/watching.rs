//! Searches the new backups of all computers for large losses. It takes no guest's word that there was none.

use super::policy::thins_itself;
use super::{Chores, Housekeeping};
use crate::computers::facts::signer_of;
use crate::computers::losses::{complete_backups, fullest_versions, losses_of, were};
use crate::computers::notes::Notes;
use crate::computers::{self, Note, VANISHED_MS, own_devices};
use crate::session::ListedSnapshot;
use crate::tasks::TaskError;

/// Most large losses of one computer that are remembered.
const LOSSES: usize = 90;

/// Most backups that one run compares: of this computer, and of each other. Another may back up every hour.
const COMPARED: usize = 8;
const COMPARED_OF_OTHER: usize = 100;

/// Most backups of other computers that are watched, in equal shares. Each takes 33 bytes of the agent's journal.
/// Later backups wait, and stay, until earlier ones have been thinned out.
const WATCHED: usize = 16_000;

impl Housekeeping<'_> {
    /// Compares this computer's new backups.
    pub(super) async fn compare(&self, chores: &mut Chores) -> Result<Option<String>, TaskError> {
        let session = self.session;
        let state = self.session.state().await?;
        let now_ms = self.begun_ms;
        chores.shrunk.retain(|it| it.is_promised(now_ms));
        let all = session.snapshots(&state).await?;
        let Some(last) = all.iter().rfind(|kept| self.made.contains(&kept.id) && kept.snapshot.complete) else {
            return Ok(None);
        };
        session.maintenance().exchange_last_backups(Some(now_ms)).await;
        let devices = own_devices(session);
        let is_like = |kept: &&ListedSnapshot| {
            let is_signed = signer_of(kept).is_some_and(|signer| devices.contains(&signer));
            let is_named_alike = kept.by == last.by && kept.snapshot.is_of_same_machine(&last.snapshot);
            kept.snapshot.complete && !kept.snapshot.is_of_present_files() && (is_signed || is_named_alike)
        };
        // One that a fast clock has dated is not the newest.
        let is_in_order = |kept: &&ListedSnapshot| self.made.contains(&kept.id) || !kept.snapshot.is_ahead(now_ms);
        let mut own = Vec::from_iter(all.iter().filter(is_like).filter(is_in_order));
        own.sort_by_key(|kept| (self.made.contains(&kept.id), kept.snapshot.made_ms(now_ms)));
        let mut own = fullest_versions(&own);
        // A backup that a person has started, or whose run was killed, has not been compared yet.
        let is_new = |kept: &ListedSnapshot| {
            self.made.contains(&kept.id) || (1..kept.snapshot.made_ms(now_ms)).contains(&chores.compared_ms)
        };
        // The backups that are not compared must not hide a loss from those that are.
        let surplus = own.iter().filter(|kept| is_new(kept)).count().saturating_sub(COMPARED);
        own.extract_if(.., |kept| is_new(kept)).take(surplus).for_each(drop);
        let new = Vec::from_iter((0..own.len()).filter(|at| is_new(own[*at])));
        let known = chores.shrunk.len();
        for at in new {
            let mut found = losses_of(session, &state, &own[..at], own[at], now_ms).await?;
            found.retain(|loss| !loss.is_among(&chores.shrunk));
            chores.shrunk.append(&mut found);
        }
        let found = &chores.shrunk[known..];
        let said =
            (!found.is_empty()).then(|| format!("Since the backup before, {} deleted or rewritten.", were(found)));
        chores.shrunk.drain(..chores.shrunk.len().saturating_sub(LOSSES));
        chores.compared_ms = last.snapshot.made_ms(now_ms).min(session.now_ms());
        Ok(said)
    }

    /// Compares the new backups of the computers that do not thin out their own, and notes their losses in the vault.
    /// A backup that cannot be compared stays unseen, so thinning passes over it.
    pub(super) async fn watch_others(&self, chores: &mut Chores) -> Result<Option<String>, TaskError> {
        let session = self.session;
        let now_ms = self.begun_ms;
        let state = session.state().await?.with_catalog();
        let all = session.snapshots(&state).await?;
        let mut notes = Notes::read(session, &state).await?;
        let mut others = computers::list_by(session, &state, &all, &notes).await?;
        others.retain(|it| !it.is_this && (it.is_scheduled || it.rule.is_some()) && !thins_itself(it, now_ms));
        let mut sightings = chores.sightings.clone();
        let since_ms = *sightings.since_ms.get_or_insert(now_ms);
        let mut watched = Vec::new();
        let mut said = Vec::new();
        let mut failure = None;
        for computer in &others {
            let Some(device) = computer.devices.first().copied() else { continue };
            let mut backups = complete_backups(&all, &computer.devices, now_ms);
            backups.truncate(WATCHED / others.len());
            let unseen = Vec::from_iter((0..backups.len()).filter(|at| sightings.seen_ms(backups[*at]).is_none()));
            let mut losses = computer.losses.clone();
            for at in unseen.into_iter().take(COMPARED_OF_OTHER) {
                let backup = backups[at];
                let made_ms = backup.snapshot.made_ms(now_ms);
                // A guest must not pass a new loss off as old news.
                let found_ms = if backup.by.is_some() && made_ms >= since_ms { now_ms } else { made_ms };
                if now_ms.saturating_sub(found_ms) < VANISHED_MS {
                    let found = losses_of(session, &state, &backups[..at], backup, found_ms).await;
                    let Ok(mut found) = found.map_err(|why| failure = Some(why)) else { continue };
                    found.retain(|loss| !loss.is_among(&losses));
                    // A flood of losses must not push out the first, which leads to the true files.
                    found.truncate(LOSSES.saturating_sub(losses.len()));
                    losses.append(&mut found);
                }
                sightings.add(backup, now_ms);
            }
            let found = losses.split_off(computer.losses.len());
            if !found.is_empty() {
                said.push(format!("On {:?}, {} deleted or rewritten.", computer.name, were(&found)));
            }
            found.into_iter().for_each(|loss| notes.add(device, Note::Loss(loss)));
            watched.append(&mut backups);
        }
        notes.commit(session).await?;
        sightings.keep_only(watched);
        chores.sightings = sightings;
        match failure {
            Some(why) => Err(why.into()),
            None => Ok((!said.is_empty()).then(|| said.join(" "))),
        }
    }
}
