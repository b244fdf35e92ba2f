//! The admin API: HTTP and JSON over a Unix socket for operators on this machine, and the same under
//! `/admin` of the API's address, which the web console (`console`) uses.
//!
//! `peer` and `identity` identify the caller, and `routes` says which role each call needs.
//! `view` defines the JSON answers, `listings` reads the
//! state, and the other modules change it. Every change is a replicated command, and its answer
//! comes once this node has applied the command. It never shows stored keys. Only the audit role can
//! read texts: those in the audit trail, and an end user's conversations.

pub mod acts;
mod agents;
mod alerts;
pub mod audit;
pub mod backup;
pub mod cache;
mod clock;
pub mod console;
mod controllers;
mod deploy;
mod disks;
mod display_names;
mod download;
mod drain;
mod error;
pub mod explain;
pub mod filters;
pub mod gpus;
mod guards;
pub mod history;
mod identity;
mod keys;
mod knowledge;
mod leaks;
pub mod level;
mod listings;
mod logs;
pub mod manual;
mod model_routes;
mod models;
mod objects;
pub mod oidc;
mod options;
mod orders;
pub mod overview;
pub mod peer;
mod policy;
mod providers;
mod pulls;
mod reader;
mod redeploy;
mod removals;
pub mod revocations;
pub mod roles;
mod routes;
pub mod separation;
pub mod sites;
mod sizing;
pub mod storage;
mod tenants;
mod traffic;
mod usage;
mod users;
mod visits;

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use axum::Router;
use axum::middleware::from_fn_with_state;
use hyper::body::Incoming;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use izar_admin_types::{self as view, access};
use izar_cluster::agents::Agents;
use izar_cluster::audit::Audit;
use izar_cluster::catalog::Catalog;
use izar_cluster::kms::Keyring;
use izar_cluster::leave::Leaving;
use izar_cluster::metrics::Metrics;
use izar_cluster::objects::Objects;
use izar_cluster::rotation::Rotation;
use izar_cluster::sites::Sites;
use izar_cluster::upgrade::Upgrade;
use izar_common::id::ClusterId;
use izar_common::seal::{MasterKey, Pepper};
use izar_common::tasks::spawn_blocking;
use izar_common::{blob, quic, tasks};
use izar_config::admin::Groups;
use izar_consensus::raft::Raft;
use izar_inference::contexts::Contexts;
use izar_inference::guards::Guards;
use izar_inference::health::Health;
use izar_inference::items::Items;
use izar_inference::keys::Keys;
use izar_inference::models::Models;
use izar_inference::turns::Turns;
use izar_services::knowledge::Knowledge;
use izar_state::calendar::Calendar;
use tokio::net::UnixStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::alerts::Alerts;
use crate::monitor::Monitor;
use error::Error;
use peer::{Caller, Gate};
pub use peer::{Listener, bind, inherit};
pub use routes::document;

/// Most connections at the same time, from operators and their scripts. Others wait in the socket's
/// backlog.
const CONNECTIONS: usize = 64;

/// How long a caller may take to send the headers, so that a script that hangs does not block a
/// connection forever.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Pause after a failed accept, for example without free file descriptors, to avoid a busy loop.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

/// Everything that the admin socket needs.
pub struct Parts {
    pub raft: Raft,
    pub dates: izar_cluster::dates::Dates,
    pub sites: Sites,
    pub agents: Agents,
    pub health: Arc<Health>,
    pub guards: Arc<Guards>,
    pub keys: Arc<Keys>,
    pub turns: Arc<Turns>,
    pub models: Arc<Models>,
    pub contexts: Arc<Contexts>,
    pub items: Arc<Items>,
    pub catalog: Catalog,
    pub objects: Arc<Objects>,
    pub metrics: Arc<Metrics>,
    pub knowledge: Knowledge,
    pub audit: Audit,
    pub keyring: Keyring,
    pub rotation: Rotation,
    pub monitor: Monitor,
    pub upgrade: Upgrade,
    pub alerts: Arc<Alerts>,
    pub data_dir: std::path::PathBuf,
    /// Storage for imported files.
    pub store: blob::Store,
    pub pepper: Arc<Pepper>,
    pub sending: izar_consensus::rejoin::Sending,
    /// Encrypts backups and the secrets of key pairs.
    pub master_key: Arc<MasterKey>,
    pub cluster: ClusterId,
    /// Whether this controller is draining or stopping.
    pub leaving: Leaving,
    /// Connections to other controllers, and the number of refused peers.
    pub peers: Arc<quic::Endpoint>,
    /// The addresses of the API.
    pub api: view::Api,
    /// The Unix groups that have each role; `None`: every user of the socket has all roles.
    pub roles: Option<Groups>,
}

/// The admin API of a controller.
pub struct Control {
    /// Behind `dyn`, or the compiler proves every part `Send` again for each route, which nearly doubles this
    /// crate's build time.
    parts: Box<dyn Deref<Target = Parts> + Send + Sync>,
    /// Allows one import at a time, because each reads and writes whole models.
    importing: Arc<Semaphore>,
    imported: tokio::sync::watch::Sender<izar_common::blob::Progress>,
    download: download::Latest,
    /// Allows one backup at a time, because each reads everything on the disk.
    backing_up: Arc<Semaphore>,
    sent_backups: std::sync::Mutex<backup::Recent>,
    /// Number of refused callers.
    refused: AtomicU64,
    recent_reads: visits::RecentReads,
    calendar: Calendar,
}

type Shared = axum::extract::State<Arc<Control>>;

impl Control {
    pub fn new(parts: Parts) -> Arc<Self> {
        let control = Arc::new(Self {
            parts: Box::new(Box::new(parts)),
            importing: Arc::new(Semaphore::new(1)),
            imported: Default::default(),
            download: Default::default(),
            backing_up: Arc::new(Semaphore::new(1)),
            sent_backups: Default::default(),
            refused: AtomicU64::new(0),
            recent_reads: Default::default(),
            calendar: Calendar::default(),
        });
        let informant = Arc::downgrade(&control);
        control.parts.sites.inform_with(Box::new(move |question| {
            sites::inform(&informant, question)
        }));
        control
    }

    /// Serves the socket until `stop` is cancelled. Then it waits for running calls, and removes
    /// the socket's file if it created it.
    pub async fn serve(self: Arc<Self>, listener: Listener, stop: CancellationToken) {
        let (places, connections) = (Arc::new(Semaphore::new(CONNECTIONS)), TaskTracker::new());
        let app = routes::all(&self);
        while let Some(Some((stream, place))) =
            stop.run_until_cancelled(accept(&listener, &places)).await
        {
            let (control, app, gate, stop) = (
                self.clone(),
                app.clone(),
                listener.gate.clone(),
                stop.clone(),
            );
            connections.spawn(tasks::job("admin-connection", async move {
                control.connection(stream, app, gate, stop).await;
                drop(place);
            }));
        }
        let own = listener.own.clone();
        drop(listener);
        if let Some(Err(error)) = own.map(std::fs::remove_file) {
            log::debug!(error:%; "cannot remove the admin socket's file");
        }
        connections.close();
        connections.wait().await;
    }

    async fn connection(
        self: Arc<Self>,
        stream: UnixStream,
        app: Router,
        gate: Gate,
        stop: CancellationToken,
    ) {
        let caller = self.identify(&stream, gate).await;
        let app = TowerToHyperService::new(match caller {
            Some(_) => app,
            None => Router::new().fallback(refuse),
        });
        // A layer on the router would build every route again for each connection.
        let service = service_fn(move |mut request: hyper::Request<Incoming>| {
            if let Some(caller) = &caller {
                request.extensions_mut().insert(caller.clone());
            }
            app.call(request)
        });
        let mut builder = hyper::server::conn::http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT);
        let connection = builder.serve_connection(TokioIo::new(stream), service);
        tokio::pin!(connection);
        let ended = tokio::select! {
            ended = &mut connection => ended,
            () = stop.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(error) = ended {
            log::debug!(error:%; "admin connection ended early");
        }
    }

    /// Returns the caller, if it may use the socket.
    async fn identify(&self, stream: &UnixStream, gate: Gate) -> Option<access::Administrator> {
        let caller = match stream.peer_cred() {
            Ok(cred) => Caller {
                uid: cred.uid(),
                gid: cred.gid(),
                pid: cred.pid(),
            },
            Err(error) => {
                log::warn!(error:%; "cannot identify the caller of the admin socket");
                return None;
            }
        };
        if let Some(owner) = gate.owner(caller) {
            return Some(owner);
        }
        // The user database may be a remote directory server, so this can block.
        let groups = self.parts.roles.clone();
        let look_up = move || {
            gate.admits(caller)
                .then(|| caller.identify(groups.as_ref()))
        };
        let admitted = spawn_blocking(look_up).await.ok().flatten();
        if admitted.is_none() {
            self.refused.fetch_add(1, Relaxed);
            log::warn!(uid = caller.uid, gid = caller.gid, pid = caller.pid.unwrap_or(0); "refused a caller of the admin socket");
        }
        admitted
    }

    /// The routes under `/admin`, for the API's listener.
    pub fn over_https(self: &Arc<Self>, oidc: Option<Arc<oidc::Oidc>>) -> Router {
        let identify = from_fn_with_state((self.clone(), oidc), identity::authenticate);
        let routes = routes::all(self).layer(identify);
        Router::new().nest_service("/admin", routes)
    }
}

/// Waits until there are fewer than `CONNECTIONS`, then accepts the next one. Retries after a
/// failed accept.
async fn accept(
    listener: &Listener,
    places: &Arc<Semaphore>,
) -> Option<(UnixStream, OwnedSemaphorePermit)> {
    let place = places.clone().acquire_owned().await.ok()?;
    loop {
        match listener.socket.accept().await {
            Ok((stream, _)) => return Some((stream, place)),
            Err(error) => {
                log::warn!(error:%; "the admin socket cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn refuse() -> Error {
    Error::Forbidden
}
