//! What housekeeping remembers on this computer from one run to the next.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{CHECKING, PRUNING};
use crate::computers::{DAY_MS, LargeLoss};
use crate::session::ListedSnapshot;
use crate::tasks::prune::mending::MENDING;

/// The time between the notice that a computer's backups will be thinned out, and the first that is.
pub(super) const NOTICE_MS: u64 = 30 * DAY_MS;

/// Chores that have failed on so many days in a row need a person.
const STUCK_DAYS: u32 = 14;

/// Chores that are unfinished, and have made no progress for so long, are a concern.
const STALLED_MS: u64 = 3 * DAY_MS;

/// When each chore was last done, in milliseconds since 1970. The caller keeps this between runs.
///
/// Losing it costs work, and never a snapshot: what was promised is in the vault.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Chores {
    /// Thinning.
    pub thinned_ms: u64,
    /// The last time that the live files got their daily snapshot, or needed none.
    pub(super) live_snapshot_ms: u64,
    /// The last prune.
    pub pruned_ms: u64,
    /// The last sample that was sound.
    pub sampled_ms: u64,
    /// This computer's large losses of the last 90 days. A computer that may prune also notes them in the vault.
    pub(crate) shrunk: Vec<LargeLoss>,
    /// The time of the last backup that was searched for one.
    pub(super) compared_ms: u64,
    /// The snapshots of the last run. An older version has noted the last one of each series that it thinned.
    pub(super) series: Vec<String>,
    /// The backups of other computers that were searched for large losses.
    pub(super) sightings: Sightings,
    pub(super) adoptions: Vec<Adoption>,
    /// Since when room is short while vanished files take some, and when the member heard of that.
    pub(crate) crowded_ms: Option<u64>,
    pub(super) warned_ms: Option<u64>,
    /// The vault's bytes on the nodes on each of the last days, with the time.
    pub(super) sizes: Vec<(u64, u64)>,
    /// The time of the last run by the other machines' clocks, if this machine's clock was wrong.
    pub(crate) true_ms: Option<u64>,
    /// The last try of a sample.
    pub(super) tried_ms: u64,
    /// When a prune was first weighed.
    pub(super) first_ms: Option<u64>,
    /// When a prune was last weighed, and the vault's bytes on the nodes then.
    pub(super) weighed: (u64, u64),
    /// The last day on which a chore failed, and the number of such days in a row.
    failed: (u64, u32),
    /// The seed of a sample that showed damage. The same sample is read until it is sound.
    pub(crate) damaged: Option<u64>,
    /// While chores are unfinished: when they began, or last made progress.
    pub(super) advanced_ms: Option<u64>,
}

/// This computer will thin out the backups of another, on which nobody has asked for that.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Adoption {
    /// The other computer's name.
    pub name: String,
    /// Since when some of its backups would go, in milliseconds since 1970.
    pub found_ms: u64,
    /// The id of one of its devices.
    pub(crate) device: String,
    /// When the member heard of it.
    pub(crate) told_ms: Option<u64>,
}

impl Adoption {
    /// The earliest time at which thinning begins.
    #[must_use]
    pub fn begins_ms(&self, now_ms: u64) -> u64 {
        self.told_ms.unwrap_or(now_ms).saturating_add(NOTICE_MS)
    }
}

/// When this computer first saw each backup of the others. No guest can forge those times.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Sightings {
    /// When it began to look.
    pub(super) since_ms: Option<u64>,
    seen_ms: BTreeMap<String, u64>,
}

impl Sightings {
    /// The key names the signer, which the id does not.
    fn name(listed: &ListedSnapshot) -> String {
        blake3::hash(&listed.key).to_hex()[..16].into()
    }

    pub(super) fn seen_ms(&self, listed: &ListedSnapshot) -> Option<u64> {
        self.seen_ms.get(&Self::name(listed)).copied()
    }

    pub(super) fn add(&mut self, listed: &ListedSnapshot, now_ms: u64) {
        self.seen_ms.insert(Self::name(listed), now_ms);
    }

    pub(super) fn keep_only<'a>(&mut self, snapshots: impl IntoIterator<Item = &'a ListedSnapshot>) {
        let names = BTreeSet::from_iter(snapshots.into_iter().map(Self::name));
        self.seen_ms.retain(|name, _| names.contains(name));
    }
}

impl Chores {
    /// Why they need a person, if they do.
    #[must_use]
    pub fn trouble(&self) -> Option<&'static str> {
        let damaged = self.damaged.map(|_| "Some data came back damaged: run 'potluck check --read-data'.");
        let clock = "This computer's clock differs from the other machines' by more than a day. Until it is set, no old backup is thinned out.";
        damaged
            .or(self.true_ms.map(|_| clock))
            .or(self.is_stuck().then_some("Thinning or checking has failed for two weeks."))
    }

    pub(crate) fn is_stuck(&self) -> bool {
        self.failed.1 >= STUCK_DAYS
    }

    /// The last large loss, if it was found within so many days: when that was, and how its files come back.
    #[must_use]
    pub fn last_loss(&self, days: u64, now_ms: u64) -> Option<(u64, String)> {
        let news = LargeLoss::describe(&self.shrunk, days, self.true_ms.unwrap_or(now_ms))?;
        Some((news.found_ms, format!("{}. {}", news.text, news.advice)))
    }

    /// The computers whose thinning waits for a notice, or for the 30 days after it.
    #[must_use]
    pub fn adoptions(&self) -> &[Adoption] {
        &self.adoptions
    }

    /// Notes that the member has heard of the adoptions that were found up to `event_ms`.
    pub fn note_adoption_notice(&mut self, event_ms: u64, now_ms: u64) {
        for adoption in self.adoptions.iter_mut().filter(|it| it.found_ms <= event_ms) {
            adoption.told_ms.get_or_insert(now_ms);
        }
    }

    /// Notes that a run's chores begin. Save this at once: a run that is killed then counts as unfinished.
    pub fn begin(&mut self, now_ms: u64) {
        self.advanced_ms.get_or_insert(now_ms);
    }

    /// Notes that a run has shown progress in the step with this name, even if it was killed later.
    pub fn note_progress(&mut self, step: &str, now_ms: u64) {
        if [MENDING, CHECKING, PRUNING].contains(&step) {
            self.advanced_ms = self.advanced_ms.map(|_| now_ms);
        }
    }

    /// For how many milliseconds they have been unfinished without progress, if that is too long.
    pub(crate) fn stalled_ms(&self, now_ms: u64) -> Option<u64> {
        Some(now_ms.saturating_sub(self.advanced_ms?)).filter(|ms| *ms >= STALLED_MS)
    }

    /// Notes that the member has heard that vanished files will go early.
    pub fn note_warning(&mut self, now_ms: u64) {
        self.warned_ms = self.crowded_ms.and(self.warned_ms.or(Some(now_ms)));
    }

    /// Notes whether a run's chores have all gone well.
    pub fn note(&mut self, went_well: bool, now_ms: u64) {
        let day = now_ms / DAY_MS;
        let (last, days) = self.failed;
        self.failed = if went_well { (0, 0) } else { (day, days.saturating_add((day != last).into())) };
    }
}
