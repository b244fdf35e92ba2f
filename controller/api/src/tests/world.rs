//! A complete controller inside the test process, with one agent that follows the prompt's
//! instructions.
//!
//! Raft, agent connections and the tokenizer are real, on loopback sockets and in a temporary
//! folder. Only the agent's worker is scripted (see [`act`]). Tests send raw HTTP to the plaintext
//! listener.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use izar_admin_types::TurnStage;
use izar_cluster::agents::AgentConnectionPool;
use izar_cluster::catalog::ModelCatalog;
use izar_cluster::metrics::ControllerMetrics;
use izar_cluster::{gauges, import};
use izar_common::blob;
use izar_common::chat::{
    EmbeddingInputs, FinishReason, JobEvent, JobTask, TokenId, TokenLogprobs, TokenUsage, WorkerJob,
};
use izar_common::clock::{Hlc, HybridClock};
use izar_common::health::{
    AgentReport, AssignmentGeneration, WorkerLoad, WorkerReport, WorkerState,
};
use izar_common::id::{ApiKeyId, NodeId, NodeIdentity, NodeRole, NumericsId, ProjectId, TurnId};
use izar_common::quic::{self, ConnectionProfile, QuicEndpoint, StreamSender};
use izar_common::seal::{HmacPepper, MasterKey};
use izar_common::tls::{Files, NodeTls, pki};
use izar_common::wire::agent::{
    AgentAssignment, AgentToController, ControllerToAgent, EngineOptions,
    FetchSealedRequestResponse, ResumeJobRequest, ResumeJobResponse, SealedRequestLookup,
    SubmitJob,
};
use izar_common::wire::handshake::StreamKind;
use izar_config::limits::ApiLimits;
use izar_consensus::raft::{self, RaftHandle, RaftServer};
use izar_gateway::Gateway;
use izar_gateway::access::HttpAccessRules;
use izar_inference::InferenceHandles;
use izar_inference::provisional::NoQuorumTurnLog;
use izar_services::background::BackgroundRequestService;
use izar_services::batches::BatchService;
use izar_services::file_tags::FileLookupTagIndexer;
use izar_services::knowledge::KnowledgeService;
use izar_services::runner::IngestAndJobRunner;
use izar_services::speech::Transcriber;
use izar_services::tuning::TuningService;
use izar_state::cluster::level::ProgramVersion;
use izar_state::command::{Command, CommandReply};
use izar_state::turns::TurnRecord;
use izar_state::{ApiKey, ApiKeyCredential, ApiKeyStatus, Deployment};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Time limit for every wait in these tests.
pub const LIMIT: Duration = Duration::from_secs(180);
pub const KEY: &str = "izar-test-key";
pub const OTHER_KEY: &str = "izar-other-key";
pub const METRICS_TOKEN: &str = "izar-test-metrics";
/// An origin whose pages may call the API.
pub const ORIGIN: &str = "https://app.example.org";
pub const MODEL: &str = "echo";
/// How many requests of each key may run at once.
pub const MAX_CONCURRENT: u32 = 2;

pub struct World {
    pub handles: InferenceHandles,
    /// It runs only in the tests that start it.
    pub runner: Arc<IngestAndJobRunner>,
    pub metrics: Arc<ControllerMetrics>,
    pub pepper: Arc<HmacPepper>,
    pub raft: RaftHandle,
    pub address: SocketAddr,
    /// Lets a job continue that waits, such as `hold`.
    pub go: Arc<Notify>,
    /// The numerics id that the worker reports; 0: none.
    pub numerics: Arc<AtomicU64>,
    /// Receives the turn of every job that is cancelled.
    pub cancelled: mpsc::Receiver<TurnId>,
    pub agents: AgentConnectionPool,
    raft_server: RaftServer,
    shutdown: CancellationToken,
    end: CancellationToken,
    tasks: TaskTracker,
    _dir: tempfile::TempDir,
}

fn node(dir: &Path, role: NodeRole, name: &str) -> NodeTls {
    let identity: NodeIdentity = format!("izar://dev/local/{role}/{name}").parse().unwrap();
    pki::issue(dir, &identity, &["127.0.0.1".to_owned()], dir).unwrap();
    let at = |file: String| dir.join(file);
    let files = Files {
        ca: at("ca.pem".into()),
        cert: at(format!("{name}.pem")),
        key: at(format!("{name}.key")),
    };
    NodeTls::load(&files).unwrap()
}

fn bind(tls: &NodeTls) -> Arc<QuicEndpoint> {
    Arc::new(QuicEndpoint::bind((Ipv4Addr::LOCALHOST, 0).into(), tls).unwrap())
}

fn options(dir: &Path, address: SocketAddr) -> raft::RaftOptions {
    let node: NodeId = "c1".parse().unwrap();
    raft::RaftOptions {
        partner: None,
        data_dir: dir.join("c1"),
        cluster: "dev".parse().unwrap(),
        site: "local".parse().unwrap(),
        members: vec![raft::RaftPeer {
            id: 1,
            node: node.clone(),
            address,
        }],
        node,
        tick_interval: Duration::from_millis(5),
        election_ticks: 10,
        heartbeat_ticks: 2,
        program_version: ProgramVersion::current(),
        max_log_bytes: 1 << 30,
        audit_retention_ms: u64::MAX,
    }
}

/// Waits until a condition is met; `what` names it if that takes too long.
pub async fn until(what: &str, mut met: impl FnMut() -> bool) {
    let wait = async {
        while !met() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(LIMIT, wait)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting for {what}"));
}

impl World {
    pub async fn start(limits: ApiLimits) -> Self {
        let dir = tempfile::tempdir().unwrap();
        pki::init(dir.path(), &"dev".parse().unwrap()).unwrap();
        let endpoint = bind(&node(dir.path(), NodeRole::Controller, "c1"));
        let options = options(dir.path(), endpoint.local_addr());
        raft::claim_data_dir(&options).unwrap();
        let (raft, raft_server) =
            RaftHandle::start(options, endpoint.clone(), Arc::new(HybridClock::default())).unwrap();
        let store = blob::BlobStore::open(dir.path().join("blobs")).unwrap();
        let master_key = Arc::new(MasterKey::generate());
        let keyring = izar_cluster::kms::Keyring::new(master_key.clone(), None, Default::default());
        let audit = izar_cluster::audit::AuditTrail::new(
            raft.clone(),
            &master_key,
            keyring.clone(),
            dir.path(),
        );
        let agents = AgentConnectionPool::start(raft.clone(), store.clone(), keyring.clone());
        let tasks = TaskTracker::new();
        let end = CancellationToken::new();
        let shutdown = CancellationToken::new();
        let catalog = ModelCatalog::start(
            raft.config(),
            store.clone(),
            endpoint.clone(),
            Vec::new,
            None,
            &tasks,
            end.clone(),
        );
        let pepper = Arc::new(HmacPepper::generate());
        let provisional_log = NoQuorumTurnLog::open(dir.path()).unwrap();
        let access = HttpAccessRules::new(
            &[ORIGIN.to_owned()],
            &[],
            Some(blob::hash(METRICS_TOKEN.as_bytes())),
        )
        .unwrap();
        let metrics = Arc::new(ControllerMetrics::default());
        let handles = {
            gauges::register_metrics(&metrics, &raft, &agents);
            let parts = izar_inference::InferenceDeps {
                raft: raft.clone(),
                partner_link: izar_cluster::sites::PartnerSiteLink::without_partner(raft.clone()),
                agents: agents.clone(),
                catalog,
                hosted_models: Default::default(),
                objects: izar_cluster::objects::ObjectStore::new(
                    None,
                    raft.clone(),
                    keyring.clone(),
                    audit.clone(),
                    &store,
                ),
                answer_cache: izar_inference::cache::AnswerCache::new(&Default::default()).unwrap(),
                guards: Default::default(),
                audit: audit.clone(),
                metrics: metrics.clone(),
                pepper: pepper.clone(),
                keyring: keyring.clone(),
                provisional_log,
            };
            InferenceHandles::new(parts, limits)
        };
        let runner = Arc::new(IngestAndJobRunner {
            raft: raft.clone(),
            health: handles.health.clone(),
            items: handles.items.clone(),
            file_tagger: FileLookupTagIndexer::new(&handles, raft.clone(), audit.clone()),
            knowledge_service: KnowledgeService::new(
                &handles,
                raft.clone(),
                keyring,
                dir.path(),
                "c1",
            ),
            tuning: TuningService::new(&handles, raft.clone()),
        });
        let parts = izar_gateway::GatewayDeps {
            knowledge_service: runner.knowledge_service.clone(),
            background_service: BackgroundRequestService::new(&handles, raft.clone()),
            audit,
            metrics: metrics.clone(),
            pepper: pepper.clone(),
            master_key,
            user_header: None,
            dialects: crate::DIALECTS,
        };
        let gateway = Gateway::new(&handles, parts);
        let plain = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = plain.local_addr().unwrap();
        let parts = crate::ApiServerDeps {
            batches: BatchService::new(&handles, raft.clone(), crate::batch_endpoints(&gateway)),
            gateway,
            access,
            proxies: Default::default(),
            traces: Default::default(),
            admin_document: || serde_json::json!({}),
            metrics: metrics.clone(),
            tags: runner.file_tagger.clone(),
            knowledge_service: runner.knowledge_service.clone(),
            tuning: runner.tuning.clone(),
            transcriber: Transcriber::new(&handles),
        };
        let server = crate::ApiServer::new(&handles, parts);
        let stop = shutdown.clone();
        tasks.spawn(async move {
            let listening = server
                .listen(None, Some(plain), Default::default(), stop.clone())
                .await;
            stop.cancelled().await;
            listening.drain().await.finish().await;
        });
        let go = Arc::new(Notify::new());
        let (cancel, cancelled) = mpsc::channel(16);
        let numerics = Arc::new(AtomicU64::new(0));
        let tls = node(dir.path(), NodeRole::Agent, "a1");
        let agent = Agent {
            tls,
            go: go.clone(),
            numerics: numerics.clone(),
            cancel,
        };
        let controller = endpoint.local_addr();
        let accept = agents.clone();
        let agent_end = end.clone();
        let accept_end = end.clone();
        tasks.spawn(async move {
            let accepting = async {
                while let Some(connection) = endpoint.accept().await {
                    let agents = accept.clone();
                    tokio::spawn(async move { agents.serve(connection).await });
                }
            };
            accept_end.run_until_cancelled(accepting).await;
        });
        tasks.spawn(async move {
            agent_end.run_until_cancelled(agent.run(controller)).await;
        });
        let world = Self {
            handles,
            runner,
            metrics,
            pepper: pepper.clone(),
            raft,
            address,
            go,
            numerics,
            cancelled,
            agents,
            raft_server,
            shutdown,
            end,
            tasks,
            _dir: dir,
        };
        world.furnish(&pepper, &store).await;
        world
    }

    /// Creates the keys and deploys the model. Returns when it can answer.
    async fn furnish(&self, pepper: &HmacPepper, store: &blob::BlobStore) {
        until("a leader", || self.raft.leadership().borrow().is_leader).await;
        let key = |id: &str, secret: &str| ApiKey {
            tenant: "default".parse().unwrap(),
            id: ApiKeyId::new(id).unwrap(),
            project: ProjectId::new("default").unwrap(),
            credential: ApiKeyCredential::Bearer {
                secret_hash: pepper.keyed_hash(secret),
                pepper: pepper.fingerprint(),
            },
            policy: Default::default(),
            max_concurrent: MAX_CONCURRENT,
            roles: Default::default(),
            status: ApiKeyStatus::Active,
            created: Hlc::default(),
            note: String::new(),
        };
        let (key, other) = (key("k1", KEY), key("k2", OTHER_KEY));
        let manifest = import::import_echo(MODEL, 0, 0, store).unwrap();
        let engine = EngineOptions {
            max_context: 1000,
            ..EngineOptions::default()
        };
        let deployment = Deployment {
            id: MODEL.parse().unwrap(),
            revision: manifest.revision(),
            replicas: 1,
            engine,
            constraints: Default::default(),
            sampling: Default::default(),
        };
        let keys = [Command::CreateKey(key), Command::CreateKey(other)];
        for command in keys.into_iter().chain([
            Command::RegisterModel(manifest),
            Command::Deploy(deployment),
        ]) {
            assert_eq!(
                self.raft.propose(command).await.unwrap(),
                CommandReply::Done
            );
        }
        until("a ready replica", || self.handles.health.readiness().ready).await;
    }

    /// Starts to shut down the gateway.
    pub fn shutdown(&self) {
        self.shutdown.cancel();
    }

    pub async fn stop(self) {
        self.shutdown.cancel();
        let down = async {
            // The gateway needs the other parts until it has ended.
            until("the gateway's end", || self.handles.tasks.is_empty()).await;
            self.end.cancel();
            self.tasks.close();
            self.tasks.wait().await;
            self.agents.stop().await;
            self.raft_server.shutdown().await;
        };
        tokio::time::timeout(LIMIT, down)
            .await
            .expect("everything stops in time");
    }

    /// Sends a request without reading the response. `key` may contain further headers after a line
    /// break.
    pub async fn send(&self, method: &str, path: &str, key: Option<&str>, body: &str) -> TcpStream {
        let key = key.map_or(String::new(), |key| {
            format!("authorization: Bearer {key}\r\n")
        });
        let ids = if key.contains("x-izar-event-ids") {
            ""
        } else {
            "x-izar-event-ids: true\r\n"
        };
        let head = format!(
            "{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n{key}{ids}content-length: {}\r\n\r\n",
            body.len()
        );
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        stream.write_all((head + body).as_bytes()).await.unwrap();
        stream
    }

    /// Resumes a streamed chat after an event.
    pub async fn chat_after(&self, id: &str, key: &str, say: &str, more: Value) -> Response {
        let key = format!("{key}\r\nlast-event-id: {id}");
        self.request(
            "POST",
            "/v1/chat/completions",
            Some(&key),
            &chat_body(say, more),
        )
        .await
    }

    /// Sends a chat with an Idempotency-Key.
    pub async fn chat_once(&self, name: &str, say: &str, more: Value) -> Response {
        let key = format!("{KEY}\r\nidempotency-key: {name}");
        self.request(
            "POST",
            "/v1/chat/completions",
            Some(&key),
            &chat_body(say, more),
        )
        .await
    }

    pub async fn request(
        &self,
        method: &str,
        path: &str,
        key: Option<&str>,
        body: &str,
    ) -> Response {
        Response::read(self.send(method, path, key, body).await).await
    }

    /// Sends a chat with the message `say` and more fields.
    pub async fn chat(&self, say: &str, more: Value) -> Response {
        self.request(
            "POST",
            "/v1/chat/completions",
            Some(KEY),
            &chat_body(say, more),
        )
        .await
    }

    /// Waits until a running turn has received its first token.
    pub async fn first_token(&self) {
        until("the first token", || {
            let running = self.handles.turns.list_running();
            running
                .iter()
                .any(|turn| turn.state == TurnStage::Answering)
        })
        .await;
    }

    /// Waits until the task of every turn has ended, so that the metrics are final. A task outlives
    /// its answer, its record and its entry in the list of running requests.
    pub async fn idle(&self) {
        let running = &self.metrics.running_requests;
        until("the task of every turn to end", || running.get() == 0).await;
    }

    /// The record of every turn, newest first.
    pub fn turns(&self) -> Vec<TurnRecord> {
        self.raft.state().recent_turns(1000, |_| true)
    }

    /// Waits until every turn is closed and returns them, newest first.
    pub async fn closed(&self, count: usize) -> Vec<TurnRecord> {
        until("the end of every turn", || {
            let turns = self.turns();
            turns.len() == count && turns.iter().all(|turn| turn.closed.is_some())
        })
        .await;
        self.turns()
    }
}

pub fn chat_body(say: &str, more: Value) -> String {
    let mut body = json!({"model": MODEL, "messages": [{"role": "user", "content": say}]});
    let fields = body.as_object_mut().unwrap();
    fields.extend(more.as_object().unwrap().clone());
    body.to_string()
}

/// A complete response.
#[derive(Debug)]
pub struct Response {
    pub status: u16,
    pub head: String,
    pub body: String,
}

impl Response {
    pub async fn read(mut stream: TcpStream) -> Self {
        let mut text = String::new();
        let read = tokio::time::timeout(LIMIT, stream.read_to_string(&mut text)).await;
        read.expect("a response in time").unwrap();
        let (head, body) = text.split_once("\r\n\r\n").expect("a head");
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        let chunked = head.contains("transfer-encoding: chunked");
        Self {
            status,
            head: head.to_owned(),
            body: if chunked {
                dechunk(body)
            } else {
                body.to_owned()
            },
        }
    }

    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.body))
    }

    /// The request's id.
    pub fn turn(&self) -> &str {
        self.head
            .lines()
            .find_map(|line| line.strip_prefix("x-request-id: "))
            .expect("every response has one")
    }

    /// A field of `error`.
    pub fn error(&self, field: &str) -> String {
        self.json()["error"][field]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    }

    /// The data of every event.
    pub fn events(&self) -> Vec<&str> {
        self.body
            .lines()
            .filter_map(|line| line.strip_prefix("data: "))
            .collect()
    }

    /// The ids of the events that have one.
    pub fn ids(&self) -> Vec<&str> {
        self.body
            .lines()
            .filter_map(|line| line.strip_prefix("id: "))
            .collect()
    }

    /// The text of all events, joined.
    pub fn streamed_text(&self) -> String {
        let chunks = self
            .events()
            .into_iter()
            .filter_map(|data| serde_json::from_str::<Value>(data).ok());
        chunks
            .filter_map(|chunk| Some(chunk["choices"][0]["delta"]["content"].as_str()?.to_owned()))
            .collect()
    }
}

fn dechunk(mut body: &str) -> String {
    let mut all = String::new();
    while let Some((size, rest)) = body.split_once("\r\n") {
        let size = usize::from_str_radix(size, 16).unwrap();
        all.push_str(&rest[..size]);
        body = rest[size..].strip_prefix("\r\n").unwrap_or_default();
    }
    all
}

/// An agent whose workers are ready at once and follow the prompt.
struct Agent {
    tls: NodeTls,
    go: Arc<Notify>,
    numerics: Arc<AtomicU64>,
    cancel: mpsc::Sender<TurnId>,
}

impl Agent {
    async fn run(self, controller: SocketAddr) {
        let endpoint = bind(&self.tls);
        let connection = endpoint
            .connect(
                controller,
                NodeRole::Controller,
                None,
                ConnectionProfile::Requests,
            )
            .await
            .unwrap();
        let (mut tx, mut rx) = connection.open_bi(StreamKind::Session).await.unwrap();
        let mut workers = Vec::new();
        let capsules = Arc::new(Mutex::new(HashMap::new()));
        let mut again = tokio::time::interval(Duration::from_millis(200));
        loop {
            tokio::select! {
                down = rx.expect::<ControllerToAgent>() => {
                    let Ok(down) = down else { return };
                    let ControllerToAgent::Assignment(assignment) = down else { continue };
                    workers = ready(&assignment);
                    again.reset_immediately();
                }
                _ = again.tick() => {
                    if tx.send(&AgentToController::Report(Box::new(report(workers.clone(), self.numerics.load(Relaxed))))).await.is_err() {
                        return;
                    }
                }
                job = connection.accept_bi() => {
                    let Ok((stream_kind, mut tx, mut rx)) = job else { return };
                    let (go, cancel, capsules) = (self.go.clone(), self.cancel.clone(), capsules.clone());
                    tokio::spawn(async move {
                        match stream_kind {
                            StreamKind::Recall => {
                                let SealedRequestLookup { turn } = rx.expect().await.unwrap();
                                let sealed_request = capsules.lock().unwrap().get(&turn).cloned();
                                tx.send(&FetchSealedRequestResponse { sealed_request }).await.unwrap();
                            }
                            // This agent keeps no answers.
                            StreamKind::Resume => {
                                rx.expect::<ResumeJobRequest>().await.unwrap();
                                tx.send(&ResumeJobResponse::Missing).await.unwrap();
                            }
                            _ => {
                                let Ok(SubmitJob { mut job, .. }) = rx.expect().await else { return };
                                capsules.lock().unwrap().insert(job.turn, std::mem::take(&mut job.sealed_request));
                                act(job, tx, &go, &cancel).await;
                            }
                        }
                    });
                }
            }
        }
    }
}

fn ready(assignment: &AgentAssignment) -> Vec<WorkerReport> {
    let worker = |spec: &izar_common::wire::agent::WorkerSpec| WorkerReport {
        worker: spec.worker.clone(),
        deployment: spec.deployment.clone(),
        revision: spec.revision,
        state: WorkerState::Ready,
        pid: None,
        load: WorkerLoad::default(),
        max_batch: spec.engine.max_batch,
        restarts: 0,
        numerics: None,
        detail: String::new(),
        share: 100,
    };
    assignment.workers.iter().map(worker).collect()
}

fn report(mut workers: Vec<WorkerReport>, numerics: u64) -> AgentReport {
    workers
        .iter_mut()
        .for_each(|worker| worker.numerics = (numerics > 0).then_some(NumericsId(numerics)));
    let generation = AssignmentGeneration::default();
    AgentReport {
        generation,
        pid: 1,
        version: "0".into(),
        cores: 1,
        memory_bytes: 1,
        gpus: 0,
        labels: Default::default(),
        workers,
        health: Default::default(),
    }
}

/// Computes a job according to the word in its prompt:
///
/// - `say`: answers "one two".
/// - `hold`: answers "one" and waits for `go`.
/// - `silent`: never sends anything.
/// - `flaky`: fails on the first two attempts.
/// - `half`: sends "one" once, and fails on every attempt.
/// - `torn`: sends one letter on each attempt, then fails.
/// - `move`: sends "one", waits for `go` and fails; the next attempt sends the rest.
/// - `broken`: fails permanently.
/// - `choice`: see [`choose`].
/// - `call`: calls a tool ([`CALL`]). The first attempt fails in the middle of the arguments.
///
/// A job for embeddings counts letters, see [`embed`].
async fn act(job: WorkerJob, mut tx: StreamSender, go: &Notify, cancel: &mpsc::Sender<TurnId>) {
    let prompt: Vec<u8> = job.prompt.iter().map(|token| *token as u8).collect();
    let prompt = String::from_utf8(prompt).unwrap();
    let has = |word: &str| prompt.contains(word);
    let failed = |retryable: bool| JobEvent::Failed {
        reason: "the script says so".into(),
        retryable,
    };
    let events = match () {
        () if job.task != JobTask::Answer => embed(&job),
        () if has("hold") => {
            let _ = tx.send(&tokens(0, "one")).await;
            tokio::select! {
                () = go.notified() => vec![done(&job, 3)],
                () = quic::stopped(&mut tx) => return cancelled(cancel, job.turn).await,
            }
        }
        () if has("silent") => {
            quic::stopped(&mut tx).await;
            return cancelled(cancel, job.turn).await;
        }
        () if has("flaky") && job.attempt < 2 => vec![failed(true)],
        () if has("half") && job.delivered.is_empty() => vec![tokens(0, "one"), failed(true)],
        () if has("half") => vec![failed(true)],
        () if has("torn") => {
            let sent = job.delivered.len();
            match "one two".get(sent..=sent) {
                Some(letter) => vec![tokens(sent as u32, letter), failed(true)],
                None => vec![done(&job, 7)],
            }
        }
        () if has("move") && job.delivered.is_empty() => {
            let _ = tx.send(&tokens(0, "one")).await;
            go.notified().await;
            vec![failed(true)]
        }
        () if has("move") => vec![tokens(3, " two"), done(&job, 7)],
        () if has("broken") => vec![failed(false)],
        () if has("choice") => choose(&job, go).await,
        () if has("call") && job.delivered.is_empty() => {
            vec![tokens(0, &CALL[..CALL.len() / 2]), failed(true)]
        }
        () if has("call") => {
            let sent = job.delivered.len();
            let rest = tokens(sent as u32, &CALL[sent..]);
            vec![rest, done(&job, CALL.len() as u32)]
        }
        () => vec![tokens(0, "one "), tokens(4, "two"), done(&job, 7)],
    };
    for event in events {
        let _ = tx.send(&event).await;
    }
    quic::finish(&mut tx);
    quic::stopped(&mut tx).await;
}

/// An answer that calls a tool.
pub const CALL: &str = "Well.\n<tool_call>\n{\"name\": \"walk\", \"arguments\": {\"to\": \"the mill\", \"back\": true}}\n</tool_call>";

async fn cancelled(cancel: &mpsc::Sender<TurnId>, turn: TurnId) {
    let _ = cancel.send(turn).await;
}

/// Every choice fails on its first attempt, then answers with its number. Choice 0 first waits for
/// `go`; the others add an exclamation mark.
async fn choose(job: &WorkerJob, go: &Notify) -> Vec<JobEvent> {
    if job.attempt == 0 {
        return vec![JobEvent::Failed {
            reason: "the script says so".into(),
            retryable: true,
        }];
    }
    if job.choice == 0 {
        go.notified().await;
        return vec![scored(job, 0, "0"), done(job, 1)];
    }
    vec![
        scored(job, 0, &job.choice.to_string()),
        scored(job, 1, "!"),
        done(job, 2),
    ]
}

/// The vector of an input says how often `a`, `b` and `c` occur in it. If an input has a `!`, each
/// attempt returns a single vector and fails.
fn embed(job: &WorkerJob) -> Vec<JobEvent> {
    let JobTask::Embed(EmbeddingInputs { delivered, .. }) = job.task else {
        return Vec::new();
    };
    let count = |input: &&[TokenId], letter: u8| {
        let matches = input
            .iter()
            .filter(|token| **token == TokenId::from(letter));
        matches.count() as f32
    };
    let inputs = job.inputs().expect("the lengths fit the prompt");
    let vectors = inputs
        .iter()
        .skip(delivered as usize)
        .map(|input| b"abc".map(|letter| count(input, letter)).to_vec());
    let mut events: Vec<_> = (delivered..)
        .zip(vectors)
        .map(|(first, vector)| JobEvent::Embeddings {
            first,
            vectors: vec![vector],
        })
        .collect();
    if job.prompt.contains(&TokenId::from(b'!')) && events.len() > 1 {
        events.truncate(1);
        events.push(JobEvent::Failed {
            reason: "the script says so".into(),
            retryable: true,
        });
    } else {
        events.push(done(job, 0));
    }
    events
}

fn tokens(position: u32, text: &str) -> JobEvent {
    JobEvent::Tokens {
        position,
        tokens: text.bytes().map(TokenId::from).collect(),
        logprobs: Vec::new(),
    }
}

/// Like `tokens`, with log-probabilities if the job asks for them.
fn scored(job: &WorkerJob, position: u32, text: &str) -> JobEvent {
    let tokens: Vec<TokenId> = text.bytes().map(TokenId::from).collect();
    let score = |token: &TokenId| TokenLogprobs {
        logprob: -0.5,
        top: vec![(*token, -0.5)],
    };
    let logprobs = job
        .sampling
        .logprobs
        .iter()
        .flat_map(|_| tokens.iter().map(score))
        .collect();
    JobEvent::Tokens {
        position,
        tokens,
        logprobs,
    }
}

/// How many tokens of the prompt the worker reports as cached, in every answer that it ends.
pub const CACHED_TOKENS: u32 = 4;

fn done(job: &WorkerJob, completion_tokens: u32) -> JobEvent {
    // The first choice fills the cache for the others.
    let prompt_tokens = job.prompt.len() as u32;
    let cached_tokens = CACHED_TOKENS * (1 + job.choice);
    let usage = TokenUsage {
        prompt_tokens,
        cached_tokens,
        completion_tokens,
        ..TokenUsage::default()
    };
    JobEvent::Done {
        finish: FinishReason::Stop,
        usage,
    }
}
