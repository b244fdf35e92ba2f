//! Starts the tasks that work for clients: the admin socket, the API, and the services' loops. They stop
//! before all others, so that turns can still be closed.

use std::os::unix::net::UnixListener;
use std::sync::Arc;

use izar_admin::control::{self, Control};
use izar_api::Listening;
use izar_backup::{erasures, receipt};
use izar_common::tasks;
use izar_config::Config;
use izar_consensus::raft::Raft;
use izar_gateway::request::background::admitter;
use izar_node::Background;
use izar_services::knowledge::Knowledge;
use izar_services::runner::Runner;
use izar_services::{background, batches};
use tokio_util::sync::CancellationToken;

use super::requests::Requests;

/// Serves the admin socket: the `inherited` one, or a new one.
pub fn start_admin(
    config: &Config,
    control: Arc<Control>,
    inherited: Option<UnixListener>,
    serving: &Background,
) -> anyhow::Result<()> {
    let socket = match inherited {
        Some(inherited) => control::inherit(inherited)?,
        None => control::bind(&config.admin.socket, config.admin.group.as_deref())?,
    };
    let served = control.serve(socket, serving.end.clone());
    serving.tasks.spawn(tasks::vital("admin-listener", served));
    Ok(())
}

/// Completes a restore, if there was one, and then runs `api` and the services.
pub fn start_api(
    config: &Config,
    raft: &Raft,
    requests: &Requests,
    api: impl Future<Output = Listening> + Send + 'static,
    serving: &Background,
) -> anyhow::Result<()> {
    let shutdown = &serving.end;
    let recorded = receipt::record(raft.clone(), config.data_dir.clone());
    let recorded = shutdown.clone().run_until_cancelled_owned(async {
        if let Err(error) = recorded.await {
            log::warn!(error = format!("{error:#}"); "cannot record who restored this controller");
        }
    });
    serving.tasks.spawn(tasks::job("restore-receipt", recorded));

    // After a restore, no client may read what was erased since the backup.
    let erased = shutdown
        .clone()
        .run_until_cancelled_owned(erasures::repeat(raft.clone(), &config.data_dir)?);
    let api = serve(api, requests, shutdown.clone());
    let runner = Arc::new(Runner {
        raft: raft.clone(),
        health: requests.handles.health.clone(),
        items: requests.handles.items.clone(),
        tags: requests.tags.clone(),
        knowledge: requests.knowledge.clone(),
        tuning: requests.tuning.clone(),
    });
    let jobs = shutdown
        .clone()
        .run_until_cancelled_owned(tasks::restarting("items", runner, Runner::run));
    let indexes = shutdown
        .clone()
        .run_until_cancelled_owned(tasks::restarting(
            "indexes",
            requests.knowledge.clone(),
            Knowledge::run,
        ));
    serving.tasks.spawn(tasks::vital("api", async move {
        if erased.await.is_some() {
            tokio::join!(api, jobs, indexes);
        }
    }));
    Ok(())
}

/// Serves clients until `shutdown`. Batches and background responses act like clients: they begin once the
/// API listens, go on while it drains, and have ended before it waits for the last turns.
fn serve<F: Future<Output = Listening>>(
    api: F,
    requests: &Requests,
    shutdown: CancellationToken,
) -> impl Future<Output = ()> + use<F> {
    let responses = (
        requests.backgrounds.clone(),
        admitter(requests.gateway.clone()),
    );
    let batches = requests.batches.clone();
    async move {
        let listening = api.await;
        let runners = Background::default();
        runners.restarting("background-responses", responses, |(backgrounds, admit)| {
            background::run(backgrounds, admit)
        });
        runners.restarting("batches", batches, batches::run);

        shutdown.cancelled().await;
        let closing = listening.drain().await;
        runners.end.cancel();
        runners.ended().await;
        closing.finish().await;
    }
}
