//! Moves the cluster's key between a node's disk and the founder's paper.

use std::path::Path;

use anyhow::Context;
use potluck_proto::cert::MemberCert;
use potluck_proto::key::SecretKey;
use potluck_proto::wire::admin;

use super::operator::{Operator, check_key};
use crate::identity::{self, IdentityError};

/// Its 24 words (BIP-39), numbered, in four lines.
pub fn words(key: &SecretKey) -> anyhow::Result<String> {
    let words = bip39::Mnemonic::from_entropy(&*key.seed()).context("the cluster key cannot be shown")?;
    let words: Vec<&str> = words.words().collect();
    let mut text = String::new();
    for (row, line) in words.chunks(6).enumerate() {
        let numbered = line.iter().enumerate().map(|(column, word)| format!("{:>2} {word:<10}", row * 6 + column + 1));
        text.push_str(&format!("  {}\n", numbered.collect::<Vec<_>>().join(" ").trim_end()));
    }
    Ok(text)
}

/// The key that the node in this folder has.
pub fn on_disk(folder: &Path) -> anyhow::Result<SecretKey> {
    anyhow::ensure!(
        !identity::is_key_locked(folder),
        "the cluster's key is locked away: only your paper has its words"
    );
    Ok(identity::cluster_key(folder)?)
}

/// Lets the running node invite without the key.
async fn delegate_itself(operator: Operator) -> anyhow::Result<()> {
    operator.admin(admin::Kind::Delegate(admin::State { node: operator.peer.key.0.to_vec().into() })).await?;
    operator.close().await;
    Ok(())
}

/// Takes the key off the disk, if this `seed` proves that a paper has it.
pub async fn lock(folder: &Path, seed: [u8; 32]) -> anyhow::Result<()> {
    if identity::is_key_locked(folder) {
        return Ok(());
    }
    check_key(identity::cluster_key(folder)?.public().into(), seed)?;
    delegate_itself(Operator::connect(folder)?).await?;
    Ok(identity::lock_cluster_key(folder)?)
}

/// Gives a stopped node the key, and returns its certificate. A running one gets only the founder's role, as if it had
/// been given the key and locked.
pub async fn restore(folder: &Path, seed: [u8; 32]) -> anyhow::Result<Option<MemberCert>> {
    match identity::restore_cluster_key(folder, &seed) {
        Err(IdentityError::Locked(_)) if !identity::governs(folder) => {
            let operator = Operator::connect(folder)?;
            operator.lend(seed)?;
            delegate_itself(operator).await?;
            identity::mark_key_locked(folder)?;
            Ok(None)
        }
        restored => Ok(Some(restored?)),
    }
}
