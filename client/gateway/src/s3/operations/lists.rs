//! The S3 operations that list buckets, objects, multipart uploads and their parts, one page at a time.
//!
//! A client asks for the next page with a *marker* or a *continuation token*, which names the last item that it has
//! received. Each listing fetches one item more than the page holds, to learn whether it is *truncated*, which means
//! that more pages follow.

use std::collections::BTreeMap;

use potluck_engine::Entry;
use potluck_engine::human::hex;
use potluck_engine::vault::path;
use s3s::{S3ErrorCode, S3Request, dto};

use super::{OperationResult, bucket, caller, owner, respond, with_checksums};
use crate::error::GatewayError;
use crate::s3::bucket::Object;
use crate::s3::checksums::CHECKSUM_PREFIX;
use crate::s3::listing::{self, ListQuery, MAX_PAGE_LEN};
use crate::s3::multipart::{self, ListPosition, MultipartUpload};
use crate::s3::names::unhex;
use crate::store::modified_time;

/// Most buckets on a page.
const MAX_BUCKETS_PER_PAGE: i32 = 10_000;

/// Lists the subfolders of the caller's folder whose names are valid bucket names.
pub(super) async fn list_buckets(request: S3Request<dto::ListBucketsInput>) -> OperationResult<dto::ListBucketsOutput> {
    let caller = caller(&request)?;
    let input = request.input;
    let view = caller.objects().view().await.map_err(GatewayError::from)?;
    let mut listing = view.list(&caller.access_key.folder).map_err(GatewayError::from)?;
    let mut bucket_times = BTreeMap::new();
    let page_len = input.max_buckets.unwrap_or(MAX_BUCKETS_PER_PAGE).clamp(1, MAX_BUCKETS_PER_PAGE) as usize;
    while let Some(child) = Box::pin(listing.next()).await.map_err(GatewayError::from)? {
        let name = String::from_utf8_lossy(path::name(&child.key)).into_owned();
        let is_requested = name.starts_with(input.prefix.as_deref().unwrap_or_default())
            && Some(&name) > input.continuation_token.as_ref();
        if is_requested && child.key.ends_with(b"/") && s3s::path::check_bucket_name(&name) {
            bucket_times.insert(name, modified_time(&child.entry.unwrap_or_else(Entry::dir)));
        }
        // Folders sort differently from bucket names, so all are read and only the lowest names are kept.
        if bucket_times.len() > page_len + 1 {
            bucket_times.pop_last();
        }
    }
    let continuation_token =
        if bucket_times.len() > page_len { bucket_times.keys().nth(page_len - 1).cloned() } else { None };
    let buckets = bucket_times.into_iter().take(page_len).map(|(name, time)| dto::Bucket {
        name: Some(name),
        creation_date: Some(time.into()),
        ..Default::default()
    });
    respond(dto::ListBucketsOutput {
        buckets: Some(buckets.collect()),
        continuation_token,
        owner: owner(),
        prefix: input.prefix,
    })
}

/// Lists objects in the first version of the API, which pages by a marker.
pub(super) async fn list_objects(request: S3Request<dto::ListObjectsInput>) -> OperationResult<dto::ListObjectsOutput> {
    let bucket = bucket(&request, &request.input.bucket)?;
    let input = request.input;
    let query = ListQuery::new(input.prefix, input.delimiter, input.max_keys, input.encoding_type.as_ref())?;
    let page = query.page(&bucket, input.marker.as_deref()).await?;
    respond(dto::ListObjectsOutput {
        name: Some(input.bucket),
        prefix: query.encode_key(&query.prefix),
        delimiter: query.delimiter(),
        encoding_type: input.encoding_type,
        max_keys: input.max_keys.or(Some(MAX_PAGE_LEN)),
        is_truncated: Some(page.next.is_some()),
        common_prefixes: Some(page.prefixes),
        marker: query.encode_key(&input.marker.unwrap_or_default()),
        next_marker: page.next.and_then(|key| query.encode_key(&key)),
        contents: contents(page.objects, owner()),
        ..Default::default()
    })
}

/// Lists objects in the second version of the API, which pages by a continuation token.
pub(super) async fn list_objects_v2(
    request: S3Request<dto::ListObjectsV2Input>,
) -> OperationResult<dto::ListObjectsV2Output> {
    let bucket = bucket(&request, &request.input.bucket)?;
    let input = request.input;
    let query = ListQuery::new(input.prefix, input.delimiter, input.max_keys, input.encoding_type.as_ref())?;
    // A continuation token is the last key of the previous page, in hexadecimal.
    let marker = match input.continuation_token.as_deref() {
        None | Some("") => input.start_after.clone(),
        Some(token) => {
            let last_key = unhex(token).and_then(|bytes| String::from_utf8(bytes).ok());
            Some(last_key.ok_or(S3ErrorCode::InvalidArgument)?)
        }
    };
    let page = query.page(&bucket, marker.as_deref()).await?;
    respond(dto::ListObjectsV2Output {
        key_count: (page.objects.len() + page.prefixes.len()).try_into().ok(),
        name: Some(input.bucket),
        prefix: query.encode_key(&query.prefix),
        delimiter: query.delimiter(),
        encoding_type: input.encoding_type,
        max_keys: input.max_keys.or(Some(MAX_PAGE_LEN)),
        is_truncated: Some(page.next.is_some()),
        common_prefixes: Some(page.prefixes),
        continuation_token: input.continuation_token,
        start_after: input.start_after.and_then(|key| query.encode_key(&key)),
        next_continuation_token: page.next.map(|key| hex(key.as_bytes())),
        contents: contents(page.objects, if input.fetch_owner == Some(true) { owner() } else { None }),
        ..Default::default()
    })
}

/// Lists objects as versions. Buckets are not versioned, so each object has only the version `null`.
pub(super) async fn list_object_versions(
    request: S3Request<dto::ListObjectVersionsInput>,
) -> OperationResult<dto::ListObjectVersionsOutput> {
    let bucket = bucket(&request, &request.input.bucket)?;
    let input = request.input;
    let query = ListQuery::new(input.prefix, input.delimiter, input.max_keys, input.encoding_type.as_ref())?;
    let page = query.page(&bucket, input.key_marker.as_deref()).await?;
    let version = |(key, object): (_, Object)| dto::ObjectVersion {
        key,
        e_tag: object.etag(),
        last_modified: object.last_modified(),
        size: object.size(),
        is_latest: Some(true),
        version_id: Some("null".into()),
        owner: owner(),
        ..Default::default()
    };
    respond(dto::ListObjectVersionsOutput {
        name: Some(input.bucket),
        prefix: query.encode_key(&query.prefix),
        delimiter: query.delimiter(),
        encoding_type: input.encoding_type,
        max_keys: input.max_keys.or(Some(MAX_PAGE_LEN)),
        is_truncated: Some(page.next.is_some()),
        common_prefixes: Some(page.prefixes),
        key_marker: query.encode_key(&input.key_marker.unwrap_or_default()),
        next_version_id_marker: page.next.as_ref().map(|_| "null".into()),
        next_key_marker: page.next.and_then(|key| query.encode_key(&key)),
        versions: Some(page.objects.into_iter().map(version).collect()),
        ..Default::default()
    })
}

/// Lists the parts that a multipart upload has received.
pub(super) async fn list_parts(request: S3Request<dto::ListPartsInput>) -> OperationResult<dto::ListPartsOutput> {
    let bucket = bucket(&request, &request.input.bucket)?;
    let input = request.input;
    let upload = MultipartUpload { bucket: &bucket, key: &input.key, id: &input.upload_id };
    let page_len = listing::page_len(input.max_parts)?;
    let mut parts = upload.list_parts(input.part_number_marker.unwrap_or(0), page_len + 1).await?;
    let has_more = parts.len() > page_len;
    parts.truncate(page_len);
    let is_truncated = Some(has_more && page_len > 0);
    let part = |(number, part): &(i32, Object)| {
        with_checksums!(
            part,
            Part { part_number: Some(*number), size: part.size(), last_modified: part.last_modified() }
        )
    };
    respond(dto::ListPartsOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(input.upload_id),
        max_parts: input.max_parts.or(Some(MAX_PAGE_LEN)),
        part_number_marker: input.part_number_marker,
        next_part_number_marker: parts.last().map(|(number, _)| *number),
        is_truncated,
        parts: Some(parts.iter().map(part).collect()),
        owner: owner(),
        ..Default::default()
    })
}

/// Lists a bucket's unfinished multipart uploads.
pub(super) async fn list_multipart_uploads(
    request: S3Request<dto::ListMultipartUploadsInput>,
) -> OperationResult<dto::ListMultipartUploadsOutput> {
    let bucket = bucket(&request, &request.input.bucket)?;
    let input = request.input;
    let query = ListQuery::new(input.prefix, input.delimiter, input.max_uploads, input.encoding_type.as_ref())?;
    let marker = ListPosition {
        key: input.key_marker.unwrap_or_default(),
        upload_id: input.upload_id_marker.clone().filter(|id| !id.is_empty()),
    };
    let mut entries = multipart::list(&bucket, &query, &marker).await?;
    let has_more = entries.len() > query.page_len;
    if has_more {
        entries.pop_last();
    }
    let next_marker = if has_more { entries.keys().next_back().cloned() } else { None };
    let mut uploads = Vec::new();
    let mut prefixes = Vec::new();
    for (ListPosition { key, upload_id }, entry) in entries {
        let key = query.encode_key(&key);
        let initiated = Some(modified_time(&entry).into());
        match upload_id {
            Some(_) => {
                uploads.push(dto::MultipartUpload { key, upload_id, initiated, owner: owner(), ..Default::default() })
            }
            None => prefixes.push(dto::CommonPrefix { prefix: key }),
        }
    }
    respond(dto::ListMultipartUploadsOutput {
        bucket: Some(input.bucket),
        prefix: query.encode_key(&query.prefix),
        delimiter: query.delimiter(),
        encoding_type: input.encoding_type,
        key_marker: query.encode_key(&marker.key),
        upload_id_marker: input.upload_id_marker,
        max_uploads: input.max_uploads.or(Some(MAX_PAGE_LEN)),
        is_truncated: Some(next_marker.is_some()),
        next_key_marker: next_marker.as_ref().and_then(|marker| query.encode_key(&marker.key)),
        next_upload_id_marker: next_marker.and_then(|marker| marker.upload_id),
        uploads: Some(uploads),
        common_prefixes: Some(prefixes),
        ..Default::default()
    })
}

/// Converts a page's objects, each with its encoded key, for the response.
fn contents(objects: Vec<(Option<String>, Object)>, owner: Option<dto::Owner>) -> Option<Vec<dto::Object>> {
    let describe = |(key, object): (_, Object)| dto::Object {
        key,
        e_tag: object.etag(),
        last_modified: object.last_modified(),
        size: object.size(),
        owner: owner.clone(),
        storage_class: Some(dto::ObjectStorageClass::from_static(dto::ObjectStorageClass::STANDARD)),
        ..Default::default()
    };
    Some(objects.into_iter().map(describe).collect())
}
