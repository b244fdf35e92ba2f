//! Reads pieces of a complete file. Everything here blocks on I/O.

use std::io;
use std::sync::Arc;

use izar_common::blob::Store;
use izar_common::id::Hash;
use izar_common::read_at::ReadAt;

use crate::pieces::Layout;

pub struct Stored {
    file: Arc<dyn ReadAt>,
    pub layout: Layout,
}

impl Stored {
    pub fn open(store: &Store, hash: &Hash) -> io::Result<Self> {
        let file = store.reader(hash)?;
        let layout = Layout(file.length()?);
        Ok(Self { file, layout })
    }

    pub fn read(&self, index: u32) -> io::Result<Vec<u8>> {
        let mut piece = vec![0; self.layout.length(index)];
        self.file
            .read_range(&mut piece, self.layout.offset(index))?;
        Ok(piece)
    }
}
