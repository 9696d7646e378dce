//! The surroundings of a join or a leave, and what they tell their front end on the way.

use std::path::Path;
use std::sync::OnceLock;

use potluck_engine::message::Message;
use potluck_engine::session::home::DEFAULT_VAULT;
use potluck_engine::session::{Environment, Home, HomeError, Session, SessionError, VaultFolder};
use potluck_engine::tasks::theft::Exposure;
use potluck_engine::tasks::{Observer, waiting};
use potluck_engine::vault::keys::VaultSecret;
use potluck_proto::human::Address;
use potluck_proto::member::Fate;
use zeroize::Zeroizing;

use super::MachineError;

/// A vault's passphrase. `None` if it has none, or if there is nobody to ask.
pub(crate) type Passphrase = Option<Zeroizing<String>>;

/// This machine, as a front end sees it.
#[derive(Clone, Copy)]
pub(crate) struct Host<'a> {
    /// The folder of the vaults.
    pub(crate) home: &'a Home,
    /// The vault that the user has named.
    pub(crate) vault: Option<&'a str>,
    /// Its words, once the user has given them.
    pub(crate) words: &'a OnceLock<VaultSecret>,
    pub(crate) environment: &'a Environment,
    /// Hears of long waits.
    pub(crate) observer: &'a dyn Observer,
    pub(crate) listener: &'a dyn Listener,
}

/// Hears the notices of a join or a leave.
pub(crate) trait Listener {
    fn tell(&self, notice: Notice<'_>);
}

/// Something that the user should hear. The work goes on after each of these.
pub(crate) enum Notice<'a> {
    /// Another process has succeeded, with these lines of warnings.
    Warnings(&'a str),
    /// The vault's state may not be the newest.
    Doubt(Message),
    /// Friends will look for a founder at this place.
    Door(&'a Address),
    /// A link leads out of the folders that are kept, and nobody could be asked.
    LinkLeadsOut { link: &'a str, target: &'a str },
    /// A cloud or a decrypted view is mounted in the folders that are kept.
    MountLeftOut(&'a Path),
    /// A new set-up leaves out at least so much trash and caches.
    TrashLeftOut { bytes: u64 },
    /// The node has a further disk, to which it perhaps `moves` its shards.
    DiskAdded { moves: bool },
    /// This profile leaves out no known paths.
    KeepsTrash { profile: &'a Path },
    /// The member of this name has a vault already, and gets another.
    SecondVault(&'a str),
    /// The cluster's key could not be taken off the node in `data`.
    KeyStays { data: &'a Path, why: MachineError },
    /// The lost computer of this `name` had the devices with these `names`, which are revoked.
    ShutOut { name: &'a str, names: Result<Vec<String>, MachineError> },
    /// The agent will shut that computer out. This one has the words until then.
    ShutOutLater { name: &'a str, why: MachineError },
    /// After a theft, the vault was searched for its words. The user `knows_time` of the theft, or does not.
    Searched { exposure: Result<Exposure, SessionError>, knows_time: bool },
    /// The commands of a lost computer's profile do not run. This file has them.
    CommandsLeftOut(&'a Path),
    /// Notices go where those of the computer of this name go, which is said in words.
    NoticesTaken(Result<Option<(String, String)>, MachineError>),
    /// No device for the night could be added now, so the machine's own key serves.
    OwnKeyAtNight(MachineError),
    /// The next steps call sudo, which may ask for a password.
    NeedsSudo,
    /// The machine gives space, and falls asleep. The text says when, and where to change that.
    Sleeps(String),
    /// The user has not seen the desktop's test notice.
    Unseen,
    /// The node redeems its token now.
    Joining,
    /// The node in `data` runs, and reaches no other member.
    CutOff { data: &'a Path },
    /// Without the machines with these labels, a new vault lacks its first quorum.
    TooFew(Vec<String>),
    /// The node has looked for a member at a given address, and has found the one with this label.
    Met(Result<String, MachineError>),
    /// The inviter was told that this is a vault's new machine. The former one with this label counts as lost.
    CameBack(Result<Option<String>, SessionError>),
    /// The lost machine of a cluster of two, by its label.
    MachineRetired(Result<String, SessionError>),
    /// The cluster is told of the machine with this label, unless there is a `failure`.
    MachineReported { label: String, fate: Fate, failure: Option<SessionError> },
    /// The lost computer may have run one of the machines with these labels.
    MachineUnclear { labels: Vec<String>, fate: Fate },
    /// This computer has not taken the reported machine's place.
    NoSuccessor(MachineError),
    /// What a change will do to the cluster, under a title.
    Foreseen(String),
    /// More space is offered than these bytes, which the disks have room for.
    OfferBeyondDisks(u64),
    /// The file system of this `folder` has no modes. It `has_keys`, or only shards.
    NoModes { folder: &'a Path, has_keys: bool },
    /// The unused half of the token could not be voided.
    TokenLives(SessionError),
    /// A vault that was set up before is open.
    Opened(&'a Session),
    /// The cluster has one machine. The nightly backup `spreads` the data once it has more, unless it lacks the key.
    NoSpareCopy { spreads: bool },
    /// The machine keeps the vault's words, and gets a nightly device.
    NotLocked(SessionError),
    /// The agent runs only until the machine stops: there is no service, or installing it has failed.
    NoAgentService(Option<MachineError>),
    /// The nightly backup ends or goes to the agent, and had no timer of ours. The user may have scheduled it.
    ForeignScheduler,
    /// The nightly device's folder is too damaged to name the device that is to be revoked.
    UnknownDevice(SessionError),
    /// A former nightly device of this `vault` is not revoked yet. The same call tries it again.
    NotRevoked { vault: &'a VaultFolder, why: MachineError, after: Occasion },
}

/// What was asked for when a nightly device could not be revoked.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Occasion {
    Join,
    JoinWithoutFolders,
    Leave,
}

impl Host<'_> {
    /// The vault that is meant.
    pub(crate) fn folder(&self) -> Result<VaultFolder, SessionError> {
        Ok(self.home.only_or_default(self.vault)?)
    }

    /// The same, or the one that a set-up would make.
    pub(crate) fn chosen_vault(&self) -> Result<VaultFolder, MachineError> {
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

    pub(crate) async fn open(&self, vault: &VaultFolder, passphrase: &Passphrase) -> Result<Session, SessionError> {
        let open = Session::open(self.environment, vault.clone(), passphrase.as_ref().map(|text| text.as_str()));
        let session = waiting(self.observer, "any node of the cluster to answer", open).await?;
        self.listener.tell(Notice::Opened(&session));
        self.unlock(&session).map(|()| session)
    }

    pub(crate) fn unlock(&self, session: &Session) -> Result<(), SessionError> {
        self.words.get().cloned().map_or(Ok(()), |words| session.unlock(words))
    }
}

/// Under sudo the vault would become root's.
pub(crate) fn refuse_sudo() -> Result<(), MachineError> {
    match std::env::var("SUDO_USER") {
        Ok(user) if user != "root" && crate::os::is_root() => Err(MachineError::UnderSudo),
        _ => Ok(()),
    }
}
