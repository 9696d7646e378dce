//! Translates between HTTP headers and an S3 object: its stored metadata and tags, conditional requests, and the
//! response headers of GET and HEAD.
//!
//! An object's headers are stored as *notes*: string attributes of its file, each named like its header.

use std::collections::BTreeMap;
use std::ops::Range;

use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};
use potluck_engine::Reader;
use potluck_engine::session::objects::ObjectNotes;
use s3s::{S3Error, S3ErrorCode, S3Result};

use super::bucket::{Bucket, ETAG, FileSource, Object};
use super::checksums::CHECKSUM;
use crate::body::{self, text};
use crate::caller::modified;
use crate::error::{GatewayError, GatewayResult};

/// The notes with an object's tags, and with the sizes of its parts. The sizes are run-length encoded: `5242880x3 17x1`
/// means three parts of 5 MiB and one of 17 bytes.
pub(super) const TAGS: &str = "x-amz-tagging";
pub(super) const PARTS: &str = "parts";

/// Most bytes of an object's headers. S3 allows 2 KiB of the user's own.
const METADATA_LIMIT: usize = 4 << 10;

/// Whether a header is stored with an object.
pub(super) fn is_metadata(name: &str) -> bool {
    matches!(name.strip_prefix("content-"), Some("type" | "encoding" | "language" | "disposition"))
        || matches!(name, "cache-control" | "expires")
        || name.starts_with("x-amz-meta-")
}

/// Extracts the metadata and tags that a request sets, as notes.
pub(super) fn metadata(headers: &HeaderMap) -> GatewayResult<ObjectNotes> {
    let joined =
        |name| Vec::from_iter(headers.get_all(name).iter().map(|it| String::from_utf8_lossy(it.as_bytes()))).join(",");
    let mut notes = ObjectNotes::from_iter(
        headers.keys().filter(|name| is_metadata(name.as_str())).map(|name| (name.to_string(), joined(name))),
    );
    // `aws-chunked` describes only this transfer, so it is not stored.
    if let Some((name, value)) = notes.remove_entry("content-encoding") {
        let value = Vec::from_iter(value.split(',').filter(|it| it.trim() != "aws-chunked")).join(",");
        if !value.is_empty() {
            notes.insert(name, value.trim().into());
        }
    }
    if notes.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>() > METADATA_LIMIT {
        return Err(GatewayError::s3(S3ErrorCode::MetadataTooLarge, "an object has at most 4 KiB of headers"));
    }
    if let Some(tags) = text(headers, TAGS)
        && !parse_tags(tags)?.is_empty()
    {
        notes.insert(TAGS.into(), tags.into());
    }
    Ok(notes)
}

/// Parses and validates tags in URL query form.
pub(super) fn parse_tags(text: &str) -> GatewayResult<BTreeMap<String, String>> {
    let mut tags = BTreeMap::new();
    for (name, value) in form_urlencoded::parse(text.as_bytes()).into_owned() {
        let fits = (1..=128).contains(&name.chars().count()) && value.chars().count() <= 256 && tags.len() < 10;
        if !fits || tags.insert(name, value).is_some() {
            return Err(GatewayError::s3(
                S3ErrorCode::InvalidTag,
                "there are up to 10 different tags, of 128 and 256 letters",
            ));
        }
    }
    Ok(tags)
}

/// Converts the notes with the `wanted` names to headers.
pub(super) fn headers_of(notes: &ObjectNotes, wanted: impl Fn(&str) -> bool) -> HeaderMap {
    let header = |(name, value): (&String, &String)| {
        let value = if name == ETAG { format!("\"{value}\"") } else { value.clone() };
        Some((HeaderName::try_from(name).ok()?, HeaderValue::try_from(value).ok()?))
    };
    notes.iter().filter(|(name, _)| wanted(name)).filter_map(header).collect()
}

/// Returns whether the object's ETag is in this list from an `If-Match` or similar header.
pub(super) fn etag_matches(object: &Object, tags: &str) -> bool {
    tags.split(',').any(|tag| {
        tag.trim() == "*" || Some(tag.trim().trim_start_matches("W/").trim_matches('"')) == object.note(ETAG)
    })
}

/// Checks the preconditions of a write against the existing object.
pub(super) fn may_replace(headers: &HeaderMap, old: Option<&Object>) -> GatewayResult {
    match old {
        None if headers.contains_key("if-match") => Err(GatewayError::missing()),
        Some(old) if !check_conditions(headers, "", old)? => Err(GatewayError::precondition_failed()),
        _ => Ok(()),
    }
}

/// Evaluates the conditional headers whose names begin with `start`. Fails if `If-Match` or `If-Unmodified-Since` is
/// not met, and returns false if `If-None-Match` or `If-Modified-Since` shows that the client has this version.
pub(super) fn check_conditions(headers: &HeaderMap, start: &str, object: &Object) -> GatewayResult<bool> {
    let value = |name| text(headers, &format!("{start}if-{name}"));
    // Whether the client has this version, judged by the ETag header `tags` or, without that, by the header `date`.
    let is_same = |tags, date| {
        let by_date = || Some(modified(&object.entry) <= httpdate::parse_http_date(value(date)?).ok()?);
        value(tags).map(|tags| etag_matches(object, tags)).or_else(by_date)
    };
    match is_same("match", "unmodified-since") {
        Some(false) => Err(GatewayError::precondition_failed()),
        _ => Ok(is_same("none-match", "modified-since") != Some(true)),
    }
}

/// Returns the number of parts of a multipart object, from the suffix of its ETag.
pub(super) fn part_count(object: &Object) -> Option<&str> {
    Some(object.note(ETAG)?.split_once('-')?.1)
}

/// Returns the byte range of the part with this number, given the value of the `PARTS` note.
pub(super) fn part_range(parts: &str, number: u64) -> Option<Range<u64>> {
    let mut start = 0u64;
    let mut before = number.checked_sub(1)?;
    for run in parts.split(' ') {
        let (size, count) = run.split_once('x')?;
        let size: u64 = size.parse().ok()?;
        let count: u64 = count.parse().ok()?;
        start = start.checked_add(size.checked_mul(count.min(before))?)?;
        match before.checked_sub(count) {
            Some(rest) => before = rest,
            None => return Some(start..start.checked_add(size)?),
        }
    }
    None
}

/// An object that is ready to be sent: the range to read, and the response headers.
pub(super) struct OpenedObject {
    pub(super) view: Reader,
    pub(super) object: Object,
    pub(super) range: Range<u64>,
    pub(super) headers: HeaderMap,
}

/// Looks up an object for GET or HEAD, and evaluates the request's conditions, range and part number.
pub(super) async fn open(
    bucket: &Bucket,
    key: &str,
    part: Option<i32>,
    uri: &Uri,
    request_headers: &HeaderMap,
) -> S3Result<OpenedObject> {
    let view = bucket.caller.objects().view().await.map_err(GatewayError::from)?;
    let object = bucket.get(FileSource::Committed(&view), key).await?;
    let size = object.entry.size;
    let mut notes = object.notes.clone();
    let time = httpdate::fmt_http_date(modified(&object.entry));
    notes.retain(|name, _| is_metadata(name) || name == ETAG || name.starts_with(CHECKSUM));
    notes.insert("last-modified".into(), time.clone());

    if !check_conditions(request_headers, "", &object)? {
        let mut error = S3Error::new(S3ErrorCode::NotModified);
        error.set_status_code(StatusCode::NOT_MODIFIED);
        error.set_headers(headers_of(&notes, |name| matches!(name, ETAG | "last-modified" | "cache-control")));
        return Err(error);
    }

    // `None` means the whole object. That is also the answer to an outdated `If-Range`, and to part 1 of a plain
    // object.
    let range = match (part, object.note(PARTS)) {
        (None, _) if text(request_headers, "if-range").is_some_and(|it| it != time && !etag_matches(&object, it)) => {
            None
        }
        (None, _) => body::range(request_headers, size)?,
        (Some(1), None) => None,
        (Some(number), parts) => {
            notes.extend(part_count(&object).map(|count| ("x-amz-mp-parts-count".into(), count.into())));
            let range = parts.zip(number.try_into().ok()).and_then(|(parts, number)| part_range(parts, number));
            Some(range.ok_or_else(|| GatewayError::s3(S3ErrorCode::InvalidPart, "no such part is known"))?)
        }
    };

    let has_sums = range.is_none() && request_headers.contains_key("x-amz-checksum-mode");
    if let Some(range) = &range
        && !range.is_empty()
    {
        notes.insert("content-range".into(), body::content_range(range, size));
    }
    let range = range.unwrap_or(0..size);
    notes.insert("content-length".into(), (range.end - range.start).to_string());
    notes.insert("accept-ranges".into(), "bytes".into());
    notes.entry("content-type".into()).or_insert_with(|| "application/octet-stream".into());
    if let Some(tags) = object.note(TAGS)
        && let Ok(tags) = parse_tags(tags)
    {
        notes.insert(format!("{TAGS}-count"), tags.len().to_string());
    }

    // Query parameters such as `response-content-type` override the stored headers.
    let query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    notes.extend(query.filter_map(|(name, value)| {
        Some((name.strip_prefix("response-").filter(|name| is_metadata(name))?.into(), value.into()))
    }));
    Ok(OpenedObject {
        headers: headers_of(&notes, |name| has_sums || !name.starts_with(CHECKSUM)),
        view,
        object,
        range,
    })
}
