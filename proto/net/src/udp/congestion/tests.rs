//! Tests the congestion controller on a modelled link.

use super::*;

/// The link's bytes per millisecond, and its round trip in milliseconds.
const RATE: u64 = 2_500;
const RTT: u64 = 80;
const PACKET: u64 = 1_000;
const BDP: f64 = (RATE * RTT) as f64;

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn new(now: Instant, window: u64) -> DelayWindow {
    DelayWindow::new(now, window, PACKET as u16)
}

/// Acknowledges `packets` packets, all sent at `sent`.
fn ack(delay_window: &mut DelayWindow, now: Instant, sent: Instant, packets: u32) {
    let ack = Ack { newest_sent_at: Some(sent), packets, bytes: u64::from(packets) * PACKET, ..Ack::default() };
    delay_window.on_ack(now, sent, ack, ConnectionLoad { is_idle: false, competing_window: 0, busy_connections: 1 });
}

/// Runs `rounds` round trips while other traffic keeps a queue of `others_ms`.
fn follow(mut delay_window: DelayWindow, now: &mut Instant, rounds: usize, others_ms: u64) -> DelayWindow {
    for _ in 0..rounds {
        let sent = *now;
        *now += ms((delay_window.window() / RATE).max(RTT) + others_ms);
        for _ in 0..(delay_window.window() / PACKET / 2).max(1) {
            ack(&mut delay_window, *now, sent, 2);
        }
    }
    delay_window
}

#[test]
fn the_window_fills_the_link_and_yields_to_other_traffic() {
    let mut now = Instant::now();
    let alone = follow(new(now, 12_000), &mut now, 12, 0);
    assert!(!alone.in_slow_start(), "twelve doublings are beyond the link");
    let mut wait_until_idle = alone;
    for _ in 0..40 {
        wait_until_idle = follow(wait_until_idle, &mut now, 1, 0);
        let share = wait_until_idle.window() as f64 / BDP;
        assert!((0.9..1.3).contains(&share), "{share} of what the link carries");
    }
    let beside = follow(wait_until_idle, &mut now, 60, 60);
    assert!(beside.window() < wait_until_idle.window() / 2, "{} beside others", beside.window());
}

#[test]
fn a_longer_path_is_not_mistaken_for_a_queue_for_ever() {
    let mut now = Instant::now();
    let near = follow(new(now, 12_000), &mut now, 40, 0);
    let far = follow(near, &mut now, 20, 200);
    assert!(far.window() < near.window(), "it looks like a queue at first");
    // Two spans later the delay counts as part of the path.
    let far = follow(far, &mut now, 500, 200);
    assert!(far.window() as f64 > 0.9 * BDP, "{} after {}", far.window(), near.window());
}

#[test]
fn only_heavy_loss_shrinks_the_window() {
    let begun = Instant::now();
    let lose = |one_in: u64| {
        let mut delay_window = new(begun, 1 << 20);
        let sent = begun + ms(1);
        for number in 0..10_000 {
            match number % one_in {
                0 => delay_window.on_congestion_event(begun + ms(RTT), sent, PACKET, false),
                _ => ack(&mut delay_window, begun + ms(RTT), sent, 1),
            }
        }
        delay_window.window() < 1 << 20
    };
    assert!(!lose(50));
    assert!(lose(8));
}

#[test]
fn a_burst_of_losses_in_many_reports_is_one_cut() {
    let begun = Instant::now();
    let mut controller = CompoundController {
        delay_window: new(begun, 1 << 20),
        ..CongestionFactory::default().controller(begun, 1_200)
    };
    // A full buffer has dropped half of a round trip's packets. Each acknowledgement shows some more of them.
    for report in 0..100 {
        controller.on_congestion_event(begun + ms(RTT) + ms(report / 4), begun + ms(1), false, 5 * PACKET);
    }
    assert_eq!(controller.window(), 1 << 19);
}

#[test]
fn the_window_recovers_from_its_minimum() {
    let mut now = Instant::now();
    for persistent in [false, true] {
        let mut delay_window = follow(new(now, 12_000), &mut now, 40, 0);
        for _ in 0..60 {
            let sent = now + ms(1);
            now += ms(RTT);
            delay_window.on_congestion_event(now, sent, 100 * PACKET, persistent);
        }
        assert_eq!(delay_window.window(), 2 * PACKET + 1);
        let rounds = if persistent { 10 } else { 60 };
        let share = follow(delay_window, &mut now, rounds, 0).window() as f64 / BDP;
        assert!(share > 0.9, "{share} of what the link carries, {rounds} round trips later");
    }
}

#[test]
fn a_single_packet_that_is_acknowledged_late_met_no_queue() {
    let mut now = Instant::now();
    let mut delay_window = follow(new(now, 12_000), &mut now, 40, 0);
    let before = delay_window.window();
    for _ in 0..20 {
        let sent = now;
        now += ms(RTT + 25);
        ack(&mut delay_window, now, sent, 1);
    }
    assert!(delay_window.window() >= before, "{} after {before}", delay_window.window());
}

/// The milliseconds of queue that eight connections keep on a line of 5 Mbit/s and 20 ms, in each round of ten minutes.
fn queues_of_eight() -> Vec<u64> {
    let factory = CongestionFactory::default();
    let begun = Instant::now();
    let rate = 625;
    let mut all: Vec<CompoundController> = (0..8).map(|_| factory.controller(begun, PACKET as u16)).collect();
    let mut now = begun;
    let mut queues = Vec::new();
    while now < begun + ms(600_000) {
        let in_flight = if now == begun { 0 } else { all.iter().map(CompoundController::window).sum::<u64>() };
        let sent = now;
        let round_trip = (in_flight / rate).max(20);
        now += ms(round_trip);
        queues.push(round_trip - 20);
        for controller in &mut all {
            for _ in 0..controller.window() / PACKET / 2 {
                controller.ack = Ack { newest_sent_at: Some(sent), packets: 2, bytes: 2 * PACKET, ..Ack::default() };
                controller.on_end_acks(now, 0, false, None);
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
fn only_a_foreground_connection_competes() {
    let now = Instant::now();
    let mut controller = CongestionFactory::default().controller(now, PACKET as u16);
    controller.delay_window = new(now, 3 * PACKET);
    assert_eq!(controller.window(), 3 * PACKET);
    controller
        .clone_box()
        .into_any()
        .downcast::<CompoundController>()
        .unwrap()
        .shared
        .is_foreground
        .store(true, Ordering::Relaxed);
    assert_eq!(controller.window(), controller.initial_window());
}

#[test]
fn jitter_is_no_queue() {
    let mut now = Instant::now();
    let mut delay_window = follow(new(now, 12_000), &mut now, 40, 0);
    let before = delay_window.window();
    for _ in 0..20 {
        now += ms(2 * RTT);
        [12, 11, 14, 12, 13, 1].into_iter().for_each(|jitter| ack(&mut delay_window, now, now - ms(RTT + jitter), 2));
    }
    assert!(delay_window.window() > 2 * before, "{} after {before}", delay_window.window());
}

/// Returns the fraction of the link that a connection uses in five minutes, while other traffic keeps queues of `out`
/// and `return_delay` milliseconds on the two paths from the tenth second on. The peer's clock runs fast by `drift`.
fn used_beside(out: u64, return_delay: u64, drift: f64) -> f64 {
    let begun = Instant::now();
    let mut controller = CongestionFactory::default().controller(begun, PACKET as u16);
    let mut now = begun;
    let mut bytes = 0;
    while now < begun + ms(300_000) {
        // Like TCP's, these queues fall by a third every eight seconds, and are empty once in a while.
        let seconds = (now - begun).as_secs();
        let [out, return_delay] =
            [out, return_delay].map(|most| if seconds % 50 < 10 { 0 } else { most * (16 + seconds % 8) / 23 });
        let sent = now;
        now += ms((controller.window() / RATE).max(RTT + return_delay) + out);
        let clock = (now - begun - ms(RTT / 2 + return_delay)).mul_f64(1.0 + drift) + ms(123_456);
        (0..2).for_each(|_| {
            controller.shared.peer_timestamps.lock().add(now, timestamps::decode(&timestamps::encode(clock)).unwrap())
        });
        bytes += controller.window();
        for _ in 0..controller.window() / PACKET / 2 {
            controller.ack = Ack { newest_sent_at: Some(sent), packets: 2, bytes: 2 * PACKET, ..Ack::default() };
            controller.on_end_acks(now, 0, false, None);
        }
    }
    bytes as f64 / (RATE * 300_000) as f64
}

#[test]
fn only_the_outgoing_queue_counts_even_if_clocks_drift() {
    for drift in [-200e-6, 0.0, 200e-6] {
        let [return_delay, out, both] =
            [(0, 100), (100, 0), (100, 100)].map(|(out, return_delay)| used_beside(out, return_delay, drift));
        assert!(return_delay > 0.9 && out < 0.3 && both < 0.3, "{drift}: {return_delay}, {out}, {both}");
    }
}

#[test]
fn no_timestamp_lowers_the_rtt_below_its_minimum() {
    let now = Instant::now();
    let mut controller = CongestionFactory::default().controller(now, PACKET as u16);
    for (step, micros) in (1..).zip([u64::MAX, u64::MAX, 0, 0, u64::MAX, 1]) {
        controller.shared.peer_timestamps.lock().add(now + ms(step * 100), Duration::from_micros(micros));
        controller.ack = Ack { newest_sent_at: Some(now), packets: 2, bytes: 2 * PACKET, ..Ack::default() };
        controller.on_end_acks(now + ms(step * 100), 0, false, None);
        assert!((ms(100)..=ms(step * 100)).contains(&controller.delay_window.unloaded_rtt()));
    }
    assert_eq!([&b"potstamp"[..], &[0; 16], b""].map(timestamps::decode), [None; 3]);
}
