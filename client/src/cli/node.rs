//! `potluck node`: thin layers over the library.

/// Prints a line to standard output.
macro_rules! say {
    ($($text:tt)*) => { $crate::cli::node::print(&format!("{}\n", format_args!($($text)*)))? };
}

mod club;
mod consent;
mod disks;
mod doctor;
mod fsck;
pub(crate) mod invite;
mod key;
mod leave;
mod meet;
mod reports;
mod shares;
mod store;
mod trust;
mod vaults;
mod watch;

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use futures_util::future::LocalBoxFuture;
use potluck_node::admin::error::said_once;
use potluck_node::admin::operator::Operator;
use potluck_node::admin::which::Which;
use potluck_node::admin::{Decision, keep, setup};
use potluck_node::config::{Config, ConfigArgs, path, variable, zone};
use potluck_node::context::Ended;
use potluck_node::identity::IdentityError;
use potluck_node::membership::join::JoinError;
use potluck_node::monitoring::page::status_json;
use potluck_node::network::reach;
use potluck_node::node::Node;
use potluck_node::os::owner;
use potluck_node::parts::Parts;
use potluck_node::store::segments::disk::STORE_FOLDER;
use potluck_node::{identity, log, os};
use potluck_process::output;
use potluck_process::signals::StopSignals;
use potluck_proto::club::Change;
use potluck_proto::human::{Address, Span, many, rough, shell_word};
use potluck_proto::id::NodeId;
use potluck_proto::invite::Invitation;
use potluck_proto::member::MemberTable;
use potluck_proto::name::NodeName;
use potluck_proto::short::excess_told;
use potluck_proto::text::Text;
use potluck_proto::{clocks, wire};
pub(crate) use reports::reports;

use crate::system::service::RUNS_ELSEWHERE;

/// Longest input accepted, in bytes.
const INPUT_LIMIT: u64 = 64 << 10;

/// A smaller capacity hardly holds one shard. Earlier versions saved `--capacity 500` as `500B`.
const USELESS_CAPACITY: u64 = 1_000_000;

/// The exit code for success.
const DONE: u8 = 0;

/// Threads for a node's connections: half the cores. Hashing and disk I/O have their own threads, and idle threads wake
/// constantly. On two cores, a second thread cost a seventh more CPU time.
#[must_use]
pub(crate) fn connection_threads() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 2).max(1))
}

/// The commands for a node's operator.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// Create a new cluster with this node as its first member
    Init(Start),
    /// Create an invite token for a node or a vault (on the founding node or a delegate, while it runs)
    Invite(invite::InviteArgs),
    /// Let another member invite too, or take that right back (on the founding node)
    Delegate(invite::DelegateArgs),
    /// Join a cluster with an invite token. A member that has lost contact can join again to find the others
    Join(JoinArgs),
    /// Run the node until it is stopped. Exit code 10: an older instance of it is running elsewhere
    Run(ConfigArgs),
    /// Change settings in the node's node.toml. They take effect when it is restarted
    Set(ConfigArgs),
    /// List the disks on which the node keeps shards, add one, or give one up
    Disks(disks::DisksArgs),
    /// Show the status of the running node
    Status(StatusArgs),
    /// Test how others can reach the running node, and suggest fixes. Exit code 5: it is unreachable
    Doctor(StatusArgs),
    /// Tell the running node where a member is that has a new address. One machine's word heals the cluster
    Meet(meet::MeetArgs),
    /// Move all shards to other nodes, then leave the cluster
    Leave(LeaveArgs),
    /// Vouch for new machines, so that the others rely on them before their 30 days are over (on the founding node)
    Confirm(trust::ConfirmArgs),
    /// Remove a node from the cluster permanently, and list those that it has admitted (on the founding node)
    Evict(StateArgs),
    /// Declare a node and its data lost (on the founding node, or on the other machine of two)
    Lost(StateArgs),
    /// List the cluster's vaults with their quotas and their usage on this node, or end a vault
    Vaults(vaults::VaultsArgs),
    /// Change how much a vault may store (on the founding node)
    Quota(vaults::QuotaArgs),
    /// Let each member take only what it brings, or lift that (on the founding node)
    Shares(shares::SharesArgs),
    /// Show what more safety or more room would cost the members, or choose (on the founding node)
    Scheme(club::SchemeArgs),
    /// Send a notice when a member's backups have stopped, as a dead machine cannot
    Watch(watch::WatchArgs),
    /// Show the 24 words of the cluster key (on the founding node)
    ShowKey(Own),
    /// Take the cluster key off this machine. The node goes on inviting, and all else asks for the key's 24 words
    LockKey(Own),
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
    own: Own,
}

/// Options of `init` and `join`.
#[derive(Debug, Args)]
pub(crate) struct Start {
    #[command(flatten)]
    config: ConfigArgs,
    /// Run the node after setting it up, instead of exiting
    #[arg(long)]
    run: bool,
}

/// Options of `join`.
#[derive(Debug, Args)]
pub(crate) struct JoinArgs {
    /// The invite token (potluck1... or potnode1...); - reads it from standard input
    #[arg(required = true)]
    token: Vec<String>,
    /// The inviter's name or address, if the token's does not work from here
    #[arg(long, value_name = "ADDRESS", value_parser = meet::place)]
    node: Vec<Address>,
    #[command(flatten)]
    start: Start,
}

/// Selects the local node.
#[derive(Debug, Args)]
pub(crate) struct Own {
    /// The node's data folder
    #[arg(long, env = variable("POTLUCK_DATA"), value_name = "DIR", value_parser = path())]
    data: PathBuf,
}

/// Options of `status`.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    own: Own,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Options of `leave`.
#[derive(Debug, Args)]
pub(crate) struct LeaveArgs {
    #[command(flatten)]
    own: Own,
    /// Do not wait until the node is empty
    #[arg(long)]
    no_wait: bool,
    /// Only test whether the other nodes are enough for the shards, and have room for them
    #[arg(long, conflicts_with = "no_wait")]
    dry_run: bool,
    /// Call off a leave that has not ended yet: the node stays, and gets its shards back
    #[arg(long, conflicts_with_all = ["no_wait", "dry_run"])]
    cancel: bool,
}

/// Options of `evict` and `lost`.
#[derive(Debug, Args)]
pub(crate) struct StateArgs {
    #[command(flatten)]
    own: Own,
    /// The other machine's name, or the first digits of its id (at least 4), as 'potluck cluster status' shows them
    node: Which,
}

/// Runs a command and returns its exit code. An error is a single line without repeated causes.
pub(crate) fn run(command: NodeCommand) -> LocalBoxFuture<'static, anyhow::Result<u8>> {
    Box::pin(async { carry_out(command).await.map_err(|error| anyhow::anyhow!(said_once(&error))) })
}

/// Prints to standard output.
fn print(text: &str) -> io::Result<()> {
    output::write(|out| out.write_all(text.as_bytes()))
}

async fn carry_out(command: NodeCommand) -> anyhow::Result<u8> {
    match command {
        NodeCommand::Init(start) => init(start).await,
        NodeCommand::Invite(args) => invite::invite(args).await,
        NodeCommand::Delegate(args) => invite::delegate(args).await,
        NodeCommand::Set(args) => set(&args),
        NodeCommand::Disks(args) => disks::run(args),
        NodeCommand::LockKey(own) => key::lock(&own.data).await,
        NodeCommand::ShowKey(own) => key::show(&potluck_node::admin::key::on_disk(&own.data)?).map(|()| DONE),
        NodeCommand::Join(args) => join_cluster(args).await,
        NodeCommand::Run(args) => {
            let ran = async { run_node(args.load()?).await };
            ran.await.map_err(|error| with_advice(error, args.data.as_deref()))
        }
        NodeCommand::Status(args) => status(args).await,
        NodeCommand::Doctor(args) => doctor::doctor(args).await,
        NodeCommand::Meet(args) => meet::meet(&args.own.data, &args.address).await,
        NodeCommand::Leave(args) => leave::leave(args).await,
        NodeCommand::Vaults(args) => vaults::run(args).await,
        NodeCommand::Quota(args) => vaults::set_quota(args).await,
        NodeCommand::Watch(args) => watch::run(args).await,
        NodeCommand::Shares(args) => shares::run(args).await,
        NodeCommand::Scheme(args) => club::scheme(args).await,
        NodeCommand::RestoreKey(args) => key::restore(&args.own.data).await,
        NodeCommand::Fsck(args) => Ok(tokio::task::spawn_blocking(move || fsck::fsck(&args)).await?),
        NodeCommand::Store(store::StoreCommand::Stats(args)) => {
            tokio::task::spawn_blocking(move || store::stats(&args)).await?
        }
        NodeCommand::Confirm(args) => trust::confirm(args).await,
        NodeCommand::Evict(args) => trust::evict(args).await,
        NodeCommand::Lost(args) => {
            let (node, text) = declare_lost(&args).await?;
            say!(
                "{} is {text}. The others take its place on the ring; if it comes back, it counts again.",
                node.short()
            );
            Ok(DONE)
        }
    }
}

/// Adds advice to a permission error caused by a root-owned file in the data folder.
fn with_advice(error: anyhow::Error, data: Option<&Path>) -> anyhow::Error {
    let said = said_once(&error);
    // The index passes on the system's error only as text.
    let is_denied = said.contains(&os::denied_text());
    data.filter(|_| is_denied).and_then(owner::advice).map_or(error, |advice| anyhow::anyhow!("{said}. {advice}"))
}

async fn init(mut start: Start) -> anyhow::Result<u8> {
    let config = consent::load(&mut start.config).await?;
    let change = keep::Change::plan(&config, &start.config, is_typed)?;
    let (cluster_key, cert) = setup::found(&config)?;
    // A failure must not hide the words.
    let kept = change.map_or(Ok(()), keep::Change::write);
    say!("Cluster {} is founded.\n", cert.cluster());
    say!(
        "These 24 words are its key. Anyone with them can admit nodes and vaults. Write them down.\n\
         If this node is lost, 'potluck node restore-key' uses them to let another node invite.\n"
    );
    key::show(&cluster_key)?;
    say!("\nThis node is {} in zone {:?}.", cert.node().short(), cert.zone());
    kept?;
    setup::begin_shares(&config.data, &cluster_key)?;
    if start.run {
        return run_node(config).await;
    }
    say!("Next: potluck node run --data {}", shell_word(&config.data));
    Ok(DONE)
}

async fn join_cluster(mut args: JoinArgs) -> anyhow::Result<u8> {
    // A token that is wrapped or written in groups arrives as several words.
    let mut token: Invitation = match args.token.join(" ").as_str() {
        "-" => Text::read(io::stdin().lock(), INPUT_LIMIT).context("the token cannot be read")?.lossy().parse()?,
        text => text.parse()?,
    };
    setup::add_doors(&mut token, &args.node).await?;
    let doors = token.doors();
    let config = consent::load(&mut args.start.config).await?;
    let change = keep::Change::plan(&config, &args.start.config, is_typed)?;
    let is_member = identity::exists(&config.data)?.is_some_and(|cert| cert.cluster() == token.cluster());
    let has = if is_member { "was a member already, and has updated its addresses for" } else { "has joined" };
    let is_running =
        |error: &anyhow::Error| matches!(error.downcast_ref(), Some(JoinError::Identity(IdentityError::Locked(_))));
    let cert = match setup::join(&config, token).await {
        Err(error) if is_running(&error) && is_member && !args.start.run && change.is_none() => {
            eprintln!("note: the node is running, so it takes only the token's addresses, and no new certificate");
            return meet::meet(&config.data, &doors).await;
        }
        cert => cert?,
    };
    change.map_or(Ok(()), keep::Change::write)?;
    say!("Node {} {has} cluster {} in zone {:?}.", cert.node().short(), cert.cluster().short(), cert.zone());
    if let (Some(offered), limit @ 1..) = (config.capacity, cert.capacity_limit())
        && offered > limit
    {
        say!(
            "It offers {}, but only {} count: an invite made with --capacity allows more.",
            rough(offered),
            rough(limit)
        );
    }
    if let Some(place) = args.node.first() {
        say!("If the running node finds no other: potluck node meet {place} --data {}", shell_word(&config.data));
    }
    if args.start.run {
        let config = Config { zone: None, ..config };
        return run_node(config).await;
    }
    say!("Next: potluck node run --data {}", shell_word(&config.data));
    Ok(DONE)
}

fn set(args: &ConfigArgs) -> anyhow::Result<u8> {
    match setup::set(args, is_typed)? {
        true => say!("The settings are kept. Restart the node to use them."),
        false => say!("Nothing has changed."),
    }
    Ok(DONE)
}

/// Whether the command line has this flag. The parsed settings do not tell it from its variable.
fn is_typed(flag: &str) -> bool {
    std::env::args_os().any(|word| word.to_string_lossy().split('=').next() == Some(flag))
}

fn host_name() -> Option<NodeName> {
    NodeName::of_host(potluck_sys::os::host_name().to_str()?)
}

async fn run_node(mut config: Config) -> anyhow::Result<u8> {
    config.name = config.name.or_else(host_name);
    log::start(config.log_format, &config.log)?;
    let text = config.log_format == log::LogFormat::Text;
    let parts = Parts::real(&config);
    if let Some(capacity) = config.capacity.filter(|capacity| *capacity < USELESS_CAPACITY) {
        tracing::warn!("this node offers only {}: is the unit of its capacity right?", rough(capacity));
    }
    let store = config.data.join(STORE_FOLDER);
    let node = Node::start(config, parts).await;
    owner::hand_over(&store);
    let ended = run_until_stopped(node?, text).await;
    owner::hand_over(&store);
    ended
}

/// Waits for a signal or a failure, then stops the node. `text` says that the log is in text format.
async fn run_until_stopped(node: Node, text: bool) -> anyhow::Result<u8> {
    let mut signals = StopSignals::catch().context("cannot listen for signals")?;
    let ended = tokio::select! {
        _ = signals.next() => Ok(DONE),
        ended = node.failed() => match ended {
            Ended::Network => Err(anyhow::anyhow!("the network endpoint has failed: the node cannot go on")),
            Ended::Elsewhere => Ok(RUNS_ELSEWHERE),
            Ended::Folder => Err(anyhow::anyhow!(
                "the disk with {} is gone, so this node has stopped. Mount the disk again. A service then starts by \
                 itself; any other node must be started",
                node.core().missing_folder.get().unwrap_or(&node.core().identity.folder).display()
            )),
        },
    };
    if ended.is_ok() && text && io::stderr().is_terminal() {
        tracing::info!("stopping; press Ctrl-C again to exit at once");
    }
    // A supervisor may repeat its request, which must not cut the shutdown short.
    let ctrl_c = async { while !signals.next().await.is_interrupt() {} };
    tokio::select! {
        () = node.stop() => {}
        () = ctrl_c => bail!("the shutdown was interrupted; nothing acknowledged is lost"),
    }
    ended
}

/// Connects for a command, which asks for the cluster's key where it needs that.
fn connect(data: &Path) -> anyhow::Result<Operator> {
    let mut operator = Operator::connect(data)?;
    // Any machine takes the words. A script on one that never had the key is refused by the node, and is not read from.
    let asks = identity::is_key_locked(data) || (!identity::governs(data) && io::stdin().is_terminal());
    operator.ask_key = asks.then_some(key::ask);
    Ok(operator)
}

/// Resolves a name or an id prefix to a node.
async fn find_node(operator: &Operator, which: &Which) -> anyhow::Result<NodeId> {
    if let Some(node) = which.whole() {
        return Ok(node);
    }
    Ok(which.find(&operator.members().await?)?)
}

async fn status(args: StatusArgs) -> anyhow::Result<u8> {
    let operator = connect(&args.own.data)?;
    let status = operator.status().await?;
    // Ignore a failure: the status matters most when the node is in trouble.
    let members = operator.members().await.ok();
    let node = NodeId::from(operator.peer.key);
    operator.close().await;
    let name = members.as_ref().and_then(|table| table.name(&node));
    if args.json {
        let mut json = status_json(&status);
        json["name"] = name.into();
        say!("{json:#}");
        return Ok(DONE);
    }
    let mut rows = String::new();
    let mut row = |name: &str, value: String| rows.push_str(&format!("{name:<12} {value}\n"));
    row("node", node.to_string());
    if let Some(label) = name.and(members.as_ref()).and_then(|table| table.labels().remove(&node)) {
        row("name", label);
    }
    row("software", status.software.clone());
    row("zone", status.zone.clone());
    for spellings in zone::split(members.iter().flat_map(MemberTable::members).map(|record| record.cert.zone())) {
        let names = spellings.iter().map(|name| format!("{name:?}")).collect::<Vec<_>>().join(" and ");
        let advice = "If they are one place, let the nodes of one leave, and rejoin under the other name";
        row("ZONES", format!("{names} count as different zones. {advice}"));
    }
    row("up for", Span(Duration::from_secs(status.uptime_ms / 1000)).to_string());
    row("members", format!("{} up of {}", status.members_up, status.members));
    if let Some(found) = &status.reach {
        row("reached", reach::told(found));
        if found.is_on_dht {
            let unasked = if found.is_dht_undecided { ", by the founder's choice: set dht to on or off" } else { "" };
            row("published", format!("its address, on BitTorrent's DHT{unasked}"));
        }
    }
    let full = if status.full { ", full: it takes no new shards" } else { "" };
    row("space", format!("{} used of {}{full}", rough(status.used), rough(status.capacity)));
    if status.excess > 0 {
        row("too much", excess_told(status.excess, status.excess_left_ms));
    }
    let ready = match status.trash_ready {
        0 => String::new(),
        ready => format!(", of which {} go as soon as space is needed", rough(ready)),
    };
    row("trash", format!("{}{ready}", rough(status.trash)));
    row("shards", status.shards.to_string());
    if let Some(store) = &status.store {
        let share = store.live as f64 * 100.0 / store.bytes.max(1) as f64;
        row(
            "log",
            format!("{}, {}, {share:.0} % in use", many(store.segments, "segment", "segments"), rough(store.bytes)),
        );
        if store.failures > 0 {
            row(
                "DISK",
                format!(
                    "{} abandoned after failed writes: check this node's disk",
                    many(store.failures, "segment", "segments")
                ),
            );
        }
        if store.gaps + store.unusable > 0 {
            let parts = store.gaps + store.unusable;
            let parts = many(parts, "part", "parts");
            row("gaps", format!("{parts} of the log could not be read: stop the node, then 'potluck node fsck'"));
        }
    }
    row("looks after", looked_after(&status));
    for short in &status.short {
        row("short", short.told());
    }
    row("repaired", format!("{} shards, {}", status.repaired_shards, rough(status.repaired_bytes)));
    if status.corrupt_shards > 0 {
        row("corrupt", format!("{} shards found damaged and set aside: check this node's disk", status.corrupt_shards));
    }
    if !status.key_also_at.is_empty() {
        let there = status.key_also_at.join(", ");
        row(
            "KEY IN USE",
            format!("at {there} too, in the last hour: two machines must not run copies of one data folder"),
        );
    }
    if let Some(off) = clocks::wrong(status.clock_ahead_ms) {
        row("CLOCK", format!("{off} of the other nodes' clocks: {}", clocks::ADVICE));
    }
    if status.left {
        row("leaving", "done: it has left, others know, and it may be switched off".into());
    } else if status.leaving {
        row("leaving", format!("{} shards still here; {}", status.shards, potluck_node::admin::leave::CANCEL));
    }
    row("http", if status.http.is_empty() { "off".into() } else { format!("http://{}/metrics", status.http) });
    print(&rows)?;
    Ok(DONE)
}

/// The stripes that the node counts, by their condition.
fn looked_after(status: &wire::StatusReply) -> String {
    let stripes = [
        (status.stripes_whole, "whole"),
        (status.stripes_waiting, "waiting for nodes that are away"),
        (status.stripes_degraded, "degraded"),
        (status.stripes_at_risk, "at risk"),
        (status.stripes_unreadable, "UNREADABLE"),
        (status.stripes_unconfirmed, "unconfirmed"),
        (status.stripes_malformed, "malformed"),
    ];
    let stripes = stripes.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}"));
    let stripes: Vec<String> = stripes.collect();
    if stripes.is_empty() { "no stripe yet".into() } else { stripes.join(", ") }
}

async fn declare_lost(args: &StateArgs) -> anyhow::Result<(NodeId, String)> {
    let mut operator = connect(&args.own.data)?;
    let node = find_node(&operator, &args.node).await?;
    // The survivor of two needs no words.
    let is_partner = operator.members().await?.partner(operator.peer.key.into()) == Some(node);
    operator.ask_key.take_if(|_| is_partner);
    club::show_first(&operator, "Without that machine", Change::Retire(node)).await;
    Ok((node, operator.admin(Decision::Lost(node).call()).await?.text))
}

#[cfg(test)]
mod tests {
    use std::io;

    use potluck_net::BindError;
    use potluck_node::node::StartError;
    use potluck_node::store::StoreError;

    use super::*;

    #[test]
    fn an_error_says_each_thing_once() {
        let taken = BindError::Socket {
            address: ([127, 0, 0, 1], 4701).into(),
            source: io::Error::new(io::ErrorKind::AddrInUse, "Address already in use (os error 98)"),
        };
        let error = anyhow::Error::new(StartError::Bind(taken));
        assert_eq!(said_once(&error), "cannot open UDP socket 127.0.0.1:4701: Address already in use (os error 98)");
        let index = io::Error::other(io::Error::other("the index failed: IO error: No space left"));
        let error = anyhow::Error::new(StartError::Store(StoreError::Io(index)));
        assert_eq!(said_once(&error), "the shard store cannot be opened: the index failed: IO error: No space left");
        let error = anyhow::anyhow!("the cause").context("what was to be done");
        assert_eq!(said_once(&error), "what was to be done: the cause");
    }
}
