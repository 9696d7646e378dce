//! Redeems one of this node's invites: issues the certificate, and records the consequences in the member table.
//!
//! An invite may have two *parts*, which admit a node and a vault of the same person. They are redeemed separately.
//! There are two consequences, both signed *decisions*:
//!
//! - The vault is assigned to its *owner*. A person is identified by the zone that their nodes share, so the owner is
//!   recorded as that zone and, if there is one yet, a node.
//! - The new node may *replace* an old one that is down, which takes the old one off the ring.
//!
//! A *returning* vault is one that the cluster knows already, as when its owner sets up a new computer. It keeps its
//! certificate.

use std::sync::Arc;

use potluck_proto::cert::{Issuer, MemberCert, VaultCert};
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::invite::InviteKind;
use potluck_proto::key::PublicKey;
use potluck_proto::records::admin_record::{RecordedDecision, VaultOwner};
use potluck_proto::wire::{self, reply};

use super::{Admission, internal_error, is_down, require_issuer};
use crate::config::zone;
use crate::context::Subsystem;
use crate::identity;
use crate::membership::View;
use crate::membership::invites::{Invite, InviteHash, default_capacity_limit};

/// Who asks to be admitted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Applicant {
    Node,
    NewVault,
    ReturningVault,
}

impl Applicant {
    /// Returns which part of the invite this applicant redeems.
    fn invite_kind(self) -> InviteKind {
        match self {
            Self::Node => InviteKind::Node,
            Self::NewVault | Self::ReturningVault => InviteKind::Vault,
        }
    }
}

/// A request to redeem an invite.
pub(super) struct Redemption {
    pub(super) hash: InviteHash,
    pub(super) applicant: Applicant,
    /// The key to certify.
    pub(super) key: PublicKey,
    /// The zone that a node gets if the invite names none. May be empty.
    pub(super) requested_zone: String,
}

/// Redeems an invite, and replies with the certificate and the member table.
pub(super) async fn admit(admission: &Arc<Admission>, request: Redemption) -> Result<reply::Kind, wire::Error> {
    let has_cluster_key = admission.ctx.identity.usable_cluster_key().is_some();
    if !has_cluster_key {
        // This node then invites by a delegated right, which may have been revoked while it was off.
        admission.membership.wait_until_caught_up().await;
    }
    let old_node = node_to_replace(admission, &request).await?;
    let key = request.key;
    let kind = request.applicant.invite_kind();
    let redeemed = admission.blocking(move |admission| redeem_and_record(admission, &request, old_node));
    let cert = redeemed.await.map_err(internal_error)??;
    tracing::info!(key = %NodeId::from(key).short(), ?kind, "an invite was redeemed");
    let view = admission.membership.view();
    Ok(reply::Kind::Redeemed(wire::Redeemed {
        cert: cert.into(),
        table: Some(view.table.exchange().for_newcomer(view.contacts())),
        ..Default::default()
    }))
}

/// Returns the node that the invite is meant to replace, or the old node of a returning vault's owner, if it is down.
async fn node_to_replace(admission: &Arc<Admission>, request: &Redemption) -> Result<Option<NodeId>, wire::Error> {
    let hash = request.hash;
    let candidate = match request.applicant {
        Applicant::Node => {
            admission.blocking(move |admission| admission.invites.replaced_node(hash)).await.map_err(internal_error)?
        }
        Applicant::NewVault => None,
        Applicant::ReturningVault => {
            let view = admission.membership.view();
            view.table.admin_records().owner(&request.key.into()).and_then(|owner| owner.node)
        }
    };
    match candidate {
        Some(node) if is_down(admission, node).await => Ok(Some(node)),
        _ => Ok(None),
    }
}

/// Marks the invite as redeemed, updates the member table, and returns the encoded certificate. `old_node` is the
/// result of `node_to_replace`. Blocks on the disk.
fn redeem_and_record(
    admission: &Admission,
    request: &Redemption,
    old_node: Option<NodeId>,
) -> Result<Vec<u8>, wire::Error> {
    let view = admission.membership.view();
    let now_ms = admission.ctx.now_ms();
    let issuer = require_issuer(admission, &view.table)?;
    let kind = request.applicant.invite_kind();
    let is_new_member = kind == InviteKind::Node && view.table.record(&request.key.into()).is_none();
    if is_new_member {
        // This fails if the member table has reached its size limit.
        view.table.exchange().check_can_admit()?;
    }
    let cert = admission.invites.redeem(request.hash, kind, request.key, now_ms / 1000, |invite, all_invites| {
        issue_cert(&view, issuer, request, invite, all_invites, now_ms)
    })?;
    if kind == InviteKind::Vault {
        admission.membership.add_vault(VaultCert::decode(&cert)?);
    }
    let decisions = resulting_decisions(admission, &view, request, old_node);
    let has_new_decisions =
        admission.membership.merge(&view.table.admin_records().sign_decisions(issuer, decisions)).added > 0;
    let must_save_table = kind == InviteKind::Vault || has_new_decisions;
    if must_save_table && let Err(error) = admission.membership.persist() {
        tracing::error!(%error, "the member table cannot be written to disk");
        return Err(internal_error("the inviting node cannot write to its disk"));
    }
    Ok(cert)
}

/// Returns the encoded certificate for the applicant, with the capacity limit or quota of its `invite`.
fn issue_cert(
    view: &View,
    issuer: Issuer<'_>,
    request: &Redemption,
    invite: &Invite,
    all_invites: &[Invite],
    now_ms: u64,
) -> Vec<u8> {
    let key = request.key;
    if request.applicant == Applicant::Node {
        let zone = choose_zone(view, request, invite, all_invites);
        let capacity_limit = match invite.limit_bytes {
            0 => default_capacity_limit(view.table.members().map(|record| record.weight())),
            limit => limit,
        };
        return MemberCert::issue(issuer, key.into(), &zone, capacity_limit, now_ms).as_bytes().to_vec();
    }
    if request.applicant == Applicant::ReturningVault
        && let Some(existing) = view.table.vault(&key.into())
    {
        return existing.as_bytes().to_vec();
    }
    VaultCert::issue(issuer, key.into(), invite.limit_bytes, now_ms).as_bytes().to_vec()
}

/// Returns a new node's zone: the invite's, or else the requested one, or else a zone of its own.
fn choose_zone(view: &View, request: &Redemption, invite: &Invite, all_invites: &[Invite]) -> String {
    let name = if invite.zone.is_empty() { &request.requested_zone } else { &invite.zone };
    if name.is_empty() {
        return identity::default_zone(request.key.into());
    }
    // If the name matches an existing zone, use that zone's spelling.
    let member_zones = view.table.members().map(|record| record.cert.zone().into());
    let assigned_zones = all_invites.iter().filter_map(Invite::assigned_zone);
    zone::spelling(name, &member_zones.chain(assigned_zones).collect::<Vec<_>>())
}

/// Returns the decisions that follow from the redeemed parts of the invite: who owns its vault, and whether `old_node`
/// is replaced.
///
/// For example, a person has lost the computer with their node A, and joins again with a node B. If B is admitted
/// first, nothing is decided yet. When the returning vault is admitted, `old_node` is A, so the vault is assigned to B
/// and A is replaced.
fn resulting_decisions(
    admission: &Admission,
    view: &View,
    request: &Redemption,
    old_node: Option<NodeId>,
) -> Vec<RecordedDecision> {
    let mut decisions = Vec::new();
    // The invite implies an owner once its vault is admitted. That owner has a node once the node is admitted too.
    let implied_owner = admission.invites.owners().into_iter().find(|(invite_hash, ..)| *invite_hash == request.hash);
    let mut was_vault_assigned = false;
    if let Some((_, vault, owner)) = implied_owner
        && should_assign(view, vault, &owner, request.applicant, old_node)
    {
        decisions.push(RecordedDecision::AssignVault(vault, owner));
        was_vault_assigned = true;
    }
    // A returning vault's old node is replaced only if the vault has just been assigned to a new one.
    let may_replace = request.applicant != Applicant::ReturningVault || was_vault_assigned;
    if may_replace && let Some(record) = old_node.and_then(|node| view.table.record(&node)) {
        decisions.push(RecordedDecision::NodeReplaced(record.node(), record.generation));
    }
    decisions
}

/// Returns whether to record `new_owner`, whom the invite implies, as the owner of `vault`.
fn should_assign(
    view: &View,
    vault: VaultId,
    new_owner: &VaultOwner,
    applicant: Applicant,
    old_node: Option<NodeId>,
) -> bool {
    let is_returning = applicant == Applicant::ReturningVault;
    let has_new_node = new_owner.node.is_some();
    match view.table.admin_records().owner(&vault) {
        // The vault has no owner yet. A returning vault gets one only together with a node.
        None => !is_returning || has_new_node,
        // The owner gets a first node.
        Some(VaultOwner { node: None, .. }) => has_new_node,
        // The owner has a node already. Only a returning vault changes it, and only if that node is down.
        Some(VaultOwner { node: recorded_node, .. }) => {
            // `node_to_replace` returns the recorded node only if it is down.
            let is_recorded_node_down = *recorded_node == old_node;
            let has_different_node = has_new_node && new_owner.node != *recorded_node;
            is_returning && is_recorded_node_down && has_different_node
        }
    }
}
