//! Chooses which state of a copy is read. A sync program may have carried the newest state, but not yet its blocks.
//!
//! An earlier state counts only if it lacks less. The search ends at a state that lacks the same, so a lost old block
//! never hides the newer files. Nothing here reads the contents of a file. The rule: FORMAT.md, "Copy".

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::head::{Causality, SignedHead};
use potluck_proto::id::{HeadId, StripeId};

use crate::copy::{CopyError, Sources};
use crate::session::copies::update::UpdateError;
use crate::session::error::{is_loss, unless_lost};
use crate::session::read::traversal::{Broken, Traversal, Visit, Whose, mark_node};
use crate::session::{Session, State};
use crate::vault::tree::Subtree;
use crate::{dates, human};

/// How long the disks may take for one question, and the most blocks that a question is about.
const DEADLINE: Duration = Duration::from_secs(300);
const BLOCKS_AT_ONCE: usize = 256;

/// What the folders lack of a state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Shortfall {
    /// The heads whose commits cannot be merged.
    heads: BTreeSet<HeadId>,
    /// How many snapshots cannot be listed.
    snapshots: u64,
    /// How many files cannot be listed, or lack their list of chunks.
    files: u64,
    /// The missing blocks of all that can be listed.
    blocks: BTreeSet<StripeId>,
}

impl Shortfall {
    fn add(&mut self, broken: &Broken) {
        // A format that this program does not know is no reason to read older files.
        if is_loss(&broken.why) {
            let count = if broken.whose == Whose::Snapshots { &mut self.snapshots } else { &mut self.files };
            *count = count.saturating_add(broken.entries.max(1));
        }
    }

    fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Each kind of loss may hide any number of the next kind.
    fn severity(&self) -> impl Ord {
        (self.heads.len(), self.snapshots, self.files, self.blocks.len())
    }

    fn is_shared_by(&self, earlier: &Self) -> bool {
        (&self.heads, self.snapshots, self.files) == (&earlier.heads, earlier.snapshots, earlier.files)
            && self.blocks.is_subset(&earlier.blocks)
    }
}

/// A state whose trees have been read down to their [parts](crate::session::read::survey).
struct StateOutline {
    time_ms: u64,
    state: State,
    parts: Vec<(Whose, Subtree)>,
    /// What is lacking above the parts.
    shortfall: Shortfall,
}

/// Goes through the copies' states, from the newest to the oldest.
struct StateSearch<'a> {
    session: &'a Session,
    sources: &'a Arc<Sources>,
    /// The times of the states that are left.
    times: BTreeSet<u64>,
    /// The heads of the last state that was tried.
    heads: Vec<SignedHead>,
}

/// Sets the sources to their last complete state. Returns a warning if that is not the newest.
pub(super) async fn choose_state(session: &Session, sources: &Arc<Sources>) -> Result<Option<String>, UpdateError> {
    let mut search = StateSearch { session, sources, times: BTreeSet::new(), heads: Vec::new() };
    search.times = search.on_disk(Sources::times).await?;
    let Some(&newest_ms) = search.times.last().filter(|_| search.times.len() > 1) else { return Ok(None) };
    let first = search.next().await?;
    let is_newest_readable = first.as_ref().is_some_and(|it| it.time_ms == newest_ms && it.shortfall.is_empty());
    let chosen_ms = match first {
        Some(first) => search.best_from(first).await?,
        // The command then says what the newest state lacks.
        None => newest_ms,
    };
    search.on_disk(move |sources| sources.go_to(chosen_ms)).await?;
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
        // The history gives each head of a state a millisecond of its own.
        let after_ms = session.history().past().await.moments().last().map_or(newest_ms, |moment| moment.time_ms);
        warning += &format!(". 'potluck restore' with --at {} gets what is there of those", dates::exact(after_ms));
    }
    Ok(Some(warning))
}

impl StateSearch<'_> {
    /// The time of the state that is to be read: `newest`, or one of those that are left.
    async fn best_from(&mut self, newest: StateOutline) -> Result<u64, UpdateError> {
        let mut best_ms = newest.time_ms;
        let Some(mut earlier) = self.next().await? else { return Ok(best_ms) };
        // Nearly every copy is whole. Looking only at what has changed spares each command a walk of the whole vault.
        let known = earlier.parts.iter().map(|(_, part)| mark_node(part)).collect();
        if self.shortfall(&newest, &known).await?.is_empty() {
            return Ok(best_ms);
        }
        let mut least = self.shortfall(&newest, &HashSet::new()).await?;
        // An empty vault lacks nothing, and is of no use.
        while !earlier.parts.is_empty() || !earlier.shortfall.is_empty() {
            let shortfall = self.shortfall(&earlier, &HashSet::new()).await?;
            if least.is_shared_by(&shortfall) {
                break;
            }
            if shortfall.is_empty() {
                return Ok(earlier.time_ms);
            }
            if shortfall.severity() < least.severity() {
                best_ms = earlier.time_ms;
                least = shortfall;
            }
            let Some(next) = self.next().await? else { break };
            earlier = next;
        }
        Ok(best_ms)
    }

    /// The next state that has other heads, and that can be opened.
    async fn next(&mut self) -> Result<Option<StateOutline>, UpdateError> {
        while let Some(time_ms) = self.times.pop_last() {
            self.on_disk(move |sources| sources.go_to(time_ms)).await?;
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

    async fn outline(&self, time_ms: u64, state: State) -> StateOutline {
        let is_unmerged = |head: &&SignedHead| {
            state.lacks_commits()
                && matches!(head.vector.compare(&state.vector), Causality::After | Causality::Concurrent)
        };
        let heads = self.heads.iter().filter(is_unmerged).map(SignedHead::id).collect();
        let mut shortfall = Shortfall { heads, ..Shortfall::default() };
        let reader = self.session.reader(&state);
        let mut upper =
            Traversal::of(&self.session.inner.keys, state.root.clone(), state.snapshots.clone()).above_parts();
        while let Some(visit) = upper.next(&reader).await {
            if let Visit::Wrong(broken) = visit {
                shortfall.add(&broken);
            }
        }
        StateOutline { time_ms, state, parts: upper.into_parts(), shortfall }
    }

    /// What is lacking of a state, outside the parts whose fingerprints are `skipped`.
    async fn shortfall(&self, outline: &StateOutline, skipped: &HashSet<u128>) -> Result<Shortfall, UpdateError> {
        let parts = outline.parts.iter().filter(|(_, part)| !skipped.contains(&mark_node(part)));
        let trees = Vec::from_iter(parts.map(|(whose, part)| (whose.clone(), Some(part.clone()))));
        let survey = self.session.reader(&outline.state).survey(trees).await;
        let mut shortfall = outline.shortfall.clone();
        survey.broken.iter().for_each(|broken| shortfall.add(broken));
        let needed = Vec::from_iter(survey.footprint.iter().map(|(stripe, used)| (*stripe, used.bytes())));
        for batch in needed.chunks(BLOCKS_AT_ONCE) {
            let batch = batch.to_vec();
            let missing = self.on_disk(move |sources| {
                let missing = batch.into_iter().filter(|(stripe, bytes)| !sources.has(stripe, *bytes));
                Ok(Vec::from_iter(missing.map(|(stripe, _)| stripe)))
            });
            shortfall.blocks.extend(missing.await?);
        }
        Ok(shortfall)
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        ask: impl FnOnce(&Sources) -> Result<T, CopyError> + Send + 'static,
    ) -> Result<T, UpdateError> {
        let sources = self.sources.clone();
        let answer = tokio::time::timeout(DEADLINE, self.session.blocking(move || ask(&sources))).await;
        Ok(answer.map_err(|_| CopyError::Silent)???)
    }
}
