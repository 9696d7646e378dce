//! `potluck node invite` and `delegate`: who gets in, and who may let others in.

use std::io::{self, IsTerminal};
use std::net::SocketAddr;
use std::time::Duration;

use clap::Args;
use potluck_proto::clocks;
use potluck_proto::club::Change;
use potluck_proto::human::{Address, ByteSize, NODE_PORT, Span};
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::invite::{Invitation, ShortToken};
use potluck_proto::member::MemberTable;
use potluck_proto::text::bare;
use potluck_proto::whereabouts::is_global_ipv4;
use potluck_proto::wire::{self, admin};
use serde_json::json;

use super::club::show_join;
use super::{DONE, Operator, Own, StateArgs, Which};
use crate::config::zone;
use crate::os::route::is_in_private_network;

/// Options of `invite`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("with_vault").args(["vault", "both"]))]
pub struct InviteArgs {
    #[command(flatten)]
    own: Own,
    /// Invite a vault, not a node
    #[arg(long)]
    vault: bool,
    /// Invite a node and a vault with one short token, as 'potluck invite' does
    #[arg(long)]
    both: bool,
    /// Zone of the new node; nodes that may fail together share one. Default: its choice, or a zone of its own
    #[arg(long, value_name = "NAME", conflicts_with = "vault")]
    zone: Option<String>,
    /// Limit on the capacity that the new node may offer. Default: four times the cluster's median, and at least 4 TiB
    /// with fewer than 15 nodes. To raise it later, stop the node and join again with a new invite
    #[arg(long, value_name = "SIZE", value_parser = ByteSize::space, conflicts_with = "vault")]
    capacity: Option<ByteSize>,
    /// The vault's quota, in bytes of shards across all nodes: with 4+4 shards a file takes twice its size. Change it
    /// later with 'potluck node quota'
    #[arg(long, value_name = "SIZE", value_parser = ByteSize::space, requires = "with_vault")]
    quota: Option<ByteSize>,
    /// How long the token can be redeemed
    #[arg(long, value_name = "TIME", default_value = "7d")]
    valid_for: Span,
    /// The absent machine, by name or id, in whose place the new node joins. It then counts as lost
    #[arg(long, value_name = "MACHINE", conflicts_with = "vault")]
    replace: Option<Which>,
    /// List the invites of this node that can still be used, instead of making one
    #[arg(long, conflicts_with_all = ["with_vault", "zone", "replace", "cancel"])]
    list: bool,
    /// Cancel the invite with this id, or all with this zone
    #[arg(long, value_name = "ID", conflicts_with_all = ["with_vault", "zone", "replace"])]
    cancel: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Options of `delegate`.
#[derive(Debug, Args)]
pub struct DelegateArgs {
    #[command(flatten)]
    member: StateArgs,
    /// Take the right back. The nodes and vaults that it has admitted stay, as far as this node knows of them
    #[arg(long)]
    revoke: bool,
}

pub(super) async fn invite(args: InviteArgs) -> anyhow::Result<u8> {
    let operator = Operator::connect(&args.own.data)?;
    if args.list || args.cancel.is_some() {
        return list(operator, &args).await;
    }
    let replaces = match &args.replace {
        Some(which) => Some(operator.find(which).await?),
        None => None,
    };
    if replaces.is_some() {
        // An older node would pass over that field.
        operator.admin(admin::Kind::Invites(admin::Invites::default())).await?;
    }
    let zone = args.zone.as_deref().filter(|zone| !bare(zone).is_empty()).map(zone::name).transpose();
    let invite = admin::Invite {
        vault: args.vault,
        both: args.both,
        zone: zone.map_err(|why| anyhow::anyhow!("the zone's name {why}"))?.unwrap_or_default(),
        capacity: args.capacity.map_or(0, |size| size.0),
        quota: args.quota.map_or(0, |size| size.0),
        valid_for_s: args.valid_for.0.as_secs(),
        replaces: replaces.map(|node| node.0.to_vec()).unwrap_or_default().into(),
    };
    let name = invite.zone.clone();
    let reply = operator.admin(admin::Kind::Invite(invite)).await?;
    let is_short = reply.token.parse::<ShortToken>().is_ok();
    anyhow::ensure!(is_short == args.both, "the running node is older than this program: restart it");
    if args.both
        && let Err(why) = show_join(&operator, &name, replaces.map(Change::Retire)).await
    {
        eprintln!("warning: the consequences cannot be shown: {why:#}");
    }
    if args.json {
        say!("{}", json!({ "token": reply.token }));
    } else {
        say!("{}", reply.token);
        if io::stdout().is_terminal() {
            let next = match (args.both, args.vault) {
                (true, _) => "potluck join",
                (_, true) => "potluck vault create",
                _ => "potluck node join",
            };
            eprintln!("\nIt can be redeemed once, within {}: {next} TOKEN", args.valid_for);
        }
    }
    // The invite exists now, so later errors must not fail the command.
    let status = operator.status().await.unwrap_or_default();
    let members = operator.members().await.ok();
    operator.close().await;
    if let Some(vault) = members.as_ref().zip(replaces).filter(|_| args.both).and_then(vault_of) {
        eprintln!(
            "note: that member has the vault {0}. At a terminal, 'join' offers to get its files back. With --yes, run \
             'potluck recover' before 'join'. Otherwise it takes from the member's share until 'potluck node vaults end {0}' has freed it",
            vault.short()
        );
    }
    let is_open = |table: &MemberTable| table.doors(None, |_| true).iter().any(|(node, _)| table.way(node).is_open());
    let has_door = args.both && members.as_ref().is_some_and(is_open);
    let doors = reply.token.parse::<Invitation>().map(|token| token.doors()).unwrap_or_default();
    if let Some(doubt) = status.reach.as_ref().filter(|_| args.both).and_then(|reach| door_doubt(&doors, reach)) {
        eprintln!(
            "warning: {doubt}. For a friend elsewhere, run 'potluck join --port-mapping' here. Or forward UDP port {} to \
             this machine, and run 'potluck join --advertise NAME' with the home's outside name or address. Then make a \
             new invite",
            doors.first().map_or(NODE_PORT, Address::port)
        );
    } else if !has_door && status.reach.is_some_and(|reach| reach.way().is_hidden()) {
        eprintln!(
            "warning: a newcomer has to dial this node, which works only from its own network: see 'potluck node doctor'"
        );
    }
    if let Some(off) = clocks::wrong(status.clock_ahead_ms) {
        eprintln!(
            "warning: this machine's clock is {off} of the other nodes' clocks, and it decides when the invite expires: correct it, then make a new invite"
        );
    }
    Ok(DONE)
}

/// The vault that has joined with a machine.
fn vault_of((table, node): (&MemberTable, NodeId)) -> Option<VaultId> {
    table.vaults().map(|cert| cert.vault()).find(|vault| table.owner(vault).is_some_and(|it| it.node == Some(node)))
}

/// Why a token with these `doors` may not work from another house.
fn door_doubt(doors: &[Address], reach: &wire::Reach) -> Option<String> {
    let outer: Vec<&Address> = doors.iter().filter(|door| !door.is_inner()).collect();
    let seen = reach.seen_at.iter().filter_map(|at| at.parse::<SocketAddr>().ok()).find(|at| is_global_ipv4(at.ip()));
    match (doors.first()?, &outer[..]) {
        // The node was told to listen there.
        (Address::Numeric(at), _) if at.ip().is_loopback() && reach.way().is_open() => None,
        (Address::Numeric(at), []) if at.ip().is_loopback() && doors.len() == 1 => {
            Some(format!("this token works only on this machine, as it leads to {at}"))
        }
        // The founder has chosen that network.
        (Address::Numeric(at), []) if is_in_private_network(at.ip()) => None,
        (first, []) => Some(format!("this token works only inside this network, as it leads to {first}")),
        _ if outer.iter().all(|door| matches!(door, Address::Numeric(SocketAddr::V6(_)))) && !reach.way().is_open() => {
            Some("from outside, this token works only over IPv6, which most routers block".into())
        }
        (_, [Address::Numeric(at @ SocketAddr::V4(_))]) if reach.way().is_open() => {
            let seen = seen.map(|seen| seen.ip()).filter(|seen| *seen != at.ip())?;
            Some(format!("this token leads to {at}, but the members see this machine at {seen}"))
        }
        _ => None,
    }
}

/// Lists the open invites, or cancels some.
async fn list(operator: Operator, args: &InviteArgs) -> anyhow::Result<u8> {
    let cancel = args.cancel.as_deref().map(|named| bare(named).into());
    let open = operator.admin(admin::Kind::Invites(admin::Invites { cancel })).await?.invites;
    operator.close().await;
    anyhow::ensure!(
        args.list || !open.is_empty(),
        "no open invite of this machine has that id or name: --list shows them"
    );
    if open.is_empty() && !args.json {
        say!("No invite of this machine is open.");
    }
    for wire::OpenInvite { id, zone, left_s, node, vault } in open {
        if args.json {
            say!("{}", json!({ "id": id, "name": zone, "left_s": left_s, "node": node, "vault": vault }));
            continue;
        }
        let what = if node && vault {
            "a machine and a vault"
        } else if node {
            "a machine"
        } else {
            "a vault"
        };
        let whom = if zone.is_empty() { "anybody".into() } else { format!("{zone:?}") };
        let left = Span(Duration::from_secs(left_s.next_multiple_of(if left_s > 3600 { 3600 } else { 60 })));
        say!("{id}  for {whom}: {what}; {}", if args.list { format!("{left} left") } else { "cancelled".into() });
    }
    Ok(DONE)
}

pub(super) async fn delegate(args: DelegateArgs) -> anyhow::Result<u8> {
    let operator = Operator::connect(&args.member.own.data)?;
    let node = operator.find(&args.member.node).await?;
    let (state, id) = (admin::State { node: node.0.to_vec().into() }, node.short());
    if args.revoke {
        operator.admin(admin::Kind::Dismiss(state)).await?;
        say!("Node {id} may not invite any more, and its open invites are void. Those whom it has admitted stay.");
    } else {
        operator.admin(admin::Kind::Delegate(state)).await?;
        say!(
            "Node {id} may invite, as soon as it hears of this. If it has an open port, add its outside address to \
             your recovery sheet.\nIf a computer still runs Potluck 0.1.0, upgrade it: that version does not see the \
             nodes that a deputy admits."
        );
    }
    operator.close().await;
    Ok(DONE)
}
