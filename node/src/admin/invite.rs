//! Creates, lists and cancels the running node's invites, and warns if a new token is unlikely to work.
//!
//! An invite admits a node, a vault or both. Its *token* is the text that the invitee gets, and includes *bootstrap
//! addresses* (`doors`) at which to reach the cluster. An invite for both has a *short* token. The invitee's name
//! becomes the zone of their node.

use std::net::SocketAddr;
use std::time::Duration;

use potluck_proto::human::{Address, NODE_PORT, Span};
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::invite::{Invitation, ShortToken};
use potluck_proto::member::MemberTable;
use potluck_proto::records::advertisement::is_global_ipv4;
use potluck_proto::text::bare;
use potluck_proto::wire::admin;
use potluck_proto::{clocks, wire};
use serde::{Deserialize, Serialize};

use super::client::AdminClient;
use super::error::AdminError;
use super::request::{AsText, InviteScope, InviteTerms};
use crate::config::zone;
use crate::os::route::is_in_private_network;

/// A new invite.
#[derive(Debug, Serialize, Deserialize)]
pub struct CreatedInvite {
    /// The token to give to the invitee.
    pub token: String,
    /// The invitee's name, normalised. It may be empty.
    pub name: String,
    /// Notes and warnings, as lines for a terminal.
    #[serde(rename = "remarks")]
    pub warnings: Vec<String>,
}

/// An invite that can still be redeemed for a node, a vault or both. This is also the format of `--json`.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenInvite {
    /// The id by which the invite can be cancelled.
    pub id: String,
    /// The invitee's name, or empty if anybody may redeem it.
    pub name: String,
    /// The seconds until it expires.
    pub left_s: u64,
    /// Whether it still admits a node.
    node: bool,
    /// Whether it still admits a vault.
    vault: bool,
}

impl OpenInvite {
    /// Formats a list of open or cancelled invites for `potluck invite` and `potluck node invite`.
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
        // Round up to hours, or to minutes in the last hour.
        let left = Span(Duration::from_secs(left_s.next_multiple_of(if *left_s > 3600 { 3600 } else { 60 })));
        format!("{id}  for {whom}: {what}; {}", if was_cancelled { "cancelled".into() } else { format!("{left} left") })
    }
}

/// Returns the open invites. If `cancel` is a name or an id, cancels the matching invites and returns those.
pub async fn list_or_cancel(operator: &AdminClient, cancel: Option<&str>) -> Result<Vec<OpenInvite>, AdminError> {
    let call = admin::Invites { cancel: cancel.map(|named| bare(named).into()) };
    let open = operator.admin(admin::Kind::Invites(call)).await?.invites;
    if cancel.is_some() && open.is_empty() {
        return Err(AdminError::NoSuchInvite);
    }
    let from_wire =
        |wire::OpenInvite { id, zone, left_s, node, vault }| OpenInvite { id, name: zone, left_s, node, vault };
    Ok(open.into_iter().map(from_wire).collect())
}

/// Creates an invite on the running node.
pub async fn create(operator: &AdminClient, terms: &InviteTerms) -> Result<CreatedInvite, AdminError> {
    let name = if bare(&terms.name).is_empty() {
        String::new()
    } else {
        zone::normalize(&terms.name).map_err(AdminError::InvalidZone)?
    };
    let invite = admin::Invite {
        vault: terms.scope == InviteScope::Vault,
        both: terms.scope == InviteScope::Both,
        zone: name.clone(),
        capacity: terms.capacity.unwrap_or(0),
        quota: terms.quota.unwrap_or(0),
        valid_for_s: terms.valid_for.as_secs(),
        replaces: terms.replaces.map(|AsText(node)| node.0.to_vec()).unwrap_or_default().into(),
    };
    let token = operator.admin(admin::Kind::Invite(invite)).await?.token;
    // An older node ignores `both`, and returns the wrong kind of token.
    let is_short = token.parse::<ShortToken>().is_ok();
    if is_short != (terms.scope == InviteScope::Both) {
        return Err(AdminError::OutdatedNode);
    }
    Ok(CreatedInvite { warnings: remarks(operator, terms, &token).await, token, name })
}

/// Returns notes and warnings about a new invite. The invite already exists, so failed calls are ignored.
async fn remarks(operator: &AdminClient, terms: &InviteTerms, token: &str) -> Vec<String> {
    let is_short = terms.scope == InviteScope::Both;
    let status = operator.status().await.unwrap_or_default();
    let members = operator.members().await.ok();
    let mut remarks = Vec::new();

    if is_short
        && let Some(table) = &members
        && let Some(AsText(replaced)) = terms.replaces
        && let Some(vault) = vault_of(table, replaced)
    {
        remarks.push(format!(
            "note: that member has the vault {0}. At a terminal, 'join' offers to get its files back. With --yes, run \
             'potluck recover' before 'join'. Otherwise it takes from the member's share until 'potluck node vaults end \
             {0}' has freed it",
            vault.short()
        ));
    }

    let is_open = |table: &MemberTable| {
        table
            .routes()
            .bootstrap_addresses(None, |_| true)
            .iter()
            .any(|(node, _)| table.routes().reachability(node).is_public())
    };
    let has_public_node = is_short && members.as_ref().is_some_and(is_open);
    let doors = token.parse::<Invitation>().map(|token| token.bootstrap_addresses()).unwrap_or_default();
    if is_short
        && let Some(reach) = &status.reach
        && let Some(warning) = address_warning(&doors, reach)
    {
        remarks.push(format!(
            "warning: {warning}. For a friend elsewhere, run 'potluck join --port-mapping' here. Or forward UDP port {} to \
             this machine, and run 'potluck join --advertise NAME' with the home's outside name or address. Then make a \
             new invite",
            doors.first().map_or(NODE_PORT, Address::port)
        ));
    } else if !has_public_node && status.reach.is_some_and(|reach| reach.way().is_behind_nat()) {
        let warning = "a newcomer has to dial this node, which works only from its own network";
        remarks.push(format!("warning: {warning}: see 'potluck node doctor'"));
    }

    if let Some(off) = clocks::describe_skew(status.clock_ahead_ms) {
        remarks.push(format!(
            "warning: this machine's clock is {off} of the other nodes' clocks, and it decides when the invite expires: \
             correct it, then make a new invite"
        ));
    }
    remarks
}

/// Returns the vault that joined together with `node`.
fn vault_of(table: &MemberTable, node: NodeId) -> Option<VaultId> {
    table
        .vaults()
        .map(|cert| cert.vault())
        .find(|vault| table.admin_records().owner(vault).is_some_and(|owner| owner.node == Some(node)))
}

/// Returns why a token with these bootstrap addresses may not work from outside the LAN. `reach` is what the node has
/// found out about its own reachability.
fn address_warning(doors: &[Address], reach: &wire::Reach) -> Option<String> {
    let public: Vec<&Address> = doors.iter().filter(|door| !door.is_lan_only()).collect();
    let seen = reach.seen_at.iter().filter_map(|at| at.parse::<SocketAddr>().ok()).find(|at| is_global_ipv4(at.ip()));
    match (doors.first()?, &public[..]) {
        // The node was configured to listen on loopback.
        (Address::Numeric(at), _) if at.ip().is_loopback() && reach.way().is_public() => None,
        (Address::Numeric(at), []) if at.ip().is_loopback() && doors.len() == 1 => {
            Some(format!("this token works only on this machine, as it leads to {at}"))
        }
        // The founder has deliberately set the cluster up on that private network.
        (Address::Numeric(at), []) if is_in_private_network(at.ip()) => None,
        (first, []) => Some(format!("this token works only inside this network, as it leads to {first}")),
        _ if public.iter().all(|door| matches!(door, Address::Numeric(SocketAddr::V6(_))))
            && !reach.way().is_public() =>
        {
            Some("from outside, this token works only over IPv6, which most routers block".into())
        }
        (_, [Address::Numeric(at @ SocketAddr::V4(_))]) if reach.way().is_public() => {
            let seen = seen.map(|seen| seen.ip()).filter(|seen| *seen != at.ip())?;
            Some(format!("this token leads to {at}, but the members see this machine at {seen}"))
        }
        _ => None,
    }
}
