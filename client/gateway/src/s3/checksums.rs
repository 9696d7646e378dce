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
use crate::body::{header_text, incomplete_body};
use crate::caller::Caller;
use crate::error::{GatewayError, GatewayResult};

/// The prefix of the headers and notes that hold checksums.
pub(super) const CHECKSUM_PREFIX: &str = "x-amz-checksum-";
/// The header with a multipart upload's `ChecksumType`.
pub(super) const CHECKSUM_TYPE_HEADER: &str = "x-amz-checksum-type";
pub(super) const FULL_OBJECT: &str = "FULL_OBJECT";

/// The header with the signed SHA-256 of the body, or with a word such as `STREAMING-…` instead.
const CONTENT_SHA256_HEADER: &str = "x-amz-content-sha256";

/// Most bytes in one request, as in S3.
const SIZE_LIMIT: u64 = 5 << 30;

const MD5_LEN: usize = 16;

/// How the checksum of a multipart object is derived from its parts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ChecksumType {
    /// The checksum of all the object's bytes. Only a CRC can be computed from those of the parts.
    FullObject,
    /// The checksum of the parts' checksums, followed by `-` and the number of parts.
    Composite,
}

impl ChecksumType {
    pub(super) fn from_header(value: &str) -> Self {
        if value == FULL_OBJECT { Self::FullObject } else { Self::Composite }
    }

    pub(super) fn header_value(self) -> &'static str {
        match self {
            Self::FullObject => FULL_OBJECT,
            Self::Composite => "COMPOSITE",
        }
    }
}

/// A running checksum of one algorithm.
enum Checksum {
    /// A CRC, whose result has `byte_len` bytes.
    Crc {
        algorithm: CrcAlgorithm,
        byte_len: usize,
        digest: Box<crc_fast::Digest>,
    },
    Sha(Context),
}

impl Checksum {
    /// Starts the checksum that belongs to the header `name`.
    fn new(name: &str) -> GatewayResult<Self> {
        let crc =
            |algorithm, byte_len| Self::Crc { algorithm, byte_len, digest: Box::new(crc_fast::Digest::new(algorithm)) };
        Ok(match name.strip_prefix(CHECKSUM_PREFIX).unwrap_or_default() {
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
            Self::Crc { digest, .. } => crc_fast::Digest::update(digest, bytes),
            Self::Sha(hash) => hash.update(bytes),
        }
    }

    /// Returns the checksum in Base64, as it appears in a header.
    fn finish(self) -> String {
        match self {
            Self::Crc { byte_len, digest, .. } => encode_crc(crc_fast::Digest::finalize(&digest), byte_len),
            Self::Sha(hash) => BASE64.encode_to_string(hash.finish()),
        }
    }
}

/// Encodes the low `byte_len` bytes of a CRC in Base64.
fn encode_crc(crc: u64, byte_len: usize) -> String {
    BASE64.encode_to_string(&crc.to_be_bytes()[8 - byte_len..])
}

/// Returns the header name for a checksum algorithm. Fails if the algorithm is unsupported.
pub(super) fn header_for_algorithm(algorithm: &str) -> GatewayResult<String> {
    let name = format!("{CHECKSUM_PREFIX}{}", algorithm.to_lowercase());
    Checksum::new(&name).map(|_| name)
}

/// Returns the header names of the checksums that a request supplies, as headers or trailers.
pub(super) fn supplied_names(headers: &HeaderMap) -> Vec<String> {
    let trailer_names =
        header_text(headers, "x-amz-trailer").into_iter().flat_map(|list| list.split(',')).map(str::trim);
    let names = headers.keys().map(|name| name.as_str()).chain(trailer_names).map(str::to_lowercase);
    // Three headers have the prefix, but are options and not checksums.
    names
        .filter(|name| !matches!(name.strip_prefix(CHECKSUM_PREFIX), None | Some("algorithm" | "type" | "mode")))
        .collect()
}

/// Returns the error for a body that does not have the checksum `name` that the client has sent.
pub(super) fn mismatch(name: &str) -> GatewayError {
    GatewayError::s3(S3ErrorCode::BadDigest, format!("the bytes do not have this {name}. Nothing was stored"))
}

/// The running MD5 and other checksums of one body.
pub(super) struct BodyChecksums {
    md5: Md5,
    by_header: std::collections::BTreeMap<String, Checksum>,
}

impl BodyChecksums {
    pub(super) fn new(names: impl IntoIterator<Item = String>) -> GatewayResult<Self> {
        let by_header = names
            .into_iter()
            .map(|name| Checksum::new(&name).map(|checksum| (name, checksum)))
            .collect::<GatewayResult<_>>()?;
        Ok(Self { md5: Md5::new(), by_header })
    }

    pub(super) fn update(&mut self, bytes: &[u8]) {
        self.md5.update(bytes);
        for checksum in self.by_header.values_mut() {
            checksum.update(bytes);
        }
    }

    /// Returns the checksums as notes. The MD5 becomes the ETag.
    pub(super) fn finish(self) -> ObjectNotes {
        let by_header = self.by_header.into_iter().map(|(name, checksum)| (name, checksum.finish()));
        by_header.chain([(ETAG.into(), hex(&self.md5.finalize()))]).collect()
    }
}

/// The body of an upload without a length. The S3 library `s3s` would refuse such a body, so the body bypasses that
/// library in a request extension.
#[derive(Clone)]
pub(super) struct UnsizedBody(Arc<Mutex<Body>>);

impl UnsizedBody {
    /// Returns whether a PUT has such a body. That excludes `aws-chunked` bodies and XML, which `s3s` must parse
    /// itself.
    pub(super) fn is_needed_for(Parts { headers, uri, .. }: &Parts) -> bool {
        let is_aws_chunked =
            header_text(headers, CONTENT_SHA256_HEADER).is_some_and(|value| value.starts_with("STREAMING-"));
        let mut parameters = uri.query().unwrap_or_default().split('&');
        let is_xml = parameters.any(|parameter| matches!(parameter.split('=').next(), Some("acl" | "tagging")));
        headers.contains_key("transfer-encoding") && !is_aws_chunked && !is_xml
    }

    fn take_stream(&self) -> StreamingBlob {
        s3s::Body::http_body_unsync(std::mem::take(&mut *self.0.lock())).into()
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
    pub(super) unsized_body: Option<&'a UnsizedBody>,
}

/// Uploads a body and verifies it. Returns the file, and its ETag and checksums as notes. `extra_checksum` names a
/// checksum that is computed even if the request does not supply it.
pub(super) async fn receive(
    caller: &Caller,
    key: &str,
    upload: UploadBody<'_>,
    extra_checksum: Option<String>,
) -> GatewayResult<(UploadedObject, ObjectNotes)> {
    let UploadBody { stream: sized_stream, headers, trailers, unsized_body } = upload;
    let mut length_check = LengthCheck::new(headers, unsized_body)?;
    let declared_md5 = declared_md5(headers)?;
    let mut file = caller.begin_upload(key.as_bytes(), length_check.declared_len).await?;
    let mut checksums = BodyChecksums::new(supplied_names(headers).into_iter().chain(extra_checksum))?;
    // `s3s` verifies the signed hash of every body but an unsized one, which it never sees.
    let mut signed_hash_check = if unsized_body.is_some() { SignedHashCheck::new(headers) } else { None };

    let body = unsized_body.map(UnsizedBody::take_stream).or(sized_stream);
    // A request without a body counts as one with an empty body.
    let mut buffers = futures_util::StreamExt::flatten(stream::iter(body));
    while let Some(buffer) = buffers.try_next().await.map_err(incomplete_body)? {
        length_check.update(&buffer)?;
        checksums.update(&buffer);
        if let Some(check) = &mut signed_hash_check {
            check.hash.update(&buffer);
        }
        file.write(&buffer).await?;
    }

    let notes = checksums.finish();
    let trailers = trailers.and_then(|trailers| trailers.take()).unwrap_or_default();
    length_check.finish()?;
    if let Some(check) = signed_hash_check {
        check.finish()?;
    }
    if declared_md5.is_some_and(|md5| notes.get(ETAG) != Some(&hex(&md5))) {
        return Err(mismatch("MD5"));
    }
    verify_supplied_checksums(&notes, headers, &trailers)?;
    Ok((file.finish().await?, notes))
}

/// Checks that a body has the length that the request declares, and is within `SIZE_LIMIT`.
struct LengthCheck {
    /// `None` for an unsized body. HTTP's chunked encoding still detects if that is truncated.
    declared_len: Option<u64>,
    received_len: u64,
}

impl LengthCheck {
    fn new(headers: &HeaderMap, unsized_body: Option<&UnsizedBody>) -> GatewayResult<Self> {
        let header = header_text(headers, "x-amz-decoded-content-length").or(header_text(headers, "content-length"));
        let declared_len = match header.map(str::parse::<u64>) {
            Some(Ok(len)) if len <= SIZE_LIMIT => Some(len),
            Some(Ok(_)) => return Err(too_large()),
            None if unsized_body.is_some() => None,
            None | Some(Err(_)) => {
                return Err(GatewayError::s3(S3ErrorCode::MissingContentLength, "say how long the body is"));
            }
        };
        Ok(Self { declared_len, received_len: 0 })
    }

    fn update(&mut self, bytes: &[u8]) -> GatewayResult {
        self.received_len += bytes.len() as u64;
        match self.declared_len {
            Some(declared_len) if self.received_len > declared_len => Err(incomplete_body("it is too long")),
            None if self.received_len > SIZE_LIMIT => Err(too_large()),
            _ => Ok(()),
        }
    }

    fn finish(self) -> GatewayResult {
        if self.declared_len.is_some_and(|declared_len| self.received_len < declared_len) {
            return Err(incomplete_body("it is too short"));
        }
        Ok(())
    }
}

fn too_large() -> GatewayError {
    GatewayError::s3(S3ErrorCode::EntityTooLarge, "send more than 5 GiB in parts")
}

/// Checks that a body has the SHA-256 that the client has signed.
struct SignedHashCheck {
    expected: Vec<u8>,
    hash: Context,
}

impl SignedHashCheck {
    /// Returns `None` if the client has signed no hash.
    fn new(headers: &HeaderMap) -> Option<Self> {
        let expected = unhex(header_text(headers, CONTENT_SHA256_HEADER)?)?;
        Some(Self { expected, hash: Context::new(&SHA256) })
    }

    fn finish(self) -> GatewayResult {
        if self.hash.finish().as_ref() == self.expected { Ok(()) } else { Err(mismatch(CONTENT_SHA256_HEADER)) }
    }
}

/// Decodes the header `Content-MD5`, if the request has it.
fn declared_md5(headers: &HeaderMap) -> GatewayResult<Option<Vec<u8>>> {
    let Some(value) = headers.get("content-md5") else { return Ok(None) };
    match BASE64.decode_to_vec(value) {
        Ok(md5) if md5.len() == MD5_LEN => Ok(Some(md5)),
        _ => Err(GatewayError::s3(S3ErrorCode::InvalidDigest, "that is no MD5")),
    }
}

/// Fails if a checksum in the request's headers or trailers differs from the `computed` one.
fn verify_supplied_checksums(computed: &ObjectNotes, headers: &HeaderMap, trailers: &HeaderMap) -> GatewayResult {
    for name in supplied_names(headers) {
        let supplied = header_text(headers, &name).or(header_text(trailers, &name));
        if supplied != computed.get(&name).map(String::as_str) {
            return Err(mismatch(&name));
        }
    }
    Ok(())
}

/// Returns the ETag of an object that is made of these parts: the MD5 of their MD5s, and the number of parts.
pub(super) fn multipart_etag(parts: &[Object]) -> String {
    let part_md5s = Vec::from_iter(parts.iter().filter_map(|part| unhex(part.note(ETAG)?)).flatten());
    format!("{}-{}", hex(&Md5::digest(part_md5s)), parts.len())
}

/// Fails if the checksum `name` cannot have this type.
pub(super) fn check_type_is_supported(name: &str, checksum_type: ChecksumType) -> GatewayResult {
    multipart_checksum(&[], name, checksum_type).map(drop)
}

/// Returns the checksum `name` of an object that is made of these parts.
pub(super) fn multipart_checksum(parts: &[Object], name: &str, checksum_type: ChecksumType) -> GatewayResult<String> {
    let part_checksums: Option<Vec<_>> = parts.iter().map(|part| BASE64.decode_to_vec(part.note(name)?).ok()).collect();
    let part_checksums = part_checksums.ok_or_else(|| GatewayError::bad_request(format!("a part has no {name}")))?;
    let mut checksum = Checksum::new(name)?;
    if checksum_type == ChecksumType::Composite {
        checksum.update(&part_checksums.concat());
        return Ok(format!("{}-{}", checksum.finish(), parts.len()));
    }

    let Checksum::Crc { algorithm, byte_len, .. } = checksum else {
        return Err(GatewayError::bad_request("only a CRC can cover a whole object of several parts"));
    };
    let mut object_crc = 0;
    for (part, big_endian_crc) in parts.iter().zip(&part_checksums) {
        let part_crc = big_endian_crc.iter().fold(0u64, |number, byte| number << 8 | u64::from(*byte));
        object_crc = crc_fast::checksum_combine(algorithm, object_crc, part_crc, part.entry.size);
    }
    Ok(encode_crc(object_crc, byte_len))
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
            let crc = multipart_checksum(&parts, &name, ChecksumType::FullObject).unwrap();
            assert_eq!(hex(&BASE64.decode_to_vec(crc).unwrap()), check);
        }
    }
}
