//! The API that applications call.
//!
//! `listener` accepts connections and limits what unauthenticated clients can use up; `front` gives
//! every request its id. Then each request takes the same path, whatever its dialect: `request`
//! reads it, `admit` checks it, and `answer` has it computed. A dialect such as `openai` works only
//! at the two ends (`dialect`). The gateway keeps nothing that must survive a restart: turns are
//! recorded in the replicated state.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Uri, header};
use axum::routing::{get, post};
use bytes::Bytes;
use izar_common::clock::wall_ms;
use izar_common::id::{KeyId, TurnId};
use izar_common::seal::{MasterKey, Pepper};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_rustls::rustls::ServerConfig;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::agents::Agents;
use crate::audit::Audit;
use crate::cache::Cache;
use crate::calendar::Calendar;
use crate::catalog::Catalog;
use crate::kms::Keyring;
use crate::metrics::{Kind, Metrics};
use crate::raft::{Leadership, Raft};
use crate::sites::Sites;
use crate::state::policy::Operation;
use crate::state::{Config, Key};
use crate::traces::Traces;
use dialect::Dialect;
use error::Error;
use front::{Front, Label};
use listener::{Acceptor, Listener};
use memory::Memory;
use permits::Permits;
use provisional::Provisional;
use queues::Queues;
use ready::Readiness;
use request::Endpoint;

mod access;
mod adapters;
mod admit;
mod answer;
mod anthropic;
mod auth;
mod body;
mod capsule;
mod content;
mod contexts;
mod cursor;
mod dialect;
mod errand;
pub mod error;
mod evidence;
mod form;
mod front;
mod gauges;
mod generation;
mod idempotency;
mod items;
mod knowledge;
mod leftover;
pub mod limits;
mod listener;
mod mandate;
mod memory;
mod models;
mod omitted;
mod openai;
mod openapi;
mod outlet;
mod pending;
mod permits;
pub mod provisional;
mod queues;
mod quota;
mod ready;
mod request;
mod reuse;
pub mod running;
mod schema;
mod screening;
mod shares;
mod signature;
mod signed;
mod spans;
mod speech;
mod surrogate;
mod tools;
pub mod trace;
mod transcript;
mod tuning;
mod urgency;
mod variables;

pub use access::Access;
pub use gauges::CacheUse;
pub use limits::Limits;
pub use listener::NotLoopback;
pub use running::Running;

/// When the daemon stops, turns that are still running are interrupted. This is the time to send
/// their clients an error and to record how they ended.
const LAST_WORDS: Duration = Duration::from_millis(1500);

/// How long a controller that has just started waits for a leader and for replicas before it
/// accepts requests. Agents reconnect within a second and report at once.
const SETTLE: Duration = Duration::from_secs(3);
/// How often it checks.
const SETTLE_LOOK: Duration = Duration::from_millis(20);

/// How many keys are moved to the current pepper at once. A cluster may have thousands, and
/// requests are more important.
const REHASHES: usize = 4;

/// Every dialect that clients can speak.
static DIALECTS: &[&dyn Dialect] = &[
    &openai::Chat,
    &openai::Completions,
    &openai::Responses,
    &anthropic::Messages,
    &signed::Chat,
];

/// Finds the dialect that takes requests at a path.
fn dialect_at(route: &str) -> Option<&'static dyn Dialect> {
    let mut dialects = DIALECTS.iter().copied();
    dialects.find(|dialect| dialect.route() == route)
}

/// The labels of a path in metrics.
fn label(path: &str) -> Label {
    if let Some(dialect) = dialect_at(path) {
        return Label {
            dialect: dialect.name(),
            route: dialect.route(),
        };
    }
    if let Some(route) = openai::route(path) {
        let dialect = openai::NAME;
        return Label { dialect, route };
    }
    if let Some(route) = signed::route(path) {
        let dialect = signed::NAME;
        return Label { dialect, route };
    }
    let (dialect, route) = match path {
        anthropic::count::ROUTE => (anthropic::NAME, anthropic::count::ROUTE),
        path if path.starts_with("/v1/models/") => (openai::NAME, "/v1/models/{id}"),
        path if path.starts_with("/v1/responses/") => (openai::NAME, "/v1/responses/{id}"),
        path if path.starts_with("/admin/") => ("none", "admin"),
        path if path.starts_with("/v1/streams/") => (openai::NAME, "/v1/streams/{id}"),
        path if path.starts_with("/v1/") => (openai::NAME, "other"),
        "/healthz" | "/health" => ("none", "/healthz"),
        "/readyz" => ("none", "/readyz"),
        "/metrics" => ("none", "/metrics"),
        "/openapi.json" => ("none", "/openapi.json"),
        _ => ("none", "other"),
    };
    Label { dialect, route }
}

/// A handle to the gateway. Cheap to clone.
#[derive(Clone)]
pub struct Gateway(Arc<Inner>);

/// The parts of the cluster that the gateway works with.
pub struct Cluster {
    pub raft: Raft,
    pub sites: Sites,
    pub agents: Agents,
    pub catalog: Catalog,
    pub cache: Cache,
    pub audit: Audit,
    pub traces: Traces,
}

/// The secrets that the gateway needs.
pub struct Secrets {
    pub pepper: Arc<Pepper>,
    pub master_key: Arc<MasterKey>,
    pub keyring: Keyring,
}

/// Everything that requests share.
pub struct Inner {
    raft: Raft,
    sites: Sites,
    config: watch::Receiver<Arc<Config>>,
    leadership: watch::Receiver<Leadership>,
    agents: Agents,
    catalog: Catalog,
    cache: Cache,
    audit: Audit,
    lists: screening::Lists,
    indexes: knowledge::Indexes,
    traces: Traces,
    pepper: Arc<Pepper>,
    /// Opens the secrets of key pairs.
    master_key: Arc<MasterKey>,
    /// Encrypts the texts of tenants.
    keyring: Keyring,
    calendar: Calendar,
    /// Encrypts the requests that agents keep.
    capsules: MasterKey,
    limits: Arc<Limits>,
    access: Access,
    metrics: Arc<Metrics>,
    /// Limits how many requests of a key are read and prepared at once.
    intake: Permits<KeyId>,
    /// Limits how many requests of a key run at once.
    permits: Permits<KeyId>,
    /// The memory budget of requests.
    memory: Arc<Memory>,
    /// Limits how many turns of all keys run at once.
    places: Arc<Semaphore>,
    /// Limits how many keys are moved to the current pepper at once.
    rehashing: Arc<Semaphore>,
    shares: shares::Shares,
    /// Requests that wait for workers.
    queues: Queues,
    list: running::List,
    /// The tasks of turns, and others that outlive a response.
    tasks: TaskTracker,
    /// Turns that cannot be recorded until there is a quorum.
    provisional: Provisional,
    /// Whether clients should move to another controller.
    draining: watch::Sender<bool>,
    /// Cancelled to interrupt running turns.
    kill: CancellationToken,
}

impl Deref for Gateway {
    type Target = Inner;
    fn deref(&self) -> &Inner {
        &self.0
    }
}

impl Gateway {
    pub fn new(
        Cluster {
            raft,
            sites,
            agents,
            catalog,
            cache,
            audit,
            traces,
        }: Cluster,
        Secrets {
            pepper,
            master_key,
            keyring,
        }: Secrets,
        provisional: Provisional,
        limits: Limits,
        access: Access,
    ) -> Self {
        let metrics = Arc::new(Metrics::default());
        gauges::measure(&metrics, &raft, &agents);
        gauges::measure_cache(&metrics, &cache);
        let memory = Memory::new(limits.memory_bytes);
        let measured = memory.clone();
        let help = "Bytes that requests hold: bodies, turns, answers that wait for their clients.";
        metrics.number("izar_requests_memory_bytes", help, Kind::Gauge, move || {
            measured.used() as f64
        });
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let queues = Queues::new(agents.clone(), metrics.clone(), limits.replica_wait());
        Self(Arc::new(Inner {
            config: raft.config(),
            leadership: raft.leadership(),
            raft,
            sites,
            agents,
            catalog,
            cache,
            audit,
            keyring,
            lists: screening::Lists::default(),
            indexes: knowledge::Indexes::default(),
            traces,
            capsules: pepper.capsule_key(),
            master_key,
            calendar: Calendar::default(),
            pepper,
            metrics,
            intake: Permits::new(usize::MAX),
            permits: Permits::new(usize::MAX),
            memory: memory.clone(),
            places: Arc::new(Semaphore::new(limits.turns.min(Semaphore::MAX_PERMITS))),
            rehashing: Arc::new(Semaphore::new(REHASHES)),
            shares: shares::Shares::new(processors),
            limits: Arc::new(limits),
            access,
            queues,
            list: running::List::default(),
            tasks: TaskTracker::new(),
            provisional,
            draining: watch::Sender::new(false),
            kill: CancellationToken::new(),
        }))
    }

    /// The turns that run here now, oldest first.
    pub fn running(&self) -> Vec<Running> {
        self.list.snapshot()
    }

    /// The number of requests that wait in queues here, by deployment.
    pub fn queued(&self) -> BTreeMap<String, u64> {
        self.queues.lengths()
    }

    /// Finds a bearer key, if it is valid now and from this address.
    pub fn find_key(&self, secret: &str, address: IpAddr) -> Result<Key, Error> {
        let caller = auth::authenticate(secret, &self.pepper, &self.config())?;
        caller.check_validity(address, wall_ms())?;
        self.rehash(secret, &caller.key);
        Ok(caller.key)
    }

    /// Returns what happened to a request here, if it is running or ended recently.
    pub fn explain(&self, turn: TurnId) -> Option<trace::Trace> {
        self.list.explain(turn)
    }

    pub fn cache_use(&self) -> CacheUse {
        CacheUse::of(&self.metrics, &self.cache)
    }

    /// The metrics of this controller. Other modules add theirs.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }

    /// Whether this controller can answer requests, and what is missing if not.
    pub fn readiness(&self) -> Readiness {
        let (config, fleet, leadership) = (
            self.config(),
            self.agents.fleet(),
            self.leadership.borrow().clone(),
        );
        let readiness = ready::readiness(
            &config,
            &fleet,
            &leadership,
            ready::has_text(&self.catalog),
            wall_ms(),
        );
        match *self.draining.borrow() {
            true => readiness.draining(),
            false if self.audit.is_full() => readiness.full(&config, self.provisional.admits()),
            false => readiness.without_record(&config, self.provisional.admits()),
        }
    }

    /// Starts or ends a drain. While the controller drains, `/readyz` reports that it is not ready,
    /// and connections are closed after their next answers. Requests are still answered.
    pub fn drain(&self, draining: bool) {
        let changed = self
            .draining
            .send_if_modified(|now| std::mem::replace(now, draining) != draining);
        if changed {
            log::info!(draining; "started or ended a drain");
        }
    }

    /// Follows whether the controller is draining.
    pub fn draining(&self) -> watch::Receiver<bool> {
        self.draining.subscribe()
    }

    /// Waits until this controller can answer, for at most `SETTLE`.
    async fn settle(&self) {
        let settled = async {
            while !ready::has_settled(
                &self.config(),
                &self.readiness(),
                &self.leadership.borrow().clone(),
            ) {
                tokio::time::sleep(SETTLE_LOOK).await;
            }
        };
        let _ = tokio::time::timeout(SETTLE, settled).await;
    }

    /// Serves the API, and the routes in `admin`, until `shutdown`.
    ///
    /// It starts to accept connections once the controller can answer. Earlier ones wait in the
    /// kernel's backlog; otherwise they would be refused because of agents that connect a moment
    /// later.
    ///
    /// After `shutdown`, clients have `limits.drain_ms` to move to another controller, and running
    /// requests can finish; both together take at most `limits.shutdown_ms`. Then the remaining
    /// turns are interrupted, their clients get an error, and their ends are recorded, for which
    /// there is `LAST_WORDS`.
    ///
    /// A plaintext listener on an address that other machines can reach is not served; this is
    /// logged as an error.
    pub async fn serve(
        self,
        https: Option<(TcpListener, Arc<ServerConfig>)>,
        plain: Option<TcpListener>,
        admin: Router,
        shutdown: CancellationToken,
    ) {
        shutdown.run_until_cancelled(self.settle()).await;
        let (stop, abort) = (CancellationToken::new(), CancellationToken::new());
        let acceptor = Acceptor::new(
            self.front(admin),
            self.draining(),
            stop.clone(),
            abort.clone(),
        );
        let accepting = TaskTracker::new();
        if let Some((socket, config)) = https {
            accepting.spawn(acceptor.clone().accept(Listener::https(socket, config)));
        }
        match plain.map(Listener::plain) {
            None => {}
            Some(Ok(Ok(listener))) => drop(accepting.spawn(acceptor.clone().accept(listener))),
            Some(Ok(Err(refused))) => log::error!(refused:%; "not serving the plaintext listener"),
            Some(Err(error)) => {
                log::error!(error:%; "cannot read the address of the plaintext listener")
            }
        }
        accepting.spawn(
            stop.clone()
                .run_until_cancelled_owned(request::background::run(self.clone())),
        );
        accepting.spawn(
            stop.clone()
                .run_until_cancelled_owned(pending::run(self.clone())),
        );
        accepting.spawn(
            stop.clone()
                .run_until_cancelled_owned(openai::run_batches(self.clone())),
        );
        let (queues, end) = (self.queues.clone(), abort.clone());
        let verdicts = tokio::spawn(async move { end.run_until_cancelled(queues.run()).await });
        shutdown.cancelled().await;
        let limit = Instant::now() + self.limits.shutdown();
        self.drain(true);
        let _ = tokio::time::timeout(self.limits.drain(), acceptor.ended()).await;
        stop.cancel();
        accepting.close();
        accepting.wait().await;
        let ended = || async {
            acceptor.ended().await;
            self.tasks.close();
            self.tasks.wait().await;
        };
        if tokio::time::timeout_at(limit, ended()).await.is_err() {
            log::warn!(running = self.list.snapshot().len(); "interrupting requests that are still running");
            self.kill.cancel();
            let _ = tokio::time::timeout(LAST_WORDS, ended()).await;
        }
        abort.cancel();
        let _ = verdicts.await;
    }

    /// Stores a key's hash under the current pepper, in the background. If that fails, the next
    /// request with the key tries again.
    fn rehash(&self, secret: &str, key: &Key) {
        let Some(command) = auth::rehashed(secret, &self.pepper, key) else {
            return;
        };
        let Ok(place) = self.rehashing.clone().try_acquire_owned() else {
            return;
        };
        let raft = self.raft.clone();
        self.tasks.spawn(async move {
            if let Err(unavailable) = raft.propose(command).await {
                log::debug!(reason = unavailable.reason; "cannot move a key to the current pepper yet");
            }
            drop(place);
        });
    }

    fn config(&self) -> Arc<Config> {
        self.config.borrow().clone()
    }

    /// Answers a request outside of any dialect with an error.
    fn refuse(&self, error: &Error) -> Response<Body> {
        count_refusal(&self.metrics, error);
        write_error(error)
    }

    fn front(&self, admin: Router) -> Front {
        Front {
            router: self.router().merge(admin.layer(self.access.admin_cors())),
            label,
            limits: self.limits.clone(),
            metrics: self.metrics.clone(),
            tasks: self.tasks.clone(),
        }
    }

    fn router(&self) -> Router {
        let mut router = Router::new()
            .route("/healthz", get(health))
            // The path that vLLM uses. Some load generators check it first.
            .route("/health", get(health))
            .route("/readyz", get(readyz))
            .route("/metrics", get(metrics))
            .route("/openapi.json", get(document))
            .route("/v1/streams/{id}", get(request::resume))
            .route(
                anthropic::count::ROUTE,
                post(
                    Endpoint::new(
                        &anthropic::Messages,
                        Operation::Chat,
                        anthropic::count::count,
                    )
                    .counted(),
                ),
            )
            .merge(openai::routes())
            .merge(signed::routes());
        for dialect in DIALECTS.iter().copied() {
            router = router.route(dialect.route(), post(Endpoint::of(dialect)));
        }
        let spans = axum::middleware::from_fn_with_state(self.clone(), spans::follow);
        let router = complete(router.with_state(self.clone())).layer(spans);
        // The outermost layer, so that browsers can also read errors.
        match self.access.cors() {
            Some(cors) => router.layer(cors),
            None => router,
        }
    }
}

/// Where a request to the API's listener comes from.
pub fn client_address(extensions: &axum::http::Extensions) -> IpAddr {
    request::arrival(extensions).address
}

/// The id of a request to the API's listener.
pub fn request_id(extensions: &axum::http::Extensions) -> TurnId {
    request::arrival(extensions).turn
}

/// Answers paths and methods that have no route.
fn complete(router: Router) -> Router {
    let shorten = |uri: &Uri| uri.path().chars().take(200).collect();
    let refuse = |uri: &Uri, error: &Error| match signed::route(uri.path()) {
        Some(_) => signed::Chat.error(error, false),
        None => write_error(error),
    };
    router
        .fallback(move |method: Method, uri: Uri| async move {
            refuse(
                &uri,
                &Error::UnknownRoute {
                    method: method.to_string(),
                    path: shorten(&uri),
                },
            )
        })
        .method_not_allowed_fallback(move |method: Method, uri: Uri| async move {
            refuse(
                &uri,
                &Error::WrongMethod {
                    method: method.to_string(),
                    path: shorten(&uri),
                },
            )
        })
}

/// Counts a request that was refused, unlike one that failed later.
fn count_refusal(metrics: &Metrics, error: &Error) {
    if !matches!(error, Error::Interrupted { .. } | Error::Failed { .. }) {
        metrics.refused.with(&[error.row().code]).add(1);
    }
}

/// Writes an error that belongs to no dialect, in the form that most clients know.
fn write_error(error: &Error) -> Response<Body> {
    openai::error::response(error, error.row().repeatable)
}

async fn health() -> &'static str {
    "ok\n"
}

/// Without an API key, only the status is returned, which is enough for load balancers. With a key,
/// the body lists the deployments and what is missing.
async fn readyz(State(gateway): State<Gateway>, request: Request) -> Response<Body> {
    let readiness = gateway.readiness();
    let address = request::arrival(request.extensions()).address;
    let caller = auth::bearer(request.headers())
        .and_then(|secret| auth::authenticate(secret, &gateway.pepper, &gateway.config()));
    // The body names every deployment.
    let sees_all = |caller: auth::Caller| {
        caller.check(Operation::Models, address, wall_ms()).is_ok()
            && caller
                .policies()
                .iter()
                .all(|policy| policy.models.is_none())
    };
    let mut response = match caller.is_ok_and(sees_all) {
        true => typed(
            "application/json",
            serde_json::to_vec(&readiness).expect("strings are JSON"),
        ),
        false => Response::new(Body::empty()),
    };
    if !readiness.ready && !readiness.available {
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

async fn metrics(State(gateway): State<Gateway>, headers: HeaderMap) -> Response<Body> {
    if let Err(error) = gateway.access.check_metrics(&headers) {
        return gateway.refuse(&error);
    }
    typed(
        "text/plain; version=0.0.4; charset=utf-8",
        gateway.metrics.render().into_bytes(),
    )
}

/// Describes the API to programs. Needs no key, because it is the same everywhere.
async fn document() -> Response<Body> {
    static DOCUMENT: LazyLock<Bytes> = LazyLock::new(|| openapi::document(&documented()).into());
    typed("application/json", DOCUMENT.clone())
}

/// Every route, for `/openapi.json`.
fn documented() -> Vec<openapi::Route> {
    let mut routes = openapi::operating(write_error);
    routes.extend(openai::documented());
    routes.extend(anthropic::documented());
    routes
}

fn typed(kind: &'static str, body: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(body.into());
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

/// The events of a streamed chat, for tests of the path between the dialects' ends.
#[cfg(test)]
fn chat_events(include_usage: bool) -> Box<dyn dialect::Events> {
    openai::Chat.events(&dialect::Head {
        turn: TurnId(1),
        created: 1,
        model: izar_common::id::DeploymentId::new("m").unwrap(),
        prompt_tokens: 1,
        include_usage,
        event_ids: dialect::EventIds::Line,
        ..dialect::Head::sample()
    })
}

#[cfg(test)]
mod tests;
