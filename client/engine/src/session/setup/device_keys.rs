//! Creates, reads and rewrites a device's *key file*, which holds its secret keys and may be encrypted with a
//! passphrase.
//!
//! An *owner's device* has the vault's secret in its key file, and signs its own certificate with it.

use std::sync::PoisonError;

use potluck_proto::cert::{DeviceCert, Rights};
use potluck_proto::id::DeviceId;
use potluck_proto::key::SecretKey;
use potluck_sys::executor::Executor;
use rand::SeedableRng;
use rand::rngs::StdRng;
use zeroize::Zeroizing;

use crate::local::home::{HomeError, VaultFolder};
use crate::session::access::vault_policy::VaultAccess;
use crate::session::{Environment, SessionError};
use crate::vault::keyfile;
use crate::vault::keyfile::{DeviceSecrets, KdfCost, KeyAccess, Protection};
use crate::vault::keys::VaultSecret;

/// An owned [`Protection`], which can be moved to another thread.
pub(super) enum OwnedProtection {
    Passphrase(Zeroizing<String>, KdfCost),
    NoPassphrase,
}

impl OwnedProtection {
    pub(super) fn new(protection: &Protection<'_>) -> Self {
        match protection {
            Protection::Passphrase(passphrase, cost) => Self::Passphrase(Zeroizing::new((*passphrase).into()), *cost),
            Protection::Bare => Self::NoPassphrase,
        }
    }

    fn passphrase(&self) -> Option<Zeroizing<String>> {
        match self {
            Self::Passphrase(passphrase, _) => Some(passphrase.clone()),
            Self::NoPassphrase => None,
        }
    }

    pub(super) fn borrow(&self) -> Protection<'_> {
        match self {
            Self::Passphrase(passphrase, cost) => Protection::Passphrase(passphrase, *cost),
            Self::NoPassphrase => Protection::Bare,
        }
    }
}

impl VaultFolder {
    /// Returns whether the key file needs a passphrase, or `None` if there is no key file yet.
    pub fn needs_passphrase(&self) -> Result<Option<bool>, SessionError> {
        let Some(keyfile) = self.keyfile()? else { return Ok(None) };
        Ok(Some(keyfile::needs_passphrase(&keyfile)?))
    }

    /// Returns whether the key file is intact and `passphrase` is wrong. This takes as long as opening the file.
    pub fn is_wrong_passphrase(&self, passphrase: &str) -> Result<bool, SessionError> {
        let opened = self.keyfile()?.map(|keyfile| keyfile::read(&keyfile, Some(passphrase)));
        Ok(matches!(opened, Some(Err(keyfile::KeyfileError::WrongPassphrase))))
    }
}

impl VaultAccess<'_> {
    /// Rewrites the key file with new protection. Copies of the old file still open with the old passphrase.
    pub async fn protect(self, protection: Protection<'_>) -> Result<(), SessionError> {
        let inner = &self.session.inner;
        let rng = StdRng::from_rng(&mut *inner.rng.lock().unwrap_or_else(PoisonError::into_inner));
        write_keyfile(&inner.executor, &inner.folder, &inner.stored_secrets(), OwnedProtection::new(&protection), rng)
            .await
    }
}

/// Like `load_or_create_keys`, for an owner's device. Also returns the vault's secret, which is generated if none is
/// given.
pub(super) async fn load_or_create_owner_keys(
    env: &Environment,
    folder: &VaultFolder,
    protection: Protection<'_>,
    vault: Option<&VaultSecret>,
) -> Result<(DeviceSecrets, VaultSecret), SessionError> {
    let matches_this_setup = |existing: &DeviceSecrets| {
        existing.vault.secret().is_some_and(|existing| vault.is_none_or(|vault| vault == existing))
    };
    let generate = |rng: &mut StdRng| {
        let vault = vault.cloned().unwrap_or_else(|| VaultSecret::generate(rng));
        DeviceSecrets { device: SecretKey::generate(rng), vault: KeyAccess::Owner(vault) }
    };
    let secrets = load_or_create_keys(env, folder, protection, matches_this_setup, generate).await?;
    let vault = secrets.vault.secret().cloned().ok_or(SessionError::NotOwner)?;
    Ok((secrets, vault))
}

/// Creates the folder and its key file, with keys from `generate`. If an interrupted setup has left a key file, reuses
/// its keys, or fails if they do not pass `matches_this_setup`.
pub(super) async fn load_or_create_keys(
    env: &Environment,
    folder: &VaultFolder,
    protection: Protection<'_>,
    matches_this_setup: impl FnOnce(&DeviceSecrets) -> bool,
    generate: impl FnOnce(&mut StdRng) -> DeviceSecrets,
) -> Result<DeviceSecrets, SessionError> {
    if folder.is_set_up() {
        return Err(HomeError::AlreadyExists(folder.name().into()).into());
    }
    folder.make()?;
    let protection = OwnedProtection::new(&protection);
    if let Some(keyfile) = folder.keyfile()? {
        let was_unprotected = !keyfile::needs_passphrase(&keyfile)?;
        let secrets = decrypt_keyfile(env, keyfile, protection.passphrase()).await?;
        if !matches_this_setup(&secrets) {
            return Err(SessionError::Mismatch("the setup of another vault was started here"));
        }
        if was_unprotected && protection.passphrase().is_some() {
            write_keyfile(&env.executor, folder, &secrets, protection, env.rng()?).await?;
        }
        return Ok(secrets);
    }
    let mut rng = env.rng()?;
    let secrets = generate(&mut rng);
    write_keyfile(&env.executor, folder, &secrets, protection, rng).await?;
    Ok(secrets)
}

/// Writes a device's secrets to its folder.
async fn write_keyfile(
    executor: &Executor,
    folder: &VaultFolder,
    secrets: &DeviceSecrets,
    protection: OwnedProtection,
    mut rng: StdRng,
) -> Result<(), SessionError> {
    let secrets = secrets.clone();
    let encoded = executor.run(move || keyfile::write(&secrets, &protection.borrow(), &mut rng)).await?;
    Ok(folder.set_keyfile(&encoded?)?)
}

/// Decrypts a key file. This runs on the executor, because deriving the key from a passphrase is slow.
pub(in crate::session) async fn decrypt_keyfile(
    env: &Environment,
    keyfile: Vec<u8>,
    passphrase: Option<Zeroizing<String>>,
) -> Result<DeviceSecrets, SessionError> {
    let read = move || keyfile::read(&keyfile, passphrase.as_ref().map(|passphrase| passphrase.as_str()));
    Ok(env.executor.run(read).await??)
}

/// Issues the certificate of an owner's device, or reuses the one from an earlier attempt.
pub(super) fn owner_cert(
    env: &Environment,
    folder: &VaultFolder,
    secrets: &DeviceSecrets,
    vault: &VaultSecret,
) -> DeviceCert {
    let signing = vault.signing();
    let device = DeviceId::from(secrets.device.public());
    let never_expires = 0;
    let existing = folder.certs().ok().map(|(cert, _)| cert);
    existing
        .filter(|cert| cert.device() == device && cert.vault() == signing.public().into())
        .unwrap_or_else(|| DeviceCert::issue(&signing, device, Rights::ALL, (env.clock)(), never_expires))
}
