//! Connects the commands to `system`: builds the `HostContext`, prints setup events, and checks on the local node.
//!
//! `system` never prints. A `HostContext` gives it this computer's vaults and the callbacks to which it reports events.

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

/// Starts the local node if no service manager does. A failure only causes a warning.
pub(super) fn resume_node(context: &CommandContext<'_>) {
    // Check for an enabled agent, because leaving the cluster disables it but may keep the node's data directory.
    let is_enabled = |vault| AgentSettings::read(&vault).is_ok_and(|settings| settings.is_some_and(|it| it.enabled));
    let names = context.home.vaults().unwrap_or_default();
    if names.iter().flat_map(|name| context.home.vault(name)).any(is_enabled)
        && let Err(why) = LocalNode::find(host_context(context), None).and_then(|node| node.resume_background_process())
    {
        context.screen.warn(why);
    }
}

/// Adds a problem to `status` if the node that a join has set up here is not running.
pub(super) fn note_absent_node(context: &CommandContext<'_>, status: &mut HealthStatus) {
    const STOPPED: &str = "this machine's own node does not run";
    let Ok(node) = LocalNode::find(host_context(context), None) else { return };
    status.own_node_down_reason = Some(match node.missing_folder() {
        Some(folder) => format!(
            "the folder of this machine's own node is gone: {}. If it is lost for good, ask for a new token and give \
             it to 'potluck join'. Otherwise connect its disk first",
            human::path(&folder)
        ),
        None if !node.is_stopped() => return,
        None if node.is_in_container() => format!("{STOPPED}: start the container 'node', and read its log"),
        None => format!("{STOPPED}. If its disk is unplugged, connect that first"),
    });
    status.local.can_start_node = !node.is_in_container();
}

impl SetupListener for CommandContext<'_> {
    fn report(&self, event: SetupEvent<'_>) {
        let screen = self.screen;
        match event {
            SetupEvent::Warnings(lines) => eprint!("{lines}"),
            SetupEvent::ExposureSearched { exposure, knows_time } => warn_after_theft(screen, exposure, knows_time),
            SetupEvent::Opened(session) => {
                screen.track_offline_nodes(session.cluster().members().absent_members());
                self.warn_if_ended(session);
                self.warn_of_clock_skew(session);
            }
            event => match events::describe(event) {
                Some(EventText::Warning(message)) => screen.warn_message(message),
                Some(EventText::Note(text)) => screen.note(text),
                Some(EventText::Remark(text)) => _ = screen.remark(text),
                None => {}
            },
        }
    }
}
