//! Makes, lists and cancels the running node's invites.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{anyhow, ensure};
use potluck_proto::advertisement::is_global_ipv4;
use potluck_proto::clocks;
use potluck_proto::human::{Address, NODE_PORT, Span};
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::invite::{Invitation, ShortToken};
use potluck_proto::member::MemberTable;
use potluck_proto::text::bare;
use potluck_proto::wire::{self, admin};
use serde::{Deserialize, Serialize};

use super::operator::Operator;
use super::request::{Admits, InviteTerms, Text};
use crate::config::zone;
use crate::os::route::is_in_private_network;

/// A new invite.
#[derive(Debug, Serialize, Deserialize)]
pub struct Invited {
    /// What the guest needs.
    pub token: String,
    /// The guest's name as the invite has it. It may be empty.
    pub name: String,
    /// Notes and warnings, as lines for a terminal.
    pub remarks: Vec<String>,
}

/// An invite of which a part can still be redeemed. It serializes to a line of `--json`.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenInvite {
    /// What cancels it.
    pub id: String,
    /// Whom it is for; empty for anybody.
    pub name: String,
    /// The seconds until it runs out.
    pub left_s: u64,
    node: bool,
    vault: bool,
}

impl OpenInvite {
    /// The lines that both commands print for the invites that are open, or `were_cancelled`.
    #[must_use]
    pub fn lines(all: &[Self], were_cancelled: bool, as_json: bool) -> Vec<String> {
        match all {
            _ if as_json => all.iter().map(|invite| serde_json::json!(invite).to_string()).collect(),
            [] => vec!["No invite of this machine is open.".into()],
            _ => all.iter().map(|invite| invite.line(were_cancelled)).collect(),
        }
    }

    fn line(&self, was_cancelled: bool) -> String {
        let Self { id, name, left_s, node, vault } = self;
        let what = match (node, vault) {
            (true, true) => "a machine and a vault",
            (true, false) => "a machine",
            (false, _) => "a vault",
        };
        let whom = if name.is_empty() { "anybody".into() } else { format!("{name:?}") };
        let left = Span(Duration::from_secs(left_s.next_multiple_of(if *left_s > 3600 { 3600 } else { 60 })));
        format!("{id}  for {whom}: {what}; {}", if was_cancelled { "cancelled".into() } else { format!("{left} left") })
    }
}

/// The open invites. With a name or an id to `cancel`, it cancels those that fit, and returns them.
pub async fn open(operator: &Operator, cancel: Option<&str>) -> anyhow::Result<Vec<OpenInvite>> {
    let call = admin::Invites { cancel: cancel.map(|named| bare(named).into()) };
    let open = operator.admin(admin::Kind::Invites(call)).await?.invites;
    let why = "no open invite of this machine has that id or name: --list shows them";
    ensure!(cancel.is_none() || !open.is_empty(), why);
    let typed = |wire::OpenInvite { id, zone, left_s, node, vault }| OpenInvite { id, name: zone, left_s, node, vault };
    Ok(open.into_iter().map(typed).collect())
}

pub async fn make(operator: &Operator, terms: &InviteTerms) -> anyhow::Result<Invited> {
    if terms.replaces.is_some() {
        // An older node would pass over that field.
        operator.admin(admin::Kind::Invites(admin::Invites::default())).await?;
    }
    let name = Some(&terms.name[..]).filter(|name| !bare(name).is_empty()).map(zone::name).transpose();
    let name = name.map_err(|why| anyhow!("the zone's name {why}"))?.unwrap_or_default();
    let invite = admin::Invite {
        vault: terms.admits == Admits::Vault,
        both: terms.admits == Admits::Both,
        zone: name.clone(),
        capacity: terms.capacity.unwrap_or(0),
        quota: terms.quota.unwrap_or(0),
        valid_for_s: terms.valid_for.as_secs(),
        replaces: terms.replaces.map(|Text(node)| node.0.to_vec()).unwrap_or_default().into(),
    };
    let token = operator.admin(admin::Kind::Invite(invite)).await?.token;
    let is_short = token.parse::<ShortToken>().is_ok();
    ensure!(is_short == (terms.admits == Admits::Both), "the running node is older than this program: restart it");
    Ok(Invited { remarks: remarks(operator, terms, &token).await, token, name })
}

/// The invite exists by now, so this cannot fail.
async fn remarks(operator: &Operator, terms: &InviteTerms, token: &str) -> Vec<String> {
    let is_short = terms.admits == Admits::Both;
    let status = operator.status().await.unwrap_or_default();
    let members = operator.members().await.ok();
    let mut remarks = Vec::new();
    if let Some(vault) =
        members.as_ref().zip(terms.replaces.map(|Text(node)| node)).filter(|_| is_short).and_then(vault_of)
    {
        remarks.push(format!(
            "note: that member has the vault {0}. At a terminal, 'join' offers to get its files back. With --yes, run \
             'potluck recover' before 'join'. Otherwise it takes from the member's share until 'potluck node vaults end \
             {0}' has freed it",
            vault.short()
        ));
    }
    let is_open = |table: &MemberTable| table.doors(None, |_| true).iter().any(|(node, _)| table.way(node).is_open());
    let has_door = is_short && members.as_ref().is_some_and(is_open);
    let doors = token.parse::<Invitation>().map(|token| token.doors()).unwrap_or_default();
    if let Some(doubt) = status.reach.as_ref().filter(|_| is_short).and_then(|reach| door_doubt(&doors, reach)) {
        remarks.push(format!(
            "warning: {doubt}. For a friend elsewhere, run 'potluck join --port-mapping' here. Or forward UDP port {} to \
             this machine, and run 'potluck join --advertise NAME' with the home's outside name or address. Then make a \
             new invite",
            doors.first().map_or(NODE_PORT, Address::port)
        ));
    } else if !has_door && status.reach.is_some_and(|reach| reach.way().is_hidden()) {
        let doubt = "a newcomer has to dial this node, which works only from its own network";
        remarks.push(format!("warning: {doubt}: see 'potluck node doctor'"));
    }
    if let Some(off) = clocks::wrong(status.clock_ahead_ms) {
        remarks.push(format!(
            "warning: this machine's clock is {off} of the other nodes' clocks, and it decides when the invite expires: \
             correct it, then make a new invite"
        ));
    }
    remarks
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
