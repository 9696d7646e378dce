//! Lists the members and the vaults. No member's figure exceeds what its signed record offers.

use std::collections::{BTreeMap, BTreeSet};

use super::{Heard, VAULTS_LIMIT, long_mark, total};
use crate::id::{NodeId, VaultId};
use crate::member::{FILL_PARTS, MemberTable, SignedRecord, Standing};

/// How a member stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// It answers and takes shards.
    Up,
    /// It does not answer.
    Away,
    /// It was declared lost.
    Lost,
    /// It has no room.
    Full,
    /// A third of the answering members, and at least two, give it no shards.
    Excluded,
    /// It hands its shards over.
    Leaving,
}

impl State {
    /// Its name in metrics and JSON.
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

/// One machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its id.
    pub id: NodeId,
    /// The name that its operator gave it.
    pub name: Option<String>,
    /// What sentences call it.
    pub label: String,
    /// The zone of its certificate.
    pub zone: String,
    /// How it stands.
    pub state: State,
    /// Bytes that it holds; an estimate if it is silent.
    pub used_bytes: u64,
    /// Bytes that it offers.
    pub capacity_bytes: u64,
    /// How others reach it, if it says so.
    pub reached: Option<String>,
    /// Its program and version.
    pub software: String,
}

/// What one vault takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VaultUse {
    /// The vault.
    pub vault: VaultId,
    /// Bytes of its shards on all members. The part on silent and older nodes is an estimate.
    pub used_bytes: u64,
    /// Its limit, if it has one.
    pub quota_bytes: Option<u64>,
}

pub(super) fn list(table: &MemberTable, heard: &Heard<'_>, labels: &BTreeMap<NodeId, String>) -> Vec<Member> {
    let mut accusers: BTreeMap<NodeId, usize> = BTreeMap::new();
    for status in heard.values() {
        let accused: BTreeSet<NodeId> = status.excluded.iter().filter_map(|id| NodeId::from_slice(id)).collect();
        accused.into_iter().for_each(|node| *accusers.entry(node).or_default() += 1);
    }
    let replaced = BTreeSet::from_iter(table.replaced().map(|(node, _)| node));
    let member = |record: &SignedRecord| {
        let id = record.node();
        let status = heard.get(&record.node());
        let state = match (table.standing(&id)?, status) {
            (Standing::Left | Standing::Evicted, _) => return None,
            (Standing::Lost, _) if replaced.contains(&id) => return None,
            (Standing::Lost, _) => State::Lost,
            (_, None) => State::Away,
            _ if accusers.get(&id).is_some_and(|count| *count >= heard.len().div_ceil(3).max(2)) => State::Excluded,
            (_, Some(status)) if status.leaving => State::Leaving,
            (_, Some(status)) if status.full => State::Full,
            _ => State::Up,
        };
        Some(Member {
            id,
            name: table.name(&id).map(String::from),
            label: labels.get(&id).cloned().unwrap_or_else(|| id.short()),
            zone: record.cert.zone().into(),
            state,
            used_bytes: status.map_or(record.used(), |status| status.used).min(record.weight()),
            capacity_bytes: record.weight(),
            reached: status.and_then(|status| status.reach.as_ref()).map(|reach| reach.way().name()),
            software: record.software.clone(),
        })
    };
    let mut members: Vec<Member> = table.records().filter_map(member).collect();
    members.sort_by(|left, right| (&left.zone, &left.label).cmp(&(&right.zone, &right.label)));
    estimate_away(&mut members, heard);
    members
}

/// A record gives the use in whole sixteenths. Within that step, a silent member counts as full as the others are.
fn estimate_away(members: &mut [Member], heard: &Heard<'_>) {
    let others = || members.iter().filter(|member| heard.contains_key(&member.id));
    let used = total(others().map(|it| it.used_bytes));
    let offered = total(others().map(|it| it.capacity_bytes));
    // In a small cluster a large disk holds no more than the others.
    let most = others().map(|member| member.used_bytes).max().unwrap_or(0);
    for Member { used_bytes, capacity_bytes, .. } in members.iter_mut().filter(|member| member.state == State::Away) {
        let next_step = used_bytes.saturating_add(*capacity_bytes / FILL_PARTS).min(*capacity_bytes);
        *used_bytes = scaled(used, *capacity_bytes, offered).min(most).min(next_step).max(*used_bytes);
    }
}

/// `bytes * times / by`, without overflow.
fn scaled(bytes: u64, times: u64, by: u64) -> u64 {
    (u128::from(bytes) * u128::from(times) / u128::from(by.max(1))).try_into().unwrap_or(u64::MAX)
}

pub(super) fn vaults(table: &MemberTable, heard: &Heard<'_>, members: &[Member]) -> Vec<VaultUse> {
    let mut used: BTreeMap<u64, u64> = table.vaults().map(|cert| (long_mark(&cert.vault()), 0)).collect();
    for member in members {
        let mut left = member.capacity_bytes;
        for claim in heard.get(&member.id).into_iter().flat_map(|status| &status.vaults).take(VAULTS_LIMIT) {
            let bytes = claim.bytes.min(left);
            left -= bytes;
            used.entry(claim.vault).and_modify(|sum| *sum = sum.saturating_add(bytes));
        }
    }
    // The members that name no vaults are taken to hold the same mix as the others.
    let is_mute = |member: &&Member| !heard.contains_key(&member.id);
    let untold = total(members.iter().filter(is_mute).filter(|it| it.state != State::Lost).map(|it| it.used_bytes));
    let told = total(used.values().copied());
    let uses = table.vaults().map(|cert| VaultUse {
        vault: cert.vault(),
        used_bytes: scaled(used[&long_mark(&cert.vault())], told.saturating_add(untold), told),
        quota_bytes: Some(cert.quota()).filter(|quota| *quota > 0),
    });
    uses.collect()
}
