//! Two sites serve as one, and either carries on alone. Most of it is in `tests/python/test_sites*.py`.

use izar_cluster::sites::protocol::{
    self, MASTER_KEY_PROOF_AAD, PartnerControllerStatus, PartnerRequest, PartnerRequestError,
    PartnerResponse,
};
use izar_common::clock::wall_ms;
use izar_common::id::NodeRole;
use izar_common::quic::{ConnectionProfile, PeerConnection, QuicEndpoint};
use izar_common::seal::MasterKey;
use izar_common::tls::NodeTls;
use izar_common::wire::WireMessage;
use izar_common::wire::handshake::StreamKind;
use izar_config::Config;
use izar_state::sites::CrossSiteRejection;
use izar_tests::cluster::Options;
use izar_tests::waiting::until_true;
use serde_json::json;

use crate::golden_bytes::sites::{shipment, standing};

/// A request that only a later version knows.
#[derive(serde::Serialize, serde::Deserialize)]
struct Later(u32);

impl WireMessage for Later {
    const MESSAGE_TYPE: u16 = PartnerRequest::MESSAGE_TYPE;
    const MAX_PAYLOAD_BYTES: usize = 16;
}

#[test]
fn a_partner_with_a_newer_version_and_a_fast_clock_is_reported_and_stops_nothing() {
    let _machine = izar_tests::shared();
    let cluster = Options::echo(1, 1).two_sites().start();
    let [a, b] = ["a", "b"].map(|site| {
        Config::load(&cluster.dir().join(format!("{site}-c1/controller.toml"))).unwrap()
    });

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (_endpoint, connection) = runtime.block_on(async {
        let tls = NodeTls::load(&b.tls).unwrap().for_peer_site(&a.site);
        let endpoint = QuicEndpoint::bind("127.0.0.1:0".parse().unwrap(), &tls).unwrap();
        let dial = |address| {
            endpoint.connect(
                address,
                NodeRole::Controller,
                None,
                ConnectionProfile::Requests,
            )
        };
        assert!(
            dial(a.quic.listen).await.is_err(),
            "the other site cannot reach Raft"
        );
        let connection = dial(a.partner.unwrap().listen).await.unwrap();
        tokio::spawn(pose(connection.clone(), b));

        let (mut tx, mut rx) = connection.open_bi(StreamKind::Partner).await.unwrap();
        tx.send(&Later(200)).await.unwrap();
        assert_eq!(
            rx.expect::<PartnerResponse>().await.unwrap(),
            PartnerResponse::Failed(PartnerRequestError::Version)
        );
        (endpoint, connection)
    });

    let is_reported = |words: &str| {
        until_true(words, || {
            cluster
                .admin()
                .json(&["sites"])
                .is_ok_and(|report| report.to_string().contains(words))
        })
    };
    is_reported("two clusters are running as site b");
    cluster.set_faults(&json!({"off": "b"}));
    let life = standing().life.unwrap().to_string();
    cluster.admin().json(&["sites", "adopt", &life]).unwrap();
    is_reported("it runs version 9.0.0");
    let unreadable = PartnerRequest::Merge(shipment(Vec::new(), vec![1, 2]));
    assert_eq!(
        runtime.block_on(protocol::send_request(&connection, &unreadable)),
        Err(CrossSiteRejection::Unreadable.into())
    );
    is_reported("its clock differs by +3");
    let chat = json!({"model": "echo", "messages": [{"role": "user", "content": "hello"}], "max_tokens": 4});
    assert_eq!(
        cluster
            .client()
            .post("/v1/chat/completions", &chat)
            .unwrap()
            .status,
        200
    );
    cluster.finish(&["the other site", "refused a peer"]);
}

/// Answers like a controller of site b whose clock is an hour ahead.
async fn pose(connection: PeerConnection, config: Config) -> anyhow::Result<()> {
    let pepper = config.secrets.load_pepper()?.fingerprint();
    let proof = MasterKey::load(&config.secrets.master_key)?.seal(MASTER_KEY_PROOF_AAD, &[]);
    loop {
        let (_, mut tx, mut rx) = connection.accept_bi().await?;
        if let Ok(PartnerRequest::Standing) = rx.expect().await {
            let standing = PartnerControllerStatus {
                pepper,
                proof: proof.clone(),
                now_ms: wall_ms() + 3_600_000,
                ..standing()
            };
            tx.send(&PartnerResponse::Standing(standing.into())).await?;
        }
    }
}
