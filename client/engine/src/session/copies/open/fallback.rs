//! Chooses which state of a *copy* (a replica of a vault in a local folder) to read. Each update of the copy saves one
//! *state*: the vault's heads at that time. A sync program may have transferred the newest state but not yet its
//! stripes, and then an earlier state is more useful.
//!
//! An earlier state is chosen only if less of it is missing. The search ends at a state that is missing the same data,
//! so a lost old stripe never hides the newer files. No file contents are read. The rule is specified in FORMAT.md,
//! "Copy".

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::head::{Causality, SignedHead};
use potluck_proto::id::{HeadId, StripeId};

use crate::copy::{CopyError, FolderSources};
use crate::session::copies::update::CopyUpdateError;
use crate::session::error::{is_loss, unless_lost};
use crate::session::read::traversal::{Traversal, TreeLabel, UnreadablePart, Visit, node_fingerprint};
use crate::session::{Session, State};
use crate::vault::tree::Subtree;
use crate::{dates, human};

/// How long one query of the disks may take.
const QUERY_TIMEOUT: Duration = Duration::from_secs(300);

/// The most stripes that one query checks.
const QUERY_BATCH: usize = 256;

/// The parts of a state that are missing from the folders.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct MissingData {
    /// The heads whose commits cannot be merged.
    heads: BTreeSet<HeadId>,
    /// How many snapshots cannot be listed.
    snapshots: u64,
    /// How many files cannot be listed, or lack their list of chunks.
    files: u64,
    /// The missing stripes of the files that can be listed.
    stripes: BTreeSet<StripeId>,
}

impl MissingData {
    /// Counts the entries below an unreadable tree node as missing.
    fn add(&mut self, broken: &UnreadablePart) {
        // An unknown format is not a loss, and no reason to read older files.
        if is_loss(&broken.error) {
            let count = if broken.tree == TreeLabel::Snapshots { &mut self.snapshots } else { &mut self.files };
            *count = count.saturating_add(broken.entries.max(1));
        }
    }

    fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns a sort key that is greater for a worse loss. Each kind of loss may hide any number of losses of the next
    /// kind.
    fn severity(&self) -> impl Ord {
        (self.heads.len(), self.snapshots, self.files, self.stripes.len())
    }

    /// Returns whether the `earlier` state is missing at least the same data.
    fn is_shared_by(&self, earlier: &Self) -> bool {
        (&self.heads, self.snapshots, self.files) == (&earlier.heads, earlier.snapshots, earlier.files)
            && self.stripes.is_subset(&earlier.stripes)
    }
}

/// A state of which only the upper tree levels have been read.
struct StateOutline {
    time_ms: u64,
    state: State,
    /// The unread subtrees below those levels, each with about a thousand files.
    parts: Vec<(TreeLabel, Subtree)>,
    /// What is missing above the parts.
    shortfall: MissingData,
}

/// Iterates over the copies' states, from the newest to the oldest.
struct StateSearch<'a> {
    session: &'a Session,
    sources: &'a Arc<FolderSources>,
    /// The times of the states that have not been tried yet.
    times: BTreeSet<u64>,
    /// The heads of the last state that was tried.
    heads: Vec<SignedHead>,
}

/// Points the sources at their last complete state. Returns a warning if that is not the newest.
pub(super) async fn choose_state(
    session: &Session,
    sources: &Arc<FolderSources>,
) -> Result<Option<String>, CopyUpdateError> {
    let mut search = StateSearch { session, sources, times: BTreeSet::new(), heads: Vec::new() };
    search.times = search.on_disk(FolderSources::times).await?;
    if search.times.len() <= 1 {
        return Ok(None);
    }
    let Some(&newest_ms) = search.times.last() else { return Ok(None) };
    let first = search.next().await?;
    let is_newest_readable = first.as_ref().is_some_and(|it| it.time_ms == newest_ms && it.shortfall.is_empty());
    let chosen_ms = match first {
        Some(first) => search.best_from(first).await?,
        // No state can be opened. The command will then report what is missing from the newest.
        None => newest_ms,
    };
    search.on_disk(move |sources| sources.select_time(chosen_ms)).await?;
    if chosen_ms == newest_ms {
        return Ok(None);
    }

    let mut warning = format!(
        "the copy's newest state, of {}, is incomplete: some of its blocks are missing or damaged. The state of {} \
         counts instead, without the later backups",
        human::date(newest_ms),
        human::date(chosen_ms)
    );
    if is_newest_readable {
        // Find a time for `--at` that includes all heads of the newest state. The history gives each of them a
        // millisecond of its own.
        let after_ms = session.history().past().await.moments().last().map_or(newest_ms, |moment| moment.time_ms);
        warning += &format!(". 'potluck restore' with --at {} gets what is there of those", dates::exact(after_ms));
    }
    Ok(Some(warning))
}

impl StateSearch<'_> {
    /// Returns the time of the state to read: that of `newest`, or of one of the remaining states.
    async fn best_from(&mut self, newest: StateOutline) -> Result<u64, CopyUpdateError> {
        let mut best_ms = newest.time_ms;
        let Some(mut earlier) = self.next().await? else { return Ok(best_ms) };
        // Nearly every copy is complete. Checking only what has changed saves each command a walk of the whole vault.
        let known = earlier.parts.iter().map(|(_, part)| node_fingerprint(part)).collect();
        if self.shortfall(&newest, &known).await?.is_empty() {
            return Ok(best_ms);
        }
        let mut best_shortfall = self.shortfall(&newest, &HashSet::new()).await?;
        // Stop at an empty state: nothing of it is missing, but it is of no use.
        while !earlier.parts.is_empty() || !earlier.shortfall.is_empty() {
            let shortfall = self.shortfall(&earlier, &HashSet::new()).await?;
            if best_shortfall.is_shared_by(&shortfall) {
                break;
            }
            if shortfall.is_empty() {
                return Ok(earlier.time_ms);
            }
            if shortfall.severity() < best_shortfall.severity() {
                best_ms = earlier.time_ms;
                best_shortfall = shortfall;
            }
            let Some(next) = self.next().await? else { break };
            earlier = next;
        }
        Ok(best_ms)
    }

    /// Returns the next older state that has different heads and can be opened.
    async fn next(&mut self) -> Result<Option<StateOutline>, CopyUpdateError> {
        while let Some(time_ms) = self.times.pop_last() {
            self.on_disk(move |sources| sources.select_time(time_ms)).await?;
            let read = self.session.history().read_heads().await?;
            if read.heads.is_empty() || read.heads == self.heads {
                continue;
            }
            self.heads.clone_from(&read.heads);
            if let Some(state) = unless_lost(self.session.history().state_of(&read).await)? {
                return Ok(Some(self.outline(time_ms, state).await));
            }
        }
        Ok(None)
    }

    /// Reads the upper levels of a state's trees, and records what is missing there.
    async fn outline(&self, time_ms: u64, state: State) -> StateOutline {
        let is_unmerged = |head: &&SignedHead| {
            state.lacks_commits()
                && matches!(head.vector.compare(&state.vector), Causality::After | Causality::Concurrent)
        };
        let heads = self.heads.iter().filter(is_unmerged).map(SignedHead::id).collect();
        let mut shortfall = MissingData { heads, ..MissingData::default() };
        let reader = self.session.reader(&state);
        let mut upper =
            Traversal::of(&self.session.inner.keys, state.root.clone(), state.snapshots.clone()).collecting_parts();
        while let Some(visit) = upper.next(&reader).await {
            if let Visit::Unreadable(broken) = visit {
                shortfall.add(&broken);
            }
        }
        StateOutline { time_ms, state, parts: upper.into_parts(), shortfall }
    }

    /// Returns what is missing from a state, ignoring the parts whose fingerprints are in `skipped`.
    async fn shortfall(&self, outline: &StateOutline, skipped: &HashSet<u128>) -> Result<MissingData, CopyUpdateError> {
        let parts = outline.parts.iter().filter(|(_, part)| !skipped.contains(&node_fingerprint(part)));
        let trees = Vec::from_iter(parts.map(|(whose, part)| (whose.clone(), Some(part.clone()))));
        let survey = self.session.reader(&outline.state).survey(trees).await;
        let mut shortfall = outline.shortfall.clone();
        for broken in &survey.broken {
            shortfall.add(broken);
        }
        let needed = Vec::from_iter(survey.footprint.iter().map(|(stripe, used)| (*stripe, used.bytes())));
        for batch in needed.chunks(QUERY_BATCH) {
            let batch = batch.to_vec();
            let missing = self.on_disk(move |sources| {
                let missing = batch.into_iter().filter(|(stripe, bytes)| !sources.has(stripe, *bytes));
                Ok(Vec::from_iter(missing.map(|(stripe, _)| stripe)))
            });
            shortfall.stripes.extend(missing.await?);
        }
        Ok(shortfall)
    }

    /// Runs a blocking query of the folders, with a timeout in case a disk hangs.
    async fn on_disk<T: Send + 'static>(
        &self,
        ask: impl FnOnce(&FolderSources) -> Result<T, CopyError> + Send + 'static,
    ) -> Result<T, CopyUpdateError> {
        let sources = self.sources.clone();
        let answer = tokio::time::timeout(QUERY_TIMEOUT, self.session.blocking(move || ask(&sources))).await;
        Ok(answer.map_err(|_| CopyError::SourceUnresponsive)???)
    }
}
