//! The warnings and progress messages of a setup or a leave. The command line or the web UI puts them into words.
//!
//! A *label* is a node's name and short id, as users see it. A *profile* is a backup's configuration file. A *nightly
//! device* is a key without a passphrase that scheduled backups use.

use std::path::Path;

use potluck_engine::local::home::VaultFolder;
use potluck_engine::message::Message;
use potluck_engine::recovery::RevocationOutcome;
use potluck_engine::session::{Session, SessionError};
use potluck_engine::tasks::theft::PhraseExposure;
use potluck_proto::human::Address;
use potluck_proto::member::LossKind;

use crate::system::SystemError;

/// Receives the events of a setup or a leave.
pub(crate) trait SetupListener {
    fn report(&self, notice: SetupEvent<'_>);
}

/// A warning or a progress message for the user. None of these stops the operation.
pub(crate) enum SetupEvent<'a> {
    /// A child process succeeded, but printed these warnings.
    ChildWarnings(&'a str),
    /// A general warning, for example that the vault's state may be out of date.
    Warning(Message),
    /// Friends will contact the founder's node at this address.
    ExternalAddress(&'a Address),
    /// A symlink points outside the backed-up folders, and no user was present to decide about it.
    SymlinkOutsideBackup { link: &'a str, target: &'a str },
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
    /// The result of revoking the lost computer `name`.
    Revoked { name: &'a str, outcome: Result<RevocationOutcome, SystemError> },
    /// The agent will revoke the lost computer later. Until then, this computer keeps the recovery phrase.
    RevocationDeferred { name: &'a str, why: SystemError },
    /// After a theft, the vault's files were searched for the recovery phrase, which the thief could have read there.
    /// `knows_time` is set if the user dated the theft.
    PhraseExposureSearched { exposure: Result<PhraseExposure, SessionError>, knows_time: bool },
    /// The commands in the lost computer's profile were not adopted. They are saved in this file.
    CommandsLeftOut(&'a Path),
    /// The notification targets were copied from another computer. Holds its name, and a description of the targets.
    NotificationsCopied(Result<Option<(String, String)>, SystemError>),
    /// No nightly device could be added, so the nightly backup uses the computer's own key.
    NightlyDeviceNotAdded(SystemError),
    /// The next steps call sudo, which may ask for a password.
    NeedsSudo,
    /// The computer runs a node, but is configured to sleep. The text says when, and how to change that.
    ComputerSleeps(String),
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
    /// The new node now earns the vault's share. Holds the label of the former node, which counts as lost.
    NodeReplaced(Result<Option<String>, SessionError>),
    /// The lost node of a two-node cluster was retired. Holds its label.
    NodeRetired(Result<String, SessionError>),
    /// The node with this label was reported as lost or stolen, unless there is a `failure`.
    NodeReported { label: String, fate: LossKind, failure: Option<SessionError> },
    /// The lost computer may have run any of the nodes with these labels, so none was reported.
    LostNodeAmbiguous { labels: Vec<String>, fate: LossKind },
    /// This computer could not replace the reported node.
    NodeNotReplaced(SystemError),
    /// A preview of how a change will affect the cluster, with a title.
    Preview(String),
    /// The offered space exceeds the disks' free space, which is this many bytes.
    OfferExceedsDisks(u64),
    /// The file system of `folder` has no permissions. `has_keys` is false if the folder holds only shards.
    NoPermissions { folder: &'a Path, has_keys: bool },
    /// An invite admits one node and one vault. The part that this setup has not used could not be invalidated.
    TokenStillValid(SessionError),
    /// An existing vault was opened.
    VaultOpened(&'a Session),
    /// The cluster has only one node. If `spreads` is set, the nightly backup adds redundancy once there are more.
    NoRedundancy { spreads: bool },
    /// Locking failed, so the computer keeps the recovery phrase and gets a nightly device.
    NotLocked(SessionError),
    /// The agent will not start after a reboot, because there is no service manager or the installation failed.
    NoAgentService(Option<SystemError>),
    /// The user may have scheduled the nightly backup with cron or launchd, and should remove that job.
    ManualScheduleMayRemain,
    /// The nightly device cannot be revoked, because its folder is too damaged to identify it.
    NightlyDeviceUnidentified(SessionError),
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
