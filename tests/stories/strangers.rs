//! Peers that do not belong to the cluster are refused, counted and logged once: old TLS,
//! certificates of another CA, oversized frames. (What a role may not do is tested in
//! `common/quic`, where such requests can be made.)

use std::net::SocketAddr;
use std::path::Path;

use izar_common::id::NodeRole;
use izar_common::quic::{ConnectionProfile, QuicEndpoint};
use izar_common::tls::{Files, NodeTls, dates};
use izar_common::wire::agent::{AgentToController, ControllerToAgent};
use izar_common::wire::handshake::StreamKind;
use izar_common::wire::{WireMessage, to_bytes};
use izar_tests::nodes::{self, Site};
use izar_tests::waiting::{HANG_LIMIT, until, until_true};
use izar_tests::{logs, python};

/// Takes an address, a CA and a protocol version; prints what was negotiated, or fails.
const HANDSHAKE: &str = r#"
import socket, ssl, sys
host, port, ca, version = sys.argv[1:]
context = ssl.create_default_context(cafile=ca)
context.minimum_version = context.maximum_version = getattr(ssl.TLSVersion, version)
with socket.create_connection((host, int(port)), timeout=180) as tcp:
    with context.wrap_socket(tcp, server_hostname=host) as tls:
        print(tls.version())
"#;

#[test]
fn tls_1_2_is_refused_and_1_3_works() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    site.start_controllers();
    let address = site.client(1, None).address();
    let ca = site.pki().join("ca.pem");
    let handshake = |version: &str| {
        let host = address.ip().to_string();
        let port = address.port().to_string();
        python::run(
            Path::new("python3"),
            HANDSHAKE,
            &[&host, &port, ca.to_str().unwrap(), version],
        )
    };
    let old = handshake("TLSv1_2");
    assert!(
        !old.success && old.stderr.contains("ssl.SSLError"),
        "{}{}",
        old.stdout,
        old.stderr
    );
    let new = handshake("TLSv1_3");
    assert_eq!(new.stdout.trim(), "TLSv1.3", "{}", new.stderr);
    site.finish(&[]);
}

/// How many peers a controller has refused since it started.
fn refused(site: &Site) -> u64 {
    site.admin(1).status().unwrap()["refused"]["peers"]
        .as_u64()
        .expect("refused.peers is a number")
}

fn wait_refused(site: &Site, at_least: u64) {
    until("refusals to be counted", || {
        let count = refused(site);
        anyhow::ensure!(count >= at_least, "{count} of {at_least}");
        Ok(())
    });
}

/// The controller's warnings about refused peers.
fn refusal_warnings(site: &Site) -> Vec<String> {
    let mut lines = logs::read(&site.logs());
    lines.retain(|line| {
        line.file == "c1.log" && line.level == "WARN" && line.text.contains("refused")
    });
    lines.iter().map(ToString::to_string).collect()
}

#[test]
fn an_agent_with_a_certificate_of_another_ca_is_refused_counted_and_logged_once() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    site.start_controllers();
    // An agent that trusts two CAs, its own and the cluster's; the controller trusts only the
    // latter.
    let other = site.path("other-pki");
    nodes::make_ca(&other, nodes::CLUSTER);
    nodes::issue(&other, "agent", "a1", &other);
    let both = [other.join("ca.pem"), site.pki().join("ca.pem")]
        .map(|ca| std::fs::read(ca).unwrap())
        .concat();
    std::fs::write(other.join("ca.pem"), both).unwrap();
    site.write_agent_config("a1", &other);
    site.start("izar-agent", "a1");
    wait_refused(&site, 3);
    assert_eq!(
        refusal_warnings(&site).len(),
        1,
        "it tries again and again, and is logged once"
    );
    let agents = site.admin(1).json(&["agents", "list"]).unwrap();
    assert_eq!(agents["agents"], serde_json::json!([]), "{agents}");
    site.finish(&["refused a peer"]);
}

#[test]
fn a_leaked_certificate_is_refused_by_all_controllers_once_it_is_revoked() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(3, false);
    site.start_controllers();
    let stolen = site.path("stolen");
    std::fs::create_dir(&stolen).unwrap();
    site.write_agent("a1");
    for (file, copy) in [
        ("a1.pem", "thief.pem"),
        ("a1.key", "thief.key"),
        ("ca.pem", "ca.pem"),
    ] {
        std::fs::copy(site.pki().join(file), stolen.join(copy)).unwrap();
    }
    site.write_agent_config("thief", &stolen);
    site.edit_config("thief", "node = \"thief\"", "node = \"a1\"");
    // Certificates of the same second would not be newer.
    let begins = || dates::read_validities(&site.pki().join("a1.pem")).unwrap()[0].from_ms;
    let leaked = begins();
    until_true("a newer certificate", || {
        nodes::issue(&site.pki(), "agent", "a1", &site.pki());
        begins() > leaked
    });
    site.start("izar-agent", "a1");
    let agent_is = |site: &Site, controller: usize, node: &str| {
        let agents = site.admin(controller).json(&["agents", "list"])?;
        let agent = &agents["agents"][0];
        let pid = site.pid(node);
        anyhow::ensure!(
            agent["connected"] == true && agent["pid"] == pid,
            "{agents}"
        );
        Ok(())
    };
    for controller in 1..=3 {
        until("the agent", || agent_is(&site, controller, "a1"));
    }
    site.start("izar-agent", "thief");
    until("the thief to pass for the agent", || {
        agent_is(&site, 1, "thief")
    });

    let newest = site.pki().join("a1.pem");
    site.admin(1)
        .json(&["pki", "revoke", newest.to_str().unwrap()])
        .unwrap();
    let told = || std::fs::read_to_string(site.logs().join("thief.log")).unwrap();
    until("the thief to be told", || {
        anyhow::ensure!(told().contains("evoked"), "{}", told());
        Ok(())
    });
    // Controllers remember revocations after a restart.
    site.stop("c2");
    site.start("izar-controller", "c2");
    site.wait_led(2);
    for controller in 1..=3 {
        until("the agent itself, and nobody else", || {
            agent_is(&site, controller, "a1")
        });
        let before = site.admin(controller).status().unwrap()["refused"]["peers"]
            .as_u64()
            .unwrap();
        until("the thief to be refused again", || {
            let status = site.admin(controller).status()?;
            anyhow::ensure!(
                status["refused"]["peers"].as_u64() > Some(before),
                "{status}"
            );
            agent_is(&site, controller, "a1")
        });
    }
    until("the agent to save the revocation", || {
        let kept = std::fs::read_to_string(site.data("a1").join("revoked.json"))?;
        anyhow::ensure!(kept.contains("\"a1\""), "{kept}");
        Ok(())
    });
    site.finish(&[
        "refused a peer",
        "closed a connection with a revoked certificate",
        // If the thief and the agent take turns often enough before the revocation.
        "two agents have the same name",
    ]);
}

/// Loads the certificate of one of the site's nodes.
fn node_tls(site: &Site, node: &str) -> NodeTls {
    let file = |name: String| site.pki().join(name);
    let files = Files {
        ca: file("ca.pem".into()),
        cert: file(format!("{node}.pem")),
        key: file(format!("{node}.key")),
    };
    NodeTls::load(&files).expect("a certificate that we issued")
}

async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(HANG_LIMIT, future)
        .await
        .unwrap_or_else(|_| panic!("waited {HANG_LIMIT:?} for {what}"))
}

#[test]
fn an_oversized_frame_disconnects_the_peer_and_does_not_harm_the_controller() {
    let _machine = izar_tests::shared();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    runtime
        .expect("a runtime starts")
        .block_on(announce_too_much());
}

async fn announce_too_much() {
    let mut site = Site::new(1, false);
    site.start_controllers();
    nodes::issue(&site.pki(), "agent", "a1", &site.pki());
    let local: SocketAddr = "127.0.0.1:0".parse().unwrap();
    let endpoint = QuicEndpoint::bind(local, &node_tls(&site, "a1")).unwrap();
    let dial = || {
        endpoint.connect(
            site.quic(1),
            NodeRole::Controller,
            None,
            ConnectionProfile::Requests,
        )
    };

    let agent = within("a connection", dial())
        .await
        .expect("an agent may connect");
    let (mut up, mut down) = agent
        .open_bi(StreamKind::Session)
        .await
        .expect("a stream can be opened");
    up.get_mut()
        .write_all(&oversized_header())
        .await
        .expect("a header can be sent");
    let ended = within("the end of a peer that announces too much", async {
        tokio::select! {
            () = agent.closed() => {}
            // Assignments may arrive first; then the stream must end.
            ended = async { while let Ok(Some(_)) = down.next::<ControllerToAgent>().await {} } => ended
        }
    });
    ended.await;
    within("the endpoint's end", endpoint.close()).await;
    assert!(
        site.admin(1).status().unwrap()["leader"].is_string(),
        "the controller is none the worse"
    );
    site.finish(&["refused a peer"]);
}

/// The header of a report that claims to be one byte larger than allowed.
fn oversized_header() -> Vec<u8> {
    let report = izar_common::health::AgentReport {
        generation: izar_common::health::AssignmentGeneration::default(),
        pid: 1,
        version: String::new(),
        cores: 1,
        memory_bytes: 1,
        gpus: 0,
        labels: Default::default(),
        workers: Vec::new(),
        health: Default::default(),
    };
    let mut header = to_bytes(&AgentToController::Report(Box::new(report)))[..16].to_vec();
    let bytes = u32::try_from(AgentToController::MAX_PAYLOAD_BYTES + 1).expect("limits fit");
    header[8..12].copy_from_slice(&bytes.to_be_bytes());
    header
}
