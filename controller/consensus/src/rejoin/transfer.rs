//! Moves a copy of the state over a stream, and reports its progress at both ends.
//!
//! Only pauses have a time limit; the whole may take hours.

use std::convert::Infallible;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use izar_common::id::NodeId;
use izar_common::quic::{Receiver, Sender};
use izar_common::service;
use izar_common::tasks::spawn_blocking;
use tokio::io::AsyncReadExt;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::pieces::Given;

/// The longest pause of either end. A lost connection is noticed much sooner.
const STALL: Duration = Duration::from_secs(300);
/// Size of one read.
const PIECE_BYTES: usize = 256 << 10;
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// The member that is receiving this one's state, and the bytes sent so far.
pub type Sending = watch::Sender<Option<(NodeId, u64)>>;

/// Sends a backup to its end, which is marked by an empty piece.
pub async fn give(
    mut pieces: mpsc::Receiver<io::Result<Bytes>>,
    tx: &mut Sender,
    mut report: impl FnMut(u64),
) -> anyhow::Result<()> {
    let mut sent = 0;
    loop {
        report(sent);
        let piece = pieces.recv().await.context("the backup ended early")??;
        if piece.is_empty() {
            return Ok(());
        }
        sent += piece.len() as u64;
        timeout(STALL, tx.get_mut().write_chunk(piece)).await??;
    }
}

/// Passes the received state to `write`, on a thread that may block. The inner error is worth a retry.
pub async fn make(
    rx: Receiver,
    from: &NodeId,
    write: impl FnOnce(Given) -> anyhow::Result<u64> + Send + 'static,
) -> anyhow::Result<Result<u64, String>> {
    let (put, given) = Given::queue();
    let writing = spawn_blocking(move || write(given));
    let received = AtomicU64::new(0);
    let copying = async { (receive(rx, put, &received).await, writing.await) };
    let (came, written) = tokio::select! {
        copied = copying => copied,
        never = report(from, &received) => match never {},
    };
    match (came, written.context("copy the group's state")?) {
        (Err(reason), Err(_)) => Ok(Err(format!("{reason:#}"))),
        // The transfer was complete, so either the state or the disk here is at fault.
        (Ok(()), Err(error)) => Err(error.context(format!("copy the group's state from {from}"))),
        (_, Ok(applied)) => Ok(Ok(applied)),
    }
}

async fn report(from: &NodeId, received: &AtomicU64) -> Infallible {
    loop {
        let received_mib = received.load(Relaxed) >> 20;
        log::info!(from:%, received_mib; "copying the state of another member");
        service::progress(&format!("copying the state of {from}: {received_mib} MiB"));
        sleep(REPORT_EVERY).await;
    }
}

/// Forwards what arrives on a stream. If the receiver stops early, this ends without an error,
/// because the receiver reports the reason.
async fn receive(
    rx: Receiver,
    put: mpsc::Sender<Bytes>,
    received: &AtomicU64,
) -> anyhow::Result<()> {
    let (mut stream, mut piece) = rx.into_parts();
    loop {
        received.fetch_add(piece.len() as u64, Relaxed);
        if !piece.is_empty() && put.send(piece.split().freeze()).await.is_err() {
            return Ok(());
        }
        piece.reserve(PIECE_BYTES);
        let read = timeout(STALL, stream.read_buf(&mut piece)).await;
        if read.context("no data arrived for too long")?? == 0 {
            return Ok(());
        }
    }
}
