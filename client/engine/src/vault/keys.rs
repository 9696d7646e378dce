//! The vault's one secret, its recovery phrase of 24 words, and the keys that derive from it.
//!
//! Secrets are zeroed on drop and never printed. The owner keeps the secret in a `keyfile` or on a `sheet`. Guests get
//! only the derived keys, which read and write but cannot sign for the vault. Derivation: FORMAT.md, "Keys".
//!
//! An *epoch* is a generation of the encryption keys. Revoking a device starts a new one, and epoch 0 has the original
//! keys. A *pointer* locates a chunk in a stripe, and a *root pointer* leads from a head to its commit.

use std::fmt;
use std::sync::{Arc, RwLock};

use potluck_proto::id::VaultId;
use potluck_proto::key::SecretKey;
use potluck_proto::text::phrase::{self, PhraseError};
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

/// Length of the secret and of each key, in bytes.
pub(crate) const KEY_LEN: usize = 32;

/// Length of a vault's id and derived keys together, in bytes.
pub(crate) const KEYS_LEN: usize = 8 * KEY_LEN;

/// Words in a recovery phrase.
pub const WORD_COUNT: usize = 24;

/// A vault's 256-bit secret. Anyone who has it owns the vault.
#[derive(Clone, PartialEq, Eq, Zeroize, ZeroizeOnDrop)]
pub struct VaultSecret([u8; KEY_LEN]);

impl VaultSecret {
    /// Wraps raw bytes.
    #[must_use]
    pub fn from_bytes(bytes: [u8; KEY_LEN]) -> Self {
        Self(bytes)
    }

    /// Generates a new secret from `rng`.
    #[must_use]
    pub(crate) fn generate(rng: &mut impl rand::Rng) -> Self {
        let mut secret = Self([0; KEY_LEN]);
        rng.fill_bytes(&mut secret.0);
        secret
    }

    /// Returns the secret's bytes.
    #[must_use]
    pub(crate) fn as_bytes(&self) -> &[u8; KEY_LEN] {
        &self.0
    }

    /// Parses a recovery phrase: finds 24 English BIP-39 words in a text, however they are laid out.
    pub fn from_words(text: &str) -> Result<Self, PhraseError> {
        phrase::parse(text).map(|key| Self(*key))
    }

    /// Returns the 24 words of the recovery phrase, in order.
    #[must_use]
    pub fn words(&self) -> Vec<&'static str> {
        match bip39::Mnemonic::from_entropy_in(bip39::Language::English, &self.0) {
            Ok(mnemonic) => mnemonic.words().collect(),
            Err(_) => unreachable!("32 bytes are a valid length of entropy"),
        }
    }

    pub(super) fn derive(&self, context: &str) -> Key {
        Zeroizing::new(blake3::derive_key(context, &self.0))
    }

    /// Derives the vault's signing key, which certifies and revokes its devices.
    #[must_use]
    pub fn signing(&self) -> SecretKey {
        SecretKey::from_seed(&self.derive("potluck 2026 vault 1 signing key"))
    }

    /// Derives a device's key from its name. The result is deterministic, so the vault's secret alone is enough to
    /// revoke a device.
    #[must_use]
    pub fn device(&self, name: &str) -> SecretKey {
        let key = self.derive("potluck 2026 vault 1 device keys");
        SecretKey::from_seed(blake3::keyed_hash(&key, name.as_bytes()).as_bytes())
    }

    /// Derives the keys for the vault's contents.
    #[must_use]
    pub fn keys(&self) -> VaultKeys {
        let derive = |context: &str| self.derive(context);
        VaultKeys {
            vault: self.signing().public().into(),
            content: derive("potluck 2026 vault 1 content key"),
            chunk_id: derive("potluck 2026 vault 1 chunk id key"),
            stored_hash: derive("potluck 2026 vault 1 stored hash key"),
            chunking: derive("potluck 2026 vault 1 chunking seed"),
            tree_cut: derive("potluck 2026 vault 1 tree cut key"),
            tree_id: derive("potluck 2026 vault 1 tree id key"),
            root_pointer: derive("potluck 2026 vault 1 root pointer key"),
            later_epochs: LaterEpochs::default(),
        }
    }
}

impl fmt::Debug for VaultSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("VaultSecret(..)")
    }
}

/// A symmetric key, which is zeroed on drop.
pub(crate) type Key = Zeroizing<[u8; KEY_LEN]>;

/// The keys for a vault's contents. Zeroed on drop.
#[derive(Clone)]
pub struct VaultKeys {
    vault: VaultId,
    /// Derives the cipher keys of chunks in epoch 0.
    pub(crate) content: Key,
    /// Keys the hash that gives a data chunk its id.
    pub(crate) chunk_id: Key,
    /// Keys the hash in a pointer.
    pub(crate) stored_hash: Key,
    /// Seeds the chunker.
    pub(crate) chunking: Key,
    /// Keys the hash that decides where tree nodes end.
    pub(crate) tree_cut: Key,
    /// Keys the ids of tree nodes, chunk lists, commits and snapshots.
    pub(crate) tree_id: Key,
    /// Encrypts the heads' root pointers in epoch 0.
    pub(crate) root_pointer: Key,
    pub(super) later_epochs: LaterEpochs,
}

/// The keys that change with the epoch.
#[derive(Clone)]
pub(crate) struct EpochKeys {
    pub(crate) epoch: u16,
    pub(crate) content: Key,
    pub(crate) root_pointer: Key,
}

/// The keys of the known epochs from 1 on. All clones of a [`VaultKeys`] share them.
type LaterEpochs = Arc<RwLock<Vec<EpochKeys>>>;

impl VaultKeys {
    /// Returns the vault's id: the public half of its signing key.
    #[must_use]
    pub fn vault(&self) -> VaultId {
        self.vault
    }

    /// Encodes the vault's id and its keys of epoch 0, for a device that does not get the secret.
    #[must_use]
    pub(crate) fn to_bytes(&self) -> Zeroizing<[u8; KEYS_LEN]> {
        let keys = [
            &self.content,
            &self.chunk_id,
            &self.stored_hash,
            &self.chunking,
            &self.tree_cut,
            &self.tree_id,
            &self.root_pointer,
        ];
        let mut bytes = Zeroizing::new([0; KEYS_LEN]);
        bytes[..KEY_LEN].copy_from_slice(self.vault.as_bytes());
        for (part, key) in bytes[KEY_LEN..].as_chunks_mut::<KEY_LEN>().0.iter_mut().zip(keys) {
            part.copy_from_slice(&**key);
        }
        bytes
    }

    /// Decodes [`VaultKeys::to_bytes`].
    #[must_use]
    pub(crate) fn from_bytes(bytes: &[u8; KEYS_LEN]) -> Self {
        let part = |index: usize| {
            let mut key = Zeroizing::new([0; KEY_LEN]);
            key.copy_from_slice(&bytes[index * KEY_LEN..][..KEY_LEN]);
            key
        };
        Self {
            vault: VaultId(*part(0)),
            content: part(1),
            chunk_id: part(2),
            stored_hash: part(3),
            chunking: part(4),
            tree_cut: part(5),
            tree_id: part(6),
            root_pointer: part(7),
            later_epochs: LaterEpochs::default(),
        }
    }

    /// Returns the seed for this vault's chunker.
    #[must_use]
    pub fn chunking_seed(&self) -> &[u8; KEY_LEN] {
        &self.chunking
    }
}

impl fmt::Debug for VaultKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "VaultKeys of {:?}", self.vault())
    }
}

#[cfg(test)]
mod tests {
    use super::{VaultKeys, VaultSecret};

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn words_round_trip_in_any_case_and_spacing() {
        let secret = VaultSecret::from_bytes([0x5a; 32]);
        let words = secret.words();
        assert_eq!(words.len(), 24);
        assert_eq!(VaultSecret::from_words(&words.join(" ")), Ok(secret.clone()));
        assert_eq!(VaultSecret::from_words(&words.join("\n  ").to_uppercase()), Ok(secret));
    }

    #[test]
    fn nothing_secret_is_printed() {
        let secret = VaultSecret::from_bytes([0x5a; 32]);
        assert_eq!(format!("{secret:?}"), "VaultSecret(..)");
        assert!(!format!("{:?}", secret.keys()).contains("5a5a"));
    }

    /// Golden: a change here makes every existing vault unreadable.
    #[test]
    fn derived_keys_stay_what_they_are() {
        let secret = VaultSecret::from_bytes(std::array::from_fn(|i| i as u8));
        let keys = secret.keys();
        assert_eq!(secret.words()[..4], ["abandon", "amount", "liar", "amount"]);
        assert_eq!(keys.vault().to_string(), "14b4af2c5fc08d338a3ee47635ad3a07623e991e17585831fe25bc8e4c265c63");
        let derived = [
            &keys.content,
            &keys.chunk_id,
            &keys.stored_hash,
            &keys.chunking,
            &keys.tree_cut,
            &keys.tree_id,
            &keys.root_pointer,
        ];
        let golden = [
            "977fe267d9b4c5af",
            "0695a45fb93a820d",
            "8d8cf9b48cb67bfd",
            "569b87190277be0c",
            "97372a2e52aa33f8",
            "b688df7e63b49b24",
            "7102ee522e2e59fc",
        ];
        assert_eq!(derived.map(|key| hex(&key[..8])), golden);
        let device = secret.device("laptop");
        assert_eq!(hex(&device.public().0[..8]), "79e85f841c26bb46");
        assert_eq!(device.public(), secret.device("laptop").public());
        assert_ne!(device.public(), secret.device("laptop ").public());
    }

    #[test]
    fn keys_are_handed_on_without_the_secret() {
        let keys = VaultSecret::from_bytes([0x5a; 32]).keys();
        let bytes = keys.to_bytes();
        assert_eq!(bytes[..32], *keys.vault().as_bytes());
        let read = VaultKeys::from_bytes(&bytes);
        assert_eq!((read.to_bytes(), read.vault()), (bytes, keys.vault()));
        assert_eq!(read.root_pointer, keys.root_pointer);
    }
}
