//! The command line: reads arguments, runs one command against the library, prints, and ends with a code that says how
//! it went. It decides nothing about data: what is stored, where and how is the session's business.

mod backup;
mod beside;
mod change;
mod check;
mod cluster;
mod context;
#[cfg(feature = "embedded")]
mod demo;
mod device;
mod dump;
mod failure;
mod find;
mod human;
mod input;
mod list;
mod local;
mod meter;
mod mount;
mod mounts;
mod options;
mod passphrase;
mod patterns;
mod plan;
mod profile;
mod prune;
mod receive;
mod recode;
mod restore;
mod retention;
mod screen;
mod selection;
mod send;
#[cfg(feature = "embedded")]
mod simulate;
mod snapshots;
mod table;
mod target;
mod typed;
mod unlisted;
mod vanished;
mod vault;
mod xattrs;

use std::future::Future;
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use clap_complete::Shell;
use futures_util::future::LocalBoxFuture;
use tokio::signal::unix::{SignalKind, signal};

use self::failure::Failure;
use self::options::Options;
use self::screen::Screen;

/// What a command ends with when it was interrupted, as shells have it.
const INTERRUPTED: u8 = 130;

const EXIT_CODES: &str = "Exit codes:
  0    all was done
  1    a fault of this machine or program
  2    wrong arguments
  3    something named is not there, or some files were left out and the others done
  4    a key, passphrase, invite or admission is wrong
  5    not enough nodes can be reached: trying again later helps
  6    damaged data, or a state older than one seen before
  7    another process is writing to the vault
  130  interrupted

Paths in the vault are written like photos/2026/cat.jpg, with or without a slash in front.";

/// Backups on machines that nobody fully trusts: encrypted, spread over a cluster of nodes, repaired by itself
#[derive(Debug, Parser)]
#[command(name = "potluck", version, after_help = EXIT_CODES, arg_required_else_help = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Make, open, recover or look at a vault
    #[command(subcommand)]
    Vault(vault::VaultCommand),
    /// Let other machines and people use the vault, until that is taken back
    #[command(subcommand)]
    Device(device::DeviceCommand),
    /// Keep files and folders of this machine as a snapshot
    Backup(backup::Backup),
    /// List the snapshots that backups made
    Snapshots(snapshots::Snapshots),
    /// Put files of a snapshot back onto this machine
    Restore(restore::RestoreSnapshot),
    /// Write a file of a snapshot, or a folder as an archive, to standard output
    Dump(dump::Dump),
    /// Say in which snapshots a file is, by a pattern for its name or path
    Find(find::Find),
    /// Let go of snapshots: named ones, or all that a rule does not keep
    Forget(snapshots::Forget),
    /// Give back the space of what no file and no snapshot needs any more
    Prune(prune::Prune),
    /// List snapshots that were forgotten, or bring them back
    Undelete(prune::Undelete),
    /// Do all that a profile says: back up, let go of old snapshots, prune, check
    Run(profile::Run),
    /// Have that done every day
    Schedule(profile::Schedule),
    /// Show what the vault takes
    Stats(prune::Stats),
    /// Give snapshots tags, or take them away
    Tag(snapshots::Tag),
    /// Show what differs between two snapshots
    Diff(snapshots::Diff),
    /// See whether everything in the vault is there, by proof, and right
    Check(check::Check),
    /// Store files or folders in the vault
    Put(send::Put),
    /// Fetch files or folders from the vault
    Get(receive::Get),
    /// Write files of the vault to standard output
    Cat(receive::Cat),
    /// List what is in the vault
    Ls(list::Ls),
    /// Show all about paths of the vault
    Stat(list::Stat),
    /// Copy inside the vault, without moving a byte
    Cp(change::Cp),
    /// Rename inside the vault
    Mv(change::Mv),
    /// Remove from the vault
    Rm(change::Rm),
    /// Show the vault as a read-only folder, as it is at the time of mounting
    Mount(mount::Mount),
    /// Look at the cluster
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Run and govern a storage node
    #[cfg(feature = "embedded")]
    #[command(subcommand)]
    Node(potluck_node::cli::NodeCommand),
    /// See it work: a cluster of 12 nodes in this process, files stored, nodes killed, every byte compared
    #[cfg(feature = "embedded")]
    Demo(demo::Demo),
    /// Print the completions for a shell
    Completions {
        /// The shell
        shell: Shell,
    },
}

/// Threads of a client command for disk and CPU work: more than either ever has use for at once.
const BLOCKING_THREADS: usize = 4;

impl Command {
    /// How many threads the runtime has: nodes sync many shards at once.
    fn limit_threads(&self, builder: &mut tokio::runtime::Builder) {
        #[cfg(feature = "embedded")]
        match self {
            Self::Node(_) => {
                builder.worker_threads(potluck_node::cli::connection_threads());
                return;
            }
            Self::Demo(_) => return,
            _ => {}
        }
        // Each thread that codes stripes keeps an arena of the allocator for itself: with dozens of them, an upload would hold
        // twice the memory that it uses.
        builder.max_blocking_threads(BLOCKING_THREADS);
    }

    /// A node has its own settings for its log.
    fn logs_itself(&self) -> bool {
        #[cfg(feature = "embedded")]
        return matches!(self, Self::Node(_));
        #[cfg(not(feature = "embedded"))]
        false
    }
}

/// Runs the program.
#[must_use]
pub fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let root = arguments.options.clone();
    let screen = Screen::real(arguments.all_options());
    if screen.logs_wanted() && !arguments.command.logs_itself() {
        let filter = tracing_subscriber::EnvFilter::try_from_default_env().unwrap_or_default();
        tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();
    }
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.enable_all();
    arguments.command.limit_threads(&mut builder);
    let runtime = match builder.build() {
        Ok(runtime) => runtime,
        Err(error) => {
            screen.error(&format!("the system gives no threads: {error}"), 1);
            return ExitCode::FAILURE;
        }
    };
    let code = runtime.block_on(run(arguments.command, root, &screen)).unwrap_or_else(|error| {
        let failure = Failure::of(&error);
        if !failure.silent {
            screen.error(&failure::text(&error), failure.code);
        }
        failure.code
    });
    // A thread that waits for a disk or a terminal does not hold the end up.
    runtime.shutdown_background();
    ExitCode::from(code)
}

impl Arguments {
    /// The options given before the command's name and behind it; those behind it win.
    fn all_options(&self) -> Options {
        let own = match &self.command {
            Command::Vault(command) => command.options(),
            Command::Device(command) => command.options(),
            Command::Backup(command) => &command.options,
            Command::Snapshots(command) => &command.options,
            Command::Restore(command) => &command.options,
            Command::Dump(command) => &command.options,
            Command::Find(command) => &command.options,
            Command::Forget(command) => &command.options,
            Command::Prune(command) => &command.options,
            Command::Undelete(command) => &command.options,
            Command::Run(command) => &command.options,
            Command::Schedule(command) => &command.options,
            Command::Stats(command) => &command.options,
            Command::Tag(command) => &command.options,
            Command::Diff(command) => &command.options,
            Command::Check(command) => &command.options,
            Command::Put(command) => &command.options,
            Command::Get(command) => &command.options,
            Command::Cat(command) => &command.options,
            Command::Ls(command) => &command.options,
            Command::Stat(command) => &command.options,
            Command::Cp(command) => &command.options,
            Command::Mv(command) => &command.options,
            Command::Rm(command) => &command.options,
            Command::Mount(command) => &command.options,
            Command::Cluster(command) => command.options(),
            #[cfg(feature = "embedded")]
            Command::Node(_) | Command::Demo(_) => return self.options.clone(),
            Command::Completions { .. } => return self.options.clone(),
        };
        own.over(&self.options)
    }
}

async fn run(command: Command, root: Options, screen: &Screen) -> anyhow::Result<u8> {
    let context = |own: &Options| context::Context::new(own.over(&root), screen);
    let brief = |own: &Options| context(own).map(context::Context::brief);
    match command {
        Command::Vault(command) => {
            let context = context(command.options())?;
            let what = "What was done so far is kept: run the same command again to go on.";
            unless_interrupted(screen, what, vault::run(&context, command)).await
        }
        Command::Device(command) => {
            let context = context(command.options())?;
            unless_interrupted(screen, CHANGE_CUT, device::run(&context, command)).await
        }
        // It hears signals itself: it keeps what it has.
        Command::Backup(backup) => {
            let context = context(&backup.options)?;
            backup::backup(&context, backup).await
        }
        Command::Snapshots(snapshots) => {
            let context = brief(&snapshots.options)?;
            unless_interrupted(screen, "", snapshots::snapshots(&context, snapshots)).await
        }
        Command::Restore(restore) => {
            let context = context(&restore.options)?;
            let what = "Files that were finished are kept: run the same command again to go on.";
            unless_interrupted(screen, what, restore::restore(&context, restore)).await
        }
        Command::Dump(dump) => {
            let context = context(&dump.options)?;
            unless_interrupted(screen, "", dump::dump(&context, dump)).await
        }
        Command::Find(find) => {
            let context = context(&find.options)?;
            unless_interrupted(screen, "", find::find(&context, find)).await
        }
        Command::Forget(forget) => {
            let context = context(&forget.options)?;
            unless_interrupted(screen, CHANGE_CUT, snapshots::forget(&context, forget)).await
        }
        Command::Prune(prune) => {
            let context = context(&prune.options)?;
            unless_interrupted(screen, PRUNE_CUT, prune::prune(&context, prune)).await
        }
        Command::Undelete(undelete) => {
            let context = context(&undelete.options)?;
            unless_interrupted(screen, CHANGE_CUT, prune::undelete(&context, undelete)).await
        }
        // Each of its steps hears signals.
        Command::Run(wish) => {
            let options = wish.options.over(&root);
            profile::run_profile(wish, &options, screen).await
        }
        Command::Schedule(wish) => {
            let options = wish.options.over(&root);
            profile::schedule(wish, &options, screen)
        }
        Command::Stats(stats) => {
            let context = context(&stats.options)?;
            unless_interrupted(screen, "", prune::stats(&context)).await
        }
        Command::Tag(tag) => {
            let context = brief(&tag.options)?;
            unless_interrupted(screen, CHANGE_CUT, snapshots::tag(&context, tag)).await
        }
        Command::Diff(diff) => {
            let context = context(&diff.options)?;
            unless_interrupted(screen, "", snapshots::diff(&context, diff)).await
        }
        Command::Check(check) => {
            let context = context(&check.options)?;
            unless_interrupted(screen, "", check::check(&context, check)).await
        }
        Command::Put(put) => {
            let context = context(&put.options)?;
            let what = "Nothing that was under way is in the vault: it is as it was at the last commit.";
            unless_interrupted(screen, what, send::put(&context, put)).await
        }
        Command::Get(get) => {
            let context = context(&get.options)?;
            let what = "Files that were finished are kept, of the one under way nothing remains.";
            unless_interrupted(screen, what, receive::get(&context, get)).await
        }
        Command::Cat(cat) => {
            let context = context(&cat.options)?;
            unless_interrupted(screen, "", receive::cat(&context, cat)).await
        }
        Command::Ls(ls) => {
            let context = if ls.recursive { context(&ls.options) } else { brief(&ls.options) }?;
            unless_interrupted(screen, "", list::ls(&context, ls)).await
        }
        Command::Stat(stat) => {
            let context = context(&stat.options)?;
            unless_interrupted(screen, "", list::stat(&context, stat)).await
        }
        Command::Cp(cp) => {
            let context = brief(&cp.options)?;
            unless_interrupted(screen, CHANGE_CUT, change::cp(&context, cp)).await
        }
        Command::Mv(mv) => {
            let context = brief(&mv.options)?;
            unless_interrupted(screen, CHANGE_CUT, change::mv(&context, mv)).await
        }
        Command::Rm(rm) => {
            let context = brief(&rm.options)?;
            unless_interrupted(screen, CHANGE_CUT, change::rm(&context, rm)).await
        }
        // It hears signals itself, once it is mounted: it unmounts.
        Command::Mount(mount) => {
            let context = context(&mount.options)?;
            mount::mount(&context, mount).await
        }
        Command::Cluster(command) => {
            let context = context(command.options())?;
            unless_interrupted(screen, "", cluster::run(&context, command)).await
        }
        // Nodes hear signals themselves: they say goodbye.
        #[cfg(feature = "embedded")]
        Command::Node(command) => potluck_node::cli::run(command).await,
        #[cfg(feature = "embedded")]
        Command::Demo(demo) => demo::run(demo, screen).await,
        Command::Completions { shell } => {
            let mut text = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "potluck", &mut text);
            screen.raw(&text)?;
            Ok(0)
        }
    }
}

const CHANGE_CUT: &str = "The change may or may not have been committed; it is never in there by halves.";

const PRUNE_CUT: &str = "Nothing is lost: run the same command again to go on.";

/// Runs `work` unless Ctrl-C or SIGTERM comes first.
///
/// The signals are caught only once `work` waits for something: a prompt comes before, and there Ctrl-C just ends it.
async fn unless_interrupted<'a>(
    screen: &Screen,
    remains: &str,
    work: impl Future<Output = anyhow::Result<u8>> + 'a,
) -> anyhow::Result<u8> {
    let work: LocalBoxFuture<'a, _> = Box::pin(work);
    tokio::select! {
        biased;
        done = work => done,
        () = signalled() => {
            screen.error(format!("interrupted. {remains}").trim_end(), INTERRUPTED);
            Ok(INTERRUPTED)
        }
    }
}

/// Returns at Ctrl-C or SIGTERM.
async fn signalled() {
    let Ok(mut terminate) = signal(SignalKind::terminate()) else { return std::future::pending().await };
    tokio::select! {
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_sound() {
        // Two arguments of one name take each other's values; clap itself notices that only where it was compiled for debugging.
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

    #[cfg(feature = "embedded")]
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
