//! The calls that admit new nodes, vaults and devices, and that let an owner recover a vault.
//!
//! An invite has a long token, whose secret is sent (`Redeem`), or a short one, which signs a *claim* (`TokenClaim`).
//! Only the node that issued an invite redeems it, and other members forward the call to that node.
//!
//! An invite is stored under its *mark*, a hash of its token. Certificates are signed by the cluster key, or by a
//! *delegate*: a member that this key has given the right to invite. A member's nodes share a *zone*.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use potluck_net::{CallError, Caller, PeerRole};
use potluck_proto::cert::{Issuer, MemberCert, VaultCert, ZONE_LIMIT};
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::invite::{
    ClaimKind, INVITER_LEN, InviteKind, InviteToken, SECRET_LEN, ShortToken, TOKEN_ADDRESS_LIMIT, TokenClaim,
    TokenScope,
};
use potluck_proto::key::PublicKey;
use potluck_proto::member::{MemberStatus, MemberTable, SignedRecord};
use potluck_proto::records::admin_record::{RecordedDecision, VaultOwner};
use potluck_proto::records::loss_vote::LossVote;
use potluck_proto::wire;
use potluck_proto::wire::{Code, admin, reply, request};
use rand::Rng;

use crate::config::zone;
use crate::context::{NodeContext, Subsystem};
use crate::identity;
use crate::membership::gate::void_vault_error;
use crate::membership::invites::{Invite, InviteHash, Invites, default_capacity_limit};
use crate::membership::join::explain_call_error;
use crate::membership::{Membership, View};
use crate::vaults::key_bundles::KeyBundles;

/// The timeout for forwarding an invite to the inviter.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);

/// A node that does not answer within this time may be replaced.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// The longest validity of an invite.
const MAX_VALIDITY_S: u64 = 366 * 86_400;

/// How long the invite for a lost node's successor is valid after each request for it.
const SUCCESSOR_VALIDITY_S: u64 = 86_400;

/// The state of the calls that admit new nodes, vaults and devices.
pub(crate) struct Admission {
    pub(crate) ctx: Arc<NodeContext>,
    pub(crate) membership: Arc<Membership>,

    /// The invites that this node has issued.
    pub(crate) invites: Invites,
    /// The sealed keys that wait for new devices.
    pub(crate) key_bundles: KeyBundles,
}

impl Subsystem for Admission {
    fn context(&self) -> &NodeContext {
        &self.ctx
    }
}

fn check_cluster(admission: &Admission, cluster: &[u8]) -> Result<(), wire::Error> {
    let own = admission.membership.view().table.cluster();
    let message = || format!("this node belongs to cluster {}, the token to another", own.short());
    if own.as_bytes() == cluster { Ok(()) } else { Err(wire::Error::new(Code::ForeignCluster, message())) }
}

fn internal(error: impl ToString) -> wire::Error {
    wire::Error::new(Code::Internal, error.to_string())
}

/// Returns the key with which this node admits others. Fails if it has no right to invite.
fn issuer<'a>(admission: &'a Admission, table: &'a MemberTable) -> Result<Issuer<'a>, wire::Error> {
    let node = admission.ctx.identity.node();
    match (admission.ctx.identity.usable_cluster_key(), table.delegations().delegation(&node)) {
        (Some(key), _) => Ok(key.into()),
        (None, _) if table.status(&node) != Some(MemberStatus::Member) => {
            let message = format!(
                "node {} has no right to invite, as it has left the cluster or counts as lost: ask another member",
                node.short()
            );
            Err(wire::Error::new(Code::Forbidden, message))
        }
        (None, delegation @ Some(_)) => Ok(Issuer { key: &admission.ctx.identity.key, delegation }),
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

/// Returns whether a node is down. Gossip takes a while to detect a failure, so a node that counts as up is probed.
async fn is_absent(admission: &Admission, node: NodeId) -> bool {
    let view = admission.membership.view();
    let Some(peer) = view.peer(&node).filter(|_| view.is_up(&node)) else { return true };
    let call = request::Kind::Status(wire::Status::default());
    let is_silence = |error: CallError| error.code().is_none();
    node != view.me && admission.ctx.endpoint.call(&peer, call, Vec::new(), PROBE_TIMEOUT).await.is_err_and(is_silence)
}

/// Votes that the other node of a two-node cluster is lost. Only a person may ask for that: by a timer, two nodes that
/// cannot reach each other would each declare the other lost.
pub(super) async fn retire_partner(admission: &Arc<Admission>, node: NodeId) -> Result<(), wire::Error> {
    let view = admission.membership.view();
    let record = view.table.record(&node).filter(|_| view.table.other_of_two(view.me) == Some(node));
    let record = record.ok_or_else(|| wire::Error::new(Code::BadRequest, "that is not the other machine of two"))?;
    if !is_absent(admission, node).await {
        return Err(wire::Error::new(Code::BadRequest, "that node is up: it is not lost"));
    }
    admission.membership.add_vote(LossVote::cast(
        view.table.cluster(),
        node,
        record.generation,
        &admission.ctx.identity.key,
        admission.ctx.now_ms(),
    ));
    admission.blocking(|admission| admission.membership.persist()).await.map_err(internal)?.map_err(internal)
}

/// Issues an invite for the operator.
pub(super) async fn invite(
    admission: &Arc<Admission>,
    mut call: admin::Invite,
) -> Result<wire::AdminReply, wire::Error> {
    let view = admission.membership.view();
    issuer(admission, &view.table)?;
    view.table.exchange().check_can_admit()?;
    if call.zone.len() > ZONE_LIMIT {
        return Err(wire::Error::new(Code::BadRequest, "the zone's name is too long"));
    }
    let replaces = (!call.replaces.is_empty()).then(|| wire::id::<NodeId>("node", &call.replaces)).transpose()?;
    if let Some(node) = replaces {
        let record = if is_absent(admission, node).await { view.table.record(&node) } else { None };
        let record = record
            .ok_or_else(|| wire::Error::new(Code::BadRequest, "only a machine that is absent can be replaced"))?;
        if call.zone.is_empty() {
            call.zone = record.cert.zone().into();
        }
    }
    call.zone = view.table.admin_records().zone_of(&call.zone).into();
    let mut secret = [0; SECRET_LEN];
    admission.ctx.rng().fill_bytes(&mut secret);
    let cluster = view.table.cluster();
    let now_s = admission.ctx.now_ms() / 1000;
    let expires_s = now_s + call.valid_for_s.clamp(1, MAX_VALIDITY_S);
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
        let mark = InviteHash::of_name(token.public_key());
        (token.to_string(), vec![part(mark, InviteKind::Node), part(mark, InviteKind::Vault)])
    } else {
        let kind = if call.vault { InviteKind::Vault } else { InviteKind::Node };
        let mut addresses = view.peer(&view.me).map(|peer| peer.addresses).unwrap_or_default();
        addresses.truncate(TOKEN_ADDRESS_LIMIT);
        let token = InviteToken { kind, cluster, inviter: view.me, secret, expires_s, addresses };
        (token.to_string(), vec![part(InviteHash::of_secret(&secret), kind)])
    };
    admission
        .blocking(move |admission| admission.invites.add(&invites, now_s))
        .await
        .map_err(internal)?
        .map_err(internal)?;
    Ok(wire::AdminReply { token, ..Default::default() })
}

/// Builds a short token, which names this node by a prefix of its id and has some members' addresses.
fn short_token(view: &View, secret: [u8; SECRET_LEN]) -> ShortToken {
    let scope = TokenScope::Cluster { inviter: view.me.0.as_chunks::<INVITER_LEN>().0[0] };
    let addresses = view
        .table
        .routes()
        .bootstrap_addresses(Some(view.me), |node| view.is_up(node))
        .into_iter()
        .map(|(_, door)| door)
        .collect();
    ShortToken { scope, cluster: view.table.cluster(), secret, addresses }
}

/// Issues the invite for a node that replaces one which the owner of `vault` has reported lost.
///
/// Until another node of that member runs, each request gets the same token. So it admits only one node, however often
/// it is requested. It admits no further vault, which would have no quota.
pub(super) async fn invite_successor(
    admission: &Arc<Admission>,
    vault: VaultId,
) -> Result<wire::AdminReply, wire::Error> {
    let view = admission.membership.view();
    let now_ms = admission.ctx.now_ms();
    issuer(admission, &view.table)?;
    view.table.exchange().check_can_admit()?;
    let (former, cert) =
        view.table.losses().replaceable_node(&vault, now_ms).zip(view.table.vault(&vault)).ok_or_else(|| {
            wire::Error::new(Code::Forbidden, "that member has no lost machine whose place a new one may take unasked")
        })?;
    let zone = former.cert.zone();
    let nodes_in_zone = view.table.records().filter(|record| record.cert.zone() == zone).count() as u64;
    // Derive the secret from the zone and its number of nodes, so that it stays the same until the successor joins.
    let mut hasher = blake3::Hasher::new_derive_key("potluck 2027 successor 1 secret");
    hasher.update(&admission.ctx.identity.key.seed()[..]).update(&nodes_in_zone.to_le_bytes()).update(zone.as_bytes());
    let token = short_token(&view, hasher.finalize().as_bytes().as_chunks().0[0]);
    let mark = InviteHash::of_name(token.public_key());
    let now_s = now_ms / 1000;
    let node = Invite::new(mark, InviteKind::Node, zone, former.cert.capacity_limit(), now_s + SUCCESSOR_VALIDITY_S);
    let cert = cert.clone();
    let added = admission.blocking(move |admission| admission.invites.add_successor(node, &cert, now_s));
    added.await.map_err(internal)?.map_err(internal)?;
    Ok(wire::AdminReply { token: token.to_string(), ..Default::default() })
}

/// Redeems a token whose secret is sent.
pub(super) async fn redeem(
    admission: &Arc<Admission>,
    caller: &Caller,
    call: wire::Redeem,
) -> Result<reply::Kind, wire::Error> {
    check_cluster(admission, &call.cluster)?;
    let inviter: NodeId = wire::id("inviter", &call.inviter)?;
    let key: PublicKey = match (&caller.role, call.for_key.is_empty()) {
        (_, true) => caller.key,
        (PeerRole::Node(_), false) => wire::id("key", &call.for_key)?,
        (_, false) => return Err(wire::Error::new(Code::Forbidden, "only members forward invites")),
    };
    if inviter != admission.ctx.identity.node() {
        let call = wire::Redeem { for_key: Bytes::copy_from_slice(&key.0), ..call };
        return forward(admission, Some(inviter), request::Kind::Redeem(call)).await;
    }
    let kind = if call.vault { InviteKind::Vault } else { InviteKind::Node };
    admit(admission, InviteHash::of_secret(&call.secret), kind, key, call.zone, false).await
}

/// Redeems a short token.
pub(super) async fn claim(
    admission: &Arc<Admission>,
    caller: &Caller,
    call: wire::Claim,
) -> Result<reply::Kind, wire::Error> {
    let TokenClaim { cluster, token, kind: claimed, key, zone } = TokenClaim::decode(&call.claim)?;
    check_cluster(admission, cluster.as_bytes())?;
    let is_forwarded = matches!(caller.role, PeerRole::Node(_)) && claimed != ClaimKind::Device;
    if key != caller.key && !is_forwarded {
        return Err(wire::Error::new(Code::Forbidden, "the claim is for another key"));
    }
    // `Return` is an existing vault that comes back. `Preview` only asks for the terms, and `VoidRest` cancels the
    // unredeemed parts of the invite.
    let kind = match claimed {
        ClaimKind::Node => Some(InviteKind::Node),
        ClaimKind::Vault => Some(InviteKind::Vault),
        ClaimKind::Return if admission.membership.view().table.vault(&key.into()).is_some() => Some(InviteKind::Vault),
        ClaimKind::Return => return Err(wire::Error::new(Code::NotFound, "this cluster does not know the vault")),
        ClaimKind::VoidRest | ClaimKind::Preview => None,
        ClaimKind::Device => {
            let sealed =
                admission.blocking(move |admission| admission.key_bundles.get(token)).await.map_err(internal)?;
            let sealed = sealed.ok_or_else(|| wire::Error::new(Code::InviteUnknown, "no such token"))?;
            return Ok(reply::Kind::KeyBundle(wire::KeyBundle { name: Bytes::new(), sealed }));
        }
    };
    let view = admission.membership.view();
    // Serve the claim if this node is the inviter. A forwarded claim has an empty prefix, which matches any node.
    if view.me.0.starts_with(&call.inviter) {
        let mark = InviteHash::of_name(token);
        if let Some(kind) = kind {
            return admit(admission, mark, kind, key, zone, claimed == ClaimKind::Return).await;
        }
        if claimed == ClaimKind::Preview {
            let terms =
                admission.blocking(move |admission| admission.invites.terms(mark, admission.ctx.now_ms() / 1000));
            let (zone, quota) = terms.await.map_err(internal)??;
            let table = view.table.exchange().for_newcomer(view.contacts());
            return Ok(reply::Kind::Redeemed(wire::Redeemed { table: Some(table), zone, quota, ..Default::default() }));
        }
        admission.blocking(move |admission| admission.invites.cancel(mark)).await.map_err(internal)??;
        return Ok(reply::Kind::Redeemed(wire::Redeemed::default()));
    }
    let inviter = view.table.members().map(SignedRecord::node).find(|node| node.0.starts_with(&call.inviter));
    forward(admission, inviter, request::Kind::Claim(wire::Claim { inviter: Bytes::new(), ..call })).await
}

/// Issues the certificate for an invite of this node. If `is_returning`, the vault exists and keeps its certificate.
async fn admit(
    admission: &Arc<Admission>,
    mark: InviteHash,
    kind: InviteKind,
    key: PublicKey,
    requested_zone: String,
    is_returning: bool,
) -> Result<reply::Kind, wire::Error> {
    if admission.ctx.identity.usable_cluster_key().is_none() {
        // A delegate that was off may have been dismissed meanwhile.
        admission.membership.caught_up().await;
    }
    // The node that the invite replaces, or the old node of a returning vault. It is replaced only if it is down.
    let former = match kind {
        InviteKind::Node => {
            admission.blocking(move |admission| admission.invites.replaces(mark)).await.map_err(internal)?
        }
        InviteKind::Vault => admission
            .membership
            .view()
            .table
            .admin_records()
            .owner(&key.into())
            .filter(|_| is_returning)
            .and_then(|it| it.node),
    };
    let absent = match former {
        Some(node) if is_absent(admission, node).await => former,
        _ => None,
    };
    let redeemed = admission.blocking(move |admission| {
        let view = admission.membership.view();
        let now_ms = admission.ctx.now_ms();
        let issuer = issuer(admission, &view.table)?;
        if kind == InviteKind::Node && view.table.record(&key.into()).is_none() {
            view.table.exchange().check_can_admit()?;
        }
        let kept = view.table.vault(&key.into()).filter(|_| is_returning);
        let cert = admission.invites.redeem(mark, kind, key, now_ms / 1000, |invite, all| match kind {
            InviteKind::Node => {
                let zone = match (invite.zone.as_str(), requested_zone.as_str()) {
                    ("", "") => identity::default_zone(key.into()),
                    ("", named) | (named, _) => {
                        let known = view.table.members().map(|record| record.cert.zone().into());
                        let given = all.iter().filter_map(Invite::assigned_zone);
                        zone::spelling(named, &known.chain(given).collect::<Vec<_>>())
                    }
                };
                let usual = || default_capacity_limit(view.table.members().map(|record| record.weight()));
                let limit = if invite.bytes > 0 { invite.bytes } else { usual() };
                MemberCert::issue(issuer, key.into(), &zone, limit, now_ms).as_bytes().to_vec()
            }
            InviteKind::Vault => {
                let new = || VaultCert::issue(issuer, key.into(), invite.bytes, now_ms);
                kept.cloned().unwrap_or_else(new).as_bytes().to_vec()
            }
        })?;
        if kind == InviteKind::Vault {
            admission.membership.add_vault(VaultCert::decode(&cert)?);
        }
        let owner = admission.invites.owners().into_iter().find(|(of, ..)| *of == mark);
        let rulings = rulings(&view, absent, owner.map(|(_, vault, owner)| (vault, owner)), is_returning);
        let has_new_records =
            admission.membership.merge(&view.table.admin_records().sign_decisions(issuer, rulings)).added > 0;
        if (kind == InviteKind::Vault || has_new_records)
            && let Err(error) = admission.membership.persist()
        {
            tracing::error!(%error, "the member table cannot be written to disk");
            return Err(internal("the inviting node cannot write to its disk"));
        }
        Ok(cert)
    });
    let cert = redeemed.await.map_err(internal)??;
    tracing::info!(key = %NodeId::from(key).short(), ?kind, "an invite was redeemed");
    let view = admission.membership.view();
    Ok(reply::Kind::Redeemed(wire::Redeemed {
        cert: cert.into(),
        table: Some(view.table.exchange().for_newcomer(view.contacts())),
        ..Default::default()
    }))
}

/// Returns the admin records that follow from the redeemed parts of an invite: who owns its vault, and whether its node
/// replaces the `absent` one. `owned` is the invite's vault with the owner that the invite implies.
fn rulings(
    view: &View,
    absent: Option<NodeId>,
    owned: Option<(VaultId, VaultOwner)>,
    is_returning: bool,
) -> Vec<RecordedDecision> {
    // Assign the vault if it has no owner yet, if its owner gets a first node, or if a returning owner's absent node is
    // being replaced.
    let belongs = owned.filter(|(vault, new)| match view.table.admin_records().owner(vault) {
        None => !is_returning || new.node.is_some(),
        Some(VaultOwner { node: None, .. }) => new.node.is_some(),
        Some(VaultOwner { node: old, .. }) => is_returning && *old == absent && new.node.is_some() && new.node != *old,
    });
    let former = absent.filter(|_| !is_returning || belongs.is_some()).and_then(|node| view.table.record(&node));
    let replaced = former.map(|record| RecordedDecision::NodeReplaced(record.node(), record.generation));
    belongs.map(|(vault, owner)| RecordedDecision::AssignVault(vault, owner)).into_iter().chain(replaced).collect()
}

/// Lists the open invites, or cancels and lists those that the operator names.
pub(super) async fn invites(admission: &Arc<Admission>, call: admin::Invites) -> Result<wire::AdminReply, wire::Error> {
    let listed = admission.blocking(move |admission| {
        let mut open = admission.invites.redeemable(admission.ctx.now_ms() / 1000);
        if let Some(named) = call.cancel {
            open.retain(|(_, it)| {
                it.id.eq_ignore_ascii_case(&named) || (!named.is_empty() && zone::is_same(&it.zone, &named))
            });
            open.iter().try_for_each(|(mark, _)| admission.invites.cancel(*mark))?;
        }
        Ok(wire::AdminReply { invites: open.into_iter().map(|(_, invite)| invite).collect(), ..Default::default() })
    });
    listed.await.map_err(internal)?
}

/// Passes a request on to the member that made its invite.
async fn forward(
    admission: &Admission,
    inviter: Option<NodeId>,
    call: request::Kind,
) -> Result<reply::Kind, wire::Error> {
    let peer = inviter.and_then(|inviter| admission.membership.view().peer(&inviter)).ok_or_else(|| {
        wire::Error::new(Code::InviteUnknown, "the node that made this invite is not known here: ask for a new one")
    })?;
    match admission.ctx.endpoint.call(&peer, call, Vec::new(), FORWARD_TIMEOUT).await {
        Ok((redeemed @ reply::Kind::Redeemed(_), _)) => Ok(redeemed),
        Ok(_) => Err(internal("the inviter sent an unexpected reply")),
        Err(CallError::Refused(error)) => Err(error),
        Err(error) => {
            let message = format!(
                "the node that made this invite is not reachable now ({}): try again later",
                explain_call_error(&error)
            );
            Err(wire::Error::new(Code::Overloaded, message))
        }
    }
}

/// Stores a key bundle for a new device of `vault`.
pub(super) async fn key_bundle(
    admission: &Arc<Admission>,
    vault: VaultId,
    call: wire::KeyBundle,
) -> Result<wire::KeyBundle, wire::Error> {
    let name = wire::id("name", &call.name)?;
    admission
        .blocking(move |admission| admission.key_bundles.store(vault, name, &call.sealed))
        .await
        .map_err(internal)??;
    Ok(wire::KeyBundle::default())
}

/// Gives a caller that has no certificate, but connects with a vault's key, the certificate and the member table that
/// recovery needs.
///
/// In a cluster of two, that key may also declare its own member's node lost.
pub(super) async fn fetch_vault(
    admission: &Arc<Admission>,
    caller: &Caller,
    call: &wire::FetchVault,
) -> Result<wire::FetchVaultReply, wire::Error> {
    check_cluster(admission, &call.cluster)?;
    let view = admission.membership.view();
    let vault = VaultId::from(caller.key);
    if view.table.delegations().void_vault(&vault).is_some() {
        return Err(void_vault_error(vault));
    }
    let cert = view.table.vault(&vault).ok_or_else(|| {
        wire::Error::new(Code::NotFound, "this cluster does not know a vault with this key: are the words right?")
    })?;
    if let Some(lost) = NodeId::from_slice(&call.lost_node) {
        let is_own =
            view.table.record(&lost).zip(view.table.admin_records().owner(&vault)).is_some_and(|(record, owner)| {
                record.cert.zone() == owner.zone && record.generation == call.lost_generation
            });
        if !is_own {
            return Err(wire::Error::new(Code::Forbidden, "that machine is another member's, or has run since"));
        }
        retire_partner(admission, lost).await?;
    }
    Ok(wire::FetchVaultReply {
        vault_cert: cert.as_bytes().clone(),
        table: Some(admission.membership.view().table.exchange().for_newcomer(view.contacts())),
    })
}
