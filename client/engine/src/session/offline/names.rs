//! Completes the *offline state*, which is the state that a mount shows while the cluster is unreachable. This fetches
//! the *names* (tree nodes and chunk lists) of all live files into the catalog, and then makes that state durable.
//!
//! A tree is fetched in *parts*: subtrees of about a thousand files, each identified by a hash (its *fingerprint*).
//!
//! A mount does this for every state that it reads. Any other session does it after its own commits, in the background
//! and when it closes. The cost is proportional to what has changed.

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
use crate::session::read::fetch::MetadataSource;
use crate::session::read::traversal::{Traversal, TreeLabel, Visit, node_fingerprint};
use crate::session::{SessionError, State, is_loss};

/// The number of tree parts that are fetched concurrently. A few saturate a slow link without starving programs that
/// read from the mount.
const CONCURRENT_PARTS: usize = 4;

/// A run of commits completes the offline state at most this often, because that syncs the disk.
const FETCH_INTERVAL: Duration = Duration::from_secs(1);

/// How long a closing session keeps fetching names. The next commit or mount continues from there.
const CLOSING_TIMEOUT: Duration = Duration::from_secs(30);

/// A session's progress in fetching names.
#[derive(Default)]
pub(crate) struct NameFetcher {
    fetched: tokio::sync::Mutex<FetchedNames>,
    pending: Mutex<PendingNames>,
    /// Set if a mount fetches the names instead. It decides itself how long that may delay unmounting.
    is_left_to_mount: AtomicBool,
}

/// What the catalog is known to contain.
#[derive(Default)]
struct FetchedNames {
    /// The fingerprints of the completely fetched [parts](crate::session::read::survey).
    parts: HashSet<u128>,
    /// The heads of the last state that was fetched completely.
    heads: Vec<SignedHead>,
}

/// The work that remains after this session's commits.
#[derive(Default)]
struct PendingNames {
    /// The heads of this session's last commit.
    heads: Vec<SignedHead>,
    /// The task that fetches their names, unless it has ended.
    task: Option<JoinHandle<()>>,
}

fn are_same(left: &[SignedHead], right: &[SignedHead]) -> bool {
    left.iter().map(SignedHead::id).eq(right.iter().map(SignedHead::id))
}

impl<'a> Offline<'a> {
    /// Fetches the names of a state that was read from the cluster, and makes it the offline state. After an error, the
    /// next call continues where this one stopped.
    pub(crate) async fn fetch_names(self, state: &State) -> Result<(), SessionError> {
        if !self.has_offline_state() {
            return Ok(());
        }
        self.fetch_names_of(&state.newest_heads).await
    }

    /// Turns the background fetching off. The caller must then call `fetch_names` after this session's commits.
    pub(crate) fn leave_names_to_mount(self) {
        self.session.inner.names.is_left_to_mount.store(true, Ordering::Relaxed);
    }

    /// Schedules fetching the names of these heads in the background.
    pub(super) fn fetch_names_soon(self, heads: Vec<SignedHead>) {
        let fetcher = &self.session.inner.names;
        if fetcher.is_left_to_mount.load(Ordering::Relaxed) {
            return;
        }
        let mut pending = fetcher.pending.lock();
        pending.heads = heads;
        if pending.task.is_none() {
            let session = self.session.clone();
            pending.task = Some(tokio::spawn(async move { session.offline().fetch_names_in_background().await }));
        }
    }

    /// Fetches the names of the last commit after a pause, and repeats that for as long as further commits arrive.
    async fn fetch_names_in_background(self) {
        loop {
            tokio::time::sleep(FETCH_INTERVAL).await;
            let heads = self.session.inner.names.pending.lock().heads.clone();
            self.try_fetch_names_of(&heads).await;
            let mut pending = self.session.inner.names.pending.lock();
            if are_same(&pending.heads, &heads) {
                pending.task = None;
                return;
            }
        }
    }

    /// Fetches the names of this session's last commit, within a timeout. Called when the session closes.
    pub(crate) async fn finish_names(self) {
        let PendingNames { heads, task } = std::mem::take(&mut *self.session.inner.names.pending.lock());
        if let Some(task) = task {
            task.abort();
        }
        if !heads.is_empty() && tokio::time::timeout(CLOSING_TIMEOUT, self.try_fetch_names_of(&heads)).await.is_err() {
            tracing::info!("no time is left to fetch all names for offline mounts");
        }
    }

    async fn try_fetch_names_of(self, heads: &[SignedHead]) {
        if let Err(error) = self.fetch_names_of(heads).await {
            tracing::info!(%error, "cannot fetch all names for offline mounts");
        }
    }

    /// Fetches the names of the state with these heads, and makes it the durable offline state.
    fn fetch_names_of(self, heads: &'a [SignedHead]) -> BoxFuture<'a, Result<(), SessionError>> {
        Box::pin(async move {
            let mut fetched = self.session.inner.names.fetched.lock().await;
            if heads.is_empty() || are_same(heads, &fetched.heads) {
                return Ok(());
            }
            let state = self.state_from_heads(heads.to_vec(), MetadataSource::Catalog).await?;
            self.fetch_tree(&state, &mut fetched.parts).await?;
            self.save_durable_heads(heads.to_vec()).await?;
            fetched.heads = heads.to_vec();
            Ok(())
        })
    }

    /// Fetches the parts of the state's file tree whose fingerprints are not in `fetched`, and updates that set.
    async fn fetch_tree(self, state: &State, fetched: &mut HashSet<u128>) -> Result<(), SessionError> {
        let reader = &self.session.reader(state);
        let mut upper = Traversal::over(reader.keys(), vec![(TreeLabel::Files, state.root.clone())]).collecting_parts();
        while let Some(visit) = upper.next(reader).await {
            if let Visit::Unreadable(part) = visit {
                self.ignore_permanent_loss(part.error)?;
            }
        }
        let mut parts = upper.into_parts();
        let fingerprints = HashSet::<u128>::from_iter(parts.iter().map(|(_, part)| node_fingerprint(part)));
        fetched.retain(|fingerprint| fingerprints.contains(fingerprint));
        parts.retain(|(_, part)| !fetched.contains(&node_fingerprint(part)));

        // Surveying a part fetches it. The catalog caches the result only after the part's objects, so a later session
        // need not walk that part again.
        let surveys = Vec::from_iter(parts.into_iter().map(|part| reader.survey_part(part)));
        let mut surveys = stream::iter(surveys).buffer_unordered(CONCURRENT_PARTS);
        let mut result = Ok(());
        while let Some((fingerprint, survey)) = surveys.next().await {
            match survey.broken.into_iter().try_for_each(|part| self.ignore_permanent_loss(part.error)) {
                Ok(()) => _ = fetched.insert(fingerprint),
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// Ignores a loss while all nodes answer. Such a loss is permanent, and must not block the other names.
    fn ignore_permanent_loss(self, why: SessionError) -> Result<(), SessionError> {
        if is_loss(&why) && self.session.cluster().unresponsive_nodes().is_empty() { Ok(()) } else { Err(why) }
    }

    /// Returns the stripes whose metadata must stay in the catalog even after a prune has dropped them: those of the
    /// offline state, and of the states on which mounts have uncommitted changes, as far as the catalog has them.
    pub(crate) fn stripes_needed_offline(self) -> BoxFuture<'a, BTreeSet<StripeId>> {
        Box::pin(async move {
            let mut stripes = BTreeSet::new();
            let mut trees = Vec::new();
            for heads in self.offline_heads().into_iter().chain(self.all_pinned_heads()) {
                let Ok((state, origin)) = self.state_and_origin_from_heads(heads, MetadataSource::CatalogOnly).await
                else {
                    continue;
                };
                stripes.extend(origin.stripes);
                if trees.contains(&state.root) {
                    continue;
                }
                let survey = self.session.reader(&state).survey(vec![(TreeLabel::Files, state.root.clone())]).await;
                stripes.extend(survey.footprint.iter().filter(|(_, used)| used.has_objects).map(|(stripe, _)| *stripe));
                trees.push(state.root);
            }
            stripes
        })
    }
}
