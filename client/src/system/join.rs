//! Executes a setup: creates or updates the node, the vault and the nightly backup.
//!
//! `Join::survey` changes nothing, so the wizard can ask all its questions first. `start_node` and then `run` make the
//! changes. Every step checks what already exists, so a join can be interrupted anywhere and repeated. To *lock* a
//! computer is to remove the recovery phrase from it, which leaves only its revocable device key.
//!
//! The *recovery sheet* is the paper with that phrase. The *cluster key* lets the founder administer the cluster. A
//! *profile* is a backup's configuration file, and a *nightly device* is a key without a passphrase that scheduled
//! backups use. `about` is a node's state; its `members` are the numbers of reachable and of all members, or `None` if
//! the node is not running.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use potluck_engine::archive::readable_snapshots;
use potluck_engine::cluster::address::NodeAddress;
use potluck_engine::local::choices::UserChoices;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::local::shortcuts;
use potluck_engine::nightly::AgentSettings;
use potluck_engine::recovery::{PendingRevocation, Recovery};
use potluck_engine::session::{ListedSnapshot, Session, SessionError, latest, setup};
use potluck_engine::tasks::waiting;
use potluck_engine::vault::keyfile::{KdfCost, Protection};
use potluck_engine::vault::sheet::RecoverySheet;
use potluck_node::admin::{ClusterDecision, InviteScope, InviteTerms, NodeInfo, Readmission, Request, Setting};
use potluck_proto::human::{Address, ByteSize};
use potluck_proto::invite::{Invitation, ShortToken};
use potluck_sys::{durable, os};

use super::agent::LocalAgent;
use super::error::{SystemError, step, write_error};
use super::host::{HostContext, Passphrase, RevocationCause, SetupEvent, refuse_sudo};
use super::migrate::LegacyTimer;
use super::nightly::NightlyBackup;
use super::node::LocalNode;
use super::os::service;
use super::{agent, container};

/// An empty marker file that exists once the owner has received the recovery sheet.
const SHEET_SHOWN: &str = "sheet.shown";

/// How this computer is admitted to a cluster.
#[derive(Clone)]
pub(crate) enum Admission {
    Founding,
    Invited(ShortToken),
    /// The member has the cluster key, and needs no invite.
    ByClusterKey(Readmission),
    /// The computer already belongs to a cluster.
    Known,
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
    pub(crate) awaits_friend: bool,
}

/// Whether a join removes the recovery phrase from this computer.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Locking {
    #[default]
    No,
    /// Lock if the user has just written the phrase down. A failure only causes a warning.
    IfNew,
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
    pub(crate) governs: bool,
}

/// The outcome of a join.
pub(crate) struct JoinOutcome {
    /// The node's state, or `None` if the computer has no node.
    pub(crate) about: Option<NodeInfo>,
    /// The profile of the nightly backup, if there is one.
    pub(crate) profile: Option<PathBuf>,
    /// The agent's settings.
    pub(crate) settings: AgentSettings,
    /// The vault's latest snapshot from before this computer began to make its own backups.
    pub(crate) former_latest: Option<ListedSnapshot>,
}

/// The state of this computer before a join, with the methods that change it.
pub(crate) struct Join<'a> {
    host: HostContext<'a>,
    admission: Admission,
    pub(crate) node: LocalNode<'a>,
    /// The node's state before the join, or `None` if there was no node.
    about: Option<NodeInfo>,
    /// The bytes that the node stores, if it answers.
    pub(crate) held_bytes: Option<u64>,
    /// The vault's folder, which may not be set up yet.
    pub(crate) vault: VaultFolder,
    nightly: NightlyBackup,
    /// Whether a nightly backup would need a new nightly device.
    lacks_device: bool,
    no_service: bool,
    /// The new node is an additional one. The vault's original node remains a member, even if it is offline.
    pub(crate) is_additional_node: bool,
    /// The capacity of the node that this one replaces, in bytes.
    pub(crate) former_capacity: Option<u64>,
}

impl<'a> Join<'a> {
    /// Inspects the computer. A new node will use `data`, or be a system service unless that is unwanted or impossible.
    pub(crate) fn survey(
        host: HostContext<'a>,
        admission: Admission,
        data: Option<PathBuf>,
        no_service: bool,
    ) -> Result<Self, SystemError> {
        refuse_sudo()?;
        let node = LocalNode::choose(host, data, no_service)?;
        let facts = node.facts(false)?;
        let held_bytes = facts.as_ref().and_then(|facts| facts.held_bytes);
        let about = facts.map(|facts| facts.about);
        let vault = host.chosen_vault()?;
        // A node whose data directory has vanished must not be mistaken for a computer without a node.
        let may_lack_node = vault.is_set_up() && !node.is_explicit && node.missing_folder().is_none();
        check_cluster(&admission, (about.as_ref(), may_lack_node), &vault)?;
        let nightly = NightlyBackup::of(&vault)?;
        Ok(Self {
            host,
            admission,
            node,
            about,
            held_bytes,
            lacks_device: !vault.backs_up_itself()? && nightly.lacks_device(&vault)?,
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
    pub(crate) fn about(&self) -> Option<&NodeInfo> {
        self.about.as_ref()
    }

    /// Returns whether the computer has a node, or is entitled to one.
    pub(crate) fn may_have_node(&self) -> bool {
        self.about.is_some() || !matches!(self.admission, Admission::Known)
    }

    /// Returns the existing node's capacity in bytes.
    pub(crate) fn current_capacity(&self) -> Option<u64> {
        self.about.as_ref()?.capacity
    }

    /// Returns the folders of the current nightly backup, or `None` if there is no profile yet.
    pub(crate) fn current_folders(&self) -> Result<Option<Vec<PathBuf>>, SystemError> {
        self.nightly.folders()
    }

    /// Returns what a join with these options needs the passphrase for.
    pub(crate) fn passphrase_use(&self, folders: &[PathBuf], locking: Locking) -> Result<PassphraseUse, SystemError> {
        let revokes = self.nightly.revocations.has_pending() || (folders.is_empty() && self.nightly.has_device());
        Ok(match self.vault.needs_passphrase()? {
            Some(true) if self.needs_vault(folders) || locking == Locking::Yes => PassphraseUse::Opening,
            Some(true) if revokes => PassphraseUse::Revoking,
            _ if self.vault.is_set_up() => PassphraseUse::Nothing,
            _ => PassphraseUse::Protecting,
        })
    }

    /// Returns whether this join will show the recovery sheet.
    pub(crate) fn shows_sheet(&self) -> Result<bool, SystemError> {
        Ok(!self.vault.is_set_up() || !(self.sheet_shown().exists() || self.vault.backs_up_itself()?))
    }

    /// Returns whether the vault exists but was not set up by a join. Locking it could shut out other programs that use
    /// it.
    pub(crate) fn has_older_vault(&self) -> bool {
        self.vault.is_set_up() && !self.nightly.profile().exists()
    }

    /// Returns whether a locked computer is getting a new node. Replacing the former node then needs the recovery
    /// phrase.
    pub(crate) fn needs_phrase_for_new_node(&self) -> Result<bool, SystemError> {
        let has_cluster_key = matches!(self.admission, Admission::ByClusterKey(_));
        Ok(self.about.is_none()
            && self.may_have_node()
            && !has_cluster_key
            && self.vault.is_locked_without_passphrase()?)
    }

    /// Returns whether this join founds a cluster.
    pub(crate) fn founds(&self) -> bool {
        matches!(self.admission, Admission::Founding) && self.about.is_none()
    }

    /// Returns whether this join founds a cluster, or resumes a founding that has not created its vault yet.
    pub(crate) fn is_founding_unfinished(&self) -> bool {
        matches!(self.admission, Admission::Founding) && !self.vault.is_set_up()
    }

    /// Returns the free bytes on the node's disks and on these additional `disks`.
    pub(crate) fn free_space(&self, disks: &[PathBuf]) -> Result<u64, SystemError> {
        let mut all: Vec<PathBuf> = Vec::new();
        for disk in self.about.iter().flat_map(|about| &about.disks).chain(disks).filter(|disk| disk.exists()) {
            if !all.iter().any(|other| os::is_same_disk(other, disk)) {
                all.push(disk.clone());
            }
        }
        self.node.free_space(&all)
    }

    /// Sets up the vault, the nightly backup and the agent, but makes no backup. Call `start_node` first.
    ///
    /// `about` is the result of `start_node`. `hand_over` shows the secrets to the user, and returns whether the
    /// recovery phrase is now safe outside this computer. Later joins call it again until it has succeeded once.
    pub(crate) async fn run<E: From<SystemError>>(
        &self,
        about: Option<NodeInfo>,
        options: &JoinOptions,
        hand_over: impl FnOnce(SetupSecrets) -> Result<bool, E>,
    ) -> Result<JoinOutcome, E> {
        let Self { host, nightly, .. } = self;
        let JoinOptions { folders, passphrase, .. } = options;
        let is_new = !self.vault.is_set_up();
        let backs_up = !folders.is_empty();
        self.save_loopback_address(&about)?;

        let has_new_node = about.is_some() && self.can_announce_new_node()?;
        let opens = self.needs_vault(folders) || has_new_node || options.locking == Locking::Yes;
        let session = if opens { Some(self.open_vault(passphrase).await?) } else { None };
        if !is_new
            && about.is_some()
            && let Some(session) = &session
        {
            self.announce_replacement(session).await;
        }
        // An invite admits one node and one vault. Invalidate it unless this run has used it for both.
        if !is_new || self.about.is_some() || about.is_none() {
            self.invalidate_token().await;
        }
        if let Some(about) = &about {
            self.claim_vault(about)?;
        }
        if backs_up && nightly.may_have_foreign_job() {
            host.listener.report(SetupEvent::ForeignScheduler);
        }
        // Retention is on for a new setup. An existing one deletes nothing until the user asks for that.
        if is_new
            || (!nightly.profile().exists() && self.vault.is_locked_without_passphrase().map_err(SystemError::from)?)
        {
            let mut settings = agent::settings(&self.vault)?;
            settings.enabled = false;
            settings.thin = true;
            agent::save_settings(&self.vault, &settings, (host.environment.clock)())?;
        }
        let former_latest = match &session {
            Some(session) if backs_up && !is_new && !nightly.has_device() && !nightly.has_own_key() => {
                self.latest(session).await?
            }
            _ => None,
        };

        // Save the answers now, so that they survive a Ctrl-C while the sheet is shown.
        UserChoices::change(&self.vault, |it| {
            it.awaits_second_node = (it.awaits_second_node || options.awaits_friend) && options.disks.is_empty()
        })
        .map_err(step("cannot save a choice"))?;
        nightly.write_profile(
            folders,
            &[&options.excluded_paths[..], &[host.home.path().into(), self.node.data().into()]].concat(),
            host.environment.speed,
        )?;

        // Show the recovery sheet, lock the computer if the phrase is safe, and give the nightly backup a key.
        if let Some(session) = session {
            let shown = self.sheet_shown();
            let mut is_on_paper = options.locking == Locking::Yes && host.words.get().is_some();
            if is_new || (session.access().lock_status().has_secret && !shown.exists()) {
                let sheet = session.access().recovery_sheet().map_err(SystemError::from)?;
                is_on_paper |= hand_over(SetupSecrets {
                    sheet,
                    is_new,
                    governs: about.as_ref().is_some_and(|it| it.has_cluster_key),
                })?;
            }
            if is_on_paper && session.access().lock_status().has_secret {
                self.lock(&session, options).await?;
            }
            record_sheet_shown(&self.vault)?;
            // A scheme without parity shards means that the cluster has only one node.
            if session.scheme().m() == 0 && !options.awaits_friend {
                host.listener.report(SetupEvent::NoRedundancy { spreads: passphrase.is_none() && backs_up });
            }
            if backs_up && self.lacks_device {
                self.provide_nightly_key(&session, passphrase).await?;
            }
            session.close().await;
        }
        if backs_up && self.vault.backs_up_itself().map_err(SystemError::from)? {
            nightly.use_own_key(*host)?;
        }

        // Repeat this, because the devices may have been created since the first call.
        self.save_loopback_address(&about)?;
        let occasion = if backs_up {
            RevocationCause::Join
        } else {
            nightly.remove(*host).map(|()| RevocationCause::JoinWithoutFolders)?
        };
        let settings = self.start_agent(options.time)?;
        // A cancelled leave may also have left a device to revoke.
        nightly.revocations.revoke(*host, passphrase, occasion).await;
        Ok(JoinOutcome { about, profile: backs_up.then(|| nightly.profile()), settings, former_latest })
    }

    /// Gives the nightly backup a key that needs no passphrase: a new device, or else the computer's own key.
    async fn provide_nightly_key(&self, session: &Session, passphrase: &Passphrase) -> Result<(), SystemError> {
        let Self { host, nightly, vault, .. } = self;
        // A computer that the agent is about to lock needs no nightly device.
        if passphrase.is_none() && PendingRevocation::read(vault)?.is_some_and(|task| task.lock_afterwards) {
            return nightly.use_own_key(*host);
        }
        if vault.is_locked_without_passphrase()? {
            return Ok(());
        }
        match nightly.add_device(*host, session).await {
            // Adding a device is a write, which needs more nodes than reading. A recovery should not wait for them, so
            // it uses the computer's own key.
            Err(why) if passphrase.is_none() && Recovery::unfinished(vault).is_some() => {
                host.listener.report(SetupEvent::OwnKeyAtNight(why));
                nightly.use_own_key(*host)
            }
            added => added,
        }
    }
    /// Adds a node to a computer that is already set up, as the replacement for the member's lost node.
    pub(crate) async fn add_node(&self, options: &JoinOptions) -> Result<Option<NodeInfo>, SystemError> {
        let about = self.start_node(options);
        // An empty data directory would later be mistaken for a node whose disk is missing.
        if about.is_err() && self.node.data().exists() && matches!(self.node.about(), Ok(None)) {
            self.node.remove(true)?;
        }
        let about = about?;
        self.save_loopback_address(&about)?;
        let session = self.host.open(&self.vault, &options.passphrase).await?;
        self.announce_replacement(&session).await;
        session.close().await;
        Ok(about)
    }

    /// Notifies the inviter that the new node replaces the vault's former one.
    async fn announce_replacement(&self, session: &Session) {
        if let (Admission::Invited(token), false) = (&self.admission, self.is_additional_node) {
            let replaced = Box::pin(session.own_node().claim_replacement(self.host.environment, token.clone())).await;
            self.host.listener.report(SetupEvent::NodeReplaced(replaced));
        }
    }

    /// Enables, installs and starts the agent. Once it runs as a service, removes the systemd timer of old releases.
    fn start_agent(&self, time: Option<(u8, u8)>) -> Result<AgentSettings, SystemError> {
        let Self { host, node, vault, .. } = self;
        let timer = LegacyTimer::of(vault);
        let mut settings = agent::settings(&self.vault)?;
        settings.enabled = true;
        settings.time = time.or(timer.time()).unwrap_or(settings.time);
        agent::save_settings(vault, &settings, (host.environment.clock)())?;
        let agent = LocalAgent::of(host.home)?;
        let program = node.program()?;
        if node.is_in_container() {
            return Ok(settings);
        }
        let at_login = node.is_service() || !(self.no_service || service::is_available());
        let installed = agent.login.install(&program, at_login, node.is_service());
        let why = installed.err().or(agent.start(&program)?.1);
        if why.is_some() || !node.is_service() {
            host.listener.report(SetupEvent::NoAgentService(why));
        } else {
            timer.remove()?;
        }
        Ok(settings)
    }

    /// Removes the recovery phrase from this computer, as far as `locking` asks for that.
    async fn lock(
        &self,
        session: &Session,
        JoinOptions { locking, passphrase, .. }: &JoinOptions,
    ) -> Result<(), SystemError> {
        if *locking == Locking::No {
            return Ok(());
        }
        match waiting(self.host.observer, "nodes to list this machine", session.access().lock(protection(passphrase)))
            .await
        {
            Err(why) if *locking == Locking::IfNew => self.host.listener.report(SetupEvent::NotLocked(why)),
            locked => locked.map_err(step("the vault is there, but this machine is not locked yet"))?,
        }
        Ok(())
    }

    /// Creates the node or updates its settings, and waits until it is running. Returns `None` if no node is wanted.
    pub(crate) fn start_node(
        &self,
        JoinOptions { space, settings, disks, moves_shards, .. }: &JoinOptions,
    ) -> Result<Option<NodeInfo>, SystemError> {
        if self.about.is_none() && space.0 == 0 {
            return Ok(None);
        }
        // In the agent's container, the node would face the internet as root, next to the vault's keys.
        if self.about.is_none() && container::is_for_agent() && !self.node.is_in_container() && !self.no_service {
            return Err(SystemError::NoContainer);
        }

        let changes_only_space = settings.is_empty() && disks.is_empty();
        let settings = [&settings[..], &[(Setting::Capacity, space.to_string())]].concat();
        // `doors` are the addresses of other nodes that this one should contact.
        let mut doors = Vec::from_iter(self.host.environment.node.iter().flat_map(NodeAddress::hosts).cloned());
        self.node.prepare(disks)?;
        // Check the disks with a dry run first, because the invite works only once.
        self.node.add_disks(disks, *moves_shards, true)?;

        let mut is_up_to_date = false;
        match (&self.about, &self.admission) {
            (Some(about), admission) => {
                // A member that has lost contact with the others can use the addresses in a new invite.
                if let Admission::Invited(token) = admission
                    && about.members.is_none_or(|(up, all)| up < all)
                {
                    doors.extend(token.addresses.iter().cloned());
                }
                if changes_only_space && about.members.is_some() {
                    is_up_to_date = about.capacity == Some(space.0) || self.node.resize(space.0)?;
                } else {
                    self.node.call(&Request::Set { settings })?;
                }
            }
            (None, Admission::Invited(token)) => {
                self.host.listener.report(SetupEvent::Joining);
                let doors = doors.iter().map(Address::to_string).collect();
                self.node.call(&Request::Join { token: token.to_string(), doors, settings })?;
            }
            (None, Admission::ByClusterKey(readmission)) => {
                self.node.call(&Request::Rejoin { readmission: readmission.clone(), settings })?;
            }
            (None, _) => _ = self.node.call(&Request::Found { settings })?,
        }

        self.node.add_disks(disks, *moves_shards, false)?;
        let mut about = self.node.start(!is_up_to_date, &doors)?;
        if let Admission::ByClusterKey(readmission) = &self.admission {
            self.node.call(&Request::TakeOver { key: readmission.key })?;
            about = self.node.running()?;
        }

        if self.about.is_some() && !disks.is_empty() {
            self.host.listener.report(SetupEvent::DiskAdded { moves: *moves_shards });
        }
        if about.members.is_some_and(|(up, all)| up == 1 && all > 1) {
            self.host.listener.report(SetupEvent::NodeIsolated { data: self.node.data() });
        } else if !self.vault.is_set_up() && about.members.is_some_and(|(up, all)| 2 * up <= all) {
            let labels = about.member_table().map(|table| table.names().labels()).unwrap_or_default().into_iter();
            let absent = labels.filter(|(node, _)| about.absent.contains(&node.to_string()));
            self.host.listener.report(SetupEvent::NoQuorum(absent.map(|(_, label)| label).collect()));
        }
        Ok(Some(about))
    }

    /// Makes the node advertise `place` as its address, and restarts it.
    pub(crate) fn advertise(&self, place: &Address) -> Result<NodeInfo, SystemError> {
        self.change_setting(Setting::Advertise, &place.to_string())
    }

    /// Saves one setting of the node, and restarts it.
    pub(crate) fn change_setting(&self, setting: Setting, value: &str) -> Result<NodeInfo, SystemError> {
        self.node.call(&Request::Set { settings: vec![(setting, value.into())] })?;
        self.node.start(true, &[])
    }

    /// Saves the node's loopback address in the vault, so that local devices reach it even if its other addresses
    /// change.
    fn save_loopback_address(&self, about: &Option<NodeInfo>) -> Result<(), SystemError> {
        if let Some(NodeInfo { node, listen, .. }) = about
            && let Ok(node) = node.parse()
            && listen.ip().is_unspecified()
            && self.vault.is_set_up()
        {
            let here = NodeAddress::from(Address::Numeric((Ipv4Addr::LOCALHOST, listen.port()).into()));
            shortcuts::save_shortcut(&self.vault, &here.with_key(node))?;
        }
        Ok(())
    }

    /// Assigns a founder's vault to the founder's node. Other vaults get their owner from their invite.
    fn claim_vault(&self, about: &NodeInfo) -> Result<(), SystemError> {
        let vault = self.vault.settings()?.vault;
        if about.has_cluster_key
            && about.member_table().is_some_and(|table| {
                table.admin_records().has_shares() && table.admin_records().owner(&vault).is_none()
            })
        {
            let node = about.node.parse().map_err(step("the node's answer cannot be read"))?;
            self.node.call(&Request::Decide { decisions: vec![ClusterDecision::Assign(vault, node)], key: None })?;
        }
        Ok(())
    }

    /// Invalidates the unused half of the invite (node or vault), which would admit anybody who finds the token.
    async fn invalidate_token(&self) {
        let Admission::Invited(token) = &self.admission else { return };
        let used = Box::pin(setup::void_invite(self.host.environment, token.clone()));
        if let Err(error) = waiting(self.host.observer, "the inviter to strike the token off", used).await {
            self.host.listener.report(SetupEvent::TokenStillValid(error));
        }
    }

    fn sheet_shown(&self) -> PathBuf {
        self.vault.path().join(SHEET_SHOWN)
    }

    /// Returns whether this join has to create or open the vault.
    fn needs_vault(&self, folders: &[PathBuf]) -> bool {
        !self.vault.is_set_up()
            || (!self.sheet_shown().exists() && !self.is_added_by_code())
            || (self.lacks_device && !folders.is_empty())
    }

    /// Returns whether the vault was added to this computer with a device code.
    fn is_added_by_code(&self) -> bool {
        matches!((self.vault.backs_up_itself(), self.vault.is_locked_without_passphrase()), (Ok(true), Ok(false)))
    }

    /// Returns whether an existing vault is getting a new node, and can be opened without a passphrase to announce
    /// that.
    fn can_announce_new_node(&self) -> Result<bool, SystemError> {
        Ok(self.about.is_none() && self.vault.needs_passphrase()? == Some(false) && !self.is_added_by_code())
    }

    /// Opens the vault, or creates it. A founder's node issues the invite for that itself.
    async fn open_vault(&self, passphrase: &Passphrase) -> Result<Session, SystemError> {
        const FAILED: &str = "the node runs, but the vault is not made yet";
        if self.vault.is_set_up() {
            let session = self.host.open(&self.vault, passphrase).await?;
            // A computer without the recovery phrase may go on only if the vault was locked (its keys have been
            // rotated), and this device may delete.
            let is_locked = session.access().lock_status().epoch > 0 && session.may_remove().is_ok();
            return if session.is_owner() || is_locked { Ok(session) } else { Err(SessionError::NotOwner.into()) };
        }
        let token = match &self.admission {
            Admission::Invited(token) => Invitation::Short(token.clone()),
            _ => {
                let terms = InviteTerms::defaults(InviteScope::Vault);
                self.node.invite(terms)?.token.parse().map_err(step(FAILED))?
            }
        };
        let made = Session::create(self.host.environment, self.vault.clone(), token, protection(passphrase), None);
        let made = waiting(self.host.observer, "nodes to admit the vault and to take its first state", made).await;
        Ok(made.map_err(step(FAILED))?.0)
    }

    /// Returns the snapshot that the name `latest` refers to now.
    async fn latest(&self, session: &Session) -> Result<Option<ListedSnapshot>, SystemError> {
        let all = readable_snapshots(session, &session.state().await?, self.host.observer).await?;
        Ok(latest(&all, |snapshot| session.snapshot_list().counts_as_own(snapshot), session.now_ms()).cloned())
    }
}

/// Records that the owner has received the recovery sheet.
pub(crate) fn record_sheet_shown(vault: &VaultFolder) -> Result<(), SystemError> {
    let file = vault.path().join(SHEET_SHOWN);
    durable::replace(&file, b"").map_err(write_error(&file))
}

/// Returns how a key file is protected with this passphrase, if any.
pub(crate) fn protection(passphrase: &Passphrase) -> Protection<'_> {
    passphrase.as_ref().map_or(Protection::Bare, |text| Protection::Passphrase(text, KdfCost::DEFAULT))
}

/// Switches the nightly backup of a newly locked computer to its own key, unless that key has a passphrase.
pub(crate) async fn switch_to_own_key(host: HostContext<'_>, vault: &VaultFolder) -> Result<(), SystemError> {
    let nightly = NightlyBackup::of(vault)?;
    if vault.is_locked_without_passphrase()? {
        if nightly.has_device() && nightly.profile().exists() {
            nightly.use_own_key(host)?;
        }
        nightly.revocations.revoke(host, &None, RevocationCause::Join).await;
    }
    Ok(())
}

/// Fails unless the node, the vault and the invite belong to the same cluster. `may_lack_node` allows a computer that
/// has a vault but no node.
fn check_cluster(
    admission: &Admission,
    (about, may_lack_node): (Option<&NodeInfo>, bool),
    vault: &VaultFolder,
) -> Result<(), SystemError> {
    let of_vault = vault.is_set_up().then(|| vault.settings()).transpose()?.map(|profile| profile.cluster.to_string());
    let cluster = match (admission, about) {
        (Admission::Invited(token), Some(about)) if about.cluster != token.cluster.to_string() => {
            return Err(SystemError::NodeOfOtherCluster);
        }
        (Admission::Founding, Some(about)) if !about.is_founding_node() => return Err(SystemError::Joined),
        // The key was checked against the vault's cluster.
        (Admission::ByClusterKey(_), None) => return Ok(()),
        (Admission::Known, None) if may_lack_node => return Ok(()),
        (Admission::Known, None) => return Err(SystemError::NotInvited),
        (Admission::Known, Some(about)) if of_vault.is_none() && !about.is_founding_node() => {
            return Err(SystemError::NoVaultYet);
        }
        (Admission::Invited(token), _) => Some(token.cluster.to_string()),
        (_, about) => about.map(|about| about.cluster.clone()),
    };
    if of_vault.is_some() && of_vault != cluster {
        return Err(SystemError::VaultOfOtherCluster(vault.name().into()));
    }
    Ok(())
}
