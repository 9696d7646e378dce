//! How the ledger's window behaves with an inventory of many stripes.

use potluck_proto::id::Digest;
use potluck_proto::verdict::shortfall::Reason;

use super::*;
use crate::repair::policy::ledger::InventoriedStripe;

/// More than fit into the window.
const STRIPES: u32 = 20_000;
const WINDOW: usize = 8192;

fn id(number: u32) -> StripeId {
    StripeId(Digest::of(&number.to_le_bytes()).0)
}

impl World {
    /// A stripe with a shard on each home but those in `lacking`; `None` if this node has none.
    fn known(&self, stripe: StripeId, lacking: &[usize]) -> Option<InventoriedStripe> {
        let homes = self.view.ring.stripe_preference_list(&stripe, scheme()).take(6).into_iter().zip(0..);
        let shards: Vec<_> = homes.filter(|(home, _)| !lacking.contains(&self.place(home))).collect();
        let (_, index) = *shards.iter().find(|(home, _)| *home == self.view.me)?;
        let local_shard = ShardInfo { index, ..self.mine() };
        Some(InventoriedStripe { stripe, local_shard, has_lost_shard: true, shards: shards.into(), unproved: vec![] })
    }

    /// Runs a pass up to its assessments. Returns the stripes that were admitted to the window.
    fn triage(&self, ledger: &mut RepairLedger, lacking: impl Fn(&StripeId) -> Vec<usize>) -> Vec<StripeId> {
        self.walk.iter().for_each(|node| ledger.locations.register(*node, || self.now));
        for node in ledger.apply_view(&self.at(), BTreeMap::new()) {
            ledger.record_lineage(&self.at(), node, &self.lineage(self.place(&node)).unwrap());
        }
        ledger.begin_pass(&self.at());
        let known = |stripe: StripeId| self.known(stripe, &lacking(&stripe));
        (0..STRIPES).map(id).filter_map(known).for_each(|known| ledger.triage(&self.at(), known, false));
        let drawn = ledger.select_candidates();
        drawn.iter().filter_map(|stripe| known(*stripe)).for_each(|known| ledger.admit(&self.at(), known, false));
        drawn
    }
}

#[test]
fn healthy_and_waiting_stripes_are_counted_without_an_assessment_or_any_memory() {
    let (mut world, mut ledger) = World::new(6, 0);
    assert_eq!(world.triage(&mut ledger, |_| vec![]), []);
    let whole = ledger.end_pass(|_| true).whole;
    assert!(whole.abs_diff(u64::from(STRIPES) / 6) < 600, "it is first for a sixth: {whole}");
    world.set_up(&[3], false);
    assert_eq!(world.triage(&mut ledger, |_| vec![]), []);
    let counts = ledger.end_pass(|_| true);
    assert!(counts.whole == 0 && counts.waiting > whole, "{counts:?}");
    assert_eq!((ledger.locations.len(), ledger.repair_bytes(), ledger.is_idle(world.now)), (0, 0, true));
}

#[test]
fn after_a_loss_the_weakest_fill_the_window_and_all_are_counted() {
    let (world, mut ledger) = World::new(6, 0);
    let is_weak = |stripe: &StripeId| stripe.0[20] < 25;
    let drawn = world.triage(&mut ledger, |stripe| if is_weak(stripe) { vec![4, 5] } else { vec![5] });
    assert_eq!((drawn.len(), ledger.locations.len()), (WINDOW, WINDOW));
    assert_eq!(drawn.iter().filter(|it| is_weak(it)).count(), (0..STRIPES).map(id).filter(is_weak).count());
    let is_first = |stripe: &StripeId| {
        let lacking: &[usize] = if is_weak(stripe) { &[4, 5] } else { &[5] };
        world.known(*stripe, lacking).unwrap().shards[0].0 == world.view.me
    };
    let outside = (0..STRIPES).map(id).filter(is_first).count() - drawn.iter().filter(|it| is_first(it)).count();
    let counts = ledger.end_pass(|_| true);
    let repairing = Reason::ALL.iter().position(|it| *it == Reason::Repairing);
    assert_eq!(
        [counts.degraded, counts.short[repairing.unwrap()].stripes, ledger.led_short_stripe_count() as u64],
        [outside as u64; 3]
    );
    assert!(
        outside > 0 && ledger.repair_bytes() >= outside as u64 * 4 * u64::from(SHARD_LEN) && ledger.can_refill_window()
    );
}

#[test]
fn a_fallback_shard_is_assessed_only_while_its_home_can_take_it() {
    let (mut world, mut ledger) = World::new(8, 6);
    world.held = [0, 1, 2, 3, 4, 6].into_iter().zip(0..).collect();
    for is_up in [false, true] {
        world.set_up(&[5], is_up);
        world.triage(&mut ledger, |_| (0..8).collect());
        let shards = world.held.iter().map(|(place, index)| (world.walk[*place], *index as usize)).collect();
        let known = InventoriedStripe {
            stripe: STRIPE,
            local_shard: world.mine(),
            has_lost_shard: false,
            shards,
            unproved: vec![],
        };
        ledger.triage(&world.at(), known, false);
        assert_eq!(ledger.select_candidates().len(), usize::from(is_up));
    }
}

#[test]
fn a_lost_shard_is_not_assumed_to_be_on_an_absent_home() {
    for has_lost_shard in [true, false] {
        let (mut world, mut ledger) = World::new(8, 0);
        world.set_up(&[5], false);
        world.held.remove(&5);
        world.triage(&mut ledger, |_| (0..8).collect());
        ledger.admit(&world.at(), InventoriedStripe { has_lost_shard, ..world.known(STRIPE, &[5]).unwrap() }, false);
        world.look(&mut ledger, AssessmentCause::Change);
        assert_eq!(ledger.queue.is_empty(), !has_lost_shard);
    }
}

#[test]
fn stripes_that_no_node_can_take_do_not_fill_the_window_for_repair() {
    let (mut world, mut ledger) = World::new(6, 0);
    world.set_up(&[5], false);
    let is_helped = |stripe: &StripeId| stripe.0[20] < 50;
    let drawn = world.triage(&mut ledger, |stripe| if is_helped(stripe) { vec![4] } else { vec![5] });
    assert_eq!(drawn.iter().filter(|it| is_helped(it)).count(), (0..STRIPES).map(id).filter(is_helped).count());
    assert_eq!(drawn.iter().filter(|it| !is_helped(it)).count(), WINDOW);
    ledger.end_pass(|_| true);
    assert!(ledger.repair_bytes() == 0 && !ledger.can_refill_window());
}

/// An assessment takes the first holder in preference order, so the inventory must too. Otherwise two nodes may count a
/// stripe.
#[test]
fn the_first_holder_counts_a_stripe_although_it_has_two_shards() {
    let counted = [0, 1].map(|me| {
        let (world, mut ledger) = World::new(6, me);
        world.triage(&mut ledger, |_| (0..6).collect());
        let shards = [(world.walk[0], 5)].into_iter().chain(world.walk.iter().copied().zip(0..)).collect();
        let known = InventoriedStripe {
            stripe: STRIPE,
            local_shard: world.mine(),
            has_lost_shard: false,
            shards,
            unproved: vec![],
        };
        ledger.triage(&world.at(), known, false);
        ledger.end_pass(|_| true).whole
    });
    assert_eq!(counted, [1, 0]);
}

#[test]
fn only_a_whole_stripe_is_left_to_a_holder_that_has_failed_an_audit() {
    for asleep in [vec![], vec![3]] {
        let (mut world, mut ledger) = World::new(7, 1);
        world.set_up(&asleep, false);
        world.triage(&mut ledger, |_| (0..7).collect());
        let shards = (1..7).map(|place| (world.walk[place], place % 6)).collect();
        let unproved = vec![world.walk[0]];
        let known =
            InventoriedStripe { stripe: STRIPE, local_shard: world.mine(), has_lost_shard: true, shards, unproved };
        ledger.triage(&world.at(), known, false);
        let counts = ledger.end_pass(|_| true);
        assert_eq!((counts.whole, counts.waiting), (0, asleep.len() as u64));
    }
}
