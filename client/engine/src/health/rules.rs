//! Turns facts into problems. Nothing here reads a file, asks a node or looks at a clock.

mod backups;
mod club;
mod computers;
mod reminders;
mod stored;
mod upkeep;

use std::time::Duration;

use super::facts::Status;
use super::policy::{OVERDUE_MS, ProblemKind};
use super::problem::{Problem, Witness};
use crate::human;
use crate::local::home::{DEFAULT_VAULT, VaultFolder};
use crate::message::Remedy;
use crate::nightly::DAY_MS;

type Rule = fn(&Status, &mut ProblemList<'_>);

/// Each rule, with the witness whose facts it reads.
const RULES: [(Witness, Rule); 24] = [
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
    (Witness::Vault, club::machines),
    (Witness::Vault, club::thefts),
    (Witness::Vault, club::absences),
    (Witness::Vault, club::room_loss),
    (Witness::Vault, club::members),
    (Witness::History, stored::theft),
];

impl Status {
    /// All that is wrong, the worst first.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem> {
        let mut list = ProblemList { facts: self, witness: Witness::Computer, problems: Vec::new() };
        for (witness, rule) in RULES {
            list.witness = witness;
            rule(self, &mut list);
        }
        // A replaced computer makes no backups and soon has no key, and that is no fault. Only the vault still matters.
        if let Some(retired) = &self.local.lineage.retired {
            let is_of_vault = |kind| kind <= ProblemKind::Emptied && kind != ProblemKind::Unknown;
            // The successor gets an altered file as it is, and cannot tell.
            list.problems.retain(|it| is_of_vault(it.kind) || it.kind == ProblemKind::Altered);
            list.witness = Witness::Computer;
            list.add(ProblemKind::Replaced, format!("{:?} has replaced this computer", retired.successor))
                .plainly(format!("{} has replaced this computer.", human::name(retired.successor.as_bytes())))
                .since(retired.since_ms)
                .advise("What you change here is not backed up. If this computer gives space, let the new one give space first.")
                .offer(Remedy::Leave);
        }
        let is_a_choice = |problem: &&mut Problem| matches!(problem.remedy, Remedy::ChooseScheme { .. });
        for problem in list.problems.iter_mut().filter(is_a_choice).filter(|_| self.outlook.governs) {
            problem.labelled("Choose safety or room");
        }
        self.local.dismissals.apply(&mut list.problems, self.now_ms);
        list.problems.sort_by_key(|problem| problem.kind);
        list.problems
    }
}

struct ProblemList<'a> {
    facts: &'a Status,
    /// That of the rule which runs.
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

/// A time of days, for the page.
fn days(ms: u64) -> String {
    human::count(ms / DAY_MS, "day")
}

/// The one rule for "overdue": the time since `last_ms` in words, if a backup should have followed. Some backups get
/// `grace_ms` more.
fn overdue(last_ms: u64, grace_ms: u64, now_ms: u64) -> Option<String> {
    let age = now_ms.saturating_sub(last_ms);
    (age > OVERDUE_MS + grace_ms).then(|| human::span(Duration::from_millis(age)))
}
