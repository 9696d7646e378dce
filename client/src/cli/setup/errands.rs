//! What a member does on the page after the set-up. An errand is a few forms, each of which shows the consequences
//! before its button acts.
//!
//! It is a process of its own, so that the desktop asks once for an administrator's rights, and no words stay in the
//! agent's memory. It only asks and shows: the rules are in `operations`.

mod backups;
mod club;
mod form;
mod gifts;
mod machine;
mod new_words;

use serde::Deserialize;

use self::form::Dialogue;
use super::relay::read_line;
use crate::cli::context::Context;
use crate::page::Key;

/// Machines and vaults are named by the first digits of their ids.
#[derive(Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case", deny_unknown_fields)]
enum Errand {
    Address,
    Dht,
    Space,
    Start,
    FreeDeleted,
    NewWords,
    Move,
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
        /// The machines may be a thief's.
        #[serde(default)]
        for_good: bool,
    },
    Scheme,
    HandOver,
    TakeOver,
    Erase {
        key: Key,
    },
    Give {
        source: String,
        key: Key,
    },
    Receive,
    /// The remedy of the problem that the engine lists with this subject.
    Remedy {
        action: String,
        subject: String,
    },
}

/// `potluck agent errand`: the first line of standard input says which.
pub(crate) async fn errand(context: &Context<'_>) -> anyhow::Result<()> {
    let page = Dialogue { context };
    match read_line()? {
        Errand::Address => machine::address(&page),
        Errand::Dht => machine::dht(&page),
        Errand::Space => machine::space(&page),
        Errand::Start => machine::start(&page),
        Errand::FreeDeleted => Box::pin(backups::free_deleted(&page)).await,
        Errand::NewWords => Box::pin(new_words::move_to_new_words(&page)).await,
        Errand::Move => machine::move_to_disk(&page),
        Errand::JoinAgain => Box::pin(machine::join_again(&page)).await,
        Errand::Leave => Box::pin(machine::leave(&page)).await,
        Errand::Uninstall => Box::pin(machine::uninstall(&page)).await,
        Errand::Invite => club::invite(&page),
        Errand::CancelInvite => club::cancel_invite(&page),
        Errand::Confirm { machines } => club::confirm(&page, &machines),
        Errand::Remove { machines, vaults, for_good } => club::remove(&page, &machines, &vaults, for_good),
        Errand::Scheme => club::scheme(&page),
        Errand::HandOver => club::hand_over(&page),
        Errand::TakeOver => club::take_over(&page),
        Errand::Erase { key } => Box::pin(backups::erase(&page, &key.0)).await,
        Errand::Give { source, key } => Box::pin(gifts::give(&page, &source, &key.0)).await,
        Errand::Receive => Box::pin(gifts::receive(&page)).await,
        Errand::Remedy { action, subject } => Box::pin(backups::remedy(&page, &action, &subject)).await,
    }
}
