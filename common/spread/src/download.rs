//! A file that is being downloaded. Its verified pieces are on disk, where other agents can get them.
//!
//! Nothing records which pieces have arrived. After an interruption they are found by their hashes,
//! so a crash cannot leave a wrong record.

use std::io;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;

use izar_common::blob::RandomAccessBlobWriter;
use izar_common::id::{Hash, NodeRole};
use tokio::sync::watch;

use crate::lock;
use crate::picker::PiecePicker;
use crate::pieces::{PieceHashList, PieceLayout};

/// Where the bytes of a file came from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DownloadedBytesBySource {
    /// From an earlier download.
    pub from_earlier_download: u64,
    pub from_controllers: u64,
    pub from_agents: u64,
}

impl DownloadedBytesBySource {
    pub fn total(self) -> u64 {
        self.from_earlier_download + self.from_controllers + self.from_agents
    }
}

/// Which pieces of a download are on disk.
pub struct DownloadProgress {
    has_piece: Vec<bool>,
    received: DownloadedBytesBySource,
    /// Why a piece could not be written. It ends the download.
    write_error: Option<io::Error>,
}

/// One file's download. `recover_piece`, `add_piece` and `read_piece` block on the disk.
pub struct FileDownload {
    pub hash: Hash,
    pub layout: PieceLayout,
    pub file: RandomAccessBlobWriter,
    pub picker: Mutex<PiecePicker>,
    pub progress: watch::Sender<DownloadProgress>,
    /// Whether another agent has got a damaged piece from here.
    pub is_suspect: AtomicBool,
    piece_hashes: PieceHashList,
}

impl FileDownload {
    pub fn new(
        hash: Hash,
        layout: PieceLayout,
        piece_hashes: PieceHashList,
        file: RandomAccessBlobWriter,
    ) -> Self {
        Self {
            hash,
            layout,
            file,
            picker: Mutex::new(PiecePicker::new(0..layout.piece_count())),
            progress: watch::Sender::new(DownloadProgress {
                has_piece: vec![false; layout.piece_count() as usize],
                received: DownloadedBytesBySource::default(),
                write_error: None,
            }),
            is_suspect: AtomicBool::new(false),
            piece_hashes,
        }
    }

    /// Keeps a piece that an earlier download left, if it is intact. Returns false at the file's end.
    pub fn recover_piece(&self, index: u32) -> bool {
        match self.read_piece(index) {
            Ok(piece) if self.piece_hashes.matches(index, &piece) => {
                lock(&self.picker).finish(index);
                self.record_piece(index, None);
                true
            }
            Ok(_) => true,
            Err(error) => error.kind() != io::ErrorKind::UnexpectedEof,
        }
    }

    /// Checks and stores a piece. Returns whether it is intact.
    pub fn add_piece(&self, index: u32, piece: &[u8], from: NodeRole) -> bool {
        if !self.piece_hashes.matches(index, piece) {
            return false;
        }
        let is_first = lock(&self.picker).finish(index);
        if is_first {
            match self.file.write(piece, self.layout.offset(index)) {
                Ok(()) => self.record_piece(index, Some(from)),
                Err(error) => self
                    .progress
                    .send_modify(|progress| progress.write_error = Some(error)),
            }
        }
        true
    }

    /// Returns those of the `requested` pieces that are on disk.
    pub fn available_pieces(&self, requested: &[u32]) -> Vec<u32> {
        let progress = self.progress.borrow();
        let has = |index: &u32| progress.has_piece.get(*index as usize) == Some(&true);
        requested.iter().copied().filter(has).collect()
    }

    pub fn read_piece(&self, index: u32) -> io::Result<Vec<u8>> {
        let mut piece = vec![0; self.layout.length(index)];
        self.file.read(&mut piece, self.layout.offset(index))?;
        Ok(piece)
    }

    /// What has arrived so far, or why the rest cannot be stored.
    pub fn downloaded_bytes(&self) -> io::Result<DownloadedBytesBySource> {
        let progress = self.progress.borrow();
        match &progress.write_error {
            Some(error) => Err(io::Error::new(error.kind(), error.to_string())),
            None => Ok(progress.received),
        }
    }

    fn record_piece(&self, index: u32, from: Option<NodeRole>) {
        self.progress.send_modify(|progress| {
            progress.has_piece[index as usize] = true;
            let count = match from {
                None => &mut progress.received.from_earlier_download,
                Some(NodeRole::Controller) => &mut progress.received.from_controllers,
                Some(NodeRole::Agent) => &mut progress.received.from_agents,
            };
            *count += self.layout.length(index) as u64;
        });
    }
}
