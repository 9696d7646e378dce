//! Estimates how much a newcomer could store for the space that they offer. The setup wizard shows this.
//!
//! A member is a person, and all of their nodes are in one zone, whose name identifies the member. A member is limited
//! by a fixed quota, or by a *share*: up to 80 % of the space that stripes can fill on that member's nodes. Unreliable
//! nodes lower the share later, but a newcomer starts with all of it.
//!
//! Stripes may not fill a whole offer, because a node holds only one shard of each. For example, with two copies and
//! two other disks of 2 TB each, only 4 TB of an offer of 10 TB are usable.

use super::{CapacityModel, ClusterChange, overhead};
use crate::capacity::planner::shard_space;
use crate::capacity::shares::NEWCOMER_SHARE_FRACTION;
use crate::human::format_size;
use crate::member::{AgedNodes, MemberTable};

/// The estimated result of one offer of space.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct OfferEstimate {
    /// The bytes that are offered.
    #[serde(rename = "given")]
    pub offered_bytes: u64,
    /// Bytes of files that the member could keep without borrowing the space that others leave unused.
    #[serde(rename = "files")]
    pub file_bytes: u64,
    /// How many node failures the cluster would tolerate.
    #[serde(rename = "losses")]
    pub tolerated_failures: usize,
    /// The disk that keeps a part of the offer from being used, such as `the 32 GB of "attic"`.
    #[serde(rename = "limit")]
    pub limiting_disk: Option<String>,
}

impl OfferEstimate {
    /// Estimates the offer of the person who founds a cluster, assuming that two friends will offer as much, and that
    /// all keep three copies.
    #[must_use]
    pub fn of_founder(offered_bytes: u64) -> Self {
        let copies = 3.0;
        // With three equal disks, stripes can fill all the space that each has for shards.
        let share_bytes = NEWCOMER_SHARE_FRACTION * shard_space(offered_bytes) as f64;
        Self { offered_bytes, file_bytes: (share_bytes / copies) as u64, tolerated_failures: 2, limiting_disk: None }
    }

    /// Estimates an offer, perhaps of 0 bytes, by the member with this `zone`. A `quota` of 0 means none.
    #[must_use]
    pub fn of(table: &MemberTable, zone: &str, quota: u64, offered_bytes: u64) -> Self {
        // Normally only the nodes that have been known for 30 days vote on the scheme. Passing none as that old is
        // harmless, because `apply` lets all nodes vote.
        let mut model = CapacityModel::of(table, &AgedNodes::default());
        assume_even_usage(&mut model);
        let joining_node = model.next_joining_id();
        let smallest_disk = model.ring_nodes().map(|(disk, _)| (disk.profile.capacity, disk.node)).min();
        if offered_bytes > 0 {
            model.apply(&[ClusterChange::Join { zone: zone.into(), capacity: offered_bytes }]);
        } else {
            // No node joins, so this only recomputes the scheme for the present nodes.
            model.apply(&[]);
        }

        let quota = (quota > 0).then_some(quota);
        let shard_bytes = allowed_shard_bytes(&model, zone, quota);
        // If a part of the offer cannot be used, the smallest other disk is the reason.
        let is_partly_unusable = shard_space(offered_bytes) > model.usable_space().usable(&joining_node);
        let limiting_disk = if is_partly_unusable { smallest_disk } else { None };
        Self {
            offered_bytes,
            file_bytes: (shard_bytes / overhead(model.scheme())) as u64,
            tolerated_failures: model.scheme().m(),
            limiting_disk: limiting_disk.and_then(|(size, node)| {
                Some(format!("the {} of {}", format_size(size), table.names().labels().get(&node)?))
            }),
        }
    }
}

/// Returns the bytes of shards that the member with this `zone` may store without borrowing from others.
fn allowed_shard_bytes(model: &CapacityModel, zone: &str, quota: Option<u64>) -> f64 {
    let space = model.usable_space();
    // `fillable_fraction` is below 1 in a very small cluster. Two nodes, for example, keep a third of their space free
    // for the third copy that comes with a third node.
    match quota {
        Some(quota) => space.fillable_fraction * quota.min(space.total()) as f64,
        None if model.has_shares => model.limits().fully_earned_share(zone),
        // Without a quota and without shares, the member may fill the cluster.
        None => space.fillable_fraction * space.total() as f64,
    }
}

/// Guesses each member's usage, since a newcomer may not read the nodes' usage reports. Every member is assumed to fill
/// the same fraction of what they may store, so that the total matches what the nodes hold.
fn assume_even_usage(model: &mut CapacityModel) {
    let limits = model.limits().long_term(model.decision);
    let filled_fraction = model.stored_bytes() / limits.iter().sum::<f64>().max(1.0);
    for (member, limit) in model.members.iter_mut().zip(limits) {
        member.account.stored_bytes = (filled_fraction * limit) as u64;
    }
    model.is_usage_known = true;
}
