//! Inspects this computer before a setup (a *join*), and answers the wizard's questions about what the setup must do.
//!
//! `LocalSetup::survey` only inspects the computer, so the wizard can ask all its questions first. Then `start_node`
//! (in `node_setup`) and `run` (in `vault_setup`) make the changes. Every step checks what already exists, so a join
//! can be interrupted anywhere and repeated.
//!
//! The *recovery sheet* is the paper with the recovery phrase. The *cluster key* lets the founder administer the
//! cluster. A *profile* is a backup's configuration file. Scheduled backups need a key without a passphrase, and which
//! one they use depends on the computer:
//!
//! - One that has the recovery phrase creates a separate *nightly device* for them.
//! - One without the phrase uses its own key, if that has no passphrase (`VaultFolder::backs_up_itself`). It is either
//!   *locked*, which means that the phrase was removed, or was added with a *device code* from `potluck device add`.

mod node_setup;
mod vault_setup;

use std::path::PathBuf;

use potluck_engine::local::home::VaultFolder;
use potluck_engine::nightly::{AgentSettings, waits_for_first_friend};
use potluck_engine::session::ListedSnapshot;
use potluck_engine::vault::keyfile::{KdfCost, Protection};
use potluck_engine::vault::sheet::RecoverySheet;
use potluck_node::admin::{NodeInfo, Readmission, Setting};
use potluck_proto::human::ByteSize;
use potluck_proto::invite::ShortToken;
use potluck_sys::{durable, os};

use super::error::{SystemError, write_error};
use super::host::{HostContext, Passphrase, RevocationCause, refuse_sudo};
use super::nightly::NightlyBackup;
use super::node::LocalNode;

/// An empty marker file that exists once the owner has received the recovery sheet.
const SHEET_SHOWN: &str = "sheet.shown";

/// The disks that a join gives to the node. The default is none.
#[derive(Clone, Copy, Default)]
pub(crate) struct NewDisks<'a> {
    /// A folder on each disk.
    pub(crate) folders: &'a [PathBuf],
    /// Whether the user has asked to move all shards there.
    pub(crate) moves_shards: bool,
}

/// How this computer is admitted to a cluster.
#[derive(Clone)]
pub(crate) enum Admission {
    Founding,
    Invited(ShortToken),
    /// The member has the cluster key, and needs no invite.
    ByClusterKey(Readmission),
    /// The computer already belongs to a cluster.
    AlreadyMember,
}

/// The user's choices.
#[derive(Default)]
pub(crate) struct JoinOptions {
    /// The capacity to offer. With zero, the computer gets no node.
    pub(crate) space: ByteSize,
    /// Folders on additional disks for the shards.
    pub(crate) disks: Vec<PathBuf>,
    /// Whether the existing shards also move to `disks`.
    pub(crate) moves_shards: bool,
    /// Other settings of the node.
    pub(crate) settings: Vec<(Setting, String)>,
    /// The folders to back up every night. An empty list ends the nightly backup.
    pub(crate) folders: Vec<PathBuf>,
    /// The hour and minute of the nightly backup. Default: unchanged.
    pub(crate) time: Option<(u8, u8)>,
    pub(crate) passphrase: Passphrase,
    pub(crate) locking: Locking,
    /// Paths to exclude from the nightly backup, such as the files with the recovery sheet and the passphrase.
    pub(crate) excluded_paths: Vec<PathBuf>,
    /// Whether the nightly backups start only when the cluster has a second node.
    pub(crate) awaits_second_node: bool,
}

/// Whether a join removes the recovery phrase from this computer.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Locking {
    #[default]
    No,
    /// Lock if the user has written the phrase down in this run. A failure only causes a warning.
    IfPhraseSaved,
    /// Lock or fail. The user has entered the phrase, or receives it in this run.
    Yes,
}

/// What a join needs the vault's passphrase for.
pub(crate) enum PassphraseUse {
    Nothing,
    /// The vault is new, and may be given a passphrase.
    Protecting,
    Opening,
    /// Revoking a nightly device, which can also wait for a later run.
    Revoking,
}

/// What the user has to write down.
pub(crate) struct SetupSecrets {
    pub(crate) sheet: RecoverySheet,
    /// If false, an earlier run created the vault, and the user may already have the phrase.
    pub(crate) is_new: bool,
    /// Whether the node holds the cluster key, which the user should then write down too.
    pub(crate) has_cluster_key: bool,
}

/// The outcome of a join.
pub(crate) struct JoinOutcome {
    /// The node's state, or `None` if the computer has no node.
    pub(crate) node_info: Option<NodeInfo>,
    /// The profile of the nightly backup, if there is one.
    pub(crate) profile: Option<PathBuf>,
    /// The agent's settings.
    pub(crate) settings: AgentSettings,
    /// The vault's latest snapshot from before this computer began to make its own backups. The user is warned that
    /// the name `latest` will no longer refer to it.
    pub(crate) previous_latest_snapshot: Option<ListedSnapshot>,
}

/// The state of this computer before a join, with the methods that change it.
pub(crate) struct LocalSetup<'a> {
    host: HostContext<'a>,
    admission: Admission,
    pub(crate) node: LocalNode<'a>,
    /// The node's state before the join, or `None` if there was no node.
    node_before: Option<NodeInfo>,
    /// The bytes that the node stores, if it answers.
    pub(crate) stored_bytes: Option<u64>,
    /// The vault's folder, which may not be set up yet.
    pub(crate) vault: VaultFolder,
    nightly: NightlyBackup,
    /// Whether a nightly backup would need a new nightly device.
    lacks_nightly_device: bool,
    /// Whether the user has asked to run the node and the agent without a system service.
    no_service: bool,
    /// Set by the replacement of a lost node, if another of the member's nodes earns the vault's share and must keep
    /// doing so.
    pub(crate) is_additional_node: bool,
    /// The capacity of the node that this one replaces, in bytes.
    pub(crate) former_capacity: Option<u64>,
}

impl<'a> LocalSetup<'a> {
    /// Inspects the computer. A new node will use `data`, or be a system service unless that is unwanted or impossible.
    pub(crate) fn survey(
        host: HostContext<'a>,
        admission: Admission,
        data: Option<PathBuf>,
        no_service: bool,
    ) -> Result<Self, SystemError> {
        refuse_sudo()?;
        let node = LocalNode::choose(host, data, no_service)?;
        let waits_for_startup = false;
        let description = node.info_with_usage(waits_for_startup)?;
        let stored_bytes = description.as_ref().and_then(|description| description.held_bytes);
        let node_before = description.map(|description| description.info);
        let vault = host.existing_or_new_vault()?;
        // A member may have a vault without a node. That does not apply if a node was once set up here, even if its
        // data directory has vanished.
        let may_lack_node = vault.is_set_up() && !node.has_known_data_dir && node.missing_folder().is_none();
        check_cluster(&admission, node_before.as_ref(), may_lack_node, &vault)?;
        let nightly = NightlyBackup::of(&vault)?;
        Ok(Self {
            host,
            admission,
            node,
            node_before,
            stored_bytes,
            lacks_nightly_device: !vault.backs_up_itself()? && nightly.lacks_nightly_device()?,
            no_service,
            is_additional_node: false,
            former_capacity: None,
            nightly,
            vault,
        })
    }

    pub(crate) fn host(&self) -> HostContext<'a> {
        self.host
    }

    /// Returns the state of the existing node, if there is one.
    pub(crate) fn existing_node(&self) -> Option<&NodeInfo> {
        self.node_before.as_ref()
    }

    /// Returns whether the computer has a node, or is entitled to one.
    pub(crate) fn may_have_node(&self) -> bool {
        self.node_before.is_some() || !matches!(self.admission, Admission::AlreadyMember)
    }

    /// Returns the existing node's capacity in bytes.
    pub(crate) fn current_capacity(&self) -> Option<u64> {
        self.node_before.as_ref()?.capacity
    }

    /// Returns the folders of the current nightly backup, or `None` if there is no profile yet.
    pub(crate) fn current_folders(&self) -> Result<Option<Vec<PathBuf>>, SystemError> {
        self.nightly.folders()
    }

    /// Returns what a join with these options needs the passphrase for.
    pub(crate) fn passphrase_use(&self, folders: &[PathBuf], locking: Locking) -> Result<PassphraseUse, SystemError> {
        // Without folders the nightly backup ends, and its device is revoked.
        let revokes = self.nightly.revocations.has_pending() || (folders.is_empty() && self.nightly.has_device());
        Ok(match self.vault.needs_passphrase()? {
            Some(true) if self.must_open_vault(folders) || locking == Locking::Yes => PassphraseUse::Opening,
            Some(true) if revokes => PassphraseUse::Revoking,
            _ if self.vault.is_set_up() => PassphraseUse::Nothing,
            _ => PassphraseUse::Protecting,
        })
    }

    /// Returns whether this join will show the recovery sheet.
    pub(crate) fn shows_sheet(&self) -> Result<bool, SystemError> {
        if !self.vault.is_set_up() {
            return Ok(true);
        }
        Ok(!self.sheet_shown_marker().exists() && !self.vault.backs_up_itself()?)
    }

    /// Returns whether the vault exists but was not set up by a join. Locking it could shut out other programs that use
    /// it.
    pub(crate) fn has_vault_set_up_without_wizard(&self) -> bool {
        self.vault.is_set_up() && !self.nightly.profile().exists()
    }

    /// Returns whether a locked computer is getting a new node. Replacing the former node then needs the recovery
    /// phrase.
    pub(crate) fn needs_phrase_for_new_node(&self) -> Result<bool, SystemError> {
        let has_cluster_key = matches!(self.admission, Admission::ByClusterKey(_));
        Ok(self.node_before.is_none()
            && self.may_have_node()
            && !has_cluster_key
            && self.vault.is_locked_without_passphrase()?)
    }

    /// Returns whether this join founds a cluster.
    pub(crate) fn is_founding(&self) -> bool {
        matches!(self.admission, Admission::Founding) && self.node_before.is_none()
    }

    /// Returns whether this join founds a cluster, or resumes a founding that has not created its vault yet.
    pub(crate) fn is_founding_unfinished(&self) -> bool {
        matches!(self.admission, Admission::Founding) && !self.vault.is_set_up()
    }

    /// Returns whether the node will move all its shards to `new_disks`, and give up its other disks.
    pub(crate) fn moves_shards_to(&self, new_disks: NewDisks<'_>) -> bool {
        // A founder may have postponed backups because the only node is on the same disk as the files. A new disk is
        // then meant to replace that disk, even without `moves_shards`.
        let leaves_shared_disk = self.node_before.is_some() && waits_for_first_friend(&self.vault);
        !new_disks.folders.is_empty() && (new_disks.moves_shards || leaves_shared_disk)
    }

    /// Returns the free bytes on the disks that the node will use once it has `new_disks`.
    pub(crate) fn free_space(&self, new_disks: NewDisks<'_>) -> Result<u64, SystemError> {
        // Collect one folder for each disk, so that no disk's space is counted twice.
        let mut distinct_disks: Vec<PathBuf> = Vec::new();
        let mut kept_disks: &[PathBuf] = &[];
        if let Some(node_info) = &self.node_before
            && !self.moves_shards_to(new_disks)
        {
            kept_disks = &node_info.disks;
            if node_info.uses_data_disk {
                distinct_disks.push(self.node.data().into());
            }
        }
        for disk in kept_disks.iter().chain(new_disks.folders).filter(|disk| disk.exists()) {
            if !distinct_disks.iter().any(|counted| os::is_same_disk(counted, disk)) {
                distinct_disks.push(disk.clone());
            }
        }
        self.node.free_space(&distinct_disks)
    }

    /// Returns the path of the `SHEET_SHOWN` marker.
    fn sheet_shown_marker(&self) -> PathBuf {
        self.vault.path().join(SHEET_SHOWN)
    }

    /// Returns whether this join has to open the vault: to create it, to show its sheet, or to add a nightly device.
    fn must_open_vault(&self, folders: &[PathBuf]) -> bool {
        let may_show_sheet = || !self.sheet_shown_marker().exists() && !self.is_added_by_code();
        let adds_nightly_device = self.lacks_nightly_device && !folders.is_empty();
        !self.vault.is_set_up() || may_show_sheet() || adds_nightly_device
    }

    /// Returns whether the vault was added to this computer with a device code: it backs up itself, but is not locked.
    fn is_added_by_code(&self) -> bool {
        let uses_own_key = matches!(self.vault.backs_up_itself(), Ok(true));
        let is_unlocked = matches!(self.vault.is_locked_without_passphrase(), Ok(false));
        uses_own_key && is_unlocked
    }
}

/// Records that the owner has received the recovery sheet.
pub(crate) fn record_sheet_shown(vault: &VaultFolder) -> Result<(), SystemError> {
    let file = vault.path().join(SHEET_SHOWN);
    durable::replace(&file, b"").map_err(write_error(&file))
}

/// Returns how a key file is protected with this passphrase, if any.
pub(crate) fn protection_for_passphrase(passphrase: &Passphrase) -> Protection<'_> {
    passphrase.as_ref().map_or(Protection::Bare, |text| Protection::Passphrase(text, KdfCost::DEFAULT))
}

/// Switches the nightly backup of a newly locked computer to its own key, unless that key has a passphrase.
pub(crate) async fn switch_nightly_backup_to_device_key(
    host: HostContext<'_>,
    vault: &VaultFolder,
) -> Result<(), SystemError> {
    let nightly = NightlyBackup::of(vault)?;
    if vault.is_locked_without_passphrase()? {
        if nightly.has_device() && nightly.profile().exists() {
            nightly.use_computer_key(host)?;
        }
        let passphrase = None;
        nightly.revocations.revoke(host, &passphrase, RevocationCause::Join).await;
    }
    Ok(())
}

/// Fails unless the node, the vault and the invite belong to the same cluster. `may_lack_node` allows a computer that
/// has a vault but no node.
fn check_cluster(
    admission: &Admission,
    node_info: Option<&NodeInfo>,
    may_lack_node: bool,
    vault: &VaultFolder,
) -> Result<(), SystemError> {
    let vault_cluster = if vault.is_set_up() { Some(vault.settings()?.cluster.to_string()) } else { None };
    let expected_cluster = match node_info {
        Some(node_info) => {
            check_admission_of_existing_node(admission, node_info, vault_cluster.as_deref())?;
            Some(node_info.cluster.clone())
        }
        None => match admission {
            Admission::Invited(token) => Some(token.cluster.to_string()),
            // The cluster will be new, so any existing vault fails the comparison below.
            Admission::Founding => None,
            // The key was checked against the vault's cluster.
            Admission::ByClusterKey(_) => return Ok(()),
            Admission::AlreadyMember if may_lack_node => return Ok(()),
            Admission::AlreadyMember => return Err(SystemError::NotInvited),
        },
    };
    if vault_cluster.is_some() && vault_cluster != expected_cluster {
        return Err(SystemError::VaultOfOtherCluster(vault.name().into()));
    }
    Ok(())
}

/// Fails if `admission` contradicts the node that this computer already has. `vault_cluster` is `None` without a vault.
fn check_admission_of_existing_node(
    admission: &Admission,
    node_info: &NodeInfo,
    vault_cluster: Option<&str>,
) -> Result<(), SystemError> {
    match admission {
        Admission::Invited(token) if node_info.cluster != token.cluster.to_string() => {
            Err(SystemError::NodeOfOtherCluster)
        }
        Admission::Founding if !node_info.is_founding_node() => Err(SystemError::AlreadyJoined),
        // Only a founder's node can create a vault without an invite.
        Admission::AlreadyMember if vault_cluster.is_none() && !node_info.is_founding_node() => {
            Err(SystemError::NoVaultYet)
        }
        _ => Ok(()),
    }
}
