//! A sealed file of records, which are byte strings: `nonce 16 | sealed stream of (length u32 | bytes)`.
//!
//! The key depends on a purpose, which is not in the file. A file that was made for another purpose does not open.

use std::io::{self, Read, Write};
use std::time::Instant;

use anyhow::{Context, ensure};
use izar_common::seal::MasterKey;
use izar_common::seal::stream::{SealedStreamReader, SealedStreamWriter};

use super::BACKUP_STREAM_HEARTBEAT_INTERVAL;

/// The longest record; no log entry can hold more.
const MAX_SEALED_RECORD_BYTES: usize = 8 << 20;

pub struct SealedRecordWriter<W: Write> {
    out: SealedStreamWriter<W>,
    last_heartbeat: Instant,
}

pub struct SealedRecordReader<R: Read>(SealedStreamReader<R>);

impl<W: Write> SealedRecordWriter<W> {
    pub fn begin(mut out: W, key: &MasterKey, purpose: &str) -> io::Result<Self> {
        let nonce: [u8; 16] = rand::random();
        out.write_all(&nonce)?;
        Ok(Self {
            out: key.seal_stream(purpose, &nonce, out),
            last_heartbeat: Instant::now(),
        })
    }

    pub fn push(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.out.write_all(&(bytes.len() as u32).to_be_bytes())?;
        self.out.write_all(bytes)?;
        self.keep_alive()
    }

    /// Sends something if the receiver has waited for some time. Call it often.
    pub fn keep_alive(&mut self) -> io::Result<()> {
        if self.last_heartbeat.elapsed() >= BACKUP_STREAM_HEARTBEAT_INTERVAL {
            self.out.heartbeat()?;
            self.last_heartbeat = Instant::now();
        }
        Ok(())
    }

    pub fn finish(self) -> io::Result<W> {
        self.out.finish()
    }
}

impl<R: Read> SealedRecordReader<R> {
    pub fn open(mut input: R, key: &MasterKey, purpose: &str) -> anyhow::Result<Self> {
        let mut nonce = [0; 16];
        input.read_exact(&mut nonce).context("it is too short")?;
        Ok(Self(key.open_stream(purpose, &nonce, input)))
    }

    /// Reads the next record; `None` at the end of a complete file.
    pub fn next_record(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        let mut length = [0; 4];
        if self.0.read(&mut length[..1])? == 0 {
            return Ok(None);
        }
        self.0.read_exact(&mut length[1..])?;
        let length = u32::from_be_bytes(length) as usize;
        ensure!(
            length <= MAX_SEALED_RECORD_BYTES,
            "an item has {length} bytes; the limit is {MAX_SEALED_RECORD_BYTES}"
        );
        let mut bytes = vec![0; length];
        self.0.read_exact(&mut bytes)?;
        Ok(Some(bytes))
    }
}
