//! Streams bytes between a thread that blocks on the disk and a task that uses the network, in either direction. The
//! chunks wait in a bounded queue, which gives backpressure: when it is full, the producer waits.

use std::io::{self, Write};

use bytes::{Buf, Bytes};
use izar_common::tasks::spawn_blocking;
use tokio::sync::mpsc;

/// Chunks that wait for a slow receiver, at most a megabyte each.
const MAX_QUEUED_CHUNKS: usize = 4;

/// Runs `write` on a blocking thread, and returns the receiver of the chunks that it writes. The stream is complete
/// only if it ends with an empty chunk.
pub fn spawn_chunk_writer(
    write: impl FnOnce(&mut ChunkWriter) -> anyhow::Result<()> + Send + 'static,
) -> mpsc::Receiver<io::Result<Bytes>> {
    let (sender, receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
    spawn_blocking(move || {
        let mut out = ChunkWriter(sender);
        let written = write(&mut out).and_then(|()| Ok(out.send(Bytes::new())?));
        if let Err(error) = written {
            log::warn!(error = format!("{error:#}"); "a backup or an export was interrupted");
            // The receiver may have stopped listening.
            let _ = out
                .0
                .blocking_send(Err(io::Error::other(format!("{error:#}"))));
        }
    });
    receiver
}

/// A blocking `Write` into the queue of chunks.
pub struct ChunkWriter(mpsc::Sender<io::Result<Bytes>>);

impl ChunkWriter {
    fn send(&self, chunk: Bytes) -> io::Result<()> {
        self.0
            .blocking_send(Ok(chunk))
            .map_err(|_| io::Error::other("the receiver has stopped reading"))
    }
}

impl Write for ChunkWriter {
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

/// A blocking `Read` from the queue of chunks. It ends when the queue closes.
pub struct ChunkReader {
    chunks: mpsc::Receiver<Bytes>,
    current_chunk: Bytes,
}

impl ChunkReader {
    pub fn channel() -> (mpsc::Sender<Bytes>, Self) {
        let (sender, chunks) = mpsc::channel(MAX_QUEUED_CHUNKS);
        (
            sender,
            Self {
                chunks,
                current_chunk: Bytes::new(),
            },
        )
    }
}

impl io::Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current_chunk.is_empty() {
            let Some(next) = self.chunks.blocking_recv() else {
                return Ok(0);
            };
            self.current_chunk = next;
        }
        let count = self.current_chunk.len().min(buffer.len());
        self.current_chunk.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}
