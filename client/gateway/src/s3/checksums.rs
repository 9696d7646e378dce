//! Receives an S3 upload: computes its ETag and checksums, and verifies them and its length against the request. Also
//! combines the checksums of a multipart upload's parts.
//!
//! The results are stored as *notes*, the string attributes of the object's file. A checksum's note has the name of its
//! HTTP header.

use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};
use axum::body::Body;
use axum::http::HeaderMap;
use axum::http::request::Parts;
use base64_simd::STANDARD as BASE64;
use crc_fast::CrcAlgorithm;
use futures_util::{TryStreamExt, stream};
use md5::{Digest, Md5};
use potluck_engine::human::hex;
use potluck_engine::session::objects::{ObjectNotes, UploadedObject};
use potluck_proto::sync::Mutex;
use s3s::dto::StreamingBlob;
use s3s::{S3ErrorCode, TrailingHeaders};

use super::bucket::{ETAG, Object};
use super::names::unhex;
use crate::body::{incomplete_body, text};
use crate::caller::Caller;
use crate::error::{GatewayError, GatewayResult};

/// The prefix of the headers and notes that hold checksums.
pub(super) const CHECKSUM: &str = "x-amz-checksum-";
/// The header that says whether a multipart checksum covers all bytes (`FULL`), or the parts' checksums.
pub(super) const TYPE: &str = "x-amz-checksum-type";
pub(super) const FULL: &str = "FULL_OBJECT";

/// The header with the signed SHA-256 of the body, or with a word such as `STREAMING-…` instead.
const PAYLOAD: &str = "x-amz-content-sha256";

/// Most bytes in one request, as in S3.
const SIZE_LIMIT: u64 = 5 << 30;

/// A running checksum of one algorithm.
enum Checksum {
    /// A CRC, with the length of its result in bytes.
    Crc(CrcAlgorithm, usize, Box<crc_fast::Digest>),
    Sha(Context),
}

impl Checksum {
    /// Starts the checksum that belongs to the header `name`.
    fn new(name: &str) -> GatewayResult<Self> {
        let crc = |kind, len| Self::Crc(kind, len, Box::new(crc_fast::Digest::new(kind)));
        Ok(match name.strip_prefix(CHECKSUM).unwrap_or_default() {
            "crc32" => crc(CrcAlgorithm::Crc32IsoHdlc, 4),
            "crc32c" => crc(CrcAlgorithm::Crc32Iscsi, 4),
            "crc64nvme" => crc(CrcAlgorithm::Crc64Nvme, 8),
            "sha1" => Self::Sha(Context::new(&SHA1_FOR_LEGACY_USE_ONLY)),
            "sha256" => Self::Sha(Context::new(&SHA256)),
            _ => return Err(GatewayError::unsupported("such checksum")),
        })
    }

    fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Crc(_, _, crc) => crc_fast::Digest::update(crc, bytes),
            Self::Sha(hash) => hash.update(bytes),
        }
    }

    fn finish(self) -> String {
        match self {
            Self::Crc(_, len, crc) => {
                BASE64.encode_to_string(&crc_fast::Digest::finalize(&crc).to_be_bytes()[8 - len..])
            }
            Self::Sha(hash) => BASE64.encode_to_string(hash.finish()),
        }
    }
}

/// Returns the header name for a checksum algorithm. Fails if the algorithm is unsupported.
pub(super) fn header_for_algorithm(algorithm: &str) -> GatewayResult<String> {
    let name = format!("{CHECKSUM}{}", algorithm.to_lowercase());
    Checksum::new(&name).map(|_| name)
}

/// Returns the header names of the checksums that a request supplies, as headers or trailers.
pub(super) fn named(headers: &HeaderMap) -> Vec<String> {
    let trailers = text(headers, "x-amz-trailer").into_iter().flat_map(|list| list.split(',')).map(str::trim);
    let names = headers.keys().map(|name| name.as_str()).chain(trailers).map(str::to_lowercase);
    names.filter(|name| !matches!(name.strip_prefix(CHECKSUM), None | Some("algorithm" | "type" | "mode"))).collect()
}

pub(super) fn mismatch(name: &str) -> GatewayError {
    GatewayError::s3(S3ErrorCode::BadDigest, format!("the bytes do not have this {name}. Nothing was stored"))
}

/// The running MD5 and other checksums of one body.
pub(super) struct BodyChecksums {
    md5: Md5,
    others: std::collections::BTreeMap<String, Checksum>,
}

impl BodyChecksums {
    pub(super) fn new(names: impl IntoIterator<Item = String>) -> GatewayResult<Self> {
        let others =
            names.into_iter().map(|name| Checksum::new(&name).map(|sum| (name, sum))).collect::<GatewayResult<_>>()?;
        Ok(Self { md5: Md5::new(), others })
    }

    pub(super) fn update(&mut self, bytes: &[u8]) {
        self.md5.update(bytes);
        for sum in self.others.values_mut() {
            sum.update(bytes);
        }
    }

    pub(super) fn finish(self) -> ObjectNotes {
        let others = self.others.into_iter().map(|(name, sum)| (name, sum.finish()));
        others.chain([(ETAG.into(), hex(&self.md5.finalize()))]).collect()
    }
}

/// The body of an upload without a length. The S3 library `s3s` would refuse it, so it is passed around that library in
/// a request extension.
#[derive(Clone)]
pub(super) struct UnsizedBody(Arc<Mutex<Body>>);

impl UnsizedBody {
    /// Whether a PUT has such a body. That excludes `aws-chunked` bodies and XML, which `s3s` must parse itself.
    pub(super) fn fits(Parts { headers, uri, .. }: &Parts) -> bool {
        let is_xml = |pair: &str| matches!(pair.split('=').next(), Some("acl" | "tagging"));
        headers.contains_key("transfer-encoding")
            && !text(headers, PAYLOAD).is_some_and(|kind| kind.starts_with("STREAMING-"))
            && !uri.query().unwrap_or_default().split('&').any(is_xml)
    }

    pub(super) fn new(body: Body) -> Self {
        Self(Arc::new(Mutex::new(body)))
    }
}

/// The parts of a request that make up an upload.
pub(super) struct UploadBody<'a> {
    pub(super) stream: Option<StreamingBlob>,
    pub(super) headers: &'a HeaderMap,
    pub(super) trailers: Option<TrailingHeaders>,
    /// Replaces `stream` if the request has no length.
    pub(super) bypassed: Option<&'a UnsizedBody>,
}

/// Uploads a body and verifies it. Returns the file, and its ETag and checksums as notes. The checksum `wanted` is
/// computed even if the request does not supply it.
pub(super) async fn receive(
    caller: &Caller,
    key: &str,
    upload: UploadBody<'_>,
    wanted: Option<String>,
) -> GatewayResult<(UploadedObject, ObjectNotes)> {
    let UploadBody { stream: body, headers, trailers, bypassed } = upload;
    let length = text(headers, "x-amz-decoded-content-length").or(text(headers, "content-length"));
    let too_large = || GatewayError::s3(S3ErrorCode::EntityTooLarge, "send more than 5 GiB in parts");
    let (length, mut left) = match length.map(|length| length.parse::<u64>()) {
        // HTTP's chunked encoding still distinguishes a complete body from a truncated one.
        None if bypassed.is_some() => (None, SIZE_LIMIT),
        None | Some(Err(_)) => {
            return Err(GatewayError::s3(S3ErrorCode::MissingContentLength, "say how long the body is"));
        }
        Some(Ok(length @ ..=SIZE_LIMIT)) => (Some(length), length),
        Some(Ok(_)) => return Err(too_large()),
    };
    let md5 = headers.get("content-md5").map(|it| BASE64.decode_to_vec(it).ok().filter(|sum| sum.len() == 16));
    let md5 =
        md5.map(|sum| sum.ok_or_else(|| GatewayError::s3(S3ErrorCode::InvalidDigest, "that is no MD5"))).transpose()?;

    let mut file = caller.upload(key.as_bytes(), length).await?;
    let mut sums = BodyChecksums::new(named(headers).into_iter().chain(wanted))?;
    let bypassed = bypassed.map(|it| s3s::Body::http_body_unsync(std::mem::take(&mut *it.0.lock())).into());
    // s3s has not seen these bytes, so their signed hash is checked here.
    let signed = text(headers, PAYLOAD).filter(|_| bypassed.is_some()).and_then(unhex);
    let mut hash = signed.as_ref().map(|_| Context::new(&SHA256));
    let mut buffers = futures_util::StreamExt::flatten(stream::iter(bypassed.or(body)));
    while let Some(buffer) = buffers.try_next().await.map_err(incomplete_body)? {
        left = left
            .checked_sub(buffer.len() as u64)
            .ok_or_else(|| length.map_or_else(too_large, |_| incomplete_body("it is too long")))?;
        sums.update(&buffer);
        if let Some(hash) = &mut hash {
            hash.update(&buffer);
        }
        file.write(&buffer).await?;
    }

    let sums = sums.finish();
    let trailers = trailers.and_then(|it| it.take()).unwrap_or_default();
    let is_wrong = |name: &String| text(headers, name).or(text(&trailers, name)) != sums.get(name).map(String::as_str);
    if length.is_some() && left > 0 {
        return Err(incomplete_body("it is too short"));
    }
    if hash.map(|hash| hash.finish().as_ref().to_vec()) != signed {
        return Err(mismatch(PAYLOAD));
    }
    if md5.is_some_and(|md5| sums.get(ETAG) != Some(&hex(&md5))) {
        return Err(mismatch("MD5"));
    }
    if let Some(name) = named(headers).into_iter().find(is_wrong) {
        return Err(mismatch(&name));
    }
    Ok((file.finish().await?, sums))
}

/// Returns the ETag of an object that is made of these parts.
pub(super) fn multipart_etag(parts: &[Object]) -> String {
    let tags = Vec::from_iter(parts.iter().filter_map(|part| unhex(part.note(ETAG)?)).flatten());
    format!("{}-{}", hex(&Md5::digest(tags)), parts.len())
}

/// Returns the checksum `name` of an object that is made of these parts: over all its bytes if `is_full`, otherwise
/// over the parts' checksums.
pub(super) fn joined(parts: &[Object], name: &str, is_full: bool) -> GatewayResult<String> {
    let sums: Option<Vec<_>> = parts.iter().map(|part| BASE64.decode_to_vec(part.note(name)?).ok()).collect();
    let sums = sums.ok_or_else(|| GatewayError::bad(format!("a part has no {name}")))?;
    match Checksum::new(name)? {
        Checksum::Crc(kind, len, _) if is_full => {
            let numbers = sums.iter().map(|sum| sum.iter().fold(0u64, |number, byte| number << 8 | u64::from(*byte)));
            let all = numbers
                .zip(parts)
                .fold(0, |all, (sum, part)| crc_fast::checksum_combine(kind, all, sum, part.entry.size));
            Ok(BASE64.encode_to_string(&all.to_be_bytes()[8 - len..]))
        }
        _ if is_full => Err(GatewayError::bad("only a CRC can cover a whole object of several parts")),
        mut sum => {
            sum.update(&sums.concat());
            Ok(format!("{}-{}", sum.finish(), parts.len()))
        }
    }
}

#[cfg(test)]
mod tests {
    use potluck_engine::{Entry, EntryKind};

    use super::*;

    #[test]
    fn the_crcs_of_parts_add_up_to_the_standard_check_values() {
        for (algorithm, check) in [("CRC32", "cbf43926"), ("CRC32C", "e3069283"), ("CRC64NVME", "ae8b14860a799888")] {
            let name = header_for_algorithm(algorithm).unwrap();
            let parts = ["1234", "56789", ""].map(|bytes| {
                let mut sums = BodyChecksums::new([name.clone()]).unwrap();
                sums.update(bytes.as_bytes());
                Object { entry: Entry::inline(EntryKind::File, bytes), notes: sums.finish() }
            });
            assert_eq!(hex(&BASE64.decode_to_vec(joined(&parts, &name, true).unwrap()).unwrap()), check);
        }
    }
}
