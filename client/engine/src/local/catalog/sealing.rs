//! Encrypts the catalog's records, and derives their database keys (*names*) by a keyed hash, so that the database
//! reveals nothing about the vault.

use zeroize::Zeroizing;

use crate::vault::cipher::{self, NONCE_LEN};
use crate::vault::keys::{KEY_LEN, Key};

/// The keys of one *family* of records, such as one job's journal or one device's chunk index.
#[derive(Clone)]
pub(crate) struct RecordCipher {
    /// The key for hashing names and nonces.
    names: Key,
    /// The key for encryption.
    cipher: Key,
}

/// Hashes a list of parts. Each is prefixed with its length, so that different lists never give the same input.
fn hash(key: &[u8; KEY_LEN], parts: &[&[u8]]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_keyed(key);
    for part in parts {
        hasher.update(&(part.len() as u64).to_le_bytes()).update(part);
    }
    *hasher.finalize().as_bytes()
}

impl RecordCipher {
    pub(crate) fn new(key: &[u8; KEY_LEN], family: &[&[u8]]) -> Self {
        let root = Zeroizing::new(hash(key, &[&[&b"catalog"[..]], family].concat()));
        let [names, cipher] = [&b"names"[..], b"cipher"].map(|purpose| Zeroizing::new(hash(&root, &[purpose])));
        Self { names, cipher }
    }

    /// Derives independent keys for a family of records within this one.
    pub(crate) fn for_family(&self, family: &[&[u8]]) -> Self {
        Self::new(&self.cipher, family)
    }

    /// Returns the database key for the record about `parts`.
    pub(crate) fn database_key(&self, parts: &[&[u8]]) -> i64 {
        i64::from_le_bytes(hash(&self.names, parts).as_chunks().0[0])
    }

    /// Encrypts a record so that it opens only for the same `subject`. The nonce is derived from the subject and the
    /// plaintext, so no nonce is used for two messages.
    pub(crate) fn seal(&self, subject: &[u8], plain: &[u8]) -> Vec<u8> {
        let nonce: [u8; NONCE_LEN] = hash(&self.names, &[b"nonce", subject, plain]).as_chunks().0[0];
        let mut sealed = [&nonce[..], plain].concat();
        match cipher::encrypt(&self.cipher, nonce, subject, &mut sealed[NONCE_LEN..]) {
            Ok(tag) => sealed.extend(tag),
            // An empty record never opens, so it is a cache miss.
            Err(_) => sealed.clear(),
        }
        sealed
    }

    /// Decrypts a record. Returns `None` if it is damaged or was sealed for another subject.
    pub(crate) fn open(&self, subject: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, rest) = sealed.split_first_chunk()?;
        cipher::decrypt(&self.cipher, *nonce, subject, rest).ok()
    }
}
