//! Authorization. A `Caller` is the vault as one *access key* (a client's credentials) sees it: confined to that key's
//! folder, and limited by its rights. S3, WebDAV and restic's protocol all make their changes through it.
//!
//! A `path_key` is a path in the vault's tree, and a folder's ends in a slash. A `view` is a reader of one committed
//! state of that tree.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use potluck_engine::session::objects::{ObjectStore, ObjectTransaction, ObjectUpload, UploadedObject};
use potluck_engine::vault::path;
use potluck_engine::{Entry, EntryKind, Reader};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::body::ByteStream;
use crate::error::{GatewayError, GatewayResult};
use crate::keys::{AccessKey, AccessRights, RESERVED_FOLDER};

/// A download's *window* is the number of bytes that it fetches ahead of the client. To bound the memory, only a few
/// downloads at once get a large or a medium window. Only a window of two stripes saturates the uplinks of all holders.
const LARGE_WINDOW: usize = 40 << 20;
const MEDIUM_WINDOW: usize = 8 << 20;
const SMALL_WINDOW: usize = 512 << 10;
const MAX_LARGE_WINDOWS: usize = 1;
const MAX_MEDIUM_WINDOWS: usize = 4;

/// The windows of one size, with a permit for each download that may use one.
struct WindowPool {
    window_len: usize,
    permits: Arc<Semaphore>,
}

/// The vault's files and the download windows, shared by all callers.
pub(crate) struct VaultStore {
    pub(crate) objects: ObjectStore,
    /// The pool of the largest windows comes first.
    window_pools: [WindowPool; 2],
}

impl VaultStore {
    pub(crate) fn new(objects: ObjectStore) -> Arc<Self> {
        let pool = |window_len, count| WindowPool { window_len, permits: Arc::new(Semaphore::new(count)) };
        let window_pools = [pool(LARGE_WINDOW, MAX_LARGE_WINDOWS), pool(MEDIUM_WINDOW, MAX_MEDIUM_WINDOWS)];
        Arc::new(Self { objects, window_pools })
    }

    /// Streams a range of a file.
    pub(crate) fn read(&self, view: &Reader, entry: Entry, range: Range<u64>) -> ByteStream {
        let (window_len, window_permit) = self.reserve_window(range.end - range.start);
        let file = view.open(entry).stream(range).with_window(window_len);
        // The stream holds the window's permit until it is dropped.
        stream::unfold((file, window_permit), |(mut file, window_permit)| async {
            let buffer = file.next().await?.map_err(GatewayError::from);
            Some((buffer, (file, window_permit)))
        })
        .boxed()
    }

    /// Returns the length of the largest free window, and its permit. A short download gets the small window, which
    /// needs no permit.
    fn reserve_window(&self, download_len: u64) -> (usize, Option<OwnedSemaphorePermit>) {
        if download_len > SMALL_WINDOW as u64 {
            for pool in &self.window_pools {
                if let Ok(permit) = pool.permits.clone().try_acquire_owned() {
                    return (pool.window_len, Some(permit));
                }
            }
        }
        (SMALL_WINDOW, None)
    }

    pub(crate) fn now_ns(&self) -> i64 {
        i64::try_from(self.objects.session().now_ms()).unwrap_or(0).saturating_mul(1_000_000)
    }

    /// Gives an entry the current time and the default mode, and clears all its other attributes.
    pub(crate) fn with_fresh_metadata(&self, entry: Entry) -> Entry {
        let mode = if entry.kind == EntryKind::Dir { 0o755 } else { 0o644 };
        Entry { mode, mtime_ns: self.now_ns(), other_attributes: Vec::new(), ..entry }
    }
}

/// Returns an entry's modification time for HTTP, which has whole seconds and no dates before 1970.
pub(crate) fn modified_time(entry: &Entry) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(entry.mtime_ns / 1_000_000_000).unwrap_or(0))
}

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

    /// Resolves a path within the caller's folder to a path key. `path` has no slash at either end. Fails if it leaves
    /// that folder, or enters the reserved folder in which the gateway keeps its own data.
    pub(crate) fn resolve_path(&self, path: &[u8]) -> GatewayResult<Bytes> {
        let folder = self.access_key.folder.as_bytes();
        let path_key = path::file([folder, path].concat()).map_err(GatewayError::bad_request)?;
        let is_reserved = path_key.split(|byte| *byte == b'/').next() == Some(RESERVED_FOLDER.as_bytes());
        if is_reserved || !path_key.starts_with(folder) {
            return Err(GatewayError::denied("that name is the gateway's own"));
        }
        Ok(path_key)
    }

    /// Returns whether two entries have the same contents, whatever their metadata.
    pub(crate) fn has_same_content(&self, first: &Entry, second: &Entry) -> bool {
        self.objects().session().snapshot_list().same_content(first, second)
    }

    /// Fails unless the access key has at least these rights.
    pub(crate) fn require(&self, rights: AccessRights) -> GatewayResult {
        match self.access_key.rights {
            granted if granted >= rights => Ok(()),
            AccessRights::ReadOnly => Err(GatewayError::denied("this key may only read")),
            _ => Err(GatewayError::denied("this key may only add files, and not change or remove any")),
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
        // Even a restic restore writes a lock, so locks are stored inline: that works in a completely full vault.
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
        path_key: Bytes,
        entry: Entry,
    ) -> GatewayResult {
        let may_overwrite = self.access_key.rights >= AccessRights::ReadWrite;
        if !may_overwrite && let Some(old_entry) = transaction.get(&path_key).await? {
            // An append-only client may send the same bytes again. That changes nothing, unless the cluster has lost
            // them.
            if self.has_same_content(&old_entry, &entry) {
                return Ok(transaction.repair(path_key, entry).await?);
            }
            // It may also overwrite an empty file, because Finder creates one before it uploads the contents.
            if old_entry.size > 0 {
                return self.require(AccessRights::ReadWrite);
            }
        }
        Ok(transaction.put(path_key, entry).await?)
    }

    /// Removes an entry, if the access key may do that.
    pub(crate) fn remove(&self, transaction: &mut ObjectTransaction, path_key: Bytes) -> GatewayResult {
        self.require_may_remove(&path_key)?;
        Ok(transaction.remove(path_key)?)
    }

    /// Gives a folder an entry of its own, so that it continues to exist when it is empty.
    pub(crate) async fn ensure_folder(&self, transaction: &mut ObjectTransaction, path_key: &[u8]) -> GatewayResult {
        if !path_key.is_empty() && transaction.get(path_key).await?.is_none() {
            transaction.put(Bytes::copy_from_slice(path_key), self.store.with_fresh_metadata(Entry::dir())).await?;
        }
        Ok(())
    }
}
