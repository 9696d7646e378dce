//! The last phase of the setup wizard, which all its modes share: it completes the options, starts the node, sets up
//! the vault and the nightly backup, and replaces a lost computer's node.
//!
//! Three types hold the user's choices: `SetupOptions` has the flags, `EarlyAnswers` the answers so far, and
//! `JoinOptions` the final choices. A `LocalSetup` holds what was found on this computer, and has the methods that set
//! it up. The *opened vault* is an existing one that the user has opened with its recovery phrase, usually to recover a
//! lost computer's files.

use potluck_engine::local::choices::UserChoices;
use potluck_engine::recovery::Recovery;
use potluck_node::admin::NodeInfo;
use potluck_proto::human::ByteSize;
use potluck_proto::notification::NotificationTargets;

use super::join_options::complete_options;
use super::lost_computer::OpenedVault;
use super::prompter::{Prompter, Wizard, YesNoQuestion};
use super::succession::Succession;
use super::{ClusterPreview, EarlyAnswers, SetupOptions, SetupOutcome, inherited_settings, reachability};
use crate::operations::governance::ClusterAdmin;
use crate::system::agent_folder::AgentFolder;
use crate::system::error::{SystemError, step};
use crate::system::host::{HostContext, SetupEvent};
use crate::system::join::{JoinOptions, LocalSetup, SetupSecrets};

/// Runs the steps that all modes share: the remaining questions, the node, the vault and the nightly backup.
pub(super) async fn execute<'a, P: Prompter>(
    host: HostContext<'a>,
    wizard: &Wizard<'_, P>,
    options: &SetupOptions,
    local_setup: LocalSetup<'a>,
    mut answers: EarlyAnswers,
) -> Result<SetupOutcome<'a>, P::Error> {
    let mut join_options = complete_options(wizard, options, &local_setup, &mut answers)?;
    let EarlyAnswers { cluster, opened_vault, began_ms, .. } = answers;

    // Start the node.
    let is_new_vault = !local_setup.vault.is_set_up();
    let node_info = start_node(host, wizard, options, &local_setup, &join_options)?;
    if !options.is_interactive && !local_setup.vault.is_set_up() {
        warn_about_second_vault(host, node_info.as_ref(), cluster);
    }
    // If the vault exists but this wizard has not set it up, the member may have other computers. Copy their
    // notification targets.
    if local_setup.has_vault_set_up_without_wizard() && !join_options.folders.is_empty() {
        Box::pin(inherited_settings::copy_notification_targets(host, &local_setup.vault, &join_options.passphrase))
            .await;
    }

    // Set up the vault, the nightly backup and the agent.
    let is_recovery_requested = request_recovery(&local_setup, opened_vault.as_ref())?;
    let deliver = |secrets| deliver_secrets(wizard, options, &local_setup, secrets);
    let mut outcome = Box::pin(local_setup.run(node_info, &join_options, deliver)).await?;
    let restores_only = join_options.folders.is_empty();
    UserChoices::change(&local_setup.vault, |choices| choices.restores_only = restores_only)
        .map_err(step("the choices are not saved"))?;
    // An agent that was already running may have finished the recovery before the setup got here.
    let is_recovery = is_recovery_requested || has_recovery_ended_since(&local_setup, began_ms);

    if let Some(opened_vault) = &opened_vault {
        // The user has just been asked about the earlier backups, and needs no warning on how to restore them.
        outcome.previous_latest_snapshot = None;
        // If the lost computer had a node and this one gets none otherwise, take that node's place.
        if opened_vault.has_reported_node_lost && !local_setup.may_have_node() {
            outcome.node_info = replace_lost_node(wizard, options, &local_setup, &mut join_options).await?;
        }
    }
    let is_first_setup = is_new_vault || opened_vault.is_some();
    report_final_warnings(host, wizard, &outcome, is_first_setup).await?;
    let lockout_report = opened_vault.and_then(|vault| vault.lockout_report);
    Ok(SetupOutcome { local_setup, join_options, join_outcome: outcome, is_recovery, began_ms, lockout_report })
}

/// Warns if a computer with a node goes to sleep by itself, and if a test notification has not appeared.
async fn report_final_warnings<P: Prompter>(
    host: HostContext<'_>,
    wizard: &Wizard<'_, P>,
    outcome: &crate::system::join::JoinOutcome,
    is_first_setup: bool,
) -> Result<(), P::Error> {
    if outcome.node_info.is_some()
        && let Some(warning) = potluck_sys::os::sleep_warning()
    {
        host.listener.report(SetupEvent::ComputerSleeps(warning));
    }
    if is_first_setup && outcome.settings.notify.desktop && !test_notifications(wizard).await? {
        host.listener.report(SetupEvent::NotificationUnseen);
    }
    Ok(())
}

/// Warns if the invited member already has a vault, according to the new node or else the invite's `preview`.
fn warn_about_second_vault(host: HostContext<'_>, node_info: Option<&NodeInfo>, preview: Option<ClusterPreview>) {
    if let Some(cluster) = node_info.and_then(ClusterPreview::of_node).or(preview)
        && cluster.has_backups()
    {
        let member_name = &cluster.zone;
        host.listener.report(SetupEvent::SecondVault(member_name));
    }
}

/// Asks the agent to run a recovery, and returns whether there is one to run. That is:
///
/// - a pending recovery, which has not yet tried every file;
/// - any other unfinished recovery, if the user has just taken it up again by entering the recovery phrase.
///
/// Call this before the agent is started, because a later request would cause a second run and backup.
fn request_recovery(local_setup: &LocalSetup<'_>, opened_vault: Option<&OpenedVault>) -> Result<bool, SystemError> {
    let has_recovery = Recovery::is_pending(&local_setup.vault)
        || (opened_vault.is_some() && Recovery::unfinished(&local_setup.vault).is_some());
    if has_recovery {
        // Every run of the agent continues a recovery before it backs up.
        AgentFolder::of(local_setup.host().home).request_run(&local_setup.vault)?;
    }
    Ok(has_recovery)
}

fn has_recovery_ended_since(local_setup: &LocalSetup<'_>, since_ms: u64) -> bool {
    Recovery::read(&local_setup.vault).ok().flatten().is_some_and(|recovery| recovery.ended_ms >= Some(since_ms))
}

/// Shows the recovery sheet and, to a founder, the cluster key. Once the user has saved the cluster key, it is removed
/// from the node. Returns whether the recovery phrase is now safe outside this computer.
fn deliver_secrets<P: Prompter>(
    wizard: &Wizard<'_, P>,
    options: &SetupOptions,
    local_setup: &LocalSetup<'_>,
    secrets: SetupSecrets,
) -> Result<bool, P::Error> {
    let is_phrase_safe = wizard.prompter.deliver_sheet(&secrets.sheet, secrets.is_new)?;
    let wants_keys_to_stay = options.lock == Some(false);
    if secrets.has_cluster_key
        && let Some(key_words) = wizard.prompter.deliver_cluster_key(&local_setup.node)?
        && !wants_keys_to_stay
        && let Err(why) = local_setup.node.remove_cluster_key(&key_words)
    {
        local_setup.host().listener.report(SetupEvent::ClusterKeyNotRemoved { data: local_setup.node.data(), why });
    }
    Ok(is_phrase_safe)
}

/// Creates a node in place of the lost computer's, leaving space for the files that are still to be restored. Records
/// its capacity in `join_options`, and returns its state.
async fn replace_lost_node<P: Prompter>(
    wizard: &Wizard<'_, P>,
    options: &SetupOptions,
    local_setup: &LocalSetup<'_>,
    join_options: &mut JoinOptions,
) -> Result<Option<NodeInfo>, P::Error> {
    let pending_bytes = Recovery::unfinished(&local_setup.vault)
        .map_or(0, |recovery| recovery.plan.total_bytes.saturating_sub(recovery.tally.bytes));
    let succession = Succession { host: local_setup.host(), wizard, options };
    let node_info = Box::pin(succession.create_successor(&join_options.passphrase, pending_bytes)).await?;
    if let Some(capacity) = node_info.as_ref().and_then(|node_info| node_info.capacity) {
        join_options.space = ByteSize(capacity);
    }
    Ok(node_info)
}

/// Starts the node if one is wanted, and asks how remote nodes can reach it. Returns the node's state.
fn start_node<P: Prompter>(
    host: HostContext<'_>,
    wizard: &Wizard<'_, P>,
    options: &SetupOptions,
    local_setup: &LocalSetup<'_>,
    join_options: &JoinOptions,
) -> Result<Option<NodeInfo>, P::Error> {
    let Some(node_info) = local_setup.start_node(join_options)? else { return Ok(None) };
    let node_info = reachability::offer_dht_to_joiner(wizard, local_setup, node_info, options)?;
    let node_info = reachability::ask_external_address(host, wizard, local_setup, node_info, options)?;

    // A user who gives the cluster key expects the node to have the founder's role, so that it can invite. An earlier
    // run may have been interrupted between the node's admission and that step.
    if let Some(words) = &options.cluster_key
        && !node_info.is_founding_node()
    {
        ClusterAdmin::find(host)?.take_over(words)?;
    }
    Ok(Some(node_info))
}

/// Sends a test notification and asks whether it appeared, on systems that cannot confirm delivery themselves. Returns
/// true if no test is needed or nobody can be asked.
async fn test_notifications<P: Prompter>(wizard: &Wizard<'_, P>) -> Result<bool, P::Error> {
    if !wizard.is_interactive || !potluck_notify::desktop_needs_confirmation() {
        return Ok(true);
    }
    let desktop = NotificationTargets { desktop: true, ..NotificationTargets::default() };
    let is_sent = potluck_notify::test(&desktop).await.iter().all(Result::is_ok);
    Ok(is_sent && wizard.confirm(YesNoQuestion::SawNotification)?)
}
