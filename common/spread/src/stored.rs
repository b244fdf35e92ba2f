//! Reads pieces of a complete file. Everything here blocks on I/O.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use izar_common::blob::Store;
use izar_common::id::Hash;

use crate::pieces::Layout;

pub struct Stored {
    file: File,
    pub layout: Layout,
}

impl Stored {
    pub fn open(store: &Store, hash: &Hash) -> io::Result<Self> {
        let file = File::open(store.path(hash))?;
        let layout = Layout(file.metadata()?.len());
        Ok(Self { file, layout })
    }

    pub fn read(&self, index: u32) -> io::Result<Vec<u8>> {
        let mut piece = vec![0; self.layout.length(index)];
        self.file
            .read_exact_at(&mut piece, self.layout.offset(index))?;
        Ok(piece)
    }
}
