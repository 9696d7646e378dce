//! After a theft: revokes the stolen devices, changes the keys, and brings back what was deleted.
//!
//! It needs the vault's words. Each step can be repeated, so an interrupted run is finished by another.

mod exposure;

use std::collections::BTreeSet;

use potluck_proto::cert::Rights;
use potluck_proto::member::Standing;
use serde::Serialize;

pub use self::exposure::{Exposed, Exposure};
use super::deletions::LargeDeletion;
use super::{Observer, TaskError, waiting};
use crate::session::{Device, Past, Session, SessionError, Undo, Undone};

/// What may have been stolen.
pub struct Theft<'a> {
    session: &'a Session,
    devices: Vec<Device>,
}

/// The outcome of [`Theft::lock_out`].
#[derive(Debug, Serialize)]
pub struct LockedOut {
    /// The devices that were revoked now.
    pub revoked: Vec<String>,
    /// The other devices that have the new keys.
    pub remaining: Vec<String>,
    /// The epoch of the new keys.
    pub epoch: u16,
    /// What came back; `None` if no node keeps a history.
    pub undone: Option<Undone>,
    /// The snapshots that the history has and the vault still lacks; `None` if that cannot be told now.
    pub still_missing: Option<u64>,
    /// The large losses that are not undone, as they came before the time that was given.
    pub still_lost: Vec<LargeDeletion>,
    /// There are signs that the stolen machine has the vault's secret. Nothing locks that out but a new vault.
    pub secret_exposed: bool,
    /// The label and the short id of the member's node, if it has one that is not evicted.
    pub node: Option<(String, String)>,
    /// The labels of the machines that this node has admitted.
    pub admitted: Vec<String>,
}

impl<'a> Theft<'a> {
    /// Reads the list of devices. It changes nothing. The session's machine must be locked.
    pub async fn survey(session: &'a Session) -> Result<Self, TaskError> {
        let mut devices = session.devices().list(&session.offline().blank_state().await?).await?;
        devices.retain(|device| device.cert.device() != session.device());
        Ok(Self { session, devices })
    }

    /// The other devices that are not revoked.
    pub fn devices(&self) -> impl Iterator<Item = &Device> {
        self.devices.iter().filter(|device| !device.revoked)
    }

    /// Whether a device is likely to be on one of the owner's own machines.
    #[must_use]
    pub fn suspects(device: &Device) -> bool {
        device.is_nightly() || device.cert.rights() == Rights::ALL
    }

    /// Revokes the devices with these names. Without the time of the theft, all that the history has lost comes back,
    /// and files get their old contents only if many were rewritten.
    pub async fn lock_out(
        self,
        revoked: Vec<String>,
        since_ms: Option<u64>,
        observer: &dyn Observer,
    ) -> Result<LockedOut, TaskError> {
        let session = self.session;
        let names = Vec::from_iter(revoked.iter().map(String::as_str));
        if let Some(unknown) = names.iter().find(|name| self.devices.iter().all(|device| device.name != **name)) {
            return Err(TaskError::UnknownDevice(unknown.to_string()));
        }
        waiting(observer, "nodes to take the new keys", session.devices().revoke_and_rekey(&names)).await?;
        let past = session.history().past().await;
        let undone = match waiting(observer, "the vault's history", undo(session, &past, since_ms)).await {
            Err(SessionError::NoHistory(None)) => None,
            undone => Some(undone?),
        };

        let listed =
            BTreeSet::from_iter(self.devices.iter().map(|device| device.cert.device()).chain([session.device()]));
        let has_unlisted = past.moments().iter().any(|it| !it.is_guests() && !listed.contains(&it.device()));
        let is_stolen = |device: &&Device| revoked.contains(&device.name);
        // A second run finds the stolen devices revoked.
        let was_stolen = |it: &&Device| is_stolen(it) || (revoked.is_empty() && it.revoked && Self::suspects(it));
        let was_locked = self.devices.iter().filter(was_stolen).any(|device| !device.is_nightly());
        let left = waiting(observer, "the vault's history", left_undone(session)).await.ok();
        let (still_missing, still_lost) = left.unzip();
        let table = session.cluster().members().table();
        let node = table.admin_records().owner(&session.vault_id()).and_then(|owner| owner.node);
        let node = node.filter(|node| table.standing(node) != Some(Standing::Evicted));
        let mut labels = table.names().labels();
        let admitted = node
            .iter()
            .flat_map(|node| table.delegations().admitted_by(*node))
            .flat_map(|it| labels.remove(&it))
            .collect();
        let node = node.and_then(|node| Some((labels.remove(&node)?, node.short())));
        let remaining = self.devices().filter(|device| !is_stolen(device)).map(|device| device.name.clone()).collect();
        Ok(LockedOut {
            remaining,
            revoked,
            epoch: session.access().guard().epoch,
            undone,
            still_missing,
            still_lost: still_lost.unwrap_or_default(),
            secret_exposed: has_unlisted || !was_locked,
            node,
            admitted,
        })
    }
}

async fn left_undone(session: &Session) -> Result<(u64, Vec<LargeDeletion>), SessionError> {
    let past = session.history().past().await;
    let now = session.state().await?;
    Ok((past.forgotten(&now).await?.len() as u64, LargeDeletion::find(session, &past, &now).await?))
}

async fn undo(session: &Session, past: &Past, since_ms: Option<u64>) -> Result<Undone, SessionError> {
    let mut undo = Undo { distrusts: true, ..Undo::since(since_ms.unwrap_or(0)) };
    if since_ms.is_none() {
        let now = match past.last_readable().await {
            Some(now) => now,
            None => past.at(u64::MAX).await?,
        };
        let large = LargeDeletion::find(session, past, &now).await?;
        undo.since_ms = large.iter().find(|large| large.is_ruin).map_or(now.committed_ms, |large| large.since_ms);
        undo.deleted_since_ms =
            Some(session.now_ms().saturating_sub(session.access().guard().delay.as_millis() as u64));
    }
    session.maintenance().undo(past, &undo).await
}
