//! Files that are read by offset: on a disk, or in an object store.

use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// An open file. Only a thread that may block can read it.
pub trait ReadAt: Debug + Send + Sync {
    fn length(&self) -> io::Result<u64>;

    /// Fills all of `buffer`.
    fn read_range(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// The local file, if there is one, for hints to the kernel.
    fn local_file(&self) -> Option<&File> {
        None
    }
}

impl ReadAt for File {
    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_range(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }

    fn local_file(&self) -> Option<&File> {
        Some(self)
    }
}

/// Reads a file in order, from an offset to its end.
#[derive(Debug)]
pub struct SequentialFileReader {
    file: Arc<dyn ReadAt>,
    offset: u64,
    /// The length of the whole file.
    pub length: u64,
}

impl SequentialFileReader {
    pub fn new(file: Arc<dyn ReadAt>, offset: u64) -> io::Result<Self> {
        let length = file.length()?;
        Ok(Self {
            file,
            offset: offset.min(length),
            length,
        })
    }
}

impl io::Read for SequentialFileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = (self.length - self.offset).min(buffer.len() as u64);
        self.file
            .read_range(&mut buffer[..count as usize], self.offset)?;
        self.offset += count;
        Ok(count as usize)
    }
}
