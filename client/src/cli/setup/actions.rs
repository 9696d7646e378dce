//! The *actions* that a member starts in the web UI after the setup, such as inviting a friend or changing the space.
//!
//! An action is a sequence of forms, each of which shows the consequences before its button applies them. It runs in a
//! child process of the agent, so that the desktop asks only once for root rights, and no secrets stay in the agent's
//! memory. The code here only asks and displays; the logic is in `operations`.

mod backups;
mod cluster;
mod form;
mod gifts;
mod new_phrase;
mod node;

use serde::Deserialize;

use self::form::FormDialogue;
use super::web_prompter::read_line;
use crate::cli::context::CommandContext;
use crate::web_ui::HexPath;

/// The request that starts an action. Nodes and vaults are identified by their short ids.
#[derive(Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case", deny_unknown_fields)]
enum ActionRequest {
    /// Set the node's external address.
    Address,
    /// Switch publishing on the DHT on or off.
    Dht,
    /// Change the node's capacity.
    Space,
    /// Start a stopped node.
    Start,
    /// Free deleted data before its grace period ends.
    FreeDeleted,
    /// Move all backups to a vault with a new recovery phrase.
    NewWords,
    /// Move the node's shards to another disk.
    Move,
    /// Give this computer a node again.
    JoinAgain,
    Leave,
    Uninstall,
    Invite,
    CancelInvite,
    /// Confirm that these new nodes are genuine, which ends their vetting period.
    Confirm {
        machines: Vec<String>,
    },
    /// Remove these nodes and vaults from the cluster.
    Remove {
        machines: Vec<String>,
        vaults: Vec<String>,
        /// Evict the nodes permanently, because a thief may control them.
        #[serde(default)]
        for_good: bool,
    },
    /// Choose the cluster's coding scheme.
    Scheme,
    /// Explain how to pass the founder's role on.
    HandOver,
    /// Assume the founder's role.
    TakeOver,
    /// Erase the path `key` from all backups.
    Erase {
        key: HexPath,
    },
    /// Share the path `key` of the snapshot `source` with another member.
    Give {
        source: String,
        key: HexPath,
    },
    /// Fetch files that another member has shared.
    Receive,
    /// Apply the remedy named `action` to the health problem that the engine lists with this `subject`.
    Remedy {
        action: String,
        subject: String,
    },
}

/// Runs `potluck agent errand`. The first line of standard input is the request.
pub(crate) async fn run_action(context: &CommandContext<'_>) -> anyhow::Result<()> {
    let ui = FormDialogue { context };
    match read_line()? {
        ActionRequest::Address => node::change_address(&ui),
        ActionRequest::Dht => node::choose_dht(&ui),
        ActionRequest::Space => node::change_space(&ui),
        ActionRequest::Start => node::restart_node(&ui),
        ActionRequest::FreeDeleted => Box::pin(backups::free_deleted(&ui)).await,
        ActionRequest::NewWords => Box::pin(new_phrase::move_to_new_phrase(&ui)).await,
        ActionRequest::Move => node::move_to_disk(&ui),
        ActionRequest::JoinAgain => Box::pin(node::join_again(&ui)).await,
        ActionRequest::Leave => Box::pin(node::leave(&ui)).await,
        ActionRequest::Uninstall => Box::pin(node::uninstall(&ui)).await,
        ActionRequest::Invite => cluster::invite(&ui),
        ActionRequest::CancelInvite => cluster::cancel_invite(&ui),
        ActionRequest::Confirm { machines } => cluster::confirm(&ui, &machines),
        ActionRequest::Remove { machines, vaults, for_good } => cluster::remove(&ui, &machines, &vaults, for_good),
        ActionRequest::Scheme => cluster::choose_scheme(&ui),
        ActionRequest::HandOver => cluster::hand_over(&ui),
        ActionRequest::TakeOver => cluster::take_over(&ui),
        ActionRequest::Erase { key } => Box::pin(backups::erase(&ui, &key.0)).await,
        ActionRequest::Give { source, key } => Box::pin(gifts::give(&ui, &source, &key.0)).await,
        ActionRequest::Receive => Box::pin(gifts::receive(&ui)).await,
        ActionRequest::Remedy { action, subject } => Box::pin(backups::apply_remedy(&ui, &action, &subject)).await,
    }
}
