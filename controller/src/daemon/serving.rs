//! Starts the tasks that work for clients: the admin socket, the API, and the services' loops. They stop
//! before all others, so that turns can still be closed.

use std::os::unix::net::UnixListener;
use std::sync::Arc;

use izar_admin::control::{self, ControlApi};
use izar_api::ListeningApiServer;
use izar_backup::{erasures, receipt};
use izar_common::tasks;
use izar_config::Config;
use izar_consensus::raft::RaftHandle;
use izar_gateway::request::background::admission_callback;
use izar_node::BackgroundTasks;
use izar_services::knowledge::KnowledgeService;
use izar_services::runner::IngestAndJobRunner;
use izar_services::{background, batches};
use tokio_util::sync::CancellationToken;

use super::requests::RequestPathServices;

/// Serves the admin socket: the `inherited` one, or a new one.
pub fn start_admin(
    config: &Config,
    control: Arc<ControlApi>,
    inherited: Option<UnixListener>,
    serving: &BackgroundTasks,
) -> anyhow::Result<()> {
    let socket = match inherited {
        Some(inherited) => control::inherit_socket(inherited)?,
        None => control::bind_socket(&config.admin.socket, config.admin.group.as_deref())?,
    };
    let listener = control.serve(socket, serving.shutdown_token.clone());
    serving
        .tasks
        .spawn(tasks::process_critical("admin-listener", listener));
    Ok(())
}

/// Completes a restore, if there was one, and then runs `api` and the services.
pub fn start_api(
    config: &Config,
    raft: &RaftHandle,
    requests: &RequestPathServices,
    api: impl Future<Output = ListeningApiServer> + Send + 'static,
    serving: &BackgroundTasks,
) -> anyhow::Result<()> {
    let shutdown = &serving.shutdown_token;
    let recorded = receipt::record(raft.clone(), config.data_dir.clone());
    let recorded = shutdown.clone().run_until_cancelled_owned(async {
        if let Err(error) = recorded.await {
            log::warn!(error = format!("{error:#}"); "cannot record who restored this controller");
        }
    });
    serving
        .tasks
        .spawn(tasks::reporting_panic("restore-receipt", recorded));

    // After a restore, no client may read what was erased since the backup.
    let erasures_applied = shutdown
        .clone()
        .run_until_cancelled_owned(erasures::propose_pending(raft.clone(), &config.data_dir)?);
    let api = serve(api, requests, shutdown.clone());
    let runner = Arc::new(IngestAndJobRunner {
        raft: raft.clone(),
        health: requests.handles.health.clone(),
        items: requests.handles.items.clone(),
        file_tagger: requests.tags.clone(),
        knowledge_service: requests.knowledge_service.clone(),
        tuning: requests.tuning.clone(),
    });
    let jobs = shutdown
        .clone()
        .run_until_cancelled_owned(tasks::restarting("items", runner, IngestAndJobRunner::run));
    let indexes = shutdown
        .clone()
        .run_until_cancelled_owned(tasks::restarting(
            "indexes",
            requests.knowledge_service.clone(),
            KnowledgeService::run,
        ));
    serving
        .tasks
        .spawn(tasks::process_critical("api", async move {
            if erasures_applied.await.is_some() {
                tokio::join!(api, jobs, indexes);
            }
        }));
    Ok(())
}

/// Serves clients until `shutdown`. Batches and background responses act like clients: they begin once the API listens,
/// continue while it drains, and have ended before it waits for the last turns.
fn serve<F: Future<Output = ListeningApiServer>>(
    api: F,
    requests: &RequestPathServices,
    shutdown: CancellationToken,
) -> impl Future<Output = ()> + use<F> {
    let responses = (
        requests.background_service.clone(),
        admission_callback(requests.gateway.clone()),
    );
    let batches = requests.batches.clone();
    async move {
        let listening = api.await;
        let runners = BackgroundTasks::default();
        runners.spawn_restarting(
            "background-responses",
            responses,
            |(background_service, admit)| background::run(background_service, admit),
        );
        runners.spawn_restarting("batches", batches, batches::run);

        shutdown.cancelled().await;
        let closing = listening.drain().await;
        runners.shutdown_token.cancel();
        runners.join().await;
        closing.finish().await;
    }
}
