//! Gives an additional computer the notification targets of the member's other computers, so that the member hears of
//! its problems too. Each nightly backup carries the settings of the computer that has made it.

use potluck_engine::archive::readable_snapshots;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::nightly::AgentSettings;
use potluck_engine::recovery::BackedUpComputer;
use potluck_engine::tasks::waiting;

use super::describe_targets;
use crate::system::agent;
use crate::system::error::{SystemError, step};
use crate::system::host::{HostContext, Passphrase, SetupEvent};

/// Copies the notification targets from the member's most recent other computer. A failure only causes a warning.
pub(in crate::operations::setup) async fn copy_notification_targets(
    host: HostContext<'_>,
    vault: &VaultFolder,
    passphrase: &Passphrase,
) {
    let copying = Box::pin(try_copy_notification_targets(host, vault, passphrase));
    host.listener.report(SetupEvent::NotificationsCopied(
        waiting(host.observer, "your other computers' settings", copying).await,
    ));
}

/// Returns the other computer's name and a description of its targets. Returns `None` if this computer already has
/// settings, or no other computer has any.
async fn try_copy_notification_targets(
    host: HostContext<'_>,
    vault: &VaultFolder,
    passphrase: &Passphrase,
) -> Result<Option<(String, String)>, SystemError> {
    if AgentSettings::read(vault).map_err(step("the agent's settings cannot be read"))?.is_some() {
        return Ok(None);
    }
    let session = host.open(vault, passphrase).await?;
    let listing = async {
        let state = session.state().await?;
        BackedUpComputer::all(&session, &state, &readable_snapshots(&session, &state, host.observer).await?).await
    };
    let computers = listing.await;
    session.close().await;
    for computer in computers?.iter().filter(|computer| computer.belongs_to_owner && !computer.is_revoked) {
        let Some(AgentSettings { notify, .. }) = recorded_agent_settings(computer) else { continue };
        // The setup enables the agent once it is complete.
        let mut new_settings = AgentSettings { enabled: false, notify, ..AgentSettings::default() };
        // A ping is a heartbeat to a monitoring service. Pings from this computer would hide that the other one has
        // stopped.
        new_settings.notify.ping.clear();
        agent::save_settings(vault, &new_settings, (host.environment.clock)())?;
        return Ok(Some((computer.host().to_owned(), describe_targets(&new_settings))));
    }
    Ok(None)
}

/// Returns the agent's settings that a computer's backup carries, if they can be parsed.
fn recorded_agent_settings(computer: &BackedUpComputer) -> Option<AgentSettings> {
    let (setup_record, _) = computer.setup.as_ref()?;
    setup_record.agent_toml.as_ref()?.parse().ok()
}
