//! A join backwards. It can be stopped anywhere and run again.
//!
//! A node is deleted only after the others have confirmed that it is empty, and never with the cluster's key in it.

use std::path::PathBuf;
use std::process::Stdio;

use potluck_engine::ExitCode;
use potluck_engine::cluster::Members;
use potluck_engine::session::{Lineage, Session, SessionError, VaultFolder};
use potluck_node::admin::{About, Reply, Request};
use potluck_proto::club::Consequences;
use serde::Serialize;

use crate::system::agent::OwnAgent;
use crate::system::error::{MachineError, Obstacle};
use crate::system::host::{Host, Notice, Occasion, Passphrase, refuse_sudo};
use crate::system::nightly::Nightly;
use crate::system::node::{OwnNode, unexpected};
use crate::system::retiring::Retiring;

/// This machine before a leave.
pub(crate) struct Leave<'a> {
    host: Host<'a>,
    pub(crate) node: OwnNode<'a>,
    pub(crate) about: Option<About>,
    /// The vaults in the node's cluster. Without a node it is the chosen vault, if there is one.
    pub(crate) vaults: Vec<VaultFolder>,
}

/// A leave that has passed its checks.
pub(crate) struct CheckedLeave<'a> {
    leave: &'a Leave<'a>,
    empties: bool,
    pub(crate) consequences: Option<Consequences>,
}

/// What a leave does with the changes that ended mounts have not uploaded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum StagedChanges {
    Upload,
    /// They will be deleted with their vault.
    Discard,
}

/// What it took to settle a vault's mounts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MountOutcome {
    NothingUploaded,
    Uploaded,
}

/// The outcome of a leave.
#[derive(Serialize)]
pub(crate) struct Left {
    /// The node has handed its data to the others.
    pub(crate) emptied: bool,
    /// Its folder is deleted.
    pub(crate) erased: bool,
    pub(crate) vault_ended: bool,
}

impl<'a> Leave<'a> {
    /// Finds what a join has set up, or the node in `data`. It changes nothing.
    pub(crate) fn survey(host: Host<'a>, data: Option<PathBuf>) -> Result<Self, MachineError> {
        refuse_sudo()?;
        let node = OwnNode::find(host, data)?;
        let about = if node.is_meant { node.about()? } else { None };
        let vaults = vaults(host, about.as_ref())?;
        if about.is_none() && vaults.is_empty() && !node.is_set_up() {
            return Err(MachineError::NothingSetUp);
        }
        Ok(Self { host, node, about, vaults })
    }

    /// Calls off a leave that has not ended. Returns whether the node was leaving.
    pub(crate) fn cancel(&self) -> Result<bool, MachineError> {
        let about = self.about.as_ref().ok_or(MachineError::NoNode)?;
        self.node.call(&Request::Stay)?;
        Ok(about.leaves)
    }

    /// Fails unless the chosen vault is in the node's cluster, so that it may end with this leave.
    pub(crate) fn may_end_vault(&self) -> Result<(), MachineError> {
        let may = self.host.folder().is_ok_and(|vault| self.vaults.contains(&vault));
        if may { Ok(()) } else { Err(MachineError::NoVaultChosen) }
    }

    /// Fails unless the node can become empty, as a leave that stalls weakens the others' data. With `force`, the node
    /// will only be stopped.
    pub(crate) fn check(&self, force: bool) -> Result<CheckedLeave<'_>, MachineError> {
        let is_among_others = |about: &&About| !about.leaves && about.members.is_some_and(|(_, all)| all > 1);
        let foreseen = self.about.as_ref().filter(is_among_others).and_then(|_| self.node.foresee(0));
        if let Some(consequences) = &foreseen {
            self.host.listener.tell(Notice::Foreseen(format!("Without this machine:\n{consequences}")));
        }
        let shuts_club_in = foreseen.as_ref().is_some_and(|it| it.loses_way_in);
        let about = self.about.as_ref().filter(|_| !force);
        match about.and_then(|about| self.obstacle(about).or(shuts_club_in.then_some(Obstacle::OnlyWayIn))) {
            Some(obstacle) => Err(MachineError::CannotLeave(obstacle)),
            None => Ok(CheckedLeave { leave: self, empties: about.is_some(), consequences: foreseen }),
        }
    }

    fn obstacle(&self, about: &About) -> Option<Obstacle> {
        Some(match about.members {
            _ if about.leaves => return None,
            None => Obstacle::Stopped,
            Some((_, ..=1)) => Obstacle::Alone,
            Some((1, _)) => Obstacle::CutOff,
            Some((up, all)) => {
                let why = match self.node.call(&Request::WeighLeave) {
                    Ok(Reply::Obstacle(why)) => why?,
                    // A node is not emptied on a guess.
                    other => other.and_then(|_| unexpected::<()>()).err()?.to_string(),
                };
                Obstacle::Needed { why, up, all }
            }
        })
    }

    /// The best addresses of members that stay. Any one of them may be away.
    pub(crate) fn other_members(&self) -> Option<Vec<String>> {
        let about = self.about.as_ref()?;
        let doors = about.known_members()?.doors(None, |node| node.to_string() != about.node);
        (!doors.is_empty()).then(|| doors.iter().map(|(_, door)| door.to_string()).collect())
    }
}

impl CheckedLeave<'_> {
    /// Whether the node will hand its data to the others.
    pub(crate) fn empties(&self) -> bool {
        self.empties
    }

    /// Ends the nightly backups, has the vault of the session `ending` deleted, and removes the node.
    ///
    /// It calls `ask` for each passphrase before the first change. The node writes its `progress` there.
    ///
    /// Nothing will upload the changes of mounts afterwards, and the user may delete their folder next. So
    /// `settle_mounts` must succeed for each vault before the first change, and again at the end, perhaps days later.
    pub(crate) async fn run<E: From<MachineError>>(
        self,
        ending: Option<Session>,
        delete: impl AsyncFnOnce(Session) -> Result<ExitCode, E>,
        settle_mounts: impl AsyncFn(&VaultFolder, StagedChanges) -> Result<MountOutcome, E>,
        ask: impl Fn(&VaultFolder) -> Result<Passphrase, E>,
        progress: Stdio,
    ) -> Result<Left, E> {
        let Leave { host, node, about, vaults } = self.leave;
        let vault_ended = ending.is_some();
        let ended_vault = ending.as_ref().map(|session| session.folder().clone());
        let mut nightlies = Vec::new();
        for vault in vaults {
            let is_ended = ended_vault.as_ref() == Some(vault);
            let changes = if is_ended { StagedChanges::Discard } else { StagedChanges::Upload };
            // The new stripes may be wider than all that the checks have seen, and need this node.
            if settle_mounts(vault, changes).await? == MountOutcome::Uploaded
                && self.empties
                && let Some(obstacle) = about.as_ref().and_then(|about| self.leave.obstacle(about))
            {
                return Err(MachineError::CannotLeave(obstacle).into());
            }
            // Deleting a vault revokes all its devices.
            let nightly = Nightly::of(vault)?;
            let needs_one = !is_ended
                && nightly.has_device_to_revoke()
                && vault.needs_passphrase().map_err(MachineError::from)? == Some(true);
            nightlies.push((nightly, if needs_one { ask(vault)? } else { None }));
        }
        OwnAgent::of(host.home)?.release(vaults)?;
        let members = about.as_ref().and_then(|about| Members::decode_table(&about.table)).unwrap_or_default();
        for (vault, (nightly, _)) in vaults.iter().zip(&nightlies) {
            // The vault may know no node but this one.
            vault.add_members(&members).map_err(MachineError::from)?;
            nightly.remove(*host)?;
            Lineage::part_with_key(vault).map_err(MachineError::from)?;
        }
        if let Some(session) = ending {
            let retiring = Retiring::of(session.folder());
            let code = delete(session).await?;
            retiring.clear()?;
            if code != ExitCode::Success {
                return Err(MachineError::VaultRemains.into());
            }
        }
        if self.empties && about.as_ref().is_some_and(|about| about.members.is_some()) {
            node.empty(progress)?;
        }
        // This writes to the vault. Any sooner, that data might be spread too widely for the node to become empty.
        for (nightly, passphrase) in &nightlies {
            nightly.retiring.revoke(*host, passphrase, Occasion::Leave).await;
        }
        for vault in vaults.iter().filter(|vault| ended_vault.as_ref() != Some(*vault)) {
            settle_mounts(vault, StagedChanges::Upload).await?;
        }
        let erased = self.empties && !about.as_ref().is_some_and(|about| about.governs);
        if node.is_set_up() {
            node.remove(erased)?;
        }
        Ok(Left { emptied: self.empties, erased, vault_ended })
    }
}

fn vaults(host: Host<'_>, about: Option<&About>) -> Result<Vec<VaultFolder>, SessionError> {
    // A misspelt name must not pass unnoticed.
    let chosen = if host.vault.is_some() { Some(host.folder()?) } else { host.folder().ok() };
    let Some(about) = about else { return Ok(chosen.into_iter().collect()) };
    let mut vaults = Vec::new();
    for name in host.home.vaults()? {
        let vault = host.home.vault(&name)?;
        if vault.profile()?.cluster.to_string() == about.cluster {
            vaults.push(vault);
        }
    }
    Ok(vaults)
}
