//! The nodes whose holdings the inventory follows, and how current it is for each.

use std::collections::BTreeMap;
use std::time::Duration;

use potluck_proto::id::NodeId;
use tokio::time::Instant;

use crate::membership::View;
use crate::store::VaultTag;

/// A node counts as away after so many questions in a row without an answer.
const GIVEN_UP_AFTER: u32 = 3;

/// A place in a node's changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Cursor {
    pub run: u64,
    pub next: u64,
}

/// Tells one of a node's times up from the next: since when gossip has it up, and the life in its record.
type Session = (Instant, u64);

/// What a node has last answered.
#[derive(Debug, Clone)]
pub(crate) struct Answered {
    pub cursor: Cursor,
    /// The live sets that it follows, by vault. They name the vaults that it was asked about.
    pub live_sets: BTreeMap<VaultTag, u64>,
    /// When all its holdings were last compared.
    pub compared: Instant,
}

/// A question to a node, from its beginning to its end.
pub(crate) struct Question {
    pub last: Option<Answered>,
    session: Option<Session>,
    round: u64,
    began: Instant,
}

#[derive(Default)]
pub(super) struct Source {
    /// Its place in [`Sources::numbered`].
    pub number: u16,
    pub answered: Option<Answered>,
    /// When the last question that it answered began, and in which session and round.
    pub heard: Option<Instant>,
    session: Option<Session>,
    round: u64,
    has_called: bool,
    /// Questions in a row without an answer, and the session of the last.
    failures: u32,
    asked_in: Option<Session>,
}

#[derive(Default)]
pub(super) struct Sources {
    /// Every node that has been a source in this run. Rows name a node by its place here.
    pub numbered: Vec<NodeId>,
    pub current: BTreeMap<NodeId, Source>,
    /// Counts the events after which all nodes must be asked.
    round: u64,
}

fn session(view: &View, node: &NodeId) -> Option<Session> {
    Some((*view.up.get(node)?, view.table.record(node)?.life))
}

impl Question {
    /// Whether the node is still up as it was when the question began.
    pub(crate) fn is_current(&self, view: &View, node: &NodeId) -> bool {
        session(view, node) == self.session
    }
}

impl Source {
    /// Whether the node counts as away, although gossip has it up.
    pub(super) fn is_given_up(&self) -> bool {
        self.failures >= GIVEN_UP_AFTER
    }

    /// Whether the node is up, and has answered since it came up.
    pub(super) fn is_counted(&self, view: &View, node: &NodeId) -> bool {
        !self.is_given_up() && self.session.is_some() && self.session == session(view, node)
    }
}

impl Sources {
    /// Takes in which nodes may hold shards. Returns whether some no longer do.
    pub(super) fn follow(&mut self, view: &View) -> bool {
        let mut before = std::mem::take(&mut self.current);
        for node in view.table.electors() {
            let number = u16::try_from(self.numbered.len()).ok();
            let new =
                || number.map(|number| Source { number, ..Source::default() }).inspect(|_| self.numbered.push(node));
            self.current.extend(before.remove(&node).or_else(new).map(|source| (node, source)));
        }
        !before.is_empty()
    }

    pub(super) fn number(&self, node: &NodeId) -> Option<u16> {
        self.current.get(node).map(|source| source.number)
    }

    /// The node with this number, unless it has gone for good.
    pub(super) fn node(&self, number: u16) -> Option<NodeId> {
        self.numbered.get(usize::from(number)).copied().filter(|node| self.number(node) == Some(number))
    }

    /// Has all nodes asked. No count is exact until they have answered.
    pub(super) fn ask_all(&mut self) {
        self.round += 1;
    }

    pub(super) fn note_call(&mut self, node: &NodeId) {
        self.current.get_mut(node).into_iter().for_each(|source| source.has_called = true);
    }

    /// Whether a node has answered all that a count must know.
    pub(super) fn is_heard(&self, view: &View, node: &NodeId, source: &Source) -> bool {
        source.is_counted(view, node) && source.failures == 0 && source.round == self.round
    }

    /// Whether every node that is up is heard, or has failed to answer.
    pub(super) fn is_settled(&self, view: &View) -> bool {
        let has_failed = |node, source: &Source| source.failures > 0 && source.asked_in == session(view, node);
        let is_done = |(node, source)| has_failed(node, source) || self.is_heard(view, node, source);
        self.current.iter().filter(|(node, _)| view.is_up(node)).all(is_done)
    }

    /// The nodes to ask now.
    pub(super) fn due(&self, view: &View, period: Duration, now: Instant) -> Vec<NodeId> {
        let is_old = |source: &Source| source.heard.is_some_and(|heard| now - heard >= period);
        let up = self.current.iter().filter(|(node, _)| view.is_up(node));
        let due = up.filter(|(node, it)| it.has_called || is_old(it) || !self.is_heard(view, node, it));
        due.map(|(node, _)| *node).collect()
    }

    pub(super) fn begin(&mut self, view: &View, node: &NodeId, now: Instant) -> Option<Question> {
        let source = self.current.get_mut(node)?;
        let session = session(view, node);
        source.has_called = false;
        source.failures = if source.asked_in == session { source.failures } else { 0 };
        source.asked_in = session;
        let last = source.answered.clone();
        session.map(|_| Question { last, session, round: self.round, began: now })
    }

    /// Ends a question. Returns how many in a row have failed.
    pub(super) fn end(&mut self, node: &NodeId, question: &Question, answered: Option<Answered>) -> u32 {
        let Some(source) = self.current.get_mut(node) else { return 0 };
        if answered.is_some() {
            (source.answered, source.heard, source.failures) = (answered, Some(question.began), 0);
            (source.session, source.round) = (question.session, question.round);
        } else {
            source.failures = source.failures.saturating_add(1);
        }
        source.failures
    }
}
