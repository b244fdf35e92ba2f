//! Fetches the sealed audit segments that this controller lacks from the others.
//!
//! A member that received the state starts without the history, because that may be long and
//! nothing waits for it. The state lists the segments, so each missing one is fetched once, by its
//! hash.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use izar_common::backoff::ExponentialBackoff;
use izar_common::blob;
use izar_common::id::{NodeId, NodeRole};
use izar_common::manifest::ManifestFileEntry;
use izar_common::quic::{ConnectionProfile, QuicEndpoint};
use izar_consensus::raft::RaftHandle;
use izar_consensus::store::{SealedAuditSegment, StoreReader};

/// The shortest and the longest backoff before the others are asked again for segments that none of them had. It
/// doubles with each attempt.
const AUDIT_SEGMENT_FETCH_BACKOFF_RANGE: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_secs(64));

/// Fetches missing segments after the start, and whenever one is lost. Cancellation-safe.
pub async fn run(raft: RaftHandle, endpoint: Arc<QuicEndpoint>) {
    let disk = raft.disk_reader();
    loop {
        let mut losses = disk.sealed_store().subscribe_losses();
        fetch_missing_segments(&disk, &endpoint, &raft).await;
        let _ = losses.recv().await;
    }
}

/// Fetches segments until none is missing. A member that has all of them seals later ones itself.
async fn fetch_missing_segments(disk: &StoreReader, endpoint: &QuicEndpoint, raft: &RaftHandle) {
    let (first_delay, longest_delay) = AUDIT_SEGMENT_FETCH_BACKOFF_RANGE;
    let mut backoff = ExponentialBackoff::new(first_delay, longest_delay);
    let mut has_warned = false;
    loop {
        let missing = match disk.missing_segments() {
            Ok(missing) if missing.is_empty() => return,
            Ok(missing) => missing,
            Err(error) => {
                return log::error!(error = format!("{error:#}"); "cannot list the audit segments");
            }
        };
        let mut unavailable = 0;
        for sealed in &missing {
            if !try_fetch_segment(disk, endpoint, &raft.peer_addresses(), sealed).await {
                unavailable += 1;
            }
        }
        let fetched = missing.len() - unavailable;
        if fetched > 0 {
            log::info!(segments = fetched; "fetched audit segments from other controllers");
        }
        let delay = backoff.next_delay();
        // At first, the other controllers may still be starting.
        if unavailable > 0 && delay == longest_delay && !has_warned {
            has_warned = true;
            log::warn!(segments = unavailable; "audit segments are missing here, and no other controller has them");
        }
        tokio::time::sleep(delay).await;
    }
}

async fn try_fetch_segment(
    disk: &StoreReader,
    endpoint: &QuicEndpoint,
    peers: &[(NodeId, SocketAddr)],
    sealed: &SealedAuditSegment,
) -> bool {
    let file = ManifestFileEntry {
        name: format!("audit segment {}", sealed.number),
        hash: sealed.hash,
        bytes: sealed.bytes,
    };
    for (node, address) in peers {
        let connecting = endpoint.connect(
            *address,
            NodeRole::Controller,
            Some(node),
            ConnectionProfile::Requests,
        );
        let Ok(connection) = connecting.await else {
            continue;
        };
        let result = blob::fetch(&connection, &file, disk.sealed_store(), |_| ()).await;
        connection.close("done");
        match result {
            Ok(()) => return true,
            Err(error) => {
                log::debug!(node:%, segment = sealed.number, error:%; "could not fetch an audit segment")
            }
        }
    }
    false
}
