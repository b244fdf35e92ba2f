//! Accepts the connections of other controllers and of agents, and passes each stream to the part that
//! answers it.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use izar_cluster::agents::Agents;
use izar_cluster::leave::Leaving;
use izar_cluster::peers;
use izar_common::id::Role;
use izar_common::wire::handshake::Open;
use izar_common::{blob, quic, tasks};
use izar_config::Config;
use izar_consensus::rejoin::Giver;
use izar_consensus::{members, raft};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::Node;

/// Answers the streams that ask about requests and metrics, `Open::Explain` and `Open::Reading`.
pub type Answer = Arc<
    dyn Fn(Open, quic::Sender, quic::Receiver) -> BoxFuture<'static, anyhow::Result<()>>
        + Send
        + Sync,
>;

impl Node {
    /// Starts to accept connections.
    pub fn serve_peers(&self, config: &Config, answer: Answer) {
        let member = &self.member;
        let peers = Peers {
            driver: member.driver.clone(),
            store: member.models.clone(),
            trail: member.raft.on_disk().sealed().clone(),
            answer,
            giver: Giver {
                codec: izar_backup::copy::CODEC,
                sending: self.sending.clone(),
                raft: member.raft.clone(),
                store: member.models.clone(),
                key: member.keys.master.clone(),
                cluster: config.cluster.clone(),
                one: Arc::new(Semaphore::new(1)),
            },
            leaving: self.cluster.leaving.clone(),
        };
        let accepting = accept(
            member.endpoint.clone(),
            self.cluster.agents.clone(),
            peers,
            config.is_drill(),
            self.background.end.clone(),
        );
        self.background
            .tasks
            .spawn(tasks::vital("peer-listener", accepting));
    }
}

/// Accepts connections from other controllers and agents until `end` is cancelled.
async fn accept(
    endpoint: Arc<quic::Endpoint>,
    agents: Agents,
    peers: Peers,
    is_drill: bool,
    end: CancellationToken,
) {
    let connections = TaskTracker::new();
    while let Some(Some(connection)) = end.run_until_cancelled(endpoint.accept()).await {
        match connection.peer().role {
            Role::Agent => {
                let agents = agents.clone();
                connections.spawn(tasks::job("agent-connection", async move {
                    agents.serve(connection).await
                }));
            }
            Role::Controller if is_drill => connection.close("this is a copy for a drill"),
            Role::Controller => {
                connections.spawn(tasks::job(
                    "peer-connection",
                    peers.clone().serve(connection, connections.clone()),
                ));
            }
        }
    }
    connections.close();
    connections.wait().await;
}

/// Everything that other controllers may request.
#[derive(Clone)]
struct Peers {
    driver: Arc<raft::Driver>,
    store: blob::Store,
    /// Sealed audit segments.
    trail: blob::Store,
    answer: Answer,
    giver: Giver,
    leaving: Leaving,
}

impl Peers {
    /// Serves another controller: Raft messages go to the driver, files come from the stores.
    async fn serve(self, connection: quic::Connection, tasks: TaskTracker) {
        let peer = connection.peer().node.clone();
        loop {
            tokio::select! {
                stream = connection.accept_uni() => {
                    let Ok((open, receiver)) = stream else { return };
                    let (driver, peer, connection) = (self.driver.clone(), peer.clone(), connection.clone());
                    tasks.spawn(tasks::job("peer-stream", async move {
                        if let Some(error) = driver.on_stream(peer, open, receiver).await {
                            connection.refuse_frame(&error);
                        }
                    }));
                }
                stream = connection.accept_bi() => {
                    let Ok((open, sender, receiver)) = stream else { return };
                    let (peers, peer) = (self.clone(), connection.peer().clone());
                    tasks.spawn(tasks::job("peer-request", async move {
                        let served = match open {
                            Open::Explain | Open::Reading => (peers.answer)(open, sender, receiver).await,
                            Open::Rejoin => peers.giver.serve(&peer, sender, receiver).await,
                            Open::Members => members::news::serve(&peers.giver.raft, &peers.giver.key, sender, receiver).await,
                            Open::Report => peers.giver.raft.serve_report(&peer.node, sender, receiver).await,
                            Open::About => peers::serve(peers.leaving.presence(), sender).await,
                            _ => blob::serve_from([&peers.store, &peers.trail], sender, receiver).await,
                        };
                        if let Err(error) = served {
                            log::debug!(error:%; "request of another controller ended early");
                        }
                    }));
                }
            }
        }
    }
}
