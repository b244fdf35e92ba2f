//! Accepts the connections of other controllers and of agents, and passes each stream to the part that
//! answers it.

use std::sync::Arc;

use izar_admin::control;
use izar_admin::monitor::Monitor;
use izar_cluster::agents::Agents;
use izar_cluster::leave::Leaving;
use izar_cluster::peers;
use izar_common::id::Role;
use izar_common::wire::handshake::Open;
use izar_common::{blob, quic, tasks};
use izar_consensus::rejoin::Giver;
use izar_consensus::{members, raft};
use izar_inference::turns::Turns;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::background::Background;
use super::operations::{Operations, Parts};

/// Starts to accept connections.
pub fn serve(parts: Parts<'_>, operations: &Operations<'_>, background: &Background) {
    let Parts {
        config,
        member,
        cluster,
        requests,
        ..
    } = parts;
    let peers = Peers {
        driver: member.driver.clone(),
        store: member.models.clone(),
        trail: member.raft.on_disk().sealed().clone(),
        turns: requests.handles.turns.clone(),
        monitor: operations.monitor.clone(),
        giver: Giver {
            codec: izar_backup::copy::CODEC,
            sending: operations.sending.clone(),
            raft: member.raft.clone(),
            store: member.models.clone(),
            key: member.keys.master.clone(),
            cluster: config.cluster.clone(),
            one: Arc::new(Semaphore::new(1)),
        },
        leaving: cluster.leaving.clone(),
    };
    let accepting = accept(
        member.endpoint.clone(),
        cluster.agents.clone(),
        peers,
        config.is_drill(),
        background.end.clone(),
    );
    background
        .tasks
        .spawn(tasks::vital("peer-listener", accepting));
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
    turns: Arc<Turns>,
    monitor: Monitor,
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
                            Open::Explain => control::explain::serve(&peers.turns, sender, receiver).await,
                            Open::Rejoin => peers.giver.serve(&peer, sender, receiver).await,
                            Open::Members => members::news::serve(&peers.giver.raft, &peers.giver.key, sender, receiver).await,
                            Open::Report => peers.giver.raft.serve_report(&peer.node, sender, receiver).await,
                            Open::Reading => peers.monitor.serve(sender).await,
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
