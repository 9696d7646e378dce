//! Head replicas: one vault's heads on one node, and when that node's word counts.
//!
//! A replica list is the first `r` nodes of the vault's walk; it changes when the ring does. A replica is *settled* under
//! its list when it has heard enough of every earlier list that no acknowledged head can have passed it by:
//!
//! - It must exchange heads with a quorum of its own list, itself included.
//! - It must exchange heads with a quorum of each *past* list: of each list that it was in or that ruled before it came,
//!   and of each past list that more unsettled replicas still have to hear than may lie.
//! - A past list that fewer name may be made up, or the memory of one honest node: it holds the replica back until a
//!   quorum of it was heard, or all who are up but as many as may lie. It never makes a vault "behind".
//! - So many of a past list may be gone for good that no quorum of it can ever be heard. Then a head that only they had may be *lost*, and the
//!   replica is *behind*; unless others of its own list, more than may lie, have heard what they had to and are not behind. Those know
//!   all that was acknowledged before their list: where nodes leave one after the other, their successors have heard each list in time, and a
//!   replica that slept meanwhile has missed nothing for good.
//! - A replica that settles on the answers of others, of whom more than may lie are behind, is behind too: it knows no more than they do. So a
//!   loss is not forgotten when those that found it go.
//! - Only answers of nodes that already hold the same list count. Such a node refuses writes under any other list, so a
//!   head can no longer be acknowledged under a past list of which a quorum was heard; and one acknowledged before is
//!   held by some node among that quorum.
//!
//! Being behind ends when the vault's owner accepts the loss: by a head that says which one it is. Losses are counted: the next one that may be
//! found is the one after those that the heads held here accept ([`crate::head::LOSSES`]). All replicas that find the same loss so give it the same
//! number, also one that is away while it is accepted; and what is lost later has another.
//!
//! A replica may have *forgotten*: its folder is an older copy, or its disk has lost a record. Then it may have acknowledged a head with others
//! that it does not know any more. So its own word counts neither for itself nor for others, until it has heard so many that remember: of each
//! list more than may lie in common with any quorum. A newcomer has acknowledged nothing, and is none of those.
//!
//! This file decides; it sends nothing and stores nothing.

mod former;

use std::collections::{BTreeMap, BTreeSet};

pub use self::former::FORMER_LIMIT;
use self::former::Former;
use crate::encoding::{DecodeError, Decoder, Encoder};
use crate::head::{CONCURRENT_BYTES, CONCURRENT_LIMIT, HeadSet, Offered, SetLimit, SignedHead};
use crate::id::{Digest, NodeId};
use crate::quorum::{head_faults, head_quorum};
use crate::wire;

/// Most nodes of a list that is read; folded lists are long.
const LIST_LIMIT: usize = 4096;

/// Most past lists a replica keeps; when there are more, the oldest are folded into one answer of "all nodes".
pub const PAST_LIMIT: usize = 32;

/// Newest format version of a stored replica.
const REPLICA_VERSION: u16 = 2;

/// Flags of a stored replica. Its version stays the same where only a flag is new: programs that do not know one go on without it, and no one who
/// goes back to such a program loses heads by that.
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

    /// How many of it make a quorum.
    #[must_use]
    pub fn quorum(&self) -> usize {
        head_quorum(self.len())
    }

    /// How many of it have more nodes than may lie in common with any quorum of it.
    fn witnesses(&self) -> usize {
        self.len() + head_faults(self.len()) + 1 - self.quorum()
    }

    /// It without a node.
    fn without(&self, node: NodeId) -> Self {
        Self(self.members().filter(|member| *member != node).collect())
    }

    /// Whether what these nodes hold may have been acknowledged by this list: of any quorum, more than may lie have it then.
    #[must_use]
    pub fn may_have_acknowledged(&self, holders: &BTreeSet<NodeId>) -> bool {
        self.heard(holders) > head_faults(self.len())
    }

    fn heard(&self, by: &BTreeSet<NodeId>) -> usize {
        self.0.intersection(by).count()
    }
}

/// What another node said when heads were exchanged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heard {
    /// Its own list's hash.
    pub list: Digest,
    /// Whether it is settled under that list.
    pub settled: bool,
    /// The past lists that it still has to hear, if it is not.
    pub past: Vec<ReplicaList>,
    /// The loss for which it is behind ([`Replica::loss`]); 0 if it is not.
    pub loss: u64,
    /// Whether it may have held more than it does.
    pub forgotten: bool,
}

impl Heard {
    /// What a reply says of the replica; `None` if that has no list.
    #[must_use]
    pub fn read(reply: &wire::HeadsReply) -> Option<Self> {
        let ids = |list: &wire::ReplicaList| {
            ReplicaList::new(list.members.iter().take(LIST_LIMIT).filter_map(|id| NodeId::from_slice(id)))
        };
        let past = reply.past.iter().take(PAST_LIMIT).map(ids).collect();
        // Versions that do not count losses never cease to be behind: what they say ends with the first one that is accepted.
        let loss = if reply.behind { reply.loss.max(1) } else { 0 };
        let forgotten = reply.memory.is_some_and(|memory| memory.forgotten);
        Some(Self { list: Digest::from_slice(&reply.list)?, settled: reply.settled, past, loss, forgotten })
    }
}

/// Where the settling stands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Settling {
    /// Every list was heard: the replica may say that it is settled.
    Done,
    /// As far as it can ever come, and acknowledged heads may be lost: a quorum of a past list is gone for good, and nobody who is left has
    /// heard what they knew.
    Behind,
    /// Too few of this list were heard.
    Missing {
        /// The list.
        list: ReplicaList,
        /// How many of it were heard.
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
    /// It names an older sweep than is known here, or a newer one without dominating all that is held.
    #[error("the head does not follow the newest sweep")]
    Sweep,
    /// Too many concurrent heads, or too many bytes of them. All that were held still are.
    #[error("more than {CONCURRENT_LIMIT} unmerged heads, or {} KiB of them: merge first", CONCURRENT_BYTES >> 10)]
    Concurrent,
}

impl Replica {
    /// The maximal heads held.
    #[must_use]
    pub fn heads(&self) -> &HeadSet {
        &self.heads
    }

    /// Heads of guests that later ones of theirs took the place of, and that no owner's head includes yet.
    pub fn former(&self) -> impl Iterator<Item = &SignedHead> {
        self.former.iter()
    }

    /// Keeps what guests said `before`, if they say something else now.
    pub fn remember(&mut self, before: &Replica, now_ms: u64) {
        self.former.follow(&before.heads, &self.heads, now_ms);
    }

    /// The list that rules, as far as this node knows.
    #[must_use]
    pub fn list(&self) -> &ReplicaList {
        &self.list
    }

    /// Whether this replica's word counts.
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

    /// Which loss that is, counted from 1: the one after those that were accepted. 0 if it is not behind.
    #[must_use]
    pub fn loss(&self) -> u64 {
        if self.behind { self.heads.losses() + 1 } else { 0 }
    }

    /// Once a head is held that accepts one more loss than all before it did, that one is over.
    fn is_over(&mut self, accepted_before: u64) {
        self.behind &= self.heads.losses() <= accepted_before;
    }

    /// Follows a change of the list; true if there was one. `before` is the list that ruled before this node knew the
    /// vault or joined the ring; it matters only for the first list.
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

    /// A quorum of this list, too, has to be heard before this replica's word counts.
    fn must_hear(&mut self, past: &ReplicaList) {
        if !past.is_empty() && *past != self.list && !self.past.contains(past) {
            self.past.push(past.clone());
        }
        if self.past.len() > PAST_LIMIT {
            // Whoever follows so many changes without settling asks the union of the oldest: a quorum of it is larger
            // than of either, so nothing is skipped.
            let second = self.past.remove(1);
            self.past[0].0.extend(second.0);
        }
    }

    /// This node, `me`, may have held more than it does now. What it has acknowledged with one other alone only that one may still know.
    ///
    /// Versions that do not know what it is to forget are told to hear a quorum of each list without this node: that comes to the same.
    pub fn has_forgotten(&mut self, me: NodeId) {
        (self.settled, self.forgotten) = (false, true);
        let lists: Vec<ReplicaList> = self.past.iter().chain([&self.list]).map(|list| list.without(me)).collect();
        lists.iter().for_each(|others| self.must_hear(others));
    }

    /// Whether it may have held more than it does, and has not heard yet what that was.
    #[must_use]
    pub fn forgotten(&self) -> bool {
        self.forgotten
    }

    /// This node came back after being away or with an empty store: its word does not count until it has settled anew.
    pub fn unsettle(&mut self) {
        self.settled = false;
    }

    /// Takes heads in that other replicas hold; true if anything changed. Their signatures are checked already.
    ///
    /// On an error, those that found room were taken in and none that was held was dropped, but others are missing: this
    /// replica has not heard what it was told, so it must neither count the answer nor settle on it.
    pub fn learn(&mut self, heads: impl IntoIterator<Item = SignedHead>) -> Result<bool, RefusedHead> {
        let (mut news, mut refused, accepted) = (false, false, self.heads.losses());
        for head in heads {
            // A settled replica takes none that follows an older sweep any more: what was acknowledged it has heard. One that still has
            // to hear it may be told of the sweep first.
            if head.sweep >= self.heads.sweep() || !self.settled {
                let offered = self.heads.offer_within(head, SetLimit::LEARNED);
                news |= offered == Offered::New;
                refused |= offered == Offered::NoRoom;
            }
        }
        self.is_over(accepted);
        if refused { Err(RefusedHead::Concurrent) } else { Ok(news) }
    }

    /// Takes a writer's head in; true if it is news. The caller has checked the lists.
    pub fn write(&mut self, head: SignedHead) -> Result<bool, RefusedHead> {
        if self.heads.contains(&head.id()) {
            return Ok(false);
        }
        if !self.heads.sweep_allows(&head) {
            return Err(RefusedHead::Sweep);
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

    /// Where settling stands after these answers. `gone` tells who can never answer again (left, lost, evicted; not who
    /// is merely unknown); `unheard` is how many other live members of the ring gave no answer.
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
        // Whether a list certainly ruled: known here, or named by more replicas than may lie.
        let mut required: BTreeMap<&ReplicaList, bool> = BTreeMap::new();
        for (list, named_by) in Self::named(&heard, answers) {
            required.insert(list, named_by.intersection(&self.list.0).count() > liars);
        }
        required.extend(self.past.iter().chain([&self.list]).map(|list| (list, true)));
        let (mut is_past_lost, mut is_lost) = (false, false);
        for (list, certain) in required {
            let count = list.heard(&heard);
            let is_heard = count >= list.quorum() && list.heard(&remember) >= list.witnesses();
            if is_heard || (!certain && unheard <= liars) {
                continue;
            }
            let left = list.members().filter(|node| !gone(node)).count();
            if certain && count == left && unheard == 0 {
                // What the list that rules has acknowledged, nobody knows for having heard earlier ones.
                let is_ruling = *list == self.list;
                (is_lost, is_past_lost) = (is_lost || is_ruling, is_past_lost || !is_ruling);
            } else {
                return Settling::Missing { list: list.clone(), heard: count };
            }
        }
        let accepted = self.heads.losses();
        let replicas = answers.iter().filter(|(node, answer)| answer.list == list_id && self.list.contains(node));
        let (behind, others): (Vec<&Heard>, _) =
            replicas.map(|(_, answer)| answer).partition(|answer| answer.loss > accepted);
        // A replica that has settled under this list, also before its last start, has no past list to hear.
        let knows = (self.past.is_empty() && !self.behind && !self.forgotten)
            || others.iter().filter(|answer| answer.past.is_empty() && !answer.forgotten).count() > liars;
        if is_lost || behind.len() > liars || (is_past_lost && !knows) { Settling::Behind } else { Settling::Done }
    }

    /// The past lists that unsettled replicas among `heard` named, and who named them.
    fn named<'a>(
        heard: &BTreeSet<NodeId>,
        answers: &'a BTreeMap<NodeId, Heard>,
    ) -> BTreeMap<&'a ReplicaList, BTreeSet<NodeId>> {
        let mut named: BTreeMap<&ReplicaList, BTreeSet<NodeId>> = BTreeMap::new();
        for (node, answer) in answers.iter().filter(|(node, answer)| heard.contains(*node) && !answer.settled) {
            for list in answer.past.iter().filter(|past| !past.is_empty()) {
                named.entry(list).or_default().insert(*node);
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
        // Versions that do not count losses never said that one is over.
        let behind = flags & BEHIND != 0 && (flags & COUNTED != 0 || heads.losses() == 0);
        let (settled, forgotten) = (flags & SETTLED != 0, flags & FORGOTTEN != 0);
        Ok(Self { heads, former, list, settled, past: lists, behind, forgotten })
    }
}

#[cfg(test)]
mod tests;
