//! Lists the computers that back up into a vault, for `status`, retention and recovery. Nothing here deletes a
//! snapshot.
//!
//! A computer has a main device (that is, a key), and may have a *nightly device*: a guest that only makes its
//! scheduled backups. A guest can only read or add snapshots, and every other device is an *owner's* device. A backup
//! belongs to the device that signed it, whatever host name it gives.
//!
//! A computer's settings come from two sources (layout: FORMAT.md, "Computers"):
//!
//! - Each scheduled backup carries them as `BackupFacts`. A thief with a guest's key can forge those.
//! - An agent that may prune writes them into a *note*, a small record in the vault that no guest can write.
//!
//! The note takes priority, except that a backup can withdraw the right to prune. The entry point is `list`.
//!
//! One setting is the *retention preference*: whether the user consents to the automatic deletion of old backups, and
//! how many daily, weekly, monthly and yearly ones are kept.

mod baselines;
pub(crate) mod comparison;
pub(crate) mod coverage;
pub(crate) mod facts;
pub mod history;
pub(crate) mod losses;
pub(crate) mod notes;
pub(crate) mod path_map;
mod retention;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use potluck_proto::cert::Rights;
use potluck_proto::id::DeviceId;
use potluck_proto::time_units::DAY_MS;

use self::facts::{BackupFacts, series_of, signer_of};
pub(crate) use self::losses::recent_losses;
use self::notes::ComputerNotes;
pub use self::notes::{ComputerNote, LargeLoss, NotedAgentSettings};
pub(crate) use self::retention::RetentionConsent;
pub use self::retention::{RetentionPeriods, RetentionPreference};
use crate::session::{Device, ListedSnapshot, Session, SessionError, State, is_loss};

/// How long a deleted file stays in the backups: 90 days, and one more for a clock that is slightly wrong.
pub(crate) const DELETED_FILE_RETENTION_MS: u64 = 91 * DAY_MS;

/// A path counts as still being backed up unless its last backup is this much older than the computer's newest one.
/// This allows for weekly backups.
pub(crate) const CURRENT_BACKUP_AGE_MS: u64 = 8 * DAY_MS;

/// The maximum numbers of backups that are searched for a computer's last scheduled one: per series (the backups with
/// the same signer, paths and tags), and in total.
const MAX_SEARCHED_PER_SERIES: usize = 4;
const MAX_SEARCHED_BACKUPS: usize = 16;

/// A replaced computer may make this many more backups before it learns of its successor.
const MAX_BACKUPS_AFTER_REPLACEMENT: usize = 2;

/// The maximum length of a computer's name, in bytes.
const NAME_LIMIT: usize = 64;

/// Whether a computer is still in use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ComputerStatus {
    /// It has not been replaced, retired or revoked.
    #[default]
    Active,
    /// Another computer has replaced it.
    Replaced {
        /// The successor's device.
        by: DeviceId,
    },
    /// Its key has expired, or the user has taken it out of service. Unlike with `Distrusted`, its backups are still
    /// trusted.
    Retired,
    /// Its key was revoked because a thief may have had it, so its backups are not trusted.
    Distrusted,
}

/// One of the computers that back up into the vault.
#[derive(Debug, Clone, Default)]
pub(crate) struct ComputerRecord {
    /// The name under which it was added, or else its host name.
    pub(crate) name: String,
    /// Its main device, and its nightly device if the vault records that they belong together.
    pub(crate) devices: BTreeSet<DeviceId>,
    /// The name that `potluck device revoke` takes.
    pub(crate) device_name: Option<String>,
    /// It is the computer that this code runs on.
    pub(crate) is_this_computer: bool,
    /// It was set up to back up on a schedule.
    pub(crate) is_scheduled: bool,
    /// When its last complete backup ended, in milliseconds since 1970.
    pub(crate) backed_up_ms: Option<u64>,
    /// When its device was added to the vault, if the vault lists it.
    pub(crate) admitted_ms: Option<u64>,
    /// The paths of its last scheduled backup.
    pub(crate) folders: Vec<Bytes>,
    /// Whether it is still in use.
    pub(crate) status: ComputerStatus,
    /// Its agent has a key that may prune, and needs no passphrase for it.
    pub(crate) may_prune: bool,
    /// Its retention preference: `trusted_retention` if there is one, or else what its last scheduled backup claims.
    pub(crate) retention: RetentionPreference,
    /// The large losses (mass deletions or rewrites of its files) of the last 90 days that are noted in the vault,
    /// oldest first.
    pub(crate) losses: Vec<LargeLoss>,
    /// Its retention preference, if that comes from a source that no guest can forge.
    pub(crate) trusted_retention: Option<RetentionPreference>,
    /// Its device that was made only for scheduled backups.
    pub(crate) nightly_device: Option<DeviceId>,
}

impl ComputerRecord {
    /// Returns whether it is still in use.
    #[must_use]
    pub(crate) fn is_active(&self) -> bool {
        self.status == ComputerStatus::Active
    }

    /// Returns whether its agent applies retention to the backups of all computers.
    #[must_use]
    pub(crate) fn applies_retention(&self) -> bool {
        self.is_active() && self.may_prune && self.retention.consent == RetentionConsent::Given
    }

    /// Returns since when its next backup has been expected, or `None` if it has no schedule or is out of use.
    #[must_use]
    pub(crate) fn expected_since_ms(&self) -> Option<u64> {
        if self.is_active() && self.is_scheduled { self.backed_up_ms.or(self.admitted_ms) } else { None }
    }

    pub(crate) fn has_signed(&self, listed: &ListedSnapshot) -> bool {
        signer_of(listed).is_some_and(|signer| self.devices.contains(&signer))
    }

    /// Fills in the name, the time of the last backup and the settings, from the computer's backups and notes.
    async fn fill_from_backups(
        &mut self,
        session: &Session,
        state: &State,
        snapshots: &[ListedSnapshot],
        notes: &ComputerNotes,
    ) -> Result<(), SessionError> {
        let now_ms = session.now_ms();
        let backups = self.select_backups(snapshots, notes, now_ms);
        self.backed_up_ms = last_backup_end_ms(&backups, now_ms);
        let last_host_name = backups.last().map(|listed| listed.snapshot.host.as_str());
        if let Some(name) = notes.name(&self.devices).or(last_host_name) {
            self.name = sanitize_host_name(name);
        }

        let noted_settings = notes.agent_settings(&self.devices);
        if let Some((backup, facts)) = last_scheduled_backup(session, state, &backups).await? {
            self.fill_from_scheduled_backup(backup, facts, noted_settings);
        } else if let Some(settings) = noted_settings {
            self.fill_from_note(settings);
        }
        Ok(())
    }

    /// Fills in the settings of a computer that has a note, but no scheduled backup.
    fn fill_from_note(&mut self, settings: NotedAgentSettings) {
        self.trusted_retention = Some(settings.retention);
        self.retention = settings.retention;
        self.is_scheduled = settings.backs_up;
        // Only an agent that may prune can write a note.
        self.may_prune = true;
    }

    /// Returns the computer's backups, except those that are dated in the future. Snapshots of the vault's live files
    /// (those that a mount shows) are not backups.
    fn select_backups<'a>(
        &self,
        snapshots: &'a [ListedSnapshot],
        notes: &ComputerNotes,
        now_ms: u64,
    ) -> Vec<&'a ListedSnapshot> {
        // A backup that was made with `--host` does not record its device, so only a note can assign it to a computer.
        let noted_series = notes.series(&self.devices);
        let is_noted =
            |listed: &ListedSnapshot| signer_of(listed).is_none() && noted_series.contains_key(&series_of(listed));
        let mut backups = Vec::from_iter(snapshots.iter().filter(|listed| self.has_signed(listed) || is_noted(listed)));
        backups.retain(|listed| !listed.snapshot.is_of_live_files() && !listed.snapshot.is_dated_in_future(now_ms));
        backups
    }

    /// Fills in the computer's settings from its last scheduled backup, and from its agent's note if there is one.
    fn fill_from_scheduled_backup(
        &mut self,
        backup: &ListedSnapshot,
        facts: BackupFacts,
        noted_settings: Option<NotedAgentSettings>,
    ) {
        self.folders.clone_from(&backup.snapshot.paths);
        // The backup shows that there was a schedule. Only the note can say that the schedule has been turned off
        // since.
        self.is_scheduled = noted_settings.is_none_or(|settings| settings.backs_up);
        self.trusted_retention = find_trusted_retention(backup, facts, noted_settings);
        self.retention = self.trusted_retention.unwrap_or(facts.retention);

        // Only a device that may prune can write a trusted preference, whether into a note or into its own backup.
        let has_pruning_device = self.trusted_retention.is_some();
        // If the user later protects that device with a passphrase, the agent can no longer prune, and cannot remove
        // its outdated note either. So a backup that denies the right to prune overrides the note.
        let backup_denies_pruning = facts.may_prune == Some(false);
        self.may_prune = has_pruning_device && !backup_denies_pruning;
    }

    /// Fills in the fields that come from the vault's list of devices.
    fn fill_from_device(&mut self, device: &Device, now_ms: u64) {
        self.device_name = Some(device.name.clone());
        self.admitted_ms = self.admitted_ms.max(Some(device.cert.issued_ms()));
        if device.is_nightly() {
            self.nightly_device = Some(device.cert.device());
            // A nightly device implies a schedule. But trusted settings, if any, have already set `is_scheduled`.
            if self.trusted_retention.is_none() {
                self.is_scheduled = true;
            }
        }
        // The user chose a guest's device name, whereas the guest itself can claim any host name. The name of a
        // nightly device is generated, and does not identify its computer.
        let is_named_by_owner = device.cert.guest_number().is_some() && !device.is_nightly();
        if self.name.is_empty() || is_named_by_owner {
            self.name.clone_from(&device.name);
        }
        if device.cert.is_expired(now_ms) {
            self.status = ComputerStatus::Retired;
        }
    }

    /// Determines whether the computer is still in use.
    fn determine_status(
        &self,
        session: &Session,
        snapshots: &[ListedSnapshot],
        notes: &ComputerNotes,
    ) -> ComputerStatus {
        let table = session.cluster().members().table();
        let is_revoked =
            self.devices.iter().any(|device| table.vault_states().has_revoked(session.vault_id(), *device));
        let backups = losses::complete_backups(snapshots, &self.devices, session.now_ms());
        if let Some((successor, replaced_ms)) = notes.successor(session, &self.devices) {
            // A replaced computer that continues to back up is in use after all.
            let later_backup_count = backups.iter().filter(|listed| listed.snapshot.time_ms > replaced_ms).count();
            if is_revoked || later_backup_count <= MAX_BACKUPS_AFTER_REPLACEMENT {
                return ComputerStatus::Replaced { by: successor };
            }
        }
        let is_distrusted =
            self.devices.iter().any(|device| table.vault_states().distrusts(session.vault_id(), *device));
        if is_distrusted {
            ComputerStatus::Distrusted
        } else if is_revoked {
            // The key is revoked, but not as a stolen one.
            ComputerStatus::Retired
        } else {
            self.status
        }
    }
}

/// Returns when the last complete one of these backups ended.
fn last_backup_end_ms(backups: &[&ListedSnapshot], now_ms: u64) -> Option<u64> {
    let end_times = backups.iter().filter(|listed| listed.snapshot.complete).map(|listed| {
        // `made_ms` is the snapshot's date, corrected for a clock that was set back.
        let made_ms = listed.snapshot.made_ms(now_ms);
        // A forged duration must not make a backup look recent indefinitely.
        made_ms.checked_add(listed.snapshot.took_ms).filter(|end_ms| *end_ms <= now_ms + DAY_MS).unwrap_or(made_ms)
    });
    end_times.max()
}

/// Returns a computer's retention preference, if it comes from a source that a guest cannot forge. `facts` are those of
/// `backup`, the computer's last scheduled backup.
fn find_trusted_retention(
    backup: &ListedSnapshot,
    facts: BackupFacts,
    noted_settings: Option<NotedAgentSettings>,
) -> Option<RetentionPreference> {
    let Some(NotedAgentSettings { retention: noted_retention, .. }) = noted_settings else {
        let is_signed_by_owner = backup.guest.is_none();
        return is_signed_by_owner.then_some(facts.retention);
    };
    if noted_retention.consent == RetentionConsent::Given {
        return Some(noted_retention);
    }
    // An agent that applies no retention itself does not note how much the user wants to keep. The facts have that, so
    // keep everything that either source keeps.
    Some(noted_retention.longer(facts.retention))
}

/// Returns the vault's computers, this one first. `snapshots` must be those of `state`, sorted by time. Notes that
/// cannot be read are skipped.
pub(crate) async fn list(
    session: &Session,
    state: &State,
    snapshots: &[ListedSnapshot],
) -> Result<Vec<ComputerRecord>, SessionError> {
    let notes = ComputerNotes::read_available(session, state).await?;
    Box::pin(list_with_notes(session, state, snapshots, &notes)).await
}

/// Like `list`, with notes that the caller has already read.
pub(crate) async fn list_with_notes(
    session: &Session,
    state: &State,
    snapshots: &[ListedSnapshot],
    notes: &ComputerNotes,
) -> Result<Vec<ComputerRecord>, SessionError> {
    let now_ms = session.now_ms();
    let admitted_devices = session.devices().list(state).await?;
    let mut computers = Vec::new();
    for devices in group_devices_by_computer(session, &admitted_devices, snapshots, notes) {
        let Some(first_device) = devices.first().copied() else { continue };
        // The first group of devices is this computer's.
        let mut computer =
            ComputerRecord { devices, is_this_computer: computers.is_empty(), ..ComputerRecord::default() };
        computer.fill_from_backups(session, state, snapshots, notes).await?;
        for device in &admitted_devices {
            if computer.devices.contains(&device.cert.device()) {
                computer.fill_from_device(device, now_ms);
            }
        }
        if computer.name.is_empty() {
            computer.name =
                if computer.is_this_computer { sanitize_host_name(session.host()) } else { first_device.short() };
        }
        if computer.is_this_computer {
            // For this computer, the keys on the disk are better evidence than the vault's records.
            computer.may_prune = session.folder().shared_folder().can_prune_unattended()?;
        }
        computer.status = computer.determine_status(session, snapshots, notes);
        computer.losses = notes.losses(&computer.devices);
        computer.losses.retain(|loss| loss.is_within_protection_period(now_ms));
        computers.push(computer);
    }
    Ok(computers)
}

/// Returns the devices of each computer, starting with this computer. A device that belongs neither to this computer
/// nor to one that the notes describe counts as a computer by itself.
fn group_devices_by_computer(
    session: &Session,
    admitted_devices: &[Device],
    snapshots: &[ListedSnapshot],
    notes: &ComputerNotes,
) -> Vec<BTreeSet<DeviceId>> {
    let writers = admitted_devices
        .iter()
        .filter(|device| device.cert.rights().contains(Rights::WRITE))
        .map(|device| device.cert.device());
    let signers = snapshots.iter().filter_map(signer_of);

    let mut groups = vec![own_devices(session)];
    groups.extend(notes.computers());
    groups.extend(writers.chain(signers).map(|device| BTreeSet::from([device])));

    // A device stays only in the first group that has it.
    let mut assigned_devices = BTreeSet::new();
    for devices in &mut groups {
        devices.retain(|device| assigned_devices.insert(*device));
    }
    groups.retain(|devices| !devices.is_empty());
    groups
}

/// Notes in the vault that this computer replaces the one with the `old_devices`. It revokes nothing.
pub async fn note_successor(session: &Session, old_devices: &BTreeSet<DeviceId>) -> Result<(), SessionError> {
    let mut notes = ComputerNotes::read_all(session, &session.state().await?).await?;
    for device in old_devices - &own_devices(session) {
        let noted = notes.successor(session, &[device].into());
        if noted.is_none_or(|(by, _)| by != session.device()) {
            notes.set(
                device,
                ComputerNote::Successor { device: session.device().to_string(), since_ms: session.now_ms() },
            );
        }
    }
    Box::pin(notes.commit(session)).await
}

/// Removes the note that [`note_successor`] has written.
pub async fn withdraw_successor(session: &Session, old_devices: &BTreeSet<DeviceId>) -> Result<(), SessionError> {
    let mut notes = ComputerNotes::read_all(session, &session.state().await?).await?;
    let this_device = session.device().to_string();
    notes.remove(|about, note| {
        old_devices.contains(&about) && matches!(note, ComputerNote::Successor { device, .. } if *device == this_device)
    });
    Box::pin(notes.commit(session)).await
}

/// Returns the device that has replaced one of these, and since when, in milliseconds since 1970.
pub(crate) async fn successor(
    session: &Session,
    state: &State,
    devices: &BTreeSet<DeviceId>,
) -> Result<Option<(DeviceId, u64)>, SessionError> {
    Ok(ComputerNotes::read_available(session, state).await?.successor(session, devices))
}

/// Returns this computer's main device and its nightly device, whichever of them the session uses.
pub(crate) fn own_devices(session: &Session) -> BTreeSet<DeviceId> {
    let main_device_folder = session.folder().shared_folder();
    let device_folders = main_device_folder.nightly_device().into_iter().chain([main_device_folder]);
    device_folders.flat_map(|folder| folder.device()).chain([session.device()]).collect()
}

/// Shortens a host name and removes its control characters, for use in notes and messages.
pub(crate) fn sanitize_host_name(host: &str) -> String {
    potluck_proto::text::truncate_to_bytes(host, NAME_LIMIT).replace(char::is_control, " ")
}

/// Returns the newest of a computer's backups that was made on a schedule, with its facts.
async fn last_scheduled_backup<'a>(
    session: &Session,
    state: &State,
    backups: &[&'a ListedSnapshot],
) -> Result<Option<(&'a ListedSnapshot, BackupFacts)>, SessionError> {
    let mut count_by_series = BTreeMap::<String, usize>::new();
    let is_among_newest = |listed: &&ListedSnapshot| {
        let count = count_by_series.entry(series_of(listed)).or_default();
        *count += 1;
        *count <= MAX_SEARCHED_PER_SERIES
    };
    let searched = Vec::from_iter(backups.iter().copied().rev().filter(is_among_newest).take(MAX_SEARCHED_BACKUPS));
    for listed in searched {
        match BackupFacts::read(session, state, listed).await {
            Ok(Some(facts)) => return Ok(Some((listed, facts))),
            Ok(None) => {}
            // Skip a backup whose data is lost. Skip any unreadable backup by a guest too, so that a guest cannot make
            // the whole list fail.
            Err(error) if is_loss(&error) || listed.guest.is_some() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}
