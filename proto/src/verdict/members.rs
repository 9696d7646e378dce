//! Summarizes each member and each vault for the cluster's overview.
//!
//! The figures come from the nodes' own status replies, so each is capped at the capacity in the node's signed record.

use std::collections::{BTreeMap, BTreeSet};

use super::{Replies, VAULTS_LIMIT, total, vault_prefix};
use crate::id::{NodeId, VaultId};
use crate::member::{FILL_PARTS, MemberStatus, MemberTable, SignedRecord};

/// The state of a node, as the overview shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberState {
    /// The node answers and accepts shards.
    Up,
    /// The node does not answer.
    Away,
    /// The node was declared lost.
    Lost,
    /// The node has no free space.
    Full,
    /// A third of the answering members, and at least two, refuse to give the node shards.
    Excluded,
    /// The node is handing its shards over.
    Leaving,
}

impl MemberState {
    /// Returns the name that metrics and JSON use.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Away => "away",
            Self::Lost => "lost",
            Self::Full => "full",
            Self::Excluded => "excluded",
            Self::Leaving => "leaving",
        }
    }
}

/// One node's row in the overview.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberSummary {
    /// The node's id.
    pub id: NodeId,
    /// The name that its operator gave it.
    pub name: Option<String>,
    /// The label by which messages refer to the node.
    pub label: String,
    /// The zone of its certificate.
    pub zone: String,
    /// The node's state.
    pub state: MemberState,
    /// The bytes that the node holds; an estimate if it has not answered.
    pub used_bytes: u64,
    /// The bytes that the node offers.
    pub capacity_bytes: u64,
    /// The node's reachability, if it has reported one.
    pub reachability: Option<String>,
    /// The node's software and version.
    pub software: String,
}

/// How much one vault stores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VaultUsageSummary {
    /// The vault.
    pub vault: VaultId,
    /// The bytes of the vault's shards on all members. The part on nodes that have not answered is an estimate.
    pub used_bytes: u64,
    /// The vault's quota, if it has one.
    pub quota_bytes: Option<u64>,
}

/// Summarizes the members, and the lost nodes without a successor, ordered by zone and label.
pub(super) fn list(
    table: &MemberTable,
    replies: &Replies<'_>,
    labels: &BTreeMap<NodeId, String>,
) -> Vec<MemberSummary> {
    let mut accusers: BTreeMap<NodeId, usize> = BTreeMap::new();
    for status in replies.values() {
        let accused: BTreeSet<NodeId> = status.excluded.iter().filter_map(|id| NodeId::from_slice(id)).collect();
        for node in accused {
            *accusers.entry(node).or_default() += 1;
        }
    }
    let min_accusers = replies.len().div_ceil(3).max(2);
    let replaced = BTreeSet::from_iter(table.admin_records().replaced_nodes().map(|(node, _)| node));
    let member = |record: &SignedRecord| {
        let id = record.node();
        let status = replies.get(&record.node());
        let state = match (table.status(&id)?, status) {
            (MemberStatus::Left | MemberStatus::Evicted, _) => return None,
            (MemberStatus::Lost, _) if replaced.contains(&id) => return None,
            (MemberStatus::Lost, _) => MemberState::Lost,
            (_, None) => MemberState::Away,
            _ if accusers.get(&id).is_some_and(|count| *count >= min_accusers) => MemberState::Excluded,
            (_, Some(status)) if status.leaving => MemberState::Leaving,
            (_, Some(status)) if status.full => MemberState::Full,
            _ => MemberState::Up,
        };
        Some(MemberSummary {
            id,
            name: table.names().name(&id).map(String::from),
            label: labels.get(&id).cloned().unwrap_or_else(|| id.short()),
            zone: record.cert.zone().into(),
            state,
            used_bytes: status.map_or(record.used(), |status| status.used).min(record.weight()),
            capacity_bytes: record.weight(),
            reachability: status.and_then(|status| status.reach.as_ref()).map(|reach| reach.way().name()),
            software: record.software.clone(),
        })
    };
    let mut members: Vec<MemberSummary> = table.records().filter_map(member).collect();
    members.sort_by(|left, right| (&left.zone, &left.label).cmp(&(&right.zone, &right.label)));
    estimate_away(&mut members, replies);
    members
}

/// Refines the usage of absent members. A record gives it only in whole sixteenths; within that step, an absent member
/// is assumed to be as full as the others.
fn estimate_away(members: &mut [MemberSummary], replies: &Replies<'_>) {
    let others = || members.iter().filter(|member| replies.contains_key(&member.id));
    let used = total(others().map(|other| other.used_bytes));
    let offered = total(others().map(|other| other.capacity_bytes));
    // In a small cluster a large disk holds no more than the others.
    let most = others().map(|member| member.used_bytes).max().unwrap_or(0);
    for MemberSummary { used_bytes, capacity_bytes, .. } in
        members.iter_mut().filter(|member| member.state == MemberState::Away)
    {
        let next_step = used_bytes.saturating_add(*capacity_bytes / FILL_PARTS).min(*capacity_bytes);
        *used_bytes = scaled(used, *capacity_bytes, offered).min(most).min(next_step).max(*used_bytes);
    }
}

/// Computes `bytes * times / by` without overflow.
fn scaled(bytes: u64, times: u64, by: u64) -> u64 {
    (u128::from(bytes) * u128::from(times) / u128::from(by.max(1))).try_into().unwrap_or(u64::MAX)
}

/// Adds up each vault's usage on all members.
pub(super) fn vaults(table: &MemberTable, replies: &Replies<'_>, members: &[MemberSummary]) -> Vec<VaultUsageSummary> {
    let mut used: BTreeMap<u64, u64> = table.vaults().map(|cert| (vault_prefix(&cert.vault()), 0)).collect();
    for member in members {
        let mut left = member.capacity_bytes;
        for claim in replies.get(&member.id).into_iter().flat_map(|status| &status.vaults).take(VAULTS_LIMIT) {
            let bytes = claim.bytes.min(left);
            left -= bytes;
            used.entry(claim.vault).and_modify(|sum| *sum = sum.saturating_add(bytes));
        }
    }

    // The members that have not answered are assumed to hold the same mix of vaults as the others.
    let silent = members.iter().filter(|member| !replies.contains_key(&member.id) && member.state != MemberState::Lost);
    let unreported = total(silent.map(|member| member.used_bytes));
    let reported = total(used.values().copied());
    let uses = table.vaults().map(|cert| VaultUsageSummary {
        vault: cert.vault(),
        used_bytes: scaled(used[&vault_prefix(&cert.vault())], reported.saturating_add(unreported), reported),
        quota_bytes: Some(cert.quota()).filter(|quota| *quota > 0),
    });
    uses.collect()
}
