//! Helpers for HTTP bodies that all three protocols share: byte ranges, and buffering the start of a response.
//!
//! Once a response has begun, its status cannot change, and an error can only abort the connection. So the gateway
//! buffers the first bytes, and reports an early failure by an error status. `request` reads the bodies of requests.

mod request;

use std::ops::Range;

use axum::body::{Body, HttpBody};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use s3s::S3ErrorCode;

pub(crate) use self::request::{ReadAheadBudget, RequestBody};
use crate::error::{GatewayError, GatewayResult};

/// Most bytes of a response that are buffered to learn its length.
const MAX_BUFFERED_RESPONSE: usize = 64 << 20;

/// Bytes of a listing that are buffered before its response begins.
pub(crate) const LISTING_BUFFER_LEN: usize = 1 << 20;

/// Bytes of a download that are buffered before its response begins. One is enough to show that the file can be read.
pub(crate) const DOWNLOAD_BUFFER_LEN: usize = 1;

pub(crate) type ByteStream = BoxStream<'static, GatewayResult<Bytes>>;

/// Returns the error for a request body that is truncated or malformed.
pub(crate) fn incomplete_body(why: impl std::fmt::Display) -> GatewayError {
    GatewayError::s3(
        S3ErrorCode::IncompleteBody,
        format!("the body is incomplete or damaged ({why}). Nothing was stored"),
    )
}

/// Buffers the first `min_len` bytes of a response, so that an early failure can still become an error status. A later
/// failure aborts the connection.
pub(crate) async fn buffer_first_bytes(buffers: ByteStream, min_len: usize) -> GatewayResult<Body> {
    let mut buffers = buffers.fuse();
    let mut first_bytes = Vec::new();
    while first_bytes.len() < min_len {
        match buffers.try_next().await? {
            Some(buffer) => first_bytes.extend_from_slice(&buffer),
            None => return Ok(first_bytes.into()),
        }
    }
    Ok(Body::from_stream(stream::iter([Ok(first_bytes.into())]).chain(buffers)))
}

/// Buffers a streamed response to give it a length. Without one, an HTTP/1.0 client cannot distinguish a truncated
/// listing from a complete one.
pub(crate) async fn with_length(response: Response) -> GatewayResult<Response> {
    if response.headers().contains_key(header::CONTENT_LENGTH) || response.body().size_hint().exact().is_some() {
        return Ok(response);
    }
    let (head, body) = response.into_parts();
    let body =
        buffer_first_bytes(body.into_data_stream().map_err(GatewayError::unavailable).boxed(), MAX_BUFFERED_RESPONSE)
            .await?;
    let why = "this answer is too long for HTTP/1.0. With nginx, set 'proxy_http_version 1.1'";
    body.size_hint().exact().ok_or_else(|| GatewayError::new(StatusCode::HTTP_VERSION_NOT_SUPPORTED, why))?;
    Ok(Response::from_parts(head, body))
}

/// Returns a header's value, if it is UTF-8.
pub(crate) fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    str::from_utf8(headers.get(name)?.as_bytes()).ok()
}

/// Returns the byte range that a request asks for. Several ranges count as none, as HTTP allows.
pub(crate) fn range(headers: &HeaderMap, size: u64) -> GatewayResult<Option<Range<u64>>> {
    let Some(Ok(requested)) = header_text(headers, "range").map(s3s::dto::Range::parse) else { return Ok(None) };
    match requested.check(size) {
        Ok(range) if !range.is_empty() => Ok(Some(range)),
        _ => Err(GatewayError::s3(S3ErrorCode::InvalidRange, format!("the file has {size} bytes"))),
    }
}

/// Formats the value of `Content-Range`.
pub(crate) fn content_range(range: &Range<u64>, size: u64) -> String {
    format!("bytes {}-{}/{size}", range.start, range.end.saturating_sub(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failed_listing_never_looks_complete() {
        let buffers = || stream::iter([Ok(Bytes::from("first")), Err(GatewayError::unavailable("gone"))]).boxed();
        assert_eq!(buffer_first_bytes(buffers(), LISTING_BUFFER_LEN).await.unwrap_err().status, 503);
        assert!(axum::body::to_bytes(buffer_first_bytes(buffers(), 1).await.unwrap(), usize::MAX).await.is_err());
    }
}
