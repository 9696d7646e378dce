//! Shows, locks and restores the cluster key.
//!
//! The cluster key governs membership, and is derived from a 32-byte *seed*. To *lock* the key is to delete it from the
//! node's disk, so that it exists only as the founder's recovery phrase.

use std::path::Path;

use potluck_proto::cert::MemberCert;
use potluck_proto::key::SecretKey;
use potluck_proto::wire::admin;

use super::client::{AdminClient, check_key};
use super::error::AdminError;
use crate::identity::{self, IdentityError};

/// Formats the key as its 24 numbered BIP-39 words, in four lines.
pub fn recovery_phrase(key: &SecretKey) -> Result<String, AdminError> {
    let words = bip39::Mnemonic::from_entropy(&*key.seed()).map_err(AdminError::KeyEncoding)?;
    let words: Vec<&str> = words.words().collect();
    let mut text = String::new();
    for (row, line) in words.chunks(6).enumerate() {
        let numbered = line.iter().enumerate().map(|(column, word)| format!("{:>2} {word:<10}", row * 6 + column + 1));
        text.push_str(&format!("  {}\n", numbered.collect::<Vec<_>>().join(" ").trim_end()));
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

/// Makes the running node a delegate, so that it can invite without the key.
async fn delegate_itself(operator: AdminClient) -> Result<(), AdminError> {
    operator.admin(admin::Kind::Delegate(admin::State { node: operator.peer.key.0.to_vec().into() })).await?;
    operator.close().await;
    Ok(())
}

/// Deletes the key from the disk. `seed` must match it, which proves that the user has the recovery phrase.
pub async fn lock(folder: &Path, seed: [u8; 32]) -> Result<(), AdminError> {
    if identity::is_key_locked(folder) {
        return Ok(());
    }
    check_key(identity::cluster_key(folder)?.public().into(), seed)?;
    delegate_itself(AdminClient::connect(folder)?).await?;
    Ok(identity::lock_cluster_key(folder)?)
}

/// Saves the key on a stopped node, and returns that node's certificate.
///
/// A running node does not get the key. It is made a delegate and its key is marked as locked, and the result is
/// `None`.
pub async fn restore(folder: &Path, seed: [u8; 32]) -> Result<Option<MemberCert>, AdminError> {
    match identity::restore_cluster_key(folder, &seed) {
        // Here `Locked` means that a running node holds the folder's lock.
        Err(IdentityError::Locked(_)) if !identity::has_cluster_key(folder) => {
            let operator = AdminClient::connect(folder)?;
            operator.set_cluster_key(seed)?;
            delegate_itself(operator).await?;
            identity::mark_key_locked(folder)?;
            Ok(None)
        }
        restored => Ok(Some(restored?)),
    }
}
