//! Implements the `S3` trait of `s3s`: one method for each supported S3 operation. All others answer 501.
//!
//! A bucket is a folder of the vault, and an object is a file, whose *notes* (string attributes) hold its ETag,
//! checksums and headers. An operation that reads takes a `view` of the committed files, which fails if the bucket does
//! not exist. An operation that writes begins a transaction, applies its changes, and passes their result to
//! `ObjectTransaction::end`, which commits only on success.

mod copies;
mod lists;

use async_trait::async_trait;
use s3s::{S3, S3ErrorCode, S3Request, S3Response, S3Result, dto};

use super::bucket::{Bucket, FileSource, Object};
use super::checksums::CHECKSUM_PREFIX;
use super::listing::MAX_PAGE_LEN;
use super::multipart::{MultipartUpload, part_name};
use super::object::{TAGS_HEADER, notes_to_headers};
use super::{attributes, checksums, multipart, object};
use crate::body::{DOWNLOAD_BUFFER_LEN, buffer_first_bytes};
use crate::caller::Caller;
use crate::error::{GatewayError, GatewayResult};
use crate::keys::AccessRights;

/// For a PUT of more bytes than this, the preconditions are also checked before the body is read, so that no upload is
/// wasted.
const EARLY_CHECK_MIN_LEN: i64 = 256 << 10;

/// The owner that is reported for everything, whichever access key has written it.
const OWNER: &str = "potluck";

type OperationResult<T> = S3Result<S3Response<T>>;

/// Builds the `dto` struct `$output` from the given fields, and fills in the ETag and the checksums of `$object`.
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
use with_checksums;

pub(super) struct Operations;

#[async_trait]
impl S3 for Operations {
    async fn list_buckets(&self, request: S3Request<dto::ListBucketsInput>) -> OperationResult<dto::ListBucketsOutput> {
        lists::list_buckets(request).await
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
        let result = bucket.caller.ensure_folder(&mut transaction, &bucket.folder).await;
        transaction.end(result).await?;
        respond(dto::CreateBucketOutput { location: Some(format!("/{}", input.bucket)), bucket_arn: None })
    }

    async fn delete_bucket(
        &self,
        request: S3Request<dto::DeleteBucketInput>,
    ) -> OperationResult<dto::DeleteBucketOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let mut transaction = bucket.caller.begin_transaction().await?;
        let result = bucket.remove(&mut transaction).await;
        transaction.end(result).await?;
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
        lists::list_objects(request).await
    }

    async fn list_objects_v2(
        &self,
        request: S3Request<dto::ListObjectsV2Input>,
    ) -> OperationResult<dto::ListObjectsV2Output> {
        lists::list_objects_v2(request).await
    }

    async fn list_object_versions(
        &self,
        request: S3Request<dto::ListObjectVersionsInput>,
    ) -> OperationResult<dto::ListObjectVersionsOutput> {
        lists::list_object_versions(request).await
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
        let body = buffer_first_bytes(
            bucket.caller.store.read(&opened.view, opened.object.entry, opened.range),
            DOWNLOAD_BUFFER_LEN,
        )
        .await?;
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
            object::check_write_preconditions(headers, old.as_ref().map(|(_, old)| old))?;
        }
        let body = checksums::UploadBody {
            stream: input.body,
            headers,
            trailers: request.trailing_headers,
            unsized_body: request.extensions.get(),
        };
        let (file, checksum_notes) = checksums::receive(&bucket.caller, &input.key, body, None).await?;
        notes.extend(checksum_notes.clone());
        let mut transaction = bucket.caller.begin_transaction().await?;
        let result = async {
            let object = Object {
                entry: bucket.caller.store_upload(&mut transaction, input.key.as_bytes(), file).await?,
                notes,
            };
            bucket
                .put(&mut transaction, &input.key, object, |old| object::check_write_preconditions(headers, old))
                .await
        }
        .await;
        transaction.end(result).await?;
        Ok(S3Response::with_headers(Default::default(), notes_to_headers(&checksum_notes, |_| true)))
    }

    async fn copy_object(&self, request: S3Request<dto::CopyObjectInput>) -> OperationResult<dto::CopyObjectOutput> {
        copies::copy_object(request).await
    }

    async fn delete_object(
        &self,
        request: S3Request<dto::DeleteObjectInput>,
    ) -> OperationResult<dto::DeleteObjectOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let mut transaction = bucket.caller.begin_transaction().await?;
        let deleted = bucket
            .delete(&mut transaction, &input.key, |old| object::check_write_preconditions(&request.headers, Some(old)))
            .await;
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
        let result = async {
            for dto::ObjectIdentifier { key, version_id, e_tag, size, last_modified_time: time } in input.delete.objects
            {
                // The client may ask to delete an object only if it has a certain ETag, size or time. Buckets have no
                // versioning, so the only valid version id is `null`.
                let precondition = |old: &Object| {
                    let is_same = e_tag.is_none_or(|tag| object::etag_matches(old, tag.value()))
                        && (size.is_none() || size == old.size())
                        && (time.is_none() || time == old.last_modified());
                    let is_null_version = version_id.as_deref().is_none_or(|id| matches!(id, "" | "null"));
                    if is_same && is_null_version { Ok(()) } else { Err(GatewayError::precondition_failed()) }
                };
                let outcome = bucket.delete(&mut transaction, &key, precondition).await;
                let key = Some(key);
                match outcome {
                    Ok(()) => deleted.push(dto::DeletedObject { key, version_id, ..Default::default() }),
                    // A failed precondition is reported for its key. Any other error fails the whole request.
                    Err(error) if error.code == S3ErrorCode::PreconditionFailed => {
                        errors.push(dto::Error {
                            code: Some(error.code.as_str().into()),
                            message: Some(error.to_string()),
                            key,
                            version_id,
                        });
                    }
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        }
        .await;
        transaction.end(result).await?;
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
        Ok(S3Response::with_headers(output, notes_to_headers(&notes, |name| name.starts_with(CHECKSUM_PREFIX))))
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
        let (file, checksum_notes) = checksums::receive(&bucket.caller, &name, body, required_checksum).await?;
        let mut transaction = bucket.caller.begin_transaction().await?;
        let result = async {
            let entry = transaction.store_file(file).await?;
            upload.add_part(&mut transaction, &name, entry, &checksum_notes).await
        }
        .await;
        transaction.end(result).await?;
        Ok(S3Response::with_headers(Default::default(), notes_to_headers(&checksum_notes, |_| true)))
    }

    async fn upload_part_copy(
        &self,
        request: S3Request<dto::UploadPartCopyInput>,
    ) -> OperationResult<dto::UploadPartCopyOutput> {
        copies::upload_part_copy(request).await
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
        let result = upload.complete(&mut transaction, &parts, &request.headers).await;
        let object = transaction.end(result).await?;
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
        let result = upload.abort(&mut transaction).await;
        transaction.end(result).await?;
        empty()
    }

    async fn list_parts(&self, request: S3Request<dto::ListPartsInput>) -> OperationResult<dto::ListPartsOutput> {
        lists::list_parts(request).await
    }

    async fn list_multipart_uploads(
        &self,
        request: S3Request<dto::ListMultipartUploadsInput>,
    ) -> OperationResult<dto::ListMultipartUploadsOutput> {
        lists::list_multipart_uploads(request).await
    }
}

fn respond<T>(output: T) -> OperationResult<T> {
    Ok(S3Response::new(output))
}

fn empty<T: Default>() -> OperationResult<T> {
    respond(T::default())
}

/// Returns the caller that authentication has attached to the request.
fn caller<T>(request: &S3Request<T>) -> GatewayResult<Caller> {
    request.extensions.get().cloned().ok_or_else(|| GatewayError::denied("the request has shown no key"))
}

fn bucket<T>(request: &S3Request<T>, name: &str) -> GatewayResult<Bucket> {
    Bucket::new(caller(request)?, name)
}

fn owner() -> Option<dto::Owner> {
    Some(dto::Owner { id: Some(OWNER.into()), display_name: Some(OWNER.into()) })
}

/// Returns the only access list that exists: full control for the owner.
fn grants() -> Option<Vec<dto::Grant>> {
    let dto::Owner { id, display_name } = owner()?;
    let type_ = dto::Type::from_static(dto::Type::CANONICAL_USER);
    let grantee = Some(dto::Grantee { id, display_name, type_, email_address: None, uri: None });
    Some(vec![dto::Grant { grantee, permission: Some(dto::Permission::from_static(dto::Permission::FULL_CONTROL)) }])
}

/// Replaces an object's tags, which are given in URL query form.
async fn retag(bucket: &Bucket, key: &str, tags: String) -> GatewayResult {
    let caller = &bucket.caller;
    let has_tags = !object::parse_tags(&tags)?.is_empty();
    caller.require(AccessRights::ReadWrite)?;
    let mut transaction = caller.begin_transaction().await?;
    let result = async {
        let (vault_path, mut object) =
            bucket.find(FileSource::Pending(&transaction), key).await?.ok_or_else(GatewayError::not_found)?;
        object.notes.remove(TAGS_HEADER);
        if has_tags {
            object.notes.insert(TAGS_HEADER.into(), tags);
        }
        caller.put(&mut transaction, vault_path, caller.objects().with_notes(object.entry, &object.notes)).await
    }
    .await;
    transaction.end(result).await
}
