//! Checks each verdict (the *answer* to "is the data safe?") against what the disks really hold.
//!
//! An answer must never claim more redundancy than exists (check 3), and must be exact once the cluster has been stable
//! for a minute (check 4). Redundancy is counted as *spare* machines: the number of failures that the data tolerates.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use potluck::cli::Exit;
use potluck_proto::id::StripeId;
use tokio::time::Instant;

use super::Oracle;
use super::disks::{ObservedStripe, ShardFilter, failures_tolerated};
use crate::life::machines::Machines;
use crate::life::processes::field;

/// How long an answer may still count a shard that has gone. `proto/src/verdict/README.md` states this and
/// `WEB_UI_CACHE_TIME`.
pub(super) const DETECTION_DELAY: Duration = Duration::from_secs(15 + 7);

/// How long a node's web UI may show an answer that predates a put.
const WEB_UI_CACHE_TIME: Duration = Duration::from_secs(7);

/// The origin of a request for a verdict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::life) enum VerdictSource {
    /// `potluck status` of the member with this number.
    Member(usize),
    /// The web UI of the node with this number.
    WebUi(usize),
}

/// A verdict, parsed from JSON.
pub(in crate::life) struct ReportedVerdict {
    word: String,
    may_fail: Option<i64>,
    pub(in crate::life) text: String,
}

impl ReportedVerdict {
    /// Parses the output of `status`. If a concern about the computer's own files masks a Yes about the stripes, the
    /// answer counts as Yes, so that the oracle still checks it.
    pub(in crate::life) fn of(status: &Exit) -> Option<Self> {
        let verdict = field(status, "safety");
        let concerns = field(status, "concerns");
        let hides_yes = matches!(concerns[0]["kind"].as_str(), Some("gap" | "unsaved"))
            && verdict["text"].as_str()?.contains(concerns[0]["text"].as_str()?);
        let word = if hides_yes { "yes" } else { verdict["answer"].as_str()? };
        let text = format!("{} {}", verdict["text"].as_str()?, verdict["advice"].as_str().unwrap_or_default());
        Some(Self { word: word.into(), may_fail: verdict["may_fail"].as_i64(), text })
    }

    pub(in crate::life) fn is_yes(&self) -> bool {
        self.word == "yes"
    }

    pub(in crate::life) fn is_unknown(&self) -> bool {
        self.word == "unknown"
    }

    /// Returns the number of failures that the answer claims to tolerate, or -1 if it makes no claim.
    fn claim(&self) -> i64 {
        match &self.word[..] {
            "yes" => self.may_fail.unwrap_or(i64::MAX).max(1),
            "careful" => self.may_fail.unwrap_or(0),
            _ => -1,
        }
    }
}

impl Oracle {
    /// Returns the score and the id of the weakest stripe among the items acknowledged up to `by`. `weigh` scores a
    /// stripe, and each item is rated by the best of its alternative sets of stripes.
    fn at_best(&self, by: Instant, from: Instant, weigh: impl Fn(&ObservedStripe) -> i64) -> Option<(i64, StripeId)> {
        let mut known = BTreeMap::new();
        let mut of =
            |id: &StripeId| (*known.entry(*id).or_insert_with(|| self.disks.stripes.get(id).map_or(-1, &weigh)), *id);
        let ways = self.vaults.iter().flat_map(|vault| {
            vault.items_verdict_covers(&self.disks, by).map(|item| vault.stripe_sets(&self.disks, item, from))
        });
        ways.filter_map(|ways| ways.into_iter().filter_map(|way| way.iter().map(&mut of).min()).max()).min()
    }

    /// Check 3: an answer that was requested at `asked` claims no more redundancy than exists.
    pub(in crate::life) fn check_verdict(
        &mut self,
        machines: &Machines,
        asker: VerdictSource,
        asked: Instant,
        answer: &ReportedVerdict,
    ) {
        self.scan_disks(machines);
        self.tally.answers += 1;
        let by = if matches!(asker, VerdictSource::WebUi(_)) { asked - WEB_UI_CACHE_TIME } else { asked };
        let truth = |from| self.at_best(by, from, |stripe| stripe.failures_tolerated(ShardFilter::AtBest(from)));
        let strict = truth(asked);
        let allowed = truth(asked - DETECTION_DELAY);
        let said = format!("{asker:?} hears {:?} (may fail: {:?})", answer.text, answer.may_fail);
        if let Some((spare, id)) = allowed.filter(|(spare, _)| answer.claim() > *spare) {
            let kind = match self.disks.stripes.get(&id).map(|stripe| stripe.holders(ShardFilter::Kept).len()) {
                _ if spare >= 0 => "too many may fail",
                Some(1..) => "unreadable data is not noticed",
                _ => "a total loss is not noticed",
            };
            return self.fault(kind, format!("{said}, while {} has {spare} to spare", self.describe(&id)));
        }
        if let Some((_, id)) = strict.filter(|(spare, _)| answer.claim() > *spare) {
            let (cause, at) = self.weakened(&id, asked - DETECTION_DELAY..asked);
            let longest = self.tally.overstated_for.entry(cause).or_default();
            *longest = asked.saturating_duration_since(at).max(*longest);
        }
        if answer.is_yes() {
            self.check_yes(machines, (by, asked - DETECTION_DELAY), answer, &said);
        }
    }

    /// Returns the cause and the time of this stripe's first shard loss within `time`. If there was none, the cause is
    /// a commit that replaced a head with stronger stripes.
    fn weakened(&self, id: &StripeId, time: Range<Instant>) -> (String, Instant) {
        let holdings = self.disks.stripes.get(id).into_iter().flat_map(|stripe| &stripe.holdings);
        let ends = holdings.filter_map(|((machine, _), holding)| Some((holding.until?, machine)));
        if let Some((at, machine)) = ends.filter(|(at, _)| (time.start..=time.end).contains(at)).min() {
            return (self.last_blows.get(machine).map_or("a move".into(), |blow| format!("{blow:?}")), at);
        }
        let replaced = self.disks.heads.values().map(|head| head.last_seen).filter(|at| time.contains(at));
        ("a commit".into(), replaced.max().unwrap_or(time.start))
    }

    /// Checks that a Yes comes only while the cluster is reachable, and that it warns if losing zone 0 would lose data.
    fn check_yes(&mut self, machines: &Machines, (by, from): (Instant, Instant), answer: &ReportedVerdict, said: &str) {
        let is_behind_router = |number: usize| !machines.all[number].is_public;
        if self.public_node_seen < from
            && !machines.matching(|number, _| machines.runs(number) && is_behind_router(number)).is_empty()
        {
            self.fault("yes without an open node", format!("{said}, while nobody can reach the cluster"));
        }
        let without_zone = |stripe: &ObservedStripe| {
            let mut holders = stripe.holders(ShardFilter::AtBest(from));
            holders.retain(|number, _| machines.all[*number].zone != 0);
            failures_tolerated(&Vec::from_iter(holders.into_values()), stripe.header.scheme.k())
        };
        let zones: BTreeSet<usize> = machines.all.iter().filter(|one| one.exists()).map(|one| one.zone).collect();
        // A concern that hides a Yes also hides its sentence about zones.
        if let Some((..0, id)) = self.at_best(by, from, without_zone)
            && answer.text.starts_with("Yes")
            && zones.len() > 1
            && !answer.text.contains("zone")
        {
            self.fault("a zone's loss is not named", format!("{said}, while one zone has {}", self.describe(&id)));
        }
    }

    /// Check 4: an answer from a stable cluster reports all the redundancy that exists. A verdict may count stripes
    /// that are no longer referenced, but not the remains of a rejected put.
    pub(in crate::life) fn is_exact(
        &self,
        machines: &Machines,
        asked: Instant,
        answer: &ReportedVerdict,
    ) -> Result<(), String> {
        let needed: BTreeSet<&StripeId> = self.vaults.iter().flat_map(|vault| vault.ever_needed()).collect();
        let counts = |(id, stripe): &(&StripeId, &ObservedStripe)| {
            let is_condemned = stripe.holdings.values().any(|holding| holding.is_trash)
                && stripe.holders(ShardFilter::AtWorst(Instant::now(), machines)).is_empty();
            let is_gone = stripe.holders(ShardFilter::Kept).is_empty();
            !is_condemned && !is_gone && (needed.contains(id) || stripe.data.is_some())
        };
        // Copies beyond the scheme are about to be removed.
        let worst = |it: &ObservedStripe| {
            it.failures_tolerated(ShardFilter::AtWorst(asked - DETECTION_DELAY, machines))
                .min(it.header.scheme.m() as i64)
        };
        let held = self.disks.stripes.iter().filter(counts).map(|(id, stripe)| (worst(stripe), *id)).min();
        let Some((truth, id)) = held.into_iter().chain(self.at_best(asked, asked, worst)).min() else { return Ok(()) };
        tracing::debug!(stripes = ?Vec::from_iter(self.disks.stripes.keys().map(|id| self.describe(id))));
        match &answer.word[..] {
            // A loss beyond the guarantee is reported until the vault's owner accepts it.
            "no" if truth < 0 || self.vaults.iter().any(|vault| vault.has_exceeded_tolerance) => Ok(()),
            "yes" | "careful" if answer.claim() >= truth => Ok(()),
            _ => Err(format!(
                "{:?} (may fail: {:?}), while {} has {truth} to spare",
                answer.text,
                answer.may_fail,
                self.describe(&id)
            )),
        }
    }

    /// Describes a readable stripe that has less redundancy than a cluster of `members` nodes could give it, if any.
    pub(in crate::life) fn unhealed(&self, members: usize) -> Option<String> {
        let now = Instant::now();
        let lacking = |stripe: &ObservedStripe| {
            let scheme = stripe.header.scheme;
            let spare = stripe.failures_tolerated(ShardFilter::AtBest(now));
            if spare < 0 { 0 } else { spare - (scheme.n().min(members) as i64 - scheme.k() as i64) }
        };
        self.at_best(now, now, lacking).filter(|(lacking, _)| *lacking < 0).map(|(_, id)| self.describe(&id))
    }

    fn describe(&self, id: &StripeId) -> String {
        let Some(stripe) = self.disks.stripes.get(id) else { return format!("stripe {}", id.short()) };
        let shards = stripe.holdings.iter().map(|((machine, index), holding)| {
            let state = match holding {
                _ if !holding.is_kept => " gone",
                _ if holding.until.is_some() => " asleep",
                _ if holding.rotten.is_some() => " rotten",
                _ if holding.is_trash => " in the trash",
                _ => "",
            };
            format!("#{index} on {machine}{state}")
        });
        format!("stripe {} ({}: {})", id.short(), stripe.header.scheme, Vec::from_iter(shards).join(", "))
    }
}
