//! The health rules, which turn facts into problems. Each rule is a pure function that adds to a `ProblemList`: it
//! reads no file, no network and no clock. To add a problem, add its kind to `policy` and `summary`, and a rule to
//! `RULES`.

mod backups;
mod club;
mod computers;
mod reminders;
mod stored;
mod upkeep;

use std::time::Duration;

use potluck_proto::time_units::DAY_MS;

use super::facts::Status;
use super::policy::{OVERDUE_MS, ProblemKind};
use super::problem::{Problem, Witness};
use crate::human;
use crate::local::home::{DEFAULT_VAULT, VaultFolder};
use crate::message::Remedy;

type Rule = fn(&Status, &mut ProblemList<'_>);

/// The rules in the order in which they run, each with the source of the facts that it reads.
const RULES: [(Witness, Rule); 26] = [
    (Witness::Computer, backups::scheduled),
    (Witness::Computer, backups::gaps),
    (Witness::Computer, backups::remarks),
    (Witness::Computer, backups::mounts),
    (Witness::Computer, backups::other_writers),
    (Witness::Computer, computers::succession),
    (Witness::Computer, computers::recovered),
    (Witness::Computer, upkeep::chores),
    (Witness::Computer, reminders::own),
    (Witness::Nodes, stored::verdict),
    (Witness::Nodes, club::own_node),
    (Witness::Vault, stored::state),
    (Witness::Vault, stored::room),
    (Witness::Vault, computers::all),
    (Witness::Vault, computers::unsaved),
    (Witness::Vault, backups::new_folders),
    (Witness::Vault, backups::conflicts),
    (Witness::Vault, reminders::club),
    (Witness::Vault, club::redundancy),
    (Witness::Vault, club::own_disks),
    (Witness::Vault, club::machines),
    (Witness::Vault, club::thefts),
    (Witness::Vault, club::absences),
    (Witness::Vault, club::room_loss),
    (Witness::Vault, club::members),
    (Witness::History, stored::theft),
];

impl Status {
    /// Returns all problems, worst first.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem> {
        let mut list = ProblemList { facts: self, witness: Witness::Computer, problems: Vec::new() };
        for (witness, rule) in RULES {
            list.witness = witness;
            rule(self, &mut list);
        }

        // A replaced computer is expected to make no backups and to lose its key. Only the vault's problems remain.
        if let Some(retired) = &self.local.lineage.retired {
            let is_of_vault = |kind| kind <= ProblemKind::Emptied && kind != ProblemKind::Unknown;
            // The new computer receives an altered file as it is, and cannot detect the alteration.
            list.problems.retain(|problem| is_of_vault(problem.kind) || problem.kind == ProblemKind::Altered);
            list.witness = Witness::Computer;
            list.add(ProblemKind::Replaced, format!("{:?} has replaced this computer", retired.successor))
                .plainly(format!("{} has replaced this computer.", human::name(retired.successor.as_bytes())))
                .since(retired.since_ms)
                .advise("What you change here is not backed up. If this computer gives space, let the new one give space first.")
                .offer(Remedy::Leave);
        }

        if self.outlook.governs {
            for problem in &mut list.problems {
                if matches!(problem.remedy, Remedy::ChooseScheme { .. }) {
                    problem.labelled("Choose safety or room");
                }
            }
        }
        self.local.dismissals.apply(&mut list.problems, self.now_ms);
        list.problems.sort_by_key(|problem| problem.kind);
        list.problems
    }
}

/// The problems that the rules have found so far.
struct ProblemList<'a> {
    facts: &'a Status,
    /// The fact source of the running rule.
    witness: Witness,
    problems: Vec<Problem>,
}

impl ProblemList<'_> {
    fn add(&mut self, kind: ProblemKind, text: impl Into<String>) -> &mut Problem {
        let since_ms = self.facts.local.first_seen_ms.get(&kind).copied().unwrap_or(self.facts.now_ms);
        let vault = self.facts.vault.as_ref().map(VaultFolder::name).filter(|name| *name != DEFAULT_VAULT);
        let at = self.problems.len();
        self.problems.push(Problem::new(kind, text.into(), self.witness, since_ms, vault));
        &mut self.problems[at]
    }

    fn has(&self, kinds: &[ProblemKind]) -> bool {
        self.problems.iter().any(|problem| kinds.contains(&problem.kind))
    }
}

/// Formats a duration as whole days, for the web UI.
fn days(ms: u64) -> String {
    human::count(ms / DAY_MS, "day")
}

/// Returns the formatted time since `last_ms` if a backup is overdue, which is after `OVERDUE_MS` plus `grace_ms`.
fn overdue(last_ms: u64, grace_ms: u64, now_ms: u64) -> Option<String> {
    let age = now_ms.saturating_sub(last_ms);
    (age > OVERDUE_MS + grace_ms).then(|| human::span(Duration::from_millis(age)))
}
