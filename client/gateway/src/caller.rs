//! Authorization. A `Caller` is the vault as one *access key* (a client's credentials) sees it: confined to that key's
//! folder, and limited by its rights. S3, WebDAV and restic's protocol all make their changes through it.
//!
//! A byte string called `key` is something else: a *path key*, which is a path in the vault's tree. A folder's ends in
//! a slash. A `view` is a reader of one committed state of that tree, and a `change` is a transaction on it.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use potluck_engine::session::objects::{ObjectStore, ObjectTransaction, ObjectUpload, UploadedObject};
use potluck_engine::vault::path;
use potluck_engine::{Entry, EntryKind, Reader};
use tokio::sync::Semaphore;

use crate::body::ByteStream;
use crate::error::{GatewayError, GatewayResult};
use crate::keys::{AccessKey, AccessRights, RESERVED};

/// A size of read-ahead, and the permits that limit how many downloads may use it at once.
struct DownloadWindow {
    bytes: usize,
    permits: Arc<Semaphore>,
}

/// The bytes that a download reads ahead if all larger windows are in use.
const SMALL_WINDOW: usize = 512 << 10;

/// The vault's files and the download windows, shared by all callers.
pub(crate) struct VaultStore {
    pub(crate) objects: ObjectStore,
    windows: [DownloadWindow; 2],
}

impl VaultStore {
    pub(crate) fn new(objects: ObjectStore) -> Arc<Self> {
        let window = |downloads, bytes| DownloadWindow { bytes, permits: Arc::new(Semaphore::new(downloads)) };
        // Only a window of two stripes saturates the uplinks of all holders.
        Arc::new(Self { objects, windows: [window(1, 40 << 20), window(4, 8 << 20)] })
    }

    /// Streams a range of a file, with the largest read-ahead window that is free.
    pub(crate) fn read(&self, view: &Reader, entry: Entry, range: Range<u64>) -> ByteStream {
        let wide = if range.end - range.start > SMALL_WINDOW as u64 {
            self.windows
                .iter()
                .find_map(|window| Some((window.permits.clone().try_acquire_owned().ok()?, window.bytes)))
        } else {
            None
        };
        let file = view.open(entry).stream(range).with_window(wide.as_ref().map_or(SMALL_WINDOW, |(_, bytes)| *bytes));
        // The stream holds the window's permit until it is dropped.
        stream::unfold((file, wide), |(mut file, wide)| async {
            Some((file.next().await?.map_err(GatewayError::from), (file, wide)))
        })
        .boxed()
    }

    pub(crate) fn now_ns(&self) -> i64 {
        i64::try_from(self.objects.session().now_ms()).unwrap_or(0).saturating_mul(1_000_000)
    }

    /// Gives an entry the current time and the default mode.
    pub(crate) fn with_current_time(&self, entry: Entry) -> Entry {
        let mode = if entry.kind == EntryKind::Dir { 0o755 } else { 0o644 };
        Entry { mode, mtime_ns: self.now_ns(), other_attributes: Vec::new(), ..entry }
    }
}

/// Returns an entry's modification time for HTTP, which has whole seconds and no dates before 1970.
pub(crate) fn modified(entry: &Entry) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(entry.mtime_ns / 1_000_000_000).unwrap_or(0))
}

/// Returns whether a name is a SHA-256 in hexadecimal, as restic names its files.
pub(crate) fn is_hash(name: &[u8]) -> bool {
    name.len() == 64 && name.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}

/// Returns whether a path looks like a file in restic's folder `kind`. restic may also use S3 or WebDAV.
fn is_restic_file(path: &[u8], kind: &str) -> bool {
    let mut names = path.rsplit(|byte| *byte == b'/');
    names.next().is_some_and(is_hash) && names.next() == Some(kind.as_bytes())
}

/// An authenticated client, with its access key.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) store: Arc<VaultStore>,
    pub(crate) key: AccessKey,
}

impl Caller {
    pub(crate) fn objects(&self) -> &ObjectStore {
        &self.store.objects
    }

    /// Resolves a path within the caller's folder to a path key. `path` has no slash at either end.
    pub(crate) fn file(&self, path: &[u8]) -> GatewayResult<Bytes> {
        let key = path::file([self.key.folder.as_bytes(), path].concat()).map_err(GatewayError::bad)?;
        let mut names = key.split(|byte| *byte == b'/');
        let is_outside = !key.starts_with(self.key.folder.as_bytes()) || names.next() == Some(RESERVED.as_bytes());
        if is_outside { Err(GatewayError::denied("that name is the gateway's own")) } else { Ok(key) }
    }

    /// Fails unless the access key has at least these rights.
    pub(crate) fn require(&self, rights: AccessRights) -> GatewayResult {
        match self.key.rights {
            own if own >= rights => Ok(()),
            AccessRights::ReadOnly => Err(GatewayError::denied("this key may only read")),
            _ => Err(GatewayError::denied("this key may only add files, and not change or remove any")),
        }
    }

    /// Starts an upload, after checking that the quota has space for `size` bytes.
    pub(crate) async fn upload(&self, path: &[u8], size: Option<u64>) -> GatewayResult<ObjectUpload> {
        self.require(AccessRights::AppendOnly)?;
        // restic must write these before it can prune, so they may exceed the quota a little.
        if is_restic_file(path, "locks") || is_restic_file(path, "index") {
            return Ok(self.objects().upload_over_quota());
        }
        self.objects().reserve_quota(size.unwrap_or(0)).await?;
        Ok(self.objects().upload())
    }

    /// Starts a transaction. Fails for a read-only key.
    pub(crate) async fn change(&self) -> GatewayResult<ObjectTransaction> {
        self.require(AccessRights::AppendOnly)?;
        Ok(self.objects().begin_transaction().await?)
    }

    /// Adds an uploaded file's data to the transaction, and returns its entry.
    pub(crate) async fn take(
        &self,
        change: &mut ObjectTransaction,
        path: &[u8],
        file: UploadedObject,
    ) -> GatewayResult<Entry> {
        // Even a restic restore writes a lock, so locks are stored inline: that works in a completely full vault.
        if let Some(entry) = file.inline()
            && is_restic_file(path, "locks")
        {
            return Ok(entry);
        }
        Ok(change.store_file(file).await?)
    }

    /// Fails unless the access key may remove `path`. An append-only key may remove restic's locks.
    pub(crate) fn may_remove(&self, path: &[u8]) -> GatewayResult {
        self.require(if is_restic_file(path, "locks") { AccessRights::AppendOnly } else { AccessRights::ReadWrite })
    }

    /// Writes an entry. An append-only key may overwrite only an empty file, which Finder creates first. It may also
    /// send the same bytes again, which changes nothing unless the cluster has lost them.
    pub(crate) async fn put(&self, change: &mut ObjectTransaction, key: Bytes, entry: Entry) -> GatewayResult {
        if let Err(refusal) = self.require(AccessRights::ReadWrite) {
            match change.get(&key).await? {
                Some(old) if self.objects().session().snapshot_list().same_content(&old, &entry) => {
                    return Ok(change.repair(key, entry).await?);
                }
                Some(old) if old.size > 0 => return Err(refusal),
                _ => {}
            }
        }
        Ok(change.put(key, entry).await?)
    }

    /// Removes an entry, if the access key may do that.
    pub(crate) fn remove(&self, change: &mut ObjectTransaction, key: Bytes) -> GatewayResult {
        self.may_remove(&key)?;
        Ok(change.remove(key)?)
    }

    /// Gives a folder an entry of its own, so that it continues to exist when it is empty.
    pub(crate) async fn ensure_folder(&self, change: &mut ObjectTransaction, key: &[u8]) -> GatewayResult {
        if !key.is_empty() && change.get(key).await?.is_none() {
            change.put(Bytes::copy_from_slice(key), self.store.with_current_time(Entry::dir())).await?;
        }
        Ok(())
    }
}
