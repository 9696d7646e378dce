//! `potluck join` and `found`: from nothing to a node, a vault and a nightly backup.
//!
//! All questions come before the first change. Each step looks at what is there already, so the command can be stopped
//! anywhere and run again, and a later run changes only what it is asked to.

mod invite;
mod leave;
mod machine;
mod nightly;
mod questions;
mod retiring;
mod service;

use std::io::IsTerminal;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use clap::Args;
use potluck_node::cli::About;
use potluck_proto::durable;
use potluck_proto::human::ByteSize;
use potluck_proto::invite::{Invitation, ShortToken};
use serde_json::json;
use zeroize::Zeroizing;

pub(super) use self::invite::{Invite, invite};
pub(super) use self::leave::{Leave, leave};
use self::machine::Machine;
pub(super) use self::machine::with_own_node;
use self::nightly::Nightly;
pub(super) use self::service::Service;
use super::context::Context;
use super::failure::{NoKey, Usage};
use super::options::Options;
use super::profile::{Run, run_profile};
use super::terminal::table::Table;
use super::terminal::{passphrase, prompt};
use super::vault::protection;
use super::vault::sheet::{self, NewSheet};
use crate::ExitCode;
use crate::dates::time_of_day;
use crate::human::{self, short};
use crate::session::home::{DEFAULT_VAULT, expanded};
use crate::session::{HomeError, Session, SessionError, VaultFolder, latest};
use crate::tasks::waiting;
use crate::vault::sheet::RecoverySheet;

#[derive(Debug, Args)]
pub(super) struct Join {
    /// The token from 'potluck invite'; - reads it from standard input. A machine that has joined needs none
    token: Vec<String>,
    #[command(flatten)]
    pub(super) setup: Setup,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Only the node's service needs root, and sudo is called for it. You can stop at any point, and \
run the same command again."
)]
pub(super) struct Setup {
    /// Disk space to give, e.g. 500GB. Default: a quarter of what is free
    #[arg(long, value_name = "SIZE", value_parser = ByteSize::space)]
    space: Option<ByteSize>,
    /// A folder to back up every night; may be repeated. Default: your home folder
    #[arg(long, value_name = "DIR")]
    folder: Vec<PathBuf>,
    /// Back up nothing at night
    #[arg(long, conflicts_with_all = ["folder", "time"])]
    no_folders: bool,
    /// When the nightly backup starts. Default: 03:00
    #[arg(long, value_name = "HH:MM", value_parser = time_of_day)]
    time: Option<(u8, u8)>,
    /// Do not protect the vault's key on this machine with a passphrase
    #[arg(long, conflicts_with_all = ["passphrase_file", "passphrase_command"])]
    no_passphrase: bool,
    /// Write the recovery sheet to a new file instead of showing it
    #[arg(long, value_name = "FILE")]
    sheet: Option<PathBuf>,
    /// Ask nothing, and take the defaults. A new vault then needs --sheet
    #[arg(long, short)]
    yes: bool,
    /// Leave the first backup to the night
    #[arg(long)]
    no_backup: bool,
    /// Install no service and no timer: the node runs in the background until the machine stops
    #[arg(long)]
    no_service: bool,
    /// With --no-service: the node's folder. Default: in the folder of this machine's vaults
    #[arg(long, value_name = "DIR", requires = "no_service")]
    data: Option<PathBuf>,
    /// What the others see this machine called. Default: its host name
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// A name or address at which others reach this machine, e.g. nas.example.org
    #[arg(long, value_name = "ADDR")]
    advertise: Option<String>,
    /// Ask the router to open a port for the node: on or off. Default: off
    #[arg(long, value_name = "SWITCH", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    port_mapping: Option<String>,
    /// The node's UDP address. Default: port 4701
    #[arg(long, value_name = "ADDR")]
    listen: Option<String>,
    /// The address of the node's page, or off. Default: 127.0.0.1:4702
    #[arg(long, value_name = "ADDR")]
    http: Option<String>,
    #[command(flatten)]
    pub(super) options: Options,
}

/// How this machine gets into a cluster.
enum Way {
    Founding,
    Invited(ShortToken),
    /// It is in one.
    Known,
}

struct Answers {
    space: ByteSize,
    folders: Vec<PathBuf>,
    passphrase: Option<Zeroizing<String>>,
}

fn usage<T>(why: impl Into<String>) -> anyhow::Result<T> {
    Err(Usage(why.into()).into())
}

pub(super) async fn join(context: &Context<'_>, Join { token, setup }: Join) -> anyhow::Result<ExitCode> {
    let token = (!token.is_empty()).then(|| prompt::token(&token)).transpose()?;
    let way = match token.map(|text| text.parse()) {
        None => Way::Known,
        Some(Ok(Invitation::Short(token))) => Way::Invited(token),
        Some(Ok(Invitation::Single(_))) => {
            let why = "this token admits only a node ('potluck node join') or only a vault ('potluck vault create'): \
                       for both, ask for one from 'potluck invite'";
            return Err(NoKey(why.into()).into());
        }
        Some(Err(error)) => return Err(NoKey(error.to_string()).into()),
    };
    Box::pin(set_up(context, setup, way)).await
}

pub(super) async fn found(context: &Context<'_>, setup: Setup) -> anyhow::Result<ExitCode> {
    Box::pin(set_up(context, setup, Way::Founding)).await
}

async fn set_up(context: &Context<'_>, args: Setup, way: Way) -> anyhow::Result<ExitCode> {
    let screen = context.screen;
    if !args.yes && !std::io::stdin().is_terminal() {
        return usage("there is no terminal for the questions: add --yes and --sheet FILE. Nothing was changed");
    }
    refuse_sudo()?;
    let machine = Machine::choose(context, args.data.clone(), args.no_service)?;
    let (about, vault) = (machine.about()?, vault_folder(context)?);
    check_cluster(&way, about.as_ref(), &vault)?;
    let nightly = Nightly::of(&vault)?;
    let answers = args.ask(context, &machine, about.as_ref(), &vault, &nightly)?;

    let settings = args.settings(answers.space);
    machine.prepare()?;
    let is_changed = match (&about, &way) {
        (Some(about), _) => {
            machine.node("set", &settings, "")?;
            settings.len() > 1 || about.capacity != Some(answers.space.0) || about.members.is_none()
        }
        (None, Way::Invited(token)) => {
            screen.remark("Joining the cluster.")?;
            machine.node("join", &[&["-".into()], &settings[..]].concat(), &token.to_string()).map(|_| true)?
        }
        (None, _) => machine.node("init", &settings, "").map(|_| true)?,
    };
    let (is_new, had_node) = (!vault.is_set_up(), about.is_some());
    if !is_new {
        use_up(context, &way).await;
    }
    let about = machine.start(is_changed)?;
    if about.members.is_some_and(|(up, all)| up == 1 && all > 1) {
        screen.warn(format!("the node reaches no other member yet: '{}' finds out why", machine.typed("doctor")));
    }
    let session = match needs_vault(&vault, &nightly, &answers.folders) {
        true => Some(open_vault(context, &machine, &way, &vault, &answers).await?),
        false => None,
    };
    if is_new && had_node {
        use_up(context, &way).await;
    }
    let files = [args.sheet.clone(), context.options.passphrase_file.clone().map(expanded)];
    let secrets: Vec<_> =
        files.into_iter().flatten().chain([context.home.path(), machine.data()].map(Into::into)).collect();
    let earlier = match &session {
        Some(session) if !is_new && !nightly.has_device() => latest_id(context, session).await?,
        _ => None,
    };
    // The answers outlast a Ctrl-C at the sheet.
    nightly.keep(&answers.folders, &secrets)?;
    if let Some(session) = session {
        if is_new || !shown(&vault).exists() {
            if !is_new && !args.yes {
                screen.remark("\nThe vault's words are the same as before. If you have them, compare your paper.")?;
            }
            args.hand_over_sheet(context, &session)?;
            if about.governs {
                args.hand_over_key(context, &machine)?;
            }
            let marker = shown(&vault);
            durable::replace(&marker, b"").with_context(|| format!("cannot write {}", human::path(&marker)))?;
        }
        if session.scheme().m() == 0 {
            let cure = match answers.passphrase.is_none() && !answers.folders.is_empty() {
                true => "The first nightly backup after a friend has joined spreads them",
                false => "Once a friend has joined, run 'potluck vault recode --prune': that spreads them",
            };
            screen.warn(format!("your backups have no spare copy yet. {cure}"));
        }
        if !answers.folders.is_empty() && !nightly.has_device() {
            nightly.add_device(context, &session).await?;
        }
        session.close().await;
    }
    let night = match answers.folders.is_empty() {
        true => nightly.remove(screen).map(|()| None)?,
        false => nightly.schedule(screen, &machine, args.time)?,
    };
    // A leave that was called off may also have left a device to revoke.
    let again = if answers.folders.is_empty() { "potluck join --no-folders" } else { "potluck join" };
    nightly.retiring.revoke(context, answers.passphrase.as_ref(), again).await;
    let mut code = ExitCode::Success;
    if !answers.folders.is_empty() && !args.no_backup {
        screen.remark("\nBacking up now. If you stop it with Ctrl-C, the next night goes on from there.")?;
        code = Box::pin(run_profile(Run::of(nightly.profile()), &Options::default(), screen)).await?;
    }
    sum_up(context, &machine, &about, &vault, &answers, night)?;
    if let Some(id) = earlier.filter(|_| !answers.folders.is_empty()) {
        screen.warn(format!(
            "'latest' now means this machine's backups. To get the files from before back: potluck restore {id} \
             --target restored"
        ));
    }
    if let Some(page) = page(&about).filter(|_| !args.yes) {
        open(&page);
    }
    Ok(code)
}

/// Voids the half of the token that this machine does not need. It would admit anybody who finds the token.
async fn use_up(context: &Context<'_>, way: &Way) {
    let Way::Invited(token) = way else { return };
    let used = Box::pin(Session::use_up(&context.environment, token.clone()));
    if let Err(error) = waiting(context.screen, "the inviter to strike the token off", used).await {
        context.screen.warn(format!(
            "the token may still admit somebody else until it runs out ({error}): keep it secret, or run this again later"
        ));
    }
}

/// Under sudo the vault would become root's.
fn refuse_sudo() -> anyhow::Result<()> {
    match std::env::var("SUDO_USER") {
        Ok(user) if user != "root" && rustix::process::geteuid().is_root() => usage(
            "run this without sudo, so that the vault belongs to you: it calls sudo itself where it must. For a vault \
             of root's, use 'sudo su -' first. Nothing was changed",
        ),
        _ => Ok(()),
    }
}

/// The folder of the vault that is meant. It need not be set up.
fn vault_folder(context: &Context<'_>) -> Result<VaultFolder, SessionError> {
    match context.folder() {
        Err(SessionError::Home(HomeError::NoVault(_) | HomeError::Unknown { .. })) => {
            Ok(context.home.vault(context.vault_name().as_deref().unwrap_or(DEFAULT_VAULT))?)
        }
        found => found,
    }
}

/// Refuses to mix the node, the vault and the token of different clusters.
fn check_cluster(way: &Way, about: Option<&About>, vault: &VaultFolder) -> anyhow::Result<()> {
    let of_vault = vault.is_set_up().then(|| vault.profile()).transpose().map_err(SessionError::from)?;
    let of_vault = of_vault.map(|profile| profile.cluster.to_string());
    let cluster = match (way, about) {
        (Way::Invited(token), Some(about)) if about.cluster != token.cluster.to_string() => {
            return usage("this machine is in another cluster: run 'potluck leave' first. Nothing was changed");
        }
        (Way::Founding, Some(about)) if !about.governs => {
            return usage("this machine has joined a cluster already: 'potluck join' changes its settings");
        }
        (Way::Known, None) => return usage("give the token that a member has made for you with 'potluck invite'"),
        (Way::Known, Some(about)) if of_vault.is_none() && !about.governs => {
            return usage("this machine has a node but no vault yet: give the token again, or a new one");
        }
        (Way::Invited(token), _) => Some(token.cluster.to_string()),
        (_, about) => about.map(|about| about.cluster.clone()),
    };
    if of_vault.is_some() && of_vault != cluster {
        let name = vault.name();
        return usage(format!("vault {name} is in another cluster: name a new one with --vault. Nothing was changed"));
    }
    Ok(())
}

/// An empty file that is there once the owner has been given the recovery sheet.
fn shown(vault: &VaultFolder) -> PathBuf {
    vault.path().join("sheet.shown")
}

/// Whether the vault has to be made or opened.
fn needs_vault(vault: &VaultFolder, nightly: &Nightly, folders: &[PathBuf]) -> bool {
    !vault.is_set_up() || !shown(vault).exists() || (!nightly.has_device() && !folders.is_empty())
}

impl Setup {
    fn ask(
        &self,
        context: &Context<'_>,
        machine: &Machine,
        about: Option<&About>,
        vault: &VaultFolder,
        nightly: &Nightly,
    ) -> anyhow::Result<Answers> {
        match &self.sheet {
            _ if vault.is_set_up() => {}
            Some(file) => drop(NewSheet::at(file)?),
            None if self.yes => return usage("--yes needs --sheet FILE for the recovery sheet. Nothing was changed"),
            None => {}
        }
        let space = match self.space {
            Some(space) => space,
            None => questions::space(machine.free()?, about.and_then(|about| about.capacity), !self.yes)?,
        };
        let folders = match &self.folder[..] {
            _ if self.no_folders => Vec::new(),
            [] => questions::folders(nightly.folders()?, !self.yes)?,
            named => named.iter().map(|path| questions::folder(path)).collect::<Result<_, _>>().or_else(usage)?,
        };
        let retires = folders.is_empty() || nightly.retiring.is_any();
        let passphrase = match vault.needs_passphrase()? {
            _ if !needs_vault(vault, nightly, &folders) && retires => nightly.passphrase_to_end(context)?,
            _ if !needs_vault(vault, nightly, &folders) => None,
            Some(true) => Some(passphrase::ask(&context.options, vault)?),
            _ if vault.is_set_up() || self.no_passphrase => None,
            _ => passphrase::offer(&context.options, !self.yes)?,
        };
        Ok(Answers { space, folders, passphrase })
    }

    /// The flags for the node's own commands.
    fn settings(&self, space: ByteSize) -> Vec<String> {
        let Self { name, advertise, port_mapping, listen, http, .. } = self;
        let given = [
            ("name", name),
            ("advertise", advertise),
            ("port-mapping", port_mapping),
            ("listen", listen),
            ("http", http),
        ];
        let given = given.into_iter().filter_map(|(flag, value)| Some(format!("--{flag}={}", value.as_ref()?)));
        given.chain([format!("--capacity={space}")]).collect()
    }

    fn hand_over_sheet(&self, context: &Context<'_>, session: &Session) -> anyhow::Result<()> {
        let (screen, sheet) = (context.screen, session.recovery_sheet()?);
        match &self.sheet {
            Some(file) if holds(file, &sheet) => {}
            Some(file) => {
                NewSheet::at(file)?.write(&sheet)?;
                screen
                    .remark(format!("The recovery sheet is in {}: print it, and delete the file.", file.display()))?;
            }
            None if self.yes => {}
            None => {
                screen.line("")?;
                sheet::show(screen, &sheet)?;
                sheet::ask_for_a_word(screen, &sheet)?;
            }
        }
        Ok(())
    }

    /// Shows a founder the cluster's key, or says how to see it.
    fn hand_over_key(&self, context: &Context<'_>, machine: &Machine) -> anyhow::Result<()> {
        if self.yes {
            let command = machine.typed("show-key");
            return Ok(context.screen.remark(format!("Write the cluster's key down too: {command}"))?);
        }
        eprintln!(
            "\nThese other 24 words are the cluster's key. They bring back no files, but the right to invite. Write \
             them down too."
        );
        eprintln!("{}", machine.node("show-key", &[], "")?);
        prompt::ask("Press Enter when you have them: ").map(drop)
    }
}

/// Whether an earlier run has written this sheet there.
fn holds(file: &Path, sheet: &RecoverySheet) -> bool {
    let text = std::fs::File::open(file).ok().and_then(|file| prompt::read_bounded(file).ok());
    text.and_then(|text| text.parse::<RecoverySheet>().ok()).is_some_and(|found| found.secret == sheet.secret)
}

/// Opens the vault, or makes it. A founder invites itself.
async fn open_vault(
    context: &Context<'_>,
    machine: &Machine,
    way: &Way,
    vault: &VaultFolder,
    answers: &Answers,
) -> anyhow::Result<Session> {
    if vault.is_set_up() {
        let session = context.open_with(answers.passphrase.clone()).await?;
        ensure!(session.is_owner(), SessionError::NotOwner);
        return Ok(session);
    }
    let token = match way {
        Way::Invited(token) => Invitation::Short(token.clone()),
        _ => machine.node("invite", &["--vault".into()], "")?.parse()?,
    };
    let made = Session::create(&context.environment, vault.clone(), token, protection(&answers.passphrase), None);
    let made = waiting(context.screen, "nodes to admit the vault and to take its first state", made).await;
    Ok(made.context("the node runs, but the vault is not made yet")?.0)
}

/// The snapshot that 'latest' means, by the first digits of its id.
async fn latest_id(context: &Context<'_>, session: &Session) -> anyhow::Result<Option<String>> {
    let kept = context.snapshots(session, &session.state().await?).await?;
    Ok(latest(&kept, |kept| session.owns(kept), session.now_ms()).map(|kept| short(&kept.id).into()))
}

/// Advice if the node that `join` has set up here does not run.
pub(super) fn node_doubt(context: &Context<'_>) -> Option<String> {
    let is_stopped = Machine::find(context, None).is_ok_and(|machine| machine.is_stopped());
    is_stopped.then(|| "this machine's own node does not run: 'potluck join --yes' starts it".into())
}

fn page(about: &About) -> Option<String> {
    let local = |at: SocketAddr| if at.ip().is_unspecified() { (Ipv4Addr::LOCALHOST, at.port()).into() } else { at };
    about.http.map(|address| format!("http://{}/", local(address)))
}

/// Shows the page in a browser, if there is a desktop. Its address has been printed, so a failure loses nothing.
fn open(page: &str) {
    let is_mac = cfg!(target_os = "macos");
    if is_mac || ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some()) {
        let mut opener = Command::new(if is_mac { "open" } else { "xdg-open" });
        let _ = opener.arg(page).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    }
}

fn sum_up(
    context: &Context<'_>,
    machine: &Machine,
    about: &About,
    vault: &VaultFolder,
    answers: &Answers,
    night: Option<(u8, u8)>,
) -> anyhow::Result<()> {
    let (screen, has_passphrase) = (context.screen, vault.needs_passphrase()? == Some(true));
    let time = night.map(|(hour, minute)| format!("{hour:02}:{minute:02}"));
    if screen.json {
        return Ok(screen.object(&json!({
            "cluster": about.cluster, "name": vault.name(), "space": answers.space.0, "service": machine.is_service(),
            "folders": answers.folders.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>(),
            "nightly": time, "passphrase": has_passphrase, "page": page(about),
        }))?);
    }
    let folders = answers.folders.iter().map(|path| human::path(path)).collect::<Vec<_>>().join(", ");
    let mut table = Table::new(0, &[]);
    let life = if machine.is_service() { "starts with the machine" } else { "runs only until the machine stops" };
    table.fact("node", format!("gives {}, and {life}", answers.space));
    table.fact("vault", format!("{}, {} a passphrase", vault.name(), if has_passphrase { "with" } else { "without" }));
    table.fact(
        "backup",
        match time {
            _ if folders.is_empty() => "none at night".into(),
            Some(time) => format!("{folders}, every night at {time}"),
            None => format!("{folders}, NOT scheduled"),
        },
    );
    page(about).into_iter().for_each(|page| table.fact("page", page));
    screen.remark(format!("\n{}\n", table.render(screen)))?;
    let next = match about.governs {
        true => "'potluck invite NAME' makes a token for a friend. ",
        false => "",
    };
    Ok(screen.remark(format!("{next}'potluck status' says whether your data is safe."))?)
}
