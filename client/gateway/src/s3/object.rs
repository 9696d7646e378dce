//! Translates between HTTP headers and an S3 object: its stored metadata and tags, conditional requests, and the
//! response headers of GET and HEAD.
//!
//! An object's headers are stored as *notes*: string attributes of its file, each named like its header.
//! An *ETag* identifies a version of an object's contents, whereas *tags* are name-value pairs that a client attaches.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::SystemTime;

use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};
use potluck_engine::Reader;
use potluck_engine::session::objects::ObjectNotes;
use s3s::{S3Error, S3ErrorCode, S3Result};

use super::bucket::{Bucket, ETAG, FileSource, Object};
use super::checksums::CHECKSUM_PREFIX;
use crate::body::{self, header_text};
use crate::error::{GatewayError, GatewayResult};
use crate::store::modified_time;

/// The notes with an object's tags, and with the sizes of its parts. The sizes are run-length encoded: `5242880x3 17x1`
/// means three parts of 5 MiB and one of 17 bytes.
pub(super) const TAGS_HEADER: &str = "x-amz-tagging";
pub(super) const PART_SIZES_NOTE: &str = "parts";

/// Most bytes of an object's headers. S3 allows 2 KiB of the user's own.
const METADATA_LIMIT: usize = 4 << 10;

/// S3's limits on an object's tags. The lengths count characters.
const MAX_TAGS: usize = 10;
const MAX_TAG_NAME_LEN: usize = 128;
const MAX_TAG_VALUE_LEN: usize = 256;

/// Whether a header is stored with an object.
pub(super) fn is_metadata(name: &str) -> bool {
    matches!(name.strip_prefix("content-"), Some("type" | "encoding" | "language" | "disposition"))
        || matches!(name, "cache-control" | "expires")
        || name.starts_with("x-amz-meta-")
}

/// Extracts the metadata and tags that a request sets, as notes.
pub(super) fn metadata(headers: &HeaderMap) -> GatewayResult<ObjectNotes> {
    let mut notes = ObjectNotes::new();
    for name in headers.keys().filter(|name| is_metadata(name.as_str())) {
        let values = headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
        notes.insert(name.to_string(), Vec::from_iter(values).join(","));
    }
    // `aws-chunked` describes only this transfer, so it is not stored.
    if let Some((name, encodings)) = notes.remove_entry("content-encoding") {
        let encodings =
            Vec::from_iter(encodings.split(',').filter(|encoding| encoding.trim() != "aws-chunked")).join(",");
        if !encodings.is_empty() {
            notes.insert(name, encodings.trim().into());
        }
    }
    if notes.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>() > METADATA_LIMIT {
        return Err(GatewayError::s3(S3ErrorCode::MetadataTooLarge, "an object has at most 4 KiB of headers"));
    }
    if let Some(tags) = header_text(headers, TAGS_HEADER)
        && !parse_tags(tags)?.is_empty()
    {
        notes.insert(TAGS_HEADER.into(), tags.into());
    }
    Ok(notes)
}

/// Parses and validates tags in URL query form.
pub(super) fn parse_tags(text: &str) -> GatewayResult<BTreeMap<String, String>> {
    let mut tags = BTreeMap::new();
    for (name, value) in form_urlencoded::parse(text.as_bytes()).into_owned() {
        let is_within_limits = (1..=MAX_TAG_NAME_LEN).contains(&name.chars().count())
            && value.chars().count() <= MAX_TAG_VALUE_LEN
            && tags.len() < MAX_TAGS;
        let is_duplicate = tags.insert(name, value).is_some();
        if !is_within_limits || is_duplicate {
            return Err(GatewayError::s3(
                S3ErrorCode::InvalidTag,
                "there are up to 10 different tags, of 128 and 256 letters",
            ));
        }
    }
    Ok(tags)
}

/// Converts the notes whose names `is_wanted` accepts to headers, and quotes the ETag. It also serves for any other
/// map of header names to values.
pub(super) fn notes_to_headers(notes: &ObjectNotes, is_wanted: impl Fn(&str) -> bool) -> HeaderMap {
    let header = |(name, value): (&String, &String)| {
        let value = if name == ETAG { format!("\"{value}\"") } else { value.clone() };
        Some((HeaderName::try_from(name).ok()?, HeaderValue::try_from(value).ok()?))
    };
    notes.iter().filter(|(name, _)| is_wanted(name)).filter_map(header).collect()
}

/// Returns whether the object's ETag is in this list from an `If-Match` or similar header.
pub(super) fn etag_matches(object: &Object, etag_list: &str) -> bool {
    etag_list.split(',').map(str::trim).any(|etag| {
        let bare_etag = etag.trim_start_matches("W/").trim_matches('"');
        etag == "*" || Some(bare_etag) == object.note(ETAG)
    })
}

/// Checks the preconditions of a write against the existing object.
pub(super) fn check_write_preconditions(headers: &HeaderMap, existing: Option<&Object>) -> GatewayResult {
    match existing {
        Some(object) => Conditions::on_target(headers).require_all(object),
        None if headers.contains_key("if-match") => Err(GatewayError::not_found()),
        None => Ok(()),
    }
}

/// A request's conditional headers, such as `If-Match`.
pub(super) struct Conditions<'a> {
    headers: &'a HeaderMap,
    header_prefix: &'static str,
}

impl<'a> Conditions<'a> {
    /// The conditions on the object that the request addresses.
    fn on_target(headers: &'a HeaderMap) -> Self {
        Self { headers, header_prefix: "" }
    }

    /// The conditions on the source of a copy, such as `x-amz-copy-source-if-match`.
    pub(super) fn on_copy_source(headers: &'a HeaderMap) -> Self {
        Self { headers, header_prefix: "x-amz-copy-source-" }
    }

    /// Fails unless the object meets all conditions.
    pub(super) fn require_all(&self, object: &Object) -> GatewayResult {
        self.require_match(object)?;
        if self.client_has_current_version(object) { Err(GatewayError::precondition_failed()) } else { Ok(()) }
    }

    /// Fails if `If-Match` or, without that header, `If-Unmodified-Since` is not met.
    fn require_match(&self, object: &Object) -> GatewayResult {
        let is_met = match self.header("if-match") {
            Some(etag_list) => etag_matches(object, etag_list),
            None => self.date("if-unmodified-since").is_none_or(|date| modified_time(&object.entry) <= date),
        };
        if is_met { Ok(()) } else { Err(GatewayError::precondition_failed()) }
    }

    /// Returns whether `If-None-Match` or, without that header, `If-Modified-Since` describes this object.
    fn client_has_current_version(&self, object: &Object) -> bool {
        match self.header("if-none-match") {
            Some(etag_list) => etag_matches(object, etag_list),
            None => self.date("if-modified-since").is_some_and(|date| modified_time(&object.entry) <= date),
        }
    }

    fn header(&self, name: &str) -> Option<&'a str> {
        header_text(self.headers, &format!("{}{name}", self.header_prefix))
    }

    fn date(&self, header_name: &str) -> Option<SystemTime> {
        httpdate::parse_http_date(self.header(header_name)?).ok()
    }
}

/// Returns the number of parts of a multipart object, from the suffix of its ETag.
pub(super) fn part_count(object: &Object) -> Option<&str> {
    Some(object.note(ETAG)?.split_once('-')?.1)
}

/// Returns the byte range of a part, given the value stored under `PART_SIZES_NOTE`. Part numbers start at 1.
pub(super) fn part_range(part_sizes: &str, part_number: u64) -> Option<Range<u64>> {
    let mut start = 0u64;
    let mut parts_to_skip = part_number.checked_sub(1)?;
    for run in part_sizes.split(' ') {
        let (size, count) = run.split_once('x')?;
        let size: u64 = size.parse().ok()?;
        let count: u64 = count.parse().ok()?;
        start = start.checked_add(size.checked_mul(count.min(parts_to_skip))?)?;
        if parts_to_skip < count {
            return Some(start..start.checked_add(size)?);
        }
        parts_to_skip -= count;
    }
    None
}

/// An object that is ready to be sent: the range to read, and the response headers.
pub(super) struct OpenedObject {
    /// The state of the vault in which the object was found.
    pub(super) view: Reader,
    pub(super) object: Object,
    pub(super) range: Range<u64>,
    pub(super) headers: HeaderMap,
}

/// Looks up an object for GET or HEAD, and evaluates the request's conditions, range and part number.
pub(super) async fn open(
    bucket: &Bucket,
    key: &str,
    part_number: Option<i32>,
    uri: &Uri,
    request_headers: &HeaderMap,
) -> S3Result<OpenedObject> {
    let view = bucket.caller.objects().view().await.map_err(GatewayError::from)?;
    let object = bucket.get(FileSource::Committed(&view), key).await?;

    let conditions = Conditions::on_target(request_headers);
    conditions.require_match(&object)?;
    if conditions.client_has_current_version(&object) {
        return Err(not_modified(&object));
    }

    let partial_range = select_range(&object, part_number, request_headers)?;
    let mut response_headers = stored_headers(&object);
    add_range_headers(&mut response_headers, partial_range.as_ref(), object.entry.size);
    if part_number.is_some()
        && partial_range.is_some()
        && let Some(count) = part_count(&object)
    {
        response_headers.insert("x-amz-mp-parts-count".into(), count.into());
    }
    apply_query_overrides(&mut response_headers, uri);

    // The stored checksums cover the whole object, so they are useless for a range.
    let sends_checksums = partial_range.is_none() && request_headers.contains_key("x-amz-checksum-mode");
    let headers = notes_to_headers(&response_headers, |name| sends_checksums || !name.starts_with(CHECKSUM_PREFIX));
    let range = partial_range.unwrap_or(0..object.entry.size);
    Ok(OpenedObject { view, object, range, headers })
}

/// Returns the byte range that a request selects by its part number or its `Range` header; `None` for the whole object.
fn select_range(object: &Object, part_number: Option<i32>, headers: &HeaderMap) -> GatewayResult<Option<Range<u64>>> {
    let Some(part_number) = part_number else {
        // A client whose `If-Range` names another version gets the whole object.
        let is_outdated = header_text(headers, "if-range")
            .is_some_and(|version| version != last_modified(object) && !etag_matches(object, version));
        return if is_outdated { Ok(None) } else { body::range(headers, object.entry.size) };
    };
    let no_such_part = || GatewayError::s3(S3ErrorCode::InvalidPart, "no such part is known");
    match object.note(PART_SIZES_NOTE) {
        Some(part_sizes) => {
            let range = u64::try_from(part_number).ok().and_then(|number| part_range(part_sizes, number));
            Ok(Some(range.ok_or_else(no_such_part)?))
        }
        // An object that was not uploaded in parts is its own first part.
        None if part_number == 1 => Ok(None),
        None => Err(no_such_part()),
    }
}

fn last_modified(object: &Object) -> String {
    httpdate::fmt_http_date(modified_time(&object.entry))
}

/// Returns the response 304, which `s3s` treats as an error.
fn not_modified(object: &Object) -> S3Error {
    let mut error = S3Error::new(S3ErrorCode::NotModified);
    error.set_status_code(StatusCode::NOT_MODIFIED);
    error.set_headers(notes_to_headers(&stored_headers(object), |name| {
        matches!(name, ETAG | "last-modified" | "cache-control")
    }));
    error
}

/// Returns the response headers that describe the object itself, whatever the request.
fn stored_headers(object: &Object) -> BTreeMap<String, String> {
    let mut headers = object.notes.clone();
    headers.retain(|name, _| is_metadata(name) || name == ETAG || name.starts_with(CHECKSUM_PREFIX));
    headers.insert("last-modified".into(), last_modified(object));
    headers.entry("content-type".into()).or_insert_with(|| "application/octet-stream".into());
    if let Some(tags) = object.note(TAGS_HEADER)
        && let Ok(tags) = parse_tags(tags)
    {
        headers.insert(format!("{TAGS_HEADER}-count"), tags.len().to_string());
    }
    headers
}

/// Adds the headers that say which bytes the response has. A `range` of `None` is the whole object.
fn add_range_headers(headers: &mut BTreeMap<String, String>, range: Option<&Range<u64>>, object_size: u64) {
    if let Some(range) = range
        && !range.is_empty()
    {
        headers.insert("content-range".into(), body::content_range(range, object_size));
    }
    let content_len = range.map_or(object_size, |range| range.end - range.start);
    headers.insert("content-length".into(), content_len.to_string());
    headers.insert("accept-ranges".into(), "bytes".into());
}

/// Lets query parameters such as `response-content-type` override the stored headers.
fn apply_query_overrides(headers: &mut BTreeMap<String, String>, uri: &Uri) {
    for (parameter, value) in form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()) {
        if let Some(name) = parameter.strip_prefix("response-")
            && is_metadata(name)
        {
            headers.insert(name.into(), value.into());
        }
    }
}
