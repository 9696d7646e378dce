//! Recodes old data with the vault's current scheme.
//!
//! A stripe keeps the scheme that it was written with, so data stored while the cluster was small tolerates few
//! failures, however much the cluster has grown since. Such stripes are called *weak*. *Recoding* moves their live data
//! into new stripes.
//!
//! A *wide* scheme has a large k. It becomes weak when the cluster shrinks, because a node then holds several shards of
//! a stripe, and its failure loses them all.
//!
//! The *goal* is the scheme for new data: the one that the user has *chosen*, or else the cluster's. Each device
//! records the weakest and the widest scheme of the vault's data in its settings (its *profile*), so that it can warn
//! about weak data without scanning the vault.

use std::collections::HashSet;
use std::sync::atomic::Ordering;

use potluck_proto::capacity::planner::{failures_tolerated, is_worth_recoding};
use potluck_proto::id::StripeId;
use potluck_proto::stripe::Scheme;

use super::repack::RepackJob;
use super::{Maintenance, repack};
use crate::local::catalog::stripes::StripeFacts;
use crate::local::home;
use crate::session::write::scheme_choice::SchemeChoice;
use crate::session::write::writer::Writer;
use crate::session::{Progress, RepackReport, Session, SessionError, State};

/// The stripes that tolerate fewer failures than new data does.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WeakStripes {
    stripes: HashSet<StripeId>,
    /// Live bytes in the weak stripes, compressed and deduplicated.
    pub bytes: u64,
    /// The number of unreadable tree nodes and chunk lists. The data below them may be weak too.
    pub unreadable_parts: u64,
    /// The weakest scheme that remains after recoding these stripes: that of a skipped stripe, or that of new data.
    pub(crate) weakest_remaining: Option<Scheme>,
    /// The scheme with the largest k among all stripes.
    pub(crate) widest: Option<Scheme>,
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

/// The schemes of a vault's stripes, compared with the goal.
struct SchemeScan {
    goal: Scheme,
    node_count: usize,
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
        // A stripe with more shards than there are nodes is recoded even if it tolerates just enough failures.
        let is_too_wide = stripe.scheme.is_some_and(|scheme| scheme.k() > 1 && scheme.n() > self.node_count);
        if tolerated < required || (is_too_wide && tolerated == required) {
            self.weak_stripes.push(stripe);
        }
    }

    /// Selects the stripes to recode, weakest first. Without a `budget`, it selects all. With one, it selects those
    /// that are worth recoding and fit.
    fn select(mut self, budget: Option<u64>) -> WeakStripes {
        let mut candidates = std::mem::take(&mut self.weak_stripes);
        candidates.sort_unstable_by_key(|stripe| (self.tolerated_failures(stripe.scheme), stripe.id));
        let mut selected = WeakStripes { widest: self.widest, ..WeakStripes::default() };
        for stripe in candidates {
            let total_bytes = selected.bytes + stripe.live_bytes;
            let is_selected = match (stripe.scheme, budget) {
                (_, None) => true,
                (Some(scheme), Some(budget)) => {
                    is_worth_recoding(scheme, self.goal, self.node_count) && total_bytes <= budget
                }
                (None, Some(_)) => {
                    selected.unreadable_parts += 1;
                    continue;
                }
            };
            if is_selected {
                selected.stripes.insert(stripe.id);
                selected.bytes = total_bytes;
            } else {
                selected.weakest_remaining = selected.weakest_remaining.or(stripe.scheme);
            }
        }
        selected
    }
}

/// Implements `Maintenance::find_weak_within`.
async fn find_weak_stripes(session: &Session, state: &State, budget: Option<u64>) -> Result<WeakStripes, SessionError> {
    // Another device may have chosen a new scheme.
    session.scheme_choice().adopt_recorded(state).await?;
    let needed = session.liveness().survey_state(state).await;
    let goal = session.scheme();
    let node_count = session.cluster().members().ring().len().max(goal.n());
    // The headers of new stripes may name a stronger scheme than the goal, to allow for a copy that repair adds later.
    let header_scheme = session.scheme_choice().header_scheme(goal);

    let mut scan = SchemeScan { goal, node_count, weak_stripes: Vec::new(), has_goal_stripe: false, widest: None };
    let mut visit_stripe = |id, live_bytes, facts: Option<StripeFacts>| {
        scan.add(ScannedStripe { id, scheme: facts.map(|facts| facts.scheme), live_bytes });
    };
    session.liveness().for_each_stripe(&needed, &mut visit_stripe).await;
    let unreadable_parts = needed.unreadable.len() as u64;
    drop(needed);

    // A stripe with the goal's scheme is not recoded, so then the stronger one does not hold for all data.
    let weakest_after_full_recode = if scan.has_goal_stripe { goal } else { header_scheme };
    let mut weak = scan.select(budget);
    weak.unreadable_parts += unreadable_parts;
    weak.weakest_remaining.get_or_insert(weakest_after_full_recode);
    Ok(weak)
}

impl SchemeChoice<'_> {
    /// Returns a warning with advice if older data is known to have a weaker scheme and this device may recode it.
    #[must_use]
    pub fn weak_scheme_warning(self) -> Option<String> {
        let weakest = self.recorded_weakest_scheme();
        let scheme = self.session.scheme();
        let nodes = self.session.cluster().members().ring().len();
        let is_significant =
            is_worth_recoding(weakest, scheme, nodes) || self.chosen().is_some_and(|chosen| weakest.m() < chosen.m());
        if !is_significant || self.session.may_remove().is_err() {
            return None;
        }

        let tolerance = match failures_tolerated(weakest, nodes) {
            0 => "is lost with any node that holds a part of it".to_string(),
            1 => "survives the loss of only one node".to_string(),
            losses => format!("survives the loss of only {losses} nodes"),
        };
        Some(format!(
            "some older data is coded {weakest} and {tolerance}: 'potluck vault recode --prune' converts it to \
             {scheme}, like new data"
        ))
    }

    /// Returns the smallest shard count among the vault's stripes, according to this device's settings.
    #[must_use]
    pub(crate) fn fewest_shards(self) -> usize {
        let weakest = self.session.inner.profile().weakest_scheme_in_use.unwrap_or(self.session.scheme());
        weakest.n().min(self.session.scheme().n())
    }

    /// Records that all data in the vault has this scheme or a stronger one.
    pub fn set_coded(self, scheme: Scheme) -> Result<(), SessionError> {
        self.session.change_profile(|profile| home::VaultSettings { weakest_scheme_in_use: Some(scheme), ..profile })
    }

    /// Records the weakest scheme that remains after a recode, also in the settings of the device that runs this
    /// computer's scheduled backups.
    pub(crate) fn record_recode(self, recoded: &WeakStripes) -> Result<(), SessionError> {
        let scheme = recoded.weakest_remaining.unwrap_or(self.session.scheme());
        self.session.folder().set_widest_scheme(recoded.widest.unwrap_or(scheme))?;
        if let Some(nightly) = self.session.folder().nightly_device() {
            nightly
                .set_settings(&home::VaultSettings { weakest_scheme_in_use: Some(scheme), ..nightly.settings()? })?;
        }
        self.set_coded(scheme)
    }

    /// Returns the weakest scheme of the vault's data that is recorded on this computer.
    pub(crate) fn recorded_weakest_scheme(self) -> Scheme {
        self.session
            .folder()
            .weakest_scheme(self.session.cluster().members().ring().len())
            .unwrap_or(self.session.scheme())
    }

    /// Returns the weakest scheme in a state and its snapshots, or `None` if no stripe header is found.
    pub(crate) async fn scan_weakest_scheme(self, state: &State) -> Result<Option<Scheme>, SessionError> {
        let mut needed = self.session.liveness().survey_state(state).await;
        let mut weakest = None::<Scheme>;
        if let Some(part) = needed.unreadable.pop() {
            return Err(part.error);
        }
        let mut visit_stripe = |_, _, facts: Option<StripeFacts>| {
            weakest = weakest.into_iter().chain(facts.map(|facts| facts.scheme)).min_by_key(|scheme| scheme.m());
        };
        self.session.liveness().for_each_stripe(&needed, &mut visit_stripe).await;
        Ok(weakest)
    }
}

impl Maintenance<'_> {
    /// Finds the weak data of a state and its snapshots.
    pub async fn find_weak(self, state: &State) -> Result<WeakStripes, SessionError> {
        find_weak_stripes(self.session, state, None).await
    }

    /// Like `find_weak`. With a `budget` in bytes, it selects only data that is worth recoding automatically, weakest
    /// first, up to that budget.
    pub(crate) async fn find_weak_within(
        self,
        state: &State,
        budget: Option<u64>,
    ) -> Result<WeakStripes, SessionError> {
        find_weak_stripes(self.session, state, budget).await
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
    writer.session.may_remove()?;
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
