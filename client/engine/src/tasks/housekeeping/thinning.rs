//! Thins out the backups of all computers: it gathers what the policy needs, and carries its answer out in one commit.

use jiff::tz::TimeZone;

use super::policy::{KnownBackup, ThinningTerms, thins_itself};
use super::versions::{LastVersions, Thinned};
use super::{Adoption, Chores, Housekeeping, WARNING_DAYS};
use crate::computers::facts::{BackupFacts, series_of};
use crate::computers::notes::Notes;
use crate::computers::{self, ComputerRecord, DAY_MS, Keep};
use crate::human;
use crate::local::lineage::Lineage;
use crate::session::maintenance::pruning;
use crate::session::{ListedSnapshot, Mended, SessionError, State, Whose, is_loss};
use crate::tasks::TaskError;

/// The vault as one round of thinning finds it.
struct SettledVault {
    state: State,
    all: Vec<ListedSnapshot>,
    notes: Notes,
    /// The snapshots that lack lost data. Only the member gives those up, and none takes the place of a whole one.
    damaged: Vec<Whose>,
}

impl Housekeeping<'_> {
    /// The `failure` to read another computer's backups keeps only those.
    pub(super) async fn thin(
        &self,
        keep: Keep,
        chores: &mut Chores,
        is_crowded: bool,
        mended: Option<&Mended>,
        failure: &mut Option<TaskError>,
    ) -> Result<Option<String>, TaskError> {
        let session = self.session;
        let now_ms = session.now_ms();
        let mut writer = session.writer().await?;
        let state = pruning::settle(&mut writer).await?.with_catalog();
        let vault = SettledVault {
            all: session.snapshots(&state).await?,
            notes: Notes::read(session, &state).await?,
            damaged: mended.map(|mended| mended.damaged.clone()).unwrap_or_default(),
            state,
        };
        let SettledVault { state, all, notes, .. } = &vault;
        let computers = computers::list_by(session, state, all, notes).await?;
        // Two computers with one key share a series, in which each would displace the other's backups.
        let has_twin = Lineage::of(session.folder()).twin(now_ms).is_some();
        let is_due = |it: &&ComputerRecord| if it.is_this { !has_twin } else { !thins_itself(it, now_ms) };
        let due = Vec::from_iter(computers.iter().filter(is_due));
        let losses = [notes.losses(&notes.devices()), chores.shrunk.clone()].concat();
        let needs_room = is_crowded && chores.warned_ms.is_some_and(|ms| ms + WARNING_DAYS * DAY_MS <= self.begun_ms);
        let mut adoptions = Vec::new();
        let mut gone = Vec::new();
        let mut said = Vec::new();
        for computer in due {
            let terms = ThinningTerms {
                computer,
                household: &computers,
                keep,
                series: notes.series(&computer.devices),
                announced_ms: notes.announced_ms(&computer.devices),
                losses: &losses,
                needs_room,
                now_ms,
                zone: TimeZone::system(),
            };
            let mut thinned = match self.plan(&vault, &terms, chores, &mut adoptions).await {
                Err(why) if !computer.is_this => {
                    *failure = Some(why.into());
                    continue;
                }
                thinned => thinned?,
            };
            if computer.is_this {
                let is_at_stake = is_crowded && (thinned.has_vanished_files || chores.crowded_ms.is_some());
                chores.crowded_ms = is_at_stake.then(|| chores.crowded_ms.unwrap_or(self.begun_ms));
                chores.warned_ms.take_if(|_| !is_at_stake);
            }
            said.extend(sentence(&terms, &thinned));
            gone.append(&mut thinned.gone);
        }
        chores.adoptions = adoptions;
        if !said.is_empty() {
            writer.forget(gone).await?;
            writer.commit().await?;
        }
        chores.thinned_ms = self.begun_ms;
        Ok((!said.is_empty()).then(|| said.join(" ")))
    }

    /// The backups of one computer that go today. It joins the `adoptions` if more wait for the notice.
    async fn plan(
        &self,
        vault: &SettledVault,
        terms: &ThinningTerms<'_>,
        chores: &Chores,
        adoptions: &mut Vec<Adoption>,
    ) -> Result<Thinned, SessionError> {
        let proposal = terms.propose(&self.backups(vault, terms, chores).await?);
        if let Some(device) = terms.computer.devices.first().filter(|_| proposal.awaits_notice) {
            let device = device.to_string();
            let known = chores.adoptions.iter().find(|it| it.device == device);
            adoptions.push(Adoption {
                name: terms.computer.name.clone(),
                found_ms: known.map_or(self.begun_ms, |it| it.found_ms),
                told_ms: terms.announced_ms.or(known.and_then(|it| it.told_ms)),
                device,
            });
        }
        LastVersions { session: self.session, state: &vault.state }.spare(&proposal).await
    }

    /// The complete snapshots of one computer. A series that a computer has noted is its own, even under a former key.
    async fn backups<'v>(
        &self,
        vault: &'v SettledVault,
        terms: &ThinningTerms<'_>,
        chores: &Chores,
    ) -> Result<Vec<KnownBackup<'v>>, SessionError> {
        let session = self.session;
        let computer = terms.computer;
        let table = session.cluster().members().table();
        let noted_by_any = vault.notes.series(&vault.notes.devices());
        let mut backups = Vec::new();
        for listed in vault.all.iter().filter(|listed| listed.snapshot.complete) {
            // Only another computer's guest has wishes that nothing else records.
            let needs_wish = !computer.is_this && listed.by.is_some();
            let is_damaged = vault.damaged.contains(&Whose::Snapshot(listed.id.as_str().into()));
            if is_damaged && !needs_wish {
                continue;
            }
            let series = series_of(listed);
            let is_noted = terms.series.contains_key(&series);
            if !is_noted && (noted_by_any.contains_key(&series) || !computer.has_signed(listed)) {
                continue;
            }
            let is_suspect = listed.by.is_some_and(|by| table.vault_states().distrusts(session.vault_id(), by));
            let mut wish = None;
            if !is_suspect && (needs_wish || !is_noted) {
                wish = match BackupFacts::read(session, &vault.state, listed).await {
                    Err(why) if is_loss(&why) && !needs_wish => None,
                    facts => facts?.map(|facts| facts.wish),
                };
            }
            // A guest's damaged backup counts as unseen: only its wish has an effect.
            let seen_ms = chores.sightings.seen_ms(listed).filter(|_| !is_damaged);
            backups.push(KnownBackup { listed, wish, seen_ms, is_suspect });
        }
        Ok(backups)
    }
}

fn sentence(terms: &ThinningTerms<'_>, thinned: &Thinned) -> Option<String> {
    let count = human::count(thinned.gone.len() as u64, "old backup");
    let more = match terms.computer.is_this {
        false => format!(" of {:?}", terms.computer.name),
        true if terms.needs_room && thinned.has_vanished_files => ", some with deleted files, as room is short".into(),
        true => String::new(),
    };
    (!thinned.gone.is_empty()).then(|| format!("Thinned out {count}{more}."))
}
