//! Encodes messages as bytes: a fixed header and a bincode payload, checked before use.
//!
//! ```text
//! magic u16 | type u16 | schema u16 | flags u16 | length u32 | crc32 u32 | payload
//! ```
//! Numbers are big-endian. Each type has a size limit, which is checked before the payload is read.
//! The payload must be consumed completely, since bincode silently ignores trailing bytes. No
//! message type is recursive or contains collections of zero-sized items. Released structs are frozen: a
//! new form is a new variant, so old golden bytes still decode. New structs are wrapped in
//! [`Extensible`], which lets them gain fields. Only this file uses bincode.

use bytes::{BufMut, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub mod agent;
pub mod computed_tokens;
mod extensible;
pub mod external;
pub mod faults;
pub mod handshake;
pub mod level;
pub mod loading;
pub mod logs;
pub mod peer;
pub mod pixels;
pub mod work;
pub mod worker;

pub use extensible::Extensible;

/// The schema number in every frame's header. It never changes: released versions refuse any other, and stored rows
/// must encode to the same bytes for ever. What a peer understands is its [`level`].
const FRAME_SCHEMA_VERSION: u16 = 1;

const FRAME_MAGIC: u16 = 0x49_5a;
const FRAME_HEADER_BYTES: usize = 16;
/// Buffer for one read: large enough for many small frames, small enough to keep for each idle
/// stream.
const FRAME_READ_BUFFER_BYTES: usize = 4 << 10;

/// A message that may be sent to another process.
pub trait WireMessage: Serialize + DeserializeOwned {
    /// Identifies the message type; never reused.
    const MESSAGE_TYPE: u16;
    /// The largest payload in bytes. If a peer announces more, the connection ends before the
    /// payload is read.
    const MAX_PAYLOAD_BYTES: usize;
}

/// Why bytes are not a valid message.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("not an izar frame (magic {0:#06x})")]
    Magic(u16),
    #[error("frame of type {got}, expected type {expected}")]
    Type { got: u16, expected: u16 },
    #[error("frame of schema {0}, this build speaks {FRAME_SCHEMA_VERSION}")]
    Schema(u16),
    #[error("frame with unknown flags {0:#06x}")]
    Flags(u16),
    #[error("frame of {bytes} bytes, the limit of this type is {limit}")]
    TooLarge { bytes: usize, limit: usize },
    #[error("frame with a wrong checksum")]
    Checksum,
    #[error("payload does not decode: {0}")]
    Payload(String),
    #[error("payload has {0} bytes too many")]
    Trailing(usize),
    #[error("the stream ended inside a frame")]
    Truncated,
    #[error("read or write failed")]
    Io(#[from] std::io::Error),
}

impl Error {
    /// Whether the peer or the stream is gone. Every other error means that the peer sent something
    /// invalid.
    pub fn is_disconnect(&self) -> bool {
        matches!(self, Error::Truncated | Error::Io(_))
    }
}

fn codec<const LIMIT: usize>() -> impl bincode::config::Config {
    bincode::config::standard()
        .with_big_endian()
        .with_variable_int_encoding()
        .with_limit::<LIMIT>()
}

/// Upper bound for all messages; each type's own limit is checked as well.
const MAX_FRAME_PAYLOAD_BYTES: usize = 64 << 20;

/// Appends a message's frame to `out`.
///
/// Panics if the message exceeds its type's limit: callers bound what they send.
pub fn encode<M: WireMessage>(message: &M, out: &mut BytesMut) {
    let start = out.len();
    out.put_bytes(0, FRAME_HEADER_BYTES);
    bincode::serde::encode_into_std_write(
        message,
        &mut out.writer(),
        codec::<MAX_FRAME_PAYLOAD_BYTES>(),
    )
    .expect("writing to memory succeeds and our messages have known lengths");
    let payload = &out[start + FRAME_HEADER_BYTES..];
    let bytes = payload.len();
    let crc = crc32fast::hash(payload);
    assert!(
        bytes <= M::MAX_PAYLOAD_BYTES,
        "message of type {} has {bytes} bytes, its limit is {}",
        M::MESSAGE_TYPE,
        M::MAX_PAYLOAD_BYTES
    );
    let mut header = &mut out[start..start + FRAME_HEADER_BYTES];
    header.put_u16(FRAME_MAGIC);
    header.put_u16(M::MESSAGE_TYPE);
    header.put_u16(FRAME_SCHEMA_VERSION);
    header.put_u16(0);
    header.put_u32(bytes as u32);
    header.put_u32(crc);
}

/// Returns a message's frame.
pub fn to_bytes<M: WireMessage>(message: &M) -> BytesMut {
    let mut out = BytesMut::new();
    encode(message, &mut out);
    out
}

/// The bytes of a value without a frame, to hash them.
fn encode_payload(value: &impl serde::Serialize) -> Vec<u8> {
    bincode::serde::encode_to_vec(value, codec::<MAX_FRAME_PAYLOAD_BYTES>())
        .expect("messages can be encoded")
}

/// The checksum of a frame's payload, for files that store frames.
pub fn checksum(bytes: &[u8]) -> u32 {
    crc32fast::hash(bytes)
}

/// What the header of a frame says about its payload.
struct FrameHeader {
    length: usize,
    crc: u32,
}

/// Checks a header; returns the payload's length and checksum.
fn check_header<M: WireMessage>(header: &[u8; FRAME_HEADER_BYTES]) -> Result<FrameHeader, Error> {
    let u16_at = |i: usize| u16::from_be_bytes([header[i], header[i + 1]]);
    let u32_at =
        |i: usize| u32::from_be_bytes([header[i], header[i + 1], header[i + 2], header[i + 3]]);
    if u16_at(0) != FRAME_MAGIC {
        return Err(Error::Magic(u16_at(0)));
    }
    if u16_at(2) != M::MESSAGE_TYPE {
        return Err(Error::Type {
            got: u16_at(2),
            expected: M::MESSAGE_TYPE,
        });
    }
    if u16_at(4) != FRAME_SCHEMA_VERSION {
        return Err(Error::Schema(u16_at(4)));
    }
    if u16_at(6) != 0 {
        return Err(Error::Flags(u16_at(6)));
    }
    let bytes = u32_at(8) as usize;
    if bytes > M::MAX_PAYLOAD_BYTES {
        return Err(Error::TooLarge {
            bytes,
            limit: M::MAX_PAYLOAD_BYTES,
        });
    }
    Ok(FrameHeader {
        length: bytes,
        crc: u32_at(12),
    })
}

fn decode_payload<M: WireMessage>(payload: &[u8], crc: u32) -> Result<M, Error> {
    if crc32fast::hash(payload) != crc {
        return Err(Error::Checksum);
    }
    let (message, consumed) =
        bincode::serde::decode_from_slice(payload, codec::<MAX_FRAME_PAYLOAD_BYTES>())
            .map_err(|error| Error::Payload(error.to_string()))?;
    if consumed == payload.len() {
        Ok(message)
    } else {
        Err(Error::Trailing(payload.len() - consumed))
    }
}

/// Returns the type of the message that a frame holds, for files that mix several types. The frame
/// itself is checked when it is decoded.
pub fn type_of(frame: &[u8]) -> Result<u16, Error> {
    match frame {
        [_, _, high, low, ..] => Ok(u16::from_be_bytes([*high, *low])),
        _ => Err(Error::Truncated),
    }
}

/// Decodes the first message in `bytes`; returns it and the frame's length.
pub fn decode<M: WireMessage>(bytes: &[u8]) -> Result<(M, usize), Error> {
    let header = bytes
        .first_chunk::<FRAME_HEADER_BYTES>()
        .ok_or(Error::Truncated)?;
    let FrameHeader { length, crc } = check_header::<M>(header)?;
    let payload = bytes
        .get(FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + length)
        .ok_or(Error::Truncated)?;
    Ok((decode_payload(payload, crc)?, FRAME_HEADER_BYTES + length))
}

/// Reads messages from a byte stream.
///
/// `next` is cancellation-safe: what was read stays in the buffer.
#[derive(Debug)]
pub struct FrameReader<R> {
    inner: R,
    buffer: BytesMut,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub fn new(inner: R) -> Self {
        Self {
            inner,
            buffer: BytesMut::new(),
        }
    }
    /// The underlying stream, for example to stop it.
    pub fn get_mut(&mut self) -> &mut R {
        &mut self.inner
    }
    /// Returns the stream and the bytes that were read past the last message, for raw data that
    /// follows.
    pub fn into_parts(self) -> (R, BytesMut) {
        (self.inner, self.buffer)
    }
    /// Reads the next message, or `None` at a clean end.
    pub async fn next<M: WireMessage>(&mut self) -> Result<Option<M>, Error> {
        loop {
            let mut reserve_bytes = FRAME_READ_BUFFER_BYTES;
            if let Some(header) = self.buffer.first_chunk::<FRAME_HEADER_BYTES>() {
                let FrameHeader { length, crc } = check_header::<M>(header)?;
                if self.buffer.len() >= FRAME_HEADER_BYTES + length {
                    let frame = self.buffer.split_to(FRAME_HEADER_BYTES + length);
                    return decode_payload(&frame[FRAME_HEADER_BYTES..], crc).map(Some);
                }
                reserve_bytes = reserve_bytes.max(FRAME_HEADER_BYTES + length - self.buffer.len());
            }
            // By itself the buffer would grow by 64 bytes with each read.
            self.buffer.reserve(reserve_bytes);
            if self.inner.read_buf(&mut self.buffer).await? == 0 {
                return if self.buffer.is_empty() {
                    Ok(None)
                } else {
                    Err(Error::Truncated)
                };
            }
        }
    }
    /// Reads a message; the end of the stream is an error.
    pub async fn expect<M: WireMessage>(&mut self) -> Result<M, Error> {
        self.next().await?.ok_or(Error::Truncated)
    }
}

/// Writes messages to a byte stream.
#[derive(Debug)]
pub struct FrameWriter<W> {
    inner: W,
    buffer: BytesMut,
}

impl<W: AsyncWrite + Unpin> FrameWriter<W> {
    pub fn new(inner: W) -> Self {
        Self {
            inner,
            buffer: BytesMut::new(),
        }
    }
    pub fn get_mut(&mut self) -> &mut W {
        &mut self.inner
    }
    /// Adds a message to the buffer; `flush` sends it.
    pub fn enqueue<M: WireMessage>(&mut self, message: &M) {
        encode(message, &mut self.buffer);
    }
    /// Number of bytes that wait for `flush`.
    pub fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }
    /// Sends the buffer. Cancellation-safe: what was not sent stays in the buffer.
    pub async fn flush(&mut self) -> std::io::Result<()> {
        while !self.buffer.is_empty() {
            if self.inner.write_buf(&mut self.buffer).await? == 0 {
                return Err(std::io::ErrorKind::WriteZero.into());
            }
        }
        self.inner.flush().await
    }
    /// Adds one message and sends it.
    pub async fn send<M: WireMessage>(&mut self, message: &M) -> std::io::Result<()> {
        self.enqueue(message);
        self.flush().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Note(String);
    impl WireMessage for Note {
        const MESSAGE_TYPE: u16 = 0xfff0;
        const MAX_PAYLOAD_BYTES: usize = 64;
    }

    fn frame() -> BytesMut {
        to_bytes(&Note("hello".into()))
    }

    #[test]
    fn a_frame_round_trips() {
        let bytes = frame();
        let (note, length) = decode::<Note>(&bytes).unwrap();
        assert_eq!((note, length), (Note("hello".into()), bytes.len()));
    }

    #[test]
    fn damaged_frames_are_refused() {
        let change = |at: usize, to: u8| {
            let mut bytes = frame();
            bytes[at] = to;
            decode::<Note>(&bytes).unwrap_err()
        };
        assert!(matches!(change(0, 0), Error::Magic(_)));
        assert!(matches!(change(3, 0), Error::Type { .. }));
        assert!(matches!(change(5, 99), Error::Schema(99)));
        assert!(matches!(change(7, 1), Error::Flags(1)));
        assert!(matches!(change(9, 1), Error::TooLarge { limit: 64, .. }));
        assert!(matches!(change(18, 0), Error::Checksum));
        let bytes = frame();
        assert!(matches!(
            decode::<Note>(&bytes[..bytes.len() - 1]),
            Err(Error::Truncated)
        ));
    }

    #[test]
    fn trailing_bytes_in_a_payload_are_refused() {
        let mut payload = frame()[FRAME_HEADER_BYTES..].to_vec();
        payload.push(0);
        let crc = crc32fast::hash(&payload);
        assert!(matches!(
            decode_payload::<Note>(&payload, crc),
            Err(Error::Trailing(1))
        ));
    }

    #[tokio::test]
    async fn a_reader_takes_frames_in_any_pieces() {
        let mut bytes = frame();
        bytes.extend_from_slice(&frame());
        let (mut tx, rx) = tokio::io::duplex(3);
        let writer = tokio::spawn(async move { tx.write_all(&bytes).await });
        let mut reader = FrameReader::new(rx);
        assert_eq!(reader.expect::<Note>().await.unwrap(), Note("hello".into()));
        assert_eq!(reader.expect::<Note>().await.unwrap(), Note("hello".into()));
        assert!(reader.next::<Note>().await.unwrap().is_none());
        writer.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn many_small_frames_need_few_reads() {
        /// Counts how often it is read.
        struct Counted<'a>(&'a [u8], usize);
        impl AsyncRead for Counted<'_> {
            fn poll_read(
                mut self: std::pin::Pin<&mut Self>,
                cx: &mut std::task::Context<'_>,
                out: &mut tokio::io::ReadBuf<'_>,
            ) -> std::task::Poll<std::io::Result<()>> {
                self.1 += 1;
                std::pin::Pin::new(&mut self.0).poll_read(cx, out)
            }
        }
        let bytes = frame().repeat(1000);
        let mut reader = FrameReader::new(Counted(&bytes, 0));
        for _ in 0..1000 {
            reader.expect::<Note>().await.unwrap();
        }
        assert!(reader.next::<Note>().await.unwrap().is_none());
        let reads = reader.get_mut().1;
        assert!(
            reads <= 2 + bytes.len() / (FRAME_READ_BUFFER_BYTES / 2),
            "{reads} reads of {} bytes",
            bytes.len()
        );
    }

    #[tokio::test]
    async fn a_writer_that_accepts_nothing_is_an_error_not_an_endless_loop() {
        struct Full;
        impl AsyncWrite for Full {
            fn poll_write(
                self: std::pin::Pin<&mut Self>,
                _: &mut std::task::Context<'_>,
                _: &[u8],
            ) -> std::task::Poll<std::io::Result<usize>> {
                std::task::Poll::Ready(Ok(0))
            }
            fn poll_flush(
                self: std::pin::Pin<&mut Self>,
                _: &mut std::task::Context<'_>,
            ) -> std::task::Poll<std::io::Result<()>> {
                std::task::Poll::Ready(Ok(()))
            }
            fn poll_shutdown(
                self: std::pin::Pin<&mut Self>,
                _: &mut std::task::Context<'_>,
            ) -> std::task::Poll<std::io::Result<()>> {
                std::task::Poll::Ready(Ok(()))
            }
        }
        let error = FrameWriter::new(Full)
            .send(&Note("hello".into()))
            .await
            .unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::WriteZero);
    }
}
