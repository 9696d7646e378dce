//! Finds and restores forgotten snapshots.
//!
//! Forgetting only removes a snapshot from the newest commit. Earlier commits still list it, and its data stays on the
//! nodes until a prune has omitted it and the nodes have emptied their trash. Restoring it places *holds*, which make
//! the nodes keep its stripes although the last live set omits them.
//!
//! A commit is *recent* if it is younger than `PRUNED_READABLE_MS`, so that even a prune cannot have deleted it yet.

use std::collections::{BTreeSet, VecDeque};

use potluck_proto::id::StripeId;

use super::holds::FailedHolds;
use crate::session::history::ancestry::MAX_ANCESTORS;
use crate::session::history::merging::PRUNED_READABLE_MS;
use crate::session::maintenance::Maintenance;
use crate::session::read::traversal::{LabeledRoots, Traversal, TreeLabel, Visit};
use crate::session::write::writer::Writer;
use crate::session::{ListedSnapshot, Reader, Session, SessionError, State};
use crate::vault::commit::{Commit, RootPointer};

/// Maximum number of commits that a thorough search reads.
const MAX_SEARCHED_COMMITS: usize = 8192;

/// How far back to search for forgotten snapshots.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SearchDepth {
    /// Only recent commits, and at most `MAX_ANCESTORS` (256) of them.
    Recent,
    /// Up to `MAX_ANCESTORS` (256) commits of any age. Beyond those, only recent ones, up to `MAX_SEARCHED_COMMITS`.
    Thorough,
}

impl SearchDepth {
    /// Returns whether a search that has visited so many commits continues with the parents of a commit.
    fn continues(self, visited_count: usize, is_recent: bool) -> bool {
        match self {
            Self::Thorough => visited_count < MAX_ANCESTORS || (visited_count < MAX_SEARCHED_COMMITS && is_recent),
            Self::Recent => visited_count < MAX_ANCESTORS && is_recent,
        }
    }
}

impl Maintenance<'_> {
    /// Searches thoroughly for forgotten snapshots that an earlier commit still lists, and returns them oldest first.
    /// Their data may be gone: see `restore_forgotten`.
    pub async fn forgotten(self, state: &State) -> Result<Vec<ListedSnapshot>, SessionError> {
        self.search_forgotten(state, SearchDepth::Thorough).await
    }

    /// Returns only the forgotten snapshots that a recent commit lists. This reads far fewer commits.
    pub(crate) async fn forgotten_recently(self, state: &State) -> Result<Vec<ListedSnapshot>, SessionError> {
        self.search_forgotten(state, SearchDepth::Recent).await
    }

    /// Walks the commit history breadth first, and collects the snapshots that `state` no longer lists.
    async fn search_forgotten(self, state: &State, depth: SearchDepth) -> Result<Vec<ListedSnapshot>, SessionError> {
        let is_thorough = depth == SearchDepth::Thorough;
        // A `Recent` search reads through the catalog. Each commit would otherwise cost a round trip, and a gateway
        // makes many commits.
        let reader = if is_thorough { self.session.reader(state) } else { self.session.catalog_reader() };
        let keys = &self.session.inner.keys;
        let (current, _) = self.session.snapshot_list().readable(state).await?;
        let mut seen_snapshots: BTreeSet<_> = current.iter().map(ListedSnapshot::identity).collect();
        let mut queue = load_head_commits(self.session, &reader).await?;
        let recent_since_ms = self.session.now_ms().saturating_sub(PRUNED_READABLE_MS);
        // The head of a long inactive device lists snapshots that were forgotten long ago.
        queue.retain(|commit| is_thorough || commit.time_ms >= recent_since_ms);

        let mut visited_commits = BTreeSet::new();
        let mut visited_trees = BTreeSet::new();
        let mut forgotten = Vec::new();
        while let Some(commit) = queue.pop_front() {
            // Collect the commit's snapshots that neither `state` nor a commit visited earlier lists.
            let tree_id = commit.snapshots.as_ref().map(|root| root.id);
            if visited_trees.insert(tree_id) {
                let earlier = State { snapshots: commit.snapshots, source: reader.source.clone(), ..state.clone() };
                if let Ok(unseen) = self.session.snapshot_list().snapshots_except(&earlier, &seen_snapshots).await {
                    forgotten.extend(unseen.into_iter().filter(|listed| seen_snapshots.insert(listed.identity())));
                }
            }
            // Queue its parents, except for those that cannot be read.
            let is_recent = commit.time_ms >= recent_since_ms;
            for parent in &commit.parents {
                if depth.continues(visited_commits.len(), is_recent)
                    && visited_commits.insert(parent.commit.id)
                    && let Ok(older) = Commit::load(&reader, keys, &parent.commit).await
                {
                    queue.push_back(older);
                }
            }
        }
        forgotten.sort_by(|left, right| left.key.cmp(&right.key));
        Ok(forgotten)
    }
}

/// Loads the commits that the vault's current heads point to.
async fn load_head_commits(session: &Session, reader: &Reader) -> Result<VecDeque<Commit>, SessionError> {
    let keys = &session.inner.keys;
    let mut commits = VecDeque::new();
    for head in session.history().read_heads().await?.heads {
        let commit = async { Commit::load(reader, keys, &RootPointer::decrypt(keys, &head.root)?).await };
        match commit.await {
            Ok(commit) => commits.push_back(commit),
            // A guest's unreadable commit is already reported as a loss in the state.
            Err(_) if head.is_from_guest() => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(commits)
}

/// Restores a forgotten snapshot in the next commit. That commit fails if too little of the data is left;
/// `check_restorable` reports the missing data beforehand.
pub async fn restore_forgotten(
    writer: &mut Writer,
    forgotten: &ListedSnapshot,
) -> Result<ListedSnapshot, SessionError> {
    // Make the commit place holds, because the last live set may omit the snapshot's stripes.
    writer.working.needs_holds = true;
    let replaced_key = None;
    writer.insert_snapshot(forgotten.guest, replaced_key, forgotten.snapshot.clone().clipped()).await
}

/// Fails if part of a forgotten snapshot has been deleted. Otherwise places holds on its stripes at once, so that they
/// are still there when the restore is committed.
pub async fn check_restorable(writer: &Writer, forgotten: &ListedSnapshot) -> Result<(), SessionError> {
    let session = &writer.session;
    let live_set_id = writer.working.live_set;
    if live_set_id.number == 0 {
        // The vault has never been pruned.
        return Ok(());
    }

    // Find the snapshot's stripes.
    let reader = session.catalog_reader();
    let files = vec![(TreeLabel::Files, forgotten.snapshot.files.clone())];
    let mut needed = session.liveness().survey_trees(&reader, files.clone()).await;
    if let Some(first_unreadable) = needed.unreadable.drain(..).next() {
        if !first_unreadable.is_lost_metadata() {
            return Err(first_unreadable.error);
        }
        // A part of the snapshot's tree is gone, so the affected files and bytes are unknown. `bytes: 0` reports that.
        let view = session.inner.cluster.members().view();
        let absent_node_count = view.all_members().iter().filter(|node| !view.up.contains(*node)).count();
        let snapshot = forgotten.id.clone();
        return Err(SessionError::SnapshotDataGone { snapshot, bytes: 0, example: None, away: absent_node_count });
    }

    // Place holds on those that the last live set omits.
    let live_set = session.liveness().load_live_set(live_set_id.hash).await?;
    let unlisted: Vec<StripeId> = needed.footprint.stripes().filter(|stripe| !live_set.contains(stripe)).collect();
    let failed = hold_if_all_exist(session, unlisted, live_set_id.number).await?;
    if failed.stripes.is_empty() {
        return Ok(());
    }
    let example = first_file_in_stripes(&reader, files, &failed.stripes).await;
    let bytes = failed.stripes.iter().map(|stripe| needed.footprint.bytes_in(stripe)).sum();
    let absent_node_count = failed.silent_nodes.len();
    Err(SessionError::SnapshotDataGone { snapshot: forgotten.id.clone(), bytes, example, away: absent_node_count })
}

/// Places holds on the stripes, unless one of them has too few shards left. Returns the stripes that cannot be held.
async fn hold_if_all_exist(
    session: &Session,
    stripes: Vec<StripeId>,
    live_set_number: u64,
) -> Result<FailedHolds, SessionError> {
    // A hold takes shards out of the trash, so their stripe counts as needed again. If too few of them are left, the
    // nodes would report it as lost and every member would be notified. So check first.
    let missing = session.cluster().auditor().find_missing(&stripes).await;
    if !missing.stripes.is_empty() {
        return Ok(FailedHolds { stripes: missing.stripes.into_keys().collect(), silent_nodes: missing.silent });
    }
    session.liveness().try_hold(stripes.into_iter(), live_set_number).await
}

/// Returns the path of the first file in `trees` that has a chunk in one of these stripes.
async fn first_file_in_stripes(reader: &Reader, trees: LabeledRoots, stripes: &BTreeSet<StripeId>) -> Option<String> {
    let mut traversal = Traversal::of_roots(reader.keys(), trees);
    while let Some(visit) = traversal.next(reader).await {
        if let (Some(location), Visit::Chunk(path, _)) = (visit.location(), visit)
            && stripes.contains(&location.stripe)
        {
            return Some(String::from_utf8_lossy(&path).into_owned());
        }
    }
    None
}
