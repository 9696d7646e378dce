//! Ranks the schemes for a cluster, and picks those that are worth a person's choice.

use std::cmp::Reverse;

use super::{K_LIMIT, Planner, copies};
use crate::stripe::Scheme;

/// From so many machines on, data should survive three losses. Its yearly chance of a loss is then below 1 in 2,000.
const THREE_LOSSES_FROM: usize = 6;

/// A file should be readable for this part of the time. A restore waits for the rest.
const READABLE: f64 = 0.85;

/// Most bytes that are stored for one.
const OVERHEAD_LIMIT: usize = 4;

/// A scheme with this part of the best room is as good, and wins if it survives more losses.
const AS_ROOMY: f64 = 0.95;

/// In a ranking, a further loss is worth this factor of room.
const LOSS_WORTH: f64 = 1.05;

impl Planner {
    /// All schemes that fit these machines, the best first.
    pub(crate) fn ranked(&self) -> Vec<Scheme> {
        let mut all = Vec::from_iter(self.fitting(1));
        all.sort_by_cached_key(|scheme| Reverse(self.rank(*scheme)));
        all
    }

    /// The greater is better: two losses come first, and then the room.
    pub(crate) fn rank(&self, scheme: Scheme) -> (usize, u128) {
        (scheme.m().min(2), (self.room_by_zones(scheme) * LOSS_WORTH.powi(scheme.m() as i32)) as u128)
    }

    /// The schemes that fit these machines, and survive at least so many `losses`.
    fn fitting(&self, losses: usize) -> impl Iterator<Item = Scheme> {
        // With less parity than data, a put would need nearly all machines.
        let with_k = move |k: usize| (k.max(losses)..=(OVERHEAD_LIMIT - 1) * k).flat_map(move |m| Scheme::new(k, m));
        (1..=K_LIMIT).flat_map(with_k).filter(|scheme| scheme.n() <= self.machines.len())
    }

    /// The scheme with the most room among those that are safe and readable enough.
    #[must_use]
    pub fn goal(&self) -> Scheme {
        self.best_for(self.losses_wanted()).first().copied().unwrap_or(copies(1))
    }

    /// The fewest losses that data should survive on these machines.
    pub(crate) fn losses_wanted(&self) -> usize {
        match self.not_tiny() {
            THREE_LOSSES_FROM.. => 3,
            _ if self.candidates().is_empty() => 1,
            _ => 2,
        }
    }

    /// The schemes that survive at least so many `losses`, the best first. Those for sleepy machines precede those that
    /// only have the most room.
    pub(crate) fn best_for(&self, losses: usize) -> Vec<Scheme> {
        // More machines than the widest stripe make a file depend on more of them, and that needs more parity.
        let beyond_a_club = (self.machines.len() > 2 * K_LIMIT).then(|| self.scheme()).filter(|it| it.m() >= losses);
        let all = Vec::from_iter(self.fitting(losses));
        let judged = Vec::from_iter(all.iter().map(|scheme| (*scheme, self.readable(*scheme))));
        let most = judged.iter().map(|(_, readable)| *readable).fold(0.0, f64::max);
        let readable = judged.into_iter().filter(|(_, readable)| *readable >= most).map(|(scheme, _)| scheme);
        let mut best = Vec::from_iter(beyond_a_club);
        for scheme in self.roomiest(readable.collect()).into_iter().chain(self.roomiest(all)) {
            if !best.contains(&scheme) {
                best.push(scheme);
            }
        }
        best
    }

    /// How readable a file is, as far as that matters.
    pub(crate) fn readable(&self, scheme: Scheme) -> f64 {
        self.odds(scheme).readable.min(READABLE)
    }

    fn roomiest(&self, mut schemes: Vec<Scheme>) -> Vec<Scheme> {
        let most = schemes.iter().map(|scheme| self.room_by_zones(*scheme)).fold(0.0, f64::max);
        schemes.retain(|scheme| self.room_by_zones(*scheme) >= most * AS_ROOMY);
        schemes.sort_by_cached_key(|scheme| Reverse((scheme.m(), self.room(*scheme))));
        schemes
    }
}
