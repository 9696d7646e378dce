//! The planner's promises, on chosen and on random disks.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::coding::availability::file_availability;

const MB: u64 = 1_000_000;

fn of(text: &str) -> Scheme {
    text.parse().unwrap()
}

fn machine(megabytes: u64) -> NodeProfile {
    NodeProfile { capacity: megabytes * MB, zone: String::new(), uptime: ASSUMED_UPTIME }
}

fn disks(megabytes: &[u64]) -> SchemePlanner {
    SchemePlanner::new(megabytes.iter().copied().map(machine))
}

/// Three to twelve disks that differ up to a hundredfold.
fn unequal(seed: u64) -> Vec<u64> {
    let mut rng = StdRng::seed_from_u64(seed);
    (0..rng.random_range(3..=12)).map(|_| (50_000.0 * 100_f64.powf(rng.random())) as u64).collect()
}

#[test]
fn without_a_record_equal_machines_get_the_schemes_of_released_versions() {
    let schemes = (0..=12)
        .chain([16, 20, 30, 300])
        .map(|count| SchemePlanner::for_identical_nodes(count, 0.8).best_scoring_scheme().to_string());
    let expected = "1+0 1+0 1+1 1+2 2+2 2+3 2+4 3+4 3+5 4+5 4+6 5+6 5+7 7+8 7+10 7+11 7+11";
    assert_eq!(schemes.collect::<Vec<_>>().join(" "), expected);
}

#[test]
fn unequal_disks_get_the_room_of_any_scheme_that_is_as_good() {
    for seed in 0..500 {
        let sizes = unequal(seed);
        let planner = disks(&sizes);
        let chosen = planner.best_scoring_scheme();
        assert!(chosen.m() >= if sizes.len() > 3 { 2 } else { 1 }, "{sizes:?}: {chosen}");
        let all = (1..=sizes.len()).flat_map(|n| (1..=n).map(move |k| Scheme::new(k, n - k).unwrap()));
        let as_good = all.filter(|it| {
            it.m() >= chosen.m() && planner.estimate(*it).availability >= planner.estimate(chosen).availability
        });
        let best = as_good.map(|scheme| planner.capacity(scheme)).max().unwrap();
        assert!(planner.capacity(chosen) >= best / 10 * 8, "{sizes:?}: {chosen}");
    }
}

#[test]
fn a_tiny_disk_costs_the_others_no_room() {
    let room = |sizes: &[u64]| disks(sizes).capacity(disks(sizes).best_scoring_scheme());
    for sizes in (0..500).map(unequal).chain((2..=12).map(|count| vec![5000; count])) {
        assert!(room(&[&sizes[..], &[40]].concat()) >= room(&sizes), "{sizes:?}");
    }
    assert_eq!(disks(&[20, 100, 400]).best_scoring_scheme(), of("1+1"));
    assert_eq!(disks(&[20, 100, 400, 400]).best_scoring_scheme(), of("1+2"));
}

#[test]
fn machines_that_are_often_off_get_more_parity_and_steady_ones_no_less() {
    let with = |uptimes: &[f64]| {
        SchemePlanner::new(uptimes.iter().map(|&uptime| NodeProfile { uptime, ..machine(1000) })).best_scoring_scheme()
    };
    assert_eq!(with(&[1.0; 8]), of("3+5"));
    assert_eq!(with(&[0.4; 8]), of("2+6"));
    assert_eq!(with(&[0.95, 0.95, 0.3, 0.3, 0.3, 0.3, 0.3, 0.3]), of("2+6"));
    for odd in [0.0, f64::NAN, f64::INFINITY] {
        assert!(with(&[odd; 8]).m() >= 2);
    }
    assert!(
        SchemePlanner::new(vec![NodeProfile { capacity: u64::MAX, ..machine(0) }; 6]).best_scoring_scheme().m() >= 2
    );
}

#[test]
fn data_survives_a_zone_where_that_costs_under_half_of_the_room() {
    let zones = "aaaaaabc".chars().map(|zone| NodeProfile { zone: zone.into(), ..machine(1000) });
    assert_eq!(SchemePlanner::new(zones).best_scoring_scheme(), of("2+5"));
}

#[test]
fn the_odds_of_equal_machines_have_their_closed_values() {
    for (scheme, nodes) in [("2+2", 4), ("2+2", 8), ("3+5", 8), ("4+4", 30), ("1+0", 1)] {
        let found = SchemePlanner::for_identical_nodes(nodes, 0.8).estimate(of(scheme)).availability;
        let scheme = of(scheme);
        assert!((found - file_availability(scheme, nodes, 0.8, 64)).abs() < 1e-9, "{scheme} on {nodes}: {found}");
    }
    let alone = SchemePlanner::for_identical_nodes(1, 0.8);
    assert!((alone.estimate(of("1+0")).yearly_loss - (1.0 - 0.98_f64.powi(12))).abs() < 1e-4);
    assert_eq!(alone.estimate(of("1+2")), alone.estimate(of("1+0")));
    assert_eq!(alone.estimate(of("2+2")).yearly_loss, 1.0);
}

#[test]
fn the_odds_count_the_days_that_terabytes_take_over_home_lines() {
    let club = SchemePlanner::for_identical_nodes(4, 0.8);
    let scheme = of("2+2");
    let found = |stored, rates: &[u64]| {
        let odds = club.estimate_with_rebuild(scheme, club.transfer_time_ms(scheme, stored, rates.iter().copied()), 0);
        (odds.rebuild_ms / 86_400_000, (1e-1 / odds.yearly_loss).round())
    };
    assert_eq!(found(1 << 30, &[]), (34, 68.0));
    assert_eq!(found(4_000_000_000_000, &[0, 0]), (51, 29.0));
    assert_eq!(found(4_000_000_000_000, &[0, 1, 20_000_000, u64::MAX]), (35, 63.0));
    assert!(
        club.estimate_with_rebuild(scheme, club.transfer_time_ms(scheme, u64::MAX, [1].into_iter()), 0).yearly_loss
            > 0.9
    );
}

#[test]
fn the_odds_count_on_a_spare_machine_only_while_the_data_fits_there() {
    let waits =
        |sizes: &[u64], stored| disks(sizes).estimate_with_rebuild(of("2+2"), 0, stored * MB).replacement_ms > 0;
    assert!(!waits(&[60, 60, 60, 60, 10], 30) && waits(&[60, 60, 60, 60, 10], 96));
    assert!(!waits(&[60; 5], 190) && waits(&[60; 5], 200), "a tenth stays free");
}

#[test]
fn the_estimate_counts_failures_that_use_up_the_spare_nodes() {
    let one_in =
        |node_count, scheme| 1.0 / SchemePlanner::for_identical_nodes(node_count, 0.8).estimate(of(scheme)).yearly_loss;
    // With an endless supply of spare nodes, these would be 1 in 1.6 million and 1 in 130 million.
    assert_eq!((one_in(7, "3+3") / 1e3).round(), 138.0);
    assert_eq!((one_in(9, "4+4") / 1e3).round(), 1385.0);
    assert!(one_in(8, "3+3") > 4.0 * one_in(7, "3+3"), "a second spare node helps");

    // Of two spare nodes, only one counts once the data no longer fits on the remaining six.
    let loss = |stored| disks(&[60; 8]).estimate_with_rebuild(of("3+3"), 86_400_000, stored * MB).yearly_loss;
    assert!(loss(320) > 4.0 * loss(250));
}

#[test]
fn a_narrowed_scheme_needs_no_more_machines_than_are_up() {
    let schemes = [8, 6, 5, 4, 3].map(|up| narrow_scheme(of("3+5"), up).to_string());
    assert_eq!(schemes, ["3+5", "3+5", "3+4", "3+2", "3+2"]);
    assert_eq!(narrow_scheme(of("1+1"), 1), of("1+1"));
}

#[test]
fn a_spare_node_needs_capacity_for_the_shards() {
    let with_seventh = |megabytes| disks(&[1000, 1000, 1000, 1000, 1000, 1000, megabytes]).leaves_spare_node(of("3+3"));
    assert_eq!([5, 300, 800, 1000, 9000].map(with_seventh), [false, false, true, true, true]);
    assert!(!disks(&[1000; 6]).leaves_spare_node(of("3+3")) && !disks(&[1000; 2]).leaves_spare_node(of("3+3")));
}

#[test]
fn the_recommended_scheme_gives_up_the_spare_node_only_for_availability() {
    let recommended = |count, uptime| SchemePlanner::for_identical_nodes(count, uptime).recommended_scheme();
    for count in 5..=32 {
        assert!(recommended(count, 0.8).n() < count && recommended(count, 0.99).n() < count, "{count}");
    }
    assert_eq!([0.8, 0.7, 0.4].map(|uptime| recommended(8, uptime)), ["3+3", "3+4", "2+6"].map(of));
}

#[test]
fn a_growing_cluster_does_not_recode_at_every_join() {
    let mut stored = of("1+0");
    let mut recodes = Vec::new();
    for nodes in 1..=12 {
        let planned = SchemePlanner::for_identical_nodes(nodes, 0.8).recommended_scheme();
        if is_worth_recoding(stored, planned, nodes) {
            stored = planned;
            recodes.push(nodes);
        }
    }
    assert_eq!(recodes, [2, 3, 7, 11]);
    assert!(is_worth_recoding(of("2+2"), of("1+2"), 3), "the fourth machine has left");
    assert!(!is_worth_recoding(of("3+5"), of("3+4"), 7));
}

#[test]
fn no_unasked_recode_leaves_fewer_than_two_spare_shards_on_three_machines() {
    assert!(!is_worth_recoding(of("2+2"), of("1+1"), 3) && !is_worth_recoding(of("3+3"), of("1+1"), 3));
    assert!(is_worth_recoding(of("2+2"), of("1+1"), 2), "any loss would take all");
}
