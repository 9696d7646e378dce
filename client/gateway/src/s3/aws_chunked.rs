//! Limits the chunk size of an `aws-chunked` request body, because the S3 library `s3s` holds each chunk in memory.
//! These are transfer-encoding chunks, unrelated to the vault's. Each is framed as `LEN[;SIGNATURE]\r\nDATA\r\n`, with
//! its length in hexadecimal. A chunk of length 0 is the last, and trailers may follow it.
//!
//! An unsigned chunk may be a whole object, and is split into smaller ones. A signed chunk cannot be split, and is
//! refused if it is too long.

use axum::body::Body;
use axum::http::HeaderMap;
use bytes::Bytes;
use futures_util::{StreamExt, stream};

use crate::body::{header_text, incomplete_body};
use crate::error::{GatewayError, GatewayResult};

/// Most bytes in a signed chunk, and in the line before a chunk.
const SIGNED_LIMIT: u64 = 1 << 20;
const LINE_LIMIT: usize = 128;

/// The parser's position in the body.
enum ParserState {
    /// Within the line that gives a chunk's length.
    Line(Vec<u8>),
    /// Within a chunk's data, with this many bytes left.
    Data(u64),
    /// Within the line break after the data, with these bytes left.
    Break(&'static [u8]),
    /// After the last chunk. s3s bounds the trailers.
    Trailers,
}

/// An incremental parser that re-frames unsigned chunks and checks the length of signed ones.
struct Rechunker {
    is_signed: bool,
    state: ParserState,
}

impl Rechunker {
    fn new(is_signed: bool) -> Self {
        Self { is_signed, state: ParserState::Line(Vec::new()) }
    }

    /// Parses the next bytes of the body, and returns the bytes to pass on to `s3s`. A signed body is passed on
    /// unchanged. Of an unsigned body, each run of data within `buffer` becomes a chunk of its own.
    fn feed(&mut self, buffer: Bytes) -> GatewayResult<Bytes> {
        let mut rest = &buffer[..];
        let mut output = Vec::new();
        while let Some(&byte) = rest.first() {
            let mut consumed_len = 1;
            match &mut self.state {
                ParserState::Line(line) if byte != b'\n' && line.len() < LINE_LIMIT => line.push(byte),
                ParserState::Line(line) => {
                    // A line that reaches the limit without a line break is refused.
                    let len = if byte == b'\n' { parse_chunk_len(line) } else { None };
                    let len = len.ok_or_else(|| incomplete_body("a chunk has no length"))?;
                    if self.is_signed && len > SIGNED_LIMIT {
                        return Err(GatewayError::bad_request("a signed chunk is over 1 MiB"));
                    }
                    if len == 0 {
                        output.extend_from_slice(b"0\r\n");
                        self.state = ParserState::Trailers;
                    } else {
                        self.state = ParserState::Data(len);
                    }
                }
                ParserState::Data(remaining_len) => {
                    consumed_len = (*remaining_len).min(rest.len() as u64) as usize;
                    if !self.is_signed {
                        output.extend_from_slice(format!("{consumed_len:x}\r\n").as_bytes());
                        output.extend_from_slice(&rest[..consumed_len]);
                        output.extend_from_slice(b"\r\n");
                    }
                    *remaining_len -= consumed_len as u64;
                    if *remaining_len == 0 {
                        self.state = ParserState::Break(b"\r\n");
                    }
                }
                ParserState::Break(expected) => {
                    let still_expected =
                        expected.strip_prefix(&[byte]).ok_or_else(|| incomplete_body("a chunk is too long"))?;
                    self.state = match still_expected {
                        [] => ParserState::Line(Vec::new()),
                        _ => ParserState::Break(still_expected),
                    };
                }
                ParserState::Trailers => output.push(byte),
            }
            rest = &rest[consumed_len..];
        }
        Ok(if self.is_signed { buffer } else { output.into() })
    }

    fn end(&self) -> GatewayResult<Bytes> {
        match self.state {
            ParserState::Trailers => Ok(Bytes::new()),
            _ => Err(incomplete_body("the last chunk is missing")),
        }
    }
}

/// Parses a chunk's length from its header line: hexadecimal digits, perhaps followed by `;` and a signature.
fn parse_chunk_len(line: &[u8]) -> Option<u64> {
    let mut fields = str::from_utf8(line).ok()?.strip_suffix('\r')?.split(';');
    let digits = fields.next().filter(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()))?;
    let has_signature = fields.next().is_some();
    // `s3s` reads only eight digits of a signed chunk's length, and would misread a longer one.
    if has_signature && digits.len() > 8 {
        return None;
    }
    u64::from_str_radix(digits, 16).ok()
}

/// Wraps an `aws-chunked` body so that its chunks are short. Other bodies are returned unchanged.
pub(super) fn bounded(headers: &HeaderMap, body: Body) -> Body {
    let Some(kind) = header_text(headers, "x-amz-content-sha256").and_then(|value| value.strip_prefix("STREAMING-"))
    else {
        return body;
    };
    let mut rechunker = Rechunker::new(!kind.starts_with("UNSIGNED"));
    // A final `None` marks the end of the body, so that a truncated one is detected.
    let buffers = body.into_data_stream().map(Some).chain(stream::iter([None]));
    Body::from_stream(buffers.map(move |buffer| match buffer {
        Some(buffer) => rechunker.feed(buffer.map_err(incomplete_body)?),
        None => rechunker.end(),
    }))
}

/// For the fuzzer: checks that re-framing a body a second time changes nothing.
pub(super) fn check_parser(bytes: &[u8]) {
    let mut rechunker = Rechunker::new(false);
    if let (Ok(output), Ok(_)) = (rechunker.feed(Bytes::copy_from_slice(bytes)), rechunker.end()) {
        assert_eq!(Rechunker::new(false).feed(output.clone()).ok(), Some(output));
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn cutting_keeps_the_bytes_and_bounds_the_chunks(chunks in vec(vec(any::<u8>(), 1..300), 0..5), step in 1..99usize) {
            let frame = |chunk: &Vec<u8>| [format!("{:X}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat();
            let (body, mut rechunker) = (Vec::from_iter(chunks.iter().flat_map(frame)), Rechunker::new(false));
            let output = Vec::from_iter(body.chunks(step).flat_map(|buffer| rechunker.feed(buffer.to_vec().into()).unwrap()));
            let (mut rest, mut data) = (&output[..], Vec::new());
            while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
                let len = parse_chunk_len(&rest[..end]).unwrap() as usize;
                prop_assert!((1..=step).contains(&len));
                data.extend_from_slice(&rest[end + 1..][..len]);
                rest = &rest[end + len + 3..];
            }
            prop_assert_eq!(data, chunks.concat());
            prop_assert!(rechunker.end().is_err());
            prop_assert_eq!(rechunker.feed("0\r\na:b\r\n\r\n".into()).unwrap(), "0\r\na:b\r\n\r\n");
            prop_assert!(rechunker.end().is_ok());
        }
    }

    #[test]
    fn a_long_signed_chunk_is_refused_before_its_bytes() {
        assert!(Rechunker::new(true).feed("100000;chunk-signature=0\r\n".into()).is_ok());
        assert!(Rechunker::new(true).feed("100001;chunk-signature=0\r\n".into()).is_err());
    }
}
