//! Validates an S3 request before the library `s3s` parses it and verifies its signature. It refuses requests that
//! are malformed or ambiguous, and requests for features that this gateway would otherwise silently ignore.

use std::collections::HashSet;
use std::sync::{Arc, OnceLock};

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Method, Request, header};
use futures_util::StreamExt;
use s3s::S3ErrorCode;

use crate::body::{header_text, incomplete_body};
use crate::error::{GatewayError, GatewayResult};

/// The longest validity of a presigned URL, in seconds: a week.
const MAX_PRESIGNED_SECS: u64 = 7 * 86_400;

/// The prefixes of headers that request an unsupported feature, each with the feature's name for the error message.
const UNSUPPORTED: [(&str, &str); 6] = [
    ("x-amz-server-side-encryption-", "encryption with other keys than the vault's"),
    ("x-amz-object-lock-", "object locks"),
    ("x-amz-grant-", "access lists"),
    ("x-amz-write-offset-", "appending to objects"),
    ("x-amz-rename-", "renaming"),
    ("x-amz-if-match-", "conditions on size or time"),
];

/// The valueless query parameters that a PUT or DELETE may have. Any other names an operation, and `s3s` would treat an
/// unknown operation as a write or delete of the object itself.
const KNOWN_PARAMETERS: [&str; 4] = ["acl", "tagging", "uploadId", "versionId"];

/// A request's decoded query parameters.
struct QueryParameters<'a>(Vec<(std::borrow::Cow<'a, str>, std::borrow::Cow<'a, str>)>);

impl QueryParameters<'_> {
    fn values(&self, name: &str) -> Vec<&str> {
        self.0.iter().filter(|(other, _)| other == name).map(|(_, value)| &**value).collect()
    }
}

/// Fails unless the request is for a supported operation, and is signed unambiguously.
pub(super) fn check(head: &Parts) -> GatewayResult {
    let headers = &head.headers;
    let query = QueryParameters(form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes()).collect());
    check_operation(head, &query)?;
    let signed = signed_header_names(headers, &query)?;
    check_dates(headers, &query)?;
    check_headers(headers, &signed)?;
    match query.values("versionId")[..] {
        [] | ["null"] => Ok(()),
        _ => Err(no_version()),
    }
}

/// Refuses uploads from HTML forms, and a PUT or DELETE that `s3s` would mistake for one of the object itself.
fn check_operation(head: &Parts, query: &QueryParameters<'_>) -> GatewayResult {
    let headers = &head.headers;
    let is_form =
        |value: &header::HeaderValue| value.as_bytes().to_ascii_lowercase().starts_with(b"multipart/form-data");
    if head.method == Method::POST && headers.get_all(header::CONTENT_TYPE).iter().any(is_form) {
        return Err(GatewayError::unsupported("uploads from forms"));
    }
    let is_known = |name: &str| KNOWN_PARAMETERS.contains(&name) || name.to_ascii_lowercase().starts_with("x-amz-");
    let has_unknown_operation = query.0.iter().any(|(name, value)| value.is_empty() && !is_known(name));
    // The upload of a part needs both parameters.
    let is_incomplete_part_upload =
        head.method == Method::PUT && query.values("uploadId").len() != query.values("partNumber").len();
    if matches!(head.method, Method::PUT | Method::DELETE) && (is_incomplete_part_upload || has_unknown_operation) {
        return Err(GatewayError::unsupported("such operation"));
    }
    Ok(())
}

/// Returns the names of the signed headers. The request must have exactly one version 4 signature, either in its
/// `Authorization` header or in its query.
fn signed_header_names<'a>(
    headers: &'a header::HeaderMap,
    query: &'a QueryParameters<'_>,
) -> GatewayResult<HashSet<&'a str>> {
    let has_version_2_signature = !query.values("Signature").is_empty();
    let query_signature_count = query.values("X-Amz-Signature").len();
    let query_header_lists = query.values("X-Amz-SignedHeaders");
    let header_list = match header_text(headers, "authorization") {
        _ if has_version_2_signature => None,
        Some(authorization) if query_signature_count == 0 => parse_signed_header_list(authorization),
        // A presigned URL.
        None if query_signature_count == 1 && query_header_lists.len() == 1 => {
            check_presigned_lifetime(query)?;
            Some(query_header_lists[0])
        }
        _ => None,
    };
    let header_list = header_list.ok_or_else(|| {
        GatewayError::denied(
            "sign each request once, with a key from 'potluck serve key' and signature version 4 (s3v4)",
        )
    })?;
    // Refuse repeated names, because `s3s` copies a header into memory as often as the list names it.
    let mut names = HashSet::new();
    if !header_list.split(';').all(|name| names.insert(name)) {
        return Err(GatewayError::denied("a header is signed twice"));
    }
    Ok(names)
}

/// Fails unless a presigned URL states one lifetime, of at most `MAX_PRESIGNED_SECS`.
fn check_presigned_lifetime(query: &QueryParameters<'_>) -> GatewayResult {
    match query.values("X-Amz-Expires")[..] {
        [lifetime] if lifetime.parse::<u64>().is_ok_and(|secs| secs <= MAX_PRESIGNED_SECS) => Ok(()),
        _ => Err(GatewayError::s3(S3ErrorCode::AuthorizationQueryParametersError, "a link lives for at most a week")),
    }
}

/// Refuses dates with a character that sorts before the digit `0` in ASCII, at which `s3s` panics.
fn check_dates(headers: &header::HeaderMap, query: &QueryParameters<'_>) -> GatewayResult {
    // A credential has the form `KEY_ID/DATE/REGION/…`.
    let credentials = query.values("X-Amz-Credential").into_iter().chain(header_text(headers, "authorization"));
    let dates = credentials.flat_map(|credential| credential.split('/').nth(1)).chain(query.values("X-Amz-Date"));
    if dates.chain(header_text(headers, "x-amz-date")).any(|date| date.bytes().any(|byte| byte < b'0')) {
        return Err(GatewayError::denied("write dates like 20270131T120000Z"));
    }
    Ok(())
}

/// Checks that `Host` and all `x-amz-` headers are signed, well formed, and supported.
fn check_headers(headers: &header::HeaderMap, signed_names: &HashSet<&str>) -> GatewayResult {
    for (name, value) in headers.iter().filter(|(name, _)| name.as_str().starts_with("x-amz-") || *name == header::HOST)
    {
        // The payload's hash is a part of the signature by itself.
        let is_signed = name == "x-amz-content-sha256" || signed_names.contains(name.as_str());
        if !is_signed || str::from_utf8(value.as_bytes()).is_err() {
            return Err(GatewayError::denied(format!("the header {name} is not signed")));
        }
        // s3s panics at this malformed RFC 2047 word.
        if String::from_utf8_lossy(value.as_bytes()).split_whitespace().any(|word| word == "=?=") {
            return Err(GatewayError::bad_request(format!("the header {name} has a broken encoded word")));
        }
        let is_list = name.as_str().starts_with("x-amz-meta-") || name == "x-amz-object-attributes";
        if !is_list && headers.get_all(name).iter().count() > 1 {
            return Err(GatewayError::bad_request(format!("the header {name} is given twice")));
        }
        if let Some((_, what)) = UNSUPPORTED.iter().find(|(start, _)| name.as_str().starts_with(start)) {
            return Err(GatewayError::unsupported(what));
        }
    }
    let acl = header_text(headers, "x-amz-acl").unwrap_or_default();
    let grants_only_to_owner = acl.is_empty() || acl == "private" || acl.starts_with("bucket-owner-");
    if !grants_only_to_owner {
        return Err(GatewayError::unsupported("access without a key"));
    }
    Ok(())
}

/// Wraps an XML body so that it fails at a CDATA section, and stores that error in `found`. `s3s` drops such sections,
/// and so would delete a different key from the one that was named.
pub(super) fn without_cdata(xml: Body, found: Arc<OnceLock<GatewayError>>) -> Body {
    let mut last_bytes = [0; 3];
    Body::from_stream(xml.into_data_stream().map(move |buffer| {
        let buffer = buffer.map_err(incomplete_body)?;
        for byte in &buffer {
            last_bytes = [last_bytes[1], last_bytes[2], *byte];
            if last_bytes == *b"<![" {
                return Err(found.get_or_init(|| GatewayError::unsupported("CDATA sections")).clone());
            }
        }
        Ok(buffer)
    }))
}

pub(super) fn no_version() -> GatewayError {
    GatewayError::s3(S3ErrorCode::InvalidArgument, "an object has only the version null")
}

/// Extracts the `SignedHeaders` list from an `Authorization` header. A second list is refused, since `s3s` might read
/// the other one.
fn parse_signed_header_list(authorization: &str) -> Option<&str> {
    let (_, rest) = authorization.strip_prefix("AWS4-HMAC-SHA256 ")?.split_once("SignedHeaders=")?;
    if rest.contains("SignedHeaders=") {
        return None;
    }
    rest.split(',').next()
}

/// For tests and fuzzing: checks a PUT request that is written as a URI followed by header lines.
fn check_text(text: &str) -> Option<GatewayResult> {
    let mut lines = text.lines();
    let request = Request::put(lines.next()?);
    let request = lines
        .filter_map(|line| line.split_once(": "))
        .take(100)
        .fold(request, |builder, (name, value)| builder.header(name, value));
    Some(check(&request.body(()).ok()?.into_parts().0))
}

/// For the fuzzer: validates the request that `text` describes.
pub(super) fn check_parser(text: &str) {
    check_text(text);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_signed_once_and_wholly_passes() {
        let link = "/b/k?X-Amz-Signature=0&X-Amz-SignedHeaders=host&X-Amz-Expires=604800";
        let signed = "/b/k\nauthorization: AWS4-HMAC-SHA256 Credential=c, SignedHeaders=host;x-amz-date, Signature=0";
        for (start, rest, status) in [
            (link, "", 200),
            (link, "0", 400),
            (link, "&Signature=0", 403),
            (link, "&X-Amz-SignedHeaders=x-amz-copy-source", 403),
            (link, "\nx-amz-copy-source: /b/secret", 403),
            (link, "&versionId=3", 400),
            (signed, "\nx-amz-date: 1", 200),
            (signed, "\nx-amz-meta-a: 1", 403),
            (signed, " SignedHeaders=host", 403),
            (link, "&encryption", 501),
            (link, "&uploadId=1", 501),
            (link, "&X-Amz-Date=2026-1-1T000000Z", 403),
            (signed, "\nx-amz-date: 2026-1-1T000000Z", 403),
            ("/b/k\nauthorization: AWS4-HMAC-SHA256 SignedHeaders=host;x-amz-meta-a,", "\nx-amz-meta-a: =?=", 400),
            ("/b/k\nauthorization: AWS4-HMAC-SHA256 SignedHeaders=host;host,", "", 403),
            ("/b/k", "\nauthorization: AWS id:signature", 403),
            ("/b/k", "", 403),
        ] {
            let checked = check_text(&format!("{start}{rest}\nhost: h")).unwrap();
            assert_eq!(checked.map_or_else(|error| error.status.as_u16(), |()| 200), status, "{start}{rest}");
        }
    }
}
