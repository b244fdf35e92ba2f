//! All limits of the transport, each with its reason.

use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    ClientConfig, ConnectionId, ConnectionIdGenerator, EndpointConfig, IdleTimeout, ServerConfig,
    TransportConfig,
};

use super::{ConnectionProfile, bulk};
use crate::id::{NodeId, NodeRole};
use crate::tls::NodeTls;

/// One stream for each running request. Beyond this number, requests wait on the side that opens
/// streams.
const MAX_BIDI_STREAMS: u32 = 4096;
/// Raft and proposals need three. The rest allows reconnecting while old streams end.
const MAX_UNI_STREAMS: u32 = 64;
/// The most unacknowledged data of one stream. It allows a model file 10 Gbit/s at 6 ms round-trip
/// time, or 600 Mbit/s at 100 ms.
const STREAM_RECEIVE_WINDOW_BYTES: u32 = 8 << 20;
/// The most received data that one peer can make us buffer.
const CONNECTION_RECEIVE_WINDOW_BYTES: u32 = 32 << 20;
/// The most sent data that waits for a peer's acknowledgement.
const SEND_WINDOW_BYTES: u64 = 32 << 20;
/// With this, a lost handshake packet is sent again after about 300 ms. The default for the
/// internet is one second.
const INITIAL_RTT: Duration = Duration::from_millis(100);
/// The idle timeout of the accepting side. The dialling side proposes a shorter one, and the
/// shorter one applies.
const QUIC_SERVER_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The most handshakes of unknown peers that wait to be processed; each holds at most
/// `MAX_HANDSHAKE_BUFFER_BYTES`.
const MAX_PENDING_HANDSHAKES: usize = 256;
const MAX_HANDSHAKE_BUFFER_BYTES: u64 = 64 << 10;
const MAX_TOTAL_HANDSHAKE_BYTES: u64 = 4 << 20;
/// The socket buffer that is requested from the kernel, which may grant less. It absorbs bursts
/// from many peers while the process is busy.
const SOCKET_BUFFER_BYTES: usize = 8 << 20;
/// The shortest interval between stateless resets, with which a restarted process tells peers that
/// their old connections are gone.
const MIN_STATELESS_RESET_INTERVAL: Duration = Duration::from_millis(20);

fn transport(idle: Duration, keep_alive: Option<Duration>) -> Arc<TransportConfig> {
    let mut config = TransportConfig::default();
    let idle = IdleTimeout::try_from(idle).expect("seconds fit");
    config
        .max_concurrent_bidi_streams(MAX_BIDI_STREAMS.into())
        .max_concurrent_uni_streams(MAX_UNI_STREAMS.into())
        .stream_receive_window(STREAM_RECEIVE_WINDOW_BYTES.into())
        .receive_window(CONNECTION_RECEIVE_WINDOW_BYTES.into())
        .send_window(SEND_WINDOW_BYTES)
        .initial_rtt(INITIAL_RTT)
        .max_idle_timeout(Some(idle))
        .keep_alive_interval(keep_alive)
        .datagram_receive_buffer_size(None)
        .allow_spin(false);
    Arc::new(config)
}

/// Settings of the accepting side.
pub(super) fn server(tls: &NodeTls) -> anyhow::Result<ServerConfig> {
    let crypto = QuicServerConfig::try_from(tls.quic_server()?)?;
    let mut config = ServerConfig::with_crypto(Arc::new(crypto));
    config
        .transport_config(transport(QUIC_SERVER_IDLE_TIMEOUT, None))
        .migration(false)
        .max_incoming(MAX_PENDING_HANDSHAKES)
        .incoming_buffer_size(MAX_HANDSHAKE_BUFFER_BYTES)
        .incoming_buffer_size_total(MAX_TOTAL_HANDSHAKE_BYTES);
    Ok(config)
}

/// Settings of the dialling side.
pub(super) fn client(
    tls: &NodeTls,
    role: Option<NodeRole>,
    node: Option<&NodeId>,
    profile: ConnectionProfile,
) -> anyhow::Result<ClientConfig> {
    let crypto = QuicClientConfig::try_from(tls.quic_client_to(role, node)?)?;
    let (idle, keep_alive) = match profile {
        ConnectionProfile::Raft => (Duration::from_secs(3), Duration::from_millis(500)),
        ConnectionProfile::Requests => (Duration::from_secs(5), Duration::from_secs(1)),
        ConnectionProfile::Bulk => (QUIC_SERVER_IDLE_TIMEOUT, Duration::from_secs(1)),
    };
    let mut config = ClientConfig::new(Arc::new(crypto));
    config.transport_config(transport(idle, Some(keep_alive)));
    if profile == ConnectionProfile::Bulk {
        config.initial_dst_cid_provider(Arc::new(bulk::marked_id));
    }
    Ok(config)
}

/// Settings of the socket's endpoint.
///
/// The key for stateless resets is derived from the node's private key. After a crash, the new
/// process can therefore tell peers that the old connections are gone, and they need not wait for
/// the idle timeout.
pub(super) fn endpoint(tls: &NodeTls) -> EndpointConfig {
    let mut config = EndpointConfig::new(Arc::new(tls.derived_key("izar quic stateless reset")));
    config.min_reset_interval(MIN_STATELESS_RESET_INTERVAL);
    // quinn's default generator rejects ids of an earlier process before a reset can be sent.
    config.cid_generator(|| Box::new(RandomConnectionIdGenerator));
    config
}

/// Random connection ids. Any id may have been ours, so none is rejected.
struct RandomConnectionIdGenerator;

const CONNECTION_ID_BYTES: usize = 8;

impl ConnectionIdGenerator for RandomConnectionIdGenerator {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&rand::random::<[u8; CONNECTION_ID_BYTES]>())
    }
    fn cid_len(&self) -> usize {
        CONNECTION_ID_BYTES
    }
    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Enlarges a socket's buffers as much as the kernel allows.
pub(super) fn enlarge_buffers(socket: &std::net::UdpSocket) {
    if let Ok(state) = quinn::udp::UdpSocketState::new(socket.into()) {
        // A smaller buffer only costs speed.
        let _ = state.set_recv_buffer_size(socket.into(), SOCKET_BUFFER_BYTES);
        let _ = state.set_send_buffer_size(socket.into(), SOCKET_BUFFER_BYTES);
    }
}
