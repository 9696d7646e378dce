//! The command line. It parses arguments, runs one command against the library, prints the result and sets the exit
//! code. All decisions about data are left to the library.

mod advice;
mod agent;
mod backups;
mod cluster;
mod context;
mod demo;
mod failure;
mod files;
mod gaps;
mod help;
mod hosted;
mod machine;
#[cfg_attr(not(unix), path = "cli/no_mount.rs")]
mod mount;
pub(crate) mod node;
mod open;
mod options;
mod process;
mod profile;
mod serve;
mod setup;
mod sheet;
mod status;
mod terminal;
mod upkeep;
mod vault;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::PathBuf;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;
use potluck_engine::ExitCode;
use potluck_process::signals::{CommandEnd, die_if_caught};

use self::context::Context;
use self::failure::Failure;
pub use self::hosted::Exit;
use self::options::Options;
pub use self::process::Hosted;
use self::terminal::interruption::{die_when_overdue, signalled, unless_interrupted};
use self::terminal::screen::Screen;
use crate::os;
use crate::system::awake::StayAwake;

/// Backups on machines that nobody fully trusts: encrypted, spread over a cluster of nodes, self-repairing
#[derive(Debug, Parser)]
#[command(name = "potluck", version, arg_required_else_help = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Join a cluster with a token: a node, a vault and a nightly backup. Run it again to change them
    Join(setup::Join),
    /// Start a new cluster, and set this machine up as 'join' does
    Found(setup::Setup),
    /// Get a lost computer's files and settings back onto this one, with your 24 words
    Recover(setup::Recover),
    /// Print a token with which a friend joins
    Invite(setup::Invite),
    /// Undo 'join': end the nightly backup, empty the node, and remove its service
    Leave(setup::Leave),
    /// Show whether the data is safe, the last backup, the room left, and what waits
    Status(status::StatusCommand),
    /// Show what this computer's backup lacks, and mend or accept that
    Gaps(gaps::Gaps),
    /// Open your page in the browser: see the backups, find files and put them back
    Open(open::Open),
    /// Let backups and repairs wait for a while
    Pause(agent::Pause),
    /// End a pause
    Resume(Options),
    /// Say where notices go if something is wrong, and send a test
    Notify(agent::Notify),
    /// The process that backs up, keeps house and sends notices
    Agent(agent::Agent),
    /// Create, open, recover or inspect a vault
    #[command(subcommand)]
    Vault(vault::VaultCommand),
    /// Grant or revoke access to the vault for other machines and people
    #[command(subcommand)]
    Device(vault::device::DeviceCommand),
    /// Back up local files and folders as a snapshot
    Backup(backups::backup::Backup),
    /// List snapshots
    Snapshots(backups::snapshots::Snapshots),
    /// Restore files from a snapshot
    Restore(backups::restore::RestoreSnapshot),
    /// Keep the whole vault in a folder, as on a disk of your own
    Copy(upkeep::copy::Copy),
    /// Write a file of a snapshot, or a folder as an archive, to standard output
    Dump(backups::dump::Dump),
    /// Search all snapshots for files by name or path
    Find(backups::find::Find),
    /// Forget snapshots, by id or by a retention rule
    Forget(backups::snapshots::Forget),
    /// Free the space that no file or snapshot needs any more
    Prune(upkeep::prune::Prune),
    /// List snapshots that were forgotten, or bring them back
    Undelete(backups::undelete::Undelete),
    /// Run a profile: back up, forget old snapshots, prune, check
    Run(profile::Run),
    /// Run a profile every day
    Schedule(profile::Schedule),
    /// Show how much space the vault uses
    Stats(upkeep::prune::Stats),
    /// Add or remove tags of snapshots
    Tag(backups::snapshots::Tag),
    /// Show what differs between two snapshots
    Diff(backups::snapshots::Diff),
    /// Verify that all data in the vault is present and intact
    Check(upkeep::check::Check),
    /// Restore some random files as a test, and say how long it took
    Drill(backups::drill::Drill),
    /// Give a stored file or folder to another member, without uploading it again
    Give(backups::gifts::Give),
    /// Fetch what another member has given you
    Receive(backups::gifts::Receive),
    /// Store files or folders in the vault
    Put(files::put::Put),
    /// Fetch files or folders from the vault
    Get(files::get::Get),
    /// Write files of the vault to standard output
    Cat(files::get::Cat),
    /// List files in the vault
    Ls(files::list::Ls),
    /// Show details of paths in the vault, and which machines hold a file's pieces
    Stat(files::list::Stat),
    /// Copy inside the vault, without moving a byte
    Cp(files::change::Cp),
    /// Rename inside the vault
    Mv(files::change::Mv),
    /// Remove from the vault
    Rm(files::change::Rm),
    /// Mount the vault as a folder
    Mount(mount::Mount),
    /// Unmount a vault, and wait until the cluster has its changes
    #[command(alias = "unmount")]
    Umount(mount::Umount),
    /// Open the vault to programs that speak S3, WebDAV or restic's REST protocol
    Serve(serve::Serve),
    /// Inspect the cluster
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Show graphs of the cluster in the browser. It starts a Prometheus for that
    Dashboard(cluster::dashboard::DashboardOptions),
    /// Run and manage a storage node
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// See it work: run 12 nodes in this process, store files, kill nodes, compare every byte
    Demo(demo::Demo),
    /// Print the completions for a shell
    Completions {
        /// The shell
        shell: Shell,
    },
    /// Write the manual pages into a folder
    #[command(hide = true)]
    Manpages {
        /// The folder
        folder: PathBuf,
    },
    /// The steps of 'join' and 'leave' that need root
    #[command(hide = true, subcommand)]
    Service(setup::Service),
}

/// What the agent and the gateway log unless more is asked for.
const USUAL_LOG: &str =
    "potluck::agent=warn,potluck::page=warn,potluck_gateway=warn,potluck_engine::session::write::objects=warn";

const ONLY_FOR_READERS: &str = "--from is for commands that read files, such as restore, mount, ls and check";

/// Threads for a client command's disk and CPU work. Neither needs more at once.
const BLOCKING_THREADS: usize = 4;

impl Command {
    /// Merges the command's options with `root`, those before its name. The command's own win.
    fn options_over(&self, root: &Options) -> Options {
        let own = match self {
            Self::Join(setup::Join { setup, .. }) | Self::Found(setup) => &setup.options,
            Self::Invite(command) => &command.options,
            Self::Recover(command) => &command.options,
            Self::Leave(command) => &command.options,
            Self::Status(command) => &command.source.options,
            Self::Gaps(command) => &command.options,
            Self::Open(command) => &command.options,
            Self::Pause(command) => &command.options,
            Self::Resume(options) => options,
            Self::Notify(command) => &command.options,
            Self::Agent(command) => &command.options(),
            Self::Drill(command) => &command.options,
            Self::Give(command) => &command.options,
            Self::Receive(command) => &command.options,
            Self::Vault(command) => command.options(),
            Self::Device(command) => command.options(),
            Self::Backup(command) => &command.options,
            Self::Snapshots(command) => &command.options,
            Self::Restore(command) => &command.options,
            Self::Copy(command) => &command.options,
            Self::Dump(command) => &command.options,
            Self::Find(command) => &command.options,
            Self::Forget(command) => &command.options,
            Self::Prune(command) => &command.options,
            Self::Undelete(command) => &command.options,
            Self::Run(command) => &command.options,
            Self::Schedule(command) => &command.options,
            Self::Stats(command) => &command.options,
            Self::Tag(command) => &command.options,
            Self::Diff(command) => &command.options,
            Self::Check(command) => &command.options,
            Self::Put(command) => &command.options,
            Self::Get(command) => &command.options,
            Self::Cat(command) => &command.options,
            Self::Ls(command) => &command.options,
            Self::Stat(command) => &command.options,
            Self::Cp(command) => &command.options,
            Self::Mv(command) => &command.options,
            Self::Rm(command) => &command.options,
            Self::Mount(command) => &command.options,
            Self::Umount(command) => &command.options,
            Self::Serve(command) => command.options(),
            Self::Cluster(command) => command.options(),
            Self::Dashboard(command) => &command.options,
            Self::Node(_) | Self::Demo(_) | Self::Service(_) => return root.clone(),
            Self::Completions { .. } | Self::Manpages { .. } => return root.clone(),
        };
        own.over(root)
    }

    /// What to tell the user after Ctrl-C. `None` if the command handles signals itself, or never waits.
    fn after_interrupt(&self) -> Option<&'static str> {
        Some(match self {
            Self::Agent(_)
            | Self::Serve(_)
            | Self::Backup(_)
            | Self::Run(_)
            | Self::Schedule(_)
            | Self::Completions { .. } => {
                return None;
            }
            Self::Node(_) | Self::Demo(_) | Self::Dashboard(_) => return None,
            // These ask questions and wait for other programs, so the signal itself must end them.
            Self::Join(_) | Self::Found(_) | Self::Recover(_) | Self::Invite(_) | Self::Leave(_) | Self::Service(_) => {
                return None;
            }
            Self::Mount(command) if command.mounts() => return None,
            Self::Mount(_) | Self::Umount(_) => "No change is lost: 'potluck mount --status' shows what still waits.",
            Self::Vault(_) => "The work so far is kept: run the same command again to resume.",
            Self::Restore(_) => "Finished files are kept: run the same command again to resume.",
            Self::Prune(_) | Self::Copy(_) => "Nothing is lost: run the same command again to resume.",
            Self::Put(_) => "The vault is unchanged since the last commit.",
            Self::Get(_) => "Finished files are kept; the unfinished one was removed.",
            Self::Device(_)
            | Self::Forget(_)
            | Self::Undelete(_)
            | Self::Tag(_)
            | Self::Cp(_)
            | Self::Mv(_)
            | Self::Rm(_) => "The change may or may not have been committed, but it is never applied in part.",
            _ => "",
        })
    }

    /// Sizes the runtime. Nodes get no cap on blocking threads, because they sync many shards at once.
    fn limit_threads(&self, builder: &mut tokio::runtime::Builder) {
        match self {
            Self::Node(_) => {
                builder.worker_threads(node::connection_threads());
                return;
            }
            Self::Demo(_) => return,
            _ => {}
        }
        if self.is_resident() {
            // Each zip that a browser fetches holds a blocking thread, and the listener bounds those.
            builder.worker_threads(2);
            return;
        }
        // Each coding thread keeps its own allocator arena. Dozens of them would double an upload's memory.
        builder.max_blocking_threads(BLOCKING_THREADS);
    }

    /// Whether it takes `--from`. A copy must not hide from a writer what the cluster has lost.
    fn reads_folders(&self) -> bool {
        if matches!(self, Self::Recover(_)) {
            return true;
        }
        use Command::{Cat, Check, Copy, Diff, Drill, Dump, Find, Get, Ls, Mount, Restore, Snapshots, Stat, Vault};
        matches!(self, Restore(_) | Dump(_) | Get(_) | Cat(_) | Mount(_) | Drill(_) | Check(_) | Copy(_))
            || matches!(self, Ls(_) | Stat(_) | Snapshots(_) | Find(_) | Diff(_) | Vault(vault::VaultCommand::Move(_)))
    }

    /// Whether it can take hours, and then ends by itself. A mount or a gateway would keep the machine awake for ever.
    fn is_long_job(&self) -> bool {
        use vault::VaultCommand::{Move, Recode};
        match self {
            Self::Join(_) | Self::Found(_) | Self::Recover(_) | Self::Leave(_) => true,
            Self::Backup(_) | Self::Restore(_) | Self::Run(_) | Self::Copy(_) | Self::Dump(_) | Self::Drill(_) => true,
            Self::Put(_) | Self::Get(_) | Self::Cat(_) | Self::Umount(_) | Self::Vault(Move(_) | Recode(_)) => true,
            Self::Check(_) | Self::Prune(_) | Self::Forget(_) | Self::Undelete(_) | Self::Receive(_) => true,
            Self::Agent(command) => command.is_long_job(),
            Self::Mount(command) => !command.mounts(),
            _ => false,
        }
    }

    /// Whether a signal is its regular way to end. The agent also stops its workers in that way, and reads their codes.
    fn is_service(&self) -> bool {
        match self {
            Self::Node(_) | Self::Demo(_) | Self::Dashboard(_) => true,
            Self::Agent(_) | Self::Serve(_) => true,
            Self::Mount(command) => command.mounts(),
            _ => false,
        }
    }

    fn is_resident(&self) -> bool {
        matches!(self, Self::Agent(agent) if agent.is_resident())
    }

    /// A node has its own settings for its log.
    fn logs_itself(&self) -> bool {
        matches!(self, Self::Node(_))
    }
}

/// Runs the program.
#[must_use]
pub fn main() -> std::process::ExitCode {
    os::enter(parse_and_run)
}

fn parse_and_run() -> std::process::ExitCode {
    if help::wants_all(&std::env::args_os().skip(1).collect::<Vec<_>>()) {
        let printed = process::out(|out| out.write_all(help::all(Arguments::command()).as_bytes()));
        return if printed.is_ok() { std::process::ExitCode::SUCCESS } else { std::process::ExitCode::FAILURE };
    }
    let command = help::brief(Arguments::command());
    let command = setup::with_own_node(command);
    let words =
        if os::is_double_clicked() { vec!["potluck".into(), "open".into()] } else { std::env::args_os().collect() };
    let matches = command
        .try_get_matches_from::<Vec<OsString>, _>(words)
        .unwrap_or_else(|error| help::with_tip(error, &Arguments::command()).exit());
    let arguments = Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let root = arguments.options.clone();
    let screen = Screen::real(arguments.all_options());
    let stays = arguments.command.is_resident() || matches!(arguments.command, Command::Serve(_));
    if (screen.logs_wanted() || stays) && !arguments.command.logs_itself() {
        let filter = tracing_subscriber::EnvFilter::try_from_default_env().unwrap_or_else(|_| USUAL_LOG.into());
        // A log that cannot be written, as on a full disk, must not end the program.
        let log = tracing_subscriber::fmt().log_internal_errors(false).with_ansi(std::io::stderr().is_terminal());
        log.with_env_filter(filter).with_writer(std::io::stderr).init();
    }
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.enable_all();
    arguments.command.limit_threads(&mut builder);
    let runtime = match builder.build() {
        Ok(runtime) => runtime,
        Err(error) => {
            screen.error(&format!("cannot start threads: {error}"), ExitCode::Fault);
            return std::process::ExitCode::FAILURE;
        }
    };
    let awake = arguments.command.is_long_job().then(StayAwake::begin);
    let is_service = arguments.command.is_service();
    match &arguments.command {
        Command::Backup(backup) => die_when_overdue(backup.stop_timeout()),
        command if command.after_interrupt().is_some() => die_when_overdue(std::time::Duration::ZERO),
        _ => {}
    }
    let code = exit_code(runtime.block_on(run(arguments.command, root, &screen)), &screen);
    // Do not wait for threads that are blocked on a disk or a terminal.
    runtime.shutdown_background();
    drop(awake);
    die_if_caught(match code {
        _ if !is_service => CommandEnd::Job,
        ExitCode::Interrupted => CommandEnd::Job,
        ExitCode::Success => CommandEnd::ServiceStopped,
        _ => CommandEnd::ServiceFailed,
    });
    code.number().into()
}

/// A command's exit code. Prints its error, if it has one.
fn exit_code(ended: anyhow::Result<ExitCode>, screen: &Screen) -> ExitCode {
    ended.unwrap_or_else(|error| {
        let code = Failure::of(&error).code;
        screen.fail(failure::message(&error), code);
        code
    })
}

impl Arguments {
    fn all_options(&self) -> Options {
        self.command.options_over(&self.options)
    }
}

async fn run(command: Command, root: Options, screen: &Screen) -> anyhow::Result<ExitCode> {
    let options = command.options_over(&root);
    anyhow::ensure!(options.sources.is_empty() || command.reads_folders(), failure::Usage(ONLY_FOR_READERS.into()));
    let context = || Context::new(options.clone(), screen);
    let brief = || context().map(Context::brief);
    let remains = command.after_interrupt();
    let work = async {
        match command {
            Command::Join(args) => setup::join(&context()?, args).await,
            Command::Found(args) => setup::found(&context()?, args).await,
            Command::Recover(args) => Box::pin(setup::recover(&context()?, args)).await,
            Command::Invite(args) => setup::invite(&context()?, &args),
            Command::Leave(args) => setup::leave(&context()?, args).await,
            Command::Service(step) => step.run().await.map(|()| ExitCode::Success),
            Command::Give(args) => Box::pin(backups::gifts::give(&context()?, args)).await,
            Command::Receive(args) => Box::pin(backups::gifts::receive(&context()?, args)).await,
            Command::Drill(args) => backups::drill::drill(&context()?, args).await,
            Command::Manpages { folder } => {
                help::write_pages(Arguments::command(), &folder).map(|()| ExitCode::Success)
            }
            Command::Status(args) => status::status(&brief()?, &args).await,
            Command::Gaps(args) => gaps::gaps(&brief()?, args).await,
            Command::Open(args) => open::open(&context()?, &args),
            Command::Pause(args) => agent::pause(&context()?, args.time.0),
            Command::Resume(_) => agent::pause(&context()?, std::time::Duration::ZERO),
            Command::Notify(args) => agent::notify(&context()?, args).await,
            Command::Agent(args) => agent::run(&context()?, args).await,
            Command::Vault(args) => vault::run(&context()?, args).await,
            Command::Device(args) => vault::device::run(&context()?, args).await,
            Command::Backup(args) => backups::backup::backup(&context()?, args).await.map(|(ending, _)| ending.code),
            Command::Snapshots(args) => backups::snapshots::snapshots(&brief()?, args).await,
            Command::Restore(args) => backups::restore::restore(&context()?, args).await,
            Command::Copy(args) => upkeep::copy::copy(&context()?, args).await,
            Command::Dump(args) => backups::dump::dump(&context()?, args).await,
            Command::Find(args) => backups::find::find(&context()?, args).await,
            Command::Forget(args) => backups::snapshots::forget(&context()?, args).await,
            Command::Prune(args) => upkeep::prune::prune(&context()?, args).await,
            Command::Undelete(args) => backups::undelete::undelete(&context()?, args).await,
            Command::Tag(args) => backups::snapshots::tag(&brief()?, args).await,
            Command::Diff(args) => backups::snapshots::diff(&context()?, args).await,
            Command::Check(args) => upkeep::check::check(&context()?, args).await,
            Command::Put(args) => files::put::put(&context()?, args).await,
            Command::Get(args) => files::get::get(&context()?, args).await,
            Command::Cat(args) => files::get::cat(&context()?, args).await,
            Command::Stat(args) => files::list::stat(&context()?, args).await,
            Command::Cp(args) => files::change::cp(&brief()?, args).await,
            Command::Mv(args) => files::change::mv(&brief()?, args).await,
            Command::Rm(args) => files::change::rm(&brief()?, args).await,
            Command::Mount(args) => mount::mount(args, &options, screen).await,
            Command::Umount(args) => mount::umount(&context()?, args).await,
            Command::Serve(args) => Box::pin(serve::run(&context()?, args)).await,
            Command::Cluster(args) => cluster::run(&context()?, args).await,
            Command::Ls(args) => files::list::ls(&if args.recursive { context() } else { brief() }?, args).await,
            Command::Stats(_) => upkeep::prune::stats(&context()?).await,
            Command::Run(args) => profile::run_profile(args, &options, screen).await,
            Command::Schedule(args) => profile::schedule(args, &options, screen),
            Command::Node(command) => node::run(command).await.map(ExitCode::of_number),
            Command::Demo(demo) => demo::run(demo, screen).await,
            Command::Dashboard(args) => cluster::dashboard::run(&context()?, args).await,
            Command::Completions { shell } => {
                let mut text = Vec::new();
                clap_complete::generate(shell, &mut Arguments::command(), "potluck", &mut text);
                screen.raw(&text)?;
                Ok(ExitCode::Success)
            }
        }
    };
    match remains {
        Some(remains) => unless_interrupted(screen, remains, work).await,
        None => work.await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_sound() {
        // Two arguments with one name take each other's values. clap notices that only in debug builds.
        fn each_once(command: &clap::Command) {
            let mut names = std::collections::BTreeSet::new();
            for argument in command.get_arguments() {
                assert!(names.insert(argument.get_id().as_str()), "{}: {}", command.get_name(), argument.get_id());
            }
            command.get_subcommands().for_each(each_once);
        }
        Arguments::command().debug_assert();
        each_once(&Arguments::command());
    }

    #[test]
    fn the_help_fits_on_one_screen_and_the_common_options_stand_once() {
        let mut command = help::brief(Arguments::command());
        let page = command.render_help().to_string();
        assert!(page.lines().count() <= 23 && page.lines().all(|line| line.chars().count() <= 80), "{page}");
        let backup = command.find_subcommand_mut("backup").unwrap().render_long_help().to_string();
        let all = help::all(Arguments::command());
        let has_common = [&page, &backup, &all].map(|text| text.contains("--passphrase-file"));
        assert_eq!(has_common, [false, false, true]);
        assert!(backup.contains("--exclude") && all.contains("Exit codes"));
        for shown in Arguments::command().get_subcommands().filter(|command| !command.is_hide_set()) {
            assert_eq!(all.matches(&format!("\n  {} ", shown.get_name())).count(), 1, "{}: {all}", shown.get_name());
        }
    }

    fn parsed(line: &str) -> Arguments {
        Arguments::try_parse_from(line.split(' ')).unwrap_or_else(|error| panic!("{line}: {error}"))
    }

    #[test]
    fn options_stand_before_or_behind_the_command() {
        assert_eq!(parsed("potluck --vault work ls").all_options().vault.as_deref(), Some("work"));
        assert_eq!(parsed("potluck ls --vault work").all_options().vault.as_deref(), Some("work"));
        assert_eq!(parsed("potluck --vault a ls --vault b").all_options().vault.as_deref(), Some("b"));
        assert!(parsed("potluck --json cluster status").all_options().json);
    }

    #[test]
    fn a_nodes_options_are_its_own() {
        parsed("potluck node invite --data x --vault --quota 5GB --json");
        parsed("potluck node join potnode1x --data x --listen 127.0.0.1:1 --http off --zone z --capacity 1GB");
    }

    #[test]
    fn the_last_argument_of_put_is_the_place_in_the_vault() {
        let Command::Put(put) = parsed("potluck put a b c/ -r").command else { panic!("not a put") };
        assert_eq!((put.sources().len(), put.target().to_str()), (2, Some("c/")));
    }
}
