//! The S3 operations that copy an object, or a range of one, within the vault. A copy refers to the source's chunks, so
//! no data is stored again.
//!
//! An object's *notes* are the string attributes of its file, which hold its ETag, checksums, tags and metadata.

use std::ops::Range;

use axum::http::HeaderMap;
use futures_util::TryStreamExt;
use s3s::{S3ErrorCode, S3Request, dto};

use super::{OperationResult, bucket, respond, with_checksums};
use crate::body::header_text;
use crate::error::{GatewayError, GatewayResult};
use crate::keys::AccessRights;
use crate::s3::bucket::{Bucket, FileSource, Object};
use crate::s3::checksums::{BodyChecksums, CHECKSUM_PREFIX};
use crate::s3::multipart::{MultipartUpload, part_name};
use crate::s3::object::{self, TAGS_HEADER};
use crate::s3::validation::no_version;

/// Copies a whole object.
pub(super) async fn copy_object(request: S3Request<dto::CopyObjectInput>) -> OperationResult<dto::CopyObjectOutput> {
    let bucket = bucket(&request, &request.input.bucket)?;
    let input = request.input;
    let headers = &request.headers;
    let (source_bucket, source_key) = parse_copy_source(&bucket, &input.copy_source)?;
    // By default a copy keeps the source's metadata and tags. Each can be replaced by those of the request.
    let [replaces_metadata, replaces_tags] = ["metadata", "tagging"]
        .map(|directive| header_text(headers, &format!("x-amz-{directive}-directive")) == Some("REPLACE"));
    let is_copy_onto_itself = source_bucket.folder == bucket.folder && source_key == input.key;
    if is_copy_onto_itself {
        bucket.caller.require(AccessRights::ReadWrite)?;
        if !replaces_metadata && !replaces_tags && input.storage_class.is_none() {
            return Err(GatewayError::bad_request("a copy onto itself must change the metadata").into());
        }
    }
    let is_replaced =
        |name: &str| (replaces_metadata && object::is_metadata(name)) || (replaces_tags && name == TAGS_HEADER);
    let replacement_notes = object::metadata(headers)?.into_iter().filter(|(name, _)| is_replaced(name));
    let mut transaction = bucket.caller.begin_transaction().await?;
    let result = async {
        let mut object =
            load_copy_source(&source_bucket, FileSource::Pending(&transaction), source_key, headers).await?;
        object.notes.retain(|name, _| !is_replaced(name));
        object.notes.extend(replacement_notes);
        bucket.put(&mut transaction, &input.key, object, |old| object::check_write_preconditions(headers, old)).await
    }
    .await;
    let object = transaction.end(result).await?;
    let result =
        dto::CopyObjectResult { e_tag: object.etag(), last_modified: object.last_modified(), ..Default::default() };
    respond(dto::CopyObjectOutput { copy_object_result: Some(result), ..Default::default() })
}

/// Adds a range of an existing object to a multipart upload, as one part.
pub(super) async fn upload_part_copy(
    request: S3Request<dto::UploadPartCopyInput>,
) -> OperationResult<dto::UploadPartCopyOutput> {
    let bucket = bucket(&request, &request.input.bucket)?;
    let input = request.input;
    let upload = MultipartUpload { bucket: &bucket, key: &input.key, id: &input.upload_id };
    let caller = &bucket.caller;
    let name = part_name(input.part_number)?;
    let (source_bucket, source_key) = parse_copy_source(&bucket, &input.copy_source)?;
    caller.require(AccessRights::AppendOnly)?;
    let view = bucket.view().await?;
    let mut checksums = BodyChecksums::new(upload.required_checksum(&view).await?)?;
    let source_entry =
        load_copy_source(&source_bucket, FileSource::Committed(&view), source_key, &request.headers).await?.entry;
    let range = parse_source_range(input.copy_source_range.as_deref(), source_entry.size)?;

    // The bytes are read to compute their checksums, but not stored again.
    let mut buffers = caller.store.read(&view, source_entry.clone(), range.clone());
    while let Some(buffer) = buffers.try_next().await? {
        checksums.update(&buffer);
    }
    let notes = checksums.finish();

    // The checksums are valid only if the source has not changed while it was read.
    let mut transaction = caller.begin_transaction().await?;
    let result = async {
        let current_entry = source_bucket.get(FileSource::Pending(&transaction), source_key).await?.entry;
        if !caller.has_same_content(&current_entry, &source_entry) {
            return Err(GatewayError::unavailable("the source has changed meanwhile"));
        }
        let entry = caller.store.with_fresh_metadata(transaction.concatenate(&[(current_entry, range)]).await?);
        upload.add_part(&mut transaction, &name, entry.clone(), &notes).await.map(|()| Object { entry, notes })
    }
    .await;
    let part = transaction.end(result).await?;
    let result = with_checksums!(part, CopyPartResult { last_modified: part.last_modified() });
    respond(dto::UploadPartCopyOutput { copy_part_result: Some(result), ..Default::default() })
}

/// Parses the range of the source that is to be copied. Without the header, that is the whole source.
fn parse_source_range(header: Option<&str>, source_size: u64) -> GatewayResult<Range<u64>> {
    let Some(header) = header else { return Ok(0..source_size) };
    let Ok(dto::Range::Int { first, last: Some(last) }) = dto::Range::parse(header) else {
        return Err(GatewayError::s3(S3ErrorCode::InvalidArgument, "write the range as bytes=FIRST-LAST"));
    };
    if last >= source_size {
        return Err(GatewayError::s3(S3ErrorCode::InvalidRange, "the range ends beyond the source"));
    }
    Ok(first..last + 1)
}

/// Returns the source bucket and key of a copy.
fn parse_copy_source<'a>(target: &Bucket, copy_source: &'a dto::CopySource) -> GatewayResult<(Bucket, &'a str)> {
    match copy_source {
        dto::CopySource::Bucket { version_id: Some(id), .. } if &**id != "null" => Err(no_version()),
        dto::CopySource::Bucket { bucket, key, .. } => Ok((Bucket::new(target.caller.clone(), bucket)?, key)),
        _ => Err(GatewayError::unsupported("access points")),
    }
}

/// Returns the source object of a copy, if it meets the `x-amz-copy-source-if-*` conditions.
async fn load_copy_source(
    source_bucket: &Bucket,
    files: FileSource<'_>,
    key: &str,
    headers: &HeaderMap,
) -> GatewayResult<Object> {
    let object = source_bucket.get(files, key).await?;
    object::Conditions::on_copy_source(headers).require_all(&object)?;
    Ok(object)
}
