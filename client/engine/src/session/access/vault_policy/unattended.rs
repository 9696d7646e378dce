//! Tells from a device's key file and certificate what it can do unattended, that is, without asking for a passphrase
//! or the recovery phrase. Nothing here contacts a node.
//!
//! The recovery phrase encodes the *vault's secret*. A computer is *locked* once that secret has been removed from its
//! key file. Whether a passphrase encrypts the key file is a separate matter.

use potluck_proto::cert::{DeviceCert, Rights};

use crate::local::home::VaultFolder;
use crate::session::SessionError;
use crate::vault::keyfile;

impl VaultFolder {
    /// Returns whether this is a locked computer whose key has no passphrase, so that the same key can run scheduled
    /// backups. Contacts no node.
    pub fn is_locked_without_passphrase(&self) -> Result<bool, SessionError> {
        let Some(cert) = cert_if_no_passphrase_or_secret(self)? else { return Ok(false) };
        // The key file has no secret. A guest lacks some rights, and locking creates a vault policy.
        Ok(cert.rights() == Rights::ALL && self.known_members()?.vault_states().vault_policy(&cert.vault()).is_some())
    }

    /// Returns whether this device runs scheduled backups itself: it can write without a passphrase, and lacks the
    /// recovery phrase that it would need to add a separate device for them.
    pub fn backs_up_itself(&self) -> Result<bool, SessionError> {
        Ok(cert_if_no_passphrase_or_secret(self)?.is_some_and(|cert| cert.rights().contains(Rights::WRITE)))
    }

    /// Returns whether this device may prune and needs no passphrase for that.
    pub fn can_prune_unattended(&self) -> Result<bool, SessionError> {
        // `None` means that the key file has the vault's secret, which gives every right, or that it has a passphrase,
        // which is ruled out below.
        let has_right = cert_if_no_passphrase_or_secret(self)?.is_none_or(|cert| cert.rights().contains(Rights::PRUNE));
        Ok(has_right && self.needs_passphrase()? == Some(false))
    }
}

/// Returns the device's certificate if its key file has neither a passphrase nor the vault's secret. Returns `None` if
/// it has either, or if the folder is not set up.
fn cert_if_no_passphrase_or_secret(folder: &VaultFolder) -> Result<Option<DeviceCert>, SessionError> {
    let has_no_passphrase = folder.is_set_up() && folder.needs_passphrase()? == Some(false);
    let Some(file) = folder.keyfile()? else { return Ok(None) };
    if !has_no_passphrase {
        return Ok(None);
    }
    let passphrase = None;
    let lacks_secret = keyfile::read(&file, passphrase)?.vault.secret().is_none();
    let (device_cert, _) = folder.certs()?;
    Ok(lacks_secret.then_some(device_cert))
}
