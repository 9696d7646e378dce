//! `potluck node`: the commands for a node's operator.
//!
//! This file lists the commands and holds what they share. The submodules only parse options, prompt and print; the
//! work is done by `potluck_node::admin`. The *cluster key* signs administrative decisions. The founding node has it on
//! disk unless it was *locked* (removed), after which commands ask for its 24 words.

/// Prints a line to standard output.
macro_rules! say {
    ($($text:tt)*) => { $crate::cli::node::print(&format!("{}\n", format_args!($($text)*)))? };
}

mod consent;
mod daemon;
mod disks;
mod doctor;
mod flags;
mod fsck;
mod invite;
mod key;
mod leave;
mod meet;
mod reports;
mod scheme;
mod setup;
mod shares;
mod status;
mod store;
mod trust;
mod vaults;
mod watch;

use std::io;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use futures_util::future::LocalBoxFuture;
use potluck_node::admin::client::AdminClient;
use potluck_node::admin::selector::{NodeSelector, NodeSelectorError};
use potluck_node::identity;
use potluck_process::output;
use potluck_proto::human::error_line;
use potluck_proto::id::NodeId;

pub(crate) use self::flags::parse_settings;
use self::flags::{ConfigFlags, env_unless_empty, path};
pub(crate) use self::reports::reports;

/// The most bytes that are read from standard input for a token or a recovery phrase.
const INPUT_LIMIT: u64 = 64 << 10;

/// The exit code for success.
const EXIT_OK: u8 = 0;

/// Returns the number of runtime threads for a node: half the cores. Hashing and disk I/O have their own threads, and
/// idle threads wake constantly. On two cores, a second thread was measured to cost a seventh more CPU time.
#[must_use]
pub(crate) fn connection_threads() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 2).max(1))
}

/// The commands for a node's operator.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// Create a new cluster with this node as its first member
    Init(setup::NodeSetupArgs),
    /// Create an invite token for a node or a vault (on the founding node or a delegate, while it runs)
    Invite(invite::InviteArgs),
    /// Let another member invite too, or take that right back (on the founding node)
    Delegate(invite::DelegateArgs),
    /// Join a cluster with an invite token. A member that has lost contact can join again to find the others
    Join(setup::JoinArgs),
    /// Run the node until it is stopped. Exit code 10: an older instance of it is running elsewhere
    Run(ConfigFlags),
    /// Change settings in the node's node.toml. They take effect when it is restarted
    Set(ConfigFlags),
    /// List the disks on which the node keeps shards, add one, or give one up
    Disks(disks::DisksArgs),
    /// Show the status of the running node
    Status(StatusArgs),
    /// Test how others can reach the running node, and suggest fixes. Exit code 5: it is unreachable
    Doctor(StatusArgs),
    /// Tell the running node where a member is that has a new address. One machine's word heals the cluster
    Meet(meet::MeetArgs),
    /// Move all shards to other nodes, then leave the cluster
    Leave(leave::LeaveArgs),
    /// Vouch for new machines, so that the others rely on them before their 30 days are over (on the founding node)
    Confirm(trust::ConfirmArgs),
    /// Remove a node from the cluster permanently, and list those that it has admitted (on the founding node)
    Evict(TargetNodeArgs),
    /// Declare a node and its data lost (on the founding node, or on the other machine of two). If a node was set
    /// up anew under its old name, the name selects the one that is away
    Lost(TargetNodeArgs),
    /// List the cluster's vaults with their quotas and their usage on this node, or end a vault
    Vaults(vaults::VaultsArgs),
    /// Change how much a vault may store (on the founding node)
    Quota(vaults::QuotaArgs),
    /// Let each member take only what it brings, or lift that (on the founding node)
    Shares(shares::SharesArgs),
    /// Show what more safety or more room would cost the members, or choose (on the founding node)
    Scheme(scheme::SchemeArgs),
    /// Send a notice when a member's backups have stopped, as a dead machine cannot
    Watch(watch::WatchArgs),
    /// Show the 24 words of the cluster key (on the founding node)
    ShowKey(DataDirArgs),
    /// Take the cluster key off this machine. The node goes on inviting, and all else asks for the key's 24 words
    LockKey(DataDirArgs),
    /// Let this node invite, with the 24 words of the cluster key. Only a stopped node keeps it on disk
    RestoreKey(RestoreArgs),
    /// Check every byte in the store of a stopped node. Changes nothing without --repair
    #[command(after_help = fsck::EXIT_CODES)]
    Fsck(fsck::FsckArgs),
    /// Inspect the store of a stopped node
    #[command(subcommand)]
    Store(store::StoreCommand),
}

/// Options of `restore-key`. The words come from standard input, because other users can see arguments.
#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    data_dir: DataDirArgs,
}

/// Selects the local node.
#[derive(Debug, Args)]
pub(crate) struct DataDirArgs {
    /// The node's data folder
    #[arg(long, env = env_unless_empty("POTLUCK_DATA"), value_name = "DIR", value_parser = path())]
    data: PathBuf,
}

/// Options of `status`.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    data_dir: DataDirArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Options of `evict` and `lost`.
#[derive(Debug, Args)]
pub(crate) struct TargetNodeArgs {
    #[command(flatten)]
    data_dir: DataDirArgs,
    /// The other machine's name, or the first digits of its id (at least 4), as 'potluck cluster status' shows them
    node: NodeSelector,
}

/// Runs a command and returns its exit code. An error is a single line without repeated causes.
pub(crate) fn run(command: NodeCommand) -> LocalBoxFuture<'static, anyhow::Result<u8>> {
    Box::pin(async { dispatch(command).await.map_err(|error| anyhow::anyhow!(error_line(&*error))) })
}

/// Prints to standard output.
fn print(text: &str) -> io::Result<()> {
    output::write(|out| out.write_all(text.as_bytes()))
}

async fn dispatch(command: NodeCommand) -> anyhow::Result<u8> {
    match command {
        NodeCommand::Init(start) => setup::init(start).await,
        NodeCommand::Invite(args) => invite::invite(args).await,
        NodeCommand::Delegate(args) => invite::delegate(args).await,
        NodeCommand::Set(flags) => setup::set(&flags.into()),
        NodeCommand::Disks(args) => disks::run(args),
        NodeCommand::LockKey(data_dir) => key::lock(&data_dir.data).await,
        NodeCommand::ShowKey(data_dir) => {
            key::show(&potluck_node::admin::key::read_from_disk(&data_dir.data)?).map(|()| EXIT_OK)
        }
        NodeCommand::Join(args) => setup::join(args).await,
        NodeCommand::Run(flags) => daemon::run(flags.into()).await,
        NodeCommand::Status(args) => status::status(args).await,
        NodeCommand::Doctor(args) => doctor::doctor(args).await,
        NodeCommand::Meet(args) => meet::meet(&args.data_dir.data, &args.address).await,
        NodeCommand::Leave(args) => leave::leave(args).await,
        NodeCommand::Vaults(args) => vaults::run(args).await,
        NodeCommand::Quota(args) => vaults::set_quota(args).await,
        NodeCommand::Watch(args) => watch::run(args).await,
        NodeCommand::Shares(args) => shares::run(args).await,
        NodeCommand::Scheme(args) => scheme::scheme(args).await,
        NodeCommand::RestoreKey(args) => key::restore(&args.data_dir.data).await,
        NodeCommand::Fsck(args) => Ok(tokio::task::spawn_blocking(move || fsck::fsck(&args)).await?),
        NodeCommand::Store(store::StoreCommand::Stats(args)) => {
            tokio::task::spawn_blocking(move || store::stats(&args)).await?
        }
        NodeCommand::Confirm(args) => trust::confirm(args).await,
        NodeCommand::Evict(args) => trust::evict(args).await,
        NodeCommand::Lost(args) => trust::declare_lost(args).await,
    }
}

/// Connects to the running node. The client prompts for the cluster key's recovery phrase if a call needs it.
fn connect(data: &Path) -> anyhow::Result<AdminClient> {
    let mut admin_client = AdminClient::connect(data)?;
    // Prompt if the key was locked. Any other node accepts the phrase too, but there only a terminal is asked, so that
    // a script's input is not consumed.
    let should_prompt =
        identity::is_key_locked(data) || (!identity::has_cluster_key(data) && io::stdin().is_terminal());
    if should_prompt {
        admin_client.key_prompt = Some(|cluster| Ok(key::ask(cluster)?));
    }
    Ok(admin_client)
}

/// Resolves a name or an id prefix to a node.
async fn find_node(admin_client: &AdminClient, selector: &NodeSelector) -> anyhow::Result<NodeId> {
    if let Some(node) = selector.full_id() {
        return Ok(node);
    }
    let table = admin_client.members().await?;
    // A status can take a second, so it is fetched only to describe an ambiguity.
    if let Ok(node) = selector.find(&table, |_| true) {
        return Ok(node);
    }
    let status = admin_client.status().await?;
    Ok(selector.find(&table, |node| status.is_up(node))?)
}

/// Like `find_node`, for a command that applies only to an absent node. Of several nodes with the given name, takes the
/// only absent one if the others may be its replacements, and says so.
async fn find_absent_node(admin_client: &AdminClient, selector: &NodeSelector) -> anyhow::Result<NodeId> {
    let error = match find_node(admin_client, selector).await {
        Ok(node) => return Ok(node),
        Err(error) => error,
    };
    if !matches!(error.downcast_ref(), Some(NodeSelectorError::Ambiguous { .. })) {
        return Err(error);
    }
    let status = admin_client.status().await?;
    let node = selector.find_absent(&admin_client.members().await?, |node| status.is_up(node))?;
    eprintln!("note: several nodes have that name, and {} is the one that is away", node.short());
    Ok(node)
}

#[cfg(test)]
mod tests {
    use std::io;

    use potluck_net::BindError;
    use potluck_node::node::StartError;
    use potluck_node::store::StoreError;

    use super::*;

    #[test]
    fn an_error_line_repeats_no_cause() {
        let taken = BindError::Socket {
            address: ([127, 0, 0, 1], 4701).into(),
            source: io::Error::new(io::ErrorKind::AddrInUse, "Address already in use (os error 98)"),
        };
        let error = anyhow::Error::new(StartError::Bind(taken));
        assert_eq!(error_line(&*error), "cannot open UDP socket 127.0.0.1:4701: Address already in use (os error 98)");
        let index = io::Error::other(io::Error::other("the index failed: IO error: No space left"));
        let error = anyhow::Error::new(StartError::Store(StoreError::Io(index)));
        assert_eq!(error_line(&*error), "the shard store cannot be opened: the index failed: IO error: No space left");
        let error = anyhow::anyhow!("the cause").context("what was to be done");
        assert_eq!(error_line(&*error), "what was to be done: the cause");
    }
}
