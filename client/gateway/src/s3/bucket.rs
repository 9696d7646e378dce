//! Finds, puts and removes the objects of one bucket.

use bytes::Bytes;
use potluck_engine::human::hex;
use potluck_engine::session::objects::{Change, Notes};
use potluck_engine::vault::path;
use potluck_engine::{Entry, Kind, Reader};
use s3s::S3ErrorCode;
use s3s::dto::{ETag, Timestamp};

use super::names;
use crate::caller::{Caller, modified};
use crate::fault::{Fault, Outcome};
use crate::keys::{RESERVED, Rights};

/// The note that every object from S3 has.
pub(super) const ETAG: &str = "etag";

/// The files that a request looks at.
#[derive(Clone, Copy)]
pub(super) enum Files<'a> {
    Seen(&'a Reader),
    Changing(&'a Change),
}

impl Files<'_> {
    pub(super) async fn get(self, key: &[u8]) -> Outcome<Option<Entry>> {
        Ok(match self {
            Self::Seen(view) => Box::pin(view.get(key)).await?,
            Self::Changing(change) => change.get(key).await?,
        })
    }

    async fn has_folder(self, key: &Bytes) -> Outcome<bool> {
        Ok(self.get(key).await?.is_some()
            || match self {
                Self::Seen(view) => Box::pin(view.scan(key.clone()).next()).await?.is_some(),
                Self::Changing(change) => !change.below(key, 1).await?.is_empty(),
            })
    }
}

/// A file with its notes.
#[derive(Clone)]
pub(super) struct Object {
    pub(super) entry: Entry,
    pub(super) notes: Notes,
}

impl Object {
    pub(super) fn note(&self, name: &str) -> Option<&str> {
        self.notes.get(name).map(String::as_str)
    }

    pub(super) fn etag(&self) -> Option<ETag> {
        self.note(ETAG).map(|tag| ETag::Strong(tag.into()))
    }

    pub(super) fn time(&self) -> Option<Timestamp> {
        Some(modified(&self.entry).into())
    }

    pub(super) fn size(&self) -> Option<i64> {
        self.entry.size.try_into().ok()
    }
}

/// A bucket that need not exist.
pub(super) struct Bucket {
    pub(super) caller: Caller,
    pub(super) folder: Bytes,
}

impl Bucket {
    pub(super) fn new(caller: Caller, name: &str) -> Outcome<Self> {
        Ok(Self { folder: path::dir_of(&caller.file(name.as_bytes())?), caller })
    }

    pub(super) fn at(&self, place: impl AsRef<[u8]>) -> Bytes {
        [&self.folder, place.as_ref()].concat().into()
    }

    /// The folder of its multipart uploads.
    pub(super) fn uploads(&self) -> String {
        format!("{RESERVED}/{}/", hex(&blake3::hash(&self.folder).as_bytes()[..16]))
    }

    pub(super) async fn exists(&self, files: Files<'_>) -> Outcome {
        let missing = || Fault::s3(S3ErrorCode::NoSuchBucket, "there is no such bucket");
        files.has_folder(&self.folder).await?.then_some(()).ok_or_else(missing)
    }

    /// The newest files, if they have this bucket.
    pub(super) async fn view(&self) -> Outcome<Reader> {
        let view = self.caller.objects().view().await?;
        self.exists(Files::Seen(&view)).await.map(|()| view)
    }

    /// A folder is an object only if S3 has made it. A file from elsewhere gets a tag that nobody takes for its MD5.
    pub(super) fn object(&self, entry: Entry) -> Option<Object> {
        let objects = self.caller.objects();
        let mut notes = objects.notes(&entry);
        if entry.kind == Kind::File {
            notes.entry(ETAG.into()).or_insert_with(|| format!("{}-1", hex(&objects.content_id(&entry).0[..16])));
        }
        notes.contains_key(ETAG).then_some(Object { entry, notes })
    }

    /// The object with a key, and its place.
    pub(super) async fn find(&self, files: Files<'_>, key: &str) -> Outcome<Option<(Bytes, Object)>> {
        for place in names::is_path(key).then(|| self.at(key)).into_iter().chain([self.at(names::aside(key))]) {
            if let Some(object) = files.get(&place).await?.and_then(|entry| self.object(entry)) {
                return Ok(Some((place, object)));
            }
        }
        self.exists(files).await.map(|()| None)
    }

    pub(super) async fn get(&self, files: Files<'_>, key: &str) -> Outcome<Object> {
        Ok(self.find(files, key).await?.ok_or_else(Fault::missing)?.1)
    }

    /// Puts an object, if the one that is there `fits`.
    pub(super) async fn put(
        &self,
        change: &mut Change,
        key: &str,
        Object { entry, notes }: Object,
        fits: impl FnOnce(Option<&Object>) -> Outcome,
    ) -> Outcome<Object> {
        let (old_place, old) = self.find(Files::Changing(change), key).await?.unzip();
        fits(old.as_ref())?;
        let own = self.at(key);
        let is_folder = key.ends_with('/');
        // A key that only adds can neither move an object nor mark a folder that is there.
        let stays_aside = self.caller.needs(Rights::ReadWrite).is_err()
            && old_place.as_ref() != Some(&own)
            && (old.is_some() || (is_folder && change.get(&own).await?.is_some()));
        let is_own = names::is_path(key)
            && (names::fits_disks(key) || old_place.as_ref() == Some(&own))
            && !(is_folder && entry.size > 0)
            && !stays_aside
            && change.has_place(&own).await?;
        let place = if is_own { own } else { self.at(names::aside(key)) };
        if let Some(old_place) = old_place.filter(|old| *old != place) {
            self.caller.remove(change, old_place)?;
        }
        let entry = if is_own && is_folder { Entry::dir() } else { Entry { kind: Kind::File, ..entry } };
        let entry = self.caller.objects().noted(self.caller.store.stamped(entry), &notes);
        self.caller.put(change, place, entry.clone()).await.map(|()| Object { entry, notes })
    }

    /// Removes an object if it `fits`. Another front end may have put a file at the path of one that lies aside.
    pub(super) async fn delete(
        &self,
        change: &mut Change,
        key: &str,
        fits: impl FnOnce(&Object) -> Outcome,
    ) -> Outcome {
        let mut fits = Some(fits);
        self.caller.may_remove(key.as_bytes())?;
        while let Some((place, object)) = self.find(Files::Changing(change), key).await? {
            fits.take().map_or(Ok(()), |fits| fits(&object))?;
            self.caller.keep_folder(change, &self.folder).await?;
            self.caller.remove(change, place)?;
        }
        Ok(())
    }

    /// Removes the bucket with its empty folders and its unfinished uploads.
    pub(super) async fn remove(&self, change: &mut Change) -> Outcome {
        self.caller.needs(Rights::ReadWrite)?;
        self.exists(Files::Changing(change)).await?;
        for folder in [self.folder.clone(), self.uploads().into()] {
            while let Some(some) = Some(change.below(&folder, 1000).await?).filter(|some| !some.is_empty()) {
                for (key, entry) in some {
                    if folder == self.folder && (entry.kind != Kind::Dir || self.object(entry).is_some()) {
                        return Err(Fault::s3(S3ErrorCode::BucketNotEmpty, "the bucket's folder still has files"));
                    }
                    self.caller.remove(change, key)?;
                }
            }
        }
        Ok(())
    }
}
