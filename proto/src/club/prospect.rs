//! What the set-up promises a newcomer for the space that it gives.

use super::{Change, Club, Decision, overhead};
use crate::human::rough;
use crate::member::{Aged, MemberTable};
use crate::planner::for_shards;
use crate::shares::CREDIT;

/// What one offer of space would bring.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct Prospect {
    /// The bytes that are given.
    pub given: u64,
    /// Bytes of files that the member could keep without borrowing.
    pub files: u64,
    /// How many machines may be lost then.
    pub losses: usize,
    /// The disk that keeps a part of the offer from being used, such as `the 32 GB of "attic"`.
    pub limit: Option<String>,
}

impl Prospect {
    /// For a founder, once two friends give as much.
    #[must_use]
    pub fn of_founder(given: u64) -> Self {
        Self { given, files: (CREDIT * for_shards(given) as f64 / 3.0) as u64, losses: 2, limit: None }
    }

    /// For a machine of the member `zone` that gives so many bytes, perhaps none. A `quota` of 0 is none.
    #[must_use]
    pub fn of(table: &MemberTable, zone: &str, quota: u64, given: u64) -> Self {
        let mut club = Club::of(table, &Aged::default());
        let node = club.next_node();
        let smallest = club.ring().map(|(disk, _)| (disk.machine.capacity, disk.node)).min();
        if given > 0 {
            club.apply(&Change::Join { zone: zone.into(), capacity: given });
        }
        let by_share = club.promise_to_newcomer(node, zone);
        let at_first = club.decision;
        club.move_if_harmless();
        let without_share = |decision: Decision| {
            let disks = club.disks_for(decision);
            let limit = if quota == 0 { disks.room() } else { quota.min(disks.room()) };
            (disks.part * limit as f64 / overhead(decision.scheme)) as u64
        };
        let limit = smallest.filter(|_| for_shards(given) > club.disks().usable(&node));
        Self {
            given,
            files: match quota {
                0 if club.has_shares => by_share,
                _ => without_share(at_first).min(without_share(club.decision)),
            },
            losses: club.scheme().m(),
            limit: limit
                .and_then(|(size, node)| Some(format!("the {} of {}", rough(size), table.labels().get(&node)?))),
        }
    }
}
