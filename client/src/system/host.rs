//! The context that a front end passes to a setup or a leave, and the events that it receives in return.
//!
//! Code in `system` and `operations` never prints. It reports a `SetupEvent`, which the front end puts into words. A
//! *label* is a node's name and short id, as users see it. A *front end* is the command line or the web UI. A *profile*
//! is a backup's configuration file, and a *nightly device* is a key without a passphrase that scheduled backups use.
//! To *lock* a vault is to remove its recovery phrase from this computer.

use std::path::Path;
use std::sync::OnceLock;

use potluck_engine::local::home::{DEFAULT_VAULT, Home, HomeError, VaultFolder};
use potluck_engine::message::Message;
use potluck_engine::session::{Environment, Session, SessionError};
use potluck_engine::tasks::theft::PhraseExposure;
use potluck_engine::tasks::{Observer, waiting};
use potluck_engine::vault::keys::VaultSecret;
use potluck_proto::human::Address;
use potluck_proto::member::LossKind;
use zeroize::Zeroizing;

use super::SystemError;

/// A vault's passphrase. `None` if the vault has none, or if no user is present to type it.
pub(crate) type Passphrase = Option<Zeroizing<String>>;

/// The local computer's vaults and network environment, with the front end's callbacks.
#[derive(Clone, Copy)]
pub(crate) struct HostContext<'a> {
    /// The folder that holds the vaults.
    pub(crate) home: &'a Home,
    /// The name of the vault that the user has selected, if any.
    pub(crate) vault: Option<&'a str>,
    /// That vault's recovery phrase, once the user has entered it.
    pub(crate) recovery_phrase: &'a OnceLock<VaultSecret>,
    pub(crate) environment: &'a Environment,
    /// Receives notice of long waits.
    pub(crate) observer: &'a dyn Observer,
    pub(crate) listener: &'a dyn SetupListener,
}

/// Receives the events of a setup or a leave.
pub(crate) trait SetupListener {
    fn report(&self, notice: SetupEvent<'_>);
}

/// A warning or a progress message for the user. None of these stops the operation.
pub(crate) enum SetupEvent<'a> {
    /// A child process succeeded, but printed these warnings.
    Warnings(&'a str),
    /// A general warning, for example that the vault's state may be out of date.
    Warning(Message),
    /// Friends will contact the founder's node at this address.
    ExternalAddress(&'a Address),
    /// A symlink points outside the backed-up folders, and no user was present to decide about it.
    LinkLeadsOut { link: &'a str, target: &'a str },
    /// A cloud drive or a decrypted view is mounted inside the backed-up folders, and is excluded.
    MountLeftOut(&'a Path),
    /// A new profile excludes at least this many bytes of trash and caches.
    TrashLeftOut { bytes: u64 },
    /// The node has an additional disk. If `moves` is set, its existing shards move there.
    DiskAdded { moves: bool },
    /// This profile does not exclude trash and caches.
    KeepsTrash { profile: &'a Path },
    /// The member with this name already has a vault, and now gets a second one.
    SecondVault(&'a str),
    /// The cluster key could not be removed from the node in `data`.
    ClusterKeyNotRemoved { data: &'a Path, why: SystemError },
    /// The result of revoking the lost computer `name`, with the names of its revoked devices.
    Revoked { name: &'a str, names: Result<Vec<String>, SystemError> },
    /// The agent will revoke the lost computer later. Until then, this computer keeps the recovery phrase.
    RevocationDeferred { name: &'a str, why: SystemError },
    /// After a theft, the vault was searched for its own recovery phrase. `knows_time` is set if the user dated the
    /// theft.
    ExposureSearched { exposure: Result<PhraseExposure, SessionError>, knows_time: bool },
    /// The commands in the lost computer's profile were not adopted. They are saved in this file.
    CommandsLeftOut(&'a Path),
    /// The notification targets were copied from another computer. Holds its name, and a description of the targets.
    NotificationsCopied(Result<Option<(String, String)>, SystemError>),
    /// No nightly device could be added, so the nightly backup uses the computer's own key.
    OwnKeyAtNight(SystemError),
    /// The next steps call sudo, which may ask for a password.
    NeedsSudo,
    /// The computer runs a node, but is configured to sleep. The text says when, and how to change that.
    Sleeps(String),
    /// The user did not see the test notification.
    NotificationUnseen,
    /// The node is about to redeem its invite.
    Joining,
    /// The node in `data` is running, but reaches no other member.
    NodeIsolated { data: &'a Path },
    /// A new vault cannot get a quorum while the nodes with these labels are offline.
    NoQuorum(Vec<String>),
    /// The node contacted a given address. Holds the label of the member that answered.
    MemberContacted(Result<String, SystemError>),
    /// The new node was registered as the vault's. Holds the label of the former node, which now counts as lost.
    NodeReplaced(Result<Option<String>, SessionError>),
    /// The lost node of a two-node cluster was retired. Holds its label.
    NodeRetired(Result<String, SessionError>),
    /// The node with this label was reported as lost or stolen, unless there is a `failure`.
    NodeReported { label: String, fate: LossKind, failure: Option<SessionError> },
    /// The lost computer may have run any of the nodes with these labels, so none was reported.
    NodeAmbiguous { labels: Vec<String>, fate: LossKind },
    /// This computer could not replace the reported node.
    NoSuccessor(SystemError),
    /// A preview of how a change will affect the cluster, with a title.
    Preview(String),
    /// The offered space exceeds the disks' free space, which is this many bytes.
    OfferBeyondDisks(u64),
    /// The file system of `folder` has no permissions. `has_keys` is false if the folder holds only shards.
    NoPermissions { folder: &'a Path, has_keys: bool },
    /// The unused half of the invite (for a node, or for a vault) could not be invalidated.
    TokenStillValid(SessionError),
    /// An existing vault was opened.
    Opened(&'a Session),
    /// The cluster has only one node. If `spreads` is set, the nightly backup adds redundancy once there are more.
    NoRedundancy { spreads: bool },
    /// Locking failed, so the computer keeps the recovery phrase and gets a nightly device.
    NotLocked(SessionError),
    /// The agent will not start after a reboot, because there is no service manager or the installation failed.
    NoAgentService(Option<SystemError>),
    /// The user may have scheduled the nightly backup with cron or launchd, and should remove that job.
    ForeignScheduler,
    /// The nightly device cannot be revoked, because its folder is too damaged to identify it.
    UnknownDevice(SessionError),
    /// A former nightly device of `vault` is not revoked yet. Repeating the command retries that.
    NotRevoked { vault: &'a VaultFolder, why: SystemError, after: RevocationCause },
}

/// The command during which a nightly device could not be revoked.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RevocationCause {
    Join,
    JoinWithoutFolders,
    Leave,
}

impl HostContext<'_> {
    /// Returns the selected vault, or else the only or the default one.
    pub(crate) fn folder(&self) -> Result<VaultFolder, SessionError> {
        Ok(self.home.only_or_default(self.vault)?)
    }

    /// Like `folder`, but if that vault does not exist, returns the folder in which a setup would create it.
    pub(crate) fn chosen_vault(&self) -> Result<VaultFolder, SystemError> {
        match self.folder() {
            Err(SessionError::Home(HomeError::NoVault(_) | HomeError::Unknown { .. })) => {
                Ok(self.home.vault(self.vault.unwrap_or(DEFAULT_VAULT))?)
            }
            found => Ok(found?),
        }
    }

    pub(crate) fn has_vault(&self) -> bool {
        self.folder().is_ok()
    }

    /// Opens `vault`, and unlocks it if the user has entered the recovery phrase.
    pub(crate) async fn open(&self, vault: &VaultFolder, passphrase: &Passphrase) -> Result<Session, SessionError> {
        let open = Session::open(self.environment, vault.clone(), passphrase.as_ref().map(|text| text.as_str()));
        let session = waiting(self.observer, "any node of the cluster to answer", open).await?;
        self.listener.report(SetupEvent::Opened(&session));
        self.unlock(&session).map(|()| session)
    }

    pub(crate) fn unlock(&self, session: &Session) -> Result<(), SessionError> {
        self.recovery_phrase.get().cloned().map_or(Ok(()), |words| session.access().provide_phrase(words))
    }
}

/// Fails under sudo, where a new vault would belong to root.
pub(crate) fn refuse_sudo() -> Result<(), SystemError> {
    match std::env::var("SUDO_USER") {
        Ok(user) if user != "root" && crate::os::is_root() => Err(SystemError::UnderSudo),
        _ => Ok(()),
    }
}
