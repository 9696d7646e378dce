//! The state of one vault's heads on one head replica, and the rules for when that replica's answers count.
//!
//! A vault's *replica list* is the set of its r head replicas, at most 15. It changes with the ring. Up to f = r / 7 of
//! the replicas may lie, so fewer than seven replicas need only a majority. A quorum is more than (r + f) / 2.
//!
//! After a change of the list or a restart, a replica may have missed heads, and its answers do not count towards a
//! quorum until it has *settled*. For example, the list changes from ABC to ABD. A head that only B and C have
//! acknowledged is unknown to A and D, which are a quorum now. So each replica first exchanges heads with a quorum of
//! the past list ABC, and of the current one. replica/settling.rs has the exact rules.
//!
//! If a quorum of a list is gone for good, acknowledged heads may be lost. The replica reports that until the vault's
//! owner *accepts* the loss. Each head counts the losses that have been accepted, so the owner accepts one by writing a
//! head with a higher count. The current loss has the number count + 1 on every replica.
//!
//! This file only decides; the node sends the messages and stores the state.

mod history;
mod settling;
mod superseded;

use std::collections::BTreeSet;

pub use self::history::merge_histories;
pub use self::settling::{ReplicaAnswer, RequiredList, SettleProgress};
pub use self::superseded::MAX_SUPERSEDED_HEADS;
use self::superseded::SupersededHeads;
use crate::encoding::{DecodeError, Decoder, Encoder};
use crate::head::{CONCURRENT_BYTES, CONCURRENT_LIMIT, HeadSet, HeadSetLimit, OfferOutcome, SignedHead};
use crate::id::{Digest, NodeId};
use crate::placement::quorum::{head_faults, head_quorum};

/// The most nodes in a decoded list. Merged lists are long.
const LIST_LIMIT: usize = 4096;

/// The most past lists that a replica keeps. Beyond this, the two oldest are merged.
pub const PAST_LIMIT: usize = 32;

/// Newest format version of a stored replica.
const REPLICA_VERSION: u16 = 2;

/// The flags of a stored replica. A new flag needs no new format version, because readers ignore unknown ones.
const SETTLED: u8 = 1;
const HAS_LOST_HEADS: u8 = 2;
/// Accompanies `HAS_LOST_HEADS`. It is missing in records that were stored before losses of heads had numbers.
const LOSS_IS_NUMBERED: u8 = 4;
const FORGOTTEN: u8 = 8;

/// The nodes that replicate a vault's heads, as a set.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicaList(BTreeSet<NodeId>);

impl ReplicaList {
    /// Creates the list of these nodes.
    pub fn new(members: impl IntoIterator<Item = NodeId>) -> Self {
        Self(members.into_iter().collect())
    }

    /// Returns the list's hash, by which callers and replicas compare their lists.
    #[must_use]
    pub fn id(&self) -> Digest {
        let mut hasher = blake3::Hasher::new();
        hasher.update(b"potluck 1 replica list\0");
        for node in &self.0 {
            hasher.update(node.as_bytes());
        }
        Digest(*hasher.finalize().as_bytes())
    }

    /// Returns the nodes, ordered by id.
    pub fn members(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.0.iter().copied()
    }

    /// Whether `node` is in the list.
    #[must_use]
    pub fn contains(&self, node: &NodeId) -> bool {
        self.0.contains(node)
    }

    /// Returns the number of nodes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the list has no node.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the size of a quorum of this list.
    #[must_use]
    pub fn quorum(&self) -> usize {
        head_quorum(self.len())
    }

    /// Returns how many nodes with an undamaged store must answer, so that they share more than f nodes, and thus an
    /// honest one, with every quorum. For example, seven nodes have f = 1 and a quorum of five, so it takes four.
    fn min_intact(&self) -> usize {
        self.len() + head_faults(self.len()) + 1 - self.quorum()
    }

    fn without(&self, node: NodeId) -> Self {
        Self(self.members().filter(|member| *member != node).collect())
    }

    /// Whether this list may have acknowledged a head that only `holders` have now. More than f of its nodes are
    /// enough, because they include an honest one, and the rest of the quorum may be gone.
    #[must_use]
    pub fn may_have_acknowledged(&self, holders: &BTreeSet<NodeId>) -> bool {
        self.count_among(holders) > head_faults(self.len())
    }

    fn count_among(&self, nodes: &BTreeSet<NodeId>) -> usize {
        self.0.intersection(nodes).count()
    }
}

/// One vault's heads on one node, with that node's progress in settling.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Replica {
    /// The newest heads: those whose history no other known head includes. There are several if devices wrote
    /// concurrently.
    heads: HeadSet,
    /// Earlier heads of guests, which are kept until a device of the owner has merged them.
    superseded: SupersededHeads,
    /// The current replica list.
    list: ReplicaList,
    /// Whether this replica has caught up under `list`, so that its answers count.
    settled: bool,
    /// The past lists from which a quorum must still answer.
    past: Vec<ReplicaList>,
    /// Whether acknowledged heads may be lost for good. The wire format calls this being "behind".
    has_lost_heads: bool,
    /// Whether this node's data directory was rolled back, or its disk has lost a record. The node may then have
    /// acknowledged a head that it no longer has, although other replicas still do.
    forgotten: bool,
}

/// Why a replica did not take a head.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RefusedHead {
    /// A stored head already includes the new one's history.
    #[error("a newer head is known")]
    Dominated,
    /// The head names an older live set than the stored ones, or a newer one without including all stored heads.
    #[error("the head does not follow the newest sweep")]
    WrongLiveSet,
    /// There are too many concurrent heads, or they are too large. No stored head was dropped.
    #[error("more than {CONCURRENT_LIMIT} unmerged heads, or {} KiB of them: merge first", CONCURRENT_BYTES >> 10)]
    TooManyConcurrent,
}

impl Replica {
    /// Returns the newest heads.
    #[must_use]
    pub fn heads(&self) -> &HeadSet {
        &self.heads
    }

    /// Returns the superseded heads of guests that no owner's head includes yet.
    pub fn superseded(&self) -> impl Iterator<Item = &SignedHead> {
        self.superseded.iter()
    }

    /// Keeps the guests' heads that were superseded since `before`. A thief with a guest's key could otherwise replace
    /// the guest's snapshots before the owner has merged them.
    pub fn keep_superseded(&mut self, before: &Replica, now_ms: u64) {
        self.superseded.record_replaced(&before.heads, &self.heads, now_ms);
    }

    /// Returns the current replica list, as this node sees it.
    #[must_use]
    pub fn list(&self) -> &ReplicaList {
        &self.list
    }

    /// Whether this replica's answers count.
    #[must_use]
    pub fn settled(&self) -> bool {
        self.settled
    }

    /// Returns the past lists from which answers are still needed.
    #[must_use]
    pub fn past(&self) -> &[ReplicaList] {
        &self.past
    }

    /// Whether acknowledged heads may be lost for good, and no stored head accepts that loss.
    #[must_use]
    pub fn has_lost_heads(&self) -> bool {
        self.has_lost_heads
    }

    /// Returns the number of the current loss, which is one more than the accepted losses; 0 if there is none.
    #[must_use]
    pub fn loss_number(&self) -> u64 {
        if self.has_lost_heads { self.heads.accepted_loss_count().saturating_add(1) } else { 0 }
    }

    /// Ends the current loss if a head now accepts more losses than were accepted before.
    fn clear_loss_if_accepted(&mut self, accepted_before: u64) {
        if self.heads.accepted_loss_count() > accepted_before {
            self.has_lost_heads = false;
        }
    }

    /// Switches to `list`, and returns whether that is a change. `previous_list` is the list that was current before
    /// this node learned of the vault or joined the ring. It matters only for the first list.
    pub fn switch_list(&mut self, list: &ReplicaList, previous_list: Option<&ReplicaList>) -> bool {
        if self.list == *list {
            return false;
        }
        let old_list = std::mem::replace(&mut self.list, list.clone());
        let was_settled = std::mem::replace(&mut self.settled, false);
        // A settled replica has the heads of all earlier lists, so only the list that it leaves must still answer.
        if was_settled {
            self.past.clear();
        }
        self.add_past_list(&old_list);
        if let Some(previous_list) = previous_list {
            self.add_past_list(previous_list);
        }
        true
    }

    /// Drops the past lists of a vault that is just being created, since none of them can have acknowledged a head. The
    /// replica must still settle with the current list.
    pub fn mark_vault_new(&mut self) {
        if self.heads.is_empty() && !self.forgotten {
            self.past.clear();
        }
    }

    /// Adds a list whose quorum must answer before this replica settles.
    fn add_past_list(&mut self, past: &ReplicaList) {
        if !past.is_empty() && *past != self.list && !self.past.contains(past) {
            self.past.push(past.clone());
        }
        if self.past.len() > PAST_LIMIT {
            // Too many changes without settling: merge the two oldest lists. All nodes of the union must then answer.
            let second = self.past.remove(1);
            self.past[0].0.extend(second.0);
        }
    }

    /// Records that this node may have lost heads that it has acknowledged, so that it must settle again.
    ///
    /// For example, A and B of ABC have acknowledged a head, and A loses it. A and C are a quorum, but neither has the
    /// head. So A must also get answers from a quorum of each list without itself, here BC.
    pub fn mark_forgotten(&mut self, local_node: NodeId) {
        self.settled = false;
        self.forgotten = true;

        let lists: Vec<ReplicaList> =
            self.past.iter().chain([&self.list]).map(|list| list.without(local_node)).collect();
        for list in &lists {
            self.add_past_list(list);
        }
    }

    /// Whether the replica may have lost heads, and has not settled since.
    #[must_use]
    pub fn forgotten(&self) -> bool {
        self.forgotten
    }

    /// Requires settling again, because this node was away or came back with an empty store.
    pub fn unsettle(&mut self) {
        self.settled = false;
    }

    /// Adds verified heads from other replicas. Returns whether anything has changed.
    ///
    /// On an error, the heads that fitted were added and none was dropped to make room, but some are missing. The
    /// replica must then neither count the answer nor settle on it.
    pub fn learn(&mut self, heads: impl IntoIterator<Item = SignedHead>) -> Result<bool, RefusedHead> {
        let mut has_changed = false;
        let mut is_any_refused = false;
        let accepted_losses = self.heads.accepted_loss_count();
        for head in heads {
            // A settled replica has every acknowledged head, so it ignores a head that names an older live set. An
            // unsettled one must take that head, since it may have received the newer live set's head first.
            if head.live_set >= self.heads.live_set() || !self.settled {
                let outcome = self.heads.offer_within(head, HeadSetLimit::FROM_REPLICAS);
                has_changed |= outcome == OfferOutcome::New;
                is_any_refused |= outcome == OfferOutcome::OverLimit;
            }
        }
        self.clear_loss_if_accepted(accepted_losses);
        if is_any_refused { Err(RefusedHead::TooManyConcurrent) } else { Ok(has_changed) }
    }

    /// Adds a writer's head, and returns whether it is new. The caller must have compared the replica lists.
    pub fn write(&mut self, head: SignedHead) -> Result<bool, RefusedHead> {
        if self.heads.contains(&head.id()) {
            return Ok(false);
        }
        if !self.heads.live_set_allows(&head) {
            return Err(RefusedHead::WrongLiveSet);
        }
        let accepted_losses = self.heads.accepted_loss_count();
        let outcome = self.heads.offer_within(head, HeadSetLimit::FROM_WRITERS);
        self.clear_loss_if_accepted(accepted_losses);
        match outcome {
            OfferOutcome::New => Ok(true),
            OfferOutcome::Known => Ok(false),
            OfferOutcome::Dominated => Err(RefusedHead::Dominated),
            OfferOutcome::OverLimit => Err(RefusedHead::TooManyConcurrent),
        }
    }

    /// Records that settling under `list` has ended. `has_lost_heads` says whether heads may be lost for good. Returns
    /// false, and does nothing, if the list has changed meanwhile.
    pub fn settle(&mut self, list: &ReplicaList, has_lost_heads: bool) -> bool {
        if self.list != *list {
            return false;
        }
        self.settled = true;
        self.forgotten = false;
        self.has_lost_heads |= has_lost_heads;
        self.past.clear();
        true
    }

    /// Encodes the replica for the node's log. Layout: node/FORMAT.md, "Replicas".
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut encoder = Encoder::new();
        let flags = [
            (self.settled, SETTLED),
            (self.has_lost_heads, HAS_LOST_HEADS | LOSS_IS_NUMBERED),
            (self.forgotten, FORGOTTEN),
        ];
        let flags = flags.iter().filter(|(is_set, _)| *is_set).fold(0, |flags, (_, flag)| flags | flag);
        encoder.u16(REPLICA_VERSION).u8(flags);
        encoder.varint(1 + self.past.len() as u64);
        for list in std::iter::once(&self.list).chain(&self.past) {
            encoder.varint(list.len() as u64);
            for node in list.members() {
                encoder.raw(node.as_bytes());
            }
        }
        encoder.varint(self.heads.len() as u64);
        for head in self.heads.iter() {
            encoder.bytes(head.bytes());
        }
        self.superseded.encode(&mut encoder);
        encoder.into_bytes()
    }

    /// Reads what [`Replica::encode`] wrote.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = Decoder::new(bytes);
        decoder.version("replica", REPLICA_VERSION)?;
        let flags = decoder.u8("flags")?;
        let mut lists = Vec::new();
        for _ in 0..decoder.count("lists", 1 + PAST_LIMIT)? {
            let mut list = ReplicaList::default();
            for _ in 0..decoder.count("list", LIST_LIMIT)? {
                list.0.insert(decoder.id("list member")?);
            }
            lists.push(list);
        }
        if lists.is_empty() {
            return Err(DecodeError::Invalid { field: "lists", why: "none" });
        }
        let list = lists.remove(0);
        let mut heads = HeadSet::default();
        for _ in 0..decoder.count("heads", 1 << 16)? {
            let bytes = decoder.bytes("head", crate::head::HEAD_LIMIT)?;
            heads.offer(SignedHead::decode(bytes::Bytes::copy_from_slice(bytes))?);
        }
        let superseded = SupersededHeads::decode(&mut decoder)?;
        decoder.finish()?;
        // Releases that did not number losses never cleared `HAS_LOST_HEADS`. In their records, the flag counts only
        // if no loss has been accepted.
        let has_lost_heads =
            flags & HAS_LOST_HEADS != 0 && (flags & LOSS_IS_NUMBERED != 0 || heads.accepted_loss_count() == 0);
        let settled = flags & SETTLED != 0;
        let forgotten = flags & FORGOTTEN != 0;
        Ok(Self { heads, superseded, list, settled, past: lists, has_lost_heads, forgotten })
    }
}

#[cfg(test)]
mod tests;
