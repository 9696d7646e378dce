//! Decides what a nightly run does about redundancy while the cluster is still growing.
//!
//! A founder's first backups have no redundancy until friends have joined. The founder can postpone them until then.
//! Otherwise a later run *recodes* them: it stores the old data again with the cluster's current scheme.
//!
//! Nightly backups use a device key that may not rewrite data. So recoding needs the owner's key, and only works if
//! that has no passphrase (`can_prune_unattended`).

use std::path::Path;

use potluck_proto::capacity::cluster::CapacityModel;
use potluck_proto::capacity::planner::is_worth_recoding;
use potluck_proto::member::AgedNodes;

use crate::local::choices::UserChoices;
use crate::local::home::{Home, VaultFolder};
use crate::session::SessionError;

/// The smallest cluster in which data can have redundancy.
const MIN_NODES_FOR_REDUNDANCY: usize = 2;

/// Returns the vault that should be recoded and pruned after a run of the profile at `profile_path`, if any.
pub fn vault_to_recode(profile_path: &Path) -> Result<Option<(Home, VaultFolder)>, SessionError> {
    let Some((home, vault)) = nightly_vault(profile_path) else { return Ok(None) };
    Ok((needs_recoding(&vault)? && vault.can_prune_unattended()?).then_some((home, vault)))
}

/// Whether a vault has data without redundancy, which this computer could recode if there were more nodes.
#[must_use]
pub fn lacks_redundancy(vault: &VaultFolder) -> bool {
    // How many failures a scheme tolerates depends on the number of nodes that its shards are spread over.
    let has_data_without_parity = vault.weakest_scheme(MIN_NODES_FOR_REDUNDANCY).is_some_and(|scheme| scheme.m() == 0);
    has_data_without_parity && wants_parity(vault) && vault.can_prune_unattended().unwrap_or(false)
}

/// Whether the owner wants parity, which is so unless the device's settings choose a scheme without any.
fn wants_parity(vault: &VaultFolder) -> bool {
    vault.settings().is_ok_and(|device_settings| device_settings.scheme.is_none_or(|chosen| chosen.m() > 0))
}

/// Whether the founder has chosen to postpone nightly backups until a second node joins, and none has joined yet.
#[must_use]
pub fn waits_for_first_friend(vault: &VaultFolder) -> bool {
    UserChoices::of(vault).awaits_second_node && vault.known_members().is_ok_and(|table| table.records().count() == 1)
}

/// Returns the vault whose nightly profile is at `profile_path`, if any, with the Potluck directory that contains it.
#[must_use]
pub fn nightly_vault(profile_path: &Path) -> Option<(Home, VaultFolder)> {
    let folder = profile_path.parent()?;
    let home = Home::at(folder.parent()?.into());
    let vault = home.vault(folder.file_name()?.to_str()?).ok()?;
    (vault.is_set_up() && vault.nightly_profile() == profile_path).then_some((home, vault))
}

/// Whether some data would gain enough from the current scheme to be worth recoding.
fn needs_recoding(vault: &VaultFolder) -> Result<bool, SessionError> {
    let table = vault.known_members()?;
    let node_count = table.ring().len();
    let chosen_scheme = vault.settings()?.scheme;
    // Which nodes are vetted (known for 30 days) is not known here, so the model assumes that none is.
    let current_scheme = chosen_scheme.unwrap_or_else(|| CapacityModel::of(&table, &AgedNodes::default()).scheme());
    Ok(vault
        .weakest_scheme(node_count)
        .is_some_and(|stored_scheme| is_worth_recoding(stored_scheme, current_scheme, node_count)))
}
