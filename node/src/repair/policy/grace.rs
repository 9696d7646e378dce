//! Grace periods: how long repair waits before it rebuilds a stripe's missing shards. These are pure functions.
//!
//! Nodes that are down (*absent*) often come back, and rebuilding their shards would waste traffic. So repair waits,
//! for at most `max_absence`, which is the setting `repair_lazy_after`. Which wait applies depends on what is known:
//!
//! - If a shard is known to be on an absent node, it still counts as stored for `absence_grace`. Until that time is
//!   over, the shard is not missing, and no other wait applies to it.
//! - Once a shard is missing, repair waits for `grace_period`. If the shard's holder is unknown, it may yet be on an
//!   absent node, on one that did not answer, or in a running upload. For a stripe that is at risk, the wait for absent
//!   nodes shrinks to `thin_margin_wait`.
//!
//! After the wait, the stripe's reachable holders (its *leaders*) get their *turns* in preference order, each after its
//! `takeover_delay`.
//!
//! Take a 4+3 stripe and a `max_absence` of 72 hours. If one holder goes down, two spare shards remain, and repair
//! waits for 72 hours. If two go down, it waits for 48 hours, and if three do, for 24. Then the first leader rebuilds
//! the shards. If it has not done so ten passes over the local stripes later, the second leader takes over.
//!
//! While a stripe lacks shards, its holders are asked for their shards again (an *assessment*) after each
//! `recheck_interval`.

use std::collections::BTreeSet;
use std::time::Duration;

use potluck_proto::id::NodeId;
use potluck_proto::stripe::Scheme;

use super::plan::StripeCondition;

/// How many passes over the local stripes each leader gives the previous one before it takes over.
const TAKEOVER_PASSES: u32 = 10;

/// The minimum for that time, since the first leader may have many stripes to rebuild.
const TAKEOVER_MIN: Duration = Duration::from_secs(15);

/// How long repair waits while some node's state is unknown. It exceeds the time to detect a death, and the time to
/// find all peers after a start.
pub(crate) const UNRESPONSIVE_GRACE: Duration = Duration::from_secs(30);

/// The least time that repair waits for a possible upload. An assessment during one sees only some of the shards.
pub(crate) const UPLOAD_GRACE: Duration = Duration::from_secs(10);

/// A stripe without a spare shard waits only for a third of `max_absence`.
pub(super) const AT_RISK_DIVISOR: u32 = 3;

/// Returns how long a stripe's holders may be absent before their shards count as lost. The fewer spare shards (those
/// beyond k) it has, the shorter is the wait:
///
/// - With none, it is a third of `max_absence`.
/// - With one, if the scheme has three or more parity shards, it is two thirds.
/// - Otherwise it is `max_absence`.
///
/// `count_shards(time)` gives the number of shards on nodes that are up, or have been absent for less than `time`. So a
/// brief absence does not shorten the wait: with a `max_absence` of 72 hours, a shard still counts as spare during the
/// first 24 hours of its holder's absence.
pub(crate) fn absence_grace(
    scheme: Scheme,
    max_absence: Duration,
    count_shards: impl FnOnce(Duration) -> usize,
) -> Duration {
    let shortest_wait = max_absence / AT_RISK_DIVISOR;
    let spare_shards = count_shards(shortest_wait).saturating_sub(scheme.k());
    match spare_shards {
        0 => shortest_wait,
        1 if scheme.m() > 2 => 2 * shortest_wait,
        _ => max_absence,
    }
}

/// The wait of `thin_margin_wait` for k = 1.
const THIN_MARGIN_WAIT: Duration = Duration::from_secs(3600);

/// Returns how long a stripe waits for absent nodes even if it is at risk, so that a restart causes no rebuild. The
/// stripe has `reachable` shards, and perhaps `absent` more on absent nodes.
///
/// The wait falls with k, because the more holders a stripe has, the sooner another one fails. It is half an hour for
/// 2+2. It is zero if the stripe has no spare shard, or if the absent nodes cannot have all the missing shards.
#[must_use]
pub(crate) fn thin_margin_wait(scheme: Scheme, reachable: usize, absent: usize) -> Duration {
    let can_wait = reachable > scheme.k() && reachable + absent >= scheme.n();
    if can_wait { THIN_MARGIN_WAIT / scheme.k() as u32 } else { Duration::ZERO }
}

/// A stripe's rank in the repair queue. The smallest is repaired first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Urgency {
    /// Reachable shards beyond k.
    pub(super) spare_shards: usize,
    /// This node's position among the leaders. Its own stripes come before those that it takes over.
    turn: usize,
    /// The sum of the absent holders' uptimes, in thousandths. The less likely they are to return, the more urgent.
    expected_returns_per_mille: u32,
}

impl Urgency {
    /// Ranks a stripe with `spare_shards` beyond k, for the leader with this `turn`. `uptimes` gives the
    /// fraction of time that each absent holder is up.
    pub(crate) fn new(spare_shards: usize, turn: usize, uptimes: impl Iterator<Item = f64>) -> Self {
        Self { spare_shards, turn, expected_returns_per_mille: (uptimes.sum::<f64>() * 1000.0) as u32 }
    }
}

/// An assessment's findings about a stripe that lacks shards, from which its grace period follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GraceInputs {
    /// The stripe's health.
    pub(crate) condition: StripeCondition,
    /// Whether a shard whose holder is unknown may be on an absent member.
    pub(crate) may_be_on_absent_nodes: bool,
    /// The short wait for absent nodes. A `Degraded` stripe with `may_be_on_absent_nodes` waits for `max_absence`
    /// instead.
    pub(crate) thin_margin_wait: Duration,
    /// Whether some member's liveness is unknown: see `is_any_unresponsive`.
    pub(crate) is_any_unresponsive: bool,
    /// Whether the stripe is not known ever to have had k shards, so that its upload may still be running.
    pub(crate) may_be_uploading: bool,
    /// Whether a shard of the stripe is known to be permanently lost.
    pub(crate) is_loss_known: bool,
}

impl GraceInputs {
    /// Describes a stripe with `reachable` shards and `absent` more on absent nodes. No shard's holder is unknown.
    #[must_use]
    pub(crate) fn with_known_holders(
        scheme: Scheme,
        condition: StripeCondition,
        reachable: usize,
        absent: usize,
    ) -> Self {
        Self {
            condition,
            may_be_on_absent_nodes: false,
            thin_margin_wait: thin_margin_wait(scheme, reachable, absent),
            is_any_unresponsive: false,
            may_be_uploading: false,
            is_loss_known: false,
        }
    }
}

/// The longest time until a stripe that lacks shards is assessed again.
pub(crate) const MAX_RECHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// Returns the pause before the holders of a stripe that has lacked shards for `shortage_duration` are asked again.
/// `survey_interval` is the time between two passes. The pause can safely grow, since any change ends it.
#[must_use]
pub(crate) fn recheck_interval(shortage_duration: Duration, survey_interval: Duration) -> Duration {
    (shortage_duration / 2).clamp(survey_interval / 2, MAX_RECHECK_INTERVAL.max(survey_interval))
}

/// Returns how long a stripe must have lacked shards before its first leader acts.
#[must_use]
pub(crate) fn grace_period(inputs: GraceInputs, max_absence: Duration) -> Duration {
    if inputs.is_loss_known {
        return Duration::ZERO;
    }
    // A `Degraded` stripe has at least two spare shards.
    let can_wait_long = inputs.condition == StripeCondition::Degraded && inputs.may_be_on_absent_nodes;
    let for_absent_nodes = if can_wait_long { max_absence } else { inputs.thin_margin_wait.min(max_absence) };
    let for_unresponsive_nodes = if inputs.is_any_unresponsive { UNRESPONSIVE_GRACE } else { Duration::ZERO };
    let for_upload = if inputs.may_be_uploading { UPLOAD_GRACE } else { Duration::ZERO };
    for_absent_nodes.max(for_unresponsive_nodes).max(for_upload)
}

/// Returns how long the leader with this `turn` leaves a due repair to the earlier ones.
#[must_use]
pub(crate) fn takeover_delay(turn: usize, survey_interval: Duration) -> Duration {
    let turn = u32::try_from(turn).unwrap_or(u32::MAX);
    TAKEOVER_MIN.max(survey_interval.saturating_mul(TAKEOVER_PASSES)).saturating_mul(turn)
}

/// Returns whether some member's liveness is unknown. That holds for a node that gossip reports `up` but that has not
/// `answered`. While this node's `uptime` is below `UNRESPONSIVE_GRACE`, it also holds for absent members, which may
/// just not have been found yet.
pub(crate) fn is_any_unresponsive(
    members: impl IntoIterator<Item = NodeId>,
    up: impl IntoIterator<Item = NodeId>,
    answered: &BTreeSet<NodeId>,
    uptime: Duration,
) -> bool {
    let has_not_answered = |node: NodeId| !answered.contains(&node);
    up.into_iter().any(has_not_answered) || (uptime < UNRESPONSIVE_GRACE && members.into_iter().any(has_not_answered))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAZY: Duration = Duration::from_secs(3600);
    const SURVEY: Duration = Duration::from_secs(60);
    const SETTLED: GraceInputs = GraceInputs {
        condition: StripeCondition::Whole,
        may_be_on_absent_nodes: false,
        thin_margin_wait: Duration::ZERO,
        is_any_unresponsive: false,
        may_be_uploading: false,
        is_loss_known: false,
    };
    const AT_RISK: GraceInputs = GraceInputs { condition: StripeCondition::AtRisk, ..SETTLED };
    const DEGRADED: GraceInputs = GraceInputs { condition: StripeCondition::Degraded, ..AT_RISK };

    fn waits(inputs: GraceInputs) -> Duration {
        grace_period(inputs, LAZY)
    }

    #[test]
    fn a_thin_margin_waits_only_for_unresponsive_nodes() {
        assert_eq!(waits(AT_RISK), Duration::ZERO);
        assert_eq!(waits(GraceInputs { may_be_on_absent_nodes: true, ..AT_RISK }), Duration::ZERO);
        assert_eq!(waits(GraceInputs { is_any_unresponsive: true, ..AT_RISK }), UNRESPONSIVE_GRACE);
    }

    #[test]
    fn a_restart_causes_no_rebuild_while_one_more_failure_is_tolerated() {
        let scheme = Scheme::new(2, 2).unwrap();
        let waits = |reachable, absent, lazy| {
            grace_period(GraceInputs { thin_margin_wait: thin_margin_wait(scheme, reachable, absent), ..AT_RISK }, lazy)
        };
        assert_eq!(waits(3, 1, LAZY), THIN_MARGIN_WAIT / 2);
        assert_eq!(waits(3, 1, SURVEY), SURVEY, "no longer than where many may go");
        assert_eq!(waits(3, 0, LAZY), Duration::ZERO, "it is gone for good");
        assert_eq!(waits(2, 2, LAZY), Duration::ZERO, "nobody else may go");
    }

    #[test]
    fn fewer_spare_shards_shorten_the_wait_for_absent_holders() {
        let thirds =
            |k, m, kept| absence_grace(Scheme::new(k, m).unwrap(), LAZY, |_| kept).as_secs() * 3 / LAZY.as_secs();
        assert_eq!([2, 3, 4, 5].map(|kept| thirds(3, 3, kept)), [1, 1, 2, 3]);
        assert_eq!([2, 3].map(|kept| thirds(2, 2, kept)), [1, 3]);
    }

    #[test]
    fn a_wide_margin_waits_for_absent_nodes() {
        assert_eq!(waits(DEGRADED), Duration::ZERO);
        assert_eq!(waits(GraceInputs { may_be_on_absent_nodes: true, ..DEGRADED }), LAZY);
        assert_eq!(waits(GraceInputs { is_any_unresponsive: true, ..DEGRADED }), UNRESPONSIVE_GRACE);
        assert_eq!(waits(GraceInputs { may_be_on_absent_nodes: true, is_any_unresponsive: true, ..DEGRADED }), LAZY);
    }

    #[test]
    fn an_upload_under_way_is_given_time() {
        assert_eq!(waits(GraceInputs { may_be_uploading: true, ..AT_RISK }), UPLOAD_GRACE);
        assert_eq!(waits(GraceInputs { may_be_uploading: true, ..DEGRADED }), UPLOAD_GRACE);
        assert_eq!(
            waits(GraceInputs { may_be_uploading: true, is_any_unresponsive: true, ..AT_RISK }),
            UNRESPONSIVE_GRACE
        );
    }

    #[test]
    fn a_known_loss_has_no_grace_period() {
        for inputs in [AT_RISK, DEGRADED] {
            let all_else = GraceInputs {
                may_be_on_absent_nodes: true,
                is_any_unresponsive: true,
                may_be_uploading: true,
                ..inputs
            };
            assert_eq!(waits(GraceInputs { is_loss_known: true, ..all_else }), Duration::ZERO);
        }
    }

    #[test]
    fn later_leaders_give_the_earlier_ones_time() {
        assert_eq!(
            [0, 1, 2].map(|turn| takeover_delay(turn, SURVEY)),
            [0, 1, 2].map(|turn| turn * TAKEOVER_PASSES * SURVEY)
        );
        assert_eq!(takeover_delay(1, Duration::from_secs(1)), TAKEOVER_MIN);
        assert_eq!(takeover_delay(usize::MAX, Duration::MAX), Duration::MAX);
    }

    #[test]
    fn the_fewest_spare_shards_come_first_then_those_whose_holders_are_seldom_there() {
        let urgency = |spare_shards, uptimes: &[f64]| Urgency::new(spare_shards, 0, uptimes.iter().copied());
        let ordered =
            [urgency(0, &[0.9, 0.9]), urgency(1, &[]), urgency(1, &[0.2, 0.3]), urgency(1, &[0.9]), urgency(2, &[])];
        assert!(ordered.is_sorted());
        assert!(urgency(1, &[0.9]) < Urgency::new(1, 1, std::iter::empty()), "one's own come first");
    }

    #[test]
    fn a_node_that_is_reported_up_and_does_not_answer_is_unresponsive() {
        let node = |number| NodeId([number; 32]);
        let ask = |members: &[u8], up: &[u8], answered: &[u8], uptime| {
            let nodes = |numbers: &[u8]| numbers.iter().copied().map(node).collect::<BTreeSet<_>>();
            is_any_unresponsive(nodes(members), nodes(up), &nodes(answered), uptime)
        };
        assert!(!ask(&[1, 2, 3], &[1, 2, 3], &[1, 2, 3], LAZY));
        assert!(ask(&[1, 2, 3], &[1, 2, 3], &[1, 2], LAZY));
        // A node that is down is known to be, except just after a start.
        assert!(!ask(&[1, 2, 3], &[1, 2], &[1, 2], UNRESPONSIVE_GRACE));
        assert!(ask(&[1, 2, 3], &[1, 2], &[1, 2], UNRESPONSIVE_GRACE - Duration::from_millis(1)));
        // A departing node that is no longer a member counts while it is up.
        assert!(ask(&[1], &[1, 9], &[1], LAZY));
        assert!(!ask(&[1], &[1, 9], &[1, 9], Duration::ZERO));
    }
}
