//! Scores peers by this node's own observations: whether they prove their shards, and how often they are up.
//!
//! A few hours away cost nothing, but a failed proof costs a lot. An excluded peer gets no shards from this node, and
//! no copy is dropped in favour of its own, though its shards are still read. It is audited more often, and recovers by
//! passing. Hearsay does not count. FORMAT.md has the file's layout.
//!
//! Audits feed a beta reputation with forgetting (Jøsang and Ismail, 2002).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::Path;
use std::time::Duration;

use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::NodeId;
use potluck_proto::shares::CREDIT;
use potluck_proto::sync::Mutex;
use potluck_sys::durable;
use tokio::time::Instant;

/// Each audit multiplies the weight of earlier ones by this, so about the last twenty decide.
const MEMORY: f64 = 0.95;

/// Fraction of audits that may fail before a peer is suspect, and before it is excluded.
const SUSPECT_FROM: f64 = 0.1;
const EXCLUDED_FROM: f64 = 0.4;

/// Weight of an unanswered challenge. It is less than a failure, since a slow disk or link may be the cause.
const EVASION: f64 = 0.25;

/// At most one evasion counts in this time, so a disk that hangs for an hour does no harm.
const EVASION_PAUSE: Duration = Duration::from_secs(600);

/// Minimum weighted failures for an exclusion: three in a row.
const FAILURES_MIN: f64 = 2.5;

/// Presence is recorded in windows of this node's running time, for 30 days.
const WINDOW: Duration = Duration::from_secs(6 * 3600);
const WINDOWS: usize = 120;
pub(crate) const REMEMBERED: Duration = WINDOW.saturating_mul(WINDOWS as u32);

/// Windows that must be known before absence counts: a week.
const WINDOWS_MIN: usize = 28;

/// No scheme makes up for machines that are up less than this.
const LEAST_USUAL_UPTIME: f64 = 1.0 / 3.0;

/// A peer is suspect once it has lost all its shards this often in 30 days. One broken disk is normal.
const LOSSES: usize = 2;

/// Most peers in the file.
const PEERS_LIMIT: usize = 1 << 20;

/// The file's name in the data folder, and the newest version of its format.
const FILE: &str = "peers";
const VERSION: u16 = 3;

/// How far a peer is trusted with shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Trust {
    /// Fully trusted.
    Full,
    /// It gets shards only as a last resort: it has failed audits, lost disks, or is seldom up.
    Suspect,
    /// It gets no shards.
    Excluded,
}

/// A peer's presence in one window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum Window {
    Unknown = 0,
    Away = 1,
    There = 2,
    /// Not a window, but a marker: the peer lost its shards at this point.
    Lost = 3,
}

#[derive(Debug, Clone, Default, PartialEq)]
struct Peer {
    passed: f64,
    failed: f64,
    /// The current window's number, its samples, and how many of them found the peer up.
    window: u64,
    looks: u32,
    there: u32,
    past: VecDeque<Window>,
    /// Its current unbroken absence.
    absence: Absence,
    /// When it last left a challenge unanswered.
    evaded: Option<Instant>,
}

/// How long a node has been away.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Absence {
    /// The generation of its record throughout the absence. Each start raises it.
    pub generation: u64,
    /// The length, up to the observer's last check.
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

    /// The numbers of windows in which it was up and away.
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

/// The scores of all peers.
#[derive(Debug, Default)]
pub struct Scores {
    peers: Mutex<BTreeMap<NodeId, Peer>>,
    /// When the absences were last checked, in milliseconds since 1970.
    checked_ms: Mutex<Option<u64>>,
}

impl Scores {
    /// Records whether a peer proved a shard that it claimed.
    pub fn audited(&self, node: NodeId, passed: bool) {
        self.count(node, f64::from(u8::from(passed)), f64::from(u8::from(!passed)));
    }

    /// Records that a peer has lost its shards, as its new lineage shows.
    pub fn lost(&self, node: NodeId) {
        let mut peers = self.peers.lock();
        let past = &mut peers.entry(node).or_default().past;
        past.push_back(Window::Lost);
        past.drain(..past.len().saturating_sub(WINDOWS));
    }

    /// Records that a peer which is up did not answer a challenge for a shard that it claimed.
    pub fn evaded(&self, node: NodeId, now: Instant) {
        let last = self.peers.lock().entry(node).or_default().evaded;
        if last.is_none_or(|last| now.saturating_duration_since(last) >= EVASION_PAUSE) {
            self.count(node, 0.0, EVASION);
            self.peers.lock().entry(node).or_default().evaded = Some(now);
        }
    }

    fn count(&self, node: NodeId, passed: f64, failed: f64) {
        let mut peers = self.peers.lock();
        let peer = peers.entry(node).or_default();
        let before = peer.trust();
        peer.audited(passed, failed);
        let now = peer.trust();
        if now != before {
            tracing::warn!(node = %node.short(), ?before, ?now, "a peer's trust level has changed");
        }
    }

    /// Samples which members are up at this running time, and forgets all other nodes.
    pub fn saw(&self, members: impl IntoIterator<Item = (NodeId, bool)>, running_ms: u64) {
        let window = running_ms / WINDOW.as_millis() as u64;
        let mut peers = self.peers.lock();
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
        self.peers.lock().get(node).map_or(Trust::Full, Peer::trust)
    }

    /// Fraction of the time that a peer is up; a half if little is known.
    #[must_use]
    pub fn presence(&self, node: &NodeId) -> f64 {
        self.peers.lock().get(node).map_or(0.5, Peer::presence)
    }

    /// The mean uptime of the cluster's machines, with this node's `own` if that is measured.
    pub(crate) fn usual_uptime(&self, own: Option<f64>) -> f64 {
        let seen = Vec::from_iter(self.peers.lock().values().map(Peer::seen).filter(|(there, _)| *there > 0));
        let sum: f64 = seen.iter().map(|(there, away)| *there as f64 / (there + away) as f64).sum();
        ((sum + own.unwrap_or(1.0)) / (seen.len() + 1) as f64).max(LEAST_USUAL_UPTIME)
    }

    /// How much of its space a peer has earned: its uptime against the `usual` one, times the part of its audits that
    /// it has passed. The scheme's parity pays for the sleep that all share.
    ///
    /// A newcomer has a week on credit. One that `owes_proof` and is never found to hold a shard has that for a month.
    pub(crate) fn merit(&self, node: &NodeId, owes_proof: bool, usual: f64) -> f64 {
        let peers = self.peers.lock();
        let Some(peer) = peers.get(node) else { return CREDIT };
        let (there, away) = peer.seen();
        let audits = peer.passed + peer.failed;
        let unseen = WINDOWS_MIN.saturating_sub(there + away) as f64;
        let served = (there as f64 / usual).min((there + away) as f64);
        let uptime = (served + CREDIT * unseen) / (there + away).max(WINDOWS_MIN) as f64;
        match audits > 0.0 {
            // One damaged shard at the first audit must not cost all.
            true => uptime * (peer.passed + FAILURES_MIN) / (audits + FAILURES_MIN),
            false if owes_proof && peer.past.len() >= WINDOWS => 0.0,
            false => uptime.min(CREDIT),
        }
    }

    /// Whether a peer was away for about this long at a stretch, within the time that is [`REMEMBERED`].
    pub(super) fn was_away_for(&self, node: &NodeId, time: Duration) -> bool {
        let peers = self.peers.lock();
        let mut run = Duration::ZERO;
        peers.get(node).into_iter().flat_map(|peer| &peer.past).any(|window| {
            run = if *window == Window::Away { run + WINDOW } else { Duration::ZERO };
            run >= time.max(WINDOW)
        })
    }

    /// The peers that are not fully trusted.
    #[must_use]
    pub fn doubted(&self) -> BTreeMap<NodeId, Trust> {
        let peers = self.peers.lock();
        let trusts = peers.iter().map(|(node, peer)| (*node, peer.trust()));
        trusts.filter(|(_, trust)| *trust != Trust::Full).collect()
    }

    /// The peers that are distrusted for failed audits. Further audits may clear them.
    #[must_use]
    pub fn failing(&self) -> BTreeSet<NodeId> {
        let peers = self.peers.lock();
        let failing = peers.iter().filter(|(_, peer)| peer.failed > SUSPECT_FROM * (peer.passed + peer.failed));
        failing.map(|(node, _)| *node).collect()
    }

    /// The peers that get no shards and whose claims do not count.
    #[must_use]
    pub fn excluded(&self) -> BTreeSet<NodeId> {
        self.doubted().into_iter().filter(|(_, trust)| *trust == Trust::Excluded).map(|(node, _)| node).collect()
    }

    /// The absences last given to [`Scores::set_absences`].
    #[must_use]
    pub fn absences(&self) -> BTreeMap<NodeId, Absence> {
        let peers = self.peers.lock();
        let away = peers.iter().filter(|(_, peer)| !peer.absence.time.is_zero());
        away.map(|(node, peer)| (*node, peer.absence)).collect()
    }

    /// When a peer with this record generation went away; `now` if this node has not noticed.
    #[must_use]
    pub fn away_since(&self, node: &NodeId, generation: Option<u64>, now: Instant) -> Instant {
        let absence = self.peers.lock().get(node).map(|peer| peer.absence);
        let absence = absence.filter(|absence| Some(absence.generation) == generation);
        absence.and_then(|absence| now.checked_sub(absence.time)).unwrap_or(now)
    }

    /// Stores the absences, so that they survive a restart.
    pub fn set_absences(&self, away: &BTreeMap<NodeId, Absence>) {
        for (node, peer) in self.peers.lock().iter_mut() {
            peer.absence = away.get(node).copied().unwrap_or_default();
        }
    }

    /// When the absences were last checked, if that is known.
    pub(crate) fn checked_ms(&self) -> Option<u64> {
        *self.checked_ms.lock()
    }

    pub(crate) fn set_checked_ms(&self, checked_ms: Option<u64>) {
        *self.checked_ms.lock() = checked_ms;
    }

    /// Reads the scores saved in `folder`. They start empty if the file is missing or damaged.
    pub fn read(folder: &Path) -> io::Result<Self> {
        let Some(bytes) = durable::read(&folder.join(FILE))? else { return Ok(Self::default()) };
        let read = decode(&bytes);
        let warn =
            |error: &DecodeError| tracing::warn!(%error, "the peers' scores are damaged: all peers are trusted again");
        Ok(read.inspect_err(warn).unwrap_or_default())
    }

    /// Saves the scores. They are durable on return.
    pub fn write(&self, folder: &Path) -> io::Result<()> {
        let mut encoder = Encoder::new();
        {
            let peers = self.peers.lock();
            encoder.u16(VERSION).varint(peers.len() as u64);
            for (node, peer) in &*peers {
                let past: Vec<u8> = peer.past.iter().map(|window| *window as u8).collect();
                encoder.raw(node.as_bytes()).u32(thousandths(peer.passed)).u32(thousandths(peer.failed));
                encoder.u64(peer.window).u32(peer.looks).u32(peer.there).bytes(&past);
                encoder.u64(peer.absence.generation).u64(peer.absence.time.as_secs());
            }
        }
        encoder.u64(self.checked_ms().unwrap_or(0));
        durable::replace(&folder.join(FILE), encoder.as_slice())
    }
}

/// Sums of audits stay below 1 / (1 - MEMORY).
fn thousandths(sum: f64) -> u32 {
    (sum * 1000.0).round() as u32
}

fn decode(bytes: &[u8]) -> Result<Scores, DecodeError> {
    let mut decoder = Decoder::new(bytes);
    let version = decoder.version("peers", VERSION)?;
    let mut peers = BTreeMap::new();
    for _ in 0..decoder.count("peers", PEERS_LIMIT)? {
        let node = decoder.id("node")?;
        let passed = decoder.u32("passed")?;
        let failed = decoder.u32("failed")?;
        let window = decoder.u64("window")?;
        let looks = decoder.u32("looks")?;
        let there = decoder.u32("there")?;
        let past = decoder.bytes("past windows", WINDOWS)?.iter().map(|window| match window {
            1 => Window::Away,
            2 => Window::There,
            3 => Window::Lost,
            _ => Window::Unknown,
        });
        let past = past.collect();
        let absence =
            Absence { generation: decoder.u64("generation")?, time: Duration::from_secs(decoder.u64("absence")?) };
        let passed = f64::from(passed) / 1000.0;
        let failed = f64::from(failed) / 1000.0;
        peers.insert(node, Peer { passed, failed, window, looks, there, past, absence, evaded: None });
    }
    let checked_ms = if version < 3 { 0 } else { decoder.u64("last check")? };
    decoder.finish()?;
    Ok(Scores { peers: Mutex::new(peers), checked_ms: Mutex::new(Some(checked_ms).filter(|ms| *ms > 0)) })
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    #[test]
    fn an_offer_earns_by_uptime_and_proof() {
        let scores = Scores::default();
        let [good, sleepy, failing, empty] = [1, 2, 3, 4].map(|id| NodeId([id; 32]));
        assert_eq!(scores.merit(&good, true, 1.0), CREDIT);
        for window in 0..=WINDOWS as u64 {
            let up = [(good, true), (sleepy, window % 4 == 0), (failing, true), (empty, true)];
            scores.saw(up, window * WINDOW.as_millis() as u64);
            [good, sleepy, failing].into_iter().for_each(|node| scores.audited(node, node != failing));
        }
        assert_eq!(
            [good, sleepy, failing, empty].map(|node| (scores.merit(&node, true, 1.0) * 100.0).round()),
            [100.0, 25.0, 11.0, 0.0]
        );
        assert_eq!(scores.merit(&empty, false, 1.0), CREDIT);
    }

    #[test]
    fn sleep_that_all_share_costs_nothing() {
        let scores = Scores::default();
        let laptops = [1, 2, 3].map(|id| NodeId([id; 32]));
        for window in 0..=WINDOWS as u64 {
            scores.saw(laptops.map(|node| (node, window % 5 < 2)), window * WINDOW.as_millis() as u64);
            scores.audited(laptops[0], true);
        }
        assert!(scores.merit(&laptops[0], true, scores.usual_uptime(Some(0.4))) > 0.99);
    }

    const PEER: NodeId = NodeId([7; 32]);

    fn audits(scores: &Scores, passed: bool, count: usize) -> Trust {
        (0..count).for_each(|_| scores.audited(PEER, passed));
        scores.trust(&PEER)
    }

    /// Samples hourly for `count` days. `there` says whether the peer is up in an hour.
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
        // A peer that has never proved anything is excluded quickly.
        let scores = Scores::default();
        assert_eq!(audits(&scores, false, 2), Trust::Suspect);
        assert_eq!(audits(&scores, false, 1), Trust::Excluded);
    }

    #[test]
    fn who_never_proves_anything_is_excluded_also_if_he_only_does_not_answer() {
        let scores = Scores::default();
        let begin = Instant::now();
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
        // Unobserved time does not count, and non-members are forgotten.
        assert_eq!(days(&new, 400, 1, |_| false), Trust::Full);
        new.saw([], 0);
        assert!(new.peers.lock().is_empty());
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
        assert!(Scores::read(folder.path()).unwrap().peers.lock().is_empty());
        let scores = Scores::default();
        audits(&scores, false, 5);
        days(&scores, 0, 9, |hour| hour % 24 < 3);
        scores.lost(PEER);
        let away = BTreeMap::from([(PEER, Absence { generation: 3, time: Duration::from_secs(7) })]);
        scores.set_absences(&away);
        scores.set_checked_ms(Some(9));
        scores.write(folder.path()).unwrap();
        let read = Scores::read(folder.path()).unwrap();
        assert_eq!((read.absences(), read.checked_ms()), (away.clone(), Some(9)));
        let bytes = std::fs::read(folder.path().join(FILE)).unwrap();
        let of_version_2 = decode(&[&[2, 0], &bytes[2..bytes.len() - 8]].concat()).unwrap();
        assert_eq!((of_version_2.absences(), of_version_2.checked_ms()), (away, None));
        let mut read = read.peers.lock()[&PEER].clone();
        let written = scores.peers.lock()[&PEER].clone();
        assert!((read.failed - written.failed).abs() < 1e-3);
        read.failed = written.failed;
        assert_eq!(read, written);
        std::fs::write(folder.path().join(FILE), b"\x01\x00\xff").unwrap();
        assert!(Scores::read(folder.path()).unwrap().peers.lock().is_empty());
    }
}
