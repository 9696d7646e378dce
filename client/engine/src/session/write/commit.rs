//! Commits a `Writer`'s changes, which atomically makes them the vault's newest state.
//!
//! The order is: store the data, store the tree and the commit, sync this device's counter, write the head to a quorum.
//! Concurrent commits are merged in, so no acknowledged commit is lost.
//!
//! Each head carries a version vector. A writer owns one entry of it, identified by a random *number*, and increments
//! that entry's *counter* with each commit. A *checkpoint* is a commit after which the writer stays open.
//!
//! The saved counter is *clean* if every head sent under its number was acknowledged. Otherwise the next writer picks a
//! new number. A writer's `base` is the state that it last read or committed, and `working` is the one that it will
//! commit.

use std::time::Duration;

use futures_util::future::BoxFuture;
use potluck_proto::head::{ABANDONED_DATA_SLOT, ACCEPTED_LOSSES_SLOT, Causality, Head, SignedHead, VersionVector};
use potluck_proto::id::VaultId;
use rand::{Rng, RngExt};
use tokio::time::Instant;

use super::outcome::CommitResult;
use super::rollback_guard::HEADS_MAX_AGE;
use super::writer::Writer;
use crate::cluster::{StaleReason, WriteHeadError};
use crate::local::home::WriterCounter;
use crate::session::history::merging::tree_ids;
use crate::session::history::state::{Freshness, Heads};
use crate::session::offline::CommitEffect;
use crate::session::outage::RetryDeadline;
use crate::session::write::{dedup, scheme_choice};
use crate::session::{CommitStamp, Progress, SessionError};
use crate::vault::commit::{Commit, PARENTS_LIMIT, RootPointer};
use crate::vault::tree::{Root, Subtree};
use crate::vault::{NodeStore, tree, unwritable};

/// Maximum attempts at a commit that keeps losing the race against other writers.
const MAX_ATTEMPTS: u32 = 8;

/// Longest backoff before the second attempt. It grows with each attempt.
const BACKOFF_STEP: Duration = Duration::from_millis(250);

/// Shortest interval between saves of the newest seen state during a run of commits.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

impl Writer {
    /// Commits, making all changes visible to everyone. Returns the totals of this writer, including its checkpoints.
    ///
    /// After an error nothing is visible, except that after [`SessionError::Head`] the whole new state may yet appear.
    pub async fn commit(mut self) -> Result<CommitResult, SessionError> {
        let last = commit_through_outage(&mut self).await?;
        save_deferred_state(&mut self)?;
        Ok(last.with_earlier(self.checkpoint_totals.take()))
    }

    /// Commits the changes so far and keeps the writer open. Long uploads do this every ten minutes. It may be retried
    /// after an error, unless storing data failed.
    pub async fn checkpoint(&mut self, progress: &Progress) -> Result<CommitResult, SessionError> {
        let committed = commit_pending(self, progress).await?;
        self.checkpoint_totals = Some(committed.clone().with_earlier(self.checkpoint_totals.take()));
        Ok(committed)
    }

    /// Checkpoints a long-running job. Errors after which a later commit may still succeed are only logged.
    pub(crate) async fn try_checkpoint(&mut self, progress: &Progress) -> Result<(), SessionError> {
        // Make each commit protect its stripes from concurrent prunes. The job references old chunks that are in no
        // tree yet, so protecting one commit does not cover them.
        self.references_old_chunks = true;
        match self.checkpoint_if_due(Duration::ZERO, progress).await {
            Err(error) if !error.may_commit_later() => return Err(error),
            Err(error) => tracing::info!(%error, "a checkpoint has failed: the next one includes its work"),
            Ok(_) => {}
        }
        Ok(())
    }

    /// Accepts in the next commit that earlier commits may be lost for good ([`crate::State::behind`]). Commands
    /// stop warning about it until a new loss occurs.
    pub fn accept_loss(&mut self) {
        if std::mem::take(&mut self.base.behind) {
            // The count of accepted losses is kept in a reserved entry of the version vector.
            let accepted = self.working.vector.get(ACCEPTED_LOSSES_SLOT);
            self.working.vector.set(ACCEPTED_LOSSES_SLOT, accepted.saturating_add(1));
            self.dirty = true;
        }
    }

    /// Records in the next commit that lost data was abandoned. A copy of the vault may still have that data, and must
    /// not drop it without the user's consent.
    pub(crate) fn record_abandoned_data(&mut self) {
        self.working.vector.set(ABANDONED_DATA_SLOT, self.working.vector.get(ABANDONED_DATA_SLOT).saturating_add(1));
    }

    /// Commits even if nothing changed, which makes this device known as a writer.
    pub(in crate::session) async fn force_commit(mut self) -> Result<CommitResult, SessionError> {
        self.dirty = true;
        self.commit().await
    }

    /// Merges commits that other devices have made in the meantime.
    pub(super) async fn merge_heads(&mut self, newest: &Heads) -> Result<(), SessionError> {
        let session = self.session.clone();
        if session.is_guest() {
            session.history().follow_owners(&mut self.working, &newest.heads).await;
            drop_adopted(self, newest).await?;
        }
        let mut new_heads = session.history().superseded_heads(&newest.heads);
        new_heads.retain(|head| !self.working.includes(head));
        if new_heads.is_empty() {
            return Ok(());
        }
        if !session.is_guest() && new_heads.iter().any(|head| head.is_from_guest()) {
            // Merge the guests' replaced heads too. Once our head includes a guest's current head, replicas drop those.
            let mut former = session.history().former_heads(&newest.heads).await;
            former.retain(|head| !self.working.includes(head));
            new_heads.splice(..0, former);
        }
        self.upload.set_index_complete(false);
        let theirs = session.history().merge(&mut self.upload, &mut self.working, &new_heads).await?;
        // The merge may have changed any directory, so forget the one that was last checked.
        self.open_dir = bytes::Bytes::new();
        // If we add nothing to their state, there is nothing to commit, provided that a quorum has it. It may be our
        // own head, which too few replicas accepted.
        self.dirty = self.has_moved_data
            || newest.stale.is_some()
            || self.working.parents.len() > 1
            || tree_ids(&self.working.files, &self.working.snapshots) != theirs;
        Ok(())
    }

    /// Points the tree roots at their stripes' ids, now that the stripes are stored.
    pub(in crate::session) fn resolve_roots(&mut self) -> Result<(), SessionError> {
        let files = self.resolved_root(&self.working.files)?;
        let snapshots = self.resolved_root(&self.working.snapshots)?;
        self.working.files = files;
        self.working.snapshots = snapshots;
        Ok(())
    }

    /// Returns `root` with its stripe's id filled in. The stripe must have been stored.
    pub(in crate::session) fn resolved_root(&self, root: &Root) -> Result<Root, SessionError> {
        let Some(root) = root else { return Ok(None) };
        let pointer = self.upload.resolve(&root.pointer).map_err(crate::vault::VaultError::from)?;
        Ok(Some(Subtree { pointer: pointer.into(), ..root.clone() }))
    }
}

/// Commits, and retries until the outage timeout while too few replicas are reachable.
async fn commit_through_outage(writer: &mut Writer) -> Result<CommitResult, SessionError> {
    let outage = writer.session.inner.outage.clone();
    let mut until = RetryDeadline::default();
    let mut before = None;
    loop {
        match commit_pending(writer, &Progress::default()).await {
            Err(error @ SessionError::Head(WriteHeadError::TooFew { .. })) if outage.has_time(&mut until) => {
                tracing::info!(%error, "too few nodes can be reached: retrying the commit");
                before = Some(error);
                outage.pause().await;
            }
            Err(SessionError::NoQuorum(stale)) if outage.has_time(&mut until) => {
                tracing::info!(%stale, "the state that the commit builds on is not confirmed: retrying");
                outage.pause().await;
            }
            Err(error @ SessionError::RolledBack { .. }) => return Err(error),
            // Prefer the earlier error: it warns that the head may still appear.
            Err(error) => return Err(before.unwrap_or(error)),
            Ok(committed) => return Ok(committed),
        }
    }
}

/// Commits all pending changes, and marks their chunks as committed in the index.
fn commit_pending<'a>(
    writer: &'a mut Writer,
    progress: &'a Progress,
) -> BoxFuture<'a, Result<CommitResult, SessionError>> {
    Box::pin(async {
        let committed = flush_and_commit(writer, progress).await?;
        dedup::mark_chunks_committed(writer).await;
        Ok(committed)
    })
}

/// Flushes the pending changes, then merges concurrent heads and tries to commit until an attempt succeeds.
async fn flush_and_commit(writer: &mut Writer, progress: &Progress) -> Result<CommitResult, SessionError> {
    writer.apply_changes().await?;
    // Flush the data first, before racing other writers.
    writer.upload.flush_most(progress).await?;

    let has_fresh_heads = writer.heads_read_at.take().is_some_and(|read_at| read_at.elapsed() < HEADS_MAX_AGE);
    let mut newest =
        if has_fresh_heads { None } else { Some(writer.rollback_guard.read_heads(&writer.session).await?) };
    // The number of heads concurrent with our last acknowledged one.
    let mut acknowledged = None;
    for attempt in 1..=MAX_ATTEMPTS {
        if let Some(newest) = &newest {
            writer.merge_heads(newest).await?;
        }
        if !writer.dirty {
            // There is nothing to write. If an earlier attempt went unacknowledged, its head has reached a quorum
            // since, so the vault did change.
            let unchanged = !std::mem::take(&mut writer.unacknowledged);
            if !unchanged {
                writer.unsaved_seen = Some((writer.working.vector.clone(), writer.working.time_ms));
                advance_offline_state(writer, newest.map(|newest| newest.heads).unwrap_or_default());
            }
            return Ok(result(writer, 0, unchanged));
        }
        if let Some(newest) = &newest {
            include_refused(writer, newest);
        }
        // Protect stripes that the newest live set may omit. The flag stays set until that has succeeded, because a
        // failed checkpoint may be retried.
        writer.working.has_mixed_live_sets |= writer.upload.take_reused_after_prune();
        if writer.working.has_mixed_live_sets {
            writer.protect_from_prune(progress).await?;
        }
        match try_commit(writer, progress).await? {
            Attempt::Acknowledged { concurrent } => {
                writer.heads_read_at = (concurrent == 0).then(Instant::now);
                if !merge_twin_heads(writer).await {
                    return Ok(result(writer, concurrent, false));
                }
                acknowledged = Some(concurrent);
                newest = None;
            }
            Attempt::Superseded(theirs) => newest = Some(back_off_and_read_heads(writer, attempt, theirs).await?),
        }
    }
    match acknowledged {
        Some(concurrent) => Ok(result(writer, concurrent, false)),
        None => Err(SessionError::Contended { attempts: MAX_ATTEMPTS }),
    }
}

/// Sleeps for a random time that grows with `attempt`. Returns the newest heads, including those that beat ours.
async fn back_off_and_read_heads(
    writer: &mut Writer,
    attempt: u32,
    theirs: Vec<SignedHead>,
) -> Result<Heads, SessionError> {
    let max_pause = BACKOFF_STEP * attempt;
    let pause = writer.session.inner.with_rng(|rng| rng.random_range(Duration::ZERO..max_pause));
    tokio::time::sleep(pause).await;

    let mut heads = writer.rollback_guard.read_heads(&writer.session).await?;
    for head in theirs {
        let is_listed = heads.heads.iter().any(|listed| listed.id() == head.id());
        if !is_listed && belongs_to_vault(writer, &head) {
            heads.heads.push(head);
            heads.stale.get_or_insert(StaleReason::NotWrittenBack);
        }
    }
    Ok(heads)
}

/// Merges the snapshots of another computer that wrote with this guest's key at the same instant. Given two such *twin*
/// heads with equal vectors, replicas keep one as current and the other as replaced. Returns whether to commit again.
async fn merge_twin_heads(writer: &mut Writer) -> bool {
    let Some((own, vector)) = writer.working.parents.first().filter(|_| writer.session.is_guest()).cloned() else {
        return false;
    };
    let session = writer.session.clone();
    let mut twins = session.inner.cluster.heads().former_heads(session.vault_id()).await;
    twins.retain(|head| head.device.device() == session.device() && head.vector == vector);
    if twins.is_empty() {
        return false;
    }
    writer.key_used_elsewhere = true;
    // The replaced head may be ours.
    if let Ok(newest) = session.history().read_heads().await {
        let is_new = |head: &SignedHead| head.vector == vector || !writer.working.includes(head);
        twins.extend(session.history().superseded_heads(&newest.heads).into_iter().filter(is_new));
    }
    twins.retain(|head| head.id() != own.head);
    let before = tree_ids(&writer.working.files, &writer.working.snapshots);
    if let Err(error) = session.history().merge(&mut writer.upload, &mut writer.working, &twins).await {
        // Ours is still acknowledged, and replicas keep the other for the owner's next commit.
        tracing::warn!(%error, "cannot merge the commit of another machine with this device's key");
    }
    writer.dirty |= tree_ids(&writer.working.files, &writer.working.snapshots) != before;
    writer.dirty
}

fn belongs_to_vault(writer: &Writer, head: &SignedHead) -> bool {
    let vault: VaultId = writer.session.vault_id();
    head.vault() == vault && head.cluster == writer.session.cluster_id()
}

/// Resets a guest's snapshot tree to its uncommitted changes, once an owner's head includes its last head. The owner
/// has then copied the earlier snapshots, and may have forgotten and pruned them since.
async fn drop_adopted(writer: &mut Writer, newest: &Heads) -> Result<(), SessionError> {
    let own = &writer.working.vector;
    let includes = |head: &SignedHead| !head.is_from_guest() && head.vector.compare(own) == Causality::After;
    if newest.stale.is_none() && *own != VersionVector::default() && newest.heads.iter().any(includes) {
        let keys = writer.session.inner.keys.clone();
        let changes = writer.uncommitted.clone();
        writer.working.snapshots = tree::apply(&mut writer.upload, &keys, &None, changes).await?;
    }
    Ok(())
}

/// Adds to the version vector a head of ours that most replicas refused because of a prune. The next head then
/// supersedes it, on any replica that had missed the prune and accepted it.
///
/// If another computer shares our number, its acknowledged heads are merged by now and take precedence.
fn include_refused(writer: &mut Writer, newest: &Heads) {
    let refused = writer.refused.take().filter(|_| newest.stale.is_none());
    if let Some(WriterCounter { number, counter, .. }) = refused
        && writer.working.vector.get(number) < counter
    {
        writer.working.vector.set(number, counter);
    }
}

/// The outcome of one attempt to write a head.
enum Attempt {
    /// A quorum has stored the head, alongside this many concurrent heads.
    Acknowledged { concurrent: usize },
    /// The replicas have a newer state, which must be merged first. Holds the newer heads, if they were returned.
    Superseded(Vec<SignedHead>),
}

/// Makes one attempt to write the tree, the commit and the head.
async fn try_commit(writer: &mut Writer, progress: &Progress) -> Result<Attempt, SessionError> {
    let inner = writer.session.inner.clone();
    scheme_choice::stage_choice(writer).await?;
    let counter = next_counter(writer)?;
    let mut vector = writer.working.vector.clone();
    vector.set(counter.number, counter.counter);

    // Store the commit object.
    let now = inner.clock.now_ms();
    let parents = writer.working.parents.iter().take(PARENTS_LIMIT).map(|(parent, _)| parent.clone()).collect();
    let commit = Commit {
        files: writer.working.files.clone(),
        snapshots: writer.working.snapshots.clone(),
        parents,
        vector: vector.clone(),
        time_ms: now,
        host: inner.host.clone(),
    };
    let (id, pending) = writer.upload.store(&commit).await?;
    writer.upload.flush(progress).await?;
    let catalog_sync = writer.session.offline().begin_catalog_sync();
    writer.rollback_guard.confirm(&writer.session).await?;

    // Sign a head that points to the commit, and check that readers can decode it.
    let root = RootPointer { id, pointer: writer.upload.resolve(&pending).map_err(crate::vault::VaultError::from)? };
    writer.resolve_roots()?;
    let sealed = root.seal(&inner.keys).map_err(crate::vault::VaultError::from)?;
    let (live_set, live_set_hash) = writer.working.live_set;
    let head = Head {
        cluster: writer.session.cluster_id(),
        device: inner.cert.clone(),
        vector: vector.clone(),
        live_set,
        live_set_hash,
        created_ms: now,
        root: sealed,
    };
    let head = head.sign(&inner.secrets.device);
    SignedHead::decode(head.bytes().clone()).map_err(unwritable("the new state"))?;
    RootPointer::open(&inner.keys, &head.root)?;

    // Save the counter as used and not clean before the head is sent. After a checkpoint, the file is not clean anyway,
    // which is enough. A guest never changes its number, though, so it must save every count.
    if writer.acknowledged.take().is_none() || writer.session.is_guest() {
        writer.seat.set_counter(&WriterCounter { clean: false, ..counter })?;
    }
    if let Some(hook) = &writer.before_sending {
        hook(CommitStamp { number: counter.number, counter: counter.counter }).map_err(SessionError::Source)?;
    }

    // Write the head to a quorum.
    let mut written = inner.cluster.heads().write_head(&head).await;
    for _ in 0..MAX_ATTEMPTS {
        // If another writer has merged our head before it was acknowledged, write theirs. Ours counts once a quorum has
        // it.
        let Err(WriteHeadError::Dominated(theirs)) = &written else { break };
        let Some(merged) = head_including(theirs, counter) else { break };
        written = inner.cluster.heads().write_head(merged).await;
    }
    let concurrent = match written {
        Ok(written) => Vec::from_iter(written.concurrent.into_iter().filter(|other| other.id() != head.id())),
        Err(WriteHeadError::Dominated(theirs)) => return Ok(Attempt::Superseded(theirs)),
        // Another device has pruned the vault, so merge its state first.
        Err(WriteHeadError::StaleLiveSet(_)) => {
            writer.refused = Some(counter);
            return Ok(Attempt::Superseded(Vec::new()));
        }
        Err(error) => {
            writer.unacknowledged = true;
            return Err(SessionError::Head(error));
        }
    };

    // The counter is clean only now: a head that too few replicas accepted may still appear, and others may build on
    // it.
    writer.acknowledged = Some(WriterCounter { clean: true, ..counter });
    if let Some(sync) = catalog_sync
        && let Ok(Err(error)) = sync.result().await
    {
        tracing::debug!(%error, "cannot sync the catalog");
    }
    // Include heads that another process on this computer has committed at the same moment.
    let local = concurrent.iter().filter(|other| other.device.device() == writer.session.device());
    advance_offline_state(writer, local.chain([&head]).cloned().collect());
    adopt_as_base(writer, &head, root, vector, commit)?;
    Ok(Attempt::Acknowledged { concurrent: concurrent.len() })
}

/// Records the new heads in the state that this device shows while it is offline.
fn advance_offline_state(writer: &Writer, heads: Vec<SignedHead>) {
    let has_same_files = writer.working.files.as_ref().map(|root| root.id) == writer.base.files_id();
    let effect = if has_same_files { CommitEffect::Other } else { CommitEffect::LiveFiles };
    writer.session.offline().advance_offline_state(heads, effect);
}

/// Returns the version vector entry for this writer's next head.
fn next_counter(writer: &Writer) -> Result<WriterCounter, SessionError> {
    let inner = &writer.session.inner;
    let saved = match writer.acknowledged {
        Some(counter) => Some(counter),
        None => writer.seat.counter()?,
    };
    if let Some(number) = inner.cert.guest_number() {
        // A guest never changes its number. The vault may know a higher count than a restored machine does.
        let sent = saved.filter(|saved| saved.number == number).map_or(0, |saved| saved.counter);
        let known = writer.working.vector.get(number).max(writer.base.vector.get(number));
        let counter = sent.max(known).saturating_add(1);
        return Ok(WriterCounter { number, counter, clean: true });
    }
    Ok(counter_after(saved, &writer.working.vector, || inner.with_rng(Rng::next_u64)))
}

/// Saves the newest state that this device has seen.
fn remember(writer: &mut Writer) -> Result<(), SessionError> {
    let Some((vector, time_ms)) = writer.unsaved_seen.take() else { return Ok(()) };
    writer.seen_saved_at = Some(Instant::now());
    writer.session.history().remember_vector(&vector, time_ms)
}

/// Saves the two things that checkpoints defer: the newest seen state, and the counter's clean flag. Without the
/// flag, the device picks a new number.
fn save_deferred_state(writer: &mut Writer) -> Result<(), SessionError> {
    remember(writer)?;
    if let Some(counter) = writer.acknowledged.take() {
        writer.seat.set_counter(&counter)?;
    }
    Ok(())
}

/// Makes the new commit the base for further changes.
fn adopt_as_base(
    writer: &mut Writer,
    head: &SignedHead,
    root: RootPointer,
    vector: VersionVector,
    commit: Commit,
) -> Result<(), SessionError> {
    writer.unsaved_seen = Some((vector.clone(), commit.time_ms));
    writer.rollback_guard.advance(&vector, commit.time_ms);
    if writer.seen_saved_at.is_none_or(|at| at.elapsed() >= SAVE_INTERVAL) {
        remember(writer)?;
    }
    let parent = crate::vault::commit::CommitParent { head: head.id(), commit: root };
    writer.working.parents = vec![(parent, vector.clone())];
    if !writer.session.is_guest() {
        writer.base.vector = vector.clone();
    }
    writer.working.vector = vector;
    writer.working.time_ms = commit.time_ms;
    writer.working.host = commit.host.clone();
    writer.dirty = false;
    writer.has_moved_data = false;
    writer.unacknowledged = false;
    if writer.session.is_guest() {
        writer.uncommitted.clear();
        // The rest of the vault is unchanged.
        return Ok(());
    }
    scheme_choice::confirm_choice(writer);
    writer.base.root = writer.working.files.clone();
    writer.base.snapshots = writer.working.snapshots.clone();
    writer.base.freshness = writer.working.describe_missing().map_or(Freshness::Current, Freshness::PossiblyStale);
    writer.base.has_unmerged_owner = false;
    writer.base.unmerged_guests = writer.working.unmerged_guests.clone();
    writer.base.committed_ms = commit.time_ms;
    writer.base.host = commit.host;
    writer.base.files = writer.base.root.as_ref().map_or(0, |root| root.count);
    writer.base.bytes = writer.base.root.as_ref().map_or(0, |root| root.size);
    writer.base.heads = 1;
    writer.base.live_set = Some(writer.working.live_set.1);
    writer.base.rollback = None;
    writer.base.overlay = std::sync::Arc::default();
    Ok(())
}

/// Builds the caller's report of a commit, and resets the upload's totals. `concurrent` is the number of concurrent
/// heads, and `unchanged` says that nothing was written.
fn result(writer: &mut Writer, concurrent: usize, unchanged: bool) -> CommitResult {
    let totals = writer.upload.take_totals();
    let scheme = writer.upload.scheme();
    // Metadata stripes may survive more losses, but the data does not.
    let losses_survived = totals.survived.unwrap_or(scheme.m()).min(scheme.m());
    let degraded = (totals.degraded && losses_survived < scheme.m()).then(|| {
        let nodes = if losses_survived == 1 { "node" } else { "nodes" };
        let cluster = writer.session.cluster();
        let lack = if cluster.count_responsive() < scheme.n() { "were up" } else { "had room" };
        format!(
            "too few nodes {lack} for all pieces of {scheme}: until repair has made it whole, no more than \
                 {losses_survived} {nodes} may be lost, then {}",
            scheme.m()
        )
    });
    let usual = writer.session.scheme();
    let narrowed = (totals.stripes > 0 && scheme.m() < usual.m())
        .then(|| format!("too few nodes could take pieces of {usual}, so this data is coded {scheme}"));
    let degraded = narrowed.into_iter().chain(degraded).reduce(|first, second| format!("{first}; {second}"));
    CommitResult {
        stripes: totals.stripes,
        bytes_stored: totals.bytes,
        losses_survived,
        degraded,
        files: writer.working.files.as_ref().map_or(0, |root| root.count),
        bytes: writer.working.files.as_ref().map_or(0, |root| root.size),
        concurrent,
        conflicts: std::mem::take(&mut writer.working.conflicts),
        key_used_elsewhere: writer.key_used_elsewhere,
        unchanged,
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Err(error) = save_deferred_state(self) {
            tracing::warn!(%error, "cannot record the last commit on this machine");
        }
    }
}

/// Finds a head that includes the one sent under `counter`. A higher count does not qualify: it comes from a clone of
/// this machine, whose head need not include ours.
fn head_including(heads: &[SignedHead], counter: WriterCounter) -> Option<&SignedHead> {
    heads.iter().find(|head| !head.is_from_guest() && head.vector.get(counter.number) == counter.counter)
}

/// Returns the counter for a head built on `joined`. The saved number continues if `joined` includes exactly the heads
/// sent under it. Otherwise `draw` supplies a new number.
///
/// A counter claims that a head includes all earlier heads of its number. A state can lack one of ours, because too few
/// replicas accepted it or the user accepted a rollback. If we kept the number and that head reappeared, a merge would
/// treat it as an ancestor and its files as deleted. A count in `joined` above the saved one means that this machine
/// was restored from an older image.
fn counter_after(saved: Option<WriterCounter>, joined: &VersionVector, draw: impl FnMut() -> u64) -> WriterCounter {
    let saved =
        saved.filter(|saved| saved.clean && joined.get(saved.number) == saved.counter && saved.counter < u64::MAX);
    match saved {
        Some(saved) => WriterCounter { counter: saved.counter + 1, ..saved },
        None => {
            let unused = |number: &u64| {
                ![ACCEPTED_LOSSES_SLOT, ABANDONED_DATA_SLOT].contains(number) && joined.get(*number) == 0
            };
            // A collision of 64 random bits is very unlikely, but free to rule out.
            let number = std::iter::repeat_with(draw).find(unused).unwrap_or_default();
            WriterCounter { number, counter: 1, clean: true }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_reused_only_if_the_state_includes_all_its_heads() {
        let next = |number: u64, counter, clean, seen| {
            let mut joined = VersionVector::default();
            joined.set(5, 1);
            if seen > 0 {
                joined.set(number, seen);
            }
            let mut drawn = [5, 9].into_iter();
            let after =
                counter_after(Some(WriterCounter { number, counter, clean }), &joined, || drawn.next().unwrap());
            (after.number, after.counter)
        };
        assert_eq!(next(7, 3, true, 3), (7, 4));
        assert_eq!(next(7, 3, true, 2), (9, 1), "the state lacks the last head of this device");
        assert_eq!(next(7, 3, true, 0), (9, 1));
        assert_eq!(next(7, 3, true, 4), (9, 1), "another machine uses the number");
        assert_eq!(next(7, 3, false, 3), (9, 1), "the last head was not acknowledged");
        assert_eq!(next(7, u64::MAX, true, u64::MAX), (9, 1));
        assert_eq!(
            counter_after(None, &VersionVector::default(), || 4),
            WriterCounter { number: 4, counter: 1, clean: true }
        );
    }
}
