//! A founder's first backups lie on its own node alone. The first night after a friend has joined spreads them.
//!
//! The night's device may not move data, so this needs the owner's key, and only works if that has no passphrase.

use std::path::Path;

use potluck_proto::scheme::{ASSUMED_UPTIME, default_scheme};

use crate::session::{Home, SessionError, VaultFolder};

/// The vault that is to be recoded and pruned after a run of this profile, if any.
pub fn to_spread(profile: &Path) -> Result<Option<(Home, VaultFolder)>, SessionError> {
    let Some((home, vault)) = nightly_vault(profile) else { return Ok(None) };
    Ok((lacks_spare(&vault)? && vault.needs_passphrase()? == Some(false)).then_some((home, vault)))
}

/// The vault whose nightly profile this is.
#[must_use]
pub fn nightly_vault(profile: &Path) -> Option<(Home, VaultFolder)> {
    let folder = profile.parent()?;
    let home = Home::at(folder.parent()?.into());
    let vault = home.vault(folder.file_name()?.to_str()?).ok()?;
    (vault.is_set_up() && vault.nightly_profile() == profile).then_some((home, vault))
}

/// Whether some data has no parity, while new data gets some. Later gains do not justify an upload of everything.
fn lacks_spare(vault: &VaultFolder) -> Result<bool, SessionError> {
    let profile = vault.profile()?;
    if profile.coded.is_none_or(|coded| coded.m() > 0) {
        return Ok(false);
    }
    let nodes = vault.known_members()?.ring().len();
    Ok(profile.scheme.unwrap_or_else(|| default_scheme(nodes.max(1), ASSUMED_UPTIME)).m() > 0)
}
