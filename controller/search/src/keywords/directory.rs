//! Shows ranges of a sealed file to tantivy as a read-only directory.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tantivy::directory::error::{DeleteError, LockError, OpenReadError, OpenWriteError};
use tantivy::directory::{
    DirectoryLock, FileHandle, Lock, OwnedBytes, WatchCallback, WatchHandle, WritePtr,
};
use tantivy::{Directory, HasLen};

use crate::file::SegmentFile;

/// Where tantivy's files are in a segment's file.
pub type TantivyFileLayout = BTreeMap<PathBuf, Range<usize>>;

#[derive(Debug, Clone)]
pub struct SealedTantivyDirectory {
    pub file: Arc<SegmentFile>,
    pub layout: Arc<TantivyFileLayout>,
}

#[derive(Debug)]
struct TantivyFileSection {
    file: Arc<SegmentFile>,
    range: Range<usize>,
    is_cached: bool,
}

/// Whether tantivy reads from this file in every search. It reads the others once, and keeps them.
pub fn is_read_often(path: &Path) -> bool {
    path.extension()
        .is_some_and(|ending| ending == "idx" || ending == "fieldnorm")
}

impl Directory for SealedTantivyDirectory {
    fn get_file_handle(&self, path: &Path) -> Result<Arc<dyn FileHandle>, OpenReadError> {
        let missing = || OpenReadError::FileDoesNotExist(path.to_owned());
        Ok(Arc::new(TantivyFileSection {
            file: self.file.clone(),
            range: self.layout.get(path).ok_or_else(missing)?.clone(),
            is_cached: is_read_often(path),
        }))
    }

    fn exists(&self, path: &Path) -> Result<bool, OpenReadError> {
        Ok(self.layout.contains_key(path))
    }

    fn atomic_read(&self, path: &Path) -> Result<Vec<u8>, OpenReadError> {
        match self.open_read(path)?.read_bytes() {
            Ok(bytes) => Ok(bytes.to_vec()),
            Err(error) => Err(OpenReadError::wrap_io_error(error, path.to_owned())),
        }
    }

    fn delete(&self, path: &Path) -> Result<(), DeleteError> {
        Err(DeleteError::IoError {
            io_error: Arc::new(read_only()),
            filepath: path.to_owned(),
        })
    }

    fn open_write(&self, path: &Path) -> Result<WritePtr, OpenWriteError> {
        Err(OpenWriteError::wrap_io_error(read_only(), path.to_owned()))
    }

    fn atomic_write(&self, _: &Path, _: &[u8]) -> io::Result<()> {
        Err(read_only())
    }

    fn sync_directory(&self) -> io::Result<()> {
        Ok(())
    }

    fn acquire_lock(&self, _: &Lock) -> Result<DirectoryLock, LockError> {
        Ok(Box::new(()).into())
    }

    fn watch(&self, _: WatchCallback) -> tantivy::Result<WatchHandle> {
        Ok(WatchHandle::empty())
    }
}

impl HasLen for TantivyFileSection {
    fn len(&self) -> usize {
        self.range.end - self.range.start
    }
}

impl FileHandle for TantivyFileSection {
    fn read_bytes(&self, range: Range<usize>) -> io::Result<OwnedBytes> {
        let range = self.range.start + range.start..self.range.start + range.end;
        let bytes = if self.is_cached {
            self.file.read_cached(range)?
        } else {
            self.file.read_uncached(range)?.into()
        };
        Ok(OwnedBytes::new(bytes))
    }
}

fn read_only() -> io::Error {
    io::ErrorKind::ReadOnlyFilesystem.into()
}
