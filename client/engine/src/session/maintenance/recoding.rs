//! Recodes old data with the vault's current scheme.
//!
//! A stripe keeps the scheme that it was written with, so data stored while the cluster was small tolerates few
//! failures, however much the cluster has grown since. Such stripes are called *weak*. *Recoding* moves their live data
//! into new stripes.
//!
//! A *wide* scheme has a large k. It becomes weak when the cluster shrinks, because a node then holds several shards of
//! a stripe, and its failure loses them all.
//!
//! `find_weak_stripes` compares each stripe's scheme with the *goal*, the scheme for new data. `recode` then moves the
//! data of the selected stripes.

mod weakest_scheme;

use std::collections::HashSet;
use std::sync::atomic::Ordering;

use potluck_proto::capacity::planner::{SAFE_PARITY, failures_tolerated, is_worth_recoding};
use potluck_proto::id::StripeId;
use potluck_proto::stripe::Scheme;

use super::repack::RepackJob;
use super::{Maintenance, repack};
use crate::local::catalog::stripes::StripeHeaderFields;
use crate::session::write::writer::Writer;
use crate::session::{Progress, RepackReport, Session, SessionError, State};

/// The stripes that tolerate fewer failures than new data does.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WeakStripes {
    stripes: HashSet<StripeId>,
    /// The number of weak stripes that the scan has found, including those that an automatic selection has skipped.
    pub(crate) found_count: u64,
    /// Live bytes in the weak stripes, compressed and deduplicated.
    pub bytes: u64,
    /// The number of unreadable tree nodes and chunk lists. The data below them may be weak too. An automatic selection
    /// also counts the stripes whose scheme is unknown.
    pub unreadable_parts: u64,
    /// The weakest scheme that remains after recoding these stripes: that of a skipped stripe, or that of new data.
    /// `record_recode` saves it for the warning about data with too little parity.
    pub(crate) weakest_remaining: Option<Scheme>,
    /// The scheme with the largest k among all stripes. It is saved too, because it becomes weak if the cluster
    /// shrinks.
    pub(crate) widest_scheme: Option<Scheme>,
}

impl WeakStripes {
    /// The number of weak stripes.
    #[must_use]
    pub fn stripes(&self) -> u64 {
        self.stripes.len() as u64
    }

    /// Returns whether there are no weak stripes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.stripes.is_empty()
    }
}

/// A stripe that the vault needs.
struct ScannedStripe {
    id: StripeId,
    /// `None` if no node knows the stripe.
    scheme: Option<Scheme>,
    live_bytes: u64,
}

/// Which weak stripes are selected for recoding.
#[derive(Clone, Copy)]
pub(crate) enum Selection {
    All,
    /// All weak stripes, and also those with more shards than the goal, even if they tolerate more failures. This is
    /// the same as `All` if the goal does not tolerate two failures.
    AllAndWider,
    /// Those that are worth recoding unattended, with at most `budget` live bytes in total.
    Automatic {
        budget: u64,
    },
}

impl Selection {
    /// Returns the most shards that a stripe may have without being selected. Narrowing stripes leaves a node spare for
    /// repair, but that is not worth going below two tolerated failures.
    fn max_width(self, goal: Scheme) -> usize {
        if matches!(self, Self::AllAndWider) && goal.m() >= SAFE_PARITY { goal.n() } else { usize::MAX }
    }
}

/// The schemes of a vault's stripes, compared with the goal.
struct SchemeScan {
    goal: Scheme,
    node_count: usize,
    /// A stripe with more shards than this counts as weak, whatever it tolerates.
    max_width: usize,
    weak_stripes: Vec<ScannedStripe>,
    /// Whether the header of any stripe names exactly the goal.
    has_goal_stripe: bool,
    widest: Option<Scheme>,
}

impl SchemeScan {
    /// Returns how many node failures a scheme tolerates. An unknown scheme yields `None`, which is less than any
    /// number, so that its stripe counts as the weakest and is either moved or reported.
    fn tolerated_failures(&self, scheme: Option<Scheme>) -> Option<usize> {
        scheme.map(|scheme| failures_tolerated(scheme, self.node_count))
    }

    fn add(&mut self, stripe: ScannedStripe) {
        self.has_goal_stripe |= stripe.scheme == Some(self.goal);
        self.widest = self.widest.into_iter().chain(stripe.scheme).max_by_key(|scheme| scheme.k());
        let tolerated = self.tolerated_failures(stripe.scheme);
        let required = Some(self.goal.m());
        // A stripe with more shards than there are nodes is recoded even if it tolerates just enough failures. The
        // exception is k = 1: its shards are full copies, so having too many does no harm.
        let is_wider_than_cluster = stripe.scheme.is_some_and(|scheme| scheme.k() > 1 && scheme.n() > self.node_count);
        let exceeds_max_width = stripe.scheme.is_some_and(|scheme| scheme.n() > self.max_width);
        if tolerated < required || (is_wider_than_cluster && tolerated == required) || exceeds_max_width {
            self.weak_stripes.push(stripe);
        }
    }

    /// Selects the stripes to recode, weakest first.
    fn select(mut self, selection: Selection) -> WeakStripes {
        let mut candidates = std::mem::take(&mut self.weak_stripes);
        candidates.sort_unstable_by_key(|stripe| (self.tolerated_failures(stripe.scheme), stripe.id));
        let found_count = candidates.len() as u64;
        let mut selected = WeakStripes { found_count, widest_scheme: self.widest, ..WeakStripes::default() };
        for stripe in candidates {
            let total_bytes = selected.bytes + stripe.live_bytes;
            let is_selected = match (selection, stripe.scheme) {
                (Selection::All | Selection::AllAndWider, _) => true,
                (Selection::Automatic { budget }, Some(scheme)) => {
                    is_worth_recoding(scheme, self.goal, self.node_count) && total_bytes <= budget
                }
                (Selection::Automatic { .. }, None) => {
                    selected.unreadable_parts += 1;
                    continue;
                }
            };
            if is_selected {
                selected.stripes.insert(stripe.id);
                selected.bytes = total_bytes;
            } else {
                // The candidates are sorted, so the first skipped one is the weakest.
                selected.weakest_remaining = selected.weakest_remaining.or(stripe.scheme);
            }
        }
        selected
    }
}

/// Scans the schemes of all stripes that a state needs, and selects weak ones.
pub(crate) async fn find_weak_stripes(
    session: &Session,
    state: &State,
    selection: Selection,
) -> Result<WeakStripes, SessionError> {
    // Another device may have chosen a new scheme.
    session.scheme_choice().adopt_recorded(state).await?;
    let needed = session.liveness().survey_state(state).await;
    let goal = session.scheme();
    // Assume a cluster that is large enough for the goal, so that data with the goal's scheme is never weak.
    let node_count = session.cluster().members().ring().len().max(goal.n());
    // The headers of new stripes may name a stronger scheme than the goal. In a cluster of two, a 1+1 stripe's header
    // says 1+2, so that repair can add a third copy once a third node joins.
    let header_scheme = session.scheme_choice().header_scheme(goal);

    let max_width = selection.max_width(goal);
    let mut scan =
        SchemeScan { goal, node_count, max_width, weak_stripes: Vec::new(), has_goal_stripe: false, widest: None };
    let mut visit_stripe = |id, live_bytes, header: Option<StripeHeaderFields>| {
        scan.add(ScannedStripe { id, scheme: header.map(|header| header.scheme), live_bytes });
    };
    session.liveness().for_each_stripe(&needed, &mut visit_stripe).await;
    let unreadable_parts = needed.unreadable.len() as u64;
    drop(needed);

    // Recoded stripes get `header_scheme`. An old stripe whose header names the goal is not weak, so it stays as it is.
    let weakest_after_full_recode = if scan.has_goal_stripe { goal } else { header_scheme };
    let mut weak = scan.select(selection);
    weak.unreadable_parts += unreadable_parts;
    weak.weakest_remaining.get_or_insert(weakest_after_full_recode);
    Ok(weak)
}

impl Maintenance<'_> {
    /// Finds the weak data of a state and its snapshots.
    pub async fn find_weak(self, state: &State) -> Result<WeakStripes, SessionError> {
        find_weak_stripes(self.session, state, Selection::All).await
    }
}

/// Moves weak data to the current scheme. Long runs make checkpoints, and [`Writer::commit`] commits the rest.
///
/// A concurrent commit may bring old locations back, so call `Maintenance::find_weak` again afterwards.
pub async fn recode(
    writer: &mut Writer,
    weak: &WeakStripes,
    progress: &Progress,
) -> Result<RepackReport, SessionError> {
    recode_until(writer, weak, u64::MAX, progress).await
}

/// Like `recode`, but stops at `until_ms` (milliseconds since 1970).
pub(crate) async fn recode_until(
    writer: &mut Writer,
    weak: &WeakStripes,
    until_ms: u64,
    progress: &Progress,
) -> Result<RepackReport, SessionError> {
    writer.session.require_prune_right()?;
    // While many nodes are offline, the writer falls back to a weaker scheme. Recoding to that would gain nothing.
    let cluster = writer.session.cluster();
    let scheme = writer.session.scheme();
    if writer.upload.scheme() != scheme {
        let up = cluster.count_writable();
        let admitted = cluster.members().ring().len();
        potluck_proto::coding::availability::check_cluster_size(scheme, admitted)?;
        return Err(SessionError::TooFewUp { up, admitted, needed: scheme.degraded_minimum(), scheme });
    }
    progress.total.store(weak.bytes, Ordering::Relaxed);
    let moved =
        repack::repack_stripes(writer, RepackJob { stripes: &weak.stripes, lost: &HashSet::new(), until_ms }, progress)
            .await?;
    // Reset the deduplication index. It also points into the weak stripes of forgotten snapshots, and no backup may
    // reuse those.
    if let Err(error) = writer.session.folder().reset_chunk_index() {
        tracing::warn!(%error, "the index of chunks cannot be removed");
    }
    Ok(moved)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_narrowing_recode_limits_the_width() {
        let goal = "2+2".parse().unwrap();
        assert_eq!(Selection::AllAndWider.max_width(goal), 4);
        assert_eq!(Selection::All.max_width(goal), usize::MAX);
    }
}
