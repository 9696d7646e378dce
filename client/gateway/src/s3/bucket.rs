//! Finds, writes and removes the objects of one S3 bucket. A bucket is a folder of the vault, and an object is a file.
//! The file's *notes* (string attributes) hold the object's ETag and headers.
//!
//! An object normally lies at its *plain* path, which equals its S3 key. If that is impossible, as for `a//b`, it lies
//! at an *escaped* path in a reserved subfolder (see `names`), so every lookup tries both.

use bytes::Bytes;
use potluck_engine::human::hex;
use potluck_engine::session::objects::{ObjectNotes, ObjectTransaction};
use potluck_engine::vault::path;
use potluck_engine::{Entry, EntryKind, Reader};
use s3s::S3ErrorCode;
use s3s::dto::{ETag, Timestamp};

use super::names;
use crate::caller::Caller;
use crate::error::{GatewayError, GatewayResult};
use crate::keys::{AccessRights, RESERVED_FOLDER};
use crate::store::modified_time;

/// The name of the note with the ETag, which every object written through S3 has.
pub(super) const ETAG: &str = "etag";

/// Where a lookup reads from: a committed state of the vault, or an open transaction.
#[derive(Clone, Copy)]
pub(super) enum FileSource<'a> {
    Committed(&'a Reader),
    Pending(&'a ObjectTransaction),
}

impl FileSource<'_> {
    pub(super) async fn get(self, path: &[u8]) -> GatewayResult<Option<Entry>> {
        Ok(match self {
            Self::Committed(view) => Box::pin(view.get(path)).await?,
            Self::Pending(transaction) => transaction.get(path).await?,
        })
    }

    async fn has_folder(self, path: &Bytes) -> GatewayResult<bool> {
        if self.get(path).await?.is_some() {
            return Ok(true);
        }
        Ok(match self {
            Self::Committed(view) => Box::pin(view.scan(path.clone()).next()).await?.is_some(),
            Self::Pending(transaction) => !transaction.list(path, 1).await?.is_empty(),
        })
    }
}

/// An S3 object: a file's entry and its decoded notes.
#[derive(Clone)]
pub(super) struct Object {
    pub(super) entry: Entry,
    pub(super) notes: ObjectNotes,
}

impl Object {
    pub(super) fn note(&self, name: &str) -> Option<&str> {
        self.notes.get(name).map(String::as_str)
    }

    pub(super) fn etag(&self) -> Option<ETag> {
        self.note(ETAG).map(|tag| ETag::Strong(tag.into()))
    }

    pub(super) fn last_modified(&self) -> Option<Timestamp> {
        Some(modified_time(&self.entry).into())
    }

    pub(super) fn size(&self) -> Option<i64> {
        self.entry.size.try_into().ok()
    }
}

/// A bucket as one caller sees it. It need not exist.
pub(super) struct Bucket {
    pub(super) caller: Caller,
    pub(super) folder: Bytes,
}

impl Bucket {
    pub(super) fn new(caller: Caller, name: &str) -> GatewayResult<Self> {
        Ok(Self { folder: path::dir_of(&caller.resolve_path(name.as_bytes())?), caller })
    }

    /// Returns the full path in the vault for a path within the bucket.
    pub(super) fn path_of(&self, relative_path: impl AsRef<[u8]>) -> Bytes {
        [&self.folder, relative_path.as_ref()].concat().into()
    }

    /// Returns the folder that holds the bucket's multipart uploads.
    pub(super) fn uploads_folder(&self) -> String {
        format!("{RESERVED_FOLDER}/{}/", hex(&blake3::hash(&self.folder).as_bytes()[..16]))
    }

    /// Fails with `NoSuchBucket` unless the bucket exists.
    pub(super) async fn require_exists(&self, files: FileSource<'_>) -> GatewayResult {
        if files.has_folder(&self.folder).await? {
            Ok(())
        } else {
            Err(GatewayError::s3(S3ErrorCode::NoSuchBucket, "there is no such bucket"))
        }
    }

    /// Returns a view of the vault's latest files. Fails unless the bucket exists.
    pub(super) async fn view(&self) -> GatewayResult<Reader> {
        let view = self.caller.objects().view().await?;
        self.require_exists(FileSource::Committed(&view)).await.map(|()| view)
    }

    /// Interprets an entry as an object; `None` for a folder that was not created through S3. A file that was not
    /// written through S3 gets an ETag in the multipart form, so that no client takes it for an MD5.
    pub(super) fn object_from_entry(&self, entry: Entry) -> Option<Object> {
        let objects = self.caller.objects();
        let mut notes = objects.notes(&entry);
        if entry.kind == EntryKind::File {
            notes.entry(ETAG.into()).or_insert_with(|| format!("{}-1", hex(&objects.content_id(&entry).0[..16])));
        }
        notes.contains_key(ETAG).then_some(Object { entry, notes })
    }

    /// Returns the object with this S3 key, and its path in the vault. Fails if the bucket does not exist.
    pub(super) async fn find(&self, files: FileSource<'_>, key: &str) -> GatewayResult<Option<(Bytes, Object)>> {
        let plain = names::is_valid_path(key).then(|| self.path_of(key));
        let escaped = self.path_of(names::escaped_path(key));
        for path in plain.into_iter().chain([escaped]) {
            if let Some(object) = files.get(&path).await?.and_then(|entry| self.object_from_entry(entry)) {
                return Ok(Some((path, object)));
            }
        }
        self.require_exists(files).await.map(|()| None)
    }

    pub(super) async fn get(&self, files: FileSource<'_>, key: &str) -> GatewayResult<Object> {
        let (_path, object) = self.find(files, key).await?.ok_or_else(GatewayError::not_found)?;
        Ok(object)
    }

    /// Writes an object. `precondition` is given the existing object, and checks the request's preconditions.
    pub(super) async fn put(
        &self,
        transaction: &mut ObjectTransaction,
        key: &str,
        Object { entry, notes }: Object,
        precondition: impl FnOnce(Option<&Object>) -> GatewayResult,
    ) -> GatewayResult<Object> {
        let (old_path, old_object) = self.find(FileSource::Pending(transaction), key).await?.unzip();
        precondition(old_object.as_ref())?;

        let uses_plain_path = self.can_use_plain_path(transaction, key, entry.size, old_path.as_ref()).await?;
        let path = if uses_plain_path { self.path_of(key) } else { self.path_of(names::escaped_path(key)) };
        if let Some(old_path) = old_path
            && old_path != path
        {
            self.caller.remove(transaction, old_path)?;
        }

        let is_folder = uses_plain_path && key.ends_with('/');
        let entry = if is_folder { Entry::dir() } else { Entry { kind: EntryKind::File, ..entry } };
        let entry = self.caller.objects().with_notes(self.caller.store.with_fresh_metadata(entry), &notes);
        self.caller.put(transaction, path, entry.clone()).await?;
        Ok(Object { entry, notes })
    }

    /// Returns whether an object of `size` bytes can be written at its plain path. `old_path` is the path of the object
    /// that it replaces.
    async fn can_use_plain_path(
        &self,
        transaction: &mut ObjectTransaction,
        key: &str,
        size: u64,
        old_path: Option<&Bytes>,
    ) -> GatewayResult<bool> {
        let plain_path = self.path_of(key);
        let is_folder = key.ends_with('/');
        let is_at_plain_path = old_path == Some(&plain_path);
        if !self.caller.may_overwrite() && !is_at_plain_path {
            // An append-only client cannot move an object away from its escaped path.
            if old_path.is_some() {
                return Ok(false);
            }
            // It cannot add notes to an existing folder either.
            if is_folder && transaction.get(&plain_path).await?.is_some() {
                return Ok(false);
            }
        }
        // A path has no empty names, no `.` or `..`, and no NUL byte.
        if !names::is_valid_path(key) {
            return Ok(false);
        }
        // A name over 255 bytes could not be restored or mounted. It stays only if it is already there.
        if !names::fits_file_systems(key) && !is_at_plain_path {
            return Ok(false);
        }
        // A folder cannot hold bytes.
        if is_folder && size > 0 {
            return Ok(false);
        }
        // One name cannot be both a file and a folder, as the keys `a` and `a/b` would need.
        Ok(transaction.can_put(&plain_path).await?)
    }

    /// Removes an object if `precondition` accepts it. Both paths are cleared, because another front end may have
    /// created a file at the plain path of an escaped object.
    pub(super) async fn delete(
        &self,
        transaction: &mut ObjectTransaction,
        key: &str,
        precondition: impl FnOnce(&Object) -> GatewayResult,
    ) -> GatewayResult {
        let mut precondition = Some(precondition);
        self.caller.require_may_remove(key.as_bytes())?;
        while let Some((path, object)) = self.find(FileSource::Pending(transaction), key).await? {
            if let Some(precondition) = precondition.take() {
                precondition(&object)?;
            }
            // Give the bucket an entry of its own, so that it still exists without its last object.
            self.caller.ensure_folder(transaction, &self.folder).await?;
            self.caller.remove(transaction, path)?;
        }
        Ok(())
    }

    /// Removes the bucket with its empty folders and its unfinished uploads.
    pub(super) async fn remove(&self, transaction: &mut ObjectTransaction) -> GatewayResult {
        self.caller.require(AccessRights::ReadWrite)?;
        self.require_exists(FileSource::Pending(transaction)).await?;
        for folder in [self.folder.clone(), self.uploads_folder().into()] {
            let is_bucket_folder = folder == self.folder;
            loop {
                let batch = transaction.list(&folder, 1000).await?;
                if batch.is_empty() {
                    break;
                }
                for (path, entry) in batch {
                    if is_bucket_folder && self.is_user_content(entry) {
                        return Err(GatewayError::s3(
                            S3ErrorCode::BucketNotEmpty,
                            "the bucket's folder still has files",
                        ));
                    }
                    self.caller.remove(transaction, path)?;
                }
            }
        }
        Ok(())
    }

    /// Returns whether an entry is a file, or a folder that a client has created as an object.
    fn is_user_content(&self, entry: Entry) -> bool {
        entry.kind != EntryKind::Dir || self.object_from_entry(entry).is_some()
    }
}
