//! S3 multipart uploads. Each upload is a hidden folder in the vault, and each part a file in it, so uploads survive
//! restarts and prunes.
//!
//! Completing an upload concatenates the parts' chunk lists, and moves no data. *Notes* are the string attributes of a
//! file or folder: an upload's folder has the future object's headers as notes, and each part has its checksums.
//!
//! A `key` is an object's S3 key, and a `path` is a path in the vault's tree. An upload's folder is
//! `.potluck-gateway/BUCKET_HASH/UPLOAD_ID/`.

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
use super::checksums::{CHECKSUM_PREFIX, CHECKSUM_TYPE_HEADER, ChecksumType};
use super::listing::ListQuery;
use super::object::{self, PART_SIZES_NOTE};
use crate::body::header_text;
use crate::error::{GatewayError, GatewayResult};
use crate::keys::{AccessRights, RESERVED_FOLDER, random_hex};
use crate::store::VaultStore;

/// The notes that an upload has besides its object's: the S3 key, the id of the access key that began it, and its
/// checksum algorithm.
const KEY_NOTE: &str = "key";
const OWNER_NOTE: &str = "owner";
pub(super) const ALGORITHM_HEADER: &str = "x-amz-checksum-algorithm";

/// The note that records which upload created an object, so that a repeated request to complete it succeeds.
const UPLOAD_ID_NOTE: &str = "upload";

const MAX_PART_NUMBER: i32 = 10_000;
const MIN_PART_SIZE: u64 = 5 << 20;

/// Most bytes of the note with the parts' sizes. Parts that need more cannot be fetched by number.
const MAX_PART_SIZES_LEN: usize = 2048;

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
    notes.insert(KEY_NOTE.into(), key.into());
    notes.insert(OWNER_NOTE.into(), caller.access_key.id.clone());
    if let Some(algorithm) = header_text(headers, ALGORITHM_HEADER) {
        let checksum_type = requested_checksum_type(headers, algorithm)?;
        notes.insert(ALGORITHM_HEADER.into(), algorithm.into());
        notes.insert(CHECKSUM_TYPE_HEADER.into(), checksum_type.header_value().into());
    }
    // An id begins with the time, so that ids sort chronologically.
    let id = format!("{:016x}{}", caller.store.now_ns(), random_hex(12).map_err(GatewayError::unavailable)?);
    let upload = MultipartUpload { bucket, key, id: &id };
    let mut transaction = caller.begin_transaction().await?;
    let result = async {
        bucket.require_exists(FileSource::Pending(&transaction)).await?;
        upload.write_entry(&mut transaction, upload.folder_path(), Entry::dir(), &notes).await
    }
    .await;
    transaction.end(result).await?;
    Ok((id, notes))
}

/// Returns whether the future object's checksum is to cover its bytes or its parts' checksums. Fails if `algorithm`
/// cannot do what is requested, so that the client finds out before it uploads any part.
fn requested_checksum_type(headers: &HeaderMap, algorithm: &str) -> GatewayResult<ChecksumType> {
    let checksum_name = checksums::header_for_algorithm(algorithm)?;
    let checksum_type = match header_text(headers, CHECKSUM_TYPE_HEADER) {
        Some(value) => ChecksumType::from_header(value),
        // As in S3, only CRC-64/NVME covers the full object by default.
        None if checksum_name.ends_with("nvme") => ChecksumType::FullObject,
        None => ChecksumType::Composite,
    };
    checksums::check_type_is_supported(&checksum_name, checksum_type)?;
    Ok(checksum_type)
}

/// Returns the start time that an upload's id begins with.
fn start_time_ns(upload_id: &str) -> Option<i64> {
    i64::from_str_radix(upload_id.get(..16)?, 16).ok()
}

/// Returns the name of a part's file. Fails if the number is out of range.
pub(super) fn part_name(number: i32) -> GatewayResult<String> {
    if !(1..=MAX_PART_NUMBER).contains(&number) {
        return Err(GatewayError::s3(
            S3ErrorCode::InvalidArgument,
            format!("parts have the numbers 1 to {MAX_PART_NUMBER}"),
        ));
    }
    Ok(format!("{number:05}"))
}

impl MultipartUpload<'_> {
    fn folder_path(&self) -> Bytes {
        format!("{}{}/", self.bucket.uploads_folder(), self.id).into()
    }

    fn part_path(&self, part_name: &str) -> Bytes {
        [&self.folder_path(), part_name.as_bytes()].concat().into()
    }

    /// Writes the upload's folder or one of its parts, with the current time.
    async fn write_entry(
        &self,
        transaction: &mut ObjectTransaction,
        path: Bytes,
        entry: Entry,
        notes: &ObjectNotes,
    ) -> GatewayResult {
        let store = &self.bucket.caller.store;
        Ok(transaction.put(path, store.objects.with_notes(store.with_fresh_metadata(entry), notes)).await?)
    }

    /// Returns the upload's notes. Fails if the upload is not in progress.
    async fn load_notes(&self, files: FileSource<'_>) -> GatewayResult<ObjectNotes> {
        if let Some(folder_entry) = files.get(&self.folder_path()).await? {
            let notes = self.bucket.caller.objects().notes(&folder_entry);
            if notes.get(KEY_NOTE).is_some_and(|key| key == self.key) {
                return Ok(notes);
            }
        }
        self.bucket.require_exists(files).await?;
        Err(GatewayError::s3(S3ErrorCode::NoSuchUpload, "that upload is complete or aborted, or was left for a week"))
    }

    /// Checks that the caller may change the upload, and returns its notes. An append-only access key may change only
    /// the uploads that it has begun.
    async fn authorize_change(&self, transaction: &ObjectTransaction) -> GatewayResult<ObjectNotes> {
        let caller = &self.bucket.caller;
        let notes = self.load_notes(FileSource::Pending(transaction)).await?;
        if notes.get(OWNER_NOTE) != Some(&caller.access_key.id) {
            caller.require(AccessRights::ReadWrite)?;
        }
        Ok(notes)
    }

    /// Returns the header name of the checksum that each part needs, if the upload has chosen one.
    pub(super) async fn required_checksum(&self, view: &Reader) -> GatewayResult<Option<String>> {
        let notes = self.load_notes(FileSource::Committed(view)).await?;
        notes.get(ALGORITHM_HEADER).map(|algorithm| checksums::header_for_algorithm(algorithm)).transpose()
    }

    /// Adds or replaces a part.
    pub(super) async fn add_part(
        &self,
        transaction: &mut ObjectTransaction,
        part_name: &str,
        entry: Entry,
        checksums: &ObjectNotes,
    ) -> GatewayResult {
        let notes = self.authorize_change(transaction).await?;
        // Rewrite the folder's entry, because its time is that of the upload's last activity.
        self.write_entry(transaction, self.folder_path(), Entry::dir(), &notes).await?;
        self.write_entry(transaction, self.part_path(part_name), entry, checksums).await
    }

    /// Returns up to `limit` parts whose numbers are above `after_number`, each with its number.
    pub(super) async fn list_parts(&self, after_number: i32, limit: usize) -> GatewayResult<Vec<(i32, Object)>> {
        let view = self.bucket.view().await?;
        self.load_notes(FileSource::Committed(&view)).await?;
        let mut parts = Vec::new();
        let mut scan = view.scan(self.folder_path());
        while parts.len() < limit
            && let Some((part_path, entry)) = Box::pin(scan.next()).await?
        {
            if let Some(number) = str::from_utf8(path::name(&part_path)).ok().and_then(|name| name.parse::<i32>().ok())
                && number > after_number
                && let Some(part) = self.bucket.object_from_entry(entry)
            {
                parts.push((number, part));
            }
        }
        Ok(parts)
    }

    pub(super) async fn abort(&self, transaction: &mut ObjectTransaction) -> GatewayResult {
        self.authorize_change(transaction).await?;
        remove_folder(transaction, &self.folder_path()).await
    }

    /// Joins the parts that the client lists into the object, and removes the upload.
    pub(super) async fn complete(
        &self,
        transaction: &mut ObjectTransaction,
        listed_parts: &[CompletedPart],
        headers: &HeaderMap,
    ) -> GatewayResult<Object> {
        // A repeated request finds the object that the first one has created.
        if let Some((_, object)) = self.bucket.find(FileSource::Pending(transaction), self.key).await?
            && object.note(UPLOAD_ID_NOTE) == Some(self.id)
        {
            return Ok(object);
        }

        // Turn the upload's notes into the object's.
        let mut notes = self.authorize_change(transaction).await?;
        let parts = self.verified_parts(transaction, listed_parts).await?;
        add_verified_checksums(&mut notes, &parts, headers)?;
        notes.remove(KEY_NOTE);
        notes.remove(OWNER_NOTE);
        notes.insert(PART_SIZES_NOTE.into(), encode_part_sizes(&parts));
        notes.insert(ETAG.into(), checksums::multipart_etag(&parts));
        notes.insert(UPLOAD_ID_NOTE.into(), self.id.into());

        let whole_parts = Vec::from_iter(parts.into_iter().map(|part| (part.entry.clone(), 0..part.entry.size)));
        let entry = transaction.concatenate(&whole_parts).await?;
        if header_text(headers, "x-amz-mp-object-size").is_some_and(|size| size.parse() != Ok(entry.size)) {
            return Err(GatewayError::bad_request(format!("the parts have {} bytes", entry.size)));
        }
        remove_folder(transaction, &self.folder_path()).await?;
        self.bucket
            .put(transaction, self.key, Object { entry, notes }, |old| object::check_write_preconditions(headers, old))
            .await
    }

    /// Looks up the parts that the client lists, and checks their order, ETags, checksums and sizes.
    async fn verified_parts(
        &self,
        transaction: &ObjectTransaction,
        listed_parts: &[CompletedPart],
    ) -> GatewayResult<Vec<Object>> {
        if listed_parts.is_empty() {
            return Err(GatewayError::s3(S3ErrorCode::MalformedXML, "list at least one part"));
        }
        if !listed_parts.is_sorted_by(|part, next| part.part_number < next.part_number) {
            return Err(GatewayError::s3(S3ErrorCode::InvalidPartOrder, "list each part once, by rising numbers"));
        }
        let mut parts = Vec::new();
        for listed_part in listed_parts {
            let number = listed_part.part_number.unwrap_or(0);
            let entry = transaction.get(&self.part_path(&format!("{number:05}"))).await?;
            match entry.and_then(|entry| self.bucket.object_from_entry(entry)) {
                Some(part) if is_as_listed(&part, listed_part) => parts.push(part),
                _ => {
                    let message = format!("part {number} is missing, or has other bytes");
                    return Err(GatewayError::s3(S3ErrorCode::InvalidPart, message));
                }
            }
        }
        if parts.iter().rev().skip(1).any(|part| part.entry.size < MIN_PART_SIZE) {
            return Err(GatewayError::s3(S3ErrorCode::EntityTooSmall, "each part but the last has at least 5 MiB"));
        }
        Ok(parts)
    }
}

/// Returns whether a stored part has the ETag, and any checksums, that the client lists for it.
fn is_as_listed(part: &Object, listed: &CompletedPart) -> bool {
    let has_checksum = |algorithm: &str, expected: &Option<String>| match expected.as_deref() {
        None | Some("") => true,
        expected => part.note(&format!("{CHECKSUM_PREFIX}{algorithm}")) == expected,
    };
    listed.e_tag.as_ref().map(|etag| etag.value()) == part.note(ETAG)
        && has_checksum("crc32", &listed.checksum_crc32)
        && has_checksum("crc32c", &listed.checksum_crc32c)
        && has_checksum("crc64nvme", &listed.checksum_crc64nvme)
        && has_checksum("sha1", &listed.checksum_sha1)
        && has_checksum("sha256", &listed.checksum_sha256)
}

/// Adds the object's checksums to `notes`: those that the completing request supplies, which are verified, and the one
/// whose algorithm the upload has chosen. The note with that algorithm is removed.
fn add_verified_checksums(notes: &mut ObjectNotes, parts: &[Object], headers: &HeaderMap) -> GatewayResult {
    let type_name = header_text(headers, CHECKSUM_TYPE_HEADER).or(notes.get(CHECKSUM_TYPE_HEADER).map(String::as_str));
    let checksum_type = type_name.map_or(ChecksumType::FullObject, ChecksumType::from_header);
    let mut names = checksums::supplied_names(headers);
    if let Some(algorithm) = notes.remove(ALGORITHM_HEADER) {
        names.push(checksums::header_for_algorithm(&algorithm)?);
    }
    for name in names {
        let computed = checksums::multipart_checksum(parts, &name, checksum_type)?;
        // A composite checksum ends in `-` and the number of parts, which the client may omit.
        let without_part_count = computed.split('-').next();
        if let Some(supplied) = header_text(headers, &name)
            && supplied != computed
            && Some(supplied) != without_part_count
        {
            return Err(checksums::mismatch(&name));
        }
        notes.insert(name, computed);
    }
    Ok(())
}

/// Run-length encodes the parts' sizes, as in `5242880x3 17x1`, so that a client can later fetch a part by its number.
/// Returns an empty string if the result would be too long.
fn encode_part_sizes(parts: &[Object]) -> String {
    let runs = parts.chunk_by(|part, next| part.entry.size == next.entry.size);
    let encoded = Vec::from_iter(runs.map(|run| format!("{}x{}", run[0].entry.size, run.len()))).join(" ");
    if encoded.len() <= MAX_PART_SIZES_LEN { encoded } else { String::new() }
}

/// Removes an upload's folder with its parts.
async fn remove_folder(transaction: &mut ObjectTransaction, folder: &Bytes) -> GatewayResult {
    for (entry_path, _) in transaction.list(folder, ObjectTransaction::MAX_CHANGED_KEYS).await? {
        transaction.remove(entry_path)?;
    }
    Ok(())
}

/// A position in a listing of uploads, which is ordered by S3 key and then by upload id.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ListPosition {
    pub(super) key: String,
    /// `None` if `key` is a common prefix, which stands for all uploads whose keys begin with it.
    pub(super) upload_id: Option<String>,
}

impl ListPosition {
    /// Returns whether this position follows a client's marker. A marker without an id skips all uploads of its key.
    fn is_after(&self, marker: &Self) -> bool {
        if marker.upload_id.is_some() { self > marker } else { self.key > marker.key }
    }
}

/// Lists the uploads of a bucket that follow `marker`, each with its start time as the entry's time. Returns up to one
/// more than the page holds, which shows that the listing is truncated.
pub(super) async fn list(
    bucket: &Bucket,
    query: &ListQuery,
    marker: &ListPosition,
) -> GatewayResult<BTreeMap<ListPosition, Entry>> {
    let view = bucket.view().await?;
    let mut uploads = BTreeMap::new();
    let mut listing = view.list(bucket.uploads_folder())?;
    while let Some(child) = Box::pin(listing.next()).await? {
        let Some(entry) = child.entry else { continue };
        let Some(key) = bucket.caller.objects().notes(&entry).remove(KEY_NOTE) else { continue };
        let id = String::from_utf8_lossy(path::name(&child.key));
        let position = match query.common_prefix(&key) {
            Some(prefix) => ListPosition { key: prefix.into(), upload_id: None },
            None => ListPosition { key: key.clone(), upload_id: Some(id.to_string()) },
        };
        if key.starts_with(&query.prefix) && position.is_after(marker) {
            let mtime_ns = start_time_ns(&id).unwrap_or(entry.mtime_ns);
            uploads.insert(position, Entry { mtime_ns, ..entry });
        }
        // The folders are not ordered by S3 key, so all are read and only the lowest positions are kept.
        if uploads.len() > query.page_len + 1 {
            uploads.pop_last();
        }
    }
    Ok(uploads)
}

/// Removes abandoned uploads, for as long as the gateway runs.
pub(crate) async fn clear_abandoned_uploads(store: &VaultStore) -> Infallible {
    loop {
        if let Err(error) = clear_abandoned_once(store).await {
            tracing::debug!(%error, "abandoned uploads stay for now");
        }
        tokio::time::sleep(CLEAR_INTERVAL).await;
    }
}

async fn clear_abandoned_once(store: &VaultStore) -> GatewayResult {
    let view = store.objects.view().await?;
    let cutoff_ns = store.now_ns() - ABANDONED_AFTER.as_nanos() as i64;
    let is_abandoned = |entry: &Entry| entry.kind == EntryKind::Dir && entry.mtime_ns < cutoff_ns;
    let mut scan = view.scan(format!("{RESERVED_FOLDER}/").into());
    while let Some((folder, entry)) = Box::pin(scan.next()).await? {
        let has_depth_of_upload = folder.iter().filter(|byte| **byte == b'/').count() == 3;
        if has_depth_of_upload && is_abandoned(&entry) {
            let mut transaction = store.objects.begin_transaction().await?;
            // Check again, because a part may have arrived since the view was taken.
            if transaction.get(&folder).await?.as_ref().is_some_and(is_abandoned) {
                let result = remove_folder(&mut transaction, &folder).await;
                transaction.end(result).await?;
            }
        }
    }
    Ok(())
}
