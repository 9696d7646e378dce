//! What a newcomer gets for the space that it gives, as the set-up shows it.

use super::{Change, Club, overhead};
use crate::human::rough;
use crate::member::{Aged, MemberTable};
use crate::planner::for_shards;
use crate::shares::CREDIT;

/// What one offer of space would bring.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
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
        let mut club = Club::of(table, &Aged::default()).with_even_use();
        let node = club.next_node();
        let smallest = club.ring().map(|(disk, _)| (disk.machine.capacity, disk.node)).min();
        club.apply((given > 0).then(|| Change::Join { zone: zone.into(), capacity: given }).as_slice());
        let disks = club.disks();
        let shards = match quota {
            0 if club.has_shares => club.whole_share(zone),
            0 => disks.part * disks.room() as f64,
            quota => disks.part * quota.min(disks.room()) as f64,
        };
        let limit = smallest.filter(|_| for_shards(given) > disks.usable(&node));
        Self {
            given,
            files: (shards / overhead(club.scheme())) as u64,
            losses: club.scheme().m(),
            limit: limit
                .and_then(|(size, node)| Some(format!("the {} of {}", rough(size), table.labels().get(&node)?))),
        }
    }
}

impl Club {
    /// A newcomer may not read the books. So each member is taken to fill its limit as far as the records show the
    /// disks to be filled.
    fn with_even_use(mut self) -> Self {
        let limits = self.limits(self.decision);
        let filled = self.held() / limits.iter().sum::<f64>().max(1.0);
        for (member, limit) in self.members.iter_mut().zip(limits) {
            member.account.taken_bytes = (filled * limit) as u64;
        }
        self.has_books = true;
        self
    }
}
