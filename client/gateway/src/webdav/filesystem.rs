//! The file system that the WebDAV library `dav-server` operates on during one request.
//!
//! Reads come from one fixed state of the vault, or from a snapshot in the virtual folder `.snapshots`. Writes change
//! nothing yet: each adds a *step* to a plan, which `webdav` commits afterwards in one transaction. The first error is
//! recorded, because `dav-server` ignores some errors.
//!
//! A `path` is the client's, and is relative to the folder of its access key. A `vault_path` is the corresponding full
//! path in the vault's tree. WebDAV properties are stored as *notes*, the string attributes of a file.

mod open_file;

use std::future::ready;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use axum::http::StatusCode;
use bytes::Bytes;
use dav_server::davpath::DavPath;
use dav_server::fs::{
    DavDirEntry, DavFile, DavFileSystem, DavMetaData, DavProp, FsError, FsFuture, FsResult, FsStream, OpenOptions,
    ReadDirMeta,
};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use potluck_engine::human::hex;
use potluck_engine::session::objects::ObjectTransaction;
use potluck_engine::vault::path;
use potluck_engine::{Entry, EntryKind, Reader};
use potluck_proto::sync::Mutex;

use self::open_file::{Download, FileState, OpenFile, Upload};
use super::checksums::{self, Checksums};
use super::plan::{ChangePlan, NoteEdit, PlanStep};
use super::snapshots::{self, SnapshotFolders};
use crate::caller::Caller;
use crate::error::{GatewayError, GatewayResult};
use crate::keys::RESERVED_FOLDER;
use crate::store::modified_time;

/// Entries that are listed at a time.
const PAGE_LEN: usize = 512;

/// Deepest folder in a copy. dav-server recurses for each level.
const MAX_COPY_DEPTH: usize = 100;

/// How long the vault's quota is cached.
const QUOTA_CACHE_TIME: Duration = Duration::from_secs(10);

/// The vault's used and free space, as last fetched.
pub(super) type QuotaCache = Mutex<Option<CachedQuota>>;

#[derive(Clone, Copy)]
pub(super) struct CachedQuota {
    fetched_at: Instant,
    used_bytes: u64,
    free_bytes: u64,
}

/// Resolves a client's path to a vault path. If the access key's folder is `photos/`, then `/2024/` becomes
/// `photos/2024`, without a trailing slash. The exception is `/`, which becomes `photos/`.
pub(super) fn vault_path_of(caller: &Caller, path: &DavPath) -> GatewayResult<Bytes> {
    let relative_path = path.as_bytes().get(1..).unwrap_or_default();
    if relative_path.is_empty() { Ok(caller.access_key.root_path()) } else { caller.resolve_path(relative_path) }
}

/// Returns a file's ETag, which depends only on its contents.
pub(super) fn etag(caller: &Caller, entry: &Entry) -> String {
    hex(&caller.objects().content_id(entry).0[..16])
}

/// What the request is for.
pub(super) enum RequestPurpose {
    /// A read. `range_end` is the end of the requested byte range, if there is one.
    Read { range_end: Option<u64> },
    /// A copy of the file or folder at the vault path `source`.
    Copy { source: Bytes },
    /// Any other change. Folders then appear empty, so that `dav-server` does not walk them: one step moves or removes
    /// a whole folder.
    Change,
}

/// The file system of one request. Clones share it.
#[derive(Clone)]
pub(super) struct RequestFileSystem(Arc<FileSystemState>);

struct FileSystemState {
    caller: Caller,
    /// The live files, or those of the snapshot that the request is for.
    files: Reader,
    /// All snapshots, if the request is for a path in `.snapshots`.
    snapshots: Option<Arc<SnapshotFolders>>,
    quota_cache: Arc<QuotaCache>,
    purpose: RequestPurpose,
    plan: Mutex<ChangePlan>,
    /// The first error, which becomes the response.
    first_error: Mutex<Option<GatewayError>>,
}

impl RequestFileSystem {
    pub(super) fn new(
        caller: Caller,
        files: Reader,
        snapshots: Option<Arc<SnapshotFolders>>,
        quota_cache: Arc<QuotaCache>,
        plan: ChangePlan,
        purpose: RequestPurpose,
    ) -> Self {
        Self(Arc::new(FileSystemState {
            caller,
            files,
            snapshots,
            quota_cache,
            purpose,
            plan: Mutex::new(plan),
            first_error: Mutex::default(),
        }))
    }

    /// Fails with the first error that has been recorded, if there is one.
    pub(super) fn first_error(&self) -> GatewayResult {
        self.0.first_error.lock().clone().map_or(Ok(()), Err)
    }

    pub(super) fn take_plan(&self) -> ChangePlan {
        std::mem::take(&mut self.0.plan.lock())
    }

    /// Records an error, and converts it to `dav-server`'s type, which cannot carry a message.
    fn record_error<T>(&self, result: Result<T, impl Into<GatewayError>>) -> FsResult<T> {
        result.map_err(|error| {
            self.0.first_error.lock().get_or_insert(error.into());
            FsError::GeneralFailure
        })
    }

    /// Returns the vault path for a path that is to be changed. Fails for snapshots and for the root folder.
    fn writable_path(&self, path: &DavPath) -> FsResult<Bytes> {
        let vault_path = self.record_error(vault_path_of(&self.0.caller, path))?;
        if snapshots::is_snapshot_path(&self.0.caller, &vault_path) {
            return self.record_error(Err(GatewayError::denied("backups cannot be changed")));
        }
        if vault_path == self.0.caller.access_key.root_path() {
            return self.record_error(Err(GatewayError::denied("the top folder stays")));
        }
        Ok(vault_path)
    }

    /// Validates a step, and adds it to the plan.
    fn add_step(&self, step: PlanStep) -> FsResult<()> {
        // A copy prepares its destination by removing and creating it. That must not touch the source.
        if let RequestPurpose::Copy { source } = &self.0.purpose
            && let PlanStep::Remove(destination) | PlanStep::MakeFolder(destination) = &step
            && are_nested(source, destination)
        {
            return self.record_error(Err(GatewayError::new(StatusCode::CONFLICT, "one path is in the other")));
        }
        let steps = &mut self.0.plan.lock().steps;
        if let PlanStep::Remove(folder) = &step {
            drop_removals_below(steps, folder);
        }
        if steps.len() >= ObjectTransaction::MAX_CHANGED_KEYS {
            return self.record_error(Err(ObjectTransaction::TOO_MANY_KEYS));
        }
        steps.push(step);
        Ok(())
    }

    /// Returns the tree that contains `vault_path`, and the path within that tree.
    fn locate(&self, vault_path: &Bytes) -> Option<(Reader, Bytes)> {
        match &self.0.snapshots {
            Some(snapshots) => snapshots.locate(vault_path),
            None => Some((self.0.files.clone(), vault_path.clone())),
        }
    }

    /// Returns a synthetic entry if `vault_path` is a virtual folder: `.snapshots`, or a folder in it down to a
    /// snapshot's root.
    fn virtual_entry(&self, vault_path: &[u8]) -> Option<Entry> {
        let Some(snapshots) = &self.0.snapshots else {
            // The request is for a live path, so the snapshots were not loaded and their times are unknown.
            return snapshots::is_snapshot_path(&self.0.caller, vault_path).then(Entry::dir);
        };
        let time_ms = snapshots.virtual_folder(vault_path)?.newest_time_ms;
        Some(Entry { mtime_ns: i64::try_from(time_ms).unwrap_or(0).saturating_mul(1_000_000), ..Entry::dir() })
    }

    /// Returns the virtual folders that lie directly in `folder`.
    fn virtual_children(&self, folder: &Bytes) -> Vec<FileInfo> {
        let is_vault_root = folder.is_empty();
        if is_vault_root && self.0.caller.access_key.snapshots {
            return vec![self.file_info(path::name(snapshots::FOLDER), &Entry::dir())];
        }
        let Some(parent) = self.0.snapshots.as_ref().and_then(|snapshots| snapshots.virtual_folder(folder)) else {
            return Vec::new();
        };
        let mut children = Vec::new();
        for name in parent.child_names {
            if let Some(entry) = self.virtual_entry(&[folder, &b"/"[..], name].concat()) {
                children.push(self.file_info(name, &entry));
            }
        }
        children
    }

    /// Looks up a file or folder. Symbolic links and devices count as missing.
    async fn entry(&self, path: &DavPath) -> FsResult<Entry> {
        let vault_path = self.record_error(vault_path_of(&self.0.caller, path))?;
        if let Some(folder) = self.virtual_entry(&vault_path) {
            return Ok(folder);
        }
        let (files, path_in_tree) = self.locate(&vault_path).ok_or(FsError::NotFound)?;
        let found = self.record_error(Box::pin(files.lookup(&path_in_tree)).await)?.map(|(_, entry)| entry);
        // The client's root folder exists even if the tree has nothing there.
        let found = found.or_else(|| (vault_path == self.0.caller.access_key.root_path()).then(Entry::dir));
        found.filter(|entry| matches!(entry.kind, EntryKind::File | EntryKind::Dir)).ok_or(FsError::NotFound)
    }

    /// Fails unless the folder that is to contain `path` exists.
    async fn require_parent(&self, path: &DavPath) -> FsResult<()> {
        if self.entry(&path.parent()).await?.kind == EntryKind::Dir { Ok(()) } else { Err(FsError::NotFound) }
    }

    fn file_info(&self, name: &[u8], entry: &Entry) -> FileInfo {
        // A folder has no ETag, since a client would take an unchanged one to mean that nothing below it has changed.
        let etag = (entry.kind == EntryKind::File).then(|| etag(&self.0.caller, entry));
        FileInfo { name: name.into(), len: entry.size, modified: modified_time(entry), etag }
    }

    /// Returns the next page of a folder's children, and advances the cursor. The page is empty at the end.
    async fn next_page(&self, cursor: &mut ListCursor) -> GatewayResult<Vec<FileInfo>> {
        let ListCursor { folder, last_path } = cursor;
        match self.0.purpose {
            RequestPurpose::Change => return Ok(Vec::new()),
            RequestPurpose::Copy { .. } if folder.split(|byte| *byte == b'/').count() > MAX_COPY_DEPTH => {
                return Err(GatewayError::bad_request("these folders are too deep to copy"));
            }
            _ => {}
        }
        let Some((files, path_in_tree)) = self.locate(folder) else { return Ok(Vec::new()) };
        let mut listing = files.list(&path_in_tree)?;
        if let Some(last_path) = &*last_path {
            listing.resume_after(last_path);
        }
        let mut page = Vec::new();
        while page.len() < PAGE_LEN
            && let Some(child) = listing.next().await?
        {
            let entry = child.entry.unwrap_or_else(Entry::dir);
            let child_path = last_path.insert(child.key);
            let name = path::name(child_path);
            let is_gateway_data = path_in_tree.is_empty() && name == RESERVED_FOLDER.as_bytes();
            // The virtual folder `.snapshots` hides a real one of that name.
            let is_shadowed = folder.is_empty() && snapshots::is_snapshot_path(&self.0.caller, child_path);
            if matches!(entry.kind, EntryKind::File | EntryKind::Dir) && !is_gateway_data && !is_shadowed {
                page.push(self.file_info(name, &entry));
            }
        }
        Ok(page)
    }

    /// Starts an upload that replaces the file at `path`. If `options` do not ask to truncate the file, nothing can be
    /// written, and the only planned step is to create the file if it is missing.
    async fn open_for_writing(&self, path: &DavPath, options: OpenOptions) -> FsResult<FileState> {
        match self.entry(path).await {
            Ok(old_entry) if old_entry.kind == EntryKind::Dir || options.create_new => return Err(FsError::Exists),
            Ok(_) => {}
            Err(FsError::NotFound) if options.create => {}
            Err(error) => return Err(error),
        }
        self.require_parent(path).await?;
        let vault_path = self.writable_path(path)?;
        if !options.truncate {
            self.add_step(PlanStep::Touch(vault_path))?;
            return Ok(FileState::Done);
        }
        let file = self.record_error(self.0.caller.begin_upload(&vault_path, options.size).await)?;
        Ok(FileState::Writing(Box::new(Upload { vault_path, file, checksums: Checksums::new(options.checksum) })))
    }
}

/// How far the listing of a folder has got.
struct ListCursor {
    folder: Bytes,
    /// The last child that was read; `None` at the start.
    last_path: Option<Bytes>,
}

/// Returns whether two vault paths are equal, or one lies below the other.
fn are_nested(first: &[u8], second: &[u8]) -> bool {
    // Append a slash to both, so that `a` does not contain `ab`.
    let first = path::dir(first).unwrap_or_default();
    let second = path::dir(second).unwrap_or_default();
    first.starts_with(&second) || second.starts_with(&first)
}

/// Drops the last steps if they remove something in `folder`. `dav-server` removes a folder's files one by one before
/// the folder, but the folder's own step covers them.
fn drop_removals_below(steps: &mut Vec<PlanStep>, folder: &[u8]) {
    let prefix = path::dir_of(folder);
    while matches!(steps.last(), Some(PlanStep::Remove(vault_path)) if vault_path.starts_with(&prefix)) {
        steps.pop();
    }
}

/// Converts children to the stream that `dav-server` expects.
fn entry_stream(children: Vec<FileInfo>) -> FsStream<Box<dyn DavDirEntry>> {
    Box::pin(stream::iter(children).map(|child| Ok(Box::new(child) as Box<dyn DavDirEntry>)))
}

/// Returns the name of the note that stores a WebDAV property: `{namespace}name`.
fn note_name(property: &DavProp) -> String {
    format!("{{{}}}{}", property.namespace.as_deref().unwrap_or_default(), property.name)
}

impl DavFileSystem for RequestFileSystem {
    fn open<'a>(&'a self, path: &'a DavPath, options: OpenOptions) -> FsFuture<'a, Box<dyn DavFile>> {
        Box::pin(async move {
            let state = if options.write {
                self.open_for_writing(path, options).await?
            } else {
                FileState::Reading(Box::new(Download::new(self.entry(path).await?)))
            };
            Ok(Box::new(OpenFile::new(self.clone(), state)) as _)
        })
    }

    /// Lists the virtual folders in a folder, and then its real children, page by page.
    fn read_dir<'a>(&'a self, path: &'a DavPath, _: ReadDirMeta) -> FsFuture<'a, FsStream<Box<dyn DavDirEntry>>> {
        Box::pin(async move {
            let folder = self.record_error(vault_path_of(&self.0.caller, path))?;
            let virtual_children = entry_stream(self.virtual_children(&folder));
            let cursor = ListCursor { folder, last_path: None };
            let pages = stream::try_unfold((self.clone(), cursor), |(file_system, mut cursor)| async move {
                let page = file_system.record_error(file_system.next_page(&mut cursor).await)?;
                if page.is_empty() {
                    return FsResult::Ok(None);
                }
                Ok(Some((entry_stream(page), (file_system, cursor))))
            });
            Ok(Box::pin(virtual_children.chain(pages.try_flatten())) as _)
        })
    }

    fn metadata<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, Box<dyn DavMetaData>> {
        Box::pin(async { Ok(Box::new(self.file_info(b"", &self.entry(path).await?)) as _) })
    }

    fn symlink_metadata<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, Box<dyn DavMetaData>> {
        self.metadata(path)
    }

    fn create_dir<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, ()> {
        Box::pin(async {
            // Lookups do not see planned steps, such as a copy's removal of its destination. So these checks are valid
            // only while the plan is empty.
            let is_first_step = self.0.plan.lock().steps.is_empty();
            if is_first_step {
                if self.entry(path).await.is_ok() {
                    return Err(FsError::Exists);
                }
                self.require_parent(path).await?;
            }
            self.add_step(PlanStep::MakeFolder(self.writable_path(path)?))
        })
    }

    fn remove_dir<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, ()> {
        self.remove_file(path)
    }

    fn remove_file<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, ()> {
        Box::pin(async { self.add_step(PlanStep::Remove(self.writable_path(path)?)) })
    }

    fn rename<'a>(&'a self, from: &'a DavPath, to: &'a DavPath) -> FsFuture<'a, ()> {
        Box::pin(async {
            self.add_step(PlanStep::Move { from: self.writable_path(from)?, to: self.writable_path(to)? })
        })
    }

    fn copy<'a>(&'a self, from: &'a DavPath, to: &'a DavPath) -> FsFuture<'a, ()> {
        Box::pin(async {
            self.add_step(PlanStep::Copy { from: self.writable_path(from)?, to: self.writable_path(to)? })
        })
    }

    fn have_props<'a>(&'a self, _: &'a DavPath) -> BoxFuture<'a, bool> {
        Box::pin(ready(true))
    }

    fn patch_props<'a>(
        &'a self,
        path: &'a DavPath,
        patch: Vec<(bool, DavProp)>,
    ) -> FsFuture<'a, Vec<(StatusCode, DavProp)>> {
        Box::pin(async move {
            let mut edits = Vec::new();
            for (is_set, property) in &patch {
                let xml = String::from_utf8_lossy(property.xml.as_deref().unwrap_or_default());
                edits.push(NoteEdit { name: note_name(property), value: is_set.then(|| xml.into_owned()) });
            }
            self.add_step(PlanStep::SetProperties { vault_path: self.writable_path(path)?, edits })?;
            Ok(patch.into_iter().map(|(_, property)| (StatusCode::OK, DavProp { xml: None, ..property })).collect())
        })
    }

    fn get_props<'a>(&'a self, path: &'a DavPath, with_values: bool) -> FsFuture<'a, Vec<DavProp>> {
        Box::pin(async move {
            // The inverse of `note_name`. Notes with other names are not WebDAV properties.
            let property = |(name, xml): (String, String)| {
                let (namespace, name) = name.strip_prefix('{')?.rsplit_once('}')?;
                let namespace = (!namespace.is_empty()).then(|| namespace.to_owned());
                Some(DavProp { name: name.into(), prefix: None, namespace, xml: with_values.then(|| xml.into()) })
            };
            Ok(self.0.caller.objects().notes(&self.entry(path).await?).into_iter().filter_map(property).collect())
        })
    }

    fn get_prop<'a>(&'a self, path: &'a DavPath, property: DavProp) -> FsFuture<'a, Vec<u8>> {
        Box::pin(async move {
            let mut notes = self.0.caller.objects().notes(&self.entry(path).await?);
            let name = note_name(&property);
            let xml = if name == checksums::PROPERTY { checksums::property(&notes) } else { notes.remove(&name) };
            xml.map(Vec::from).ok_or(FsError::NotFound)
        })
    }

    /// Returns the used bytes, and the total that the vault may use.
    fn get_quota(&self) -> FsFuture<'_, (u64, Option<u64>)> {
        Box::pin(async {
            let cached = self.0.quota_cache.lock().filter(|quota| quota.fetched_at.elapsed() < QUOTA_CACHE_TIME);
            let quota = match cached {
                Some(quota) => quota,
                None => {
                    let fetched_at = Instant::now();
                    let (used_bytes, free_bytes) =
                        self.0.caller.objects().used_and_free().await.ok_or(FsError::GeneralFailure)?;
                    CachedQuota { fetched_at, used_bytes, free_bytes }
                }
            };
            *self.0.quota_cache.lock() = Some(quota);
            Ok((quota.used_bytes, Some(quota.used_bytes.saturating_add(quota.free_bytes))))
        })
    }
}

/// The metadata of a file or folder, as `dav-server` needs it.
#[derive(Debug, Clone)]
struct FileInfo {
    name: Vec<u8>,
    len: u64,
    modified: SystemTime,
    /// `None` for a folder.
    etag: Option<String>,
}

impl DavMetaData for FileInfo {
    fn is_symlink(&self) -> bool {
        false
    }

    fn len(&self) -> u64 {
        self.len
    }

    fn modified(&self) -> FsResult<SystemTime> {
        Ok(self.modified)
    }

    fn is_dir(&self) -> bool {
        self.etag.is_none()
    }

    fn etag(&self) -> Option<String> {
        self.etag.clone()
    }
}

impl DavDirEntry for FileInfo {
    fn name(&self) -> Vec<u8> {
        self.name.clone()
    }

    fn metadata(&self) -> FsFuture<'_, Box<dyn DavMetaData>> {
        Box::pin(ready(Ok(Box::new(self.clone()) as _)))
    }
}
