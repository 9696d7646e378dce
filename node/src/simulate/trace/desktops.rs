//! Generates a synthetic trace of desktop computers. Most of their absences are short, and a few are very long.
//!
//! A trace lists each node's *sessions*, the intervals in which it was up. The times follow Weibull distributions, as
//! the Failure Trace Archive fits them to Microsoft's office PCs (Kondo, Javadi, Iosup and Epema, CCGrid 2010).

use std::time::Duration;

use potluck_proto::capacity::planner::NODE_REPLACEMENT_TIME;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use super::Trace;
use crate::simulate::SMALL_CLUSTER;

/// The shape, and the scale in seconds, of a session and of an absence. Their means are 60 and 14 hours.
const UP: (f64, f64) = (0.55, 35.30 * 3600.0);
const AWAY: (f64, f64) = (0.60, 9.34 * 3600.0);

impl Trace {
    /// Generates a trace of `nodes` desktops. Each dies after a mean `lifetime`, and a new one replaces it. The trace
    /// takes about 2 KB for each node and year.
    #[must_use]
    pub fn of_desktops(nodes: usize, time: Duration, lifetime: Option<Duration>, seed: u64) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        // Draws Weibull-distributed seconds by inverting the distribution function. Shape 1 is exponential.
        let mut draw = |(shape, scale): (f64, f64)| {
            (scale * (-rng.random_range(f64::MIN_POSITIVE..1.0).ln()).powf(1.0 / shape)).max(1.0) as u64
        };
        let mut trace = Self { sessions: Vec::new(), end: time.as_secs() };
        let mut births = vec![0_u64; nodes];
        while let Some(mut now) = births.pop() {
            let death = lifetime.map_or(u64::MAX, |mean| now.saturating_add(draw((1.0, mean.as_secs_f64()))));
            let last = death.min(trace.end);
            let mut sessions = Vec::new();
            while now < last {
                let end = last.min(now + draw(UP));
                sessions.push((now, end));
                now = end + draw(AWAY);
            }
            trace.sessions.push(sessions);
            // A small cluster waits until someone replaces the machine. A large one is kept at a constant size.
            let birth = death.saturating_add(if nodes <= SMALL_CLUSTER { NODE_REPLACEMENT_TIME.as_secs() } else { 0 });
            if birth < trace.end {
                births.push(birth);
            }
        }
        trace
    }
}

#[cfg(test)]
mod tests {
    use super::super::DAY;
    use super::*;

    #[test]
    fn desktops_are_away_a_fifth_of_the_time_and_sometimes_for_days() {
        let year = Duration::from_secs(365 * DAY);
        let trace = Trace::of_desktops(200, year, Some(4 * year), 1);
        assert!((0.17..0.21).contains(&trace.absent_fraction()), "{}", trace.absent_fraction());
        assert!((230..270).contains(&trace.nodes()) && trace.founders() < 205, "{}", trace.nodes());
        let absences = || trace.sessions.iter().flat_map(|all| all.windows(2)).map(|pair| pair[1].0 - pair[0].1);
        let long = absences().filter(|time| *time > 3 * DAY).count() as f64 / absences().count() as f64;
        assert!((0.025..0.04).contains(&long), "{long}");
    }
}
