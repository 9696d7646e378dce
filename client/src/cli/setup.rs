//! The commands `potluck join` and `potluck found`: their flags, the first backup and the final summary.
//!
//! The wizard's logic is in `operations/setup.rs`. The submodules hold its two front ends (`terminal_prompter` and
//! `web_prompter`), the related commands `invite`, `leave` and `recover`, and the web UI's actions. The *sheet* is the
//! paper with the vault's recovery phrase ("the words"). To *lock* a vault is to remove that phrase from this computer.

mod actions;
mod invite;
mod leave;
mod pdf;
mod recover;
mod service;
mod terminal_prompter;
mod web_prompter;

use std::ffi::OsStr;
use std::io::IsTerminal;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::Args;
use potluck_engine::dates::parse_time_of_day;
use potluck_engine::human::short_id;
use potluck_engine::local::home::{VaultFolder, expanded};
use potluck_engine::nightly::{AgentSettings, waits_for_first_friend};
use potluck_engine::{ExitCode, human};
use potluck_node::admin::{NodeInfo, Setting};
use potluck_node::config::Switch;
use potluck_proto::human::{ByteSize, Span};
use serde_json::json;
use zeroize::Zeroizing;

pub(super) use self::actions::run_action;
pub(super) use self::invite::{Invite, invite};
pub(super) use self::leave::{Leave, leave};
pub(super) use self::recover::{Recover, recover};
pub(super) use self::service::Service;
use self::terminal_prompter::TerminalPrompter;
pub(super) use self::web_prompter::{reach, run_wizard};
use super::context::CommandContext;
use super::failure::{PassphraseError, UsageError};
use super::local_system::host_context;
use super::open;
use super::options::CommonOptions;
use super::profile::run_outside_agent;
use super::terminal::phrase::read_sheet;
use super::terminal::screen::Screen;
use super::terminal::table::Table;
use super::terminal::{passphrase, prompt};
use super::vault::print_lockout;
use crate::operations::setup;
use crate::operations::setup::{SetupMode, SetupOptions, SetupOutcome};
use crate::system::host::Passphrase;
use crate::system::node::default_data_dir;

#[derive(Debug, Args)]
pub(super) struct JoinArgs {
    /// The token from 'potluck invite', or the code from 'potluck device add' on another computer of yours; - reads it
    /// from standard input. Without one, you are asked
    token: Vec<String>,
    /// Give this computer a key of its own, if it was copied from another one or was replaced. It needs your words
    #[arg(long, conflicts_with = "token")]
    new_key: bool,
    /// File with the 24 words of the cluster's key; - is standard input. A founder whose node is lost then gives space
    /// again without a token
    #[arg(long, value_name = "FILE", conflicts_with_all = ["token", "new_key"])]
    cluster_key: Option<PathBuf>,
    #[command(flatten)]
    pub(super) setup: SetupArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "Only the node's service needs an administrator, and sudo or Windows asks for that. You can \
stop at any point, and run the same command again.")]
pub(super) struct SetupArgs {
    /// Disk space to give, e.g. 500GB, or none. Default: a quarter of what is free
    #[arg(long, value_name = "SIZE", value_parser = space)]
    space: Option<ByteSize>,
    /// Give the space on the disk of this folder; may be repeated. Default: on the system's disk
    #[arg(long, value_name = "DIR")]
    disk: Vec<PathBuf>,
    /// Also move all that this machine keeps for the others to that disk, in the background
    #[arg(long = "move", requires = "disk")]
    moves: bool,
    /// A folder to back up every night; may be repeated. Default: your home folder
    #[arg(long, value_name = "DIR")]
    folder: Vec<PathBuf>,
    /// Back up nothing at night
    #[arg(long, conflicts_with_all = ["folder", "time"])]
    no_folders: bool,
    /// When the nightly backup starts. Default: 03:00
    #[arg(long, value_name = "HH:MM", value_parser = parse_time_of_day)]
    time: Option<(u8, u8)>,
    /// Do not protect the vault's key on this machine with a passphrase
    #[arg(long, conflicts_with_all = ["passphrase_file", "passphrase_command"])]
    no_passphrase: bool,
    /// Leave the words on paper alone, so that a thief can be locked out. Default for a new vault. With this or
    /// --yes, a founder's --sheet FILE gets the cluster's key beside it, in FILE.cluster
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
    /// Publish the address on BitTorrent's DHT, so that the club is found after it changes: on or off
    #[arg(long, value_name = "SWITCH", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    dht: Option<String>,
    /// The node's UDP address. Default: port 4701
    #[arg(long, value_name = "ADDR")]
    listen: Option<String>,
    /// The address of the node's page, or off. Default: 127.0.0.1:4702
    #[arg(long, value_name = "ADDR")]
    http: Option<String>,
    #[command(flatten)]
    pub(super) options: CommonOptions,
}

/// Makes the local node's data directory the default for all `potluck node` commands, except those that create a node.
pub(super) fn with_own_node(command: clap::Command) -> clap::Command {
    fn with(command: clap::Command, data: &'static OsStr) -> clap::Command {
        if ["init", "join"].contains(&command.get_name()) {
            return command;
        }
        let is_data = |argument: &clap::Arg| matches!(argument.get_id().as_str(), "data" | "path");
        let command = command.mut_subcommands(|inner| with(inner, data));
        command.mut_args(
            |argument| if is_data(&argument) { argument.required(false).default_value(data) } else { argument },
        )
    }
    match default_data_dir() {
        // clap keeps its defaults for the life of the process.
        Some(data) => command.mut_subcommand("node", |node| with(node, Box::leak(data.into_boxed_path()).as_os_str())),
        None => command,
    }
}

fn space(text: &str) -> Result<ByteSize, String> {
    if text.eq_ignore_ascii_case("none") {
        Ok(ByteSize(0))
    } else {
        ByteSize::space(text).map_err(|why| why.to_string())
    }
}

/// Reads `on` or `off`, as the node's settings do.
fn switch(text: &str) -> Result<bool, String> {
    text.parse::<Switch>().map(|switch| switch == Switch::On).map_err(|why| why.to_string())
}

fn needs_terminal(yes: bool) -> Result<(), UsageError> {
    let why = "there is no terminal for the questions: add --yes and --sheet FILE. Nothing was changed";
    if yes || std::io::stdin().is_terminal() { Ok(()) } else { Err(UsageError(why.into())) }
}

/// Reads the file that `--cluster-key` names.
fn read_cluster_key(file: Option<&Path>) -> anyhow::Result<Option<Zeroizing<String>>> {
    let Some(file) = file else { return Ok(None) };
    let text = if file == Path::new("-") { prompt::paste("the cluster's key")? } else { read_sheet(Some(file))? };
    Ok(Some(text))
}

pub(super) async fn join(context: &CommandContext<'_>, args: JoinArgs) -> anyhow::Result<ExitCode> {
    let JoinArgs { token, new_key, cluster_key, setup } = args;
    let way = if !token.is_empty() {
        SetupMode::of_token(&prompt::token(&token)?)?
    } else if new_key {
        SetupMode::NewKey
    } else {
        SetupMode::Auto
    };
    let setup_options = SetupOptions {
        cluster_key: read_cluster_key(cluster_key.as_deref())?,
        ..setup.setup_options(&context.options)
    };
    Box::pin(set_up(context, &setup, way, &setup_options)).await
}

pub(super) async fn found(context: &CommandContext<'_>, setup: SetupArgs) -> anyhow::Result<ExitCode> {
    Box::pin(set_up(context, &setup, SetupMode::FoundCluster, &setup.setup_options(&context.options))).await
}

/// Runs the wizard at the terminal in the mode `way`, then the first backup, and opens the web UI unless `--yes` is
/// set.
async fn set_up(
    context: &CommandContext<'_>,
    args: &SetupArgs,
    way: SetupMode,
    setup_options: &SetupOptions,
) -> anyhow::Result<ExitCode> {
    needs_terminal(args.yes)?;
    let words = context.options.words.as_deref();
    let sheet = args.sheet.as_deref();
    let writes_key = args.lock || (args.yes && !args.no_lock);
    let prompter =
        TerminalPrompter { context, yes: args.yes, words, sheet, writes_key, no_passphrase: args.no_passphrase };
    let outcome = Box::pin(setup::set_up(host_context(context), &prompter, way, setup_options)).await?;
    if let Some(file) = sheet
        && !file.exists()
    {
        context.screen.note(format!(
            "{} was not written, as an earlier run has given you the sheet: 'potluck vault sheet' shows it again",
            human::path(file)
        ));
    }
    let code = finish_setup(context, &outcome, !args.no_backup).await?;
    if !args.yes
        && let Ok(address) = open::page_address(context)
    {
        crate::os::browse(&address);
    }
    Ok(code)
}

/// Prints the summary of a setup. If `waits` is set, also runs the first backup or follows the recovery.
async fn finish_setup(
    context: &CommandContext<'_>,
    outcome: &SetupOutcome<'_>,
    waits: bool,
) -> anyhow::Result<ExitCode> {
    let screen = context.screen;
    let SetupOutcome { join, joined, recovers, began_ms, locked_out, .. } = outcome;
    let mut code = ExitCode::Success;
    if waits_for_first_friend(&join.vault) {
        screen.remark("\nYour backups begin when the first friend has joined.")?;
    } else if waits
        && !recovers
        && let Some(profile) = &joined.profile
    {
        screen.remark("\nBacking up now. If you stop it with Ctrl-C, the next night goes on from there.")?;
        code = Box::pin(run_outside_agent(profile, std::time::Duration::ZERO, &[], &CommonOptions::default(), screen))
            .await?;
    }
    print_summary(screen, outcome)?;
    if let Some(advice) = crate::os::lacks_disk_access() {
        screen.warn(advice);
    }
    if joined.about.as_ref().is_some_and(setup::could_add_second_entry) {
        screen.note(
            "only one machine can be reached from outside, so all depend on it. 'potluck join --port-mapping' asks your \
             router to open a second way in, and 'potluck node doctor' says how to do it by hand",
        );
    }
    if let Some(former) = &joined.former_latest {
        screen.warn(format!(
            "from this machine's first backup on, 'latest' means that. To get the files from before back: potluck restore {} \
             --target restored",
            short_id(&former.id)
        ));
    }
    if !matches!(code, ExitCode::Success | ExitCode::LeftOut) {
        screen.warn("the machine is set up, but this backup is not complete: see above. 'potluck join' tries again");
    }
    if let Some(out) = locked_out {
        code = code.max(print_lockout(screen, &join.vault, out)?);
    }
    Ok(if *recovers && waits { code.max(recover::watch(context, &join.vault, *began_ms).await?) } else { code })
}

/// Asks for a vault's passphrase. Returns `None` if there is no way to ask.
fn passphrase_if_any(context: &CommandContext<'_>, vault: &VaultFolder) -> anyhow::Result<Passphrase> {
    match passphrase::ask(&context.options, vault) {
        Err(error) if error.is::<PassphraseError>() => Ok(None),
        answer => answer.map(Some),
    }
}

impl SetupArgs {
    fn setup_options(&self, options: &CommonOptions) -> SetupOptions {
        let Self { name, advertise, port_mapping, dht, listen, http, .. } = self;
        let limit = &options.limit_upload.map(|limit| limit.to_string());
        let settings = [
            (Setting::Name, name),
            (Setting::Advertise, advertise),
            (Setting::PortMapping, port_mapping),
            (Setting::Dht, dht),
            (Setting::Listen, listen),
            (Setting::Http, http),
            (Setting::LimitUpload, limit),
        ];
        SetupOptions {
            is_interactive: !self.yes,
            space: self.space,
            disks: self.disk.clone(),
            moves_shards: self.moves,
            folders: (self.no_folders || !self.folder.is_empty()).then(|| self.folder.clone()),
            time: self.time,
            settings: settings.into_iter().filter_map(|(flag, value)| Some((flag, value.clone()?))).collect(),
            secret_files: self.sheet.iter().cloned().chain(options.passphrase_file.clone().map(expanded)).collect(),
            data: self.data.clone(),
            no_service: self.no_service,
            lock: (self.lock || self.no_lock).then_some(self.lock),
            searches_dht: dht.as_deref().and_then(|typed| switch(typed).ok()),
            has_phrase: options.words.is_some(),
            writes_sheet: self.sheet.is_some(),
            recovery: Default::default(),
            cluster_key: None,
        }
    }
}

/// Returns the URL of the node's status page, if it has one.
fn status_page_url(about: &NodeInfo) -> Option<String> {
    let local = |at: SocketAddr| if at.ip().is_unspecified() { (Ipv4Addr::LOCALHOST, at.port()).into() } else { at };
    about.http.map(|address| format!("http://{}/", local(address)))
}

fn print_summary(
    screen: &Screen,
    SetupOutcome { join, join_options: answers, joined, .. }: &SetupOutcome<'_>,
) -> anyhow::Result<()> {
    let node = &join.node;
    let vault = &join.vault;
    let about = joined.about.as_ref();
    let has_passphrase = vault.needs_passphrase()? == Some(true);
    let AgentSettings { time: (hour, minute), every, thin, .. } = joined.settings;
    let time = joined.profile.as_ref().map(|_| format!("{hour:02}:{minute:02}"));
    if screen.json {
        return Ok(screen.object(&json!({
            "cluster": vault.settings()?.cluster.to_string(), "name": vault.name(), "space": answers.space.0,
            "service": about.is_some() && node.is_service(),
            "folders": answers.folders.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>(),
            "nightly": time, "passphrase": has_passphrase, "page": about.and_then(status_page_url),
        }))?);
    }

    let folders = answers.folders.iter().map(|path| human::path(path)).collect::<Vec<_>>().join(", ");
    let mut table = Table::new(0, &[]);
    let stays = node.is_service() || node.is_in_container();
    let life = if stays { "starts with the machine" } else { "runs only until the machine stops" };
    match about {
        Some(_) => table.labelled_row("node", format!("gives {}, and {life}", answers.space)),
        None => table.labelled_row(
            "space",
            "this computer gives none. To give some, run 'potluck join TOKEN' with an invitation",
        ),
    }
    let key_state = if has_passphrase {
        "with a passphrase"
    } else if vault.is_locked_without_passphrase()? {
        "locked: its words are on your paper alone"
    } else if vault.backs_up_itself()? {
        "by a code: its words are not on this computer"
    } else {
        "without a passphrase, and not locked ('potluck vault lock')"
    };
    table.labelled_row("vault", format!("{}, {key_state}", vault.name()));
    table.labelled_row(
        "backup",
        match time {
            None => "none at night".into(),
            _ if every != AgentSettings::default().every => format!("{folders}, every {}", Span(every)),
            Some(time) => format!("{folders}, every night at {time}"),
        },
    );
    let retention = if has_passphrase {
        "all stay, as the night's key may not delete"
    } else if !vault.can_prune_unattended()? {
        "all stay until another of your computers gives notice, as this one's key may not delete"
    } else if thin {
        "are thinned out ('potluck agent set')"
    } else {
        "all stay, until 'potluck agent set --thin on' or a notice"
    };
    table.labelled_row("old backups", retention);
    if let Some(url) = about.and_then(status_page_url) {
        table.labelled_row("node's page", url);
    }
    screen.remark(format!("\n{}\n", table.render(screen)))?;
    let next = if about.is_some_and(NodeInfo::is_founding_node) {
        "'potluck invite NAME' makes a token for a friend. "
    } else {
        ""
    };
    Ok(screen.remark(format!("{next}'potluck status' says whether your data is safe.\n'potluck open' shows your own page, and 'potluck notify' sets up how you hear of trouble."))?)
}
