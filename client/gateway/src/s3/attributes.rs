//! Builds the response to S3's `GetObjectAttributes` from an object's *notes*: the string attributes of its file, which
//! hold its ETag, its checksums and the sizes of its parts.

use s3s::{S3ErrorCode, dto};

use super::bucket::Object;
use super::checksums::{CHECKSUM, FULL, TYPE};
use super::listing::{self, PAGE};
use super::object::{PARTS, part_count, part_range};
use crate::error::{GatewayError, GatewayResult};

/// Returns the requested attributes. Parts are listed with their sizes, but without checksums.
pub(super) fn of(
    object: &Object,
    input: &dto::GetObjectAttributesInput,
) -> GatewayResult<dto::GetObjectAttributesOutput> {
    let mut output = dto::GetObjectAttributesOutput { last_modified: object.time(), ..Default::default() };
    for name in input.object_attributes.iter().flat_map(|list| list.as_str().split(',')) {
        match name.trim() {
            "ETag" => output.e_tag = object.etag(),
            "ObjectSize" => output.object_size = object.size(),
            "StorageClass" => output.storage_class = Some(dto::StorageClass::from_static(dto::StorageClass::STANDARD)),
            "Checksum" => output.checksum = checksum(object),
            "ObjectParts" => {
                let after = input.part_number_marker.unwrap_or(0);
                let most = listing::most(input.max_parts)?;
                output.object_parts = parts(object, after.max(0), most.try_into().unwrap_or(PAGE));
            }
            _ => return Err(GatewayError::s3(S3ErrorCode::InvalidArgument, "an object has no such attribute")),
        }
    }
    Ok(output)
}

fn checksum(object: &Object) -> Option<dto::Checksum> {
    // In this response, a composite checksum omits its `-N` suffix with the number of parts.
    let sum = |name| Some(object.note(&format!("{CHECKSUM}{name}"))?.split('-').next()?.to_owned());
    let sums = dto::Checksum {
        checksum_crc32: sum("crc32"),
        checksum_crc32c: sum("crc32c"),
        checksum_crc64nvme: sum("crc64nvme"),
        checksum_sha1: sum("sha1"),
        checksum_sha256: sum("sha256"),
        checksum_type: None,
    };
    let checksum_type = Some(object.note(TYPE).unwrap_or(FULL).to_owned().into());
    (sums != dto::Checksum::default()).then_some(dto::Checksum { checksum_type, ..sums })
}

/// Lists at most `most` parts whose numbers are above `after`; `None` unless the object was a multipart upload.
fn parts(object: &Object, after: i32, most: i32) -> Option<dto::GetObjectAttributesParts> {
    let sizes = object.note(PARTS)?;
    let count: i32 = part_count(object)?.parse().ok()?;
    let last = count.min(after.saturating_add(most));
    let part = |before: i32| {
        let range = part_range(sizes, u64::try_from(before).ok()? + 1)?;
        let size = (range.end - range.start).try_into().ok();
        Some(dto::ObjectPart { part_number: Some(before + 1), size, ..Default::default() })
    };
    Some(dto::GetObjectAttributesParts {
        is_truncated: Some(last < count),
        max_parts: Some(most),
        next_part_number_marker: Some(last),
        part_number_marker: Some(after),
        parts: Some((after..last).filter_map(part).collect()),
        total_parts_count: Some(count),
    })
}
