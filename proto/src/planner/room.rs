//! How many bytes of files still fit on the machines, and which of them set that limit.

use std::cmp::Reverse;

use crate::human::rough;
use crate::id::NodeId;
use crate::member::{MemberRecord, MemberTable};
use crate::stripe::Scheme;
use crate::wire::StatusReply;

/// Most bytes of its capacity that a node reserves for its log, and never more than a tenth.
const SET_ASIDE: u64 = 512 << 20;

/// Machines are named as a limit if the room uses less than this part of all free space.
const WELL_USED: f64 = 0.8;

/// Most machines that a sentence names.
const NAMED: usize = 3;

/// The room that is left on a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Room {
    /// Bytes of files that fit with all their parity.
    pub bytes: u64,
    /// A sentence about the machines that keep the others' disks from being used, if there are any.
    pub limit: Option<String>,
}

impl Room {
    /// The room for a scheme. A member without a `report` counts by its last record.
    pub fn of<'a>(table: &MemberTable, scheme: Scheme, report: impl Fn(&NodeId) -> Option<&'a StatusReply>) -> Self {
        let staying = table.members().filter(|record| !record.leaving);
        let mut all: Vec<_> = staying.map(|record| (free_on(record, report(&record.node())), record)).collect();
        all.sort_by_key(|(free, _)| Reverse(*free));
        let bytes = room_for_shards(all.iter().map(|(free, _)| *free).collect(), scheme.k(), scheme.n());
        let (each, free) = (bytes / scheme.k() as u64, all.iter().map(|(free, _)| *free as f64).sum::<f64>());
        all.retain(|(free, _)| *free <= each);
        let limit = (!all.is_empty() && each as f64 * (scheme.n() as f64) < WELL_USED * free).then(|| {
            let labels = table.labels();
            let named = all.iter().rev().take(NAMED).map(|(_, record)| {
                format!("the {} of {}", rough(record.weight()), labels.get(&record.node()).map_or("", String::as_str))
            });
            let more = (all.len() > NAMED).then(|| format!("{} more", all.len() - NAMED));
            let mut parts: Vec<String> = named.chain(more).collect();
            let last = parts.split_off(parts.len().saturating_sub(2)).join(" and ");
            parts.push(last);
            format!("{} limit the room", parts.join(", "))
        });
        Self { bytes, limit }
    }
}

/// The bytes of an offer that a node fills with shards.
pub(crate) fn for_shards(offered: u64) -> u64 {
    offered - SET_ASIDE.min(offered / 10)
}

/// Bytes of shards that a node still takes, by its record and by its report if there is one.
#[must_use]
pub fn free_on(record: &MemberRecord, report: Option<&StatusReply>) -> u64 {
    let by_record = for_shards(record.weight()).saturating_sub(record.used());
    match report {
        None => by_record,
        Some(status) if status.full || status.leaving => 0,
        Some(status) => {
            let taken = status.used.saturating_add(status.trash.saturating_sub(status.trash_ready));
            for_shards(record.capacity).saturating_sub(taken).min(by_record)
        }
    }
}

/// Bytes of files that fit into the nodes' `free` space, if each stripe of `k` data shards lies on `n` of them.
#[must_use]
pub fn room_for_shards(mut free: Vec<u64>, k: usize, n: usize) -> u64 {
    free.sort_unstable_by(|left, right| right.cmp(left));
    // However large the largest nodes are, the others must take the remaining shards.
    let bounds = (0..n).map(|large| free.iter().skip(large).copied().fold(0, u64::saturating_add) / (n - large) as u64);
    bounds.min().unwrap_or(0).saturating_mul(k as u64)
}
