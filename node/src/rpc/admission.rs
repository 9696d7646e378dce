//! The calls that admit new nodes, vaults and devices, and that let an owner recover a vault.
//!
//! An invite has a long token, whose secret is sent (`Redeem`), or a short one, which signs a *claim* (`TokenClaim`).
//! A short token has two *parts*, one for a node and one for a vault, which are redeemed separately. Only the node that
//! issued an invite redeems it, and other members forward the call to that node.
//!
//! `issue` creates invites, and `certify` issues the certificate for a redeemed one. Certificates are signed by the
//! cluster key, or by a *delegate*: a member that this key has given the right to invite.

mod certify;
mod issue;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use potluck_net::{CallError, Caller, PeerRole};
use potluck_proto::cert::Issuer;
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::invite::{ClaimKind, TokenClaim};
use potluck_proto::key::PublicKey;
use potluck_proto::member::{MemberStatus, MemberTable, SignedRecord};
use potluck_proto::records::loss_vote::LossVote;
use potluck_proto::wire;
use potluck_proto::wire::{Code, reply, request};

use self::certify::{Applicant, Redemption, admit};
pub(super) use self::issue::{invite_successor, issue_invite, list_or_cancel_invites};
use crate::context::{NodeContext, Subsystem};
use crate::membership::gate::void_vault_error;
use crate::membership::invites::{InviteHash, Invites};
use crate::membership::join::explain_call_error;
use crate::membership::{Membership, View};
use crate::vaults::key_bundles::KeyBundles;

/// The timeout for forwarding an invite to the inviter.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);

/// A node that does not answer within this time may be replaced.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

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
    let own_cluster = admission.membership.view().table.cluster();
    let message = || format!("this node belongs to cluster {}, the token to another", own_cluster.short());
    if own_cluster.as_bytes() == cluster { Ok(()) } else { Err(wire::Error::new(Code::ForeignCluster, message())) }
}

fn internal_error(error: impl ToString) -> wire::Error {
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
async fn is_down(admission: &Admission, node: NodeId) -> bool {
    let view = admission.membership.view();
    if !view.is_up(&node) {
        return true;
    }
    let Some(peer) = view.peer(&node) else { return true };
    if node == view.me {
        return false;
    }
    let call = request::Kind::Status(wire::Status::default());
    let result = admission.ctx.endpoint.call(&peer, call, Vec::new(), PROBE_TIMEOUT).await;
    // An error with a code is a refusal, which shows that the node is running.
    result.is_err_and(|error| error.code().is_none())
}

/// Votes that the other node of a two-node cluster is lost. Only a person may ask for that: by a timer, two nodes that
/// cannot reach each other would each declare the other lost.
pub(super) async fn vote_partner_lost(admission: &Arc<Admission>, node: NodeId) -> Result<(), wire::Error> {
    let view = admission.membership.view();
    let record = view.table.record(&node).filter(|_| view.table.other_of_two(view.me) == Some(node));
    let record = record.ok_or_else(|| wire::Error::new(Code::BadRequest, "that is not the other machine of two"))?;
    if !is_down(admission, node).await {
        return Err(wire::Error::new(Code::BadRequest, "that node is up: it is not lost"));
    }
    admission.membership.add_vote(LossVote::cast(
        view.table.cluster(),
        node,
        record.generation,
        &admission.ctx.identity.key,
        admission.ctx.now_ms(),
    ));
    admission
        .blocking(|admission| admission.membership.persist())
        .await
        .map_err(internal_error)?
        .map_err(internal_error)
}

/// Redeems a token whose secret is sent.
pub(super) async fn redeem(
    admission: &Arc<Admission>,
    caller: &Caller,
    call: wire::Redeem,
) -> Result<reply::Kind, wire::Error> {
    check_cluster(admission, &call.cluster)?;
    let inviter: NodeId = wire::id("inviter", &call.inviter)?;
    // A forwarded call names the key of the original caller.
    let key: PublicKey = match (&caller.role, call.for_key.is_empty()) {
        (_, true) => caller.key,
        (PeerRole::Node(_), false) => wire::id("key", &call.for_key)?,
        (_, false) => return Err(wire::Error::new(Code::Forbidden, "only members forward invites")),
    };
    if inviter != admission.ctx.identity.node() {
        let call = wire::Redeem { for_key: Bytes::copy_from_slice(&key.0), ..call };
        return forward(admission, Some(inviter), request::Kind::Redeem(call)).await;
    }
    let applicant = if call.vault { Applicant::NewVault } else { Applicant::Node };
    admit(
        admission,
        Redemption { hash: InviteHash::of_secret(&call.secret), applicant, key, requested_zone: call.zone },
    )
    .await
}

/// Answers a claim, which a short token has signed.
pub(super) async fn claim(
    admission: &Arc<Admission>,
    caller: &Caller,
    call: wire::Claim,
) -> Result<reply::Kind, wire::Error> {
    let TokenClaim { cluster, token, kind, key, zone } = TokenClaim::decode(&call.claim)?;
    check_cluster(admission, cluster.as_bytes())?;
    let is_forwarded = matches!(caller.role, PeerRole::Node(_)) && kind != ClaimKind::Device;
    if key != caller.key && !is_forwarded {
        return Err(wire::Error::new(Code::Forbidden, "the claim is for another key"));
    }
    let view = admission.membership.view();
    if kind == ClaimKind::Rejoin && view.table.vault(&key.into()).is_none() {
        return Err(wire::Error::new(Code::NotFound, "this cluster does not know the vault"));
    }
    // `call.inviter` is a prefix of the inviter's id. In a forwarded claim it is empty, which matches any node.
    let is_inviter = view.me.0.starts_with(&call.inviter);
    let hash = InviteHash::of_short_token(token);
    let applicant = match kind {
        // Any node serves the key bundles that it has.
        ClaimKind::Device => return fetch_key_bundle(admission, token).await,
        _ if !is_inviter => {
            let inviter = view.table.members().map(SignedRecord::node).find(|node| node.0.starts_with(&call.inviter));
            return forward(admission, inviter, request::Kind::Claim(wire::Claim { inviter: Bytes::new(), ..call }))
                .await;
        }
        ClaimKind::Preview => return preview_invite(admission, &view, hash).await,
        ClaimKind::VoidRest => return cancel_unredeemed_parts(admission, hash).await,
        ClaimKind::Node => Applicant::Node,
        ClaimKind::Vault => Applicant::NewVault,
        ClaimKind::Rejoin => Applicant::ReturningVault,
    };
    admit(admission, Redemption { hash, applicant, key, requested_zone: zone }).await
}

/// Returns the sealed keys that wait for the new device with this token.
async fn fetch_key_bundle(admission: &Arc<Admission>, token: PublicKey) -> Result<reply::Kind, wire::Error> {
    let sealed = admission.blocking(move |admission| admission.key_bundles.get(token)).await.map_err(internal_error)?;
    let sealed = sealed.ok_or_else(|| wire::Error::new(Code::InviteUnknown, "no such token"))?;
    Ok(reply::Kind::KeyBundle(wire::KeyBundle { name: Bytes::new(), sealed }))
}

/// Returns an invite's zone and quota, and the member table, without redeeming the invite.
async fn preview_invite(admission: &Arc<Admission>, view: &View, hash: InviteHash) -> Result<reply::Kind, wire::Error> {
    let terms =
        admission.blocking(move |admission| admission.invites.zone_and_quota(hash, admission.ctx.now_ms() / 1000));
    let (zone, quota) = terms.await.map_err(internal_error)??;
    let table = view.table.exchange().for_newcomer(view.contacts());
    Ok(reply::Kind::Redeemed(wire::Redeemed { table: Some(table), zone, quota, ..Default::default() }))
}

async fn cancel_unredeemed_parts(admission: &Arc<Admission>, hash: InviteHash) -> Result<reply::Kind, wire::Error> {
    admission.blocking(move |admission| admission.invites.cancel(hash)).await.map_err(internal_error)??;
    Ok(reply::Kind::Redeemed(wire::Redeemed::default()))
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
        Ok(_) => Err(internal_error("the inviter sent an unexpected reply")),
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
pub(super) async fn store_key_bundle(
    admission: &Arc<Admission>,
    vault: VaultId,
    call: wire::KeyBundle,
) -> Result<wire::KeyBundle, wire::Error> {
    let name = wire::id("name", &call.name)?;
    admission
        .blocking(move |admission| admission.key_bundles.store(vault, name, &call.sealed))
        .await
        .map_err(internal_error)??;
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
    // A vault's certificate is void if the delegate that issued it has lost the right to invite.
    if view.table.delegations().void_vault(&vault).is_some() {
        return Err(void_vault_error(vault));
    }
    let cert = view.table.vault(&vault).ok_or_else(|| {
        wire::Error::new(Code::NotFound, "this cluster does not know a vault with this key: are the words right?")
    })?;
    if let Some(lost) = NodeId::from_slice(&call.lost_node) {
        // The record's generation rises whenever the node starts, so an equal one shows that it has not run since.
        let record_and_owner = view.table.record(&lost).zip(view.table.admin_records().owner(&vault));
        let may_declare_lost = record_and_owner.is_some_and(|(record, owner)| {
            record.cert.zone() == owner.zone && record.generation == call.lost_generation
        });
        if !may_declare_lost {
            return Err(wire::Error::new(Code::Forbidden, "that machine is another member's, or has run since"));
        }
        vote_partner_lost(admission, lost).await?;
    }
    Ok(wire::FetchVaultReply {
        vault_cert: cert.as_bytes().clone(),
        table: Some(admission.membership.view().table.exchange().for_newcomer(view.contacts())),
    })
}
