//! The command `potluck recover`, which restores a lost computer's files and settings from the recovery phrase.
//!
//! The setup wizard plans the recovery, and the agent restores the files. This command then shows the agent's progress.
//!
//! With `--from`, files come from a *copy*, a replica of the vault in a local folder. A recovery is *provisional* while
//! a newer backup of the lost computer may still appear.

mod from_copy;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use potluck_engine::cluster::address::NodeAddress;
use potluck_engine::local::copies::RegisteredCopies;
use potluck_engine::local::home::{VaultFolder, expanded};
use potluck_engine::nightly::RunOutcome;
use potluck_engine::recovery::{Recovery, RecoveryPlan};
use potluck_engine::{ExitCode, dates, human};
use potluck_proto::text::same_name;

use super::terminal_prompter::TerminalPrompter;
use super::{finish_setup, needs_terminal, read_cluster_key, switch};
use crate::cli::context::CommandContext;
use crate::cli::context::from::SourceFolders;
use crate::cli::failure::{UncertainError, UsageError};
use crate::cli::local_system::host_context;
use crate::cli::options::CommonOptions;
use crate::cli::terminal::meter::ProgressMeter;
use crate::cli::terminal::prompt;
use crate::cli::{open, signalled};
use crate::operations::setup;
use crate::operations::setup::{RecoveryOptions, SetupMode, SetupOptions};
use crate::system::agent_folder::AgentFolder;
use crate::system::agent_report::{AgentReport, recovery_object};

/// The time between two polls of the agent's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
#[command(
    after_help = "Nothing on this computer is overwritten. The agent brings the files back, also after Ctrl-C or a \
restart, and backs up once they are here. Run this again to see how far it is.\n\
If the lost computer gave space, the club is told, and this one gives as much in its place.\n\
With --from DIR, a copy gives all that it has. With --words FILE as well, it needs no club."
)]
pub(crate) struct Recover {
    /// File with the recovery sheet or its 24 words; - is standard input. Default: you type them
    #[arg(long, value_name = "FILE")]
    sheet: Option<PathBuf>,
    /// The present address or name of any member, if the sheet's do not answer
    #[arg(long, value_name = "ADDRESS")]
    at: Option<NodeAddress>,
    /// Search BitTorrent's public DHT if no address answers: on or off. Default: you are asked; off with --yes
    #[arg(long, value_name = "SWITCH", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = switch)]
    dht: Option<bool>,
    /// File with the 24 words of the cluster's key, which a founder needs to give space again. Default: you are asked
    #[arg(long, value_name = "FILE")]
    cluster_key: Option<PathBuf>,
    /// The lost computer, if several have backups. With 'none', no files come back
    #[arg(long, value_name = "NAME")]
    computer: Option<String>,
    /// Bring this backup back, and not the last one. With 'list', it shows that computer's backups
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// The old computer still works: it makes a last backup, which comes over too, and is then retired
    #[arg(long, conflicts_with = "stolen")]
    replace: bool,
    /// Put the files into this folder. Default: your home folder
    #[arg(long, short, value_name = "DIR")]
    target: Option<PathBuf>,
    /// It was stolen or infected: also change the keys, and bring back the backups that were deleted
    #[arg(long)]
    stolen: bool,
    /// When it was last safe. Later backups are passed over
    #[arg(long, value_name = "TIME", value_parser = dates::parse, requires = "stolen")]
    since: Option<u64>,
    /// Ask nothing, and take the defaults. No command of the lost computer's runs here then
    #[arg(long, short)]
    yes: bool,
    /// Install no service: the agent runs in the background until the machine stops
    #[arg(long)]
    no_service: bool,
    #[command(flatten)]
    pub(crate) options: CommonOptions,
}

impl Recover {
    /// Returns whether the flags are satisfied by the existing `plan`. A theft or another backup always needs a new
    /// plan.
    fn agrees_with(&self, plan: &RecoveryPlan) -> bool {
        let is_its_home = |target: &PathBuf| {
            // The target's disk may be unplugged.
            let target = expanded(target.clone());
            let real = potluck_sys::os::canonical(&target).or_else(|_| std::path::absolute(&target));
            real.is_ok_and(|real| real == plan.locations.home)
        };
        let is_its_computer = self.computer.as_ref().is_none_or(|name| same_name(&plan.host, name));
        !self.stolen && self.backup.is_none() && is_its_computer && self.target.as_ref().is_none_or(is_its_home)
    }
}

pub(crate) async fn recover(context: &CommandContext<'_>, args: Recover) -> anyhow::Result<ExitCode> {
    // With `--from`, either restore from the copies alone, or register them as sources beside the cluster.
    let mut copies = Vec::new();
    if !context.options.sources.is_empty() {
        let folders = SourceFolders::of(context)?;
        let question = "Is your club still there? Then your newest files and your settings come back too.";
        needs_terminal(args.yes)?;
        let has_cluster =
            context.options.words.is_none() && (args.yes || args.at.is_some() || prompt::ask_yes_no(question, true)?);
        if !has_cluster {
            return Box::pin(recover_without_cluster(context, &folders, &args)).await;
        }
        context.screen.note("asking the club for what is newer. If it is gone, give the sheet with --words instead");
        anyhow::ensure!(
            folders.copies.len() == context.options.sources.len(),
            UsageError("beside a club, --from takes only copies".into())
        );
        for copy in &folders.copies {
            RegisteredCopies::register(
                &host_context(context).chosen_vault()?,
                copy.path(),
                (context.environment.clock)(),
            )?;
        }
        copies = folders.copies;
    }

    let mut context = context.via_node(args.at.clone());
    context.options.sources.clear();
    let context = &context;
    let vault = host_context(context).chosen_vault()?;
    let began_ms = (context.environment.clock)();
    let known = AgentReport::of(&vault, began_ms)?.and_then(|report| report.recovery);
    let is_unfinished = Recovery::unfinished(&vault).is_some();
    // Follow the existing recovery if it matches the flags. Once it has finished, an interactive run or a computer's
    // name starts a new one.
    if known.is_some_and(|it| args.agrees_with(&it.plan) && (is_unfinished || (args.yes && args.computer.is_none()))) {
        if is_unfinished {
            AgentFolder::of(&context.home).request_backup(&vault)?;
            open::start(context)?;
        }
        return watch(context, &vault, began_ms).await;
    }

    needs_terminal(args.yes)?;
    let words = args.sheet.as_deref().or(context.options.words.as_deref());
    let recovery = RecoveryOptions {
        computer: args.computer,
        is_stolen: args.stolen,
        since_ms: args.since,
        target: args.target,
        backup: args.backup,
        still_works: args.replace,
    };
    let secret_files = words.map(PathBuf::from).into_iter().chain(context.options.passphrase_file.clone()).collect();
    let setup_options = SetupOptions {
        is_interactive: !args.yes,
        no_service: args.no_service,
        searches_dht: args.dht,
        cluster_key: read_cluster_key(args.cluster_key.as_deref())?,
        secret_files,
        recovery,
        ..SetupOptions::default()
    };
    let prompter =
        TerminalPrompter { context, yes: args.yes, words, sheet: None, writes_key: false, no_passphrase: false };
    let outcome =
        Box::pin(setup::set_up(host_context(context), &prompter, SetupMode::RecoverLost, &setup_options)).await;
    // Unregister the copies that turn out to belong to another vault.
    for copy in copies.iter().filter(|copy| !vault.settings().is_ok_and(|it| it.vault == copy.vault())) {
        RegisteredCopies::forget(&vault, copy.path())?;
        if outcome.is_ok() {
            context.screen.warn(format!("{} is a copy of another vault, and is not used", human::path(copy.path())));
        }
    }
    finish_setup(context, &outcome?, true).await
}

/// Restores from the copies in `folders` alone, and sets nothing up.
async fn recover_without_cluster(
    context: &CommandContext<'_>,
    folders: &SourceFolders,
    args: &Recover,
) -> anyhow::Result<ExitCode> {
    let mut context = context.via_node(None);
    // Open the copy with the recovery phrase, because this computer's own key would hide its backups.
    context.options.words = context.options.words.take().or(args.sheet.clone()).or(Some("-".into()));
    let session = folders.open(&context, None, false).await?;
    let recovery = from_copy::recover(&context, &session, args).await;
    session.close().await;
    print_summary(&context, &recovery?, "Nothing backs this computer up: 'potluck join' sets that up.")
}

/// Shows the agent's progress until the files are restored, or one of its runs has ended without them. `began_ms` is
/// when this command began.
pub(super) async fn watch(
    context: &CommandContext<'_>,
    vault: &VaultFolder,
    began_ms: u64,
) -> anyhow::Result<ExitCode> {
    let screen = context.screen;
    let clock = &context.environment.clock;
    let read = || AgentReport::of(vault, clock())?.context("the agent no longer looks after this vault");
    let last_run = |report: &AgentReport| {
        report.journal.runs.last().filter(|run| run.outcome != RunOutcome::Unfinished).map(|run| run.ended_ms)
    };
    let before = read()?;
    if before.recovery.as_ref().is_some_and(|it| it.ended_ms.is_none()) {
        screen.remark("\nYour files are coming back, the small and recent ones first. Ctrl-C does not stop that.")?;
    }
    // A recovery that ended incomplete before this command began gets one more attempt.
    let retry_ms = Recovery::unfinished(vault).and_then(|it| it.ended_ms).filter(|ms| *ms < began_ms).map(|_| clock());
    if retry_ms.is_some() {
        screen.remark("The agent looks for missing files in its next run. Ctrl-C does not stop that.")?;
        AgentFolder::of(&context.home).request_backup(vault)?;
    }
    let meter = ProgressMeter::bytes(screen, "fetching", before.recovery.as_ref().map_or(0, |it| it.plan.total_bytes));

    let mut interrupted = std::pin::pin!(signalled());
    loop {
        let report = read()?;
        let recovery = Recovery::read(vault)?.context("the recovery was called off")?;
        let has_tried =
            |ms| report.journal.runs.iter().any(|run| run.begun_ms >= ms && run.outcome != RunOutcome::Unfinished);
        let is_complete = !recovery.is_provisional() && !recovery.has_missing_files(vault);
        if recovery.ended_ms.is_some() && (is_complete || retry_ms.is_none_or(has_tried)) {
            drop(meter);
            let next = if !recovery.is_provisional() && is_complete {
                "This computer's own backups have begun."
            } else if !recovery.is_provisional() {
                "This computer's own backups have begun, and each of them tries the missing files again."
            } else if recovery.plan.is_chosen {
                "The old computer is retired after its next backup."
            } else if recovery.awaits_last_backup() {
                "Its last changes follow after its next backup: 'potluck agent now' there makes that at once."
            } else {
                "Machines that are off may know a newer backup. Its files follow once they are on."
            };
            return print_summary(context, &recovery, next);
        }
        let Some(activity) = &report.activity else {
            anyhow::bail!("the agent has stopped. 'potluck recover' goes on from there");
        };
        meter.set(activity.progress.as_ref().and_then(|it| it["bytes"].as_u64()).unwrap_or(recovery.tally.bytes));
        let has_run = !activity.working && last_run(&report).is_some_and(|ms| Some(ms) != last_run(&before));
        if has_run && recovery.ended_ms.is_none() {
            let (_, outcome, details) = report.history().next().context("the agent's journal is gone")?;
            let text = format!(
                "not all files are back yet: {}. The agent keeps trying, and backs nothing up meanwhile. To give up, run \
                 'potluck recover --computer none'",
                details[1..].join("; ")
            );
            return Err(if outcome == RunOutcome::Failed {
                anyhow::Error::msg(text)
            } else {
                UncertainError(text).into()
            });
        }
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            () = &mut interrupted => {
                drop(meter);
                screen.remark("The agent goes on. 'potluck recover' and your page show how far it is.")?;
                return Ok(ExitCode::Interrupted);
            }
        }
    }
}

/// Prints what was restored and what was not. `next` is a sentence on what happens next.
fn print_summary(
    CommandContext { screen, .. }: &CommandContext<'_>,
    recovery: &Recovery,
    next: &str,
) -> anyhow::Result<ExitCode> {
    let Recovery { tally, plan, .. } = recovery;
    if screen.json {
        screen.object(&recovery_object(recovery))?;
    }
    let files = human::count(tally.files, "file");
    let host = human::name(plan.host.as_bytes());
    screen.remark(format!("Back from {host}: {files}. {next}"))?;
    if tally.put_aside > 0 {
        let files = human::count(tally.put_aside, "file");
        let aside = human::path(&plan.locations.aside_folder);
        screen.remark(format!("Put aside, so that nothing here is overwritten: {files}, in {aside}."))?;
    }
    for note in &plan.notes {
        screen.warn(note);
    }
    for reason in &tally.reasons {
        screen.warn(format!("left out: {reason}"));
    }
    if tally.left_out > 0 {
        let files = human::count(tally.left_out, "file");
        screen.warn(format!("{files} left out. 'potluck find NAME' shows whether an earlier backup has one"));
    }
    Ok(ExitCode::of_left_out(tally.left_out + u64::from(plan.is_partial)))
}
