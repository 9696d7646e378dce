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

/// The most recent commits that a thorough search reads.
const MAX_SEARCHED_COMMITS: usize = 8192;

/// How far back to search for forgotten snapshots.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SearchDepth {
    /// Only recent commits, and at most `MAX_ANCESTORS`.
    Recent,
    /// The last `MAX_ANCESTORS` commits regardless of their age, and further recent ones.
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
    /// Returns the forgotten snapshots that a recent commit still lists, oldest first. Their data may be gone: see
    /// `restore_forgotten`.
    pub async fn forgotten(self, state: &State) -> Result<Vec<ListedSnapshot>, SessionError> {
        self.search_forgotten(state, SearchDepth::Thorough).await
    }

    /// Returns only the snapshots that were forgotten within the default trash period. This reads far fewer commits.
    pub(crate) async fn forgotten_recently(self, state: &State) -> Result<Vec<ListedSnapshot>, SessionError> {
        self.search_forgotten(state, SearchDepth::Recent).await
    }

    /// Walks the commit history breadth first, and collects the snapshots that `state` no longer lists.
    async fn search_forgotten(self, state: &State, depth: SearchDepth) -> Result<Vec<ListedSnapshot>, SessionError> {
        let is_thorough = depth == SearchDepth::Thorough;
        // The quick search reads through the catalog. Each commit would otherwise cost a round trip, and a gateway
        // makes many.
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
            let tree_id = commit.snapshots.as_ref().map(|root| root.id);
            if visited_trees.insert(tree_id) {
                let earlier = State { snapshots: commit.snapshots, source: reader.source.clone(), ..state.clone() };
                if let Ok(unseen) = self.session.snapshot_list().snapshots_except(&earlier, &seen_snapshots).await {
                    forgotten.extend(unseen.into_iter().filter(|listed| seen_snapshots.insert(listed.identity())));
                }
            }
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
    writer.working.needs_prune_protection = true;
    writer.insert_snapshot(forgotten.guest, None, forgotten.snapshot.clone().clipped()).await
}

/// Fails if part of a forgotten snapshot has been deleted. Otherwise places holds on its stripes.
pub async fn check_restorable(writer: &Writer, forgotten: &ListedSnapshot) -> Result<(), SessionError> {
    let session = &writer.session;
    let live_set_id = writer.working.live_set;
    if live_set_id.number == 0 {
        // The vault has never been pruned.
        return Ok(());
    }
    let data_gone = |bytes, example, silent_count| SessionError::SnapshotDataGone {
        snapshot: forgotten.id.clone(),
        bytes,
        example,
        away: silent_count,
    };
    let reader = session.catalog_reader();
    let files = vec![(TreeLabel::Files, forgotten.snapshot.files.clone())];
    let mut needed = session.liveness().survey_trees(&reader, files.clone()).await;
    match needed.unreadable.drain(..).next() {
        // A part of the snapshot's tree is gone, so the affected files and bytes are unknown.
        Some(part) if part.is_lost_metadata() => {
            let view = session.inner.cluster.members().view();
            let down_count = view.all_members().iter().filter(|node| !view.up.contains(*node)).count();
            return Err(data_gone(0, None, down_count));
        }
        Some(part) => return Err(part.error),
        None => {}
    }

    let live_set = session.liveness().live_set_of(live_set_id.number_and_hash()).await?;
    let unlisted: Vec<StripeId> = needed.footprint.stripes().filter(|stripe| !live_set.contains(stripe)).collect();
    // A hold takes shards out of the trash. If too few of them are left, every member would be notified of a data loss,
    // so check first.
    let missing = session.cluster().auditor().find_missing(&unlisted).await;
    let failed = if missing.stripes.is_empty() {
        session.liveness().try_hold(unlisted.into_iter(), live_set_id.number).await?
    } else {
        FailedHolds { stripes: missing.stripes.into_keys().collect(), silent_nodes: missing.silent }
    };
    if failed.stripes.is_empty() {
        return Ok(());
    }
    let example = first_file_in_stripes(&reader, files, &failed.stripes).await;
    let bytes = failed.stripes.iter().map(|stripe| needed.footprint.bytes_in(stripe)).sum();
    Err(data_gone(bytes, example, failed.silent_nodes.len()))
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
