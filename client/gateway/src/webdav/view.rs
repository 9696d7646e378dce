//! The file system that dav-server gets for one request.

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
use potluck_engine::session::objects::{Change, Incoming};
use potluck_engine::vault::path;
use potluck_engine::{Entry, Kind, Reader};
use potluck_proto::sync::Mutex;

use super::checksums::{self, Checksums};
use super::plan::{Plan, Step};
use super::snapshots::{self, SnapshotFolders};
use crate::body::Pieces;
use crate::caller::{Caller, modified};
use crate::fault::{Fault, Outcome};
use crate::keys::RESERVED;

/// Entries that are listed at a time.
const PAGE: usize = 512;

/// Deepest folder in a copy. dav-server recurses for each level.
const DEPTH: usize = 100;

/// How long the room is not asked for again.
const ROOM_AGE: Duration = Duration::from_secs(10);

/// The bytes that the vault has taken and those left, and when they were asked for.
pub(super) type Room = Mutex<Option<(Instant, (u64, u64))>>;

/// The key of a path, without a slash at its end. That of the caller's own folder has one, or is empty.
pub(super) fn key_of(caller: &Caller, path: &DavPath) -> Outcome<Bytes> {
    match path.as_bytes().get(1..).unwrap_or_default() {
        b"" => Ok(caller.key.root()),
        path => caller.file(path),
    }
}

pub(super) fn etag(caller: &Caller, entry: &Entry) -> String {
    hex(&caller.objects().content_id(entry).0[..16])
}

/// What the request is for.
pub(super) enum Purpose {
    /// With the end of a download's range.
    Read(Option<u64>),
    /// With the source.
    Copy(Bytes),
    /// Any other change. It sees folders as empty, since a step takes a whole one.
    Change,
}

#[derive(Clone)]
pub(super) struct View(Arc<Inner>);

struct Inner {
    caller: Caller,
    /// The present files, or those of the snapshot that the request is for.
    files: Reader,
    backups: Option<Arc<SnapshotFolders>>,
    room: Arc<Room>,
    purpose: Purpose,
    plan: Mutex<Plan>,
    /// The first failure, which becomes the answer.
    trouble: Mutex<Option<Fault>>,
}

impl View {
    pub(super) fn new(
        caller: Caller,
        files: Reader,
        backups: Option<Arc<SnapshotFolders>>,
        room: Arc<Room>,
        plan: Plan,
        purpose: Purpose,
    ) -> Self {
        Self(Arc::new(Inner {
            caller,
            files,
            backups,
            room,
            purpose,
            plan: Mutex::new(plan),
            trouble: Mutex::default(),
        }))
    }

    pub(super) fn trouble(&self) -> Outcome {
        self.0.trouble.lock().clone().map_or(Ok(()), Err)
    }

    pub(super) fn take_plan(&self) -> Plan {
        std::mem::take(&mut self.0.plan.lock())
    }

    fn noted<T>(&self, result: Result<T, impl Into<Fault>>) -> FsResult<T> {
        result.map_err(|fault| {
            self.0.trouble.lock().get_or_insert(fault.into());
            FsError::GeneralFailure
        })
    }

    /// The key of a path that is to change.
    fn target(&self, path: &DavPath) -> FsResult<Bytes> {
        let key = self.noted(key_of(&self.0.caller, path))?;
        if snapshots::holds(&self.0.caller, &key) {
            return self.noted(Err(Fault::denied("backups cannot be changed")));
        }
        self.noted(
            (key != self.0.caller.key.root()).then_some(key).ok_or_else(|| Fault::denied("the top folder stays")),
        )
    }

    fn plan(&self, step: Step) -> FsResult<()> {
        if let (Purpose::Copy(source), Step::Remove(key) | Step::MakeFolder(key)) = (&self.0.purpose, &step) {
            let [source, key] = [source, key].map(|key| path::dir(key).unwrap_or_default());
            if source.starts_with(&key) || key.starts_with(&source) {
                return self.noted(Err(Fault::new(StatusCode::CONFLICT, "one path is in the other")));
            }
        }
        let steps = &mut self.0.plan.lock().steps;
        if let Step::Remove(folder) = &step {
            // Its files have come just before it, one by one.
            let folder = path::dir_of(folder);
            while steps.pop_if(|last| matches!(last, Step::Remove(key) if key.starts_with(&folder))).is_some() {}
        }
        self.noted((steps.len() < Change::LIMIT).then(|| steps.push(step)).ok_or(Change::TOO_MANY))
    }

    /// The tree that has a key, and its key there.
    fn locate(&self, key: &Bytes) -> Option<(Reader, Bytes)> {
        self.0.backups.as_ref().map_or_else(|| Some((self.0.files.clone(), key.clone())), |it| it.locate(key))
    }

    /// The entry of a snapshot's top, or of a folder above that.
    fn folder_of_backups(&self, key: &[u8]) -> Option<Entry> {
        let Some(backups) = &self.0.backups else { return snapshots::holds(&self.0.caller, key).then(Entry::dir) };
        let (_, time_ms) = backups.above(key)?;
        Some(Entry { mtime_ns: i64::try_from(time_ms).unwrap_or(0).saturating_mul(1_000_000), ..Entry::dir() })
    }

    /// Such folders in this one.
    fn backups_in(&self, folder: &Bytes) -> Vec<About> {
        if folder.is_empty() && self.0.caller.key.snapshots {
            return vec![self.about(path::name(snapshots::FOLDER), &Entry::dir())];
        }
        let names = self.0.backups.iter().filter_map(|backups| backups.above(folder)).flat_map(|(names, _)| names);
        names
            .filter_map(|name| Some(self.about(name, &self.folder_of_backups(&[folder, &b"/"[..], name].concat())?)))
            .collect()
    }

    /// Links and devices are not shown.
    async fn entry(&self, path: &DavPath) -> FsResult<Entry> {
        let key = self.noted(key_of(&self.0.caller, path))?;
        if let Some(folder) = self.folder_of_backups(&key) {
            return Ok(folder);
        }
        let (files, inner) = self.locate(&key).ok_or(FsError::NotFound)?;
        let found = self.noted(Box::pin(files.lookup(&inner)).await)?.map(|(_, entry)| entry);
        let found = found.or_else(|| (key == self.0.caller.key.root()).then(Entry::dir));
        found.filter(|entry| matches!(entry.kind, Kind::File | Kind::Dir)).ok_or(FsError::NotFound)
    }

    async fn needs_parent(&self, path: &DavPath) -> FsResult<()> {
        if self.entry(&path.parent()).await?.kind == Kind::Dir { Ok(()) } else { Err(FsError::NotFound) }
    }

    fn about(&self, name: &[u8], entry: &Entry) -> About {
        // A folder has no tag, since a client would take the same one to mean that nothing below it has changed.
        let etag = (entry.kind == Kind::File).then(|| etag(&self.0.caller, entry));
        About { name: name.into(), len: entry.size, modified: modified(entry), etag }
    }

    /// Some children of a folder, and the key of the last one; `None` at the end.
    async fn page(&self, folder: &Bytes, mut last: Option<Bytes>) -> Outcome<Option<(Vec<About>, Option<Bytes>)>> {
        match self.0.purpose {
            Purpose::Change => return Ok(None),
            Purpose::Copy(_) if folder.split(|byte| *byte == b'/').count() > DEPTH => {
                return Err(Fault::bad("these folders are too deep to copy"));
            }
            _ => {}
        }
        let Some((files, inner)) = self.locate(folder) else { return Ok(None) };
        let mut listing = files.list(&inner)?;
        let mut page = Vec::new();
        last.iter().for_each(|last| listing.resume_after(last));
        while page.len() < PAGE
            && let Some(child) = listing.next().await?
        {
            let entry = child.entry.unwrap_or_else(Entry::dir);
            let key = last.insert(child.key);
            let is_shown = matches!(entry.kind, Kind::File | Kind::Dir)
                && !(inner.is_empty() && path::name(key) == RESERVED.as_bytes())
                && !(folder.is_empty() && snapshots::holds(&self.0.caller, key));
            page.extend(is_shown.then(|| self.about(path::name(key), &entry)));
        }
        Ok((!page.is_empty()).then_some((page, last)))
    }
}

/// A property's name among the notes.
fn note_name(property: &DavProp) -> String {
    format!("{{{}}}{}", property.namespace.as_deref().unwrap_or_default(), property.name)
}

impl DavFileSystem for View {
    fn open<'a>(&'a self, path: &'a DavPath, options: OpenOptions) -> FsFuture<'a, Box<dyn DavFile>> {
        Box::pin(async move {
            let view = self.clone();
            let old = self.entry(path).await;
            let work = match old {
                old if !options.write => Work::Reading { entry: old?, at: 0, pieces: None, rest: Bytes::new() },
                Ok(old) if old.kind == Kind::Dir || options.create_new => return Err(FsError::Exists),
                Err(error) if error != FsError::NotFound || !options.create => return Err(error),
                _ => {
                    self.needs_parent(path).await?;
                    match options.truncate {
                        true => {
                            let key = self.target(path)?;
                            let file = self.noted(self.0.caller.upload(&key, options.size).await)?;
                            Work::Writing(key, Box::new((file, Checksums::new(options.checksum))))
                        }
                        false => self.plan(Step::Touch(self.target(path)?)).map(|()| Work::Done)?,
                    }
                }
            };
            Ok(Box::new(File { view, work: work.into() }) as _)
        })
    }

    fn read_dir<'a>(&'a self, path: &'a DavPath, _: ReadDirMeta) -> FsFuture<'a, FsStream<Box<dyn DavDirEntry>>> {
        Box::pin(async move {
            let start = (self.clone(), self.noted(key_of(&self.0.caller, path))?, None);
            let backups =
                self.backups_in(&start.1).into_iter().map(|about| Ok(Box::new(about) as Box<dyn DavDirEntry>));
            let pages = stream::try_unfold(start, |(view, folder, last)| async {
                let page = view.noted(view.page(&folder, last).await)?;
                let boxed = |about| Ok(Box::new(about) as Box<dyn DavDirEntry>);
                FsResult::Ok(page.map(|(page, last)| {
                    (stream::iter(Vec::from_iter(page.into_iter().map(boxed))), (view, folder, last))
                }))
            });
            Ok(Box::pin(stream::iter(Vec::from_iter(backups)).chain(pages.try_flatten())) as _)
        })
    }

    fn metadata<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, Box<dyn DavMetaData>> {
        Box::pin(async { Ok(Box::new(self.about(b"", &self.entry(path).await?)) as _) })
    }

    fn create_dir<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, ()> {
        Box::pin(async {
            // The view lacks what the earlier steps of a copy have removed and made.
            if self.0.plan.lock().steps.is_empty() {
                if self.entry(path).await.is_ok() {
                    return Err(FsError::Exists);
                }
                self.needs_parent(path).await?;
            }
            self.plan(Step::MakeFolder(self.target(path)?))
        })
    }

    fn remove_dir<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, ()> {
        self.remove_file(path)
    }

    fn remove_file<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, ()> {
        Box::pin(async { self.plan(Step::Remove(self.target(path)?)) })
    }

    fn rename<'a>(&'a self, from: &'a DavPath, to: &'a DavPath) -> FsFuture<'a, ()> {
        Box::pin(async { self.plan(Step::Move(self.target(from)?, self.target(to)?)) })
    }

    fn copy<'a>(&'a self, from: &'a DavPath, to: &'a DavPath) -> FsFuture<'a, ()> {
        Box::pin(async { self.plan(Step::Copy(self.target(from)?, self.target(to)?)) })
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
            self.plan(Step::Describe(self.target(path)?, changes.collect()))?;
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
            let known = self.0.room.lock().filter(|(at, _)| at.elapsed() < ROOM_AGE);
            let (at, (used, left)) = match known {
                Some(known) => known,
                None => (Instant::now(), self.0.caller.objects().room().await.ok_or(FsError::GeneralFailure)?),
            };
            *self.0.room.lock() = Some((at, (used, left)));
            Ok((used, Some(used.saturating_add(left))))
        })
    }
}

#[derive(Debug, Clone)]
struct About {
    name: Vec<u8>,
    len: u64,
    modified: SystemTime,
    /// `None` for a folder.
    etag: Option<String>,
}

impl DavMetaData for About {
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

impl DavDirEntry for About {
    fn name(&self) -> Vec<u8> {
        self.name.clone()
    }

    fn metadata(&self) -> FsFuture<'_, Box<dyn DavMetaData>> {
        Box::pin(ready(Ok(Box::new(self.clone()) as _)))
    }
}

enum Work {
    Reading { entry: Entry, at: u64, pieces: Option<Pieces>, rest: Bytes },
    Writing(Bytes, Box<(Incoming, Checksums)>),
    Done,
}

struct File {
    view: View,
    /// Never locked. It only makes the file `Sync`.
    work: tokio::sync::Mutex<Work>,
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("File").finish_non_exhaustive()
    }
}

impl DavFile for File {
    fn metadata(&mut self) -> FsFuture<'_, Box<dyn DavMetaData>> {
        Box::pin(ready(match self.work.get_mut() {
            Work::Reading { entry, .. } => Ok(Box::new(self.view.about(b"", entry)) as _),
            _ => Err(FsError::NotImplemented),
        }))
    }

    fn write_buf(&mut self, mut bytes: Box<dyn Buf + Send>) -> FsFuture<'_, ()> {
        self.write_bytes(bytes.copy_to_bytes(bytes.remaining()))
    }

    fn write_bytes(&mut self, bytes: Bytes) -> FsFuture<'_, ()> {
        Box::pin(async move {
            let Work::Writing(_, upload) = self.work.get_mut() else { return Err(FsError::Forbidden) };
            let (file, sums) = &mut **upload;
            sums.update(&bytes);
            self.view.noted(file.write(&bytes).await)
        })
    }

    fn read_bytes(&mut self, most: usize) -> FsFuture<'_, Bytes> {
        Box::pin(async move {
            let Work::Reading { entry, at, pieces, rest } = self.work.get_mut() else { return Err(FsError::Forbidden) };
            let Inner { caller, files, purpose: Purpose::Read(end), .. } = &*self.view.0 else {
                return Err(FsError::Forbidden);
            };
            if rest.is_empty() {
                // With an outdated If-Range the download goes on past the range.
                pieces.take_if(|_| Some(*at) == *end);
                let range = *at..end.filter(|end| end > at).unwrap_or(entry.size);
                let piece =
                    pieces.get_or_insert_with(|| caller.store.read(files, entry.clone(), range)).try_next().await;
                // dav-server would fill a short file up with zeros.
                *rest = self.view.noted(piece)?.ok_or(FsError::GeneralFailure)?;
                *at += rest.len() as u64;
            }
            Ok(rest.split_to(most.min(rest.len())))
        })
    }

    fn seek(&mut self, to: SeekFrom) -> FsFuture<'_, u64> {
        Box::pin(ready(match (self.work.get_mut(), to) {
            (Work::Reading { at, pieces: None, .. }, SeekFrom::Start(to)) => {
                *at = to;
                Ok(to)
            }
            _ => Err(FsError::NotImplemented),
        }))
    }

    fn flush(&mut self) -> FsFuture<'_, ()> {
        Box::pin(async {
            let Work::Writing(key, upload) = std::mem::replace(self.work.get_mut(), Work::Done) else { return Ok(()) };
            let (file, sums) = *upload;
            let sums = self.view.noted(sums.finish())?;
            self.view.plan(Step::Write(key, Box::new(self.view.noted(file.finish().await)?), sums))
        })
    }
}
