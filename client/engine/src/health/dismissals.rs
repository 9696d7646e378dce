//! Lets a member dismiss problems on this computer, for example with a button in the web UI. A problem that affects the
//! answer to "is the data safe?" cannot be dismissed.
//!
//! Each dismissal is stored as a *token*: a hash of the problem's kind, its subject, and its *event* number. That
//! number increases with each new occurrence of the problem, and is 0 for an ongoing condition.

use std::collections::BTreeMap;
use std::io;

use potluck_proto::id::Digest;
use potluck_proto::time_units::DAY_MS;
use serde::{Deserialize, Serialize};

use super::policy::Effect;
use super::problem::Problem;
use crate::local::home::VaultFolder;
use crate::local::state_file::StateFile;

/// An ongoing problem reappears after this time, or after its reminder interval if that is longer.
const ONGOING_DISMISSAL_MS: u64 = 31 * DAY_MS;

/// A one-time event, such as a loss, stays dismissed for this long.
const EVENT_DISMISSAL_MS: u64 = 400 * DAY_MS;

/// The time of each dismissal in milliseconds since 1970, by token.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Dismissals(BTreeMap<String, u64>);

impl StateFile for Dismissals {
    const NAME: &str = "dismissed.json";
    const IS_DECISION: bool = false;
}

impl Dismissals {
    pub(super) fn of(vault: &VaultFolder) -> Self {
        vault.read_state().unwrap_or_default()
    }

    /// Dismisses the problem whose `dismissal` field is `token`.
    pub fn add(vault: &VaultFolder, token: &str, now_ms: u64) -> io::Result<()> {
        let token = token.parse::<Digest>().map_err(io::Error::other)?;
        vault.change_state(|Self(all)| {
            all.retain(|_, ms| now_ms.abs_diff(*ms) < EVENT_DISMISSAL_MS);
            all.insert(token.to_string(), now_ms);
        })
    }

    /// Sets each problem's token, and removes the dismissed problems from the list. A new event has a new token.
    pub(super) fn apply(&self, problems: &mut Vec<Problem>, now_ms: u64) {
        problems.retain_mut(|problem| {
            let policy = problem.kind.policy();
            let name = format!("{} {} {}", policy.name, problem.event, problem.subject);
            problem.dismissal = (problem.effect == Effect::None).then(|| Digest::of(name.as_bytes()).to_string());
            let is_ongoing = problem.event == 0;
            let lasts_ms = if is_ongoing { ONGOING_DISMISSAL_MS.max(policy.reminder_ms) } else { EVENT_DISMISSAL_MS };
            let dismissed_ms = problem.dismissal.as_ref().and_then(|token| self.0.get(token));
            dismissed_ms.is_none_or(|ms| now_ms.abs_diff(*ms) >= lasts_ms)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::super::policy::ProblemKind::{BackupFailed, LowSpace, MassDeletionOnComputer};
    use super::super::problem::FactSource;
    use super::*;

    #[test]
    fn new_events_and_ongoing_problems_reappear_and_failures_cannot_be_dismissed() {
        let left = |dismissals: &Dismissals, loss, now_ms| {
            let new = |kind| Problem::new(kind, String::new(), FactSource::Computer, 0, None);
            let mut all = Vec::from([BackupFailed, LowSpace, MassDeletionOnComputer].map(new));
            all[2].event(loss);
            dismissals.apply(&mut all, now_ms);
            all
        };
        let tokens = left(&Dismissals::default(), 1, 0).into_iter().filter_map(|problem| problem.dismissal);
        let dismissals = Dismissals(tokens.map(|token| (token, 0)).collect());
        for (loss, now_ms, kinds) in [
            (1, 0, &[BackupFailed][..]),
            (2, 0, &[BackupFailed, MassDeletionOnComputer]),
            (1, ONGOING_DISMISSAL_MS, &[BackupFailed, LowSpace]),
        ] {
            assert_eq!(Vec::from_iter(left(&dismissals, loss, now_ms).iter().map(|problem| problem.kind)), kinds);
        }
    }
}
