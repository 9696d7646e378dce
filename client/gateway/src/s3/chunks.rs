//! Bounds the chunks of an `aws-chunked` body, because s3s holds each one in memory.
//!
//! An unsigned chunk may be a whole object, and is cut up. A signed one cannot be, and is refused if it is long.

use axum::body::Body;
use axum::http::HeaderMap;
use bytes::Bytes;
use futures_util::{StreamExt, stream};

use crate::body::{broken, text};
use crate::fault::{Fault, Outcome};

/// Most bytes in a signed chunk, and in the line before a chunk.
const SIGNED_LIMIT: u64 = 1 << 20;
const LINE_LIMIT: usize = 128;

enum Place {
    /// Within the line that gives a chunk's length.
    Line(Vec<u8>),
    /// So many bytes before the end of a chunk's data.
    Data(u64),
    /// Before these bytes of the line break that follows.
    Break(&'static [u8]),
    /// After the last chunk. s3s bounds the trailers.
    Trailers,
}

struct Cutter {
    is_signed: bool,
    place: Place,
}

impl Cutter {
    fn new(is_signed: bool) -> Self {
        Self { is_signed, place: Place::Line(Vec::new()) }
    }

    /// Takes the next bytes, and returns what is passed on for them.
    fn feed(&mut self, piece: Bytes) -> Outcome<Bytes> {
        let mut rest = &piece[..];
        let mut cut = Vec::new();
        while let Some(&byte) = rest.first() {
            let mut taken = 1;
            match &mut self.place {
                Place::Line(line) if byte != b'\n' && line.len() < LINE_LIMIT => line.push(byte),
                Place::Line(line) => {
                    self.place =
                        match length(line).filter(|_| byte == b'\n').ok_or_else(|| broken("a chunk has no length"))? {
                            0 => {
                                cut.extend_from_slice(b"0\r\n");
                                Place::Trailers
                            }
                            len if self.is_signed && len > SIGNED_LIMIT => {
                                return Err(Fault::bad("a signed chunk is over 1 MiB"));
                            }
                            len => Place::Data(len),
                        }
                }
                Place::Data(left) => {
                    taken = (*left).min(rest.len() as u64) as usize;
                    if !self.is_signed {
                        [format!("{taken:x}\r\n").as_bytes(), &rest[..taken], b"\r\n"]
                            .iter()
                            .for_each(|it| cut.extend_from_slice(it));
                    }
                    *left -= taken as u64;
                    if *left == 0 {
                        self.place = Place::Break(b"\r\n");
                    }
                }
                Place::Break(expected) => {
                    self.place = match expected.strip_prefix(&[byte]).ok_or_else(|| broken("a chunk is too long"))? {
                        [] => Place::Line(Vec::new()),
                        expected => Place::Break(expected),
                    }
                }
                Place::Trailers => cut.push(byte),
            }
            rest = &rest[taken..];
        }
        Ok(if self.is_signed { piece } else { cut.into() })
    }

    fn end(&self) -> Outcome<Bytes> {
        matches!(self.place, Place::Trailers).then(Bytes::new).ok_or_else(|| broken("the last chunk is missing"))
    }
}

fn length(line: &[u8]) -> Option<u64> {
    let mut parts = str::from_utf8(line).ok()?.strip_suffix('\r')?.split(';');
    let digits = parts.next().filter(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()))?;
    // s3s reads only eight digits of a signed chunk's length.
    u64::from_str_radix(digits, 16).ok().filter(|_| digits.len() <= 8 || parts.next().is_none())
}

pub(super) fn bounded(headers: &HeaderMap, body: Body) -> Body {
    let Some(kind) = text(headers, "x-amz-content-sha256").and_then(|it| it.strip_prefix("STREAMING-")) else {
        return body;
    };
    let mut cutter = Cutter::new(!kind.starts_with("UNSIGNED"));
    Body::from_stream(body.into_data_stream().map(Some).chain(stream::iter([None])).map(move |piece| match piece {
        Some(piece) => cutter.feed(piece.map_err(broken)?),
        None => cutter.end(),
    }))
}

pub(super) fn check_parser(bytes: &[u8]) {
    let mut cutter = Cutter::new(false);
    if let (Ok(cut), Ok(_)) = (cutter.feed(Bytes::copy_from_slice(bytes)), cutter.end()) {
        assert_eq!(Cutter::new(false).feed(cut.clone()).ok(), Some(cut));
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
            let (body, mut cutter) = (Vec::from_iter(chunks.iter().flat_map(frame)), Cutter::new(false));
            let cut = Vec::from_iter(body.chunks(step).flat_map(|piece| cutter.feed(piece.to_vec().into()).unwrap()));
            let (mut rest, mut data) = (&cut[..], Vec::new());
            while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
                let len = length(&rest[..end]).unwrap() as usize;
                prop_assert!((1..=step).contains(&len));
                data.extend_from_slice(&rest[end + 1..][..len]);
                rest = &rest[end + len + 3..];
            }
            prop_assert_eq!(data, chunks.concat());
            prop_assert!(cutter.end().is_err());
            prop_assert_eq!(cutter.feed("0\r\na:b\r\n\r\n".into()).unwrap(), "0\r\na:b\r\n\r\n");
            prop_assert!(cutter.end().is_ok());
        }
    }

    #[test]
    fn a_long_signed_chunk_is_refused_before_its_bytes() {
        assert!(Cutter::new(true).feed("100000;chunk-signature=0\r\n".into()).is_ok());
        assert!(Cutter::new(true).feed("100001;chunk-signature=0\r\n".into()).is_err());
    }
}
