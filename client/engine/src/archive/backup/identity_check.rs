//! Checks, before each scheduled backup, whether this computer has been cloned or replaced.
//!
//! A *twin* is a clone of this computer that backs up with the same device key. It is recognised by its *trail*, the
//! list of recent backup times that each snapshot records: the trails of two twins diverge. A *successor* is a new
//! computer that has replaced this one. This one then makes a last backup and *retires*, that is, stops its scheduled
//! backups. A failed check never stops the backup.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::computers::facts::{DivergedBackup, diverged_backups, read_setup, signer_of};
use crate::computers::{list, own_devices, sanitize_host_name, successor};
use crate::local::lineage::{ComputerLineage, Retirement, Twin};
use crate::session::{ListedSnapshot, Session, State};
use crate::vault::setup::ComputerSetup;

/// The maximum number of other devices whose backups are searched for a former twin.
const MAX_SEARCHED_DEVICES: usize = 16;

/// The result of the check.
pub(super) struct IdentityCheck {
    /// This computer's local record of its own trail, its twin and its retirement.
    lineage: ComputerLineage,
    /// The name of the computer that has replaced this one.
    successor: Option<String>,
    /// The computer's setup record, with the updated trail, as this backup stores it.
    pub(super) record: Bytes,
}

/// Returns whether a twin has since continued its backups under a key of its own.
async fn has_new_key(
    session: &Session,
    state: &State,
    snapshots: &[ListedSnapshot],
    twin: &DivergedBackup<'_>,
) -> bool {
    let mut seen = own_devices(session);
    let later = snapshots.iter().skip_while(|it| it.id != twin.listed.id);
    let first_backups =
        Vec::from_iter(later.filter(|it| signer_of(it).is_some_and(|by| seen.insert(by))).take(MAX_SEARCHED_DEVICES));
    for first in first_backups {
        if matches!(read_setup(session, state, first).await, Ok(Some(setup)) if setup.trail.continues(&twin.trail)) {
            return true;
        }
    }
    false
}

/// Returns the name of the computer that has replaced this one, if there is one.
async fn successor_name(session: &Session, state: &State, snapshots: &[ListedSnapshot]) -> Option<String> {
    let recorded = successor(session, state, &own_devices(session)).await;
    let (device, _) = recorded.inspect_err(|error| tracing::warn!(%error, "cannot look for a successor")).ok()??;
    let computers = list(session, state, snapshots).await.unwrap_or_default();
    let named = computers.into_iter().find(|computer| computer.devices.contains(&device));
    Some(named.map_or("another computer".into(), |computer| computer.name))
}

impl IdentityCheck {
    /// Runs the check, and adds `time_ms`, the time of this backup, to the trail in the encoded setup `record`. A
    /// twin's backups are removed from `snapshots`, so that the new snapshot is not based on one of them.
    pub(super) async fn run(
        session: &Session,
        state: &State,
        snapshots: &mut Vec<ListedSnapshot>,
        record: &Bytes,
        time_ms: u64,
    ) -> Self {
        let saved = ComputerLineage::of(session.folder());
        let mut lineage = saved.clone();
        // Backups that were signed with this computer's keys, but whose trails differ from its own.
        let strangers = diverged_backups(session, state, snapshots, &own_devices(session), &saved.trail).await;
        if let Some(rival) = strangers.iter().find(|it| saved.trail.is_active_clone(&it.trail)) {
            let twin = Twin {
                host: sanitize_host_name(&rival.listed.snapshot.host),
                since_ms: saved.twin(time_ms).map_or(time_ms, |twin| twin.since_ms),
                last_ms: rival.listed.snapshot.time_ms,
            };
            lineage.twin = (!has_new_key(session, state, snapshots, rival).await).then_some(twin);
            let twin_ids = BTreeSet::from_iter(strangers.iter().map(|it| it.listed.id.clone()));
            snapshots.retain(|it| !twin_ids.contains(&it.id));
        }

        lineage.trail.push(time_ms);
        if let Err(error) = lineage.write(session.folder()) {
            // If the time is not saved locally, this backup would later be mistaken for a twin's.
            tracing::warn!(%error, "cannot note that this computer has begun a backup");
            lineage = saved;
        }

        let setup: ComputerSetup = serde_json::from_slice(record).unwrap_or_default();
        // The caller sets `is_last` for what it expects to be the final backup. It stays set only if a successor
        // exists.
        let successor = if setup.is_last { successor_name(session, state, snapshots).await } else { None };
        let record = ComputerSetup { is_last: successor.is_some(), ..setup }.with_backup_times(lineage.trail.clone());
        Self { lineage, successor, record }
    }

    /// Retires this computer if it has a successor. Call it only after a complete backup whose gaps are all accepted.
    pub(super) fn retire_if_replaced(self, session: &Session) {
        let Some(successor) = self.successor else { return };
        let lineage =
            ComputerLineage { retired: Some(Retirement { successor, since_ms: session.now_ms() }), ..self.lineage };
        if let Err(error) = lineage.write(session.folder()) {
            tracing::warn!(%error, "cannot note that this computer is retired");
        }
    }
}
