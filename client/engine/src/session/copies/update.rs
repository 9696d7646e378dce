//! Brings a *copy* (a replica of a vault in a local folder) up to date with the cluster, repairs it, and restores to
//! the cluster what only the copy still has.
//!
//! Each update saves a *state*, which is the vault's heads at that time. The new state is written last, and a stripe is
//! deleted only after all states that need it. So every state in a copy can be restored, wherever an update was
//! interrupted. The one exception is an explicit request to free space on a full disk, which may break the last state.
//!
//! Stripes that only earlier states need are *leftovers*. They are not deleted while the vault is missing data, since
//! they may contain it.

mod freeing;
pub(crate) mod reading;
mod repair_vault;
pub(crate) mod restore_cluster;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::stream;
use futures_util::stream::StreamExt;
use potluck_proto::head::{ABANDONED_DATA_SLOT, SignedHead};
use potluck_proto::id::StripeId;
use rand::seq::IteratorRandom;
use serde::Serialize;

use crate::copy::{CopyError, CopyFolder, CopyState, FolderSources, vault_entries};
use crate::exit::ExitCode;
use crate::human;
use crate::session::history::state::Heads;
use crate::session::read::fetch::MetadataSource;
use crate::session::read::footprint::Footprint;
use crate::session::read::traversal::{TreeLabel, all_trees};
use crate::session::{ClockStatus, Freshness, Progress, Session, SessionError, is_loss};
use crate::vault::commit::{Commit, RootPointer};

/// The number of stripes that are fetched concurrently.
const CONCURRENT_FETCHES: usize = 4;

/// The number of stripes that each update reads back to verify them: at most 512 MiB.
const VERIFY_SAMPLE: usize = 32;

/// After this many stripes in a row have failed, the update assumes that too few nodes are up, and stops.
const MAX_CONSECUTIVE_FAILURES: u64 = 64;

/// A copy keeps pruned stripes for at least as long as the nodes' trash does. A longer grace period extends this.
const MIN_RETENTION: Duration = Duration::from_secs(7 * 86_400);

/// How long the disk may take for one stripe.
const STRIPE_TIMEOUT: Duration = Duration::from_secs(300);

/// How long the disk may take for a pass over all files of the copy.
const PASS_TIMEOUT: Duration = Duration::from_secs(4 * 3600);

/// Why an operation on a copy has failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the variants only wrap")]
pub enum CopyUpdateError {
    #[error(transparent)]
    Copy(#[from] CopyError),
    #[error(transparent)]
    Session(#[from] SessionError),
}

impl CopyUpdateError {
    /// Returns the exit code of a command that fails with this error.
    #[must_use]
    pub fn exit(&self) -> ExitCode {
        match self {
            Self::Copy(error) => error.exit(),
            Self::Session(error) => error.exit(),
        }
    }
}

/// Optional steps of an update.
#[derive(Debug, Clone, Copy, Default)]
pub struct CopyUpdateOptions {
    /// Read back all stripes instead of a sample.
    pub verify_all: bool,
    /// Update the copy even if the vault has dropped lost data, which the copy may still have.
    pub accept_loss: bool,
    /// First delete all leftovers, however recent they are.
    pub free_space: bool,
}

/// What an update has done. The numbers count stripes unless stated otherwise.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct CopyUpdateReport {
    /// Stripes that the newest state needs.
    pub blocks: u64,
    /// Stripes fetched from the cluster.
    pub(crate) fetched: u64,
    /// The bytes in the fetched stripes.
    pub fetched_bytes: u64,
    /// Stripes that were read back and verified.
    pub verified: u64,
    /// Stripes that were damaged in the copy and were fetched again.
    #[serde(rename = "mended")]
    pub repaired: u64,
    /// Needed stripes that neither the copy nor the cluster has any more.
    pub lost: u64,
    /// Stripes deleted from the copy.
    pub deleted: u64,
    /// Stripes that only earlier states need.
    pub leftovers: u64,
    /// Stripes that the cluster had lost and that were restored from the copy.
    #[serde(rename = "given_back")]
    pub restored_to_cluster: u64,
    /// The stored bytes of lost data that were repaired from other sources, such as the copy's earlier states.
    pub salvaged_bytes: u64,
    /// Stripes that the cluster has lost and did not accept back.
    #[serde(rename = "not_taken")]
    pub rejected: u64,
    /// Why the cluster rejected the last of those stripes.
    pub refusal: Option<String>,
}

/// The state that an update brings the copy to, with everything that is needed to read it.
struct UpdateTarget {
    heads: Vec<SignedHead>,
    /// The heads that only the copy has.
    lost_heads: Vec<SignedHead>,
    /// The byte ranges in each stripe that the state's trees reference.
    footprint: Footprint,
    /// All stripes that the copy needs, including those of the commits and the live set.
    stripes: BTreeSet<StripeId>,
}

/// One run of an update.
struct CopyUpdate<'a> {
    session: &'a Session,
    copy: &'a CopyFolder,
    progress: &'a Progress,
}

/// Implements `VaultCopies::update_copy`. If the vault is missing data that the copy may have, repairs the vault and
/// updates a second time.
pub(crate) async fn update(
    session: &Session,
    copy: &CopyFolder,
    options: CopyUpdateOptions,
    progress: &Progress,
) -> Result<CopyUpdateReport, CopyUpdateError> {
    let update = CopyUpdate { session, copy, progress };
    let first = Box::pin(update_once(&update, options)).await;
    let may_repair_vault = match &first {
        // The nodes do not accept a stripe back whose device is revoked, so its chunks need new stripes.
        Ok(report) => (report.lost > 0 && report.leftovers > 0) || report.rejected > 0,
        Err(why) => matches!(why, CopyUpdateError::Session(why) if is_loss(why)),
    };
    if !may_repair_vault || session.cluster().is_local_only() || session.may_remove().is_err() {
        return first;
    }

    let mended = Box::pin(update.repair_vault()).await;
    let Ok(salvaged_bytes @ 1..) = mended.inspect_err(|error| tracing::warn!(%error, "a copy cannot mend its vault"))
    else {
        return first;
    };
    let first = first.unwrap_or_default();
    let second = Box::pin(update_once(&update, CopyUpdateOptions { verify_all: false, ..options })).await?;
    Ok(CopyUpdateReport {
        salvaged_bytes,
        fetched: first.fetched + second.fetched,
        fetched_bytes: first.fetched_bytes + second.fetched_bytes,
        verified: first.verified.max(second.verified),
        repaired: first.repaired + second.repaired,
        restored_to_cluster: first.restored_to_cluster + second.restored_to_cluster,
        ..second
    })
}

/// Brings the copy to the vault's newest state.
async fn update_once(update: &CopyUpdate<'_>, options: CopyUpdateOptions) -> Result<CopyUpdateReport, CopyUpdateError> {
    let CopyUpdateOptions { verify_all, accept_loss, free_space } = options;
    let CopyUpdate { session, copy, .. } = *update;
    let vault = session.vault_id();
    let mut report = CopyUpdateReport::default();
    let (_lock, last, mut present, sources) = update
        .on_disk(PASS_TIMEOUT, move |copy| {
            let mut sources = FolderSources::new(vault);
            sources.add_copy(copy.clone())?;
            Ok((copy.lock_for_update()?, copy.last_state(u64::MAX)?.unwrap_or_default(), copy.stripes()?, sources))
        })
        .await?;
    session.cluster().add_local_sources(sources);
    let has_nodes = !session.cluster().is_local_only();
    // The new state's time decides when its leftovers are deleted, so the clock must be right.
    if has_nodes && session.connection().check_clock().await == ClockStatus::Uncertain {
        return Err(CopyError::Uncertain("this computer's clock differs from the nodes' clocks".into()).into());
    }

    let UpdateTarget { heads, lost_heads, footprint, mut stripes } = match update.target(&last).await {
        Err(why @ CopyUpdateError::Session(_)) if has_nodes => {
            // The copy cannot be updated, but it can still restore older stripes to the cluster.
            let live_set = newest_live_set(&session.history().read_heads().await?.heads);
            present.retain(|stripe| !last.is_leftover(stripe));
            return update.restore_to_cluster(present, (&[], live_set), &mut report).await.and(Err(why));
        }
        target => target?,
    };
    if !accept_loss && !last.heads.is_empty() && dropped_loss_count(&heads) > dropped_loss_count(&last.heads) {
        return Err(CopyError::LossAccepted(human::shell_word(copy.path())).into());
    }

    report.blocks = stripes.len() as u64;
    // `kept` are the needed stripes that the copy has. Of a `partial` one it has only some blocks, because the cluster
    // had lost the others.
    let kept = &present & &stripes;
    let partial = &update.on_disk(PASS_TIMEOUT, CopyFolder::partial_stripes).await? & &kept;
    let damaged = &update.find_damaged(&(&kept - &partial), verify_all, &footprint, &mut report).await? | &partial;
    let wanted = &(&stripes - &kept) | &damaged;
    let unneeded = &present - &stripes;

    // Delete expired leftovers first, because that may free the space for the new stripes. Do so only if the cluster
    // has everything that the copy lacks.
    if lost_heads.is_empty() && has_nodes && (unneeded.is_empty() || update.can_fetch(&wanted).await) {
        let until_ms = session
            .now_ms()
            .saturating_sub(session.access().lock_status().grace_period.max(MIN_RETENTION).as_millis() as u64);
        let expired = if free_space {
            update.free_space(&stripes - &present, unneeded).await?
        } else {
            update.on_disk(PASS_TIMEOUT, move |copy| copy.expire(until_ms, &unneeded)).await?
        };
        report.deleted = expired.iter().filter(|stripe| present.remove(stripe)).count() as u64;
    }
    if has_nodes {
        update.restore_to_cluster(&kept - &damaged, (&lost_heads, newest_live_set(&heads)), &mut report).await?;
    }

    let lost = match update.fetch(wanted, &footprint, &mut report).await {
        Err(CopyUpdateError::Copy(why)) if free_space && report.deleted > 0 => {
            return Err(CopyError::Freed(why.cause()).into());
        }
        Err(why) if free_space && report.deleted > 0 => return Err(CopyError::Freed(why.to_string()).into()),
        lost => lost?,
    };
    report.lost = lost.len() as u64;
    report.repaired = damaged.difference(&lost).count() as u64;

    // Leave the lost stripes out of the new state, unless the copy has a damaged file of them. Most chunks in such a
    // file may be intact.
    stripes.retain(|stripe| present.contains(stripe) || !lost.contains(stripe));
    let table = vault_entries(&session.cluster().members().table().to_wire(), vault);
    report.leftovers = present.difference(&stripes).count() as u64;
    let next = last.next((heads, table), present.difference(&stripes), lost.is_empty(), session.now_ms());
    update
        .on_disk(PASS_TIMEOUT, move |copy| {
            copy.write_help_files()?;
            // Check that all stripes are still there. The disk may have been swapped, or someone may have deleted
            // files.
            match stripes.difference(&CopyFolder::open_for(copy.path(), vault)?.stripes()?).count() {
                0 => next.map_or(Ok(()), |next| copy.commit(&next)),
                lacking => Err(CopyError::StripesUnavailable(lacking as u64)),
            }
        })
        .await?;
    Ok(report)
}

fn newest_live_set(heads: &[SignedHead]) -> u64 {
    heads.iter().map(|head| head.live_set).max().unwrap_or(0)
}

/// Returns the counter that increases whenever the vault drops lost data.
fn dropped_loss_count(heads: &[SignedHead]) -> u64 {
    heads
        .iter()
        .filter(|head| !head.is_from_guest())
        .map(|head| head.vector.get(ABANDONED_DATA_SLOT))
        .max()
        .unwrap_or(0)
}

impl CopyUpdate<'_> {
    /// Runs blocking work on the copy's disk, with a timeout in case the disk hangs.
    async fn on_disk<T: Send + 'static>(
        &self,
        deadline: Duration,
        work: impl FnOnce(&CopyFolder) -> Result<T, CopyError> + Send + 'static,
    ) -> Result<T, CopyUpdateError> {
        let copy = self.copy.clone();
        let report = tokio::time::timeout(deadline, self.session.blocking(move || work(&copy))).await;
        Ok(report.map_err(|_| CopyError::DiskUnresponsive(self.copy.path().into()))???)
    }

    /// Returns the cluster's newest state, merged with any heads that only the copy's `last` state has.
    async fn target(&self, last: &CopyState) -> Result<UpdateTarget, CopyUpdateError> {
        let session = self.session;
        let read = session.history().read_heads().await?;
        if let Some(stale) = &read.stale {
            return Err(CopyError::Uncertain(stale.to_string()).into());
        }
        let (all, lost_heads) = self.merge_copy_heads(&read.heads, last)?;
        session.inner.keyring.derive_keys_for(&lost_heads);
        let seen = session.inner.folder.seen().map_err(SessionError::from)?;
        let heads = Heads { heads: all.iter().cloned().collect(), rollback: None, ..read };
        if let Some(rollback) = read.rollback.filter(|_| heads.lacks(&seen)) {
            return Err(SessionError::RolledBack { seen_ms: rollback.seen_ms }.into());
        }

        let (state, origin) = session.history().state_and_origin(&heads, MetadataSource::Cluster).await?;
        if let Freshness::PossiblyStale(why) = &state.freshness {
            return Err(CopyError::Uncertain(why.clone()).into());
        }

        let reader = session.reader(&state).with_catalog();
        let keys = &session.inner.keys;
        let mut trees = all_trees(&state.root, &state.snapshots);
        // With concurrent heads, also include the files of each, for a reader that cannot merge them.
        let owners = Vec::from_iter(heads.heads.iter().filter(|head| !head.is_from_guest()));
        let newest = owners.iter().map(|head| head.live_set).max();
        for head in owners.iter().filter(|head| owners.len() > 1 && Some(head.live_set) == newest) {
            let commit = async { Commit::load(&reader, keys, &RootPointer::open(keys, &head.root)?).await };
            trees.push((TreeLabel::Files, commit.await.map_err(SessionError::from)?.files));
        }
        let survey = reader.survey(trees).await;
        if let Some(broken) = survey.broken.into_iter().next() {
            return Err(broken.error.into());
        }
        let mut stripes = origin.stripes;
        stripes.extend(survey.footprint.stripes());
        // A writer needs the live set's stripe. If no node has it, the copy is still complete for reading.
        for list in owners.iter().filter(|head| head.live_set > 0).map(|head| StripeId(head.live_set_hash.0)) {
            if session.cluster().reader().header(list).await.is_ok() {
                stripes.insert(list);
            }
        }
        Ok(UpdateTarget { heads: origin.heads, lost_heads, footprint: survey.footprint, stripes })
    }

    /// Returns the damaged stripes among `kept`. Reads a sample back, and all of them if `verifies_all` is set or the
    /// sample shows damage.
    async fn find_damaged(
        &self,
        kept: &BTreeSet<StripeId>,
        verifies_all: bool,
        footprint: &Footprint,
        report: &mut CopyUpdateReport,
    ) -> Result<BTreeSet<StripeId>, CopyUpdateError> {
        let sample =
            BTreeSet::from_iter(self.session.inner.with_rng(|rng| kept.iter().copied().sample(rng, VERIFY_SAMPLE)));
        let mut damaged = BTreeSet::new();
        for (stripes, is_wanted) in [(sample.clone(), true), (kept - &sample, verifies_all)] {
            if !is_wanted && damaged.is_empty() {
                break;
            }
            self.progress.total.fetch_add(stripes.iter().map(|it| footprint.bytes_in(it)).sum(), Ordering::Relaxed);
            for stripe in stripes {
                let is_sound = self.on_disk(STRIPE_TIMEOUT, move |copy| Ok(copy.load(&stripe).is_some())).await?;
                if !is_sound {
                    damaged.insert(stripe);
                }
                report.verified += 1;
                Progress::add(&self.progress.bytes_read, footprint.bytes_in(&stripe));
            }
        }
        Ok(damaged)
    }

    /// Fetches the `wanted` stripes into the copy, and returns those that are lost. Fails if any other stripe is
    /// unavailable.
    async fn fetch(
        &self,
        wanted: BTreeSet<StripeId>,
        footprint: &Footprint,
        report: &mut CopyUpdateReport,
    ) -> Result<BTreeSet<StripeId>, CopyUpdateError> {
        self.progress.total.fetch_add(wanted.iter().map(|it| footprint.bytes_in(it)).sum(), Ordering::Relaxed);
        let mut wanted = Vec::from_iter(wanted);
        let mut failed = 0;
        let mut lost = BTreeSet::new();
        // Stripes with neighbouring ids have the same home nodes. Sort by the id's tail to spread the load over all
        // uplinks.
        wanted.sort_unstable_by(|left, right| left.0[16..].cmp(&right.0[16..]));
        let all = wanted.len() as u64;
        let mut fetches = stream::iter(wanted)
            .map(|it| async move { (it, self.fetch_one(it).await) })
            .buffer_unordered(CONCURRENT_FETCHES);
        while failed < MAX_CONSECUTIVE_FAILURES
            && let Some((stripe, fetched)) = fetches.next().await
        {
            match fetched? {
                Some(bytes) => {
                    report.fetched += 1;
                    report.fetched_bytes += bytes;
                    failed = 0;
                }
                None if self.is_lost(stripe).await => {
                    lost.insert(stripe);
                    self.fetch_partial(stripe).await?;
                }
                None => failed += 1,
            }
            Progress::add(&self.progress.bytes_read, footprint.bytes_in(&stripe));
        }
        match all - report.fetched - lost.len() as u64 {
            0 => Ok(lost),
            lacking => Err(CopyError::StripesUnavailable(lacking).into()),
        }
    }

    /// Returns whether the nodes that are up have all of these stripes.
    async fn can_fetch(&self, stripes: &BTreeSet<StripeId>) -> bool {
        self.session
            .cluster()
            .auditor()
            .find_missing_on_reachable(&Vec::from_iter(stripes.iter().copied()))
            .await
            .stripes
            .is_empty()
    }

    /// Returns whether an unreadable stripe would stay unreadable even if all offline nodes came back.
    async fn is_lost(&self, stripe: StripeId) -> bool {
        let cluster = self.session.cluster();
        if cluster.is_local_only() {
            return true;
        }
        let missing = cluster.auditor().find_missing_on_reachable(&[stripe]).await;
        // The stripe is lost if it lacks more shards than there are nodes that did not answer.
        missing.stripes.get(&stripe).is_some_and(|lacking| lacking.unwrap_or(1) > missing.silent.len())
    }

    /// Copies the blocks of a lost stripe that can still be decoded.
    async fn fetch_partial(&self, stripe: StripeId) -> Result<(), CopyUpdateError> {
        let blocks = self.session.cluster().reader().salvage_blocks(stripe).await;
        let Some((header, blocks)) = blocks.filter(|(_, blocks)| !blocks.is_empty()) else { return Ok(()) };
        self.on_disk(STRIPE_TIMEOUT, move |copy| copy.store_partial(&header, &blocks)).await
    }

    /// Fetches one stripe into the copy. Returns its size in bytes, or `None` if it is currently unavailable.
    async fn fetch_one(&self, stripe: StripeId) -> Result<Option<u64>, CopyUpdateError> {
        let cluster = self.session.cluster();
        let Ok(header) = cluster.reader().header(stripe).await else { return Ok(None) };
        let Ok(data) = cluster.reader().read(stripe, 0..u64::from(header.data_len)).await else { return Ok(None) };
        self.on_disk(STRIPE_TIMEOUT, move |copy| {
            let bytes = data.len() as u64;
            let mut shards = Vec::from(data);
            shards.resize(header.scheme.k() * header.shard_len as usize, 0);
            if CopyFolder::is_intact(&header, &shards) {
                copy.store(&header, &[shards.into()]).map(|()| Some(bytes))
            } else {
                Ok(None)
            }
        })
        .await
    }
}
