//! Reads what a backup records about the computer that made it: the device that signed it, the series of backups that
//! it belongs to, and its *setup record*, the copy of the computer's settings that each scheduled backup carries.
//!
//! A thief with a guest's key can forge all of this, except for which guest has signed the backup.
//!
//! A backup that is made with `--host NAME` is stored under that host name, and records no device.
//!
//! A setup record includes a *trail*: the times of the computer's recent scheduled backups. A computer that was cloned
//! or restored from a disk image shares its key with the original, but their trails *diverge*, as each has backups that
//! the other lacks.

use std::collections::BTreeSet;

use bytes::Bytes;
use potluck_proto::encoding::Encoder;
use potluck_proto::id::DeviceId;

use super::retention::RetentionPreference;
use crate::session::{ListedSnapshot, Session, SessionError, State};
use crate::vault::entry::EntryKind;
use crate::vault::setup::{BackupTimes, ComputerSetup, selection_id};

/// The maximum number of entries that are searched for a snapshot's first folder.
const MAX_SEARCHED_ENTRIES: usize = 256;

/// Returns the device that made a snapshot, or `None` for an owner's backup with `--host`.
pub(crate) fn signer_of(listed: &ListedSnapshot) -> Option<DeviceId> {
    // A guest can claim any device, so its signature decides. Any other snapshot is from one of the owner's devices,
    // whose claim is trusted.
    let guest_signer = listed.guest;
    guest_signer.or(listed.snapshot.device)
}

/// Returns the id of a snapshot's *series*: the snapshots with the same signer, paths and tags. The host name counts
/// only if it was set with `--host`.
pub(crate) fn series_of(listed: &ListedSnapshot) -> String {
    let ListedSnapshot { guest: guest_signer, snapshot, .. } = listed;
    let mut encoder = Encoder::new();
    for device in [guest_signer, &snapshot.device] {
        encoder.bytes(device.as_ref().map_or(&[][..], |device| &device.as_bytes()[..]));
    }
    encoder.bytes(if snapshot.device.is_none() { snapshot.host.as_bytes() } else { &[] });
    encoder.bytes(selection_id(&snapshot.paths, &snapshot.tags).as_bytes());
    blake3::hash(encoder.as_slice()).to_hex()[..32].into()
}

/// Returns an identifier of one backup that, unlike the snapshot's id, stays the same when the snapshot is rewritten:
/// by changing its tags, by erasing a path from it, or by undoing that. It proves nothing about the files.
pub(crate) fn stable_backup_id(listed: &ListedSnapshot) -> String {
    let signer = signer_of(listed).map_or_else(|| listed.snapshot.host.clone(), |device| device.to_string());
    format!("{signer} {} {}", listed.snapshot.time_ms, selection_id(&listed.snapshot.paths, &[]))
}

/// Guesses whether a setup record of version 0.4.0, which does not list its paths, was made for this path.
///
/// It searches the recorded `nightly.toml` for a quoted string that ends in the path's last component. For example,
/// `"~/Photos/"` matches `Photos` in any home folder. A false "no" is safe, because retention then deletes no backups
/// of that path.
fn legacy_profile_mentions_path(setup: &ComputerSetup, path: &[u8]) -> bool {
    let last_component = String::from_utf8_lossy(path.rsplit(|byte| *byte == b'/').next().unwrap_or_default());
    let profile = setup.profile_toml.as_deref().unwrap_or_default();
    let mut texts_after_matches = profile.split(&*last_component).skip(1);
    texts_after_matches.any(|text| text.trim_start_matches(['/', '\\']).starts_with(['"', '\'']))
}

/// What a scheduled backup records about its computer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BackupFacts {
    /// Whether the user wants retention applied to this computer's backups, and with which periods.
    pub(crate) retention: RetentionPreference,
    /// Whether its agent may prune. Version 0.4.0 did not record this.
    pub(crate) may_prune: Option<bool>,
}

impl BackupFacts {
    /// Reads the facts. Returns `None` for a manual or retagged backup, and for one from before version 0.4.0.
    pub(crate) async fn read(
        session: &Session,
        state: &State,
        listed: &ListedSnapshot,
    ) -> Result<Option<Self>, SessionError> {
        let Some(setup) = read_setup(session, state, listed).await? else { return Ok(None) };

        // The record is attached to a folder's entry, which a manual or retagged backup may reuse from a scheduled one.
        // So check that the record was made for this snapshot's paths and tags, of which `selection` is a hash.
        let snapshot = &listed.snapshot;
        let is_for_this_snapshot = match &setup.selection {
            Some(id) => *id == selection_id(&snapshot.paths, &snapshot.tags),
            None => {
                snapshot.tags.is_empty() && snapshot.paths.iter().all(|path| legacy_profile_mentions_path(&setup, path))
            }
        };
        if !is_for_this_snapshot {
            return Ok(None);
        }
        Ok(Some(Self { retention: RetentionPreference::of(&setup), may_prune: setup.may_prune_unattended }))
    }
}

/// Reads a snapshot's setup record, which is attached to its first folder.
pub(crate) async fn read_setup(
    session: &Session,
    state: &State,
    listed: &ListedSnapshot,
) -> Result<Option<ComputerSetup>, SessionError> {
    let reader = session.reader(&state.at(&listed.snapshot)).with_catalog();
    let mut scan = reader.scan(Bytes::new());
    for _ in 0..MAX_SEARCHED_ENTRIES {
        let Some((_, entry)) = scan.next().await? else { break };
        if entry.kind == EntryKind::Dir {
            return Ok(ComputerSetup::of(&entry));
        }
    }
    Ok(None)
}

/// A backup that has a computer's signature, but was made by a clone of it, or before it was reset to a disk image.
pub(crate) struct DivergedBackup<'a> {
    pub(crate) listed: &'a ListedSnapshot,
    /// Its *trail*: the times of the recent scheduled backups of the computer that made it.
    pub(crate) trail: BackupTimes,
}

/// Returns the recent backups by these devices whose trails have diverged from `own_trail`, which is this computer's.
/// The newest comes first.
pub(crate) async fn diverged_backups<'a>(
    session: &Session,
    state: &State,
    snapshots: &'a [ListedSnapshot],
    devices: &BTreeSet<DeviceId>,
    own_trail: &BackupTimes,
) -> Vec<DivergedBackup<'a>> {
    let is_missing_from_own_trail = |listed: &&ListedSnapshot| {
        own_trail.lacks(listed.snapshot.time_ms) && signer_of(listed).is_some_and(|signer| devices.contains(&signer))
    };
    let candidates = Vec::from_iter(snapshots.iter().rev().filter(is_missing_from_own_trail).take(BackupTimes::LIMIT));
    let mut diverged = Vec::new();
    for listed in candidates {
        match read_setup(session, state, listed).await {
            Ok(Some(ComputerSetup { backup_times: trail, .. })) if trail.has_diverged_from(own_trail) => {
                diverged.push(DivergedBackup { listed, trail })
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "cannot tell whether a backup is of a copy of its computer"),
        }
    }
    diverged
}
