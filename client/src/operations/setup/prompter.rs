//! The questions of the setup wizard, their answers, and the `Prompter` trait through which a front end presents them.
//!
//! Answers are unvalidated user input. `Wizard` repeats a question until a validator accepts the answer, and passes the
//! *rejection* of the previous answer to the prompter. The serde names are an interface to the web UI's scripts.
//!
//! The *recovery sheet* is the paper with a vault's 24-word recovery phrase. The *cluster key*, also 24 words, lets the
//! founder administer the cluster. To *lock* a vault is to remove its phrase from this computer.

use std::path::PathBuf;

use potluck_engine::local::home::VaultFolder;
use potluck_engine::message::Message;
use potluck_engine::vault::keys::VaultSecret;
use potluck_engine::vault::sheet::RecoverySheet;
use potluck_proto::capacity::cluster::OfferEstimate;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::system::error::SystemError;
use crate::system::host::Passphrase;
use crate::system::join::PassphraseUse;
use crate::system::node::LocalNode;

/// A front end of the setup wizard. It presents questions and secrets, and decides nothing.
///
/// Each `rejection` parameter explains what was wrong with the previous answer to the same question.
pub(crate) trait Prompter {
    type Error: From<SystemError>;

    fn confirm(&self, question: YesNoQuestion<'_>) -> Result<bool, Self::Error>;

    fn ask_text(
        &self,
        question: TextQuestion<'_>,
        rejection: Option<&SystemError>,
    ) -> Result<Zeroizing<String>, Self::Error>;

    /// Asks which kind of setup to run.
    fn ask_mode(&self, rejection: Option<&SystemError>) -> Result<ModeAnswer, Self::Error>;

    /// Asks for the recovery phrase or the whole sheet. `needs_address` is set if no member's address is known.
    fn ask_recovery_phrase(
        &self,
        needs_address: bool,
        rejection: Option<&SystemError>,
    ) -> Result<RecoveryPhraseAnswer, Self::Error>;

    fn ask_lost_computer(
        &self,
        question: LostComputerQuestion<'_>,
        rejection: Option<&SystemError>,
    ) -> Result<LostComputerAnswer, Self::Error>;

    /// Shows the plan of a recovery, and asks whether to begin it.
    fn ask_recovery(
        &self,
        plan: &RecoveryPreview,
        rejection: Option<&SystemError>,
    ) -> Result<RecoveryAnswer, Self::Error>;

    fn ask_folders(
        &self,
        question: FoldersQuestion<'_>,
        rejection: Option<&SystemError>,
    ) -> Result<FoldersAnswer, Self::Error>;

    /// Asks a founder what to do about an only node that would share a disk with the backed-up files.
    fn ask_shared_disk(&self, rejection: Option<&SystemError>) -> Result<SharedDiskAnswer, Self::Error>;

    /// Fails if `vault` is new and its recovery sheet could not be delivered to the user.
    fn check_can_deliver_sheet(&self, vault: &VaultFolder) -> Result<(), Self::Error>;

    /// Obtains the recovery phrase of a local vault, either `for_locking` it or for giving it a new node or key.
    fn ask_phrase_of_local_vault(&self, for_locking: bool) -> Result<VaultSecret, Self::Error>;

    /// Obtains the vault's passphrase. The user is asked to choose a new one only if `may_ask` is set.
    fn passphrase(&self, purpose: PassphraseUse, vault: &VaultFolder, may_ask: bool)
    -> Result<Passphrase, Self::Error>;

    /// Delivers the recovery sheet to the user. Returns whether the phrase is now safe outside this computer. `is_new`
    /// is false if an earlier run created the vault, so that the user may already have the sheet.
    fn deliver_sheet(&self, sheet: &RecoverySheet, is_new: bool) -> Result<bool, Self::Error>;

    /// Delivers the cluster key to the user. Returns its words if they are now safe outside this computer.
    fn deliver_cluster_key(&self, node: &LocalNode<'_>) -> Result<Option<Zeroizing<String>>, Self::Error>;
}

/// A question that is answered with yes or no.
#[derive(Clone, Copy, Serialize)]
#[serde(tag = "ask")]
pub(crate) enum YesNoQuestion<'a> {
    /// The invited member already has a vault. Should it be recovered?
    #[serde(rename = "earlier")]
    RecoverExistingVault { name: &'a str },
    /// May the public DHT be searched for the cluster?
    #[serde(rename = "search-dht")]
    SearchDht { terms: &'a str },
    /// Has the separate disk that holds `folder` survived the loss of the computer? `is_likely` is set for an external
    /// disk.
    #[serde(rename = "disk")]
    DiskSurvived { folder: &'a str, bytes: u64, is_likely: bool },
    /// Should the target of this symlink be backed up too?
    #[serde(rename = "link")]
    KeepLinkTarget { link: &'a str, target: &'a str },
    /// Should the node's capacity be changed despite these harmful consequences?
    #[serde(rename = "harm")]
    AcceptHarm { consequences: &'a str },
    /// Did the desktop show the test notification?
    #[serde(rename = "seen")]
    SawNotification,
    /// May the node ask the router to forward a port?
    #[serde(rename = "router")]
    MapPort,
    /// Should the node publish its address on the DHT?
    #[serde(rename = "dht")]
    PublishOnDht { terms: &'a str },
}

/// A question that is answered with one text, which may be empty.
#[derive(Clone, Copy, Serialize)]
#[serde(tag = "ask")]
pub(crate) enum TextQuestion<'a> {
    /// The address of any member of the cluster.
    #[serde(rename = "address")]
    MemberAddress,
    /// The amount of space to offer.
    #[serde(rename = "space")]
    Space(&'a SpaceOffers),
    /// The words of the cluster key, because no node can invite this one. Without them, no node is created for now.
    #[serde(rename = "cluster-key")]
    ClusterKey,
    /// The LAN's external address. `forward` explains how to forward the port, and `has_refused` is set if the router
    /// has refused to do that automatically.
    #[serde(rename = "door")]
    ExternalAddress { forward: &'a str, has_refused: bool },
}

/// The kinds of setup that the user can pick.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ModeChoice {
    /// Join a cluster with an invite.
    Invited,
    /// Add another computer to an existing vault.
    Another,
    /// Recover the files of a lost computer.
    Lost,
    /// Replace a computer that still works.
    Replaces,
    /// Found a new cluster.
    Found,
}

pub(crate) struct ModeAnswer {
    pub(crate) choice: Option<ModeChoice>,
    /// The invite token or the device code, if any.
    pub(crate) token: Zeroizing<String>,
}

pub(crate) struct RecoveryPhraseAnswer {
    /// The 24 words, or the text of the whole sheet.
    pub(crate) text: Zeroizing<String>,
    /// A member's address, or an empty string.
    pub(crate) address: String,
}

/// Which computer is lost, and whether it was stolen.
#[derive(Clone, Copy, Serialize)]
pub(crate) struct LostComputerQuestion<'a> {
    pub(crate) computers: &'a [ComputerSummary],
    pub(crate) asks_which: bool,
    pub(crate) asks_theft: bool,
    /// The other computer still works, and is being replaced.
    pub(crate) replaces: bool,
}

pub(crate) struct LostComputerAnswer {
    /// An index into the question's computers, or `None` if none of them is lost.
    pub(crate) index: Option<usize>,
    pub(crate) was_stolen: bool,
    /// The time when a stolen computer was last safe, or an empty string if that is unknown.
    pub(crate) last_safe_at: String,
}

pub(crate) enum RecoveryAnswer {
    /// Begin the recovery. `allows_commands` consents to the plan's `commands`.
    Begin {
        allows_commands: bool,
    },
    /// Plan again with this folder as the target.
    OtherTarget(String),
    /// Plan again with the backup that has this id.
    OtherBackup(String),
    Cancel,
}

/// The member's name and the folders to back up. Each is asked for only if it has a default.
#[derive(Clone, Copy)]
pub(crate) struct FoldersQuestion<'a> {
    pub(crate) default_name: Option<&'a str>,
    pub(crate) default_folders: Option<&'a [PathBuf]>,
}

#[derive(Default)]
pub(crate) struct FoldersAnswer {
    pub(crate) name: String,
    /// Each entry is one path, or a typed list of paths.
    pub(crate) folders: Vec<String>,
    pub(crate) excluded: Vec<PathBuf>,
}

/// What a founder does if the only node would share a disk with the backed-up files.
pub(crate) enum SharedDiskAnswer {
    BackUpNow,
    /// Start the backups only when a second node has joined.
    WaitForFriend,
    /// Store the node's shards in this folder on another disk.
    UseDisk(String),
}

/// A computer that has backed up into the vault.
#[derive(Serialize)]
pub(crate) struct ComputerSummary {
    pub(crate) name: String,
    /// The id prefix of its last snapshot, and that snapshot's time in milliseconds since 1970.
    pub(crate) snapshot: String,
    pub(crate) time_ms: u64,
    pub(crate) bytes: u64,
    pub(crate) folders: Vec<String>,
    /// Such as "shut out already".
    pub(crate) remark: Option<&'static str>,
}

/// One of a computer's backups.
#[derive(Serialize)]
pub(crate) struct BackupSummary {
    pub(crate) id: String,
    pub(crate) time_ms: u64,
    pub(crate) bytes: u64,
    /// The number of files that a mass deletion removed after this backup, if the planned recovery would not restore
    /// them.
    pub(crate) lost_after: Option<u64>,
}

/// The plan of a recovery, as the user sees it.
#[derive(Serialize)]
pub(crate) struct RecoveryPreview {
    /// The lost computer's name, and the time of the backup to restore.
    pub(crate) name: String,
    pub(crate) time_ms: u64,
    /// Whether the lost computer is already revoked. If not, it is revoked when the recovery begins.
    pub(crate) is_shut_out: bool,
    /// The old computer still works, and is revoked only after its last backup.
    pub(crate) replaces: bool,
    /// The backups that the user can choose from, newest first.
    pub(crate) backups: Vec<BackupSummary>,
    /// The user must decide whether to go back to a backup from before a mass deletion.
    pub(crate) asks_backup: bool,
    /// Warnings about what will not be restored.
    pub(crate) notes: Vec<Message>,
    /// The original path and the local target of each folder.
    pub(crate) moves: Vec<(String, String)>,
    /// The folder for restored files whose target paths already exist.
    pub(crate) aside: String,
    /// The size of the files, and the free space in the target folder, in bytes.
    pub(crate) bytes: u64,
    pub(crate) free: u64,
    /// Describes which settings are restored, and which are not.
    pub(crate) settings: Vec<Message>,
    /// The part of the profile that could run a command, write a file or delete backups. It may be empty.
    pub(crate) commands: String,
}

/// The figures that help a user decide how much space to offer. Sizes are in bytes.
#[derive(Serialize)]
pub(crate) struct SpaceOffers {
    /// The size of the chosen folders, and whether all of them were measured.
    pub(crate) need: u64,
    pub(crate) is_measured: bool,
    /// The duration of the first backup in seconds, on uplinks of 10 and 40 Mbit/s.
    pub(crate) seconds: [u64; 2],
    /// The largest possible offer.
    pub(crate) free: u64,
    pub(crate) default: u64,
    pub(crate) may_give_nothing: bool,
    /// Suggested offers with their effects, smallest first. Empty if the other members are unknown.
    pub(crate) prospects: Vec<OfferEstimate>,
    /// A sentence with the assumptions behind `prospects`, or an empty string.
    pub(crate) premise: &'static str,
}

/// Rejects an answer with a message that suits both front ends.
pub(super) fn reject<T>(why: impl std::fmt::Display) -> Result<T, SystemError> {
    Err(SystemError::Refused(Message::plain(why)))
}

/// Calls `ask` until `validate` accepts its answer. `ask` receives the rejection of the previous answer, if any.
///
/// The setup wizard and the forms of the web UI share this loop.
pub(crate) fn ask_until_valid<Answer, Value, Rejection, Error>(
    mut rejection: Option<Rejection>,
    ask: impl Fn(Option<Rejection>) -> Result<Answer, Error>,
    validate: impl Fn(Answer) -> Result<Value, Rejection>,
) -> Result<Value, Error> {
    loop {
        match validate(ask(rejection)?) {
            Ok(value) => return Ok(value),
            Err(why) => rejection = Some(why),
        }
    }
}

/// Asks the setup's questions through a prompter, and validates the answers.
pub(super) struct Wizard<'a, P> {
    pub(super) prompter: &'a P,
    /// Whether a user is present to answer questions.
    pub(super) is_interactive: bool,
}

impl<P: Prompter> Wizard<'_, P> {
    pub(super) fn confirm(&self, question: YesNoQuestion<'_>) -> Result<bool, P::Error> {
        self.prompter.confirm(question)
    }

    /// Asks `question` until `validate` accepts the text.
    pub(super) fn ask_text<T>(
        &self,
        question: TextQuestion<'_>,
        validate: impl Fn(Zeroizing<String>) -> Result<T, SystemError>,
    ) -> Result<T, P::Error> {
        self.ask(|prompter, rejection| prompter.ask_text(question, rejection), validate)
    }

    /// Calls `ask` until `validate` accepts the answer. In a non-interactive run, the first rejection ends the setup.
    pub(super) fn ask<A, T>(
        &self,
        ask: impl Fn(&P, Option<&SystemError>) -> Result<A, P::Error>,
        validate: impl Fn(A) -> Result<T, SystemError>,
    ) -> Result<T, P::Error> {
        self.ask_again(None, ask, validate)
    }

    /// Like `ask`, but starts with the `rejection` of an earlier answer.
    pub(super) fn ask_again<A, T>(
        &self,
        rejection: Option<SystemError>,
        ask: impl Fn(&P, Option<&SystemError>) -> Result<A, P::Error>,
        validate: impl Fn(A) -> Result<T, SystemError>,
    ) -> Result<T, P::Error> {
        let ask_user = |rejection: Option<SystemError>| match rejection {
            Some(error) if !self.is_interactive => Err(error.into()),
            rejection => ask(self.prompter, rejection.as_ref()),
        };
        ask_until_valid(rejection, ask_user, validate)
    }
}
