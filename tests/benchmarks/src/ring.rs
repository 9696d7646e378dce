//! The ring: balance, movement when a node joins or leaves, accuracy of weights, and speed.
//!
//! The floor is weighted rendezvous hashing, which scores every node for every stripe.

use std::collections::{BTreeMap, BTreeSet};
use std::hint::black_box;
use std::time::Instant;

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::placement::assignment::assign;
use potluck_proto::placement::ring::{Ring, RingEntry};
use potluck_proto::stripe::Scheme;

use super::{Effort, Figure, Goal};

const SIZES: [u64; 3] = [20, 100, 1000];
const ZONES: u64 = 10;
const CAPACITY: u64 = 100 << 30;
const HEAVY: u64 = 8;

/// Goal for shards moved relative to the minimum, and for the fullest node relative to rendezvous hashing.
const CLOSE: f64 = 1.10;

/// Microseconds that finding the homes of a stripe may take.
const LOOKUP: f64 = 2.0;

pub(super) fn run(effort: Effort) -> anyhow::Result<Vec<Figure>> {
    let stripes = match effort {
        Effort::Full | Effort::Bytes(_) => 100_000,
        Effort::Quick => 20_000,
    };
    let scheme = Scheme::new(10, 4)?;
    let mut figures = Vec::new();
    for nodes in SIZES {
        for (name, heavy) in [("equal", 1), ("1:8", HEAVY)] {
            let weight = |number: u64| if number.is_multiple_of(2) { 1 } else { heavy };
            let case = |what: &str| format!("{nodes} nodes, {name}: {what}");
            figures.push(balance(case("fullest / its share, beside rendezvous"), nodes, weight, stripes, scheme));
            let fewer = ring(nodes, weight);
            let more = ring(nodes + 1, weight);
            let bounded = |case, (moved, least): (u64, u64)| Figure {
                case,
                value: moved as f64,
                unit: "",
                floor: Some(least as f64),
                goal: Some(Goal::AtMost(CLOSE)),
            };
            figures.push(bounded(case("shards moved as one joins"), moved(&fewer, &more, stripes, scheme)));
            figures.push(bounded(case("shards moved as one leaves"), moved(&more, &fewer, stripes, scheme)));
        }
        figures.push(speed(nodes, scheme));
    }
    let start = Instant::now();
    black_box(ring(SIZES[2], |_| 1));
    let made = start.elapsed().as_secs_f64() * 1e3;
    figures.push(Figure {
        case: "1000 nodes: making the ring".into(),
        value: made,
        unit: "ms",
        floor: None,
        goal: None,
    });
    Ok(figures)
}

fn node(number: u64) -> NodeId {
    NodeId(*blake3::keyed_hash(b"the nodes of the ring benchmark.", &number.to_le_bytes()).as_bytes())
}

fn stripe(number: u64) -> StripeId {
    StripeId(*blake3::keyed_hash(b"and the stripes of the benchmark", &number.to_le_bytes()).as_bytes())
}

fn ring(nodes: u64, weight: impl Fn(u64) -> u64) -> Ring {
    let entry = |number: u64| {
        // Each zone gets light and heavy nodes.
        let zone = (number / 2 % ZONES).to_string();
        let capacity = weight(number) * CAPACITY;
        RingEntry { node: node(number), zone, capacity }
    };
    Ring::new((0..nodes).map(entry))
}

fn ring_load(ring: &Ring, stripes: u64, scheme: Scheme) -> BTreeMap<NodeId, u64> {
    let mut load = BTreeMap::new();
    for stripe in (0..stripes).map(stripe) {
        for home in ring.stripe_preference_list(&stripe, scheme).iter().take(scheme.n()) {
            *load.entry(home).or_default() += 1;
        }
    }
    load
}

/// The load with weighted rendezvous hashing: each stripe goes to the n nodes with the lowest `-ln(hash) / weight`.
fn rendezvous_load(weights: &[(NodeId, f64)], stripes: u64, scheme: Scheme) -> BTreeMap<NodeId, u64> {
    let mut load = BTreeMap::new();
    let seeds: Vec<u64> = weights.iter().map(|(node, _)| word(&node.0)).collect();
    let mut scores: Vec<(f64, usize)> = Vec::new();
    for stripe in (0..stripes).map(|number| word(&stripe(number).0)) {
        scores.clear();
        scores.extend(seeds.iter().zip(weights).enumerate().map(|(position, (seed, (_, weight)))| {
            // 53 bits plus a half: strictly between 0 and 1.
            let uniform = ((mix(seed ^ mix(stripe)) >> 11) as f64 + 0.5) / (1u64 << 53) as f64;
            (-uniform.ln() / weight, position)
        }));
        scores.select_nth_unstable_by(scheme.n(), |left, right| left.0.total_cmp(&right.0));
        for (_, position) in &scores[..scheme.n()] {
            *load.entry(weights[*position].0).or_default() += 1;
        }
    }
    load
}

fn word(bytes: &[u8; 32]) -> u64 {
    bytes.iter().take(8).fold(0, |word, byte| word << 8 | u64::from(*byte))
}

/// The finalizer of SplitMix64 (Steele, Lea, Flood 2014).
fn mix(mut word: u64) -> u64 {
    word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

/// The fullest node's load as a multiple of its fair share.
fn fullest(load: &BTreeMap<NodeId, u64>, weights: &[(NodeId, f64)]) -> f64 {
    let shards: u64 = load.values().sum();
    let whole: f64 = weights.iter().map(|(_, weight)| weight).sum();
    let fill =
        |(node, weight): &(NodeId, f64)| load.get(node).copied().unwrap_or(0) as f64 / (shards as f64 * weight / whole);
    weights.iter().map(fill).fold(0.0, f64::max)
}

fn balance(case: String, nodes: u64, weight: impl Fn(u64) -> u64, stripes: u64, scheme: Scheme) -> Figure {
    let weights: Vec<(NodeId, f64)> = (0..nodes).map(|number| (node(number), weight(number) as f64)).collect();
    Figure {
        case,
        value: fullest(&ring_load(&ring(nodes, weight), stripes, scheme), &weights),
        unit: "",
        floor: Some(fullest(&rendezvous_load(&weights, stripes, scheme), &weights)),
        goal: Some(Goal::AtMost(CLOSE)),
    }
}

/// The shards moved by a change of the ring, and the minimum: one for each new home.
fn moved(before: &Ring, after: &Ring, stripes: u64, scheme: Scheme) -> (u64, u64) {
    let mut moved = 0;
    let mut least = 0;
    let gone: BTreeSet<NodeId> = before.nodes().iter().copied().filter(|node| !after.contains(node)).collect();
    for stripe in (0..stripes).map(stripe) {
        let homes = before.stripe_preference_list(&stripe, scheme).take(scheme.n());
        let held = assign(&homes, scheme.n(), |_| None);
        let holdings: BTreeMap<NodeId, _> =
            held.by_home().iter().map(|&(home, index)| (home, BTreeSet::from([index]))).collect();
        let now = after.stripe_preference_list(&stripe, scheme).take(scheme.n());
        moved += assign(&now, scheme.n(), |home| holdings.get(home)).missing_shards(&holdings).count() as u64;
        // A departed node's shards must move, and a new node must get its share.
        let lost = homes.iter().filter(|home| gone.contains(home)).count();
        let won = now.iter().filter(|home| !before.contains(home)).count();
        least += (lost + won) as u64;
    }
    (moved, least)
}

fn speed(nodes: u64, scheme: Scheme) -> Figure {
    const LOOKUPS: u64 = 100_000;
    let ring = ring(nodes, |_| 1);
    let keys = (0..LOOKUPS).map(stripe).collect::<Vec<_>>();
    let start = Instant::now();
    for key in &keys {
        black_box(ring.stripe_preference_list(key, scheme).take(scheme.n()));
    }
    Figure {
        case: format!("{nodes} nodes: finding 14 homes"),
        value: start.elapsed().as_secs_f64() * 1e6 / LOOKUPS as f64,
        unit: "us",
        floor: Some(LOOKUP),
        goal: Some(Goal::AtMost(1.0)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Choosing a ring must not cost balance.
    #[test]
    #[ignore = "slow"]
    fn the_ring_is_as_even_as_rendezvous_hashing_and_moves_no_more_than_it_must() -> anyhow::Result<()> {
        for figure in run(Effort::Quick)?.into_iter().filter(|figure| figure.unit.is_empty()) {
            let ratio = figure.value / figure.floor.unwrap_or(f64::NAN);
            assert!(ratio <= CLOSE, "{}: {ratio}", figure.case);
        }
        Ok(())
    }

    #[test]
    fn rendezvous_gives_each_stripe_n_homes() -> anyhow::Result<()> {
        let weights: Vec<(NodeId, f64)> = (0..20).map(|number| (node(number), 1.0)).collect();
        let load = rendezvous_load(&weights, 100, Scheme::new(10, 4)?);
        assert_eq!(load.values().sum::<u64>(), 1400);
        assert!(fullest(&load, &weights) >= 1.0);
        Ok(())
    }
}
