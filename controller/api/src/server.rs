//! Starts the listeners, and stops them without losing an answer.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use izar_cluster::traces::Traces;
use izar_common::tasks;
use izar_gateway::access::Access;
use izar_gateway::front::Front;
use izar_gateway::{Gateway, request};
use tokio::net::TcpListener;
use tokio::time::Instant;
use tokio_rustls::rustls::ServerConfig;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::listener::{Acceptor, Listener};
use crate::openai;
use crate::routes::{label, refuse, router};

/// When the daemon stops, turns that are still running are interrupted. This is the time to send
/// their clients an error and to record how they ended.
const LAST_WORDS: Duration = Duration::from_millis(1500);

/// The API of one controller.
pub struct Server {
    pub gateway: Gateway,
    pub access: Access,
    pub traces: Traces,
}

impl Server {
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
        let inference = &self.gateway.inference;
        shutdown.run_until_cancelled(inference.settle()).await;
        let (stop, abort) = (CancellationToken::new(), CancellationToken::new());
        let acceptor = Acceptor::new(
            self.front(admin),
            inference.draining(),
            stop.clone(),
            abort.clone(),
        );
        let accepting = TaskTracker::new();
        if let Some((socket, config)) = https {
            accepting.spawn(tasks::vital(
                "https-listener",
                acceptor.clone().accept(Listener::https(socket, config)),
            ));
        }
        match plain.map(Listener::plain) {
            None => {}
            Some(Ok(Ok(listener))) => drop(accepting.spawn(tasks::vital(
                "plaintext-listener",
                acceptor.clone().accept(listener),
            ))),
            Some(Ok(Err(refused))) => log::error!(refused:%; "not serving the plaintext listener"),
            Some(Err(error)) => {
                log::error!(error:%; "cannot read the address of the plaintext listener")
            }
        }
        accepting.spawn(stop.clone().run_until_cancelled_owned(tasks::restarting(
            "background-responses",
            self.gateway.clone(),
            request::background::run,
        )));
        accepting.spawn(stop.clone().run_until_cancelled_owned(tasks::restarting(
            "batches",
            self.gateway.clone(),
            openai::run_batches,
        )));
        let dispatch = inference.clone().dispatch();
        let verdicts = tokio::spawn(tasks::vital(
            "dispatch",
            abort.clone().run_until_cancelled_owned(dispatch),
        ));
        shutdown.cancelled().await;
        let limit = Instant::now() + inference.limits.shutdown();
        inference.drain(true);
        let _ = tokio::time::timeout(inference.limits.drain(), acceptor.ended()).await;
        stop.cancel();
        accepting.close();
        accepting.wait().await;
        let ended = || async {
            acceptor.ended().await;
            inference.tasks.close();
            inference.tasks.wait().await;
        };
        if tokio::time::timeout_at(limit, ended()).await.is_err() {
            log::warn!(running = inference.running().len(); "interrupting requests that are still running");
            inference.kill.cancel();
            let _ = tokio::time::timeout(LAST_WORDS, ended()).await;
        }
        abort.cancel();
        let _ = verdicts.await;
    }

    fn front(&self, admin: Router) -> Front {
        let inference = &self.gateway.inference;
        let router = router(&self.gateway, &self.access, &self.traces);
        Front {
            router: router.merge(admin.layer(self.access.admin_cors())),
            label,
            refuse,
            limits: inference.limits.clone(),
            metrics: inference.metrics.clone(),
            tasks: inference.tasks.clone(),
        }
    }
}
