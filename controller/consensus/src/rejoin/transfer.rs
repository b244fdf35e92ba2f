//! Streams a snapshot between two members, and reports its progress at both ends.
//!
//! Only stalls have a timeout; the whole transfer may take hours.

use std::convert::Infallible;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use izar_common::id::NodeId;
use izar_common::quic::{StreamReceiver, StreamSender};
use izar_common::service;
use izar_common::tasks::spawn_blocking;
use tokio::io::AsyncReadExt;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::chunk_pipe::BlockingChannelReader;

/// The longest stall of either end. A lost connection is noticed much sooner.
const SNAPSHOT_STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// Size of one read.
const SNAPSHOT_CHUNK_BYTES: usize = 256 << 10;
const SNAPSHOT_PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The member that is receiving this one's snapshot, and the bytes sent so far.
pub type SnapshotSendProgress = watch::Sender<Option<(NodeId, u64)>>;

/// Sends a snapshot to its end, which is marked by an empty chunk.
pub async fn send_chunks(
    mut chunks: mpsc::Receiver<io::Result<Bytes>>,
    tx: &mut StreamSender,
    mut report_progress: impl FnMut(u64),
) -> anyhow::Result<()> {
    let mut sent_bytes = 0;
    loop {
        report_progress(sent_bytes);
        let chunk = chunks.recv().await.context("the backup ended early")??;
        if chunk.is_empty() {
            return Ok(());
        }
        sent_bytes += chunk.len() as u64;
        timeout(SNAPSHOT_STALL_TIMEOUT, tx.get_mut().write_chunk(chunk)).await??;
    }
}

/// Passes the received snapshot to `consume`, on a thread that may block. The inner error is worth a retry.
pub async fn receive_snapshot(
    rx: StreamReceiver,
    from: &NodeId,
    consume: impl FnOnce(BlockingChannelReader) -> anyhow::Result<u64> + Send + 'static,
) -> anyhow::Result<Result<u64, String>> {
    let (chunk_sender, snapshot_stream) = BlockingChannelReader::channel();
    let consuming = spawn_blocking(move || consume(snapshot_stream));
    let received_bytes = AtomicU64::new(0);
    let copying = async {
        (
            receive_chunks(rx, chunk_sender, &received_bytes).await,
            consuming.await,
        )
    };
    let (receive_result, consume_result) = tokio::select! {
        copied = copying => copied,
        never = log_progress(from, &received_bytes) => match never {},
    };
    match (
        receive_result,
        consume_result.context("copy the group's state")?,
    ) {
        (Err(reason), Err(_)) => Ok(Err(format!("{reason:#}"))),
        // The transfer was complete, so either the snapshot or the disk here is at fault.
        (Ok(()), Err(error)) => Err(error.context(format!("copy the group's state from {from}"))),
        (_, Ok(value)) => Ok(Ok(value)),
    }
}

async fn log_progress(from: &NodeId, received_bytes: &AtomicU64) -> Infallible {
    loop {
        let received_mib = received_bytes.load(Relaxed) >> 20;
        log::info!(from:%, received_mib; "copying the state of another member");
        service::report_progress(&format!("copying the state of {from}: {received_mib} MiB"));
        sleep(SNAPSHOT_PROGRESS_LOG_INTERVAL).await;
    }
}

/// Forwards the chunks that arrive on a stream. If their consumer stops early, this ends without an error, because the
/// consumer reports the reason.
async fn receive_chunks(
    rx: StreamReceiver,
    chunk_sender: mpsc::Sender<Bytes>,
    received_bytes: &AtomicU64,
) -> anyhow::Result<()> {
    let (mut stream, mut chunk) = rx.into_parts();
    loop {
        received_bytes.fetch_add(chunk.len() as u64, Relaxed);
        if !chunk.is_empty() && chunk_sender.send(chunk.split().freeze()).await.is_err() {
            return Ok(());
        }
        chunk.reserve(SNAPSHOT_CHUNK_BYTES);
        let read = timeout(SNAPSHOT_STALL_TIMEOUT, stream.read_buf(&mut chunk)).await;
        if read.context("no data arrived for too long")?? == 0 {
            return Ok(());
        }
    }
}
