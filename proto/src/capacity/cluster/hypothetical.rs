//! Models a cluster that does not exist yet, so that a person can plan one from a list of disk sizes.

use super::{CapacityModel, ClusterChange, VOTERS_LIMIT};
use crate::capacity::planner::{MAX_MODELLED_NODES, NodeProfile, SchemePlanner};
use crate::coding::availability::ASSUMED_UPTIME;
use crate::id::ClusterId;
use crate::member::{AgedNodes, MemberTable};
use crate::records::advertisement::CapacityReserve;
use crate::stripe::Scheme;

/// The nodes of a planned cluster, and the scheme that it would get.
#[derive(Debug, Clone)]
pub struct PlannedCluster {
    /// Evaluates schemes for the nodes.
    pub planner: SchemePlanner,
    /// The default scheme.
    pub scheme: Scheme,
}

impl PlannedCluster {
    /// Plans for nodes that offer these bytes, each of another member, and are up for the fraction `uptime` of the
    /// time. They join in this order while the cluster is empty. If they are off unusually often, the scheme is the
    /// wider one that the members are then offered.
    #[must_use]
    pub fn of_disks(capacities: &[u64], uptime: f64) -> Self {
        let profile = |&capacity: &u64| NodeProfile { capacity, zone: String::new(), uptime };
        let planner = SchemePlanner::new(capacities.iter().map(profile));
        if capacities.len() > VOTERS_LIMIT {
            return Self { scheme: planner.best_scoring_scheme(), planner };
        }

        let mut model = CapacityModel::of(&MemberTable::new(ClusterId([0; 32])), &AgedNodes::default());
        model.is_decided_by_votes = true;
        model.decision.reserve = CapacityReserve::ForThreeCopies;
        for (number, &capacity) in capacities.iter().enumerate() {
            model.apply(&[ClusterChange::Join { zone: number.to_string(), capacity }]);
        }
        for disk in &mut model.member_disks {
            disk.profile.uptime = uptime;
        }
        let widened = if uptime < ASSUMED_UPTIME { model.more_available_scheme() } else { None };
        Self { scheme: widened.unwrap_or(model.scheme()), planner }
    }

    /// Like `of_disks`, for nodes that all offer the same.
    #[must_use]
    pub fn of_identical_nodes(count: usize, uptime: f64) -> Self {
        Self::of_disks(&vec![1 << 40; count.min(MAX_MODELLED_NODES)], uptime)
    }
}
