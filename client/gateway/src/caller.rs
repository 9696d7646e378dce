//! Authorization. A `Caller` is the vault as one *access key* (a client's credentials) sees it: confined to that key's
//! folder, and limited by its rights. S3, WebDAV and restic's protocol all make their changes through it.
//!
//! A `vault_path` is a full path in the vault's tree. A folder's path ends in a slash.

use std::sync::Arc;

use bytes::Bytes;
use potluck_engine::Entry;
use potluck_engine::session::objects::{ObjectStore, ObjectTransaction, ObjectUpload, UploadedObject};
use potluck_engine::vault::path;

use crate::error::{GatewayError, GatewayResult};
use crate::keys::{AccessKey, AccessRights, RESERVED_FOLDER};
use crate::store::VaultStore;

/// Returns whether a name is a SHA-256 in hexadecimal, as restic names its files.
pub(crate) fn is_hash(name: &[u8]) -> bool {
    name.len() == 64 && name.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}

/// Returns whether a path looks like a file in this subfolder of a restic repository. It goes by the path and not by
/// the protocol, because restic may also use S3 or WebDAV.
fn is_restic_file(path: &[u8], subfolder: &str) -> bool {
    let mut names = path.rsplit(|byte| *byte == b'/');
    names.next().is_some_and(is_hash) && names.next() == Some(subfolder.as_bytes())
}

fn append_only_error() -> GatewayError {
    GatewayError::denied("this key may only add files, and not change or remove any")
}

/// An authenticated client, with its access key.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) store: Arc<VaultStore>,
    pub(crate) access_key: AccessKey,
}

impl Caller {
    pub(crate) fn objects(&self) -> &ObjectStore {
        &self.store.objects
    }

    /// Resolves a path within the caller's folder to a vault path. `path` has no slash at either end. Fails if it
    /// leaves that folder, or enters the reserved folder in which the gateway keeps its own data.
    pub(crate) fn resolve_path(&self, path: &[u8]) -> GatewayResult<Bytes> {
        let folder = self.access_key.folder.as_bytes();
        let vault_path = path::file([folder, path].concat()).map_err(GatewayError::bad_request)?;
        let is_reserved = vault_path.split(|byte| *byte == b'/').next() == Some(RESERVED_FOLDER.as_bytes());
        if is_reserved || !vault_path.starts_with(folder) {
            return Err(GatewayError::denied("that name is the gateway's own"));
        }
        Ok(vault_path)
    }

    /// Returns whether two entries have the same contents, whatever their metadata. This compares their content ids.
    pub(crate) fn has_same_content(&self, first: &Entry, second: &Entry) -> bool {
        self.objects().session().snapshot_list().same_content(first, second)
    }

    /// Returns whether the access key may change and remove existing files.
    pub(crate) fn may_overwrite(&self) -> bool {
        self.access_key.rights >= AccessRights::ReadWrite
    }

    /// Fails unless the access key has at least these rights.
    pub(crate) fn require(&self, rights: AccessRights) -> GatewayResult {
        match self.access_key.rights {
            granted if granted >= rights => Ok(()),
            AccessRights::ReadOnly => Err(GatewayError::denied("this key may only read")),
            _ => Err(append_only_error()),
        }
    }

    /// Starts an upload, after checking that the quota has space for `size` bytes.
    pub(crate) async fn begin_upload(&self, path: &[u8], size: Option<u64>) -> GatewayResult<ObjectUpload> {
        self.require(AccessRights::AppendOnly)?;
        // restic must write these before it can prune, so they may exceed the quota a little.
        if is_restic_file(path, "locks") || is_restic_file(path, "index") {
            return Ok(self.objects().upload_over_quota());
        }
        self.objects().reserve_quota(size.unwrap_or(0)).await?;
        Ok(self.objects().upload())
    }

    /// Starts a transaction on the vault's tree. Fails for a read-only access key.
    pub(crate) async fn begin_transaction(&self) -> GatewayResult<ObjectTransaction> {
        self.require(AccessRights::AppendOnly)?;
        Ok(self.objects().begin_transaction().await?)
    }

    /// Adds an uploaded file's data to the transaction, and returns its entry.
    pub(crate) async fn store_upload(
        &self,
        transaction: &mut ObjectTransaction,
        path: &[u8],
        file: UploadedObject,
    ) -> GatewayResult<Entry> {
        // Even a restic restore writes a lock. So a lock is kept inline, in its tree entry and not in a stripe, which
        // works in a completely full vault.
        if let Some(entry) = file.inline()
            && is_restic_file(path, "locks")
        {
            return Ok(entry);
        }
        Ok(transaction.store_file(file).await?)
    }

    /// Fails unless the access key may remove `path`. An append-only key may remove restic's locks.
    pub(crate) fn require_may_remove(&self, path: &[u8]) -> GatewayResult {
        self.require(if is_restic_file(path, "locks") { AccessRights::AppendOnly } else { AccessRights::ReadWrite })
    }

    /// Writes an entry, if the access key may do that.
    pub(crate) async fn put(
        &self,
        transaction: &mut ObjectTransaction,
        vault_path: Bytes,
        entry: Entry,
    ) -> GatewayResult {
        if !self.may_overwrite()
            && let Some(old_entry) = transaction.get(&vault_path).await?
        {
            // An append-only client may send the same bytes again. `repair` keeps the old entry, and uses the new
            // upload only if the cluster has lost the old data.
            if self.has_same_content(&old_entry, &entry) {
                return Ok(transaction.repair(vault_path, entry).await?);
            }
            // It may also overwrite an empty file, because Finder creates one before it uploads the contents.
            if old_entry.size > 0 {
                return Err(append_only_error());
            }
        }
        Ok(transaction.put(vault_path, entry).await?)
    }

    /// Removes an entry, if the access key may do that.
    pub(crate) fn remove(&self, transaction: &mut ObjectTransaction, vault_path: Bytes) -> GatewayResult {
        self.require_may_remove(&vault_path)?;
        Ok(transaction.remove(vault_path)?)
    }

    /// Gives a folder an entry of its own, so that it continues to exist when it is empty.
    pub(crate) async fn ensure_folder(&self, transaction: &mut ObjectTransaction, vault_path: &[u8]) -> GatewayResult {
        if !vault_path.is_empty() && transaction.get(vault_path).await?.is_none() {
            transaction.put(Bytes::copy_from_slice(vault_path), self.store.with_fresh_metadata(Entry::dir())).await?;
        }
        Ok(())
    }
}
