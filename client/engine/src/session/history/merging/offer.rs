//! Reads a guest's *offer*: the snapshots in its commits, which the *owners* (the devices that are not guests) then
//! copy into the vault's snapshot tree. It also reports the commits that cannot be read, and changes nothing.
//!
//! A guest's new commit normally repeats the snapshots of its last one. If the guest cannot read commit 2 when it makes
//! commit 3, those snapshots would be lost. Commit 3 therefore carries a *link* to commit 2, and readers follow the
//! link. Layout: FORMAT.md, "Guests".
//!
//! A guest may have several heads, because the replicas keep its earlier heads until an owner has merged them. Each
//! guest has a fixed slot in the version vector, and its *counter* there orders its commits.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;

use bytes::Bytes;
use futures_util::future::join_all;
use potluck_proto::encoding::DecodeError;
use potluck_proto::head::{SignedHead, VersionVector};
use potluck_proto::id::{ChunkId, DeviceId, Digest};

use super::guest_key_prefix;
use crate::session::error::SessionError;
use crate::vault::commit::{Commit, RootPointer};
use crate::vault::entry::{Content, Entry, EntryKind};
use crate::vault::keys::VaultKeys;
use crate::vault::pointer::PendingPointer;
use crate::vault::snapshot::Snapshot;
use crate::vault::tree::{Root, TreeItem, Walk};
use crate::vault::{NodeStore, VaultError};

/// Most entries that a guest puts into its commit.
pub(in crate::session) const MAX_GUEST_ENTRIES: u64 = 10_000;

/// Most entries read from one commit, and most snapshots gathered from all commits of one guest. It leaves a margin
/// above what a guest writes, and bounds the work that a stolen key can cause.
const MAX_ENTRIES_READ: usize = 2 * MAX_GUEST_ENTRIES as usize;

/// Most links followed for one guest.
const MAX_LINKS: usize = 1024;

/// Commits that are fetched at once.
const PREFETCH_BATCH_LEN: usize = 8;

/// Key prefix of links in a guest's tree of snapshots.
const LINK_PREFIX: &str = "earlier/";

/// A reference to one of a guest's commits, taken from a head or from a link in a later commit.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::session) struct CommitLink {
    /// The guest's version vector counter in the head that named the commit.
    pub(super) counter: u64,
    /// That head's encrypted pointer to the commit.
    encrypted_commit_pointer: Bytes,
}

impl CommitLink {
    pub(in crate::session) fn to(head: &SignedHead) -> Self {
        let counter = head.device.guest_number().map_or(0, |slot| head.vector.get(slot));
        Self { counter, encrypted_commit_pointer: Bytes::copy_from_slice(&head.root) }
    }

    /// Parses a link from a tree entry, whose key has the counter as 16 hexadecimal digits after the prefix.
    fn parse(key: &[u8], entry: &Entry) -> Option<Self> {
        let digits = std::str::from_utf8(key.strip_prefix(LINK_PREFIX.as_bytes())?.get(..16)?).ok()?;
        let Content::Inline(root) = &entry.content else { return None };
        Some(Self { counter: u64::from_str_radix(digits, 16).ok()?, encrypted_commit_pointer: root.clone() })
    }

    pub(super) fn key(&self) -> Bytes {
        format!("{LINK_PREFIX}{:016x}-{}", self.counter, Digest::of(&self.encrypted_commit_pointer)).into()
    }

    pub(super) fn entry(&self) -> Entry {
        Entry::inline(EntryKind::File, self.encrypted_commit_pointer.clone())
    }
}

/// A guest's commit of which some or all snapshots could not be copied into the vault's merged snapshot tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::session) struct UnmergedCommit {
    pub(super) device: DeviceId,
    /// The version vector of the guest's newest head. Abandoning the commit adds it to the merged state's vector.
    pub(super) newest_vector: VersionVector,
    pub(in crate::session) link: CommitLink,
    /// The entries that are missing; 1 if not even their number is known.
    pub(in crate::session) missing_entry_count: u64,
    pub(in crate::session) cause: UnmergedCause,
}

impl UnmergedCommit {
    pub(super) fn new(newest: &SignedHead, link: CommitLink, missing_entry_count: u64, cause: UnmergedCause) -> Self {
        Self { device: newest.device.device(), newest_vector: newest.vector.clone(), link, missing_entry_count, cause }
    }

    /// Returns whether the owner may abandon the commit, that is, accept the loss of its missing snapshots.
    /// `NewerFormat` is instead resolved by an upgrade, and `OwnerTreeUnreadable` by accepting the loss in the owner's
    /// own snapshot tree.
    pub(in crate::session) fn may_be_abandoned(&self) -> bool {
        matches!(self.cause, UnmergedCause::Unreachable(..) | UnmergedCause::Damaged(_))
    }
}

/// Why a guest's snapshots are missing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::session) enum UnmergedCause {
    /// Too few shards of this object can be reached.
    Unreachable(PendingPointer, String),
    /// The bytes can be fetched, but are invalid.
    Damaged(String),
    /// A newer program wrote them.
    NewerFormat(DecodeError),
    /// They can be read, but the part of the owner's snapshot tree where they belong cannot.
    OwnerTreeUnreadable,
}

impl UnmergedCause {
    /// Classifies the error of reading the commit or tree node at `object`.
    fn from_error(error: VaultError, object: PendingPointer) -> Self {
        match SessionError::from(error) {
            SessionError::Read(why) => Self::Unreachable(object, why.to_string()),
            SessionError::Vault(VaultError::Decode { source, .. }) if is_newer_format(&source) => {
                Self::NewerFormat(source)
            }
            other => Self::Damaged(other.to_string()),
        }
    }
}

fn is_newer_format(error: &DecodeError) -> bool {
    matches!(error, DecodeError::Version { found, known, .. } if found > known)
}

impl fmt::Display for UnmergedCommit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "backups of device {} are missing, as ", self.device.short())?;
        match &self.cause {
            UnmergedCause::Unreachable(_, why) | UnmergedCause::Damaged(why) => f.write_str(why),
            UnmergedCause::OwnerTreeUnreadable => f.write_str("a part of the vault's list of snapshots cannot be read"),
            UnmergedCause::NewerFormat(why) => write!(f, "its {why}"),
        }
    }
}

/// A snapshot as its guest wrote it.
pub(super) struct OfferedSnapshot {
    pub(super) snapshot: Snapshot,
    pub(super) entry: Entry,
}

/// Everything that one guest's heads reference.
#[derive(Default)]
pub(super) struct GuestOffer {
    /// The guest's snapshot tree, on which its next commit can build. It is set only if the guest has one head, and all
    /// of that tree can be read.
    pub(super) tree: Root,
    pub(super) snapshots: BTreeMap<Bytes, OfferedSnapshot>,
    /// The links that were followed.
    pub(super) links: BTreeSet<CommitLink>,
    pub(super) unmerged: Vec<UnmergedCommit>,
}

/// The readable part of one commit.
#[derive(Default)]
struct CommitContents {
    tree: Root,
    /// The ids of the tree nodes that were read.
    nodes: HashSet<ChunkId>,
    snapshots: Vec<(Bytes, OfferedSnapshot)>,
    links: Vec<CommitLink>,
    missing: Option<MissingEntries>,
}

/// The entries of one commit that cannot be read.
struct MissingEntries {
    count: u64,
    /// The first cause that was found, unless a later one is `NewerFormat`.
    cause: UnmergedCause,
}

impl GuestOffer {
    /// Reads a guest's heads, given oldest first. Ignores links to commits with counters up to `merged_counter`,
    /// which the owner has merged already.
    ///
    /// If the guest's key was stolen, the thief's commits come after the genuine ones. The first entry for a key wins,
    /// and the limits are used up in order, so that a thief can neither replace nor crowd out genuine snapshots.
    pub(super) async fn read<S: NodeStore>(
        store: &S,
        keys: &VaultKeys,
        heads: &[&SignedHead],
        merged_counter: u64,
    ) -> Self {
        let Some(newest) = heads.last() else { return Self::default() };
        if heads.len() > 1 {
            prefetch_all(store, keys, heads).await;
        }

        // Read each head's commit, and the commits that it links to.
        let mut offer = Self::default();
        // The tree nodes of the commits that were read completely. Later commits share most of them, and skip them.
        let mut skipped_nodes = HashSet::new();
        let mut visited = BTreeSet::new();
        for head in heads {
            let mut to_visit = vec![CommitLink::to(head)];
            while let Some(link) = to_visit.pop() {
                if !visited.insert(link.clone()) {
                    continue;
                }
                let mut contents =
                    CommitContents::read(store, keys, newest.device.device(), &link, &skipped_nodes).await;
                to_visit.extend(offer.add_links(&mut contents, merged_counter, link.counter));
                offer.add_snapshots(&mut contents);
                if let Some(missing) = contents.missing {
                    offer.unmerged.push(UnmergedCommit::new(newest, link, missing.count, missing.cause));
                    continue;
                }
                skipped_nodes.extend(contents.nodes);
                let is_only_head = heads.len() == 1 && link == CommitLink::to(head);
                if is_only_head {
                    offer.tree = contents.tree;
                }
            }
        }
        offer.drop_replaced();
        offer
    }

    /// Moves the links of the commit with `commit_counter` into the offer, and returns the new ones. Links beyond
    /// `MAX_LINKS` are recorded as missing in `contents`.
    fn add_links(
        &mut self,
        contents: &mut CommitContents,
        merged_counter: u64,
        commit_counter: u64,
    ) -> Vec<CommitLink> {
        let mut new_links = Vec::new();
        for link in std::mem::take(&mut contents.links) {
            let is_to_earlier_unmerged_commit = merged_counter < link.counter && link.counter < commit_counter;
            if !is_to_earlier_unmerged_commit {
                continue;
            }
            if self.links.len() >= MAX_LINKS && !self.links.contains(&link) {
                contents.record_missing(1, over_limit_cause());
            } else if self.links.insert(link.clone()) {
                new_links.push(link);
            }
        }
        new_links
    }

    /// Moves the snapshots with new keys from a commit into the offer. Those beyond the limit are recorded as missing
    /// in `contents`.
    fn add_snapshots(&mut self, contents: &mut CommitContents) {
        for (key, offered) in std::mem::take(&mut contents.snapshots) {
            if self.snapshots.len() < MAX_ENTRIES_READ {
                self.snapshots.entry(key).or_insert(offered);
            } else if !self.snapshots.contains_key(&key) {
                contents.record_missing(1, over_limit_cause());
            }
        }
    }

    /// Drops each incomplete snapshot for which there is a later snapshot of the same host and paths.
    fn drop_replaced(&mut self) {
        // The later of two snapshots is, in this order:
        // 1. the one with the later time, which `not_before_ms` corrects if the guest's clock is behind,
        // 2. the complete one,
        // 3. the one whose backup had run longer.
        let recency =
            |snapshot: &Snapshot| (snapshot.time_ms.max(snapshot.not_before_ms), snapshot.complete, snapshot.took_ms);
        let host_and_paths = |snapshot: &Snapshot| (snapshot.host.clone(), snapshot.paths.clone());
        let mut latest = BTreeMap::new();
        for OfferedSnapshot { snapshot, .. } in self.snapshots.values() {
            let best = latest.entry(host_and_paths(snapshot)).or_insert(recency(snapshot));
            *best = recency(snapshot).max(*best);
        }
        let is_latest = |snapshot: &Snapshot| latest.get(&host_and_paths(snapshot)) == Some(&recency(snapshot));
        self.snapshots.retain(|_, OfferedSnapshot { snapshot, .. }| snapshot.complete || is_latest(snapshot));
    }

    /// Returns whether `old`, which the guest no longer offers, is incomplete and has a successor here: a snapshot of
    /// the same host and paths.
    pub(super) fn replaces(&self, old: &Snapshot) -> bool {
        let continues = |OfferedSnapshot { snapshot, .. }: &OfferedSnapshot| {
            snapshot.host == old.host && snapshot.paths == old.paths
        };
        !old.complete && self.snapshots.values().any(continues)
    }
}

async fn prefetch_all<S: NodeStore>(store: &S, keys: &VaultKeys, heads: &[&SignedHead]) {
    for batch in heads.chunks(PREFETCH_BATCH_LEN) {
        join_all(batch.iter().map(|head| prefetch(store, keys, head))).await;
    }
}

/// Brings a head's commit and the root of its tree into the cache. Errors show again when the commit is read.
async fn prefetch<S: NodeStore>(store: &S, keys: &VaultKeys, head: &SignedHead) -> Option<Bytes> {
    let commit = Commit::load(store, keys, &RootPointer::decrypt(keys, &head.root).ok()?).await.ok()?;
    store.load(&commit.snapshots?.pointer).await.ok()
}

fn over_limit_cause() -> UnmergedCause {
    UnmergedCause::Damaged("the device has listed more than a device may".into())
}

impl CommitContents {
    /// Reads a commit's entries, apart from those below the `skipped_nodes` tree nodes.
    async fn read<S: NodeStore>(
        store: &S,
        keys: &VaultKeys,
        device: DeviceId,
        link: &CommitLink,
        skipped_nodes: &HashSet<ChunkId>,
    ) -> Self {
        let mut contents = Self::default();
        let root = match RootPointer::decrypt(keys, &link.encrypted_commit_pointer) {
            Ok(root) => root,
            Err(VaultError::Decode { source, .. }) if is_newer_format(&source) => {
                contents.record_missing(1, UnmergedCause::NewerFormat(source));
                return contents;
            }
            // No program writes such a pointer, and it leads to nothing that could be lost.
            Err(error) => {
                tracing::warn!(device = %device.short(), %error, "skipping a device's malformed head");
                return contents;
            }
        };
        match Commit::load(store, keys, &root).await {
            Ok(commit) => contents.tree = commit.snapshots,
            Err(error) => contents.record_missing(1, UnmergedCause::from_error(error, root.pointer.into())),
        }

        // The tree has the guest's snapshots under its prefix, and links under another.
        let mut walk = Walk::new(keys, &contents.tree);
        let snapshot_prefix = guest_key_prefix(&device);
        for _ in 0..MAX_ENTRIES_READ {
            match walk.next_new(store, |node| skipped_nodes.contains(&node.id)).await {
                Ok(None) => return contents,
                Ok(Some(TreeItem::Subtree(_, node))) => _ = contents.nodes.insert(node.id),
                Ok(Some(TreeItem::Entry(key, entry))) if key.starts_with(&snapshot_prefix) => {
                    contents.add_if_snapshot(key, entry)
                }
                Ok(Some(TreeItem::Entry(key, entry))) => contents.links.extend(CommitLink::parse(&key, &entry)),
                Err(error) => {
                    let skipped = walk.skip().map(|part| (part.entries, part.pointer));
                    let (entries, object) = skipped.unwrap_or((1, root.pointer.into()));
                    contents.record_missing(entries, UnmergedCause::from_error(error, object));
                }
            }
        }
        // The limit was reached before the end of the tree.
        contents.record_missing(1, over_limit_cause());
        contents
    }

    fn add_if_snapshot(&mut self, key: Bytes, entry: Entry) {
        if entry.kind != EntryKind::Snapshot {
            return;
        }
        match Snapshot::from_entry(&entry) {
            Ok(snapshot) => self.snapshots.push((key, OfferedSnapshot { snapshot, entry })),
            Err(error) => {
                self.record_missing(1, UnmergedCause::Damaged(format!("a snapshot cannot be decoded ({error})")))
            }
        }
    }

    fn record_missing(&mut self, entries: u64, cause: UnmergedCause) {
        let missing = self.missing.get_or_insert(MissingEntries { count: 0, cause: cause.clone() });
        missing.count = missing.count.saturating_add(entries);
        if matches!(cause, UnmergedCause::NewerFormat(_)) {
            missing.cause = cause;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Golden: FORMAT.md, "Guests".
    #[test]
    fn a_link_is_as_documented() {
        let link = CommitLink { counter: 258, encrypted_commit_pointer: Bytes::from_static(b"root") };
        assert_eq!(link.key(), format!("earlier/0000000000000102-{}", blake3::hash(b"root")));
        assert_eq!(link.entry(), Entry::inline(EntryKind::File, "root"));
        assert_eq!(CommitLink::parse(&link.key(), &link.entry()), Some(link.clone()));
        for key in ["earlier/", "earlier/0102", "earlier/000000000000010é", "later/0000000000000102"] {
            assert_eq!(CommitLink::parse(key.as_bytes(), &link.entry()), None, "{key}");
        }
    }
}
