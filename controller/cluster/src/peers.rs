//! Asks the other controllers for their clocks and versions, for `GET /v1/peers`, which `izar
//! doctor` uses, and for `dates`.
//!
//! A controller that does not respond is not an error. The result shows that.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures_util::{FutureExt, future};
use izar_admin_types::PeerControllerStatus;
use izar_common::clock::wall_ms;
use izar_common::id::{NodeId, NodeRole};
use izar_common::quic::{self, ConnectionProfile, PeerConnection, StreamSender};
use izar_common::wire::handshake::StreamKind;
use izar_common::wire::peer::{ControllerLifecycle, ControllerSelfReport};
use izar_consensus::raft::RaftHandle;

/// Longest wait for another controller, because an operator is waiting, too.
const PEER_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Queries all of `others` at the same time, and waits for `PEER_QUERY_TIMEOUT` at most.
pub async fn query_all(
    endpoint: &quic::QuicEndpoint,
    others: &[(NodeId, SocketAddr)],
) -> Vec<PeerControllerStatus> {
    let mut queries = Vec::new();
    for (node, address) in others {
        let connecting = endpoint.connect(
            *address,
            NodeRole::Controller,
            Some(node),
            ConnectionProfile::Requests,
        );
        queries.push(query_peer(node, connecting.map(Result::ok)));
    }
    future::join_all(queries).await
}

/// Like [`query_all`], for the other members, over Raft's connections.
pub async fn query_members(raft: &RaftHandle) -> Vec<PeerControllerStatus> {
    let others = raft.peer_addresses();
    let mut queries = Vec::new();
    for (node, _) in &others {
        queries.push(query_peer(node, raft.connection_to(node)));
    }
    future::join_all(queries).await
}

/// What another controller reports about itself, and how far its clock is ahead of this one.
async fn query_peer(
    node: &NodeId,
    connecting: impl Future<Output = Option<PeerConnection>>,
) -> PeerControllerStatus {
    let round_trip = async {
        let connection = connecting.await?;
        let sent_ms = wall_ms();
        let sent_at = Instant::now();
        let (_tx, mut rx) = connection.open_bi(StreamKind::About).await.ok()?;
        let report: ControllerSelfReport = rx.expect().await.ok()?;
        let ahead_ms = clock_offset_ms(sent_ms, sent_at.elapsed(), report.now_ms);
        Some((report, ahead_ms))
    };
    let response = tokio::time::timeout(PEER_QUERY_TIMEOUT, round_trip).await;
    let (report, ahead_ms) = response.ok().flatten().unzip();
    let (version, presence) = report
        .map(|report| (report.version, report.presence))
        .unzip();
    PeerControllerStatus {
        node: node.clone(),
        version,
        presence,
        ahead_ms,
    }
}

/// How far another clock is ahead, if it showed `remote_ms` in the middle of a request. The error is at most half the
/// round-trip time.
fn clock_offset_ms(sent_ms: u64, round_trip: Duration, remote_ms: u64) -> i64 {
    remote_ms as i64 - (sent_ms as i64 + round_trip.as_millis() as i64 / 2)
}

/// Responds to another controller's query.
pub async fn serve(lifecycle: ControllerLifecycle, mut tx: StreamSender) -> anyhow::Result<()> {
    tx.send(&ControllerSelfReport {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        presence: lifecycle,
        now_ms: wall_ms(),
    })
    .await?;
    quic::finish(&mut tx);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_compared_with_the_middle_of_the_request() {
        let took = Duration::from_millis(20);
        assert_eq!(
            [990, 1010, 1510].map(|there| clock_offset_ms(1000, took, there)),
            [-20, 0, 500]
        );
    }
}
