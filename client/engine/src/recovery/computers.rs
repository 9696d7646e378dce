//! Lists the other computers that have backed up into a vault, as the candidates for a recovery.
//!
//! A computer usually has two devices: its own key, and a guest key for nightly backups. A friend who backs up into the
//! vault has a guest key too. [`BackedUpComputer::all`] learns which devices form one computer from two sources:
//!
//! 1. The vault's `ComputerNotes`. Version 0.4.0 wrote none.
//! 2. The *setup records*, the copies of a computer's settings in its scheduled backups. These can be forged, which is
//!    acceptable only because the user sees the list before acting on it.
//!
//! [`local_setup_record`] builds this computer's own setup record, for a later recovery.
//!
//! A *path set* is the list of paths of one backup. A *twin* is a clone of a computer that uses the same device keys.

mod twins;

use std::collections::BTreeSet;

use bytes::Bytes;
use potluck_proto::id::DeviceId;

use crate::archive::paths::as_stored;
use crate::computers::facts::{read_setup, signer_of};
use crate::computers::history::local_home_folder;
use crate::computers::notes::ComputerNotes;
use crate::computers::own_devices;
use crate::local::copies::RegisteredCopies;
use crate::local::disks;
use crate::local::home::VaultFolder;
use crate::nightly::{AgentSettings, mask_password};
use crate::session::{ListedSnapshot, Session, SessionError, State, is_loss};
use crate::vault::path;
use crate::vault::setup::{BackupTimes, ComputerSetup, RecordedCopy};

/// The maximum numbers of computers, and of different sets of backed-up paths for each.
const MAX_COMPUTERS: usize = 64;
const MAX_PATH_SETS: usize = 64;

/// A computer has at most its own key and a nightly key.
const DEVICES_PER_COMPUTER: usize = 2;
/// The maximum number of vault copies that the recovering computer takes over.
const MAX_COPIES: usize = 16;

/// The maximum number of folders whose disks are recorded. The settings need the rest of the record's space.
const MAX_RECORDED_DISKS: usize = 20;

/// Builds this computer's setup record for its next snapshot. Passwords are masked, as all devices can read the record.
#[must_use]
pub fn local_setup_record(vault: &VaultFolder) -> ComputerSetup {
    let read_text = |name: &str| {
        let file = std::fs::File::open(vault.path().join(name)).ok()?;
        Some(potluck_proto::text::Text::read(file, 1 << 20).ok()?.as_str().ok()?.to_owned())
    };
    let mut settings = AgentSettings::read(vault).ok().flatten();
    if let Some(settings) = &mut settings {
        settings.notify.smtp = mask_password(&settings.notify.smtp);
    }
    let disks = disks::known_disks(vault).0.into_iter().take(MAX_RECORDED_DISKS);
    ComputerSetup {
        home: local_home_folder(),
        devices: devices_of(vault).map(|device| device.to_string()).collect(),
        may_prune_unattended: vault.can_prune_unattended().ok(),
        agent_toml: settings.and_then(|settings| toml::to_string(&settings).ok()),
        choices_json: read_text("choices.json").map(crate::local::choices::UserChoices::abridge),
        profile_toml: read_text("nightly.toml"),
        copies: RegisteredCopies::of(vault)
            .by_path
            .into_iter()
            .map(|(path, copy)| RecordedCopy { path: path.to_string_lossy().into(), updated_ms: copy.updated_ms })
            .collect(),
        disks: disks.map(|(path, disk)| (as_stored(&path).to_string_lossy().into(), disk)).collect(),
        ..ComputerSetup::default()
    }
}

/// Returns the ids of this computer's main device and of its nightly device.
fn devices_of(vault: &VaultFolder) -> impl Iterator<Item = DeviceId> {
    [Some(vault.clone()), vault.nightly_device()].into_iter().flatten().flat_map(|folder| folder.device())
}

/// The newest snapshot of one set of backed-up paths.
#[derive(Debug, Clone)]
pub(super) struct PathSetBackup {
    pub(super) listed: ListedSnapshot,
    /// Whether any backup of these paths has run to its end. If so, `listed` has that backup's files even if it was
    /// interrupted, because each backup starts as a copy of the one before.
    pub(super) was_completed: bool,
}

/// Another computer of this vault, whose files can be recovered.
#[derive(Debug, Clone)]
pub struct BackedUpComputer {
    /// Its devices.
    pub devices: BTreeSet<DeviceId>,
    /// The device of its last backup is revoked.
    pub is_revoked: bool,
    /// Its backups were made by the owner's own or nightly devices. If not, it is another guest, perhaps a friend's.
    pub belongs_to_owner: bool,
    /// Its setup record, and the paths of the backup that has it. Versions before 0.4.0 recorded none.
    pub setup: Option<(ComputerSetup, Vec<Bytes>)>,
    /// All its backups, the oldest first.
    pub backups: Vec<ListedSnapshot>,
    /// Another computer has the same devices, because one is a clone of the other.
    pub has_twin: bool,
    /// The times of its recent backups, which distinguish it from a clone.
    pub(super) recent_backup_times: BackupTimes,
    /// The user has chosen which of its backups counts as the last one.
    pub(super) has_user_chosen_backup: bool,
    /// The id of its newest backup, if the user has chosen an earlier one.
    pub(super) skipped_newest_backup_id: Option<String>,
    /// One snapshot for each set of paths, the newest first. There is at least one.
    pub(super) path_sets: Vec<PathSetBackup>,
}

/// Reads a backup's setup record. One that is permanently lost counts as none; the restore reports the loss itself.
async fn readable_setup(
    session: &Session,
    state: &State,
    backup: &ListedSnapshot,
) -> Result<Option<ComputerSetup>, SessionError> {
    match read_setup(session, state, backup).await {
        Err(error) if is_loss(&error) && session.connection().unreachable_nodes().await.is_empty() => Ok(None),
        setup => setup,
    }
}

/// Returns whether a snapshot is a backup of valid absolute paths, and is not dated in the future.
fn is_recoverable(backup: &ListedSnapshot, now_ms: u64) -> bool {
    let is_absolute_path = |path: &Bytes| path.starts_with(b"/") && path::dir(path).is_ok();
    backup.snapshot.paths.iter().all(is_absolute_path) && !backup.snapshot.is_dated_in_future(now_ms)
}

fn is_by_guest(backup: &ListedSnapshot) -> bool {
    backup.guest.is_some()
}

/// Returns the devices of the computer that has signed a backup, apart from the `local_devices`. `noted_computers` has
/// the devices of each computer that the vault's notes list.
fn devices_of_signer(
    signer: Option<DeviceId>,
    noted_computers: &[BTreeSet<DeviceId>],
    local_devices: &BTreeSet<DeviceId>,
) -> BTreeSet<DeviceId> {
    let Some(signer) = signer else { return BTreeSet::new() };
    match noted_computers.iter().find(|devices| devices.contains(&signer)) {
        Some(devices) => devices - local_devices,
        None => BTreeSet::from([signer]),
    }
}

impl BackedUpComputer {
    /// Returns the other computers that have made the `snapshots`, which must be sorted by time. The one that has
    /// backed up last comes first.
    pub async fn all(
        session: &Session,
        state: &State,
        snapshots: &[ListedSnapshot],
    ) -> Result<Vec<Self>, SessionError> {
        let local_devices = own_devices(session);
        let noted_computers = ComputerNotes::read_available(session, state).await?.computers();
        let table = session.cluster().members().table();
        let is_revoked = |device| table.vault_states().has_revoked(session.vault_id(), device);
        // With `--erase`, a thief can rewrite other computers' backups, which are then signed by the stolen device.
        // They must not count as the stolen computer's backups. The vault `distrusts` a device that it has revoked,
        // and not merely retired.
        let is_rewritten_by_thief = |backup: &ListedSnapshot| {
            let (Some(signer), Some(original_device)) = (backup.guest, backup.snapshot.device) else { return false };
            signer != original_device && table.vault_states().distrusts(session.vault_id(), signer)
        };

        // Assign the backups to computers, the newest first.
        let mut computers = Vec::<Self>::new();
        for backup in snapshots.iter().rev() {
            let signer = signer_of(backup);
            let is_local = signer.is_some_and(|signer| local_devices.contains(&signer));
            if is_local || !is_recoverable(backup, session.now_ms()) || is_rewritten_by_thief(backup) {
                continue;
            }
            if let Some(computer) = computers.iter_mut().find(|computer| computer.has_made(backup)) {
                computer.add_older(session, state, backup).await?;
            } else if computers.len() < MAX_COMPUTERS {
                let devices = devices_of_signer(signer, &noted_computers, &local_devices);
                let belongs_to_owner = !is_by_guest(backup) || session.snapshot_list().counts_as_own(backup);
                let mut computer = Self::without_backups(devices, signer.is_some_and(is_revoked), belongs_to_owner);
                computer.add_older(session, state, backup).await?;
                computers.push(computer);
            }
        }
        for computer in &mut computers {
            computer.backups.reverse();
        }
        let computers = Self::merge_devices(computers, &local_devices);
        Box::pin(twins::separate_twins(session, state, computers)).await
    }

    /// Returns whether a backup is this computer's. One that records no device is matched by its host name.
    fn has_made(&self, backup: &ListedSnapshot) -> bool {
        match signer_of(backup) {
            Some(signer) => self.devices.contains(&signer),
            None => self.host() == backup.snapshot.host,
        }
    }

    /// Creates a computer whose backups are still to be added. The parameters are the fields of the same names.
    fn without_backups(devices: BTreeSet<DeviceId>, is_revoked: bool, belongs_to_owner: bool) -> Self {
        Self {
            devices,
            is_revoked,
            belongs_to_owner,
            setup: None,
            backups: Vec::new(),
            has_twin: false,
            recent_backup_times: BackupTimes::default(),
            has_user_chosen_backup: false,
            skipped_newest_backup_id: None,
            path_sets: Vec::new(),
        }
    }

    /// Adds a backup that is older than all added so far. The caller must reverse `backups` at the end.
    async fn add_older(
        &mut self,
        session: &Session,
        state: &State,
        backup: &ListedSnapshot,
    ) -> Result<(), SessionError> {
        self.backups.push(backup.clone());
        let is_newest_of_its_paths = self.add_to_path_sets(backup, backup.snapshot.complete);
        if is_newest_of_its_paths
            && self.setup.is_none()
            && let Some(setup) = readable_setup(session, state, backup).await?
        {
            self.recent_backup_times = setup.backup_times.clone();
            self.setup = Some((setup, backup.snapshot.paths.clone()));
        }
        Ok(())
    }

    /// Returns the same computer with only these backups. There must be at least one.
    async fn with_backups(
        &self,
        session: &Session,
        state: &State,
        backups: Vec<&ListedSnapshot>,
    ) -> Result<Self, SessionError> {
        let mut computer = Self::without_backups(self.devices.clone(), self.is_revoked, self.belongs_to_owner);
        for backup in backups.into_iter().rev() {
            computer.add_older(session, state, backup).await?;
        }
        computer.backups.reverse();
        Ok(computer)
    }

    /// Returns the computer as it was at the backup that the user has `chosen`.
    pub async fn as_of(&self, session: &Session, state: &State, chosen: &ListedSnapshot) -> Result<Self, SessionError> {
        let earlier = self.backups.iter().take_while(|backup| backup.id != chosen.id).chain([chosen]).collect();
        let earlier_computer = self.with_backups(session, state, earlier).await?;
        let skipped_newest_backup_id = Some(self.last_backup().id.clone()).filter(|last| *last != chosen.id);
        Ok(Self {
            has_user_chosen_backup: true,
            skipped_newest_backup_id,
            has_twin: self.has_twin,
            recent_backup_times: self.recent_backup_times.clone(),
            ..earlier_computer
        })
    }

    /// Returns the devices that its setup record names. Only the owner's computers are trusted to name any.
    fn devices_in_setup(&self) -> BTreeSet<DeviceId> {
        let mut devices = BTreeSet::new();
        if self.belongs_to_owner
            && let Some((setup, _paths)) = &self.setup
        {
            devices.extend(setup.devices.iter().take(DEVICES_PER_COMPUTER).flat_map(|id| id.parse::<DeviceId>()));
        }
        devices
    }

    /// Returns whether these two list entries are really one computer, listed once for its own key and once for its
    /// nightly key. If either has a setup record, that must name the other's device.
    fn is_same_computer(&self, other: &Self) -> bool {
        let is_consistent = |computer: &Self, partner: &Self| {
            computer.setup.is_none() || partner.devices.is_subset(&computer.devices_in_setup())
        };
        let is_exactly_one_guest = is_by_guest(self.last_backup()) != is_by_guest(other.last_backup());
        let are_both_owners = self.belongs_to_owner && other.belongs_to_owner;
        is_exactly_one_guest
            && are_both_owners
            && self.host() == other.host()
            && is_consistent(self, other)
            && is_consistent(other, self)
    }

    /// Merges the `candidates` that are two devices of one computer. They must be sorted by their last backups, the
    /// newest first. This computer's `local_devices` are never added to one.
    fn merge_devices(candidates: Vec<Self>, local_devices: &BTreeSet<DeviceId>) -> Vec<Self> {
        let assigned_devices = BTreeSet::from_iter(
            candidates.iter().flat_map(|candidate| &candidate.devices).chain(local_devices).copied(),
        );
        let mut computers = Vec::<Self>::new();
        for candidate in candidates {
            // A computer that has both of its devices cannot take another.
            let lacks_second_device = |computer: &Self| computer.devices.len() == 1;
            match computers
                .iter_mut()
                .find(|computer| lacks_second_device(computer) && computer.is_same_computer(&candidate))
            {
                Some(computer) => computer.absorb(candidate),
                None => computers.push(candidate),
            }
        }
        // A key that the setup record names belongs to the computer even if it has never backed up.
        for computer in &mut computers {
            computer.devices.extend(computer.devices_in_setup().difference(&assigned_devices));
        }
        computers
    }

    /// Merges in `older`, the list entry for the same computer's other key, whose last backup is the earlier one.
    fn absorb(&mut self, older: Self) {
        let mut path_sets = [std::mem::take(&mut self.path_sets), older.path_sets].concat();
        path_sets.sort_by_key(|path_set| std::cmp::Reverse(path_set.listed.snapshot.time_ms));
        for path_set in &path_sets {
            self.add_to_path_sets(&path_set.listed, path_set.was_completed);
        }
        self.backups.extend(older.backups);
        self.backups.sort_by_key(|backup| backup.snapshot.time_ms);
        self.devices.extend(older.devices);
        if self.setup.is_none() {
            self.recent_backup_times = older.recent_backup_times;
            self.setup = older.setup;
        }
    }

    /// Adds a snapshot, which must be older than those added before, to `path_sets`. Returns whether it is the newest
    /// one of its path set.
    pub(super) fn add_to_path_sets(&mut self, backup: &ListedSnapshot, was_completed: bool) -> bool {
        if let Some(newer) =
            self.path_sets.iter_mut().find(|path_set| path_set.listed.snapshot.paths == backup.snapshot.paths)
        {
            newer.was_completed |= was_completed;
            return false;
        }
        let has_capacity = self.path_sets.len() < MAX_PATH_SETS;
        if has_capacity {
            self.path_sets.push(PathSetBackup { listed: backup.clone(), was_completed });
        }
        has_capacity
    }

    /// Returns its newest snapshot.
    #[must_use]
    pub fn last_backup(&self) -> &ListedSnapshot {
        &self.path_sets[0].listed
    }

    /// Returns its backup whose id begins with these four or more digits, if there is exactly one.
    #[must_use]
    pub fn backup(&self, digits: &str) -> Option<&ListedSnapshot> {
        let digits = digits.to_ascii_lowercase();
        let mut matching = self.backups.iter().filter(|backup| digits.len() >= 4 && backup.id.starts_with(&digits));
        let first_match = matching.next()?;
        let is_ambiguous = matching.next().is_some();
        if is_ambiguous { None } else { Some(first_match) }
    }

    /// Returns the vault copies that its setup record lists.
    #[must_use]
    pub fn copies(&self) -> Vec<RecordedCopy> {
        let last_ms = self.last_backup().snapshot.time_ms;
        let recorded = self.setup.iter().flat_map(|(setup, _)| &setup.copies).take(MAX_COPIES);
        // A date in the future would postpone the reminder to update a copy indefinitely.
        recorded.map(|copy| RecordedCopy { updated_ms: copy.updated_ms.min(Some(last_ms)), ..copy.clone() }).collect()
    }

    /// Returns whether it has made its final backup: one without gaps, after it has learnt that it is being replaced.
    pub(super) fn has_made_final_backup(&self) -> bool {
        let last = &self.main_backup().snapshot;
        let has_open_gaps = last.left_out > 0;
        last.complete && !has_open_gaps && self.setup.as_ref().is_some_and(|(setup, _)| setup.is_final_backup)
    }

    /// Returns its host name.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.last_backup().snapshot.host
    }

    /// Returns the newest snapshot of its nightly backup, or else its largest snapshot. The recovering computer backs
    /// up the same folders.
    #[must_use]
    pub fn main_backup(&self) -> &ListedSnapshot {
        let mut newest_backups = self.path_sets.iter().map(|path_set| &path_set.listed);
        let main = match &self.setup {
            Some((_, paths)) => newest_backups.find(|backup| backup.snapshot.paths == *paths),
            // `max_by_key` takes the last of equally large ones, which is the newest in this order.
            None => newest_backups.rev().max_by_key(|backup| backup.snapshot.size()),
        };
        main.unwrap_or(self.last_backup())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vault::snapshot::Snapshot;

    /// Creates a device whose setup record `names` these devices, if there are any. Even numbers are nightly devices.
    fn device(number: u8, host: &str, names: &[u8]) -> BackedUpComputer {
        let id = DeviceId([number; 32]);
        let paths = vec![Bytes::from(format!("/{number}"))];
        let snapshot = Snapshot { host: host.into(), paths: paths.clone(), ..Snapshot::default() };
        let listed = ListedSnapshot {
            id: String::new(),
            key: Bytes::new(),
            snapshot,
            guest: (number.is_multiple_of(2)).then_some(id),
        };
        let devices = names.iter().map(|number| DeviceId([*number; 32]).to_string()).collect();
        let setup = (!names.is_empty()).then(|| (ComputerSetup { devices, ..ComputerSetup::default() }, paths));
        BackedUpComputer {
            setup,
            path_sets: vec![PathSetBackup { listed, was_completed: true }],
            ..BackedUpComputer::without_backups([id].into(), false, true)
        }
    }

    fn joined(devices: Vec<BackedUpComputer>) -> Vec<Vec<u8>> {
        let all = BackedUpComputer::merge_devices(devices, &BTreeSet::new());
        all.iter().map(|it| it.devices.iter().map(|id| id.0[0]).collect()).collect()
    }

    #[test]
    fn manual_and_nightly_backups_belong_to_one_computer() {
        assert_eq!(joined(vec![device(1, "a", &[]), device(2, "a", &[1, 2])]), [[1, 2]]);
        assert_eq!(joined(vec![device(2, "a", &[]), device(1, "a", &[])]), [[1, 2]]);
        assert_eq!(joined(vec![device(2, "a", &[1, 2])]), [[1, 2]]);
    }

    #[test]
    fn neither_a_host_name_nor_a_forged_record_merges_two_computers() {
        assert_eq!(joined(vec![device(1, "a", &[]), device(3, "a", &[])]), [[1], [3]]);
        assert_eq!(joined(vec![device(2, "a", &[1, 2]), device(1, "a", &[1])]), [[2], [1]]);
        assert_eq!(joined(vec![device(2, "a", &[1, 2]), device(1, "b", &[])]), [[2], [1]]);
    }
}
