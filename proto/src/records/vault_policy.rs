//! Vault policies: the settings of a *locked* vault, one whose devices do not have the recovery phrase. Only that
//! phrase can change them.
//!
//! A policy names the devices that get the current encryption keys, whose generation is the *epoch*. It also sets the
//! deletion grace period. So a stolen device can neither add devices nor destroy backups at once. Policies travel in
//! the member table, where the newest wins. The module `promise` keeps two concurrent changes from overwriting each
//! other. Layout: FORMAT.md, "Vault policies". Error messages use the policy's old name, "charter".
//!
//! A *live set* is a vault's list of the stripes that it still needs, and nodes delete the others. Each new live set
//! has a higher 64-bit number, whose upper half may not exceed the policy's number. So policy 2 allows live sets up to
//! 0x2_ffff_ffff. If a stolen device uses up those numbers, the next policy allows more.

mod promise;

use std::time::Duration;

use bytes::Bytes;

pub use self::promise::PrepareRequest;
use crate::encoding::{DecodeError, Decoder, Encoder};
use crate::id::VaultId;
use crate::key::{SIGNATURE_LEN, SecretKey, SignatureContext};
use crate::signed::{check, seal};

/// The newest format version of a vault policy.
pub(crate) const VAULT_POLICY_VERSION: u16 = 1;

/// The deletion grace period of a vault whose owner has chosen none: 30 days.
pub const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(30 * 86_400);

/// Longest [`PolicyTerms::keys`], in bytes: enough for some hundred devices.
pub(crate) const KEYS_LIMIT: usize = 128 << 10;

/// The content of a vault policy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PolicyTerms {
    /// The sequence number, from 1.
    pub number: u32,
    /// The epoch of the keys for new data, from 1.
    pub epoch: u16,
    /// The deletion grace period: how long live sets must have omitted a stripe before it is deleted. Whole seconds.
    pub grace_period: Duration,
    /// Live sets up to this number take effect without the grace period.
    pub exempt_up_to: u64,
    /// The devices, and the epoch's key for each. Nodes cannot read it.
    pub keys: Bytes,
}

/// Policy terms with their signed bytes. The signer is the vault's key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VaultPolicy {
    vault: VaultId,
    terms: PolicyTerms,
    bytes: Bytes,
}

impl PolicyTerms {
    /// Returns the lowest policy number that allows the live set with this number. A vault without a known policy
    /// numbers its next one from there, because a lower number would forbid the live set that its heads already name.
    #[must_use]
    pub fn policy_number_of_live_set(live_set: u64) -> u32 {
        (live_set >> 32) as u32
    }

    /// Signs the terms with the vault's key. Fails if the result could not be decoded again.
    pub fn sign(&self, vault: &SecretKey) -> Result<VaultPolicy, DecodeError> {
        let mut encoder = Encoder::new();
        encoder
            .u16(VAULT_POLICY_VERSION)
            .raw(VaultId::from(vault.public()).as_bytes())
            .u32(self.number)
            .u16(self.epoch);
        encoder.u64(self.grace_period.as_secs()).u64(self.exempt_up_to).bytes(&self.keys);
        VaultPolicy::decode(&seal(encoder, SignatureContext::VaultPolicy, vault))
    }
}

impl VaultPolicy {
    /// Reads a vault policy and checks its signature by the vault that it names.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = Decoder::new(bytes);
        decoder.version("charter", VAULT_POLICY_VERSION)?;
        let vault: VaultId = decoder.id("vault")?;
        let number = decoder.u32("number")?;
        let epoch = decoder.u16("epoch")?;
        let grace_period = Duration::from_secs(decoder.u64("delay")?);
        let exempt_up_to = decoder.u64("freed")?;
        let keys = Bytes::copy_from_slice(decoder.bytes("keys", KEYS_LIMIT)?);
        decoder.raw("signature", SIGNATURE_LEN)?;
        decoder.finish()?;
        if number == 0 || epoch == 0 {
            return Err(DecodeError::Invalid { field: "charter", why: "without a number or an epoch" });
        }
        check(bytes, SignatureContext::VaultPolicy, vault.into(), "charter")?;
        Ok(Self {
            vault,
            terms: PolicyTerms { number, epoch, grace_period, exempt_up_to, keys },
            bytes: Bytes::copy_from_slice(bytes),
        })
    }

    /// Returns the vault that the policy is for.
    #[must_use]
    pub fn vault(&self) -> VaultId {
        self.vault
    }

    /// Returns the signed bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Orders the policies of one vault. The epoch is compared first, so that it never decreases.
    #[must_use]
    pub fn rank(&self) -> u64 {
        self.terms.rank()
    }

    /// Returns the highest number of a live set that a head may name under this policy.
    #[must_use]
    pub fn live_set_limit(&self) -> u64 {
        u64::from(self.number) << 32 | u64::from(u32::MAX)
    }
}

impl std::ops::Deref for VaultPolicy {
    type Target = PolicyTerms;

    fn deref(&self) -> &PolicyTerms {
        &self.terms
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cert::VaultCert;
    use crate::member::MemberTable;
    use crate::wire;

    fn vault_policy(number: u32, epoch: u16, exempt_up_to: u64) -> VaultPolicy {
        let terms =
            PolicyTerms { number, epoch, grace_period: DEFAULT_GRACE_PERIOD, exempt_up_to, keys: "keys".into() };
        terms.sign(&SecretKey::from_seed(&[1; 32])).unwrap()
    }

    #[test]
    fn every_changed_byte_and_every_cut_is_refused() {
        let bytes = vault_policy(1, 1, 0).as_bytes().to_vec();
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 2;
            assert!(VaultPolicy::decode(&changed).is_err() && VaultPolicy::decode(&bytes[..at]).is_err(), "byte {at}");
        }
    }

    #[test]
    fn tables_agree_on_the_newest_epoch_in_any_order() {
        let cluster = SecretKey::from_seed(&[2; 32]);
        let mut all = [vault_policy(9, 1, 0), vault_policy(2, 2, 0), vault_policy(2, 2, 7)];
        let mut digests = Vec::new();
        for _ in 0..all.len() {
            all.rotate_left(1);
            let vault_policies = all.iter().map(|it| it.as_bytes().clone()).collect();
            let news = wire::Table { vault_policies, ..Default::default() };
            let mut table = MemberTable::new(cluster.public().into());
            assert_eq!(table.merge(&news).added, 0, "the vault is unknown");
            table.add_vault(VaultCert::issue(&cluster, all[0].vault(), 0, 0));
            table.merge(&news);
            assert_eq!(table.vault_states().vault_policy(&all[0].vault()).unwrap().epoch, 2);
            digests.push(table.digest());
        }
        assert!(digests.iter().all(|digest| *digest == digests[0]));
    }
}
