//! `potluck status`: whether the data is safe, the last backup, the free space and pending work, on one screen.
//!
//! The engine's `HealthStatus` is filled in two steps: first from this computer's own files, mounts and timers, then
//! from the cluster. If the second step fails, what is known is still printed, followed by the error. The agent's
//! health check uses the same steps. A member's *share* is the space that they may use, in return for what they offer.

mod backups;
mod brief;
mod displaced;

use std::cmp::Reverse;
use std::time::Duration;

use clap::Args;
use potluck_engine::health::{Effect, HealthStatus, LocalFacts, NodeReports, NotificationState, ProblemKind};
use potluck_engine::local::home::VaultFolder;
use potluck_engine::nightly::{self, AgentFile, AgentSettings};
use potluck_engine::session::Session;
use potluck_engine::{ExitCode, human};
use potluck_proto::capacity::shares::MemberAccount;
use serde_json::json;

use super::cluster::reports::{StatusOptions, through_node};
use super::cluster::verdict;
use super::context::CommandContext;
use super::failure;
use super::terminal::table::{Cell, Table};
use crate::system::agent_report::AgentReport;
use crate::system::gateway::GatewayStatus;
use crate::system::{copies, scheduled};

/// The most members in the table of shares. JSON has all.
const MAX_SHOWN_ACCOUNTS: usize = 12;

/// The most gaps that are listed.
const MAX_SHOWN_GAPS: usize = 4;

#[derive(Debug, Args)]
#[command(after_help = verdict::EXIT_CODES)]
pub(super) struct StatusArgs {
    /// Also show the odds, the guard against theft and the members' shares. Default if the output is no terminal
    #[arg(long, short)]
    all: bool,
    #[command(flatten)]
    pub(super) source: StatusOptions,
}

pub(super) async fn status(context: &CommandContext<'_>, args: &StatusArgs) -> anyhow::Result<ExitCode> {
    let screen = context.screen;
    let mut status = HealthStatus::default();
    let query_result = if let Some(data) = args.source.node_folder(context)? {
        through_node(screen, &data).await.map(|reports| status.reports = Some(reports))
    } else {
        status = local_status(context, &context.folder()?).await;
        status.local.has_queried_cluster = true;
        query_cluster(context, context.open(), &mut status).await
    };
    status.now_ms = (context.environment.clock)();
    check_local_node(context, &mut status);
    let error = query_result.as_ref().err().map(failure::text);
    let agent = status.vault.as_ref().and_then(|vault| AgentReport::of(vault, status.now_ms).ok()?);
    if screen.json {
        let mut object = json!(status);
        object["agent"] = json!(agent.as_ref().map(AgentReport::to_json));
        object["gateway"] = json!(status.vault.as_ref().and_then(GatewayStatus::of));
        object["copies"] = json!(status.vault.as_ref().map(|vault| copies::objects(vault, status.now_ms)));
        object["moved_aside"] = json!(status.vault.as_ref().map(displaced::objects));
        object["error"] = json!(error);
        screen.object(&object)?;
    } else if screen.is_interactive() && !args.all && status.vault.is_some() {
        verdict::print(screen, &status.vault_verdict(), &[brief::table(&status, agent.as_ref())])?;
    } else {
        let mut tables = vec![table(&status, agent.as_ref())];
        tables.extend(shares(&status));
        verdict::print(screen, &status.vault_verdict(), &tables)?;
    }

    let code = status.exit_code(query_result.as_ref().err().map(failure::exit_code));
    if let Some(error) = error {
        screen.error(&error, code);
    }
    Ok(code)
}

/// Collects what this computer knows about a vault without contacting the cluster.
pub(super) async fn local_status(context: &CommandContext<'_>, vault: &VaultFolder) -> HealthStatus {
    let now_ms = (context.environment.clock)();
    let mut status = HealthStatus::from_local_facts(LocalFacts::of(vault), now_ms);
    status.local.first_seen_ms = NotificationState::read(vault).first_seen_ms();
    let activity = AgentReport::of(vault, now_ms).ok().flatten().and_then(|report| report.activity).unwrap_or_default();
    status.local.hold_reason = activity.waits_for;
    status.local.is_working = activity.working;
    let staged = super::mount::staged::waits(context.screen, vault).await;
    status.is_staging_stuck = staged.iter().any(|(_, is_stuck)| *is_stuck);
    status.pending_vault_work = staged.into_iter().map(|(line, _)| line).collect();
    status.is_gateway_down = GatewayStatus::of(vault).is_some_and(|serving| serving.is_down());
    let applies_retention = AgentSettings::read(vault).ok().flatten().is_some_and(|it| it.enabled && it.thin);
    status.applies_retention = applies_retention && vault.needs_passphrase().ok() == Some(Some(false));
    status.scheduled =
        scheduled::of(vault, &context.environment, super::profile::validation_error, &mut status.pending_vault_work)
            .await;
    status.vault = Some(vault.clone());
    status
}

/// Opens a session, and adds the state of the cluster and the vault to `status`.
async fn query_cluster(
    context: &CommandContext<'_>,
    open: impl Future<Output = anyhow::Result<Session>>,
    status: &mut HealthStatus,
) -> anyhow::Result<()> {
    let session = open.await?;
    let query_result = status.gather(&session, context.screen).await;
    session.close().await;
    Ok(query_result?)
}

/// Collects the status for the agent, without prompting. If a part cannot be determined, the verdict says so.
/// `patience` limits the search for signs of a theft.
pub(super) async fn unattended(
    context: &CommandContext<'_>,
    patience: Option<Duration>,
) -> anyhow::Result<HealthStatus> {
    let vault = context.folder()?;
    let mut status = local_status(context, &vault).await;
    status.theft_search_timeout = patience;
    status.local.has_queried_cluster = !nightly::lacks_key(&vault);
    let open = async { Ok(Session::open(&context.environment, nightly::unattended_key_folder(&vault)?, None).await?) };
    if let Err(why) = query_cluster(context, open, &mut status).await {
        context.screen.warn(failure::text(&why));
    }
    check_local_node(context, &mut status);
    Ok(status)
}

/// Adds a problem to `status` if this computer's own node is not running.
fn check_local_node(context: &CommandContext<'_>, status: &mut HealthStatus) {
    if status.may_miss_a_node() {
        super::local_system::note_absent_node(context, status);
    }
}

/// Returns the full table, for `--all` and for output that is no terminal.
fn table(status: &HealthStatus, agent: Option<&AgentReport>) -> Table {
    let now_ms = status.now_ms;
    let mut table = Table::new(0, &[]);
    table.labelled_row("vault", status.vault.as_ref().map_or("none: this is the view of a node", VaultFolder::name));
    if let Some(backups) = &status.backups {
        backups::add_to(backups, &mut table, now_ms);
    } else if status.vault.is_some() {
        table.labelled_row("last backup", "not known just now: try 'potluck snapshots'");
    }
    if let Some(ms) = status.changed_ms().filter(|_| status.last_backup().is_none()) {
        table.labelled_row(
            "last change",
            format!("{}, as far as this device has seen", backups::time_with_age(ms, now_ms)),
        );
    }
    let open = Vec::from_iter(status.own_backups.iter().flat_map(|computer| computer.gaps.open()));
    for gap in open.iter().take(MAX_SHOWN_GAPS) {
        table.labelled_row("gap", super::backups::gaps::format_gap(gap));
    }
    if open.len() > MAX_SHOWN_GAPS {
        table.labelled_row("", format!("and {} more: 'potluck gaps' lists all", open.len() - MAX_SHOWN_GAPS));
    }
    let accepted = status.own_backups.iter().flat_map(|computer| computer.gaps.all()).filter(|gap| gap.accepted);
    for gap in accepted.take(MAX_SHOWN_GAPS) {
        table.labelled_row("accepted gap", super::backups::gaps::format_gap(gap));
    }
    if let Some(agent) = agent {
        let last =
            agent.history().next().map(|(_, outcome, _)| format!(". Last: {} ('potluck agent log')", outcome.text()));
        table.labelled_row("agent", agent.describe() + &last.unwrap_or_default());
        for why in agent.undelivered().iter() {
            table.labelled_row("", format!("a notice is not delivered yet by {why}"));
        }
    }
    if let Some(serving) = status.vault.as_ref().and_then(GatewayStatus::of) {
        table.labelled_row("gateway", serving.text());
    }
    let backup_ms = status.last_backup().map(|last| last.snapshot.made_ms(now_ms));
    for line in status.vault.iter().flat_map(|vault| copies::lines(vault, backup_ms, now_ms)) {
        table.labelled_row("copy", line);
    }
    displaced::add_to(status, &mut table);
    add_history(status, &mut table);
    add_problems(status, &mut table);
    if let Some(reports) = &status.reports {
        add_cluster(status, &mut table, reports);
    }
    for wait in status.all_pending_work() {
        table.labelled_row("waiting", human::name(wait.as_bytes()));
    }
    table
}

/// Adds the rows on theft protection and on recently forgotten snapshots.
fn add_history(status: &HealthStatus, table: &mut Table) {
    if let Some(guard) = &status.theft_protection {
        table.labelled_row("theft", human::name(guard.text().as_bytes()));
        if !guard.is_search_complete && guard.grace_period_seconds > 0 && status.backups.is_some() {
            let what =
                if guard.unchecked.is_empty() { "large deletions".into() } else { guard.unchecked.join(" and ") };
            table.labelled_row("history", format!("not searched for {what} in time: 'potluck check' does that"));
        }
    }
    match status.forgotten_count {
        Some(0) => {}
        Some(count) => {
            let snapshots = human::count(count, "snapshot");
            table.labelled_row(
                "deleted",
                format!("{snapshots} in the last days: 'potluck undelete' may bring them back"),
            );
        }
        None if status.backups.is_some() => {
            table.labelled_row("deleted", "not known: 'potluck undelete' searches longer")
        }
        None => {}
    }
}

/// Adds a row for each problem except the leading one, which the verdict above the table already states.
fn add_problems(status: &HealthStatus, table: &mut Table) {
    let answer = status.vault_verdict();
    let problems = status.problems();
    let leading = status.leading_problem(&problems);
    for (_, problem) in problems.iter().enumerate().filter(|(at, _)| Some(*at) != leading) {
        let label = match problem.kind {
            // The row "stored data" covers these.
            ProblemKind::VerdictNo | ProblemKind::VerdictCareful | ProblemKind::VerdictUnknown => continue,
            ProblemKind::MassDeletionInVault => "MUCH IS GONE",
            ProblemKind::MassDeletionOnComputer => "files gone",
            ProblemKind::NodeJoined => "new machines",
            _ if problem.effect == Effect::None => "note",
            _ => "careful",
        };
        table.labelled_row(label, human::name(problem.terminal_text().as_bytes()));
    }
    if problems.iter().all(|problem| problem.kind != ProblemKind::NodeJoined)
        && let Some(text) = status.unvetted_nodes_line()
    {
        table.labelled_row("new machines", text);
    }
    // The overall answer includes local problems. Also show the nodes' verdict on this vault's stored data, and their
    // verdict on the whole cluster, where these differ.
    let stored = status.nodes_vault_verdict();
    let cluster_verdict = status.nodes_cluster_verdict();
    if answer != stored {
        table.labelled_row("stored data", status.verdict_line());
    }
    if cluster_verdict.answer != stored.answer {
        table.labelled_row(
            "others' data",
            Vec::from_iter([cluster_verdict.text].into_iter().chain(cluster_verdict.advice)).join(" "),
        );
    }
}

/// Names the nodes that publish their address on the DHT.
fn add_dht(status: &HealthStatus, table: &mut Table) {
    let machines = Vec::from_iter(status.nodes_on_dht()).join(", ");
    if !machines.is_empty() {
        table.labelled_row("published", format!("the address of {machines}, on BitTorrent's DHT"));
    }
}

/// Adds the rows on the nodes, the free space, and the estimated availability and durability.
fn add_cluster(status: &HealthStatus, table: &mut Table, reports: &NodeReports) {
    let states =
        reports.count_by_state().filter(|(_, count)| *count > 0).map(|(state, count)| format!("{count} {state}"));
    table.labelled_row(
        "machines",
        format!("{} ('potluck cluster status' lists them)", states.collect::<Vec<_>>().join(", ")),
    );
    if let [only] = reports.inviters[..]
        && reports.nodes.len() > 2
    {
        let only = reports.label(only);
        table
            .labelled_row("deputy", format!("none, so only {only} can invite ('potluck node doctor' there names one)"));
    }
    add_dht(status, table);
    let has_share = status.account().is_some_and(|account| account.share_bytes.is_some());
    let borrows = has_share && status.account().is_some_and(|account| account.allowed_bytes > account.share_bytes);
    // The free space is limited by the member's share or quota, or else by the nodes' disks.
    let (room, limit) = match status.free_quota().filter(|room| *room <= reports.free_capacity()) {
        Some(room) if borrows => (room, ", by your share and what you can borrow now".into()),
        Some(room) => (room, if has_share { ", by your share" } else { ", by this vault's quota" }.into()),
        None => {
            let limit = reports.capacity_limit().map(|limit| format!("; {}", human::name(limit.as_bytes())));
            (reports.free_capacity(), format!(" on the cluster{}", limit.unwrap_or_default()))
        }
    };
    table.labelled_row("room for files", format!("about {}{limit}", human::size(room)));
    if let Some(reclaimable) = status.reclaimable {
        table.labelled_row("", reclaimable.text());
    }
    let readable = human::percent(reports.durability.readable.min(0.9999));
    let loss = human::chance(reports.durability.yearly_loss);
    table.labelled_row("usual odds", format!("readable {readable} of the time; a loss within a year: {loss}"));
    let days = |ms: u64| human::count(ms.div_ceil(86_400_000), "day");
    let mut rebuilt = format!("a lost machine is rebuilt within {}", days(reports.durability.rebuild_ms));
    if reports.durability.replacement_ms > 0 {
        rebuilt += &format!(", with {} until somebody brings a new machine", days(reports.durability.replacement_ms));
    }
    let reread = reports.durability.scrub_ms.map(|ms| format!("; each disk is reread within {}", days(ms)));
    if reports.overview.members.len() > 1 {
        table.labelled_row("they assume", rebuilt + &reread.unwrap_or_default());
    }
}

/// Returns the table of how much space each member gives and uses, parity included, or `None` if there are no shares.
/// The user's own account comes first, then the largest.
fn shares(status: &HealthStatus) -> Option<Table> {
    let mut all: Vec<&MemberAccount> = status.reports.as_ref()?.shares.accounts().iter().collect();
    all.iter().find(|account| account.share_bytes.is_some())?;
    let own = status.account();
    all.sort_by_key(|account| (Some(*account) != own, Reverse(account.taken_bytes)));
    let mut table = Table::new(0, &[1, 2, 3, 4]);
    table.header(&["member", "gives", "takes", "share", "allowed now"]);
    for account in all.iter().take(MAX_SHOWN_ACCOUNTS) {
        let name = human::name(account.name.as_bytes()) + if Some(*account) == own { " (you)" } else { "" };
        let sizes = [Some(account.given_bytes), Some(account.taken_bytes), account.share_bytes];
        let sizes = sizes.map(|bytes| bytes.map(human::size).unwrap_or_default());
        let allowed = account.allowed_bytes.map_or("no limit".into(), human::size);
        table.row([name].into_iter().chain(sizes).chain([allowed]).map(Cell::from));
    }
    if all.len() > MAX_SHOWN_ACCOUNTS {
        table.row([Cell::from(format!("{} more", all.len() - MAX_SHOWN_ACCOUNTS))]);
    }
    Some(table)
}
