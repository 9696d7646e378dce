//! Keeps a device's keys in step with its vault's policy.

use std::sync::{Arc, OnceLock};

use potluck_proto::head::SignedHead;
use potluck_proto::key::SecretKey;
use potluck_proto::sync::Mutex;
use potluck_proto::vault_policy::VaultPolicy;

use super::SessionError;
use crate::cluster::Cluster;
use crate::vault::commit::RootPointer;
use crate::vault::epochs::LAST_EPOCH;
use crate::vault::keyfile::DeviceSecrets;
use crate::vault::keys::{VaultKeys, VaultSecret};
use crate::vault::roster::{Bearer, Roster};
use crate::vault::unreadable;

pub(super) struct Keyring {
    /// From the key file, or given for this session.
    pub(super) words: OnceLock<VaultSecret>,
    device: SecretKey,
    keys: VaultKeys,
    cluster: Cluster,
    opened: Mutex<Option<(VaultPolicy, Arc<Roster>)>>,
}

impl Keyring {
    pub(super) fn new(secrets: &DeviceSecrets, keys: VaultKeys, cluster: Cluster) -> Self {
        let words = secrets.vault.secret().cloned().map(OnceLock::from).unwrap_or_default();
        Self { words, device: secrets.device.clone(), keys, cluster, opened: Mutex::default() }
    }

    /// Takes the keys from the newest known vault policy, if there is one, and returns its devices. It asks nobody.
    pub(super) fn follow(&self) -> Result<Option<Arc<Roster>>, SessionError> {
        let table = self.cluster.members().table();
        let mut opened = self.opened.lock();
        let Some(vault_policy) = table.vault_states().vault_policy(&self.keys.vault()) else { return Ok(None) };
        if opened.as_ref().is_none_or(|(known, _)| known != vault_policy) {
            let bearer = self.words.get().map_or(Bearer::Device(&self.device), Bearer::Words);
            let read = Roster::open(&vault_policy.keys, vault_policy.epoch, bearer)
                .map_err(unreadable("the list of devices"))?;
            let (roster, seed) = read.ok_or(SessionError::Keyless)?;
            self.keys.learn(vault_policy.epoch, &seed);
            *opened = Some((vault_policy.clone(), Arc::new(roster)));
        }
        Ok(opened.as_ref().map(|(_, roster)| roster.clone()))
    }

    /// With the words, takes the keys of the epochs that these heads name. They need no vault policy.
    pub(super) fn reach(&self, heads: &[SignedHead]) {
        for head in heads {
            let epoch = RootPointer::epoch(&head.root).filter(|it| *it > self.keys.newest().epoch && *it <= LAST_EPOCH);
            // A thief may name any epoch, and no other device would have the keys for what is then sealed in it.
            if let Some((words, epoch)) = self.words.get().zip(epoch)
                && RootPointer::open(&words.keys_until(epoch), &head.root).is_ok()
            {
                self.keys.learn(epoch, &words.epoch_seed(epoch));
            }
        }
    }

    /// The name of a revoked device that has this roster's keys.
    pub(super) fn leak<'a>(&self, roster: &'a Roster) -> Option<&'a String> {
        let table = self.cluster.members().table();
        let leaks =
            |device| roster.holders.contains_key(&device) && table.vault_states().distrusts(self.keys.vault(), device);
        roster.devices.iter().find(|(_, cert)| leaks(cert.device())).map(|(name, _)| name)
    }

    /// Fails unless new data would be out of every revoked device's reach.
    pub(super) fn may_seal(&self) -> Result<(), SessionError> {
        let leak = self.follow()?.and_then(|roster| self.leak(&roster).cloned());
        leak.map_or(Ok(()), |device| Err(SessionError::KeysExposed { device }))
    }
}
