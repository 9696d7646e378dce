//! The response to a stolen computer: revokes its devices, rotates the vault's keys, and undoes the thief's deletions.
//!
//! It needs the recovery phrase. Each step is idempotent, so an interrupted run is finished by running it again.
//!
//! A *locked* computer has only a device key, and not the recovery phrase or the master secret that it encodes. Only
//! such a computer can be shut out by rotating the keys.

mod exposure;

use std::collections::BTreeSet;

use potluck_proto::cert::Rights;
use potluck_proto::member::MemberStatus;
use serde::Serialize;

pub use self::exposure::{ExposedFile, PhraseExposure};
use super::deletions::LargeDeletion;
use super::{Observer, TaskError, waiting};
use crate::session::{CommitLog, Device, Session, SessionError, UndoOptions, UndoReport};

/// The vault's other devices, from which the user selects the stolen ones.
pub struct TheftResponse<'a> {
    session: &'a Session,
    devices: Vec<Device>,
}

/// The outcome of [`TheftResponse::lock_out`].
#[derive(Debug, Serialize)]
pub struct LockOutReport {
    /// The devices that were revoked now.
    pub revoked: Vec<String>,
    /// The other devices that have the new keys.
    pub remaining: Vec<String>,
    /// The epoch of the new keys, a number that grows with each rotation.
    pub(crate) epoch: u16,
    /// What was restored, or `None` if no node keeps a history.
    pub undone: Option<UndoReport>,
    /// The number of snapshots that are in the history but still not in the vault. `None` if that is unknown.
    pub still_missing: Option<u64>,
    /// The large deletions that were not undone, because they precede the given time of the theft.
    pub still_lost: Vec<LargeDeletion>,
    /// The stolen computer may have the vault's master secret. Only a move to a new vault locks it out then.
    pub secret_exposed: bool,
    /// The label and the short id of the member's node, if it has one that is not evicted.
    pub node: Option<(String, String)>,
    /// The labels of the nodes that this node has admitted to the cluster.
    pub admitted: Vec<String>,
}

impl<'a> TheftResponse<'a> {
    /// Reads the list of devices, without changing the vault. The session's computer must be locked.
    pub async fn survey(session: &'a Session) -> Result<Self, TaskError> {
        let mut devices = session.devices().list(&session.offline().blank_state().await?).await?;
        devices.retain(|device| device.cert.device() != session.device());
        Ok(Self { session, devices })
    }

    /// Returns the other devices that are not revoked.
    pub fn devices(&self) -> impl Iterator<Item = &Device> {
        self.devices.iter().filter(|device| !device.revoked)
    }

    /// Returns whether a device is likely to be on one of the owner's own computers.
    #[must_use]
    pub fn is_likely_owners(device: &Device) -> bool {
        device.is_nightly() || device.cert.rights() == Rights::ALL
    }

    /// Revokes the named devices, rotates the keys, and undoes the changes after `since_ms`. Without that time, it
    /// restores everything deleted within the grace period, and reverts changed files only after a mass rewrite.
    pub async fn lock_out(
        self,
        revoked: Vec<String>,
        since_ms: Option<u64>,
        observer: &dyn Observer,
    ) -> Result<LockOutReport, TaskError> {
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

        // The thief may have the master secret if a device that is not in the vault's list has committed. The same
        // holds if no stolen device other than a nightly one is listed, because locking a computer lists it.
        let listed =
            BTreeSet::from_iter(self.devices.iter().map(|device| device.cert.device()).chain([session.device()]));
        let has_unlisted = past.moments().iter().any(|it| !it.is_guests() && !listed.contains(&it.device()));
        let is_stolen = |device: &&Device| revoked.contains(&device.name);
        // A second run finds the stolen devices revoked.
        let was_stolen =
            |it: &&Device| is_stolen(it) || (revoked.is_empty() && it.revoked && Self::is_likely_owners(it));
        let was_locked = self.devices.iter().filter(was_stolen).any(|device| !device.is_nightly());

        let left = waiting(observer, "the vault's history", remaining_losses(session)).await.ok();
        let (still_missing, still_lost) = left.unzip();
        let table = session.cluster().members().table();
        let node = table.admin_records().owner(&session.vault_id()).and_then(|owner| owner.node);
        let node = node.filter(|node| table.status(node) != Some(MemberStatus::Evicted));
        let mut labels = table.names().labels();
        let admitted = node
            .iter()
            .flat_map(|node| table.delegations().admitted_by(*node))
            .flat_map(|it| labels.remove(&it))
            .collect();
        let node = node.and_then(|node| Some((labels.remove(&node)?, node.short())));
        let remaining = self.devices().filter(|device| !is_stolen(device)).map(|device| device.name.clone()).collect();
        Ok(LockOutReport {
            remaining,
            revoked,
            epoch: session.access().lock_status().epoch,
            undone,
            still_missing,
            still_lost: still_lost.unwrap_or_default(),
            secret_exposed: has_unlisted || !was_locked,
            node,
            admitted,
        })
    }
}

/// Returns the number of snapshots that are still forgotten, and the large deletions that are still in effect.
async fn remaining_losses(session: &Session) -> Result<(u64, Vec<LargeDeletion>), SessionError> {
    let past = session.history().past().await;
    let now = session.state().await?;
    Ok((past.forgotten(&now).await?.len() as u64, LargeDeletion::find(session, &past, &now).await?))
}

/// Undoes the thief's changes. Without `since_ms`, reverts to just before the first suspicious deletion, if any.
async fn undo(session: &Session, past: &CommitLog, since_ms: Option<u64>) -> Result<UndoReport, SessionError> {
    let mut undo = UndoOptions { distrust: true, ..UndoOptions::since(since_ms.unwrap_or(0)) };
    if since_ms.is_none() {
        let now = match past.last_readable().await {
            Some(now) => now,
            None => past.at(u64::MAX).await?,
        };
        let large = LargeDeletion::find(session, past, &now).await?;
        undo.since_ms = large.iter().find(|large| large.is_suspicious).map_or(now.committed_ms, |large| large.since_ms);
        undo.deleted_since_ms =
            Some(session.now_ms().saturating_sub(session.access().lock_status().grace_period.as_millis() as u64));
    }
    session.maintenance().undo(past, &undo).await
}
