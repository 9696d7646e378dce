//! Checks the simulation against closed forms, where they exist.

use potluck_proto::coding::availability::stripe_availability;

use super::*;

const DAY: Duration = Duration::from_secs(86_400);

/// Small shards of few stripes, so that repair takes no time.
fn model(scheme: &str, nodes: usize, churn: Churn) -> ClusterModel {
    ClusterModel {
        nodes,
        disks: Vec::new(),
        zones: 0,
        scheme: scheme.parse().unwrap(),
        files: 1000,
        stripes_per_file: 10,
        time: 365 * DAY,
        churn,
        silent_loss_after: None,
        stored: 1 << 30,
        repair_bytes_per_second: 20_000_000,
        repair_lazy_after: 3 * DAY,
        lost_after: 3 * DAY,
        steady_after: DAY,
        trash_time: 7 * DAY,
        seed: 1,
    }
}

fn random(away: f64, absence: Duration, lifetime: Option<Duration>) -> Churn {
    Churn::Random { away, absence, lifetime }
}

/// With 10 % of the nodes lost and no repair, the binomial distribution leaves 98.415 % of 4-of-6 stripes.
#[test]
fn without_repair_as_many_stripes_are_lost_as_the_binomial_says() {
    let lifetime = (365 * DAY).div_f64(-(0.9_f64.ln()));
    let churn = random(0.0, DAY, Some(lifetime));
    // The number of lost nodes varies and affects all stripes alike, so average over several runs.
    let mut lost = 0.0;
    let mut deaths = 0.0;
    const RUNS: u64 = 8;
    for seed in 0..RUNS {
        let report = ClusterModel { seed, repair_bytes_per_second: 0, files: 300, ..model("4+2", 1000, churn.clone()) }
            .run()
            .unwrap();
        lost += report.lost_stripes as f64 / report.stripes as f64 / RUNS as f64;
        deaths += report.deaths as f64 / RUNS as f64;
        assert!(report.lost_files > 0 && report.repair_times.is_empty());
    }
    assert!((95.0..115.0).contains(&deaths), "{deaths}");
    assert!((1.0 - lost - 0.984_15).abs() < 0.005, "{lost}");
}

#[test]
#[ignore = "slow"]
fn stripes_can_be_read_as_often_as_the_binomial_says() {
    for (scheme, away) in [("4+4", 0.2), ("2+2", 0.3)] {
        let churn = random(away, DAY / 4, None);
        let report = ClusterModel { repair_bytes_per_second: 0, files: 50, ..model(scheme, 200, churn) }.run().unwrap();
        let expected = 1.0 - stripe_availability(scheme.parse().unwrap(), 1.0 - away);
        let found = report.stripe_unreadable / expected;
        assert!((0.85..1.15).contains(&found), "{scheme}: {} of {expected}", report.stripe_unreadable);
        assert!(report.file_unreadable > report.stripe_unreadable);
        assert!((report.away - away).abs() < 0.01, "{}", report.away);
        assert_eq!((report.lost_stripes, report.deaths), (0, 0));
    }
}

#[test]
#[ignore = "slow"]
fn repair_prevents_losses() {
    // Half of the nodes die within a year, one after another.
    let churn = random(0.2, DAY / 3, Some(520 * DAY));
    let with = |repair_bytes_per_second, files| {
        ClusterModel { repair_bytes_per_second, files, ..model("4+6", 100, churn.clone()) }.run().unwrap()
    };
    let repaired = with(20_000_000, 3);
    let left = with(0, 40);
    assert!(left.lost_stripes > 10, "{}", left.lost_stripes);
    assert_eq!(repaired.lost_stripes, 0);
    assert!(repaired.repair_times.quantile(0.5) > 0.0 && repaired.repaired > 0.0 && repaired.rebalanced > 0.0);
    assert!(repaired.copies >= 0.9, "{}", repaired.copies);
    assert_eq!(repaired.days.len(), 365);
    // The run is deterministic.
    assert_eq!(with(20_000_000, 3), repaired);
}

#[test]
fn silent_losses_are_detected_before_stripes_are_lost() {
    let churn = random(0.2, DAY / 3, None);
    // Half of the nodes lose their shards within a year, as above, but silently.
    let with = |stored| {
        let silent_loss_after = Some(520 * DAY);
        ClusterModel { silent_loss_after, stored, files: 3, ..model("4+6", 100, churn.clone()) }.run().unwrap()
    };
    let many = with(100 << 30);
    assert!(many.deaths > 20 && many.detection_times.len() == many.deaths, "{many:?}");
    assert_eq!(many.lost_stripes, 0);
    assert!(many.detection_times.quantile(0.9) < DAY.as_secs_f64(), "{}", many.detection_times.quantile(0.9));
    // A node that holds little is seldom challenged.
    let few = with(1 << 30);
    assert!(few.detection_times.quantile(0.5) > 10.0 * many.detection_times.quantile(0.5));
    let churn = random(0.2, DAY / 3, Some(520 * DAY));
    let silent = ClusterModel { silent_loss_after: Some(520 * DAY), ..model("4+6", 100, churn) };
    assert_eq!(silent.estimate_rare_loss().unwrap_err(), ModelError::NeedsRandomDeaths);
}

#[test]
fn a_small_budget_makes_repair_slow() {
    let churn = random(0.0, DAY, Some(300 * DAY));
    let with = |repair_bytes_per_second| {
        ClusterModel { repair_bytes_per_second, stored: 1 << 40, files: 8, ..model("4+6", 50, churn.clone()) }
            .run()
            .unwrap()
    };
    let slow = with(2_000_000);
    let fast = with(200_000_000);
    assert!(slow.repair_times.quantile(0.9) > 10.0 * fast.repair_times.quantile(0.9));
}

#[test]
fn nodes_come_and_go_as_in_a_trace() {
    // Nine are always up, the tenth half of each day, and the eleventh joins in the second month. One dies.
    let mut lines: Vec<String> = (0..8).map(|node| format!("n{node} 0 {}", 90 * 86_400)).collect();
    lines.extend((0..90).map(|day| format!("half {} {}", day * 86_400, day * 86_400 + 43_200)));
    lines.push(format!("late {} {}", 40 * 86_400, 90 * 86_400));
    lines.push(format!("gone 0 {}", 20 * 86_400));
    let trace =
        Trace::parse(&potluck_proto::text::Text::read(lines.join("\n").as_bytes(), TRACE_LIMIT).unwrap()).unwrap();
    let time = Duration::from_secs(trace.len());
    let report = ClusterModel { time, files: 10, ..model("4+4", 0, Churn::Trace(trace)) }.run().unwrap();
    assert_eq!((report.deaths, report.lost_stripes), (1, 0));
    assert!(!report.repair_times.is_empty());
}

#[test]
fn invalid_models_are_refused() {
    let churn = random(0.2, DAY, None);
    let refused = |model: ClusterModel| model.run().unwrap_err();
    let scheme = "4+4".parse().unwrap();
    assert_eq!(refused(model("4+4", 7, churn.clone())), ModelError::TooFewNodes { scheme, nodes: 7 });
    assert_eq!(refused(ClusterModel { files: 0, ..model("4+4", 9, churn.clone()) }), ModelError::EmptyModel);
    assert_eq!(refused(model("4+4", 9, random(1.0, DAY, None))), ModelError::AlwaysAway);
}

/// With 10 % of the nodes lost and no repair, the binomial distribution loses 5.9e-6 of 8-of-16 stripes.
#[test]
#[ignore = "slow"]
fn the_rare_loss_estimate_matches_the_binomial() {
    let lifetime = (365 * DAY).div_f64(-(0.9_f64.ln()));
    let churn = random(0.0, DAY, Some(lifetime));
    let rare = ClusterModel { repair_bytes_per_second: 0, files: 2, ..model("8+8", 100, churn) }
        .estimate_rare_loss_with(1000)
        .unwrap();
    let [least, middle, most] = rare.yearly_loss().map(|lost| lost * 365.0 / 365.25);
    assert!((3e-6..12e-6).contains(&middle) && least < 5.9e-6 && 5.9e-6 < most, "{least:e} {middle:e} {most:e}");
}

#[test]
#[ignore = "slow"]
fn the_rare_loss_estimate_matches_a_large_sample() {
    let churn = random(0.2, DAY / 3, Some(8 * DAY));
    let model = ClusterModel { time: 40 * DAY, files: 14, stored: 300 << 30, ..model("2+1", 60, churn) };
    let runs = (0..2).map(|seed| ClusterModel { seed, ..model.clone() }.run().unwrap());
    let (lost, seconds) =
        runs.fold((0, 0.0), |(lost, seconds), run| (lost + run.lost_stripes, seconds + run.stripe_seconds));
    let found = lost as f64 / (seconds / 31_557_600.0);
    let [_, middle, _] = model.estimate_rare_loss_with(200).unwrap().yearly_loss();
    assert!(lost > 10 && (0.4..2.5).contains(&(middle / found)), "{lost} lost, {found:e} a year, {middle:e}");
}

#[test]
#[ignore = "slow"]
fn a_stripe_as_wide_as_the_cluster_is_rebuilt_on_newcomers() {
    let churn = random(0.2, DAY / 3, Some(700 * DAY));
    let [_, middle, _] =
        ClusterModel { files: 1, ..model("2+3", 5, churn) }.estimate_rare_loss_with(200).unwrap().yearly_loss();
    // Three of the other four die within 34 days of a death about once in 900 years.
    assert!(middle > 2e-4 && middle < 5e-3, "{middle:e}");
}

#[test]
fn only_a_disk_with_space_lets_repair_begin_before_the_replacement() {
    const TB: u64 = 1_000_000_000_000;
    let with_fifth_disk = |bytes| ClusterModel {
        disks: vec![TB, TB, TB, TB, bytes],
        files: 20,
        stored: TB / 4,
        time: 3 * 365 * DAY,
        ..model("2+2", 5, random(0.0, DAY, Some(3 * 365 * DAY)))
    };
    let median_repair_days = |bytes| with_fifth_disk(bytes).run().unwrap().repair_times.quantile(0.5) / 86_400.0;
    assert!(median_repair_days(TB) < 10.0 && median_repair_days(TB / 100) > 20.0);

    let overfull = ClusterModel { stored: TB, ..with_fifth_disk(TB / 100) };
    assert_eq!(
        overfull.run().err(),
        Some(ModelError::Overfull { scheme: overfull.scheme, max_stored: 802 * TB / 1000 })
    );
}
