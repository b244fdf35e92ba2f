//! Fetches the sealed audit segments that this controller lacks from the others.
//!
//! A member that received the state starts without the history, because that may be long and
//! nothing waits for it. The state lists the segments, so each missing one is fetched once, by its
//! hash.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use izar_common::blob;
use izar_common::id::{NodeId, Role};
use izar_common::manifest::File;
use izar_common::quic::{Endpoint, Profile};
use izar_consensus::raft::Raft;
use izar_consensus::store::{Reader, Sealed};

/// Pauses before the others are asked again for segments that none of them had: the shortest and
/// the longest; they double.
const AGAIN: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(64));

/// Fetches missing segments after the start, and whenever one is lost. Cancellation-safe.
pub async fn run(raft: Raft, endpoint: Arc<Endpoint>) {
    let disk = raft.on_disk();
    loop {
        let mut losses = disk.sealed().losses();
        complete(&disk, &endpoint, &raft).await;
        let _ = losses.recv().await;
    }
}

/// Fetches segments until none is missing. A member that has all of them seals later ones itself.
async fn complete(disk: &Reader, endpoint: &Endpoint, raft: &Raft) {
    let (mut pause, mut reported) = (AGAIN.0, false);
    loop {
        let missing = match disk.missing() {
            Ok(missing) if missing.is_empty() => return,
            Ok(missing) => missing,
            Err(error) => {
                return log::error!(error = format!("{error:#}"); "cannot list the audit segments");
            }
        };
        let mut absent = 0;
        for sealed in &missing {
            if !fetched(disk, endpoint, &raft.others(), sealed).await {
                absent += 1;
            }
        }
        let came = missing.len() - absent;
        if came > 0 {
            log::info!(segments = came; "fetched audit segments from other controllers");
        }
        // At first, the other controllers may still be starting.
        if absent > 0 && pause == AGAIN.1 && !reported {
            reported = true;
            log::warn!(segments = absent; "audit segments are missing here, and no other controller has them");
        }
        tokio::time::sleep(pause).await;
        pause = (2 * pause).min(AGAIN.1);
    }
}

async fn fetched(
    disk: &Reader,
    endpoint: &Endpoint,
    peers: &[(NodeId, SocketAddr)],
    sealed: &Sealed,
) -> bool {
    let file = File {
        name: format!("audit segment {}", sealed.number),
        hash: sealed.hash,
        bytes: sealed.bytes,
    };
    for (node, address) in peers {
        let connecting =
            endpoint.connect(*address, Role::Controller, Some(node), Profile::Requests);
        let Ok(connection) = connecting.await else {
            continue;
        };
        let came = blob::fetch(&connection, &file, disk.sealed(), |_| ()).await;
        connection.close("done");
        match came {
            Ok(()) => return true,
            Err(error) => {
                log::debug!(node:%, segment = sealed.number, error:%; "could not fetch an audit segment")
            }
        }
    }
    false
}
