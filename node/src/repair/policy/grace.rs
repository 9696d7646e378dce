//! Grace periods: how long repair waits before it rebuilds a stripe's missing shards. These are pure functions.
//!
//! Absent nodes often come back, and rebuilding their shards would waste traffic. The scheme's parity covers temporary
//! absence, and repair covers loss: only a known loss, or a long absence of many holders, cuts the wait short.
//!
//! - An *absent* (or *away*) node is known to be down. An *unresponsive* one is believed to be up, but did not answer.
//! - A stripe's *margin* is its number of spare shards: the reachable ones beyond k. With one or none, the margin is
//!   *thin* and the stripe is `AtRisk`. With more, a stripe that lacks shards is only `Degraded`.
//! - Its *leaders* are its reachable holders in preference order, and a leader's *turn* is its position among them.
//!   Turn 0 repairs, and the others take over if it does not.
//! - An *assessment* asks peers which shards of a stripe they hold. `survey_interval` is the time between two checks of
//!   all local stripes.
//! - `lazy_after` is the setting `repair_lazy_after`: the longest time that repair waits for an absent node.
//!
//! When a holder goes down, the waits apply in this order:
//!
//! 1. Its shard still counts as stored for `absence_grace`, and is not rebuilt.
//! 2. Shards that do count as missing are rebuilt once the stripe has lacked shards for the time that `grace_period`
//!    returns. That covers holders that are unknown or unresponsive, and running uploads.
//! 3. If the first leader does not act then, each further one takes over after its `takeover_delay`.

use std::collections::BTreeSet;
use std::time::Duration;

use potluck_proto::id::NodeId;
use potluck_proto::stripe::Scheme;

use super::plan::StripeCondition;

/// Survey intervals that each of a stripe's leaders gives the previous one before it takes over.
const TAKEOVER_PASSES: u32 = 10;

/// The minimum for that time, since the first leader may have many stripes to rebuild.
const TAKEOVER_MIN: Duration = Duration::from_secs(15);

/// How long repair waits while some node's state is unknown. It exceeds the time to detect a death, and the time to
/// find all peers after a start.
pub(crate) const UNRESPONSIVE_GRACE: Duration = Duration::from_secs(30);

/// The least time that repair waits for a possible upload. An assessment during one sees only some of the shards.
pub(crate) const UPLOAD_GRACE: Duration = Duration::from_secs(10);

/// `repair_lazy_after` is divided by this for a stripe that is close to being lost.
pub(super) const AT_RISK_DIVISOR: u32 = 3;

/// Returns how long a stripe's holders may be absent before their shards count as lost. `count_shards` gives the number
/// of its shards on nodes that are up, or have been absent for less than the given time.
///
/// The result depends on the spare shards that remain without the holders that have been absent for a third of
/// `lazy_after`:
///
/// - With none, it is a third of `lazy_after`.
/// - With one, if the scheme has three or more parity shards, it is two thirds.
/// - Otherwise it is `lazy_after`.
///
/// The repair README compares this rule with others.
pub(crate) fn absence_grace(
    scheme: Scheme,
    lazy_after: Duration,
    count_shards: impl FnOnce(Duration) -> usize,
) -> Duration {
    let one_third = lazy_after / AT_RISK_DIVISOR;
    let spare_shards = count_shards(one_third).saturating_sub(scheme.k());
    match spare_shards {
        0 => one_third,
        1 if scheme.m() > 2 => 2 * one_third,
        _ => lazy_after,
    }
}

/// Divided by k, this is how long repair waits for missing shards that may be on absent nodes, if the stripe has few
/// spare shards. The more holders it has, the sooner another one fails. This gives half an hour for 2+2, and still
/// longer than a restart takes for 24+16.
const THIN_MARGIN_WAIT: Duration = Duration::from_secs(3600);

/// Returns that wait for a stripe with `reachable` shards, and perhaps `absent` more on absent nodes. It is zero if
/// the stripe has no spare shard, or if those nodes cannot have all the missing shards.
#[must_use]
pub(crate) fn thin_margin_wait(scheme: Scheme, reachable: usize, absent: usize) -> Duration {
    let can_wait = reachable > scheme.k() && reachable + absent >= scheme.n();
    if can_wait { THIN_MARGIN_WAIT / scheme.k() as u32 } else { Duration::ZERO }
}

/// A stripe's rank in the repair queue. The smallest is repaired first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Urgency {
    /// Reachable shards beyond k.
    margin: usize,
    /// This node's position among the leaders. Its own stripes come before those that it takes over.
    turn: usize,
    /// The expected number of the absent holders that are up at any moment, in thousandths.
    likely_back: u32,
}

impl Urgency {
    /// Ranks a stripe with `margin` reachable shards beyond k, for the leader with this `turn`. `uptimes` gives the
    /// fraction of time that each absent holder is up.
    pub(crate) fn new(margin: usize, turn: usize, uptimes: impl Iterator<Item = f64>) -> Self {
        Self { margin, turn, likely_back: (uptimes.sum::<f64>() * 1000.0) as u32 }
    }
}

/// An assessment's findings about a stripe that lacks shards, from which its grace period follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GraceInputs {
    /// The stripe's health.
    pub(crate) condition: StripeCondition,
    /// Whether some member is absent and may have the missing shards.
    pub(crate) may_be_on_absent_nodes: bool,
    /// The wait for absent nodes despite a thin margin: see `thin_margin_wait`.
    pub(crate) thin_margin_wait: Duration,
    /// Whether some member's liveness is unknown: see `is_any_unresponsive`.
    pub(crate) is_any_unresponsive: bool,
    /// Whether the stripe was never seen whole, so that its upload may still be running.
    pub(crate) may_be_uploading: bool,
    /// Whether a shard of the stripe is known to be permanently lost.
    pub(crate) is_loss_known: bool,
}

impl GraceInputs {
    /// Describes a stripe whose holders are all known, with `reachable` shards and `absent` more on absent nodes.
    #[must_use]
    pub(crate) fn new(scheme: Scheme, condition: StripeCondition, reachable: usize, absent: usize) -> Self {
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

/// Returns the pause before a stripe that has lacked shards for the time `shortage_duration` is assessed again. The
/// pause can safely grow, since any change triggers an assessment.
#[must_use]
pub(crate) fn recheck_interval(shortage_duration: Duration, survey_interval: Duration) -> Duration {
    (shortage_duration / 2).clamp(survey_interval / 2, MAX_RECHECK_INTERVAL.max(survey_interval))
}

/// Returns how long a stripe must have lacked shards before its first leader acts.
#[must_use]
pub(crate) fn grace_period(inputs: GraceInputs, lazy_after: Duration) -> Duration {
    if inputs.is_loss_known {
        return Duration::ZERO;
    }
    let can_wait_long = inputs.condition == StripeCondition::Degraded && inputs.may_be_on_absent_nodes;
    let for_absent_nodes = if can_wait_long { lazy_after } else { inputs.thin_margin_wait.min(lazy_after) };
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
        let urgency = |margin, uptimes: &[f64]| Urgency::new(margin, 0, uptimes.iter().copied());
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
