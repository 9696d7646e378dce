//! From nothing to a node, a vault and a nightly backup.
//!
//! [`Join::survey`] changes nothing, so a front end can ask all its questions first. Each step of [`Join::run`] looks
//! at what is there already. So it can be stopped anywhere, and a later run changes only what it is asked to.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use potluck_engine::archive::readable_snapshots;
use potluck_engine::cluster::address::NodeAddress;
use potluck_engine::nightly::Settings;
use potluck_engine::recovery::{Recovery, ShutOut};
use potluck_engine::session::{Choices, ListedSnapshot, Session, SessionError, VaultFolder, latest};
use potluck_engine::tasks::waiting;
use potluck_engine::vault::keyfile::{Cost, Protection};
use potluck_engine::vault::sheet::RecoverySheet;
use potluck_node::admin::{About, Admits, Decision, InviteTerms, Readmission, Request, Setting};
use potluck_proto::human::{Address, ByteSize};
use potluck_proto::invite::{Invitation, ShortToken};
use potluck_sys::{durable, os};

use super::agent::{self, OwnAgent};
use super::container;
use super::error::{MachineError, step, unwritten};
use super::host::{Host, Notice, Occasion, Passphrase, refuse_sudo};
use super::nightly::Nightly;
use super::node::OwnNode;
use super::os::service;

/// An empty file that is there once the owner has the recovery sheet.
const SHEET_SHOWN: &str = "sheet.shown";

/// How this machine gets into a cluster.
#[derive(Clone)]
pub(crate) enum Admission {
    Founding,
    Invited(ShortToken),
    /// Its member has the cluster's key, and needs no invite.
    ByClusterKey(Readmission),
    /// It is in one.
    Known,
}

/// The user's choices.
#[derive(Default)]
pub(crate) struct JoinOptions {
    /// With none, the machine gets no node.
    pub(crate) space: ByteSize,
    /// Folders on further disks for the shards.
    pub(crate) disks: Vec<PathBuf>,
    /// All shards move to those disks.
    pub(crate) moves: bool,
    /// Further settings of the node.
    pub(crate) settings: Vec<(Setting, String)>,
    /// What is backed up every night. With none, the nightly backup ends.
    pub(crate) folders: Vec<PathBuf>,
    /// The hour and minute of that backup. Default: as before.
    pub(crate) time: Option<(u8, u8)>,
    pub(crate) passphrase: Passphrase,
    pub(crate) locking: Locking,
    /// What the nightly backup leaves out, such as the files with the sheet and the passphrase.
    pub(crate) secrets: Vec<PathBuf>,
    /// The nightly backups begin when the cluster has a second machine.
    pub(crate) awaits_friend: bool,
}

/// Whether a run takes the words off this machine.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Locking {
    #[default]
    No,
    /// If the user has just written them down, and the cluster allows it.
    IfNew,
    /// The run fails otherwise. The user has shown the words, or gets them in this run.
    Yes,
}

/// What a run needs the vault's passphrase for.
pub(crate) enum PassphraseUse {
    Nothing,
    /// The vault is new, and may get one.
    Protecting,
    Opening,
    /// Revoking a nightly device, which can also wait for a later run.
    Revoking,
}

/// What the user has to write down.
pub(crate) struct Secrets {
    pub(crate) sheet: RecoverySheet,
    /// If not, an earlier run has made the vault, and the user may have the words already.
    pub(crate) is_new: bool,
    /// The node has the cluster's key: see [`OwnNode::cluster_key`].
    pub(crate) governs: bool,
}

/// The outcome of a join.
pub(crate) struct Joined {
    /// `None` if the machine gives no space.
    pub(crate) about: Option<About>,
    /// The profile of the nightly backup, if there is one.
    pub(crate) profile: Option<PathBuf>,
    /// Those of the agent.
    pub(crate) settings: Settings,
    /// The snapshot that was the latest until this machine began its own backups.
    pub(crate) former_latest: Option<ListedSnapshot>,
}

/// This machine before a join.
pub(crate) struct Join<'a> {
    host: Host<'a>,
    admission: Admission,
    pub(crate) node: OwnNode<'a>,
    about: Option<About>,
    /// The bytes that the node holds, if it answers.
    pub(crate) held_bytes: Option<u64>,
    /// It need not be set up.
    pub(crate) vault: VaultFolder,
    nightly: Nightly,
    lacks_device: bool,
    no_service: bool,
    /// The machine that has joined with the vault still counts, even if it is off now.
    pub(crate) is_further_machine: bool,
    /// The bytes that the node has given whose place this one takes.
    pub(crate) former_space: Option<u64>,
}

impl<'a> Join<'a> {
    /// Finds what is there. A new node will live in `data`, or be a service unless that is unwanted or impossible.
    pub(crate) fn survey(
        host: Host<'a>,
        admission: Admission,
        data: Option<PathBuf>,
        no_service: bool,
    ) -> Result<Self, MachineError> {
        refuse_sudo()?;
        let node = OwnNode::choose(host, data, no_service)?;
        let facts = node.facts(false)?;
        let held_bytes = facts.as_ref().and_then(|facts| facts.held_bytes);
        let about = facts.map(|facts| facts.about);
        let vault = host.chosen_vault()?;
        // A node whose folder is gone must not pass for a computer that gives no space.
        let may_lack_node = vault.is_set_up() && !node.is_meant && node.missing_folder().is_none();
        check_cluster(&admission, (about.as_ref(), may_lack_node), &vault)?;
        let nightly = Nightly::of(&vault)?;
        Ok(Self {
            host,
            admission,
            node,
            about,
            held_bytes,
            lacks_device: !vault.backs_up_itself()? && nightly.lacks_device(&vault)?,
            no_service,
            is_further_machine: false,
            former_space: None,
            nightly,
            vault,
        })
    }

    pub(crate) fn host(&self) -> Host<'a> {
        self.host
    }

    /// Its node, if it has one.
    pub(crate) fn about(&self) -> Option<&About> {
        self.about.as_ref()
    }

    /// Whether it has a node, or the right to one.
    pub(crate) fn may_have_node(&self) -> bool {
        self.about.is_some() || !matches!(self.admission, Admission::Known)
    }

    /// The bytes that the node gives now.
    pub(crate) fn present_space(&self) -> Option<u64> {
        self.about.as_ref()?.capacity
    }

    /// The folders that are kept now; `None` if that was never asked.
    pub(crate) fn present_folders(&self) -> Result<Option<Vec<PathBuf>>, MachineError> {
        self.nightly.folders()
    }

    /// What a run with these folders needs a passphrase for.
    pub(crate) fn passphrase_use(&self, folders: &[PathBuf], locking: Locking) -> Result<PassphraseUse, MachineError> {
        let revokes = self.nightly.retiring.is_any() || (folders.is_empty() && self.nightly.has_device());
        Ok(match self.vault.needs_passphrase()? {
            Some(true) if self.needs_vault(folders) || locking == Locking::Yes => PassphraseUse::Opening,
            Some(true) if revokes => PassphraseUse::Revoking,
            _ if self.vault.is_set_up() => PassphraseUse::Nothing,
            _ => PassphraseUse::Protecting,
        })
    }

    /// Whether this run shows the recovery sheet.
    pub(crate) fn hands_over(&self) -> Result<bool, MachineError> {
        Ok(!self.vault.is_set_up() || !(self.sheet_shown().exists() || self.vault.backs_up_itself()?))
    }

    /// Whether the vault was not made by a join. Older programs may use it, which a lock would shut out.
    pub(crate) fn has_older_vault(&self) -> bool {
        self.vault.is_set_up() && !self.nightly.profile().exists()
    }

    /// Whether a locked machine gets a new node. Only the words can say that it takes the former one's place.
    pub(crate) fn returns_locked(&self) -> Result<bool, MachineError> {
        let has_cluster_key = matches!(self.admission, Admission::ByClusterKey(_));
        Ok(self.about.is_none() && self.may_have_node() && !has_cluster_key && self.vault.has_one_key()?)
    }

    /// Whether this run founds a cluster.
    pub(crate) fn founds(&self) -> bool {
        matches!(self.admission, Admission::Founding) && self.about.is_none()
    }

    /// Whether this run founds a cluster, or goes on with a founding that has no vault yet.
    pub(crate) fn is_founding_unfinished(&self) -> bool {
        matches!(self.admission, Admission::Founding) && !self.vault.is_set_up()
    }

    /// Free bytes on the node's disks, with these new ones.
    pub(crate) fn free(&self, disks: &[PathBuf]) -> Result<u64, MachineError> {
        let mut all: Vec<PathBuf> = Vec::new();
        for disk in self.about.iter().flat_map(|about| &about.disks).chain(disks).filter(|disk| disk.exists()) {
            if !all.iter().any(|other| os::is_same_disk(other, disk)) {
                all.push(disk.clone());
            }
        }
        self.node.free(&all)
    }

    /// Sets up all that follows [`Join::start_node`], but makes no backup. Each run calls `hand_over`, until that has
    /// succeeded once. It returns whether the words are safe elsewhere.
    pub(crate) async fn run<E: From<MachineError>>(
        &self,
        about: Option<About>,
        options: &JoinOptions,
        hand_over: impl FnOnce(Secrets) -> Result<bool, E>,
    ) -> Result<Joined, E> {
        let Self { host, nightly, .. } = self;
        let JoinOptions { folders, passphrase, .. } = options;
        let is_new = !self.vault.is_set_up();
        let backs_up = !folders.is_empty();
        self.show_way(&about)?;
        let has_new_node = about.is_some() && self.has_outlived_node()?;
        let opens = self.needs_vault(folders) || has_new_node || options.locking == Locking::Yes;
        let session = if opens { Some(self.open_vault(passphrase).await?) } else { None };
        if let Some(session) = session.as_ref().filter(|_| !is_new && about.is_some()) {
            self.come_back(session).await;
        }
        if !is_new || self.about.is_some() || about.is_none() {
            self.use_up_token().await;
        }
        about.iter().try_for_each(|about| self.claim_vault(about))?;
        if backs_up && nightly.may_have_foreign_job() {
            host.listener.tell(Notice::ForeignScheduler);
        }
        // A set-up of an earlier version deletes nothing until it is asked to.
        if is_new || (!nightly.profile().exists() && self.vault.has_one_key().map_err(MachineError::from)?) {
            let mut settings = agent::settings(&self.vault)?;
            (settings.enabled, settings.thin) = (false, true);
            agent::entrust(&self.vault, &settings, (host.environment.clock)())?;
        }
        let former_latest = match &session {
            Some(session) if backs_up && !is_new && !nightly.has_device() && !nightly.has_own_key() => {
                self.latest(session).await?
            }
            _ => None,
        };
        // The answers outlast a Ctrl-C at the sheet.
        Choices::change(&self.vault, |it| {
            it.awaits_friend = (it.awaits_friend || options.awaits_friend) && options.disks.is_empty()
        })
        .map_err(step("cannot save a choice"))?;
        nightly.keep(
            folders,
            &[&options.secrets[..], &[host.home.path().into(), self.node.data().into()]].concat(),
            host.environment.speed,
        )?;
        if let Some(session) = session {
            let shown = self.sheet_shown();
            let mut is_on_paper = options.locking == Locking::Yes && host.words.get().is_some();
            if is_new || (session.guard().has_secret && !shown.exists()) {
                let sheet = session.recovery_sheet().map_err(MachineError::from)?;
                is_on_paper |=
                    hand_over(Secrets { sheet, is_new, governs: about.as_ref().is_some_and(|it| it.governs) })?;
            }
            if is_on_paper && session.guard().has_secret {
                self.lock(&session, options).await?;
            }
            note_sheet_shown(&self.vault)?;
            if session.scheme().m() == 0 && !options.awaits_friend {
                host.listener.tell(Notice::NoSpareCopy { spreads: passphrase.is_none() && backs_up });
            }
            // A computer that its agent is about to lock needs no device for the night.
            let locks_soon = passphrase.is_none()
                && ShutOut::read(&self.vault).map_err(MachineError::from)?.is_some_and(|task| task.locks);
            if backs_up && self.lacks_device && locks_soon {
                nightly.use_own_key(*host)?;
            } else if backs_up && self.lacks_device && !self.vault.has_one_key().map_err(MachineError::from)? {
                match nightly.add_device(*host, &session).await {
                    // Reading needs fewer machines than writing, and the files should not wait.
                    Err(why) if passphrase.is_none() && Recovery::unfinished(&self.vault).is_some() => {
                        host.listener.tell(Notice::OwnKeyAtNight(why));
                        nightly.use_own_key(*host)?;
                    }
                    added => added?,
                }
            }
            session.close().await;
        }
        if backs_up && self.vault.backs_up_itself().map_err(MachineError::from)? {
            nightly.use_own_key(*host)?;
        }
        // The devices may be new.
        self.show_way(&about)?;
        let occasion =
            if backs_up { Occasion::Join } else { nightly.remove(*host).map(|()| Occasion::JoinWithoutFolders)? };
        let settings = self.start_agent(options.time)?;
        // A leave that was called off may also have left a device to revoke.
        nightly.retiring.revoke(*host, passphrase, occasion).await;
        Ok(Joined { about, profile: backs_up.then(|| nightly.profile()), settings, former_latest })
    }

    /// Gives a computer that is set up a node, in place of its member's lost one.
    pub(crate) async fn add_node(&self, options: &JoinOptions) -> Result<Option<About>, MachineError> {
        let about = self.start_node(options);
        // An empty folder would pass for a node whose disk is missing.
        if about.is_err() && self.node.data().exists() && matches!(self.node.about(), Ok(None)) {
            self.node.remove(true)?;
        }
        let about = about?;
        self.show_way(&about)?;
        let session = self.host.open(&self.vault, &options.passphrase).await?;
        self.come_back(&session).await;
        session.close().await;
        Ok(about)
    }

    /// Tells the inviter that the new node takes the place of the vault's former machine.
    async fn come_back(&self, session: &Session) {
        if let (Admission::Invited(token), false) = (&self.admission, self.is_further_machine) {
            let replaced = Box::pin(session.come_back(self.host.environment, token.clone())).await;
            self.host.listener.tell(Notice::CameBack(replaced));
        }
    }

    /// Hands the backup to the agent. A timer of an earlier version goes once that runs.
    fn start_agent(&self, time: Option<(u8, u8)>) -> Result<Settings, MachineError> {
        let Self { host, node, nightly, vault, .. } = self;
        let mut settings = agent::settings(&self.vault)?;
        (settings.enabled, settings.time) = (true, time.or(nightly.time()).unwrap_or(settings.time));
        agent::entrust(vault, &settings, (host.environment.clock)())?;
        let agent = OwnAgent::of(host.home)?;
        let program = node.program()?;
        if node.is_contained() {
            return Ok(settings);
        }
        let at_login = node.is_service() || !(self.no_service || service::is_available());
        let installed = agent.login.install(&program, at_login, node.is_service());
        let why = installed.err().or(agent.start(&program)?.1);
        if why.is_some() || !node.is_service() {
            host.listener.tell(Notice::NoAgentService(why));
        } else {
            nightly.stop().map_err(step("cannot remove the nightly timer"))?;
        }
        Ok(settings)
    }

    async fn lock(
        &self,
        session: &Session,
        JoinOptions { locking, passphrase, .. }: &JoinOptions,
    ) -> Result<(), MachineError> {
        if *locking == Locking::No {
            return Ok(());
        }
        match waiting(self.host.observer, "nodes to list this machine", session.lock(protection(passphrase))).await {
            Err(why) if *locking == Locking::IfNew => self.host.listener.tell(Notice::NotLocked(why)),
            locked => locked.map_err(step("the vault is there, but this machine is not locked yet"))?,
        }
        Ok(())
    }

    /// Makes the node or changes its settings, and waits until it runs. `None` if the machine is to have none.
    pub(crate) fn start_node(
        &self,
        JoinOptions { space, settings, disks, moves, .. }: &JoinOptions,
    ) -> Result<Option<About>, MachineError> {
        if self.about.is_none() && space.0 == 0 {
            return Ok(None);
        }
        // Here the node would face the internet as root, beside the vault's keys.
        if self.about.is_none() && container::is_for_agent() && !self.node.is_contained() && !self.no_service {
            return Err(MachineError::NoContainer);
        }
        let is_same = settings.is_empty() && disks.is_empty();
        let settings = [&settings[..], &[(Setting::Capacity, space.to_string())]].concat();
        let mut doors = Vec::from_iter(self.host.environment.node.iter().flat_map(NodeAddress::places).cloned());
        self.node.prepare(disks)?;
        // A token works only once.
        self.node.add_disks(disks, *moves, true)?;
        let mut runs_so = false;
        match (&self.about, &self.admission) {
            (Some(about), admission) => {
                // A member is given a token once more when it has lost the others.
                if let Admission::Invited(token) = admission
                    && about.members.is_none_or(|(up, all)| up < all)
                {
                    doors.extend(token.doors.iter().cloned());
                }
                if is_same && about.members.is_some() {
                    runs_so = about.capacity == Some(space.0) || self.node.resize(space.0)?;
                } else {
                    self.node.call(&Request::Set { settings })?;
                }
            }
            (None, Admission::Invited(token)) => {
                self.host.listener.tell(Notice::Joining);
                let doors = doors.iter().map(Address::to_string).collect();
                self.node.call(&Request::Join { token: token.to_string(), doors, settings })?;
            }
            (None, Admission::ByClusterKey(readmission)) => {
                self.node.call(&Request::Rejoin { readmission: readmission.clone(), settings })?;
            }
            (None, _) => _ = self.node.call(&Request::Found { settings })?,
        }
        self.node.add_disks(disks, *moves, false)?;
        let mut about = self.node.start(!runs_so, &doors)?;
        if let Admission::ByClusterKey(readmission) = &self.admission {
            self.node.call(&Request::TakeOver { key: readmission.key })?;
            about = self.node.running()?;
        }
        if self.about.is_some() && !disks.is_empty() {
            self.host.listener.tell(Notice::DiskAdded { moves: *moves });
        }
        if about.members.is_some_and(|(up, all)| up == 1 && all > 1) {
            self.host.listener.tell(Notice::CutOff { data: self.node.data() });
        } else if !self.vault.is_set_up() && about.members.is_some_and(|(up, all)| 2 * up <= all) {
            let labels = about.known_members().map(|table| table.labels()).unwrap_or_default().into_iter();
            let absent = labels.filter(|(node, _)| about.absent.contains(&node.to_string()));
            self.host.listener.tell(Notice::TooFew(absent.map(|(_, label)| label).collect()));
        }
        Ok(Some(about))
    }

    /// Lets the running node tell the others that it is at this place.
    pub(crate) fn advertise(&self, place: &Address) -> Result<About, MachineError> {
        self.change_setting(Setting::Advertise, &place.to_string())
    }

    /// Saves one setting of the node, and restarts it.
    pub(crate) fn change_setting(&self, setting: Setting, value: &str) -> Result<About, MachineError> {
        self.node.call(&Request::Set { settings: vec![(setting, value.into())] })?;
        self.node.start(true, &[])
    }

    /// Lets the vault's devices on this machine find its node, whatever becomes of the machine's addresses.
    fn show_way(&self, about: &Option<About>) -> Result<(), MachineError> {
        if let Some(About { node, listen, .. }) = about
            && let Ok(node) = node.parse()
            && listen.ip().is_unspecified()
            && self.vault.is_set_up()
        {
            let here = NodeAddress::from(Address::Numeric((Ipv4Addr::LOCALHOST, listen.port()).into()));
            self.vault.keep_shortcut(&here.of(node))?;
        }
        Ok(())
    }

    /// A founder's vault has no invite that says whose it is.
    fn claim_vault(&self, about: &About) -> Result<(), MachineError> {
        let vault = self.vault.profile()?.vault;
        if about.governs
            && about.known_members().is_some_and(|table| table.has_shares() && table.owner(&vault).is_none())
        {
            let node = about.node.parse().map_err(step("the node's answer cannot be read"))?;
            self.node.call(&Request::Decide { decisions: vec![Decision::Assign(vault, node)], key: None })?;
        }
        Ok(())
    }

    /// Voids the half of the token that this machine does not need. It would admit anybody who finds the token.
    async fn use_up_token(&self) {
        let Admission::Invited(token) = &self.admission else { return };
        let used = Box::pin(Session::use_up(self.host.environment, token.clone()));
        if let Err(error) = waiting(self.host.observer, "the inviter to strike the token off", used).await {
            self.host.listener.tell(Notice::TokenLives(error));
        }
    }

    fn sheet_shown(&self) -> PathBuf {
        self.vault.path().join(SHEET_SHOWN)
    }

    /// Whether the vault has to be made or opened.
    fn needs_vault(&self, folders: &[PathBuf]) -> bool {
        !self.vault.is_set_up()
            || (!self.sheet_shown().exists() && !self.is_added())
            || (self.lacks_device && !folders.is_empty())
    }

    /// Whether the vault is here by a code from another computer.
    fn is_added(&self) -> bool {
        matches!((self.vault.backs_up_itself(), self.vault.has_one_key()), (Ok(true), Ok(false)))
    }

    /// Whether the vault gets a new node, and can tell the cluster so without a question.
    fn has_outlived_node(&self) -> Result<bool, MachineError> {
        Ok(self.about.is_none() && self.vault.needs_passphrase()? == Some(false) && !self.is_added())
    }

    /// Opens the vault, or makes it. A founder invites itself.
    async fn open_vault(&self, passphrase: &Passphrase) -> Result<Session, MachineError> {
        const UNMADE: &str = "the node runs, but the vault is not made yet";
        if self.vault.is_set_up() {
            let session = self.host.open(&self.vault, passphrase).await?;
            let is_locked = session.guard().epoch > 0 && session.may_remove().is_ok();
            return if session.is_owner() || is_locked { Ok(session) } else { Err(SessionError::NotOwner.into()) };
        }
        let token = match &self.admission {
            Admission::Invited(token) => Invitation::Short(token.clone()),
            _ => {
                let terms = InviteTerms::usual(Admits::Vault);
                self.node.invite(terms)?.token.parse().map_err(step(UNMADE))?
            }
        };
        let made = Session::create(self.host.environment, self.vault.clone(), token, protection(passphrase), None);
        let made = waiting(self.host.observer, "nodes to admit the vault and to take its first state", made).await;
        Ok(made.map_err(step(UNMADE))?.0)
    }

    async fn latest(&self, session: &Session) -> Result<Option<ListedSnapshot>, MachineError> {
        let all = readable_snapshots(session, &session.state().await?, self.host.observer).await?;
        Ok(latest(&all, |snapshot| session.owns(snapshot), session.now_ms()).cloned())
    }
}

pub(crate) fn note_sheet_shown(vault: &VaultFolder) -> Result<(), MachineError> {
    let file = vault.path().join(SHEET_SHOWN);
    durable::replace(&file, b"").map_err(unwritten(&file))
}

pub(crate) fn protection(passphrase: &Passphrase) -> Protection<'_> {
    passphrase.as_ref().map_or(Protection::Bare, |text| Protection::Passphrase(text, Cost::DEFAULT))
}

/// Lets a machine that was just locked make its nightly backup with its own key, unless that has a passphrase.
pub(crate) async fn use_one_key(host: Host<'_>, vault: &VaultFolder) -> Result<(), MachineError> {
    let nightly = Nightly::of(vault)?;
    if vault.has_one_key()? {
        if nightly.has_device() && nightly.profile().exists() {
            nightly.use_own_key(host)?;
        }
        nightly.retiring.revoke(host, &None, Occasion::Join).await;
    }
    Ok(())
}

/// Refuses to mix the node, the vault and the token of different clusters.
fn check_cluster(
    admission: &Admission,
    (about, may_lack_node): (Option<&About>, bool),
    vault: &VaultFolder,
) -> Result<(), MachineError> {
    let of_vault = vault.is_set_up().then(|| vault.profile()).transpose()?.map(|profile| profile.cluster.to_string());
    let cluster = match (admission, about) {
        (Admission::Invited(token), Some(about)) if about.cluster != token.cluster.to_string() => {
            return Err(MachineError::NodeOfOtherCluster);
        }
        (Admission::Founding, Some(about)) if !about.is_founders() => return Err(MachineError::Joined),
        // The key was checked against the vault's cluster.
        (Admission::ByClusterKey(_), None) => return Ok(()),
        (Admission::Known, None) if may_lack_node => return Ok(()),
        (Admission::Known, None) => return Err(MachineError::NotInvited),
        (Admission::Known, Some(about)) if of_vault.is_none() && !about.is_founders() => {
            return Err(MachineError::NoVaultYet);
        }
        (Admission::Invited(token), _) => Some(token.cluster.to_string()),
        (_, about) => about.map(|about| about.cluster.clone()),
    };
    if of_vault.is_some() && of_vault != cluster {
        return Err(MachineError::VaultOfOtherCluster(vault.name().into()));
    }
    Ok(())
}
