//! The UDP socket: dialling, accepting, and the handshake of connections.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use quinn::ConnectionError;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout, timeout_at};

use super::connection::PeerConnection;
use super::ports::SourcePortPool;
use super::refusal::{PeerRefusalKind, PeerRefusalLog};
use super::registry::ConnectionRegistry;
use super::{
    ConnectionProfile, PeerConnectError, StreamReceiver, StreamSender, bulk, close_code, settings,
};
use crate::id::{ClusterId, NodeId, NodeIdentity, NodeRole};
use crate::tasks;
use crate::tls::{NodeTls, Revocation, identity_of_peer};
use crate::wire::handshake::{HandshakeHello, HandshakeResponse};
use crate::wire::{self, level};

/// The feature levels that the handshake announces.
const SUPPORTED_FEATURE_LEVELS: RangeInclusive<u16> =
    level::OLDEST_SERVED_LEVEL..=level::NEWEST_FEATURE_LEVEL;
/// From the first packet to `HandshakeResponse`. Between the nodes of a site this takes milliseconds.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// The most handshakes at once, including connections that wait for `accept`. A site has some
/// hundred nodes; if too many connect at once, the rest is refused and retries.
const MAX_CONCURRENT_HANDSHAKES: usize = 64;
/// The most connections that wait for `accept`.
const QUIC_ACCEPT_QUEUE_CAPACITY: usize = 16;
/// How long to wait for a refusal to reach the peer before the connection is closed.
const HANDSHAKE_REFUSAL_SEND_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for the last packets when an endpoint closes.
const ENDPOINT_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest reason that is sent or logged. It must fit into `HandshakeResponse`, and a peer's text may be
/// long.
const MAX_HANDSHAKE_REFUSAL_CHARS: usize = 220;
/// QUIC requires a server name. It is never sent; the identity in the certificate is checked
/// instead.
const PLACEHOLDER_SERVER_NAME: &str = "izar.invalid";

/// A UDP socket for connections with the nodes of this site. Cheap to clone.
///
/// When the last clone is dropped, no more connections are accepted. Existing ones stay open until
/// they are dropped or `close` is called.
#[derive(Clone)]
pub struct QuicEndpoint(Arc<QuicEndpointShared>);

struct QuicEndpointShared {
    ports: std::sync::Mutex<SourcePortPool>,
    tls: NodeTls,
    local_addr: SocketAddr,
    refusals: Arc<PeerRefusalLog>,
    registry: Arc<ConnectionRegistry>,
    accept_queue: Mutex<mpsc::Receiver<PeerConnection>>,
    accept_task: AbortHandle,
}

impl Drop for QuicEndpointShared {
    fn drop(&mut self) {
        self.accept_task.abort();
    }
}

impl QuicEndpoint {
    /// Binds a UDP socket and starts to accept connections. Needs a tokio runtime.
    pub fn bind(addr: SocketAddr, tls: &NodeTls) -> anyhow::Result<Self> {
        Self::bind_with(
            addr,
            tls,
            Arc::new(ConnectionRegistry::new(tls.clone())),
            false,
        )
    }

    /// Binds another port, for model files. It shares this endpoint's revocations, and is the only
    /// kind on which an agent can accept other agents.
    pub fn bind_file_port(&self, port: u16, between_agents: bool) -> anyhow::Result<Self> {
        let _runtime_guard = bulk::runtime().enter();
        let addr = SocketAddr::new(self.0.local_addr.ip(), port);
        Self::bind_with(addr, &self.0.tls, self.0.registry.clone(), between_agents)
    }

    fn bind_with(
        addr: SocketAddr,
        tls: &NodeTls,
        registry: Arc<ConnectionRegistry>,
        between_agents: bool,
    ) -> anyhow::Result<Self> {
        let socket = std::net::UdpSocket::bind(addr)
            .with_context(|| format!("bind the UDP address {addr}"))?;
        settings::enlarge_buffers(&socket);
        let server = settings::server(tls)?;
        let runtime = super::runtime::for_role(tls.identity().role);
        let config = settings::endpoint(tls);
        let quinn = quinn::Endpoint::new(config.clone(), Some(server), socket, runtime.clone())
            .with_context(|| format!("use the UDP address {addr}"))?;
        let local_addr = quinn.local_addr().context("ask for the bound address")?;
        let refusals = Arc::new(PeerRefusalLog::default());
        let (accept_sender, accept_queue) = mpsc::channel(QUIC_ACCEPT_QUEUE_CAPACITY);
        let acceptor = ConnectionAcceptor {
            own_identity: tls.identity().clone(),
            between_agents,
            refusals: refusals.clone(),
            registry: registry.clone(),
        };
        let accept_task = tokio::spawn(tasks::process_critical_until_done(
            "quic-listener",
            accept_loop(quinn.clone(), Arc::new(acceptor), accept_sender),
        ))
        .abort_handle();
        let accept_queue = Mutex::new(accept_queue);
        Ok(Self(Arc::new(QuicEndpointShared {
            ports: SourcePortPool::new(quinn, config, runtime).into(),
            tls: tls.clone(),
            local_addr,
            refusals,
            registry,
            accept_queue,
            accept_task,
        })))
    }

    /// The bound address; its port is never 0.
    pub fn local_addr(&self) -> SocketAddr {
        self.0.local_addr
    }

    /// Waits for the next peer that connected and was accepted; `None` once the endpoint is closed.
    ///
    /// Cancellation-safe. Refused peers are counted and logged, but not returned.
    pub async fn accept(&self) -> Option<PeerConnection> {
        // The lock is held while waiting on purpose, so that several callers accept one after another.
        self.0.accept_queue.lock().await.recv().await
    }

    /// Connects to a node of this site, which must have this role and, if given, this name. Takes
    /// at most two seconds.
    pub async fn connect(
        &self,
        addr: SocketAddr,
        role: NodeRole,
        node: Option<&NodeId>,
        profile: ConnectionProfile,
    ) -> Result<PeerConnection, PeerConnectError> {
        let unreachable = |reason: String| PeerConnectError::Unreachable { addr, reason };
        let config = settings::client(&self.0.tls, Some(role), node, profile)
            .map_err(|error| unreachable(format!("{error:#}")))?;
        let port = self.ports().choose(addr, Instant::now());
        let connecting = bulk::enter_runtime_if(profile == ConnectionProfile::Bulk, || {
            port.connect_with(config, addr, PLACEHOLDER_SERVER_NAME)
        })
        .map_err(|error| unreachable(error.to_string()))?;
        let dialled = timeout(HANDSHAKE_TIMEOUT, self.client_handshake(addr, connecting))
            .await
            .unwrap_or_else(|_| Err(unreachable("no answer in time".into())));
        match &dialled {
            Ok(_) | Err(PeerConnectError::Refused { .. }) => {
                self.ports().record_response(addr, port)
            }
            // This does not count as the peer's response: an old NAT flow may lead to a node that has the peer's former
            // address.
            Err(PeerConnectError::WrongPeer { .. }) => self.0.refusals.increment(),
            Err(PeerConnectError::Unreachable { .. }) => {}
        }
        dialled
    }

    fn ports(&self) -> MutexGuard<'_, SourcePortPool> {
        self.0.ports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn client_handshake(
        &self,
        addr: SocketAddr,
        connecting: quinn::Connecting,
    ) -> Result<PeerConnection, PeerConnectError> {
        let quinn = connecting.await.map_err(|error| dial_error(addr, error))?;
        let peer = identity_of_peer(quinn.peer_identity()).map_err(|error| {
            PeerConnectError::WrongPeer {
                addr,
                reason: error.to_string(),
            }
        })?;
        match exchange_hello(&quinn, &self.0.tls.identity().cluster).await {
            Ok(HandshakeResponse::Accepted { schema, .. })
                if SUPPORTED_FEATURE_LEVELS.contains(&schema) =>
            {
                let connection = PeerConnection::new(
                    quinn,
                    peer,
                    schema,
                    self.0.tls.identity().role,
                    self.0.refusals.clone(),
                );
                Ok(self.0.registry.add(connection))
            }
            Ok(HandshakeResponse::Accepted { schema, .. }) => {
                let reason = if schema < level::OLDEST_SERVED_LEVEL {
                    too_old(&peer.node, schema)
                } else {
                    format!("the peer chose schema {schema}, which this build does not speak")
                };
                quinn.close(close_code::CLOSE_REFUSED.into(), reason.as_bytes());
                Err(PeerConnectError::WrongPeer { addr, reason })
            }
            Ok(HandshakeResponse::Refused { reason }) => Err(PeerConnectError::Refused {
                addr,
                reason: truncate_reason(&reason),
            }),
            // The reason why the connection was closed is more useful than the stream's error.
            Err(error) => Err(match quinn.close_reason() {
                Some(closed) => dial_error(addr, closed),
                None if error.is_disconnect() => PeerConnectError::Unreachable {
                    addr,
                    reason: error.to_string(),
                },
                None => PeerConnectError::WrongPeer {
                    addr,
                    reason: error.to_string(),
                },
            }),
        }
    }

    /// Refuses these certificates from now on, and closes the connections of peers that presented
    /// one of them.
    pub fn revoke(&self, revocations: impl IntoIterator<Item = Revocation>) {
        if self.0.tls.revoke(revocations) {
            self.0.registry.close_all_revoked();
        }
    }

    /// Returns a revocation of all certificates that a node of this site had before this one (PEM).
    pub fn revocation_before(&self, pem: &str) -> anyhow::Result<Revocation> {
        let revocation = self.0.tls.revocation_before(pem)?;
        let Revocation {
            role,
            node,
            before_s,
        } = &revocation;
        let newest = self.0.registry.newest_certificate_start(*role, node);
        anyhow::ensure!(
            newest.is_none_or(|s| s <= *before_s),
            "{role} {node} uses a newer certificate: give that one"
        );
        Ok(revocation)
    }

    /// Number of peers refused since the start, whichever side dialled.
    pub fn refused_count(&self) -> u64 {
        self.0.refusals.count()
    }

    /// Closes every connection, and waits briefly so that the peers learn of it. `accept` then
    /// returns `None`.
    pub async fn close(&self) {
        let ports = self.ports().stop();
        for port in &ports {
            port.close(close_code::CLOSE_NORMAL.into(), b"shutting down");
        }
        let deadline = Instant::now() + ENDPOINT_CLOSE_TIMEOUT;
        for port in &ports {
            let _ = timeout_at(deadline, port.wait_idle()).await;
        }
    }
}

impl std::fmt::Debug for QuicEndpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "Endpoint({} at {})",
            self.0.tls.identity(),
            self.0.local_addr
        )
    }
}

/// Sends `Hello` on the first stream and waits for the reply.
async fn exchange_hello(
    quinn: &quinn::Connection,
    cluster: &ClusterId,
) -> Result<HandshakeResponse, wire::Error> {
    let (tx, rx) = quinn.open_bi().await.map_err(std::io::Error::from)?;
    let mut tx = StreamSender::new(tx);
    let mut rx = StreamReceiver::new(rx);
    let hello = HandshakeHello {
        // An older peer would refuse a higher minimum with a text that names no remedy, so `client_handshake` refuses it.
        schema_min: 1,
        schema_max: level::NEWEST_FEATURE_LEVEL,
        cluster: cluster.clone(),
        version: env!("CARGO_PKG_VERSION").into(),
    };
    tx.send(&hello).await?;
    super::finish(&mut tx);
    rx.expect().await
}

/// Classifies a failed connection attempt for the caller.
fn dial_error(addr: SocketAddr, error: ConnectionError) -> PeerConnectError {
    let reason = truncate_reason(&describe_close(&error));
    match &error {
        ConnectionError::TransportError(e) if is_tls_alert(e.code) => {
            PeerConnectError::WrongPeer { addr, reason }
        }
        ConnectionError::ConnectionClosed(e) if is_tls_alert(e.error_code) => {
            PeerConnectError::Refused { addr, reason }
        }
        ConnectionError::ApplicationClosed(e)
            if e.error_code == close_code::CLOSE_REFUSED.into() =>
        {
            PeerConnectError::Refused { addr, reason }
        }
        _ => PeerConnectError::Unreachable { addr, reason },
    }
}

/// TLS alerts occupy a range of QUIC's error codes. Source: RFC 9001, section 4.8.
fn is_tls_alert(code: quinn::TransportErrorCode) -> bool {
    (0x100..0x200).contains(&u64::from(code))
}

/// Describes why a connection ended. If the peer gave a reason, only that is shown.
pub(super) fn describe_close(error: &ConnectionError) -> String {
    match error {
        ConnectionError::ApplicationClosed(close) if !close.reason.is_empty() => {
            truncate_reason(&String::from_utf8_lossy(&close.reason))
        }
        other => other.to_string(),
    }
}

fn truncate_reason(text: &str) -> String {
    text.chars().take(MAX_HANDSHAKE_REFUSAL_CHARS).collect()
}

/// Handles each incoming connection in its own task, so that slow peers delay nobody.
async fn accept_loop(
    quinn: quinn::Endpoint,
    acceptor: Arc<ConnectionAcceptor>,
    accept_sender: mpsc::Sender<PeerConnection>,
) {
    let handshakes = Arc::new(Semaphore::new(MAX_CONCURRENT_HANDSHAKES));
    while let Some(incoming) = quinn.accept().await {
        let Ok(permit) = handshakes.clone().try_acquire_owned() else {
            let from = incoming.remote_address();
            acceptor.refusals.report(
                PeerRefusalKind::TooManyHandshakes,
                from,
                None,
                "too many handshakes at once",
            );
            incoming.refuse();
            continue;
        };
        // Under load, a peer first has to prove that it receives packets at its source address.
        if handshakes.available_permits() < MAX_CONCURRENT_HANDSHAKES / 2 && incoming.may_retry() {
            let _ = incoming.retry();
            continue;
        }
        tokio::spawn(tasks::reporting_panic(
            "handshake",
            acceptor
                .clone()
                .handle_incoming(incoming, permit, accept_sender.clone()),
        ));
    }
}

/// Why a handshake failed.
enum HandshakeFailure {
    /// The peer disconnected or refused us, which is no fault of this node.
    Gone(String),
    Refused(HandshakeRefusal),
}

struct HandshakeRefusal {
    kind: PeerRefusalKind,
    node: Option<NodeId>,
    reason: String,
    /// The stream on which the reason can still be sent to the peer.
    reply_stream: Option<(quinn::Connection, StreamSender)>,
}

/// Runs the server side of handshakes.
struct ConnectionAcceptor {
    own_identity: NodeIdentity,
    between_agents: bool,
    refusals: Arc<PeerRefusalLog>,
    registry: Arc<ConnectionRegistry>,
}

impl ConnectionAcceptor {
    /// Keeps its permit until the connection is accepted, so that waiting connections are bounded
    /// as well.
    async fn handle_incoming(
        self: Arc<Self>,
        incoming: quinn::Incoming,
        permit: OwnedSemaphorePermit,
        accept_sender: mpsc::Sender<PeerConnection>,
    ) {
        let from = incoming.remote_address();
        match timeout(HANDSHAKE_TIMEOUT, self.server_handshake(incoming)).await {
            Ok(Ok(connection)) => drop(accept_sender.send(connection).await),
            Ok(Err(HandshakeFailure::Gone(reason))) => {
                log::debug!(from:% = from, reason; "handshake cancelled by the peer")
            }
            Ok(Err(HandshakeFailure::Refused(refusal))) => {
                self.refusals
                    .report(refusal.kind, from, refusal.node.as_ref(), &refusal.reason);
                if let Some((quinn, tx)) = refusal.reply_stream {
                    refuse(&quinn, tx, refusal.reason).await;
                }
            }
            Err(_) => {
                self.refusals
                    .report(PeerRefusalKind::Slow, from, None, "no handshake in time")
            }
        }
        drop(permit);
    }

    async fn server_handshake(
        &self,
        incoming: quinn::Incoming,
    ) -> Result<PeerConnection, HandshakeFailure> {
        let is_bulk = bulk::is_marked(&incoming.orig_dst_cid());
        let accepting = bulk::enter_runtime_if(is_bulk, || incoming.into_future());
        let quinn = accepting.await.map_err(|error| match &error {
            ConnectionError::TransportError(e) if is_tls_alert(e.code) => {
                let kind = PeerRefusalKind::Certificate;
                let reason = truncate_reason(&e.reason);
                HandshakeFailure::Refused(HandshakeRefusal {
                    kind,
                    node: None,
                    reason,
                    reply_stream: None,
                })
            }
            _ => HandshakeFailure::Gone(describe_close(&error)),
        })?;
        let peer = identity_of_peer(quinn.peer_identity())
            .map_err(|error| HandshakeFailure::Gone(error.to_string()))?;
        let (tx, rx) = quinn
            .accept_bi()
            .await
            .map_err(|error| HandshakeFailure::Gone(describe_close(&error)))?;
        let mut tx = StreamSender::new(tx);
        let mut rx = StreamReceiver::new(rx);
        let node = Some(peer.node.clone());
        let negotiated = match rx.expect::<HandshakeHello>().await {
            Ok(hello) => negotiate(
                &self.own_identity,
                &peer,
                &hello,
                SUPPORTED_FEATURE_LEVELS,
                self.between_agents,
            ),
            Err(error) if error.is_disconnect() => {
                return Err(HandshakeFailure::Gone(error.to_string()));
            }
            Err(error) => Err((PeerRefusalKind::Hello, error.to_string())),
        };
        match negotiated {
            Ok(schema) => {
                let response = HandshakeResponse::Accepted {
                    schema,
                    version: env!("CARGO_PKG_VERSION").into(),
                };
                tx.send(&response)
                    .await
                    .map_err(|error| HandshakeFailure::Gone(error.to_string()))?;
                super::finish(&mut tx);
                if is_bulk {
                    bulk::runtime().spawn(tasks::reporting_panic(
                        "bulk-pacing",
                        bulk::adjust_send_window(quinn.clone()),
                    ));
                }
                let connection = PeerConnection::new(
                    quinn,
                    peer,
                    schema,
                    self.own_identity.role,
                    self.refusals.clone(),
                );
                Ok(self.registry.add(connection))
            }
            Err((kind, reason)) => {
                let reply_stream = Some((quinn, tx));
                Err(HandshakeFailure::Refused(HandshakeRefusal {
                    kind,
                    node,
                    reason: truncate_reason(&reason),
                    reply_stream,
                }))
            }
        }
    }
}

/// Decides whether to accept a peer with a valid certificate; returns the connection's level.
fn negotiate(
    own_identity: &NodeIdentity,
    peer: &NodeIdentity,
    hello: &HandshakeHello,
    schemas: RangeInclusive<u16>,
    between_agents: bool,
) -> Result<u16, (PeerRefusalKind, String)> {
    if hello.cluster != own_identity.cluster {
        return Err((
            PeerRefusalKind::Cluster,
            format!(
                "the peer belongs to cluster {}, this node to {}",
                hello.cluster, own_identity.cluster
            ),
        ));
    }
    if (peer.role, own_identity.role) == (NodeRole::Agent, NodeRole::Agent) && !between_agents {
        return Err((
            PeerRefusalKind::Role,
            "agents do not talk to agents on this port".into(),
        ));
    }
    if hello.schema_max < *schemas.start() {
        return Err((
            PeerRefusalKind::Schema,
            too_old(&peer.node, hello.schema_max),
        ));
    }
    let oldest = *schemas.start().max(&hello.schema_min);
    let newest = *schemas.end().min(&hello.schema_max);
    if oldest > newest {
        let reason = format!(
            "the peer speaks schemas {} to {}, this node {} to {}",
            hello.schema_min,
            hello.schema_max,
            schemas.start(),
            schemas.end()
        );
        return Err((PeerRefusalKind::Schema, reason));
    }
    Ok(newest)
}

/// Why a peer that knows no level above `peer_level` is refused. Both ends log it.
fn too_old(peer: &NodeId, peer_level: u16) -> String {
    format!(
        "{peer} knows only feature level {peer_level}, but this release needs level {} (Izar 0.5.0): stop all nodes and upgrade them together, or roll through 0.5.0 first",
        level::OLDEST_SERVED_LEVEL
    )
}

/// Tells a peer why it is refused, and closes the connection.
async fn refuse(quinn: &quinn::Connection, mut tx: StreamSender, reason: String) {
    let send_refusal = async {
        if tx
            .send(&HandshakeResponse::Refused {
                reason: reason.clone(),
            })
            .await
            .is_ok()
        {
            super::finish(&mut tx);
            super::stopped(&mut tx).await;
        }
    };
    let _ = timeout(HANDSHAKE_REFUSAL_SEND_TIMEOUT, send_refusal).await;
    quinn.close(close_code::CLOSE_REFUSED.into(), reason.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(
        peer: &str,
        hello_cluster: &str,
        schemas: (u16, u16),
        expected: Result<u16, PeerRefusalKind>,
    ) {
        let hello = HandshakeHello {
            schema_min: schemas.0,
            schema_max: schemas.1,
            cluster: hello_cluster.parse().unwrap(),
            version: "0".into(),
        };
        let own = "izar://dev/local/agent/a1".parse().unwrap();
        let verdict =
            negotiate(&own, &peer.parse().unwrap(), &hello, 3..=5, false).map_err(|(kind, _)| kind);
        assert_eq!(verdict, expected, "{peer} {hello:?}");
    }

    #[test]
    fn the_newest_common_schema_is_chosen_if_there_is_one() {
        let peer = "izar://dev/local/controller/c1";
        for (schemas, expected) in [
            ((1, 3), Ok(3)),
            ((4, 9), Ok(5)),
            ((3, 5), Ok(5)),
            ((4, 4), Ok(4)),
        ] {
            check(peer, "dev", schemas, expected);
        }
        for schemas in [(1, 2), (6, 9), (5, 3)] {
            check(peer, "dev", schemas, Err(PeerRefusalKind::Schema));
        }
    }

    #[test]
    fn other_clusters_and_connections_between_agents_are_refused() {
        check(
            "izar://dev/local/controller/c1",
            "prod",
            (3, 5),
            Err(PeerRefusalKind::Cluster),
        );
        check(
            "izar://dev/local/agent/a2",
            "dev",
            (3, 5),
            Err(PeerRefusalKind::Role),
        );
    }
}
