//! The verdict on nodes up to 0.3, alone and beside newer ones.

use super::*;
use crate::wire::{RollCall, Share};

impl World {
    /// As [`World::count`], from a node of 0.2.
    fn margin(&self, me: usize, stripes: &[Vec<usize>], off: &[usize]) -> StatusReply {
        let mut margin = Margin { age_ms: 5000, reached: (self.ids.len() - off.len()) as u32, ..Margin::default() };
        let held: Vec<_> = stripes.iter().filter(|holders| holders.contains(&me)).collect();
        for holders in &held {
            let (away, there): (Vec<usize>, Vec<usize>) = holders.iter().partition(|node| off.contains(node));
            let share = Some(Share { bytes: 12_000_000 / there.len() as u64, vaults: vec![mark(&VAULT.0)] });
            let k = holders.len() as u32 / 2;
            let up = there.len() as u32;
            margin.narrowest = Some(2 * k);
            margin.holders.extend(self.marks(&there));
            if up < k {
                (margin.unreadable, margin.needed) = (share, k - up);
                margin.awaited.extend(self.marks(&away));
            } else if margin.spare.is_none_or(|spare| up - k < spare) {
                (margin.weakest, margin.spare) = (share, Some(up - k));
            }
        }
        StatusReply { uptime_ms: 900_000, shards: held.len() as u64, margin: Some(margin), ..StatusReply::default() }
    }

    pub(super) fn with_margins(&self, stripes: &[Vec<usize>], then: &[usize], now: &[usize]) -> Self {
        self.reporting(now, |node| self.margin(node, stripes, if then.contains(&node) { now } else { then }))
    }
}

fn old(then: &[usize], now: &[usize]) -> World {
    EIGHT.with_margins(&[vec![0, 1, 2, 3]], then, now)
}

#[test]
fn a_margin_is_a_lower_bound() {
    let partial = |it: &mut StatusReply| margin(it).partial = true;
    let possible = EIGHT.marks(&[6, 7]);
    expect([
        (EIGHT.with_margins(&[], &[], &[]), "Yes. Nothing is stored yet."),
        (old(&[], &[]), "Yes. Any two machines may fail."),
        (old(&[], &[3]), "Yes. The machine D is away; one more may fail."),
        (old(&[], &[]).change([3], |status| status.uptime_ms = 100), "Yes. Any one machine may fail."),
        (old(&[], &[]).change([3], |status| status.shards = 0), "Yes. Any one machine may fail."),
        (old(&[], &[7]).change([0], |it| margin(it).possible = possible.clone()), "Yes. The machine H is away; one"),
        (old(&[2, 3], &[2, 3]), "Careful: if one more machine fails, 12 MB of one vault cannot be read."),
        (old(&[1, 2, 3], &[1, 2, 3]), "No: 12 MB of one vault cannot be read until at least one of these"),
        (old(&[1, 2, 3], &[]), COUNTING),
        (old(&[], &[1, 2, 3]), "Not known: so many machines have just gone"),
        (old(&[], &[0, 1, 2, 3]), HIDING),
        (old(&[], &[7]).change([0], |status| margin(status).doubtful = true), "Not known"),
        (old(&[], &[]).change(0..3, partial), "Yes."),
        (old(&[], &[]).change(0..4, partial), COUNTING),
        (old(&[], &[]).change(0..4, |status| margin(status).age_ms = 700_000), COUNTING),
        (old(&[], &[]).change([0], |status| *status = EIGHT.margin(0, &[vec![0, 1]], &[1, 2, 3, 4, 5])), "Yes."),
        (EIGHT.with_margins(&[], &[], &[7]).evicting(7), HIDING),
    ]);
}

#[test]
fn roll_calls_tell_what_no_holder_can() {
    let called = |world: World, call: RollCall| world.change_all(|status| status.roll_call = Some(call.clone()));
    let found = RollCall { age_ms: 5000, keepers: EIGHT.marks(&[0]), covers_all: true, ..RollCall::default() };
    let missing = |awaited| {
        let missing = Some(Share { bytes: 1_000_000, vaults: vec![mark(&VAULT.0)] });
        RollCall { missing, awaited: EIGHT.marks(awaited), ..found.clone() }
    };
    let narrow = |now| EIGHT.with_margins(&[vec![0, 1], vec![2, 3]], &[], now);
    let alone_on_h = RollCall { keepers: EIGHT.marks(&[7]), narrowest: Some(1), ..found.clone() };
    let wide = || EIGHT.with_margins(&[(0..6).collect()], &[], &[3, 4, 5, 6, 7]);
    expect([
        (called(old(&[], &[]), missing(&[])), "No: 8 MB of one vault cannot be read, as too many"),
        (called(old(&[], &[7]), missing(&[7])), "No: 7 MB of one vault cannot be read until H is back."),
        (called(old(&[], &[]), missing(&[7])), COUNTING),
        (called(old(&[2, 3], &[2, 3]), missing(&[7])), "Not known: machines have just found each other"),
        (called(narrow(&[6, 7]), found.clone()), "Yes. The machines G and H are away; one more may fail."),
        (called(narrow(&[6, 7]), found.clone()).change([0, 1, 2], |status| status.roll_call = None), HIDING),
        (called(narrow(&[0, 1]), found.clone()), HIDING),
        (called(old(&[], &[7]), alone_on_h), HIDING),
        (called(wide(), found.clone()), "Careful: if one more machine fails"),
        (called(wide(), RollCall { lags: true, ..found.clone() }), HIDING),
    ]);
}

#[test]
fn a_count_takes_an_older_holder_by_its_uptime_and_the_worse_report_decides() {
    let mixed = || one(&[], &[]).change([3], |status| *status = EIGHT.margin(3, &[vec![0, 1, 2, 3]], &[]));
    expect([
        (mixed(), "Yes. Any two machines may fail."),
        (mixed().change([3], |status| (status.uptime_ms, margin(status).age_ms) = (100, 0)), "Yes. Any one machine"),
        (mixed().change([3], |status| margin(status).spare = Some(0)), "Careful"),
    ]);
}

#[test]
fn nodes_of_the_first_version_are_believed_while_their_counts_are_current() {
    let older = |now: &[usize]| {
        old(&[], now).change(0..7, |status| {
            (status.margin, status.stripes_whole, status.stripes_by_spare) = (None, 1, vec![0, 0, 1]);
            status.up = EIGHT.ids.iter().map(|id| id.0.to_vec().into()).collect();
        })
    };
    let current = || older(&[]).change([7], |status| status.members_up = 8);
    let cases = [
        (current(), Answer::Yes, "safe"),
        (current().change([0], |status| status.stripes_degraded = 1), Answer::Yes, "repairing"),
        (current().change([0], |status| status.stripes_at_risk = 1), Answer::Yes, "at risk"),
        (current().change([0], |status| status.stripes_by_spare = vec![1]), Answer::Careful, "nothing to spare"),
        (current().change([0], |status| status.stripes_unreadable = 1), Answer::No, "unreadable"),
        (current().change([0], |status| status.survey_outdated = true), Answer::Unknown, "not yet known"),
        (current().change([0], |status| status.survey_age_ms = u64::MAX), Answer::Unknown, "not yet known"),
        (older(&[7]), Answer::Unknown, "not yet known"),
    ];
    for (world, answer, released) in cases {
        let overview = world.overview();
        assert_eq!((overview.verdict.answer, overview.stripes.released_verdict()), (answer, released));
    }
    assert_eq!(current().change([0], |status| status.stripes_at_risk = 1).overview().verdict.may_fail, Some(1));
}
