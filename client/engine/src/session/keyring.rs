//! Keeps a session's encryption keys up to date with the vault policy.
//!
//! Each change of the keys starts a new, numbered *epoch*. The policy contains the *roster*: the device list, with the
//! seed of the epoch's keys encrypted for each device. A device with the recovery phrase can also derive every epoch's
//! keys itself.

use std::sync::{Arc, OnceLock};

use potluck_proto::head::SignedHead;
use potluck_proto::key::SecretKey;
use potluck_proto::records::vault_policy::VaultPolicy;
use potluck_proto::sync::Mutex;

use super::SessionError;
use crate::cluster::Cluster;
use crate::vault::commit::RootPointer;
use crate::vault::epochs::LAST_EPOCH;
use crate::vault::keyfile::DeviceSecrets;
use crate::vault::keys::{VaultKeys, VaultSecret};
use crate::vault::roster::{Roster, RosterKey};
use crate::vault::unreadable;

/// A session's source of keys for new epochs.
pub(super) struct Keyring {
    /// The vault's secret, which the recovery phrase encodes. It comes from the key file, or is given for this session
    /// only.
    pub(super) secret: OnceLock<VaultSecret>,
    device: SecretKey,
    keys: VaultKeys,
    cluster: Cluster,
    /// The last policy that was decrypted, and its roster.
    opened: Mutex<Option<(VaultPolicy, Arc<Roster>)>>,
}

impl Keyring {
    pub(super) fn new(secrets: &DeviceSecrets, keys: VaultKeys, cluster: Cluster) -> Self {
        let secret = secrets.vault.secret().cloned().map(OnceLock::from).unwrap_or_default();
        Self { secret, device: secrets.device.clone(), keys, cluster, opened: Mutex::default() }
    }

    /// Loads the keys from the newest known vault policy, if there is one, and returns its roster. Contacts no node.
    pub(super) fn load_roster(&self) -> Result<Option<Arc<Roster>>, SessionError> {
        let table = self.cluster.members().table();
        let mut opened = self.opened.lock();
        let Some(vault_policy) = table.vault_states().vault_policy(&self.keys.vault()) else { return Ok(None) };
        let is_new_policy = opened.as_ref().is_none_or(|(known, _)| known != vault_policy);
        if is_new_policy {
            let roster_key = self.secret.get().map_or(RosterKey::Device(&self.device), RosterKey::Owner);
            let read = Roster::open(&vault_policy.keys, vault_policy.epoch, roster_key)
                .map_err(unreadable("the list of devices"))?;
            let (roster, seed) = read.ok_or(SessionError::NoKeysForDevice)?;
            self.keys.add_epoch(vault_policy.epoch, &seed);
            *opened = Some((vault_policy.clone(), Arc::new(roster)));
        }
        Ok(opened.as_ref().map(|(_, roster)| roster.clone()))
    }

    /// Derives the keys of the epochs that these heads use, if the recovery phrase is available. This needs no vault
    /// policy.
    pub(super) fn derive_keys_for(&self, heads: &[SignedHead]) {
        for head in heads {
            let epoch = RootPointer::epoch(&head.root)
                .filter(|epoch| *epoch > self.keys.newest_epoch().epoch && *epoch <= LAST_EPOCH);
            // Accept the epoch only if the head really decrypts with that epoch's keys. A thief's head may name any
            // epoch. If this device then wrote with its keys, no other device could read the data.
            if let Some((secret, epoch)) = self.secret.get().zip(epoch)
                && RootPointer::decrypt(&secret.keys_until(epoch), &head.root).is_ok()
            {
                self.keys.add_epoch(epoch, &secret.epoch_seed(epoch));
            }
        }
    }

    /// Returns the name of a revoked device that has this roster's keys.
    pub(super) fn revoked_key_holder<'a>(&self, roster: &'a Roster) -> Option<&'a String> {
        let table = self.cluster.members().table();
        let is_revoked_holder =
            |device| roster.holders.contains_key(&device) && table.vault_states().distrusts(self.keys.vault(), device);
        roster.devices.iter().find(|(_, cert)| is_revoked_holder(cert.device())).map(|(name, _)| name)
    }

    /// Fails if a revoked device could decrypt new data.
    pub(super) fn ensure_keys_not_exposed(&self) -> Result<(), SessionError> {
        let revoked_holder = self.load_roster()?.and_then(|roster| self.revoked_key_holder(&roster).cloned());
        revoked_holder.map_or(Ok(()), |device| Err(SessionError::KeysExposed { device }))
    }
}
