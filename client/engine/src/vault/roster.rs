//! The roster: the encrypted part of a vault policy. It lists the vault's devices, and gives the current epoch's seed
//! to each that still has access.
//!
//! An *epoch* is a generation of the vault's encryption keys, which derive from its *seed*. Revoking a device starts a
//! new epoch, whose seed that device does not get.
//!
//! To *mask* is to XOR with a keyed stream. Each device has a *device secret*, which derives from its key. For each
//! device with access, the roster has two values:
//!
//! - The seed, masked with the device secret. The device unmasks that.
//! - The device secret in *escrow*: masked with the vault's secret. With it, the owner can give an offline device the
//!   next seed.
//!
//! The policy's signature protects all of it against changes. Layout: FORMAT.md, "Roster".

use std::collections::BTreeMap;

use bytes::Bytes;
use potluck_proto::cert::{CERT_LIMIT, DeviceCert};
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::DeviceId;
use potluck_proto::key::SecretKey;
use zeroize::Zeroizing;

use super::epochs::derive;
use super::keys::{KEY_LEN, Key, VaultSecret};

const VERSION: u16 = 1;

/// Longest name of a device, in bytes.
const NAME_LIMIT: usize = 255;

/// A vault's devices.
#[derive(Clone, Default)]
pub struct Roster {
    /// All devices by name, including revoked ones.
    pub(crate) devices: BTreeMap<String, DeviceCert>,
    /// The devices that get the seed, each with its escrowed secret.
    pub(crate) holders: BTreeMap<DeviceId, [u8; KEY_LEN]>,
}

/// The key that opens a roster.
#[derive(Clone, Copy)]
pub enum RosterKey<'a> {
    /// The vault's secret, from the recovery phrase.
    Owner(&'a VaultSecret),
    /// A device's key.
    Device(&'a SecretKey),
}

/// Masks or unmasks bytes. One key and `purpose` must never mask two different messages.
fn mask<T: AsMut<[u8]>>(key: &Key, purpose: &[u8], mut message: T) -> T {
    let mut pad = Zeroizing::new(vec![0; message.as_mut().len()]);
    blake3::Hasher::new_keyed(key).update(purpose).finalize_xof().fill(&mut pad);
    message.as_mut().iter_mut().zip(pad.iter()).for_each(|(byte, pad)| *byte ^= pad);
    message
}

fn device_secret(device: &SecretKey) -> Key {
    derive("potluck 2026 vault 1 device secret", &device.seed())
}

/// Masks a device's secret for escrow, or unmasks an escrowed one.
fn mask_escrow(vault_secret: &VaultSecret, device: &DeviceId, secret: [u8; KEY_LEN]) -> Key {
    mask(&vault_secret.derive("potluck 2026 vault 1 escrow key"), device.as_bytes(), Zeroizing::new(secret))
}

fn list_key(seed: &Key) -> Key {
    derive("potluck 2026 vault 1 roster key", seed)
}

impl Roster {
    /// Lists a device under `name`, and gives it access. `key` is the device's key.
    pub fn admit(&mut self, vault_secret: &VaultSecret, name: &str, key: &SecretKey, cert: DeviceCert) {
        self.holders.insert(cert.device(), *mask_escrow(vault_secret, &cert.device(), *device_secret(key)));
        self.devices.insert(name.into(), cert);
    }

    /// Encrypts the roster for a vault policy of this epoch.
    #[must_use]
    pub fn seal(&self, vault_secret: &VaultSecret, epoch: u16) -> Bytes {
        let seed = vault_secret.epoch_seed(epoch);
        let mut encoder = Encoder::new();
        let mut list = Encoder::new();
        encoder.u16(VERSION).varint(self.holders.len() as u64);
        for (device, escrow) in &self.holders {
            // Unmask the device's secret from its escrow, and mask the seed with it.
            let masked_seed = mask(&mask_escrow(vault_secret, device, *escrow), &epoch.to_le_bytes(), seed.clone());
            encoder.raw(device.as_bytes()).raw(escrow).raw(&*masked_seed);
        }
        for (name, cert) in &self.devices {
            list.bytes(name.as_bytes()).bytes(cert.as_bytes());
        }
        // The list can change within an epoch. A nonce that derives from it keeps two lists from sharing one stream.
        let nonce = blake3::keyed_hash(&derive("potluck 2026 vault 1 roster nonce key", &seed), list.as_slice());
        encoder.raw(nonce.as_bytes()).raw(&mask(&list_key(&seed), nonce.as_bytes(), list.into_bytes()));
        encoder.into_bytes().into()
    }

    /// Decrypts a roster, and returns it with the epoch's seed. Returns `None` for a device without access.
    pub fn open(sealed: &[u8], epoch: u16, opener: RosterKey<'_>) -> Result<Option<(Self, Key)>, DecodeError> {
        let mut decoder = Decoder::new(sealed);
        let mut roster = Self::default();
        // The owner derives the seed. A device unmasks it from its own entry among the holders.
        let mut seed =
            if let RosterKey::Owner(vault_secret) = opener { Some(vault_secret.epoch_seed(epoch)) } else { None };
        decoder.version("roster", VERSION)?;
        for _ in 0..decoder.count("holders", sealed.len())? {
            let device: DeviceId = decoder.id("device")?;
            roster.holders.insert(device, decoder.array("escrow")?);
            let masked_seed = Zeroizing::new(decoder.array("seed")?);
            if let RosterKey::Device(key) = opener
                && device == key.public().into()
            {
                seed = Some(mask(&device_secret(key), &epoch.to_le_bytes(), masked_seed));
            }
        }

        // The seed unmasks the list of devices.
        let nonce = decoder.raw("nonce", KEY_LEN)?;
        let Some(seed) = seed else { return Ok(None) };
        let list = mask(&list_key(&seed), nonce, decoder.raw("devices", decoder.left())?.to_vec());
        let mut list = Decoder::new(&list);
        while list.left() > 0 {
            let name = list.text("name", NAME_LIMIT)?.into();
            roster.devices.insert(name, DeviceCert::decode(list.bytes("certificate", CERT_LIMIT)?)?);
        }
        Ok(Some((roster, seed)))
    }
}

#[cfg(test)]
mod tests {
    use potluck_proto::cert::Rights;

    use super::*;

    #[test]
    fn the_owner_gives_a_new_seed_to_an_offline_device_and_not_to_a_revoked_one() {
        let vault_secret = VaultSecret::from_bytes([1; 32]);
        let mut roster = Roster::default();
        let [stays, goes] = [2, 3].map(|seed| SecretKey::from_seed(&[seed; 32]));
        for (name, key) in [("stays", &stays), ("goes", &goes)] {
            roster.admit(
                &vault_secret,
                name,
                key,
                DeviceCert::issue(&vault_secret.signing(), key.public().into(), Rights::ALL, 0, 0),
            );
        }
        let (mut roster, _) =
            Roster::open(&roster.seal(&vault_secret, 1), 1, RosterKey::Owner(&vault_secret)).unwrap().unwrap();
        roster.holders.remove(&goes.public().into());
        let sealed = roster.seal(&vault_secret, 2);

        let (read, seed) = Roster::open(&sealed, 2, RosterKey::Device(&stays)).unwrap().unwrap();
        assert!(read.devices == roster.devices && seed == vault_secret.epoch_seed(2));
        assert!(Roster::open(&sealed, 2, RosterKey::Device(&goes)).unwrap().is_none());
        for secret in [&b"stays"[..], &*seed, &*device_secret(&stays)] {
            assert!(!sealed.windows(secret.len()).any(|window| window == secret));
        }
    }
}
