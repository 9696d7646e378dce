//! Brings a copy up to date, and mends it from the cluster.
//!
//! The state is written last, and a stripe is deleted only after all states that need it. So each state that a copy
//! has can be restored, wherever an update has ended. Only a person can ask to free a full disk at the last one's cost.
//! Nothing is deleted while the vault lacks data, since an earlier state may have it.

mod freeing;
pub(crate) mod giving_back;
mod mending;
pub(crate) mod reading;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use potluck_proto::head::{GIVEN_UP, SignedHead};
use potluck_proto::id::StripeId;
use rand::seq::IteratorRandom;
use serde::Serialize;

use crate::copy::{CopyError, CopyFolder, Saved, Sources, of_vault};
use crate::exit::ExitCode;
use crate::human;
use crate::session::history::state::Heads;
use crate::session::read::fetch::Source;
use crate::session::read::footprint::Footprint;
use crate::session::read::traversal::{Whose, all_trees};
use crate::session::{Freshness, OwnClock, Progress, Session, SessionError, is_loss};
use crate::vault::commit::{Commit, RootPointer};

/// Stripes that are fetched at once.
const AT_ONCE: usize = 4;

/// Stripes that each update reads back: at most 512 MiB.
const SAMPLE: usize = 32;

/// After so many stripes in a row have failed, too few machines are up.
const HOPELESS: u64 = 64;

/// Without a longer delay, a copy keeps what a prune has freed for as long as the nodes' trash does.
const LEAST_DELAY: Duration = Duration::from_secs(7 * 86_400);

/// How long the disk may take for one stripe, and for a pass over all names.
const STRIPE_DEADLINE: Duration = Duration::from_secs(300);
const PASS_DEADLINE: Duration = Duration::from_secs(4 * 3600);

/// Why the work on a copy has failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the variants only wrap")]
pub enum UpdateError {
    #[error(transparent)]
    Copy(#[from] CopyError),
    #[error(transparent)]
    Session(#[from] SessionError),
}

impl UpdateError {
    /// How work ends that fails for this reason.
    #[must_use]
    pub fn exit(&self) -> ExitCode {
        match self {
            Self::Copy(error) => error.exit(),
            Self::Session(error) => error.exit(),
        }
    }
}

/// What an update does besides the usual.
#[derive(Debug, Clone, Copy, Default)]
pub struct UpdateOptions {
    /// It reads all blocks back, and not only a sample.
    pub verifies_all: bool,
    /// It follows a vault that has given up lost data.
    pub accepts_loss: bool,
    /// It first deletes what only earlier states need, however young they are.
    pub frees: bool,
}

/// What an update has done. The numbers count stripes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Updated {
    /// Those that the newest state needs.
    pub blocks: u64,
    /// Those that were fetched.
    pub fetched: u64,
    /// Their bytes.
    pub fetched_bytes: u64,
    /// Those that were read back.
    pub verified: u64,
    /// Those of them that were damaged, and were fetched again.
    pub mended: u64,
    /// Those that it needs, and that neither the copy nor anybody else has any more.
    pub lost: u64,
    /// Those that were deleted.
    pub deleted: u64,
    /// Those that only earlier states need.
    pub leftovers: u64,
    /// Those that the cluster had lost, and has again.
    pub given_back: u64,
    /// The stored bytes of lost data that the vault has got again from other places, such as the copy's earlier states.
    pub salvaged_bytes: u64,
    /// Those that it has lost, and has not taken.
    pub not_taken: u64,
    /// Why it has not taken the last of those.
    pub refusal: Option<String>,
}

/// A state of the vault, and all that is needed to read it.
struct Target {
    heads: Vec<SignedHead>,
    /// Those that only the copy has.
    lost_heads: Vec<SignedHead>,
    footprint: Footprint,
    stripes: BTreeSet<StripeId>,
}

struct Update<'a> {
    session: &'a Session,
    copy: &'a CopyFolder,
    progress: &'a Progress,
}

pub(crate) async fn update(
    session: &Session,
    copy: &CopyFolder,
    options: UpdateOptions,
    progress: &Progress,
) -> Result<Updated, UpdateError> {
    let update = Update { session, copy, progress };
    let first = Box::pin(follow(&update, options)).await;
    let may_help = match &first {
        // The nodes take no stripe back whose device is revoked, so its chunks need new stripes.
        Ok(done) => (done.lost > 0 && done.leftovers > 0) || done.not_taken > 0,
        Err(why) => matches!(why, UpdateError::Session(why) if is_loss(why)),
    };
    if !may_help || session.cluster().is_folders() || session.may_remove().is_err() {
        return first;
    }
    let mended = Box::pin(update.mend_vault()).await;
    let Ok(salvaged_bytes @ 1..) = mended.inspect_err(|error| tracing::warn!(%error, "a copy cannot mend its vault"))
    else {
        return first;
    };
    let first = first.unwrap_or_default();
    let second = Box::pin(follow(&update, UpdateOptions { verifies_all: false, ..options })).await?;
    Ok(Updated {
        salvaged_bytes,
        fetched: first.fetched + second.fetched,
        fetched_bytes: first.fetched_bytes + second.fetched_bytes,
        verified: first.verified.max(second.verified),
        mended: first.mended + second.mended,
        given_back: first.given_back + second.given_back,
        ..second
    })
}

/// Brings the copy to the vault's newest state.
async fn follow(update: &Update<'_>, options: UpdateOptions) -> Result<Updated, UpdateError> {
    let UpdateOptions { verifies_all, accepts_loss, frees } = options;
    let Update { session, copy, .. } = *update;
    let vault = session.vault_id();
    let mut done = Updated::default();
    let (_lock, last, mut present, sources) = update
        .on_disk(PASS_DEADLINE, move |copy| {
            let mut sources = Sources::new(vault);
            sources.add_copy(copy.clone())?;
            Ok((copy.take()?, copy.last_state(u64::MAX)?.unwrap_or_default(), copy.stripes()?, sources))
        })
        .await?;
    session.cluster().read_from(sources);
    let has_nodes = !session.cluster().is_folders();
    // The new state's time decides when its leftovers go.
    if has_nodes && session.connection().check_clock().await == OwnClock::InDoubt {
        return Err(CopyError::Uncertain("this computer's clock differs from the nodes' clocks".into()).into());
    }
    let Target { heads, lost_heads, footprint, mut stripes } = match update.target(&last).await {
        Err(why @ UpdateError::Session(_)) if has_nodes => {
            // The copy cannot follow, but it can still mend what is older.
            let live_set = newest_live_set(&session.history().read_heads().await?.heads);
            present.retain(|stripe| !last.is_leftover(stripe));
            return update.give_back(present, (&[], live_set), &mut done).await.and(Err(why));
        }
        target => target?,
    };
    if !accepts_loss && !last.heads.is_empty() && given_up(&heads) > given_up(&last.heads) {
        return Err(CopyError::GivenUp(human::shell_word(copy.path())).into());
    }
    done.blocks = stripes.len() as u64;
    let kept = &present & &stripes;
    let partial = &update.on_disk(PASS_DEADLINE, CopyFolder::partial_stripes).await? & &kept;
    let damaged = &update.damaged(&(&kept - &partial), verifies_all, &footprint, &mut done).await? | &partial;
    let wanted = &(&stripes - &kept) | &damaged;
    let unneeded = &present - &stripes;
    // This comes first, as it may make the room for the rest.
    if lost_heads.is_empty() && has_nodes && (unneeded.is_empty() || update.can_fetch(&wanted).await) {
        let until_ms =
            session.now_ms().saturating_sub(session.access().guard().delay.max(LEAST_DELAY).as_millis() as u64);
        let expired = match frees {
            true => update.free(&stripes - &present, unneeded).await?,
            false => update.on_disk(PASS_DEADLINE, move |copy| copy.expire(until_ms, &unneeded)).await?,
        };
        done.deleted = expired.iter().filter(|stripe| present.remove(stripe)).count() as u64;
    }
    if has_nodes {
        update.give_back(&kept - &damaged, (&lost_heads, newest_live_set(&heads)), &mut done).await?;
    }
    let lost = match update.fetch(wanted, &footprint, &mut done).await {
        Err(UpdateError::Copy(why)) if frees && done.deleted > 0 => return Err(CopyError::Freed(why.cause()).into()),
        Err(why) if frees && done.deleted > 0 => return Err(CopyError::Freed(why.to_string()).into()),
        lost => lost?,
    };
    (done.lost, done.mended) = (lost.len() as u64, damaged.difference(&lost).count() as u64);
    // A damaged file stays, as most of its chunks may be sound.
    stripes.retain(|stripe| present.contains(stripe) || !lost.contains(stripe));
    let table = of_vault(&session.cluster().members().table().to_wire(), vault);
    done.leftovers = present.difference(&stripes).count() as u64;
    let next = last.next((heads, table), present.difference(&stripes), lost.is_empty(), session.now_ms());
    update
        .on_disk(PASS_DEADLINE, move |copy| {
            copy.write_guides()?;
            // The disk may have been changed for another, or a person may have deleted files meanwhile.
            match stripes.difference(&CopyFolder::of(copy.path(), vault)?.stripes()?).count() {
                0 => next.map_or(Ok(()), |next| copy.commit(&next)),
                lacking => Err(CopyError::Lacking(lacking as u64)),
            }
        })
        .await?;
    Ok(done)
}

fn newest_live_set(heads: &[SignedHead]) -> u64 {
    heads.iter().map(|head| head.live_set).max().unwrap_or(0)
}

fn given_up(heads: &[SignedHead]) -> u64 {
    heads.iter().filter(|head| !head.is_guests()).map(|head| head.vector.get(GIVEN_UP)).max().unwrap_or(0)
}

impl Update<'_> {
    async fn on_disk<T: Send + 'static>(
        &self,
        deadline: Duration,
        work: impl FnOnce(&CopyFolder) -> Result<T, CopyError> + Send + 'static,
    ) -> Result<T, UpdateError> {
        let copy = self.copy.clone();
        let done = tokio::time::timeout(deadline, self.session.blocking(move || work(&copy))).await;
        Ok(done.map_err(|_| CopyError::Hangs(self.copy.path().into()))???)
    }

    /// The newest state, together with what only the copy's `last` one has.
    async fn target(&self, last: &Saved) -> Result<Target, UpdateError> {
        let session = self.session;
        let read = session.history().read_heads().await?;
        if let Some(stale) = &read.stale {
            return Err(CopyError::Uncertain(stale.to_string()).into());
        }
        let (all, lost_heads) = self.with_heads_of(&read.heads, last)?;
        session.inner.keyring.reach(&lost_heads);
        let seen = session.inner.folder.seen().map_err(SessionError::from)?;
        let heads = Heads { heads: all.iter().cloned().collect(), rollback: None, ..read };
        if let Some(rollback) = read.rollback.filter(|_| heads.lack(&seen)) {
            return Err(SessionError::RolledBack { seen_ms: rollback.seen_ms }.into());
        }
        let (state, origin) = session.history().state_and_origin(&heads, Source::Cluster).await?;
        if let Freshness::PossiblyStale(why) = &state.freshness {
            return Err(CopyError::Uncertain(why.clone()).into());
        }
        let reader = session.reader(&state).with_catalog();
        let keys = &session.inner.keys;
        let mut trees = all_trees(&state.root, &state.snapshots);
        // A reader that cannot merge needs each side's files.
        let owners = Vec::from_iter(heads.heads.iter().filter(|head| !head.is_guests()));
        let newest = owners.iter().map(|head| head.live_set).max();
        for head in owners.iter().filter(|head| owners.len() > 1 && Some(head.live_set) == newest) {
            let commit = async { Commit::load(&reader, keys, &RootPointer::open(keys, &head.root)?).await };
            trees.push((Whose::Files, commit.await.map_err(SessionError::from)?.files));
        }
        let survey = reader.survey(trees).await;
        if let Some(broken) = survey.broken.into_iter().next() {
            return Err(broken.why.into());
        }
        let mut stripes = origin.stripes;
        stripes.extend(survey.footprint.stripes());
        // A writer needs the live set's list. It is lost with nothing else if no node has it.
        for list in owners.iter().filter(|head| head.live_set > 0).map(|head| StripeId(head.live_set_hash.0)) {
            stripes.extend(session.cluster().reader().header(list).await.is_ok().then_some(list));
        }
        Ok(Target { heads: origin.heads, lost_heads, footprint: survey.footprint, stripes })
    }

    /// Reads a sample back, and all if any of it is damaged.
    async fn damaged(
        &self,
        kept: &BTreeSet<StripeId>,
        verifies_all: bool,
        footprint: &Footprint,
        done: &mut Updated,
    ) -> Result<BTreeSet<StripeId>, UpdateError> {
        let sample = BTreeSet::from_iter(self.session.inner.with_rng(|rng| kept.iter().copied().sample(rng, SAMPLE)));
        let mut damaged = BTreeSet::new();
        for (stripes, is_wanted) in [(sample.clone(), true), (kept - &sample, verifies_all)] {
            if !is_wanted && damaged.is_empty() {
                break;
            }
            self.progress.total.fetch_add(stripes.iter().map(|it| footprint.bytes_in(it)).sum(), Ordering::Relaxed);
            for stripe in stripes {
                let is_sound = self.on_disk(STRIPE_DEADLINE, move |copy| Ok(copy.load(&stripe).is_some())).await?;
                damaged.extend((!is_sound).then_some(stripe));
                done.verified += 1;
                Progress::add(&self.progress.bytes_read, footprint.bytes_in(&stripe));
            }
        }
        Ok(damaged)
    }

    /// Returns those that are lost. It fails for any other that cannot be had.
    async fn fetch(
        &self,
        wanted: BTreeSet<StripeId>,
        footprint: &Footprint,
        done: &mut Updated,
    ) -> Result<BTreeSet<StripeId>, UpdateError> {
        self.progress.total.fetch_add(wanted.iter().map(|it| footprint.bytes_in(it)).sum(), Ordering::Relaxed);
        let mut wanted = Vec::from_iter(wanted);
        let mut failed = 0;
        let mut lost = BTreeSet::new();
        // Stripes with neighbouring ids have the same homes, whose lines would do all the work.
        wanted.sort_unstable_by(|left, right| left.0[16..].cmp(&right.0[16..]));
        let all = wanted.len() as u64;
        let mut fetches =
            stream::iter(wanted).map(|it| async move { (it, self.fetch_one(it).await) }).buffer_unordered(AT_ONCE);
        while failed < HOPELESS
            && let Some((stripe, fetched)) = fetches.next().await
        {
            match fetched? {
                Some(bytes) => {
                    (done.fetched, done.fetched_bytes, failed) = (done.fetched + 1, done.fetched_bytes + bytes, 0)
                }
                None if self.is_lost(stripe).await => {
                    lost.insert(stripe);
                    self.fetch_remains(stripe).await?;
                }
                None => failed += 1,
            }
            Progress::add(&self.progress.bytes_read, footprint.bytes_in(&stripe));
        }
        match all - done.fetched - lost.len() as u64 {
            0 => Ok(lost),
            lacking => Err(CopyError::Lacking(lacking).into()),
        }
    }

    /// Whether the nodes that are up have all of these stripes.
    async fn can_fetch(&self, stripes: &BTreeSet<StripeId>) -> bool {
        self.session
            .cluster()
            .auditor()
            .missing_among_present(&Vec::from_iter(stripes.iter().copied()))
            .await
            .stripes
            .is_empty()
    }

    /// Whether a stripe that cannot be read would stay so with all absent nodes back.
    async fn is_lost(&self, stripe: StripeId) -> bool {
        let cluster = self.session.cluster();
        cluster.is_folders() || {
            let missing = cluster.auditor().missing_among_present(&[stripe]).await;
            missing.stripes.get(&stripe).is_some_and(|lacking| lacking.unwrap_or(1) > missing.silent.len())
        }
    }

    /// Copies the blocks of a lost stripe that can still be decoded.
    async fn fetch_remains(&self, stripe: StripeId) -> Result<(), UpdateError> {
        let blocks = self.session.cluster().reader().read_remains(stripe).await;
        let Some((header, blocks)) = blocks.filter(|(_, blocks)| !blocks.is_empty()) else { return Ok(()) };
        self.on_disk(STRIPE_DEADLINE, move |copy| copy.store_partial(&header, &blocks)).await
    }

    /// Returns the stripe's bytes, or `None` if it cannot be had now.
    async fn fetch_one(&self, stripe: StripeId) -> Result<Option<u64>, UpdateError> {
        let cluster = self.session.cluster();
        let Ok(header) = cluster.reader().header(stripe).await else { return Ok(None) };
        let Ok(data) = cluster.reader().read(stripe, 0..u64::from(header.data_len)).await else { return Ok(None) };
        self.on_disk(STRIPE_DEADLINE, move |copy| {
            let bytes = data.len() as u64;
            let mut shards = Vec::from(data);
            shards.resize(header.scheme.k() * header.shard_len as usize, 0);
            if CopyFolder::is_sound(&header, &shards) {
                copy.store(&header, &[shards.into()]).map(|()| Some(bytes))
            } else {
                Ok(None)
            }
        })
        .await
    }
}
