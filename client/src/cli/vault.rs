//! `potluck vault` and its subcommands, which set a vault up on this computer and manage its keys and its scheme.
//!
//! A computer gets a vault in one of three ways: `create` makes a new one from an invite, `join` uses a device token
//! from the vault's owner, and `recover` uses the recovery sheet (the paper with the recovery phrase and some nodes'
//! addresses). The larger subcommands have their own modules. A *state* is the vault's contents at one commit.

mod contents;
pub(super) mod delete;
pub(crate) mod device;
pub(super) mod lock;
pub(super) mod moving;
mod recover;
mod redundancy;

use std::fmt::Display;
use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use owo_colors::Style;
use potluck_engine::health::staleness_warnings;
use potluck_engine::local::home::{DEFAULT_VAULT, HomeError, VaultFolder};
use potluck_engine::nightly::ProfileRecord;
use potluck_engine::session::{Session, SessionError, State, setup};
use potluck_engine::tasks::rollback::RollbackCheck;
use potluck_engine::tasks::waiting;
use potluck_engine::vault::keyfile::{KdfCost, Protection};
use potluck_engine::vault::token::{DeviceToken, DeviceTokenError};
use potluck_engine::{ExitCode, human};
use potluck_proto::cert::Rights;
use potluck_proto::invite::{Invitation, ShortToken, TokenError, TokenScope};
use potluck_proto::stripe::Scheme;
use serde_json::json;
use zeroize::Zeroizing;

use self::contents::VaultContents;
pub(super) use self::recover::{print_lockout, theft_advice};
use self::redundancy::{planner_for, readability_facts, scheme_object, scheme_text, warn_of_no_parity};
use super::context::CommandContext;
use super::failure::{KeyError, UsageError};
use super::maintenance::recode;
use super::maintenance::recode::RecodeArgs;
use super::options::CommonOptions;
use super::sheet::{self, NewSheetFile};
use super::terminal::passphrase;
use super::terminal::prompt::{self, confirm};
use super::terminal::table::{Cell, Table};

#[derive(Debug, Subcommand)]
pub(super) enum VaultCommand {
    /// Create a vault from an invite token, and show its recovery sheet
    Create(CreateArgs),
    /// Check the passphrase and that the vault can be reached
    Open(PlainArgs),
    /// Recover a vault on this machine from its recovery sheet, or from its words and an address
    Recover(recover::VaultRecoverArgs),
    /// Use a vault with the device token that its owner made with 'potluck device add'
    ///
    /// If this machine has the vault already, and its device was revoked or has run out, the new device takes over the
    /// vault's folder, with the changes that wait there.
    Join(VaultJoinArgs),
    /// Take the vault's words off this machine, so that a thief can be locked out
    Lock(lock::LockArgs),
    /// Show or change how long the nodes keep what a device deletes
    Delay(lock::DelayArgs),
    /// Copy everything into a vault with new words, compare it, and delete this one
    Move(moving::MoveArgs),
    /// Change or remove this device's passphrase
    Passphrase(PassphraseArgs),
    /// Show the vault's files, age, scheme and availability
    Status(PlainArgs),
    /// Show the recovery sheet again, with nodes that are up now
    Sheet(SheetArgs),
    /// Show or choose how new data is coded
    Scheme(SchemeArgs),
    /// Recode data stored while the cluster was smaller, so that it survives as many losses as new data
    Recode(RecodeArgs),
    /// Delete all files and snapshots in the vault, and free its space
    Delete(delete::DeleteArgs),
    /// Continue from the cluster's older state, if a newer one that this device has seen is lost
    AcceptRollback(AcceptRollbackArgs),
}

/// Options of commands that need nothing else.
#[derive(Debug, Args)]
pub(super) struct PlainArgs {
    #[command(flatten)]
    options: CommonOptions,
}

/// How this device's key is kept.
#[derive(Debug, Args)]
struct KeyFileFlags {
    /// Name of the vault on this machine
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Store this device's key without a passphrase: anyone who can read the file can use the vault
    #[arg(long, conflicts_with_all = ["passphrase_file", "passphrase_command"])]
    no_passphrase: bool,
}

/// A token, given as an argument or with `--token`.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct TokenArg {
    /// The token (potluck1..., potvault1... or potdevice1...); - reads it from standard input, which hides it from
    /// other users of this machine
    #[arg(value_name = "TOKEN")]
    bare: Vec<String>,
    /// The same token, given as an option
    #[arg(long, value_name = "TOKEN", num_args = 1.., action = clap::ArgAction::Set)]
    token: Vec<String>,
}

#[derive(Debug, Args)]
pub(super) struct CreateArgs {
    #[command(flatten)]
    token: TokenArg,
    /// Spread data over K+M nodes, of which any M may be lost. Default: by the machines' disks and uptime
    #[arg(long, value_name = "K+M")]
    scheme: Option<Scheme>,
    /// Write the recovery sheet to a new file instead of standard output
    #[arg(long, value_name = "FILE")]
    sheet: Option<PathBuf>,
    #[command(flatten)]
    keeping: KeyFileFlags,
    #[command(flatten)]
    options: CommonOptions,
}

#[derive(Debug, Args)]
pub(super) struct VaultJoinArgs {
    #[command(flatten)]
    token: TokenArg,
    #[command(flatten)]
    keeping: KeyFileFlags,
    #[command(flatten)]
    options: CommonOptions,
}

#[derive(Debug, Args)]
pub(super) struct PassphraseArgs {
    /// File whose first line is the new passphrase; without it you are asked
    #[arg(long, value_name = "FILE")]
    new_passphrase_file: Option<PathBuf>,
    /// Store this device's key without a passphrase: anyone who can read the file can use the vault
    #[arg(long, conflicts_with = "new_passphrase_file")]
    no_passphrase: bool,
    #[command(flatten)]
    options: CommonOptions,
}

#[derive(Debug, Args)]
#[command(
    after_help = "If the paper is lost: a machine that is not locked prints a new one. From a locked one, create \
a new vault and copy everything into it with 'potluck vault move --to NAME --keep'."
)]
pub(super) struct SheetArgs {
    /// Write it to a new file instead of standard output
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Only test your paper: type its 24 words. The agent asks for that once a year
    #[arg(long, conflicts_with = "output")]
    check: bool,
    #[command(flatten)]
    options: CommonOptions,
}

#[derive(Debug, Args)]
pub(super) struct SchemeArgs {
    /// k+m for new data, or "auto" to follow the cluster's size; omit it to show the scheme
    #[arg(value_name = "K+M")]
    scheme: Option<String>,
    #[command(flatten)]
    options: CommonOptions,
}

#[derive(Debug, Args)]
pub(super) struct AcceptRollbackArgs {
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    options: CommonOptions,
}

impl VaultCommand {
    pub(super) fn options(&self) -> &CommonOptions {
        match self {
            Self::Create(create) => &create.options,
            Self::Recover(recover) => &recover.options,
            Self::Lock(lock) => &lock.options,
            Self::Delay(delay) => &delay.options,
            Self::Move(args) => &args.options,
            Self::Join(join) => &join.options,
            Self::Passphrase(passphrase) => &passphrase.options,
            Self::Open(plain) | Self::Status(plain) => &plain.options,
            Self::Sheet(sheet) => &sheet.options,
            Self::Scheme(scheme) => &scheme.options,
            Self::Recode(recode) => &recode.options,
            Self::Delete(delete) => &delete.options,
            Self::AcceptRollback(accept) => &accept.options,
        }
    }
}

pub(super) async fn run(context: &CommandContext<'_>, command: VaultCommand) -> anyhow::Result<ExitCode> {
    match command {
        VaultCommand::Create(create) => self::create(context, create).await,
        VaultCommand::Open(_) => open(context).await,
        VaultCommand::Recover(recover) => {
            Box::pin(recover::recover(&context.via_node(recover.at.clone()), recover)).await
        }
        VaultCommand::Lock(args) => lock::lock(context, args).await,
        VaultCommand::Delay(args) => lock::delay(context, args).await,
        VaultCommand::Move(args) => Box::pin(moving::run(context, args)).await,
        VaultCommand::Join(join) => self::join(context, join).await,
        VaultCommand::Passphrase(args) => change_passphrase(context, args).await,
        VaultCommand::Status(_) => status(context).await,
        VaultCommand::Sheet(sheet) => self::sheet(context, sheet).await,
        VaultCommand::Scheme(scheme) => self::scheme(context, scheme).await,
        VaultCommand::Recode(recode) => recode::recode(context, recode).await,
        VaultCommand::Delete(delete) => delete::delete(context, delete).await,
        VaultCommand::AcceptRollback(accept) => accept_rollback(context, accept).await,
    }
}

/// Returns the local folder for a vault that is to be set up. Fails if it is in use.
fn new_folder(context: &CommandContext<'_>, keeping: &KeyFileFlags) -> anyhow::Result<VaultFolder> {
    let folder = named_folder(context, keeping)?;
    if folder.is_set_up() {
        return Err(SessionError::from(HomeError::AlreadyExists(folder.name().into())).into());
    }
    Ok(folder)
}

/// Returns the local folder that `--name` or `--vault` selects, or the default one.
fn named_folder(context: &CommandContext<'_>, keeping: &KeyFileFlags) -> Result<VaultFolder, SessionError> {
    let name = keeping.name.clone().or_else(|| context.vault.clone()).unwrap_or_else(|| DEFAULT_VAULT.into());
    Ok(context.home.vault(&name)?)
}

/// Asks for the passphrase of a new key file, unless `--no-passphrase` is given.
fn choose_passphrase(
    context: &CommandContext<'_>,
    keeping: &KeyFileFlags,
) -> anyhow::Result<Option<Zeroizing<String>>> {
    if keeping.no_passphrase { Ok(None) } else { passphrase::choose(&context.options).map(Some) }
}

/// Returns how a key file is protected, given its optional passphrase.
pub(super) fn protection(passphrase: &Option<Zeroizing<String>>) -> Protection<'_> {
    match passphrase {
        Some(text) => Protection::Passphrase(text, KdfCost::DEFAULT),
        None => Protection::Bare,
    }
}

async fn create(context: &CommandContext<'_>, create: CreateArgs) -> anyhow::Result<ExitCode> {
    let folder = new_folder(context, &create.keeping)?;
    let create_sheet_file = || create.sheet.as_deref().map(NewSheetFile::at).transpose();
    // Only test that the file can be created: Ctrl-C at the prompt would leave it behind.
    drop(create_sheet_file()?);
    let token: Invitation = create.token.text()?.parse().map_err(invalid_token)?;
    let passphrase = choose_passphrase(context, &create.keeping)?;
    let file = create_sheet_file()?;
    let name = folder.name().to_string();
    let created = Session::create(&context.environment, folder, token, protection(&passphrase), create.scheme);
    let created = waiting(context.screen, "nodes to admit the vault and to take its first state", created).await?;
    let (session, sheet) = created;
    let scheme = session.scheme();
    let screen = context.screen;
    let written = file.is_some();
    if let Some(file) = file {
        file.write(&sheet).with_context(|| format!("vault {name} was created"))?;
    }
    if screen.json {
        let mut value = json!({
            "name": name,
            "vault": session.vault_id().to_string(),
            "cluster": session.cluster_id().to_string(),
            "folder": session.folder().path().to_string_lossy(),
        });
        value["scheme"] = scheme_object(scheme, &planner_for(&session));
        if !written {
            value["recovery_sheet"] = sheet.to_string().into();
        }
        screen.object(&value)?;
    } else {
        if !written {
            sheet::show(screen, &sheet)?;
            screen.remark("")?;
        }
        screen.remark(format!(
            "Vault {} was created in cluster {}.",
            screen.paint(&name, Style::new().bold()),
            session.cluster_id().short()
        ))?;
        screen.remark(scheme_text(scheme, &planner_for(&session)))?;
        if written && let Some(path) = &create.sheet {
            screen.remark(format!("The recovery sheet is in {}: print it, and delete the file.", path.display()))?;
        }
        if !written {
            sheet::confirm_written_down(screen, &sheet)?;
        }
        screen.remark("Next: potluck backup FOLDER, or potluck put -r FOLDER NAME")?;
    }
    warn_of_no_parity(screen, scheme);
    session.close().await;
    Ok(ExitCode::Success)
}

impl TokenArg {
    fn text(&self) -> anyhow::Result<Zeroizing<String>> {
        prompt::token(if self.bare.is_empty() { &self.token } else { &self.bare })
    }
}

fn invalid_token(error: impl Display) -> KeyError {
    KeyError(error.to_string())
}

/// A device token as the user has given it.
enum GivenToken {
    /// It contains the device's keys.
    Long(Box<DeviceToken>),
    /// The device's keys have to be fetched from a node.
    Short(ShortToken),
}
/// Runs `vault join`: sets this computer up as the device that the token describes.
async fn join(context: &CommandContext<'_>, join: VaultJoinArgs) -> anyhow::Result<ExitCode> {
    let folder = named_folder(context, &join.keeping)?;
    let text = join.token.text()?;
    let given = match (text.parse::<DeviceToken>(), text.parse::<ShortToken>()) {
        (Ok(long), _) => GivenToken::Long(Box::new(long)),
        (_, Ok(short)) if short.scope == TokenScope::Device => GivenToken::Short(short),
        (_, Ok(_)) => return Err(invalid_token("this token is an invite: give it to 'potluck join'").into()),
        (Err(DeviceTokenError::Prefix), Err(error)) if error != TokenError::Prefix => {
            return Err(invalid_token(error).into());
        }
        (Err(error), _) => return Err(invalid_token(error).into()),
    };
    let passphrase = choose_passphrase(context, &join.keeping)?;
    let token = match given {
        GivenToken::Long(long) => *long,
        GivenToken::Short(short) => {
            waiting(context.screen, "the device's keys", setup::fetch_device_token(&context.environment, short)).await?
        }
    };
    // A guest device cannot change live files, so it could never upload the pending changes of a mount here.
    let is_guest = token.cert.guest_number().is_some();
    if is_guest && folder.is_set_up() && !super::mount::staged::waits(context.screen, &folder).await.is_empty() {
        let why = "changes of a mount wait in this vault's folder, and this token may not upload them: ask for one with \
                   '--may everything', or choose another --name. Nothing was changed";
        return Err(UsageError(why.into()).into());
    }
    let env = &context.environment;
    let protection = protection(&passphrase);
    // If the vault is set up already, the new device takes over its folder.
    let replaces_device = folder.is_set_up();
    let found = async {
        if replaces_device {
            Box::pin(Session::replace_device(env, folder, &token, protection)).await
        } else {
            Session::join_vault(env, folder, &token, protection).await
        }
    };
    let (session, joined) = waiting(context.screen, "a node to show the vault", found).await?;
    // Warn about, or upload, the changes that mounts have left on this computer.
    super::mount::staged::tell_of_inherited(context.screen, session.folder()).await;
    super::mount::staged::rescue_stranded(context, &session).await;
    print_vault_summary(context, &session, &joined.state).await?;
    session.close().await;
    Ok(ExitCode::Success)
}

/// Describes the vault that this device has just recovered or joined.
async fn print_vault_summary(context: &CommandContext<'_>, session: &Session, state: &State) -> anyhow::Result<()> {
    let screen = context.screen;
    let name = session.folder().name();
    let may = device::role_name(session.rights());
    let contents = VaultContents::of(context, session, state).await?;
    if screen.json {
        let mut value = contents.object();
        value["name"] = name.into();
        value["may"] = may.into();
        value["vault"] = session.vault_id().to_string().into();
        value["cluster"] = session.cluster_id().to_string().into();
        value["scheme"] = scheme_object(session.scheme(), &planner_for(session));
        screen.object(&value)?;
    } else {
        screen.remark(format!(
            "Vault {} is here: {}, as of {}.",
            screen.paint(name, Style::new().bold()),
            contents.text(),
            committed_text(state)
        ))?;
        if let Some(newest) = contents.newest() {
            screen.remark(format!("The newest snapshot is {newest}: 'potluck snapshots' lists all."))?;
        }
        if let Some(scheme) = session.scheme_choice().chosen().filter(|_| session.rights().contains(Rights::WRITE)) {
            screen.remark(format!(
                "New data is coded {scheme}, as its newest data is: 'potluck vault scheme' shows and changes that."
            ))?;
        }
        screen.remark(format!("Next: {}", contents.advice().unwrap_or("potluck ls, or potluck snapshots")))?;
    }
    context.warn_if_ended(session);
    for warning in staleness_warnings(state) {
        screen.warn(warning);
    }
    Ok(())
}

async fn change_passphrase(context: &CommandContext<'_>, args: PassphraseArgs) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    if !args.no_passphrase && ProfileRecord::exists(session.folder(), &session.folder().nightly_profile()) {
        let why = "the nightly backup uses this key, and nobody types a passphrase at night. Note your folders, and run \
                   'potluck join --no-folders' first. Afterwards 'potluck join --folder DIR' starts the backups again, \
                   for which it needs your 24 words. Nothing was changed";
        return Err(UsageError(why.into()).into());
    }
    let chosen = if args.no_passphrase {
        None
    } else {
        Some(passphrase::choose_replacement(args.new_passphrase_file.as_deref())?)
    };
    session.access().protect(protection(&chosen)).await?;
    let screen = context.screen;
    let name = session.folder().name();
    if screen.json {
        screen.object(&json!({ "name": name, "passphrase": chosen.is_some() }))?;
    } else {
        let now = if chosen.is_some() { "opens with the new passphrase" } else { "opens without a passphrase" };
        screen.remark(format!("Vault {name} {now}. Older copies of its key file open with the old one."))?;
    }
    session.close().await;
    Ok(ExitCode::Success)
}

async fn open(context: &CommandContext<'_>) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    let state = context.state(&session, false).await?;
    let screen = context.screen;
    let name = session.folder().name().to_string();
    if screen.json {
        screen.object(&json!({ "name": name, "vault": session.vault_id().to_string(), "files": state.file_count }))?;
    } else {
        screen.remark(format!(
            "Vault {} opens, and its newest state (of {}) can be read.",
            screen.paint(&name, Style::new().bold()),
            committed_text(&state)
        ))?;
    }
    session.close().await;
    Ok(ExitCode::Success)
}

async fn status(context: &CommandContext<'_>) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    let state = waiting(context.screen, "the vault's newest state", session.state()).await?;
    // Adopt a scheme that another device has chosen.
    session.scheme_choice().adopt_recorded(&state).await?;
    let screen = context.screen;
    let scheme = session.scheme();
    let view = session.cluster().members().view();
    let up = view.up.len();
    let admitted = view.ring.len();
    let quota = session.capacity().quota().await;
    let contents = VaultContents::of(context, &session, &state).await?;
    if screen.json {
        let mut value = contents.object();
        value["name"] = session.folder().name().into();
        value["vault"] = session.vault_id().to_string().into();
        value["cluster"] = session.cluster_id().to_string().into();
        value["folder"] = session.folder().path().to_string_lossy().into();
        value["scheme"] = scheme_object(scheme, &planner_for(&session));
        value["nodes"] = json!({ "up": up, "admitted": admitted });
        value["may"] = device::role_name(session.rights()).into();
        value["quota"] = quota.map(|quota| json!({ "limit": quota.limit, "used": quota.used })).into();
        screen.object(&value)?;
        session.close().await;
        return Ok(ExitCode::Success);
    }
    let mut table = Table::new(0, &[]);
    table.labelled_row("vault", Cell::styled(session.folder().name(), Style::new().bold()));
    table.labelled_row("id", session.vault_id().to_string());
    table.labelled_row("cluster", session.cluster_id().to_string());
    table.labelled_row("nodes", format!("{up} up of {admitted}"));
    table.labelled_row("this device may", device::role_name(session.rights()));
    table.labelled_row("folder", session.folder().path().display().to_string());
    table.labelled_row("holds", contents.text());
    if let Some(newest) = contents.newest() {
        table.labelled_row("last snapshot", newest);
    }
    if let Some(advice) = contents.advice() {
        table.labelled_row("to fetch it", advice);
    }
    if let Some(quota) = quota {
        let used = human::size(quota.used);
        let limit = human::size(quota.limit);
        table.labelled_row(
            "quota",
            format!(
                "{used} of {limit} used, parity included: room for {} of files",
                human::size(quota.free_bytes(scheme))
            ),
        );
    }
    table.labelled_row("state of", committed_text(&state));
    let doubts = staleness_warnings(&state);
    if doubts.is_empty() {
        table.labelled_row("newest", Cell::styled("yes: enough nodes agree", Style::new().green()));
    }
    for warning in doubts {
        table.labelled_row("newest", Cell::styled(warning, Style::new().yellow()));
    }
    let chosen = if session.scheme_choice().chosen().is_some() { "chosen" } else { "by the cluster's size" };
    table.labelled_row("scheme", format!("{scheme}, {chosen}"));
    for (name, text) in readability_facts(scheme, &planner_for(&session)) {
        table.labelled_row(name, text);
    }
    if contents.advice().is_some() && session.folder().settings()?.weakest_scheme_in_use.is_none() {
        table.labelled_row("older files", "may have a weaker scheme: 'potluck vault recode' looks, and converts them");
    }
    screen.line(table.render(screen))?;
    for warning in session.access().sheet_warning().into_iter().chain(session.scheme_choice().weak_scheme_warning()) {
        screen.warn(warning);
    }
    session.close().await;
    Ok(ExitCode::Success)
}

async fn sheet(context: &CommandContext<'_>, sheet: SheetArgs) -> anyhow::Result<ExitCode> {
    if sheet.check {
        return lock::check_phrase(context);
    }
    let create_sheet_file = || sheet.output.as_deref().map(NewSheetFile::at).transpose();
    // Test that the file can be created before asking for the recovery phrase.
    drop(create_sheet_file()?);
    let session = context.open_as_owner().await?;
    let file = create_sheet_file()?;
    let text = session.access().recovery_sheet()?;
    match file {
        Some(file) => {
            let path = file.path.display().to_string();
            file.write(&text)?;
            context.screen.remark(format!(
                "The recovery sheet is in {path}: print it, and delete the file before a backup finds it."
            ))?;
        }
        None if context.screen.json => context.screen.object(&json!({ "recovery_sheet": text.to_string() }))?,
        None => sheet::show(context.screen, &text)?,
    }
    session.close().await;
    Ok(ExitCode::Success)
}

async fn scheme(context: &CommandContext<'_>, chosen: SchemeArgs) -> anyhow::Result<ExitCode> {
    // The outer `None` means "only show the scheme", and the inner one means "auto".
    let wanted = match chosen.scheme.as_deref() {
        None => None,
        Some("auto") => Some(None),
        Some(text) => Some(Some(text.parse::<Scheme>().map_err(|error| UsageError(error.to_string()))?)),
    };
    let session = context.open().await?;
    if let Some(wanted) = wanted {
        session.scheme_choice().set(wanted)?;
    }
    if wanted.is_some() && session.may_change().is_ok() {
        if let Err(error) =
            waiting(context.screen, "nodes to record the choice", session.scheme_choice().record()).await
        {
            context.screen.warn(format!("other devices learn of the choice only when this one next writes: {error}"));
        }
    } else {
        let follow = async { session.scheme_choice().adopt_recorded(&session.state().await?).await };
        if let Err(error) = waiting(context.screen, "the vault's newest state", follow).await {
            context.screen.warn(format!("another device may have chosen another scheme since: {error}"));
        }
        if wanted.flatten().is_some() {
            context.screen.note("this holds only for this device, until the vault's owner chooses anew");
        }
    }
    let scheme = session.scheme();
    if context.screen.json {
        context.screen.object(&scheme_object(scheme, &planner_for(&session)))?;
    } else {
        context.screen.line(scheme_text(scheme, &planner_for(&session)))?;
    }
    warn_of_no_parity(context.screen, scheme);
    session.close().await;
    Ok(ExitCode::Success)
}

/// Runs `vault accept-rollback`. A *rollback* is a state in the cluster that is older than one this device has seen.
async fn accept_rollback(context: &CommandContext<'_>, accept: AcceptRollbackArgs) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    let screen = context.screen;
    let comparison = RollbackCheck::run(&session, context.screen).await?;
    let state = comparison.shown();
    let Some(rollback) = comparison.rollback() else {
        if screen.json {
            screen.object(&json!({ "accepted": false, "shown_ms": state.committed_ms }))?;
        } else {
            screen.remark(format!(
                "There is nothing to accept: the cluster shows all that this device has seen (the state of {}).",
                committed_text(state)
            ))?;
        }
        if state.may_have_lost_commits {
            screen.warn(
                "too many nodes were lost at once: commits of other devices may be missing. This device can write; \
                 the other devices must store those files again",
            );
        }
        session.close().await;
        return Ok(ExitCode::Success);
    };
    let shown = committed_text(state);
    let seen = human::date(rollback.seen_ms);
    if !accept.yes {
        confirm(&format!(
            "The cluster shows the vault's state of {shown}.\nThis device has seen a newer one, of {seen}: nodes have \
             lost it or hide it.\nIf you continue from the older one, what was stored between the two is missing, \
             unless the newer one comes back:\nthen both are merged. Nodes that are away may have it: bring them back \
             first.\n"
        ))?;
    }
    comparison.accept()?;
    if screen.json {
        screen.object(&json!({ "accepted": true, "shown_ms": state.committed_ms, "seen_ms": rollback.seen_ms }))?;
    } else {
        screen.remark(format!("The vault continues from its state of {shown}, not from the newer one of {seen}."))?;
    }
    session.close().await;
    Ok(ExitCode::Success)
}

/// Describes when the state was committed, and by which computer.
fn committed_text(state: &State) -> String {
    match (state.committed_ms, &state.host[..]) {
        (0, _) => "its creation, without any files yet".into(),
        (ms, "") => human::date(ms),
        (ms, host) => format!("{} by {}", human::date(ms), human::name(host.as_bytes())),
    }
}

fn state_object(state: &State) -> serde_json::Value {
    json!({
        "files": state.file_count,
        "bytes": state.bytes,
        "committed_ms": state.committed_ms,
        "host": state.host,
        "certain": staleness_warnings(state).is_empty(),
        "doubts": staleness_warnings(state),
    })
}
