//! Computes how many bytes of shards each member (a person) may store in the model of a cluster.
//!
//! A member's *limit* is their fixed quota, or else their *share*: a part of the cluster's space that grows with what
//! their own nodes provide. A member *earns* the share when those nodes serve reliably. What a member has earned falls
//! only slowly, so the limit right after a change can be higher than the limit in the long run. Space that a member
//! could borrow beyond their share is never counted here.

use super::CapacityModel;
use crate::capacity::shares::{self, AccountDraft, INITIAL_CREDIT};
use crate::records::advertisement::SchemeDecision;

/// The members' limits in one model. Each list of limits has the order of the model's members.
pub(super) struct MemberLimits<'a> {
    pub(super) model: &'a CapacityModel,
}

impl MemberLimits<'_> {
    /// Returns the share of the member with this zone, assuming that their nodes serve reliably.
    pub(super) fn fully_earned_share(&self, zone: &str) -> f64 {
        let space = self.model.disks();
        let Some(&contribution) = space.contributions().get(zone) else { return 0.0 };
        space.share(contribution, INITIAL_CREDIT * contribution.usable)
    }

    /// Returns the limits under the scheme and reserve of `decision`, once the shares have adjusted to the nodes.
    pub(super) fn long_term(&self, decision: SchemeDecision) -> Vec<f64> {
        self.compute(decision, |_| 0.0)
    }

    /// Returns the limits while the members still have all that they earned before the last change.
    pub(super) fn right_after_change(&self) -> Vec<f64> {
        self.compute(self.model.decision, |member| member.earned_bytes.unwrap_or(0.0))
    }

    /// Returns the limits under `decision`, where each member counts as having earned at least `min_earned` bytes.
    fn compute(&self, decision: SchemeDecision, min_earned: fn(&AccountDraft) -> f64) -> Vec<f64> {
        let space = self.model.usable_space_under(decision);
        let contributions = space.contributions();
        let mut members = self.model.members.clone();
        for member in &mut members {
            if let Some(zone) = member.zone.as_deref()
                && let Some(contribution) = contributions.get(zone)
                && contribution.usable > 0.0
            {
                let long_term_earned = contribution.usable * self.model.earned_fraction(zone);
                member.earned_bytes = Some(min_earned(member).max(long_term_earned));
            } else {
                // A member whose nodes are all lost has only what they have earned so far.
                member.earned_bytes.get_or_insert(0.0);
            }
        }
        let limit_of = |(member, share): (&AccountDraft, Option<f64>)| {
            let quota = member.account.allowed_bytes.unwrap_or(u64::MAX);
            share.unwrap_or(quota as f64).min(space.total() as f64)
        };
        members.iter().zip(shares::compute_shares(&space, &members)).map(limit_of).collect()
    }
}
