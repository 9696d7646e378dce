//! Encodes and reads *frames*. A frame is one request or reply on a QUIC stream: `u32 message length | u32 payload
//! length | message | payload`. The message is protobuf; the payload is raw bytes, such as a shard.
//!
//! The lengths come first. A reader can then refuse early, allocate exactly, copy the payload only once, and detect
//! truncation.

use std::mem::take;
use std::sync::LazyLock;

use bytes::{BufMut, Bytes, BytesMut};
use potluck_proto::wire;
use potluck_sys::buffers::BufferPool;
use prost::Message;
use quinn::{ReadError, ReadExactError, RecvStream, SendStream, WriteError};

/// Length of a frame's header, in bytes.
pub(crate) const HEADER_LEN: usize = 8;

/// Most QUIC chunks that are read from the stream in one call.
const CHUNKS_PER_READ: usize = 32;

/// Payloads of at least this many bytes are received into pooled, page-aligned buffers.
const MIN_POOLED_LEN: usize = 64 << 10;

/// Most bytes of idle buffers in the pool, which all endpoints of the process share. A restore has that many in
/// flight, and with fewer it would map fresh pages all the time.
const POOL_LIMIT: usize = 48 << 20;

static POOL: LazyLock<BufferPool> = LazyLock::new(|| BufferPool::new(POOL_LIMIT));

/// The longest message and the longest payload that a reader accepts, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameLimit {
    pub(crate) message: usize,
    pub(crate) payload: usize,
}

/// A frame's header: the lengths of its message and payload, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    pub(crate) message: usize,
    pub(crate) payload: usize,
}

impl FrameHeader {
    /// Length of the whole frame.
    pub(crate) fn frame_len(self) -> usize {
        HEADER_LEN + self.message + self.payload
    }

    fn decode(bytes: [u8; HEADER_LEN], limit: FrameLimit) -> Result<Self, FrameError> {
        let [a, b, c, d, e, f, g, h] = bytes;
        let message = u32::from_le_bytes([a, b, c, d]);
        let payload = u32::from_le_bytes([e, f, g, h]);
        let fits = |length: u32, limit: usize, what: &str| match usize::try_from(length) {
            Ok(length) if length <= limit => Ok(length),
            _ => Err(FrameError::Bad(format!("a {what} of {length} bytes; at most {limit} are taken here"))),
        };
        Ok(Self {
            message: fits(message, limit.message, "message")?,
            payload: fits(payload, limit.payload, "payload")?,
        })
    }
}

/// Why no frame could be read.
#[derive(Debug)]
pub(crate) enum FrameError {
    /// It exceeds a limit, has the wrong length, or cannot be decoded.
    Bad(String),
    /// The sender cancelled it or the connection is gone, so nobody waits for an answer.
    Gone(String),
}

impl From<ReadError> for FrameError {
    fn from(error: ReadError) -> Self {
        Self::Gone(error.to_string())
    }
}

/// Encodes a frame as a list of buffers: the header and message in one, then the payload's buffers, which are not
/// copied. Fails if the frame is longer than the protocol allows.
pub(crate) fn encode(message: &impl Message, payload: Vec<Bytes>) -> Result<(FrameHeader, Vec<Bytes>), String> {
    let head = FrameHeader { message: message.encoded_len(), payload: payload.iter().map(Bytes::len).sum() };
    if head.message > wire::MESSAGE_LIMIT || head.payload > wire::PAYLOAD_LIMIT {
        return Err(format!(
            "a message of {} bytes (at most {}) with a payload of {} bytes (at most {})",
            head.message,
            wire::MESSAGE_LIMIT,
            head.payload,
            wire::PAYLOAD_LIMIT
        ));
    }
    let mut first = BytesMut::with_capacity(HEADER_LEN + head.message);
    first.put_u32_le(head.message as u32);
    first.put_u32_le(head.payload as u32);
    first.put_slice(&message.encode_to_vec());
    let buffers = std::iter::once(first.freeze()).chain(payload.into_iter().filter(|buffer| !buffer.is_empty()));
    Ok((head, buffers.collect()))
}

/// Sends a frame and ends the stream.
pub(crate) async fn write(send: &mut SendStream, mut frame: Vec<Bytes>) -> Result<(), WriteError> {
    send.write_all_chunks(&mut frame).await?;
    // This fails only on a finished or reset stream, and nothing has finished or reset it yet.
    let _ = send.finish();
    Ok(())
}

/// Reads a frame's header and checks it against `limit`.
pub(crate) async fn read_header(recv: &mut RecvStream, limit: FrameLimit) -> Result<FrameHeader, FrameError> {
    let mut bytes = [0; HEADER_LEN];
    read_exact(recv, &mut bytes).await?;
    FrameHeader::decode(bytes, limit)
}

/// Reads the message and payload that follow the header `head`.
pub(crate) async fn read_body<M: Message + Default>(
    recv: &mut RecvStream,
    head: FrameHeader,
) -> Result<(M, Bytes), FrameError> {
    let mut message = vec![0; head.message];
    read_exact(recv, &mut message).await?;
    let message = M::decode(Bytes::from(message)).map_err(|error| FrameError::Bad(error.to_string()))?;
    Ok((message, read_payload(recv, head.payload).await?))
}

async fn read_exact(recv: &mut RecvStream, bytes: &mut [u8]) -> Result<(), FrameError> {
    recv.read_exact(bytes).await.map_err(|error| match error {
        ReadExactError::FinishedEarly(got) => FrameError::Bad(format!("it ends after {got} of {} bytes", bytes.len())),
        ReadExactError::ReadError(error) => error.into(),
    })
}

async fn read_payload(recv: &mut RecvStream, length: usize) -> Result<Bytes, FrameError> {
    if length < MIN_POOLED_LEN {
        let mut payload = vec![0; length];
        fill(recv, &mut payload).await?;
        return Ok(payload.into());
    }
    let mut payload = POOL.take(length);
    fill(recv, &mut payload).await?;
    Ok(payload.freeze())
}

/// Fills `payload` and always reads to the end of the stream, to detect a payload that is longer than announced.
async fn fill(recv: &mut RecvStream, payload: &mut [u8]) -> Result<(), FrameError> {
    let length = payload.len();
    let mut filled = 0;
    let mut chunks: [Bytes; CHUNKS_PER_READ] = Default::default();
    while let Some(count) = recv.read_chunks(&mut chunks).await? {
        for chunk in chunks.iter_mut().take(count).map(take) {
            let Some(target) = payload.get_mut(filled..filled + chunk.len()) else {
                return Err(FrameError::Bad(format!("the payload is longer than the {length} bytes announced")));
            };
            target.copy_from_slice(&chunk);
            filled += chunk.len();
        }
    }
    if filled < length {
        return Err(FrameError::Bad(format!("the payload ends after {filled} of {length} bytes")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: FrameLimit = FrameLimit { message: 100, payload: 200 };

    fn head(message: u32, payload: u32) -> [u8; HEADER_LEN] {
        let mut bytes = [0; HEADER_LEN];
        bytes[..4].copy_from_slice(&message.to_le_bytes());
        bytes[4..].copy_from_slice(&payload.to_le_bytes());
        bytes
    }

    #[test]
    fn lengths_over_the_limit_are_refused() {
        assert!(matches!(FrameHeader::decode(head(100, 200), LIMIT), Ok(FrameHeader { message: 100, payload: 200 })));
        for bytes in [head(101, 0), head(0, 201), head(u32::MAX, u32::MAX)] {
            assert!(matches!(FrameHeader::decode(bytes, LIMIT), Err(FrameError::Bad(_))));
        }
    }

    #[test]
    fn a_frame_is_lengths_message_payload() {
        let hello = wire::Hello { version_min: 7, ..Default::default() };
        let payload = Bytes::from_static(b"abc");
        let (head, frame) = encode(&hello, vec![payload.clone(), Bytes::new(), payload.clone()]).unwrap();
        assert_eq!((head.message, head.payload), (2, 6));
        assert_eq!(frame.concat(), b"\x02\0\0\0\x06\0\0\0\x08\x07abcabc");
        // The payload is sent as it was given, not copied.
        assert_eq!(frame[1].as_ptr(), payload.as_ptr());
    }

    #[test]
    fn oversized_frames_are_not_encoded() {
        let hello = wire::Hello { software: "x".repeat(wire::MESSAGE_LIMIT), ..Default::default() };
        assert!(encode(&hello, Vec::new()).is_err());
        let payload = Bytes::from(vec![0; wire::PAYLOAD_LIMIT]);
        assert!(encode(&wire::Hello::default(), vec![payload.clone()]).is_ok());
        assert!(encode(&wire::Hello::default(), vec![payload, Bytes::from_static(b"x")]).is_err());
    }
}
