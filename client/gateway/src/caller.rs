//! The vault as one key sees it. Every change of a file passes the key's rights here.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use potluck_engine::session::objects::{Change, Incoming, Objects, Uploaded};
use potluck_engine::vault::path;
use potluck_engine::{Entry, Kind, Reader};
use tokio::sync::Semaphore;

use crate::body::Pieces;
use crate::fault::{Fault, Outcome};
use crate::keys::{Key, RESERVED, Rights};

/// So many downloads read so many bytes ahead. Only a window of two stripes fills all friends' lines.
const WINDOWS: [(usize, usize); 2] = [(1, 40 << 20), (4, 8 << 20)];

/// The bytes that any further download reads ahead.
const NARROW: usize = 512 << 10;

/// What all callers share.
pub(crate) struct Store {
    pub(crate) objects: Objects,
    windows: [(Arc<Semaphore>, usize); 2],
}

impl Store {
    pub(crate) fn new(objects: Objects) -> Arc<Self> {
        Arc::new(Self { objects, windows: WINDOWS.map(|(count, bytes)| (Arc::new(Semaphore::new(count)), bytes)) })
    }

    /// A range of a file.
    pub(crate) fn read(&self, view: &Reader, entry: Entry, range: Range<u64>) -> Pieces {
        let mut windows = self.windows.iter().filter(|_| range.end - range.start > NARROW as u64);
        let wide = windows.find_map(|(free, bytes)| Some((free.clone().try_acquire_owned().ok()?, *bytes)));
        let file = view.open(entry).stream(range).within(wide.as_ref().map_or(NARROW, |(_, bytes)| *bytes));
        stream::unfold((file, wide), |(mut file, wide)| async {
            Some((file.next().await?.map_err(Fault::from), (file, wide)))
        })
        .boxed()
    }

    pub(crate) fn now_ns(&self) -> i64 {
        i64::try_from(self.objects.session().now_ms()).unwrap_or(0).saturating_mul(1_000_000)
    }

    /// The entry as one that is written now.
    pub(crate) fn stamped(&self, entry: Entry) -> Entry {
        let mode = if entry.kind == Kind::Dir { 0o755 } else { 0o644 };
        Entry { mode, mtime_ns: self.now_ns(), other: Vec::new(), ..entry }
    }
}

/// When an entry was changed. HTTP has whole seconds, and none before 1970.
pub(crate) fn modified(entry: &Entry) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(entry.mtime_ns / 1_000_000_000).unwrap_or(0))
}

/// Whether a name is one that restic gives its files.
pub(crate) fn is_hash(name: &[u8]) -> bool {
    name.len() == 64 && name.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}

/// Whether a path looks like one of restic's files of this kind, by whichever protocol it comes.
fn is_restics(path: &[u8], kind: &str) -> bool {
    let mut names = path.rsplit(|byte| *byte == b'/');
    names.next().is_some_and(is_hash) && names.next() == Some(kind.as_bytes())
}

/// Somebody who has shown a key.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) store: Arc<Store>,
    pub(crate) key: Key,
}

impl Caller {
    pub(crate) fn objects(&self) -> &Objects {
        &self.store.objects
    }

    /// The key of a file in the caller's folder. The path has no slash at its ends.
    pub(crate) fn file(&self, path: &[u8]) -> Outcome<Bytes> {
        let key = path::file([self.key.folder.as_bytes(), path].concat()).map_err(Fault::bad)?;
        let mut names = key.split(|byte| *byte == b'/');
        let is_outside = !key.starts_with(self.key.folder.as_bytes()) || names.next() == Some(RESERVED.as_bytes());
        if is_outside { Err(Fault::denied("that name is the gateway's own")) } else { Ok(key) }
    }

    pub(crate) fn needs(&self, rights: Rights) -> Outcome {
        match self.key.rights {
            own if own >= rights => Ok(()),
            Rights::ReadOnly => Err(Fault::denied("this key may only read")),
            _ => Err(Fault::denied("this key may only add files, and not change or remove any")),
        }
    }

    /// Begins the upload of a file with this path.
    pub(crate) async fn upload(&self, path: &[u8], size: Option<u64>) -> Outcome<Incoming> {
        self.needs(Rights::AppendOnly)?;
        // restic can make room only by writing these first.
        if is_restics(path, "locks") || is_restics(path, "index") {
            return Ok(self.objects().upload_with_grace());
        }
        self.objects().make_sure_of(size.unwrap_or(0)).await?;
        Ok(self.objects().upload())
    }

    pub(crate) async fn change(&self) -> Outcome<Change> {
        self.needs(Rights::AppendOnly)?;
        Ok(self.objects().change().await?)
    }

    /// The entry of an uploaded file. Even a restore takes a lock, so a vault that is full beyond all grace must too.
    pub(crate) async fn take(&self, change: &mut Change, path: &[u8], file: Uploaded) -> Outcome<Entry> {
        match file.inline().filter(|_| is_restics(path, "locks")) {
            Some(entry) => Ok(entry),
            None => Ok(change.take(file).await?),
        }
    }

    /// A backup that only adds must still give up its lock.
    pub(crate) fn may_remove(&self, path: &[u8]) -> Outcome {
        self.needs(if is_restics(path, "locks") { Rights::AppendOnly } else { Rights::ReadWrite })
    }

    /// Puts an entry. A key that only adds may fill an empty file, as Finder does. It may also send the same bytes
    /// again, which changes nothing unless the cluster has lost them.
    pub(crate) async fn put(&self, change: &mut Change, key: Bytes, entry: Entry) -> Outcome {
        if let Err(refusal) = self.needs(Rights::ReadWrite) {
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

    pub(crate) fn remove(&self, change: &mut Change, key: Bytes) -> Outcome {
        self.may_remove(&key)?;
        Ok(change.remove(key)?)
    }

    /// Gives a folder an entry of its own, so that it stays when it is empty.
    pub(crate) async fn keep_folder(&self, change: &mut Change, key: &[u8]) -> Outcome {
        if !key.is_empty() && change.get(key).await?.is_none() {
            change.put(Bytes::copy_from_slice(key), self.store.stamped(Entry::dir())).await?;
        }
        Ok(())
    }
}
