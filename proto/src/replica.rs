//! Head replicas: one vault's heads on one node, and when that node's answers count.
//!
//! A replica list is the first `r` nodes of the vault's walk, and changes with the ring. Up to `f` of them may lie. A
//! replica is *settled* when it has heard enough of every earlier list that it cannot have missed an acknowledged head:
//!
//! - It must exchange heads with a quorum of its own list, itself included.
//! - It must exchange heads with a quorum of each *past* list. These are the lists that it was in or that were current
//!   before it came, and those that more than `f` unsettled replicas still have to hear.
//! - A past list that fewer replicas name may be invented, or one honest node's memory. It delays settling until a
//!   quorum of it, or all but `f` of the live nodes, have answered. It never makes a vault "behind".
//! - A past list may have lost so many nodes that no quorum can ever answer. A head may then be *lost*, and the replica
//!   is *behind*, unless more than `f` others in its list have heard their past lists and are not behind. Those know
//!   every head acknowledged before their list. So if nodes leave one by one and their successors settle in time, a
//!   replica that was offline meanwhile has lost nothing.
//! - A replica keeps [`PAST_LIMIT`] past lists, and merges the oldest beyond that. A quorum of the merged list need not
//!   share a node with a quorum of its parts, so it must hear all of its nodes. Others that have heard their own past
//!   lists stand in for those nodes, as they do for a lost list.
//! - If more than `f` of the replicas that answer are behind, this one is behind too, because it knows no more than
//!   they do. A loss is therefore remembered after the nodes that found it have gone.
//! - Only answers from nodes that already have the same list count. Such a node refuses writes under any other list.
//!   Once a quorum of a past list has answered, that list can acknowledge no more heads, and some node in the quorum
//!   holds each head that it acknowledged earlier.
//!
//! A replica stops being behind when the vault's owner accepts the loss with a head that names its number. A new loss
//! gets the number after those that the replica's heads accept ([`crate::head::LOSSES`]). So all replicas give a loss
//! the same number, even one that is away when it is accepted, and a later loss gets a new number.
//!
//! A replica has *forgotten* if its folder is an older copy or its disk has lost a record. It may have acknowledged a
//! head that it no longer knows. Its answer then counts neither for itself nor for others, until it has heard enough
//! nodes that remember: in each list, enough to share more than `f` with any quorum. A newcomer has acknowledged
//! nothing, so it has not forgotten.
//!
//! This file decides; it sends nothing and stores nothing.

mod dating;
mod former;

use std::collections::{BTreeMap, BTreeSet};

pub use self::dating::dated;
pub use self::former::FORMER_LIMIT;
use self::former::Former;
use crate::encoding::{DecodeError, Decoder, Encoder};
use crate::head::{CONCURRENT_BYTES, CONCURRENT_LIMIT, HeadSet, Offered, SetLimit, SignedHead};
use crate::id::{Digest, NodeId};
use crate::quorum::{head_faults, head_quorum};
use crate::wire;

/// Most nodes in a decoded list. Merged lists are long.
const LIST_LIMIT: usize = 4096;

/// Most past lists that a replica keeps. Beyond this, the two oldest are merged.
pub const PAST_LIMIT: usize = 32;

/// Newest format version of a stored replica.
const REPLICA_VERSION: u16 = 2;

/// Flags of a stored replica. A new flag needs no new version: older programs ignore it, so a downgrade loses no heads.
const SETTLED: u8 = 1;
const BEHIND: u8 = 2;
const COUNTED: u8 = 4;
const FORGOTTEN: u8 = 8;

/// The nodes that replicate a vault's heads, as a set.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicaList(BTreeSet<NodeId>);

impl ReplicaList {
    /// The list of these nodes.
    pub fn new(members: impl IntoIterator<Item = NodeId>) -> Self {
        Self(members.into_iter().collect())
    }

    /// The list's hash, by which callers and replicas compare theirs.
    #[must_use]
    pub fn id(&self) -> Digest {
        let mut hasher = blake3::Hasher::new();
        hasher.update(b"potluck 1 replica list\0");
        for node in &self.0 {
            hasher.update(node.as_bytes());
        }
        Digest(*hasher.finalize().as_bytes())
    }

    /// The nodes, in order of their ids.
    pub fn members(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.0.iter().copied()
    }

    /// Whether `node` is in the list.
    #[must_use]
    pub fn contains(&self, node: &NodeId) -> bool {
        self.0.contains(node)
    }

    /// How many nodes it has.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether it has no node.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The size of its quorum.
    #[must_use]
    pub fn quorum(&self) -> usize {
        head_quorum(self.len())
    }

    /// Fewest nodes that share more than `f` with every quorum of the list.
    fn witnesses(&self) -> usize {
        self.len() + head_faults(self.len()) + 1 - self.quorum()
    }

    fn without(&self, node: NodeId) -> Self {
        Self(self.members().filter(|member| *member != node).collect())
    }

    /// Whether this list may have acknowledged a head that `holders` have. Any quorum then has more than `f` holders.
    #[must_use]
    pub fn may_have_acknowledged(&self, holders: &BTreeSet<NodeId>) -> bool {
        self.heard(holders) > head_faults(self.len())
    }

    fn heard(&self, by: &BTreeSet<NodeId>) -> usize {
        self.0.intersection(by).count()
    }
}

/// A list that must be heard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Owed<'a> {
    /// Its nodes.
    pub list: &'a ReplicaList,
    /// It may be the union of several lists.
    is_merged: bool,
}

impl<'a> Owed<'a> {
    /// What a replica with these past lists must hear. Every version merges lists only into the first of a full past.
    pub fn all(past: &'a [ReplicaList]) -> impl Iterator<Item = Self> {
        let lists = past.iter().enumerate().filter(|(_, list)| !list.is_empty());
        lists.map(|(index, list)| Self { list, is_merged: index == 0 && past.len() >= PAST_LIMIT })
    }

    /// Fewest nodes of the list that include a quorum of each list that it stands for.
    #[must_use]
    pub fn quorum(&self) -> usize {
        if self.is_merged { self.list.len() } else { self.list.quorum() }
    }

    fn witnesses(&self) -> usize {
        if self.is_merged { self.list.len() } else { self.list.witnesses() }
    }
}

/// Another node's answer in an exchange of heads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heard {
    /// Its own list's hash.
    pub list: Digest,
    /// Whether it is settled under that list.
    pub settled: bool,
    /// The past lists that it still has to hear, if it is unsettled.
    pub past: Vec<ReplicaList>,
    /// The loss for which it is behind ([`Replica::loss`]); 0 if it is not.
    pub loss: u64,
    /// Whether it may have lost heads that it once held.
    pub forgotten: bool,
}

impl Heard {
    /// Extracts the replica's state from a reply; `None` if the reply has no list.
    #[must_use]
    pub fn read(reply: &wire::HeadsReply) -> Option<Self> {
        let ids = |list: &wire::ReplicaList| {
            ReplicaList::new(list.members.iter().take(LIST_LIMIT).filter_map(|id| NodeId::from_slice(id)))
        };
        let past = reply.past.iter().take(PAST_LIMIT).map(ids).collect();
        // Versions that do not count losses stay behind for ever. Treat their report as the first loss.
        let loss = if reply.behind { reply.loss.max(1) } else { 0 };
        let forgotten = reply.memory.is_some_and(|memory| memory.forgotten);
        Some(Self { list: Digest::from_slice(&reply.list)?, settled: reply.settled, past, loss, forgotten })
    }
}

/// The progress of settling.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Settling {
    /// Every list was heard: the replica may say that it is settled.
    Done,
    /// Settling can get no further, and acknowledged heads may be lost. A quorum of a past list is gone for good, and
    /// no remaining node heard it in time.
    Behind,
    /// Too few nodes of this list have answered.
    Missing {
        /// The list.
        list: ReplicaList,
        /// How many have answered.
        heard: usize,
    },
}

/// One vault's heads on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Replica {
    heads: HeadSet,
    former: Former,
    list: ReplicaList,
    settled: bool,
    past: Vec<ReplicaList>,
    behind: bool,
    forgotten: bool,
}

/// Why a replica did not take a head.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RefusedHead {
    /// A head held here dominates it.
    #[error("a newer head is known")]
    Dominated,
    /// It names an older live set than is known here, or a newer one without dominating all stored heads.
    #[error("the head does not follow the newest sweep")]
    LiveSet,
    /// There are too many concurrent heads, or they are too large. No stored head was dropped.
    #[error("more than {CONCURRENT_LIMIT} unmerged heads, or {} KiB of them: merge first", CONCURRENT_BYTES >> 10)]
    Concurrent,
}

impl Replica {
    /// The maximal heads held.
    #[must_use]
    pub fn heads(&self) -> &HeadSet {
        &self.heads
    }

    /// Superseded heads of guests that no owner's head includes yet.
    pub fn former(&self) -> impl Iterator<Item = &SignedHead> {
        self.former.iter()
    }

    /// Keeps the guests' heads that were superseded since `before`.
    pub fn remember(&mut self, before: &Replica, now_ms: u64) {
        self.former.follow(&before.heads, &self.heads, now_ms);
    }

    /// The current list, as far as this node knows.
    #[must_use]
    pub fn list(&self) -> &ReplicaList {
        &self.list
    }

    /// Whether this replica's answers count.
    #[must_use]
    pub fn settled(&self) -> bool {
        self.settled
    }

    /// The past lists still to hear.
    #[must_use]
    pub fn past(&self) -> &[ReplicaList] {
        &self.past
    }

    /// Whether acknowledged heads may be lost for good, and no head held here accepts that.
    #[must_use]
    pub fn behind(&self) -> bool {
        self.behind
    }

    /// The number of the current loss: one more than the accepted losses. 0 if the replica is not behind.
    #[must_use]
    pub fn loss(&self) -> u64 {
        if self.behind { self.heads.losses().saturating_add(1) } else { 0 }
    }

    /// Clears `behind` once a head accepts more losses than were accepted before.
    fn is_over(&mut self, accepted_before: u64) {
        self.behind &= self.heads.losses() <= accepted_before;
    }

    /// Switches to `list`; true if that is a change. `before` is the list that was current before this node knew the
    /// vault or joined the ring. It matters only for the first list.
    pub fn follow(&mut self, list: &ReplicaList, before: Option<&ReplicaList>) -> bool {
        if self.list == *list {
            return false;
        }
        let old = std::mem::replace(&mut self.list, list.clone());
        let was_settled = std::mem::replace(&mut self.settled, false);
        if was_settled {
            self.past.clear();
        }
        [Some(&old), before].into_iter().flatten().for_each(|past| self.must_hear(past));
        true
    }

    /// Notes that the vault is being created under the current list. No earlier one can have acknowledged a head.
    pub fn begin(&mut self) {
        if self.heads.is_empty() && !self.forgotten {
            self.past.clear();
        }
    }

    /// Adds a list whose quorum must answer before this replica settles.
    fn must_hear(&mut self, past: &ReplicaList) {
        if !past.is_empty() && *past != self.list && !self.past.contains(past) {
            self.past.push(past.clone());
        }
        if self.past.len() > PAST_LIMIT {
            // After this many changes without settling, merge the two oldest lists: see `Owed`.
            let second = self.past.remove(1);
            self.past[0].0.extend(second.0);
        }
    }

    /// Notes that this node, `me`, may have lost heads. A head that it acknowledged with just one other node may now
    /// survive only there.
    ///
    /// Older versions do not know this flag. Past lists without this node have the same effect on them.
    pub fn has_forgotten(&mut self, me: NodeId) {
        (self.settled, self.forgotten) = (false, true);
        let lists: Vec<ReplicaList> = self.past.iter().chain([&self.list]).map(|list| list.without(me)).collect();
        lists.iter().for_each(|others| self.must_hear(others));
    }

    /// Whether it may have lost heads and has not settled since.
    #[must_use]
    pub fn forgotten(&self) -> bool {
        self.forgotten
    }

    /// Requires settling again, because this node was away or came back with an empty store.
    pub fn unsettle(&mut self) {
        self.settled = false;
    }

    /// Adds verified heads from other replicas; true if anything changed.
    ///
    /// On an error, the heads that fitted were added and none was dropped to make room, but some are missing. The
    /// replica must then neither count the answer nor settle on it.
    pub fn learn(&mut self, heads: impl IntoIterator<Item = SignedHead>) -> Result<bool, RefusedHead> {
        let mut news = false;
        let mut refused = false;
        let accepted = self.heads.losses();
        for head in heads {
            // A settled replica has heard every acknowledged head, so it refuses heads of older live sets. An unsettled
            // one may learn of the live set before such a head.
            if head.live_set >= self.heads.live_set() || !self.settled {
                let offered = self.heads.offer_within(head, SetLimit::LEARNED);
                news |= offered == Offered::New;
                refused |= offered == Offered::NoRoom;
            }
        }
        self.is_over(accepted);
        if refused { Err(RefusedHead::Concurrent) } else { Ok(news) }
    }

    /// Adds a writer's head; true if it is new. The caller has checked the lists.
    pub fn write(&mut self, head: SignedHead) -> Result<bool, RefusedHead> {
        if self.heads.contains(&head.id()) {
            return Ok(false);
        }
        if !self.heads.live_set_allows(&head) {
            return Err(RefusedHead::LiveSet);
        }
        let accepted = self.heads.losses();
        let offered = self.heads.offer_within(head, SetLimit::WRITTEN);
        self.is_over(accepted);
        match offered {
            Offered::New => Ok(true),
            Offered::Known => Ok(false),
            Offered::Dominated => Err(RefusedHead::Dominated),
            Offered::NoRoom => Err(RefusedHead::Concurrent),
        }
    }

    /// The progress of settling after these answers. `gone` is true for nodes that have left, are lost or were evicted,
    /// but not for unknown ones. `unheard` counts the other live members of the ring that gave no answer.
    #[must_use]
    pub fn settling(
        &self,
        me: NodeId,
        answers: &BTreeMap<NodeId, Heard>,
        gone: impl Fn(&NodeId) -> bool,
        unheard: usize,
    ) -> Settling {
        let list_id = self.list.id();
        let mut heard: BTreeSet<NodeId> =
            answers.iter().filter(|(_, answer)| answer.list == list_id).map(|(node, _)| *node).collect();
        heard.insert(me);
        let has_forgotten = |node: &NodeId| match answers.get(node) {
            Some(answer) => answer.forgotten,
            None => *node == me && self.forgotten,
        };
        let remember: BTreeSet<NodeId> = heard.iter().filter(|node| !has_forgotten(node)).copied().collect();
        let liars = head_faults(self.list.len());
        let accepted = self.heads.losses();
        let replicas = answers.iter().filter(|(node, answer)| answer.list == list_id && self.list.contains(node));
        let (behind, others): (Vec<&Heard>, _) =
            replicas.map(|(_, answer)| answer).partition(|answer| answer.loss > accepted);
        // A replica that has settled under this list, even before its last start, has no past lists.
        let knows = (self.past.is_empty() && !self.behind && !self.forgotten)
            || others.iter().filter(|answer| answer.past.is_empty() && !answer.forgotten).count() > liars;
        // Whether each list certainly existed: it is known here, or more than `f` replicas name it.
        let mut required: BTreeMap<Owed<'_>, bool> = BTreeMap::new();
        for (owed, named_by) in Self::named(&heard, answers) {
            required.insert(owed, named_by.intersection(&self.list.0).count() > liars);
        }
        let ruling = Owed { list: &self.list, is_merged: false };
        required.extend(Owed::all(&self.past).chain([ruling]).map(|owed| (owed, true)));
        let mut is_past_lost = false;
        let mut is_lost = false;
        for (owed, certain) in required {
            let list = owed.list;
            let count = owed.list.heard(&heard);
            let is_heard = count >= owed.quorum() && list.heard(&remember) >= owed.witnesses();
            if is_heard || (!certain && unheard <= liars) || (owed.is_merged && knows) {
                continue;
            }
            let left = list.members().filter(|node| !gone(node)).count();
            if certain && count == left && unheard == 0 {
                // Hearing earlier lists does not reveal the heads that the current list acknowledged.
                (is_lost, is_past_lost) = (is_lost || owed == ruling, is_past_lost || owed != ruling);
            } else {
                return Settling::Missing { list: list.clone(), heard: count };
            }
        }
        if is_lost || behind.len() > liars || (is_past_lost && !knows) { Settling::Behind } else { Settling::Done }
    }

    /// The past lists that unsettled replicas among `heard` named, and who named them.
    fn named<'a>(
        heard: &BTreeSet<NodeId>,
        answers: &'a BTreeMap<NodeId, Heard>,
    ) -> BTreeMap<Owed<'a>, BTreeSet<NodeId>> {
        let mut named: BTreeMap<Owed<'_>, BTreeSet<NodeId>> = BTreeMap::new();
        for (node, answer) in answers.iter().filter(|(node, answer)| heard.contains(*node) && !answer.settled) {
            for owed in Owed::all(&answer.past) {
                named.entry(owed).or_default().insert(*node);
            }
        }
        named
    }

    /// Records that settling under `list` has ended; nothing happens if the list has changed meanwhile.
    pub fn settle(&mut self, list: &ReplicaList, behind: bool) -> bool {
        if self.list != *list {
            return false;
        }
        (self.settled, self.forgotten) = (true, false);
        self.behind |= behind;
        self.past.clear();
        true
    }

    /// The replica as it is stored.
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
        self.former.encode(&mut encoder);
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
        let former = Former::decode(&mut decoder)?;
        decoder.finish()?;
        // Versions that do not count losses never cleared the flag.
        let behind = flags & BEHIND != 0 && (flags & COUNTED != 0 || heads.losses() == 0);
        let settled = flags & SETTLED != 0;
        let forgotten = flags & FORGOTTEN != 0;
        Ok(Self { heads, former, list, settled, past: lists, behind, forgotten })
    }
}

#[cfg(test)]
mod tests;
