//! The state of one vault's heads on one head replica, and the rules for when that replica's answers count.
//!
//! A vault's *replica list* ("list" below) is the set of its head replicas: the first `r` nodes of its preference list,
//! so it changes with the ring. Up to `f` of the replicas may lie. After a change or a restart, a replica must
//! *settle*: it exchanges heads with enough nodes that it cannot have missed an acknowledged head. Only a settled
//! replica's answers count towards a quorum. This file only decides; the node sends the messages and stores the state.
//!
//! # Settling
//!
//! - The replica must exchange heads with a quorum of its own list, itself included.
//! - It must also do so with a quorum of each *past* list. These are the lists that it was in, those that were current
//!   before it joined, and those that more than `f` unsettled replicas still wait for.
//! - A past list that fewer replicas name may be invented, or may be one honest node's memory. It delays settling until
//!   a quorum of it, or all but `f` of the live nodes, have answered. It never makes a replica *behind*.
//! - Only answers from nodes that already have the same current list count. Such a node refuses writes under any other
//!   list. So once a quorum of a past list has answered, that list can acknowledge no more heads, and some node in the
//!   quorum holds each head that the list acknowledged earlier.
//! - A replica keeps [`PAST_LIMIT`] past lists, and merges the oldest beyond that. A quorum of the merged list need not
//!   share a node with a quorum of its parts, so all of its nodes must answer. Replicas that have settled substitute
//!   for those nodes, as they do for a lost list.
//!
//! # Being behind
//!
//! - A past list may have lost so many nodes that no quorum can ever answer. A head may then be lost, and the replica
//!   is *behind*, unless more than `f` others in its list have finished their past lists and are not behind. Those have
//!   every head that was acknowledged before their list. So if nodes leave one by one and their successors settle in
//!   time, a replica that was offline meanwhile has lost nothing.
//! - If more than `f` of the answering replicas are behind, this one is too, because it has no more information than
//!   they do. A loss is therefore remembered after the nodes that found it have gone.
//! - A replica stops being behind when the vault's owner accepts the loss, with a head that names the loss's number. A
//!   new loss gets the number after those that the replica's heads accept ([`crate::head::ACCEPTED_LOSSES_SLOT`]). So
//!   all replicas number a loss alike, even one that is away when it is accepted, and a later loss gets a new number.
//!
//! # Having forgotten
//!
//! A replica has *forgotten* if its data directory was rolled back, or its disk has lost a record. It may have
//! acknowledged a head that it no longer has. Its answer then counts neither for itself nor for others, until enough
//! intact nodes have answered it: in each list, enough to share more than `f` with any quorum. A newcomer has
//! acknowledged nothing, so it has not forgotten.

mod history;
mod superseded;

use std::collections::{BTreeMap, BTreeSet};

pub use self::history::merge_histories;
pub use self::superseded::MAX_SUPERSEDED_HEADS;
use self::superseded::SupersededHeads;
use crate::encoding::{DecodeError, Decoder, Encoder};
use crate::head::{CONCURRENT_BYTES, CONCURRENT_LIMIT, HeadSet, HeadSetLimit, OfferOutcome, SignedHead};
use crate::id::{Digest, NodeId};
use crate::placement::quorum::{head_faults, head_quorum};
use crate::wire;

/// The most nodes in a decoded list. Merged lists are long.
const LIST_LIMIT: usize = 4096;

/// The most past lists that a replica keeps. Beyond this, the two oldest are merged.
pub const PAST_LIMIT: usize = 32;

/// Newest format version of a stored replica.
const REPLICA_VERSION: u16 = 2;

/// The flags of a stored replica. A new flag needs no new format version, because readers ignore unknown ones.
const SETTLED: u8 = 1;
const BEHIND: u8 = 2;
/// Accompanies `BEHIND`. It is missing in records that were stored before losses of heads had numbers.
const COUNTED: u8 = 4;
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

    /// Returns the fewest nodes that share more than `f` with every quorum of the list.
    fn min_intact(&self) -> usize {
        self.len() + head_faults(self.len()) + 1 - self.quorum()
    }

    fn without(&self, node: NodeId) -> Self {
        Self(self.members().filter(|member| *member != node).collect())
    }

    /// Whether this list may have acknowledged a head that only `holders` have. That takes more than `f` of its nodes.
    #[must_use]
    pub fn may_have_acknowledged(&self, holders: &BTreeSet<NodeId>) -> bool {
        self.count_among(holders) > head_faults(self.len())
    }

    fn count_among(&self, by: &BTreeSet<NodeId>) -> usize {
        self.0.intersection(by).count()
    }
}

/// A list from which a replica needs answers before it can settle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequiredList<'a> {
    /// The list's nodes.
    pub list: &'a ReplicaList,
    /// Whether the list may be the union of several lists.
    is_merged: bool,
}

impl<'a> RequiredList<'a> {
    /// Returns the requirements for these past lists. Only the first of a full set of past lists can be a merged one.
    pub fn all(past: &'a [ReplicaList]) -> impl Iterator<Item = Self> {
        let lists = past.iter().enumerate().filter(|(_, list)| !list.is_empty());
        lists.map(|(index, list)| Self { list, is_merged: index == 0 && past.len() >= PAST_LIMIT })
    }

    /// Returns the fewest nodes that include a quorum of each list that this one stands for.
    #[must_use]
    pub fn quorum(&self) -> usize {
        if self.is_merged { self.list.len() } else { self.list.quorum() }
    }

    fn min_intact(&self) -> usize {
        if self.is_merged { self.list.len() } else { self.list.min_intact() }
    }
}

/// Another node's answer in an exchange of heads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaAnswer {
    /// The hash of that node's current list.
    pub list: Digest,
    /// Whether the node is settled under that list.
    pub settled: bool,
    /// The past lists that the node still waits for, if it is unsettled.
    pub past: Vec<ReplicaList>,
    /// The number of the loss for which the node is behind ([`Replica::loss`]); 0 if it is not behind.
    pub loss: u64,
    /// Whether the node may have lost heads that it once held.
    pub forgotten: bool,
}

impl ReplicaAnswer {
    /// Extracts the replica's state from a reply; `None` if the reply has no list.
    #[must_use]
    pub fn read(reply: &wire::HeadsReply) -> Option<Self> {
        let ids = |list: &wire::ReplicaList| {
            ReplicaList::new(list.members.iter().take(LIST_LIMIT).filter_map(|id| NodeId::from_slice(id)))
        };
        let past = reply.past.iter().take(PAST_LIMIT).map(ids).collect();
        // A reply that is behind without a number counts as the first loss.
        let loss = if reply.behind { reply.loss.max(1) } else { 0 };
        let forgotten = reply.memory.is_some_and(|memory| memory.forgotten);
        Some(Self { list: Digest::from_slice(&reply.list)?, settled: reply.settled, past, loss, forgotten })
    }
}

/// The progress of settling.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SettleProgress {
    /// Enough nodes of every list have answered, so the replica may settle.
    Done,
    /// Settling cannot get further, and acknowledged heads may be lost. A quorum of a past list is gone for good, and
    /// no remaining node has exchanged heads with it in time.
    Behind,
    /// Too few nodes of this list have answered.
    Missing {
        /// The list.
        list: ReplicaList,
        /// How many have answered.
        heard: usize,
    },
}

/// One vault's heads on one node, with that node's progress in settling.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Replica {
    /// The heads that no other known head dominates.
    heads: HeadSet,
    /// Earlier heads of guests, which are kept until a device of the owner has merged them.
    superseded: SupersededHeads,
    /// The current replica list.
    list: ReplicaList,
    settled: bool,
    /// The past lists from which a quorum must still answer.
    past: Vec<ReplicaList>,
    /// See "Being behind" and "Having forgotten" at the top of this file.
    behind: bool,
    forgotten: bool,
}

/// Why a replica did not take a head.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RefusedHead {
    /// A stored head dominates the new one.
    #[error("a newer head is known")]
    Dominated,
    /// The head names an older live set than the stored ones, or a newer one without dominating all stored heads.
    #[error("the head does not follow the newest sweep")]
    LiveSet,
    /// There are too many concurrent heads, or they are too large. No stored head was dropped.
    #[error("more than {CONCURRENT_LIMIT} unmerged heads, or {} KiB of them: merge first", CONCURRENT_BYTES >> 10)]
    Concurrent,
}

impl Replica {
    /// Returns the maximal heads.
    #[must_use]
    pub fn heads(&self) -> &HeadSet {
        &self.heads
    }

    /// Returns the superseded heads of guests that no owner's head includes yet.
    pub fn superseded(&self) -> impl Iterator<Item = &SignedHead> {
        self.superseded.iter()
    }

    /// Keeps the guests' heads that were superseded since `before`.
    pub fn keep_superseded(&mut self, before: &Replica, now_ms: u64) {
        self.superseded.follow(&before.heads, &self.heads, now_ms);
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
    pub fn behind(&self) -> bool {
        self.behind
    }

    /// Returns the number of the current loss, which is one more than the accepted losses; 0 if the replica is not
    /// behind.
    #[must_use]
    pub fn loss(&self) -> u64 {
        if self.behind { self.heads.losses().saturating_add(1) } else { 0 }
    }

    /// Clears `behind` once a head accepts more losses than were accepted before.
    fn clear_behind_if_accepted(&mut self, accepted_before: u64) {
        self.behind &= self.heads.losses() <= accepted_before;
    }

    /// Switches to `list`, and returns whether that is a change. `before` is the list that was current before this node
    /// learned of the vault or joined the ring. It matters only for the first list.
    pub fn switch_list(&mut self, list: &ReplicaList, before: Option<&ReplicaList>) -> bool {
        if self.list == *list {
            return false;
        }
        let old = std::mem::replace(&mut self.list, list.clone());
        let was_settled = std::mem::replace(&mut self.settled, false);
        if was_settled {
            self.past.clear();
        }
        self.require_quorum_of(&old);
        if let Some(before) = before {
            self.require_quorum_of(before);
        }
        true
    }

    /// Records that the vault is being created under the current list, so no earlier list can have acknowledged a head.
    pub fn begin(&mut self) {
        if self.heads.is_empty() && !self.forgotten {
            self.past.clear();
        }
    }

    /// Adds a list whose quorum must answer before this replica settles.
    fn require_quorum_of(&mut self, past: &ReplicaList) {
        if !past.is_empty() && *past != self.list && !self.past.contains(past) {
            self.past.push(past.clone());
        }
        if self.past.len() > PAST_LIMIT {
            // After this many changes without settling, merge the two oldest lists: see `RequiredList`.
            let second = self.past.remove(1);
            self.past[0].0.extend(second.0);
        }
    }

    /// Records that this node, `me`, may have lost heads. A head that it acknowledged with just one other node may now
    /// survive only there.
    pub fn mark_forgotten(&mut self, me: NodeId) {
        self.settled = false;
        self.forgotten = true;

        // Also require a quorum of each list without this node.
        let lists: Vec<ReplicaList> = self.past.iter().chain([&self.list]).map(|list| list.without(me)).collect();
        for others in &lists {
            self.require_quorum_of(others);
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
        let mut refused = false;
        let accepted = self.heads.losses();
        for head in heads {
            // A settled replica has every acknowledged head, so it ignores a head that names an older live set. An
            // unsettled one must take that head, since it may have received the newer live set's head first.
            if head.live_set >= self.heads.live_set() || !self.settled {
                let offered = self.heads.offer_within(head, HeadSetLimit::LEARNED);
                has_changed |= offered == OfferOutcome::New;
                refused |= offered == OfferOutcome::OverLimit;
            }
        }
        self.clear_behind_if_accepted(accepted);
        if refused { Err(RefusedHead::Concurrent) } else { Ok(has_changed) }
    }

    /// Adds a writer's head, and returns whether it is new. The caller must have compared the replica lists.
    pub fn write(&mut self, head: SignedHead) -> Result<bool, RefusedHead> {
        if self.heads.contains(&head.id()) {
            return Ok(false);
        }
        if !self.heads.live_set_allows(&head) {
            return Err(RefusedHead::LiveSet);
        }
        let accepted = self.heads.losses();
        let offered = self.heads.offer_within(head, HeadSetLimit::WRITTEN);
        self.clear_behind_if_accepted(accepted);
        match offered {
            OfferOutcome::New => Ok(true),
            OfferOutcome::Known => Ok(false),
            OfferOutcome::Dominated => Err(RefusedHead::Dominated),
            OfferOutcome::OverLimit => Err(RefusedHead::Concurrent),
        }
    }

    /// Returns the progress of settling on the node `me` after these answers. `gone` is true for nodes that have left,
    /// are lost or were evicted, but not for unknown ones. `silent` counts the other live members of the ring that gave
    /// no answer.
    #[must_use]
    pub fn settling(
        &self,
        me: NodeId,
        answers: &BTreeMap<NodeId, ReplicaAnswer>,
        gone: impl Fn(&NodeId) -> bool,
        silent: usize,
    ) -> SettleProgress {
        // Only answers under the same list count. This node counts for itself.
        let list_id = self.list.id();
        let mut answered: BTreeSet<NodeId> =
            answers.iter().filter(|(_, answer)| answer.list == list_id).map(|(node, _)| *node).collect();
        answered.insert(me);
        let has_forgotten = |node: &NodeId| match answers.get(node) {
            Some(answer) => answer.forgotten,
            None => *node == me && self.forgotten,
        };
        let intact: BTreeSet<NodeId> = answered.iter().filter(|node| !has_forgotten(node)).copied().collect();

        let max_liars = head_faults(self.list.len());
        let accepted_losses = self.heads.losses();
        let replicas = answers.iter().filter(|(node, answer)| answer.list == list_id && self.list.contains(node));
        let (behind, not_behind): (Vec<&ReplicaAnswer>, _) =
            replicas.map(|(_, answer)| answer).partition(|answer| answer.loss > accepted_losses);

        // The past lists are covered if this replica has settled under the current list before, even before its last
        // start, or if more than `f` others have. Those hold every head of the past lists.
        let has_settled_before = self.past.is_empty() && !self.behind && !self.forgotten;
        let settled_others = not_behind.iter().filter(|answer| answer.past.is_empty() && !answer.forgotten).count();
        let is_past_covered = has_settled_before || settled_others > max_liars;

        // The value says whether the list certainly existed: it is known here, or more than `f` replicas name it.
        let mut required: BTreeMap<RequiredList<'_>, bool> = BTreeMap::new();
        for (requirement, named_by) in Self::named_lists(&answered, answers) {
            required.insert(requirement, named_by.intersection(&self.list.0).count() > max_liars);
        }
        let current = RequiredList { list: &self.list, is_merged: false };
        required.extend(RequiredList::all(&self.past).chain([current]).map(|requirement| (requirement, true)));

        let mut is_past_lost = false;
        let mut is_current_lost = false;
        for (requirement, is_certain) in required {
            let list = requirement.list;
            let count = list.count_among(&answered);
            let has_quorum = count >= requirement.quorum() && list.count_among(&intact) >= requirement.min_intact();
            let is_presumed_invented = !is_certain && silent <= max_liars;
            if has_quorum || is_presumed_invented || (requirement.is_merged && is_past_covered) {
                continue;
            }

            // The list lacks a quorum. Keep waiting, unless all of its remaining nodes and all live members have
            // answered.
            let remaining = list.members().filter(|node| !gone(node)).count();
            let is_hopeless = is_certain && count == remaining && silent == 0;
            if !is_hopeless {
                return SettleProgress::Missing { list: list.clone(), heard: count };
            }
            if requirement == current {
                // Answers from earlier lists do not reveal the heads that the current list has acknowledged.
                is_current_lost = true;
            } else {
                is_past_lost = true;
            }
        }

        if is_current_lost || behind.len() > max_liars || (is_past_lost && !is_past_covered) {
            SettleProgress::Behind
        } else {
            SettleProgress::Done
        }
    }

    /// Returns the past lists that the unsettled replicas among `answered` have named, each with the nodes that named
    /// it.
    fn named_lists<'a>(
        answered: &BTreeSet<NodeId>,
        answers: &'a BTreeMap<NodeId, ReplicaAnswer>,
    ) -> BTreeMap<RequiredList<'a>, BTreeSet<NodeId>> {
        let mut named_lists: BTreeMap<RequiredList<'_>, BTreeSet<NodeId>> = BTreeMap::new();
        for (node, answer) in answers.iter().filter(|(node, answer)| answered.contains(*node) && !answer.settled) {
            for requirement in RequiredList::all(&answer.past) {
                named_lists.entry(requirement).or_default().insert(*node);
            }
        }
        named_lists
    }

    /// Records that settling under `list` has ended, with the result `behind` if heads may be lost. Returns false, and
    /// does nothing, if the list has changed meanwhile.
    pub fn settle(&mut self, list: &ReplicaList, behind: bool) -> bool {
        if self.list != *list {
            return false;
        }
        self.settled = true;
        self.forgotten = false;
        self.behind |= behind;
        self.past.clear();
        true
    }

    /// Encodes the replica for the node's log. Layout: node/FORMAT.md, "Replicas".
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut encoder = Encoder::new();
        let flags = [(self.settled, SETTLED), (self.behind, BEHIND | COUNTED), (self.forgotten, FORGOTTEN)];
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
        // Records from before losses had numbers never cleared the flag. There, any accepted loss clears it.
        let behind = flags & BEHIND != 0 && (flags & COUNTED != 0 || heads.losses() == 0);
        let settled = flags & SETTLED != 0;
        let forgotten = flags & FORGOTTEN != 0;
        Ok(Self { heads, superseded, list, settled, past: lists, behind, forgotten })
    }
}

#[cfg(test)]
mod tests;
