//! The problems that a member has seen and put away on this computer. One that changes the answer cannot be dismissed.

use std::collections::BTreeMap;
use std::io;

use potluck_proto::id::Digest;
use serde::{Deserialize, Serialize};

use super::policy::Effect;
use super::problem::Problem;
use crate::local::home::VaultFolder;
use crate::local::state_file::StateFile;
use crate::nightly::DAY_MS;

/// A problem that lasts comes back after this time, or after that of its reminder if that is longer.
const RETURNS_MS: u64 = 31 * DAY_MS;

/// An event, such as a loss, stays dismissed for so long.
const KEPT_MS: u64 = 400 * DAY_MS;

/// When each was dismissed, by its token.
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

    /// Dismisses the problem that has this token as its `dismissal`.
    pub fn add(vault: &VaultFolder, token: &str, now_ms: u64) -> io::Result<()> {
        let token = token.parse::<Digest>().map_err(io::Error::other)?;
        vault.change_state(|Self(all)| {
            all.retain(|_, ms| now_ms.abs_diff(*ms) < KEPT_MS);
            all.insert(token.to_string(), now_ms);
        })
    }

    /// Gives each problem its token, and takes the dismissed ones out. A new event has a new token.
    pub(super) fn apply(&self, problems: &mut Vec<Problem>, now_ms: u64) {
        problems.retain_mut(|problem| {
            let policy = problem.kind.policy();
            let name = format!("{} {} {}", policy.name, problem.event, problem.subject);
            problem.dismissal = (problem.effect == Effect::None).then(|| Digest::of(name.as_bytes()).to_string());
            let lasts_ms = if problem.event == 0 { RETURNS_MS.max(policy.reminder_ms) } else { KEPT_MS };
            let dismissed_ms = problem.dismissal.as_ref().and_then(|token| self.0.get(token));
            dismissed_ms.is_none_or(|ms| now_ms.abs_diff(*ms) >= lasts_ms)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::super::policy::ProblemKind::{Failed, Room, Shrunk};
    use super::super::problem::Witness;
    use super::*;

    #[test]
    fn a_new_event_and_a_lasting_problem_come_back_and_a_failure_never_goes() {
        let left = |dismissals: &Dismissals, loss, now_ms| {
            let new = |kind| Problem::new(kind, String::new(), Witness::Computer, 0, None);
            let mut all = Vec::from([Failed, Room, Shrunk].map(new));
            all[2].event(loss);
            dismissals.apply(&mut all, now_ms);
            all
        };
        let tokens = left(&Dismissals::default(), 1, 0).into_iter().filter_map(|problem| problem.dismissal);
        let dismissals = Dismissals(tokens.map(|token| (token, 0)).collect());
        for (loss, now_ms, kinds) in
            [(1, 0, &[Failed][..]), (2, 0, &[Failed, Shrunk]), (1, RETURNS_MS, &[Failed, Room])]
        {
            assert_eq!(Vec::from_iter(left(&dismissals, loss, now_ms).iter().map(|it| it.kind)), kinds);
        }
    }
}
