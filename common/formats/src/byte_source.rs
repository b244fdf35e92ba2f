//! Where the bytes of a model file are: on disk, plain or encrypted, or in memory.
//!
//! Files are read, not mapped. If a mapped file is truncated, the process crashes, and mapping
//! needs unsafe code.

mod column_major;

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use izar_common::read_at::ReadAt;
use izar_common::seal::DataKey;
use izar_common::seal::file::SealedFile;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

use crate::hub_files;
pub(crate) use column_major::ColumnMajorMatrix;

/// How much of a file's header is read at once.
const HEADER_BUFFER_BYTES: usize = 256 << 10;

/// Where a model file is.
#[derive(Debug, Clone)]
pub enum ModelFileLocation {
    Path(PathBuf),
    Open(Arc<dyn ReadAt>),
}

impl<P: AsRef<Path>> From<P> for ModelFileLocation {
    fn from(path: P) -> Self {
        Self::Path(path.as_ref().to_owned())
    }
}

#[derive(Debug, Clone)]
pub(crate) enum ByteSource {
    Plain(Arc<dyn ReadAt>),
    Sealed(Arc<SealedFile>),
    Memory(Arc<Vec<u8>>),
    Transposed(Arc<ColumnMajorMatrix>),
}

/// Where a tensor's bytes are. They stay readable after the rest of the file is dropped.
#[derive(Debug, Clone)]
pub(crate) struct TensorExtent {
    pub source: ByteSource,
    pub offset: u64,
}

/// Reads a source from its beginning.
struct ByteSourceReader<'a> {
    source: &'a ByteSource,
    position: u64,
    length: u64,
}

impl TensorExtent {
    /// Reads one of its rows, each of which is `bytes` long.
    pub fn read_row(&self, row: u64, bytes: u64) -> io::Result<Vec<u8>> {
        self.source.read(self.offset + row * bytes, bytes)
    }

    /// Like [`TensorExtent::read_row`], for several rows.
    pub fn read_rows(&self, rows: Range<usize>, row_bytes: u64) -> io::Result<Vec<u8>> {
        let start = self.offset + rows.start as u64 * row_bytes;
        self.source.read(start, rows.len() as u64 * row_bytes)
    }

    /// Asks the kernel to fetch a row into the page cache, without waiting for it.
    pub fn prefetch(&self, row: u64, bytes: u64) {
        let offset = self.offset + row * bytes;
        let (file, at, bytes) = match &self.source {
            ByteSource::Plain(file) => (&**file, offset, bytes),
            ByteSource::Sealed(file) => {
                let chunk = file.locate(offset);
                (chunk.file, chunk.offset, chunk.bytes)
            }
            ByteSource::Memory(_) | ByteSource::Transposed(_) => return,
        };
        let Some(file) = file.local_file() else {
            return;
        };
        // Only a hint: reading the row reports any error.
        let _ = posix_fadvise(
            file,
            at.cast_signed(),
            bytes.cast_signed(),
            PosixFadviseAdvice::POSIX_FADV_WILLNEED,
        );
    }

    /// Asks the kernel to drop some of the tensor's bytes, at least one, from the page cache.
    pub fn evict(&self, offset: u64, bytes: u64) {
        let offset = self.offset + offset;
        let (file, at, bytes) = match &self.source {
            ByteSource::Plain(file) => (&**file, offset, bytes),
            ByteSource::Sealed(file) => {
                let first = file.locate(offset);
                let last = file.locate(offset + bytes - 1);
                let bytes = last.offset + last.bytes - first.offset;
                (first.file, first.offset, bytes)
            }
            ByteSource::Memory(_) | ByteSource::Transposed(_) => return,
        };
        let Some(file) = file.local_file() else {
            return;
        };
        // Only a hint: the kernel also drops them when it needs the memory.
        let _ = posix_fadvise(
            file,
            at.cast_signed(),
            bytes.cast_signed(),
            PosixFadviseAdvice::POSIX_FADV_DONTNEED,
        );
    }
}

impl ByteSource {
    /// Opens a file, which is encrypted if there is a key. Also returns the length of its content.
    pub(crate) fn open(
        path: impl Into<ModelFileLocation>,
        key: Option<&DataKey>,
    ) -> io::Result<(Self, u64)> {
        let file: Arc<dyn ReadAt> = match path.into() {
            ModelFileLocation::Path(path) => Arc::new(File::open(path)?),
            ModelFileLocation::Open(file) => file,
        };
        let Some(key) = key else {
            let length = file.length()?;
            let source = Self::Plain(file);
            hub_files::refuse_lfs_pointer(
                &source.read(0, length.min(hub_files::LFS_POINTER_PREFIX.len() as u64))?,
            )?;
            return Ok((source, length));
        };
        let file = Arc::new(SealedFile::new(file, key)?);
        Ok((Self::Sealed(file.clone()), file.plain_bytes))
    }

    /// Reads a range that was checked to lie in the file. If the file was truncated since, this
    /// returns an error.
    pub(crate) fn read(&self, offset: u64, bytes: u64) -> io::Result<Vec<u8>> {
        match self {
            Self::Memory(all) => Ok(all[offset as usize..(offset + bytes) as usize].to_vec()),
            Self::Sealed(file) => file.read(offset, bytes),
            Self::Transposed(matrix) => matrix.read(offset as usize, bytes as usize),
            Self::Plain(file) => {
                let mut into = vec![0; bytes as usize];
                file.read_range(&mut into, offset)?;
                Ok(into)
            }
        }
    }

    /// Reads the first `length` bytes in order.
    pub(crate) fn reader(&self, length: u64) -> impl Read + Seek {
        let reader = ByteSourceReader {
            source: self,
            position: 0,
            length,
        };
        BufReader::with_capacity(HEADER_BUFFER_BYTES, reader)
    }
}

impl Seek for ByteSourceReader<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let at = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::End(distance) => self.length.checked_add_signed(distance),
            SeekFrom::Current(distance) => self.position.checked_add_signed(distance),
        };
        self.position = at
            .filter(|at| *at <= self.length)
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(self.position)
    }
}

impl Read for ByteSourceReader<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = (self.length - self.position).min(into.len() as u64);
        into[..count as usize].copy_from_slice(&self.source.read(self.position, count)?);
        self.position += count;
        Ok(count as usize)
    }
}
