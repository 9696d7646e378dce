//! The setup wizard: makes this computer a founder, a new member, a member's additional computer, or the successor of a
//! lost or old computer.
//!
//! `set_up` defines the order of the questions, their defaults and their validation. A `Prompter` (the terminal or the
//! web UI) only presents them, and `system::join` makes the changes. No node is created before the last question about
//! space, and an interrupted run can be repeated.
//!
//! The *recovery sheet* is the paper with a vault's recovery phrase and some nodes' addresses. To *lock* a vault is to
//! remove that phrase from this computer, which keeps only a revocable device key. To *survey* is to inspect the
//! computer without changing it. Variables named `about` hold the local node's state.

mod existing_vault;
mod folders;
mod inherited_settings;
mod lost_computer;
mod printed_paper;
mod prompter;
mod reachability;
mod recovery_plan;
mod revocation;
mod space;
mod succession;

use std::path::PathBuf;

use potluck_engine::cluster::address::NodeAddress;
use potluck_engine::local::choices::UserChoices;
use potluck_engine::message::Message;
use potluck_engine::recovery::Recovery;
use potluck_engine::session::{SessionError, setup};
use potluck_engine::tasks::theft::LockOutReport;
use potluck_engine::tasks::waiting;
use potluck_engine::vault::token::{DeviceToken, DeviceTokenError};
use potluck_node::admin::{NodeInfo, Setting};
use potluck_proto::human::ByteSize;
use potluck_proto::invite::{Invitation, ShortToken, TokenScope};
use potluck_proto::member::MemberTable;
use potluck_proto::notification::NotificationTargets;
use potluck_proto::text::node_name::NodeName;
use potluck_proto::text::{bare, same_name};
use zeroize::Zeroizing;

use self::folders::FolderChoice;
use self::lost_computer::FoundVault;
pub(crate) use self::lost_computer::{ambiguous_computer_error, find_computer};
pub(crate) use self::printed_paper::{PaperBlock, PrintedPaper};
pub(crate) use self::prompter::{
    BackupSummary, ComputerSummary, FoldersAnswer, FoldersQuestion, LostComputerAnswer, LostComputerQuestion,
    ModeAnswer, ModeChoice, Prompter, RecoveryAnswer, RecoveryPhraseAnswer, RecoveryPreview, SharedDiskAnswer,
    SpaceOffers, TextQuestion, YesNoQuestion, ask_until_valid,
};
use self::prompter::{Wizard, reject};
pub(crate) use self::reachability::{
    DHT_TERMS, could_add_second_entry, has_external_address, lan_address, parse_external_address,
};
pub(crate) use self::recovery_plan::as_of;
use self::succession::Succession;
pub(crate) use self::succession::parse_cluster_key;
use super::governance::ClusterAdmin;
use crate::system::agent_folder::AgentFolder;
use crate::system::error::{SystemError, step};
use crate::system::host::{HostContext, SetupEvent};
use crate::system::join::{Admission, Join, JoinOptions, JoinOutcome, Locking, PassphraseUse};

/// The kind of setup to run.
pub(crate) enum SetupMode {
    /// Continue with the existing setup. If there is none, ask the user.
    Auto,
    /// Ask the user, even if an earlier run has done part of a setup.
    Ask,
    /// Found a new cluster.
    FoundCluster,
    /// Join a cluster with an invite.
    Invited(ShortToken),
    /// Add a computer to an existing vault, with a code from another computer or else with the recovery phrase.
    AddComputer(Option<DeviceCode>),
    /// Take over from a lost computer.
    RecoverLost,
    /// Take over from a computer that still works.
    ReplaceOld,
    /// Give this computer a new device key, because its key is shared with another computer or was retired.
    NewKey,
}

/// The code that `potluck device add` prints.
pub(crate) enum DeviceCode {
    Short(ShortToken),
    Long(Box<DeviceToken>),
}

/// Choices that were made in advance, usually by flags. Anything else is asked for, or takes its default.
#[derive(Default, Clone)]
pub(crate) struct SetupOptions {
    /// Whether a user is present to answer questions.
    pub(crate) is_interactive: bool,
    /// The capacity to offer. Zero means that the computer gets no node.
    pub(crate) space: Option<ByteSize>,
    /// Folders on additional disks for the node's shards.
    pub(crate) disks: Vec<PathBuf>,
    /// Whether the existing shards also move to `disks`.
    pub(crate) moves_shards: bool,
    /// The folders of the nightly backup.
    pub(crate) folders: Option<Vec<PathBuf>>,
    /// The hour and minute of the nightly backup.
    pub(crate) time: Option<(u8, u8)>,
    /// Settings of the node.
    pub(crate) settings: Vec<(Setting, String)>,
    /// The files that hold the recovery sheet and the passphrase. They are excluded from the backup.
    pub(crate) secret_files: Vec<PathBuf>,
    /// The node's data directory.
    pub(crate) data: Option<PathBuf>,
    /// Whether to run the node as a background process instead of a system service.
    pub(crate) no_service: bool,
    /// Whether to lock the vault, which removes the recovery phrase from this computer.
    pub(crate) lock: Option<bool>,
    /// Whether a search for the cluster may contact the public DHT. Default: only if the user agrees when asked.
    pub(crate) searches_dht: Option<bool>,
    /// Whether the prompter can supply the recovery phrase without asking.
    pub(crate) has_phrase: bool,
    /// Whether the prompter writes a new vault's recovery sheet to a file.
    pub(crate) writes_sheet: bool,
    pub(crate) recovery: RecoveryOptions,
    /// The words of the cluster key. With them, a member who has had a node can add another without an invite.
    pub(crate) cluster_key: Option<Zeroizing<String>>,
}

/// Choices about the lost or old computer whose files are to be recovered.
#[derive(Default, Clone)]
pub(crate) struct RecoveryOptions {
    /// The computer's name, a prefix of its last snapshot's id, or "none".
    pub(crate) computer: Option<String>,
    /// A prefix of the id of the backup to restore. Default: the last backup.
    pub(crate) backup: Option<String>,
    /// The computer is being replaced, and is not lost.
    pub(crate) still_works: bool,
    pub(crate) is_stolen: bool,
    /// When a stolen computer was last safe, in milliseconds since 1970.
    pub(crate) since_ms: Option<u64>,
    /// The folder that receives the contents of the computer's home folder.
    pub(crate) target: Option<PathBuf>,
}

/// The result of a completed setup.
pub(crate) struct SetupOutcome<'a> {
    /// The computer's state before the setup, the options that were applied, and the result.
    pub(crate) join: Join<'a>,
    pub(crate) join_options: JoinOptions,
    pub(crate) joined: JoinOutcome,
    /// Whether the agent is restoring a lost computer's files.
    pub(crate) recovers: bool,
    /// When the setup began. The agent may have finished a recovery since then.
    pub(crate) began_ms: u64,
    /// What was done to lock a thief out.
    pub(crate) locked_out: Option<LockOutReport>,
}

impl SetupMode {
    /// Returns the mode that an invite token or a device code calls for.
    pub(crate) fn of_token(text: &str) -> Result<Self, SystemError> {
        let short = text.parse::<ShortToken>().map(Invitation::Short);
        match (text.parse::<DeviceToken>(), short.or_else(|_| text.parse())) {
            (Ok(long), _) => Ok(Self::AddComputer(Some(DeviceCode::Long(long.into())))),
            (_, Ok(Invitation::Short(short))) if short.scope == TokenScope::Device => {
                Ok(Self::AddComputer(Some(DeviceCode::Short(short))))
            }
            (_, Ok(Invitation::Short(short))) => Ok(Self::Invited(short)),
            (_, Ok(Invitation::Single(_))) => Err(SystemError::Unparsable(Message::new(
                "This invitation is of a kind that only a terminal takes. Ask your friend for one from the page.",
                "this token admits only a node ('potluck node join') or only a vault ('potluck vault create'): for \
                 both, ask for one from 'potluck invite'",
            ))),
            (Err(DeviceTokenError::Prefix), Err(error)) => Err(unreadable_token("invitation", error.to_string())),
            (Err(error), _) => Err(unreadable_token("code", error.to_string())),
        }
    }
}

fn unreadable_token(what: &str, why: String) -> SystemError {
    SystemError::Unparsable(Message::new(
        format!("That is not one whole {what}. Copy it again, and paste all of it."),
        why,
    ))
}

/// What an invited person may see of the cluster before joining.
struct ClusterPreview {
    table: MemberTable,
    /// The name of the invited member, or an empty string if the invite names nobody.
    zone: String,
    /// The vault quota that the invite grants, in bytes.
    quota: u64,
}

impl ClusterPreview {
    /// Fetches the preview from the node that has issued `token`, without using the token up.
    async fn preview(host: HostContext<'_>, token: &ShortToken) -> Result<Self, SessionError> {
        let shown = Box::pin(setup::preview(host.environment, token.clone()));
        let shown = waiting(host.observer, "the inviter to answer", shown).await?;
        let mut table = MemberTable::new(token.cluster);
        table.merge(&shown.table.unwrap_or_default());
        Ok(Self { table, zone: shown.zone, quota: shown.quota })
    }

    /// Builds the preview from the local node, which has already joined.
    fn of_node(about: &NodeInfo) -> Option<Self> {
        let table = about.member_table()?;
        let zone = table.record(&about.node.parse().ok()?)?.cert.zone().into();
        Some(Self { table, zone, quota: 0 })
    }

    /// Returns whether the invited member already has a vault.
    fn has_backups(&self) -> bool {
        let vaults =
            self.table.vaults().map(|cert| cert.vault()).filter(|vault| !self.table.vault_states().has_ended(vault));
        vaults
            .filter_map(|vault| self.table.admin_records().owner(&vault))
            .any(|owner| same_name(&owner.zone, &self.zone))
    }
}

/// Sets this computer up. The caller starts the first backup.
pub(crate) async fn set_up<'a, P: Prompter>(
    host: HostContext<'a>,
    prompter: &P,
    mode: SetupMode,
    options: &SetupOptions,
) -> Result<SetupOutcome<'a>, P::Error> {
    let wizard = &Wizard { prompter, is_interactive: options.is_interactive };
    let began_ms = (host.environment.clock)();
    let survey = |admission| Join::survey(host, admission, options.data.clone(), options.no_service);
    // `Auto` becomes a question if the computer has neither a node nor a vault.
    let mode = match mode {
        SetupMode::Auto if matches!(survey(Admission::Known), Err(SystemError::NotInvited)) && !host.has_vault() => {
            choose_mode(wizard, options)?
        }
        SetupMode::Ask => choose_mode(wizard, options)?,
        mode => mode,
    };

    let (admission, found) = enter_vault(host, wizard, options, mode).await?;

    // The cluster key implies a node, except in a recovery (`found`), which adds its node only at the end.
    let wants_node = options.space.map_or(options.cluster_key.is_some() && found.is_none(), |space| space.0 > 0);
    let join = match survey(admission.clone()) {
        Ok(join) if join.may_have_node() || !wants_node => join,
        // A node is wanted, but there is no invite: try to join as the replacement of the member's lost node. The
        // survey also succeeds if such an attempt was interrupted, and has left an empty data directory.
        surveyed @ (Ok(_) | Err(SystemError::NotInvited)) => {
            match (Succession { host, wizard, options }).survey_recovered().await? {
                Some(successor) => successor,
                None => surveyed?,
            }
        }
        Err(why) => return Err(why.into()),
    };
    prompter.prepare(&join.vault)?;

    let mut answers = EarlyAnswers { cluster: None, name: None, found, began_ms };
    // If an invited member already has a vault, offer to recover it instead of creating a second one.
    let Admission::Invited(token) = &admission else { return finish(host, wizard, options, join, answers).await };
    if !join.vault.is_set_up() && (options.is_interactive || options.space == Some(ByteSize(0))) {
        answers.cluster = match join.about() {
            Some(about) => ClusterPreview::of_node(about),
            // An earlier run may already have used the token.
            None if join.vault.needs_passphrase().map_err(SystemError::from)?.is_some() => None,
            None => Some(ClusterPreview::preview(host, token).await.map_err(SystemError::from)?),
        };
    }
    if options.is_interactive
        && let Some(cluster) = &answers.cluster
        && cluster.has_backups()
        && wizard.confirm(YesNoQuestion::RecoverExistingVault { name: &cluster.zone })?
    {
        let addresses = Vec::from_iter(token.addresses.iter().map(ToString::to_string)).join(",");
        let known_address = addresses.parse::<NodeAddress>().ok();
        answers.found = Some(Box::pin(lost_computer::recover(host, wizard, options, known_address)).await?);
        return finish(host, wizard, options, survey(admission)?, answers).await;
    }
    finish(host, wizard, options, join, answers).await
}

/// Runs the part of the setup that depends on `mode`. Returns how the node will be admitted, and the existing vault if
/// one was opened with its recovery phrase. An interrupted recovery is resumed here.
async fn enter_vault<P: Prompter>(
    host: HostContext<'_>,
    wizard: &Wizard<'_, P>,
    options: &SetupOptions,
    mode: SetupMode,
) -> Result<(Admission, Option<FoundVault>), P::Error> {
    let is_recovery_begun = lost_computer::recovery_marker(&host.chosen_vault()?).exists();
    let recover = || Box::pin(lost_computer::recover(host, wizard, options, None));
    Ok(match mode {
        SetupMode::Auto | SetupMode::Invited(_) if is_recovery_begun && !options.is_interactive => {
            return Err(SystemError::RecoveryBegun.into());
        }
        SetupMode::Invited(token) if is_recovery_begun => (Admission::Invited(token), Some(recover().await?)),
        SetupMode::Auto if is_recovery_begun => (Admission::Known, Some(recover().await?)),
        SetupMode::Auto | SetupMode::Ask => (Admission::Known, None),
        SetupMode::FoundCluster => (Admission::Founding, None),
        SetupMode::Invited(token) => (Admission::Invited(token), None),
        SetupMode::AddComputer(Some(code)) => {
            existing_vault::use_code(host, code).await?;
            (Admission::Known, None)
        }
        SetupMode::AddComputer(None) => {
            (Admission::Known, Some(Box::pin(lost_computer::add(host, wizard, options)).await?))
        }
        SetupMode::ReplaceOld => {
            (Admission::Known, Some(Box::pin(lost_computer::replace(host, wizard, options)).await?))
        }
        SetupMode::NewKey => (Admission::Known, Some(Box::pin(lost_computer::renew_key(host, wizard)).await?)),
        SetupMode::RecoverLost => (Admission::Known, Some(recover().await?)),
    })
}
/// Asks which kind of setup to run. A recovery phrase in the options implies `AddComputer`.
fn choose_mode<P: Prompter>(wizard: &Wizard<'_, P>, options: &SetupOptions) -> Result<SetupMode, P::Error> {
    if options.has_phrase {
        return Ok(SetupMode::AddComputer(None));
    }
    if !wizard.is_interactive {
        return Err(SystemError::NotInvited.into());
    }
    wizard.ask(P::ask_mode, |answer| match answer.choice {
        Some(ModeChoice::Found) => Ok(SetupMode::FoundCluster),
        Some(ModeChoice::Lost) => Ok(SetupMode::RecoverLost),
        Some(ModeChoice::Replaces) => Ok(SetupMode::ReplaceOld),
        Some(ModeChoice::Another) if answer.token.trim().is_empty() => Ok(SetupMode::AddComputer(None)),
        Some(ModeChoice::Another | ModeChoice::Invited) => SetupMode::of_token(&answer.token),
        None => reject("choose one of the ways"),
    })
}

/// What the wizard has learned before the questions about folders and space.
struct EarlyAnswers {
    cluster: Option<ClusterPreview>,
    /// The member's name, if the user has typed one.
    name: Option<String>,
    /// The existing vault, if it was opened with its recovery phrase.
    found: Option<FoundVault>,
    began_ms: u64,
}

/// Runs the steps that all modes share: the remaining questions, the node, the vault and the nightly backup.
async fn finish<'a, P: Prompter>(
    host: HostContext<'a>,
    wizard: &Wizard<'_, P>,
    options: &SetupOptions,
    join: Join<'a>,
    mut answers: EarlyAnswers,
) -> Result<SetupOutcome<'a>, P::Error> {
    let mut join_options = complete_options(wizard, options, &join, &mut answers)?;
    let is_new = !join.vault.is_set_up();
    let about = start_node(host, wizard, options, &join, &join_options)?;
    if !options.is_interactive
        && !join.vault.is_set_up()
        && let Some(cluster) =
            about.as_ref().and_then(ClusterPreview::of_node).or(answers.cluster).filter(ClusterPreview::has_backups)
    {
        host.listener.report(SetupEvent::SecondVault(&cluster.zone));
    }
    if join.has_older_vault() && !join_options.folders.is_empty() {
        Box::pin(inherited_settings::copy_notification_targets(host, &join.vault, &join_options.passphrase)).await;
    }

    // Shows the recovery sheet and, to a founder, the cluster key. Once the user has saved the cluster key, it is
    // removed from the node. Returns whether the recovery phrase is now safe outside this computer.
    let hand_over = |secrets: crate::system::join::SetupSecrets| {
        let is_safe = wizard.prompter.hand_over(&secrets.sheet, secrets.is_new)?;
        if secrets.governs
            && let Some(words) = wizard.prompter.deliver_cluster_key(&join.node)?
            && options.lock != Some(false)
            && let Err(why) = join.node.lock_key(&words)
        {
            host.listener.report(SetupEvent::ClusterKeyNotRemoved { data: join.node.data(), why });
        }
        Ok::<_, P::Error>(is_safe)
    };
    let is_unfinished =
        Recovery::is_pending(&join.vault) || (answers.found.is_some() && Recovery::unfinished(&join.vault).is_some());
    // Ask the agent to run the recovery before it starts. A later request would cause a second run and backup.
    if is_unfinished {
        AgentFolder::of(host.home).request_backup(&join.vault).map_err(SystemError::from)?;
    }
    let mut joined = Box::pin(join.run(about, &join_options, hand_over)).await?;

    let restores_only = join_options.folders.is_empty();
    UserChoices::change(&join.vault, |it| it.restores_only = restores_only)
        .map_err(step("the choices are not saved"))?;
    let began_ms = answers.began_ms;
    // An agent that was already running may have finished the recovery before the setup got here.
    let recovers =
        is_unfinished || Recovery::read(&join.vault).ok().flatten().is_some_and(|it| it.ended_ms >= Some(began_ms));
    if answers.found.is_some() {
        joined.former_latest = None;
    }
    // If the lost computer had a node, replace it, but leave space for the files that are still to be restored.
    if !join.may_have_node() && answers.found.as_ref().is_some_and(|found| found.has_reported_node) {
        let pending_bytes =
            Recovery::unfinished(&join.vault).map_or(0, |it| it.plan.total_bytes.saturating_sub(it.tally.bytes));
        joined.about =
            Box::pin(Succession { host, wizard, options }.create_successor(&join_options.passphrase, pending_bytes))
                .await?;
        join_options.space = joined.about.as_ref().and_then(|it| it.capacity).map_or(join_options.space, ByteSize);
    }

    if joined.about.is_some()
        && let Some(warning) = potluck_sys::os::sleep_warning()
    {
        host.listener.report(SetupEvent::Sleeps(warning));
    }
    if (is_new || answers.found.is_some()) && joined.settings.notify.desktop && !test_notifications(wizard).await? {
        host.listener.report(SetupEvent::NotificationUnseen);
    }
    let locked_out = answers.found.and_then(|found| found.locked_out);
    Ok(SetupOutcome { join, join_options, joined, recovers, began_ms, locked_out })
}

/// Starts the node if one is wanted, and asks how remote nodes can reach it. Returns the node's state.
fn start_node<P: Prompter>(
    host: HostContext<'_>,
    wizard: &Wizard<'_, P>,
    options: &SetupOptions,
    join: &Join<'_>,
    join_options: &JoinOptions,
) -> Result<Option<NodeInfo>, P::Error> {
    let Some(about) = join.start_node(join_options)? else { return Ok(None) };
    let about = reachability::offer_dht_to_joiner(wizard, join, about, options)?;
    let about = reachability::ask_external_address(host, wizard, join, about, options)?;

    // Let the node invite others, since an earlier run may have been interrupted right after its admission.
    if let Some(words) = &options.cluster_key
        && !about.is_founding_node()
    {
        ClusterAdmin::find(host)?.take_over(words)?;
    }
    Ok(Some(about))
}
/// Sends a test notification and asks whether it appeared, on systems that cannot confirm delivery themselves. Returns
/// true if no test is needed or nobody can be asked.
async fn test_notifications<P: Prompter>(wizard: &Wizard<'_, P>) -> Result<bool, P::Error> {
    if !wizard.is_interactive || !potluck_notify::desktop_needs_confirmation() {
        return Ok(true);
    }
    let desktop = NotificationTargets { desktop: true, ..NotificationTargets::default() };
    let is_sent = potluck_notify::test(&desktop).await.iter().all(Result::is_ok);
    Ok(is_sent && wizard.confirm(YesNoQuestion::SawNotification)?)
}

/// Asks for everything that the options leave open, and returns the complete options for the join.
fn complete_options<P: Prompter>(
    wizard: &Wizard<'_, P>,
    options: &SetupOptions,
    join: &Join<'_>,
    answers: &mut EarlyAnswers,
) -> Result<JoinOptions, P::Error> {
    let mut disks: Vec<PathBuf> =
        options.disks.iter().map(|disk| folders::resolve_disk(disk)).collect::<Result<_, _>>()?;
    let is_nameless = join.founds() || answers.cluster.as_ref().is_some_and(|cluster| cluster.zone.is_empty());
    let is_named = options.settings.iter().any(|(flag, _)| *flag == Setting::Name);
    let given = options.folders.as_ref().map(|named| named.iter().map(|path| folders::resolve_folder(path)).collect());
    let given = given.transpose()?.or_else(|| answers.found.as_mut()?.folders.take());
    let FolderChoice { name, mut folders, skipped } =
        folders::choose(wizard, is_nameless && !is_named, given, join.current_folders()?)?;
    answers.name = name;
    if folders.is_empty() && options.folders.is_none() {
        folders::refuse_to_end_custom_backup(&join.vault)?;
    }
    let excluded_paths = [&options.secret_files[..], &skipped].concat();
    if !folders::is_covered_by_manual_profile(&join.vault, &folders, &excluded_paths)? {
        folders = folders::with_link_targets(join.host(), wizard, folders)?;
        folders::report_default_exclusions(join.host(), &join.vault, &folders)?;
    }

    let awaits_friend = space::resolve_shared_disk(wizard, join, &folders, &mut disks)?;
    let space = match options.space {
        Some(ByteSize(0)) if join.founds() => return Err(SystemError::FounderGivesNothing.into()),
        Some(ByteSize(1..)) if !join.may_have_node() => return Err(SystemError::SpaceWithoutInvitation.into()),
        Some(space) => space::accept_given(join, &disks, space)?,
        None if !join.may_have_node() => ByteSize(0),
        None => space::choose(wizard, join, (&disks, &folders, &skipped), answers)?,
    };
    space::confirm_change(wizard, join, space)?;

    let locking = locking(wizard, options, join)?;
    let passphrase = match (join.passphrase_use(&folders, locking)?, &answers.found) {
        (_, Some(found)) => found.passphrase.clone(),
        (PassphraseUse::Nothing, _) => None,
        (need, _) => wizard.prompter.passphrase(need, &join.vault, wizard.is_interactive && locking == Locking::No)?,
    };
    let mut settings = options.settings.clone();
    settings.extend(answers.name.clone().map(|name| (Setting::Zone, name)));
    settings.extend(reachability::ask_port_mapping(wizard, join, options)?);
    settings.extend(reachability::ask_founder_about_dht(wizard, join, options)?);
    Ok(JoinOptions {
        space,
        disks,
        moves_shards: options.moves_shards,
        settings,
        folders,
        time: options.time,
        passphrase,
        locking,
        excluded_paths,
        awaits_friend,
    })
}

/// Validates a member's name, which the other members will see.
pub(crate) fn parse_member_name(typed: &str) -> Result<String, SystemError> {
    match NodeName::new(bare(typed)) {
        Ok(name) if name.as_str().len() > potluck_proto::cert::ZONE_LIMIT => reject("that name is too long"),
        Ok(name) => Ok(name.as_str().into()),
        Err(why) => reject(why),
    }
}

/// Decides whether to lock the vault. Also obtains the recovery phrase if this run needs it and will not display it.
fn locking<P: Prompter>(wizard: &Wizard<'_, P>, options: &SetupOptions, join: &Join<'_>) -> Result<Locking, P::Error> {
    let shows_words = join.shows_sheet()? && (wizard.is_interactive || options.writes_sheet);
    let locks = options.lock == Some(true);
    let is_needed = locks && !shows_words && !join.vault.is_locked_without_passphrase().map_err(SystemError::from)?;
    if join.host().words.get().is_none()
        && (is_needed || options.has_phrase || (wizard.is_interactive && join.needs_phrase_for_new_node()?))
    {
        let words = wizard.prompter.words(is_needed)?;
        join.host().words.get_or_init(|| words);
    }
    Ok(match options.lock {
        Some(true) => Locking::Yes,
        None if shows_words && !join.has_older_vault() => Locking::IfNew,
        _ => Locking::No,
    })
}
