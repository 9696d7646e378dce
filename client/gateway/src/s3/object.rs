//! An object's headers, tags and conditions, and reading it.

use std::collections::BTreeMap;
use std::ops::Range;

use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};
use potluck_engine::Reader;
use potluck_engine::session::objects::Notes;
use s3s::{S3Error, S3ErrorCode, S3Result};

use super::bucket::{Bucket, ETAG, Files, Object};
use super::sums::CHECKSUM;
use crate::body::{self, text};
use crate::caller::modified;
use crate::fault::{Fault, Outcome};

/// The notes with an object's tags, and with the sizes of its parts, such as `5242880x3 17x1`.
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

/// The headers and tags that a request gives its object.
pub(super) fn metadata(headers: &HeaderMap) -> Outcome<Notes> {
    let joined =
        |name| Vec::from_iter(headers.get_all(name).iter().map(|it| String::from_utf8_lossy(it.as_bytes()))).join(",");
    let mut notes = Notes::from_iter(
        headers.keys().filter(|name| is_metadata(name.as_str())).map(|name| (name.to_string(), joined(name))),
    );
    if let Some((name, value)) = notes.remove_entry("content-encoding") {
        let value = Vec::from_iter(value.split(',').filter(|it| it.trim() != "aws-chunked")).join(",");
        notes.extend((!value.is_empty()).then(|| (name, value.trim().into())));
    }
    if notes.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>() > METADATA_LIMIT {
        return Err(Fault::s3(S3ErrorCode::MetadataTooLarge, "an object has at most 4 KiB of headers"));
    }
    if let Some(tags) = text(headers, TAGS) {
        notes.extend((!tags_of(tags)?.is_empty()).then(|| (TAGS.into(), tags.into())));
    }
    Ok(notes)
}

/// Reads tags that are written as a query.
pub(super) fn tags_of(text: &str) -> Outcome<BTreeMap<String, String>> {
    let mut tags = BTreeMap::new();
    for (name, value) in form_urlencoded::parse(text.as_bytes()).into_owned() {
        let fits = (1..=128).contains(&name.chars().count()) && value.chars().count() <= 256 && tags.len() < 10;
        if !fits || tags.insert(name, value).is_some() {
            return Err(Fault::s3(
                S3ErrorCode::InvalidTag,
                "there are up to 10 different tags, of 128 and 256 letters",
            ));
        }
    }
    Ok(tags)
}

/// The notes with the `wanted` names, as headers.
pub(super) fn headers_of(notes: &Notes, wanted: impl Fn(&str) -> bool) -> HeaderMap {
    let header = |(name, value): (&String, &String)| {
        let value = if name == ETAG { format!("\"{value}\"") } else { value.clone() };
        Some((HeaderName::try_from(name).ok()?, HeaderValue::try_from(value).ok()?))
    };
    notes.iter().filter(|(name, _)| wanted(name)).filter_map(header).collect()
}

/// Whether a list of ETags names the object.
pub(super) fn is_among(object: &Object, tags: &str) -> bool {
    tags.split(',').any(|tag| {
        tag.trim() == "*" || Some(tag.trim().trim_start_matches("W/").trim_matches('"')) == object.note(ETAG)
    })
}

/// Checks the conditions of a write.
pub(super) fn may_replace(headers: &HeaderMap, old: Option<&Object>) -> Outcome {
    match old {
        None if headers.contains_key("if-match") => Err(Fault::missing()),
        Some(old) if !is_news(headers, "", old)? => Err(Fault::unmet()),
        _ => Ok(()),
    }
}

/// Checks the conditions whose names have this beginning. Returns false if the client has the object.
pub(super) fn is_news(headers: &HeaderMap, start: &str, object: &Object) -> Outcome<bool> {
    let value = |name| text(headers, &format!("{start}if-{name}"));
    let is_same = |tags, date| {
        let by_date = || Some(modified(&object.entry) <= httpdate::parse_http_date(value(date)?).ok()?);
        value(tags).map(|tags| is_among(object, tags)).or_else(by_date)
    };
    match is_same("match", "unmodified-since") {
        Some(false) => Err(Fault::unmet()),
        _ => Ok(is_same("none-match", "modified-since") != Some(true)),
    }
}

/// How many parts an object was made of, as its ETag says.
pub(super) fn part_count(object: &Object) -> Option<&str> {
    Some(object.note(ETAG)?.split_once('-')?.1)
}

/// The bytes of the part with this number, by the note [`PARTS`].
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

/// What a GET and a HEAD have in common.
pub(super) struct Opened {
    pub(super) view: Reader,
    pub(super) object: Object,
    pub(super) range: Range<u64>,
    pub(super) headers: HeaderMap,
}

pub(super) async fn open(
    bucket: &Bucket,
    key: &str,
    part: Option<i32>,
    uri: &Uri,
    asked: &HeaderMap,
) -> S3Result<Opened> {
    let view = bucket.caller.objects().view().await.map_err(Fault::from)?;
    let object = bucket.get(Files::Seen(&view), key).await?;
    let size = object.entry.size;
    let mut notes = object.notes.clone();
    let time = httpdate::fmt_http_date(modified(&object.entry));
    notes.retain(|name, _| is_metadata(name) || name == ETAG || name.starts_with(CHECKSUM));
    notes.insert("last-modified".into(), time.clone());
    if !is_news(asked, "", &object)? {
        let mut error = S3Error::new(S3ErrorCode::NotModified);
        error.set_status_code(StatusCode::NOT_MODIFIED);
        error.set_headers(headers_of(&notes, |name| matches!(name, ETAG | "last-modified" | "cache-control")));
        return Err(error);
    }
    let range = match (part, object.note(PARTS)) {
        (None, _) if text(asked, "if-range").is_some_and(|it| it != time && !is_among(&object, it)) => None,
        (None, _) => body::range(asked, size)?,
        (Some(1), None) => None,
        (Some(number), parts) => {
            notes.extend(part_count(&object).map(|count| ("x-amz-mp-parts-count".into(), count.into())));
            let range = parts.zip(number.try_into().ok()).and_then(|(parts, number)| part_range(parts, number));
            Some(range.ok_or_else(|| Fault::s3(S3ErrorCode::InvalidPart, "no such part is known"))?)
        }
    };
    let has_sums = range.is_none() && asked.contains_key("x-amz-checksum-mode");
    notes.extend(
        range.iter().filter(|it| !it.is_empty()).map(|it| ("content-range".into(), body::content_range(it, size))),
    );
    let range = range.unwrap_or(0..size);
    notes.insert("content-length".into(), (range.end - range.start).to_string());
    notes.insert("accept-ranges".into(), "bytes".into());
    notes.entry("content-type".into()).or_insert_with(|| "application/octet-stream".into());
    notes.extend(
        object.note(TAGS).and_then(|it| tags_of(it).ok()).map(|it| (format!("{TAGS}-count"), it.len().to_string())),
    );
    let query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    notes.extend(query.filter_map(|(name, value)| {
        Some((name.strip_prefix("response-").filter(|name| is_metadata(name))?.into(), value.into()))
    }));
    Ok(Opened { headers: headers_of(&notes, |name| has_sums || !name.starts_with(CHECKSUM)), view, object, range })
}
