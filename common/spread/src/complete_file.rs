//! Reads pieces of a complete file. Everything here blocks on I/O.

use std::io;
use std::sync::Arc;

use izar_common::blob::BlobStore;
use izar_common::id::Hash;
use izar_common::read_at::ReadAt;

use crate::pieces::PieceLayout;

pub struct CompleteFile {
    file: Arc<dyn ReadAt>,
    pub layout: PieceLayout,
}

impl CompleteFile {
    pub fn open(store: &BlobStore, hash: &Hash) -> io::Result<Self> {
        let file = store.reader(hash)?;
        let layout = PieceLayout(file.length()?);
        Ok(Self { file, layout })
    }

    pub fn read_piece(&self, index: u32) -> io::Result<Vec<u8>> {
        let mut piece = vec![0; self.layout.length(index)];
        self.file
            .read_range(&mut piece, self.layout.offset(index))?;
        Ok(piece)
    }
}
