//! Streams bytes between a thread that blocks on the disk and a task that uses the network, in either
//! direction. The pieces wait in a limited queue; when it is full, their source pauses.

use std::io::{self, Write};

use bytes::{Buf, Bytes};
use izar_common::tasks::spawn_blocking;
use tokio::sync::mpsc;

/// Pieces that wait for a slow receiver, at most a megabyte each.
const PIECES: usize = 4;

/// Starts a thread that writes to the receiver of the pieces. The stream is complete only if it
/// ends with an empty piece.
pub fn give(
    write: impl FnOnce(&mut Giving) -> anyhow::Result<()> + Send + 'static,
) -> mpsc::Receiver<io::Result<Bytes>> {
    let (pieces, taken) = mpsc::channel(PIECES);
    spawn_blocking(move || {
        let mut out = Giving(pieces);
        let written = write(&mut out).and_then(|()| Ok(out.send(Bytes::new())?));
        if let Err(error) = written {
            log::warn!(error = format!("{error:#}"); "a backup or an export was interrupted");
            // The receiver may have stopped listening.
            let _ = out
                .0
                .blocking_send(Err(io::Error::other(format!("{error:#}"))));
        }
    });
    taken
}

/// Writes into the queue of pieces.
pub struct Giving(mpsc::Sender<io::Result<Bytes>>);

impl Giving {
    fn send(&self, piece: Bytes) -> io::Result<()> {
        self.0
            .blocking_send(Ok(piece))
            .map_err(|_| io::Error::other("the receiver has stopped reading"))
    }
}

impl Write for Giving {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !bytes.is_empty() {
            self.send(Bytes::copy_from_slice(bytes))?;
        }
        Ok(bytes.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads from the queue of pieces, on a thread that may block. It ends when the queue does.
pub struct Given {
    pieces: mpsc::Receiver<Bytes>,
    piece: Bytes,
}

impl Given {
    pub fn queue() -> (mpsc::Sender<Bytes>, Self) {
        let (put, pieces) = mpsc::channel(PIECES);
        (
            put,
            Self {
                pieces,
                piece: Bytes::new(),
            },
        )
    }
}

impl io::Read for Given {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            let Some(next) = self.pieces.blocking_recv() else {
                return Ok(0);
            };
            self.piece = next;
        }
        let count = self.piece.len().min(into.len());
        self.piece.copy_to_slice(&mut into[..count]);
        Ok(count)
    }
}
