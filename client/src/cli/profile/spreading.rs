//! A founder's first backups lie on its own node alone. The first night after a friend has joined spreads them.
//!
//! The night's device may not move data, so this needs the owner's key, and only works if that has no passphrase.

use std::path::Path;

use potluck_proto::scheme::{ASSUMED_UPTIME, default_scheme};

use super::reading::Step;
use crate::session::{Home, SessionError, VaultFolder};

/// The step that is due after a run of this profile, with the speed limits of the step `like`.
pub(super) fn step(profile: &Path, like: &Step) -> Result<Option<Step>, SessionError> {
    let Some((home, vault)) = vault_of(profile) else { return Ok(None) };
    if !lacks_spare(&vault)? || vault.needs_passphrase()? != Some(false) {
        return Ok(None);
    }
    let own = ["--prune".into(), "--home".into(), home.path().into(), format!("--vault={}", vault.name()).into()];
    let limits = like.flags().filter(|flag| flag.to_string_lossy().starts_with("--limit-")).cloned();
    Ok(Some(Step { command: "vault recode", words: own.into_iter().chain(limits).collect() }))
}

/// The vault whose nightly profile this is.
pub(super) fn vault_of(profile: &Path) -> Option<(Home, VaultFolder)> {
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
