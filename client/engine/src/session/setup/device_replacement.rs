//! Replaces the device in a vault's local folder, when the old one was revoked, has expired or was copied. Everything
//! else in the folder stays.
//!
//! The new device comes from a *device token* (a guest's keys, issued by the owner) or from the recovery phrase. It is
//! first set up in a temporary folder, so a token that turns out to be unusable changes nothing.

use super::{OwnedProtection, connect_new_device, fetch_members_with_token, owner_cert, prepare_owner};
use crate::local::home::{Home, HomeError, VaultFolder};
use crate::session::access::phrase_check;
use crate::session::{Environment, RecoveredVault, Session, SessionError};
use crate::vault::keyfile::Protection;
use crate::vault::keys::VaultSecret;
use crate::vault::token::DeviceToken;

/// Replaces the folder's device by the one in `token`. Fails with `AlreadyExists` if the token is for another vault or
/// cluster, or if the old device is still valid.
pub(crate) async fn replace_device(
    env: &Environment,
    folder: VaultFolder,
    token: &DeviceToken,
    protection: Protection<'_>,
) -> Result<(Session, RecoveredVault), SessionError> {
    let old = folder.certs()?.0;
    let taken = HomeError::AlreadyExists(folder.name().into());
    if old.vault() != token.cert.vault() || folder.profile()?.cluster != token.cluster() {
        return Err(taken.into());
    }
    let mut table = folder.known_members()?;
    table.merge(&fetch_members_with_token(env, token).await?);
    if !table.vault_states().is_revoked(&old) && !old.is_expired((env.clock)()) {
        return Err(taken.into());
    }

    let passphrase = match protection {
        Protection::Passphrase(passphrase, _) => Some(passphrase),
        Protection::Bare => None,
    };
    let new = Home::at(folder.path().into()).vault(&format!("successor-{}", token.cert.device().short()))?;
    // Reuse the result of an earlier attempt, because a backup token can be used only once.
    if !new.is_set_up() {
        Session::join_vault(env, new.clone(), token, protection).await?.0.close().await;
    }
    folder.add_members(&table.to_wire())?;
    folder.take_device(&new)?;
    let session = Session::open(env, folder, passphrase).await?;
    let state = session.state().await?;
    Ok((session, RecoveredVault { state }))
}

/// Gives a folder that is set up a new device, using the recovery phrase. The former device stays valid.
pub async fn renew_device(
    env: &Environment,
    folder: &VaultFolder,
    words: VaultSecret,
    protection: Protection<'_>,
) -> Result<(), SessionError> {
    phrase_check::check_phrase(folder, &words, (env.clock)())?;
    let new = Home::at(folder.path().into()).vault("successor")?;
    let wrap = OwnedProtection::new(&protection);
    let renewed = async {
        let (secrets, _) = prepare_owner(env, &new, wrap.borrow(), Some(&words)).await?;
        let certs = (owner_cert(env, &new, &secrets, &words), folder.certs()?.1);
        let session = connect_new_device(env, new.clone(), secrets, certs, &folder.all_members()?, None).await?;
        // In a vault whose computers keep no copy of its secret (a locked vault), remove the secret from the new key
        // file too.
        let locked =
            if session.access().lock_status().was_locked { session.access().lock(protection).await } else { Ok(()) };
        let table = session.cluster().members().table().to_wire();
        session.close().await;
        locked?;
        folder.add_members(&table)?;
        Ok::<_, SessionError>(folder.take_device(&new)?)
    };
    let remove_temporary_folder = || {
        if !new.path().exists() {
            return Ok(());
        }
        std::fs::remove_dir_all(new.path()).map_err(|source| HomeError::Io { path: new.path().into(), source })
    };
    // A failed or interrupted attempt may have left the vault's secret in the new key file.
    remove_temporary_folder()?;
    let renewed = renewed.await;
    remove_temporary_folder()?;
    renewed
}
