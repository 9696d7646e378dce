//! Brings a copy up to date, mends it from the cluster, and gives the cluster back what that has lost.
//!
//! The state is written last, and a stripe is deleted only after all states that need it. So each state that a copy
//! has can be restored, wherever an update has ended.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use potluck_proto::codec::Codec;
use potluck_proto::head::{HeadSet, Offered, SignedHead};
use potluck_proto::id::StripeId;
use potluck_proto::stripe::SignedHeader;
use rand::seq::IteratorRandom;
use serde::Serialize;

use crate::copy::{CopyError, CopyFolder, Saved, Sources, of_vault};
use crate::exit::ExitCode;
use crate::session::history::state::Heads;
use crate::session::read::footprint::Footprint;
use crate::session::read::traversal::{Whose, all_trees};
use crate::session::{Freshness, OwnClock, Progress, Session, SessionError};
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

/// The nodes are asked about all stripes if there are no more than this, or if they miss any.
const FEW: usize = 1024;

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

/// What an update has done. The numbers count stripes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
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

pub(in crate::session) async fn update(
    session: &Session,
    copy: &CopyFolder,
    verifies_all: bool,
    progress: &Progress,
) -> Result<Updated, UpdateError> {
    let (update, vault, mut done) = (Update { session, copy, progress }, session.vault_id(), Updated::default());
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
    if has_nodes && session.check_clock().await == OwnClock::InDoubt {
        return Err(CopyError::Uncertain("this computer's clock differs from the nodes' clocks".into()).into());
    }
    let Target { heads, lost_heads, footprint, mut stripes } = match update.target(&last).await {
        Err(why @ UpdateError::Session(_)) if has_nodes => {
            // The copy cannot follow, but it can still mend what is older.
            let sweep = session.read_heads().await?.heads.iter().map(|head| head.sweep).max().unwrap_or(0);
            present.retain(|stripe| !last.is_leftover(stripe));
            return update.give_back(present, (&[], sweep), &mut done).await.and(Err(why));
        }
        target => target?,
    };
    done.blocks = stripes.len() as u64;
    // This comes first, as it may make the room for the rest.
    if lost_heads.is_empty() && has_nodes {
        let until_ms = session.now_ms().saturating_sub(session.guard().delay.max(LEAST_DELAY).as_millis() as u64);
        let unneeded = &present - &stripes;
        let expired = update.on_disk(PASS_DEADLINE, move |copy| copy.expire(until_ms, &unneeded)).await?;
        done.deleted = expired.iter().filter(|stripe| present.remove(stripe)).count() as u64;
    }
    let kept = &present & &stripes;
    let damaged = update.damaged(&kept, verifies_all, &footprint, &mut done).await?;
    if has_nodes {
        let sweep = heads.iter().map(|head| head.sweep).max().unwrap_or(0);
        update.give_back(&kept - &damaged, (&lost_heads, sweep), &mut done).await?;
    }
    let lost = update.fetch(&(&stripes - &kept) | &damaged, &footprint, &mut done).await?;
    (done.lost, done.mended) = (lost.len() as u64, damaged.difference(&lost).count() as u64);
    // A damaged file stays, as most of its chunks may be sound.
    stripes.retain(|stripe| present.contains(stripe) || !lost.contains(stripe));
    let table = of_vault(&session.cluster().members().table().to_wire(), vault);
    done.leftovers = present.difference(&stripes).count() as u64;
    let next = last.next((heads, table), present.difference(&stripes), session.now_ms());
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

/// The maximal heads of the cluster and a copy, and those of them that only the copy has.
fn join(session: &Session, of_cluster: &[SignedHead], of_copy: &[SignedHead]) -> (HeadSet, Vec<SignedHead>) {
    let (mut all, own) = (HeadSet::default(), (session.vault_id(), session.cluster_id()));
    of_cluster.iter().for_each(|head| _ = all.offer(head.clone()));
    let is_new = |head: &&SignedHead| (head.vault(), head.cluster) == own && all.offer((*head).clone()) == Offered::New;
    let mut lost = Vec::from_iter(of_copy.iter().filter(is_new).cloned());
    lost.retain(|head| all.contains(&head.id()));
    (all, lost)
}

/// Reads from these folders too. Fails if they are better read without the cluster.
pub(in crate::session) async fn read_beside(session: &Session, sources: Sources) -> Result<Freshness, UpdateError> {
    let theirs = sources.heads(&session.cluster().members().table());
    session.cluster().read_from(sources);
    let read = session.read_heads().await?;
    if !join(session, &read.heads, &theirs).1.is_empty() {
        return Err(CopyError::Behind.into());
    }
    Ok(session.state_and_origin(&read).await?.0.freshness)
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
        let read = session.read_heads().await?;
        if let Some(stale) = &read.stale {
            return Err(CopyError::Uncertain(stale.to_string()).into());
        }
        let (all, lost_heads) = join(session, &read.heads, &last.heads);
        // The nodes take no head of a revoked device, and a state without it would give its backups up.
        if lost_heads.iter().any(|head| session.cluster().members().table().revoked(&head.device)) {
            return Err(CopyError::Ahead("the device that made them has been revoked".into()).into());
        }
        session.inner.keyring.reach(&lost_heads);
        let seen = session.inner.folder.seen().map_err(SessionError::from)?;
        let heads = Heads { heads: all.iter().cloned().collect(), rollback: None, ..read };
        if let Some(rollback) = read.rollback.filter(|_| heads.lack(&seen)) {
            return Err(SessionError::RolledBack { seen_ms: rollback.seen_ms }.into());
        }
        let (state, origin) = session.state_and_origin(&heads).await?;
        if let Freshness::PossiblyStale(why) = &state.freshness {
            return Err(CopyError::Uncertain(why.clone()).into());
        }
        let (reader, keys) = (session.reader(&state).with_catalog(), &session.inner.keys);
        let mut trees = all_trees(&state.root, &state.snapshots);
        // A reader that cannot merge needs each side's files.
        let owners = Vec::from_iter(heads.heads.iter().filter(|head| !head.is_guests()));
        let newest = owners.iter().map(|head| head.sweep).max();
        for head in owners.iter().filter(|head| owners.len() > 1 && Some(head.sweep) == newest) {
            let commit = async { Commit::load(&reader, keys, &RootPointer::open(keys, &head.root)?).await };
            trees.push((Whose::Files, commit.await.map_err(SessionError::from)?.files));
        }
        let survey = reader.survey(trees).await;
        if let Some(broken) = survey.broken.into_iter().next() {
            return Err(broken.why.into());
        }
        let mut stripes = origin.stripes;
        stripes.extend(survey.footprint.stripes());
        // A writer needs the sweep's list. It is lost with nothing else if no node has it.
        for list in owners.iter().filter(|head| head.sweep > 0).map(|head| StripeId(head.sweep_hash.0)) {
            stripes.extend(session.cluster().header(list).await.is_ok().then_some(list));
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
        let (mut wanted, mut failed, mut lost) = (Vec::from_iter(wanted), 0, BTreeSet::new());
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
                None if self.is_lost(stripe).await => _ = lost.insert(stripe),
                None => failed += 1,
            }
            Progress::add(&self.progress.bytes_read, footprint.bytes_in(&stripe));
        }
        match all - done.fetched - lost.len() as u64 {
            0 => Ok(lost),
            lacking => Err(CopyError::Lacking(lacking).into()),
        }
    }

    /// Whether a stripe that cannot be read would stay so with all absent nodes back.
    async fn is_lost(&self, stripe: StripeId) -> bool {
        let cluster = self.session.cluster();
        cluster.is_folders() || {
            let missing = cluster.missing_among_present(&[stripe]).await;
            missing.stripes.get(&stripe).is_some_and(|lacking| lacking.unwrap_or(1) > missing.silent.len())
        }
    }

    /// Returns the stripe's bytes, or `None` if it cannot be had now.
    async fn fetch_one(&self, stripe: StripeId) -> Result<Option<u64>, UpdateError> {
        let cluster = self.session.cluster();
        let Ok(header) = cluster.header(stripe).await else { return Ok(None) };
        let Ok(data) = cluster.read(stripe, 0..u64::from(header.data_len)).await else { return Ok(None) };
        self.on_disk(STRIPE_DEADLINE, move |copy| {
            let (bytes, mut shards) = (data.len() as u64, Vec::from(data));
            shards.resize(header.scheme.k() * header.shard_len as usize, 0);
            if CopyFolder::is_sound(&header, &shards) {
                copy.store(&header, &[shards.into()]).map(|()| Some(bytes))
            } else {
                Ok(None)
            }
        })
        .await
    }

    /// Puts those of the copy's stripes again that are lost whatever the absent nodes have, and then the lost heads.
    async fn give_back(
        &self,
        kept: BTreeSet<StripeId>,
        (heads, sweep): (&[SignedHead], u64),
        done: &mut Updated,
    ) -> Result<(), UpdateError> {
        let cluster = self.session.cluster();
        if heads.is_empty() && kept.len() > FEW && !cluster.misses_data(self.session.vault_id()).await {
            return Ok(());
        }
        let missing = cluster.missing_among_present(&Vec::from_iter(kept)).await;
        let away = missing.silent.len();
        for (stripe, lacking) in missing.stripes.into_iter().filter(|(_, lacking)| lacking.is_none_or(|it| it > away)) {
            let code = move |copy: &CopyFolder| {
                Ok(copy.load(&stripe).filter(|it| lacking.is_some() || it.0.scheme.k() > away).and_then(coded))
            };
            let Some((header, shards)) = self.on_disk(STRIPE_DEADLINE, code).await? else { continue };
            Progress::add(&self.progress.bytes_sent, shards.iter().map(|shard| shard.len() as u64).sum());
            match cluster.put_stripe(&header, shards, sweep).await {
                Ok(_) => done.given_back += 1,
                Err(why) => (done.not_taken, done.refusal) = (done.not_taken + 1, Some(why.to_string())),
            }
        }
        for head in heads {
            if let Some(why) = &done.refusal {
                return Err(CopyError::Ahead(why.clone()).into());
            }
            cluster.write_head(head).await.map_err(|why| CopyError::Ahead(why.to_string()))?;
        }
        Ok(())
    }
}

/// Adds the parity to a stripe's data shards.
fn coded((header, data): (SignedHeader, Bytes)) -> Option<(SignedHeader, Vec<Bytes>)> {
    let (scheme, len) = (header.scheme, header.shard_len as usize);
    let mut parity = vec![0; scheme.m() * len];
    Codec::new(scheme).encode(&data, &mut parity).ok()?;
    let shards = |bytes: Bytes| (0..bytes.len() / len).map(move |index| bytes.slice(index * len..(index + 1) * len));
    Some((header, shards(data).chain(shards(parity.into())).collect()))
}
