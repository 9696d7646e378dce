//! The transport on the simulated network: loss, partitions, restarts, and determinism.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use potluck_net::{CallError, Endpoint, EndpointLimits};
use potluck_proto::id::Digest;
use potluck_proto::member::peer::Peer;
use potluck_proto::wire::request;
use potluck_tests::peers::{OpenGate, StubService, get, key, put};
use potluck_tests::sim::{self, NetConfig, NetStats, Network};
use tokio::time::{Instant, sleep};

use crate::{seconds, seed};

fn ip(number: u8) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, number).into()
}

fn start(network: &Network, number: u8) -> Endpoint {
    start_at(network, number, address(number), EndpointLimits::node())
}

fn start_at(network: &Network, number: u8, address: SocketAddr, limits: EndpointLimits) -> Endpoint {
    let (socket, runtime) = network.host_at(address);
    let seed = Some(sim::seed_of(seed(), number.into()));
    let gate = Arc::new(OpenGate(key(number).public()));
    let endpoint = Endpoint::with_socket(socket, runtime, seed, &key(number), gate, limits).unwrap();
    endpoint.serve(Arc::new(StubService));
    endpoint
}

fn peer(number: u8) -> Peer {
    Peer { key: key(number).public(), addresses: vec![address(number)] }
}

fn address(number: u8) -> SocketAddr {
    SocketAddr::new(ip(number), sim::PORT)
}

async fn call(endpoint: &Endpoint, to: u8, request: request::Kind) -> Result<usize, CallError> {
    endpoint.call(&peer(to), request, Vec::new(), seconds(10)).await.map(|(_, payload)| payload.len())
}

/// Both call each other through loss, a partition that heals, and a restart.
async fn eventful(network: Network) -> (Digest, NetStats) {
    let a = start(&network, 1);
    let mut b = start(&network, 2);
    for round in 0..100 {
        match round {
            30 => network.partition(&[ip(1)], &[ip(2)]),
            35 => network.heal(),
            60 => {
                network.kill(address(2));
                b.abort();
            }
            65 => b = start(&network, 2),
            _ => {}
        }
        let data = Bytes::from(vec![round; usize::from(round) * 500]);
        let peer_a = peer(1);
        let peer_b = peer(2);
        let calls = [
            a.call(&peer_b, put(0), vec![data], seconds(5)),
            b.call(&peer_a, get(u64::from(round) * 300), Vec::new(), seconds(5)),
        ];
        for result in join_all(calls).await {
            let alive = !(30..35).contains(&round) && !(60..65).contains(&round);
            // After recovery, a back-off of up to 15 seconds may still run.
            let recovering = (35..45).contains(&round) || (65..75).contains(&round);
            assert!(result.is_ok() == alive || recovering, "round {round}: {result:?}");
            network.record(&format!("{result:?}"));
        }
        sleep(Duration::from_millis(500)).await;
    }
    (network.trace(), network.stats())
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let run = |seed| sim::run(seed, NetConfig::homes(), seconds(3600), eventful);
    let (trace, stats) = run(seed());
    assert_eq!(run(seed()), (trace, stats));
    // The check can fail: another seed gives another run. Every kind of fault occurred too.
    assert_ne!(run(seed() + 1).0, trace);
    assert!(stats.lost > 0 && stats.cut > 0 && stats.duplicated > 0 && stats.dropped > 0, "{stats:?}");
}

#[test]
fn large_payloads_arrive_whole_in_spite_of_loss() {
    sim::run(seed(), NetConfig { loss: 0.01, ..NetConfig::homes() }, seconds(3600), |network| async move {
        let a = start(&network, 1);
        let _b = start(&network, 2);
        let data = Bytes::from(vec![5; 4 << 20]);
        let peer = peer(2);
        let deadline = seconds(600);
        a.call(&peer, put(0), vec![data.clone(), data], deadline).await.unwrap();
        let (_, back) = a.call(&peer, get(8 << 20), Vec::new(), deadline).await.unwrap();
        assert_eq!(back.len(), 8 << 20);
        assert!(network.stats().lost > 0);
    });
}

#[test]
fn the_first_answer_in_large_packets_waits_for_no_late_acknowledgement() {
    for len in [7_000, 15_000, 41_000] {
        sim::run(seed(), NetConfig::perfect(), seconds(60), |network| async move {
            let a = start(&network, 1);
            let b = start(&network, 2);
            call(&a, 2, get(1)).await.unwrap();
            while b.mtu(a.public_key()) < Some(6000) {
                sleep(Duration::from_millis(100)).await;
            }
            let begun = Instant::now();
            call(&a, 2, get(len)).await.unwrap();
            assert!(begun.elapsed() < Duration::from_millis(20), "{len} bytes took {:?}", begun.elapsed());
        });
    }
}

/// A home's uplink in bytes per second, and its queue: a fifth of a second.
const UPLINK: u64 = 2_500_000;
const QUEUE: u64 = UPLINK / 5;

#[test]
fn a_line_that_loses_packets_is_used_all_the_same_and_not_clogged() {
    let latency = Duration::from_millis(40);
    let config = NetConfig { latency, loss: 0.01, ..NetConfig::perfect() };
    sim::run(seed(), config, seconds(3600), |network| async move {
        network.limit_packets(1472);
        let a = start(&network, 1);
        let _b = start(&network, 2);
        network.limit_uplink(ip(1), UPLINK, QUEUE);
        let data = Bytes::from(vec![5; 8 << 20]);
        let begun = Instant::now();
        for _ in 0..6 {
            a.call(&peer(2), put(0), vec![data.clone()], seconds(600)).await.unwrap();
        }
        let time = begun.elapsed().as_secs_f64();
        let passed = network.uplink_stats(ip(1));
        let used = (6 * data.len()) as f64 / time / UPLINK as f64;
        // Plain CUBIC reaches a sixth.
        assert!(used > 0.75, "{used} of the line were used");
        let waited = passed.waited / passed.packets;
        assert!(waited < Duration::from_millis(40), "others waited {waited:?}");
    });
}

#[test]
#[ignore = "slow"]
fn a_line_that_fell_silent_is_soon_used_again() {
    // 50 Mbit/s with a queue of half a second. Without the outage each run takes about 9 s.
    let uplink = 6_250_000;
    let latency = Duration::from_millis(40);
    let silence = Duration::from_millis(600);
    for seed in (sim::seed(1)..).take(5) {
        let config = NetConfig { latency, loss: 0.01, ..NetConfig::perfect() };
        let used = sim::run(seed, config, seconds(3600), |network| async move {
            network.limit_packets(1472);
            let a = start(&network, 1);
            let _b = start(&network, 2);
            network.limit_uplink(ip(1), uplink, uplink / 2);
            let data = Bytes::from(vec![5; 4 << 20]);
            let begun = Instant::now();
            let line = network.clone();
            tokio::spawn(async move {
                sleep(seconds(4)).await;
                line.partition(&[ip(1)], &[ip(2)]);
                sleep(silence).await;
                line.heal();
            });
            let to = peer(2);
            let puts = (0..12).map(|_| a.call(&to, put(0), vec![data.clone()], seconds(600)));
            assert!(join_all(puts).await.iter().all(Result::is_ok));
            (12 * data.len()) as f64 / begun.elapsed().as_secs_f64() / uplink as f64
        });
        assert!(used > 0.6, "seed {seed}: {used} of the line were used");
    }
}

#[test]
fn a_limit_on_what_is_sent_holds_and_all_get_their_part_of_it() {
    sim::run(seed(), NetConfig::perfect(), seconds(3600), |network| async move {
        network.limit_packets(1472);
        let limit = 200_000;
        let limits = EndpointLimits { upload: Some(limit), ..EndpointLimits::client() };
        let a = start_at(&network, 1, address(1), limits);
        let _others: Vec<Endpoint> = (2..10).map(|number| start(&network, number)).collect();
        // This uplink only counts bytes; it delays nothing.
        network.limit_uplink(ip(1), u64::MAX / 4, u64::MAX / 4);
        let data = Bytes::from(vec![5; 1 << 20]);
        let begun = Instant::now();
        let peers: Vec<Peer> = (2..10).map(peer).collect();
        let calls = peers.iter().map(|peer| a.call(peer, put(0), vec![data.clone()], seconds(600)));
        let ended = join_all(calls.map(async |call| call.await.map(|_| begun.elapsed().as_secs_f64()))).await;
        let times: Vec<f64> = ended.into_iter().map(Result::unwrap).collect();
        let last = times.iter().copied().fold(0.0, f64::max);
        let rate = network.uplink_stats(ip(1)).bytes as f64 / last;
        assert!((0.97..1.03).contains(&(rate / limit as f64)), "{rate} bytes a second instead of {limit}");
        assert!(times.iter().all(|time| *time > 0.7 * last), "some came first: {times:?}");
    });
}

#[test]
fn slow_is_late_and_silent_is_unreachable() {
    sim::run(seed(), NetConfig::homes(), seconds(3600), |network| async move {
        let a = start(&network, 1);
        let b = start(&network, 2);
        let error = call(&a, 2, put(60)).await.unwrap_err();
        assert!(matches!(error, CallError::Deadline), "{error}");
        // A reply may take far longer than any liveness timeout.
        assert!(a.call(&peer(2), put(60), Vec::new(), seconds(90)).await.is_ok());

        for one_way in [false, true] {
            network.heal();
            sleep(seconds(30)).await;
            call(&a, 2, get(1)).await.unwrap();
            match one_way {
                false => network.partition(&[ip(1)], &[ip(2)]),
                true => network.partition_one_way(&[ip(2)], &[ip(1)]),
            }
            let begun = Instant::now();
            let error = call(&a, 2, get(1)).await.unwrap_err();
            assert!(error.is_unreachable(), "{error}");
            assert!(begun.elapsed() < seconds(5), "noticed only after {:?}", begun.elapsed());
        }
        drop(b);
    });
}

#[test]
fn a_restarted_host_is_found_without_an_error() {
    sim::run(seed(), NetConfig::perfect(), seconds(3600), |network| async move {
        let a = start(&network, 1);
        let b = start(&network, 2);
        call(&a, 2, get(1)).await.unwrap();
        network.kill(address(2));
        b.abort();
        let _b = start(&network, 2);
        let begun = Instant::now();
        assert_eq!(call(&a, 2, get(9)).await.unwrap(), 9);
        assert!(begun.elapsed() < seconds(1), "{:?}", begun.elapsed());
    });
}

#[test]
fn quiet_connections_stay_until_the_other_side_dies() {
    sim::run(seed(), NetConfig::perfect(), seconds(3600), |network| async move {
        let a = start(&network, 1);
        let b = start(&network, 2);
        call(&a, 2, get(1)).await.unwrap();
        sleep(seconds(60)).await;
        assert_eq!((a.stats().connections, b.stats().connections), (1, 1));
        network.kill(address(2));
        sleep(2 * EndpointLimits::node().idle_timeout).await;
        assert_eq!(a.stats().connections, 0);
    });
}

#[test]
fn a_simultaneous_dial_settles_on_one_connection() {
    // With jitter or loss, one dial can end first, and the other is then given up.
    sim::run(seed(), NetConfig::perfect(), seconds(3600), |network| async move {
        let a = start(&network, 1);
        let b = start(&network, 2);
        let (one, other) = tokio::join!(call(&a, 2, get(1)), call(&b, 1, get(1)));
        assert!(one.is_ok() && other.is_ok(), "{one:?} {other:?}");
        assert_eq!((a.stats().connections, b.stats().connections), (2, 2));
        for _ in 0..30 {
            call(&a, 2, get(1)).await.unwrap();
            call(&b, 1, get(1)).await.unwrap();
            sleep(seconds(1)).await;
        }
        assert_eq!((a.stats().connections, b.stats().connections), (1, 1));
        assert_eq!((a.stats().dialled, b.stats().dialled, a.stats().call_errors + b.stats().call_errors), (1, 1, 0));
    });
}

#[test]
fn calls_to_a_dead_host_dial_less_and_less_often() {
    sim::run(seed(), NetConfig::perfect(), seconds(36_000), |network| async move {
        let a = start(&network, 1);
        let begun = Instant::now();
        while begun.elapsed() < seconds(600) {
            assert!(call(&a, 2, get(1)).await.unwrap_err().is_unreachable());
            sleep(Duration::from_millis(100)).await;
        }
        // Each dial takes up to 5 s, then a wait of up to 15 s: some 30 to 60 of them in ten minutes, not 6,000.
        let dials = a.stats().dial_failures;
        assert!((20..90).contains(&dials), "{dials}");
        let _b = start(&network, 2);
        sleep(seconds(16)).await;
        call(&a, 2, get(1)).await.unwrap();
    });
}

#[test]
fn a_dead_peer_is_told_from_a_distant_one_and_does_not_delay_closing() {
    sim::run(seed(), NetConfig::perfect(), seconds(3600), |network| async move {
        let a = start(&network, 1);
        let _near = start(&network, 2);
        let _far = start(&network, 3);
        let far = NetConfig { latency: Duration::from_millis(150), ..NetConfig::perfect() };
        network.set_path(ip(1), ip(3), far);
        for number in [3, 4] {
            a.preconnect(&peer(number));
        }
        let silence = |number: u8| a.silence(key(number).public());
        sleep(Duration::from_millis(250)).await;
        assert_eq!((silence(3), silence(4)), (Duration::ZERO, Duration::ZERO), "there is nothing to compare with");
        call(&a, 3, get(1)).await.unwrap();
        sleep(seconds(2)).await;
        assert_eq!(silence(3), Duration::ZERO);
        assert!(silence(4) > seconds(1), "{:?}", silence(4));
        // A connected peer can fall silent too.
        call(&a, 2, get(1)).await.unwrap();
        network.kill(address(2));
        let (lost, ()) = tokio::join!(call(&a, 2, get(1)), async {
            sleep(Duration::from_millis(400)).await;
            assert_eq!(silence(2), Duration::ZERO, "a service may take its time");
            sleep(seconds(2)).await;
            // The grace of eight round trips uses this peer's latency, not the far peer's.
            assert!(silence(2) > seconds(1), "{:?}", silence(2));
        });
        assert!(lost.unwrap_err().is_unreachable());
        a.preconnect(&peer(5));
        let begun = Instant::now();
        let (lost, ()) = tokio::join!(call(&a, 5, get(1)), a.close(seconds(10)));
        assert!(matches!(lost, Err(CallError::Stopped(_))), "{lost:?}");
        assert!(begun.elapsed() < seconds(1), "{:?}", begun.elapsed());
    });
}

#[test]
fn what_is_given_up_takes_the_line_no_longer() {
    sim::run(seed(), NetConfig::perfect(), seconds(3600), |network| async move {
        let a = start(&network, 1);
        let _b = start(&network, 2);
        network.limit_packets(1472);
        network.limit_uplink(ip(1), UPLINK / 20, QUEUE / 20);
        let peer = peer(2);
        let put = a.call(&peer, put(0), vec![Bytes::from(vec![5; 4 << 20])], seconds(60));
        assert!(tokio::time::timeout(seconds(2), put).await.is_err());
        sleep(seconds(60)).await;
        let sent = network.uplink_stats(ip(1)).bytes;
        assert!((100_000..500_000).contains(&sent), "{sent}");
    });
}

#[test]
fn one_address_gets_so_many_connections_and_no_more() {
    sim::run(seed(), NetConfig::perfect(), seconds(3600), |network| async move {
        let limits = EndpointLimits { connections_per_ip: 2, ..EndpointLimits::node() };
        let target = start_at(&network, 1, address(1), limits);
        let crowd = [2, 3, 4].map(|number| {
            let address = SocketAddr::new(ip(9), 1000 + u16::from(number));
            start_at(&network, number, address, EndpointLimits::node())
        });
        for (endpoint, fits) in crowd.iter().zip([true, true, false]) {
            let result = call(endpoint, 1, get(1)).await;
            assert_eq!(result.is_ok(), fits, "{result:?}");
        }
        // Another address can connect, and so can this one once a connection closes.
        call(&start(&network, 5), 1, get(1)).await.unwrap();
        crowd[0].close(seconds(1)).await;
        sleep(seconds(16)).await;
        call(&crowd[2], 1, get(1)).await.unwrap();
        assert_eq!(target.stats().rejected, 1);
    });
}

#[test]
fn a_caller_that_is_gone_without_a_goodbye_holds_no_stop_up() {
    sim::run(seed(), NetConfig::perfect(), seconds(60), async |network| {
        let caller = start(&network, 1);
        let node = start(&network, 2);
        let vanish = async {
            sleep(seconds(1)).await;
            network.kill(address(1));
        };
        assert!(tokio::join!(call(&caller, 2, put(2)), vanish).0.is_err());
        let begun = Instant::now();
        node.close(seconds(10)).await;
        assert!(begun.elapsed() < seconds(2), "{:?}", begun.elapsed());
    });
}

#[test]
fn no_side_keeps_a_connection_that_measured_a_pause_as_its_round_trip() {
    let config = NetConfig { latency: Duration::from_millis(100), ..NetConfig::perfect() };
    sim::run(seed(), config, seconds(100_000), |network| async move {
        let a = start(&network, 1);
        let b = start(&network, 2);
        call(&a, 2, get(1)).await.unwrap();
        sleep(seconds(3)).await;
        let chat = || [(&a, 2), (&b, 1)].map(|(from, to)| from.send_datagram(&peer(to), "gossip".into()));
        let connections = || [&a, &b].map(|side| side.stats().connections);
        chat();
        // The acknowledgements are under way. What is sent at once on waking puts the idle timeout off.
        sleep(Duration::from_millis(170)).await;
        tokio::join!(tokio::time::advance(seconds(86_400)), async { chat() });
        sleep(seconds(1)).await;
        assert_eq!(connections(), [1, 1]);
        sleep(seconds(5)).await;
        assert_eq!(connections(), [0, 0]);
        assert_eq!(call(&b, 1, get(5000)).await.unwrap(), 5000);
    });
}
