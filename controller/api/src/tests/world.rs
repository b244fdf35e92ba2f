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

use izar_admin_types::Stage;
use izar_cluster::agents::Agents;
use izar_cluster::catalog::Catalog;
use izar_cluster::metrics::Metrics;
use izar_cluster::{gauges, import};
use izar_common::blob;
use izar_common::chat::{Finish, Inputs, Job, JobEvent, Logprobs, Task, Token, Usage};
use izar_common::clock::{Clock, Hlc};
use izar_common::health::{Generation, Load, Report, WorkerReport, WorkerState};
use izar_common::id::{Identity, KeyId, NodeId, NumericsId, ProjectId, Role, TurnId};
use izar_common::quic::{self, Endpoint, Profile, Sender};
use izar_common::seal::{MasterKey, Pepper};
use izar_common::tls::{Files, NodeTls, pki};
use izar_common::wire::agent::{
    Assignment, Down, EngineOptions, Recall, Recalled, Resume, Resumed, Submit, Up,
};
use izar_common::wire::handshake::Open;
use izar_config::limits::Limits;
use izar_consensus::raft::{self, Driver, Raft};
use izar_gateway::Gateway;
use izar_gateway::access::Access;
use izar_inference::Handles;
use izar_inference::provisional::Provisional;
use izar_services::background::Backgrounds;
use izar_services::batches::Batches;
use izar_services::file_tags::FileTags;
use izar_services::knowledge::Knowledge;
use izar_services::runner::Runner;
use izar_services::speech::Transcriber;
use izar_services::tuning::Tuning;
use izar_state::cluster::level::Program;
use izar_state::command::{Command, Reply};
use izar_state::turns::Turn;
use izar_state::{Credential, Deployment, Key, KeyStatus};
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
    pub handles: Handles,
    /// It runs only in the tests that start it.
    pub runner: Arc<Runner>,
    pub metrics: Arc<Metrics>,
    pub pepper: Arc<Pepper>,
    pub raft: Raft,
    pub address: SocketAddr,
    /// Lets a job continue that waits, such as `hold`.
    pub go: Arc<Notify>,
    /// The numerics id that the worker reports; 0: none.
    pub numerics: Arc<AtomicU64>,
    /// Receives the turn of every job that is cancelled.
    pub cancelled: mpsc::Receiver<TurnId>,
    pub agents: Agents,
    driver: Driver,
    shutdown: CancellationToken,
    end: CancellationToken,
    tasks: TaskTracker,
    _dir: tempfile::TempDir,
}

fn node(dir: &Path, role: Role, name: &str) -> NodeTls {
    let identity: Identity = format!("izar://dev/local/{role}/{name}").parse().unwrap();
    pki::issue(dir, &identity, &["127.0.0.1".to_owned()], dir).unwrap();
    let at = |file: String| dir.join(file);
    let files = Files {
        ca: at("ca.pem".into()),
        cert: at(format!("{name}.pem")),
        key: at(format!("{name}.key")),
    };
    NodeTls::load(&files).unwrap()
}

fn bind(tls: &NodeTls) -> Arc<Endpoint> {
    Arc::new(Endpoint::bind((Ipv4Addr::LOCALHOST, 0).into(), tls).unwrap())
}

fn options(dir: &Path, address: SocketAddr) -> raft::Options {
    let node: NodeId = "c1".parse().unwrap();
    raft::Options {
        partner: None,
        data_dir: dir.join("c1"),
        cluster: "dev".parse().unwrap(),
        site: "local".parse().unwrap(),
        members: vec![raft::Member {
            id: 1,
            node: node.clone(),
            address,
        }],
        node,
        tick: Duration::from_millis(5),
        election_ticks: 10,
        heartbeat_ticks: 2,
        program: Program::own(),
        log_bytes: 1 << 30,
        audit_ms: u64::MAX,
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
    pub async fn start(limits: Limits) -> Self {
        let dir = tempfile::tempdir().unwrap();
        pki::init(dir.path(), &"dev".parse().unwrap()).unwrap();
        let endpoint = bind(&node(dir.path(), Role::Controller, "c1"));
        let options = options(dir.path(), endpoint.local_addr());
        raft::claim_data_dir(&options).unwrap();
        let (raft, driver) =
            Raft::start(options, endpoint.clone(), Arc::new(Clock::default())).unwrap();
        let store = blob::Store::open(dir.path().join("blobs")).unwrap();
        let master_key = Arc::new(MasterKey::generate());
        let keyring = izar_cluster::kms::Keyring::new(master_key.clone(), None, Default::default());
        let audit =
            izar_cluster::audit::Audit::new(raft.clone(), &master_key, keyring.clone(), dir.path());
        let agents = Agents::start(raft.clone(), store.clone(), keyring.clone());
        let (tasks, end, shutdown) = (
            TaskTracker::new(),
            CancellationToken::new(),
            CancellationToken::new(),
        );
        let catalog = Catalog::start(
            raft.config(),
            store.clone(),
            endpoint.clone(),
            Vec::new,
            None,
            &tasks,
            end.clone(),
        );
        let pepper = Arc::new(Pepper::generate());
        let provisional = Provisional::open(dir.path()).unwrap();
        let access = Access::new(
            &[ORIGIN.to_owned()],
            &[],
            Some(blob::hash(METRICS_TOKEN.as_bytes())),
        )
        .unwrap();
        let metrics = Arc::new(Metrics::default());
        let handles = {
            gauges::measure(&metrics, &raft, &agents);
            let parts = izar_inference::Parts {
                raft: raft.clone(),
                sites: izar_cluster::sites::Sites::alone(raft.clone()),
                agents: agents.clone(),
                catalog,
                hosted: Default::default(),
                objects: izar_cluster::objects::Objects::new(
                    None,
                    raft.clone(),
                    keyring.clone(),
                    audit.clone(),
                    &store,
                ),
                cache: izar_inference::cache::Cache::new(&Default::default()).unwrap(),
                guards: Default::default(),
                audit: audit.clone(),
                metrics: metrics.clone(),
                pepper: pepper.clone(),
                keyring: keyring.clone(),
                provisional,
            };
            Handles::new(parts, limits)
        };
        let runner = Arc::new(Runner {
            raft: raft.clone(),
            health: handles.health.clone(),
            items: handles.items.clone(),
            tags: FileTags::new(&handles, raft.clone(), audit.clone()),
            knowledge: Knowledge::new(&handles, raft.clone(), keyring, dir.path(), "c1"),
            tuning: Tuning::new(&handles, raft.clone()),
        });
        let parts = izar_gateway::Parts {
            knowledge: runner.knowledge.clone(),
            backgrounds: Backgrounds::new(&handles, raft.clone()),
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
        let parts = crate::Parts {
            batches: Batches::new(&handles, raft.clone(), crate::batch_endpoints(&gateway)),
            gateway,
            access,
            proxies: Default::default(),
            traces: Default::default(),
            admin_document: || serde_json::json!({}),
            metrics: metrics.clone(),
            tags: runner.tags.clone(),
            knowledge: runner.knowledge.clone(),
            tuning: runner.tuning.clone(),
            transcriber: Transcriber::new(&handles, agents.clone()),
        };
        let server = crate::Server::new(&handles, parts);
        let stop = shutdown.clone();
        tasks.spawn(async move {
            let listening = server
                .listen(None, Some(plain), Default::default(), stop.clone())
                .await;
            stop.cancelled().await;
            listening.drain().await.finish().await;
        });
        let (go, (cancel, cancelled)) = (Arc::new(Notify::new()), mpsc::channel(16));
        let numerics = Arc::new(AtomicU64::new(0));
        let tls = node(dir.path(), Role::Agent, "a1");
        let agent = Agent {
            tls,
            go: go.clone(),
            numerics: numerics.clone(),
            cancel,
        };
        let controller = endpoint.local_addr();
        let (accept, agent_end, accept_end) = (agents.clone(), end.clone(), end.clone());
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
            driver,
            shutdown,
            end,
            tasks,
            _dir: dir,
        };
        world.furnish(&pepper, &store).await;
        world
    }

    /// Creates the keys and deploys the model. Returns when it can answer.
    async fn furnish(&self, pepper: &Pepper, store: &blob::Store) {
        until("a leader", || self.raft.leadership().borrow().here).await;
        let key = |id: &str, secret: &str| Key {
            tenant: "default".parse().unwrap(),
            id: KeyId::new(id).unwrap(),
            project: ProjectId::new("default").unwrap(),
            credential: Credential::Bearer {
                secret_hash: pepper.keyed_hash(secret),
                pepper: pepper.name(),
            },
            policy: Default::default(),
            max_concurrent: MAX_CONCURRENT,
            roles: Default::default(),
            status: KeyStatus::Active,
            created: Hlc::default(),
            note: String::new(),
        };
        let (key, other) = (key("k1", KEY), key("k2", OTHER_KEY));
        let manifest = import::echo(MODEL, 0, 0, store).unwrap();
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
            assert_eq!(self.raft.propose(command).await.unwrap(), Reply::Done);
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
            self.driver.shutdown().await;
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
            let running = self.handles.turns.running();
            running.iter().any(|turn| turn.state == Stage::Answering)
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
    pub fn turns(&self) -> Vec<Turn> {
        self.raft.state().turns(1000, |_| true)
    }

    /// Waits until every turn is closed and returns them, newest first.
    pub async fn closed(&self, count: usize) -> Vec<Turn> {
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
            .connect(controller, Role::Controller, None, Profile::Requests)
            .await
            .unwrap();
        let (mut tx, mut rx) = connection.open_bi(Open::Session).await.unwrap();
        let mut workers = Vec::new();
        let capsules = Arc::new(Mutex::new(HashMap::new()));
        let mut again = tokio::time::interval(Duration::from_millis(200));
        loop {
            tokio::select! {
                down = rx.expect::<Down>() => {
                    let Ok(down) = down else { return };
                    let Down::Assignment(assignment) = down else { continue };
                    workers = ready(&assignment);
                    again.reset_immediately();
                }
                _ = again.tick() => {
                    if tx.send(&Up::Report(Box::new(report(workers.clone(), self.numerics.load(Relaxed))))).await.is_err() {
                        return;
                    }
                }
                job = connection.accept_bi() => {
                    let Ok((open, mut tx, mut rx)) = job else { return };
                    let (go, cancel, capsules) = (self.go.clone(), self.cancel.clone(), capsules.clone());
                    tokio::spawn(async move {
                        match open {
                            Open::Recall => {
                                let Recall { turn } = rx.expect().await.unwrap();
                                let capsule = capsules.lock().unwrap().get(&turn).cloned();
                                tx.send(&Recalled { capsule }).await.unwrap();
                            }
                            // This agent keeps no answers.
                            Open::Resume => {
                                rx.expect::<Resume>().await.unwrap();
                                tx.send(&Resumed::Missing).await.unwrap();
                            }
                            _ => {
                                let Ok(Submit { mut job, .. }) = rx.expect().await else { return };
                                capsules.lock().unwrap().insert(job.turn, std::mem::take(&mut job.capsule));
                                act(job, tx, &go, &cancel).await;
                            }
                        }
                    });
                }
            }
        }
    }
}

fn ready(assignment: &Assignment) -> Vec<WorkerReport> {
    let worker = |spec: &izar_common::wire::agent::WorkerSpec| WorkerReport {
        worker: spec.worker.clone(),
        deployment: spec.deployment.clone(),
        revision: spec.revision,
        state: WorkerState::Ready,
        pid: None,
        load: Load::default(),
        max_batch: spec.engine.max_batch,
        restarts: 0,
        numerics: None,
        detail: String::new(),
        share: 100,
    };
    assignment.workers.iter().map(worker).collect()
}

fn report(mut workers: Vec<WorkerReport>, numerics: u64) -> Report {
    workers
        .iter_mut()
        .for_each(|worker| worker.numerics = (numerics > 0).then_some(NumericsId(numerics)));
    let generation = Generation::default();
    Report {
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
async fn act(job: Job, mut tx: Sender, go: &Notify, cancel: &mpsc::Sender<TurnId>) {
    let prompt: Vec<u8> = job.prompt.iter().map(|token| *token as u8).collect();
    let prompt = String::from_utf8(prompt).unwrap();
    let has = |word: &str| prompt.contains(word);
    let failed = |retryable: bool| JobEvent::Failed {
        reason: "the script says so".into(),
        retryable,
    };
    let events = match () {
        () if job.task != Task::Answer => embed(&job),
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
async fn choose(job: &Job, go: &Notify) -> Vec<JobEvent> {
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
fn embed(job: &Job) -> Vec<JobEvent> {
    let Task::Embed(Inputs { delivered, .. }) = job.task else {
        return Vec::new();
    };
    let count = |input: &&[Token], letter: u8| {
        let matches = input.iter().filter(|token| **token == Token::from(letter));
        matches.count() as f32
    };
    let inputs = job.inputs().expect("the lengths fit the prompt");
    let vectors = inputs.iter().skip(delivered as usize).map(|input| {
        [b'a', b'b', b'c']
            .map(|letter| count(input, letter))
            .to_vec()
    });
    let mut events: Vec<_> = (delivered..)
        .zip(vectors)
        .map(|(first, vector)| JobEvent::Embeddings {
            first,
            vectors: vec![vector],
        })
        .collect();
    if job.prompt.contains(&Token::from(b'!')) && events.len() > 1 {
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
        tokens: text.bytes().map(Token::from).collect(),
        logprobs: Vec::new(),
    }
}

/// Like `tokens`, with log-probabilities if the job asks for them.
fn scored(job: &Job, position: u32, text: &str) -> JobEvent {
    let tokens: Vec<Token> = text.bytes().map(Token::from).collect();
    let score = |token: &Token| Logprobs {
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

fn done(job: &Job, completion_tokens: u32) -> JobEvent {
    // The first choice fills the cache for the others.
    let (prompt_tokens, cached_tokens) =
        (job.prompt.len() as u32, CACHED_TOKENS * (1 + job.choice));
    let usage = Usage {
        prompt_tokens,
        cached_tokens,
        completion_tokens,
        ..Usage::default()
    };
    JobEvent::Done {
        finish: Finish::Stop,
        usage,
    }
}
