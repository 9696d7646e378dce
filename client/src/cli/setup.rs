//! `potluck join` and `found`: the questions, the recovery sheet, the first backup and the summary.

mod door;
mod invite;
mod leave;
mod questions;
mod service;

use std::ffi::OsStr;
use std::io::IsTerminal;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::Args;
use potluck_engine::agent::Settings;
use potluck_node::cli::About;
use potluck_proto::human::ByteSize;
use potluck_proto::human::Span;
use potluck_proto::invite::Invitation;
use serde_json::json;
use zeroize::Zeroizing;

pub(super) use self::invite::{Invite, invite};
pub(super) use self::leave::{Leave, leave};
pub(super) use self::service::Service;
use super::context::Context;
use super::failure::{NoKey, NoPassphrase, Usage};
use super::machine::{host, node_command};
use super::open;
use super::options::Options;
use super::profile::{Run, run_profile};
use super::sheet::{self, NewSheet};
use super::terminal::screen::Screen;
use super::terminal::table::Table;
use super::terminal::{passphrase, prompt};
use crate::ExitCode;
use crate::dates::time_of_day;
use crate::human::{self, short};
use crate::machine::host::Passphrase;
use crate::machine::join::{self, Admission, JoinOptions, Joined, Locking, PassphraseUse, Secrets};
use crate::machine::node::{OwnNode, usual_folder};
use crate::session::home::expanded;
use crate::session::{Choices, VaultFolder};
use crate::vault::keys::VaultSecret;
use crate::vault::sheet::RecoverySheet;

#[derive(Debug, Args)]
pub(super) struct Join {
    /// The token from 'potluck invite'; - reads it from standard input. A machine that has joined needs none
    token: Vec<String>,
    #[command(flatten)]
    pub(super) setup: Setup,
}

#[derive(Debug, Args)]
#[command(after_help = "Only the node's service needs an administrator, and sudo or Windows asks for that. You can \
stop at any point, and run the same command again.")]
pub(super) struct Setup {
    /// Disk space to give, e.g. 500GB. Default: a quarter of what is free
    #[arg(long, value_name = "SIZE", value_parser = ByteSize::space)]
    space: Option<ByteSize>,
    /// Give the space on the disk of this folder; may be repeated. Default: on the system's disk
    #[arg(long, value_name = "DIR")]
    disk: Vec<PathBuf>,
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
    /// Leave the words on paper alone, so that a thief can be locked out. Default for a new vault, unless --yes is
    /// given. A founder's --sheet FILE gets the cluster's key beside it, in FILE.cluster
    #[arg(long)]
    lock: bool,
    /// Keep the words on this machine
    #[arg(long, conflicts_with = "lock")]
    no_lock: bool,
    /// Write the recovery sheet to a new file instead of showing it
    #[arg(long, value_name = "FILE")]
    sheet: Option<PathBuf>,
    /// Ask nothing, and take the defaults. A new vault then needs --sheet
    #[arg(long, short)]
    yes: bool,
    /// Leave the first backup to the night
    #[arg(long)]
    no_backup: bool,
    /// Install no service: the node and the agent run in the background until the machine stops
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

/// Makes this machine's node the default of all `potluck node` commands, but for those that make a node.
pub(super) fn with_own_node(command: clap::Command) -> clap::Command {
    fn with(command: clap::Command, data: &'static OsStr) -> clap::Command {
        if ["init", "join"].contains(&command.get_name()) {
            return command;
        }
        let is_data = |argument: &clap::Arg| matches!(argument.get_id().as_str(), "data" | "path");
        let command = command.mut_subcommands(|inner| with(inner, data));
        command.mut_args(|argument| match is_data(&argument) {
            true => argument.required(false).default_value(data),
            false => argument,
        })
    }
    match usual_folder() {
        // clap keeps its defaults for the life of the process.
        Some(data) => command.mut_subcommand("node", |node| with(node, Box::leak(data.into_boxed_path()).as_os_str())),
        None => command,
    }
}

fn usage<T>(why: impl Into<String>) -> anyhow::Result<T> {
    Err(Usage(why.into()).into())
}

pub(super) async fn join(context: &Context<'_>, Join { token, setup }: Join) -> anyhow::Result<ExitCode> {
    let token = (!token.is_empty()).then(|| prompt::token(&token)).transpose()?;
    let admission = match token.map(|text| text.parse()) {
        None => Admission::Known,
        Some(Ok(Invitation::Short(token))) => Admission::Invited(token),
        Some(Ok(Invitation::Single(_))) => {
            let why = "this token admits only a node ('potluck node join') or only a vault ('potluck vault create'): \
                       for both, ask for one from 'potluck invite'";
            return Err(NoKey(why.into()).into());
        }
        Some(Err(error)) => return Err(NoKey(error.to_string()).into()),
    };
    Box::pin(set_up(context, setup, admission)).await
}

pub(super) async fn found(context: &Context<'_>, setup: Setup) -> anyhow::Result<ExitCode> {
    Box::pin(set_up(context, setup, Admission::Founding)).await
}

async fn set_up(context: &Context<'_>, args: Setup, admission: Admission) -> anyhow::Result<ExitCode> {
    let screen = context.screen;
    if !args.yes && !std::io::stdin().is_terminal() {
        return usage("there is no terminal for the questions: add --yes and --sheet FILE. Nothing was changed");
    }
    let join = join::Join::survey(host(context), admission, args.data.clone(), args.no_service)?;
    let answers = args.ask(context, &join)?;
    let about = door::settle(screen, &join, join.start_node(&answers)?, !args.yes && args.advertise.is_none())?;
    let joined = join.run(about, &answers, |secrets| args.hand_over(screen, &join.node, &secrets)).await?;
    Choices::change(&join.vault, |choices| choices.restores_only = answers.folders.is_empty())?;
    if let Some(file) = args.sheet.as_ref().filter(|file| !file.exists()) {
        screen.note(format!(
            "{} was not written, as an earlier run has given you the sheet: 'potluck vault sheet' shows it again",
            human::path(file)
        ));
    }
    let mut code = ExitCode::Success;
    if let Some(profile) = joined.profile.clone().filter(|_| !args.no_backup) {
        screen.remark("\nBacking up now. If you stop it with Ctrl-C, the next night goes on from there.")?;
        code = Box::pin(run_profile(Run::of(profile), &Options::default(), screen)).await?;
    }
    sum_up(screen, &join, &answers, &joined)?;
    crate::os::lacks_disk_access().into_iter().for_each(|advice| screen.warn(advice));
    door::second(&joined.about).into_iter().for_each(|advice| screen.note(advice));
    if let Some(former) = &joined.former_latest {
        screen.warn(format!(
            "from this machine's first backup on, 'latest' means that. To get the files from before back: potluck restore {} \
             --target restored",
            short(&former.id)
        ));
    }
    if !matches!(code, ExitCode::Success | ExitCode::LeftOut) {
        screen.warn("the machine is set up, but this backup is not complete: see above. 'potluck join' tries again");
    }
    if !args.yes
        && let Ok(address) = open::page_address(context)
    {
        crate::os::browse(&address);
    }
    Ok(code)
}

/// Asks for a vault's passphrase, if there is anybody to ask.
fn passphrase_if_any(context: &Context<'_>, vault: &VaultFolder) -> anyhow::Result<Passphrase> {
    match passphrase::ask(&context.options, vault) {
        Err(error) if error.is::<NoPassphrase>() => Ok(None),
        answer => answer.map(Some),
    }
}

impl Setup {
    fn ask(&self, context: &Context<'_>, join: &join::Join<'_>) -> anyhow::Result<JoinOptions> {
        let vault = &join.vault;
        match &self.sheet {
            _ if vault.is_set_up() => {}
            Some(file) => drop(NewSheet::at(file)?),
            None if self.yes => return usage("--yes needs --sheet FILE for the recovery sheet. Nothing was changed"),
            None => {}
        }
        let disk = |named: &PathBuf| {
            let found = potluck_proto::os::canonical(&expanded(named.clone())).ok().filter(|found| found.is_dir());
            found.ok_or_else(|| Usage(format!("there is no folder {}. Nothing was changed", human::path(named))))
        };
        let disks: Vec<PathBuf> = self.disk.iter().map(disk).collect::<Result<_, _>>()?;
        let space = match self.space {
            Some(space) => space,
            None => questions::space(join.free(&disks)?, join.present_space(), !self.yes)?,
        };
        let folders = match &self.folder[..] {
            _ if self.no_folders => Vec::new(),
            [] => questions::folders(join.present_folders()?, !self.yes)?,
            named => named.iter().map(|path| questions::folder(path)).collect::<Result<_, _>>().or_else(usage)?,
        };
        let folders = questions::with_targets(context.screen, folders, !self.yes)?;
        let locking = self.locking(context, join)?;
        let passphrase = match join.passphrase_use(&folders, locking)? {
            PassphraseUse::Opening => Some(passphrase::ask(&context.options, vault)?),
            PassphraseUse::Revoking => passphrase_if_any(context, vault)?,
            PassphraseUse::Protecting if !self.no_passphrase => {
                passphrase::offer(&context.options, !self.yes && locking == Locking::No)?
            }
            PassphraseUse::Protecting | PassphraseUse::Nothing => None,
        };
        let secrets = self.sheet.iter().cloned().chain(context.options.passphrase_file.clone().map(expanded)).collect();
        let mut settings = self.settings();
        settings.extend(context.options.limit_upload.map(|limit| ("limit-upload", limit.to_string())));
        let is_told = self.yes || [&self.advertise, &self.port_mapping, &self.listen].iter().any(|it| it.is_some());
        if join.founds() && !is_told && door::may_ask_router()? {
            settings.push(("port-mapping", "on".into()));
        }
        Ok(JoinOptions { space, disks, settings, folders, time: self.time, passphrase, locking, secrets })
    }

    /// Whether to lock. It asks for the words if the run needs them, and will not show them.
    fn locking(&self, context: &Context<'_>, join: &join::Join<'_>) -> anyhow::Result<Locking> {
        let shows_words = join.hands_over()? && (!self.yes || self.sheet.is_some());
        if self.lock && !shows_words && !join.vault.has_one_key()? {
            sheet::ask_for_paper(context)?;
        } else if context.options.words.is_some() || (!self.yes && join.returns_locked()?) {
            context.ask_words()?;
        }
        Ok(match self {
            Self { lock: true, .. } => Locking::Yes,
            Self { no_lock: false, yes: false, .. } if !join.has_older_vault() => Locking::IfNew,
            _ => Locking::No,
        })
    }

    fn settings(&self) -> Vec<(&'static str, String)> {
        let Self { name, advertise, port_mapping, listen, http, .. } = self;
        let given = [
            ("name", name),
            ("advertise", advertise),
            ("port-mapping", port_mapping),
            ("listen", listen),
            ("http", http),
        ];
        given.into_iter().filter_map(|(flag, value)| Some((flag, value.clone()?))).collect()
    }

    fn hand_over(&self, screen: &Screen, node: &OwnNode<'_>, secrets: &Secrets) -> anyhow::Result<bool> {
        let Secrets { sheet, is_new, governs } = secrets;
        if !is_new && !self.yes {
            screen.remark("\nThe vault's words are the same as before. If you have them, compare your paper.")?;
        }
        let is_safe = match &self.sheet {
            Some(file) if holds(file, sheet) => true,
            Some(file) => {
                NewSheet::at(file)?.write(sheet)?;
                screen
                    .remark(format!("The recovery sheet is in {}: print it, and delete the file.", file.display()))?;
                true
            }
            None if self.yes => false,
            None => {
                screen.line("")?;
                sheet::show(screen, sheet)?;
                sheet::ask_for_a_word(screen, sheet)?
            }
        };
        if *governs {
            self.hand_over_key(screen, node)?;
        }
        Ok(is_safe)
    }

    /// Gives a founder the words of the cluster's key, or says how to see them. Once they are safe, it locks the key.
    fn hand_over_key(&self, screen: &Screen, node: &OwnNode<'_>) -> anyhow::Result<()> {
        let file = self.key_file().filter(|_| self.lock);
        if self.yes && file.is_none() {
            let command = node_command("show-key", node.data());
            return Ok(screen.remark(format!("Write the cluster's key down too: {command}"))?);
        }
        let words = Zeroizing::new(node.cluster_key()?);
        let is_safe = if let Some(file) = file {
            if !std::fs::read(&file).is_ok_and(|earlier| earlier == words.as_bytes()) {
                NewSheet::at(&file)?.write_text(&words)?;
            }
            screen.remark(format!("The cluster's key is in {}: print it too, and delete the file.", file.display()))?;
            true
        } else {
            eprintln!(
                "\nThese other 24 words are the cluster's key. They bring back no files, but the right to evict and to \
                 invite. Write them down too.\n{}",
                *words
            );
            sheet::is_on_paper(screen, &VaultSecret::from_words(&words)?)?
        };
        let locks = is_safe && !self.no_lock;
        if let Some(Err(why)) = locks.then(|| node.lock_key(&words)) {
            screen.warn(format!(
                "the cluster's key stays here until '{}' succeeds ({why})",
                node_command("lock-key", node.data())
            ));
        }
        Ok(())
    }

    /// Where `--lock` writes the cluster's key.
    fn key_file(&self) -> Option<PathBuf> {
        let mut name = self.sheet.clone()?.into_os_string();
        name.push(".cluster");
        Some(name.into())
    }
}

/// Whether an earlier run has written this sheet there.
fn holds(file: &Path, sheet: &RecoverySheet) -> bool {
    let text = std::fs::File::open(file).ok().and_then(|file| prompt::read_bounded(file).ok());
    text.and_then(|text| text.parse::<RecoverySheet>().ok()).is_some_and(|found| found.secret == sheet.secret)
}

/// Advice if the node that `join` has set up here does not run.
pub(super) fn node_doubt(context: &Context<'_>) -> Option<String> {
    let node = OwnNode::find(host(context), None).ok()?;
    if let Some(folder) = node.missing_folder() {
        return Some(format!(
            "the folder of this machine's own node is gone: {}. Connect its disk, or ask for a new token and give it \
             to 'potluck join'",
            folder.display()
        ));
    }
    node.is_stopped().then(|| "this machine's own node does not run: 'potluck join --yes' starts it".into())
}

fn page(about: &About) -> Option<String> {
    let local = |at: SocketAddr| if at.ip().is_unspecified() { (Ipv4Addr::LOCALHOST, at.port()).into() } else { at };
    about.http.map(|address| format!("http://{}/", local(address)))
}

fn sum_up(screen: &Screen, join: &join::Join<'_>, answers: &JoinOptions, joined: &Joined) -> anyhow::Result<()> {
    let (join::Join { node, vault, .. }, about) = (join, &joined.about);
    let has_passphrase = vault.needs_passphrase()? == Some(true);
    let Settings { time: (hour, minute), every, thin, .. } = joined.settings;
    let time = joined.profile.as_ref().map(|_| format!("{hour:02}:{minute:02}"));
    if screen.json {
        return Ok(screen.object(&json!({
            "cluster": about.cluster, "name": vault.name(), "space": answers.space.0, "service": node.is_service(),
            "folders": answers.folders.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>(),
            "nightly": time, "passphrase": has_passphrase, "page": page(about),
        }))?);
    }
    let folders = answers.folders.iter().map(|path| human::path(path)).collect::<Vec<_>>().join(", ");
    let mut table = Table::new(0, &[]);
    let life = if node.is_service() { "starts with the machine" } else { "runs only until the machine stops" };
    table.fact("node", format!("gives {}, and {life}", answers.space));
    let kept = match has_passphrase {
        true => "with a passphrase",
        false if vault.has_one_key()? => "locked: its words are on your paper alone",
        false => "without a passphrase, and not locked ('potluck vault lock')",
    };
    table.fact("vault", format!("{}, {kept}", vault.name()));
    table.fact(
        "backup",
        match time {
            None => "none at night".into(),
            _ if every != Settings::default().every => format!("{folders}, every {}", Span(every)),
            Some(time) => format!("{folders}, every night at {time}"),
        },
    );
    let old = match (thin, has_passphrase) {
        (true, false) => "are thinned out ('potluck agent set')",
        (false, false) => "all stay, until 'potluck agent set --thin on'",
        (_, true) => "all stay, as the night's key may not delete",
    };
    table.fact("old backups", old);
    page(about).into_iter().for_each(|page| table.fact("node's page", page));
    screen.remark(format!("\n{}\n", table.render(screen)))?;
    let next = match about.is_founders() {
        true => "'potluck invite NAME' makes a token for a friend. ",
        false => "",
    };
    Ok(screen.remark(format!("{next}'potluck status' says whether your data is safe.\n'potluck open' shows your own page, and 'potluck notify' sets up how you hear of trouble."))?)
}
