//! Previews what a change would do to the cluster's scheme and to each member's capacity, before anybody makes it.
//!
//! A preview applies the change to a copy of the `CapacityModel`, which describes the nodes and what the members store.
//! The copy then adopts the best scheme that stops nobody's backups, as the real nodes would, and is compared with the
//! original.
//!
//! A *member* is a person, identified by the zone of their nodes. Their *share* is how much they may store; beyond it
//! they can only *borrow* unused space. A new node is *vetted* after 30 days, and only then affects the scheme.
//! A member's *limit* is their share or quota in bytes of shards, and their *capacity* is the same in bytes of files.

use serde::{Deserialize, Serialize};

use super::{CapacityModel, ClusterChange, overhead};
use crate::capacity::planner::shards_fit;
use crate::id::VaultId;
use crate::stripe::Scheme;

/// The predicted state of a cluster after a change, once its new nodes are vetted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangePreview {
    /// The scheme for new data, as "k+m".
    pub scheme: String,
    /// The scheme that the cluster would adopt by itself if it stored somewhat less, or its nodes were up more. It is
    /// shown because both inputs are uncertain. Usage is only an estimate while a node is down or new, and one holiday
    /// distorts a new node's uptime.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "later_scheme")]
    pub scheme_if_conditions_improve: Option<String>,
    /// The scheme that applies instead if the stored data grows by an eighth during the weeks of vetting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "fuller_scheme")]
    pub scheme_if_more_data: Option<String>,
    /// The scheme that applies instead if a node is replaced, and the votes stop waiting for its successor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheme_if_successor_is_late: Option<String>,
    /// How many node failures new data tolerates.
    #[serde(rename = "losses")]
    pub tolerated_failures: usize,
    /// How many it tolerated before the change.
    #[serde(rename = "losses_before")]
    pub tolerated_failures_before: usize,
    /// The capacities of the members who still back up.
    pub members: Vec<MemberCapacity>,
    /// An estimate of the bytes that the nodes send each other.
    pub moved_bytes: u64,
    /// Whether the stored data no longer fits on the remaining nodes.
    #[serde(default)]
    pub overfills: bool,
    /// Whether the change removes the last publicly reachable node.
    #[serde(rename = "loses_way_in")]
    pub loses_last_public_node: bool,
    /// Whether the change removes the last node that can invite.
    pub loses_inviter: bool,
}

/// The bytes of files that a member can store without borrowing, before and after a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberCapacity {
    /// The member's name.
    pub name: String,
    /// The member's vaults.
    #[serde(skip)]
    pub vaults: Vec<VaultId>,
    /// The capacity before the change; `None` for a newcomer.
    #[serde(rename = "room_before")]
    pub(crate) capacity_before: Option<u64>,
    /// The capacity after the change, in the long run.
    #[serde(rename = "room")]
    pub capacity: u64,
    /// The capacity right after the change. A share falls only slowly.
    #[serde(rename = "room_at_first")]
    pub initial_capacity: u64,
    /// Whether the capacity falls below what the member stores.
    pub is_crowded_out: bool,
    /// Whether the member has a share, but no node that earns it.
    #[serde(default)]
    pub gives_nothing: bool,
}

/// A number of additional nodes, and the bytes that each must offer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct NeededDisks {
    #[serde(rename = "machines")]
    pub(crate) node_count: usize,
    pub(crate) bytes: u64,
}

impl ChangePreview {
    /// Whether somebody's backups may stop, or the cluster loses something that it cannot do without.
    #[must_use]
    pub fn is_harmful(&self) -> bool {
        self.loses_last_public_node || self.loses_inviter || self.members.iter().any(|member| member.is_crowded_out)
    }
}

impl CapacityModel {
    /// Predicts what these changes would do together.
    #[must_use]
    pub fn preview(&self, changes: &[ClusterChange]) -> ChangePreview {
        let mut after = self.clone();
        let moved_bytes = after.apply(changes);
        // The data may also shrink before the change takes effect. That can give another scheme than shrinking
        // afterwards, because a new scheme is compared with the one in force: 2+2 may improve on 1+1, but not on 1+2.
        let scheme_if_shrunk = scheme_with_scaled_data(self, changes, |bytes| bytes - bytes / 8);
        let scheme_if_improved = scheme_with_less_data(&after)
            .or_else(|| scheme_with_more_uptime(&after))
            .or((scheme_if_shrunk != after.scheme()).then_some(scheme_if_shrunk));
        let scheme_if_grown = scheme_with_scaled_data(self, changes, |bytes| bytes.saturating_add(bytes / 8));
        let scheme_if_late = scheme_with_late_successor(self, changes).filter(|scheme| *scheme != after.scheme());
        let stored_data_fits_on = |model: &Self| {
            shards_fit(
                model.ring_nodes().map(|(disk, _)| disk.shard_capacity()),
                self.scheme().n(),
                self.stored_bytes() as u64,
            )
        };
        ChangePreview {
            scheme: after.scheme().to_string(),
            scheme_if_conditions_improve: scheme_if_improved.map(|scheme| scheme.to_string()),
            scheme_if_more_data: (scheme_if_grown != after.scheme()).then(|| scheme_if_grown.to_string()),
            scheme_if_successor_is_late: scheme_if_late.map(|scheme| scheme.to_string()),
            tolerated_failures: after.scheme().m(),
            tolerated_failures_before: self.scheme().m(),
            members: compare_capacities(self, &after),
            moved_bytes: moved_bytes as u64,
            overfills: stored_data_fits_on(self) && !stored_data_fits_on(&after),
            loses_last_public_node: self.has_reachable_node() && !after.has_reachable_node(),
            loses_inviter: self.inviters().next().is_some() && after.inviters().next().is_none(),
        }
    }

    /// Returns the median size of the nodes' disks, in bytes.
    #[must_use]
    pub fn median_disk_size(&self) -> u64 {
        let sizes = sorted_disk_sizes(self);
        sizes.get(sizes.len() / 2).copied().unwrap_or(0)
    }

    /// Returns the fewest and smallest additional nodes with which the cluster would come to tolerate one more failure.
    /// It tries up to three nodes, of each size that the cluster has already. A cluster that does not vote on its
    /// scheme gets `None`.
    #[must_use]
    pub fn disks_for_more_parity(&self) -> Option<NeededDisks> {
        let mut sizes = sorted_disk_sizes(self);
        sizes.dedup();
        let mut offers =
            (1..=3).flat_map(|count| sizes.iter().map(move |&bytes| NeededDisks { node_count: count, bytes }));
        offers.find(|offer| {
            // Each new node gets a zone of its own. The line break keeps its name apart from all real zones.
            let join = |number| ClusterChange::Join { zone: format!("\n{number}"), capacity: offer.bytes };
            let mut after = self.clone();
            after.apply(&Vec::from_iter((0..offer.node_count).map(join)));
            self.is_decided_by_votes && after.scheme().m() > self.scheme().m()
        })
    }
}

/// Returns the capacity of each member who still backs up. A change only appends members, so an index names the same
/// member in both models.
fn compare_capacities(before: &CapacityModel, after: &CapacityModel) -> Vec<MemberCapacity> {
    let old_limits = before.limits().long_term(before.decision);
    let new_limits = after.limits().long_term(after.decision);
    let initial_limits = after.limits().right_after_change();

    let mut capacities = Vec::new();
    for (index, (member, new_limit)) in after.members.iter().zip(new_limits).enumerate() {
        let old_limit = old_limits.get(index).copied();
        let had_or_gets_space = old_limit.is_none_or(|old_limit| old_limit + new_limit > 0.0);
        if !member.is_active || !had_or_gets_space {
            continue;
        }
        let limit_falls = old_limit.is_some_and(|old_limit| new_limit < old_limit);
        let has_node = after.ring_nodes().any(|(disk, _)| Some(&disk.profile.zone) == member.zone.as_ref());
        capacities.push(MemberCapacity {
            name: member.account.name.clone(),
            vaults: member.account.vaults.clone(),
            capacity_before: old_limit.map(|limit| (limit / overhead(before.scheme())) as u64),
            capacity: (new_limit / overhead(after.scheme())) as u64,
            initial_capacity: (initial_limits[index] / overhead(after.scheme())) as u64,
            is_crowded_out: limit_falls && new_limit < member.stored_bytes_trusting_reports(),
            gives_nothing: member.has_share && !has_node,
        });
    }
    capacities
}

/// Returns the first other scheme that the cluster adopts while its data shrinks to about half.
fn scheme_with_less_data(original: &CapacityModel) -> Option<Scheme> {
    if !original.has_better_scheme() {
        return None;
    }
    let mut model = original.clone();
    // A full node would rule out the schemes that need it, but with less data it has space again.
    for node in model.nodes.values_mut() {
        node.is_full = false;
    }
    // Five steps that each remove an eighth leave 51 % of the data.
    for _ in 0..5 {
        scale_data(&mut model, |bytes| bytes - bytes / 8);
        model.improve_if_harmless();
        if model.scheme() != original.scheme() {
            return Some(model.scheme());
        }
    }
    None
}

/// Returns the first other scheme that the cluster adopts while its nodes' downtime shrinks to less than half.
fn scheme_with_more_uptime(original: &CapacityModel) -> Option<Scheme> {
    let mut model = original.clone();
    // Three steps that each remove a quarter leave 42 % of the downtime.
    for _ in 0..3 {
        for disk in &mut model.member_disks {
            disk.profile.uptime += (1.0 - disk.profile.uptime) / 4.0;
        }
        model.improve_if_harmless();
        if model.scheme() != original.scheme() {
            return Some(model.scheme());
        }
    }
    None
}

/// Returns the scheme after the changes, if the amount of data first changes by `scale`.
fn scheme_with_scaled_data(original: &CapacityModel, changes: &[ClusterChange], scale: fn(u64) -> u64) -> Scheme {
    let mut model = original.clone();
    scale_data(&mut model, scale);
    model.apply(changes);
    model.scheme()
}

/// Returns the scheme after the changes, if the nodes vote once before any new node joins. It is `None` unless the
/// changes both remove a node and add one.
fn scheme_with_late_successor(original: &CapacityModel, changes: &[ClusterChange]) -> Option<Scheme> {
    let (joins, removals): (Vec<_>, Vec<_>) =
        changes.iter().cloned().partition(|change| matches!(change, ClusterChange::Join { .. }));
    if joins.is_empty() || removals.is_empty() {
        return None;
    }
    let mut model = original.clone();
    model.apply(&removals);
    model.apply(&joins);
    Some(model.scheme())
}

/// Applies `scale` to every count of stored bytes in a model.
fn scale_data(model: &mut CapacityModel, scale: fn(u64) -> u64) {
    for member in &mut model.members {
        member.account.stored_bytes = scale(member.account.stored_bytes);
        for bytes in member.bytes_by_node.values_mut() {
            *bytes = scale(*bytes);
        }
    }
    for node in model.nodes.values_mut() {
        node.stored_bytes = scale(node.stored_bytes);
    }
}

fn sorted_disk_sizes(model: &CapacityModel) -> Vec<u64> {
    let mut sizes = Vec::from_iter(model.ring_nodes().map(|(disk, _)| disk.profile.capacity));
    sizes.sort_unstable();
    sizes
}
