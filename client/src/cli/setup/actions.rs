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

use self::form::Dialogue;
use super::web_prompter::read_line;
use crate::cli::context::Context;
use crate::page::Key;

/// The request that starts an action. Nodes and vaults are identified by their short ids.
#[derive(Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case", deny_unknown_fields)]
enum Errand {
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
    Confirm {
        machines: Vec<String>,
    },
    Remove {
        machines: Vec<String>,
        vaults: Vec<String>,
        /// Evict the nodes permanently, because a thief may control them.
        #[serde(default)]
        for_good: bool,
    },
    Scheme,
    /// Explain how to pass the founder's role on.
    HandOver,
    /// Assume the founder's role.
    TakeOver,
    Erase {
        key: Key,
    },
    Give {
        source: String,
        key: Key,
    },
    Receive,
    /// Apply the remedy for the problem that the engine lists with this subject.
    Remedy {
        action: String,
        subject: String,
    },
}

/// Runs `potluck agent errand`. The first line of standard input is the request.
pub(crate) async fn errand(context: &Context<'_>) -> anyhow::Result<()> {
    let page = Dialogue { context };
    match read_line()? {
        Errand::Address => node::address(&page),
        Errand::Dht => node::dht(&page),
        Errand::Space => node::space(&page),
        Errand::Start => node::start(&page),
        Errand::FreeDeleted => Box::pin(backups::free_deleted(&page)).await,
        Errand::NewWords => Box::pin(new_phrase::move_to_new_words(&page)).await,
        Errand::Move => node::move_to_disk(&page),
        Errand::JoinAgain => Box::pin(node::join_again(&page)).await,
        Errand::Leave => Box::pin(node::leave(&page)).await,
        Errand::Uninstall => Box::pin(node::uninstall(&page)).await,
        Errand::Invite => cluster::invite(&page),
        Errand::CancelInvite => cluster::cancel_invite(&page),
        Errand::Confirm { machines } => cluster::confirm(&page, &machines),
        Errand::Remove { machines, vaults, for_good } => cluster::remove(&page, &machines, &vaults, for_good),
        Errand::Scheme => cluster::scheme(&page),
        Errand::HandOver => cluster::hand_over(&page),
        Errand::TakeOver => cluster::take_over(&page),
        Errand::Erase { key } => Box::pin(backups::erase(&page, &key.0)).await,
        Errand::Give { source, key } => Box::pin(gifts::give(&page, &source, &key.0)).await,
        Errand::Receive => Box::pin(gifts::receive(&page)).await,
        Errand::Remedy { action, subject } => Box::pin(backups::remedy(&page, &action, &subject)).await,
    }
}
