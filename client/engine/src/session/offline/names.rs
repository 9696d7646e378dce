//! Completes the offline state: fetches the names of all live files into the catalog, and makes that state durable.
//!
//! A mount does that for every state that it reads. Any other session does it after its own commits, in the background
//! and when it closes. The work follows what has changed.

use std::collections::{BTreeSet, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use potluck_proto::head::SignedHead;
use potluck_proto::id::StripeId;
use potluck_proto::sync::Mutex;
use tokio::task::JoinHandle;

use super::Offline;
use crate::session::read::fetch::Source;
use crate::session::read::traversal::{Traversal, Visit, Whose, mark_node};
use crate::session::{SessionError, State, is_loss};

/// Parts of a tree that are fetched at once. A few fill a slow connection, and leave programs their turn.
const PARTS: usize = 4;

/// A run of commits completes the offline state at most this often, because that syncs the disk.
const INTERVAL: Duration = Duration::from_secs(1);

/// How long a closing session still fetches names. The next commit or mount continues from there.
const CLOSING_DEADLINE: Duration = Duration::from_secs(30);

/// A session's work on the offline state.
#[derive(Default)]
pub(crate) struct NameKeeper {
    fetched: tokio::sync::Mutex<Fetched>,
    pending: Mutex<Pending>,
    /// A mount fetches the names, and decides itself how long that may delay its end.
    is_left_to_mount: AtomicBool,
}

/// What the catalog is known to have.
#[derive(Default)]
struct Fetched {
    /// The fingerprints of whole [parts](crate::session::read::survey).
    parts: HashSet<u128>,
    /// The heads of the last state that was fetched whole.
    heads: Vec<SignedHead>,
}

#[derive(Default)]
struct Pending {
    /// The heads of this session's last commit.
    heads: Vec<SignedHead>,
    /// The task that fetches their names, unless it has ended.
    task: Option<JoinHandle<()>>,
}

fn are_same(left: &[SignedHead], right: &[SignedHead]) -> bool {
    left.iter().map(SignedHead::id).eq(right.iter().map(SignedHead::id))
}

impl<'a> Offline<'a> {
    /// Makes a state that was read from the cluster the offline one. After an error, the next call goes on from there.
    pub(crate) async fn fetch_names(self, state: &State) -> Result<(), SessionError> {
        if !self.has_offline_state() {
            return Ok(());
        }
        self.fetch_names_of(&state.newest_heads).await
    }

    /// From now on, the caller calls [`Session::fetch_names`] after this session's commits.
    pub(crate) fn leave_names_to_mount(self) {
        self.session.inner.names.is_left_to_mount.store(true, Ordering::Relaxed);
    }

    pub(super) fn fetch_names_soon(self, heads: Vec<SignedHead>) {
        let keeper = &self.session.inner.names;
        if keeper.is_left_to_mount.load(Ordering::Relaxed) {
            return;
        }
        let mut pending = keeper.pending.lock();
        pending.heads = heads;
        if pending.task.is_none() {
            let session = self.session.clone();
            pending.task = Some(tokio::spawn(async move { session.offline().fetch_names_in_background().await }));
        }
    }

    async fn fetch_names_in_background(self) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let heads = self.session.inner.names.pending.lock().heads.clone();
            self.try_fetch_names_of(&heads).await;
            let mut pending = self.session.inner.names.pending.lock();
            if are_same(&pending.heads, &heads) {
                pending.task = None;
                return;
            }
        }
    }

    /// Completes the state of this session's last commit, within a deadline.
    pub(crate) async fn finish_names(self) {
        let Pending { heads, task } = std::mem::take(&mut *self.session.inner.names.pending.lock());
        if let Some(task) = task {
            task.abort();
        }
        if !heads.is_empty() && tokio::time::timeout(CLOSING_DEADLINE, self.try_fetch_names_of(&heads)).await.is_err() {
            tracing::info!("no time is left to fetch all names for offline mounts");
        }
    }

    async fn try_fetch_names_of(self, heads: &[SignedHead]) {
        if let Err(error) = self.fetch_names_of(heads).await {
            tracing::info!(%error, "cannot fetch all names for offline mounts");
        }
    }

    fn fetch_names_of(self, heads: &'a [SignedHead]) -> BoxFuture<'a, Result<(), SessionError>> {
        Box::pin(async move {
            let mut fetched = self.session.inner.names.fetched.lock().await;
            if heads.is_empty() || are_same(heads, &fetched.heads) {
                return Ok(());
            }
            let state = self.recalled(heads.to_vec(), Source::Catalog).await?;
            self.fetch_tree(&state, &mut fetched.parts).await?;
            self.keep_complete_heads(heads.to_vec()).await?;
            fetched.heads = heads.to_vec();
            Ok(())
        })
    }

    async fn fetch_tree(self, state: &State, fetched: &mut HashSet<u128>) -> Result<(), SessionError> {
        let reader = &self.session.reader(state);
        let mut upper = Traversal::over(reader.keys(), vec![(Whose::Files, state.root.clone())]).above_parts();
        while let Some(visit) = upper.next(reader).await {
            if let Visit::Wrong(part) = visit {
                self.unless_lost_for_good(part.why)?;
            }
        }
        let mut parts = upper.into_parts();
        let marks = HashSet::<u128>::from_iter(parts.iter().map(|(_, part)| mark_node(part)));
        fetched.retain(|mark| marks.contains(mark));
        parts.retain(|(_, part)| !fetched.contains(&mark_node(part)));

        // The catalog gets a part's footprint only after its objects, so a later session need not walk that part again.
        let surveys = Vec::from_iter(parts.into_iter().map(|part| reader.survey_part(part)));
        let mut surveys = stream::iter(surveys).buffer_unordered(PARTS);
        let mut result = Ok(());
        while let Some((mark, survey)) = surveys.next().await {
            match survey.broken.into_iter().try_for_each(|part| self.unless_lost_for_good(part.why)) {
                Ok(()) => _ = fetched.insert(mark),
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// What is lost for good must not hold the other names back.
    fn unless_lost_for_good(self, why: SessionError) -> Result<(), SessionError> {
        if is_loss(&why) && self.session.cluster().silent().is_empty() { Ok(()) } else { Err(why) }
    }

    /// The stripes whose objects a live set must leave in the catalog: those of the offline state and of the stagings'
    /// bases, as far as the catalog has them.
    pub(crate) fn stripes_needed_offline(self) -> BoxFuture<'a, BTreeSet<StripeId>> {
        Box::pin(async move {
            let mut stripes = BTreeSet::new();
            let mut trees = Vec::new();
            for heads in self.offline_heads().into_iter().chain(self.all_pinned_heads()) {
                let Ok((state, origin)) = self.recalled_with_origin(heads, Source::CatalogOnly).await else { continue };
                stripes.extend(origin.stripes);
                if trees.contains(&state.root) {
                    continue;
                }
                let survey = self.session.reader(&state).survey(vec![(Whose::Files, state.root.clone())]).await;
                stripes.extend(survey.footprint.iter().filter(|(_, used)| used.has_objects).map(|(stripe, _)| *stripe));
                trees.push(state.root);
            }
            stripes
        })
    }
}
