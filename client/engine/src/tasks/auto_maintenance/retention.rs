//! The maintenance step that applies retention to the backups of all of the member's computers.
//!
//! For each computer it gathers the inputs of `policy`, lets `versions` check the proposed backups for files that
//! must be kept, and then forgets the rest in one commit.
//!
//! A *series* is the backups with the same signer, paths and tags. *Notes* are the trusted records about each computer
//! in the vault. A *preference* is a computer's retention setting.

use jiff::tz::TimeZone;
use potluck_proto::time_units::DAY_MS;

use super::policy::{KnownBackup, RetentionContext, applies_own_retention};
use super::versions::{LastVersionCheck, RetentionOutcome};
use super::{AutoMaintenance, MaintenanceState, PendingRetention, WARNING_DAYS};
use crate::computers::facts::{BackupFacts, series_of};
use crate::computers::notes::ComputerNotes;
use crate::computers::{ComputerRecord, RetentionPeriods};
use crate::local::lineage::ComputerLineage;
use crate::session::maintenance::pruning;
use crate::session::{ListedSnapshot, SessionError, State, TreeLabel, TreeRepairReport, is_loss};
use crate::tasks::TaskError;
use crate::{computers, human};

/// The vault's contents at the start of a retention run, after all heads have been merged.
struct RetentionInputs {
    state: State,
    all: Vec<ListedSnapshot>,
    notes: ComputerNotes,
    /// The snapshots with lost data. Only the member may forget them, and the policy never keeps one instead of an
    /// intact snapshot.
    damaged: Vec<TreeLabel>,
}

impl AutoMaintenance<'_> {
    /// Applies retention, and returns sentences for the log. `is_crowded` means that the vault is low on space. If
    /// another computer's backups cannot be read, they are skipped and the error is stored in `failure`.
    pub(crate) async fn apply_retention(
        &self,
        periods: RetentionPeriods,
        saved_state: &mut MaintenanceState,
        is_crowded: bool,
        repaired: Option<&TreeRepairReport>,
        failure: &mut Option<TaskError>,
    ) -> Result<Option<String>, TaskError> {
        let session = self.session;
        let now_ms = session.now_ms();
        let mut writer = session.writer().await?;
        let state = pruning::commit_pending_merge(&mut writer).await?.with_catalog();
        let vault = RetentionInputs {
            all: session.snapshots(&state).await?,
            notes: ComputerNotes::read(session, &state).await?,
            damaged: repaired.map(|repaired| repaired.damaged.clone()).unwrap_or_default(),
            state,
        };
        let RetentionInputs { state, all, notes, .. } = &vault;
        let computers = computers::list_with_notes(session, state, all, notes).await?;
        // If this computer has a clone with the same key (a twin), its backups are skipped. The two share a series, in
        // which one's backups would be kept instead of the other's.
        let has_twin = ComputerLineage::of(session.folder()).twin(now_ms).is_some();
        let is_due = |it: &&ComputerRecord| if it.is_this { !has_twin } else { !applies_own_retention(it, now_ms) };
        let due = Vec::from_iter(computers.iter().filter(is_due));
        let losses = [notes.losses(&notes.devices()), saved_state.large_losses.clone()].concat();
        let needs_space =
            is_crowded && saved_state.warned_ms.is_some_and(|ms| ms + WARNING_DAYS * DAY_MS <= self.started_ms);

        // The other computers whose retention waits for the member to be notified.
        let mut adoptions = Vec::new();
        let mut gone = Vec::new();
        let mut summaries = Vec::new();
        for computer in due {
            let terms = RetentionContext {
                computer,
                all_computers: &computers,
                periods,
                series: notes.series(&computer.devices),
                announced_ms: notes.announced_ms(&computer.devices),
                losses: &losses,
                needs_space,
                now_ms,
                zone: TimeZone::system(),
            };
            let mut outcome = match self.plan(&vault, &terms, saved_state, &mut adoptions).await {
                Err(why) if !computer.is_this => {
                    *failure = Some(why.into());
                    continue;
                }
                outcome => outcome?,
            };
            // Track since when backups of deleted files have been using scarce space. Health checks warn about that.
            if computer.is_this {
                let is_at_stake =
                    is_crowded && (outcome.has_vanished_files || saved_state.low_space_since_ms.is_some());
                saved_state.low_space_since_ms =
                    is_at_stake.then(|| saved_state.low_space_since_ms.unwrap_or(self.started_ms));
                saved_state.warned_ms.take_if(|_| !is_at_stake);
            }
            summaries.extend(summary(&terms, &outcome));
            gone.append(&mut outcome.to_forget);
        }

        saved_state.pending_retentions = adoptions;
        if !summaries.is_empty() {
            writer.forget_snapshots(gone).await?;
            writer.commit().await?;
        }
        saved_state.retention_applied_ms = self.started_ms;
        Ok((!summaries.is_empty()).then(|| summaries.join(" ")))
    }

    /// Selects the backups of one computer to forget today. Adds the computer to `pending` if more backups await the
    /// member's notification.
    async fn plan(
        &self,
        vault: &RetentionInputs,
        terms: &RetentionContext<'_>,
        saved_state: &MaintenanceState,
        pending: &mut Vec<PendingRetention>,
    ) -> Result<RetentionOutcome, SessionError> {
        let proposal = terms.propose(&self.backups(vault, terms, saved_state).await?);
        if proposal.awaits_notification
            && let Some(device) = terms.computer.devices.first()
        {
            let device = device.to_string();
            let known = saved_state.pending_retentions.iter().find(|it| it.device == device);
            pending.push(PendingRetention {
                name: terms.computer.name.clone(),
                found_ms: known.map_or(self.started_ms, |it| it.found_ms),
                notified_ms: terms.announced_ms.or(known.and_then(|it| it.notified_ms)),
                device,
            });
        }
        LastVersionCheck { session: self.session, state: &vault.state }.select_forgettable(&proposal).await
    }

    /// Returns the complete snapshots of one computer, including recorded series that it made under a former key.
    async fn backups<'v>(
        &self,
        vault: &'v RetentionInputs,
        terms: &RetentionContext<'_>,
        saved_state: &MaintenanceState,
    ) -> Result<Vec<KnownBackup<'v>>, SessionError> {
        let session = self.session;
        let computer = terms.computer;
        let table = session.cluster().members().table();
        let noted_by_any = vault.notes.series(&vault.notes.devices());
        let mut backups = Vec::new();
        for listed in vault.all.iter().filter(|listed| listed.snapshot.complete) {
            // Only for another computer's guest is the preference recorded nowhere but in the backup.
            let needs_preference = !computer.is_this && listed.by.is_some();
            let is_damaged = vault.damaged.contains(&TreeLabel::Snapshot(listed.id.as_str().into()));
            if is_damaged && !needs_preference {
                continue;
            }
            let series = series_of(listed);
            let is_noted = terms.series.contains_key(&series);
            // Skip a series that another computer has recorded, and a backup that this one has not signed.
            if !is_noted && (noted_by_any.contains_key(&series) || !computer.has_signed(listed)) {
                continue;
            }
            let is_suspect = listed.by.is_some_and(|by| table.vault_states().distrusts(session.vault_id(), by));
            let mut preference = None;
            if !is_suspect && (needs_preference || !is_noted) {
                preference = match BackupFacts::read(session, &vault.state, listed).await {
                    Err(why) if is_loss(&why) && !needs_preference => None,
                    facts => facts?.map(|facts| facts.retention),
                };
            }
            // A guest's damaged backup counts as not yet seen. The policy then ignores it, except for its preference.
            let seen_ms = saved_state.first_seen.seen_ms(listed).filter(|_| !is_damaged);
            backups.push(KnownBackup { listed, preference, seen_ms, is_suspect });
        }
        Ok(backups)
    }
}

/// Describes one computer's forgotten backups for the log, if there are any.
fn summary(terms: &RetentionContext<'_>, outcome: &RetentionOutcome) -> Option<String> {
    let count = human::count(outcome.to_forget.len() as u64, "old backup");
    let detail = if !terms.computer.is_this {
        format!(" of {:?}", terms.computer.name)
    } else if terms.needs_space && outcome.has_vanished_files {
        ", some with deleted files, as room is short".into()
    } else {
        String::new()
    };
    (!outcome.to_forget.is_empty()).then(|| format!("Thinned out {count}{detail}."))
}
