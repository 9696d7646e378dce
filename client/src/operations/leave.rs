//! Takes this computer out of its cluster: ends the nightly backup, drains the node, and removes it.
//!
//! `LeaveOperation::survey` inspects the computer, `check` verifies that leaving is safe, and `CheckedLeave::run` makes
//! the changes. A leave can be interrupted at any point and run again. The node's data is deleted only after the other
//! nodes have confirmed that it is drained, and never while it holds the cluster key.
//!
//! To *drain* (or *empty*) a node is to move all its shards to other nodes. *Staged* changes were written through a
//! mount, and are not uploaded yet. A *nightly device* is a key without a passphrase that scheduled backups use.

use std::path::PathBuf;
use std::process::Stdio;

use potluck_engine::ExitCode;
use potluck_engine::cluster::Members;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::local::lineage::ComputerLineage;
use potluck_engine::session::{Session, SessionError};
use potluck_node::admin::{NodeInfo, Reply, Request};
use potluck_proto::capacity::cluster::ChangePreview;
use serde::Serialize;

use crate::system::agent::LocalAgent;
use crate::system::error::{LeaveObstacle, SystemError};
use crate::system::host::{HostContext, Passphrase, RevocationCause, SetupEvent, refuse_sudo};
use crate::system::nightly::NightlyBackup;
use crate::system::node::{LocalNode, unexpected_reply};
use crate::system::revocation_queue::RevocationQueue;

/// The state of this computer before it leaves.
pub(crate) struct LeaveOperation<'a> {
    host: HostContext<'a>,
    pub(crate) node: LocalNode<'a>,
    /// The node's state, or `None` if this user has no node.
    pub(crate) about: Option<NodeInfo>,
    /// The local vaults that belong to the node's cluster. Without a node, this is the selected vault, if any.
    pub(crate) vaults: Vec<VaultFolder>,
}

/// A leave that has passed its checks.
pub(crate) struct CheckedLeave<'a> {
    leave: &'a LeaveOperation<'a>,
    empties: bool,
    /// How the cluster would change without the node, if that could be previewed.
    pub(crate) consequences: Option<ChangePreview>,
}

/// What to do with staged changes that stopped mounts have not uploaded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum StagedChanges {
    Upload,
    /// Drop them, because their vault is about to be deleted.
    Discard,
}

/// Whether stopping a vault's mounts uploaded any staged changes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MountOutcome {
    NothingUploaded,
    Uploaded,
}

/// The result of a leave, as `--json` prints it.
#[derive(Serialize)]
pub(crate) struct LeaveOutcome {
    /// The node has handed its data to the others.
    pub(crate) emptied: bool,
    /// The node's data directory was deleted.
    pub(crate) erased: bool,
    pub(crate) vault_ended: bool,
}

impl<'a> LeaveOperation<'a> {
    /// Finds the node and the vaults that a join has set up, or the node in `data`. Changes nothing.
    pub(crate) fn survey(host: HostContext<'a>, data: Option<PathBuf>) -> Result<Self, SystemError> {
        refuse_sudo()?;
        let node = LocalNode::find(host, data)?;
        let about = if node.is_explicit { node.about()? } else { None };
        let vaults = vaults(host, about.as_ref())?;
        if about.is_none() && vaults.is_empty() && !node.is_set_up() {
            return Err(SystemError::NothingSetUp);
        }
        Ok(Self { host, node, about, vaults })
    }

    /// Cancels an unfinished leave. Returns whether the node was leaving.
    pub(crate) fn cancel(&self) -> Result<bool, SystemError> {
        let about = self.about.as_ref().ok_or(SystemError::NoNode)?;
        self.node.call(&Request::CancelLeave)?;
        Ok(about.is_leaving_or_left)
    }

    /// Fails unless the selected vault belongs to the node's cluster, which is required for deleting it in this leave.
    pub(crate) fn check_vault_may_end(&self) -> Result<(), SystemError> {
        let is_in_cluster = self.host.folder().is_ok_and(|vault| self.vaults.contains(&vault));
        if is_in_cluster { Ok(()) } else { Err(SystemError::NoVaultChosen) }
    }

    /// Fails unless the node can be drained completely, because a stalled leave reduces the redundancy of other
    /// members' data. With `force`, the check is skipped and the node will only be stopped.
    pub(crate) fn check(&self, force: bool) -> Result<CheckedLeave<'_>, SystemError> {
        let is_among_others =
            |about: &&NodeInfo| !about.is_leaving_or_left && about.members.is_some_and(|(_, all)| all > 1);
        let preview = self.about.as_ref().filter(is_among_others).and_then(|_| self.node.preview_capacity(0));
        if let Some(consequences) = &preview {
            self.host.listener.report(SetupEvent::Preview(format!("Without this machine:\n{consequences}")));
        }

        let about_to_drain = if force { None } else { self.about.as_ref() };
        if let Some(about) = about_to_drain {
            if let Some(obstacle) = self.obstacle(about) {
                return Err(SystemError::CannotLeave(obstacle));
            }
            if preview.as_ref().is_some_and(|consequences| consequences.loses_way_in) {
                return Err(SystemError::CannotLeave(LeaveObstacle::OnlyReachableNode));
            }
        }
        Ok(CheckedLeave { leave: self, empties: about_to_drain.is_some(), consequences: preview })
    }

    /// Returns the reason why the node cannot be drained now, if there is one.
    fn obstacle(&self, about: &NodeInfo) -> Option<LeaveObstacle> {
        // `members` holds the number of reachable members and of all members, each including this node.
        Some(match about.members {
            _ if about.is_leaving_or_left => return None,
            None => LeaveObstacle::Stopped,
            Some((_, ..=1)) => LeaveObstacle::Alone,
            Some((1, _)) => LeaveObstacle::Isolated,
            Some((up, all)) => {
                let why = match self.node.call(&Request::CheckLeave) {
                    Ok(Reply::Obstacle(why)) => why?,
                    // If the dry run gives no answer, refuse instead of guessing.
                    other => other.and_then(|_| unexpected_reply::<()>()).err()?.to_string(),
                };
                LeaveObstacle::Needed { why, up, all }
            }
        })
    }

    /// Returns the best bootstrap addresses of the remaining nodes, for the recovery sheet. Any one may be offline.
    pub(crate) fn remaining_addresses(&self) -> Option<Vec<String>> {
        let about = self.about.as_ref()?;
        let addresses = about.member_table()?.routes().bootstrap_addresses(None, |node| node.to_string() != about.node);
        (!addresses.is_empty()).then(|| addresses.iter().map(|(_, address)| address.to_string()).collect())
    }
}

impl CheckedLeave<'_> {
    /// Returns whether the node will hand its shards to the other nodes before it stops.
    pub(crate) fn empties(&self) -> bool {
        self.empties
    }

    /// Ends the nightly backups, and removes the node. If `ending` is given, its vault is deleted through `delete`.
    ///
    /// `ask` is called for each required passphrase before anything changes. The node writes its progress to
    /// `progress`.
    ///
    /// `settle_mounts` stops a vault's mounts, and uploads or discards their staged changes. It must succeed for each
    /// vault before the first change, and again at the end, which may be days later: after a leave nothing uploads
    /// staged changes, and the user may delete their folder.
    pub(crate) async fn run<E: From<SystemError>>(
        self,
        ending: Option<Session>,
        delete: impl AsyncFnOnce(Session) -> Result<ExitCode, E>,
        settle_mounts: impl AsyncFn(&VaultFolder, StagedChanges) -> Result<MountOutcome, E>,
        ask: impl Fn(&VaultFolder) -> Result<Passphrase, E>,
        progress: Stdio,
    ) -> Result<LeaveOutcome, E> {
        let LeaveOperation { host, node, about, vaults } = self.leave;
        let vault_ended = ending.is_some();
        let ended_vault = ending.as_ref().map(|session| session.folder().clone());
        let mut nightlies = Vec::new();
        for vault in vaults {
            let is_ended = ended_vault.as_ref() == Some(vault);
            let changes = if is_ended { StagedChanges::Discard } else { StagedChanges::Upload };
            // Check again after an upload: the new stripes may be wider than the earlier ones, and need this node.
            if settle_mounts(vault, changes).await? == MountOutcome::Uploaded
                && self.empties
                && let Some(obstacle) = about.as_ref().and_then(|about| self.leave.obstacle(about))
            {
                return Err(SystemError::CannotLeave(obstacle).into());
            }
            // A vault that is being deleted needs no passphrase here, because the deletion revokes all its devices.
            let nightly = NightlyBackup::of(vault)?;
            let needs_passphrase = !is_ended
                && nightly.has_device_to_revoke()
                && vault.needs_passphrase().map_err(SystemError::from)? == Some(true);
            nightlies.push((nightly, if needs_passphrase { ask(vault)? } else { None }));
        }

        LocalAgent::of(host.home)?.release(vaults)?;
        let members = about.as_ref().and_then(|about| Members::decode_table(&about.table)).unwrap_or_default();
        for (vault, (nightly, _)) in vaults.iter().zip(&nightlies) {
            // Save the member table, because the vault may have no other address than this node's.
            vault.add_members(&members).map_err(SystemError::from)?;
            nightly.remove(*host)?;
            ComputerLineage::reset_for_new_key(vault).map_err(SystemError::from)?;
        }
        if let Some(session) = ending {
            let revocations = RevocationQueue::of(session.folder());
            let code = delete(session).await?;
            revocations.clear()?;
            if code != ExitCode::Success {
                return Err(SystemError::VaultRemains.into());
            }
        }

        if self.empties && about.as_ref().is_some_and(|about| about.members.is_some()) {
            node.drain(progress)?;
        }
        // Revoke the nightly devices only after the drain. Revoking writes new stripes, which might otherwise have more
        // shards than the remaining nodes can hold.
        for (nightly, passphrase) in &nightlies {
            nightly.revocations.revoke(*host, passphrase, RevocationCause::Leave).await;
        }
        for vault in vaults.iter().filter(|vault| ended_vault.as_ref() != Some(*vault)) {
            settle_mounts(vault, StagedChanges::Upload).await?;
        }
        let erased = self.empties && !about.as_ref().is_some_and(|about| about.has_cluster_key);
        if node.is_set_up() {
            node.remove(erased)?;
        }
        Ok(LeaveOutcome { emptied: self.empties, erased, vault_ended })
    }
}

/// Returns the local vaults in the cluster of the node, or only the selected vault if there is no node.
fn vaults(host: HostContext<'_>, about: Option<&NodeInfo>) -> Result<Vec<VaultFolder>, SessionError> {
    // A vault that was named explicitly must exist, so that a typo is reported.
    let chosen = if host.vault.is_some() { Some(host.folder()?) } else { host.folder().ok() };
    let Some(about) = about else { return Ok(chosen.into_iter().collect()) };
    let mut vaults = Vec::new();
    for name in host.home.vaults()? {
        let vault = host.home.vault(&name)?;
        if vault.settings()?.cluster.to_string() == about.cluster {
            vaults.push(vault);
        }
    }
    Ok(vaults)
}
