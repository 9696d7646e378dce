//! `potluck node invite` and `delegate`: who gets in, and who may let others in.

use std::io::{self, IsTerminal};

use clap::Args;
use potluck_proto::clocks;
use potluck_proto::human::{ByteSize, Span};
use potluck_proto::invite::ShortToken;
use potluck_proto::member::MemberTable;
use potluck_proto::text::bare;
use potluck_proto::wire::admin;

use super::{DONE, Operator, Own, StateArgs};
use crate::membership::zone;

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
    /// Print the token as JSON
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
    let zone = args.zone.as_deref().filter(|zone| !bare(zone).is_empty()).map(zone::name).transpose();
    let invite = admin::Invite {
        vault: args.vault,
        both: args.both,
        zone: zone.map_err(|why| anyhow::anyhow!("the zone's name {why}"))?.unwrap_or_default(),
        capacity: args.capacity.map_or(0, |size| size.0),
        quota: args.quota.map_or(0, |size| size.0),
        valid_for_s: args.valid_for.0.as_secs(),
        replaces: Default::default(),
    };
    let reply = operator.admin(admin::Kind::Invite(invite)).await?;
    let is_short = reply.token.parse::<ShortToken>().is_ok();
    anyhow::ensure!(is_short == args.both, "the running node is older than this program: restart it");
    if args.json {
        say!("{}", serde_json::json!({ "token": reply.token }));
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
    let is_open = |table: &MemberTable| table.doors(None, |_| true).iter().any(|(node, _)| table.way(node).is_open());
    let has_door = args.both && members.as_ref().is_some_and(is_open);
    if !has_door && status.reach.is_some_and(|reach| reach.way().is_hidden()) {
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
            "Node {id} may invite, as soon as it hears of this. Upgrade Potluck 0.1.0 on every machine that uses a \
             vault first: it does not see the nodes that a delegate admits."
        );
    }
    operator.close().await;
    Ok(DONE)
}
