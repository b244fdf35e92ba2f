//! A file that is arriving: its checked pieces are on disk, where other agents can get them.
//!
//! Nothing records which pieces have arrived. After an interruption they are found by their hashes,
//! so a crash cannot leave a wrong record.

use std::io;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;

use izar_common::blob::Sparse;
use izar_common::id::{Hash, Role};
use tokio::sync::watch;

use crate::lock;
use crate::picker::Picker;
use crate::pieces::{Layout, List};

/// Where the bytes of a file came from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Received {
    /// From an earlier download.
    pub kept: u64,
    pub from_controllers: u64,
    pub from_agents: u64,
}

impl Received {
    pub fn total(self) -> u64 {
        self.kept + self.from_controllers + self.from_agents
    }
}

pub struct Written {
    pieces: Vec<bool>,
    received: Received,
    /// Why a piece could not be written. It ends the download.
    failure: Option<io::Error>,
}

/// `recover`, `add` and `read` block on the disk.
pub struct Download {
    pub hash: Hash,
    pub layout: Layout,
    pub file: Sparse,
    pub picker: Mutex<Picker>,
    pub written: watch::Sender<Written>,
    /// Whether another agent has got a damaged piece from here.
    pub is_suspect: AtomicBool,
    list: List,
}

impl Download {
    pub fn new(hash: Hash, layout: Layout, list: List, file: Sparse) -> Self {
        Self {
            hash,
            layout,
            file,
            picker: Mutex::new(Picker::new(0..layout.count())),
            written: watch::Sender::new(Written {
                pieces: vec![false; layout.count() as usize],
                received: Received::default(),
                failure: None,
            }),
            is_suspect: AtomicBool::new(false),
            list,
        }
    }

    /// Keeps a piece that an earlier download left, if it is intact. Returns false at the file's end.
    pub fn recover(&self, index: u32) -> bool {
        match self.read(index) {
            Ok(piece) if self.list.matches(index, &piece) => {
                lock(&self.picker).finish(index);
                self.note(index, None);
                true
            }
            Ok(_) => true,
            Err(error) => error.kind() != io::ErrorKind::UnexpectedEof,
        }
    }

    /// Checks and stores a piece. Returns whether it is intact.
    pub fn add(&self, index: u32, piece: &[u8], from: Role) -> bool {
        if !self.list.matches(index, piece) {
            return false;
        }
        let is_first = lock(&self.picker).finish(index);
        if is_first {
            match self.file.write(piece, self.layout.offset(index)) {
                Ok(()) => self.note(index, Some(from)),
                Err(error) => self
                    .written
                    .send_modify(|written| written.failure = Some(error)),
            }
        }
        true
    }

    /// Those of the pieces that are on disk.
    pub fn among(&self, wanted: &[u32]) -> Vec<u32> {
        let written = self.written.borrow();
        let has = |index: &u32| written.pieces.get(*index as usize) == Some(&true);
        wanted.iter().copied().filter(has).collect()
    }

    pub fn read(&self, index: u32) -> io::Result<Vec<u8>> {
        let mut piece = vec![0; self.layout.length(index)];
        self.file.read(&mut piece, self.layout.offset(index))?;
        Ok(piece)
    }

    /// What has arrived so far, or why the rest cannot be stored.
    pub fn received(&self) -> io::Result<Received> {
        let written = self.written.borrow();
        match &written.failure {
            Some(error) => Err(io::Error::new(error.kind(), error.to_string())),
            None => Ok(written.received),
        }
    }

    fn note(&self, index: u32, from: Option<Role>) {
        self.written.send_modify(|written| {
            written.pieces[index as usize] = true;
            let count = match from {
                None => &mut written.received.kept,
                Some(Role::Controller) => &mut written.received.from_controllers,
                Some(Role::Agent) => &mut written.received.from_agents,
            };
            *count += self.layout.length(index) as u64;
        });
    }
}
