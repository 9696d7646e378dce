//! Shows, locks and restores the cluster key.
//!
//! The cluster key governs membership, and is derived from a 32-byte *seed*. To *lock* the key is to delete it from the
//! node's disk, so that it exists only as the founder's recovery phrase.
//!
//! Inviting normally needs the key. A *delegate* is a node that the key has authorised to invite without it, so a node
//! becomes a delegate before its key is locked.

use std::path::Path;

use potluck_proto::cert::MemberCert;
use potluck_proto::key::SecretKey;
use potluck_proto::wire::admin;

use super::client::{AdminClient, check_key};
use super::error::AdminError;
use crate::identity::{self, IdentityError};

const WORDS_PER_LINE: usize = 6;

/// Formats the key as its 24 numbered BIP-39 words, in four lines.
pub fn recovery_phrase(key: &SecretKey) -> Result<String, AdminError> {
    let mnemonic = bip39::Mnemonic::from_entropy(&*key.seed()).map_err(AdminError::KeyEncoding)?;
    let numbered_words: Vec<String> =
        mnemonic.words().enumerate().map(|(index, word)| format!("{:>2} {word:<10}", index + 1)).collect();
    let mut text = String::new();
    for line in numbered_words.chunks(WORDS_PER_LINE) {
        text.push_str(&format!("  {}\n", line.join(" ").trim_end()));
    }
    Ok(text)
}

/// Reads the cluster key from the node's data folder.
pub fn read_from_disk(folder: &Path) -> Result<SecretKey, AdminError> {
    if identity::is_key_locked(folder) {
        return Err(AdminError::KeyLocked);
    }
    Ok(identity::cluster_key(folder)?)
}

/// Makes the running node a delegate, and closes the connection to it.
async fn make_delegate(client: AdminClient) -> Result<(), AdminError> {
    // `admin::State` is the wire message that holds just a node's id.
    let this_node = admin::State { node: client.peer.key.0.to_vec().into() };
    client.admin(admin::Kind::Delegate(this_node)).await?;
    client.close().await;
    Ok(())
}

/// Deletes the key from the disk. `seed` must match it, which proves that the user has the recovery phrase.
pub async fn lock(folder: &Path, seed: [u8; 32]) -> Result<(), AdminError> {
    if identity::is_key_locked(folder) {
        return Ok(());
    }
    check_key(identity::cluster_key(folder)?.public().into(), seed)?;
    make_delegate(AdminClient::connect(folder)?).await?;
    Ok(identity::lock_cluster_key(folder)?)
}

/// Lets the node govern the cluster again, with the `seed` from the recovery phrase.
///
/// - A stopped node gets the key saved on its disk. The result is that node's certificate.
/// - A running node that lacks the key does not get it. It becomes a delegate, and later commands ask for the recovery
///   phrase, as if its key had been locked. The result is `None`.
pub async fn restore(folder: &Path, seed: [u8; 32]) -> Result<Option<MemberCert>, AdminError> {
    let error = match identity::restore_cluster_key(folder, &seed) {
        Ok(cert) => return Ok(Some(cert)),
        Err(error) => error,
    };
    let is_node_running = matches!(error, IdentityError::FolderInUse(_));
    if is_node_running && !identity::has_cluster_key(folder) {
        restore_as_locked_key(folder, seed).await?;
        return Ok(None);
    }
    Err(error.into())
}

/// Makes the running node a delegate, and marks its key as locked, so that later commands ask for the recovery phrase.
async fn restore_as_locked_key(folder: &Path, seed: [u8; 32]) -> Result<(), AdminError> {
    let client = AdminClient::connect(folder)?;
    // The seed only authorises this client's calls. It is not saved.
    client.set_cluster_key(seed)?;
    make_delegate(client).await?;
    Ok(identity::mark_key_locked(folder)?)
}
