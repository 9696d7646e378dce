//! The commands `potluck agent`, `pause` and `resume`.
//!
//! The hidden subcommands are the child processes that the agent starts. A running agent of the previous release may
//! start them, so their names and their JSON must not change. `look` is the health check, `guide` the web UI's setup
//! wizard, and `errand` any other dialogue of the web UI.

mod devices;
mod health_check;
mod set;
mod work;

use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use potluck_engine::local::home::{Home, VaultFolder};
use potluck_engine::{ExitCode, human};
use potluck_proto::human::Span;
use serde_json::json;

pub(super) use self::set::{Notify, notify};
use super::context::CommandContext;
use super::failure::{NotFoundError, UsageError};
use super::open::{start, start_with_node};
use super::options::CommonOptions;
use super::{signalled, status};
use crate::agent::supervisor;
use crate::system::agent::LocalAgent;
use crate::system::agent_folder::AgentFolder;
use crate::system::agent_report::AgentReport;
use crate::system::job::program;
use crate::web_ui::thumbnail;

/// A longer pause is probably a typo.
const MAX_PAUSE: Duration = Duration::from_secs(90 * 86_400);

#[derive(Debug, Args)]
#[command(after_help = "'potluck join' sets the agent up. Without a command, it runs here until Ctrl-C.")]
pub(super) struct Agent {
    #[command(subcommand)]
    command: Option<AgentCommand>,
    #[command(flatten)]
    options: CommonOptions,
}

#[derive(Debug, Subcommand)]
enum AgentCommand {
    /// Start the agent in the background, and a node that is no service, unless they run
    Start(CommonOptions),
    /// Stop it until the next start or login
    Stop(CommonOptions),
    /// Have it back up now, whatever it waits for
    Now(CommonOptions),
    /// Show what it does, and its last runs
    #[command(alias = "status")]
    Log(CommonOptions),
    /// Show or change when it works and what it keeps
    Set(set::Set),
    /// Back up and keep house once
    #[command(hide = true)]
    Work,
    /// Send the notices that are due
    #[command(hide = true)]
    Look,
    /// Update the copies that are due
    #[command(hide = true)]
    Copy,
    /// Run the gateway
    #[command(hide = true)]
    Serve,
    /// Print the status, with a key that needs no passphrase
    #[command(hide = true)]
    Verdict,
    /// Add a device; standard input has the words
    #[command(hide = true)]
    AddDevice {
        /// Its name
        name: String,
    },
    /// Revoke a device; standard input has the words
    #[command(hide = true)]
    RevokeDevice {
        /// Its name
        name: String,
    },
    /// Set this computer up, with questions and answers as lines of JSON
    #[command(hide = true)]
    Guide,
    /// Do something that a member has asked for on the page, in the same way
    #[command(hide = true)]
    Errand,
    /// Test how this machine's node is reached
    #[command(hide = true)]
    Reach {
        /// First let this member invite too
        #[arg(long)]
        deputy: Option<String>,
    },
    /// Turn the picture on standard input into a small one
    #[command(hide = true)]
    Thumbnail {
        /// Take only the preview that the camera has embedded
        #[arg(long)]
        embedded: bool,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "The node still answers your friends, and follows a pause for at most a day.")]
pub(super) struct Pause {
    /// For how long, e.g. 2h or 3d
    #[arg(value_name = "TIME", default_value = "2h")]
    pub(super) time: Span,
    #[command(flatten)]
    pub(super) options: CommonOptions,
}

impl Agent {
    pub(super) fn options(&self) -> CommonOptions {
        use AgentCommand::{Log, Now, Set, Start, Stop};
        match &self.command {
            Some(Start(own) | Stop(own) | Now(own) | Log(own) | Set(set::Set { options: own, .. })) => {
                own.with_defaults(&self.options)
            }
            _ => self.options.clone(),
        }
    }

    /// Returns whether this is a backup or an update of copies, which may run for hours.
    pub(super) fn is_long_job(&self) -> bool {
        matches!(self.command, Some(AgentCommand::Work | AgentCommand::Copy))
    }

    /// Returns whether this invocation is the agent itself.
    pub(super) fn is_resident(&self) -> bool {
        self.command.is_none()
    }
}

pub(super) async fn run(context: &CommandContext<'_>, args: Agent) -> anyhow::Result<ExitCode> {
    let screen = context.screen;
    match args.command {
        None => {
            let home = Home::at(std::path::absolute(context.home.path())?);
            if !Box::pin(supervisor::run(home, &program()?, signalled())).await.context("the agent cannot run")? {
                screen.remark("The agent runs already: 'potluck agent log' says what it does.")?;
            }
        }
        Some(AgentCommand::Start(_)) => {
            if context.home.vaults()?.is_empty() {
                // Fail with the usual error for a missing vault.
                context.folder()?;
            }
            screen.remark(format!("The agent runs, as process {}.", start_with_node(context)?.pid))?;
        }
        Some(AgentCommand::Stop(_)) => {
            LocalAgent::of(&context.home)?.stop()?;
            screen
                .remark("The agent is stopped: no backup starts, and no gateway runs, until 'potluck agent start'.")?;
        }
        Some(AgentCommand::Now(_)) => {
            AgentFolder::of(&context.home).request_backup(&report(context)?.0)?;
            start(context)?;
            screen.remark("The backup begins: 'potluck agent log' says how it goes.")?;
        }
        Some(AgentCommand::Log(_)) => log(context, &report(context)?.1)?,
        Some(AgentCommand::Set(args)) => set::set(context, args)?,
        Some(AgentCommand::Work) => Box::pin(work::work(context)).await?,
        Some(AgentCommand::Look) => Box::pin(health_check::run_health_check(context)).await?,
        Some(AgentCommand::Copy) => Box::pin(super::maintenance::copy::update_due_copies(context)).await?,
        Some(AgentCommand::Serve) => Box::pin(super::serve::run_with_saved_settings(context)).await?,
        Some(AgentCommand::Verdict) => {
            let status = Box::pin(status::unattended(context, None)).await?;
            let mut object = json!(status);
            object["page"] = json!(status.for_web_ui());
            screen.object(&object)?
        }
        Some(AgentCommand::AddDevice { name }) => Box::pin(devices::add(context, &name)).await?,
        Some(AgentCommand::RevokeDevice { name }) => Box::pin(devices::revoke(context, &name)).await?,
        Some(AgentCommand::Guide) => Box::pin(super::setup::run_wizard(context)).await?,
        Some(AgentCommand::Errand) => Box::pin(super::setup::run_action(context)).await?,
        Some(AgentCommand::Reach { deputy }) => super::setup::reach(context, deputy.as_deref())?,
        Some(AgentCommand::Thumbnail { embedded }) => screen.raw(&thumbnail::shrink(std::io::stdin(), embedded)?)?,
    }
    Ok(ExitCode::Success)
}

/// Returns the selected vault with the agent's status for it. Fails if the agent is not enabled for that vault.
fn report(context: &CommandContext<'_>) -> anyhow::Result<(VaultFolder, AgentReport)> {
    let vault = context.folder()?;
    let report = AgentReport::of(&vault, (context.environment.clock)())?;
    Ok((
        vault,
        report.ok_or(NotFoundError("the agent does not look after this vault: 'potluck join' sets it up".into()))?,
    ))
}

fn log(CommandContext { screen, .. }: &CommandContext<'_>, report: &AgentReport) -> std::io::Result<()> {
    if screen.json {
        return screen.object(&report.to_json());
    }
    for (ms, _, sentences) in Vec::from_iter(report.history()).into_iter().rev() {
        let lines = Vec::from_iter(sentences.iter().map(|text| human::name(text.as_bytes())));
        screen.line(format!("{}  {}", human::date(ms), lines.join("\n    ")))?;
    }
    for why in report.undelivered() {
        screen.warn(format!("a notice is not delivered yet by {why}"));
    }
    screen.line(format!("The agent {}.", report.describe()))
}

/// Pauses backups and repairs for `time`. Zero resumes them.
pub(super) fn pause(context: &CommandContext<'_>, time: Duration) -> anyhow::Result<ExitCode> {
    let screen = context.screen;
    let folder = AgentFolder::of(&context.home);
    if time > MAX_PAUSE {
        return Err(
            UsageError("a pause lasts at most 90 days. 'potluck join --no-folders' ends the backups".into()).into()
        );
    }
    if !context.home.path().exists() {
        context.folder()?;
    }
    let (until_ms, node_error) = folder.pause(time).context("nothing has changed")?;
    if let Some(why) = node_error {
        screen.warn(format!("this machine's node has not heard of it ({why}): run 'potluck join' once"));
    }
    if folder.running().is_none() {
        screen.warn("the agent does not run. A timer or a command that backs up knows no pause");
    }
    match until_ms {
        _ if screen.json => screen.object(&json!({ "paused_until_ms": (until_ms > 0).then_some(until_ms) }))?,
        0 => screen.remark("Backups and repairs go on.")?,
        ms => screen.remark(format!(
            "Backups wait until {}, or until 'potluck resume'. So do repairs, for up to a day.",
            human::date(ms)
        ))?,
    }
    Ok(ExitCode::Success)
}
