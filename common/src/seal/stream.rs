//! Seals long data as a stream of chunks, such as a backup file.
//!
//! ```text
//! chunk: last u1, length u31 | ciphertext | tag 16
//! ```
//! The key is derived from the master key, a purpose and the caller's header. If the header was
//! changed or belongs to another stream, nothing opens; it must therefore contain something unique.
//! A chunk's nonce consists of its number and whether it is the last one, so that swapped,
//! repeated, missing and truncated chunks are detected. Source: Hoang et al. 2015, "Online
//! Authenticated-Encryption and its Nonce-Reuse Misuse-Resistance" (STREAM). No byte is returned
//! before its chunk was checked. Only the end of the stream proves that it is complete.

use std::io::{self, Read, Write};

use data_encoding::HEXLOWER;
use ring::{aead, hmac};

use super::{GCM_TAG_BYTES, MasterKey, nonce_of};

/// The most plain bytes in a chunk.
pub const MAX_SEALED_STREAM_CHUNK_PLAINTEXT_BYTES: usize = 1 << 20;
const SEALED_STREAM_LAST_CHUNK_FLAG: u32 = 1 << 31;

/// Why a stream does not open. It is the inner error of an `io::Error`.
#[derive(Debug, thiserror::Error)]
pub enum SealedStreamError {
    #[error("it is truncated after {0} complete chunks: it was not written or copied completely")]
    Truncated(u64),
    #[error("chunk {0} is damaged, changed or in the wrong place")]
    Damaged(u64),
    #[error("there is data after its end")]
    Trailing,
}

impl From<SealedStreamError> for io::Error {
    fn from(error: SealedStreamError) -> Self {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}

impl MasterKey {
    /// Identifies the key without revealing anything about it, to tell a wrong key from a damaged
    /// file.
    pub fn fingerprint(&self) -> String {
        let tag = self.derive(&[b"fingerprint"]);
        HEXLOWER.encode(&tag.as_ref()[..8])
    }

    /// Starts sealing a stream. No two streams may have the same `header`.
    pub fn seal_stream<W: Write>(
        &self,
        purpose: &str,
        header: &[u8],
        out: W,
    ) -> SealedStreamWriter<W> {
        SealedStreamWriter {
            key: self.stream_key(purpose, header),
            chunk_index: 0,
            plain: Vec::with_capacity(MAX_SEALED_STREAM_CHUNK_PLAINTEXT_BYTES),
            out,
        }
    }

    /// Starts opening what `seal_stream` wrote with an accepted key and the same purpose and header.
    pub fn open_stream<R: Read>(
        &self,
        purpose: &str,
        header: &[u8],
        inner: R,
    ) -> SealedStreamReader<R> {
        SealedStreamReader {
            key: self.stream_key(purpose, header),
            candidate_keys: self
                .decrypt_only_keys
                .iter()
                .map(|other| other.stream_key(purpose, header))
                .collect(),
            chunk_index: 0,
            plain: Vec::new(),
            position: 0,
            has_ended: false,
            inner,
        }
    }

    pub(super) fn stream_key(&self, purpose: &str, header: &[u8]) -> aead::LessSafeKey {
        let key = self.derive(&[b"stream", purpose.as_bytes(), header]);
        let key = aead::UnboundKey::new(&aead::AES_256_GCM, key.as_ref())
            .expect("AES-256 takes 32 bytes");
        aead::LessSafeKey::new(key)
    }

    /// HMAC-SHA256 of the parts, including each part's length.
    pub(super) fn derive(&self, parts: &[&[u8]]) -> hmac::Tag {
        let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, &self.bytes));
        for part in parts {
            context.update(&(part.len() as u64).to_be_bytes());
            context.update(part);
        }
        context.sign()
    }
}

pub(super) fn nonce(chunk_index: u64, is_last: bool) -> aead::Nonce {
    let mut bytes = [0; 12];
    bytes[0] = u8::from(is_last);
    bytes[4..].copy_from_slice(&chunk_index.to_be_bytes());
    nonce_of(bytes)
}

/// Seals what is written to it. Without `finish` the stream lacks its end and cannot be opened
/// completely.
pub struct SealedStreamWriter<W> {
    key: aead::LessSafeKey,
    chunk_index: u64,
    plain: Vec<u8>,
    out: W,
}

impl<W: Write> SealedStreamWriter<W> {
    /// Writes the last chunk; returns the underlying writer.
    pub fn finish(mut self) -> io::Result<W> {
        self.write_chunk(true)?;
        self.out.flush()?;
        Ok(self.out)
    }

    /// Writes a chunk now, however short, so that a waiting receiver sees progress.
    pub fn heartbeat(&mut self) -> io::Result<()> {
        self.write_chunk(false)
    }

    fn write_chunk(&mut self, is_last: bool) -> io::Result<()> {
        let mut chunk = std::mem::take(&mut self.plain);
        let length = chunk.len() as u32
            | if is_last {
                SEALED_STREAM_LAST_CHUNK_FLAG
            } else {
                0
            };
        self.key
            .seal_in_place_append_tag(
                nonce(self.chunk_index, is_last),
                aead::Aad::empty(),
                &mut chunk,
            )
            .expect("a chunk is shorter than AES-GCM's 64 GiB");
        self.chunk_index += 1;
        self.out.write_all(&length.to_be_bytes())?;
        self.out.write_all(&chunk)?;
        chunk.clear();
        self.plain = chunk;
        Ok(())
    }
}

impl<W: Write> Write for SealedStreamWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.plain.len() == MAX_SEALED_STREAM_CHUNK_PLAINTEXT_BYTES {
            self.write_chunk(false)?;
        }
        let count = bytes
            .len()
            .min(MAX_SEALED_STREAM_CHUNK_PLAINTEXT_BYTES - self.plain.len());
        self.plain.extend_from_slice(&bytes[..count]);
        Ok(count)
    }
    /// Does nothing: chunks are written when they are full.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Opens a sealed stream. A read returns 0 bytes only if the stream was complete and nothing
/// follows it.
pub struct SealedStreamReader<R> {
    key: aead::LessSafeKey,
    /// Other accepted keys, until the first chunk has shown which one is right.
    candidate_keys: Vec<aead::LessSafeKey>,
    chunk_index: u64,
    plain: Vec<u8>,
    position: usize,
    has_ended: bool,
    inner: R,
}

impl<R: Read> SealedStreamReader<R> {
    /// Reads the next chunk, which must exist.
    fn read_chunk(&mut self) -> io::Result<()> {
        let mut length = [0; 4];
        self.read_exact_or_truncated(&mut length)?;
        let length = u32::from_be_bytes(length);
        let is_last = length & SEALED_STREAM_LAST_CHUNK_FLAG != 0;
        let length = (length & !SEALED_STREAM_LAST_CHUNK_FLAG) as usize;
        if length > MAX_SEALED_STREAM_CHUNK_PLAINTEXT_BYTES {
            return Err(SealedStreamError::Damaged(self.chunk_index).into());
        }
        let mut chunk = std::mem::take(&mut self.plain);
        chunk.resize(length + GCM_TAG_BYTES, 0);
        self.read_exact_or_truncated(&mut chunk)?;
        for other in std::mem::take(&mut self.candidate_keys) {
            // A failed attempt destroys its input.
            let mut copy = chunk.clone();
            let opened = other.open_in_place(nonce(0, is_last), aead::Aad::empty(), &mut copy);
            if opened.is_ok() {
                self.key = other;
            }
        }
        let opened = self.key.open_in_place(
            nonce(self.chunk_index, is_last),
            aead::Aad::empty(),
            &mut chunk,
        );
        opened.map_err(|_| SealedStreamError::Damaged(self.chunk_index))?;
        chunk.truncate(length);
        self.plain = chunk;
        self.position = 0;
        self.has_ended = is_last;
        self.chunk_index += 1;
        Ok(())
    }

    fn read_exact_or_truncated(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        match self.inner.read_exact(buffer) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(SealedStreamError::Truncated(self.chunk_index).into())
            }
            other => other,
        }
    }

    fn expect_end(&mut self) -> io::Result<()> {
        loop {
            match self.inner.read(&mut [0]) {
                Ok(0) => return Ok(()),
                Ok(_) => return Err(SealedStreamError::Trailing.into()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}

impl<R: Read> Read for SealedStreamReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.position == self.plain.len() && !buffer.is_empty() {
            if self.has_ended {
                self.expect_end()?;
                return Ok(0);
            }
            self.read_chunk()?;
        }
        let count = buffer.len().min(self.plain.len() - self.position);
        buffer[..count].copy_from_slice(&self.plain[self.position..self.position + count]);
        self.position += count;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> MasterKey {
        MasterKey::from_bytes([7; 32])
    }
    fn seal(plain: &[u8]) -> Vec<u8> {
        let mut sealing = key().seal_stream("test", b"header", Vec::new());
        sealing.write_all(plain).unwrap();
        sealing.finish().unwrap()
    }
    fn open(sealed: &[u8]) -> Result<Vec<u8>, String> {
        let mut plain = Vec::new();
        let opened = key()
            .open_stream("test", b"header", sealed)
            .read_to_end(&mut plain);
        opened.map(|_| plain).map_err(|error| error.to_string())
    }
    /// The chunks of a sealed stream.
    fn chunks(sealed: &[u8]) -> Vec<Vec<u8>> {
        let mut chunks = Vec::new();
        let mut rest = sealed;
        while let Some((length, _)) = rest.split_first_chunk::<4>() {
            let (chunk, after) = rest.split_at(
                4 + (u32::from_be_bytes(*length) & !SEALED_STREAM_LAST_CHUNK_FLAG) as usize
                    + GCM_TAG_BYTES,
            );
            chunks.push(chunk.to_vec());
            rest = after;
        }
        chunks
    }

    #[test]
    fn streams_of_any_length_can_be_sealed_and_opened() {
        for length in [
            0,
            1,
            MAX_SEALED_STREAM_CHUNK_PLAINTEXT_BYTES - 1,
            MAX_SEALED_STREAM_CHUNK_PLAINTEXT_BYTES,
            MAX_SEALED_STREAM_CHUNK_PLAINTEXT_BYTES + 1,
            3 * MAX_SEALED_STREAM_CHUNK_PLAINTEXT_BYTES,
        ] {
            let plain: Vec<u8> = (0..length).map(|i| (i * 31 / 8) as u8).collect();
            assert!(open(&seal(&plain)).unwrap() == plain, "{length} bytes");
        }
    }

    #[test]
    fn swapped_repeated_missing_and_truncated_chunks_are_detected() {
        let whole = chunks(&seal(&vec![
            5;
            3 * MAX_SEALED_STREAM_CHUNK_PLAINTEXT_BYTES + 9
        ]));
        let [a, b, c, d] = &whole[..] else {
            panic!("{} chunks", whole.len())
        };
        let said = |order: &[&Vec<u8>]| {
            open(
                &order
                    .iter()
                    .flat_map(|c| c.iter().copied())
                    .collect::<Vec<_>>(),
            )
            .unwrap_err()
        };
        assert!(said(&[b, a, c, d]).contains("chunk 0 is damaged"));
        assert!(said(&[a, a, b, c, d]).contains("chunk 1 is damaged"));
        assert!(said(&[a, c, d]).contains("chunk 1 is damaged"));
        assert!(said(&[a, b, d]).contains("chunk 2 is damaged"));
        assert!(said(&[a, b, c]).contains("truncated after 3 complete chunks"));
        assert!(said(&[]).contains("truncated after 0"));
        assert!(said(&[a, b, c, d, a]).contains("data after its end"));
        let mut not_last = c.clone();
        not_last[0] |= 0x80;
        assert!(
            said(&[a, b, &not_last]).contains("chunk 2 is damaged"),
            "the end cannot be moved"
        );
    }

    #[test]
    fn every_changed_or_missing_byte_is_detected() {
        let sealed = seal(b"secret");
        for at in 0..sealed.len() {
            let mut bad = sealed.clone();
            bad[at] ^= 1;
            assert!(open(&bad).is_err(), "byte {at}");
            assert!(open(&sealed[..at]).is_err(), "cut at {at}");
        }
    }

    #[test]
    fn another_key_purpose_or_header_opens_nothing() {
        let sealed = seal(b"secret");
        let mut out = Vec::new();
        assert!(
            key()
                .open_stream("other", b"header", &sealed[..])
                .read_to_end(&mut out)
                .is_err()
        );
        assert!(
            key()
                .open_stream("test", b"headers", &sealed[..])
                .read_to_end(&mut out)
                .is_err()
        );
        let other = MasterKey::from_bytes([8; 32]);
        assert!(
            other
                .open_stream("test", b"header", &sealed[..])
                .read_to_end(&mut out)
                .is_err()
        );
        assert!(out.is_empty(), "nothing is given out before it was checked");
        assert_eq!(key().fingerprint().len(), 16);
        assert_ne!(key().fingerprint(), other.fingerprint());
    }

    #[test]
    fn a_stream_of_the_first_version_still_opens() {
        // Made with another implementation (Python's hmac and cryptography).
        let sealed = HEXLOWER.decode(GOLDEN.as_bytes()).unwrap();
        assert_eq!(open(&sealed).unwrap(), b"izar");
        assert_eq!(key().fingerprint(), FINGERPRINT);
    }
    const GOLDEN: &str = "80000004c5cf273123b878fda022e601c3d186ec744098be";
    const FINGERPRINT: &str = "91f584f349192112";
}
