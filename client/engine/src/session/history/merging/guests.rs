//! Merges the heads of guests; the entry point is `merge_guest`. A guest's commit *offers* snapshots, and the other
//! devices (the *owners*) *adopt* them by copying their entries into the vault's snapshot tree. A guest may only add
//! snapshots or replace its own incomplete ones. Adopting a snapshot twice changes nothing, and a forgotten one is
//! never adopted again. Layout: FORMAT.md, "Guests".
//!
//! **Unreadable commits.** Suppose that a guest makes the commits 1, 2 and 3, and that 2 cannot be read. An owner
//! adopts the snapshots of 1 and 3, but adds only 1 to its version vector. The replicas then know that 2 is *unmerged*.
//! They refuse every prune, which would delete the data of 2, and keep the guest's *former heads*: those that the guest
//! has replaced by newer ones.
//!
//! **Dates.** A guest's clock is not trusted, so each adopted snapshot gets a `not_before_ms`, the earliest time at
//! which it can have been made. That is normally the time of the owner's last commit. An owner that cannot read the
//! snapshot saves that time in a *waiting record*, so that its further commits do not move the bound forward.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::head::{Causality, SignedHead};
use potluck_proto::id::DeviceId;
use tokio::time::Instant;

use super::offer::{CommitLink, GuestOffer, OfferedSnapshot, UnmergedCause, UnmergedCommit};
use super::{MergedState, guest_key_prefix, tombstones};
use crate::session::SessionError;
use crate::session::error::is_loss;
use crate::session::history::VaultHistory;
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::keys::VaultKeys;
use crate::vault::snapshot::{NEVER, Snapshot};
use crate::vault::tree::{Root, TreeChange};
use crate::vault::{NodeStore, tree, unreadable};

/// Key prefix of the *waiting records*, which say since when a guest's snapshots have been unreadable.
const WAITING_PREFIX: &str = "waiting/";

/// How long a reader keeps the guests' former heads while no head changes. A mount reads the state every few seconds.
const FORMER_HEADS_TTL: Duration = Duration::from_secs(600);

const NS_PER_MS: u64 = 1_000_000;

type Changes = BTreeMap<Bytes, Option<Entry>>;

/// The replicas' last answer about former heads.
pub(in crate::session) struct FormerHeads {
    /// The current heads at that time.
    heads: Vec<SignedHead>,
    former: Vec<SignedHead>,
    fetched_at: Instant,
}

fn waiting_key(device: &DeviceId) -> Bytes {
    format!("{WAITING_PREFIX}{device}").into()
}

/// Returns a waiting record, whose time is stored as its modification time.
fn waiting_since(time_ms: u64) -> Entry {
    let mtime_ns = i64::try_from(time_ms.saturating_mul(NS_PER_MS)).unwrap_or(i64::MAX);
    Entry { mtime_ns, ..Entry::inline(EntryKind::File, Bytes::new()) }
}

impl VaultHistory<'_> {
    /// Merges the heads of one guest, given oldest first.
    pub(super) async fn merge_guest<S: NodeStore + Send>(
        self,
        store: &mut S,
        merged: &mut MergedState,
        heads: &[&SignedHead],
    ) -> Result<(), SessionError> {
        let Some(newest) = heads.last() else { return Ok(()) };
        let keys = &self.session.inner.keys;
        let is_own_next_commit = merged.is_for_writer && self.session.is_guest();
        let mut offer = if is_own_next_commit {
            // The guest adopts nothing. It carries its snapshots forward, and links to the commits that it cannot read.
            let merged_counter = 0;
            let offer = GuestOffer::read(&*store, keys, heads, merged_counter).await;
            merged.snapshots = next_guest_tree(store, keys, &merged.snapshots, newest.device.device(), &offer).await?;
            for head in heads {
                merged.vector.join(&head.vector);
            }
            offer
        } else {
            let offer = self.read_and_adopt(store, merged, heads, newest).await?;
            include_readable_heads(merged, heads, &offer);
            offer
        };
        // The live set of a prune that the guest did not know may omit the guest's stripes.
        merged.needs_holds |= heads.iter().any(|head| head.live_set < merged.live_set.number);
        merged.unmerged_guests.append(&mut offer.unmerged);
        Ok(())
    }

    /// Adopts the readable snapshots of one guest's `heads`, the last of which is `newest`. The returned offer lists
    /// the commits that could not be adopted.
    async fn read_and_adopt<S: NodeStore + Send>(
        self,
        store: &mut S,
        merged: &mut MergedState,
        heads: &[&SignedHead],
        newest: &SignedHead,
    ) -> Result<GuestOffer, SessionError> {
        // The guest's slot in the version vector has the counter of its last commit that this state has merged.
        let merged_counter = newest.device.guest_number().map_or(0, |slot| merged.vector.get(slot));
        let mut offer = GuestOffer::read(&*store, &self.session.inner.keys, heads, merged_counter).await;
        // Treat a revoked device's unknown format as damage, which the owner can abandon. A thief could otherwise
        // block all prunes by claiming a format that no upgrade reads.
        if self.session.inner.cluster.members().view().table.vault_states().is_revoked(&newest.device) {
            for commit in &mut offer.unmerged {
                if let UnmergedCause::NewerFormat(why) = &commit.cause {
                    commit.cause = UnmergedCause::Damaged(format!("its {why}"));
                }
            }
        }
        match self.adopt(store, merged, newest.device.device(), &offer).await {
            Ok(snapshots) => merged.snapshots = snapshots,
            // A part of the vault's own snapshot tree is lost, so all of the guest's commits stay unmerged.
            Err(error) if is_loss(&error) => {
                let entry_count = offer.snapshots.len() as u64;
                let oldest_commit = CommitLink::to(heads[0]);
                offer.unmerged.push(UnmergedCommit::new(
                    newest,
                    oldest_commit,
                    entry_count,
                    UnmergedCause::OwnerTreeUnreadable,
                ));
            }
            Err(error) => return Err(error),
        }
        Ok(offer)
    }

    /// Returns the state's snapshot tree with these changes:
    ///
    /// - The offered snapshots are added, unless the tree has them or they were forgotten.
    /// - The incomplete snapshots that they replace are removed.
    /// - If the state is for a writer, the guest's waiting record is added or removed.
    async fn adopt<S: NodeStore + Send>(
        self,
        store: &mut S,
        merged: &MergedState,
        device: DeviceId,
        offer: &GuestOffer,
    ) -> Result<Root, SessionError> {
        let keys = &self.session.inner.keys;
        let root = &merged.snapshots;
        let waiting = tree::get(&*store, keys, root, &waiting_key(&device)).await?;
        // The guest's clock is not trusted, so its new snapshots count as made after the owner's last commit. If that
        // commit could not read them, the time in the waiting record applies instead.
        let earliest_ms = waiting.as_ref().map_or(merged.time_ms, |entry| entry.mtime_ns.unsigned_abs() / NS_PER_MS);
        // If this computer's clock is behind the last commit, it is wrong, so use the later of the two times.
        let now_ms = merged.time_ms.max(self.session.now_ms());
        let (new_snapshots, mut changes) = diff_offer(&*store, keys, root, device, offer).await?;
        for (key, offered) in new_snapshots {
            if tombstones::has_tombstone(&*store, keys, root, key).await? {
                continue;
            }
            let snapshot = &offered.snapshot;
            let not_before_ms = earliest_credible_time(snapshot, earliest_ms, now_ms);
            let entry =
                Snapshot { not_before_ms, ..snapshot.clone().clipped() }.to_entry_keeping_unknown(&offered.entry);
            // An oversized entry would fail every commit and lock everyone out of the vault.
            if entry.check().is_ok() {
                changes.insert(key.clone(), Some(entry));
            }
        }
        // A guest has a waiting record exactly as long as any of its commits is unmerged.
        let is_waiting = !offer.unmerged.is_empty();
        if merged.is_for_writer && waiting.is_some() != is_waiting {
            changes.insert(waiting_key(&device), is_waiting.then(|| waiting_since(earliest_ms)));
        }
        Ok(tree::apply(store, keys, root, changes).await?)
    }

    /// Like `former_heads`, but reuses the last answer for a while if the heads are the same.
    pub(in crate::session) async fn cached_former_heads(self, heads: &[SignedHead]) -> Vec<SignedHead> {
        let is_valid = |last: &&FormerHeads| last.heads == heads && last.fetched_at.elapsed() < FORMER_HEADS_TTL;
        let cached = self.session.inner.former_heads.lock().as_ref().filter(is_valid).map(|last| last.former.clone());
        match cached {
            Some(former) => former,
            None => self.former_heads(heads).await,
        }
    }

    /// Returns the guests' former heads that no owner's head includes yet. A guest's newest head may lack their
    /// snapshots: the guest was stolen, or runs an older program that could not read them.
    pub(in crate::session) async fn former_heads(self, heads: &[SignedHead]) -> Vec<SignedHead> {
        if !heads.iter().any(|head| head.is_from_guest()) {
            return Vec::new();
        }
        let mut former = self.session.inner.cluster.heads().unmerged_guest_heads(self.session.vault_id()).await;
        let is_included = |head: &SignedHead| {
            heads.iter().any(|other| !other.is_from_guest() && other.compare(head) == Causality::After)
        };
        former.retain(|head| !is_included(head));
        let answer = FormerHeads { heads: heads.to_vec(), former: former.clone(), fetched_at: Instant::now() };
        *self.session.inner.former_heads.lock() = Some(answer);
        former
    }
}

/// Adds a guest's heads to the version vector, but only those before the first unmerged commit. Replicas would treat a
/// later head as including that commit.
fn include_readable_heads(merged: &mut MergedState, heads: &[&SignedHead], offer: &GuestOffer) {
    let first_unmerged_counter = offer.unmerged.iter().map(|commit| commit.link.counter).min();
    for head in heads {
        if first_unmerged_counter.is_none_or(|counter| CommitLink::to(head).counter < counter) {
            merged.vector.join(&head.vector);
        }
    }
}

/// Returns the `not_before_ms` of an adopted snapshot, which keeps retention from believing a forged date. It is the
/// later of `earliest_ms` and the bound that the guest claims, which is capped at `now_ms`.
///
/// A snapshot that is dated in the future gets `NEVER`, so that its date is never believed. A thief could otherwise
/// date snapshots on each of the coming days, and they would displace genuine ones as those days arrive.
fn earliest_credible_time(snapshot: &Snapshot, earliest_ms: u64, now_ms: u64) -> u64 {
    if snapshot.is_dated_in_future(now_ms) { NEVER } else { earliest_ms.max(snapshot.not_before_ms.min(now_ms)) }
}

/// Returns the offered snapshots that a tree lacks, and the removals of the incomplete ones that they replace.
async fn diff_offer<'o, S: NodeStore>(
    store: &S,
    keys: &VaultKeys,
    root: &Root,
    device: DeviceId,
    offer: &'o GuestOffer,
) -> Result<(Vec<(&'o Bytes, &'o OfferedSnapshot)>, Changes), SessionError> {
    let mut scan = tree::Scan::new(keys, root, guest_key_prefix(&device));
    let mut known = BTreeSet::new();
    let mut changes = Changes::new();
    while let Some((key, entry)) = scan.next(store).await? {
        if offer.snapshots.contains_key(&key) {
            known.insert(key);
        } else if Snapshot::from_entry(&entry).is_ok_and(|old| offer.replaces(&old)) {
            changes.insert(key, None);
        }
    }
    Ok((offer.snapshots.iter().filter(|(key, _)| !known.contains(*key)).collect(), changes))
}

/// Builds the snapshot tree for a guest's next commit, with links to the earlier commits that cannot be read now. It
/// builds on `ours`, the tree that this writer has so far, or on the last commit's tree if `ours` is empty.
async fn next_guest_tree<S: NodeStore + Send>(
    store: &mut S,
    keys: &VaultKeys,
    ours: &Root,
    device: DeviceId,
    offer: &GuestOffer,
) -> Result<Root, SessionError> {
    fail_on_newer_format(&offer.unmerged, "this device's last backup")?;
    let root = if ours.is_some() { ours } else { &offer.tree };
    let (new, mut changes) = diff_offer(&*store, keys, root, device, offer).await?;
    changes.extend(new.into_iter().map(|(key, offered)| (key.clone(), Some(offered.entry.clone()))));
    // Remove all links to earlier commits, and then add those to the commits that are still unreadable.
    changes.extend(offer.links.iter().map(|link| (link.key(), None)));
    changes.extend(offer.unmerged.iter().map(|UnmergedCommit { link, .. }| (link.key(), Some(link.entry()))));
    Ok(tree::apply(store, keys, root, changes).await?)
}

/// Fails if a newer program wrote one of these commits.
pub(in crate::session) fn fail_on_newer_format(
    unmerged: &[UnmergedCommit],
    what: &'static str,
) -> Result<(), SessionError> {
    for commit in unmerged {
        if let UnmergedCause::NewerFormat(error) = &commit.cause {
            return Err(unreadable(what)(error.clone()).into());
        }
    }
    Ok(())
}

impl MergedState {
    /// Abandons these commits of guests, that is, accepts the loss of their unreadable snapshots. Returns the resulting
    /// changes to the snapshot tree. A guest's heads enter the version vector only if no other commit of that guest
    /// remains unmerged.
    pub(in crate::session) fn abandon_guest_commits(&mut self, lost: &[&UnmergedCommit]) -> Vec<TreeChange> {
        let is_lost =
            |commit: &mut UnmergedCommit| commit.may_be_abandoned() && lost.iter().any(|lost| lost.link == commit.link);
        let mut abandoned: Vec<UnmergedCommit> = self.unmerged_guests.extract_if(.., is_lost).collect();
        // A guest that still has other unmerged commits keeps its place in the version vector, and its waiting record.
        abandoned.retain(|commit| self.unmerged_guests.iter().all(|remaining| remaining.device != commit.device));
        for commit in &abandoned {
            self.vector.join(&commit.newest_vector);
        }
        abandoned.iter().map(|commit| (waiting_key(&commit.device), None)).collect()
    }

    /// Returns the changes that reset the waiting records of guests whose snapshots could not be adopted because a part
    /// of the snapshot tree is lost. Call it when that part is dropped.
    ///
    /// The records get the time 0, which sets no lower bound, because it is unknown how long the snapshots have waited.
    /// With the last commit's time as their bound, retention would treat them all as snapshots of one day.
    pub(in crate::session) fn reset_waiting_records(&self) -> Vec<TreeChange> {
        let blocked =
            self.unmerged_guests.iter().filter(|unmerged| unmerged.cause == UnmergedCause::OwnerTreeUnreadable);
        blocked.map(|unmerged| (waiting_key(&unmerged.device), Some(waiting_since(0)))).collect()
    }
}
