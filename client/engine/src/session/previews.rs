//! An encrypted cache of small pictures, by the content that each shows. Layout: LOCAL-STATE.md, "The agent".
//!
//! A content has one of a fixed number of slots, so the cache is bounded without any bookkeeping.

use std::path::PathBuf;
use std::{fs, io};

use zeroize::Zeroizing;

use crate::session::Session;
use crate::vault::cipher::{self, NONCE_LEN};
use crate::vault::entry::Entry;

const SLOTS: u16 = 16_384;

/// The place of one file's preview.
pub struct Preview {
    path: PathBuf,
    key: Zeroizing<[u8; 32]>,
}

impl Preview {
    /// That of a file.
    #[must_use]
    pub fn of(session: &Session, entry: &Entry) -> Self {
        let keys = &session.inner.keys;
        let secret = Zeroizing::new([&keys.chunking_seed()[..], entry.content_id(keys).as_bytes()].concat());
        let [low, high, ..] = blake3::derive_key("potluck 2026 vault 1 preview slot", &secret);
        let path = session.folder().path().join(format!("previews/{}", u16::from_le_bytes([low, high]) % SLOTS));
        Self { path, key: blake3::derive_key("potluck 2026 vault 1 preview key", &secret).into() }
    }

    /// `None` if the slot is empty, damaged, or taken by another content.
    #[must_use]
    pub fn read(&self) -> Option<Vec<u8>> {
        let bytes = fs::read(&self.path).ok()?;
        let (nonce, sealed) = bytes.split_first_chunk()?;
        cipher::decrypt(&self.key, *nonce, &[], sealed).ok()
    }

    /// Takes the slot.
    pub fn write(&self, picture: &[u8]) -> io::Result<()> {
        let nonce: [u8; NONCE_LEN] = rand::random();
        let mut sealed = picture.to_vec();
        let tag = cipher::encrypt(&self.key, nonce, &[], &mut sealed).map_err(|_| io::ErrorKind::InvalidInput)?;
        fs::create_dir_all(self.path.with_file_name(""))?;
        fs::write(&self.path, [&nonce[..], &sealed, &tag].concat())
    }
}
