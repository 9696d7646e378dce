//! Adopts the snapshots that guests offer. A guest may only add snapshots or replace its own incomplete ones.
//!
//! Adopting a snapshot twice changes nothing, and a forgotten one is never adopted again (see `tombstones.rs`). So a
//! state adopts everything readable, but includes a guest's head in its version vector only once nothing that the head
//! references is missing. Until then replicas keep the head, and refuse every prune. Layout: FORMAT.md, "Guests".
//!
//! A *former head* is a guest's head that a newer one has replaced before any owner's head included it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::head::{Causality, SignedHead};
use potluck_proto::id::DeviceId;
use tokio::time::Instant;

use super::offer::{Cause, Link, Offer, Offered, Unheard};
use super::{Joined, guest_folder, tombstones};
use crate::session::SessionError;
use crate::session::error::is_loss;
use crate::session::history::History;
use crate::vault::entry::{Entry, Kind};
use crate::vault::keys::VaultKeys;
use crate::vault::snapshot::{NEVER, Snapshot};
use crate::vault::tree::{Change, Root};
use crate::vault::{NodeStore, tree, unreadable};

/// Key prefix of the records that say since when a guest's snapshots have been missing.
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

fn waiting_since(time_ms: u64) -> Entry {
    let mtime_ns = i64::try_from(time_ms.saturating_mul(NS_PER_MS)).unwrap_or(i64::MAX);
    Entry { mtime_ns, ..Entry::inline(Kind::File, Bytes::new()) }
}

impl History<'_> {
    /// Merges the heads of one guest, given oldest first.
    pub(super) async fn welcome<S: NodeStore + Send>(
        self,
        store: &mut S,
        joined: &mut Joined,
        heads: &[&SignedHead],
    ) -> Result<(), SessionError> {
        let (keys, Some(newest)) = (&self.session.inner.keys, heads.last()) else { return Ok(()) };
        let device = newest.device.device();
        let is_own = joined.is_base && self.session.is_guest();
        let included_counter =
            newest.device.guest_number().filter(|_| !is_own).map_or(0, |number| joined.vector.get(number));
        let mut offer = Offer::read(&*store, keys, heads, included_counter).await;
        if is_own {
            joined.snapshots = next_guest_tree(store, keys, &joined.snapshots, device, &offer).await?;
        } else {
            // A thief can claim a format that no upgrade reads. Revoking the device lets the owner give that up.
            if self.session.inner.cluster.members().view().table.vault_states().revoked(&newest.device) {
                for unheard in &mut offer.unheard {
                    if let Cause::Newer(why) = &unheard.cause {
                        unheard.cause = Cause::Damaged(format!("its {why}"));
                    }
                }
            }
            match self.adopt(store, joined, device, &offer).await {
                Ok(snapshots) => joined.snapshots = snapshots,
                Err(error) if is_loss(&error) => {
                    let entries = offer.snapshots.len() as u64;
                    let cause = Cause::Blocked;
                    offer.unheard.push(Unheard::new(newest, Link::to(heads[0]), entries, cause));
                }
                Err(error) => return Err(error),
            }
        }
        // Replicas would treat a later head as including the missing one, so stop before it. The guest's own next head
        // links to it instead.
        let missing = offer.unheard.iter().map(|unheard| unheard.link.counter).min().filter(|_| !is_own);
        for head in heads {
            if missing.is_none_or(|missing| Link::to(head).counter < missing) {
                joined.vector.join(&head.vector);
            }
            joined.mixed |= head.live_set < joined.live_set.0;
        }
        joined.unheard.append(&mut offer.unheard);
        Ok(())
    }

    /// Returns the state's snapshot tree with the offered snapshots added that it has never had.
    async fn adopt<S: NodeStore + Send>(
        self,
        store: &mut S,
        joined: &Joined,
        device: DeviceId,
        offer: &Offer,
    ) -> Result<Root, SessionError> {
        let keys = &self.session.inner.keys;
        let root = &joined.snapshots;
        let waiting = tree::get(&*store, keys, root, &waiting_key(&device)).await?;
        // A commit that could not read the guest's snapshots says nothing about when they were made.
        let after_ms = waiting.as_ref().map_or(joined.time_ms, |entry| entry.mtime_ns.unsigned_abs() / NS_PER_MS);
        // A clock that is behind the last commit is wrong.
        let now_ms = joined.time_ms.max(self.session.now_ms());
        let (new, mut changes) = diff_offer(&*store, keys, root, device, offer).await?;
        for (key, offered) in new {
            if tombstones::covers(&*store, keys, root, key).await? {
                continue;
            }
            // Never trust a future date: in time it would turn valid, as would many more forged today.
            let snapshot = &offered.snapshot;
            let after_ms = if snapshot.is_ahead(now_ms) { NEVER } else { after_ms.max(snapshot.after_ms.min(now_ms)) };
            let entry = Snapshot { after_ms, ..snapshot.clone().clipped() }.entry_like(&offered.entry);
            // An oversized entry would fail every commit and lock everyone out of the vault.
            if entry.check().is_ok() {
                changes.insert(key.clone(), Some(entry));
            }
        }
        // Add the waiting record when snapshots go missing, and remove it once none is missing.
        if joined.is_base && waiting.is_some() == offer.unheard.is_empty() {
            changes.insert(waiting_key(&device), waiting.is_none().then(|| waiting_since(after_ms)));
        }
        Ok(tree::apply(store, keys, root, changes).await?)
    }

    /// Like `former_heads`, but reuses the last answer for a while if the heads are the same.
    pub(in crate::session) async fn former_as_last_heard(self, heads: &[SignedHead]) -> Vec<SignedHead> {
        let is_valid = |last: &&FormerHeads| last.heads == heads && last.fetched_at.elapsed() < FORMER_HEADS_TTL;
        let last = self.session.inner.former.lock().as_ref().filter(is_valid).map(|last| last.former.clone());
        match last {
            Some(former) => former,
            None => self.former(heads).await,
        }
    }

    /// Returns the guests' former heads that no owner's head includes yet. A guest's newest head may lack their
    /// snapshots: the guest was stolen, or runs an older program that could not read them.
    pub(in crate::session) async fn former(self, heads: &[SignedHead]) -> Vec<SignedHead> {
        if !heads.iter().any(|head| head.is_guests()) {
            return Vec::new();
        }
        let mut former = self.session.inner.cluster.heads().former_heads(self.session.vault_id()).await;
        let is_known =
            |head: &SignedHead| heads.iter().any(|other| !other.is_guests() && other.compare(head) == Causality::After);
        former.retain(|head| !is_known(head));
        let answer = FormerHeads { heads: heads.to_vec(), former: former.clone(), fetched_at: Instant::now() };
        *self.session.inner.former.lock() = Some(answer);
        former
    }
}

/// Returns the offered snapshots that a tree lacks, and the removals of the incomplete ones that they replace.
async fn diff_offer<'o, S: NodeStore>(
    store: &S,
    keys: &VaultKeys,
    root: &Root,
    device: DeviceId,
    offer: &'o Offer,
) -> Result<(Vec<(&'o Bytes, &'o Offered)>, Changes), SessionError> {
    let mut scan = tree::Scan::new(keys, root, guest_folder(&device));
    let mut known = BTreeSet::new();
    let mut changes = Changes::new();
    while let Some((key, entry)) = scan.next(store).await? {
        if offer.snapshots.contains_key(&key) {
            known.insert(key);
        } else if Snapshot::of(&entry).is_ok_and(|old| offer.replaces(&old)) {
            changes.insert(key, None);
        }
    }
    Ok((offer.snapshots.iter().filter(|(key, _)| !known.contains(*key)).collect(), changes))
}

/// Builds the tree for a guest's next commit. It shares the nodes of the last one, and links to what cannot be read
/// now.
async fn next_guest_tree<S: NodeStore + Send>(
    store: &mut S,
    keys: &VaultKeys,
    ours: &Root,
    device: DeviceId,
    offer: &Offer,
) -> Result<Root, SessionError> {
    refuse_newer(&offer.unheard, "this device's last backup")?;
    let root = if ours.is_some() { ours } else { &offer.tree };
    let (new, mut changes) = diff_offer(&*store, keys, root, device, offer).await?;
    changes.extend(new.into_iter().map(|(key, offered)| (key.clone(), Some(offered.entry.clone()))));
    changes.extend(offer.links.iter().map(|link| (link.key(), None)));
    changes.extend(offer.unheard.iter().map(|Unheard { link, .. }| (link.key(), Some(link.entry()))));
    Ok(tree::apply(store, keys, root, changes).await?)
}

/// Fails if a newer program wrote one of these commits.
pub(in crate::session) fn refuse_newer(unheard: &[Unheard], what: &'static str) -> Result<(), SessionError> {
    for commit in unheard {
        if let Cause::Newer(error) = &commit.cause {
            return Err(unreadable(what)(error.clone()).into());
        }
    }
    Ok(())
}

impl Joined {
    /// Abandons these commits of guests, and returns the resulting changes to the snapshot tree. A guest's heads stay
    /// if another commit of it is missing.
    pub(in crate::session) fn give_up(&mut self, lost: &[&Unheard]) -> Vec<Change> {
        let is_lost = |own: &mut Unheard| own.is_loss() && lost.iter().any(|lost| lost.link == own.link);
        let mut given_up: Vec<Unheard> = self.unheard.extract_if(.., is_lost).collect();
        given_up.retain(|gone| self.unheard.iter().all(|other| other.device != gone.device));
        for gone in &given_up {
            self.vector.join(&gone.newest);
        }
        given_up.iter().map(|gone| (waiting_key(&gone.device), None)).collect()
    }

    /// Returns the changes that accompany dropping a lost part of the snapshot list. It is unknown how long that part
    /// has blocked guests, so their snapshots keep their own times. With the last commit's time, retention would treat
    /// them all as snapshots of one day.
    pub(in crate::session) fn unblock(&self) -> Vec<Change> {
        let blocked = self.unheard.iter().filter(|unheard| unheard.cause == Cause::Blocked);
        blocked.map(|unheard| (waiting_key(&unheard.device), Some(waiting_since(0)))).collect()
    }
}
