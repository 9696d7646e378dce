//! Plans a recovery: chooses the snapshots that restore a computer, and explains to the user what they lack.
//!
//! A plan consists of *parts*, each one backed-up path from one snapshot. The computer's *main backup* is its nightly
//! one, or its largest if it had no schedule. Of its other backups, the newest of each *path set*, that is, of each
//! list of backed-up paths, counts.
//!
//! For example, the main backup has `/data/user`, and manual backups have `/data/user/Photos` and `/srv`. `/srv`
//! becomes a part of its own. If the backup of `Photos` is newer than the main one, it becomes a part too, and its
//! versions win. If it is older, the main backup *hides* it, so that deleted photos stay deleted. A backup that is over
//! eight days older than the main one is *abandoned*, and is only mentioned to the user.
//!
//! A *note* is a sentence for the user. A *large loss* is a mass deletion or rewrite between two backups, and its
//! *baseline* is the backup before it. The entry point is [`RecoveryPlan::for_computer`].

use std::path::Path;

use potluck_proto::time_units::DAY_MS;
use serde::{Deserialize, Serialize};

use super::absent_disks::AbsentFolder;
use super::computers::{BackedUpComputer, PathSetBackup};
use super::exclusions::{ExcludedPath, recent_exclusions};
use super::locations::{BackupOrigin, RecoveryLocations, is_at_or_below, relative_to, stored_path, usual_home};
use crate::archive::size_of;
use crate::computers::facts::stable_backup_id;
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
    #[serde(rename = "lineage")]
    pub(super) stable_backup_id: String,
    pub(super) path: Vec<u8>,
    /// Paths below it that only other parts restore. In an older backup of `/data`, that is `/data/user` if the newer
    /// main backup has it.
    #[serde(rename = "without")]
    pub(super) subpaths_of_other_parts: Vec<Vec<u8>>,
    /// The paths of overlapping newer parts. If one of them has a file too, only that version is restored. For the main
    /// backup of `/data/user`, that is `/data/user/Photos` if a newer backup has it.
    #[serde(rename = "newer")]
    pub(super) overriding_paths: Vec<Vec<u8>>,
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
    #[serde(rename = "total")]
    pub total_bytes: u64,
    /// Sentences for the user about what is not restored, as plain text. Earlier versions read and wrote only these.
    pub notes: Vec<String>,
    /// The same notes, with wording for both the terminal and the web UI. Plans of earlier versions have none.
    #[serde(default)]
    messages: Vec<Message>,
    /// The backups lack some of the computer's files.
    pub is_partial: bool,
    /// The computer was stolen, so none of its later backups may be used. `locations.is_untrusted` says whether the
    /// thief may have made even this backup.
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
    #[serde(rename = "emptied")]
    pub(super) erased_folders: Vec<Vec<u8>>,
    /// The folders whose disks are absent, and are expected back.
    #[serde(skip)]
    pub(super) expected_folders: Vec<AbsentFolder>,
    /// The paths that are not downloaded, because their disks have survived.
    #[serde(default)]
    #[serde(rename = "survivors")]
    pub(super) surviving_paths: Vec<Vec<u8>>,
    /// The parts of earlier plans that this one has replaced.
    #[serde(default)]
    pub(super) superseded: Vec<PlanPart>,
    /// The ids of the computer's devices. Version 0.4.0 saved none.
    #[serde(default)]
    devices: Vec<String>,
    /// Distinguishes the computer from a clone with the same devices.
    #[serde(default)]
    #[serde(rename = "trail")]
    recent_backup_times: BackupTimes,
    /// When the plan was made, if the vault's state may have been out of date then.
    #[serde(skip)]
    pub(super) planned_from_stale_state_ms: Option<u64>,
}

/// Returns whether a path lies inside a folder, and is not that folder itself.
fn is_strictly_below(path: &[u8], folder: &[u8]) -> bool {
    relative_to(path, folder).is_some_and(|rest| !rest.is_empty())
}

/// Returns a snapshot's paths, without those that lie inside another.
fn outermost_paths(backup: &PathSetBackup) -> Vec<Vec<u8>> {
    let mut paths = Vec::from_iter(backup.listed.snapshot.paths.iter().map(|path| path.to_vec()));
    // Compare name by name, so that a folder's contents sort right after it.
    paths.sort_by(|left, right| left.split(|byte| *byte == b'/').cmp(right.split(|byte| *byte == b'/')));
    paths.dedup_by(|path, outer| is_at_or_below(path, outer));
    paths
}

/// Returns the paths of a snapshot that become parts. The `home` folder, if it is known, is listed separately even if
/// it lies inside another path, because it may be restored to another location.
fn part_paths(backup: &PathSetBackup, home: &[u8]) -> Vec<Vec<u8>> {
    let mut paths = outermost_paths(backup);
    if !home.is_empty() && paths.iter().any(|path| is_strictly_below(home, path)) {
        paths.insert(0, home.to_vec());
    }
    paths
}

/// Returns the folders that the nightly backup names but lacks, without a gap that explains it. They were erased.
async fn erased_folders(
    session: &Session,
    state: &State,
    computer: &BackedUpComputer,
) -> Result<Vec<Vec<u8>>, SessionError> {
    let main = computer.main_backup();
    let mut erased_paths = Vec::new();
    let was_completed = computer.path_sets.iter().any(|backup| backup.listed == *main && backup.was_completed);
    if !was_completed {
        return Ok(erased_paths);
    }
    let reader = session.reader(&state.at(&main.snapshot));
    let gaps = session.snapshot_list().gaps(state, &main.snapshot).await;
    for path in &main.snapshot.paths {
        let explains = |gap: &Gap| gap.kind != GapKind::Erased && is_at_or_below(path, gap.path.as_bytes());
        if !gaps.all().iter().any(explains) && reader.lookup(path).await?.is_none() {
            erased_paths.push(path.to_vec());
        }
    }
    Ok(erased_paths)
}

/// Returns the folders of a computer's nightly backup, including those that `--erase` has removed from it.
fn chosen_folders(computer: &BackedUpComputer) -> Vec<Vec<u8>> {
    let recorded = computer.setup.as_ref().and_then(|(setup, _)| setup.choices_json.as_ref());
    let choices = recorded.and_then(|text| serde_json::from_str::<UserChoices>(text).ok()).unwrap_or_default();
    let removed_by_erase = choices
        .erased
        .iter()
        .flat_map(|erased| &erased.removed_backup_paths)
        .filter_map(|folder| stored_path(folder.to_str()?));
    computer.main_backup().snapshot.paths.iter().map(|path| path.to_vec()).chain(removed_by_erase).collect()
}

/// Returns a computer's recent large losses, and adds a sentence about each to `notes`.
async fn report_recent_losses(
    session: &Session,
    state: &State,
    computer: &BackedUpComputer,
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
        // If the user has chosen the backup from just before a loss, that loss does not affect the recovery.
        let is_after_last_backup = loss.baseline_id.as_ref() == Some(&last.id);
        !is_after_last_backup && loss.found_ms.saturating_add(RECENT_MS) >= last.snapshot.time_ms
    });
    notes.extend(losses.iter().filter_map(loss_note));
    losses
}

/// Returns a sentence about each recently excluded path that none of the `parts` restores.
async fn exclusion_notes(
    session: &Session,
    state: &State,
    computer: &BackedUpComputer,
    parts: &[PlanPart],
) -> Vec<Message> {
    // Errors are ignored, because the search for losses has read the same backups and has reported them.
    let mut excluded = recent_exclusions(session, state, computer).await.unwrap_or_default();
    let parts_of_other_backups = Vec::from_iter(parts.iter().filter(|part| part.snapshot != computer.main_backup().id));
    excluded.retain(|exclusion| !parts_of_other_backups.iter().any(|part| path::is_within(&exclusion.key, &part.path)));
    let note = |ExcludedPath { key, last }: ExcludedPath<'_>| {
        let name = human::name(&[b"/", key.strip_suffix(b"/").unwrap_or(&key)].concat());
        not_restored_note(&name, &human::date(last.snapshot.time_ms), human::short_id(&last.id))
    };
    excluded.into_iter().map(note).collect()
}

fn loss_note(loss: &LargeLoss) -> Option<Message> {
    let fact = format!(
        "That computer lost {} after {}, deleted or overwritten. If that was not on purpose, the backup from \
         before has them",
        human::count(loss.files, "file"),
        human::date(loss.baseline_ms),
    );
    let id = human::short_id(loss.baseline_id.as_ref()?);
    let plain = format!(
        "The last backup lacks {} that the backup of {} has. They were deleted, overwritten or removed from the backups.",
        human::count(loss.files, "file"),
        human::date(loss.baseline_ms),
    );
    Some(Message::new(plain, format!("{fact}: 'potluck recover --backup {id}'.")))
}

/// Returns the note for a path that is not restored, and that only an older backup has.
fn not_restored_note(name: &str, date: &str, id: &str) -> Message {
    let fact = format!("{name} was last backed up on {date}, and stays there");
    Message::new(
        format!("{fact}. “Find files” has it."),
        format!("{fact}: 'potluck restore {id} --target FOLDER' has it."),
    )
}

/// Returns the note that the user has chosen an earlier backup than the `newest`, which is a snapshot id.
fn skipped_backup_note(newest: &str) -> Message {
    const FACT: &str = "Later changes do not come back. The newest backup has them";
    Message::new(format!("{FACT}."), format!("{FACT}: 'potluck restore {}'.", human::short_id(newest)))
}

/// Chooses the parts of a plan, by visiting the newest backup of each path set, the newest first.
struct PartChooser<'a> {
    session: &'a Session,
    state: &'a State,
    computer: &'a BackedUpComputer,
    /// The lost computer's home folder. It is empty if unknown.
    old_home: &'a [u8],
    /// The main backup, once it has been visited and if it was completed. It hides the older backups of its paths.
    newer_main_backup: Option<&'a PathSetBackup>,
    parts: Vec<PlanPart>,
    notes: Vec<Message>,
    total_bytes: u64,
    is_partial: bool,
    absent_folders: Vec<AbsentFolder>,
}

impl<'a> PartChooser<'a> {
    /// Chooses the parts that restore a computer.
    async fn choose(
        session: &'a Session,
        state: &'a State,
        computer: &'a BackedUpComputer,
        old_home: &'a [u8],
    ) -> Result<Self, SessionError> {
        let mut chooser = Self {
            session,
            state,
            computer,
            old_home,
            newer_main_backup: None,
            parts: Vec::new(),
            notes: Vec::new(),
            total_bytes: 0,
            is_partial: false,
            absent_folders: Vec::new(),
        };
        for backup in &computer.path_sets {
            let newer_part_count = chooser.parts.len();
            for path in part_paths(backup, old_home) {
                chooser.add_path(backup, path, newer_part_count).await?;
            }
            let is_main = backup.listed == *computer.main_backup();
            let is_used = chooser.parts.len() > newer_part_count;
            if is_used || is_main {
                chooser.add_gap_notes(backup).await;
            }
            if is_main && backup.was_completed {
                chooser.newer_main_backup.get_or_insert(backup);
            }
        }
        Ok(chooser)
    }

    /// Adds a part for one path of a backup, unless the main backup makes that unnecessary. The first
    /// `newer_part_count` parts are from newer backups.
    async fn add_path(
        &mut self,
        backup: &PathSetBackup,
        path: Vec<u8>,
        newer_part_count: usize,
    ) -> Result<(), SessionError> {
        let listed = &backup.listed;
        if self.is_hidden(&path).await? {
            return Ok(());
        }
        if self.is_abandoned(backup) {
            // Do not restore the path, but say where it is.
            let date = human::date(listed.snapshot.time_ms);
            self.notes.push(not_restored_note(&human::name(&path), &date, human::short_id(&listed.id)));
            return Ok(());
        }
        let Some(mut bytes) = self.size_in(backup, &path).await? else { return Ok(()) };

        let (newer_parts, sibling_parts) = self.parts.split_at(newer_part_count);
        let subpaths_of_other_parts = self.subpaths_restored_elsewhere(&path, sibling_parts);
        for subfolder in &subpaths_of_other_parts {
            bytes = bytes.saturating_sub(self.size_in(backup, subfolder).await?.unwrap_or(0));
        }
        let overlaps = |part: &&PlanPart| is_at_or_below(&path, &part.path) || is_at_or_below(&part.path, &path);
        let overriding_paths = newer_parts.iter().filter(overlaps).map(|part| part.path.clone()).collect();

        // A folder of the main backup outside the home may have been on a separate disk, which may still exist.
        let is_in_home = !self.old_home.is_empty() && is_at_or_below(&path, self.old_home);
        if listed == self.computer.main_backup() && !is_in_home {
            self.absent_folders.extend(AbsentFolder::of(self.computer, &path, bytes));
        }
        self.parts.push(PlanPart {
            snapshot: listed.id.clone(),
            stable_backup_id: stable_backup_id(listed),
            path,
            subpaths_of_other_parts,
            overriding_paths,
        });
        self.total_bytes += bytes;
        Ok(())
    }

    /// Returns whether the main backup is newer than the one being visited, and has this path.
    async fn is_hidden(&self, path: &[u8]) -> Result<bool, SessionError> {
        let Some(main_backup) = self.newer_main_backup else { return Ok(false) };
        let is_covered = outermost_paths(main_backup).iter().any(|main_path| is_at_or_below(path, main_path));
        Ok(is_covered && self.size_in(main_backup, path).await?.is_some())
    }

    /// Returns whether the user stopped making this backup long before the main one.
    fn is_abandoned(&self, backup: &PathSetBackup) -> bool {
        let outdated_ms = backup.listed.snapshot.time_ms.saturating_add(CURRENT_BACKUP_AGE_MS);
        self.newer_main_backup.is_some() && outdated_ms < self.computer.main_backup().snapshot.time_ms
    }

    /// Returns the paths inside `path` that a newer main backup restores, or one of the `sibling_parts` from the same
    /// backup.
    fn subpaths_restored_elsewhere(&self, path: &[u8], sibling_parts: &[PlanPart]) -> Vec<Vec<u8>> {
        let main_paths = self.newer_main_backup.map(outermost_paths).unwrap_or_default();
        let sibling_paths = sibling_parts.iter().map(|part| part.path.clone());
        sibling_paths.chain(main_paths).filter(|subpath| is_strictly_below(subpath, path)).collect()
    }

    /// Returns the size of a path in a backup, in bytes, or `None` if the backup lacks it.
    async fn size_in(&self, backup: &PathSetBackup, path: &[u8]) -> Result<Option<u64>, SessionError> {
        let reader = self.session.reader(&self.state.at(&backup.listed.snapshot));
        let Some((key, entry)) = reader.lookup(path).await? else { return Ok(None) };
        size_of(&reader, &key, &entry).await.map(Some)
    }

    /// Adds notes about the files that a backup lacks.
    async fn add_gap_notes(&mut self, backup: &PathSetBackup) {
        let snapshot = &backup.listed.snapshot;
        let date = human::date(snapshot.time_ms);
        let gaps = self.session.snapshot_list().gaps(self.state, snapshot).await;
        // For some files of a gap, the backup has an earlier version instead.
        let lacks_files_entirely = gaps.open().any(|gap| gap.earlier_versions < gap.count);
        self.is_partial |= !backup.was_completed || lacks_files_entirely;
        if !backup.was_completed {
            self.notes
                .push(Message::plain(format!("The backup of {date} never finished, so some files are not in it.")));
        }
        if let Some(gaps) = gaps.text(|_| true) {
            self.notes.push(Message::plain(format!("The backup of {date} has a gap: {gaps}.")));
        }
    }
}

/// Returns a computer's home folder: the recorded one, or else a guess from its paths. It is empty if unknown.
fn home_folder_of(computer: &BackedUpComputer) -> String {
    match &computer.setup {
        Some((setup, _)) => setup.home.clone(),
        None => computer.main_backup().snapshot.paths.iter().find_map(|path| usual_home(path)).unwrap_or_default(),
    }
}

impl RecoveryPlan {
    pub(super) fn add_note(&mut self, message: Message) {
        self.notes.push(message.text.clone());
        self.messages.push(message);
    }

    /// Returns the notes, with wording for both the terminal and the web UI.
    #[must_use]
    pub fn messages(&self) -> Vec<Message> {
        let stored_message = |note: &String| self.messages.iter().find(|message| message.text == *note).cloned();
        let fallback_message = |note: &String| Message::new("Not all may come back as it was.", note);
        self.notes.iter().map(|note| stored_message(note).unwrap_or_else(|| fallback_message(note))).collect()
    }

    /// Plans the recovery of a computer's files into this `home`. Other folders keep their paths if the user
    /// `may_write` there. `is_untrusted` means that a thief may have made the computer's last backups.
    pub async fn for_computer(
        (session, state): (&Session, &State),
        computer: &BackedUpComputer,
        (home, is_untrusted): (&Path, bool),
        may_write: impl Fn(&Path) -> bool,
    ) -> Result<Self, SessionError> {
        let old_home = home_folder_of(computer);
        let PartChooser { parts, mut notes, total_bytes, is_partial, absent_folders, .. } =
            PartChooser::choose(session, state, computer, old_home.as_bytes()).await?;

        let losses = Box::pin(report_recent_losses(session, state, computer, &mut notes)).await;
        notes.extend(Box::pin(exclusion_notes(session, state, computer, &parts)).await);
        notes.extend(computer.skipped_newest_backup_id.as_deref().map(skipped_backup_note));
        let erased_paths = Box::pin(erased_folders(session, state, computer)).await?;
        notes.extend(erased_paths.iter().map(|path| {
            let name = human::name(path);
            Message::plain(format!("{name} was erased from the backups. It comes back empty, and is backed up here."))
        }));

        // Choose the local paths, also for the nightly backup's folders that no part restores.
        let mut unrestored_folders = chosen_folders(computer);
        unrestored_folders.retain(|path| !parts.iter().any(|part| is_at_or_below(path, &part.path)));
        let paths = parts.iter().map(|part| &part.path).chain(&unrestored_folders);
        let host = computer.host();
        let backup_ms = computer.last_backup().snapshot.time_ms;
        let origin = BackupOrigin { old_home: &old_home, host, time_ms: backup_ms, is_untrusted };
        let locations = RecoveryLocations::new(origin, home, paths, may_write);
        Ok(Self {
            host: host.into(),
            backup_ms,
            locations,
            total_bytes,
            notes: notes.iter().map(Message::to_string).collect(),
            messages: notes,
            is_partial,
            is_stolen: false,
            is_chosen: computer.has_user_chosen_backup,
            losses,
            unasked_loss: None,
            recent_backup_times: computer.recent_backup_times.clone(),
            parts,
            erased_folders: erased_paths,
            expected_folders: absent_folders,
            surviving_paths: Vec::new(),
            superseded: Vec::new(),
            devices: computer.devices.iter().map(ToString::to_string).collect(),
            planned_from_stale_state_ms: (state.freshness != Freshness::Current).then(|| session.now_ms()),
        })
    }

    /// Returns whether this plan restores that computer's files.
    #[must_use]
    pub fn is_for(&self, computer: &BackedUpComputer) -> bool {
        if self.devices.is_empty() {
            return self.host == computer.host();
        }
        !self.recent_backup_times.has_diverged_from(&computer.recent_backup_times)
            && computer.devices.iter().any(|device| self.devices.contains(&device.to_string()))
    }

    /// Returns whether no newer backup may replace this plan's. A stolen computer's newer backup would be the thief's.
    pub(super) fn is_final(&self) -> bool {
        self.is_stolen || self.is_chosen
    }

    /// Accepts the plan without asking the user about its large losses. They then count as files that are not restored,
    /// unless the user has chosen this backup.
    pub fn accept_losses_without_asking(&mut self) {
        self.is_partial |= !self.losses.is_empty() && !self.is_chosen;
        let file_count = self.losses.iter().map(|loss| loss.files).fold(0, u64::saturating_add);
        let last_good_snapshot =
            if self.is_chosen { None } else { self.losses.first().and_then(|loss| loss.baseline_id.clone()) };
        self.unasked_loss = last_good_snapshot.map(|last_good_snapshot| UnaskedLoss { file_count, last_good_snapshot });
    }

    /// Removes the notes about large losses, after the user has been asked about them.
    pub fn drop_loss_notes(&mut self) {
        let loss_notes = Vec::from_iter(self.losses.iter().filter_map(loss_note));
        self.notes.retain(|note| loss_notes.iter().all(|message| message.text != *note));
        self.messages.retain(|message| !loss_notes.contains(message));
    }

    /// Returns whether a path of a snapshot lies in one of the parts.
    pub(super) fn covers(&self, path: &[u8]) -> bool {
        self.parts.iter().any(|part| is_at_or_below(path, &part.path))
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
