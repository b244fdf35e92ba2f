//! Seals a large file so that any range of it can be read without the rest, as tensors are.
//!
//! ```text
//! file: magic 8 | salt 16 | chunk …        chunk: ciphertext 32 KiB (the last one less) | tag 16
//! ```
//! Keys and nonces are those of `stream`, so changed, moved and missing chunks are detected. Unlike
//! there, all chunks have one size, and their positions can be computed.

use std::fs::File;
use std::io::{self, Read, Write};
use std::sync::Arc;

use ring::aead;

use super::stream::{SealedStreamError, nonce};
use super::{DataKey, GCM_TAG_BYTES, random_bytes};
use crate::read_at::ReadAt;

const SEALED_FILE_MAGIC: &[u8; 8] = b"izarsf01";
const SEALED_FILE_HEADER_BYTES: usize = SEALED_FILE_MAGIC.len() + 16;
/// Small enough to decrypt one for a single row of a table, large enough that system calls do not count.
const SEALED_FILE_CHUNK_PLAINTEXT_BYTES: u64 = 32 << 10;
const SEALED_FILE_CHUNK_CIPHERTEXT_BYTES: u64 =
    SEALED_FILE_CHUNK_PLAINTEXT_BYTES + GCM_TAG_BYTES as u64;
const FILE_KEY_DERIVATION_LABEL: &str = "file";

/// A sealed file that is open for reading.
#[derive(Debug)]
pub struct SealedFile {
    file: Arc<dyn ReadAt>,
    key: aead::LessSafeKey,
    /// The length of its plain content.
    pub plain_bytes: u64,
}

/// Seals a file whose length is not known in advance.
pub struct SealedFileWriter<W> {
    out: W,
    key: aead::LessSafeKey,
    /// The current chunk. It is buffered until it is known whether it is the last one.
    chunk: Vec<u8>,
    chunk_index: u64,
}

/// Seals exactly `bytes` bytes of `plain`.
pub fn seal(
    key: &DataKey,
    plain: &mut impl Read,
    bytes: u64,
    out: &mut impl Write,
) -> io::Result<()> {
    let mut writer = SealedFileWriter::new(key, out)?;
    let last = last_chunk_index(bytes);
    for chunk_index in 0..=last {
        let length = SEALED_FILE_CHUNK_PLAINTEXT_BYTES
            .min(bytes - chunk_index * SEALED_FILE_CHUNK_PLAINTEXT_BYTES);
        writer.chunk.resize(length as usize, 0);
        plain.read_exact(&mut writer.chunk)?;
        writer.write_chunk(chunk_index == last)?;
    }
    Ok(())
}

impl<W: Write> SealedFileWriter<W> {
    pub fn new(key: &DataKey, mut out: W) -> io::Result<Self> {
        let header = [&SEALED_FILE_MAGIC[..], &random_bytes::<16>()].concat();
        out.write_all(&header)?;
        Ok(Self {
            out,
            key: key.cipher().stream_key(FILE_KEY_DERIVATION_LABEL, &header),
            chunk: Vec::new(),
            chunk_index: 0,
        })
    }

    /// Appends to the content. After an error, the file is lost.
    pub fn write(&mut self, mut plain: &[u8]) -> io::Result<()> {
        loop {
            let free_bytes =
                (SEALED_FILE_CHUNK_PLAINTEXT_BYTES as usize).saturating_sub(self.chunk.len());
            let (fitting, rest) = plain.split_at(free_bytes.min(plain.len()));
            self.chunk.extend_from_slice(fitting);
            if rest.is_empty() {
                return Ok(());
            }
            self.write_chunk(false)?;
            self.chunk.clear();
            plain = rest;
        }
    }

    /// Writes the last chunk, without which the file cannot be opened.
    pub fn finish(mut self) -> io::Result<W> {
        self.write_chunk(true)?;
        Ok(self.out)
    }

    fn write_chunk(&mut self, is_last: bool) -> io::Result<()> {
        let nonce = nonce(self.chunk_index, is_last);
        self.chunk_index += 1;
        self.key
            .seal_in_place_append_tag(nonce, aead::Aad::empty(), &mut self.chunk)
            .expect("a chunk is shorter than AES-GCM's 64 GiB");
        self.out.write_all(&self.chunk)
    }
}

/// Where a sealed chunk is stored.
pub struct SealedChunkLocation<'a> {
    pub file: &'a dyn ReadAt,
    pub offset: u64,
    /// The size of a full chunk. The last one may be shorter.
    pub bytes: u64,
}

impl SealedFile {
    /// Fails if the key is wrong or the file is truncated.
    pub fn open(file: File, key: &DataKey) -> io::Result<Self> {
        Self::new(Arc::new(file), key)
    }

    /// Like `open`, for a file that need not be on a disk.
    pub fn new(file: Arc<dyn ReadAt>, key: &DataKey) -> io::Result<Self> {
        let mut header = [0; SEALED_FILE_HEADER_BYTES];
        file.read_range(&mut header, 0)?;
        let stored = file
            .length()?
            .saturating_sub(SEALED_FILE_HEADER_BYTES as u64);
        let sealed = Self {
            key: key.cipher().stream_key(FILE_KEY_DERIVATION_LABEL, &header),
            plain_bytes: stored.saturating_sub(
                stored.div_ceil(SEALED_FILE_CHUNK_CIPHERTEXT_BYTES) * GCM_TAG_BYTES as u64,
            ),
            file,
        };
        sealed.read_chunk(
            last_chunk_index(sealed.plain_bytes),
            &mut [0; SEALED_FILE_CHUNK_CIPHERTEXT_BYTES as usize],
        )?;
        Ok(sealed)
    }

    /// Decrypts a range. Every byte that it returns has been authenticated.
    pub fn read(&self, offset: u64, bytes: u64) -> io::Result<Vec<u8>> {
        if offset
            .checked_add(bytes)
            .is_none_or(|end| end > self.plain_bytes)
        {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        // Chunks are decrypted where they belong; each overwrites the tag of the one before.
        let mut plain = vec![0; (bytes + SEALED_FILE_CHUNK_CIPHERTEXT_BYTES) as usize];
        let mut filled = 0;
        while filled < bytes {
            let at = offset + filled;
            let rest = &mut plain[filled as usize..];
            let length = self.read_chunk(at / SEALED_FILE_CHUNK_PLAINTEXT_BYTES, rest)?;
            let skipped = at % SEALED_FILE_CHUNK_PLAINTEXT_BYTES;
            if skipped > 0 {
                rest.copy_within(skipped as usize..length as usize, 0);
            }
            filled += length - skipped;
        }
        plain.truncate(bytes as usize);
        Ok(plain)
    }

    /// Locates the sealed chunk that holds a plaintext offset.
    pub fn locate(&self, offset: u64) -> SealedChunkLocation<'_> {
        let at = SEALED_FILE_HEADER_BYTES as u64
            + offset / SEALED_FILE_CHUNK_PLAINTEXT_BYTES * SEALED_FILE_CHUNK_CIPHERTEXT_BYTES;
        SealedChunkLocation {
            file: &*self.file,
            offset: at,
            bytes: SEALED_FILE_CHUNK_CIPHERTEXT_BYTES,
        }
    }

    /// Decrypts a chunk to the beginning of `buffer`; returns its length.
    fn read_chunk(&self, chunk_index: u64, buffer: &mut [u8]) -> io::Result<u64> {
        let length = SEALED_FILE_CHUNK_PLAINTEXT_BYTES
            .min(self.plain_bytes - chunk_index * SEALED_FILE_CHUNK_PLAINTEXT_BYTES);
        let stored = &mut buffer[..length as usize + GCM_TAG_BYTES];
        self.file.read_range(
            stored,
            self.locate(chunk_index * SEALED_FILE_CHUNK_PLAINTEXT_BYTES)
                .offset,
        )?;
        let nonce = nonce(
            chunk_index,
            chunk_index == last_chunk_index(self.plain_bytes),
        );
        match self.key.open_in_place(nonce, aead::Aad::empty(), stored) {
            Ok(_) => Ok(length),
            Err(_) => Err(SealedStreamError::Damaged(chunk_index).into()),
        }
    }
}

fn last_chunk_index(bytes: u64) -> u64 {
    bytes.saturating_sub(1) / SEALED_FILE_CHUNK_PLAINTEXT_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sealed(key: &DataKey, plain: &[u8]) -> Vec<u8> {
        let mut sealed = Vec::new();
        seal(key, &mut &plain[..], plain.len() as u64, &mut sealed).unwrap();
        sealed
    }

    fn open(key: &DataKey, sealed: &[u8]) -> io::Result<SealedFile> {
        let mut file = tempfile::tempfile()?;
        file.write_all(sealed)?;
        SealedFile::open(file, key)
    }

    #[test]
    fn a_file_of_unknown_length_is_sealed_piece_by_piece() {
        let key = DataKey::generate();
        for bytes in [
            0,
            1,
            SEALED_FILE_CHUNK_PLAINTEXT_BYTES,
            SEALED_FILE_CHUNK_PLAINTEXT_BYTES + 1,
            3 * SEALED_FILE_CHUNK_PLAINTEXT_BYTES,
        ] {
            let plain: Vec<u8> = (0..bytes).map(|at| (at % 251) as u8).collect();
            let mut writer = SealedFileWriter::new(&key, tempfile::tempfile().unwrap()).unwrap();
            for piece in plain.chunks(40_000) {
                writer.write(piece).unwrap();
            }
            let file = SealedFile::open(writer.finish().unwrap(), &key).unwrap();
            assert_eq!(file.read(0, file.plain_bytes).unwrap(), plain);
        }
    }

    #[test]
    fn every_range_reads_as_it_was_written() {
        let key = DataKey::generate();
        let chunk = SEALED_FILE_CHUNK_PLAINTEXT_BYTES;
        let edges = [0, 1, chunk - 1, chunk, chunk + 1, 2 * chunk, 3 * chunk + 7];
        for length in edges {
            let plain: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            let file = open(&key, &sealed(&key, &plain)).unwrap();
            assert_eq!(file.plain_bytes, length);
            for (from, to) in edges.iter().flat_map(|from| edges.map(|to| (*from, to))) {
                if from <= to {
                    let read = file.read(from, to - from).ok();
                    assert_eq!(read.as_deref(), plain.get(from as usize..to as usize));
                }
            }
        }
    }

    #[test]
    fn a_wrong_key_and_changed_moved_or_missing_chunks_are_refused() {
        let key = DataKey::generate();
        let size = SEALED_FILE_CHUNK_CIPHERTEXT_BYTES as usize;
        let good = sealed(
            &key,
            &vec![7; 3 * SEALED_FILE_CHUNK_PLAINTEXT_BYTES as usize],
        );
        let is_refused = |key, sealed: &[u8]| {
            let read = open(key, sealed).and_then(|file| file.read(0, file.plain_bytes));
            read.is_err()
        };
        assert!(!is_refused(&key, &good));
        let other = DataKey::generate();
        assert!(is_refused(&other, &good));
        for length in [
            0,
            SEALED_FILE_HEADER_BYTES,
            SEALED_FILE_HEADER_BYTES + 5,
            good.len() - size,
        ] {
            assert!(is_refused(&key, &good[..length]), "{length}");
        }
        let mut changed = good.clone();
        let mut moved = good;
        changed[size] ^= 1;
        moved[SEALED_FILE_HEADER_BYTES..][..2 * size].rotate_left(size);
        assert!(is_refused(&key, &changed) && is_refused(&key, &moved));
    }
}
