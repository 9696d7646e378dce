//! The short form of `potluck status`, which is the default at a terminal. It has the same facts as the web UI's
//! overview. A healthy status fits in 12 lines of 100 columns.

use potluck_engine::health::{Effect, HealthStatus, ProblemKind, SpaceUsage};
use potluck_engine::human;
use potluck_proto::notification::Urgency;
use potluck_proto::verdict::{MemberState, SafetyAnswer};

use super::backups::time_with_age;
use crate::cli::terminal::table::{Cell, Table};
use crate::system::agent_report::AgentReport;
use crate::system::copies;

pub(super) fn table(status: &HealthStatus, agent: Option<&AgentReport>) -> Table {
    let mut table = Table::new(0, &[]);
    table.labelled_row("last backup", Cell::shrinkable(last_backup(status)));
    if let Some(agent) = agent {
        table.labelled_row("Potluck", agent.describe());
        for why in agent.undelivered().iter() {
            table.labelled_row("", format!("a notice is not delivered yet by {why}"));
        }
    }
    let backup_ms = status.last_backup().map(|last| last.snapshot.made_ms(status.now_ms));
    for line in status.vault.iter().flat_map(|vault| copies::lines(vault, backup_ms, status.now_ms)) {
        table.labelled_row("copy", line);
    }
    super::displaced::add_to(status, &mut table);
    if let Some(room) = status.space_usage() {
        table.labelled_row("room", self::room(room));
    }
    if let Some(reports) = &status.reports {
        let count =
            |states: &[MemberState]| reports.overview.members.iter().filter(|it| states.contains(&it.state)).count();
        let on = count(&[MemberState::Up, MemberState::Full, MemberState::Leaving]);
        table.labelled_row(
            "machines",
            format!("{on} of {} are on", on + count(&[MemberState::Away, MemberState::Excluded])),
        );
    }
    super::add_dht(status, &mut table);
    add_problems(status, &mut table);
    for wait in status.all_pending_work() {
        table.labelled_row("waiting", human::name(wait.as_bytes()));
    }
    table.labelled_row("more", "'potluck status --all'");
    table
}

fn last_backup(status: &HealthStatus) -> String {
    match status.last_backup().map(|last| &last.snapshot) {
        Some(last) => format!(
            "{}, {} of {}{}",
            time_with_age(last.time_ms, status.now_ms),
            human::size(last.size()),
            human::name(last.host.as_bytes()),
            if last.complete { "" } else { ", not finished" }
        ),
        None if status.backups.is_some() => "none yet".into(),
        None => "not known just now".into(),
    }
}

/// Formats the used space, the guaranteed free space, and what can be borrowed from other members' shares.
fn room(SpaceUsage { used, guaranteed_free, borrowable, .. }: SpaceUsage) -> String {
    let used = used.map(|bytes| format!("{} used, ", human::size(bytes))).unwrap_or_default();
    let loan =
        if borrowable > 0 { format!(", and {} that you can borrow", human::size(borrowable)) } else { String::new() };
    format!("{used}{} left{loan}", human::size(guaranteed_free))
}

/// Adds a row for each problem except the leading one, which the verdict above the table already states.
fn add_problems(status: &HealthStatus, table: &mut Table) {
    let problems = status.problems();
    let leading = status.leading_problem(&problems);
    for (_, problem) in problems.iter().enumerate().filter(|(at, _)| Some(*at) != leading) {
        let is_informational = problem.effect == Effect::None && problem.kind.policy().urgency == Urgency::Normal;
        let (label, line) = match problem.kind {
            ProblemKind::MassDeletionInVault => ("MUCH IS GONE", problem.terminal_text()),
            _ if is_informational => ("note", problem.headline_with_command()),
            _ => ("careful", problem.terminal_text()),
        };
        table.labelled_row(label, human::name(line.as_bytes()));
    }
    let cluster_verdict = status.nodes_cluster_verdict();
    if status.nodes_vault_verdict().answer == SafetyAnswer::Yes && cluster_verdict.answer != SafetyAnswer::Yes {
        table.labelled_row("others' data", cluster_verdict.text);
    }
}
