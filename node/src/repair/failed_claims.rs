//! Removes shards that have failed an audit from a *census*, the peers' claims about which shards of a stripe they
//! hold. Such a shard counts again only after its holder has delivered all of it.
//!
//! A further audit would not suffice: a node that lacks a small part of the shard would pass it by luck.

use std::sync::Arc;

use super::Repair;
use super::challenge::challenge;
use super::policy::census::CensusBatch;
use super::rebuild::delivers_intact;
use crate::membership::View;
use crate::metrics::label::AuditResult;

/// What to do about a claim that has failed an audit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FailedClaims {
    /// Leave it out of the census.
    Ignore,
    /// First ask its node for the whole shard. If that arrives intact, the failure is forgotten and the claim counts.
    Retry,
}

/// Removes the claims that have failed an audit from the censuses in `answers`.
pub(super) async fn drop_failed_claims(
    repair: &Arc<Repair>,
    view: &View,
    answers: &mut CensusBatch,
    handling: FailedClaims,
) {
    // A node that times out, or fails to deliver, is not waited for twice.
    let mut nodes_to_skip = repair.scores.excluded();
    // Both maps have the same stripes as their keys, so they iterate in step.
    for ((stripe, census), asked) in answers.stripes.iter_mut().zip(answers.asked.values()) {
        for (node, index) in repair.failed_audits.of(stripe) {
            // If the node has answered and no longer claims the shard, forget the failure.
            if !census.claims(&node, index) {
                // Each reply includes the id of the node's store, its lineage. So a node has answered if its lineage is
                // known.
                let has_answered = asked.contains(&node) && answers.lineages.get(&node).is_some_and(Option::is_some);
                if has_answered {
                    repair.failed_audits.remove(stripe, node, index);
                }
                continue;
            }
            if handling == FailedClaims::Retry && !nodes_to_skip.contains(&node) {
                // A challenge is cheap, and saves the download if the node fails it again.
                match challenge(repair, view, *stripe, node, index).await {
                    AuditResult::Passed if delivers_intact(repair, view, *stripe, node, index).await => {
                        repair.failed_audits.remove(stripe, node, index);
                        continue;
                    }
                    AuditResult::Failed => {}
                    AuditResult::Passed | AuditResult::Unanswered => _ = nodes_to_skip.insert(node),
                }
            }
            census.ignore_claim(node, index);
        }
    }
}
