//! Lists the other computers that have backed up into a vault, as the candidates for a recovery.
//!
//! A computer usually has two devices: its own key and a key for nightly backups. Trusted *notes* in the vault say
//! which belong together. Without notes, as with version 0.4.0, the *setup records* are used instead: the copies of a
//! computer's settings in its scheduled backups. Those can be forged, so they are trusted only here, where the user
//! sees the result before acting on it. A *path set* is the list of paths of one backup.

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

/// The maximum number of vault copies that a successor takes over.
const MAX_COPIES: usize = 16;

/// The maximum number of folders whose disks are recorded. The settings need the rest of the record's space.
const MAX_RECORDED_DISKS: usize = 20;

/// Builds this computer's setup record for its next snapshot. Passwords are masked, as all devices can read the record.
#[must_use]
pub fn local_setup_record(vault: &VaultFolder) -> ComputerSetup {
    let text = |name: &str| {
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
        prunes: vault.can_prune_unattended().ok(),
        agent: settings.and_then(|settings| toml::to_string(&settings).ok()),
        choices: text("choices.json").map(crate::local::choices::UserChoices::abridge),
        profile: text("nightly.toml"),
        copies: RegisteredCopies::of(vault)
            .all
            .into_iter()
            .map(|(path, copy)| RecordedCopy { path: path.to_string_lossy().into(), updated_ms: copy.updated_ms })
            .collect(),
        disks: disks.map(|(path, disk)| (as_stored(&path).to_string_lossy().into(), disk)).collect(),
        ..ComputerSetup::default()
    }
}

fn devices_of(vault: &VaultFolder) -> impl Iterator<Item = DeviceId> {
    [Some(vault.clone()), vault.nightly_device()].into_iter().flatten().flat_map(|folder| folder.device())
}

/// The newest snapshot of one set of backed-up paths.
#[derive(Debug, Clone)]
pub(super) struct PathSetBackup {
    pub(super) listed: ListedSnapshot,
    /// Some complete snapshot has these paths. An incomplete one after it still has all of that one's files.
    pub(super) was_completed: bool,
}

/// Another computer of this vault, whose files can be recovered.
#[derive(Debug, Clone)]
pub struct LostComputer {
    /// Its devices.
    pub devices: BTreeSet<DeviceId>,
    /// The device of its last backup is revoked.
    pub is_revoked: bool,
    /// Its backups were made by the owner's own or nightly devices. If not, it is another guest, perhaps a friend's.
    pub is_owners: bool,
    /// Its setup record, and the paths of the backup that has it. Versions before 0.4.0 recorded none.
    pub setup: Option<(ComputerSetup, Vec<Bytes>)>,
    /// All its backups, the oldest first.
    pub backups: Vec<ListedSnapshot>,
    /// Another computer has the same devices, because one is a clone of the other.
    pub has_twin: bool,
    /// The times of its recent backups, which distinguish it from a clone.
    pub(super) trail: BackupTimes,
    /// The user has chosen which of its backups counts as the last one.
    pub(super) is_chosen: bool,
    /// The id of its newest backup, if the user has chosen an earlier one.
    pub(super) skipped_backup: Option<String>,
    /// One snapshot for each set of paths, the newest first. There is at least one.
    pub(super) path_sets: Vec<PathSetBackup>,
}

/// Reads a backup's setup record. One that is permanently lost counts as none; the restore reports the loss itself.
async fn readable_setup(
    session: &Session,
    state: &State,
    kept: &ListedSnapshot,
) -> Result<Option<ComputerSetup>, SessionError> {
    match read_setup(session, state, kept).await {
        Err(error) if is_loss(&error) && session.connection().unreachable_nodes().await.is_empty() => Ok(None),
        setup => setup,
    }
}

impl LostComputer {
    /// Returns the other computers that have made the snapshots `kept`, which must be sorted by time. The one that has
    /// backed up last comes first.
    pub async fn all(session: &Session, state: &State, kept: &[ListedSnapshot]) -> Result<Vec<Self>, SessionError> {
        let own = own_devices(session);
        let noted = ComputerNotes::readable(session, state).await?.computers();
        let table = session.cluster().members().table();
        let is_of_files = |kept: &&ListedSnapshot| {
            let is_place = |path: &Bytes| path.starts_with(b"/") && path::dir(path).is_ok();
            kept.snapshot.paths.iter().all(is_place) && !kept.snapshot.is_ahead(session.now_ms())
        };
        // With `--erase`, a thief can rewrite other computers' backups, which are then signed by the stolen device.
        // They must not count as the stolen computer's backups.
        let is_rewritten_by_thief = |kept: &ListedSnapshot| {
            kept.by
                .zip(kept.snapshot.device)
                .is_some_and(|(by, maker)| by != maker && table.vault_states().distrusts(session.vault_id(), by))
        };

        let mut all = Vec::<Self>::new();
        for kept in kept.iter().rev().filter(|kept| is_of_files(kept) && !is_rewritten_by_thief(kept)) {
            let signer = signer_of(kept);
            let has_made = |it: &Self| signer.map_or(it.host() == kept.snapshot.host, |by| it.devices.contains(&by));
            let number = all.iter().position(has_made).unwrap_or(all.len());
            if signer.is_some_and(|by| own.contains(&by)) || number == MAX_COMPUTERS {
                continue;
            }
            if number == all.len() {
                let devices = noted.iter().find(|devices| signer.is_some_and(|by| devices.contains(&by)));
                let devices = devices.map_or_else(|| signer.into_iter().collect(), |devices| devices - &own);
                let is_revoked = signer.is_some_and(|by| table.vault_states().has_revoked(session.vault_id(), by));
                all.push(Self::without_backups(
                    devices,
                    is_revoked,
                    kept.by.is_none() || session.snapshot_list().owns(kept),
                ));
            }
            all[number].add_older(session, state, kept).await?;
        }
        for computer in &mut all {
            computer.backups.reverse();
        }
        Box::pin(twins::separate_twins(session, state, Self::joined(all, &own))).await
    }

    fn without_backups(devices: BTreeSet<DeviceId>, is_revoked: bool, is_owners: bool) -> Self {
        Self {
            devices,
            is_revoked,
            is_owners,
            setup: None,
            backups: Vec::new(),
            has_twin: false,
            trail: BackupTimes::default(),
            is_chosen: false,
            skipped_backup: None,
            path_sets: Vec::new(),
        }
    }

    /// Adds a backup that is older than all added so far. The caller must reverse `backups` at the end.
    async fn add_older(&mut self, session: &Session, state: &State, kept: &ListedSnapshot) -> Result<(), SessionError> {
        self.backups.push(kept.clone());
        if self.add(kept, kept.snapshot.complete)
            && self.setup.is_none()
            && let Some(setup) = readable_setup(session, state, kept).await?
        {
            self.trail = setup.trail.clone();
            self.setup = Some((setup, kept.snapshot.paths.clone()));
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
        let mut computer = Self::without_backups(self.devices.clone(), self.is_revoked, self.is_owners);
        for kept in backups.into_iter().rev() {
            computer.add_older(session, state, kept).await?;
        }
        computer.backups.reverse();
        Ok(computer)
    }

    /// Returns the computer as it was at the backup that the user has `chosen`.
    pub async fn as_of(&self, session: &Session, state: &State, chosen: &ListedSnapshot) -> Result<Self, SessionError> {
        let earlier = self.backups.iter().take_while(|kept| kept.id != chosen.id).chain([chosen]).collect();
        let then = self.with_backups(session, state, earlier).await?;
        let skipped_backup = Some(self.last_backup().id.clone()).filter(|last| *last != chosen.id);
        Ok(Self { is_chosen: true, skipped_backup, has_twin: self.has_twin, trail: self.trail.clone(), ..then })
    }

    /// Returns the devices that its setup record names. Only the owner's computers are trusted to name any.
    fn devices_in_setup(&self) -> BTreeSet<DeviceId> {
        let setup = self.setup.iter().filter(|_| self.is_owners);
        setup.flat_map(|(setup, _)| setup.devices.iter().take(2)).flat_map(|id| id.parse()).collect()
    }

    /// Returns whether these are the own key and the nightly key of one computer. Any setup record must name both.
    fn is_same_computer(&self, other: &Self) -> bool {
        let admits = |one: &Self, other: &Self| one.setup.is_none() || other.devices.is_subset(&one.devices_in_setup());
        let are_two_kinds =
            self.last_backup().by.is_some() != other.last_backup().by.is_some() && self.is_owners && other.is_owners;
        are_two_kinds && self.host() == other.host() && admits(self, other) && admits(other, self)
    }

    /// Merges single devices into computers. This computer's `own` devices are never added to one.
    fn joined(devices: Vec<Self>, own: &BTreeSet<DeviceId>) -> Vec<Self> {
        let known = BTreeSet::from_iter(devices.iter().flat_map(|it| &it.devices).chain(own).copied());
        let mut all = Vec::<Self>::new();
        for older in devices {
            let Some(newer) = all.iter_mut().find(|it| it.devices.len() == 1 && it.is_same_computer(&older)) else {
                all.push(older);
                continue;
            };
            let mut lists = [std::mem::take(&mut newer.path_sets), older.path_sets].concat();
            lists.sort_by_key(|list| std::cmp::Reverse(list.listed.snapshot.time_ms));
            for list in &lists {
                newer.add(&list.listed, list.was_completed);
            }
            newer.backups.extend(older.backups);
            newer.backups.sort_by_key(|kept| kept.snapshot.time_ms);
            if newer.setup.is_none() {
                newer.trail = older.trail;
            }
            newer.devices.extend(older.devices);
            newer.setup = newer.setup.take().or(older.setup);
        }
        // A key that the setup record names belongs to the computer even if it has never backed up.
        for computer in &mut all {
            computer.devices.extend(computer.devices_in_setup().difference(&known));
        }
        all
    }

    /// Adds a snapshot, which must be older than those added before, to `path_sets`. Returns whether it is the newest
    /// one of its path set.
    pub(super) fn add(&mut self, kept: &ListedSnapshot, was_completed: bool) -> bool {
        if let Some(newer) = self.path_sets.iter_mut().find(|list| list.listed.snapshot.paths == kept.snapshot.paths) {
            newer.was_completed |= was_completed;
            return false;
        }
        let has_capacity = self.path_sets.len() < MAX_PATH_SETS;
        if has_capacity {
            self.path_sets.push(PathSetBackup { listed: kept.clone(), was_completed });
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
        let mut matching = self.backups.iter().filter(|kept| digits.len() >= 4 && kept.id.starts_with(&digits));
        matching.next().filter(|_| matching.next().is_none())
    }

    /// Returns the vault copies that its setup record lists.
    #[must_use]
    pub fn copies(&self) -> Vec<RecordedCopy> {
        let last_ms = self.last_backup().snapshot.time_ms;
        let recorded = self.setup.iter().flat_map(|(setup, _)| &setup.copies).take(MAX_COPIES);
        // A date in the future would postpone the reminder to update a copy indefinitely.
        recorded.map(|it| RecordedCopy { updated_ms: it.updated_ms.min(Some(last_ms)), ..it.clone() }).collect()
    }

    /// Returns whether it has seen that it has a successor, and has made a backup without gaps since.
    pub(super) fn has_made_last_backup(&self) -> bool {
        let last = &self.main_backup().snapshot;
        last.complete && last.left_out == 0 && self.setup.as_ref().is_some_and(|(setup, _)| setup.is_last)
    }

    /// Returns its host name.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.last_backup().snapshot.host
    }

    /// Returns the newest snapshot of its nightly backup, or else its largest. Its successor backs up the same folders.
    #[must_use]
    pub fn main_backup(&self) -> &ListedSnapshot {
        let mut all = self.path_sets.iter().map(|list| &list.listed);
        let main = match &self.setup {
            Some((_, paths)) => all.find(|kept| kept.snapshot.paths == *paths),
            None => all.rev().max_by_key(|kept| kept.snapshot.size()),
        };
        main.unwrap_or(self.last_backup())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vault::snapshot::Snapshot;

    /// Creates a device whose setup record `names` these devices, if there are any. Even numbers are nightly devices.
    fn device(number: u8, host: &str, names: &[u8]) -> LostComputer {
        let id = DeviceId([number; 32]);
        let paths = vec![Bytes::from(format!("/{number}"))];
        let snapshot = Snapshot { host: host.into(), paths: paths.clone(), ..Snapshot::default() };
        let listed = ListedSnapshot {
            id: String::new(),
            key: Bytes::new(),
            snapshot,
            by: (number.is_multiple_of(2)).then_some(id),
        };
        let devices = names.iter().map(|number| DeviceId([*number; 32]).to_string()).collect();
        let setup = (!names.is_empty()).then(|| (ComputerSetup { devices, ..ComputerSetup::default() }, paths));
        LostComputer {
            setup,
            path_sets: vec![PathSetBackup { listed, was_completed: true }],
            ..LostComputer::without_backups([id].into(), false, true)
        }
    }

    fn joined(devices: Vec<LostComputer>) -> Vec<Vec<u8>> {
        let all = LostComputer::joined(devices, &BTreeSet::new());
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
