//! Asks the other controllers for their clocks and versions, for `GET /v1/peers`, which `izar
//! doctor` uses, and for `dates`.
//!
//! A controller that does not answer is not an error. The result shows that.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures_util::{FutureExt, future};
use izar_admin_types::Peer;
use izar_common::clock::wall_ms;
use izar_common::id::{NodeId, Role};
use izar_common::quic::{self, Connection, Profile, Sender};
use izar_common::wire::handshake::Open;
use izar_common::wire::peer::{About, Presence};
use izar_consensus::raft::Raft;

/// Longest wait for another controller, because an operator is waiting, too.
const LIMIT: Duration = Duration::from_secs(2);

/// Asks all of them at the same time, and waits for `LIMIT` at most.
pub async fn ask_all(endpoint: &quic::Endpoint, others: &[(NodeId, SocketAddr)]) -> Vec<Peer> {
    let mut asked = Vec::new();
    for (node, address) in others {
        let connecting =
            endpoint.connect(*address, Role::Controller, Some(node), Profile::Requests);
        asked.push(ask(node, connecting.map(Result::ok)));
    }
    future::join_all(asked).await
}

/// The same for the other members, over Raft's connections.
pub async fn ask_members(raft: &Raft) -> Vec<Peer> {
    let others = raft.others();
    let mut asked = Vec::new();
    for (node, _) in &others {
        asked.push(ask(node, raft.connection_to(node)));
    }
    future::join_all(asked).await
}

/// What another controller reports about itself, and how far its clock is ahead of this one.
async fn ask(node: &NodeId, connecting: impl Future<Output = Option<Connection>>) -> Peer {
    let asking = async {
        let connection = connecting.await?;
        let (sent_ms, sent) = (wall_ms(), Instant::now());
        let (_tx, mut rx) = connection.open_bi(Open::About).await.ok()?;
        let about: About = rx.expect().await.ok()?;
        let ahead_ms = ahead(sent_ms, sent.elapsed(), about.now_ms);
        Some((about, ahead_ms))
    };
    let answer = tokio::time::timeout(LIMIT, asking).await;
    let (about, ahead_ms) = answer.ok().flatten().unzip();
    let (version, presence) = about.map(|about| (about.version, about.presence)).unzip();
    Peer {
        node: node.clone(),
        version,
        presence,
        ahead_ms,
    }
}

/// How far another clock is ahead, if it showed `there_ms` in the middle of a request. The error is
/// at most half the duration of the request.
fn ahead(sent_ms: u64, took: Duration, there_ms: u64) -> i64 {
    there_ms as i64 - (sent_ms as i64 + took.as_millis() as i64 / 2)
}

/// Answers another controller.
pub async fn serve(presence: Presence, mut tx: Sender) -> anyhow::Result<()> {
    tx.send(&About {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        presence,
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
            [990, 1010, 1510].map(|there| ahead(1000, took, there)),
            [-20, 0, 500]
        );
    }
}
