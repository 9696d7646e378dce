//! Connects the commands to `crate::system`, which installs and controls this computer's node and agent.
//!
//! That module never prints. It gets a `HostContext`, with this computer's vaults and two callbacks: `observer` for the
//! progress of the engine's tasks, and `listener` for the events of a setup. Here both print on the command's screen.

mod events;

use potluck_engine::health::HealthStatus;
use potluck_engine::human;
use potluck_engine::nightly::AgentSettings;

use self::events::EventText;
pub(super) use self::events::node_command;
use crate::cli::context::CommandContext;
use crate::cli::terminal::exposure::warn_after_theft;
use crate::system::host::{HostContext, SetupEvent, SetupListener};
use crate::system::node::LocalNode;

/// Returns the `HostContext` for a command. Events are printed on the command's screen.
pub(super) fn host_context<'a>(context: &'a CommandContext<'_>) -> HostContext<'a> {
    let CommandContext { home, vault, environment, screen, cached_phrase: recovery_phrase, .. } = context;
    HostContext { home, vault: vault.as_deref(), recovery_phrase, environment, observer: *screen, listener: context }
}

/// Finds the node in this computer's default data directory.
fn find_default_node<'a>(context: &'a CommandContext<'_>) -> Result<LocalNode<'a>, crate::system::SystemError> {
    let explicit_data_dir = None;
    LocalNode::find(host_context(context), explicit_data_dir)
}

/// Starts the local node if no service manager does. A failure only causes a warning.
pub(super) fn resume_node(context: &CommandContext<'_>) {
    // The node must stay stopped after `potluck leave`, which may keep its data directory. Leaving disables the agent,
    // so start the node only if some vault's agent is enabled.
    let is_enabled =
        |vault| AgentSettings::read(&vault).is_ok_and(|settings| settings.is_some_and(|settings| settings.enabled));
    let vault_names = context.home.vaults().unwrap_or_default();
    if vault_names.iter().flat_map(|name| context.home.vault(name)).any(is_enabled)
        && let Err(why) = find_default_node(context).and_then(|node| node.resume_background_process())
    {
        context.screen.warn(why);
    }
}

/// Adds a problem to `status` if the node that `potluck join` has set up here is not running.
pub(super) fn add_node_down_problem(context: &CommandContext<'_>, status: &mut HealthStatus) {
    if let Ok(node) = find_default_node(context)
        && let Some(reason) = why_node_is_down(&node)
    {
        status.own_node_down_reason = Some(reason);
        status.local.can_start_node = !node.is_in_container();
    }
}

/// Explains why the node does not run and what to do. Returns `None` unless it is stopped or its folder is missing.
fn why_node_is_down(node: &LocalNode<'_>) -> Option<String> {
    const STOPPED: &str = "this computer's node does not run";
    if let Some(folder) = node.missing_folder() {
        Some(format!(
            "the folder of this computer's node is gone: {}. If it is lost for good, ask for a new token and give it \
             to 'potluck join'. Otherwise connect its disk first",
            human::path(&folder)
        ))
    } else if !node.is_stopped() {
        None
    } else if node.is_in_container() {
        Some(format!("{STOPPED}: start the container 'node', and read its log"))
    } else {
        Some(format!("{STOPPED}. If its disk is unplugged, connect that first"))
    }
}

impl SetupListener for CommandContext<'_> {
    fn report(&self, event: SetupEvent<'_>) {
        let screen = self.screen;
        match event {
            SetupEvent::ChildWarnings(lines) => screen.relay(lines),
            // The setup has searched for what the thief of a stolen computer could read. `knows_time` is set if the
            // user has dated the theft.
            SetupEvent::PhraseExposureSearched { exposure, knows_time } => {
                warn_after_theft(screen, exposure, knows_time)
            }
            SetupEvent::VaultOpened(session) => {
                screen.track_offline_nodes(session.cluster().members().absent_members());
                self.warn_if_ended(session);
                self.warn_of_clock_skew(session);
            }
            event => match events::describe(event) {
                Some(EventText::Warning(message)) => screen.warn_message(message),
                Some(EventText::Hint(text)) => screen.note(text),
                Some(EventText::Progress(text)) => _ = screen.remark(text),
                None => {}
            },
        }
    }
}
