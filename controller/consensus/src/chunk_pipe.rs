//! Streams bytes between a thread that blocks on the disk and a task that uses the network, in either direction. The
//! chunks wait in a bounded queue, which gives backpressure: when it is full, the producer waits.

use std::io::{self, Write};

use bytes::{Buf, Bytes};
use izar_common::tasks::spawn_blocking;
use tokio::sync::mpsc;

/// Chunks that wait for a slow receiver, at most a megabyte each.
const CHUNK_PIPE_CAPACITY: usize = 4;

/// Runs `write` on a blocking thread, and returns the receiver of the chunks that it writes. The stream is complete
/// only if it ends with an empty chunk.
pub fn spawn_chunk_writer(
    write: impl FnOnce(&mut BlockingChannelWriter) -> anyhow::Result<()> + Send + 'static,
) -> mpsc::Receiver<io::Result<Bytes>> {
    let (sender, receiver) = mpsc::channel(CHUNK_PIPE_CAPACITY);
    spawn_blocking(move || {
        let mut out = BlockingChannelWriter(sender);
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
pub struct BlockingChannelWriter(mpsc::Sender<io::Result<Bytes>>);

impl BlockingChannelWriter {
    fn send(&self, chunk: Bytes) -> io::Result<()> {
        self.0
            .blocking_send(Ok(chunk))
            .map_err(|_| io::Error::other("the receiver has stopped reading"))
    }
}

impl Write for BlockingChannelWriter {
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
pub struct BlockingChannelReader {
    chunks: mpsc::Receiver<Bytes>,
    current_chunk: Bytes,
}

impl BlockingChannelReader {
    pub fn channel() -> (mpsc::Sender<Bytes>, Self) {
        let (sender, chunks) = mpsc::channel(CHUNK_PIPE_CAPACITY);
        (
            sender,
            Self {
                chunks,
                current_chunk: Bytes::new(),
            },
        )
    }
}

impl io::Read for BlockingChannelReader {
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
