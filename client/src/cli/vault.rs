//! `potluck vault` and its subcommands, which set a vault up on this computer and manage its keys and its scheme.
//!
//! A computer gets a vault in one of three ways: `create` makes a new one from an invite, `join` uses a device token
//! from the vault's owner, and `recover` uses the recovery sheet. The larger subcommands have their own modules.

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
use potluck_engine::health::doubts;
use potluck_engine::local::home::{DEFAULT_VAULT, HomeError, VaultFolder};
use potluck_engine::nightly::Record;
use potluck_engine::session::{Session, SessionError, State, setup};
use potluck_engine::tasks::rollback::Comparison;
use potluck_engine::tasks::waiting;
use potluck_engine::vault::keyfile::{Cost, Protection};
use potluck_engine::vault::token::{DeviceToken, DeviceTokenError};
use potluck_engine::{ExitCode, human};
use potluck_proto::cert::Rights;
use potluck_proto::invite::{Invitation, Opens, ShortToken, TokenError};
use potluck_proto::stripe::Scheme;
use serde_json::json;
use zeroize::Zeroizing;

use self::contents::Holds;
pub(super) use self::recover::{tell_of_theft, theft_advice};
use self::redundancy::{planner_for, readability_facts, scheme_object, scheme_text, warn_of_no_parity};
use super::context::Context;
use super::failure::{NoKey, Usage};
use super::options::Options;
use super::sheet::{self, NewSheet};
use super::terminal::passphrase;
use super::terminal::prompt::{self, agree};
use super::terminal::table::{Cell, Table};
use super::upkeep::recode::{self, Recode};

#[derive(Debug, Subcommand)]
pub(super) enum VaultCommand {
    /// Create a vault from an invite token, and show its recovery sheet
    Create(Create),
    /// Check the passphrase and that the vault can be reached
    Open(Plain),
    /// Recover a vault on this machine from its recovery sheet, or from its words and an address
    Recover(recover::Recover),
    /// Use a vault with the device token that its owner made with 'potluck device add'
    ///
    /// If this machine has the vault already, and its device was revoked or has run out, the new device takes over the
    /// vault's folder, with the changes that wait there.
    Join(Join),
    /// Take the vault's words off this machine, so that a thief can be locked out
    Lock(lock::Lock),
    /// Show or change how long the nodes keep what a device deletes
    Delay(lock::Delay),
    /// Copy everything into a vault with new words, compare it, and delete this one
    Move(moving::MoveVault),
    /// Change or remove this device's passphrase
    Passphrase(Passphrase),
    /// Show the vault's files, age, scheme and availability
    Status(Plain),
    /// Show the recovery sheet again, with nodes that are up now
    Sheet(Sheet),
    /// Show or choose how new data is coded
    Scheme(SchemeOptions),
    /// Recode data stored while the cluster was smaller, so that it survives as many losses as new data
    Recode(Recode),
    /// Delete all files and snapshots in the vault, and free its space
    Delete(delete::Delete),
    /// Continue from the cluster's older state, if a newer one that this device has seen is lost
    AcceptRollback(AcceptRollback),
}

/// Options of commands that need nothing else.
#[derive(Debug, Args)]
pub(super) struct Plain {
    #[command(flatten)]
    options: Options,
}

/// How this device's key is kept.
#[derive(Debug, Args)]
struct Keeping {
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
struct Token {
    /// The token (potluck1..., potvault1... or potdevice1...); - reads it from standard input, which hides it from
    /// other users of this machine
    #[arg(value_name = "TOKEN")]
    bare: Vec<String>,
    /// The same token, given as an option
    #[arg(long, value_name = "TOKEN", num_args = 1.., action = clap::ArgAction::Set)]
    token: Vec<String>,
}

#[derive(Debug, Args)]
pub(super) struct Create {
    #[command(flatten)]
    token: Token,
    /// Spread data over K+M nodes, of which any M may be lost. Default: by the machines' disks and uptime
    #[arg(long, value_name = "K+M")]
    scheme: Option<Scheme>,
    /// Write the recovery sheet to a new file instead of standard output
    #[arg(long, value_name = "FILE")]
    sheet: Option<PathBuf>,
    #[command(flatten)]
    keeping: Keeping,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, Args)]
pub(super) struct Join {
    #[command(flatten)]
    token: Token,
    #[command(flatten)]
    keeping: Keeping,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, Args)]
pub(super) struct Passphrase {
    /// File whose first line is the new passphrase; without it you are asked
    #[arg(long, value_name = "FILE")]
    new_passphrase_file: Option<PathBuf>,
    /// Store this device's key without a passphrase: anyone who can read the file can use the vault
    #[arg(long, conflicts_with = "new_passphrase_file")]
    no_passphrase: bool,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, Args)]
#[command(
    after_help = "If the paper is lost: a machine that is not locked prints a new one. From a locked one, create \
a new vault and copy everything into it with 'potluck vault move --to NAME --keep'."
)]
pub(super) struct Sheet {
    /// Write it to a new file instead of standard output
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Only test your paper: type its 24 words. The agent asks for that once a year
    #[arg(long, conflicts_with = "output")]
    check: bool,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, Args)]
pub(super) struct SchemeOptions {
    /// k+m for new data, or "auto" to follow the cluster's size; omit it to show the scheme
    #[arg(value_name = "K+M")]
    scheme: Option<String>,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, Args)]
pub(super) struct AcceptRollback {
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    options: Options,
}

impl VaultCommand {
    pub(super) fn options(&self) -> &Options {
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

pub(super) async fn run(context: &Context<'_>, command: VaultCommand) -> anyhow::Result<ExitCode> {
    match command {
        VaultCommand::Create(create) => self::create(context, create).await,
        VaultCommand::Open(_) => open(context).await,
        VaultCommand::Recover(recover) => Box::pin(recover::recover(&context.at(recover.at.clone()), recover)).await,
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
fn new_folder(context: &Context<'_>, keeping: &Keeping) -> anyhow::Result<VaultFolder> {
    let folder = named_folder(context, keeping)?;
    if folder.is_set_up() {
        return Err(SessionError::from(HomeError::Taken(folder.name().into())).into());
    }
    Ok(folder)
}

/// Returns the local folder that `--name` or `--vault` selects, or the default one.
fn named_folder(context: &Context<'_>, keeping: &Keeping) -> Result<VaultFolder, SessionError> {
    let name = keeping.name.clone().or_else(|| context.vault.clone()).unwrap_or_else(|| DEFAULT_VAULT.into());
    Ok(context.home.vault(&name)?)
}

/// Asks for the passphrase of a new key file, unless `--no-passphrase` is given.
fn choose(context: &Context<'_>, keeping: &Keeping) -> anyhow::Result<Option<Zeroizing<String>>> {
    if keeping.no_passphrase { Ok(None) } else { passphrase::choose(&context.options).map(Some) }
}

/// Returns how a key file is protected, given its optional passphrase.
pub(super) fn protection(passphrase: &Option<Zeroizing<String>>) -> Protection<'_> {
    match passphrase {
        Some(text) => Protection::Passphrase(text, Cost::DEFAULT),
        None => Protection::Bare,
    }
}

async fn create(context: &Context<'_>, create: Create) -> anyhow::Result<ExitCode> {
    let folder = new_folder(context, &create.keeping)?;
    let create_sheet_file = || create.sheet.as_deref().map(NewSheet::at).transpose();
    // Only test that the file can be created: Ctrl-C at the prompt would leave it behind.
    drop(create_sheet_file()?);
    let token: Invitation = create.token.text()?.parse().map_err(invalid_token)?;
    let passphrase = choose(context, &create.keeping)?;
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
            sheet::ask_for_a_word(screen, &sheet)?;
        }
        screen.remark("Next: potluck backup FOLDER, or potluck put -r FOLDER NAME")?;
    }
    warn_of_no_parity(screen, scheme);
    session.close().await;
    Ok(ExitCode::Success)
}

impl Token {
    fn text(&self) -> anyhow::Result<Zeroizing<String>> {
        prompt::token(if self.bare.is_empty() { &self.token } else { &self.bare })
    }
}

fn invalid_token(error: impl Display) -> NoKey {
    NoKey(error.to_string())
}

/// A device token as the user has given it.
enum GivenToken {
    /// It contains the device's keys.
    Long(Box<DeviceToken>),
    /// The device's keys have to be fetched from a node.
    Short(ShortToken),
}
async fn join(context: &Context<'_>, join: Join) -> anyhow::Result<ExitCode> {
    let folder = named_folder(context, &join.keeping)?;
    let text = join.token.text()?;
    let given = match (text.parse::<DeviceToken>(), text.parse::<ShortToken>()) {
        (Ok(long), _) => GivenToken::Long(Box::new(long)),
        (_, Ok(short)) if short.opens == Opens::Device => GivenToken::Short(short),
        (_, Ok(_)) => return Err(invalid_token("this token is an invite: give it to 'potluck join'").into()),
        (Err(DeviceTokenError::Prefix), Err(error)) if error != TokenError::Prefix => {
            return Err(invalid_token(error).into());
        }
        (Err(error), _) => return Err(invalid_token(error).into()),
    };
    let passphrase = choose(context, &join.keeping)?;
    let token = match given {
        GivenToken::Long(long) => *long,
        GivenToken::Short(short) => {
            waiting(context.screen, "the device's keys", setup::lengthen(&context.environment, short)).await?
        }
    };
    let is_guest = token.cert.guest_number().is_some();
    if is_guest && folder.is_set_up() && !super::mount::staged::waits(context.screen, &folder).await.is_empty() {
        let why = "changes of a mount wait in this vault's folder, and this token may not upload them: ask for one with \
                   '--may everything', or choose another --name. Nothing was changed";
        return Err(Usage(why.into()).into());
    }
    let env = &context.environment;
    let protection = protection(&passphrase);
    // If the vault is set up already, the new device takes over its folder.
    let replaces_device = folder.is_set_up();
    let found = async {
        if replaces_device {
            Box::pin(Session::succeed(env, folder, &token, protection)).await
        } else {
            Session::join_vault(env, folder, &token, protection).await
        }
    };
    let (session, joined) = waiting(context.screen, "a node to show the vault", found).await?;
    super::mount::staged::tell_of_inherited(context.screen, session.folder()).await;
    super::mount::staged::rescue_stranded(context, &session).await;
    show_found(context, &session, &joined.state).await?;
    session.close().await;
    Ok(ExitCode::Success)
}

/// Describes the vault that this device has just recovered or joined.
async fn show_found(context: &Context<'_>, session: &Session, state: &State) -> anyhow::Result<()> {
    let screen = context.screen;
    let name = session.folder().name();
    let may = device::may(session.rights());
    let contents = Holds::of(context, session, state).await?;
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
    context.tell_of_end(session);
    for warning in doubts(state) {
        screen.warn(warning);
    }
    Ok(())
}

async fn change_passphrase(context: &Context<'_>, args: Passphrase) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    if !args.no_passphrase && Record::exists(session.folder(), &session.folder().nightly_profile()) {
        let why = "the nightly backup uses this key, and nobody types a passphrase at night. Note your folders, and run \
                   'potluck join --no-folders' first. Afterwards 'potluck join --folder DIR' starts the backups again, \
                   for which it needs your 24 words. Nothing was changed";
        return Err(Usage(why.into()).into());
    }
    let chosen =
        if args.no_passphrase { None } else { Some(passphrase::choose_another(args.new_passphrase_file.as_deref())?) };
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

async fn open(context: &Context<'_>) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    let state = context.state(&session, false).await?;
    let screen = context.screen;
    let name = session.folder().name().to_string();
    if screen.json {
        screen.object(&json!({ "name": name, "vault": session.vault_id().to_string(), "files": state.files }))?;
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

async fn status(context: &Context<'_>) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    let state = waiting(context.screen, "the vault's newest state", session.state()).await?;
    session.scheme_choice().follow(&state).await?;
    let screen = context.screen;
    let scheme = session.scheme();
    let view = session.cluster().members().view();
    let up = view.up.len();
    let admitted = view.ring.len();
    let quota = session.capacity().quota().await;
    let contents = Holds::of(context, &session, &state).await?;
    if screen.json {
        let mut value = contents.object();
        value["name"] = session.folder().name().into();
        value["vault"] = session.vault_id().to_string().into();
        value["cluster"] = session.cluster_id().to_string().into();
        value["folder"] = session.folder().path().to_string_lossy().into();
        value["scheme"] = scheme_object(scheme, &planner_for(&session));
        value["nodes"] = json!({ "up": up, "admitted": admitted });
        value["may"] = device::may(session.rights()).into();
        value["quota"] = quota.map(|quota| json!({ "limit": quota.limit, "used": quota.used })).into();
        screen.object(&value)?;
        session.close().await;
        return Ok(ExitCode::Success);
    }
    let mut table = Table::new(0, &[]);
    table.fact("vault", Cell::styled(session.folder().name(), Style::new().bold()));
    table.fact("id", session.vault_id().to_string());
    table.fact("cluster", session.cluster_id().to_string());
    table.fact("nodes", format!("{up} up of {admitted}"));
    table.fact("this device may", device::may(session.rights()));
    table.fact("folder", session.folder().path().display().to_string());
    table.fact("holds", contents.text());
    if let Some(newest) = contents.newest() {
        table.fact("last snapshot", newest);
    }
    if let Some(advice) = contents.advice() {
        table.fact("to fetch it", advice);
    }
    if let Some(quota) = quota {
        let used = human::size(quota.used);
        let limit = human::size(quota.limit);
        table.fact(
            "quota",
            format!("{used} of {limit} used, parity included: room for {} of files", human::size(quota.room(scheme))),
        );
    }
    table.fact("state of", committed_text(&state));
    let doubts = doubts(&state);
    if doubts.is_empty() {
        table.fact("newest", Cell::styled("yes: enough nodes agree", Style::new().green()));
    }
    for warning in doubts {
        table.fact("newest", Cell::styled(warning, Style::new().yellow()));
    }
    let chosen = if session.scheme_choice().chosen().is_some() { "chosen" } else { "by the cluster's size" };
    table.fact("scheme", format!("{scheme}, {chosen}"));
    for (name, text) in readability_facts(scheme, &planner_for(&session)) {
        table.fact(name, text);
    }
    if contents.advice().is_some() && session.folder().profile()?.coded.is_none() {
        table.fact("older files", "may have a weaker scheme: 'potluck vault recode' looks, and converts them");
    }
    screen.line(table.render(screen))?;
    for warning in session.access().sheet_doubt().into_iter().chain(session.scheme_choice().coding_doubt()) {
        screen.warn(warning);
    }
    session.close().await;
    Ok(ExitCode::Success)
}

async fn sheet(context: &Context<'_>, sheet: Sheet) -> anyhow::Result<ExitCode> {
    if sheet.check {
        return lock::check_paper(context);
    }
    let create_sheet_file = || sheet.output.as_deref().map(NewSheet::at).transpose();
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

async fn scheme(context: &Context<'_>, chosen: SchemeOptions) -> anyhow::Result<ExitCode> {
    // The outer `None` means "only show the scheme", and the inner one means "auto".
    let wanted = match chosen.scheme.as_deref() {
        None => None,
        Some("auto") => Some(None),
        Some(text) => Some(Some(text.parse::<Scheme>().map_err(|error| Usage(error.to_string()))?)),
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
        let follow = async { session.scheme_choice().follow(&session.state().await?).await };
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
async fn accept_rollback(context: &Context<'_>, accept: AcceptRollback) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    let screen = context.screen;
    let comparison = Comparison::make(&session, context.screen).await?;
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
        if state.behind {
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
        agree(&format!(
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
        "files": state.files,
        "bytes": state.bytes,
        "committed_ms": state.committed_ms,
        "host": state.host,
        "certain": doubts(state).is_empty(),
        "doubts": doubts(state),
    })
}
