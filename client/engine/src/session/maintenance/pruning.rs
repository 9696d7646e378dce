//! Pruning frees the space that no file or snapshot needs. Forgotten snapshots can be restored until it is freed.
//!
//! A prune first *repacks* stripes that are mostly dead, meaning that little of their data is still referenced: it
//! moves that data into new stripes. It then writes a live set, which lists the stripes to keep, and a head that names
//! the live set. The nodes delete all other stripes (see `potluck_proto::live_set`), except for those that are newer
//! than the live set.
//!
//! Concurrent writers are not blocked. A writer that finds a newer live set places a *hold* on the stripes that it
//! needs and that the live set omits, so that the nodes keep them. It does so before it commits
//! (`Writer::protect_from_prune`).
//!
//! A prune also keeps the stripes of *gifts*, which are files that the user has shared with another member.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::atomic::Ordering;

use futures_util::StreamExt;
use potluck_proto::id::{Digest, NodeId, StripeId};
use potluck_proto::live_set::LiveSet;
use potluck_proto::wire;

use super::repack::RepackJob;
use super::{Maintenance, repack};
use crate::cluster::ReadError;
use crate::local::catalog::stripes::StripeFacts;
use crate::local::erasures::Erasures;
use crate::session::capacity::{SparseStripe, worth_moving};
use crate::session::gifts::record;
use crate::session::gifts::record::{GiftRecord, PinnedGifts};
use crate::session::history::ancestry::MAX_ANCESTORS;
use crate::session::history::merging::{PRUNED_READABLE_MS, UnmergedCause, refuse_newer};
use crate::session::liveness::{Liveness, MAX_RESTARTS};
use crate::session::read::footprint::Footprint;
use crate::session::read::traversal::{LabeledRoots, Traversal, TreeLabel, UnreadablePart, Visit, all_trees};
use crate::session::write::outcome::CommitResult;
use crate::session::write::unpublished;
use crate::session::write::writer::Writer;
use crate::session::{
    ListedSnapshot, Progress, Reader, RepackReport, Session, SessionError, State, VaultLosses, is_loss,
};
use crate::vault::commit::{Commit, RootPointer};
use crate::vault::entry::ChunkRef;
use crate::vault::{VaultError, unwritable};

/// The most commits that a search for forgotten snapshots reads within `PRUNED_READABLE_MS`. A thorough search reads
/// the last `MAX_ANCESTORS` commits regardless of their age.
const MAX_SEARCHED_COMMITS: usize = 8192;

/// Stripes per hold request.
const HOLD_BATCH: usize = 128;

/// Attempts per hold, since a busy node's proof may be late.
const HOLD_ATTEMPTS: usize = 3;

/// What a prune will do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PrunePlan {
    /// Stripes that files and snapshots need.
    pub stripes: u64,
    /// Live bytes in them: compressed and deduplicated, before coding.
    pub needed: u64,
    /// Bytes of all of their shards, on all nodes together.
    pub on_nodes: u64,
    /// Mostly dead stripes to repack.
    sparse: HashSet<StripeId>,
    /// Stripes that no node knows. Their tree nodes may still be readable if identical ones are stored elsewhere.
    lost: HashSet<StripeId>,
    /// Some of the needed data cannot be read now.
    pub(crate) lacks_data: bool,
    /// Bytes to move.
    pub bytes_to_move: u64,
    /// Bytes freed by repacking.
    pub freed: u64,
    /// Dead bytes left for a later prune, because there is not enough free space to repack their stripes now.
    pub postponed: u64,
    /// Unreadable parts of files and snapshots. The stripes below them are unknown, so a prune would lose them
    /// permanently. See `losses::drop_lost_parts`.
    pub losses: VaultLosses,
}

/// The stripes on which a hold could not be placed.
#[derive(Default)]
struct FailedHolds {
    /// Stripes with too few shards left.
    stripes: BTreeSet<StripeId>,
    /// Nodes that did not answer and may hold more shards.
    silent: BTreeSet<NodeId>,
}

/// The result of a prune.
#[derive(Debug)]
pub struct PruneReport {
    /// The commit.
    pub(crate) committed: CommitResult,
    /// What was moved.
    pub moved: RepackReport,
    /// The live set's number.
    pub live_set: u64,
}

/// How far back to search for forgotten snapshots.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SearchDepth {
    /// Only commits from within the trash period.
    Recent,
    /// Older commits too. See `MAX_SEARCHED_COMMITS`.
    Thorough,
}
impl Maintenance<'_> {
    /// Counts the stripes of a state that nodes will delete when the running grace period ends, although the state
    /// still needs them. Invalid tree nodes count too.
    ///
    /// Only a tampered client prunes that way. If the vault was pruned after `state`, the newest state is examined
    /// instead.
    pub async fn endangered_parts(self, state: &State) -> Result<u64, SessionError> {
        Box::pin(count_endangered_parts(self.session, state)).await
    }

    /// Returns the bytes that backups have added within the last grace period, or 0 if the snapshots cannot be listed.
    pub(crate) async fn growth_in_grace_period(self, state: &State) -> u64 {
        self.recent_backup_sizes(state).await.into_iter().fold(0, u64::saturating_add)
    }

    /// Like `growth_in_grace_period`, but leaves out the largest backup, which may be the initial one.
    pub(crate) async fn steady_growth(self, state: &State) -> u64 {
        let mut added = self.recent_backup_sizes(state).await;
        added.sort_unstable();
        added.into_iter().rev().skip(1).fold(0, u64::saturating_add)
    }

    /// Returns the bytes added by each backup within the last grace period.
    async fn recent_backup_sizes(self, state: &State) -> Vec<u64> {
        let since_ms =
            self.session.now_ms().saturating_sub(self.session.access().lock_status().grace_period.as_millis() as u64);
        let (kept, _) = self.session.snapshot_list().readable(state).await.unwrap_or_default();
        let recent = kept.iter().filter(|kept| kept.snapshot.time_ms > since_ms);
        recent.map(|kept| kept.snapshot.new_bytes).collect()
    }

    /// Plans a prune. A stripe is repacked if more than the fraction `dead` (0 to 1) of it is dead.
    pub async fn plan_prune(self, state: &State, dead: f64) -> Result<PrunePlan, SessionError> {
        let needed = self.session.liveness().needed(state).await;
        let mut plan = PrunePlan { losses: self.losses(state, &needed.broken).await?, ..PrunePlan::default() };
        let mut sparse = Vec::new();
        plan.lacks_data = needed.lacks_data;
        // Stripes that still hold erased files are repacked, however little of them is dead.
        let erased: HashSet<StripeId> =
            Erasures::of(self.session.folder()).stripes.iter().flat_map(|id| id.parse()).collect();
        // Repacking a stripe that a gift needs would free nothing.
        let pinned = PinnedGifts::load(self.session, GiftRecord::list_open(self.session, state).await?).await.stripes();
        let mut add_stripe = |stripe, live: u64, facts: Option<StripeFacts>| {
            plan.stripes += 1;
            plan.needed += live;
            // An unavailable stripe stays where it is.
            let Some(StripeFacts { scheme, data_len, shard_len, .. }) = facts else {
                plan.lost.insert(stripe);
                return;
            };
            plan.on_nodes += u64::from(shard_len) * scheme.n() as u64;
            let unused = u64::from(data_len).saturating_sub(live);
            let is_sparse = unused as f64 > dead * f64::from(data_len) && !pinned.contains(&stripe);
            if is_sparse || erased.contains(&stripe) {
                sparse.push(SparseStripe { stripe, live, dead: unused });
            }
        };
        self.session.liveness().for_each_stripe(&needed, &mut add_stripe).await;

        let room = if sparse.is_empty() {
            0
        } else {
            self.session.capacity().repack_budget(self.growth_in_grace_period(state).await).await
        };
        plan.postponed = sparse.iter().map(|sparse| sparse.dead).sum();
        for SparseStripe { stripe, live, dead } in worth_moving(sparse, room) {
            plan.sparse.insert(stripe);
            plan.bytes_to_move += live;
            plan.freed += dead;
            plan.postponed -= dead;
        }
        Ok(plan)
    }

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
        let same = ListedSnapshot::identity;
        let mut known: BTreeSet<_> = self.session.snapshot_list().readable(state).await?.0.iter().map(same).collect();
        let mut commits: VecDeque<Commit> = VecDeque::new();
        for head in self.session.history().read_heads().await?.heads {
            let commit = async { Commit::load(&reader, keys, &RootPointer::open(keys, &head.root)?).await };
            match commit.await {
                Ok(commit) => commits.push_back(commit),
                // A guest's unreadable commit is already reported as a loss in the state.
                Err(_) if head.is_from_guest() => {}
                Err(error) => return Err(error.into()),
            }
        }

        let mut visited = BTreeSet::new();
        let mut trees = BTreeSet::new();
        let mut forgotten = Vec::new();
        let since = self.session.now_ms().saturating_sub(PRUNED_READABLE_MS);
        // The head of a long inactive device lists snapshots that were forgotten long ago.
        commits.retain(|head| is_thorough || head.time_ms >= since);
        while let Some(commit) = commits.pop_front() {
            let tree = commit.snapshots.as_ref().map(|root| root.id);
            if trees.insert(tree) {
                let earlier = State { snapshots: commit.snapshots, source: reader.source.clone(), ..state.clone() };
                if let Ok(listed) = self.session.snapshot_list().snapshots_except(&earlier, &known).await {
                    forgotten.extend(listed.into_iter().filter(|kept| known.insert(same(kept))));
                }
            }
            for parent in &commit.parents {
                // Commits older than the trash period have been deleted.
                let is_recent = commit.time_ms >= since;
                let is_in_range = match depth {
                    SearchDepth::Thorough => {
                        visited.len() < MAX_ANCESTORS || (visited.len() < MAX_SEARCHED_COMMITS && is_recent)
                    }
                    SearchDepth::Recent => visited.len() < MAX_ANCESTORS && is_recent,
                };
                if is_in_range
                    && visited.insert(parent.commit.id)
                    && let Ok(older) = Commit::load(&reader, keys, &parent.commit).await
                {
                    commits.push_back(older);
                }
            }
        }
        forgotten.sort_by(|left, right| left.key.cmp(&right.key));
        Ok(forgotten)
    }
}

impl Liveness<'_> {
    /// Announces the live set with this number to all reachable nodes. Each replies with the live set that it applies,
    /// and its progress.
    pub async fn follow_live_set(self, live_set: u64) -> Vec<wire::FollowLiveSetReply> {
        self.session.inner.cluster.auditor().follow_live_set(self.session.vault_id(), live_set).await
    }

    /// Places a hold on stripes, so that they survive a live set that does not list them.
    pub(crate) async fn hold(self, stripes: impl Iterator<Item = StripeId>, live_set: u64) -> Result<(), SessionError> {
        let lost = self.hold_remaining(stripes, live_set).await?;
        if lost.stripes.is_empty() {
            Ok(())
        } else {
            Err(SessionError::PrunedConcurrently { stripes: lost.stripes.len() })
        }
    }

    /// Like `hold`, but returns the stripes with too few shards left instead of failing. Nodes that are short of space
    /// may already be deleting a stripe, so a hold requires as many shards as a new write does.
    async fn hold_remaining(
        self,
        stripes: impl Iterator<Item = StripeId>,
        live_set: u64,
    ) -> Result<FailedHolds, SessionError> {
        // The stripes that are older than the live set, each with the number of shards that it needs.
        let mut required_shards = BTreeMap::new();
        let mut lost = FailedHolds::default();
        let mut headers = self.headers(stripes.collect());
        while let Some((stripe, header)) = headers.next().await {
            match header {
                // A stripe that was written under this live set or a later one survives it without a hold.
                Ok(header) if header.born >= live_set => {}
                Ok(header) => _ = required_shards.insert(stripe, header.scheme.degraded_minimum()),
                Err(ReadError::NotFound { .. }) => _ = lost.stripes.insert(stripe),
                Err(error) => return Err(error.into()),
            }
        }

        let mut stripes: Vec<StripeId> = required_shards.keys().copied().collect();
        for batch in stripes.chunks(HOLD_BATCH) {
            let mut lacking = batch.to_vec();
            for _ in 0..HOLD_ATTEMPTS {
                lost.silent.clear();
                let proved =
                    self.session.inner.cluster.auditor().prove_held(&lacking, Some(live_set), &mut lost.silent).await;
                lacking.retain(|stripe| {
                    proved.get(stripe).map_or(0, |proved| proved.shards.len()) < required_shards[stripe]
                });
                if lacking.is_empty() {
                    break;
                }
            }
            lost.stripes.extend(lacking);
        }
        stripes.retain(|stripe| !lost.stripes.contains(stripe));
        self.session.inner.cluster.writer().enroll_held(self.session.vault_id(), &stripes, live_set).await;
        Ok(lost)
    }
}

/// Implements `Maintenance::endangered_parts`.
async fn count_endangered_parts(session: &Session, state: &State) -> Result<u64, SessionError> {
    if session.access().lock_status().grace_period.is_zero() {
        return Ok(0);
    }
    let mut state = state.clone();
    let mut overtaken = 0;
    loop {
        let parts = count_unreferenced_parts(session, &state).await;
        if parts == 0 || overtaken == MAX_RESTARTS {
            return Ok(parts);
        }
        let Some(newer) = session.liveness().pruned_since(&state).await else { return Ok(parts) };
        state = newer;
        overtaken += 1;
    }
}

/// Counts the stripes of a state that the nodes' current live sets omit, plus its invalid tree nodes.
async fn count_unreferenced_parts(session: &Session, state: &State) -> u64 {
    // Live set 0 announces nothing, and only queries the nodes.
    let waiting = session.liveness().follow_live_set(0).await.into_iter().filter(|reply| reply.delay_elapsed.is_some());
    let lists = BTreeSet::from_iter(waiting.map(|reply| Digest::from_slice(&reply.list).unwrap_or_default()));
    if lists.is_empty() {
        return 0;
    }
    let survey = session.reader(state).with_catalog().survey(all_trees(&state.root, &state.snapshots)).await;
    let invalid_parts = survey.broken.iter().filter(|part| matches!(part.error, SessionError::Vault(_))).count() as u64;
    // Only a stripe that one of those live sets omits can be awaiting deletion. A thief may have written them, so they
    // are not saved in the catalog.
    let mut suspects = BTreeSet::new();
    for list in lists {
        let live_set = match session.inner.fetcher.catalog().live_set(&list) {
            Some(cached) => Some(cached),
            None => session.liveness().fetch_live_set(list).await.ok(),
        };
        match live_set {
            Some(live_set) => {
                suspects.extend(session.liveness().unlisted_stripes(&live_set, survey.footprint.stripes()))
            }
            None => suspects.extend(survey.footprint.stripes()),
        }
    }
    invalid_parts + session.cluster().auditor().count_in_grace_period(&Vec::from_iter(suspects)).await
}

impl Writer {
    /// Flushes, and returns the trees of the next commit with a reader for them.
    pub(in crate::session) async fn stored_trees(
        &mut self,
        progress: &Progress,
    ) -> Result<(Reader, LabeledRoots), SessionError> {
        self.apply_changes().await?;
        self.upload.flush(progress).await?;
        self.resolve_roots()?;
        Ok((self.session.catalog_reader(), all_trees(&self.working.files, &self.working.snapshots)))
    }

    /// Places holds so that the next commit's stripes survive the live set that the commit names. This is needed when
    /// some of them come from a state that was older than that live set.
    pub(crate) async fn protect_from_prune(&mut self, progress: &Progress) -> Result<(), SessionError> {
        let (number, _) = self.working.live_set;
        if number > 0 {
            let needed = needed_footprint(self, progress).await?;
            self.upload.set_live_set(number);
            let live_set = self.session.liveness().live_set_of(self.working.live_set).await?;
            let unlisted = self.session.liveness().unlisted_stripes(&live_set, needed.stripes());
            // A writer that accepts losses may ignore failed holds, provided that all nodes answer.
            if self.allows_lost_data && self.session.cluster().auditor().find_missing(&unlisted).await.silent.is_empty()
            {
                self.session.liveness().hold_remaining(unlisted.into_iter(), number).await?;
            } else {
                self.session.liveness().hold(unlisted.into_iter(), number).await?;
            }
            // A gift may have been created during that prune. A lost gift must not block all commits, so lost stripes
            // are ignored here.
            let mut pinned = PinnedGifts::load(&self.session, Box::pin(self.gifts()).await?).await.stripes();
            pinned.retain(|stripe| !live_set.contains(stripe));
            if !pinned.is_empty() {
                self.session.liveness().hold_remaining(pinned.into_iter(), number).await?;
            }
        }
        // If the job still holds references to older chunks, its next commit needs protection again.
        self.working.has_mixed_live_sets = self.references_old_chunks;
        Ok(())
    }
}

/// Commits any pending merge of other devices' states, and returns the state to plan from.
pub async fn commit_pending_merge(writer: &mut Writer) -> Result<&State, SessionError> {
    writer.checkpoint(&Progress::default()).await?;
    Ok(&writer.base)
}

/// Returns whether the next commit would have the same files as the writer's base state.
pub(crate) fn has_files_of_base(writer: &Writer) -> bool {
    let [base, next] = [&writer.base.root, &writer.working.files].map(|root| root.as_ref().map(|root| root.id));
    base == next
}

/// Executes a plan: repacks, commits, and has the nodes free the dead stripes. Those stay in the trash for some days
/// (see `Maintenance::forgotten`).
///
/// Fails if any unreadable part has not been dropped first.
pub async fn prune(writer: Writer, plan: &PrunePlan, progress: &Progress) -> Result<PruneReport, SessionError> {
    Ok(prune_and_list_gifts(writer, plan, progress).await?.0)
}

/// Like `prune`, but also returns the gifts whose stripes were kept.
pub(crate) async fn prune_and_list_gifts(
    mut writer: Writer,
    plan: &PrunePlan,
    progress: &Progress,
) -> Result<(PruneReport, PinnedGifts), SessionError> {
    writer.session.may_remove()?;
    refuse_newer(&writer.working.unmerged_guests, "a backup of another device")?;
    if writer.working.unmerged_guests.iter().any(|unheard| unheard.cause == UnmergedCause::Blocked) {
        // The lost part of the snapshot list that blocked their merge may have been dropped since, so try again.
        // Forgetting when the heads were read makes the checkpoint read and merge them again.
        writer.heads_read_at = None;
        writer.allows_lost_data = true;
        writer.checkpoint(progress).await?;
        writer.allows_lost_data = false;
    }
    if let Some(unheard) = writer.working.unmerged_guests.first() {
        return Err(SessionError::UnmergedCommit(unheard.to_string()));
    }

    writer.upload.set_live_set(writer.working.live_set.0 + 1);
    progress.total.store(plan.bytes_to_move, Ordering::Relaxed);
    let moved = repack::repack_stripes(
        &mut writer,
        RepackJob { stripes: &plan.sparse, lost: &plan.lost, until_ms: u64::MAX },
        progress,
    )
    .await?;

    // Others may have pruned meanwhile. Everything written from now on, including the list, survives this live set.
    let number = writer.working.live_set.0 + 1;
    writer.upload.set_live_set(number);
    let gifts = Box::pin(record::prune_gifts(&mut writer)).await?;
    Box::pin(unpublished::publish_abandoned_uploads(&mut writer)).await?;
    let mut alive = live_stripes(&mut writer, progress).await?;
    alive.extend(gifts.stripes());
    let listing = LiveSet::new(number, &alive);
    let list = listing.encode();
    LiveSet::decode(&list).map_err(unwritable("the list of live blocks"))?;
    let list = writer.upload.put_plain(list).await?;

    writer.working.live_set = (number, Digest(list.0));
    writer.dirty = true;
    writer.has_moved_data = true;
    // This lock pauses the commits of gateways on this computer, which could otherwise win every race against ours.
    let claim = writer.session.inner.folder.claim_live_set();
    writer.checkpoint(progress).await?;
    drop(claim);
    let live_set = writer.working.live_set.0;
    let session = writer.session.clone();
    // The commit may have merged a concurrent prune, whose live set then replaces ours.
    let is_followed = writer.working.live_set.1 == Digest(list.0);
    let committed = writer.commit().await?;
    if is_followed {
        session.liveness().follow_in_catalog(Digest(list.0), listing).await?;
    }
    Ok((PruneReport { committed, moved, live_set }, gifts))
}

/// Restores a forgotten snapshot in the next commit. That commit fails if too little of the data is left;
/// `check_restorable` reports the missing data beforehand.
pub async fn restore_forgotten(
    writer: &mut Writer,
    forgotten: &ListedSnapshot,
) -> Result<ListedSnapshot, SessionError> {
    // Make the commit place holds, because the last live set may omit the snapshot's stripes.
    writer.working.has_mixed_live_sets = true;
    writer.insert_snapshot(forgotten.by, None, forgotten.snapshot.clone().clipped()).await
}

/// Fails if part of a forgotten snapshot has been deleted. Otherwise places a hold on its stripes.
pub async fn check_restorable(writer: &Writer, forgotten: &ListedSnapshot) -> Result<(), SessionError> {
    let (number, _) = writer.working.live_set;
    if number == 0 {
        return Ok(());
    }
    let too_late =
        |bytes, example, away| SessionError::SnapshotDataGone { snapshot: forgotten.id.clone(), bytes, example, away };
    let reader = writer.session.catalog_reader();
    let files = vec![(TreeLabel::Files, forgotten.snapshot.files.clone())];
    let mut needed = writer.session.liveness().needed_by(&reader, files.clone()).await;
    match needed.broken.drain(..).next() {
        Some(broken) if broken.is_node() => {
            let view = writer.session.inner.cluster.members().view();
            return Err(too_late(0, None, view.holders().iter().filter(|node| !view.up.contains(*node)).count()));
        }
        Some(broken) => return Err(broken.error),
        None => {}
    }

    let live_set = writer.session.liveness().live_set_of(writer.working.live_set).await?;
    let unlisted: Vec<StripeId> = needed.footprint.stripes().filter(|stripe| !live_set.contains(stripe)).collect();
    // A hold takes shards out of the trash. If too few of them are left, every member would be notified of a data loss,
    // so check first.
    let missing = writer.session.cluster().auditor().find_missing(&unlisted).await;
    let lost = if missing.stripes.is_empty() {
        writer.session.liveness().hold_remaining(unlisted.into_iter(), number).await?
    } else {
        FailedHolds { stripes: missing.stripes.into_keys().collect(), silent: missing.silent }
    };
    if lost.stripes.is_empty() {
        return Ok(());
    }
    // Find one affected file to name in the error.
    let mut traversal = Traversal::over(reader.keys(), files);
    let mut example = None;
    while example.is_none()
        && let Some(visited) = traversal.next(&reader).await
    {
        if let (Some(at), Visit::Chunk(path, _)) = (visited.location(), visited) {
            example = lost.stripes.contains(&at.stripe).then(|| String::from_utf8_lossy(&path).into_owned());
        }
    }
    let bytes = lost.stripes.iter().map(|stripe| needed.footprint.bytes_in(stripe)).sum();
    Err(too_late(bytes, example, lost.silent.len()))
}

/// Places a hold on whatever is left of the next commit's stripes. This is for a commit that replaces a lost state,
/// when it is unknown which of them the last live set has moved to the trash.
pub(crate) async fn hold_all(writer: &mut Writer) -> Result<(), SessionError> {
    let needed = needed_footprint(writer, &Progress::default()).await?;
    writer.session.liveness().hold_remaining(needed.stripes(), writer.working.live_set.0).await.map(drop)
}

/// Flushes, and returns the stripes that the next commit needs.
async fn needed_footprint(writer: &mut Writer, progress: &Progress) -> Result<Footprint, SessionError> {
    let (reader, trees) = writer.stored_trees(progress).await?;
    let survey = reader.survey(trees).await;
    fail_unless_tolerated(writer, survey.broken).await.map(|()| survey.footprint)
}

/// Returns the stripes for a new live set.
///
/// Nodes delete whatever the live set omits, so this does not trust the footprints cached in the catalog. It walks all
/// trees, and verifies each tree node and chunk list against the hash in its parent.
pub(crate) async fn live_stripes(writer: &mut Writer, progress: &Progress) -> Result<BTreeSet<StripeId>, SessionError> {
    let (reader, trees) = writer.stored_trees(progress).await?;
    // Survey the trees first, only because that fetches in batches what the catalog lacks.
    drop(reader.survey(trees.clone()).await);
    let mut traversal = Traversal::over(reader.keys(), trees);
    let mut alive = BTreeSet::new();
    let mut broken = Vec::new();
    while let Some(visited) = traversal.next(&reader).await {
        match visited {
            Visit::Object(pointer) | Visit::Chunk(_, ChunkRef { pointer, .. }) => {
                alive.insert(pointer.sealed().map_err(VaultError::from)?.stripe);
            }
            Visit::Entry => {}
            Visit::Unreadable(part) => broken.push(part),
        }
    }
    fail_unless_tolerated(writer, broken).await.map(|()| alive)
}

/// Fails on any unreadable part, because the stripes below it are unknown. A writer that accepts partial data
/// (`allows_lost_data`) tolerates losses that appear permanent.
async fn fail_unless_tolerated(writer: &Writer, broken: Vec<UnreadablePart>) -> Result<(), SessionError> {
    let mut lost = HashMap::new();
    let mut why = None;
    for part in broken {
        let Some(object) = part.object.filter(|_| writer.allows_lost_data && is_loss(&part.error)) else {
            return Err(part.error);
        };
        lost.insert(object, matches!(part.error, SessionError::Read(_)));
        why = Some(part.error);
    }
    let Some(why) = why else { return Ok(()) };
    let (away, passing) = writer.session.maintenance().probe_lost_objects(&lost).await;
    // The loss is not certain if an object is available again, or a node that was not declared lost does not answer.
    if passing || away > writer.session.maintenance().lost_node_count() { Err(why) } else { Ok(()) }
}
