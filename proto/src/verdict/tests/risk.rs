//! The probability of loss is the planner's on a healthy cluster, and higher whenever the stored data is weaker.

use super::*;
use crate::capacity::planner::SchemePlanner;

impl World {
    fn risk(&self, scheme: &str) -> RiskEstimate {
        RiskEstimate::of(&self.table, &self.overview(), self.reports(), scheme.parse().unwrap())
    }

    fn planned_loss(&self, scheme: &str) -> Option<f64> {
        let estimate = SchemePlanner::estimate_for_cluster(&self.table, self.replies.values(), scheme.parse().unwrap());
        Some(estimate.yearly_loss)
    }
}

#[test]
fn the_weaker_of_new_and_stored_data_counts() {
    let healthy = one(&[], &[]);
    assert_eq!(healthy.risk("2+2").yearly_loss, healthy.planned_loss("2+2"));
    assert_eq!(healthy.risk("3+3").yearly_loss, healthy.planned_loss("2+2"));
    assert_eq!(healthy.risk("2+1").yearly_loss, healthy.planned_loss("2+1"));
    // 4+4 has more parity than 3+3, but leaves no node to rebuild onto.
    let wide = EIGHT.with(&[(0..8).collect()], &[], &[]);
    assert!(wide.planned_loss("4+4") > wide.planned_loss("3+3"));
    assert_eq!(wide.risk("3+3").yearly_loss, wide.planned_loss("4+4"));
}

#[test]
fn each_silent_holder_raises_the_probability_up_to_one() {
    let losses = [&[][..], &[0], &[0, 1], &[0, 1, 2]].map(|off| one(off, off).risk("2+2").yearly_loss.unwrap());
    assert!(losses.is_sorted_by(|fewer, more| fewer < more), "{losses:?}");
    assert_eq!(losses.map(|loss| loss >= 1.0), [false, false, false, true]);
    assert_eq!(EIGHT.risk("2+2").yearly_loss, None, "no node has answered");
}

#[test]
fn the_loss_of_the_spare_node_raises_it_although_all_stripes_are_whole() {
    let five = World::new(5);
    let stripes = [vec![0, 1, 2, 3]];
    let with_spare = five.with(&stripes, &[], &[]).risk("2+2").yearly_loss.unwrap();
    let without_spare = five.with(&stripes, &[4], &[4]).risk("2+2").yearly_loss.unwrap();
    assert!(without_spare > 10.0 * with_spare, "{without_spare} and {with_spare}");
}

#[test]
fn a_rebuild_takes_as_long_as_the_others_need_for_the_shards_of_that_node() {
    let world = one(&[], &[]).change_all(|status| status.repair_rate = 3000).change([0], |status| status.used = 70_000);
    let risk = world.risk("2+2");
    // Seven nodes read two shards and write one for each lost shard.
    assert_eq!(risk.transfer_ms[&world.ids[0]], 10_000);
    assert_eq!(risk.transfer_ms[&world.ids[7]], 0);
}
