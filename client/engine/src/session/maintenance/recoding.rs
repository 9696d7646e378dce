//! Recodes old data with the vault's current scheme. A stripe keeps its original scheme, so data stored in a small
//! cluster survives few losses however much the cluster has grown.

use std::collections::HashSet;
use std::sync::atomic::Ordering;

use potluck_proto::id::StripeId;
use potluck_proto::planner::{is_worth_recoding, losses_survived};
use potluck_proto::stripe::Scheme;

use super::repack::Vacating;
use super::{Maintenance, repack};
use crate::local::catalog::stripes::Facts;
use crate::local::home;
use crate::session::write::scheme_choice::SchemeChoice;
use crate::session::write::writer::Writer;
use crate::session::{Moved, Progress, Session, SessionError, State};

/// Data that survives fewer losses than new data does.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Weak {
    stripes: HashSet<StripeId>,
    /// Live bytes in the weak stripes, compressed and deduplicated.
    pub bytes: u64,
    /// Unreadable tree parts. The data below them may be weak too.
    pub unread: u64,
    /// The weakest scheme among the stripes that were passed over, and of new data.
    pub(crate) rest: Option<Scheme>,
    /// The scheme with the largest k among all stripes.
    pub(crate) widest: Option<Scheme>,
}

impl Weak {
    /// The number of weak stripes.
    #[must_use]
    pub fn stripes(&self) -> u64 {
        self.stripes.len() as u64
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.stripes.is_empty()
    }
}

/// Finds all weak data. With a `budget` in bytes, it finds only the weakest of the data that is worth recoding unasked.
pub(crate) async fn weak(session: &Session, state: &State, budget: Option<u64>) -> Result<Weak, SessionError> {
    session.scheme_choice().follow(state).await?;
    let needed = session.liveness().needed(state).await;
    let goal = session.scheme();
    let nodes = session.cluster().members().ring().len().max(goal.n());
    // An unknown stripe counts as the weakest, so that it is either moved or reported.
    let survived = |scheme: Option<Scheme>| scheme.map(|scheme| losses_survived(scheme, nodes));
    let mut found = Vec::new();
    let mut weakest = session.scheme_choice().signed_as(goal);
    let mut widest = None;
    let mut take = |stripe, live, facts: Option<Facts>| {
        let scheme = facts.map(|facts| facts.scheme);
        weakest = if scheme == Some(goal) { goal } else { weakest };
        widest = widest.into_iter().chain(scheme).max_by_key(|scheme| scheme.k());
        let is_too_wide = scheme.is_some_and(|it| it.k() > 1 && it.n() > nodes) && survived(scheme) == Some(goal.m());
        found.extend((is_too_wide || survived(scheme) < Some(goal.m())).then_some((scheme, stripe, live)));
    };
    session.liveness().each_stripe(&needed, &mut take).await;
    let mut weak = Weak { unread: needed.broken.len() as u64, widest, ..Weak::default() };
    drop(needed);
    found.sort_unstable_by_key(|(scheme, stripe, _)| (survived(*scheme), *stripe));
    for (scheme, stripe, live) in found {
        let bytes = weak.bytes + live;
        let is_due = |(old, budget)| is_worth_recoding(old, goal, nodes) && bytes <= budget;
        if scheme.is_none() && budget.is_some() {
            weak.unread += 1;
        } else if scheme.zip(budget).is_none_or(is_due) {
            weak.stripes.insert(stripe);
            weak.bytes = bytes;
        } else {
            weak.rest = weak.rest.or(scheme);
        }
    }
    weak.rest.get_or_insert(weakest);
    Ok(weak)
}

impl SchemeChoice<'_> {
    /// A warning with advice, if this device knows that older data has a weaker scheme, and may mend that.
    #[must_use]
    pub fn coding_doubt(self) -> Option<String> {
        let coded = self.weakest_known();
        let scheme = self.session.scheme();
        let nodes = self.session.cluster().members().ring().len();
        let matters = is_worth_recoding(coded, scheme, nodes) || self.chosen().is_some_and(|it| coded.m() < it.m());
        (matters && self.session.may_remove().is_ok()).then(|| {
            let bears = match losses_survived(coded, nodes) {
                0 => "is lost with any node that holds a part of it".to_string(),
                1 => "survives the loss of only one node".to_string(),
                losses => format!("survives the loss of only {losses} nodes"),
            };
            format!(
                "some older data is coded {coded} and {bears}: 'potluck vault recode --prune' converts it to \
                 {scheme}, like new data"
            )
        })
    }

    /// Fewest shards that a stripe of the vault has, as far as this device knows.
    #[must_use]
    pub fn fewest_shards(self) -> usize {
        let coded = self.session.inner.profile().coded.unwrap_or(self.session.scheme());
        coded.n().min(self.session.scheme().n())
    }

    /// Records that all data in the vault has this scheme or a stronger one.
    pub fn set_coded(self, scheme: Scheme) -> Result<(), SessionError> {
        self.session.change_profile(|profile| home::VaultSettings { coded: Some(scheme), ..profile })
    }

    /// Records the weakest scheme that a recode has left, also for this machine's nightly device.
    pub(crate) fn set_recoded(self, left: &Weak) -> Result<(), SessionError> {
        let scheme = left.rest.unwrap_or(self.session.scheme());
        self.session.folder().set_widest_coded(left.widest.unwrap_or(scheme))?;
        if let Some(nightly) = self.session.folder().nightly_device() {
            nightly.set_profile(&home::VaultSettings { coded: Some(scheme), ..nightly.profile()? })?;
        }
        self.set_coded(scheme)
    }

    /// The weakest scheme of the vault's data, as far as this machine knows.
    pub(crate) fn weakest_known(self) -> Scheme {
        self.session
            .folder()
            .weakest_coded(self.session.cluster().members().ring().len())
            .unwrap_or(self.session.scheme())
    }

    /// The weakest scheme in a state and its snapshots; `None` if no header is found.
    pub(crate) async fn weakest(self, state: &State) -> Result<Option<Scheme>, SessionError> {
        let mut needed = self.session.liveness().needed(state).await;
        let mut weakest = None::<Scheme>;
        if let Some(part) = needed.broken.pop() {
            return Err(part.why);
        }
        let mut take = |_, _, facts: Option<Facts>| {
            weakest = weakest.into_iter().chain(facts.map(|facts| facts.scheme)).min_by_key(|scheme| scheme.m());
        };
        self.session.liveness().each_stripe(&needed, &mut take).await;
        Ok(weakest)
    }
}

impl Maintenance<'_> {
    /// Finds the weak data of a state and its snapshots.
    pub async fn weak(self, state: &State) -> Result<Weak, SessionError> {
        weak(self.session, state, None).await
    }

    /// See [`weak`].
    pub(crate) async fn weak_within(self, state: &State, budget: Option<u64>) -> Result<Weak, SessionError> {
        weak(self.session, state, budget).await
    }
}

/// Moves weak data to the current scheme. Long runs make checkpoints, and [`Writer::commit`] commits the rest.
///
/// A concurrent commit may bring old locations back. Check with [`Session::weak`].
pub async fn recode(writer: &mut Writer, weak: &Weak, progress: &Progress) -> Result<Moved, SessionError> {
    recode_until(writer, weak, u64::MAX, progress).await
}

/// The same until this time of day, in milliseconds since 1970.
pub(crate) async fn recode_until(
    writer: &mut Writer,
    weak: &Weak,
    until_ms: u64,
    progress: &Progress,
) -> Result<Moved, SessionError> {
    writer.session.may_remove()?;
    // The scheme for a night with many sleepers would gain nothing.
    let cluster = writer.session.cluster();
    let scheme = writer.session.scheme();
    if writer.upload.scheme() != scheme {
        let up = cluster.count_takers();
        let admitted = cluster.members().ring().len();
        potluck_proto::scheme::fits(scheme, admitted)?;
        return Err(SessionError::TooFewUp { up, admitted, needed: scheme.degraded_minimum(), scheme });
    }
    progress.total.store(weak.bytes, Ordering::Relaxed);
    let moved =
        repack::vacate(writer, Vacating { leaving: &weak.stripes, lost: &HashSet::new(), until_ms }, progress).await?;
    // The index also has the weak stripes of forgotten snapshots, and no backup is to bring those back.
    if let Err(error) = writer.session.folder().forget_chunks() {
        tracing::warn!(%error, "the index of chunks cannot be removed");
    }
    Ok(moved)
}
