//! The health rules, which turn facts into problems. Each rule is a pure function that adds to a `ProblemList`: it
//! reads no file, no network and no clock. To add a problem, add its kind to `policy` and `summary`, and a rule to
//! `RULES`.
//!
//! The *facts* are a `HealthStatus`. Each rule is listed with the *source* of its facts, such as this computer or the
//! nodes, because only a later check that reaches the same source can show that the problem is resolved.

mod backups;
mod cluster;
mod computers;
mod maintenance;
mod reminders;
mod stored;

use std::time::Duration;

use potluck_proto::time_units::DAY_MS;

use super::facts::HealthStatus;
use super::policy::{OVERDUE_MS, ProblemKind};
use super::problem::{FactSource, Problem};
use crate::human;
use crate::local::home::{DEFAULT_VAULT, VaultFolder};
use crate::message::Remedy;

type Rule = fn(&HealthStatus, &mut ProblemList<'_>);

/// The rules in the order in which they run, each with the source of the facts that it reads.
const RULES: [(FactSource, Rule); 26] = [
    (FactSource::Computer, backups::scheduled),
    (FactSource::Computer, backups::gaps),
    (FactSource::Computer, backups::remarks),
    (FactSource::Computer, backups::mounts),
    (FactSource::Computer, backups::other_writers),
    (FactSource::Computer, computers::succession),
    (FactSource::Computer, computers::recovered),
    (FactSource::Computer, maintenance::maintenance_steps),
    (FactSource::Computer, reminders::own_reminders),
    (FactSource::Nodes, stored::verdict),
    (FactSource::Nodes, cluster::own_node),
    (FactSource::Vault, stored::state),
    (FactSource::Vault, stored::low_space),
    (FactSource::Vault, computers::all),
    (FactSource::Vault, computers::unsaved),
    (FactSource::Vault, backups::new_folders),
    (FactSource::Vault, backups::conflicts),
    (FactSource::Vault, reminders::cluster_news),
    (FactSource::Vault, cluster::redundancy),
    (FactSource::Vault, cluster::own_disks),
    (FactSource::Vault, cluster::nodes),
    (FactSource::Vault, cluster::thefts),
    (FactSource::Vault, cluster::absences),
    (FactSource::Vault, cluster::capacity_drop),
    (FactSource::Vault, cluster::members),
    (FactSource::History, stored::theft),
];

impl HealthStatus {
    /// Returns all problems, worst first.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem> {
        let mut list = ProblemList { facts: self, witness: FactSource::Computer, problems: Vec::new() };
        for (witness, rule) in RULES {
            list.witness = witness;
            rule(self, &mut list);
        }

        // If another computer has replaced this one, it is expected to make no backups and to lose its key. So keep
        // only the problems of the vault itself, which are the most serious kinds, up to `Emptied`, except for
        // `Unknown`.
        if let Some(retired) = &self.local.lineage.retired {
            let is_of_vault = |kind| kind <= ProblemKind::Emptied && kind != ProblemKind::Unknown;
            // Keep `Altered` too: the new computer gets a possibly damaged file as it is, and cannot detect the damage.
            list.problems.retain(|problem| is_of_vault(problem.kind) || problem.kind == ProblemKind::Altered);
            list.witness = FactSource::Computer;
            list.add(ProblemKind::Replaced, format!("{:?} has replaced this computer", retired.successor))
                .ui_headline(format!("{} has replaced this computer.", human::name(retired.successor.as_bytes())))
                .since(retired.since_ms)
                .advise("What you change here is not backed up. If this computer gives space, let the new one give space first.")
                .offer(Remedy::Leave);
        }

        // The member with the cluster key can change the scheme directly, and gets another label for that remedy.
        if self.outlook.is_operator {
            for problem in &mut list.problems {
                if matches!(problem.remedy, Remedy::ChooseScheme { .. }) {
                    problem.remedy_label("Choose safety or room");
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
    facts: &'a HealthStatus,
    /// The fact source of the running rule.
    witness: FactSource,
    problems: Vec<Problem>,
}

impl ProblemList<'_> {
    /// Adds a problem with this text for the terminal, and returns it for the builder methods.
    fn add(&mut self, kind: ProblemKind, text: impl Into<String>) -> &mut Problem {
        let since_ms = self.facts.local.first_seen_ms.get(&kind).copied().unwrap_or(self.facts.now_ms);
        let vault = self.facts.vault.as_ref().map(VaultFolder::name).filter(|name| *name != DEFAULT_VAULT);
        let at = self.problems.len();
        self.problems.push(Problem::new(kind, text.into(), self.witness, since_ms, vault));
        &mut self.problems[at]
    }

    /// Whether an earlier rule has added a problem of one of these kinds.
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
