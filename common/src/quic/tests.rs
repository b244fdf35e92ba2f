//! Tests with real sockets on loopback: who is accepted, who is refused, and that slow peers delay
//! nobody.

use std::time::Duration;

use tokio::time::timeout;

use super::*;
use crate::id::NodeRole;
use crate::tls::NodeTls;
use crate::tls::tests::Pki;
use crate::wire::handshake::{HandshakeHello, HandshakeResponse};
use crate::wire::peer::{BlobRequest, BlobResponse, ForwardedProposal};

/// The longest that a test waits for anything.
const LIMIT: Duration = Duration::from_secs(180);

const C1: &str = "izar://dev/local/controller/c1";
const C2: &str = "izar://dev/local/controller/c2";
const A1: &str = "izar://dev/local/agent/a1";

async fn soon<T>(future: impl Future<Output = T>) -> T {
    timeout(LIMIT, future).await.expect("it comes in time")
}

fn bind(tls: &NodeTls) -> QuicEndpoint {
    QuicEndpoint::bind("127.0.0.1:0".parse().unwrap(), tls).unwrap()
}

/// Two nodes of one cluster, the first dialled by the second.
struct Pair {
    answering: QuicEndpoint,
    dialling: QuicEndpoint,
    answered: PeerConnection,
    dialled: PeerConnection,
}

async fn pair(first: &str, second: &str) -> Pair {
    let pki = Pki::new("dev");
    let answering = bind(&pki.node(first));
    let dialling = bind(&pki.node(second));
    let role = first.parse::<crate::id::NodeIdentity>().unwrap().role;
    let dial = dialling.connect(
        answering.local_addr(),
        role,
        None,
        ConnectionProfile::Requests,
    );
    let (dialled, answered) = soon(async { tokio::join!(dial, answering.accept()) }).await;
    Pair {
        dialled: dialled.unwrap(),
        answered: answered.unwrap(),
        answering,
        dialling,
    }
}

/// A peer that ignores our protocol: it has a valid certificate, and the test decides what it
/// sends.
async fn raw(tls: &NodeTls, addr: SocketAddr) -> quinn::Connection {
    let mut endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    endpoint.set_default_client_config(
        settings::client(tls, None, None, ConnectionProfile::Requests).unwrap(),
    );
    soon(endpoint.connect(addr, "izar.invalid").unwrap())
        .await
        .unwrap()
}

async fn raw_hello(
    conn: &quinn::Connection,
    hello: &HandshakeHello,
) -> Result<HandshakeResponse, wire::Error> {
    let (tx, rx) = conn.open_bi().await.unwrap();
    let mut tx = StreamSender::new(tx);
    let mut rx = StreamReceiver::new(rx);
    tx.send(hello).await?;
    soon(rx.expect()).await
}

fn hello() -> HandshakeHello {
    HandshakeHello {
        schema_min: 1,
        schema_max: crate::wire::level::OLDEST_SERVED_LEVEL,
        cluster: "dev".parse().unwrap(),
        version: "0".into(),
    }
}

/// Waits until this many peers were refused.
async fn until_refused(endpoint: &QuicEndpoint, count: u64) {
    soon(async {
        while endpoint.refused_count() < count {
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert_eq!(endpoint.refused_count(), count);
}

#[tokio::test]
async fn each_side_sees_the_identity_of_the_other() {
    let pair = pair(C1, A1).await;
    assert_eq!(pair.answered.peer().to_string(), A1);
    assert_eq!(pair.dialled.peer().to_string(), C1);
    assert_eq!(
        (
            pair.answering.refused_count(),
            pair.dialling.refused_count()
        ),
        (0, 0)
    );
    pair.dialled.close("enough");
    soon(pair.answered.closed()).await;
    assert_eq!(pair.answered.close_reason().as_deref(), Some("enough"));
}

#[tokio::test]
async fn messages_go_both_ways_on_a_stream() {
    let pair = pair(C1, C2).await;
    let (mut tx, mut rx) = pair.dialled.open_bi(StreamKind::Blob).await.unwrap();
    let request = BlobRequest {
        hash: crate::blob::hash(b"x"),
        offset: 7,
    };
    tx.send(&request).await.unwrap();
    let (stream_kind, mut back, mut got) = soon(pair.answered.accept_bi()).await.unwrap();
    assert_eq!(stream_kind, StreamKind::Blob);
    assert_eq!(soon(got.expect::<BlobRequest>()).await.unwrap(), request);
    back.send(&BlobResponse::Missing).await.unwrap();
    assert_eq!(
        soon(rx.expect::<BlobResponse>()).await.unwrap(),
        BlobResponse::Missing
    );

    let mut tx = pair.answered.open_uni(StreamKind::Propose).await.unwrap();
    tx.send(&ForwardedProposal(vec![1])).await.unwrap();
    finish(&mut tx);
    let (stream_kind, mut rx) = soon(pair.dialled.accept_uni()).await.unwrap();
    assert_eq!(stream_kind, StreamKind::Propose);
    assert_eq!(
        soon(rx.next::<ForwardedProposal>()).await.unwrap(),
        Some(ForwardedProposal(vec![1]))
    );
    assert!(
        soon(rx.next::<ForwardedProposal>())
            .await
            .unwrap()
            .is_none()
    );
    soon(stopped(&mut tx)).await;
}

#[tokio::test]
async fn a_cancelled_stream_is_noticed_on_both_sides() {
    let pair = pair(C1, A1).await;
    let (mut tx, mut rx) = pair.answered.open_bi(StreamKind::Job).await.unwrap();
    tx.flush().await.unwrap();
    let (_, mut back, mut got) = soon(pair.dialled.accept_bi()).await.unwrap();
    stop(&mut rx);
    reset(&mut tx);
    soon(stopped(&mut back)).await;
    assert!(
        soon(got.next::<BlobRequest>())
            .await
            .is_err_and(|error| error.is_disconnect())
    );
    assert_eq!(pair.dialling.refused_count(), 0);
}

#[tokio::test]
async fn a_node_of_another_ca_is_refused_and_counted() {
    let ours = Pki::new("dev");
    let theirs = Pki::new("dev");
    let controller = bind(&ours.node(C1));
    // It trusts our CA, but presents its own certificate.
    let mut config = ours.node(C2).quic_client().unwrap();
    config.client_auth_cert_resolver = theirs
        .node(A1)
        .quic_client()
        .unwrap()
        .client_auth_cert_resolver;
    let config = quinn::crypto::rustls::QuicClientConfig::try_from(config).unwrap();
    let mut endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    endpoint.set_default_client_config(quinn::ClientConfig::new(std::sync::Arc::new(config)));
    if let Ok(conn) = soon(
        endpoint
            .connect(controller.local_addr(), "izar.invalid")
            .unwrap(),
    )
    .await
    {
        soon(conn.closed()).await;
    }
    until_refused(&controller, 1).await;

    // The other way round: our node does not trust their CA.
    let stranger = bind(&theirs.node("izar://dev/local/controller/c9"));
    let error = soon(controller.connect(
        stranger.local_addr(),
        NodeRole::Controller,
        None,
        ConnectionProfile::Raft,
    ))
    .await;
    assert!(
        matches!(error, Err(PeerConnectError::WrongPeer { .. })),
        "{error:?}"
    );
    assert_eq!(controller.refused_count(), 2);
}

#[tokio::test]
async fn the_dialler_refuses_another_role_or_node() {
    let pki = Pki::new("dev");
    let controller = bind(&pki.node(C1));
    let other = bind(&pki.node(C2));
    let addr = controller.local_addr();
    let name = "c3".parse().unwrap();
    let wrong_node = soon(other.connect(
        addr,
        NodeRole::Controller,
        Some(&name),
        ConnectionProfile::Raft,
    ))
    .await
    .unwrap_err();
    assert!(
        wrong_node
            .to_string()
            .contains("the peer is node c1, expected c3"),
        "{wrong_node}"
    );
    let wrong_role = soon(other.connect(addr, NodeRole::Agent, None, ConnectionProfile::Raft))
        .await
        .unwrap_err();
    assert!(
        wrong_role
            .to_string()
            .contains("the peer is controller c1, expected role agent"),
        "{wrong_role}"
    );
    assert_eq!((other.refused_count(), controller.refused_count()), (2, 0));
}

#[tokio::test]
async fn a_node_of_another_site_with_the_same_name_is_refused_whichever_side_dials() {
    let pki = Pki::new("dev");
    let east = pki.node(C1);
    let west = pki.node("izar://dev/west/controller/c2");
    let here = bind(&east);
    let there = bind(&west);
    let name = "c2".parse().unwrap();
    let error = soon(here.connect(
        there.local_addr(),
        NodeRole::Controller,
        Some(&name),
        ConnectionProfile::Raft,
    ))
    .await
    .unwrap_err();
    assert!(
        matches!(&error, PeerConnectError::WrongPeer { .. }),
        "{error:?}"
    );
    assert!(
        error
            .to_string()
            .contains("the peer is controller c2 of site west, expected site local"),
        "{error}"
    );

    // This one does not check whom it dials.
    let mut config = east.quic_client().unwrap();
    config.client_auth_cert_resolver = west.quic_client().unwrap().client_auth_cert_resolver;
    let config = quinn::crypto::rustls::QuicClientConfig::try_from(config).unwrap();
    let mut endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    endpoint.set_default_client_config(quinn::ClientConfig::new(std::sync::Arc::new(config)));
    if let Ok(conn) = soon(endpoint.connect(here.local_addr(), "izar.invalid").unwrap()).await {
        soon(conn.closed()).await;
    }
    until_refused(&here, 2).await;
}

#[tokio::test]
async fn a_revoked_certificate_loses_its_connections_and_gets_no_new_one() {
    let pki = Pki::new("dev");
    let controller = bind(&pki.node(C1));
    pki.node(A1);
    let thief = bind(&pki.stolen("a1"));
    // Returns both ends of a connection, or why there is none.
    let dial = async |endpoint: &QuicEndpoint| {
        let dial = endpoint.connect(
            controller.local_addr(),
            NodeRole::Controller,
            None,
            ConnectionProfile::Requests,
        );
        let dialled = soon(dial).await?;
        Ok::<_, PeerConnectError>((dialled, soon(controller.accept()).await.unwrap()))
    };
    let (stolen, _accepted) = dial(&thief).await.unwrap();
    let old = std::fs::read_to_string(pki.path("a1.pem")).unwrap();
    let agent = bind(&pki.renewed(A1));
    let (living, _accepted) = dial(&agent).await.unwrap();
    let error = controller.revocation_before(&old).unwrap_err().to_string();
    assert_eq!(error, "agent a1 uses a newer certificate: give that one");
    let new = std::fs::read_to_string(pki.path("a1.pem")).unwrap();
    controller.revoke([controller.revocation_before(&new).unwrap()]);
    soon(stolen.closed()).await;
    assert_eq!(
        stolen.close_reason().as_deref(),
        Some("the certificate is revoked")
    );
    let refused = dial(&thief).await.unwrap_err();
    assert!(
        matches!(&refused, PeerConnectError::Refused { .. })
            && refused.to_string().contains("evoked"),
        "{refused}"
    );
    assert!(living.close_reason().is_none(), "the agent itself stays");
    dial(&agent).await.unwrap();

    // A thief that accepts connections is refused as well, and a node cannot revoke its own
    // certificate.
    let theft = bind(&pki.stolen("c1"));
    pki.renewed(C1);
    let new = std::fs::read_to_string(pki.path("c1.pem")).unwrap();
    assert!(
        controller
            .revocation_before(&new)
            .unwrap_err()
            .to_string()
            .contains("still uses an older certificate")
    );
    agent.revoke([agent.revocation_before(&new).unwrap()]);
    let refused = soon(agent.connect(
        theft.local_addr(),
        NodeRole::Controller,
        None,
        ConnectionProfile::Requests,
    ))
    .await
    .unwrap_err();
    assert!(
        matches!(&refused, PeerConnectError::WrongPeer { .. })
            && refused.to_string().contains("evoked"),
        "{refused}"
    );
}

#[tokio::test]
async fn a_connection_keeps_the_highest_level_that_both_ends_know() {
    let pki = Pki::new("dev");
    let controller = bind(&pki.node(C1));
    let agent = pki.node(A1);
    for (schema_max, level) in [(5, 5), (900, crate::wire::level::NEWEST_FEATURE_LEVEL)] {
        let conn = raw(&agent, controller.local_addr()).await;
        let response = raw_hello(
            &conn,
            &HandshakeHello {
                schema_max,
                ..hello()
            },
        )
        .await
        .unwrap();
        assert!(matches!(response, HandshakeResponse::Accepted { schema, .. } if schema == level));
        assert_eq!(soon(controller.accept()).await.unwrap().level(), level);
    }
}

#[tokio::test]
async fn a_peer_without_a_common_schema_is_told_why_it_is_refused() {
    let pki = Pki::new("dev");
    let controller = bind(&pki.node(C1));
    let conn = raw(&pki.node(A1), controller.local_addr()).await;
    let response = raw_hello(
        &conn,
        &HandshakeHello {
            schema_min: 900,
            schema_max: 901,
            ..hello()
        },
    )
    .await
    .unwrap();
    let newest = crate::wire::level::NEWEST_FEATURE_LEVEL;
    let reason = &format!("the peer speaks schemas 900 to 901, this node 5 to {newest}");
    assert_eq!(
        response,
        HandshakeResponse::Refused {
            reason: reason.into()
        }
    );
    let closed = soon(conn.closed()).await;
    assert!(closed.to_string().contains(reason), "{closed}");
    assert_eq!(controller.refused_count(), 1);
}

#[tokio::test]
async fn a_peer_before_version_0_5_0_is_told_how_to_upgrade() {
    let pki = Pki::new("dev");
    let controller = bind(&pki.node(C1));
    let conn = raw(&pki.node(A1), controller.local_addr()).await;
    let old = HandshakeHello {
        schema_min: 1,
        schema_max: 4,
        ..hello()
    };
    let HandshakeResponse::Refused { reason } = raw_hello(&conn, &old).await.unwrap() else {
        panic!("it was accepted");
    };
    assert!(
        reason.starts_with("a1 knows only feature level 4"),
        "{reason}"
    );
    assert!(reason.ends_with("or roll through 0.5.0 first"), "{reason}");
}

#[tokio::test]
async fn a_refusal_reaches_the_dialling_side_with_its_reason() {
    let pki = Pki::new("dev");
    let first = bind(&pki.node(A1));
    let second = bind(&pki.node("izar://dev/local/agent/a2"));
    let error = soon(second.connect(
        first.local_addr(),
        NodeRole::Agent,
        None,
        ConnectionProfile::Raft,
    ))
    .await
    .unwrap_err();
    assert!(
        matches!(&error, PeerConnectError::Refused { .. }),
        "{error:?}"
    );
    assert!(
        error.to_string().contains("agents do not talk to agents"),
        "{error}"
    );
    assert_eq!((first.refused_count(), second.refused_count()), (1, 0));
}

#[tokio::test]
async fn an_oversized_hello_is_refused() {
    let pki = Pki::new("dev");
    let controller = bind(&pki.node(C1));
    let conn = raw(&pki.node(A1), controller.local_addr()).await;
    let (mut tx, rx) = conn.open_bi().await.unwrap();
    let mut frame = wire::to_bytes(&hello());
    frame[8..12].copy_from_slice(&u32::MAX.to_be_bytes());
    tx.write_all(&frame).await.unwrap();
    let answer = soon(StreamReceiver::new(rx).expect::<HandshakeResponse>())
        .await
        .unwrap();
    assert!(
        matches!(answer, HandshakeResponse::Refused { reason } if reason.contains("the limit of this type is 1024"))
    );
    until_refused(&controller, 1).await;
}

#[tokio::test]
async fn an_oversized_frame_on_a_stream_closes_the_connection() {
    let pki = Pki::new("dev");
    let controller = bind(&pki.node(C1));
    let raw = raw(&pki.node(A1), controller.local_addr()).await;
    raw_hello(&raw, &hello()).await.unwrap();
    let conn = soon(controller.accept()).await.unwrap();
    // As the first frame.
    let (mut tx, _rx) = raw.open_bi().await.unwrap();
    let mut frame = wire::to_bytes(&StreamKind::Session);
    frame[8..12].copy_from_slice(&4096u32.to_be_bytes());
    tx.write_all(&frame).await.unwrap();
    assert!(matches!(
        soon(conn.accept_bi()).await,
        Err(Error::Violation(_))
    ));
    assert!(
        soon(raw.closed())
            .await
            .to_string()
            .contains("the limit of this type is 16")
    );
    assert_eq!(controller.refused_count(), 1);
}

#[tokio::test]
async fn a_later_oversized_frame_closes_the_connection_as_well() {
    let pair = pair(C1, A1).await;
    let (mut tx, _rx) = pair.dialled.open_bi(StreamKind::Session).await.unwrap();
    let mut frame = wire::to_bytes(&BlobResponse::Missing);
    frame[8..12].copy_from_slice(&4096u32.to_be_bytes());
    tx.get_mut().write_all(&frame).await.unwrap();
    let (_, _back, mut rx) = soon(pair.answered.accept_bi()).await.unwrap();
    let error = soon(rx.next::<BlobResponse>()).await.unwrap_err();
    pair.answered.refuse_frame(&error);
    soon(pair.dialled.closed()).await;
    assert!(
        pair.dialled
            .close_reason()
            .unwrap()
            .contains("the limit of this type is 64")
    );
    assert_eq!(pair.answering.refused_count(), 1);
}

#[tokio::test]
async fn an_agent_that_opens_a_raft_stream_is_disconnected() {
    let pki = Pki::new("dev");
    let controller = bind(&pki.node(C1));
    let raw = raw(&pki.node(A1), controller.local_addr()).await;
    raw_hello(&raw, &hello()).await.unwrap();
    let conn = soon(controller.accept()).await.unwrap();
    assert!(matches!(
        conn.open_uni(StreamKind::RaftBulk).await,
        Err(Error::Forbidden(StreamKind::RaftBulk))
    ));
    let mut tx = StreamSender::new(raw.open_uni().await.unwrap());
    tx.send(&StreamKind::RaftUrgent).await.unwrap();
    assert!(matches!(
        soon(conn.accept_uni()).await,
        Err(Error::Violation(_))
    ));
    assert!(
        soon(raw.closed())
            .await
            .to_string()
            .contains("agent may not open a RaftUrgent stream here")
    );
    assert_eq!(controller.refused_count(), 1);
}

#[tokio::test]
async fn a_peer_that_never_says_hello_delays_nobody() {
    let pki = Pki::new("dev");
    let controller = bind(&pki.node(C1));
    let silent = raw(&pki.node(A1), controller.local_addr()).await;
    let agent = bind(&pki.node("izar://dev/local/agent/a2"));
    let dial = agent.connect(
        controller.local_addr(),
        NodeRole::Controller,
        None,
        ConnectionProfile::Requests,
    );
    let (dialled, accepted) = soon(async { tokio::join!(dial, controller.accept()) }).await;
    assert_eq!(accepted.unwrap().peer().node.as_str(), "a2");
    dialled.unwrap();
    soon(silent.closed()).await;
    until_refused(&controller, 1).await;
}

#[tokio::test]
async fn a_stream_whose_first_frame_is_late_delays_no_other() {
    let pki = Pki::new("dev");
    let controller = bind(&pki.node(C1));
    let raw = raw(&pki.node(A1), controller.local_addr()).await;
    raw_hello(&raw, &hello()).await.unwrap();
    let conn = soon(controller.accept()).await.unwrap();
    let frame = wire::to_bytes(&StreamKind::Session);
    let (mut late, _rx) = raw.open_bi().await.unwrap();
    late.write_all(&frame[..5]).await.unwrap();
    let (mut quick, _rx) = raw.open_bi().await.unwrap();
    quick
        .write_all(&wire::to_bytes(&StreamKind::Blob))
        .await
        .unwrap();
    assert_eq!(soon(conn.accept_bi()).await.unwrap().0, StreamKind::Blob);
    // Cancelling an accept loses no stream.
    assert!(
        timeout(Duration::from_millis(1), conn.accept_bi())
            .await
            .is_err()
    );
    late.write_all(&frame[5..]).await.unwrap();
    assert_eq!(soon(conn.accept_bi()).await.unwrap().0, StreamKind::Session);
}

#[tokio::test]
async fn an_endpoint_that_closes_tells_its_peers_and_accepts_no_more() {
    let pair = pair(C1, A1).await;
    soon(pair.answering.close()).await;
    soon(pair.dialled.closed()).await;
    assert_eq!(
        pair.dialled.close_reason().as_deref(),
        Some("shutting down")
    );
    assert!(soon(pair.answering.accept()).await.is_none());
}

#[tokio::test]
async fn an_unreachable_address_is_reported_in_time() {
    let pki = Pki::new("dev");
    let nobody = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let dial = bind(&pki.node(A1));
    let error = soon(dial.connect(
        nobody.local_addr().unwrap(),
        NodeRole::Controller,
        None,
        ConnectionProfile::Raft,
    ))
    .await;
    assert!(
        matches!(error, Err(PeerConnectError::Unreachable { .. })),
        "{error:?}"
    );
}

/// Relays datagrams between `target` and the latest sender, but drops those from `blocked`.
async fn relay(socket: tokio::net::UdpSocket, target: SocketAddr, blocked: SocketAddr) {
    let mut client = blocked;
    let mut buffer = vec![0; 1 << 16];
    loop {
        let (length, from) = socket.recv_from(&mut buffer).await.unwrap();
        if from == target {
            socket.send_to(&buffer[..length], client).await.unwrap();
        } else if from != blocked {
            client = from;
            socket.send_to(&buffer[..length], target).await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_fresh_port_gets_around_a_dead_flow_and_closes_with_its_endpoint() {
    let pki = Pki::new("dev");
    let answering = bind(&pki.node(C1));
    let dialling = bind(&pki.node(C2));
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let service = socket.local_addr().unwrap();
    tokio::spawn(relay(socket, answering.local_addr(), dialling.local_addr()));

    let dial = || {
        dialling.connect(
            service,
            NodeRole::Controller,
            None,
            ConnectionProfile::Requests,
        )
    };
    assert!(dial().await.is_err());
    let _dialled = dial().await.unwrap();
    let answered = soon(answering.accept()).await.unwrap();

    dialling.close().await;
    soon(answered.closed()).await;
    assert_eq!(answered.close_reason().unwrap(), "shutting down");
}

/// A crash frees the port without notice. Here a runtime dies with everything that runs in it.
#[test]
fn peers_notice_a_restarted_node_at_once() {
    let pki = Pki::new("dev");
    let controller = pki.node(C1);
    let agent = pki.node(A1);
    let runtime = || {
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap()
    };
    let first_life = runtime();
    let here = runtime();
    let answering = first_life.block_on(async { bind(&controller) });
    let addr = answering.local_addr();
    let dialling = here.block_on(async { bind(&agent) });
    let dialled = here.block_on(async {
        soon(dialling.connect(addr, NodeRole::Controller, None, ConnectionProfile::Raft))
            .await
            .unwrap()
    });
    let answered = first_life.block_on(async { soon(answering.accept()).await.unwrap() });
    // Without its runtime, the endpoint cannot say goodbye when it is dropped.
    first_life.shutdown_timeout(LIMIT);
    drop((answered, answering));
    here.block_on(async {
        let _second_life = soon(async {
            loop {
                match QuicEndpoint::bind(addr, &controller) {
                    Ok(endpoint) => break endpoint,
                    Err(_) => tokio::task::yield_now().await,
                }
            }
        })
        .await;
        soon(dialled.closed()).await;
        // The reason shows that the connection did not wait for its idle timeout.
        assert!(
            dialled.close_reason().unwrap().contains("reset"),
            "{:?}",
            dialled.close_reason()
        );
    });
}

#[tokio::test]
async fn a_connection_is_closed_if_its_round_trips_seem_too_long() {
    let pair = pair(C1, C2).await;
    let weak = std::sync::Arc::downgrade(&pair.dialled.0);
    soon(round_trips::close_if_above(weak, Duration::ZERO)).await;
    soon(pair.answered.closed()).await;
    let reason = pair.answered.close_reason().unwrap();
    assert!(reason.contains("a pause has slowed"), "{reason}");
}
