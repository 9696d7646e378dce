//! Decides whether a nightly run should *recode* old data: store it again with the cluster's current scheme. For
//! example, a founder's first backups have no redundancy until friends have joined.
//!
//! Nightly backups use a device key that may not rewrite data. So recoding needs the owner's key, and only works if
//! that has no passphrase. A *profile* is the file that describes a run, whereas `vault.profile()` is the device's
//! settings.

use std::path::Path;

use potluck_proto::capacity::cluster::CapacityModel;
use potluck_proto::capacity::planner::is_worth_recoding;
use potluck_proto::member::AgedNodes;

use crate::local::choices::UserChoices;
use crate::local::home::{Home, VaultFolder};
use crate::session::SessionError;

/// Returns the vault that should be recoded and pruned after a run of this profile, if any.
pub fn vault_to_recode(profile: &Path) -> Result<Option<(Home, VaultFolder)>, SessionError> {
    let Some((home, vault)) = nightly_vault(profile) else { return Ok(None) };
    Ok((needs_recoding(&vault)? && vault.can_prune_unattended()?).then_some((home, vault)))
}

/// Whether a vault has data without redundancy, which this computer could recode if there were more nodes.
#[must_use]
pub fn lacks_redundancy(vault: &VaultFolder) -> bool {
    // Find the weakest scheme of the stored data on two nodes. Then exclude an owner who has chosen to have no parity.
    vault.weakest_coded(2).is_some_and(|coded| coded.m() == 0)
        && vault.profile().is_ok_and(|profile| profile.scheme.is_none_or(|chosen| chosen.m() > 0))
        && vault.can_prune_unattended().is_ok_and(|prunes| prunes)
}

/// Whether the founder has chosen to postpone nightly backups until a second node joins, and none has joined yet.
#[must_use]
pub fn waits_for_first_friend(vault: &VaultFolder) -> bool {
    UserChoices::of(vault).awaits_second_node && vault.known_members().is_ok_and(|table| table.records().count() == 1)
}

/// Returns the vault whose nightly profile is the file `profile`, if any.
#[must_use]
pub fn nightly_vault(profile: &Path) -> Option<(Home, VaultFolder)> {
    let folder = profile.parent()?;
    let home = Home::at(folder.parent()?.into());
    let vault = home.vault(folder.file_name()?.to_str()?).ok()?;
    (vault.is_set_up() && vault.nightly_profile() == profile).then_some((home, vault))
}

/// Whether some data would gain enough from the current scheme to be worth recoding.
fn needs_recoding(vault: &VaultFolder) -> Result<bool, SessionError> {
    let table = vault.known_members()?;
    let nodes = table.ring().len();
    let scheme = vault.profile()?.scheme.unwrap_or_else(|| CapacityModel::of(&table, &AgedNodes::default()).scheme());
    Ok(vault.weakest_coded(nodes).is_some_and(|coded| is_worth_recoding(coded, scheme, nodes)))
}
