//! Tests the agent's sessions over real QUIC. The test plays the controllers.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use izar_agent::gpu::GpuMonitor;
use izar_agent::link::{ControllerLink, MachineFacts, MachineStateReceivers};
use izar_agent::worker::files::ModelFileSources;
use izar_agent::worker::{WorkerLaunchOptions, WorkerSupervisor};
use izar_common::blob::{self, BlobStore};
use izar_common::chat::JobEvent;
use izar_common::health::{AgentReport, AssignmentGeneration, WorkerState};
use izar_common::id::{ClusterId, Hash, NodeIdentity, NodeRole};
use izar_common::manifest::{ManifestFileEntry, ModelFormat, ModelManifest};
use izar_common::quic::{self, PeerConnection, QuicEndpoint, StreamReceiver, StreamSender};
use izar_common::tls::{DaemonCertificates, Files, NodeTls, pki};
use izar_common::wire::agent::{
    AgentAssignment, AgentToController, ControllerToAgent, EngineOptions, SubmitJob, WorkerSpec,
};
use izar_common::wire::handshake::StreamKind;

use super::worker::job;

const LIMIT: Duration = Duration::from_secs(180);

async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(LIMIT, future)
        .await
        .unwrap_or_else(|_| panic!("not reached: {what}"))
}

fn node_tls(dir: &Path, role: NodeRole, node: &str) -> NodeTls {
    let cluster = ClusterId::new("test").unwrap();
    if !dir.join("ca.pem").exists() {
        pki::init(dir, &cluster).unwrap();
    }
    let identity = NodeIdentity {
        cluster,
        site: "east".parse().unwrap(),
        role,
        node: node.parse().unwrap(),
    };
    pki::issue(dir, &identity, &["127.0.0.1".to_owned()], dir).unwrap();
    let files = Files {
        ca: dir.join("ca.pem"),
        cert: dir.join(format!("{node}.pem")),
        key: dir.join(format!("{node}.key")),
    };
    NodeTls::load(&files).unwrap()
}

fn bind(tls: &NodeTls) -> QuicEndpoint {
    QuicEndpoint::bind("127.0.0.1:0".parse().unwrap(), tls).unwrap()
}

/// An agent with a link to the given controllers.
struct Agent {
    link: ControllerLink,
    workers: WorkerSupervisor,
    endpoint: Arc<QuicEndpoint>,
}

impl Agent {
    fn start(dir: &Path, controllers: &[SocketAddr]) -> Self {
        let tls = node_tls(dir, NodeRole::Agent, "a1");
        let endpoint = Arc::new(bind(&tls));
        let monitors = MachineStateReceivers {
            certificates: Arc::new(DaemonCertificates::new(tls, None)),
            disk_space: Arc::default(),
            model_disk: Default::default(),
            cuda_inventory: tokio::sync::watch::channel(None).1,
            incidents: tokio::sync::watch::channel(Default::default()).1,
        };
        let store = BlobStore::open(dir.join("agent-blobs")).unwrap();
        let exe = env!("CARGO_BIN_EXE_izar-agent").into();
        let options = WorkerLaunchOptions {
            external_engines: Default::default(),
            exe,
            threads: 1,
            cpus: Vec::new(),
            logical_cores: 1,
            gpu_count: 0,
            data_dir: std::env::temp_dir(),
            gpu_timeout: Duration::from_secs(50),
            allow_cuda_graphs: true,
            kernel_report: "/dev/null".into(),
            log_level: None,
        };
        let file_sources = ModelFileSources::default();
        let workers = WorkerSupervisor::start(options, store, file_sources.clone());
        let facts = MachineFacts::of_this_machine(Default::default());
        let gpu_monitor = GpuMonitor::start(Default::default(), Default::default(), dir);
        let link = ControllerLink::start(
            endpoint.clone(),
            izar_common::controllers::KnownControllers::open(
                controllers,
                dir.join("controllers.json"),
            ),
            workers.clone(),
            file_sources,
            facts,
            monitors,
            gpu_monitor,
        );
        Self {
            link,
            workers,
            endpoint,
        }
    }
    async fn stop(self) {
        self.link.stop().await;
        self.workers.stop().await;
        self.endpoint.close().await;
    }
}

/// The controller's side of a session.
struct Session {
    connection: PeerConnection,
    tx: StreamSender,
    rx: StreamReceiver,
}

impl Session {
    async fn accept(endpoint: &QuicEndpoint) -> Self {
        let connection = within("an agent dials", endpoint.accept())
            .await
            .expect("the endpoint is open");
        let (stream_kind, tx, rx) = within("a session", connection.accept_bi()).await.unwrap();
        assert_eq!(stream_kind, StreamKind::Session);
        Self { connection, tx, rx }
    }
    async fn report_until(
        &mut self,
        what: &str,
        test: impl Fn(&AgentReport) -> bool,
    ) -> AgentReport {
        let reading = async {
            loop {
                let AgentToController::Report(report) =
                    self.rx.expect::<AgentToController>().await.unwrap()
                else {
                    continue;
                };
                if test(&report) {
                    return *report;
                }
            }
        };
        within(what, reading).await
    }
    async fn assign(&mut self, applied: u64, manifests: &[&ModelManifest]) {
        let workers = manifests
            .iter()
            .enumerate()
            .map(|(i, manifest)| WorkerSpec {
                worker: format!("m.{i}").parse().unwrap(),
                deployment: "m".parse().unwrap(),
                revision: manifest.revision(),
                manifest: (*manifest).clone(),
                engine: EngineOptions::default(),
            });
        let generation = AssignmentGeneration {
            life_number: 1,
            applied,
        };
        self.tx
            .send(&ControllerToAgent::Assignment(AgentAssignment {
                generation,
                workers: workers.collect(),
                holds: Vec::new(),
                order: None,
                files: Vec::new(),
            }))
            .await
            .unwrap();
    }
    async fn submit(
        &self,
        worker: &str,
        manifest: &ModelManifest,
        max_tokens: u32,
    ) -> (StreamSender, StreamReceiver) {
        let job = job(manifest, max_tokens);
        let (mut tx, rx) = self.connection.open_bi(StreamKind::Job).await.unwrap();
        tx.send(&SubmitJob {
            worker: worker.parse().unwrap(),
            job,
        })
        .await
        .unwrap();
        (tx, rx)
    }
}

fn echo(next_token_us: u64) -> ModelManifest {
    let text = ManifestFileEntry {
        name: "text.json".into(),
        hash: Hash([9; 32]),
        bytes: 0,
    };
    ModelManifest {
        name: "m".into(),
        kind: ModelFormat::Echo {
            first_token_us: 100,
            next_token_us,
        },
        files: Vec::new(),
        text,
        context: 100_000,
        vocabulary: 1024,
        architecture: "echo".into(),
        encryption: None,
    }
}

fn is_ready(report: &AgentReport) -> bool {
    report
        .workers
        .first()
        .is_some_and(|worker| worker.state == WorkerState::Ready)
}

async fn read_all(rx: &mut StreamReceiver) -> (usize, JobEvent) {
    let mut count = 0;
    loop {
        match within("an event", rx.expect::<JobEvent>()).await.unwrap() {
            JobEvent::Tokens { tokens, .. } => count += tokens.len(),
            last => return (count, last),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_reach_their_worker_and_events_come_back() {
    let dir = tempfile::tempdir().unwrap();
    let controller = bind(&node_tls(dir.path(), NodeRole::Controller, "c1"));
    let agent = Agent::start(dir.path(), &[controller.local_addr()]);
    let mut session = Session::accept(&controller).await;
    let first = session.report_until("a first report", |_| true).await;
    assert_eq!(
        (first.workers.len(), first.generation),
        (0, AssignmentGeneration::default())
    );
    assert!(first.memory_bytes > 0 && first.cores > 0 && first.pid == std::process::id());

    let model = echo(100);
    session.assign(1, &[&model]).await;
    session.report_until("a ready worker", is_ready).await;
    let (mut tx, mut rx) = session.submit("m.0", &model, 16).await;
    quic::finish(&mut tx);
    assert!(matches!(
        read_all(&mut rx).await,
        (16, JobEvent::Done { .. })
    ));
    let (_tx, mut rx) = session.submit("m.7", &model, 16).await;
    let (tokens, last) = read_all(&mut rx).await;
    assert!(
        tokens == 0
            && matches!(
                last,
                JobEvent::Failed {
                    retryable: true,
                    ..
                }
            ),
        "{last:?}"
    );
    agent.stop().await;
    within("the connection's end", session.connection.closed()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_controller_cancels_by_stopping_a_stream_however_its_own_side_ends() {
    let dir = tempfile::tempdir().unwrap();
    let controller = bind(&node_tls(dir.path(), NodeRole::Controller, "c1"));
    let agent = Agent::start(dir.path(), &[controller.local_addr()]);
    let mut session = Session::accept(&controller).await;
    let model = echo(20_000);
    session.assign(1, &[&model]).await;
    session.report_until("a ready worker", is_ready).await;
    for how in ["finish", "reset"] {
        let (mut tx, mut rx) = session.submit("m.0", &model, 10_000).await;
        within("a token", rx.expect::<JobEvent>()).await.unwrap();
        session
            .report_until("a running job", |report| {
                report.workers[0].load.running == 1
            })
            .await;
        match how {
            "finish" => quic::finish(&mut tx),
            _ => quic::reset(&mut tx),
        }
        quic::stop(&mut rx);
        session
            .report_until(how, |report| report.workers[0].load.running == 0)
            .await;
    }
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_newest_assignment_counts_whoever_sent_it() {
    let dir = tempfile::tempdir().unwrap();
    let one = bind(&node_tls(dir.path(), NodeRole::Controller, "c1"));
    let two = bind(&node_tls(dir.path(), NodeRole::Controller, "c2"));
    let agent = Agent::start(dir.path(), &[one.local_addr(), two.local_addr()]);
    let (mut first, mut second) = tokio::join!(Session::accept(&one), Session::accept(&two));
    let model = echo(100);
    second.assign(8, &[&model]).await;
    second.report_until("a ready worker", is_ready).await;
    first.assign(7, &[]).await;
    first.assign(9, &[&model, &model]).await;
    let report = second
        .report_until("generation 9", |report| report.generation.applied == 9)
        .await;
    assert_eq!((report.workers.len(), report.workers[0].restarts), (2, 0));
    // The agent reopens a lost session, and the worker keeps running meanwhile.
    let pid = report.workers[0].pid;
    first.connection.close("test");
    let mut again = Session::accept(&one).await;
    let report = again.report_until("a report", is_ready).await;
    assert_eq!(report.workers[0].pid, pid);
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_model_is_fetched_from_the_controller_that_has_it() {
    let dir = tempfile::tempdir().unwrap();
    let store = BlobStore::open(dir.path().join("blobs")).unwrap();
    let bytes: Vec<u8> = (0..3_000_000_u32).map(|i| i as u8).collect();
    let hash = store.add_bytes(&bytes).unwrap();
    let one = bind(&node_tls(dir.path(), NodeRole::Controller, "c1"));
    let two = bind(&node_tls(dir.path(), NodeRole::Controller, "c2"));
    let empty = BlobStore::open(dir.path().join("empty")).unwrap();
    let agent = Agent::start(dir.path(), &[one.local_addr(), two.local_addr()]);
    let (first, mut second) = tokio::join!(Session::accept(&one), Session::accept(&two));
    for (connection, store) in [
        (first.connection.clone(), empty),
        (second.connection.clone(), store),
    ] {
        tokio::spawn(async move {
            while let Ok((StreamKind::Blob, tx, rx)) = connection.accept_bi().await {
                blob::serve(&store, tx, rx).await.unwrap();
            }
        });
    }
    let mut model = echo(100);
    model.files = vec![ManifestFileEntry {
        name: "weights".into(),
        hash,
        bytes: bytes.len() as u64,
    }];
    second.assign(1, &[&model]).await;
    second.report_until("a ready worker", is_ready).await;
    assert!(
        BlobStore::open(dir.path().join("agent-blobs"))
            .unwrap()
            .has(&hash)
    );
    agent.stop().await;
}
