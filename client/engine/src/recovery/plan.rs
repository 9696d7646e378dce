//! Plans a recovery: chooses the snapshots that restore a computer, and explains to the user what they lack.
//!
//! A plan consists of *parts*, each one backed-up path from one snapshot. The newest backup of a path comes first, and
//! older backups add the files that it lacks. The exception is the nightly backup: it *hides* older backups of its
//! paths, so that deleted files stay deleted. A *note* is a sentence for the user, and a *large loss* is a mass
//! deletion or rewrite between two backups.

use std::path::Path;

use potluck_proto::time_units::DAY_MS;
use serde::{Deserialize, Serialize};

use super::absent_disks::AbsentFolder;
use super::computers::{LostComputer, PathSetBackup};
use super::exclusions::{ExcludedPath, recent_exclusions};
use super::locations::{RecoveryLocations, relative_to, stored_path, usual_home};
use crate::archive::size_of;
use crate::computers::facts::lineage_of;
use crate::computers::{CURRENT_BACKUP_AGE_MS, LargeLoss, recent_losses};
use crate::human;
use crate::local::choices::UserChoices;
use crate::local::recovery::UnaskedLoss;
use crate::message::Message;
use crate::session::{Freshness, Session, SessionError, State};
use crate::vault::gaps::{Gap, GapKind};
use crate::vault::path;
use crate::vault::setup::BackupTimes;

/// A large loss is reported if it was found at most this many milliseconds before the last backup.
const RECENT_MS: u64 = 30 * DAY_MS;

/// One backed-up path, and the snapshot that it is restored from.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct PlanPart {
    /// The snapshot's id.
    pub(super) snapshot: String,
    /// Identifies the backup even after tagging or erasing has changed its id.
    #[serde(default)]
    pub(super) lineage: String,
    pub(super) path: Vec<u8>,
    /// Paths below it that only other parts restore.
    pub(super) without: Vec<Vec<u8>>,
    /// The paths of overlapping newer parts. If one of them has a file too, only that version is restored.
    pub(super) newer: Vec<Vec<u8>>,
}

/// What a recovery restores, and where to.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RecoveryPlan {
    /// The lost computer's host name.
    pub host: String,
    /// The time of its last backup, in milliseconds since 1970.
    pub backup_ms: u64,
    /// Where the files are restored to.
    #[serde(rename = "places")]
    pub locations: RecoveryLocations,
    /// Their total size in bytes. This is an overestimate where two backups overlap.
    pub total: u64,
    /// Sentences for the user about what is not restored.
    pub notes: Vec<String>,
    /// The same notes, with wording for both the terminal and the web UI. Plans of earlier versions have none.
    #[serde(default)]
    messages: Vec<Message>,
    /// The backups lack some of the computer's files.
    pub is_partial: bool,
    /// The computer was stolen, so none of its later backups may be used.
    #[serde(default)]
    pub is_stolen: bool,
    /// The user has chosen this backup, so no later one may replace it.
    #[serde(default)]
    pub is_chosen: bool,
    /// The recent large losses of files in its backups, the oldest first. The notes mention them too.
    #[serde(skip)]
    pub losses: Vec<LargeLoss>,
    /// The losses that the recovery has accepted without asking the user.
    #[serde(default)]
    unasked_loss: Option<UnaskedLoss>,
    pub(super) parts: Vec<PlanPart>,
    /// The folders of the nightly backup that were erased from it. They are recreated empty.
    #[serde(default)]
    pub(super) emptied: Vec<Vec<u8>>,
    /// The folders whose disks are absent, and are expected back.
    #[serde(skip)]
    pub(super) absent: Vec<AbsentFolder>,
    /// The paths that are not downloaded, because their disks have survived.
    #[serde(default)]
    pub(super) survivors: Vec<Vec<u8>>,
    /// The parts of earlier plans that this one has replaced.
    #[serde(default)]
    pub(super) superseded: Vec<PlanPart>,
    /// The ids of the computer's devices. Version 0.4.0 saved none.
    #[serde(default)]
    devices: Vec<String>,
    /// Distinguishes the computer from a clone with the same devices.
    #[serde(default)]
    trail: BackupTimes,
    /// When the plan was made, if the vault's state may have been out of date then.
    #[serde(skip)]
    pub(super) stale_ms: Option<u64>,
}

/// Returns a snapshot's outermost paths. The home folder is listed separately even if it lies inside one of them,
/// because it may be restored to another location.
fn roots(list: &PathSetBackup, home: &[u8]) -> Vec<Vec<u8>> {
    let mut paths = Vec::from_iter(list.listed.snapshot.paths.iter().map(|path| path.to_vec()));
    paths.sort_by(|left, right| left.split(|byte| *byte == b'/').cmp(right.split(|byte| *byte == b'/')));
    paths.dedup_by(|path, outer| relative_to(path, outer).is_some());
    if !home.is_empty() && paths.iter().any(|path| relative_to(home, path).is_some_and(|rest| !rest.is_empty())) {
        paths.insert(0, home.to_vec());
    }
    paths
}

/// Returns the folders that the nightly backup names but lacks, without a gap that explains it. They were erased.
async fn erased_folders(
    session: &Session,
    state: &State,
    computer: &LostComputer,
) -> Result<Vec<Vec<u8>>, SessionError> {
    let main = computer.main_backup();
    let mut emptied = Vec::new();
    if !computer.path_sets.iter().any(|list| list.listed == *main && list.was_completed) {
        return Ok(emptied);
    }
    let reader = session.reader(&state.at(&main.snapshot));
    let gaps = session.snapshot_list().gaps(state, &main.snapshot).await;
    for path in &main.snapshot.paths {
        let explains = |gap: &Gap| gap.kind != GapKind::Erased && relative_to(path, gap.path.as_bytes()).is_some();
        if !gaps.all().iter().any(explains) && reader.lookup(path).await?.is_none() {
            emptied.push(path.to_vec());
        }
    }
    Ok(emptied)
}

/// Returns the folders of a computer's nightly backup, including those that `--erase` has removed from it.
fn chosen_folders(computer: &LostComputer) -> Vec<Vec<u8>> {
    let recorded = computer.setup.as_ref().and_then(|(setup, _)| setup.choices.as_ref());
    let choices = recorded.and_then(|text| serde_json::from_str::<UserChoices>(text).ok()).unwrap_or_default();
    let dropped = choices.erased.iter().flat_map(|it| &it.dropped).filter_map(|it| stored_path(it.to_str()?));
    computer.main_backup().snapshot.paths.iter().map(|path| path.to_vec()).chain(dropped).collect()
}

/// Returns a computer's recent large losses, and adds a sentence about each to `notes`.
async fn losses_of(
    session: &Session,
    state: &State,
    computer: &LostComputer,
    notes: &mut Vec<Message>,
) -> Vec<LargeLoss> {
    let mut losses =
        recent_losses(session, state, &computer.backups, &computer.devices).await.unwrap_or_else(|error| {
            // Unreadable older backups must not prevent the recovery of this one.
            let warning = "It is not known whether earlier backups have files that this one has lost";
            notes.push(Message::new(format!("{warning}."), format!("{warning} ({error}).")));
            Vec::new()
        });
    let last = computer.last_backup();
    losses.retain(|loss| {
        loss.before.as_ref() != Some(&last.id) && loss.found_ms.saturating_add(RECENT_MS) >= last.snapshot.time_ms
    });
    notes.extend(losses.iter().filter_map(loss_note));
    losses
}

/// Returns a sentence about each recently excluded path that none of the `parts` restores.
async fn exclusion_notes(
    session: &Session,
    state: &State,
    computer: &LostComputer,
    parts: &[PlanPart],
) -> Vec<Message> {
    // Errors are ignored, because the search for losses has read the same backups and has reported them.
    let mut excluded = recent_exclusions(session, state, computer).await.unwrap_or_default();
    let others = Vec::from_iter(parts.iter().filter(|part| part.snapshot != computer.main_backup().id));
    excluded.retain(|it| !others.iter().any(|part| path::is_within(&it.key, &part.path)));
    let note = |ExcludedPath { key, last }: ExcludedPath<'_>| {
        let name = human::name(&[b"/", key.strip_suffix(b"/").unwrap_or(&key)].concat());
        left_in_backup(&name, &human::date(last.snapshot.time_ms), human::short(&last.id))
    };
    excluded.into_iter().map(note).collect()
}

fn loss_note(loss: &LargeLoss) -> Option<Message> {
    let fact = format!(
        "That computer lost {} after {}, deleted or overwritten. If that was not on purpose, the backup from \
         before has them",
        human::count(loss.files, "file"),
        human::date(loss.before_ms),
    );
    let id = human::short(loss.before.as_ref()?);
    let plain = format!(
        "The last backup lacks {} that the backup of {} has. They were deleted, overwritten or removed from the backups.",
        human::count(loss.files, "file"),
        human::date(loss.before_ms),
    );
    Some(Message::new(plain, format!("{fact}: 'potluck recover --backup {id}'.")))
}

/// Returns the note for a path that is not restored, and that only an older backup has.
fn left_in_backup(name: &str, date: &str, id: &str) -> Message {
    let fact = format!("{name} was last backed up on {date}, and stays there");
    Message::new(
        format!("{fact}. “Find files” has it."),
        format!("{fact}: 'potluck restore {id} --target FOLDER' has it."),
    )
}

/// Returns the note that the user has chosen an earlier backup than the `newest`, which is a snapshot id.
fn passed_over(newest: &str) -> Message {
    const FACT: &str = "Later changes do not come back. The newest backup has them";
    Message::new(format!("{FACT}."), format!("{FACT}: 'potluck restore {}'.", human::short(newest)))
}

impl RecoveryPlan {
    pub(super) fn add_note(&mut self, message: Message) {
        self.notes.push(message.text.clone());
        self.messages.push(message);
    }

    /// Returns the notes, with wording for both the terminal and the web UI.
    #[must_use]
    pub fn messages(&self) -> Vec<Message> {
        let known = |note: &String| self.messages.iter().find(|message| message.text == *note).cloned();
        let older = |note: &String| Message::new("Not all may come back as it was.", note);
        self.notes.iter().map(|note| known(note).unwrap_or_else(|| older(note))).collect()
    }

    /// Plans the recovery of a computer's files into this `home`. Other folders keep their paths if the user
    /// `may_write` there. `is_doubted` means that a thief may have made the computer's last backups.
    pub async fn of(
        (session, state): (&Session, &State),
        computer: &LostComputer,
        (home, is_doubted): (&Path, bool),
        may_write: impl Fn(&Path) -> bool,
    ) -> Result<Self, SessionError> {
        let main = computer.main_backup();
        let recorded = computer.setup.as_ref().map(|(setup, _)| setup.home.clone());
        let old_home =
            recorded.or_else(|| main.snapshot.paths.iter().find_map(|it| usual_home(it))).unwrap_or_default();
        let size = async |list: &PathSetBackup, path: &[u8]| {
            let reader = session.reader(&state.at(&list.listed.snapshot));
            let Some((key, entry)) = reader.lookup(path).await? else { return Ok(None) };
            size_of(&reader, &key, &entry).await.map(Some)
        };

        let mut parts = Vec::<PlanPart>::new();
        let mut notes = Vec::new();
        let mut total = 0;
        let mut is_partial = false;
        let mut absent = Vec::new();
        // The loop visits the last backup of each set of paths, the newest first. `hiding` is set to the nightly backup
        // once the loop has passed it, if it was completed.
        let mut hiding: Option<&PathSetBackup> = None;
        for list @ PathSetBackup { listed, was_completed } in &computer.path_sets {
            let id = human::short(&listed.id);
            let date = human::date(listed.snapshot.time_ms);
            // The parts before this index are from newer backups.
            let newer = parts.len();
            for path in roots(list, old_home.as_bytes()) {
                let name = human::name(&path);
                let hidden = hiding.map(|it| roots(it, b"")).unwrap_or_default();
                // Skip a path that the newer nightly backup has.
                if let Some(main) = hiding.filter(|_| hidden.iter().any(|other| relative_to(&path, other).is_some()))
                    && size(main, &path).await?.is_some()
                {
                    continue;
                }
                // Only mention a path whose last backup is much older than the nightly one.
                if hiding.is_some()
                    && listed.snapshot.time_ms.saturating_add(CURRENT_BACKUP_AGE_MS) < main.snapshot.time_ms
                {
                    notes.push(left_in_backup(&name, &date, id));
                    continue;
                }
                let Some(mut bytes) = size(list, &path).await? else { continue };
                let others = parts[newer..].iter().map(|part| part.path.clone()).chain(hidden);
                let without =
                    Vec::from_iter(others.filter(|other| relative_to(other, &path).is_some_and(|it| !it.is_empty())));
                for other in &without {
                    bytes = bytes.saturating_sub(size(list, other).await?.unwrap_or(0));
                }
                let overlaps =
                    |other: &&PlanPart| relative_to(&path, &other.path).or(relative_to(&other.path, &path)).is_some();
                let newer = parts[..newer].iter().filter(overlaps).map(|part| part.path.clone()).collect();
                let is_in_home = !old_home.is_empty() && relative_to(&path, old_home.as_bytes()).is_some();
                if listed == main && !is_in_home {
                    absent.extend(AbsentFolder::of(computer, &path, bytes));
                }
                parts.push(PlanPart { snapshot: listed.id.clone(), lineage: lineage_of(listed), path, without, newer });
                total += bytes;
            }

            // Mention the gaps of each backup that is used.
            if parts.len() > newer || listed == main {
                let gaps = session.snapshot_list().gaps(state, &listed.snapshot).await;
                let unfinished = (!was_completed)
                    .then(|| format!("The backup of {date} never finished, so some files are not in it."));
                is_partial |= !was_completed || gaps.open().any(|gap| gap.earlier_versions < gap.count);
                let gaps = gaps.text(|_| true).map(|gaps| format!("The backup of {date} has a gap: {gaps}."));
                notes.extend(unfinished.into_iter().chain(gaps).map(Message::plain));
            }
            hiding = hiding.or((listed == main && *was_completed).then_some(list));
        }

        let losses = Box::pin(losses_of(session, state, computer, &mut notes)).await;
        notes.extend(Box::pin(exclusion_notes(session, state, computer, &parts)).await);
        notes.extend(computer.skipped_backup.as_deref().map(passed_over));
        let emptied = Box::pin(erased_folders(session, state, computer)).await?;
        notes.extend(emptied.iter().map(|path| {
            let name = human::name(path);
            Message::plain(format!("{name} was erased from the backups. It comes back empty, and is backed up here."))
        }));

        // Choose the local paths, also for the nightly backup's folders that no part restores.
        let mut others = chosen_folders(computer);
        others.retain(|path| parts.iter().all(|part| relative_to(path, &part.path).is_none()));
        let paths = parts.iter().map(|it| &it.path).chain(&others);
        let host = computer.host();
        let backup_ms = computer.last_backup().snapshot.time_ms;
        let locations = RecoveryLocations::new((&old_home, host, backup_ms), (home, is_doubted), paths, may_write);
        Ok(Self {
            host: host.into(),
            backup_ms,
            locations,
            total,
            notes: notes.iter().map(Message::to_string).collect(),
            messages: notes,
            is_partial,
            is_stolen: false,
            is_chosen: computer.is_chosen,
            losses,
            unasked_loss: None,
            trail: computer.trail.clone(),
            parts,
            emptied,
            absent,
            survivors: Vec::new(),
            superseded: Vec::new(),
            devices: computer.devices.iter().map(ToString::to_string).collect(),
            stale_ms: (state.freshness != Freshness::Current).then(|| session.now_ms()),
        })
    }

    /// Returns whether this plan restores that computer's files.
    #[must_use]
    pub fn is_for(&self, computer: &LostComputer) -> bool {
        if self.devices.is_empty() {
            return self.host == computer.host();
        }
        !self.trail.has_diverged_from(&computer.trail)
            && computer.devices.iter().any(|device| self.devices.contains(&device.to_string()))
    }

    /// Returns whether no newer backup may replace this plan's. A stolen computer's newer backup would be the thief's.
    pub(super) fn is_final(&self) -> bool {
        self.is_stolen || self.is_chosen
    }

    /// Accepts the plan without asking the user about its large losses. They then count as files that are not restored,
    /// unless the user has chosen this backup.
    pub fn accept_losses_unasked(&mut self) {
        self.is_partial |= !self.losses.is_empty() && !self.is_chosen;
        let files = self.losses.iter().map(|loss| loss.files).fold(0, u64::saturating_add);
        let before = self.losses.first().and_then(|loss| loss.before.clone()).filter(|_| !self.is_chosen);
        self.unasked_loss = before.map(|before| UnaskedLoss { files, before });
    }

    /// Removes the notes about large losses, after the user has been asked about them.
    pub fn drop_loss_notes(&mut self) {
        let settled = Vec::from_iter(self.losses.iter().filter_map(loss_note));
        self.notes.retain(|note| settled.iter().all(|it| it.text != *note));
        self.messages.retain(|message| !settled.contains(message));
    }

    /// Returns whether a path of a snapshot lies in one of the parts.
    pub(super) fn covers(&self, path: &[u8]) -> bool {
        self.parts.iter().any(|part| relative_to(path, &part.path).is_some())
    }

    pub(super) fn restores_same_as(&self, other: &Self) -> bool {
        self.parts == other.parts && self.locations.is_untrusted == other.locations.is_untrusted
    }

    /// Replaces this plan with a later one, but keeps the local paths that were already chosen.
    pub(super) fn replace_with(&mut self, mut later: Self) {
        later.locations.continue_from(&self.locations, |path| self.covers(path));
        later.superseded = [&self.superseded[..], &self.parts].concat();
        later.superseded.retain(|part| !later.parts.contains(part));
        *self = later;
    }

    /// Returns each backed-up path for display, with its local path on this computer.
    #[must_use]
    pub fn path_mappings(&self) -> Vec<(String, std::path::PathBuf)> {
        let paths = std::collections::BTreeSet::from_iter(self.parts.iter().map(|part| &part.path));
        paths.into_iter().map(|path| (human::name(path), self.locations.local_path(path))).collect()
    }
}
