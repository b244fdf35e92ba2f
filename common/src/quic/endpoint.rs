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

use super::connection::Connection;
use super::ports::Ports;
use super::refusal::{Kind, Refusals};
use super::registry::Registry;
use super::{ConnectError, Profile, Receiver, Sender, bulk, code, settings};
use crate::id::{ClusterId, Identity, NodeId, Role};
use crate::tasks;
use crate::tls::{NodeTls, Revocation, identity_of_peer};
use crate::wire::handshake::{Hello, Welcome};
use crate::wire::{self, level};

/// The feature levels that the handshake announces.
const LEVELS: RangeInclusive<u16> = level::FIRST..=level::NEWEST;
/// From the first packet to `Welcome`. Between the nodes of a site this takes milliseconds.
const HANDSHAKE: Duration = Duration::from_secs(2);
/// The most handshakes at once, including connections that wait for `accept`. A site has some
/// hundred nodes; if too many connect at once, the rest is refused and retries.
const HANDSHAKES: usize = 64;
/// Connections that wait for `accept`.
const ACCEPTED: usize = 16;
/// How long to wait for a refusal to reach the peer before the connection is closed.
const FAREWELL: Duration = Duration::from_millis(500);
/// How long to wait for the last packets when an endpoint closes.
const DRAIN: Duration = Duration::from_secs(1);
/// The longest reason that is sent or logged. It must fit into `Welcome`, and a peer's text may be
/// long.
const REASON_CHARS: usize = 200;
/// QUIC requires a server name. It is never sent; the identity in the certificate is checked
/// instead.
const SERVER_NAME: &str = "izar.invalid";

/// A UDP socket for connections with the nodes of this site. Cheap to clone.
///
/// When the last clone is dropped, no more connections are accepted. Existing ones stay open until
/// they are dropped or `close` is called.
#[derive(Clone)]
pub struct Endpoint(Arc<Inner>);

struct Inner {
    ports: std::sync::Mutex<Ports>,
    tls: NodeTls,
    local: SocketAddr,
    refusals: Arc<Refusals>,
    registry: Arc<Registry>,
    accepted: Mutex<mpsc::Receiver<Connection>>,
    answering: AbortHandle,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.answering.abort();
    }
}

impl Endpoint {
    /// Binds a UDP socket and starts to accept connections. Needs a tokio runtime.
    pub fn bind(addr: SocketAddr, tls: &NodeTls) -> anyhow::Result<Self> {
        Self::bind_with(addr, tls, Arc::new(Registry::new(tls.clone())), false)
    }

    /// Binds another port, for model files. It shares this endpoint's revocations, and is the only
    /// kind on which an agent can accept other agents.
    pub fn for_files(&self, port: u16, between_agents: bool) -> anyhow::Result<Self> {
        let _threads = bulk::runtime().enter();
        let addr = SocketAddr::new(self.0.local.ip(), port);
        Self::bind_with(addr, &self.0.tls, self.0.registry.clone(), between_agents)
    }

    fn bind_with(
        addr: SocketAddr,
        tls: &NodeTls,
        registry: Arc<Registry>,
        between_agents: bool,
    ) -> anyhow::Result<Self> {
        let socket = std::net::UdpSocket::bind(addr)
            .with_context(|| format!("bind the UDP address {addr}"))?;
        settings::enlarge(&socket);
        let server = settings::server(tls)?;
        let runtime = Arc::new(quinn::TokioRuntime);
        let quinn = quinn::Endpoint::new(settings::endpoint(tls), Some(server), socket, runtime)
            .with_context(|| format!("use the UDP address {addr}"))?;
        let local = quinn.local_addr().context("ask for the bound address")?;
        let refusals = Arc::new(Refusals::default());
        let (accepting, accepted) = mpsc::channel(ACCEPTED);
        let answerer = Answerer {
            own: tls.identity().clone(),
            between_agents,
            refusals: refusals.clone(),
            registry: registry.clone(),
        };
        let answering = tokio::spawn(tasks::indispensable(
            "quic-listener",
            answer_all(quinn.clone(), Arc::new(answerer), accepting),
        ))
        .abort_handle();
        let accepted = Mutex::new(accepted);
        Ok(Self(Arc::new(Inner {
            ports: Ports::new(quinn, settings::endpoint(tls)).into(),
            tls: tls.clone(),
            local,
            refusals,
            registry,
            accepted,
            answering,
        })))
    }

    /// The bound address; its port is never 0.
    pub fn local_addr(&self) -> SocketAddr {
        self.0.local
    }

    /// Waits for the next peer that connected and was accepted; `None` once the endpoint is closed.
    ///
    /// Cancellation-safe. Refused peers are counted and logged, but not returned.
    pub async fn accept(&self) -> Option<Connection> {
        // The lock is held while waiting on purpose, so that several callers take turns.
        self.0.accepted.lock().await.recv().await
    }

    /// Connects to a node of this site, which must have this role and, if given, this name. Takes
    /// at most two seconds.
    pub async fn connect(
        &self,
        addr: SocketAddr,
        role: Role,
        node: Option<&NodeId>,
        profile: Profile,
    ) -> Result<Connection, ConnectError> {
        let unreachable = |reason: String| ConnectError::Unreachable { addr, reason };
        let config = settings::client(&self.0.tls, Some(role), node, profile)
            .map_err(|error| unreachable(format!("{error:#}")))?;
        let port = self.ports().choose(addr, Instant::now());
        let connecting = bulk::drive_if(profile == Profile::Bulk, || {
            port.connect_with(config, addr, SERVER_NAME)
        })
        .map_err(|error| unreachable(error.to_string()))?;
        let dialled = timeout(HANDSHAKE, self.greet(addr, connecting))
            .await
            .unwrap_or_else(|_| Err(unreachable("no answer in time".into())));
        match &dialled {
            Ok(_) | Err(ConnectError::Refused { .. }) => self.ports().answered(addr, port),
            // No answer of the peer: an old flow may lead to a node that has its former address.
            Err(ConnectError::WrongPeer { .. }) => self.0.refusals.add(),
            Err(ConnectError::Unreachable { .. }) => {}
        }
        dialled
    }

    fn ports(&self) -> MutexGuard<'_, Ports> {
        self.0.ports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn greet(
        &self,
        addr: SocketAddr,
        connecting: quinn::Connecting,
    ) -> Result<Connection, ConnectError> {
        let quinn = connecting.await.map_err(|error| dial_error(addr, error))?;
        let peer =
            identity_of_peer(quinn.peer_identity()).map_err(|error| ConnectError::WrongPeer {
                addr,
                reason: error.to_string(),
            })?;
        match exchange(&quinn, &self.0.tls.identity().cluster).await {
            Ok(Welcome::Accepted { schema, .. }) if LEVELS.contains(&schema) => {
                let connection = Connection::new(
                    quinn,
                    peer,
                    schema,
                    self.0.tls.identity().role,
                    self.0.refusals.clone(),
                );
                Ok(self.0.registry.add(connection))
            }
            Ok(Welcome::Accepted { schema, .. }) => {
                let reason =
                    format!("the peer chose schema {schema}, which this build does not speak");
                Err(ConnectError::WrongPeer { addr, reason })
            }
            Ok(Welcome::Refused { reason }) => Err(ConnectError::Refused {
                addr,
                reason: clip(&reason),
            }),
            // The reason why the connection was closed is more useful than the stream's error.
            Err(error) => Err(match quinn.close_reason() {
                Some(closed) => dial_error(addr, closed),
                None if error.is_lost() => ConnectError::Unreachable {
                    addr,
                    reason: error.to_string(),
                },
                None => ConnectError::WrongPeer {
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
            self.0.registry.check_all();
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
        let newest = self.0.registry.newest_of(*role, node);
        anyhow::ensure!(
            newest.is_none_or(|s| s <= *before_s),
            "{role} {node} uses a newer certificate: give that one"
        );
        Ok(revocation)
    }

    /// Number of peers refused since the start, whichever side dialled.
    pub fn refused(&self) -> u64 {
        self.0.refusals.count()
    }

    /// Closes every connection, and waits briefly so that the peers learn of it. `accept` then
    /// returns `None`.
    pub async fn close(&self) {
        let ports = self.ports().stop();
        for port in &ports {
            port.close(code::DONE.into(), b"shutting down");
        }
        let deadline = Instant::now() + DRAIN;
        for port in &ports {
            let _ = timeout_at(deadline, port.wait_idle()).await;
        }
    }
}

impl std::fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Endpoint({} at {})", self.0.tls.identity(), self.0.local)
    }
}

/// Sends `Hello` on the first stream and waits for the reply.
async fn exchange(quinn: &quinn::Connection, cluster: &ClusterId) -> Result<Welcome, wire::Error> {
    let (tx, rx) = quinn.open_bi().await.map_err(std::io::Error::from)?;
    let (mut tx, mut rx) = (Sender::new(tx), Receiver::new(rx));
    let hello = Hello {
        schema_min: level::FIRST,
        schema_max: level::NEWEST,
        cluster: cluster.clone(),
        version: env!("CARGO_PKG_VERSION").into(),
    };
    tx.send(&hello).await?;
    super::finish(&mut tx);
    rx.expect().await
}

/// Classifies a failed connection attempt for the caller.
fn dial_error(addr: SocketAddr, error: ConnectionError) -> ConnectError {
    let reason = clip(&describe(&error));
    match &error {
        ConnectionError::TransportError(e) if is_tls(e.code) => {
            ConnectError::WrongPeer { addr, reason }
        }
        ConnectionError::ConnectionClosed(e) if is_tls(e.error_code) => {
            ConnectError::Refused { addr, reason }
        }
        ConnectionError::ApplicationClosed(e) if e.error_code == code::REFUSED.into() => {
            ConnectError::Refused { addr, reason }
        }
        _ => ConnectError::Unreachable { addr, reason },
    }
}

/// TLS alerts occupy a range of QUIC's error codes. Source: RFC 9001, section 4.8.
fn is_tls(code: quinn::TransportErrorCode) -> bool {
    (0x100..0x200).contains(&u64::from(code))
}

/// Describes why a connection ended. If the peer gave a reason, only that is shown.
pub(super) fn describe(error: &ConnectionError) -> String {
    match error {
        ConnectionError::ApplicationClosed(close) if !close.reason.is_empty() => {
            clip(&String::from_utf8_lossy(&close.reason))
        }
        other => other.to_string(),
    }
}

fn clip(text: &str) -> String {
    text.chars().take(REASON_CHARS).collect()
}

/// Handles each incoming connection in its own task, so that slow peers delay nobody.
async fn answer_all(
    quinn: quinn::Endpoint,
    answerer: Arc<Answerer>,
    accepting: mpsc::Sender<Connection>,
) {
    let handshakes = Arc::new(Semaphore::new(HANDSHAKES));
    while let Some(incoming) = quinn.accept().await {
        let Ok(permit) = handshakes.clone().try_acquire_owned() else {
            let from = incoming.remote_address();
            answerer
                .refusals
                .report(Kind::Crowd, from, None, "too many handshakes at once");
            incoming.refuse();
            continue;
        };
        // Under load, a peer first has to prove that it receives packets at its source address.
        if handshakes.available_permits() < HANDSHAKES / 2 && incoming.may_retry() {
            let _ = incoming.retry();
            continue;
        }
        tokio::spawn(tasks::job(
            "handshake",
            answerer.clone().answer(incoming, permit, accepting.clone()),
        ));
    }
}

/// Why a handshake failed.
enum Failed {
    /// The peer disconnected or refused us, which is no fault of this node.
    Gone(String),
    Refused(Refused),
}

struct Refused {
    kind: Kind,
    node: Option<NodeId>,
    reason: String,
    /// A stream on which the peer can still be told why.
    farewell: Option<(quinn::Connection, Sender)>,
}

struct Answerer {
    own: Identity,
    between_agents: bool,
    refusals: Arc<Refusals>,
    registry: Arc<Registry>,
}

impl Answerer {
    /// Keeps its permit until the connection is accepted, so that waiting connections are bounded
    /// as well.
    async fn answer(
        self: Arc<Self>,
        incoming: quinn::Incoming,
        permit: OwnedSemaphorePermit,
        accepting: mpsc::Sender<Connection>,
    ) {
        let from = incoming.remote_address();
        match timeout(HANDSHAKE, self.shake(incoming)).await {
            Ok(Ok(connection)) => drop(accepting.send(connection).await),
            Ok(Err(Failed::Gone(reason))) => {
                log::debug!(from:% = from, reason; "handshake cancelled by the peer")
            }
            Ok(Err(Failed::Refused(refused))) => {
                self.refusals
                    .report(refused.kind, from, refused.node.as_ref(), &refused.reason);
                if let Some((quinn, tx)) = refused.farewell {
                    refuse(&quinn, tx, refused.reason).await;
                }
            }
            Err(_) => self
                .refusals
                .report(Kind::Slow, from, None, "no handshake in time"),
        }
        drop(permit);
    }

    async fn shake(&self, incoming: quinn::Incoming) -> Result<Connection, Failed> {
        let is_bulk = bulk::is_marked(&incoming.orig_dst_cid());
        let accepting = bulk::drive_if(is_bulk, || incoming.into_future());
        let quinn = accepting.await.map_err(|error| match &error {
            ConnectionError::TransportError(e) if is_tls(e.code) => {
                let (kind, reason) = (Kind::Certificate, clip(&e.reason));
                Failed::Refused(Refused {
                    kind,
                    node: None,
                    reason,
                    farewell: None,
                })
            }
            _ => Failed::Gone(describe(&error)),
        })?;
        let peer = identity_of_peer(quinn.peer_identity())
            .map_err(|error| Failed::Gone(error.to_string()))?;
        let (tx, rx) = quinn
            .accept_bi()
            .await
            .map_err(|error| Failed::Gone(describe(&error)))?;
        let (mut tx, mut rx) = (Sender::new(tx), Receiver::new(rx));
        let node = Some(peer.node.clone());
        let verdict = match rx.expect::<Hello>().await {
            Ok(hello) => negotiate(&self.own, &peer, &hello, LEVELS, self.between_agents),
            Err(error) if error.is_lost() => return Err(Failed::Gone(error.to_string())),
            Err(error) => Err((Kind::Hello, error.to_string())),
        };
        match verdict {
            Ok(schema) => {
                let welcome = Welcome::Accepted {
                    schema,
                    version: env!("CARGO_PKG_VERSION").into(),
                };
                tx.send(&welcome)
                    .await
                    .map_err(|error| Failed::Gone(error.to_string()))?;
                super::finish(&mut tx);
                if is_bulk {
                    bulk::runtime().spawn(tasks::job(
                        "bulk-pacing",
                        bulk::yield_to_others(quinn.clone()),
                    ));
                }
                let connection =
                    Connection::new(quinn, peer, schema, self.own.role, self.refusals.clone());
                Ok(self.registry.add(connection))
            }
            Err((kind, reason)) => {
                let farewell = Some((quinn, tx));
                Err(Failed::Refused(Refused {
                    kind,
                    node,
                    reason: clip(&reason),
                    farewell,
                }))
            }
        }
    }
}

/// Decides whether to accept a peer with a valid certificate; returns the connection's level.
fn negotiate(
    own: &Identity,
    peer: &Identity,
    hello: &Hello,
    schemas: RangeInclusive<u16>,
    between_agents: bool,
) -> Result<u16, (Kind, String)> {
    if hello.cluster != own.cluster {
        return Err((
            Kind::Cluster,
            format!(
                "the peer belongs to cluster {}, this node to {}",
                hello.cluster, own.cluster
            ),
        ));
    }
    if (peer.role, own.role) == (Role::Agent, Role::Agent) && !between_agents {
        return Err((
            Kind::Role,
            "agents do not talk to agents on this port".into(),
        ));
    }
    let (oldest, newest) = (
        *schemas.start().max(&hello.schema_min),
        *schemas.end().min(&hello.schema_max),
    );
    if oldest > newest {
        let reason = format!(
            "the peer speaks schemas {} to {}, this node {} to {}",
            hello.schema_min,
            hello.schema_max,
            schemas.start(),
            schemas.end()
        );
        return Err((Kind::Schema, reason));
    }
    Ok(newest)
}

/// Tells a peer why it is refused, and closes the connection.
async fn refuse(quinn: &quinn::Connection, mut tx: Sender, reason: String) {
    let farewell = async {
        if tx
            .send(&Welcome::Refused {
                reason: reason.clone(),
            })
            .await
            .is_ok()
        {
            super::finish(&mut tx);
            super::stopped(&mut tx).await;
        }
    };
    let _ = timeout(FAREWELL, farewell).await;
    quinn.close(code::REFUSED.into(), reason.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(peer: &str, hello_cluster: &str, schemas: (u16, u16), expected: Result<u16, Kind>) {
        let hello = Hello {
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
            check(peer, "dev", schemas, Err(Kind::Schema));
        }
    }

    #[test]
    fn other_clusters_and_connections_between_agents_are_refused() {
        check(
            "izar://dev/local/controller/c1",
            "prod",
            (3, 5),
            Err(Kind::Cluster),
        );
        check("izar://dev/local/agent/a2", "dev", (3, 5), Err(Kind::Role));
    }
}
