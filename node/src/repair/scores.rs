//! What this node thinks of its peers, by what it has seen itself: who proves what he says he holds, and who is there.
//!
//! A few hours away cost nothing; to say that one holds a shard and not to prove it costs much. Who is excluded gets no shards from
//! here, and no copy is dropped because he has one; what he holds is still read. He goes on being audited, more often than others, and
//! comes back by proving. Hearsay counts for nothing. Layout of the file: FORMAT.md.
//!
//! Audits count by a beta reputation that forgets (Jøsang and Ismail, 2002).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use potluck_proto::durable;
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::NodeId;
use tokio::time::Instant;

/// What an audit counts for after the next one: so the last twenty decide.
const MEMORY: f64 = 0.95;

/// Part of the audits that may fail before a peer is suspect, and before it is excluded.
const SUSPECT_FROM: f64 = 0.1;
const EXCLUDED_FROM: f64 = 0.4;

/// What it counts for not to answer a challenge, moments after saying that one holds the shard: a part of a failure, as a slow disk or line
/// may be why.
const EVASION: f64 = 0.25;

/// Time in which it counts once. A disk that hangs for an hour loses nothing.
const EVASION_PAUSE: Duration = Duration::from_secs(600);

/// Failures, as they count, without which nobody is excluded: three in a row.
const FAILURES_MIN: f64 = 2.5;

/// Running time of this node in which a peer was there or was not, and how many such times are remembered: 30 days.
const WINDOW: Duration = Duration::from_secs(6 * 3600);
const WINDOWS: usize = 120;

/// Windows that must be known, a week of them, before absence tells anything.
const WINDOWS_MIN: usize = 28;

/// How often in that time a peer may have lost all it held before it is suspect. One disk breaks; the next is looked at twice.
const LOSSES: usize = 2;

/// Most peers in the file.
const PEERS_LIMIT: usize = 1 << 20;

/// The file's name in the data folder, and the newest version of its format.
const FILE: &str = "peers";
const VERSION: u16 = 2;

/// How far a peer is trusted with shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Trust {
    /// Like anybody.
    Full,
    /// It gets shards where nobody else does: it did not prove some, or is hardly ever there.
    Suspect,
    /// It gets none.
    Excluded,
}

/// What was seen of a peer in a window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum Window {
    Unknown = 0,
    Away = 1,
    There = 2,
    /// No window: at this moment it had lost what it held.
    Lost = 3,
}

#[derive(Debug, Clone, Default, PartialEq)]
struct Peer {
    passed: f64,
    failed: f64,
    /// The number of the present window, how often it was looked in it, and how often the peer was there.
    window: u64,
    looks: u32,
    there: u32,
    past: VecDeque<Window>,
    /// For how long it has been away without a break, and with which record.
    absence: Absence,
    /// When it last did not answer a challenge.
    evaded: Option<Instant>,
}

/// How long a node has been away.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Absence {
    /// Of the record that it had all the while: it makes another with each start.
    pub generation: u64,
    /// By the time for which the one who looked has run.
    pub time: Duration,
}

impl Peer {
    fn audited(&mut self, passed: f64, failed: f64) {
        self.passed = self.passed * MEMORY + passed;
        self.failed = self.failed * MEMORY + failed;
    }

    fn saw(&mut self, up: bool, window: u64) {
        if window > self.window && self.looks > 0 {
            self.past.push_back(if 2 * self.there >= self.looks { Window::There } else { Window::Away });
            let missed = (window - self.window - 1).min(WINDOWS as u64);
            (0..missed).for_each(|_| self.past.push_back(Window::Unknown));
            self.past.drain(..self.past.len().saturating_sub(WINDOWS));
            (self.looks, self.there) = (0, 0);
        }
        self.window = window;
        self.looks += 1;
        self.there += u32::from(up);
    }

    /// Windows in which it was there, and in which it was not.
    fn seen(&self) -> (usize, usize) {
        let count = |what: Window| self.past.iter().filter(|window| **window == what).count();
        (count(Window::There), count(Window::Away))
    }

    fn presence(&self) -> f64 {
        let (there, away) = self.seen();
        (there + 1) as f64 / (there + away + 2) as f64
    }

    fn trust(&self) -> Trust {
        let audits = self.passed + self.failed;
        if self.failed >= FAILURES_MIN && self.failed > EXCLUDED_FROM * audits {
            return Trust::Excluded;
        }
        let (there, away) = self.seen();
        let seldom = there + away >= WINDOWS_MIN && 2 * there < away;
        let loses = self.past.iter().filter(|window| **window == Window::Lost).count() >= LOSSES;
        if seldom || loses || self.failed > SUSPECT_FROM * audits { Trust::Suspect } else { Trust::Full }
    }
}

/// What is thought of all peers.
#[derive(Debug, Default)]
pub struct Scores(Mutex<BTreeMap<NodeId, Peer>>);

impl Scores {
    fn peers(&self) -> MutexGuard<'_, BTreeMap<NodeId, Peer>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A peer proved a shard that it said it holds, or did not.
    pub fn audited(&self, node: NodeId, passed: bool) {
        self.count(node, f64::from(u8::from(passed)), f64::from(u8::from(!passed)));
    }

    /// A peer says itself that it has lost what it held: its disk is another one.
    pub fn lost(&self, node: NodeId) {
        let mut peers = self.peers();
        let past = &mut peers.entry(node).or_default().past;
        past.push_back(Window::Lost);
        past.drain(..past.len().saturating_sub(WINDOWS));
    }

    /// A peer that is there and said that it holds a shard does not answer when it is to prove that.
    pub fn evaded(&self, node: NodeId, now: Instant) {
        let last = self.peers().entry(node).or_default().evaded;
        if last.is_none_or(|last| now.saturating_duration_since(last) >= EVASION_PAUSE) {
            self.count(node, 0.0, EVASION);
            self.peers().entry(node).or_default().evaded = Some(now);
        }
    }

    fn count(&self, node: NodeId, passed: f64, failed: f64) {
        let mut peers = self.peers();
        let peer = peers.entry(node).or_default();
        let before = peer.trust();
        peer.audited(passed, failed);
        let now = peer.trust();
        if now != before {
            tracing::warn!(node = %node.short(), ?before, ?now, "a peer is trusted otherwise than before");
        }
    }

    /// These are the members, and who of them is up, at this running time. Others are forgotten.
    pub fn saw(&self, members: impl IntoIterator<Item = (NodeId, bool)>, running_ms: u64) {
        let window = running_ms / WINDOW.as_millis() as u64;
        let mut peers = self.peers();
        let mut before = std::mem::take(&mut *peers);
        for (node, up) in members {
            let mut peer = before.remove(&node).unwrap_or_default();
            peer.saw(up, window);
            peers.insert(node, peer);
        }
    }

    /// How far a peer is trusted.
    #[must_use]
    pub fn trust(&self, node: &NodeId) -> Trust {
        self.peers().get(node).map_or(Trust::Full, Peer::trust)
    }

    /// Part of the time that a peer is there; of one who is hardly known, half.
    #[must_use]
    pub fn presence(&self, node: &NodeId) -> f64 {
        self.peers().get(node).map_or(0.5, Peer::presence)
    }

    /// The peers that are not fully trusted.
    #[must_use]
    pub fn doubted(&self) -> BTreeMap<NodeId, Trust> {
        let peers = self.peers();
        let trusts = peers.iter().map(|(node, peer)| (*node, peer.trust()));
        trusts.filter(|(_, trust)| *trust != Trust::Full).collect()
    }

    /// The peers that are not fully trusted since they have failed audits: others may clear them.
    #[must_use]
    pub fn failing(&self) -> BTreeSet<NodeId> {
        let peers = self.peers();
        let failing = peers.iter().filter(|(_, peer)| peer.failed > SUSPECT_FROM * (peer.passed + peer.failed));
        failing.map(|(node, _)| *node).collect()
    }

    /// The peers that get nothing and count for nothing.
    #[must_use]
    pub fn excluded(&self) -> BTreeSet<NodeId> {
        self.doubted().into_iter().filter(|(_, trust)| *trust == Trust::Excluded).map(|(node, _)| node).collect()
    }

    /// Who has been away, and for how long, as [`Scores::set_absences`] was told.
    #[must_use]
    pub fn absences(&self) -> BTreeMap<NodeId, Absence> {
        let peers = self.peers();
        let away = peers.iter().filter(|(_, peer)| !peer.absence.time.is_zero());
        away.map(|(node, peer)| (*node, peer.absence)).collect()
    }

    /// When a peer went away whose newest record has this generation, as far as this node can tell; `now` if it has not noticed.
    #[must_use]
    pub fn away_since(&self, node: &NodeId, generation: Option<u64>, now: Instant) -> Instant {
        let absence = self.peers().get(node).map(|peer| peer.absence);
        let absence = absence.filter(|absence| Some(absence.generation) == generation);
        absence.and_then(|absence| now.checked_sub(absence.time)).unwrap_or(now)
    }

    /// Keeps who has been away, and for how long, for the next process.
    pub fn set_absences(&self, away: &BTreeMap<NodeId, Absence>) {
        for (node, peer) in self.peers().iter_mut() {
            peer.absence = away.get(node).copied().unwrap_or_default();
        }
    }

    /// Reads what the node in `folder` thought; nothing if the file is not there or damaged.
    pub fn read(folder: &Path) -> io::Result<Self> {
        let Some(bytes) = durable::read(&folder.join(FILE))? else { return Ok(Self::default()) };
        let peers = decode(&bytes).unwrap_or_else(|error| {
            tracing::warn!(%error, "what was thought of the peers is damaged: all are trusted anew");
            BTreeMap::new()
        });
        Ok(Self(Mutex::new(peers)))
    }

    /// Writes it down; durable on return.
    pub fn write(&self, folder: &Path) -> io::Result<()> {
        let mut encoder = Encoder::new();
        {
            let peers = self.peers();
            encoder.u16(VERSION).varint(peers.len() as u64);
            for (node, peer) in &*peers {
                let past: Vec<u8> = peer.past.iter().map(|window| *window as u8).collect();
                encoder.raw(node.as_bytes()).u32(thousandths(peer.passed)).u32(thousandths(peer.failed));
                encoder.u64(peer.window).u32(peer.looks).u32(peer.there).bytes(&past);
                encoder.u64(peer.absence.generation).u64(peer.absence.time.as_secs());
            }
        }
        durable::replace(&folder.join(FILE), encoder.as_slice())
    }
}

/// Sums of audits stay below 1 / (1 - MEMORY).
fn thousandths(sum: f64) -> u32 {
    (sum * 1000.0).round() as u32
}

fn decode(bytes: &[u8]) -> Result<BTreeMap<NodeId, Peer>, DecodeError> {
    let mut decoder = Decoder::new(bytes);
    decoder.version("peers", VERSION)?;
    let mut peers = BTreeMap::new();
    for _ in 0..decoder.count("peers", PEERS_LIMIT)? {
        let node = decoder.id("node")?;
        let (passed, failed) = (decoder.u32("passed")?, decoder.u32("failed")?);
        let (window, looks, there) = (decoder.u64("window")?, decoder.u32("looks")?, decoder.u32("there")?);
        let past = decoder.bytes("past windows", WINDOWS)?.iter().map(|window| match window {
            1 => Window::Away,
            2 => Window::There,
            3 => Window::Lost,
            _ => Window::Unknown,
        });
        let past = past.collect();
        let absence =
            Absence { generation: decoder.u64("generation")?, time: Duration::from_secs(decoder.u64("absence")?) };
        let (passed, failed) = (f64::from(passed) / 1000.0, f64::from(failed) / 1000.0);
        peers.insert(node, Peer { passed, failed, window, looks, there, past, absence, evaded: None });
    }
    decoder.finish()?;
    Ok(peers)
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    const PEER: NodeId = NodeId([7; 32]);

    fn audits(scores: &Scores, passed: bool, count: usize) -> Trust {
        (0..count).for_each(|_| scores.audited(PEER, passed));
        scores.trust(&PEER)
    }

    /// Looks every hour for so many days; `there` says of each hour whether the peer is up.
    fn days(scores: &Scores, from: u64, count: u64, there: impl Fn(u64) -> bool) -> Trust {
        for hour in 24 * from..24 * (from + count) {
            scores.saw([(PEER, there(hour))], hour * 3_600_000);
        }
        scores.trust(&PEER)
    }

    #[test]
    fn what_is_not_proved_excludes_and_proof_brings_back() {
        let scores = Scores::default();
        assert_eq!(audits(&scores, true, 50), Trust::Full);
        assert_eq!(audits(&scores, false, 1), Trust::Full, "a bad sector is nobody's fault");
        assert_eq!(audits(&scores, false, 2), Trust::Suspect);
        assert_eq!(audits(&scores, false, 10), Trust::Excluded);
        assert_eq!(scores.doubted(), BTreeMap::from([(PEER, Trust::Excluded)]));
        assert_eq!(audits(&scores, true, 10), Trust::Suspect);
        assert_eq!(audits(&scores, true, 50), Trust::Full);
        // One who never proved anything is not given long.
        let scores = Scores::default();
        assert_eq!(audits(&scores, false, 2), Trust::Suspect);
        assert_eq!(audits(&scores, false, 1), Trust::Excluded);
    }

    #[test]
    fn who_never_proves_anything_is_excluded_also_if_he_only_does_not_answer() {
        let (scores, begin) = (Scores::default(), Instant::now());
        let evade = |minutes: Range<u64>| {
            minutes.for_each(|minute| scores.evaded(PEER, begin + Duration::from_secs(60 * minute)));
            scores.trust(&PEER)
        };
        assert_eq!(audits(&scores, true, 50), Trust::Full);
        assert_eq!(evade(0..60), Trust::Full, "a disk that hangs");
        assert_eq!(evade(60..600), Trust::Excluded);
        assert_eq!(scores.excluded(), BTreeSet::from([PEER]));
    }

    #[test]
    fn nights_and_holidays_cost_nothing_and_to_be_hardly_ever_there_does() {
        let scores = Scores::default();
        assert_eq!(days(&scores, 0, 30, |hour| hour % 24 < 12), Trust::Full, "off at night");
        assert!((scores.presence(&PEER) - 0.5).abs() < 0.01);
        assert_eq!(days(&scores, 30, 30, |_| true), Trust::Full);
        assert_eq!(days(&scores, 60, 14, |_| false), Trust::Full, "two weeks away of thirty days");
        assert_eq!(days(&scores, 74, 10, |_| false), Trust::Suspect);
        assert_eq!(days(&scores, 84, 30, |_| true), Trust::Full);
        let new = Scores::default();
        assert_eq!(days(&new, 0, 6, |_| false), Trust::Full, "not known for a week");
        // While this node did not look, nothing is known; who is no member is forgotten.
        assert_eq!(days(&new, 400, 1, |_| false), Trust::Full);
        new.saw([], 0);
        assert!(new.peers().is_empty());
    }

    #[test]
    fn to_lose_all_again_and_again_costs_trust_also_if_it_is_admitted() {
        let scores = Scores::default();
        audits(&scores, true, 50);
        scores.lost(PEER);
        assert_eq!(days(&scores, 0, 5, |_| true), Trust::Full, "a disk broke");
        scores.lost(PEER);
        assert_eq!(days(&scores, 5, 20, |_| true), Trust::Suspect);
        assert_eq!(audits(&scores, true, 50), Trust::Suspect, "the next may be on that disk too");
        assert_eq!(days(&scores, 25, 10, |_| true), Trust::Full);
    }

    #[test]
    fn it_is_written_down() {
        let folder = tempfile::tempdir().unwrap();
        assert!(Scores::read(folder.path()).unwrap().peers().is_empty());
        let scores = Scores::default();
        audits(&scores, false, 5);
        days(&scores, 0, 9, |hour| hour % 24 < 3);
        scores.lost(PEER);
        let away = BTreeMap::from([(PEER, Absence { generation: 3, time: Duration::from_secs(7) })]);
        scores.set_absences(&away);
        scores.write(folder.path()).unwrap();
        let read = Scores::read(folder.path()).unwrap();
        assert_eq!(read.absences(), away);
        let (mut read, written) = (read.peers()[&PEER].clone(), scores.peers()[&PEER].clone());
        assert!((read.failed - written.failed).abs() < 1e-3);
        read.failed = written.failed;
        assert_eq!(read, written);
        std::fs::write(folder.path().join(FILE), b"\x01\x00\xff").unwrap();
        assert!(Scores::read(folder.path()).unwrap().peers().is_empty());
    }
}
