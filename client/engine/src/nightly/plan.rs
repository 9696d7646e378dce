//! Decides whether each step of a scheduled run (backup, forget, prune and so on) is executed or skipped, given how the
//! earlier steps have ended. It is a pure function, which `RunTracker::try_begin` calls before each step.
//!
//! A *profile* is the file that describes the run. `Before` and `After` are its shell commands, `Maintenance` is the
//! agent's automatic maintenance, `Recover` restores a lost computer's files, and `Recode` stores old data again with
//! the current scheme.

use super::{FinishedStep, RunOutcome, StepKind};
use crate::exit::ExitCode;

/// The facts that the decision about a step depends on.
#[derive(Debug, Clone, Copy, Default)]
pub struct StepFacts {
    /// The profile or the vault has something for the step to do.
    pub has_work: bool,
    /// Every device key on this computer needs a passphrase, so none can be used unattended.
    pub lacks_key: bool,
    /// A lost computer's files are still being recovered.
    pub is_recovering: bool,
}

/// Why a step does not run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SkipReason {
    /// The profile's `before` command has failed, so a backup might store stale files.
    BeforeCommandFailed,
    /// After a failed backup, the old snapshots may be the only copy.
    BackupFailed,
    /// A signal has stopped a step.
    Interrupted,
    /// A backup had no space for some files, so no snapshot is forgotten. A prune still runs, as it may free space.
    OutOfSpace,
    /// The step has nothing to do.
    NoWork,
    /// A recovery must finish first. Otherwise a backup without the recovered files would become the latest.
    Recovering,
    /// The step is automatic, and an earlier step has had a problem.
    EarlierStepFailed,
    /// The step needs a passphrase, and the run is unattended. This is the only reason that needs the user's help.
    NeedsPassphrase,
}

/// Decides whether a step runs after the steps that are `done`. The first matching rule applies.
///
/// A step without work is always skipped. `Maintenance` has rules of its own. For the other steps:
///
/// | what happened earlier | `After` | `Backup` | any other step |
/// |---|---|---|---|
/// | `Recover` failed | skipped | skipped | skipped |
/// | a signal stopped a step | runs | skipped | skipped |
/// | `Before` failed | skipped | skipped | skipped |
/// | a `Backup` failed | runs | runs | skipped |
///
/// `Forget` is also skipped if a backup ran out of space, and `Recode` if any step has failed.
pub(super) fn decide(kind: StepKind, facts: StepFacts, done: &[FinishedStep]) -> Result<(), SkipReason> {
    use StepKind::{After, Backup, Before, Forget, Maintenance, Recode, Recover};
    let has_ended_with = |code| done.iter().any(|done| done.result.code == code);
    // A step has failed if it has not completed its work. One that has completed may still have a nonzero exit code.
    let has_failed = |kind| done.iter().any(|done| done.step.kind == kind && !done.result.is_finished);
    match kind {
        _ if !facts.has_work => Err(SkipReason::NoWork),
        // The `After` command cleans up, so a signal does not skip it.
        _ if has_ended_with(ExitCode::Interrupted) && kind != After => Err(SkipReason::Interrupted),

        Maintenance if facts.lacks_key => Err(SkipReason::NeedsPassphrase),
        Maintenance if facts.is_recovering => Err(SkipReason::Recovering),
        Maintenance if has_ended_with(ExitCode::Damaged) || RunOutcome::of(done) == RunOutcome::NodesUnavailable => {
            Err(SkipReason::EarlierStepFailed)
        }
        // It runs even after a failed backup. It then applies no retention, but its prune may free needed space.
        Maintenance => Ok(()),

        _ if has_failed(Recover) => Err(SkipReason::Recovering),
        // This precedes the next rule, so that `After` also cleans up after an interrupted `Before`.
        After if has_ended_with(ExitCode::Interrupted) => Ok(()),
        _ if has_failed(Before) => Err(SkipReason::BeforeCommandFailed),
        Backup | After => Ok(()),
        _ if has_failed(Backup) => Err(SkipReason::BackupFailed),
        Forget if done.iter().any(|done| done.result.is_out_of_space()) => Err(SkipReason::OutOfSpace),
        Recode if done.iter().any(|done| !done.result.is_finished) => Err(SkipReason::EarlierStepFailed),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::StepKind::{After, Backup, Before, Check, Forget, Maintenance, Prune, Recode, Recover};
    use super::*;
    use crate::nightly::{StepId, StepResult};

    #[test]
    fn each_ending_lets_only_the_harmless_steps_follow() {
        let all = [Backup, Forget, Prune, Recode, After, Maintenance];
        let crowded = StepResult { is_finished: true, ..StepResult::of(ExitCode::Fault) };
        for (kind, result, expected) in [
            (Backup, StepResult::of(ExitCode::LeftOut), &all[..]),
            (Backup, crowded, &[Backup, Prune, Recode, After, Maintenance]),
            (Backup, StepResult::of(ExitCode::Missing), &[Backup, After, Maintenance]),
            (Backup, StepResult::of(ExitCode::Unavailable), &[Backup, After]),
            (Backup, StepResult::of(ExitCode::Interrupted), &[After]),
            (Before, StepResult::of(ExitCode::Fault), &[Maintenance]),
            (Before, StepResult::of(ExitCode::Interrupted), &[After]),
            (Recover, StepResult::of(ExitCode::Unavailable), &[]),
            (Check, StepResult::of(ExitCode::Damaged), &[Backup, Forget, Prune, After]),
        ] {
            let done = [FinishedStep { step: StepId { kind, number: 1 }, result, took: Default::default() }];
            let facts = StepFacts { has_work: true, ..StepFacts::default() };
            let due = Vec::from_iter(all.into_iter().filter(|next| decide(*next, facts, &done).is_ok()));
            assert_eq!(due, expected, "after {done:?}");
        }
    }
}
