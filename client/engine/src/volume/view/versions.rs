//! The earlier versions of a mount's files, for `.snapshots/history`.
//!
//! The nodes are asked at the start, and then seldom. In between, each state that the mount leaves behind is added.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::id::Digest;
use tokio::time::Instant;

use crate::session::{Session, State};
use crate::vault::tree::Root;

/// How long the nodes' answer lasts, unless the vault is pruned.
const LASTS: Duration = Duration::from_secs(6 * 3600);

/// How long the nodes may hold up a start or a refresh. What was read by then is cached for the next attempt.
const PATIENCE: Duration = Duration::from_secs(1);

/// Time until that attempt.
const RETRY: Duration = Duration::from_secs(30);

/// Most versions. The nodes are asked again then, as they thin theirs.
const LIMIT: usize = 4096;

#[derive(Clone, Default)]
pub(super) struct Versions {
    /// By their times in milliseconds.
    pub(super) roots: Arc<BTreeMap<u64, Root>>,
    /// When to ask the nodes again, and the sweep at the last time.
    due: Option<(Instant, Option<Digest>)>,
}

fn differ(left: &State, right: &State) -> bool {
    left.root.as_ref().map(|root| root.id) != right.root.as_ref().map(|root| root.id)
}

impl Versions {
    /// The versions before `state`, given those before the `last` one.
    pub(super) async fn follow(mut self, session: &Session, last: Option<&State>, state: &State) -> Self {
        // A merge in memory has no tree on the nodes.
        let is_stored = |last: &&State| last.root.as_ref().is_some_and(|root| root.pointer.sealed().is_ok());
        if let Some(last) = last.filter(is_stored).filter(|last| differ(last, state) && self.roots.len() < LIMIT) {
            Arc::make_mut(&mut self.roots).insert(last.committed_ms, last.root.clone());
            self.due = self.due.filter(|_| self.roots.len() < LIMIT);
        }
        if state.is_recalled() || self.due.is_some_and(|(due, sweep)| Instant::now() < due && sweep == state.sweep) {
            return self;
        }
        let asked = tokio::time::timeout(PATIENCE, Box::pin(async { session.past().await.versions().await })).await;
        self.due = Some((Instant::now() + if asked.is_ok() { LASTS } else { RETRY }, state.sweep));
        if let Ok(mut all) = asked {
            all.pop_if(|newest| !differ(newest, state));
            self.roots =
                Arc::new(all.into_iter().filter(|it| it.files > 0).map(|it| (it.committed_ms, it.root)).collect());
        }
        self
    }
}
