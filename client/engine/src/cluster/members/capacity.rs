//! Derives the cluster's capacity model from the member table: the scheme for new data, and each member's share of the
//! space.
//!
//! Nodes change the scheme by votes, which are records in the table. A change that leaves every member enough space for
//! their backups needs no waiting, so the nodes vote for it within seconds.

use std::sync::Arc;

use potluck_proto::capacity::cluster::CapacityModel;
use potluck_proto::stripe::Scheme;

use super::{Members, MembershipState};

/// The capacity model before and after the votes that are about to be cast.
#[derive(Debug)]
pub(super) struct CapacityModels {
    /// The model that the nodes have voted for.
    voted: Arc<CapacityModel>,
    /// The model after the scheme changes that stop nobody's backups.
    anticipated: Arc<CapacityModel>,
}

impl Members {
    /// Returns the capacity model according to the member table.
    ///
    /// A backup that begins right after a node has joined may last for days, and should use the better scheme that the
    /// new node allows. So a harmless change counts at once, provided that all voters are up and will vote for it.
    pub(crate) fn capacity_model(&self) -> Arc<CapacityModel> {
        let MembershipState { capacity_models, table, aged_nodes, reported_up, .. } = &mut *self.state.lock();
        let CapacityModels { voted, anticipated } = capacity_models.get_or_insert_with(|| {
            let voted = CapacityModel::of(table, aged_nodes);
            let mut anticipated = voted.clone();
            anticipated.improve_if_harmless();
            CapacityModels { voted: voted.into(), anticipated: anticipated.into() }
        });
        let are_all_voters_up = voted.has_seen_all_voters(|node| reported_up.contains(node));
        if are_all_voters_up { anticipated.clone() } else { voted.clone() }
    }

    /// Returns the scheme for new data.
    ///
    /// One member could invite many new nodes and then withdraw them all. So while some nodes are new, a stripe must be
    /// readable from the vetted (long-standing) nodes alone, even without the inviter's. With 4 vetted nodes, k is
    /// therefore at most 3, and 6+2 becomes 3+2.
    #[must_use]
    pub fn planned_scheme(&self) -> Scheme {
        let model = self.capacity_model();
        let best_scheme = model.scheme();
        // The count is `None` if no node is new.
        let Some(vetted_count) = model.vetted_node_count() else { return best_scheme };
        let vetted_without_inviter = vetted_count - 1;
        Scheme::new(best_scheme.k().min(vetted_without_inviter), best_scheme.m()).unwrap_or(best_scheme)
    }
}
