//! A new device takes over the folder of one that was revoked or has run out, with its staged changes and its cache.
//!
//! The new device is first set up in a folder of its own. So a token that turns out to be of no use changes nothing.

use super::members_for;
use crate::session::{Environment, Home, HomeError, Recovered, Session, SessionError, VaultFolder};
use crate::vault::keyfile::Protection;
use crate::vault::token::DeviceToken;

pub(in crate::session) async fn succeed(
    env: &Environment,
    folder: VaultFolder,
    token: &DeviceToken,
    protection: Protection<'_>,
) -> Result<(Session, Recovered), SessionError> {
    let (old, taken) = (folder.certs()?.0, HomeError::Taken(folder.name().into()));
    if old.vault() != token.cert.vault() || folder.profile()?.cluster != token.cluster() {
        return Err(taken.into());
    }
    let mut table = folder.known_members()?;
    table.merge(&members_for(env, token).await?);
    if !table.revoked(&old) && !old.expired((env.clock)()) {
        return Err(taken.into());
    }
    let passphrase = match protection {
        Protection::Passphrase(passphrase, _) => Some(passphrase),
        Protection::Bare => None,
    };
    let new = Home::at(folder.path().into()).vault(&format!("successor-{}", token.cert.device().short()))?;
    // An earlier attempt may have got this far, and a backup token cannot be claimed twice.
    if !new.is_set_up() {
        Session::join_vault(env, new.clone(), token, protection).await?.0.close().await;
    }
    folder.add_members(&table.to_wire())?;
    folder.take_device(&new)?;
    let session = Session::open(env, folder, passphrase).await?;
    let state = session.state().await?;
    Ok((session, Recovered { state }))
}
