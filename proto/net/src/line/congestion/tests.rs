//! The controller on a modelled link.

use super::*;

/// The link's bytes per millisecond, and its round trip in milliseconds.
const RATE: u64 = 2_500;
const WAY: u64 = 80;
const PACKET: u64 = 1_000;
const FULL: f64 = (RATE * WAY) as f64;

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn new(now: Instant, window: u64) -> Follower {
    Follower::new(now, window, PACKET as u16)
}

/// Acknowledges `packets` packets, all sent at `sent`.
fn answer(follower: &mut Follower, now: Instant, sent: Instant, packets: u32) {
    let answer = Answer { newest: Some(sent), packets, bytes: u64::from(packets) * PACKET, ..Answer::default() };
    follower.answered(now, sent, answer, Load { is_idle: false, other: 0, sharers: 1 });
}

/// Runs `rounds` round trips while other traffic keeps a queue of `others_ms`.
fn follow(mut follower: Follower, now: &mut Instant, rounds: usize, others_ms: u64) -> Follower {
    for _ in 0..rounds {
        let sent = *now;
        *now += ms((follower.window() / RATE).max(WAY) + others_ms);
        for _ in 0..(follower.window() / PACKET / 2).max(1) {
            answer(&mut follower, *now, sent, 2);
        }
    }
    follower
}

#[test]
fn it_fills_the_link_and_gives_way_to_others() {
    let mut now = Instant::now();
    let alone = follow(new(now, 12_000), &mut now, 12, 0);
    assert!(!alone.steep(), "twelve doublings are beyond the link");
    let mut settled = alone;
    for _ in 0..40 {
        settled = follow(settled, &mut now, 1, 0);
        let share = settled.window() as f64 / FULL;
        assert!((0.9..1.3).contains(&share), "{share} of what the link carries");
    }
    let beside = follow(settled, &mut now, 60, 60);
    assert!(beside.window() < settled.window() / 2, "{} beside others", beside.window());
}

#[test]
fn a_way_that_becomes_longer_is_no_queue_for_ever() {
    let mut now = Instant::now();
    let near = follow(new(now, 12_000), &mut now, 40, 0);
    let far = follow(near, &mut now, 20, 200);
    assert!(far.window() < near.window(), "it looks like a queue at first");
    // Two spans later the delay counts as part of the path.
    let far = follow(far, &mut now, 500, 200);
    assert!(far.window() as f64 > 0.9 * FULL, "{} after {}", far.window(), near.window());
}

#[test]
fn a_few_losses_are_borne_and_many_are_not() {
    let begun = Instant::now();
    let lose = |one_in: u64| {
        let mut follower = new(begun, 1 << 20);
        let sent = begun + ms(1);
        for number in 0..10_000 {
            match number % one_in {
                0 => follower.lost(begun + ms(WAY), sent, PACKET, false),
                _ => answer(&mut follower, begun + ms(WAY), sent, 1),
            }
        }
        follower.window() < 1 << 20
    };
    assert!(!lose(50));
    assert!(lose(8));
}

#[test]
fn a_burst_of_losses_in_many_reports_is_one_cut() {
    let begun = Instant::now();
    let mut windows = Windows { follower: new(begun, 1 << 20), ..Pair::default().windows(begun, 1_200) };
    // A full buffer has dropped half of a round trip's packets. Each acknowledgement shows some more of them.
    for report in 0..100 {
        windows.on_congestion_event(begun + ms(WAY) + ms(report / 4), begun + ms(1), false, 5 * PACKET);
    }
    assert_eq!(windows.window(), 1 << 19);
}

#[test]
fn it_comes_back_from_the_least_that_it_can_be() {
    let mut now = Instant::now();
    for persistent in [false, true] {
        let mut follower = follow(new(now, 12_000), &mut now, 40, 0);
        for _ in 0..60 {
            let sent = now + ms(1);
            now += ms(WAY);
            follower.lost(now, sent, 100 * PACKET, persistent);
        }
        assert_eq!(follower.window(), 2 * PACKET + 1);
        let rounds = if persistent { 10 } else { 60 };
        let back = follow(follower, &mut now, rounds, 0).window() as f64 / FULL;
        assert!(back > 0.9, "{back} of what the link carries, {rounds} round trips later");
    }
}

#[test]
fn a_single_packet_that_is_acknowledged_late_met_no_queue() {
    let mut now = Instant::now();
    let mut follower = follow(new(now, 12_000), &mut now, 40, 0);
    let before = follower.window();
    for _ in 0..20 {
        let sent = now;
        now += ms(WAY + 25);
        answer(&mut follower, now, sent, 1);
    }
    assert!(follower.window() >= before, "{} after {before}", follower.window());
}

/// The milliseconds of queue that eight connections keep on a line of 5 Mbit/s and 20 ms, in each round of ten minutes.
fn queues_of_eight() -> Vec<u64> {
    let pair = Pair::default();
    let begun = Instant::now();
    let rate = 625;
    let mut all: Vec<Windows> = (0..8).map(|_| pair.windows(begun, PACKET as u16)).collect();
    let mut now = begun;
    let mut queues = Vec::new();
    while now < begun + ms(600_000) {
        let in_flight = if now == begun { 0 } else { all.iter().map(Windows::window).sum::<u64>() };
        let sent = now;
        let round_trip = (in_flight / rate).max(20);
        now += ms(round_trip);
        queues.push(round_trip - 20);
        for windows in &mut all {
            for _ in 0..windows.window() / PACKET / 2 {
                windows.answer = Answer { newest: Some(sent), packets: 2, bytes: 2 * PACKET, ..Answer::default() };
                windows.on_end_acks(now, 0, false, None);
            }
        }
    }
    queues
}

#[test]
fn many_connections_keep_one_short_queue_that_does_not_creep() {
    let longest = queues_of_eight().into_iter().skip(20).max().unwrap();
    assert!((1..30).contains(&longest), "{longest} ms");
}

#[test]
fn only_a_connection_that_somebody_waits_for_holds_its_own_in_a_queue() {
    let now = Instant::now();
    let mut windows = Pair::default().windows(now, PACKET as u16);
    windows.follower = new(now, 3 * PACKET);
    assert_eq!(windows.window(), 3 * PACKET);
    windows.clone_box().into_any().downcast::<Windows>().unwrap().shared.hurries.store(true, Ordering::Relaxed);
    assert_eq!(windows.window(), windows.initial_window());
}

#[test]
fn jitter_is_no_queue() {
    let mut now = Instant::now();
    let mut follower = follow(new(now, 12_000), &mut now, 40, 0);
    let before = follower.window();
    for _ in 0..20 {
        now += ms(2 * WAY);
        [12, 11, 14, 12, 13, 1].into_iter().for_each(|jitter| answer(&mut follower, now, now - ms(WAY + jitter), 2));
    }
    assert!(follower.window() > 2 * before, "{} after {before}", follower.window());
}

/// The part of the link that a connection uses in five minutes, while from the tenth second on other traffic keeps
/// queues of so many milliseconds on the way `out` and `back`. The peer's clock runs fast by `drift`.
fn used_beside(out: u64, back: u64, drift: f64) -> f64 {
    let begun = Instant::now();
    let mut windows = Pair::default().windows(begun, PACKET as u16);
    let mut now = begun;
    let mut bytes = 0;
    while now < begun + ms(300_000) {
        // Like TCP's, these queues fall by a third every eight seconds, and are empty once in a while.
        let seconds = (now - begun).as_secs();
        let [out, back] = [out, back].map(|most| if seconds % 50 < 10 { 0 } else { most * (16 + seconds % 8) / 23 });
        let sent = now;
        now += ms((windows.window() / RATE).max(WAY + back) + out);
        let clock = (now - begun - ms(WAY / 2 + back)).mul_f64(1.0 + drift) + ms(123_456);
        (0..2).for_each(|_| windows.shared.stamps.lock().add(now, stamps::decode(&stamps::encode(clock)).unwrap()));
        bytes += windows.window();
        for _ in 0..windows.window() / PACKET / 2 {
            windows.answer = Answer { newest: Some(sent), packets: 2, bytes: 2 * PACKET, ..Answer::default() };
            windows.on_end_acks(now, 0, false, None);
        }
    }
    bytes as f64 / (RATE * 300_000) as f64
}

#[test]
fn it_gives_way_to_a_queue_on_the_way_out_only_even_if_the_clocks_drift() {
    for drift in [-200e-6, 0.0, 200e-6] {
        let [back, out, both] = [(0, 100), (100, 0), (100, 100)].map(|(out, back)| used_beside(out, back, drift));
        assert!(back > 0.9 && out < 0.3 && both < 0.3, "{drift}: {back}, {out}, {both}");
    }
}

#[test]
fn no_stamp_makes_a_round_trip_shorter_than_the_quickest() {
    let now = Instant::now();
    let mut windows = Pair::default().windows(now, PACKET as u16);
    for (step, micros) in (1..).zip([u64::MAX, u64::MAX, 0, 0, u64::MAX, 1]) {
        windows.shared.stamps.lock().add(now + ms(step * 100), Duration::from_micros(micros));
        windows.answer = Answer { newest: Some(now), packets: 2, bytes: 2 * PACKET, ..Answer::default() };
        windows.on_end_acks(now + ms(step * 100), 0, false, None);
        assert!((ms(100)..=ms(step * 100)).contains(&windows.follower.unloaded()));
    }
    assert_eq!([&b"potstamp"[..], &[0; 16], b""].map(stamps::decode), [None; 3]);
}
