//! Builds the response to S3's `GetObjectAttributes` from an object's *notes*: the string attributes of its file, which
//! hold its ETag, its checksums and the sizes of its parts.

use s3s::{S3ErrorCode, dto};

use super::bucket::Object;
use super::checksums::{CHECKSUM_PREFIX, CHECKSUM_TYPE_HEADER, FULL_OBJECT};
use super::listing::{self, MAX_PAGE_LEN};
use super::object::{PART_SIZES_NOTE, part_count, part_range};
use crate::error::{GatewayError, GatewayResult};

/// Returns the requested attributes. Parts are listed with their sizes, but without checksums.
pub(super) fn build_response(
    object: &Object,
    input: &dto::GetObjectAttributesInput,
) -> GatewayResult<dto::GetObjectAttributesOutput> {
    let mut output = dto::GetObjectAttributesOutput { last_modified: object.last_modified(), ..Default::default() };
    for name in input.object_attributes.iter().flat_map(|list| list.as_str().split(',')) {
        match name.trim() {
            "ETag" => output.e_tag = object.etag(),
            "ObjectSize" => output.object_size = object.size(),
            "StorageClass" => output.storage_class = Some(dto::StorageClass::from_static(dto::StorageClass::STANDARD)),
            "Checksum" => output.checksum = checksum(object),
            "ObjectParts" => {
                let after = input.part_number_marker.unwrap_or(0);
                let max_parts = listing::page_len(input.max_parts)?;
                output.object_parts = parts(object, after.max(0), max_parts.try_into().unwrap_or(MAX_PAGE_LEN));
            }
            _ => return Err(GatewayError::s3(S3ErrorCode::InvalidArgument, "an object has no such attribute")),
        }
    }
    Ok(output)
}

fn checksum(object: &Object) -> Option<dto::Checksum> {
    // In this response, a composite checksum omits its `-N` suffix with the number of parts.
    let stored_checksum = |name| Some(object.note(&format!("{CHECKSUM_PREFIX}{name}"))?.split('-').next()?.to_owned());
    let sums = dto::Checksum {
        checksum_crc32: stored_checksum("crc32"),
        checksum_crc32c: stored_checksum("crc32c"),
        checksum_crc64nvme: stored_checksum("crc64nvme"),
        checksum_sha1: stored_checksum("sha1"),
        checksum_sha256: stored_checksum("sha256"),
        ..Default::default()
    };
    let checksum_type = Some(object.note(CHECKSUM_TYPE_HEADER).unwrap_or(FULL_OBJECT).to_owned().into());
    (sums != dto::Checksum::default()).then_some(dto::Checksum { checksum_type, ..sums })
}

/// Lists at most `max_parts` parts whose numbers are above `after`; `None` unless the object was a multipart upload.
fn parts(object: &Object, after: i32, max_parts: i32) -> Option<dto::GetObjectAttributesParts> {
    let sizes = object.note(PART_SIZES_NOTE)?;
    let count: i32 = part_count(object)?.parse().ok()?;
    let last = count.min(after.saturating_add(max_parts));
    let part = |index: i32| {
        let range = part_range(sizes, u64::try_from(index).ok()? + 1)?;
        let size = (range.end - range.start).try_into().ok();
        Some(dto::ObjectPart { part_number: Some(index + 1), size, ..Default::default() })
    };
    Some(dto::GetObjectAttributesParts {
        is_truncated: Some(last < count),
        max_parts: Some(max_parts),
        next_part_number_marker: Some(last),
        part_number_marker: Some(after),
        parts: Some((after..last).filter_map(part).collect()),
        total_parts_count: Some(count),
    })
}
