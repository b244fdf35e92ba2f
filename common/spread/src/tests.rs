//! Controllers and agents on loopback, with sources that fail in each way.

use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use izar_common::blob::{self, BlobStore};
use izar_common::id::{NodeIdentity, NodeRole};
use izar_common::manifest::ManifestFileEntry;
use izar_common::quic::{ConnectionProfile, PeerConnection, QuicEndpoint};
use izar_common::tls::{self, NodeTls, Revocation, pki};
use izar_common::wire::Extensible;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::protocol::{AgentSharedFiles, PieceRequest, PieceResponse, send_request};
use crate::{
    AgentSwarm, ControllerSeeder, DownloadedBytesBySource, Error, ModelFileFetcher, SpreadSettings,
};

const LIMIT: Duration = Duration::from_secs(80);
const PIECE: usize = 128 << 10;

struct Site {
    dir: tempfile::TempDir,
    content: Vec<u8>,
    file: ManifestFileEntry,
}

struct Node {
    endpoint: QuicEndpoint,
    store: BlobStore,
}

struct Agent {
    node: Node,
    swarm: Arc<AgentSwarm>,
    sessions: Vec<PeerConnection>,
}

impl Site {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        pki::init(dir.path(), &"dev".parse().unwrap()).unwrap();
        let content = (0..251).collect::<Vec<u8>>().repeat(17_000);
        let file = ManifestFileEntry {
            name: "weights".into(),
            hash: blob::hash(&content),
            bytes: content.len() as u64,
        };
        Self { dir, content, file }
    }

    fn node(&self, role: NodeRole, name: &str) -> Node {
        let dir = self.dir.path();
        let identity: NodeIdentity = format!("izar://dev/local/{role}/{name}").parse().unwrap();
        pki::issue(dir, &identity, &[], dir).unwrap();
        let files = tls::Files {
            ca: dir.join("ca.pem"),
            cert: dir.join(format!("{name}.pem")),
            key: dir.join(format!("{name}.key")),
        };
        let tls = NodeTls::load(&files).unwrap();
        Node {
            endpoint: QuicEndpoint::bind("127.0.0.1:0".parse().unwrap(), &tls).unwrap(),
            store: BlobStore::open(dir.join(name)).unwrap(),
        }
    }

    fn controller(&self, name: &str) -> Node {
        let node = self.node(NodeRole::Controller, name);
        node.store.add_bytes(&self.content).unwrap();
        let endpoint = node.endpoint.clone();
        let seeder = ControllerSeeder::new(node.store.clone());
        tokio::spawn(async move {
            while let Some(connection) = endpoint.accept().await {
                let seeder = seeder.clone();
                tokio::spawn(async move {
                    while let Ok((_, tx, rx)) = connection.accept_bi().await {
                        seeder.serve(&connection, tx, rx);
                    }
                });
            }
        });
        node
    }

    /// A controller that has the list, but no pieces until the file is written again.
    async fn controller_without_pieces(&self) -> Node {
        let controller = self.controller("c1");
        let session = dial(
            &self.node(NodeRole::Agent, "a0"),
            &controller.endpoint,
            NodeRole::Controller,
        )
        .await;
        let request = PieceRequest::List(self.file.hash);
        while let PieceResponse::Hashing(_) = send_request(&session, &request).await.unwrap() {}
        std::fs::remove_file(controller.store.path(&self.file.hash)).unwrap();
        controller
    }

    async fn agent(&self, node: Node, controllers: &[&Node]) -> Agent {
        let swarm = AgentSwarm::start(
            &node.endpoint,
            node.store.clone(),
            SpreadSettings::default(),
        )
        .unwrap();
        let mut sessions = Vec::new();
        for controller in controllers {
            let session = dial(&node, &controller.endpoint, NodeRole::Controller).await;
            swarm.add_controller(&session);
            swarm.allow_sharing(&session, &[self.file.hash.short()]);
            sessions.push(session);
        }
        Agent {
            node,
            swarm,
            sessions,
        }
    }

    /// An agent that starts with a file of this extension and content.
    async fn agent_with(
        &self,
        name: &str,
        extension: &str,
        content: &[u8],
        controller: &Node,
    ) -> Agent {
        let node = self.node(NodeRole::Agent, name);
        self.write(&node, extension, content);
        self.agent(node, &[controller]).await
    }

    fn write(&self, node: &Node, extension: &str, content: &[u8]) {
        let new = self.dir.path().join("new");
        std::fs::write(&new, content).unwrap();
        std::fs::rename(
            new,
            node.store.path(&self.file.hash).with_extension(extension),
        )
        .unwrap();
    }

    async fn try_fetch(&self, agent: &Agent) -> Result<DownloadedBytesBySource, Error> {
        let fetcher = ModelFileFetcher::new(agent.swarm.clone());
        timeout(LIMIT, fetcher.fetch(&self.file, &|_| ()))
            .await
            .expect("the fetch ends")
    }

    async fn fetch(&self, agent: &Agent) -> DownloadedBytesBySource {
        let received = self.try_fetch(agent).await.unwrap();
        assert!(std::fs::read(agent.node.store.path(&self.file.hash)).unwrap() == self.content);
        received
    }

    async fn until_set_aside(&self, node: &Node) {
        let found = async {
            while !node.store.damaged_path(&self.file.hash).exists() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(LIMIT, found).await.expect("the damage is found");
    }

    /// Tells the controller that an agent has the file, for as long as the result exists.
    async fn offer(&self, agent: &Node, port: u16, controller: &Node) -> PeerConnection {
        let session = dial(agent, &controller.endpoint, NodeRole::Controller).await;
        let files = vec![self.file.hash.short()];
        send_request(
            &session,
            &PieceRequest::Offer(Extensible(AgentSharedFiles { port, files })),
        )
        .await
        .unwrap();
        session
    }
}

async fn dial(from: &Node, to: &QuicEndpoint, role: NodeRole) -> PeerConnection {
    from.endpoint
        .connect(to.local_addr(), role, None, ConnectionProfile::Requests)
        .await
        .unwrap()
}

#[tokio::test]
async fn two_agents_with_half_a_file_each_complete_each_other() {
    let site = Site::new();
    let controller = site.controller_without_pieces().await;
    let half = 16 * PIECE;
    // The first one was interrupted inside a piece.
    let first = site
        .agent_with("a1", "partial", &site.content[..half + 9], &controller)
        .await;
    let rest = [&vec![0; half][..], &site.content[half..], b"too long"].concat();
    let second = site.agent_with("a2", "partial", &rest, &controller).await;

    let (one, two) = tokio::join!(site.fetch(&first), site.fetch(&second));
    assert_eq!(
        (one.from_earlier_download, one.from_agents),
        (half as u64, two.from_earlier_download)
    );
    assert_eq!((two.from_agents, two.from_controllers), (half as u64, 0));
}

#[tokio::test]
async fn an_agent_that_sends_damaged_pieces_is_replaced_and_checks_its_copy() {
    let site = Site::new();
    let controller = site.controller_without_pieces().await;
    let damaged = site
        .agent_with("a1", "", &vec![1; site.content.len()], &controller)
        .await;
    let agent = site
        .agent(site.node(NodeRole::Agent, "a2"), &[&controller])
        .await;
    let repair = async {
        site.until_set_aside(&damaged.node).await;
        site.write(&controller, "", &site.content);
    };
    let (received, ()) = tokio::join!(site.fetch(&agent), repair);
    assert_eq!(received.from_controllers, site.file.bytes);
}

#[tokio::test]
async fn a_damaged_copy_yields_no_list_and_a_damaged_list_is_made_again() {
    let site = Site::new();
    let first = site.controller("c1");
    let second = site.controller("c2");
    site.write(&first, "", &vec![1; site.content.len()]);
    site.write(&second, "pieces", b"torn");

    let agent = site
        .agent(site.node(NodeRole::Agent, "a1"), &[&first])
        .await;
    let error = site.try_fetch(&agent).await.unwrap_err().to_string();
    assert!(error.contains("c1: its copy is damaged"), "{error}");
    site.until_set_aside(&first).await;
    assert!(matches!(site.try_fetch(&agent).await, Err(Error::Missing)));

    // Two workers of one model share a download.
    let agent = site
        .agent(site.node(NodeRole::Agent, "a2"), &[&first, &second])
        .await;
    let (one, two) = tokio::join!(site.fetch(&agent), site.fetch(&agent));
    assert_eq!(one.from_controllers + two.from_controllers, site.file.bytes);

    second
        .store
        .start_sweep()
        .unwrap()
        .unwrap()
        .keep_only(|_| false)
        .unwrap();
    assert_eq!(std::fs::read_dir(second.store.dir()).unwrap().count(), 0);
}

#[tokio::test]
async fn agents_that_stall_die_or_cannot_be_reached_are_replaced() {
    let site = Site::new();
    let controller = site.controller_without_pieces().await;
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = silent.local_addr().unwrap().port();
    let mut sessions = vec![
        site.offer(&site.node(NodeRole::Agent, "silent"), port, &controller)
            .await,
    ];

    let begun = Arc::new(Semaphore::new(0));
    for (name, index) in [("stalls", 0), ("dies", 1), ("invents", u32::MAX)] {
        let node = site.node(NodeRole::Agent, name);
        let endpoint = node.endpoint.bind_file_port(0, true).unwrap();
        sessions.push(
            site.offer(&node, endpoint.local_addr().port(), &controller)
                .await,
        );
        let begun = begun.clone();
        tokio::spawn(async move {
            let connection = endpoint.accept().await.unwrap();
            let (_, mut tx, _rx) = connection.accept_bi().await.unwrap();
            tx.send(&PieceResponse::Piece(index)).await.unwrap();
            // More than the first window, so the agent has received some when this returns.
            let _ = tx.get_mut().write_all(&vec![0; PIECE - 1]).await;
            if name == "dies" {
                connection.close("killed");
            }
            begun.add_permits(1);
            connection.closed().await;
        });
    }

    let agent = site
        .agent(site.node(NodeRole::Agent, "a1"), &[&controller])
        .await;
    let repair = async {
        let _all = begun.acquire_many(3).await;
        site.write(&controller, "", &site.content);
    };
    let (received, ()) = tokio::join!(site.fetch(&agent), repair);
    assert_eq!(received.from_controllers, site.file.bytes);
}

#[tokio::test]
async fn an_agent_passes_on_only_what_a_controller_would() {
    let site = Site::new();
    let controller = site.controller("c1");
    let holder = site.agent_with("a1", "", &site.content, &controller).await;
    let other = site.node(NodeRole::Agent, "a2");
    let connection = dial(&other, &holder.swarm.endpoint, NodeRole::Agent).await;
    let want = PieceRequest::Want(site.file.hash, vec![0]);
    let session = &holder.sessions[0];

    holder.swarm.allow_sharing(session, &[]);
    assert_eq!(
        send_request(&connection, &want).await.unwrap(),
        PieceResponse::Missing,
        "a removed model"
    );
    holder
        .swarm
        .allow_sharing(session, &[site.file.hash.short()]);
    assert_eq!(
        send_request(&connection, &want).await.unwrap(),
        PieceResponse::Turn
    );
    session.close("cut off");
    assert_eq!(
        send_request(&connection, &want).await.unwrap(),
        PieceResponse::Missing,
        "no controller"
    );

    holder.node.endpoint.revoke([Revocation {
        role: NodeRole::Agent,
        node: "a2".parse().unwrap(),
        before_s: (izar_common::clock::wall_ms() / 1000) as i64,
    }]);
    timeout(LIMIT, connection.closed()).await.unwrap();
    let stranger = Site::new().node(NodeRole::Agent, "a3");
    for refused in [other, stranger] {
        let address = holder.swarm.endpoint.local_addr();
        assert!(
            refused
                .endpoint
                .connect(address, NodeRole::Agent, None, ConnectionProfile::Bulk)
                .await
                .is_err()
        );
    }
}

#[tokio::test]
async fn a_file_that_would_take_the_reserve_is_not_begun() {
    let site = Site::new();
    let controller = site.controller("c1");
    let mut node = site.node(NodeRole::Agent, "a1");
    node.store = BlobStore::for_models(node.store.dir().to_owned(), 0, u64::MAX).unwrap();
    let agent = site.agent(node, &[&controller]).await;
    let error = site.try_fetch(&agent).await.unwrap_err().to_string();
    assert!(error.contains("must stay free"), "{error}");
    assert_eq!(
        std::fs::read_dir(agent.node.store.dir()).unwrap().count(),
        0
    );
}
