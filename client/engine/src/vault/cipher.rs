//! A thin wrapper around AES-256-GCM, the only cipher of a vault.
//!
//! Callers must never use one key and nonce for two messages. This file cannot check that.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

use super::keys::KEY_LEN;

pub(crate) const TAG_LEN: usize = 16;

pub(crate) const NONCE_LEN: usize = 12;

/// The tag does not match, or the cipher failed.
#[derive(Debug)]
pub(crate) struct CipherError;

/// A key that is ready for several messages, each with a nonce of its own.
pub(crate) struct Cipher(LessSafeKey);

impl Cipher {
    pub(crate) fn new(key: &[u8; KEY_LEN]) -> Result<Self, CipherError> {
        Ok(Self(LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).map_err(|_| CipherError)?)))
    }

    /// Encrypts `message` and the byte `last` into `sealed` and appends the tag. `sealed` must fit them exactly.
    /// The last byte is passed separately, so that a chunk's form byte (see `seal`) is appended without a copy.
    pub(crate) fn encrypt_into(
        &self,
        nonce: [u8; NONCE_LEN],
        message: &[u8],
        last: u8,
        sealed: &mut [u8],
    ) -> Result<(), CipherError> {
        let (body, end) = sealed.split_at_mut_checked(message.len()).ok_or(CipherError)?;
        let nonce = Nonce::assume_unique_for_key(nonce);
        self.0.seal_out_of_place_scatter(nonce, Aad::empty(), message, body, &[last], end).map_err(|_| CipherError)
    }

    /// Decrypts `sealed` (ciphertext, then tag) into `message`, which has the ciphertext's length. Do not use `message`
    /// after an error.
    pub(crate) fn decrypt_into(
        &self,
        nonce: [u8; NONCE_LEN],
        aad: &[u8],
        sealed: &[u8],
        message: &mut [u8],
    ) -> Result<(), CipherError> {
        let (ciphertext, tag) = sealed.split_at_checked(message.len()).ok_or(CipherError)?;
        let nonce = Nonce::assume_unique_for_key(nonce);
        self.0.open_separate_gather(nonce, Aad::from(aad), ciphertext, tag, message).map_err(|_| CipherError)
    }
}

/// Encrypts `message` in place and returns its tag.
pub(crate) fn encrypt(
    key: &[u8; KEY_LEN],
    nonce: [u8; NONCE_LEN],
    aad: &[u8],
    message: &mut [u8],
) -> Result<[u8; TAG_LEN], CipherError> {
    let nonce = Nonce::assume_unique_for_key(nonce);
    let mut tag = [0; TAG_LEN];
    Cipher::new(key)?
        .0
        .seal_in_place_scatter(nonce, Aad::from(aad), message, &[], &mut tag)
        .map_err(|_| CipherError)?;
    Ok(tag)
}

/// Decrypts `sealed` (ciphertext, then tag) into a new buffer.
pub(crate) fn decrypt(
    key: &[u8; KEY_LEN],
    nonce: [u8; NONCE_LEN],
    aad: &[u8],
    sealed: &[u8],
) -> Result<Vec<u8>, CipherError> {
    let mut message = vec![0; sealed.len().checked_sub(TAG_LEN).ok_or(CipherError)?];
    Cipher::new(key)?.decrypt_into(nonce, aad, sealed, &mut message)?;
    Ok(message)
}
