//! Collects what foca, the SWIM library, asks the failure detector to do: send datagrams, set timers, and mark nodes up
//! or down.
//!
//! foca does no I/O. It calls its `Runtime`, which `Effects` implements, and `Swim` carries the requests out
//! afterwards.
//!
//! An *incarnation* is a numbered identity of a node, which gets a new one whenever it restarts or denies being down.
//! For each incarnation that it declares down, foca sets a `RemoveDown` timer to forget it later. A lying peer could
//! invent any number of incarnations. So only one such timer is queued for each node, and it is postponed if a later
//! incarnation was declared down meanwhile.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::time::Duration;

use bytes::Bytes;
use foca::{Notification, Runtime, Timer};
use potluck_proto::id::NodeId;
use tokio::time::Instant;

use super::identity::GossipIdentity;

/// The actions that foca has requested and that are still to be carried out.
#[derive(Default)]
pub(super) struct Effects {
    /// The datagrams to send, each with its recipient.
    pub(super) outgoing: Vec<(GossipIdentity, Bytes)>,
    /// The nodes that foca has found to be up, and down.
    pub(super) up: Vec<NodeId>,
    pub(super) down: Vec<NodeId>,
    /// Peers consider this node down.
    pub(super) is_declared_down: bool,
    pub(super) timers: BinaryHeap<Reverse<PendingTimer>>,
    /// The latest `RemoveDown` request for each node. Each entry has exactly one timer in `timers`.
    pub(super) removals: BTreeMap<[u8; 32], Removal>,
    /// The number of timers that were ever scheduled.
    sequence: u64,
}

/// A request to forget an incarnation that was declared down.
#[derive(Clone, Copy)]
pub(super) struct Removal {
    due: Instant,
    identity: GossipIdentity,
}

/// A timer that foca has set. Timers are ordered by their due time.
pub(super) struct PendingTimer {
    due: Instant,
    /// Breaks ties, so that the order is deterministic.
    sequence: u64,
    timer: Timer<GossipIdentity>,
}

impl PartialEq for PendingTimer {
    fn eq(&self, other: &Self) -> bool {
        (self.due, self.sequence) == (other.due, other.sequence)
    }
}

impl Eq for PendingTimer {}

impl PartialOrd for PendingTimer {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for PendingTimer {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.due, &self.timer, self.sequence).cmp(&(other.due, &other.timer, other.sequence))
    }
}

impl Runtime<GossipIdentity> for &mut Effects {
    fn notify(&mut self, notification: Notification<'_, GossipIdentity>) {
        match notification {
            Notification::MemberUp(identity) => self.up.push(NodeId(identity.node)),
            Notification::MemberDown(identity) => self.down.push(NodeId(identity.node)),
            Notification::Rename(..) | Notification::Active | Notification::Idle | Notification::Rejoin(_) => {}
            Notification::Defunct => self.is_declared_down = true,
        }
    }

    fn send_to(&mut self, to: GossipIdentity, data: &[u8]) {
        self.outgoing.push((to, Bytes::copy_from_slice(data)));
    }

    fn submit_after(&mut self, timer: Timer<GossipIdentity>, after: Duration) {
        let due = Instant::now() + after;
        if let Timer::RemoveDown(identity) = timer {
            let has_timer_already = self.removals.insert(identity.node, Removal { due, identity }).is_some();
            if has_timer_already {
                return;
            }
        }
        self.schedule(due, timer);
    }
}

impl Effects {
    fn schedule(&mut self, due: Instant, timer: Timer<GossipIdentity>) {
        self.sequence += 1;
        self.timers.push(Reverse(PendingTimer { due, sequence: self.sequence, timer }));
    }

    /// Returns when the earliest timer is due.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.timers.peek().map(|Reverse(pending)| pending.due)
    }

    /// Removes and returns the next timer that is due.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<Timer<GossipIdentity>> {
        while self.next_due()? <= now {
            let Reverse(PendingTimer { timer, .. }) = self.timers.pop()?;
            let Timer::RemoveDown(identity) = timer else { return Some(timer) };
            let Some(&latest) = self.removals.get(&identity.node) else { return Some(timer) };
            if latest.due <= now {
                self.removals.remove(&identity.node);
                return Some(Timer::RemoveDown(latest.identity));
            }
            // A later incarnation of the node was declared down since this timer was set.
            self.schedule(latest.due, Timer::RemoveDown(latest.identity));
        }
        None
    }
}
