//! Accepts the connections of other controllers and of agents, and passes each stream to its handler.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use izar_cluster::agents::AgentConnectionPool;
use izar_cluster::lifecycle::ControllerDrainer;
use izar_cluster::peers;
use izar_common::id::NodeRole;
use izar_common::wire::handshake::StreamKind;
use izar_common::{blob, quic, tasks};
use izar_config::Config;
use izar_consensus::rejoin::RejoinRequestServer;
use izar_consensus::{members, raft};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::ControllerNode;

/// Handles the streams that ask about requests and metrics, `StreamKind::Explain` and `StreamKind::Reading`.
pub type DiagnosticStreamHandler = Arc<
    dyn Fn(
            StreamKind,
            quic::StreamSender,
            quic::StreamReceiver,
        ) -> BoxFuture<'static, anyhow::Result<()>>
        + Send
        + Sync,
>;

impl ControllerNode {
    /// Starts to accept connections.
    pub fn serve_peers(&self, config: &Config, diagnostics: DiagnosticStreamHandler) {
        let member = &self.member;
        let handlers = PeerStreamHandlers {
            raft_server: member.raft_server.clone(),
            models: member.models.clone(),
            sealed_audit_segments: member.raft.disk_reader().sealed_store().clone(),
            diagnostics,
            snapshot_sender: RejoinRequestServer {
                codec: izar_backup::snapshot_codec::SNAPSHOT_CODEC,
                progress: self.snapshot_progress.clone(),
                raft: member.raft.clone(),
                models: member.models.clone(),
                master_key: member.keys.master_key.clone(),
                cluster: config.cluster.clone(),
                transfer_slot: Arc::new(Semaphore::new(1)),
            },
            leaving: self.cluster.leaving.clone(),
        };
        let accepting = accept_connections(
            member.endpoint.clone(),
            self.cluster.agents.clone(),
            handlers,
            config.is_drill(),
            self.background.shutdown_token.clone(),
        );
        self.background
            .tasks
            .spawn(tasks::process_critical("peer-listener", accepting));
    }
}

/// Accepts connections from other controllers and agents until `shutdown_token` is cancelled.
async fn accept_connections(
    endpoint: Arc<quic::QuicEndpoint>,
    agents: AgentConnectionPool,
    handlers: PeerStreamHandlers,
    is_drill: bool,
    shutdown_token: CancellationToken,
) {
    let connections = TaskTracker::new();
    while let Some(Some(connection)) = shutdown_token.run_until_cancelled(endpoint.accept()).await {
        match connection.peer().role {
            NodeRole::Agent => {
                let agents = agents.clone();
                connections.spawn(tasks::reporting_panic("agent-connection", async move {
                    agents.serve(connection).await
                }));
            }
            NodeRole::Controller if is_drill => connection.close("this is a copy for a drill"),
            NodeRole::Controller => {
                connections.spawn(tasks::reporting_panic(
                    "peer-connection",
                    handlers.clone().serve(connection, connections.clone()),
                ));
            }
        }
    }
    connections.close();
    connections.wait().await;
}

/// The handlers of everything that other controllers may request.
#[derive(Clone)]
struct PeerStreamHandlers {
    raft_server: Arc<raft::RaftServer>,
    models: blob::BlobStore,
    sealed_audit_segments: blob::BlobStore,
    diagnostics: DiagnosticStreamHandler,
    snapshot_sender: RejoinRequestServer,
    leaving: ControllerDrainer,
}

impl PeerStreamHandlers {
    /// Serves another controller: Raft messages go to the Raft server, files come from the stores.
    async fn serve(self, connection: quic::PeerConnection, tasks: TaskTracker) {
        let peer = connection.peer().node.clone();
        loop {
            tokio::select! {
                stream = connection.accept_uni() => {
                    let Ok((stream_kind, receiver)) = stream else { return };
                    let raft_server = self.raft_server.clone();
                    let peer = peer.clone();
                    let connection = connection.clone();
                    tasks.spawn(tasks::reporting_panic("peer-stream", async move {
                        if let Some(error) = raft_server.on_stream(peer, stream_kind, receiver).await {
                            connection.refuse_frame(&error);
                        }
                    }));
                }
                stream = connection.accept_bi() => {
                    let Ok((stream_kind, sender, receiver)) = stream else { return };
                    let handlers = self.clone();
                    let peer = connection.peer().clone();
                    tasks.spawn(tasks::reporting_panic("peer-request", async move {
                        let result = match stream_kind {
                            StreamKind::Explain | StreamKind::Reading => (handlers.diagnostics)(stream_kind, sender, receiver).await,
                            StreamKind::Rejoin => handlers.snapshot_sender.serve(&peer, sender, receiver).await,
                            StreamKind::Members => members::gossip::serve(&handlers.snapshot_sender.raft, &handlers.snapshot_sender.master_key, sender, receiver).await,
                            StreamKind::Report => handlers.snapshot_sender.raft.serve_report(&peer.node, sender, receiver).await,
                            StreamKind::About => peers::serve(handlers.leaving.lifecycle(), sender).await,
                            _ => blob::serve_from_either([&handlers.models, &handlers.sealed_audit_segments], sender, receiver).await,
                        };
                        if let Err(error) = result {
                            log::debug!(error:%; "request of another controller ended early");
                        }
                    }));
                }
            }
        }
    }
}
