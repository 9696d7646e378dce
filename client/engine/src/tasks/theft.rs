//! The response to a stolen computer: revokes its devices, rotates the vault's keys, and undoes the thief's deletions.
//!
//! It needs the recovery phrase. Each step is idempotent, so an interrupted run is finished by running it again.
//!
//! Rotating the keys shuts out the stolen computer only if that was *locked*: it had a device key of its own, and not
//! the recovery phrase or the master secret that the phrase encodes. The vault lists the device of each locked
//! computer.
//!
//! The vault also lists the *nightly* devices, the guest keys with which computers make their scheduled backups. A
//! computer has one whether or not it is locked.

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
    #[serde(rename = "still_missing")]
    pub forgotten_snapshot_count: Option<u64>,
    /// The large deletions that were not undone, because they precede the given time of the theft.
    #[serde(rename = "still_lost")]
    pub remaining_deletions: Vec<LargeDeletion>,
    /// The stolen computer may have the vault's master secret. Only a move to a new vault locks it out then.
    pub secret_exposed: bool,
    /// The label and the short id of the member's node, if it has one that is not evicted.
    pub node: Option<(String, String)>,
    /// The labels of the nodes that this node has admitted to the cluster.
    pub admitted: Vec<String>,
}

impl<'a> TheftResponse<'a> {
    /// Reads the list of devices, without changing the vault. The computer that responds to the theft must itself be
    /// locked.
    pub async fn list_devices(session: &'a Session) -> Result<Self, TaskError> {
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
    pub fn is_likely_on_owners_computer(device: &Device) -> bool {
        device.is_nightly() || device.cert.rights() == Rights::ALL
    }

    /// Revokes the named devices, rotates the keys, and undoes the changes after `since_ms`. Without that time, it
    /// restores everything deleted within the grace period, and reverts changed files only after a mass rewrite.
    pub async fn lock_out(
        self,
        stolen_names: Vec<String>,
        since_ms: Option<u64>,
        observer: &dyn Observer,
    ) -> Result<LockOutReport, TaskError> {
        let session = self.session;
        let names = Vec::from_iter(stolen_names.iter().map(String::as_str));
        if let Some(unknown) = names.iter().find(|name| self.devices.iter().all(|device| device.name != **name)) {
            return Err(TaskError::UnknownDevice(unknown.to_string()));
        }
        waiting(observer, "nodes to take the new keys", session.devices().revoke_and_rekey(&names)).await?;
        let commit_log = session.history().past().await;
        let undone = match waiting(observer, "the vault's history", undo(session, &commit_log, since_ms)).await {
            // No node keeps a history of this vault.
            Err(SessionError::NoHistory(None)) => None,
            undone => Some(undone?),
        };

        let secret_exposed = self.may_thief_have_secret(&commit_log, &stolen_names);
        let losses = waiting(observer, "the vault's history", remaining_losses(session)).await.ok();
        let (forgotten_snapshot_count, remaining_deletions) = losses.unzip();
        let MemberNode { node, admitted } = MemberNode::look_up(session);
        let remaining = self
            .devices()
            .filter(|device| !stolen_names.contains(&device.name))
            .map(|device| device.name.clone())
            .collect();
        Ok(LockOutReport {
            remaining,
            revoked: stolen_names,
            epoch: session.access().lock_status().epoch,
            undone,
            forgotten_snapshot_count,
            remaining_deletions: remaining_deletions.unwrap_or_default(),
            secret_exposed,
            node,
            admitted,
        })
    }

    /// Returns whether the stolen computer may have been unlocked, and so have the vault's master secret. Either of two
    /// signs is enough:
    ///
    /// - A device that the vault does not list has committed as the owner, which needs the secret.
    /// - All stolen devices are nightly ones. A locked computer would have another device in the list.
    fn may_thief_have_secret(&self, commit_log: &CommitLog, stolen_names: &[String]) -> bool {
        let listed_devices =
            BTreeSet::from_iter(self.devices.iter().map(|device| device.cert.device()).chain([self.session.device()]));
        let has_unlisted_owner_device = commit_log
            .commits()
            .iter()
            .any(|commit| !commit.is_from_guest() && !listed_devices.contains(&commit.device()));

        let is_stolen = |device: &Device| {
            // A second run names no devices, and finds the stolen ones already revoked.
            let was_revoked_by_earlier_run =
                stolen_names.is_empty() && device.revoked && Self::is_likely_on_owners_computer(device);
            stolen_names.contains(&device.name) || was_revoked_by_earlier_run
        };
        let was_locked = self.devices.iter().any(|device| is_stolen(device) && !device.is_nightly());
        has_unlisted_owner_device || !was_locked
    }
}

/// The member's own storage node, which may have been stolen too. The fields are those of `LockOutReport`.
#[derive(Default)]
struct MemberNode {
    node: Option<(String, String)>,
    admitted: Vec<String>,
}

impl MemberNode {
    fn look_up(session: &Session) -> Self {
        let table = session.cluster().members().table();
        let Some(node_id) = table.admin_records().owner(&session.vault_id()).and_then(|owner| owner.node) else {
            return Self::default();
        };
        if table.status(&node_id) == Some(MemberStatus::Evicted) {
            return Self::default();
        }
        let mut labels = table.names().labels();
        let mut admitted = Vec::new();
        for admitted_id in table.delegations().admitted_by(node_id) {
            admitted.extend(labels.remove(&admitted_id));
        }
        Self { node: labels.remove(&node_id).map(|label| (label, node_id.short())), admitted }
    }
}

/// Returns the number of snapshots that are still forgotten, and the large deletions that are still in effect.
async fn remaining_losses(session: &Session) -> Result<(u64, Vec<LargeDeletion>), SessionError> {
    let commit_log = session.history().past().await;
    let newest_state = session.state().await?;
    let forgotten_count = commit_log.forgotten_snapshots(&newest_state).await?.len() as u64;
    Ok((forgotten_count, LargeDeletion::find(session, &commit_log, &newest_state).await?))
}

/// Undoes the thief's changes after `since_ms`. Without that time, the commit log decides what is undone.
async fn undo(session: &Session, commit_log: &CommitLog, since_ms: Option<u64>) -> Result<UndoReport, SessionError> {
    // With `distrust`, the undo reuses nothing that was written after `restore_to_ms`, as that may be the thief's.
    let mut options = UndoOptions { distrust: true, ..UndoOptions::since(since_ms.unwrap_or(0)) };
    if since_ms.is_none() {
        // Changed files go back to before the attack. Deleted ones come back from the whole grace period.
        options.restore_to_ms = last_unsuspicious_ms(session, commit_log).await?;
        let grace_ms = session.access().lock_status().grace_period.as_millis() as u64;
        options.deleted_since_ms = Some(session.now_ms().saturating_sub(grace_ms));
    }
    session.maintenance().undo(commit_log, &options).await
}

/// Returns the time of the last state before the first *suspicious* deletion: a mass rewrite, or the deletion of all
/// snapshots. If there is none, returns that of the newest state.
async fn last_unsuspicious_ms(session: &Session, commit_log: &CommitLog) -> Result<u64, SessionError> {
    let newest_state = match commit_log.last_readable().await {
        Some(state) => state,
        // Ask for the newest state all the same, to get the error that says why it cannot be read.
        None => commit_log.state_at(u64::MAX).await?,
    };
    let deletions = LargeDeletion::find(session, commit_log, &newest_state).await?;
    let first_suspicious = deletions.iter().find(|deletion| deletion.is_suspicious);
    Ok(first_suspicious.map_or(newest_state.committed_ms, |deletion| deletion.since_ms))
}
