//! Refuses what s3s 0.14.1 would let through, and what this gateway would otherwise ignore.

use std::collections::HashSet;
use std::sync::{Arc, OnceLock};

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Method, Request, header};
use futures_util::StreamExt;
use s3s::S3ErrorCode;

use crate::body::{broken, text};
use crate::fault::{Fault, Outcome};

/// Longest life of a presigned link, in seconds: a week.
const LINK_LIFE: u64 = 7 * 86_400;

/// The beginnings of headers that ask for a promise that is not kept here.
const UNSUPPORTED: [(&str, &str); 6] = [
    ("x-amz-server-side-encryption-", "encryption with other keys than the vault's"),
    ("x-amz-object-lock-", "object locks"),
    ("x-amz-grant-", "access lists"),
    ("x-amz-write-offset-", "appending to objects"),
    ("x-amz-rename-", "renaming"),
    ("x-amz-if-match-", "conditions on size or time"),
];

/// The names without a value that the query of a PUT or a DELETE may have. Others name operations, and s3s takes one
/// that it does not know for a change of the object itself.
const KNOWN: [&str; 4] = ["acl", "tagging", "uploadId", "versionId"];

pub(super) fn check(head: &Parts) -> Outcome {
    let headers = &head.headers;
    let query = Vec::from_iter(form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes()));
    let values = |name: &str| Vec::from_iter(query.iter().filter(|pair| pair.0 == name).map(|pair| &*pair.1));
    let is_form =
        |value: &header::HeaderValue| value.as_bytes().to_ascii_lowercase().starts_with(b"multipart/form-data");
    if head.method == Method::POST && headers.get_all(header::CONTENT_TYPE).iter().any(is_form) {
        return Err(Fault::unsupported("uploads from forms"));
    }
    let is_known = |name: &str| KNOWN.contains(&name) || name.to_ascii_lowercase().starts_with("x-amz-");
    let names_other = query.iter().any(|(name, value)| value.is_empty() && !is_known(name));
    let lacks_part = head.method == Method::PUT && values("uploadId").len() != values("partNumber").len();
    if matches!(head.method, Method::PUT | Method::DELETE) && (lacks_part || names_other) {
        return Err(Fault::unsupported("such operation"));
    }
    let signed = match (
        text(headers, "authorization"),
        values("X-Amz-Signature").len(),
        &values("X-Amz-SignedHeaders")[..],
    ) {
        _ if !values("Signature").is_empty() => None,
        (Some(value), 0, _) => signed_headers(value),
        (None, 1, [signed]) => {
            if !matches!(values("X-Amz-Expires")[..], [life] if life.parse().is_ok_and(|life: u64| life <= LINK_LIFE)) {
                return Err(Fault::s3(
                    S3ErrorCode::AuthorizationQueryParametersError,
                    "a link lives for at most a week",
                ));
            }
            Some(*signed)
        }
        _ => None,
    };
    let signed = signed.ok_or_else(|| {
        Fault::denied("sign each request once, with a key from 'potluck serve key' and signature version 4 (s3v4)")
    })?;
    // s3s copies a header as often as the list names it.
    let mut names = HashSet::new();
    if !signed.split(';').all(|name| names.insert(name)) {
        return Err(Fault::denied("a header is signed twice"));
    }
    let scopes = values("X-Amz-Credential").into_iter().chain(text(headers, "authorization"));
    let dates = scopes.flat_map(|scope| scope.split('/').nth(1)).chain(values("X-Amz-Date"));
    // s3s panics at a sign below '0'.
    if dates.chain(text(headers, "x-amz-date")).any(|date| date.bytes().any(|byte| byte < b'0')) {
        return Err(Fault::denied("write dates like 20270131T120000Z"));
    }
    for (name, value) in headers.iter().filter(|(name, _)| name.as_str().starts_with("x-amz-") || *name == header::HOST)
    {
        // The payload's hash is a part of the signature by itself.
        let is_signed = name == "x-amz-content-sha256" || names.contains(name.as_str());
        if !is_signed || str::from_utf8(value.as_bytes()).is_err() {
            return Err(Fault::denied(format!("the header {name} is not signed")));
        }
        // It panics at this word too.
        if String::from_utf8_lossy(value.as_bytes()).split_whitespace().any(|word| word == "=?=") {
            return Err(Fault::bad(format!("the header {name} has a broken encoded word")));
        }
        let is_list = name.as_str().starts_with("x-amz-meta-") || name == "x-amz-object-attributes";
        if !is_list && headers.get_all(name).iter().count() > 1 {
            return Err(Fault::bad(format!("the header {name} is given twice")));
        }
        if let Some((_, what)) = UNSUPPORTED.iter().find(|(start, _)| name.as_str().starts_with(start)) {
            return Err(Fault::unsupported(what));
        }
    }
    if text(headers, "x-amz-acl")
        .is_some_and(|acl| !acl.is_empty() && acl != "private" && !acl.starts_with("bucket-owner-"))
    {
        return Err(Fault::unsupported("access without a key"));
    }
    match values("versionId")[..] {
        [] | ["null"] => Ok(()),
        _ => Err(no_version()),
    }
}

/// Fails XML that has a CDATA section, and notes that it has `found` one. s3s drops those, and so would delete another
/// key than the one that is named.
pub(super) fn without_cdata(xml: Body, found: Arc<OnceLock<Fault>>) -> Body {
    let mut last = [0; 3];
    Body::from_stream(xml.into_data_stream().map(move |piece| {
        let piece = piece.map_err(broken)?;
        for byte in &piece {
            last = [last[1], last[2], *byte];
            if last == *b"<![" {
                return Err(found.get_or_init(|| Fault::unsupported("CDATA sections")).clone());
            }
        }
        Ok(piece)
    }))
}

pub(super) fn no_version() -> Fault {
    Fault::s3(S3ErrorCode::InvalidArgument, "an object has only the version null")
}

/// The list in an `Authorization` header. A second one could make us and s3s read different lists.
fn signed_headers(authorization: &str) -> Option<&str> {
    let mut parts = authorization.strip_prefix("AWS4-HMAC-SHA256 ")?.split("SignedHeaders=").skip(1);
    parts.next().filter(|_| parts.next().is_none())?.split(',').next()
}

/// Checks a request that is written as an address and lines of headers.
fn check_text(text: &str) -> Option<Outcome> {
    let mut lines = text.lines();
    let request = Request::put(lines.next()?);
    let request = lines
        .filter_map(|line| line.split_once(": "))
        .take(100)
        .fold(request, |it, (name, value)| it.header(name, value));
    Some(check(&request.body(()).ok()?.into_parts().0))
}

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
            assert_eq!(checked.map_or_else(|fault| fault.status.as_u16(), |()| 200), status, "{start}{rest}");
        }
    }
}
