//! Tests how audits and uptime change a peer's trust and credit, and that scores survive a restart.

use std::ops::Range;

use super::file::{FILE, decode};
use super::*;

#[test]
fn credit_depends_on_uptime_and_audits() {
    let scores = PeerScores::default();
    let [good, sleepy, failing, empty] = [1, 2, 3, 4].map(|id| NodeId([id; 32]));
    assert_eq!(scores.credited_fraction(&good, true, 1.0), NEWCOMER_SHARE_FRACTION);
    for window in 0..=WINDOWS as u64 {
        let up = [(good, true), (sleepy, window % 4 == 0), (failing, true), (empty, true)];
        scores.sample_uptime(up, window * WINDOW.as_millis() as u64);
        [good, sleepy, failing].into_iter().for_each(|node| scores.record_audit(node, node != failing));
    }
    assert_eq!(
        [good, sleepy, failing, empty].map(|node| (scores.credited_fraction(&node, true, 1.0) * 100.0).round()),
        [100.0, 25.0, 11.0, 0.0]
    );
    assert_eq!(scores.credited_fraction(&empty, false, 1.0), NEWCOMER_SHARE_FRACTION);
}

#[test]
fn typical_downtime_costs_nothing() {
    let scores = PeerScores::default();
    let laptops = [1, 2, 3].map(|id| NodeId([id; 32]));
    for window in 0..=WINDOWS as u64 {
        scores.sample_uptime(laptops.map(|node| (node, window % 5 < 2)), window * WINDOW.as_millis() as u64);
        scores.record_audit(laptops[0], true);
    }
    assert!(scores.credited_fraction(&laptops[0], true, scores.mean_uptime(Some(0.4))) > 0.99);
}

const PEER: NodeId = NodeId([7; 32]);

fn audits(scores: &PeerScores, passed: bool, count: usize) -> Trust {
    (0..count).for_each(|_| scores.record_audit(PEER, passed));
    scores.trust(&PEER)
}

/// Samples hourly for `count` days. `is_up_in` says whether the peer is up in an hour.
fn days(scores: &PeerScores, from: u64, count: u64, is_up_in: impl Fn(u64) -> bool) -> Trust {
    for hour in 24 * from..24 * (from + count) {
        scores.sample_uptime([(PEER, is_up_in(hour))], hour * 3_600_000);
    }
    scores.trust(&PEER)
}

#[test]
fn failed_audits_exclude_a_peer_and_passed_ones_clear_it() {
    let scores = PeerScores::default();
    assert_eq!(audits(&scores, true, 50), Trust::Full);
    assert_eq!(audits(&scores, false, 1), Trust::Full, "a bad sector is nobody's fault");
    assert_eq!(audits(&scores, false, 2), Trust::Suspect);
    assert_eq!(audits(&scores, false, 10), Trust::Excluded);
    assert_eq!(scores.distrusted(), BTreeMap::from([(PEER, Trust::Excluded)]));
    assert_eq!(audits(&scores, true, 10), Trust::Suspect);
    assert_eq!(audits(&scores, true, 50), Trust::Full);
    // A peer that has never proved anything is excluded quickly.
    let scores = PeerScores::default();
    assert_eq!(audits(&scores, false, 2), Trust::Suspect);
    assert_eq!(audits(&scores, false, 1), Trust::Excluded);
}

#[test]
fn a_peer_that_never_answers_challenges_is_excluded() {
    let scores = PeerScores::default();
    let begin = Instant::now();
    let evade = |minutes: Range<u64>| {
        minutes.for_each(|minute| scores.record_unanswered(PEER, begin + Duration::from_secs(60 * minute)));
        scores.trust(&PEER)
    };
    assert_eq!(audits(&scores, true, 50), Trust::Full);
    assert_eq!(evade(0..60), Trust::Full, "a disk that hangs");
    assert_eq!(evade(60..600), Trust::Excluded);
    assert_eq!(scores.excluded(), BTreeSet::from([PEER]));
}

#[test]
fn nights_and_holidays_cost_no_trust_but_low_uptime_does() {
    let scores = PeerScores::default();
    assert_eq!(days(&scores, 0, 30, |hour| hour % 24 < 12), Trust::Full, "off at night");
    assert!((scores.uptime(&PEER) - 0.5).abs() < 0.01);
    assert_eq!(days(&scores, 30, 30, |_| true), Trust::Full);
    assert_eq!(days(&scores, 60, 14, |_| false), Trust::Full, "two weeks away of thirty days");
    assert_eq!(days(&scores, 74, 10, |_| false), Trust::Suspect);
    assert_eq!(days(&scores, 84, 30, |_| true), Trust::Full);
    let new = PeerScores::default();
    assert_eq!(days(&new, 0, 6, |_| false), Trust::Full, "not known for a week");
    // Unobserved time does not count, and non-members are forgotten.
    assert_eq!(days(&new, 400, 1, |_| false), Trust::Full);
    new.sample_uptime([], 0);
    assert!(new.peers.lock().is_empty());
}

#[test]
fn repeated_disk_losses_cost_trust() {
    let scores = PeerScores::default();
    audits(&scores, true, 50);
    scores.record_loss(PEER);
    assert_eq!(days(&scores, 0, 5, |_| true), Trust::Full, "a disk broke");
    scores.record_loss(PEER);
    assert_eq!(days(&scores, 5, 20, |_| true), Trust::Suspect);
    assert_eq!(audits(&scores, true, 50), Trust::Suspect, "the next may be on that disk too");
    assert_eq!(days(&scores, 25, 10, |_| true), Trust::Full);
}

#[test]
fn scores_survive_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    assert!(PeerScores::read(folder.path()).unwrap().peers.lock().is_empty());
    let scores = PeerScores::default();
    audits(&scores, false, 5);
    days(&scores, 0, 9, |hour| hour % 24 < 3);
    scores.record_loss(PEER);
    let away = BTreeMap::from([(PEER, Absence { generation: 3, time: Duration::from_secs(7) })]);
    scores.set_absences(&away);
    scores.set_absences_checked_ms(Some(9));
    scores.write(folder.path()).unwrap();
    let read = PeerScores::read(folder.path()).unwrap();
    assert_eq!((read.absences(), read.absences_checked_ms()), (away.clone(), Some(9)));
    let bytes = std::fs::read(folder.path().join(FILE)).unwrap();
    let of_version_2 = decode(&[&[2, 0], &bytes[2..bytes.len() - 8]].concat()).unwrap();
    assert_eq!((of_version_2.absences(), of_version_2.absences_checked_ms()), (away, None));
    let mut read = read.peers.lock()[&PEER].clone();
    let written = scores.peers.lock()[&PEER].clone();
    assert!((read.failed - written.failed).abs() < 1e-3);
    read.failed = written.failed;
    assert_eq!(read, written);
    std::fs::write(folder.path().join(FILE), b"\x01\x00\xff").unwrap();
    assert!(PeerScores::read(folder.path()).unwrap().peers.lock().is_empty());
}
