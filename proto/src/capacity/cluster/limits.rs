//! Computes how many bytes of shards each member may store in the model of a cluster.
//!
//! A member is a person, identified by the zone of their nodes. Their limit is a fixed quota, or else their *share*.
//! They *earn* the share by serving reliably, up to 80 % of the space that stripes can fill on their own nodes. So
//! reliable nodes with 100 GB of such usable space earn a share of 80 GB.
//!
//! The model may be a preview, to which a hypothetical change has been applied. What a member has earned falls only
//! slowly. If their nodes shrink, the limit right after the change can therefore be higher than the limit in the long
//! run. Space that a member could borrow beyond their share is never counted here.

use super::CapacityModel;
use crate::capacity::shares::{self, AccountUsage, NEWCOMER_SHARE_FRACTION, UsableSpace};
use crate::records::advertisement::SchemeDecision;

/// The time for which limits are computed.
#[derive(Clone, Copy)]
enum Horizon {
    /// The members still have all that they earned before the previewed change.
    RightAfterChange,
    /// What the members have earned has adjusted to their present nodes.
    LongTerm,
}

/// The members' limits in one model. Each list of limits has the order of the model's members.
pub(super) struct MemberLimits<'a> {
    pub(super) model: &'a CapacityModel,
}

impl MemberLimits<'_> {
    /// Returns the share of the member with this zone, assuming that their nodes serve reliably.
    pub(super) fn fully_earned_share(&self, zone: &str) -> f64 {
        let space = self.model.usable_space();
        let Some(&contribution) = space.contributions().get(zone) else { return 0.0 };
        // The contribution is the space that the member's nodes provide. Reliable nodes earn 80 % of it, which is also
        // the fraction that a newcomer starts with.
        space.share(contribution, NEWCOMER_SHARE_FRACTION * contribution.usable)
    }

    /// Returns the limits in the long run, under the scheme and the reserve of `decision`. A reserve lowers all shares.
    /// For example, two nodes keep a third of their space free for a third copy, so earning 90 GB gives a share of
    /// 60 GB.
    pub(super) fn long_term(&self, decision: SchemeDecision) -> Vec<f64> {
        self.limits_at(Horizon::LongTerm, decision)
    }

    /// Returns the limits while the members still have all that they earned before the previewed change.
    pub(super) fn right_after_change(&self) -> Vec<f64> {
        self.limits_at(Horizon::RightAfterChange, self.model.decision)
    }

    fn limits_at(&self, horizon: Horizon, decision: SchemeDecision) -> Vec<f64> {
        let space = self.model.usable_space_under(decision);
        let members = self.members_at(horizon, &space);
        let mut limits = Vec::new();
        for (member, share) in members.iter().zip(shares::compute_shares(&space, &members)) {
            // A member without a share has a fixed quota, or else may fill the whole cluster.
            let quota = member.account.allowed_bytes.unwrap_or(u64::MAX);
            limits.push(share.unwrap_or(quota as f64).min(space.total() as f64));
        }
        limits
    }

    /// Returns the members, each with the bytes that they will have earned at the `horizon`.
    fn members_at(&self, horizon: Horizon, space: &UsableSpace) -> Vec<AccountUsage> {
        let contributions = space.contributions();
        let mut members = self.model.members.clone();
        for member in &mut members {
            let earned_so_far = member.earned_bytes.unwrap_or(0.0);
            if let Some(zone) = member.zone.as_deref()
                && let Some(contribution) = contributions.get(zone)
                && contribution.usable > 0.0
            {
                let earned_in_long_run = contribution.usable * self.model.earned_fraction(zone);
                member.earned_bytes = Some(match horizon {
                    Horizon::RightAfterChange => earned_so_far.max(earned_in_long_run),
                    Horizon::LongTerm => earned_in_long_run.max(0.0),
                });
            } else {
                // A member whose nodes are all lost has only what they have earned so far.
                member.earned_bytes = Some(earned_so_far);
            }
        }
        members
    }
}
