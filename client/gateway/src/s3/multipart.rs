//! S3 multipart uploads. Each upload is a hidden folder in the vault, and each part a file in it, so uploads survive
//! restarts and prunes.
//!
//! Completing an upload concatenates the parts' chunk lists, and moves no data. *Notes* are the string attributes of a
//! file or folder: an upload's folder has the future object's headers as notes, and each part has its checksums.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use axum::http::HeaderMap;
use bytes::Bytes;
use potluck_engine::session::objects::{ObjectNotes, ObjectTransaction};
use potluck_engine::vault::path;
use potluck_engine::{Entry, EntryKind, Reader};
use s3s::S3ErrorCode;
use s3s::dto::CompletedPart;

use super::bucket::{Bucket, ETAG, FileSource, Object};
use super::checksums;
use super::checksums::{CHECKSUM, FULL, TYPE};
use super::listing::ListQuery;
use super::object::{self, PARTS};
use crate::body::text;
use crate::caller::VaultStore;
use crate::error::{GatewayError, GatewayResult};
use crate::keys::{AccessRights, RESERVED, random};

/// The notes that an upload has besides its object's: the S3 key, the id of the access key that began it, and its
/// checksum algorithm.
const KEY: &str = "key";
const OWNER: &str = "owner";
pub(super) const ALGORITHM: &str = "x-amz-checksum-algorithm";

/// The note that records which upload created an object, so that a repeated request to complete it succeeds.
const UPLOAD: &str = "upload";

const PART_LIMIT: i32 = 10_000;
const MIN_PART_SIZE: u64 = 5 << 20;

/// Most bytes of the note with the parts' sizes. Parts that need more cannot be fetched by number.
const SIZES_LIMIT: usize = 2048;

/// An upload counts as abandoned after this long without a new part. The gateway removes such uploads at startup and at
/// this interval.
const ABANDONED_AFTER: Duration = Duration::from_secs(7 * 86_400);
const CLEAR_INTERVAL: Duration = Duration::from_secs(3600);

/// Identifies a multipart upload, which need not exist.
pub(super) struct MultipartUpload<'a> {
    pub(super) bucket: &'a Bucket,
    pub(super) key: &'a str,
    pub(super) id: &'a str,
}

/// Begins an upload, and returns its id and its notes.
pub(super) async fn begin(bucket: &Bucket, key: &str, headers: &HeaderMap) -> GatewayResult<(String, ObjectNotes)> {
    let caller = &bucket.caller;
    let mut notes = object::metadata(headers)?;
    notes.extend([(KEY.into(), key.into()), (OWNER.into(), caller.key.id.clone())]);
    if let Some(algorithm) = text(headers, ALGORITHM) {
        let name = checksums::header_for_algorithm(algorithm)?;
        let is_full = text(headers, TYPE).map_or(name.ends_with("nvme"), |kind| kind == FULL);
        // Fail now if this algorithm cannot be combined in the requested way.
        checksums::joined(&[], &name, is_full)?;
        notes.extend([
            (ALGORITHM.into(), algorithm.into()),
            (TYPE.into(), if is_full { FULL } else { "COMPOSITE" }.into()),
        ]);
    }
    // An id begins with the time, so that ids sort chronologically.
    let id = format!("{:016x}{}", caller.store.now_ns(), random(12).map_err(GatewayError::unavailable)?);
    let mut change = caller.change().await?;
    let begun = async {
        bucket.exists(FileSource::Pending(&change)).await?;
        MultipartUpload { bucket, key, id: &id }.write(&mut change, "", Entry::dir(), &notes).await
    }
    .await;
    change.end(begun).await.map(|()| (id, notes))
}

/// Returns the name of a part's file. Fails if the number is out of range.
pub(super) fn part_name(number: i32) -> GatewayResult<String> {
    let wrong = || GatewayError::s3(S3ErrorCode::InvalidArgument, format!("parts have the numbers 1 to {PART_LIMIT}"));
    (1..=PART_LIMIT).contains(&number).then(|| format!("{number:05}")).ok_or_else(wrong)
}

impl MultipartUpload<'_> {
    /// Returns the path in the vault of the part `name`, or of the upload's folder if `name` is empty.
    fn at(&self, name: &str) -> Bytes {
        format!("{}{}/{name}", self.bucket.uploads(), self.id).into()
    }

    async fn write(
        &self,
        change: &mut ObjectTransaction,
        name: &str,
        entry: Entry,
        notes: &ObjectNotes,
    ) -> GatewayResult {
        let store = &self.bucket.caller.store;
        Ok(change.put(self.at(name), store.objects.with_notes(store.with_current_time(entry), notes)).await?)
    }

    /// Returns the upload's notes. Fails if the upload is not in progress. Within a transaction, it also fails if an
    /// append-only access key is changing an upload that another access key has begun.
    pub(super) async fn notes(&self, files: FileSource<'_>) -> GatewayResult<ObjectNotes> {
        let caller = &self.bucket.caller;
        let notes = files.get(&self.at("")).await?.map(|entry| caller.objects().notes(&entry));
        let Some(notes) = notes.filter(|notes| notes.get(KEY).is_some_and(|key| key == self.key)) else {
            self.bucket.exists(files).await?;
            return Err(GatewayError::s3(
                S3ErrorCode::NoSuchUpload,
                "that upload is complete or aborted, or was left for a week",
            ));
        };
        if matches!(files, FileSource::Pending(_)) && notes.get(OWNER) != Some(&caller.key.id) {
            caller.require(AccessRights::ReadWrite)?;
        }
        Ok(notes)
    }

    /// Returns the header name of the checksum that each part needs, if the upload has chosen one.
    pub(super) async fn checksum(&self, view: &Reader) -> GatewayResult<Option<String>> {
        self.notes(FileSource::Committed(view))
            .await?
            .get(ALGORITHM)
            .map(|name| checksums::header_for_algorithm(name))
            .transpose()
    }

    /// Adds or replaces a part. Rewriting the folder's entry records the time of the last activity.
    pub(super) async fn add(
        &self,
        change: &mut ObjectTransaction,
        name: &str,
        entry: Entry,
        sums: &ObjectNotes,
    ) -> GatewayResult {
        let notes = self.notes(FileSource::Pending(change)).await?;
        self.write(change, "", Entry::dir(), &notes).await?;
        self.write(change, name, entry, sums).await
    }

    /// Returns at most `most` parts whose numbers are above `after`.
    pub(super) async fn parts(&self, after: i32, most: usize) -> GatewayResult<Vec<(i32, Object)>> {
        let view = self.bucket.view().await?;
        let mut parts = Vec::new();
        self.notes(FileSource::Committed(&view)).await?;
        let mut scan = view.scan(self.at(""));
        while parts.len() < most
            && let Some((key, entry)) = Box::pin(scan.next()).await?
        {
            let number = str::from_utf8(path::name(&key)).ok().and_then(|name| name.parse().ok());
            parts.extend(number.filter(|number| *number > after).zip(self.bucket.object(entry)));
        }
        Ok(parts)
    }

    pub(super) async fn abort(&self, change: &mut ObjectTransaction) -> GatewayResult {
        self.notes(FileSource::Pending(change)).await?;
        remove(change, &self.at("")).await
    }

    /// Joins the `listed` parts into the object, and removes the upload.
    pub(super) async fn complete(
        &self,
        change: &mut ObjectTransaction,
        listed: &[CompletedPart],
        headers: &HeaderMap,
    ) -> GatewayResult<Object> {
        let done = self.bucket.find(FileSource::Pending(change), self.key).await?;
        if let Some((_, object)) = done.filter(|(_, object)| object.note(UPLOAD) == Some(self.id)) {
            return Ok(object);
        }

        let mut notes = self.notes(FileSource::Pending(change)).await?;
        let parts = self.listed(change, listed).await?;
        let is_full = text(headers, TYPE).or(notes.get(TYPE).map(String::as_str)).is_none_or(|kind| kind == FULL);
        let chosen = notes.remove(ALGORITHM).map(|name| checksums::header_for_algorithm(&name)).transpose()?;
        for name in checksums::named(headers).into_iter().chain(chosen) {
            let sum = checksums::joined(&parts, &name, is_full)?;
            let given = text(headers, &name);
            if given.is_some_and(|given| given != sum && Some(given) != sum.split('-').next()) {
                return Err(checksums::mismatch(&name));
            }
            notes.insert(name, sum);
        }

        // The parts' sizes are stored run-length encoded, for requests by part number.
        let runs = parts.chunk_by(|one, next| one.entry.size == next.entry.size);
        let sizes = Vec::from_iter(runs.map(|run| format!("{}x{}", run[0].entry.size, run.len()))).join(" ");
        notes.retain(|name, _| name != KEY && name != OWNER);
        notes.insert(PARTS.into(), if sizes.len() <= SIZES_LIMIT { sizes } else { String::new() });
        notes.extend([(ETAG.into(), checksums::multipart_etag(&parts)), (UPLOAD.into(), self.id.into())]);

        let entry = change
            .concatenate(&Vec::from_iter(parts.into_iter().map(|it| (it.entry.clone(), 0..it.entry.size))))
            .await?;
        if text(headers, "x-amz-mp-object-size").is_some_and(|size| size.parse() != Ok(entry.size)) {
            return Err(GatewayError::bad(format!("the parts have {} bytes", entry.size)));
        }
        remove(change, &self.at("")).await?;
        self.bucket.put(change, self.key, Object { entry, notes }, |old| object::may_replace(headers, old)).await
    }

    /// Looks up the parts that the client lists, and checks their order, ETags, checksums and sizes.
    async fn listed(&self, change: &ObjectTransaction, listed: &[CompletedPart]) -> GatewayResult<Vec<Object>> {
        if listed.is_empty() {
            return Err(GatewayError::s3(S3ErrorCode::MalformedXML, "list at least one part"));
        }
        if !listed.is_sorted_by(|one, next| one.part_number < next.part_number) {
            return Err(GatewayError::s3(S3ErrorCode::InvalidPartOrder, "list each part once, by rising numbers"));
        }
        let mut parts = Vec::new();
        for expected in listed {
            let number = expected.part_number.unwrap_or(0);
            let sums = [
                ("crc32", &expected.checksum_crc32),
                ("crc32c", &expected.checksum_crc32c),
                ("crc64nvme", &expected.checksum_crc64nvme),
                ("sha1", &expected.checksum_sha1),
                ("sha256", &expected.checksum_sha256),
            ];
            let matches_request = |part: &Object| {
                let has = |(name, sum): &(&str, &Option<String>)| {
                    sum.as_deref()
                        .is_none_or(|sum| sum.is_empty() || part.note(&format!("{CHECKSUM}{name}")) == Some(sum))
                };
                expected.e_tag.as_ref().map(|tag| tag.value()) == part.note(ETAG) && sums.iter().all(has)
            };
            let part = change.get(&self.at(&format!("{number:05}"))).await?.and_then(|entry| self.bucket.object(entry));
            let wrong =
                || GatewayError::s3(S3ErrorCode::InvalidPart, format!("part {number} is missing, or has other bytes"));
            parts.push(part.filter(matches_request).ok_or_else(wrong)?);
        }
        if parts.iter().rev().skip(1).any(|part| part.entry.size < MIN_PART_SIZE) {
            return Err(GatewayError::s3(S3ErrorCode::EntityTooSmall, "each part but the last has at least 5 MiB"));
        }
        Ok(parts)
    }
}

async fn remove(change: &mut ObjectTransaction, folder: &Bytes) -> GatewayResult {
    Ok(change
        .list(folder, ObjectTransaction::MAX_CHANGED_KEYS)
        .await?
        .into_iter()
        .try_for_each(|(key, _)| change.remove(key))?)
}

/// Lists a bucket's uploads, ordered by S3 key and upload id, starting behind the pair `after`. Returns one more than
/// the page holds, if there are that many. A common prefix has no id.
pub(super) async fn list(
    bucket: &Bucket,
    query: &ListQuery,
    after: (&str, Option<&str>),
) -> GatewayResult<BTreeMap<(String, Option<String>), Entry>> {
    let view = bucket.view().await?;
    let mut found = BTreeMap::new();
    let mut listing = view.list(bucket.uploads())?;
    while let Some(child) = Box::pin(listing.next()).await? {
        let Some(entry) = child.entry else { continue };
        let Some(key) = bucket.caller.objects().notes(&entry).remove(KEY) else { continue };
        let id = String::from_utf8_lossy(path::name(&child.key));
        let item = query.group(&key).map_or((&*key, Some(&*id)), |group| (group, None));
        if key.starts_with(&query.prefix) && (item.0 > after.0 || (after.1.is_some() && item > after)) {
            // The start time is in the id. The folder's own time is that of the last part.
            let mtime_ns = id.get(..16).and_then(|time| i64::from_str_radix(time, 16).ok()).unwrap_or(entry.mtime_ns);
            found.insert((item.0.into(), item.1.map(String::from)), Entry { mtime_ns, ..entry });
        }
        if found.len() > query.most + 1 {
            found.pop_last();
        }
    }
    Ok(found)
}

/// Removes abandoned uploads, for as long as the gateway runs.
pub(crate) async fn clear_abandoned(store: &VaultStore) -> Infallible {
    loop {
        if let Err(error) = clear(store).await {
            tracing::debug!(%error, "abandoned uploads stay for now");
        }
        tokio::time::sleep(CLEAR_INTERVAL).await;
    }
}

async fn clear(store: &VaultStore) -> GatewayResult {
    let view = store.objects.view().await?;
    let oldest_ns = store.now_ns() - ABANDONED_AFTER.as_nanos() as i64;
    let is_abandoned = |entry: &Entry| entry.kind == EntryKind::Dir && entry.mtime_ns < oldest_ns;
    let mut scan = view.scan(format!("{RESERVED}/").into());
    while let Some((key, entry)) = Box::pin(scan.next()).await? {
        // An upload's folder is `RESERVED/bucket/id/`.
        if is_abandoned(&entry) && key.iter().filter(|byte| **byte == b'/').count() == 3 {
            let mut change = store.objects.begin_transaction().await?;
            if change.get(&key).await?.as_ref().is_some_and(is_abandoned) {
                let removed = remove(&mut change, &key).await;
                change.end(removed).await?;
            }
        }
    }
    Ok(())
}
