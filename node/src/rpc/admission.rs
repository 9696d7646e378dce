//! The calls that let a stranger in: invites, claims, key bundles and recovery.
//!
//! Only the node that made an invite redeems it. Other members forward to that node.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use potluck_net::{CallError, Caller, Role};
use potluck_proto::admin_record::{Owner, Ruling};
use potluck_proto::cert::{Issuer, MemberCert, VaultCert, ZONE_LIMIT};
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::invite::{
    Claim, Claimed, INVITER_LEN, InviteKind, InviteToken, Opens, SECRET_LEN, ShortToken, TOKEN_ADDRESS_LIMIT,
};
use potluck_proto::key::PublicKey;
use potluck_proto::member::{MemberTable, SignedRecord, Standing};
use potluck_proto::vote::Vote;
use potluck_proto::wire::{self, Code, admin, reply, request};
use rand::Rng;

use crate::config::zone;
use crate::core::Core;
use crate::identity;
use crate::membership::View;
use crate::membership::gate::shut_out;
use crate::membership::invites::{Invite, Mark, usual_limit};
use crate::membership::join::why;

/// Timeout for forwarding an invite to the inviter.
const FORWARD_DEADLINE: Duration = Duration::from_secs(10);

/// The time in which a machine must answer, or it can be replaced.
const PROBE_DEADLINE: Duration = Duration::from_secs(4);

/// Longest validity of an invite.
const VALID_LIMIT_S: u64 = 366 * 86_400;

/// How long a successor's invite lasts after each request for it.
const SUCCESSOR_VALID_S: u64 = 86_400;

fn check_cluster(core: &Core, cluster: &[u8]) -> Result<(), wire::Error> {
    let own = core.membership.view().table.cluster();
    let message = || format!("this node belongs to cluster {}, the token to another", own.short());
    if own.as_bytes() == cluster { Ok(()) } else { Err(wire::Error::new(Code::ForeignCluster, message())) }
}

fn internal(error: impl ToString) -> wire::Error {
    wire::Error::new(Code::Internal, error.to_string())
}

/// The key with which this node admits others, if it may.
fn issuer<'a>(core: &'a Core, table: &'a MemberTable) -> Result<Issuer<'a>, wire::Error> {
    let node = core.identity.node();
    match (core.identity.usable_cluster_key(), table.delegation(&node)) {
        (Some(key), _) => Ok(key.into()),
        (None, _) if table.standing(&node) != Some(Standing::Member) => {
            let message = format!(
                "node {} has no right to invite, as it has left the cluster or counts as lost: ask another member",
                node.short()
            );
            Err(wire::Error::new(Code::Forbidden, message))
        }
        (None, delegation @ Some(_)) => Ok(Issuer { key: &core.identity.key, delegation }),
        (None, None) => {
            let message = format!(
                "node {0} has no right to invite: the node that founded the cluster has, and gives it with \
                 'potluck node delegate {0}'. If the club was handed over, ask the member who has its key. Or run \
                 'potluck node restore-key' here, with the 24 words of the cluster's key",
                node.short()
            );
            Err(wire::Error::new(Code::Forbidden, message))
        }
    }
}

/// Gossip takes a while to notice a death, so a machine that counts as up is asked.
async fn is_absent(core: &Core, node: NodeId) -> bool {
    let view = core.membership.view();
    let Some(peer) = view.peer(&node).filter(|_| view.is_up(&node)) else { return true };
    let call = request::Kind::Status(wire::Status::default());
    let is_silence = |error: CallError| error.code().is_none();
    node != view.me && core.endpoint.call(&peer, call, Vec::new(), PROBE_DEADLINE).await.is_err_and(is_silence)
}

/// Votes that the other machine of two is lost. Only a person may ask for that: by a timer, two machines that cannot
/// see each other would retire each other.
pub(super) async fn retire_partner(core: &Arc<Core>, node: NodeId) -> Result<(), wire::Error> {
    let view = core.membership.view();
    let record = view.table.record(&node).filter(|_| view.table.partner(view.me) == Some(node));
    let record = record.ok_or_else(|| wire::Error::new(Code::BadRequest, "that is not the other machine of two"))?;
    if !is_absent(core, node).await {
        return Err(wire::Error::new(Code::BadRequest, "that node is up: it is not lost"));
    }
    core.membership.vote(Vote::cast(view.table.cluster(), node, record.generation, &core.identity.key, (core.clock)()));
    core.blocking(|core| core.membership.persist()).await.map_err(internal)?.map_err(internal)
}

/// Makes an invite for the operator.
pub(super) async fn invite(core: &Arc<Core>, mut call: admin::Invite) -> Result<wire::AdminReply, wire::Error> {
    let view = core.membership.view();
    issuer(core, &view.table)?;
    view.table.check_room()?;
    if call.zone.len() > ZONE_LIMIT {
        return Err(wire::Error::new(Code::BadRequest, "the zone's name is too long"));
    }
    let replaces = (!call.replaces.is_empty()).then(|| wire::id::<NodeId>("node", &call.replaces)).transpose()?;
    if let Some(node) = replaces {
        let record = if is_absent(core, node).await { view.table.record(&node) } else { None };
        let record = record
            .ok_or_else(|| wire::Error::new(Code::BadRequest, "only a machine that is absent can be replaced"))?;
        if call.zone.is_empty() {
            call.zone = record.cert.zone().into();
        }
    }
    call.zone = view.table.zone_of(&call.zone).into();
    let mut secret = [0; SECRET_LEN];
    core.rng().fill_bytes(&mut secret);
    let cluster = view.table.cluster();
    let now_s = (core.clock)() / 1000;
    let expires_s = now_s + call.valid_for_s.clamp(1, VALID_LIMIT_S);
    let part = |mark, kind| match kind {
        InviteKind::Node => {
            let mut invite = Invite::new(mark, kind, &call.zone, call.capacity, expires_s);
            invite.replaces = replaces;
            invite
        }
        InviteKind::Vault => Invite::new(mark, kind, "", call.quota, expires_s),
    };
    let (token, invites) = if call.both {
        let token = short_token(&view, secret);
        let mark = Mark::of_name(token.name());
        (token.to_string(), vec![part(mark, InviteKind::Node), part(mark, InviteKind::Vault)])
    } else {
        let kind = if call.vault { InviteKind::Vault } else { InviteKind::Node };
        let mut addresses = view.peer(&view.me).map(|peer| peer.addresses).unwrap_or_default();
        addresses.truncate(TOKEN_ADDRESS_LIMIT);
        let token = InviteToken { kind, cluster, inviter: view.me, secret, expires_s, addresses };
        (token.to_string(), vec![part(Mark::of_secret(&secret), kind)])
    };
    core.blocking(move |core| core.invites.add(&invites, now_s)).await.map_err(internal)?.map_err(internal)?;
    Ok(wire::AdminReply { token, ..Default::default() })
}

fn short_token(view: &View, secret: [u8; SECRET_LEN]) -> ShortToken {
    let opens = Opens::Cluster { inviter: view.me.0.as_chunks::<INVITER_LEN>().0[0] };
    let doors = view.table.doors(Some(view.me), |node| view.is_up(node)).into_iter().map(|(_, door)| door).collect();
    ShortToken { opens, cluster: view.table.cluster(), secret, doors }
}

/// Makes the invite for a machine in place of one that the words of `vault` have reported lost.
///
/// Until another machine of that member runs, each request gets the same token. So it admits only one, however often
/// it is asked for. It admits no further vault, which would have no quota.
pub(super) async fn invite_successor(core: &Arc<Core>, vault: VaultId) -> Result<wire::AdminReply, wire::Error> {
    let view = core.membership.view();
    let now_ms = (core.clock)();
    issuer(core, &view.table)?;
    view.table.check_room()?;
    let (former, cert) = view.table.to_succeed(&vault, now_ms).zip(view.table.vault(&vault)).ok_or_else(|| {
        wire::Error::new(Code::Forbidden, "that member has no lost machine whose place a new one may take unasked")
    })?;
    let zone = former.cert.zone();
    let machines = view.table.records().filter(|record| record.cert.zone() == zone).count() as u64;
    let mut hasher = blake3::Hasher::new_derive_key("potluck 2027 successor 1 secret");
    hasher.update(&core.identity.key.seed()[..]).update(&machines.to_le_bytes()).update(zone.as_bytes());
    let token = short_token(&view, hasher.finalize().as_bytes().as_chunks().0[0]);
    let mark = Mark::of_name(token.name());
    let now_s = now_ms / 1000;
    let node = Invite::new(mark, InviteKind::Node, zone, former.cert.capacity_limit(), now_s + SUCCESSOR_VALID_S);
    let cert = cert.clone();
    let added = core.blocking(move |core| core.invites.add_successor(node, &cert, now_s));
    added.await.map_err(internal)?.map_err(internal)?;
    Ok(wire::AdminReply { token: token.to_string(), ..Default::default() })
}

/// Redeems a token whose secret is sent.
pub(super) async fn redeem(core: &Arc<Core>, caller: &Caller, call: wire::Redeem) -> Result<reply::Kind, wire::Error> {
    check_cluster(core, &call.cluster)?;
    let inviter: NodeId = wire::id("inviter", &call.inviter)?;
    let key: PublicKey = match (&caller.role, call.for_key.is_empty()) {
        (_, true) => caller.key,
        (Role::Node(_), false) => wire::id("key", &call.for_key)?,
        (_, false) => return Err(wire::Error::new(Code::Forbidden, "only members forward invites")),
    };
    if inviter != core.identity.node() {
        let call = wire::Redeem { for_key: Bytes::copy_from_slice(&key.0), ..call };
        return forward(core, Some(inviter), request::Kind::Redeem(call)).await;
    }
    let kind = if call.vault { InviteKind::Vault } else { InviteKind::Node };
    admit(core, Mark::of_secret(&call.secret), kind, key, call.zone, false).await
}

/// Redeems a short token.
pub(super) async fn claim(core: &Arc<Core>, caller: &Caller, call: wire::Claim) -> Result<reply::Kind, wire::Error> {
    let Claim { cluster, token, claimed, key, zone } = Claim::decode(&call.claim)?;
    check_cluster(core, cluster.as_bytes())?;
    let is_forwarded = matches!(caller.role, Role::Node(_)) && claimed != Claimed::Device;
    if key != caller.key && !is_forwarded {
        return Err(wire::Error::new(Code::Forbidden, "the claim is for another key"));
    }
    let kind = match claimed {
        Claimed::Node => Some(InviteKind::Node),
        Claimed::Vault => Some(InviteKind::Vault),
        Claimed::Return if core.membership.view().table.vault(&key.into()).is_some() => Some(InviteKind::Vault),
        Claimed::Return => return Err(wire::Error::new(Code::NotFound, "this cluster does not know the vault")),
        Claimed::Nothing | Claimed::Preview => None,
        Claimed::Device => {
            let sealed = core.blocking(move |core| core.key_bundles.get(token)).await.map_err(internal)?;
            let sealed = sealed.ok_or_else(|| wire::Error::new(Code::InviteUnknown, "no such token"))?;
            return Ok(reply::Kind::KeyBundle(wire::KeyBundle { name: Bytes::new(), sealed }));
        }
    };
    let view = core.membership.view();
    if view.me.0.starts_with(&call.inviter) {
        let mark = Mark::of_name(token);
        if let Some(kind) = kind {
            return admit(core, mark, kind, key, zone, claimed == Claimed::Return).await;
        }
        if claimed == Claimed::Preview {
            let terms = core.blocking(move |core| core.invites.terms(mark, (core.clock)() / 1000));
            let (zone, quota) = terms.await.map_err(internal)??;
            let table = view.table.for_newcomer(view.contacts());
            return Ok(reply::Kind::Redeemed(wire::Redeemed { table: Some(table), zone, quota, ..Default::default() }));
        }
        core.blocking(move |core| core.invites.use_up(mark)).await.map_err(internal)??;
        return Ok(reply::Kind::Redeemed(wire::Redeemed::default()));
    }
    let inviter = view.table.members().map(SignedRecord::node).find(|node| node.0.starts_with(&call.inviter));
    forward(core, inviter, request::Kind::Claim(wire::Claim { inviter: Bytes::new(), ..call })).await
}

/// Issues the certificate for an invite of this node. A vault that `returns` keeps the one that it has.
async fn admit(
    core: &Arc<Core>,
    mark: Mark,
    kind: InviteKind,
    key: PublicKey,
    wished: String,
    returns: bool,
) -> Result<reply::Kind, wire::Error> {
    if core.identity.usable_cluster_key().is_none() {
        // A delegate that was off may have been dismissed meanwhile.
        core.membership.informed().await;
    }
    let former = match kind {
        InviteKind::Node => core.blocking(move |core| core.invites.replaces(mark)).await.map_err(internal)?,
        InviteKind::Vault => core.membership.view().table.owner(&key.into()).filter(|_| returns).and_then(|it| it.node),
    };
    let absent = match former {
        Some(node) if is_absent(core, node).await => former,
        _ => None,
    };
    let redeemed = core.blocking(move |core| {
        let view = core.membership.view();
        let now_ms = (core.clock)();
        let issuer = issuer(core, &view.table)?;
        if kind == InviteKind::Node && view.table.record(&key.into()).is_none() {
            view.table.check_room()?;
        }
        let kept = view.table.vault(&key.into()).filter(|_| returns);
        let cert = core.invites.redeem(mark, kind, key, now_ms / 1000, |invite, all| match kind {
            InviteKind::Node => {
                let zone = match (invite.zone.as_str(), wished.as_str()) {
                    ("", "") => identity::default_zone(key.into()),
                    ("", named) | (named, _) => {
                        let known = view.table.members().map(|record| record.cert.zone().into());
                        let given = all.iter().filter_map(Invite::zone_given);
                        zone::spelling(named, &known.chain(given).collect::<Vec<_>>())
                    }
                };
                let usual = || usual_limit(view.table.members().map(|record| record.weight()));
                let limit = if invite.bytes > 0 { invite.bytes } else { usual() };
                MemberCert::issue(issuer, key.into(), &zone, limit, now_ms).as_bytes().to_vec()
            }
            InviteKind::Vault => {
                let new = || VaultCert::issue(issuer, key.into(), invite.bytes, now_ms);
                kept.cloned().unwrap_or_else(new).as_bytes().to_vec()
            }
        })?;
        if kind == InviteKind::Vault {
            core.membership.learn_vault(VaultCert::decode(&cert)?);
        }
        let owner = core.invites.owners().into_iter().find(|(of, ..)| *of == mark);
        let rulings = rulings(&view, absent, owner.map(|(_, vault, owner)| (vault, owner)), returns);
        let decreed = core.membership.merge(&view.table.admin_record(issuer, rulings)).news > 0;
        if (kind == InviteKind::Vault || decreed)
            && let Err(error) = core.membership.persist()
        {
            tracing::error!(%error, "the member table cannot be written to disk");
            return Err(internal("the inviting node cannot write to its disk"));
        }
        Ok(cert)
    });
    let cert = redeemed.await.map_err(internal)??;
    tracing::info!(key = %NodeId::from(key).short(), ?kind, "an invite was redeemed");
    let view = core.membership.view();
    Ok(reply::Kind::Redeemed(wire::Redeemed {
        cert: cert.into(),
        table: Some(view.table.for_newcomer(view.contacts())),
        ..Default::default()
    }))
}

/// What follows from an invite as far as it is redeemed: whose its vault is, and whether its node replaces the
/// `absent` machine.
fn rulings(view: &View, absent: Option<NodeId>, owned: Option<(VaultId, Owner)>, returns: bool) -> Vec<Ruling> {
    let belongs = owned.filter(|(vault, new)| match view.table.owner(vault) {
        None => !returns || new.node.is_some(),
        Some(Owner { node: None, .. }) => new.node.is_some(),
        Some(Owner { node: old, .. }) => returns && *old == absent && new.node.is_some() && new.node != *old,
    });
    let former = absent.filter(|_| !returns || belongs.is_some()).and_then(|node| view.table.record(&node));
    let replaced = former.map(|record| Ruling::Replaced(record.node(), record.generation));
    belongs.map(|(vault, owner)| Ruling::Belongs(vault, owner)).into_iter().chain(replaced).collect()
}

/// Lists the open invites, or cancels and lists those that the operator names.
pub(super) async fn invites(core: &Arc<Core>, call: admin::Invites) -> Result<wire::AdminReply, wire::Error> {
    let listed = core.blocking(move |core| {
        let mut open = core.invites.open_ones((core.clock)() / 1000);
        if let Some(named) = call.cancel {
            open.retain(|(_, it)| {
                it.id.eq_ignore_ascii_case(&named) || (!named.is_empty() && zone::same(&it.zone, &named))
            });
            open.iter().try_for_each(|(mark, _)| core.invites.use_up(*mark))?;
        }
        Ok(wire::AdminReply { invites: open.into_iter().map(|(_, invite)| invite).collect(), ..Default::default() })
    });
    listed.await.map_err(internal)?
}

/// Passes a request on to the member that made its invite.
async fn forward(core: &Core, inviter: Option<NodeId>, call: request::Kind) -> Result<reply::Kind, wire::Error> {
    let peer = inviter.and_then(|inviter| core.membership.view().peer(&inviter)).ok_or_else(|| {
        wire::Error::new(Code::InviteUnknown, "the node that made this invite is not known here: ask for a new one")
    })?;
    match core.endpoint.call(&peer, call, Vec::new(), FORWARD_DEADLINE).await {
        Ok((redeemed @ reply::Kind::Redeemed(_), _)) => Ok(redeemed),
        Ok(_) => Err(internal("the inviter sent an unexpected reply")),
        Err(CallError::Refused(error)) => Err(error),
        Err(error) => {
            let message =
                format!("the node that made this invite is not reachable now ({}): try again later", why(&error));
            Err(wire::Error::new(Code::Overloaded, message))
        }
    }
}

/// Keeps a key bundle for a new device of `vault`.
pub(super) async fn key_bundle(
    core: &Arc<Core>,
    vault: VaultId,
    call: wire::KeyBundle,
) -> Result<wire::KeyBundle, wire::Error> {
    let name = wire::id("name", &call.name)?;
    core.blocking(move |core| core.key_bundles.leave(vault, name, &call.sealed)).await.map_err(internal)??;
    Ok(wire::KeyBundle::default())
}

/// Gives a stranger that connects with a vault's key the certificate and table that recovery needs.
///
/// In a cluster of two, that key also retires its own member's machine.
pub(super) async fn fetch_vault(
    core: &Arc<Core>,
    caller: &Caller,
    call: &wire::FetchVault,
) -> Result<wire::FetchVaultReply, wire::Error> {
    check_cluster(core, &call.cluster)?;
    let view = core.membership.view();
    let vault = VaultId::from(caller.key);
    if view.table.void_vault(&vault).is_some() {
        return Err(shut_out(vault));
    }
    let cert = view.table.vault(&vault).ok_or_else(|| {
        wire::Error::new(Code::NotFound, "this cluster does not know a vault with this key: are the words right?")
    })?;
    if let Some(lost) = NodeId::from_slice(&call.lost_node) {
        let is_own = view.table.record(&lost).zip(view.table.owner(&vault)).is_some_and(|(record, owner)| {
            record.cert.zone() == owner.zone && record.generation == call.lost_generation
        });
        if !is_own {
            return Err(wire::Error::new(Code::Forbidden, "that machine is another member's, or has run since"));
        }
        retire_partner(core, lost).await?;
    }
    Ok(wire::FetchVaultReply {
        vault_cert: cert.as_bytes().clone(),
        table: Some(core.membership.view().table.for_newcomer(view.contacts())),
    })
}
