//! Detects a malicious prune: one whose live set omits stripes that the vault still needs.
//!
//! An honest client never publishes such a live set, but a thief who has a device's key could, in order to destroy the
//! backups. The nodes delete the omitted stripes only after the vault's deletion grace period. Until then the stripes
//! are *endangered*, and the user can be warned in time.
//!
//! A tree node whose bytes are invalid is counted too, because it hides which stripes are needed below it.

use std::collections::BTreeSet;

use potluck_proto::id::Digest;
use potluck_proto::live_set::LiveSet;

use crate::session::liveness::MAX_RESTARTS;
use crate::session::maintenance::Maintenance;
use crate::session::read::traversal::all_trees;
use crate::session::{Session, SessionError, State};

impl Maintenance<'_> {
    /// Counts the endangered stripes of a state, plus its invalid tree nodes. If the vault was pruned after `state`,
    /// the newest state is examined instead.
    pub async fn count_endangered(self, state: &State) -> Result<u64, SessionError> {
        Box::pin(count_with_restarts(self.session, state)).await
    }
}

/// Implements `Maintenance::count_endangered`.
async fn count_with_restarts(session: &Session, state: &State) -> Result<u64, SessionError> {
    if session.access().lock_status().grace_period.is_zero() {
        // Nodes then act on a live set at once, so no stripe is ever waiting.
        return Ok(0);
    }
    let mut state = state.clone();
    let mut restarts = 0;
    loop {
        let count = count_in_state(session, &state).await;
        if count == 0 || restarts == MAX_RESTARTS {
            return Ok(count);
        }
        // An honest prune that came after `state` may omit its stripes too.
        let Some(newer) = session.liveness().newer_state_if_pruned(&state).await else { return Ok(count) };
        state = newer;
        restarts += 1;
    }
}

/// Counts the stripes of exactly this state that await deletion, plus its invalid tree nodes.
async fn count_in_state(session: &Session, state: &State) -> u64 {
    let live_set_hashes = live_sets_in_grace_period(session).await;
    if live_set_hashes.is_empty() {
        return 0;
    }
    // The survey's footprint lists every stripe that the trees reference.
    let survey = session.reader(state).with_catalog().survey(all_trees(&state.root, &state.snapshots)).await;
    let invalid_tree_nodes =
        survey.unreadable.iter().filter(|item| matches!(item.error, SessionError::Vault(_))).count() as u64;
    // Only a stripe that one of those live sets omits can be awaiting deletion. If a live set cannot be read, any
    // stripe may be.
    let mut suspects = BTreeSet::new();
    for hash in live_set_hashes {
        match read_untrusted_live_set(session, hash).await {
            Some(live_set) => {
                suspects.extend(session.liveness().unlisted_stripes(&live_set, survey.footprint.stripes()))
            }
            None => suspects.extend(survey.footprint.stripes()),
        }
    }
    invalid_tree_nodes + session.cluster().auditor().count_in_grace_period(&Vec::from_iter(suspects)).await
}

/// Asks the nodes for the hashes of the live sets whose grace period they are timing.
async fn live_sets_in_grace_period(session: &Session) -> BTreeSet<Digest> {
    // Announcing the number 0 announces no live set, and only queries the nodes.
    let no_live_set = 0;
    let mut hashes = BTreeSet::new();
    for reply in session.liveness().announce_live_set(no_live_set).await {
        let is_grace_period_running = reply.delay_elapsed.is_some();
        if is_grace_period_running {
            let live_set_hash = Digest::from_slice(&reply.list).unwrap_or_default();
            hashes.insert(live_set_hash);
        }
    }
    hashes
}

/// Reads a live set without saving it in the catalog, since a thief may have written it.
async fn read_untrusted_live_set(session: &Session, hash: Digest) -> Option<LiveSet> {
    match session.inner.fetcher.catalog().live_set(&hash) {
        Some(cached) => Some(cached),
        None => session.liveness().fetch_live_set(hash).await.ok(),
    }
}
