//! An encrypted cache of the thumbnails that the web UI shows, keyed by file content. See LOCAL-STATE.md, "The agent",
//! for the layout.
//!
//! Each content hashes to one of a fixed number of slots, so the cache is bounded without any bookkeeping.

use std::path::PathBuf;
use std::{fs, io};

use zeroize::Zeroizing;

use crate::session::Session;
use crate::vault::cipher::{self, NONCE_LEN};
use crate::vault::entry::Entry;

const SLOTS: u16 = 16_384;

/// The cache slot and the encryption key for one file's thumbnail.
pub struct PreviewSlot {
    path: PathBuf,
    key: Zeroizing<[u8; 32]>,
}

impl PreviewSlot {
    /// Returns the slot for a file's content.
    #[must_use]
    pub fn of(session: &Session, entry: &Entry) -> Self {
        let keys = &session.inner.keys;
        // The slot and the key derive from a secret of the vault, so the cache does not reveal which contents it has.
        let secret = Zeroizing::new([&keys.chunking_seed()[..], entry.content_id(keys).as_bytes()].concat());
        let [low, high, ..] = blake3::derive_key("potluck 2026 vault 1 preview slot", &secret);
        let path = session.folder().path().join(format!("previews/{}", u16::from_le_bytes([low, high]) % SLOTS));
        Self { path, key: blake3::derive_key("potluck 2026 vault 1 preview key", &secret).into() }
    }

    /// Returns the thumbnail, or `None` if the slot is empty, damaged or used by another content.
    #[must_use]
    pub fn read(&self) -> Option<Vec<u8>> {
        let bytes = fs::read(&self.path).ok()?;
        let (nonce, sealed) = bytes.split_first_chunk()?;
        cipher::decrypt(&self.key, *nonce, &[], sealed).ok()
    }

    /// Stores a thumbnail, replacing whatever the slot held.
    pub fn write(&self, picture: &[u8]) -> io::Result<()> {
        let nonce: [u8; NONCE_LEN] = rand::random();
        let mut sealed = picture.to_vec();
        let tag = cipher::encrypt(&self.key, nonce, &[], &mut sealed).map_err(|_| io::ErrorKind::InvalidInput)?;
        fs::create_dir_all(self.path.with_file_name(""))?;
        fs::write(&self.path, [&nonce[..], &sealed, &tag].concat())
    }
}
