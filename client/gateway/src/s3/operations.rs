//! Implements the `S3` trait of `s3s`: one method for each supported S3 operation. All others answer 501.
//!
//! A bucket is a folder of the vault, and an object is a file, whose *notes* (string attributes) hold its ETag,
//! checksums and headers. An operation that reads takes a `view` of the committed files, which fails if the bucket does
//! not exist. An operation that writes begins a transaction, applies its changes, and passes their result to
//! `ObjectTransaction::end`, which commits only on success.

use std::collections::BTreeMap;

use async_trait::async_trait;
use axum::http::HeaderMap;
use futures_util::TryStreamExt;
use potluck_engine::Entry;
use potluck_engine::human::hex;
use potluck_engine::vault::path;
use s3s::{S3, S3ErrorCode, S3Request, S3Response, S3Result, dto};

use super::bucket::{Bucket, FileSource, Object};
use super::checksums::{BodyChecksums, CHECKSUM_PREFIX};
use super::listing::{ListQuery, MAX_PAGE_LEN};
use super::multipart::{ListPosition, MultipartUpload, part_name};
use super::names::unhex;
use super::object::{TAGS_HEADER, headers_of};
use super::validation::no_version;
use super::{attributes, checksums, listing, multipart, object};
use crate::body::{FIRST_BYTE, buffer_start, header_text};
use crate::caller::{Caller, modified};
use crate::error::{GatewayError, GatewayResult};
use crate::keys::AccessRights;

/// Most buckets on a page.
const MAX_BUCKETS_PER_PAGE: i32 = 10_000;

/// For a PUT of more bytes than this, the preconditions are also checked before the body is read, so that no upload is
/// wasted.
const EARLY_CHECK_MIN_LEN: i64 = 256 << 10;

/// The owner that is reported for everything, whichever access key has written it.
const OWNER: &str = "potluck";

type OperationResult<T> = S3Result<S3Response<T>>;

/// An output with these fields, and with an object's ETag and checksums.
macro_rules! with_checksums {
    ($object:ident, $output:ident { $($field:ident: $value:expr),* }) => {{
        let sum = |name| $object.note(&format!("{CHECKSUM_PREFIX}{name}")).map(String::from);
        #[allow(clippy::needless_update, reason = "only some outputs have further fields")]
        dto::$output {
            $($field: $value,)*
            e_tag: $object.etag(),
            checksum_crc32: sum("crc32"),
            checksum_crc32c: sum("crc32c"),
            checksum_crc64nvme: sum("crc64nvme"),
            checksum_sha1: sum("sha1"),
            checksum_sha256: sum("sha256"),
            ..Default::default()
        }
    }};
}

pub(super) struct Operations;

#[async_trait]
impl S3 for Operations {
    async fn list_buckets(&self, request: S3Request<dto::ListBucketsInput>) -> OperationResult<dto::ListBucketsOutput> {
        let caller = caller(&request)?;
        let input = request.input;
        let view = caller.objects().view().await.map_err(GatewayError::from)?;
        let mut listing = view.list(&caller.access_key.folder).map_err(GatewayError::from)?;
        let mut found = BTreeMap::new();
        let page_len = input.max_buckets.unwrap_or(MAX_BUCKETS_PER_PAGE).clamp(1, MAX_BUCKETS_PER_PAGE) as usize;
        while let Some(child) = Box::pin(listing.next()).await.map_err(GatewayError::from)? {
            let name = String::from_utf8_lossy(path::name(&child.key)).into_owned();
            let is_requested = name.starts_with(input.prefix.as_deref().unwrap_or_default())
                && Some(&name) > input.continuation_token.as_ref();
            if is_requested && child.key.ends_with(b"/") && s3s::path::check_bucket_name(&name) {
                found.insert(name, modified(&child.entry.unwrap_or_else(Entry::dir)));
            }
            if found.len() > page_len + 1 {
                found.pop_last();
            }
        }
        let continuation_token = found.keys().nth(page_len - 1).filter(|_| found.len() > page_len).cloned();
        let buckets = found.into_iter().take(page_len).map(|(name, time)| dto::Bucket {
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

    async fn create_bucket(
        &self,
        request: S3Request<dto::CreateBucketInput>,
    ) -> OperationResult<dto::CreateBucketOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        if input.bucket.contains(".-") || input.bucket.contains("-.") {
            return Err(GatewayError::s3(S3ErrorCode::InvalidBucketName, "a dot cannot stand beside a hyphen").into());
        }
        if input.object_lock_enabled_for_bucket == Some(true) {
            return Err(GatewayError::unsupported("object locks").into());
        }
        let mut transaction = bucket.caller.begin_transaction().await?;
        let made = bucket.caller.ensure_folder(&mut transaction, &bucket.folder).await;
        transaction.end(made).await?;
        respond(dto::CreateBucketOutput { location: Some(format!("/{}", input.bucket)) })
    }

    async fn delete_bucket(
        &self,
        request: S3Request<dto::DeleteBucketInput>,
    ) -> OperationResult<dto::DeleteBucketOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let mut transaction = bucket.caller.begin_transaction().await?;
        let removed = bucket.remove(&mut transaction).await;
        transaction.end(removed).await?;
        empty()
    }

    async fn head_bucket(&self, request: S3Request<dto::HeadBucketInput>) -> OperationResult<dto::HeadBucketOutput> {
        bucket(&request, &request.input.bucket)?.view().await?;
        empty()
    }

    async fn get_bucket_location(
        &self,
        request: S3Request<dto::GetBucketLocationInput>,
    ) -> OperationResult<dto::GetBucketLocationOutput> {
        bucket(&request, &request.input.bucket)?.view().await?;
        empty()
    }

    async fn get_bucket_versioning(
        &self,
        request: S3Request<dto::GetBucketVersioningInput>,
    ) -> OperationResult<dto::GetBucketVersioningOutput> {
        bucket(&request, &request.input.bucket)?.view().await?;
        empty()
    }

    async fn get_bucket_acl(
        &self,
        request: S3Request<dto::GetBucketAclInput>,
    ) -> OperationResult<dto::GetBucketAclOutput> {
        bucket(&request, &request.input.bucket)?.view().await?;
        respond(dto::GetBucketAclOutput { grants: grants(), owner: owner() })
    }

    async fn get_object_acl(
        &self,
        request: S3Request<dto::GetObjectAclInput>,
    ) -> OperationResult<dto::GetObjectAclOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        bucket.get(FileSource::Committed(&bucket.view().await?), &input.key).await?;
        respond(dto::GetObjectAclOutput { grants: grants(), owner: owner(), ..Default::default() })
    }

    async fn put_object_acl(
        &self,
        request: S3Request<dto::PutObjectAclInput>,
    ) -> OperationResult<dto::PutObjectAclOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        bucket.get(FileSource::Committed(&bucket.view().await?), &input.key).await?;
        // Access lists are not stored. Only a list that grants nothing to others is accepted, as it changes nothing.
        let mut grants = input.access_control_policy.and_then(|policy| policy.grants).into_iter().flatten();
        if grants.all(|grant| grant.grantee.is_some_and(|grantee| grantee.id.as_deref() == Some(OWNER))) {
            empty()
        } else {
            Err(GatewayError::unsupported("access lists").into())
        }
    }

    async fn list_objects(&self, request: S3Request<dto::ListObjectsInput>) -> OperationResult<dto::ListObjectsOutput> {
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
            contents: contents(page.objects, true),
            ..Default::default()
        })
    }

    async fn list_objects_v2(
        &self,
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
            contents: contents(page.objects, input.fetch_owner == Some(true)),
            ..Default::default()
        })
    }

    async fn list_object_versions(
        &self,
        request: S3Request<dto::ListObjectVersionsInput>,
    ) -> OperationResult<dto::ListObjectVersionsOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let query = ListQuery::new(input.prefix, input.delimiter, input.max_keys, input.encoding_type.as_ref())?;
        let page = query.page(&bucket, input.key_marker.as_deref()).await?;
        let version = |(key, object): (_, Object)| dto::ObjectVersion {
            key,
            e_tag: object.etag(),
            last_modified: object.time(),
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

    async fn head_object(&self, request: S3Request<dto::HeadObjectInput>) -> OperationResult<dto::HeadObjectOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let opened = object::open(&bucket, &input.key, input.part_number, &request.uri, &request.headers).await?;
        Ok(S3Response::with_headers(Default::default(), opened.headers))
    }

    async fn get_object(&self, request: S3Request<dto::GetObjectInput>) -> OperationResult<dto::GetObjectOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let opened = object::open(&bucket, &input.key, input.part_number, &request.uri, &request.headers).await?;
        let body =
            buffer_start(bucket.caller.store.read(&opened.view, opened.object.entry, opened.range), FIRST_BYTE).await?;
        let body = Some(s3s::Body::http_body_unsync(body).into());
        Ok(S3Response::with_headers(dto::GetObjectOutput { body, ..Default::default() }, opened.headers))
    }

    async fn get_object_attributes(
        &self,
        request: S3Request<dto::GetObjectAttributesInput>,
    ) -> OperationResult<dto::GetObjectAttributesOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let object = bucket.get(FileSource::Committed(&bucket.view().await?), &input.key).await?;
        respond(attributes::build_response(&object, &input)?)
    }

    async fn put_object(&self, request: S3Request<dto::PutObjectInput>) -> OperationResult<dto::PutObjectOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let headers = &request.headers;
        let mut notes = object::metadata(&request.headers)?;
        if input.content_length.is_none_or(|length| length > EARLY_CHECK_MIN_LEN) {
            let old = bucket.find(FileSource::Committed(&bucket.view().await?), &input.key).await?;
            object::may_replace(headers, old.as_ref().map(|(_, old)| old))?;
        }
        let body = checksums::UploadBody {
            stream: input.body,
            headers,
            trailers: request.trailing_headers,
            unsized_body: request.extensions.get(),
        };
        let (file, sums) = checksums::receive(&bucket.caller, &input.key, body, None).await?;
        notes.extend(sums.clone());
        let mut transaction = bucket.caller.begin_transaction().await?;
        let put = async {
            let object = Object {
                entry: bucket.caller.store_upload(&mut transaction, input.key.as_bytes(), file).await?,
                notes,
            };
            bucket.put(&mut transaction, &input.key, object, |old| object::may_replace(headers, old)).await
        }
        .await;
        transaction.end(put).await?;
        Ok(S3Response::with_headers(Default::default(), headers_of(&sums, |_| true)))
    }

    async fn copy_object(&self, request: S3Request<dto::CopyObjectInput>) -> OperationResult<dto::CopyObjectOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let headers = &request.headers;
        let (from, key) = parse_copy_source(&bucket, &input.copy_source)?;
        // By default a copy keeps the source's metadata and tags. Each can be replaced by those of the request.
        let [new_metadata, new_tags] = ["metadata", "tagging"]
            .map(|what| header_text(headers, &format!("x-amz-{what}-directive")) == Some("REPLACE"));
        if (&from.folder, key) == (&bucket.folder, &input.key) {
            bucket.caller.require(AccessRights::ReadWrite)?;
            if !new_metadata && !new_tags && input.storage_class.is_none() {
                return Err(GatewayError::bad_request("a copy onto itself must change the metadata").into());
            }
        }
        let is_new = |name: &str| (new_metadata && object::is_metadata(name)) || (new_tags && name == TAGS_HEADER);
        let given = object::metadata(headers)?.into_iter().filter(|(name, _)| is_new(name));
        let mut transaction = bucket.caller.begin_transaction().await?;
        let result = async {
            let mut object = load_copy_source(&from, FileSource::Pending(&transaction), key, headers).await?;
            object.notes.retain(|name, _| !is_new(name));
            object.notes.extend(given);
            bucket.put(&mut transaction, &input.key, object, |old| object::may_replace(headers, old)).await
        }
        .await;
        let object = transaction.end(result).await?;
        let result = dto::CopyObjectResult { e_tag: object.etag(), last_modified: object.time(), ..Default::default() };
        respond(dto::CopyObjectOutput { copy_object_result: Some(result), ..Default::default() })
    }

    async fn delete_object(
        &self,
        request: S3Request<dto::DeleteObjectInput>,
    ) -> OperationResult<dto::DeleteObjectOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let mut transaction = bucket.caller.begin_transaction().await?;
        let deleted =
            bucket.delete(&mut transaction, &input.key, |old| object::may_replace(&request.headers, Some(old))).await;
        transaction.end(deleted).await?;
        empty()
    }

    async fn delete_objects(
        &self,
        request: S3Request<dto::DeleteObjectsInput>,
    ) -> OperationResult<dto::DeleteObjectsOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        if input.delete.objects.len() > MAX_PAGE_LEN as usize {
            return Err(GatewayError::s3(S3ErrorCode::MalformedXML, "name at most 1,000 keys").into());
        }
        let mut transaction = bucket.caller.begin_transaction().await?;
        let mut deleted = Vec::new();
        let mut errors = Vec::new();
        let done = async {
            for dto::ObjectIdentifier { key, version_id, e_tag, size, last_modified_time: time } in input.delete.objects
            {
                let precondition = |old: &Object| {
                    let is_same = e_tag.is_none_or(|tag| object::etag_matches(old, tag.value()))
                        && (size.is_none() || size == old.size())
                        && (time.is_none() || time == old.time());
                    let is_null_version = version_id.as_deref().is_none_or(|id| matches!(id, "" | "null"));
                    if is_same && is_null_version { Ok(()) } else { Err(GatewayError::precondition_failed()) }
                };
                match (bucket.delete(&mut transaction, &key, precondition).await, Some(key)) {
                    (Ok(()), key) => deleted.push(dto::DeletedObject { key, version_id, ..Default::default() }),
                    (Err(error), key) if error.code == S3ErrorCode::PreconditionFailed => {
                        errors.push(dto::Error {
                            code: Some(error.code.as_str().into()),
                            message: Some(error.to_string()),
                            key,
                            version_id,
                        });
                    }
                    (Err(error), _) => return Err(error),
                }
            }
            Ok(())
        }
        .await;
        transaction.end(done).await?;
        respond(dto::DeleteObjectsOutput {
            deleted: (input.delete.quiet != Some(true)).then_some(deleted),
            errors: Some(errors),
            ..Default::default()
        })
    }

    async fn get_object_tagging(
        &self,
        request: S3Request<dto::GetObjectTaggingInput>,
    ) -> OperationResult<dto::GetObjectTaggingOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let object = bucket.get(FileSource::Committed(&bucket.view().await?), &input.key).await?;
        let tags = object::parse_tags(object.note(TAGS_HEADER).unwrap_or_default())?.into_iter();
        let tag_set = tags.map(|(key, value)| dto::Tag { key: Some(key), value: Some(value) }).collect();
        respond(dto::GetObjectTaggingOutput { tag_set, version_id: None })
    }

    async fn put_object_tagging(
        &self,
        request: S3Request<dto::PutObjectTaggingInput>,
    ) -> OperationResult<dto::PutObjectTaggingOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let tags =
            input.tagging.tag_set.into_iter().map(|tag| (tag.key.unwrap_or_default(), tag.value.unwrap_or_default()));
        let tags = form_urlencoded::Serializer::new(String::new()).extend_pairs(tags).finish();
        retag(&bucket, &input.key, tags).await?;
        empty()
    }

    async fn delete_object_tagging(
        &self,
        request: S3Request<dto::DeleteObjectTaggingInput>,
    ) -> OperationResult<dto::DeleteObjectTaggingOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        retag(&bucket, &input.key, String::new()).await?;
        empty()
    }

    async fn create_multipart_upload(
        &self,
        request: S3Request<dto::CreateMultipartUploadInput>,
    ) -> OperationResult<dto::CreateMultipartUploadOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let (id, notes) = multipart::begin(&bucket, &input.key, &request.headers).await?;
        let output = dto::CreateMultipartUploadOutput {
            bucket: Some(input.bucket),
            key: Some(input.key),
            upload_id: Some(id),
            ..Default::default()
        };
        Ok(S3Response::with_headers(output, headers_of(&notes, |name| name.starts_with(CHECKSUM_PREFIX))))
    }

    async fn upload_part(&self, request: S3Request<dto::UploadPartInput>) -> OperationResult<dto::UploadPartOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let upload = MultipartUpload { bucket: &bucket, key: &input.key, id: &input.upload_id };
        let name = part_name(input.part_number)?;
        let required_checksum = upload.required_checksum(&bucket.view().await?).await?;
        let body = checksums::UploadBody {
            stream: input.body,
            headers: &request.headers,
            trailers: request.trailing_headers,
            unsized_body: request.extensions.get(),
        };
        let (file, sums) = checksums::receive(&bucket.caller, &name, body, required_checksum).await?;
        let mut transaction = bucket.caller.begin_transaction().await?;
        let added = async {
            let entry = transaction.store_file(file).await?;
            upload.add_part(&mut transaction, &name, entry, &sums).await
        }
        .await;
        transaction.end(added).await?;
        Ok(S3Response::with_headers(Default::default(), headers_of(&sums, |_| true)))
    }

    async fn upload_part_copy(
        &self,
        request: S3Request<dto::UploadPartCopyInput>,
    ) -> OperationResult<dto::UploadPartCopyOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let upload = MultipartUpload { bucket: &bucket, key: &input.key, id: &input.upload_id };
        let caller = &bucket.caller;
        let name = part_name(input.part_number)?;
        let (from, key) = parse_copy_source(&bucket, &input.copy_source)?;
        caller.require(AccessRights::AppendOnly)?;
        let view = bucket.view().await?;
        let mut sums = BodyChecksums::new(upload.required_checksum(&view).await?)?;
        let source_entry = load_copy_source(&from, FileSource::Committed(&view), key, &request.headers).await?.entry;
        let range = match input.copy_source_range.as_deref().map(dto::Range::parse) {
            None => 0..source_entry.size,
            Some(Ok(dto::Range::Int { first, last: Some(last) })) if last < source_entry.size => first..last + 1,
            Some(Ok(dto::Range::Int { last: Some(_), .. })) => {
                return Err(GatewayError::s3(S3ErrorCode::InvalidRange, "the range ends beyond the source").into());
            }
            Some(_) => {
                return Err(
                    GatewayError::s3(S3ErrorCode::InvalidArgument, "write the range as bytes=FIRST-LAST").into()
                );
            }
        };
        // The bytes are read to compute their checksums, but not stored again.
        let mut buffers = caller.store.read(&view, source_entry.clone(), range.clone());
        while let Some(buffer) = buffers.try_next().await? {
            sums.update(&buffer);
        }
        let notes = sums.finish();
        let mut transaction = caller.begin_transaction().await?;
        let added = async {
            let current_entry = from.get(FileSource::Pending(&transaction), key).await?.entry;
            if !caller.has_same_content(&current_entry, &source_entry) {
                return Err(GatewayError::unavailable("the source has changed meanwhile"));
            }
            let entry = caller.store.with_fresh_metadata(transaction.concatenate(&[(current_entry, range)]).await?);
            upload.add_part(&mut transaction, &name, entry.clone(), &notes).await.map(|()| Object { entry, notes })
        }
        .await;
        let part = transaction.end(added).await?;
        let result = with_checksums!(part, CopyPartResult { last_modified: part.time() });
        respond(dto::UploadPartCopyOutput { copy_part_result: Some(result), ..Default::default() })
    }

    async fn complete_multipart_upload(
        &self,
        request: S3Request<dto::CompleteMultipartUploadInput>,
    ) -> OperationResult<dto::CompleteMultipartUploadOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let upload = MultipartUpload { bucket: &bucket, key: &input.key, id: &input.upload_id };
        let parts = input.multipart_upload.and_then(|listing| listing.parts).unwrap_or_default();
        let mut transaction = bucket.caller.begin_transaction().await?;
        let completed = upload.complete(&mut transaction, &parts, &request.headers).await;
        let object = transaction.end(completed).await?;
        let location = request.uri.path().to_owned();
        let kind = object.note(checksums::CHECKSUM_TYPE_HEADER).map(|value| value.to_owned().into());
        respond(with_checksums!(
            object,
            CompleteMultipartUploadOutput {
                bucket: Some(input.bucket),
                key: Some(input.key),
                location: Some(location),
                checksum_type: kind
            }
        ))
    }

    async fn abort_multipart_upload(
        &self,
        request: S3Request<dto::AbortMultipartUploadInput>,
    ) -> OperationResult<dto::AbortMultipartUploadOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let upload = MultipartUpload { bucket: &bucket, key: &input.key, id: &input.upload_id };
        let mut transaction = bucket.caller.begin_transaction().await?;
        let aborted = upload.abort(&mut transaction).await;
        transaction.end(aborted).await?;
        empty()
    }

    async fn list_parts(&self, request: S3Request<dto::ListPartsInput>) -> OperationResult<dto::ListPartsOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let upload = MultipartUpload { bucket: &bucket, key: &input.key, id: &input.upload_id };
        let page_len = listing::page_len(input.max_parts)?;
        let mut parts = upload.list_parts(input.part_number_marker.unwrap_or(0), page_len + 1).await?;
        let has_more = parts.len() > page_len;
        parts.truncate(page_len);
        let is_truncated = Some(has_more && page_len > 0);
        let part = |(number, part): &(i32, Object)| {
            with_checksums!(part, Part { part_number: Some(*number), size: part.size(), last_modified: part.time() })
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

    async fn list_multipart_uploads(
        &self,
        request: S3Request<dto::ListMultipartUploadsInput>,
    ) -> OperationResult<dto::ListMultipartUploadsOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let query = ListQuery::new(input.prefix, input.delimiter, input.max_uploads, input.encoding_type.as_ref())?;
        let marker = ListPosition {
            key: input.key_marker.unwrap_or_default(),
            upload_id: input.upload_id_marker.clone().filter(|id| !id.is_empty()),
        };
        let mut found = multipart::list(&bucket, &query, &marker).await?;
        let has_more = found.len() > query.page_len;
        if has_more {
            found.pop_last();
        }
        let next_marker = if has_more { found.keys().next_back().cloned() } else { None };
        let mut uploads = Vec::new();
        let mut prefixes = Vec::new();
        for (ListPosition { key, upload_id }, entry) in found {
            let key = query.encode_key(&key);
            let initiated = Some(modified(&entry).into());
            match upload_id {
                Some(_) => uploads.push(dto::MultipartUpload {
                    key,
                    upload_id,
                    initiated,
                    owner: owner(),
                    ..Default::default()
                }),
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
}

fn respond<T>(output: T) -> OperationResult<T> {
    Ok(S3Response::new(output))
}

fn empty<T: Default>() -> OperationResult<T> {
    respond(T::default())
}

fn caller<T>(request: &S3Request<T>) -> GatewayResult<Caller> {
    request.extensions.get().cloned().ok_or_else(|| GatewayError::denied("the request has shown no key"))
}

fn bucket<T>(request: &S3Request<T>, name: &str) -> GatewayResult<Bucket> {
    Bucket::new(caller(request)?, name)
}

fn owner() -> Option<dto::Owner> {
    Some(dto::Owner { id: Some(OWNER.into()), display_name: Some(OWNER.into()) })
}

fn grants() -> Option<Vec<dto::Grant>> {
    let dto::Owner { id, display_name } = owner()?;
    let type_ = dto::Type::from_static(dto::Type::CANONICAL_USER);
    let grantee = Some(dto::Grantee { id, display_name, type_, email_address: None, uri: None });
    Some(vec![dto::Grant { grantee, permission: Some(dto::Permission::from_static(dto::Permission::FULL_CONTROL)) }])
}

fn contents(objects: Vec<(Option<String>, Object)>, with_owner: bool) -> Option<Vec<dto::Object>> {
    let listed = |(key, object): (_, Object)| dto::Object {
        key,
        e_tag: object.etag(),
        last_modified: object.time(),
        size: object.size(),
        owner: with_owner.then(owner).flatten(),
        storage_class: Some(dto::ObjectStorageClass::from_static(dto::ObjectStorageClass::STANDARD)),
        ..Default::default()
    };
    Some(objects.into_iter().map(listed).collect())
}

/// Returns the source bucket and key of a copy.
fn parse_copy_source<'a>(target: &Bucket, copy_source: &'a dto::CopySource) -> GatewayResult<(Bucket, &'a str)> {
    match copy_source {
        dto::CopySource::Bucket { version_id: Some(id), .. } if &**id != "null" => Err(no_version()),
        dto::CopySource::Bucket { bucket, key, .. } => Ok((Bucket::new(target.caller.clone(), bucket)?, key)),
        _ => Err(GatewayError::unsupported("access points")),
    }
}

/// Returns the source object of a copy, if it meets the `x-amz-copy-copy_source-if-*` conditions.
async fn load_copy_source(
    from: &Bucket,
    files: FileSource<'_>,
    key: &str,
    headers: &HeaderMap,
) -> GatewayResult<Object> {
    let object = from.get(files, key).await?;
    object::Conditions::on_copy_source(headers).require_all(&object)?;
    Ok(object)
}

/// Replaces an object's tags, which are given in URL query form.
async fn retag(bucket: &Bucket, key: &str, tags: String) -> GatewayResult {
    let caller = &bucket.caller;
    let has_tags = !object::parse_tags(&tags)?.is_empty();
    caller.require(AccessRights::ReadWrite)?;
    let mut transaction = caller.begin_transaction().await?;
    let tagged = async {
        let (location, mut object) =
            bucket.find(FileSource::Pending(&transaction), key).await?.ok_or_else(GatewayError::not_found)?;
        object.notes.remove(TAGS_HEADER);
        if has_tags {
            object.notes.insert(TAGS_HEADER.into(), tags);
        }
        caller.put(&mut transaction, location, caller.objects().with_notes(object.entry, &object.notes)).await
    }
    .await;
    transaction.end(tagged).await
}
