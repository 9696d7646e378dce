//! What a nightly backup learns of this computer's twin and its successor. A failure here never stops the backup.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::computers::facts::{Stranger, setup_in, signer_of, strangers};
use crate::computers::{list, own_devices, plain_name, successor};
use crate::local::lineage::{Lineage, Retired, Twin};
use crate::session::{ListedSnapshot, Session, State};
use crate::vault::setup::Setup;

/// Most other devices whose backups are searched for a former twin.
const DEVICES: usize = 16;

pub(super) struct Relatives {
    lineage: Lineage,
    /// The name of the computer that has replaced this one.
    successor: Option<String>,
    /// The computer's set-up, as this backup records it.
    pub(super) record: Bytes,
}

/// Whether the computer that has made this backup has gone on with another key.
async fn has_new_key(session: &Session, state: &State, kept: &[ListedSnapshot], twin: &Stranger<'_>) -> bool {
    let mut seen = own_devices(session);
    let later = kept.iter().skip_while(|it| it.id != twin.listed.id);
    let firsts = Vec::from_iter(later.filter(|it| signer_of(it).is_some_and(|by| seen.insert(by))).take(DEVICES));
    for first in firsts {
        if matches!(setup_in(session, state, first).await, Ok(Some(setup)) if setup.trail.continues(&twin.trail)) {
            return true;
        }
    }
    false
}

async fn successor_name(session: &Session, state: &State, kept: &[ListedSnapshot]) -> Option<String> {
    let noted = successor(session, state, &own_devices(session)).await;
    let (device, _) = noted.inspect_err(|error| tracing::warn!(%error, "cannot look for a successor")).ok()??;
    let computers = list(session, state, kept).await.unwrap_or_default();
    let named = computers.into_iter().find(|computer| computer.devices.contains(&device));
    Some(named.map_or("another computer".into(), |computer| computer.name))
}

impl Relatives {
    /// Notes a backup of this time in the trail. It takes a twin's backups out of `kept`, as they make bad parents.
    pub(super) async fn find(
        session: &Session,
        state: &State,
        kept: &mut Vec<ListedSnapshot>,
        record: &Bytes,
        time_ms: u64,
    ) -> Self {
        let saved = Lineage::of(session.folder());
        let mut lineage = saved.clone();
        let strangers = strangers(session, state, kept, &own_devices(session), &saved.trail).await;
        if let Some(rival) = strangers.iter().find(|it| saved.trail.is_rivalled_by(&it.trail)) {
            let twin = Twin {
                host: plain_name(&rival.listed.snapshot.host),
                since_ms: saved.twin(time_ms).map_or(time_ms, |twin| twin.since_ms),
                last_ms: rival.listed.snapshot.time_ms,
            };
            lineage.twin = (!has_new_key(session, state, kept, rival).await).then_some(twin);
            let theirs = BTreeSet::from_iter(strangers.iter().map(|it| it.listed.id.clone()));
            kept.retain(|it| !theirs.contains(&it.id));
        }
        lineage.trail.push(time_ms);
        if let Err(error) = lineage.write(session.folder()) {
            // With a time that is not saved, this backup would later pass for a twin's.
            tracing::warn!(%error, "cannot note that this computer has begun a backup");
            lineage = saved;
        }
        let setup: Setup = serde_json::from_slice(record).unwrap_or_default();
        let successor = if setup.is_last { successor_name(session, state, kept).await } else { None };
        let record = Setup { is_last: successor.is_some(), ..setup }.with_trail(lineage.trail.clone());
        Self { lineage, successor, record }
    }

    /// Retires this computer if it has a successor. The backup must be complete, and have no open gap.
    pub(super) fn end(self, session: &Session) {
        let Some(successor) = self.successor else { return };
        let lineage = Lineage { retired: Some(Retired { successor, since_ms: session.now_ms() }), ..self.lineage };
        if let Err(error) = lineage.write(session.folder()) {
            tracing::warn!(%error, "cannot note that this computer is retired");
        }
    }
}
