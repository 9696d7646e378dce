//! Scores peers by this node's own observations: whether they pass audits, and how often they are up. An *audit*
//! challenges a peer to prove that it holds a shard.
//!
//! The observations yield two results:
//!
//! - `Trust` says whether this node gives the peer shards. A few hours of downtime cost nothing, but a failed audit
//!   costs a lot. An *excluded* peer gets no shards, and its copy of a shard never justifies deleting another, though
//!   its shards are still read. It is audited more often, and recovers by passing.
//! - A peer's *credit* is the fraction of its capacity that counts towards what its member may store.
//!
//! Audits feed a beta reputation with forgetting (Jøsang and Ismail, 2002). `file` saves the scores, and `absences`
//! keeps each peer's current downtime with them.

mod absences;
mod file;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use potluck_proto::capacity::shares::NEWCOMER_SHARE_FRACTION;
use potluck_proto::id::NodeId;
use potluck_proto::sync::Mutex;
use tokio::time::Instant;

/// Each audit multiplies the weight of earlier ones by this, so about the last twenty decide.
const AUDIT_DECAY: f64 = 0.95;

/// Fraction of audits that may fail before a peer is suspect, and before it is excluded.
const SUSPECT_FROM: f64 = 0.1;
const EXCLUDED_FROM: f64 = 0.4;

/// Weight of an unanswered challenge. It is less than a failure, since a slow disk or link may be the cause.
const UNANSWERED_WEIGHT: f64 = 0.25;

/// At most one unanswered challenge counts in this time, so a disk that hangs for an hour does no harm.
const UNANSWERED_INTERVAL: Duration = Duration::from_secs(600);

/// Minimum weighted failures for an exclusion. It takes three in a row, which weigh 1 + 0.95 + 0.90.
const MIN_FAILURES: f64 = 2.5;

/// For a peer's credit, its audits count as if it had passed this many more. So one damaged shard at the first audit
/// does not cost everything.
const PRIOR_PASSES: f64 = 2.5;

/// Uptime is recorded in windows of this node's running time, for 30 days.
const WINDOW: Duration = Duration::from_secs(6 * 3600);
const WINDOWS: usize = 120;
/// How far back the uptime history goes.
pub(crate) const HISTORY_LEN: Duration = WINDOW.saturating_mul(WINDOWS as u32);

/// Windows that must be known before downtime counts: a week.
const MIN_WINDOWS: usize = 28;

/// A floor for the cluster's mean uptime: no scheme makes up for nodes that are up less than this.
const MIN_MEAN_UPTIME: f64 = 1.0 / 3.0;

/// A peer is suspect once it has lost all its shards this often in 30 days. One broken disk is normal.
const SUSPECT_LOSSES: usize = 2;

/// How far a peer is trusted with shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Trust {
    /// Fully trusted.
    Full,
    /// It gets shards only as a last resort: it has failed audits, lost disks, or is seldom up.
    Suspect,
    /// It gets no shards.
    Excluded,
}

/// An entry in a peer's history: mostly one window, with whether the peer was up for at least half of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum HistoryEntry {
    Unknown = 0,
    Down = 1,
    Up = 2,
    /// Not a window, but a marker: the peer lost its shards at this point.
    Lost = 3,
}

/// How many of the recorded windows a peer was up and down in.
struct WindowCounts {
    up: usize,
    down: usize,
}

impl WindowCounts {
    fn total(&self) -> usize {
        self.up + self.down
    }
}

/// What this node has observed of one peer.
#[derive(Debug, Clone, Default, PartialEq)]
struct PeerScore {
    /// The exponentially decayed sums of passed and failed audits.
    passed: f64,
    failed: f64,
    /// The number of the current window: this node's running time divided by `WINDOW`.
    window: u64,
    /// How often the peer was sampled in the current window, and how often it was up.
    samples: u32,
    up_count: u32,
    /// The finished windows, oldest first.
    history: VecDeque<HistoryEntry>,
    /// Its current unbroken absence.
    absence: Absence,
    /// When it last left a challenge unanswered.
    last_unanswered: Option<Instant>,
}

/// How long a node has been down.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Absence {
    /// The generation (version) of its member record throughout the absence. Each start raises it.
    pub(crate) generation: u64,
    /// The length, up to this node's last check.
    pub(crate) time: Duration,
}

impl PeerScore {
    /// Decays the earlier audits, and adds one with these weights.
    fn add_audit(&mut self, passed: f64, failed: f64) {
        self.passed = self.passed * AUDIT_DECAY + passed;
        self.failed = self.failed * AUDIT_DECAY + failed;
    }

    /// Adds a sample. If it starts a new window, the previous one goes into the history.
    fn add_uptime_sample(&mut self, is_up: bool, window: u64) {
        if window > self.window && self.samples > 0 {
            self.history.push_back(if 2 * self.up_count >= self.samples {
                HistoryEntry::Up
            } else {
                HistoryEntry::Down
            });
            let missed = (window - self.window - 1).min(WINDOWS as u64);
            for _ in 0..missed {
                self.history.push_back(HistoryEntry::Unknown);
            }
            self.history.drain(..self.history.len().saturating_sub(WINDOWS));
            self.samples = 0;
            self.up_count = 0;
        }
        self.window = window;
        self.samples += 1;
        self.up_count += u32::from(is_up);
    }

    fn count_windows(&self, state: HistoryEntry) -> usize {
        self.history.iter().filter(|window| **window == state).count()
    }

    fn window_counts(&self) -> WindowCounts {
        WindowCounts { up: self.count_windows(HistoryEntry::Up), down: self.count_windows(HistoryEntry::Down) }
    }

    /// Estimates the fraction of the time that the peer is up. Without any history, it is a half.
    fn uptime(&self) -> f64 {
        let windows = self.window_counts();
        (windows.up + 1) as f64 / (windows.total() + 2) as f64
    }

    /// Returns the peer's uptime relative to the cluster's `mean_uptime`, at most 1.
    ///
    /// Until a week is known, the missing days count as `NEWCOMER_SHARE_FRACTION`, 0.8. For example, a peer that was
    /// always up for two days gets 2/7 × 1 + 5/7 × 0.8 = 0.86.
    fn uptime_credit(&self, mean_uptime: f64) -> f64 {
        let windows = self.window_counts();
        let credited_windows = (windows.up as f64 / mean_uptime).min(windows.total() as f64);
        let missing_windows = MIN_WINDOWS.saturating_sub(windows.total()) as f64;
        (credited_windows + NEWCOMER_SHARE_FRACTION * missing_windows) / windows.total().max(MIN_WINDOWS) as f64
    }

    /// Returns whether the peer has failed more than this fraction of its audits.
    fn fails_more_than(&self, fraction: f64) -> bool {
        self.failed > fraction * (self.passed + self.failed)
    }

    fn trust(&self) -> Trust {
        if self.failed >= MIN_FAILURES && self.fails_more_than(EXCLUDED_FROM) {
            return Trust::Excluded;
        }
        let windows = self.window_counts();
        let is_up_less_than_a_third = windows.total() >= MIN_WINDOWS && 3 * windows.up < windows.total();
        let loses_shards_often = self.count_windows(HistoryEntry::Lost) >= SUSPECT_LOSSES;
        if is_up_less_than_a_third || loses_shards_often || self.fails_more_than(SUSPECT_FROM) {
            Trust::Suspect
        } else {
            Trust::Full
        }
    }
}

/// The scores of all peers.
#[derive(Debug, Default)]
pub struct PeerScores {
    peers: Mutex<BTreeMap<NodeId, PeerScore>>,
    /// When the absences were last checked, in milliseconds since 1970.
    checked_ms: Mutex<Option<u64>>,
}

impl PeerScores {
    /// Records whether a peer proved a shard that it claimed.
    pub fn record_audit(&self, node: NodeId, passed: bool) {
        if passed {
            self.add_audit(node, 1.0, 0.0);
        } else {
            self.add_audit(node, 0.0, 1.0);
        }
    }

    /// Records that a peer has lost its shards, as when its disk was replaced.
    pub(crate) fn record_loss(&self, node: NodeId) {
        let mut peers = self.peers.lock();
        let history = &mut peers.entry(node).or_default().history;
        history.push_back(HistoryEntry::Lost);
        history.drain(..history.len().saturating_sub(WINDOWS));
    }

    /// Records that a peer which is up did not answer a challenge for a shard that it claimed.
    pub(crate) fn record_unanswered(&self, node: NodeId, now: Instant) {
        let last = self.peers.lock().entry(node).or_default().last_unanswered;
        if last.is_none_or(|last| now.saturating_duration_since(last) >= UNANSWERED_INTERVAL) {
            self.add_audit(node, 0.0, UNANSWERED_WEIGHT);
            self.peers.lock().entry(node).or_default().last_unanswered = Some(now);
        }
    }

    /// Adds an audit with these weights to a peer's score, and logs a resulting change of its trust.
    fn add_audit(&self, node: NodeId, passed: f64, failed: f64) {
        let mut peers = self.peers.lock();
        let peer = peers.entry(node).or_default();
        let before = peer.trust();
        peer.add_audit(passed, failed);
        let after = peer.trust();
        if after != before {
            tracing::warn!(node = %node.short(), ?before, now = ?after, "a peer's trust level has changed");
        }
    }

    /// Samples which members are up at this running time, and forgets all other nodes.
    pub(crate) fn sample_uptime(&self, members: impl IntoIterator<Item = (NodeId, bool)>, running_ms: u64) {
        let window = running_ms / WINDOW.as_millis() as u64;
        let mut peers = self.peers.lock();
        let mut previous_scores = std::mem::take(&mut *peers);
        for (node, is_up) in members {
            let mut peer = previous_scores.remove(&node).unwrap_or_default();
            peer.add_uptime_sample(is_up, window);
            peers.insert(node, peer);
        }
    }

    /// Returns how far a peer is trusted.
    #[must_use]
    pub(crate) fn trust(&self, node: &NodeId) -> Trust {
        self.peers.lock().get(node).map_or(Trust::Full, PeerScore::trust)
    }

    /// Returns the fraction of the time that a peer is up, or a half if little is known.
    #[must_use]
    pub(crate) fn uptime(&self, node: &NodeId) -> f64 {
        self.peers.lock().get(node).map_or(0.5, PeerScore::uptime)
    }

    /// Returns the mean uptime of this node and the peers that were ever up. This node counts as always up until
    /// `own_uptime` is measured.
    pub(crate) fn mean_uptime(&self, own_uptime: Option<f64>) -> f64 {
        let peer_windows =
            Vec::from_iter(self.peers.lock().values().map(PeerScore::window_counts).filter(|windows| windows.up > 0));
        let sum: f64 = peer_windows.iter().map(|windows| windows.up as f64 / windows.total() as f64).sum();
        ((sum + own_uptime.unwrap_or(1.0)) / (peer_windows.len() + 1) as f64).max(MIN_MEAN_UPTIME)
    }

    /// Returns a peer's *credit*: the fraction of its capacity that counts towards what its member may store.
    ///
    /// It is the peer's uptime relative to the cluster's `mean_uptime`, times the fraction of its audits that it has
    /// passed. For example, a peer that passes all audits and is up 40 % of the time gets 0.5 if the mean is 80 %. The
    /// mean downtime costs nothing, because the scheme's parity covers it.
    ///
    /// A peer without audits gets at most `NEWCOMER_SHARE_FRACTION`. `should_have_been_audited` means that the peer
    /// ought to hold so many shards that some audit was certain. Such a peer gets nothing if it has had no audit in a
    /// month.
    pub(crate) fn credited_fraction(&self, node: &NodeId, should_have_been_audited: bool, mean_uptime: f64) -> f64 {
        let peers = self.peers.lock();
        let Some(peer) = peers.get(node) else { return NEWCOMER_SHARE_FRACTION };
        let uptime_credit = peer.uptime_credit(mean_uptime);
        let audits = peer.passed + peer.failed;
        if audits > 0.0 {
            uptime_credit * (peer.passed + PRIOR_PASSES) / (audits + PRIOR_PASSES)
        } else if should_have_been_audited && peer.history.len() >= WINDOWS {
            0.0
        } else {
            uptime_credit.min(NEWCOMER_SHARE_FRACTION)
        }
    }

    /// Returns whether the history shows that a peer was continuously down for at least `time`, in whole windows.
    pub(crate) fn was_down_for_at_least(&self, node: &NodeId, time: Duration) -> bool {
        let peers = self.peers.lock();
        let Some(peer) = peers.get(node) else { return false };
        let mut downtime = Duration::ZERO;
        for window in &peer.history {
            downtime = if *window == HistoryEntry::Down { downtime + WINDOW } else { Duration::ZERO };
            if downtime >= time.max(WINDOW) {
                return true;
            }
        }
        false
    }

    /// Returns the peers that are not fully trusted.
    #[must_use]
    pub(crate) fn distrusted(&self) -> BTreeMap<NodeId, Trust> {
        let peers = self.peers.lock();
        let trusts = peers.iter().map(|(node, peer)| (*node, peer.trust()));
        trusts.filter(|(_, trust)| *trust != Trust::Full).collect()
    }

    /// Returns the peers that are distrusted for failed audits. Further audits may clear them.
    #[must_use]
    pub(crate) fn failing(&self) -> BTreeSet<NodeId> {
        let peers = self.peers.lock();
        let failing = peers.iter().filter(|(_, peer)| peer.fails_more_than(SUSPECT_FROM));
        failing.map(|(node, _)| *node).collect()
    }

    /// Returns the peers that get no shards and whose claims do not count.
    #[must_use]
    pub(crate) fn excluded(&self) -> BTreeSet<NodeId> {
        self.distrusted().into_iter().filter(|(_, trust)| *trust == Trust::Excluded).map(|(node, _)| node).collect()
    }
}

#[cfg(test)]
mod tests;
