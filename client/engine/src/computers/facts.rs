//! Reads what a backup records about the computer that made it: the device that signed it, the series of backups that
//! it belongs to, and its *setup record*, the copy of the computer's settings that each scheduled backup carries.
//!
//! Only the signer is certain. A thief with a guest's key can forge the rest.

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

/// Returns the device that made a snapshot, or `None` for an owner's backup with `--host`. `by` is set if a guest
/// signed the snapshot, and takes priority over the device that the snapshot claims.
pub(crate) fn signer_of(listed: &ListedSnapshot) -> Option<DeviceId> {
    listed.by.or(listed.snapshot.device)
}

/// Returns the id of a snapshot's *series*: the snapshots with the same signer, paths and tags. The host name counts
/// only if it was set with `--host`.
pub(crate) fn series_of(ListedSnapshot { by, snapshot, .. }: &ListedSnapshot) -> String {
    let mut encoder = Encoder::new();
    for device in [by, &snapshot.device] {
        encoder.bytes(device.as_ref().map_or(&[][..], |device| &device.as_bytes()[..]));
    }
    encoder.bytes(if snapshot.device.is_none() { snapshot.host.as_bytes() } else { &[] });
    encoder.bytes(selection_id(&snapshot.paths, &snapshot.tags).as_bytes());
    blake3::hash(encoder.as_slice()).to_hex()[..32].into()
}

/// Returns a backup's *lineage*: an identifier that stays the same when tagging, erasing or undoing rewrites the
/// snapshot. It proves nothing about the files.
pub(crate) fn lineage_of(listed: &ListedSnapshot) -> String {
    let signer = signer_of(listed).map_or_else(|| listed.snapshot.host.clone(), |device| device.to_string());
    format!("{signer} {} {}", listed.snapshot.time_ms, selection_id(&listed.snapshot.paths, &[]))
}

/// Returns whether a quoted string in the recorded `nightly.toml` ends in this path's last name. Records of version
/// 0.4.0 have no better hint at the paths that they were made for. A false "no" is safe: the backups of that path are
/// then merely kept.
fn profile_mentions(setup: &ComputerSetup, path: &[u8]) -> bool {
    let name = String::from_utf8_lossy(path.rsplit(|byte| *byte == b'/').next().unwrap_or_default());
    let profile = setup.profile.as_deref().unwrap_or_default();
    profile.split(&*name).skip(1).any(|rest| rest.trim_start_matches(['/', '\\']).starts_with(['"', '\'']))
}

/// What a scheduled backup records about its computer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BackupFacts {
    pub(crate) retention: RetentionPreference,
    /// Whether its agent may prune. Version 0.4.0 did not record this.
    pub(crate) prunes: Option<bool>,
}

impl BackupFacts {
    /// Reads the facts. Returns `None` for a manual or retagged backup, and for one from before version 0.4.0.
    pub(crate) async fn read(
        session: &Session,
        state: &State,
        listed: &ListedSnapshot,
    ) -> Result<Option<Self>, SessionError> {
        let snapshot = &listed.snapshot;
        // A manual or retagged backup can inherit the record, so check that it was made for these paths and tags.
        let setup = read_setup(session, state, listed).await?.filter(|setup| match &setup.selection {
            Some(id) => *id == selection_id(&snapshot.paths, &snapshot.tags),
            None => snapshot.tags.is_empty() && snapshot.paths.iter().all(|path| profile_mentions(setup, path)),
        });
        Ok(setup.map(|setup| Self { retention: RetentionPreference::of(&setup), prunes: setup.prunes }))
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

/// A backup that has a computer's signature, but comes from a clone or from an abandoned state of that computer.
pub(crate) struct DivergedBackup<'a> {
    pub(crate) listed: &'a ListedSnapshot,
    /// Its *trail*: the times of the recent scheduled backups of the computer that made it.
    pub(crate) trail: BackupTimes,
}

/// Returns the recent backups by these devices whose trails have diverged from this computer's `own` trail, the newest
/// first.
pub(crate) async fn diverged_backups<'a>(
    session: &Session,
    state: &State,
    snapshots: &'a [ListedSnapshot],
    devices: &BTreeSet<DeviceId>,
    own: &BackupTimes,
) -> Vec<DivergedBackup<'a>> {
    let is_unknown =
        |it: &&ListedSnapshot| own.lacks(it.snapshot.time_ms) && signer_of(it).is_some_and(|by| devices.contains(&by));
    let unknown = Vec::from_iter(snapshots.iter().rev().filter(is_unknown).take(BackupTimes::LIMIT));
    let mut strangers = Vec::new();
    for listed in unknown {
        match read_setup(session, state, listed).await {
            Ok(Some(ComputerSetup { trail, .. })) if trail.has_diverged_from(own) => {
                strangers.push(DivergedBackup { listed, trail })
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "cannot tell whether a backup is of a copy of its computer"),
        }
    }
    strangers
}
