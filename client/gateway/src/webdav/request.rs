//! Validates and rewrites a WebDAV request before the library `dav-server` sees it.
//!
//! This bounds the work that a client can cause with XML, ranges and depths. It also extracts the modification time
//! that a client sets for a file, so that it is committed together with the file.

use std::ops::Range;
use std::time::UNIX_EPOCH;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, header};
use xmltree::Element;

use crate::body::{self, header_text};
use crate::error::{GatewayError, GatewayResult};

/// ownCloud's header for an uploaded file's modification time, which rclone sends too.
pub(super) const MTIME_HEADER: &str = "x-oc-mtime";

/// The property in which Windows Explorer sets a file's modification time.
const WINDOWS_MTIME_PROPERTY: &str = "Win32LastModifiedTime";

/// Most bytes and tags in a request's XML. The parser recurses for each level of nesting.
const MAX_XML_LEN: usize = 64 << 10;
const MAX_XML_TAGS: usize = 400;

/// The PROPFIND body that replaces Windows Explorer's. Explorer asks for all properties, but reads only a megabyte of
/// the response.
const EXPLORER_PROPFIND: &str = r#"<D:propfind xmlns:D="DAV:" xmlns:Z="urn:schemas-microsoft-com:"><D:prop><D:resourcetype/>
    <D:getcontentlength/><D:getlastmodified/><Z:Win32FileAttributes/></D:prop></D:propfind>"#;

/// A request's body, ready to be passed to `dav-server`.
pub(super) struct PreparedBody {
    pub(super) body: Body,
    /// The modification time that the client sets with this request, if any.
    pub(super) mtime_ns: Option<i64>,
}

/// Prepares a request's body. That of a PUT is a file, and stays a stream. Any other is XML, which is read and checked.
pub(super) async fn prepare_body(head: &mut Parts, body: Body) -> GatewayResult<PreparedBody> {
    let mtime_ns = header_text(&head.headers, MTIME_HEADER).and_then(parse_mtime);
    // `dav-server` would refuse the request for a time that has a fraction or lies before 1970.
    head.headers.remove(MTIME_HEADER);
    head.headers.remove("x-oc-ctime");
    if head.method == "PUT" {
        return Ok(PreparedBody { body, mtime_ns });
    }

    let xml = axum::body::to_bytes(body, MAX_XML_LEN).await.map_err(body::incomplete_body)?;
    check_xml(&xml)?;
    let mtime_ns = if head.method == "PROPPATCH" { parse_windows_mtime(&xml) } else { None };

    // "MiniRedir" is the WebDAV client of Windows Explorer.
    let is_explorer = header_text(&head.headers, "user-agent").is_some_and(|name| name.contains("MiniRedir"));
    let lists_all_properties =
        head.method == "PROPFIND" && xml.is_empty() && header_text(&head.headers, "depth") != Some("0");
    let body = if is_explorer && lists_all_properties { EXPLORER_PROPFIND.into() } else { xml.into() };
    Ok(PreparedBody { body, mtime_ns })
}

/// Rewrites the `Range` header to at most one valid range, and returns the end of that range. `file_size` is `None`
/// unless the request is for an existing file.
pub(super) fn sanitize_range(head: &mut Parts, file_size: Option<u64>) -> GatewayResult<Option<u64>> {
    let is_download = head.method == "GET" || head.method == "HEAD";
    let range = match file_size {
        Some(size) if is_download && size > 0 => requested_range(&head.headers, size)?,
        _ => None,
    };
    head.headers.remove(header::RANGE);
    let Some(range) = range else { return Ok(None) };
    if let Ok(value) = format!("bytes={}-{}", range.start, range.end - 1).parse() {
        head.headers.insert(header::RANGE, value);
    }
    Ok(Some(range.end))
}

/// Returns the byte range that a download asks for, if any.
fn requested_range(headers: &HeaderMap, file_size: u64) -> GatewayResult<Option<Range<u64>>> {
    match body::range(headers, file_size) {
        // With `If-Range`, the range may be meant for an older, longer version. The client then gets the whole file.
        Err(_) if headers.contains_key(header::IF_RANGE) => Ok(None),
        range => range,
    }
}

/// Limits how deep a listing goes, and refuses to delete a folder without its contents. `file_size` is `None` unless
/// the request is for an existing file.
pub(super) fn sanitize_depth(head: &mut Parts, file_size: Option<u64>) -> GatewayResult {
    let headers = &mut head.headers;
    if head.method == "PROPFIND" {
        headers.entry("depth").or_insert(HeaderValue::from_static("1"));
    }
    let has_depth_zero = headers.get("depth").is_some_and(|depth| depth == "0");
    if head.method == "DELETE" && file_size.is_none() && has_depth_zero {
        return Err(GatewayError::bad_request("a folder is deleted with all that it has, or not at all"));
    }
    Ok(())
}

/// Refuses XML that is not safe to parse.
fn check_xml(xml: &[u8]) -> GatewayResult {
    let tag_count = xml.iter().filter(|byte| **byte == b'<').count();
    if tag_count > MAX_XML_TAGS || contains(xml, b"\0") || contains(xml, b"<!DOCTYPE") {
        return Err(GatewayError::bad_request("send short XML in UTF-8, without a DOCTYPE"));
    }
    Ok(())
}

/// Parses seconds since 1970, ignoring a fraction, and returns nanoseconds.
fn parse_mtime(text: &str) -> Option<i64> {
    text.split('.').next()?.parse::<i64>().ok()?.checked_mul(1_000_000_000)
}

/// Returns the modification time, in nanoseconds, that Explorer sets in a PROPPATCH. `xml` must have passed
/// `check_xml`.
fn parse_windows_mtime(xml: &[u8]) -> Option<i64> {
    if !contains(xml, WINDOWS_MTIME_PROPERTY.as_bytes()) {
        return None;
    }
    let update = Element::parse(xml).ok()?;
    let date = update.get_child("set")?.get_child("prop")?.get_child(WINDOWS_MTIME_PROPERTY)?.get_text()?;
    httpdate::parse_http_date(&date).ok()?.duration_since(UNIX_EPOCH).ok()?.as_nanos().try_into().ok()
}

fn contains(haystack: &[u8], needle: &[u8]) -> bool {
    haystack.windows(needle.len()).any(|window| window == needle)
}

/// For the fuzzer: runs the parsers of the WebDAV front end.
pub(crate) fn check_parser(bytes: &[u8]) {
    if check_xml(bytes).is_ok() {
        parse_windows_mtime(bytes);
    }
    parse_mtime(&String::from_utf8_lossy(bytes));
}
