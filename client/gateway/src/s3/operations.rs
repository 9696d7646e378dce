//! S3's operations, from the inputs of s3s to its outputs. Those that are not here answer 501.

use std::collections::BTreeMap;

use async_trait::async_trait;
use axum::http::HeaderMap;
use futures_util::TryStreamExt;
use potluck_engine::Entry;
use potluck_engine::human::hex;
use potluck_engine::vault::path;
use s3s::{S3, S3ErrorCode, S3Request, S3Response, S3Result, dto};

use super::attributes;
use super::bucket::{Bucket, Files, Object};
use super::front::no_version;
use super::listing::{self, PAGE, Query};
use super::multipart::{self, Upload, part_name};
use super::names::unhex;
use super::object::{self, TAGS, headers_of};
use super::sums::{self, CHECKSUM, Sums};
use crate::body::{primed, text};
use crate::caller::{Caller, modified};
use crate::fault::{Fault, Outcome};
use crate::keys::Rights;

/// Most buckets on a page.
const BUCKETS: i32 = 10_000;

/// A longer put is checked before its body too, so that the line carries nothing that is then refused.
const SMALL: i64 = 256 << 10;

/// Everything belongs to the vault, whichever key has put it.
const OWNER: &str = "potluck";

type Answer<T> = S3Result<S3Response<T>>;

/// An output with these fields, and with an object's ETag and checksums.
macro_rules! with_sums {
    ($object:ident, $output:ident { $($field:ident: $value:expr),* }) => {{
        let sum = |name| $object.note(&format!("{CHECKSUM}{name}")).map(String::from);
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
    async fn list_buckets(&self, request: S3Request<dto::ListBucketsInput>) -> Answer<dto::ListBucketsOutput> {
        let caller = caller(&request)?;
        let input = request.input;
        let view = caller.objects().view().await.map_err(Fault::from)?;
        let mut listing = view.list(&caller.key.folder).map_err(Fault::from)?;
        let mut found = BTreeMap::new();
        let most = input.max_buckets.unwrap_or(BUCKETS).clamp(1, BUCKETS) as usize;
        while let Some(child) = Box::pin(listing.next()).await.map_err(Fault::from)? {
            let name = String::from_utf8_lossy(path::name(&child.key)).into_owned();
            let is_asked = name.starts_with(input.prefix.as_deref().unwrap_or_default())
                && Some(&name) > input.continuation_token.as_ref();
            if is_asked && child.key.ends_with(b"/") && s3s::path::check_bucket_name(&name) {
                found.insert(name, modified(&child.entry.unwrap_or_else(Entry::dir)));
            }
            if found.len() > most + 1 {
                found.pop_last();
            }
        }
        let continuation_token = found.keys().nth(most - 1).filter(|_| found.len() > most).cloned();
        let buckets = found.into_iter().take(most).map(|(name, time)| dto::Bucket {
            name: Some(name),
            creation_date: Some(time.into()),
            ..Default::default()
        });
        answer(dto::ListBucketsOutput {
            buckets: Some(buckets.collect()),
            continuation_token,
            owner: owner(),
            prefix: input.prefix,
        })
    }

    async fn create_bucket(&self, request: S3Request<dto::CreateBucketInput>) -> Answer<dto::CreateBucketOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        if input.bucket.contains(".-") || input.bucket.contains("-.") {
            return Err(Fault::s3(S3ErrorCode::InvalidBucketName, "a dot cannot stand beside a hyphen").into());
        }
        if input.object_lock_enabled_for_bucket == Some(true) {
            return Err(Fault::unsupported("object locks").into());
        }
        let mut change = bucket.caller.change().await?;
        let made = bucket.caller.keep_folder(&mut change, &bucket.folder).await;
        change.end(made).await?;
        answer(dto::CreateBucketOutput { location: Some(format!("/{}", input.bucket)) })
    }

    async fn delete_bucket(&self, request: S3Request<dto::DeleteBucketInput>) -> Answer<dto::DeleteBucketOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let mut change = bucket.caller.change().await?;
        let removed = bucket.remove(&mut change).await;
        change.end(removed).await?;
        empty()
    }

    async fn head_bucket(&self, request: S3Request<dto::HeadBucketInput>) -> Answer<dto::HeadBucketOutput> {
        bucket(&request, &request.input.bucket)?.view().await?;
        empty()
    }

    async fn get_bucket_location(
        &self,
        request: S3Request<dto::GetBucketLocationInput>,
    ) -> Answer<dto::GetBucketLocationOutput> {
        bucket(&request, &request.input.bucket)?.view().await?;
        empty()
    }

    async fn get_bucket_versioning(
        &self,
        request: S3Request<dto::GetBucketVersioningInput>,
    ) -> Answer<dto::GetBucketVersioningOutput> {
        bucket(&request, &request.input.bucket)?.view().await?;
        empty()
    }

    async fn get_bucket_acl(&self, request: S3Request<dto::GetBucketAclInput>) -> Answer<dto::GetBucketAclOutput> {
        bucket(&request, &request.input.bucket)?.view().await?;
        answer(dto::GetBucketAclOutput { grants: grants(), owner: owner() })
    }

    async fn get_object_acl(&self, request: S3Request<dto::GetObjectAclInput>) -> Answer<dto::GetObjectAclOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        bucket.get(Files::Seen(&bucket.view().await?), &input.key).await?;
        answer(dto::GetObjectAclOutput { grants: grants(), owner: owner(), ..Default::default() })
    }

    async fn put_object_acl(&self, request: S3Request<dto::PutObjectAclInput>) -> Answer<dto::PutObjectAclOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        bucket.get(Files::Seen(&bucket.view().await?), &input.key).await?;
        let mut grants = input.access_control_policy.and_then(|it| it.grants).into_iter().flatten();
        match grants.all(|grant| grant.grantee.is_some_and(|it| it.id.as_deref() == Some(OWNER))) {
            true => empty(),
            false => Err(Fault::unsupported("access lists").into()),
        }
    }

    async fn list_objects(&self, request: S3Request<dto::ListObjectsInput>) -> Answer<dto::ListObjectsOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let query = Query::new(input.prefix, input.delimiter, input.max_keys, input.encoding_type.as_ref())?;
        let page = query.page(&bucket, input.marker.as_deref()).await?;
        answer(dto::ListObjectsOutput {
            name: Some(input.bucket),
            prefix: query.shown(&query.prefix),
            delimiter: query.delimiter(),
            encoding_type: input.encoding_type,
            max_keys: input.max_keys.or(Some(PAGE)),
            is_truncated: Some(page.next.is_some()),
            common_prefixes: Some(page.prefixes),
            marker: query.shown(&input.marker.unwrap_or_default()),
            next_marker: page.next.and_then(|key| query.shown(&key)),
            contents: contents(page.objects, true),
            ..Default::default()
        })
    }

    async fn list_objects_v2(&self, request: S3Request<dto::ListObjectsV2Input>) -> Answer<dto::ListObjectsV2Output> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let query = Query::new(input.prefix, input.delimiter, input.max_keys, input.encoding_type.as_ref())?;
        let token = input.continuation_token.as_deref().filter(|token| !token.is_empty());
        let last =
            token.map(|it| unhex(it).and_then(|it| String::from_utf8(it).ok()).ok_or(S3ErrorCode::InvalidArgument));
        let page = query.page(&bucket, last.transpose()?.or(input.start_after.clone()).as_deref()).await?;
        answer(dto::ListObjectsV2Output {
            key_count: (page.objects.len() + page.prefixes.len()).try_into().ok(),
            name: Some(input.bucket),
            prefix: query.shown(&query.prefix),
            delimiter: query.delimiter(),
            encoding_type: input.encoding_type,
            max_keys: input.max_keys.or(Some(PAGE)),
            is_truncated: Some(page.next.is_some()),
            common_prefixes: Some(page.prefixes),
            continuation_token: input.continuation_token,
            start_after: input.start_after.and_then(|key| query.shown(&key)),
            next_continuation_token: page.next.map(|key| hex(key.as_bytes())),
            contents: contents(page.objects, input.fetch_owner == Some(true)),
            ..Default::default()
        })
    }

    async fn list_object_versions(
        &self,
        request: S3Request<dto::ListObjectVersionsInput>,
    ) -> Answer<dto::ListObjectVersionsOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let query = Query::new(input.prefix, input.delimiter, input.max_keys, input.encoding_type.as_ref())?;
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
        answer(dto::ListObjectVersionsOutput {
            name: Some(input.bucket),
            prefix: query.shown(&query.prefix),
            delimiter: query.delimiter(),
            encoding_type: input.encoding_type,
            max_keys: input.max_keys.or(Some(PAGE)),
            is_truncated: Some(page.next.is_some()),
            common_prefixes: Some(page.prefixes),
            key_marker: query.shown(&input.key_marker.unwrap_or_default()),
            next_version_id_marker: page.next.as_ref().map(|_| "null".into()),
            next_key_marker: page.next.and_then(|key| query.shown(&key)),
            versions: Some(page.objects.into_iter().map(version).collect()),
            ..Default::default()
        })
    }

    async fn head_object(&self, request: S3Request<dto::HeadObjectInput>) -> Answer<dto::HeadObjectOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let opened = object::open(&bucket, &input.key, input.part_number, &request.uri, &request.headers).await?;
        Ok(S3Response::with_headers(Default::default(), opened.headers))
    }

    async fn get_object(&self, request: S3Request<dto::GetObjectInput>) -> Answer<dto::GetObjectOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let opened = object::open(&bucket, &input.key, input.part_number, &request.uri, &request.headers).await?;
        let body = primed(bucket.caller.store.read(&opened.view, opened.object.entry, opened.range), 1).await?;
        let body = Some(s3s::Body::http_body_unsync(body).into());
        Ok(S3Response::with_headers(dto::GetObjectOutput { body, ..Default::default() }, opened.headers))
    }

    async fn get_object_attributes(
        &self,
        request: S3Request<dto::GetObjectAttributesInput>,
    ) -> Answer<dto::GetObjectAttributesOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let object = bucket.get(Files::Seen(&bucket.view().await?), &input.key).await?;
        answer(attributes::of(&object, &input)?)
    }

    async fn put_object(&self, request: S3Request<dto::PutObjectInput>) -> Answer<dto::PutObjectOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let headers = &request.headers;
        let mut notes = object::metadata(&request.headers)?;
        if input.content_length.is_none_or(|length| length > SMALL) {
            let old = bucket.find(Files::Seen(&bucket.view().await?), &input.key).await?;
            object::may_replace(headers, old.as_ref().map(|(_, old)| old))?;
        }
        let (file, sums) = sums::receive(
            &bucket.caller,
            &input.key,
            (input.body, headers, request.trailing_headers),
            request.extensions.get(),
            None,
        )
        .await?;
        notes.extend(sums.clone());
        let mut change = bucket.caller.change().await?;
        let put = async {
            let object = Object { entry: bucket.caller.take(&mut change, input.key.as_bytes(), file).await?, notes };
            bucket.put(&mut change, &input.key, object, |old| object::may_replace(headers, old)).await
        }
        .await;
        change.end(put).await?;
        Ok(S3Response::with_headers(Default::default(), headers_of(&sums, |_| true)))
    }

    async fn copy_object(&self, request: S3Request<dto::CopyObjectInput>) -> Answer<dto::CopyObjectOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let headers = &request.headers;
        let (from, key) = source(&bucket, &input.copy_source)?;
        let [new_metadata, new_tags] =
            ["metadata", "tagging"].map(|what| text(headers, &format!("x-amz-{what}-directive")) == Some("REPLACE"));
        if (&from.folder, key) == (&bucket.folder, &input.key) {
            bucket.caller.needs(Rights::ReadWrite)?;
            if !new_metadata && !new_tags && input.storage_class.is_none() {
                return Err(Fault::bad("a copy onto itself must change the metadata").into());
            }
        }
        let is_new = |name: &str| (new_metadata && object::is_metadata(name)) || (new_tags && name == TAGS);
        let given = object::metadata(headers)?.into_iter().filter(|(name, _)| is_new(name));
        let mut change = bucket.caller.change().await?;
        let copied = async {
            let mut object = copied(&from, Files::Changing(&change), key, headers).await?;
            object.notes.retain(|name, _| !is_new(name));
            object.notes.extend(given);
            bucket.put(&mut change, &input.key, object, |old| object::may_replace(headers, old)).await
        }
        .await;
        let object = change.end(copied).await?;
        let result = dto::CopyObjectResult { e_tag: object.etag(), last_modified: object.time(), ..Default::default() };
        answer(dto::CopyObjectOutput { copy_object_result: Some(result), ..Default::default() })
    }

    async fn delete_object(&self, request: S3Request<dto::DeleteObjectInput>) -> Answer<dto::DeleteObjectOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let mut change = bucket.caller.change().await?;
        let deleted =
            bucket.delete(&mut change, &input.key, |old| object::may_replace(&request.headers, Some(old))).await;
        change.end(deleted).await?;
        empty()
    }

    async fn delete_objects(&self, request: S3Request<dto::DeleteObjectsInput>) -> Answer<dto::DeleteObjectsOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        if input.delete.objects.len() > PAGE as usize {
            return Err(Fault::s3(S3ErrorCode::MalformedXML, "name at most 1,000 keys").into());
        }
        let mut change = bucket.caller.change().await?;
        let mut deleted = Vec::new();
        let mut errors = Vec::new();
        let done = async {
            for dto::ObjectIdentifier { key, version_id, e_tag, size, last_modified_time: time } in input.delete.objects
            {
                let fits = |old: &Object| {
                    let is_same = e_tag.is_none_or(|tag| object::is_among(old, tag.value()))
                        && (size.is_none() || size == old.size())
                        && (time.is_none() || time == old.time());
                    (is_same && version_id.as_deref().is_none_or(|id| matches!(id, "" | "null")))
                        .then_some(())
                        .ok_or_else(Fault::unmet)
                };
                match (bucket.delete(&mut change, &key, fits).await, Some(key)) {
                    (Ok(()), key) => deleted.push(dto::DeletedObject { key, version_id, ..Default::default() }),
                    (Err(fault), key) if fault.code == S3ErrorCode::PreconditionFailed => {
                        errors.push(dto::Error {
                            code: Some(fault.code.as_str().into()),
                            message: Some(fault.to_string()),
                            key,
                            version_id,
                        });
                    }
                    (Err(fault), _) => return Err(fault),
                }
            }
            Ok(())
        }
        .await;
        change.end(done).await?;
        answer(dto::DeleteObjectsOutput {
            deleted: (input.delete.quiet != Some(true)).then_some(deleted),
            errors: Some(errors),
            ..Default::default()
        })
    }

    async fn get_object_tagging(
        &self,
        request: S3Request<dto::GetObjectTaggingInput>,
    ) -> Answer<dto::GetObjectTaggingOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let object = bucket.get(Files::Seen(&bucket.view().await?), &input.key).await?;
        let tags = object::tags_of(object.note(TAGS).unwrap_or_default())?.into_iter();
        let tag_set = tags.map(|(key, value)| dto::Tag { key: Some(key), value: Some(value) }).collect();
        answer(dto::GetObjectTaggingOutput { tag_set, version_id: None })
    }

    async fn put_object_tagging(
        &self,
        request: S3Request<dto::PutObjectTaggingInput>,
    ) -> Answer<dto::PutObjectTaggingOutput> {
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
    ) -> Answer<dto::DeleteObjectTaggingOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        retag(&bucket, &input.key, String::new()).await?;
        empty()
    }

    async fn create_multipart_upload(
        &self,
        request: S3Request<dto::CreateMultipartUploadInput>,
    ) -> Answer<dto::CreateMultipartUploadOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let (id, notes) = multipart::begin(&bucket, &input.key, &request.headers).await?;
        let output = dto::CreateMultipartUploadOutput {
            bucket: Some(input.bucket),
            key: Some(input.key),
            upload_id: Some(id),
            ..Default::default()
        };
        Ok(S3Response::with_headers(output, headers_of(&notes, |name| name.starts_with(CHECKSUM))))
    }

    async fn upload_part(&self, request: S3Request<dto::UploadPartInput>) -> Answer<dto::UploadPartOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let upload = Upload { bucket: &bucket, key: &input.key, id: &input.upload_id };
        let name = part_name(input.part_number)?;
        let wanted = upload.checksum(&bucket.view().await?).await?;
        let (file, sums) = sums::receive(
            &bucket.caller,
            &name,
            (input.body, &request.headers, request.trailing_headers),
            request.extensions.get(),
            wanted,
        )
        .await?;
        let mut change = bucket.caller.change().await?;
        let added = async {
            let entry = change.take(file).await?;
            upload.add(&mut change, &name, entry, &sums).await
        }
        .await;
        change.end(added).await?;
        Ok(S3Response::with_headers(Default::default(), headers_of(&sums, |_| true)))
    }

    async fn upload_part_copy(
        &self,
        request: S3Request<dto::UploadPartCopyInput>,
    ) -> Answer<dto::UploadPartCopyOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let upload = Upload { bucket: &bucket, key: &input.key, id: &input.upload_id };
        let caller = &bucket.caller;
        let name = part_name(input.part_number)?;
        let (from, key) = source(&bucket, &input.copy_source)?;
        caller.needs(Rights::AppendOnly)?;
        let view = bucket.view().await?;
        let mut sums = Sums::new(upload.checksum(&view).await?)?;
        let seen = copied(&from, Files::Seen(&view), key, &request.headers).await?.entry;
        let range = match input.copy_source_range.as_deref().map(dto::Range::parse) {
            None => 0..seen.size,
            Some(Ok(dto::Range::Int { first, last: Some(last) })) if last < seen.size => first..last + 1,
            Some(Ok(dto::Range::Int { last: Some(_), .. })) => {
                return Err(Fault::s3(S3ErrorCode::InvalidRange, "the range ends beyond the source").into());
            }
            Some(_) => {
                return Err(Fault::s3(S3ErrorCode::InvalidArgument, "write the range as bytes=FIRST-LAST").into());
            }
        };
        // The bytes are read for their sums, but not stored again.
        let mut pieces = caller.store.read(&view, seen.clone(), range.clone());
        while let Some(piece) = pieces.try_next().await? {
            sums.update(&piece);
        }
        let notes = sums.finish();
        let mut change = caller.change().await?;
        let added = async {
            let now = from.get(Files::Changing(&change), key).await?.entry;
            if !caller.objects().session().snapshot_list().same_content(&now, &seen) {
                return Err(Fault::later("the source has changed meanwhile"));
            }
            let entry = caller.store.stamped(change.join(&[(now, range)]).await?);
            upload.add(&mut change, &name, entry.clone(), &notes).await.map(|()| Object { entry, notes })
        }
        .await;
        let part = change.end(added).await?;
        let result = with_sums!(part, CopyPartResult { last_modified: part.time() });
        answer(dto::UploadPartCopyOutput { copy_part_result: Some(result), ..Default::default() })
    }

    async fn complete_multipart_upload(
        &self,
        request: S3Request<dto::CompleteMultipartUploadInput>,
    ) -> Answer<dto::CompleteMultipartUploadOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let upload = Upload { bucket: &bucket, key: &input.key, id: &input.upload_id };
        let parts = input.multipart_upload.and_then(|it| it.parts).unwrap_or_default();
        let mut change = bucket.caller.change().await?;
        let completed = upload.complete(&mut change, &parts, &request.headers).await;
        let object = change.end(completed).await?;
        let location = request.uri.path().to_owned();
        let kind = object.note(sums::TYPE).map(|it| it.to_owned().into());
        answer(with_sums!(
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
    ) -> Answer<dto::AbortMultipartUploadOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let upload = Upload { bucket: &bucket, key: &input.key, id: &input.upload_id };
        let mut change = bucket.caller.change().await?;
        let aborted = upload.abort(&mut change).await;
        change.end(aborted).await?;
        empty()
    }

    async fn list_parts(&self, request: S3Request<dto::ListPartsInput>) -> Answer<dto::ListPartsOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let upload = Upload { bucket: &bucket, key: &input.key, id: &input.upload_id };
        let most = listing::most(input.max_parts)?;
        let mut parts = upload.parts(input.part_number_marker.unwrap_or(0), most + 1).await?;
        let is_truncated = Some(parts.len() > most && parts.pop().is_some() && most > 0);
        let part = |(number, part): &(i32, Object)| {
            with_sums!(part, Part { part_number: Some(*number), size: part.size(), last_modified: part.time() })
        };
        answer(dto::ListPartsOutput {
            bucket: Some(input.bucket),
            key: Some(input.key),
            upload_id: Some(input.upload_id),
            max_parts: input.max_parts.or(Some(PAGE)),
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
    ) -> Answer<dto::ListMultipartUploadsOutput> {
        let bucket = bucket(&request, &request.input.bucket)?;
        let input = request.input;
        let query = Query::new(input.prefix, input.delimiter, input.max_uploads, input.encoding_type.as_ref())?;
        let after = (
            input.key_marker.as_deref().unwrap_or_default(),
            input.upload_id_marker.as_deref().filter(|id| !id.is_empty()),
        );
        let mut found = multipart::list(&bucket, &query, after).await?;
        let has_more = found.len() > query.most && found.pop_last().is_some();
        let (next_key, next_id) = found.keys().next_back().filter(|_| has_more).cloned().unzip();
        let mut uploads = Vec::new();
        let mut prefixes = Vec::new();
        for ((key, upload_id), entry) in found {
            let key = query.shown(&key);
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
        answer(dto::ListMultipartUploadsOutput {
            bucket: Some(input.bucket),
            prefix: query.shown(&query.prefix),
            delimiter: query.delimiter(),
            encoding_type: input.encoding_type,
            key_marker: query.shown(after.0),
            upload_id_marker: input.upload_id_marker,
            max_uploads: input.max_uploads.or(Some(PAGE)),
            is_truncated: Some(next_key.is_some()),
            next_key_marker: next_key.and_then(|key| query.shown(&key)),
            next_upload_id_marker: next_id.flatten(),
            uploads: Some(uploads),
            common_prefixes: Some(prefixes),
            ..Default::default()
        })
    }
}

fn answer<T>(output: T) -> Answer<T> {
    Ok(S3Response::new(output))
}

fn empty<T: Default>() -> Answer<T> {
    answer(T::default())
}

fn caller<T>(request: &S3Request<T>) -> Outcome<Caller> {
    request.extensions.get().cloned().ok_or_else(|| Fault::denied("the request has shown no key"))
}

fn bucket<T>(request: &S3Request<T>, name: &str) -> Outcome<Bucket> {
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

/// The bucket and the key that a copy comes from.
fn source<'a>(target: &Bucket, source: &'a dto::CopySource) -> Outcome<(Bucket, &'a str)> {
    match source {
        dto::CopySource::Bucket { version_id: Some(id), .. } if &**id != "null" => Err(no_version()),
        dto::CopySource::Bucket { bucket, key, .. } => Ok((Bucket::new(target.caller.clone(), bucket)?, key)),
        _ => Err(Fault::unsupported("access points")),
    }
}

/// The object that a copy comes from, if it meets the conditions.
async fn copied(from: &Bucket, files: Files<'_>, key: &str, headers: &HeaderMap) -> Outcome<Object> {
    let object = from.get(files, key).await?;
    object::is_news(headers, "x-amz-copy-source-", &object)?.then_some(object).ok_or_else(Fault::unmet)
}

async fn retag(bucket: &Bucket, key: &str, tags: String) -> Outcome {
    let caller = &bucket.caller;
    let has_tags = !object::tags_of(&tags)?.is_empty();
    caller.needs(Rights::ReadWrite)?;
    let mut change = caller.change().await?;
    let tagged = async {
        let (place, mut object) = bucket.find(Files::Changing(&change), key).await?.ok_or_else(Fault::missing)?;
        object.notes.remove(TAGS);
        object.notes.extend(has_tags.then(|| (TAGS.into(), tags)));
        caller.put(&mut change, place, caller.objects().noted(object.entry, &object.notes)).await
    }
    .await;
    change.end(tagged).await
}
