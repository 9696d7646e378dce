//! What a backup says of the computer that has made it. Only its signer is certain: a stolen guest can forge the rest.

use std::collections::BTreeSet;

use bytes::Bytes;
use potluck_proto::encoding::Encoder;
use potluck_proto::id::DeviceId;

use super::wish::Wish;
use crate::session::{ListedSnapshot, Session, SessionError, State};
use crate::vault::entry::Kind;
use crate::vault::setup::{Setup, Trail, selection_id};

/// Most entries that are searched for a snapshot's first folder.
const ENTRIES: usize = 256;

/// The device that has made a snapshot; `None` for an owner's backup with `--host`.
pub(crate) fn signer_of(listed: &ListedSnapshot) -> Option<DeviceId> {
    listed.by.or(listed.snapshot.device)
}

/// The id of a snapshot's *series*: the snapshots with its signer, paths and tags. Only a chosen host name counts.
pub(crate) fn series_of(ListedSnapshot { by, snapshot, .. }: &ListedSnapshot) -> String {
    let mut encoder = Encoder::new();
    for device in [by, &snapshot.device] {
        encoder.bytes(device.as_ref().map_or(&[][..], |device| &device.as_bytes()[..]));
    }
    encoder.bytes(if snapshot.device.is_none() { snapshot.host.as_bytes() } else { &[] });
    encoder.bytes(selection_id(&snapshot.paths, &snapshot.tags).as_bytes());
    blake3::hash(encoder.as_slice()).to_hex()[..32].into()
}

/// What the versions of one backup share through tagging, erasing and undoing. It proves nothing about their files.
pub(crate) fn lineage_of(listed: &ListedSnapshot) -> String {
    let signer = signer_of(listed).map_or_else(|| listed.snapshot.host.clone(), |device| device.to_string());
    format!("{signer} {} {}", listed.snapshot.time_ms, selection_id(&listed.snapshot.paths, &[]))
}

/// Whether a quoted text in the profile ends in this path's last name. Version 0.4.0 has left no better sign of the
/// paths that a record was made for. A path that is missed here only keeps its backups.
fn mentions(setup: &Setup, path: &[u8]) -> bool {
    let name = String::from_utf8_lossy(path.rsplit(|byte| *byte == b'/').next().unwrap_or_default());
    let profile = setup.profile.as_deref().unwrap_or_default();
    profile.split(&*name).skip(1).any(|rest| rest.trim_start_matches(['/', '\\']).starts_with(['"', '\'']))
}

/// What a scheduled backup says of its computer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BackupFacts {
    pub(crate) wish: Wish,
    /// Whether its agent may prune. Version 0.4.0 did not say.
    pub(crate) prunes: Option<bool>,
}

impl BackupFacts {
    /// `None` for a backup that a person has started or tagged, and for one from before version 0.4.0.
    pub(crate) async fn read(
        session: &Session,
        state: &State,
        listed: &ListedSnapshot,
    ) -> Result<Option<Self>, SessionError> {
        let snapshot = &listed.snapshot;
        // A backup by hand inherits the record with the unchanged folder, and a new tag leaves it in place.
        let setup = setup_in(session, state, listed).await?.filter(|setup| match &setup.selection {
            Some(id) => *id == selection_id(&snapshot.paths, &snapshot.tags),
            None => snapshot.tags.is_empty() && snapshot.paths.iter().all(|path| mentions(setup, path)),
        });
        Ok(setup.map(|setup| Self { wish: Wish::of(&setup), prunes: setup.prunes }))
    }
}

/// The record in a snapshot's first folder.
pub(crate) async fn setup_in(
    session: &Session,
    state: &State,
    listed: &ListedSnapshot,
) -> Result<Option<Setup>, SessionError> {
    let reader = session.reader(&state.at(&listed.snapshot)).with_catalog();
    let mut scan = reader.scan(Bytes::new());
    for _ in 0..ENTRIES {
        let Some((_, entry)) = scan.next().await? else { break };
        if entry.kind == Kind::Dir {
            return Ok(Setup::of(&entry));
        }
    }
    Ok(None)
}

/// A backup that has a computer's signature, but comes from a copy or an abandoned state of that computer.
pub(crate) struct Stranger<'a> {
    pub(crate) listed: &'a ListedSnapshot,
    pub(crate) trail: Trail,
}

/// The recent backups by these devices whose trails have parted from the `own` one, the newest first.
pub(crate) async fn strangers<'a>(
    session: &Session,
    state: &State,
    snapshots: &'a [ListedSnapshot],
    devices: &BTreeSet<DeviceId>,
    own: &Trail,
) -> Vec<Stranger<'a>> {
    let is_unknown =
        |it: &&ListedSnapshot| own.lacks(it.snapshot.time_ms) && signer_of(it).is_some_and(|by| devices.contains(&by));
    let unknown = Vec::from_iter(snapshots.iter().rev().filter(is_unknown).take(Trail::LIMIT));
    let mut strangers = Vec::new();
    for listed in unknown {
        match setup_in(session, state, listed).await {
            Ok(Some(Setup { trail, .. })) if trail.has_parted_from(own) => strangers.push(Stranger { listed, trail }),
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "cannot tell whether a backup is of a copy of its computer"),
        }
    }
    strangers
}
