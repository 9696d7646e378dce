//! Estimates how much a newcomer could store for the space that they offer. The setup wizard shows this.
//!
//! A member (a person, identified by the *zone* of their nodes) is limited by a *share*, which is in proportion to
//! their offer, or by a fixed quota. Space beyond the share can only be *borrowed* while nobody else needs it.

use super::{CapacityModel, ClusterChange, overhead};
use crate::capacity::planner::shard_space;
use crate::capacity::shares::INITIAL_CREDIT;
use crate::human::format_size;
use crate::member::{AgedNodes, MemberTable};

/// The estimated result of one offer of space.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct OfferEstimate {
    /// The bytes that are offered.
    pub given: u64,
    /// Bytes of files that the member could keep without borrowing.
    pub files: u64,
    /// How many node failures the cluster would tolerate.
    pub losses: usize,
    /// The disk that keeps a part of the offer from being used, such as `the 32 GB of "attic"`.
    pub limit: Option<String>,
}

impl OfferEstimate {
    /// Estimates a founder's offer, assuming that two friends will offer as much, and that all keep three copies.
    #[must_use]
    pub fn of_founder(given: u64) -> Self {
        Self { given, files: (INITIAL_CREDIT * shard_space(given) as f64 / 3.0) as u64, losses: 2, limit: None }
    }

    /// Estimates an offer of `given` bytes, perhaps 0, by the member with this `zone`. A `quota` of 0 means none.
    #[must_use]
    pub fn of(table: &MemberTable, zone: &str, quota: u64, given: u64) -> Self {
        let mut model = CapacityModel::of(table, &AgedNodes::default()).with_even_use();
        let node = model.next_node();
        let smallest = model.ring().map(|(disk, _)| (disk.profile.capacity, disk.node)).min();
        if given > 0 {
            model.apply(&[ClusterChange::Join { zone: zone.into(), capacity: given }]);
        } else {
            model.apply(&[]);
        }
        let disks = model.disks();
        let shards = match quota {
            0 if model.has_shares => model.whole_share(zone),
            0 => disks.shared_fraction * disks.total() as f64,
            quota => disks.shared_fraction * quota.min(disks.total()) as f64,
        };
        // If a part of the offer cannot be used, the smallest other disk is the reason.
        let limit = if shard_space(given) > disks.usable(&node) { smallest } else { None };
        Self {
            given,
            files: (shards / overhead(model.scheme())) as u64,
            losses: model.scheme().m(),
            limit: limit.and_then(|(size, node)| {
                Some(format!("the {} of {}", format_size(size), table.names().labels().get(&node)?))
            }),
        }
    }
}

impl CapacityModel {
    /// Guesses the usage, since a newcomer may not read the usage reports. Every member is assumed to fill the same
    /// fraction of their limit, so that the total matches the member records.
    fn with_even_use(mut self) -> Self {
        let limits = self.limits(self.decision);
        let filled = self.held() / limits.iter().sum::<f64>().max(1.0);
        for (member, limit) in self.members.iter_mut().zip(limits) {
            member.account.taken_bytes = (filled * limit) as u64;
        }
        self.has_usage = true;
        self
    }
}
