//! The file system that the WebDAV library `dav-server` operates on during one request.
//!
//! Reads come from one fixed state of the vault, or from a backup in the virtual folder `.snapshots`. Writes change
//! nothing yet: each adds a *step* to a plan, which `webdav` commits afterwards in one transaction. The first error is
//! recorded, because `dav-server` ignores some errors.
//!
//! A `key` of bytes is a path in the vault's tree, whereas `caller.key` is the client's access key.

use std::fmt;
use std::future::ready;
use std::io::SeekFrom;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use axum::http::StatusCode;
use bytes::{Buf, Bytes};
use dav_server::davpath::DavPath;
use dav_server::fs::{
    DavDirEntry, DavFile, DavFileSystem, DavMetaData, DavProp, FsError, FsFuture, FsResult, FsStream, OpenOptions,
    ReadDirMeta,
};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use potluck_engine::human::hex;
use potluck_engine::session::objects::{ObjectTransaction, ObjectUpload};
use potluck_engine::vault::path;
use potluck_engine::{Entry, EntryKind, Reader};
use potluck_proto::sync::Mutex;

use super::checksums::{self, Checksums};
use super::plan::{ChangePlan, PlanStep};
use super::snapshots::{self, SnapshotFolders};
use crate::body::ByteStream;
use crate::caller::{Caller, modified};
use crate::error::{GatewayError, GatewayResult};
use crate::keys::RESERVED;

/// Entries that are listed at a time.
const PAGE_LEN: usize = 512;

/// Deepest folder in a copy. dav-server recurses for each level.
const MAX_COPY_DEPTH: usize = 100;

/// How long the vault's quota is cached.
const QUOTA_CACHE_TIME: Duration = Duration::from_secs(10);

/// The cached quota: when it was fetched, and the bytes used and free.
pub(super) type QuotaCache = Mutex<Option<(Instant, (u64, u64))>>;

/// Returns the vault key for a path, without a trailing slash. Only the key of the caller's root folder has one, unless
/// it is empty.
pub(super) fn key_of(caller: &Caller, path: &DavPath) -> GatewayResult<Bytes> {
    match path.as_bytes().get(1..).unwrap_or_default() {
        b"" => Ok(caller.key.root()),
        path => caller.file(path),
    }
}

pub(super) fn etag(caller: &Caller, entry: &Entry) -> String {
    hex(&caller.objects().content_id(entry).0[..16])
}

/// What the request is for.
pub(super) enum RequestPurpose {
    /// A read, with the end of the requested range.
    Read(Option<u64>),
    /// A copy from this source.
    Copy(Bytes),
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
    /// The backups, if the request is for a path in `.snapshots`.
    backups: Option<Arc<SnapshotFolders>>,
    room: Arc<QuotaCache>,
    purpose: RequestPurpose,
    plan: Mutex<ChangePlan>,
    /// The first error, which becomes the response.
    first_error: Mutex<Option<GatewayError>>,
}

impl RequestFileSystem {
    pub(super) fn new(
        caller: Caller,
        files: Reader,
        backups: Option<Arc<SnapshotFolders>>,
        room: Arc<QuotaCache>,
        plan: ChangePlan,
        purpose: RequestPurpose,
    ) -> Self {
        Self(Arc::new(FileSystemState {
            caller,
            files,
            backups,
            room,
            purpose,
            plan: Mutex::new(plan),
            first_error: Mutex::default(),
        }))
    }

    /// Returns the first error that has occurred, if any.
    pub(super) fn first_error(&self) -> GatewayResult {
        self.0.first_error.lock().clone().map_or(Ok(()), Err)
    }

    pub(super) fn take_plan(&self) -> ChangePlan {
        std::mem::take(&mut self.0.plan.lock())
    }

    /// Records an error, and converts it to `dav-server`'s type, which has no room for a message.
    fn record_error<T>(&self, result: Result<T, impl Into<GatewayError>>) -> FsResult<T> {
        result.map_err(|error| {
            self.0.first_error.lock().get_or_insert(error.into());
            FsError::GeneralFailure
        })
    }

    /// Returns the key for a path that is to be changed. Fails for snapshots and for the root folder.
    fn target(&self, path: &DavPath) -> FsResult<Bytes> {
        let key = self.record_error(key_of(&self.0.caller, path))?;
        if snapshots::holds(&self.0.caller, &key) {
            return self.record_error(Err(GatewayError::denied("backups cannot be changed")));
        }
        if key == self.0.caller.key.root() {
            return self.record_error(Err(GatewayError::denied("the top folder stays")));
        }
        Ok(key)
    }

    /// Adds a step to the plan.
    fn plan(&self, step: PlanStep) -> FsResult<()> {
        if let (RequestPurpose::Copy(source), PlanStep::Remove(key) | PlanStep::MakeFolder(key)) =
            (&self.0.purpose, &step)
        {
            let [source, key] = [source, key].map(|key| path::dir(key).unwrap_or_default());
            if source.starts_with(&key) || key.starts_with(&source) {
                return self.record_error(Err(GatewayError::new(StatusCode::CONFLICT, "one path is in the other")));
            }
        }
        let steps = &mut self.0.plan.lock().steps;
        if let PlanStep::Remove(folder) = &step {
            // dav-server has just removed the folder's files one by one. This step replaces those steps.
            let folder = path::dir_of(folder);
            while steps.pop_if(|last| matches!(last, PlanStep::Remove(key) if key.starts_with(&folder))).is_some() {}
        }
        if steps.len() >= ObjectTransaction::MAX_CHANGED_KEYS {
            return self.record_error(Err(ObjectTransaction::TOO_MANY_KEYS));
        }
        steps.push(step);
        Ok(())
    }

    /// Returns the tree that contains `key`, and the key within that tree.
    fn locate(&self, key: &Bytes) -> Option<(Reader, Bytes)> {
        self.0.backups.as_ref().map_or_else(|| Some((self.0.files.clone(), key.clone())), |it| it.locate(key))
    }

    /// Returns a synthetic entry if `key` is a snapshot's root or a virtual folder above the snapshots.
    fn virtual_folder(&self, key: &[u8]) -> Option<Entry> {
        let Some(backups) = &self.0.backups else { return snapshots::holds(&self.0.caller, key).then(Entry::dir) };
        let (_, time_ms) = backups.above(key)?;
        Some(Entry { mtime_ns: i64::try_from(time_ms).unwrap_or(0).saturating_mul(1_000_000), ..Entry::dir() })
    }

    /// Returns the virtual snapshot folders in `folder`.
    fn virtual_folders_in(&self, folder: &Bytes) -> Vec<FileInfo> {
        if folder.is_empty() && self.0.caller.key.snapshots {
            return vec![self.info(path::name(snapshots::FOLDER), &Entry::dir())];
        }
        let names = self.0.backups.iter().filter_map(|backups| backups.above(folder)).flat_map(|(names, _)| names);
        names
            .filter_map(|name| Some(self.info(name, &self.virtual_folder(&[folder, &b"/"[..], name].concat())?)))
            .collect()
    }

    /// Looks up a file or folder. Symbolic links and devices count as missing.
    async fn entry(&self, path: &DavPath) -> FsResult<Entry> {
        let key = self.record_error(key_of(&self.0.caller, path))?;
        if let Some(folder) = self.virtual_folder(&key) {
            return Ok(folder);
        }
        let (files, inner) = self.locate(&key).ok_or(FsError::NotFound)?;
        let found = self.record_error(Box::pin(files.lookup(&inner)).await)?.map(|(_, entry)| entry);
        let found = found.or_else(|| (key == self.0.caller.key.root()).then(Entry::dir));
        found.filter(|entry| matches!(entry.kind, EntryKind::File | EntryKind::Dir)).ok_or(FsError::NotFound)
    }

    async fn require_parent(&self, path: &DavPath) -> FsResult<()> {
        if self.entry(&path.parent()).await?.kind == EntryKind::Dir { Ok(()) } else { Err(FsError::NotFound) }
    }

    fn info(&self, name: &[u8], entry: &Entry) -> FileInfo {
        // A folder has no ETag, since a client would take an unchanged one to mean that nothing below it has changed.
        let etag = (entry.kind == EntryKind::File).then(|| etag(&self.0.caller, entry));
        FileInfo { name: name.into(), len: entry.size, modified: modified(entry), etag }
    }

    /// Returns the next children of a folder after `last`, and the key of the last one; `None` at the end.
    async fn page(
        &self,
        folder: &Bytes,
        mut last: Option<Bytes>,
    ) -> GatewayResult<Option<(Vec<FileInfo>, Option<Bytes>)>> {
        match self.0.purpose {
            RequestPurpose::Change => return Ok(None),
            RequestPurpose::Copy(_) if folder.split(|byte| *byte == b'/').count() > MAX_COPY_DEPTH => {
                return Err(GatewayError::bad("these folders are too deep to copy"));
            }
            _ => {}
        }
        let Some((files, inner)) = self.locate(folder) else { return Ok(None) };
        let mut listing = files.list(&inner)?;
        let mut page = Vec::new();
        if let Some(last) = &last {
            listing.resume_after(last);
        }
        while page.len() < PAGE_LEN
            && let Some(child) = listing.next().await?
        {
            let entry = child.entry.unwrap_or_else(Entry::dir);
            let key = last.insert(child.key);
            let is_shown = matches!(entry.kind, EntryKind::File | EntryKind::Dir)
                && !(inner.is_empty() && path::name(key) == RESERVED.as_bytes())
                && !(folder.is_empty() && snapshots::holds(&self.0.caller, key));
            if is_shown {
                page.push(self.info(path::name(key), &entry));
            }
        }
        Ok((!page.is_empty()).then_some((page, last)))
    }
}

/// Returns the name of the note (a file's string attribute) that stores a WebDAV property.
fn note_name(property: &DavProp) -> String {
    format!("{{{}}}{}", property.namespace.as_deref().unwrap_or_default(), property.name)
}

impl DavFileSystem for RequestFileSystem {
    fn open<'a>(&'a self, path: &'a DavPath, options: OpenOptions) -> FsFuture<'a, Box<dyn DavFile>> {
        Box::pin(async move {
            let view = self.clone();
            let old = self.entry(path).await;
            let state = match old {
                old if !options.write => FileState::Reading { entry: old?, at: 0, buffers: None, rest: Bytes::new() },
                Ok(old) if old.kind == EntryKind::Dir || options.create_new => return Err(FsError::Exists),
                Err(error) if error != FsError::NotFound || !options.create => return Err(error),
                _ => {
                    self.require_parent(path).await?;
                    if options.truncate {
                        let key = self.target(path)?;
                        let file = self.record_error(self.0.caller.upload(&key, options.size).await)?;
                        FileState::Writing(key, Box::new((file, Checksums::new(options.checksum))))
                    } else {
                        // Opening without truncation creates an empty file if there is none.
                        self.plan(PlanStep::Touch(self.target(path)?))?;
                        FileState::Done
                    }
                }
            };
            Ok(Box::new(OpenFile { view, state: state.into() }) as _)
        })
    }

    fn read_dir<'a>(&'a self, path: &'a DavPath, _: ReadDirMeta) -> FsFuture<'a, FsStream<Box<dyn DavDirEntry>>> {
        Box::pin(async move {
            let start = (self.clone(), self.record_error(key_of(&self.0.caller, path))?, None);
            let backups =
                self.virtual_folders_in(&start.1).into_iter().map(|info| Ok(Box::new(info) as Box<dyn DavDirEntry>));
            let pages = stream::try_unfold(start, |(view, folder, last)| async {
                let page = view.record_error(view.page(&folder, last).await)?;
                let boxed = |info| Ok(Box::new(info) as Box<dyn DavDirEntry>);
                FsResult::Ok(page.map(|(page, last)| {
                    (stream::iter(Vec::from_iter(page.into_iter().map(boxed))), (view, folder, last))
                }))
            });
            Ok(Box::pin(stream::iter(Vec::from_iter(backups)).chain(pages.try_flatten())) as _)
        })
    }

    fn metadata<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, Box<dyn DavMetaData>> {
        Box::pin(async { Ok(Box::new(self.info(b"", &self.entry(path).await?)) as _) })
    }

    fn create_dir<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, ()> {
        Box::pin(async {
            // Check only the first step: the view does not reflect what earlier steps of a copy have removed and
            // created.
            if self.0.plan.lock().steps.is_empty() {
                if self.entry(path).await.is_ok() {
                    return Err(FsError::Exists);
                }
                self.require_parent(path).await?;
            }
            self.plan(PlanStep::MakeFolder(self.target(path)?))
        })
    }

    fn remove_dir<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, ()> {
        self.remove_file(path)
    }

    fn remove_file<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, ()> {
        Box::pin(async { self.plan(PlanStep::Remove(self.target(path)?)) })
    }

    fn rename<'a>(&'a self, from: &'a DavPath, to: &'a DavPath) -> FsFuture<'a, ()> {
        Box::pin(async { self.plan(PlanStep::Move(self.target(from)?, self.target(to)?)) })
    }

    fn copy<'a>(&'a self, from: &'a DavPath, to: &'a DavPath) -> FsFuture<'a, ()> {
        Box::pin(async { self.plan(PlanStep::Copy(self.target(from)?, self.target(to)?)) })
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
            let xml = |it: &DavProp| String::from_utf8_lossy(it.xml.as_deref().unwrap_or_default()).into_owned();
            let changes = patch.iter().map(|(is_set, it)| (note_name(it), is_set.then(|| xml(it))));
            self.plan(PlanStep::SetProperties(self.target(path)?, changes.collect()))?;
            Ok(patch.into_iter().map(|(_, it)| (StatusCode::OK, DavProp { xml: None, ..it })).collect())
        })
    }

    fn get_props<'a>(&'a self, path: &'a DavPath, with_values: bool) -> FsFuture<'a, Vec<DavProp>> {
        Box::pin(async move {
            let property = |(name, xml): (String, String)| {
                let (namespace, name) = name.strip_prefix('{')?.rsplit_once('}')?;
                let namespace = Some(namespace.to_owned()).filter(|it| !it.is_empty());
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

    fn get_quota(&self) -> FsFuture<'_, (u64, Option<u64>)> {
        Box::pin(async {
            let known = self.0.room.lock().filter(|(at, _)| at.elapsed() < QUOTA_CACHE_TIME);
            let (at, (used, left)) = match known {
                Some(known) => known,
                None => (Instant::now(), self.0.caller.objects().used_and_free().await.ok_or(FsError::GeneralFailure)?),
            };
            *self.0.room.lock() = Some((at, (used, left)));
            Ok((used, Some(used.saturating_add(left))))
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

/// What an open file is being used for.
enum FileState {
    /// `at` is the offset of the next bytes to fetch from `buffers`, and `rest` has fetched bytes that were not read
    /// yet.
    Reading { entry: Entry, at: u64, buffers: Option<ByteStream>, rest: Bytes },
    /// An upload to this path.
    Writing(Bytes, Box<(ObjectUpload, Checksums)>),
    /// Nothing more can be read or written.
    Done,
}

struct OpenFile {
    view: RequestFileSystem,
    /// Never locked. It only makes the file `Sync`.
    state: tokio::sync::Mutex<FileState>,
}

impl fmt::Debug for OpenFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("File").finish_non_exhaustive()
    }
}

impl DavFile for OpenFile {
    fn metadata(&mut self) -> FsFuture<'_, Box<dyn DavMetaData>> {
        Box::pin(ready(match self.state.get_mut() {
            FileState::Reading { entry, .. } => Ok(Box::new(self.view.info(b"", entry)) as _),
            _ => Err(FsError::NotImplemented),
        }))
    }

    fn write_buf(&mut self, mut bytes: Box<dyn Buf + Send>) -> FsFuture<'_, ()> {
        self.write_bytes(bytes.copy_to_bytes(bytes.remaining()))
    }

    fn write_bytes(&mut self, bytes: Bytes) -> FsFuture<'_, ()> {
        Box::pin(async move {
            let FileState::Writing(_, upload) = self.state.get_mut() else { return Err(FsError::Forbidden) };
            let (file, sums) = &mut **upload;
            sums.update(&bytes);
            self.view.record_error(file.write(&bytes).await)
        })
    }

    fn read_bytes(&mut self, most: usize) -> FsFuture<'_, Bytes> {
        Box::pin(async move {
            let FileState::Reading { entry, at, buffers, rest } = self.state.get_mut() else {
                return Err(FsError::Forbidden);
            };
            let FileSystemState { caller, files, purpose: RequestPurpose::Read(end), .. } = &*self.view.0 else {
                return Err(FsError::Forbidden);
            };
            if rest.is_empty() {
                // If `If-Range` is outdated, `dav-server` reads on past the requested range. So drop the stream at the
                // range's end, and open another for the rest of the file.
                buffers.take_if(|_| Some(*at) == *end);
                let range = *at..end.filter(|end| end > at).unwrap_or(entry.size);
                let buffer =
                    buffers.get_or_insert_with(|| caller.store.read(files, entry.clone(), range)).try_next().await;
                // A short file must be an error, because dav-server would pad it with zeros.
                *rest = self.view.record_error(buffer)?.ok_or(FsError::GeneralFailure)?;
                *at += rest.len() as u64;
            }
            Ok(rest.split_to(most.min(rest.len())))
        })
    }

    fn seek(&mut self, to: SeekFrom) -> FsFuture<'_, u64> {
        Box::pin(ready(match (self.state.get_mut(), to) {
            (FileState::Reading { at, buffers: None, .. }, SeekFrom::Start(to)) => {
                *at = to;
                Ok(to)
            }
            _ => Err(FsError::NotImplemented),
        }))
    }

    fn flush(&mut self) -> FsFuture<'_, ()> {
        Box::pin(async {
            let FileState::Writing(key, upload) = std::mem::replace(self.state.get_mut(), FileState::Done) else {
                return Ok(());
            };
            let (file, sums) = *upload;
            let sums = self.view.record_error(sums.finish())?;
            self.view.plan(PlanStep::Write(key, Box::new(self.view.record_error(file.finish().await)?), sums))
        })
    }
}
