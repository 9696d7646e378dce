//! Nodes come and go on the simulated network, and some die: nothing that was acknowledged is lost.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use potluck_proto::stripe::Scheme;
use potluck_tests::churn::{self, Churn, FailureRates};
use potluck_tests::sim::{self, NetConfig};

/// With this seed, every kind of event happens within a stormy quarter of an hour.
const EVENTFUL: u64 = 7;

/// Runs `POTLUCK_CHURN_SEEDS` seeds, starting at `POTLUCK_SIM_SEED`, one on each core. `POTLUCK_CHURN_WEEKS` runs that
/// many weeks with default settings instead: see `tests/soak`.
#[test]
#[ignore = "slow"]
fn some_are_always_away_and_nothing_is_lost() {
    let given = |name| std::env::var(name).ok().map(|text| text.parse().unwrap());
    let soak: Option<u64> = given("POTLUCK_CHURN_SEEDS");
    let weeks = given("POTLUCK_CHURN_WEEKS");
    let first = sim::seed(EVENTFUL);
    let seeds = first..first + soak.unwrap_or(1);
    let next = AtomicU64::new(seeds.start);
    let cores = std::thread::available_parallelism().unwrap().get() as u64;
    std::thread::scope(|scope| {
        for _ in 0..cores.min(seeds.end - seeds.start) {
            scope.spawn(|| {
                let seeds = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed))
                    .take_while(|seed| *seed < seeds.end);
                seeds.for_each(|seed| one_seed(seed, model(soak.is_some(), weeks)));
            });
        }
    });
}

fn model(soak: bool, weeks: Option<u64>) -> Churn {
    let scheme = Scheme::new(5, 7).unwrap();
    let hour = Duration::from_secs(3600);
    let pause = Duration::from_secs(20);
    let rates = FailureRates::USUAL;
    let routers = std::env::var_os("POTLUCK_CHURN_ROUTERS").is_some();
    match weeks {
        Some(weeks) => Churn {
            nodes: 16,
            zones: 8,
            scheme,
            time: hour * 168 * weeks as u32,
            pause: hour,
            rates,
            real: true,
            routers,
        },
        // With these settings, an hour of virtual time stands for a week.
        None if soak => Churn { nodes: 60, zones: 10, scheme, time: hour, pause, rates, real: false, routers },
        None => {
            let scheme = Scheme::new(4, 4).unwrap();
            let rates = FailureRates::STORMY;
            Churn { nodes: 20, zones: 10, scheme, time: hour / 4, pause, rates, real: false, routers }
        }
    }
}

fn one_seed(seed: u64, churn: Churn) {
    let limit = 6 * churn.time + Duration::from_secs(6 * 3600);
    let began = Instant::now();
    let stormy = churn.rates == FailureRates::STORMY;
    let report = sim::run(seed, NetConfig::homes(), limit, |network| churn::run(network, seed, churn)).unwrap();
    println!("seed {seed}: {:.0} s, {report:?}", began.elapsed().as_secs_f64());
    assert!(report.puts > 30 && report.reads > 30 && report.absences > 10, "{report:?}");
    // Allow for shards that move twice because their home returns, or are rebuilt early because a stripe is at risk.
    let within = |done: u64, least: u64| done <= 2 * least + report.puts;
    assert!(
        within(report.rebuilt, report.lost + report.asleep) && within(report.moved, report.misplaced),
        "{report:?}"
    );
    if stormy && seed == EVENTFUL {
        assert!(
            report.failures >= churn::FAILURE_KINDS && report.deaths > 1 && report.lost > 0 && report.joined > 0,
            "{report:?}"
        );
        assert!(report.files_read > 3, "{report:?}");
    }
}

/// A failure must be reproducible from its seed.
#[test]
#[cfg(tokio_unstable)]
#[ignore = "slow"]
fn the_same_seed_gives_the_same_run() {
    const SEED: u64 = 5;
    let run = || {
        let time = Duration::from_secs(300);
        let pause = Duration::from_secs(10);
        let scheme = Scheme::new(2, 2).unwrap();
        let rates = FailureRates::USUAL;
        let churn = Churn { nodes: 8, zones: 4, scheme, time, pause, rates, real: false, routers: true };
        sim::run(SEED, NetConfig::homes(), 48 * time, |network| async move {
            let report = churn::run(network.clone(), SEED, churn).await.unwrap();
            (report, network.trace())
        })
    };
    assert_eq!(run(), run());
}
