//! Lists the computers that back up into a vault, for `status`, retention and recovery. Nothing here deletes a
//! snapshot.
//!
//! A computer has one or two devices: its own key, and a guest key for nightly backups. What is known about it comes
//! from two sources. Each scheduled backup carries its settings (*facts*), which a stolen guest key can forge. The
//! snapshot tree has small trusted records about it (*notes*), which only a device that may prune can write. A backup
//! belongs to the device that signed it, whatever host name it gives. A *series* is the backups with the same signer,
//! paths and tags. Layout: FORMAT.md, "Computers".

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
pub use self::notes::{AgentRule, ComputerNote, LargeLoss};
pub(crate) use self::retention::RetentionConsent;
pub use self::retention::{RetentionPeriods, RetentionPreference};
use crate::session::{Device, ListedSnapshot, Session, SessionError, State, is_loss};

/// How long a deleted file stays in the backups: 90 days, and one more for a clock that is slightly wrong.
pub(crate) const DELETED_FILE_RETENTION_MS: u64 = 91 * DAY_MS;

/// A path counts as still being backed up unless its last backup is this much older than the computer's newest one.
/// This allows for weekly backups.
pub(crate) const CURRENT_BACKUP_AGE_MS: u64 = 8 * DAY_MS;

/// The maximum numbers of backups that are searched for a computer's last scheduled one: per series, and in total.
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
    /// Its key has expired, or its owner has taken it out of service. Unlike with `Revoked`, its backups are still
    /// trusted.
    Retired,
    /// Its key was revoked because a thief may have had it, so its backups are not trusted.
    Revoked,
}

/// One of the computers that back up into the vault.
#[derive(Debug, Clone, Default)]
pub(crate) struct ComputerRecord {
    /// The name under which it was added, or else its host name.
    pub(crate) name: String,
    /// Its own key, and its nightly key if the vault records that they belong together.
    pub(crate) devices: BTreeSet<DeviceId>,
    /// The name that `potluck device revoke` takes.
    pub(crate) device_name: Option<String>,
    /// It is the computer that this code runs on.
    pub(crate) is_this: bool,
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
    /// Its retention preference: `signed_retention` if there is one, or else what its last scheduled backup claims.
    pub(crate) retention: RetentionPreference,
    /// The large losses (mass deletions or rewrites of its files) of the last 90 days that are noted in the vault,
    /// oldest first.
    pub(crate) losses: Vec<LargeLoss>,
    /// Its retention preference, if a key that may prune has signed that.
    pub(crate) signed_retention: Option<RetentionPreference>,
    /// Its device that was made only for scheduled backups.
    pub(crate) nightly: Option<DeviceId>,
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

    /// Fills in the fields that come from its backups and its notes.
    async fn add_backups(
        &mut self,
        session: &Session,
        state: &State,
        snapshots: &[ListedSnapshot],
        notes: &ComputerNotes,
    ) -> Result<(), SessionError> {
        let now_ms = session.now_ms();
        // A backup with `--host` does not record its device, so only a note can assign it to a computer.
        let noted = notes.series(&self.devices);
        let is_noted = |it: &ListedSnapshot| signer_of(it).is_none() && noted.contains_key(&series_of(it));
        let mut backups = Vec::from_iter(snapshots.iter().filter(|it| self.has_signed(it) || is_noted(it)));
        backups.retain(|it| !it.snapshot.is_of_live_files() && !it.snapshot.is_ahead(now_ms));
        let ends = backups.iter().filter(|it| it.snapshot.complete).map(|it| {
            let made_ms = it.snapshot.made_ms(now_ms);
            // A forged duration must not make a backup look recent indefinitely.
            made_ms.checked_add(it.snapshot.took_ms).filter(|ms| *ms <= now_ms + DAY_MS).unwrap_or(made_ms)
        });
        self.backed_up_ms = ends.max();
        if let Some(name) = notes.name(&self.devices).or(backups.last().map(|it| it.snapshot.host.as_str())) {
            self.name = sanitize_host_name(name);
        }

        // Only an agent that may prune writes a rule, the note with its settings.
        let rule = notes.rule(&self.devices);
        self.signed_retention = rule.map(|rule| rule.retention);
        self.is_scheduled = rule.is_some_and(|rule| rule.backs_up);
        self.may_prune = rule.is_some();
        if let Some((last, facts)) = last_scheduled(session, state, &backups).await? {
            self.folders.clone_from(&last.snapshot.paths);
            self.is_scheduled |= rule.is_none();
            self.retention = facts.retention;
            self.signed_retention = match self.signed_retention {
                // If the agent applies no retention itself, its note lacks its periods and its profile's `forget` rule.
                // So combine the note with the backup's facts, keeping whichever retains more.
                Some(rule) if rule.consent != RetentionConsent::Given => Some(rule.longer(facts.retention)),
                // Without a note, the facts count as signed if the owner's key, rather than a guest's, made the backup.
                rule => rule.or(last.by.is_none().then_some(facts.retention)),
            };
            // Once a computer's key has a passphrase, its agent cannot remove its note. So its backup can override
            // that.
            self.may_prune = self.signed_retention.is_some() && facts.prunes != Some(false);
        }
        self.retention = self.signed_retention.unwrap_or(self.retention);
        Ok(())
    }

    /// Fills in the fields that come from the vault's list of devices.
    fn add_device(&mut self, device: &Device, now_ms: u64) {
        self.device_name = Some(device.name.clone());
        self.admitted_ms = self.admitted_ms.max(Some(device.cert.issued_ms()));
        if device.is_nightly() {
            self.nightly = Some(device.cert.device());
            self.is_scheduled |= self.signed_retention.is_none();
        }
        // Prefer a guest's device name, which the owner chose. The guest itself can claim any host name.
        if self.name.is_empty() || (device.cert.guest_number().is_some() && !device.is_nightly()) {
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
        let made_since = |since_ms| backups.iter().filter(|it| it.snapshot.time_ms > since_ms).count();
        match notes.successor(session, &self.devices) {
            // A replaced computer that continues to back up is in use after all.
            Some((by, since_ms)) if is_revoked || made_since(since_ms) <= MAX_BACKUPS_AFTER_REPLACEMENT => {
                ComputerStatus::Replaced { by }
            }
            _ if self.devices.iter().any(|device| table.vault_states().distrusts(session.vault_id(), *device)) => {
                ComputerStatus::Revoked
            }
            // The key is revoked, but not as a stolen one.
            _ if is_revoked => ComputerStatus::Retired,
            _ => self.status,
        }
    }
}

/// Returns the vault's computers, this one first. `snapshots` must be those of `state`, sorted by time. Notes that
/// cannot be read are skipped.
pub(crate) async fn list(
    session: &Session,
    state: &State,
    snapshots: &[ListedSnapshot],
) -> Result<Vec<ComputerRecord>, SessionError> {
    let notes = ComputerNotes::readable(session, state).await?;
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
    let admitted = session.devices().list(state).await?;
    let writers = admitted.iter().filter(|it| it.cert.rights().contains(Rights::WRITE)).map(|it| it.cert.device());
    let singles = writers.chain(snapshots.iter().filter_map(signer_of)).map(|device| BTreeSet::from([device]));
    let groups = Vec::from_iter([own_devices(session)].into_iter().chain(notes.computers()).chain(singles));

    // Each device belongs to the first group that has it.
    let mut assigned = BTreeSet::new();
    let mut computers = Vec::new();
    for mut devices in groups {
        devices.retain(|device| assigned.insert(*device));
        let Some(first) = devices.first().copied() else { continue };
        let mut computer = ComputerRecord { devices, is_this: computers.is_empty(), ..ComputerRecord::default() };
        computer.add_backups(session, state, snapshots, notes).await?;
        for device in &admitted {
            if computer.devices.contains(&device.cert.device()) {
                computer.add_device(device, now_ms);
            }
        }
        if computer.name.is_empty() {
            computer.name = if computer.is_this { sanitize_host_name(session.host()) } else { first.short() };
        }
        if computer.is_this {
            computer.may_prune = session.folder().shared_folder().can_prune_unattended()?;
        }
        computer.status = computer.determine_status(session, snapshots, notes);
        computer.losses = notes.losses(&computer.devices);
        computer.losses.retain(|loss| loss.is_protected(now_ms));
        computers.push(computer);
    }
    Ok(computers)
}

/// Notes in the vault that this computer replaces the one with the `old` devices. It revokes nothing.
pub async fn note_successor(session: &Session, old: &BTreeSet<DeviceId>) -> Result<(), SessionError> {
    let mut notes = ComputerNotes::read(session, &session.state().await?).await?;
    for device in old - &own_devices(session) {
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
pub async fn withdraw_successor(session: &Session, old: &BTreeSet<DeviceId>) -> Result<(), SessionError> {
    let mut notes = ComputerNotes::read(session, &session.state().await?).await?;
    let own = session.device().to_string();
    notes.remove(|about, note| {
        old.contains(&about) && matches!(note, ComputerNote::Successor { device, .. } if *device == own)
    });
    Box::pin(notes.commit(session)).await
}

/// Returns the device that has replaced one of these, and since when, in milliseconds since 1970.
pub(crate) async fn successor(
    session: &Session,
    state: &State,
    devices: &BTreeSet<DeviceId>,
) -> Result<Option<(DeviceId, u64)>, SessionError> {
    Ok(ComputerNotes::readable(session, state).await?.successor(session, devices))
}

/// Returns this computer's own key and its nightly key, whichever of them the session uses.
pub(crate) fn own_devices(session: &Session) -> BTreeSet<DeviceId> {
    let folder = session.folder().shared_folder();
    let folders = folder.nightly_device().into_iter().chain([folder]);
    folders.flat_map(|folder| folder.device()).chain([session.device()]).collect()
}

/// Shortens a host name and removes its control characters, for use in notes and messages.
pub(crate) fn sanitize_host_name(host: &str) -> String {
    potluck_proto::text::clip(host, NAME_LIMIT).replace(char::is_control, " ")
}

/// Returns the newest of a computer's backups that was made on a schedule, with its facts.
async fn last_scheduled<'a>(
    session: &Session,
    state: &State,
    backups: &[&'a ListedSnapshot],
) -> Result<Option<(&'a ListedSnapshot, BackupFacts)>, SessionError> {
    let mut counts = BTreeMap::<String, usize>::new();
    let is_among_newest = |listed: &&ListedSnapshot| {
        let count = counts.entry(series_of(listed)).or_default();
        *count += 1;
        *count <= MAX_SEARCHED_PER_SERIES
    };
    let searched = Vec::from_iter(backups.iter().copied().rev().filter(is_among_newest).take(MAX_SEARCHED_BACKUPS));
    for listed in searched {
        match BackupFacts::read(session, state, listed).await {
            Ok(Some(facts)) => return Ok(Some((listed, facts))),
            Err(error) if !is_loss(&error) && listed.by.is_none() => return Err(error),
            // A guest must not be able to make the whole list fail by writing an unreadable backup.
            Ok(None) | Err(_) => {}
        }
    }
    Ok(None)
}
