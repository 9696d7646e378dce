//! Replaces the device in a vault's local folder. Everything else in the folder stays. There are two ways:
//!
//! - A guest that was revoked or has expired is replaced with a *device token* (a guest's keys, issued by the owner).
//! - The recovery phrase replaces any device, for example one whose keys were cloned to another computer. The former
//!   device stays valid.
//!
//! The *successor* is first set up in a temporary folder, so a failed attempt changes nothing. `take_device` then moves
//! its keys and certificates into the real folder.

use super::connect_new_device;
use super::contacts::fetch_members_with_token;
use super::device_keys::{OwnedProtection, load_or_create_owner_keys, owner_cert};
use crate::local::home::{Home, HomeError, VaultFolder};
use crate::session::access::phrase_check;
use crate::session::{Environment, RecoveredVault, Session, SessionError};
use crate::vault::keyfile::Protection;
use crate::vault::keys::VaultSecret;
use crate::vault::token::DeviceToken;

/// Replaces the folder's device by the one in `token`. Fails with `AlreadyExists` if the token is for another vault or
/// cluster, or if the old device is still valid.
pub(crate) async fn replace_device_with_token(
    env: &Environment,
    folder: VaultFolder,
    token: &DeviceToken,
    protection: Protection<'_>,
) -> Result<(Session, RecoveredVault), SessionError> {
    let (old_cert, _) = folder.certs()?;
    let already_exists = HomeError::AlreadyExists(folder.name().into());
    if old_cert.vault() != token.cert.vault() || folder.settings()?.cluster != token.cluster() {
        return Err(already_exists.into());
    }
    let mut table = folder.known_members()?;
    table.merge(&fetch_members_with_token(env, token).await?);
    let is_still_valid = !table.vault_states().is_revoked(&old_cert) && !old_cert.is_expired((env.clock)());
    if is_still_valid {
        return Err(already_exists.into());
    }

    let passphrase = match protection {
        Protection::Passphrase(passphrase, _) => Some(passphrase),
        Protection::Bare => None,
    };
    let successor = Home::at(folder.path().into()).vault(&format!("successor-{}", token.cert.device().short()))?;
    // Reuse the result of an earlier attempt, because a token with the right to write can be used only once.
    if !successor.is_set_up() {
        let (setup_session, _) = Session::join_vault(env, successor.clone(), token, protection).await?;
        setup_session.close().await;
    }
    folder.add_members(&table.to_wire())?;
    folder.take_device(&successor)?;
    let session = Session::open(env, folder, passphrase).await?;
    let state = session.state().await?;
    Ok((session, RecoveredVault { state }))
}

/// Gives a folder that is set up a new device, using the recovery phrase. The former device stays valid.
pub async fn replace_device_with_phrase(
    env: &Environment,
    folder: &VaultFolder,
    secret: VaultSecret,
    protection: Protection<'_>,
) -> Result<(), SessionError> {
    phrase_check::check_phrase(folder, &secret, (env.clock)())?;
    let successor = Home::at(folder.path().into()).vault("successor")?;
    // Clean up before and after, because a failed or interrupted attempt may leave the vault's secret in the
    // successor's key file.
    remove_if_present(&successor)?;
    let result = install_successor(env, folder, &successor, &secret, protection).await;
    remove_if_present(&successor)?;
    result
}

/// Sets up a new device in the `successor` folder, and moves it into `folder`.
async fn install_successor(
    env: &Environment,
    folder: &VaultFolder,
    successor: &VaultFolder,
    secret: &VaultSecret,
    protection: Protection<'_>,
) -> Result<(), SessionError> {
    let protection_copy = OwnedProtection::new(&protection);
    let (secrets, _) = load_or_create_owner_keys(env, successor, protection_copy.borrow(), Some(secret)).await?;
    let device_cert = owner_cert(env, successor, &secrets, secret);
    let (_, vault_cert) = folder.certs()?;
    let session = connect_new_device(
        env,
        successor.clone(),
        secrets,
        (device_cert, vault_cert),
        &folder.unverified_members()?,
        None,
    )
    .await?;

    // If the vault's computers are locked, that is, keep no copy of its secret, remove the secret from the new key file
    // too.
    let is_vault_locked = session.access().lock_status().was_locked;
    let lock_result = if is_vault_locked { session.access().lock(protection).await } else { Ok(()) };
    let table = session.cluster().members().table().to_wire();
    session.close().await;
    lock_result?;
    folder.add_members(&table)?;
    Ok(folder.take_device(successor)?)
}

fn remove_if_present(folder: &VaultFolder) -> Result<(), HomeError> {
    if !folder.path().exists() {
        return Ok(());
    }
    std::fs::remove_dir_all(folder.path()).map_err(|source| HomeError::Io { path: folder.path().into(), source })
}
