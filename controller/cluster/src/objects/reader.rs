//! Reads a model's file from the store, for agents, backups and the planner. It keeps nothing on disk.
//!
//! Requests start small, because the planner reads only headers. The read-ahead doubles while reads are sequential.

use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use izar_common::read_at::ReadAt;
use izar_common::tasks;
use izar_state::items::objects::ModelFileObject;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::S3Bucket;

/// The size of a model's objects. This is a format.
pub(super) const MODEL_OBJECT_CHUNK_BYTES: u64 = 8 << 20;
const MIN_OBJECT_READ_AHEAD_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct S3ModelFileReader {
    bucket: Arc<S3Bucket>,
    file: ModelFileObject,
    runtime: Handle,
    window: Mutex<ObjectReadAheadBuffer>,
}

/// The last response of the store.
#[derive(Debug, Default)]
struct ObjectReadAheadBuffer {
    /// The offset of `bytes` in the file.
    start: u64,
    bytes: Bytes,
}

pub(super) fn chunk_name(file: &ModelFileObject, number: u64) -> String {
    format!("{}/{}/{number}", file.space, file.folder())
}

impl S3ModelFileReader {
    pub fn new(bucket: Arc<S3Bucket>, file: ModelFileObject, runtime: Handle) -> Self {
        Self {
            bucket,
            file,
            runtime,
            window: Mutex::default(),
        }
    }

    /// Returns `max_bytes` bytes, or the rest of their chunk.
    fn fetch(&self, offset: u64, max_bytes: usize) -> io::Result<Bytes> {
        let start = offset % MODEL_OBJECT_CHUNK_BYTES;
        let length = (max_bytes as u64)
            .min(MODEL_OBJECT_CHUNK_BYTES - start)
            .min(self.file.bytes - offset);
        let name = chunk_name(&self.file, offset / MODEL_OBJECT_CHUNK_BYTES);
        let bucket = self.bucket.clone();
        let (sender, receiver) = oneshot::channel();
        // Unlike `block_on`, a task simply ends if the runtime stops.
        self.runtime
            .spawn(tasks::reporting_panic("object-read", async move {
                let found = bucket
                    .get(&name, start..start + length)
                    .await
                    .and_then(|found| {
                        let complete = found.filter(|bytes| bytes.len() as u64 == length);
                        complete.ok_or_else(|| bucket.damaged_error(&name))
                    });
                let _ = sender.send(found);
            }));
        let found = receiver.blocking_recv().map_err(io::Error::other)?;
        found.map_err(|error| {
            // An agent only sees that its transfer ends.
            log::warn!(error:%; "cannot read a model file from the object store");
            io::Error::other(error)
        })
    }
}

impl ReadAt for S3ModelFileReader {
    fn length(&self) -> io::Result<u64> {
        Ok(self.file.bytes)
    }

    fn read_range(&self, mut into: &mut [u8], mut offset: u64) -> io::Result<()> {
        if offset.saturating_add(into.len() as u64) > self.file.bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut window = self
            .window
            .lock()
            .expect("no panic while the window is held");
        let ObjectReadAheadBuffer { start, bytes } = &mut *window;
        while !into.is_empty() {
            let end = *start + bytes.len() as u64;
            if !(*start..end).contains(&offset) {
                let read_ahead = if offset == end { 2 * bytes.len() } else { 0 };
                *bytes = self.fetch(
                    offset,
                    into.len().max(read_ahead).max(MIN_OBJECT_READ_AHEAD_BYTES),
                )?;
                *start = offset;
            }
            let rest = &bytes[(offset - *start) as usize..];
            let count = rest.len().min(into.len());
            into[..count].copy_from_slice(&rest[..count]);
            into = &mut into[count..];
            offset += count as u64;
        }
        Ok(())
    }
}
