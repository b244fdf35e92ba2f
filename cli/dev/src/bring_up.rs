//! Turns started processes into a cluster that answers requests: waits for the controllers, imports
//! and deploys the model, creates an API key, and waits until every controller is ready.

use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use hyper::{Method, StatusCode};
use izar_admin_types::access::AdminRole;
use izar_admin_types::{
    ApiKeyList, ApiKeyStatus, ControllerStatus, CreatedApiKey, DeploymentList, DeploymentPlan,
    DeploymentView, ModelList, ModelView, ReplicaState,
};
use izar_client::admin::{AdminClient, MODEL_IMPORT_TIMEOUT};
use izar_client::http::ServerEndpoint;
use izar_common::id::Hash;
use izar_common::wire::agent::{ComputeDevice, DEFAULT_KV_CACHE_BYTES, WeightQuantization};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::children::{ChildDaemons, DaemonProcessState};
use super::layout::{ControllerAddresses, DevClusterLayout};
use super::model::DevModelSource;
use crate::ready_file::write_private;

/// Longest wait until every controller answers, knows a leader and is connected to the agents. An
/// election takes less than a second.
const CONTROLLER_START_TIMEOUT: Duration = Duration::from_secs(60);

/// Longest wait until all replicas are ready, unless a worker is still loading. Every agent has to
/// download the model, perhaps from a slow disk.
const REPLICAS_READY_TIMEOUT: Duration = Duration::from_secs(900);

/// How long a worker counts as loading after it was last seen loading. A busy controller may miss a poll.
const WORKER_LOADING_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// Longest wait until the agents have checked their GPUs. They give the driver two minutes.
const GPU_CHECK_TIMEOUT: Duration = Duration::from_secs(150);

/// How long a model must not fit before that is final. An agent that has just connected may not have reported yet.
const MISFIT_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The time between two polls.
const FAST_STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(30);

/// The time between two polls once a start is slow, because the starting daemons need the processor.
const SLOW_STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// After this time without progress, the reason is printed.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(10);

/// After this many crashes in a row, a daemon is considered broken.
const MAX_CONSECUTIVE_CRASHES: u32 = 3;

/// Log lines to show for a broken daemon.
const LOG_TAIL_LINES: usize = 5;

/// The deployment to create.
#[derive(Debug)]
pub struct DevDeploymentSpec<'a> {
    pub model: &'a DevModelSource,
    pub replicas: u32,
    /// Whether it gets its replicas even if an operator stopped it in an earlier run.
    pub starts_if_stopped: bool,
    pub max_batch: Option<u32>,
    pub max_context: Option<u32>,
    pub quant: Option<WeightQuantization>,
    pub device: ComputeDevice,
    pub engine: Option<&'a str>,
}

/// The keys of the cluster. Neither has a quota, and the bearer key has every administrator role.
#[derive(Debug, Serialize, Deserialize)]
pub struct DevApiKeys {
    pub bearer: CreatedApiKey,
    pub pair: CreatedApiKey,
}

/// Gets the cluster ready and returns its keys and its main deployment, which without a `spec` is one of an earlier
/// run. `keep_key` stores the keys for the next run in the same folder.
pub async fn run(
    layout: &DevClusterLayout,
    spec: Option<&DevDeploymentSpec<'_>>,
    children: &ChildDaemons,
    keep_key: bool,
) -> anyhow::Result<(DevApiKeys, DeploymentView)> {
    let crash_loop = async {
        let mut states = children.states();
        // The children outlive this wait, so the channel does not close.
        match states
            .wait_for(|states| states.iter().any(|s| s.crashes >= MAX_CONSECUTIVE_CRASHES))
            .await
        {
            Ok(states) => states
                .iter()
                .find(|s| s.crashes >= MAX_CONSECUTIVE_CRASHES)
                .cloned(),
            Err(_) => None,
        }
    };
    tokio::select! {
        result = run_steps(layout, spec, keep_key) => result,
        crashed = crash_loop => Err(crash_loop_error(layout, crashed)),
    }
}

fn crash_loop_error(
    layout: &DevClusterLayout,
    crashed: Option<DaemonProcessState>,
) -> anyhow::Error {
    let Some(crashed) = crashed else {
        return anyhow!("the daemons are gone");
    };
    let path = layout.log_file(&crashed.id);
    let text = std::fs::read(&path)
        .map(|b| String::from_utf8_lossy(&b).into_owned())
        .unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n  ");
    anyhow!(
        "{} ended {} times before it was ready; last lines of {}:\n  {tail}",
        crashed.id,
        crashed.crashes,
        path.display()
    )
}

async fn run_steps(
    layout: &DevClusterLayout,
    spec: Option<&DevDeploymentSpec<'_>>,
    keep_key: bool,
) -> anyhow::Result<(DevApiKeys, DeploymentView)> {
    for controller in &layout.controllers {
        wait_for_nodes(controller, layout.agents.len() / layout.sites.len()).await?;
    }
    let first_controller = layout
        .controllers
        .first()
        .context("the cluster has no controller")?;
    let admin = AdminClient::new(first_controller.admin_socket.clone());
    // Before the deployment, so that a second site has them when it is ready.
    let keys = load_or_create_keys(layout, &admin, keep_key)
        .await
        .context("create an API key")?;
    let deployment = match spec {
        Some(spec) => deploy(&admin, spec).await?,
        None => kept_deployment(&admin).await?,
    };
    if deployment.wanted == 0 {
        let name = &deployment.name;
        eprintln!("izar dev: {name} stays stopped; to start it, run: izar models scale {name} 1");
        return Ok((keys, deployment));
    }
    if spec.is_none() && is_idle(&deployment) {
        return Ok((keys, deployment));
    }

    let notify = |text: &str| eprintln!("izar dev: still waiting: {text}");
    for first_controller in layout.first_controllers() {
        wait_for_replicas(
            &AdminClient::new(first_controller.admin_socket.clone()),
            &deployment,
            notify,
        )
        .await?;
    }
    for controller in &layout.controllers {
        wait_for_readiness(layout, controller, &keys.bearer.key).await?;
    }
    Ok((keys, deployment))
}

async fn deploy(
    admin: &AdminClient,
    spec: &DevDeploymentSpec<'_>,
) -> anyhow::Result<DeploymentView> {
    let request = spec.model.import_request(spec.engine)?;
    let model: ModelView = admin
        .post_with_timeout("/v1/models", &request, MODEL_IMPORT_TIMEOUT)
        .await
        .context("import the model")?;
    let stays_stopped = !spec.starts_if_stopped && is_stopped(admin, spec.model.name()).await?;
    let request = json!({
        "name": spec.model.name(),
        "model": existing_revision(admin, spec).await?.unwrap_or(model.revision),
        "replicas": if stays_stopped { 0 } else { spec.replicas },
        "max_batch": spec.max_batch,
        "max_context": spec.max_context,
        "quant": spec.quant,
        "device": spec.device,
        "engine": spec.engine.unwrap_or("izar"),
        // The agents share one GPU, so none may take all of it.
        "cache_bytes": (spec.device != ComputeDevice::Cpu && spec.engine.is_none()).then_some(DEFAULT_KV_CACHE_BYTES),
        // The default model is so small that 8-bit activations cost it correct answers, here as in
        // llama.cpp.
        "activations": spec.engine.is_none().then_some("int16"),
        "sampling": spec.model.sampling_defaults(),
    });
    if spec.device.is_cuda() {
        check_gpus(admin, &request, spec.device).await?;
    }
    admin
        .post("/v1/deployments", &request)
        .await
        .context("deploy the model")
}

/// Chooses among the deployments of an earlier run: if possible, the newest language model that runs.
async fn kept_deployment(admin: &AdminClient) -> anyhow::Result<DeploymentView> {
    let models: ModelList = admin.get("/v1/models").await?;
    let list: DeploymentList = admin.get("/v1/deployments").await?;
    let best = list.deployments.into_iter().max_by_key(|one| {
        let model = models
            .models
            .iter()
            .find(|model| model.revision == one.revision);
        let runs = !is_idle(one) && one.failed_change.is_none();
        (runs, model.map(|model| (model.chats, model.registered_ms)))
    });
    best.context(
        "this folder serves no model; name one with --model, such as echo, which needs no download",
    )
}

/// Whether an operator stopped this deployment in an earlier run.
pub async fn is_stopped(admin: &AdminClient, name: &str) -> anyhow::Result<bool> {
    let list: DeploymentList = admin.get("/v1/deployments").await?;
    let mut deployments = list.deployments.iter();
    Ok(deployments.any(|one| one.name.as_str() == name && one.wanted == 0))
}

fn is_idle(deployment: &DeploymentView) -> bool {
    deployment.wanted == 0 || deployment.asleep
}

/// Fails with the cause if the GPUs cannot run the deployment, because no other server will join this cluster. The
/// check is a dry run, so a cluster from an earlier run keeps the deployment that worked.
async fn check_gpus(
    admin: &AdminClient,
    request: &Value,
    device: ComputeDevice,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + GPU_CHECK_TIMEOUT;
    let mut misfit_since: Option<Instant> = None;
    while Instant::now() < deadline {
        let plan: DeploymentPlan = admin
            .post("/v1/deployment-plan", request)
            .await
            .context("deploy the model")?;
        match plan.fits {
            Some(true) => break,
            None => misfit_since = None,
            Some(false) => {
                let since = *misfit_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= MISFIT_GRACE_PERIOD {
                    let blocked = plan.outcome.deployment.blocked;
                    // The planner begins with the number of replicas, which says nothing here.
                    let reason = blocked
                        .split_once(" without a place: ")
                        .map_or(blocked.as_str(), |(_, reason)| reason);
                    let mut causes = vec![reason.to_owned()];
                    causes.extend(plan.outcome.notes);
                    causes.retain(|cause| !cause.is_empty());
                    bail!(
                        "no usable GPU for this model on {device}: {}; to use the CPU, leave out --device",
                        causes.join("; ")
                    );
                }
            }
        }
        tokio::time::sleep(SLOW_STARTUP_POLL_INTERVAL).await;
    }
    Ok(())
}

/// The revision of the default model that a cluster from an earlier run already serves. Release 0.1.0 had other weights
/// under this name, to which the deployment's precision and its adapters belong.
async fn existing_revision(
    admin: &AdminClient,
    spec: &DevDeploymentSpec<'_>,
) -> anyhow::Result<Option<Hash>> {
    if *spec.model != DevModelSource::smollm2() || spec.engine.is_some() {
        return Ok(None);
    }
    let list: DeploymentList = admin.get("/v1/deployments").await?;
    let existing = list
        .deployments
        .iter()
        .find(|d| d.name.as_str() == spec.model.name() && d.engine.is_none());
    Ok(existing.map(|d| d.revision))
}

/// Waits until a controller knows a leader and all agents, so that replicas are spread over all
/// agents from the start.
async fn wait_for_nodes(controller: &ControllerAddresses, agents: usize) -> anyhow::Result<()> {
    let admin = AdminClient::new(controller.admin_socket.clone());
    let deadline = Instant::now() + CONTROLLER_START_TIMEOUT;
    loop {
        let problem = match admin.get::<ControllerStatus>("/v1/status").await {
            Ok(status) => match status.agents.iter().filter(|agent| agent.connected).count() {
                _ if status.leader.is_none() => anyhow!("it knows no leader"),
                connected if connected < agents => {
                    anyhow!("{connected} of {agents} agents are connected")
                }
                _ => return Ok(()),
            },
            Err(error) => error,
        };
        if Instant::now() > deadline {
            return Err(problem.context(format!(
                "{} did not start within {} s",
                controller.id,
                CONTROLLER_START_TIMEOUT.as_secs()
            )));
        }
        tokio::time::sleep(FAST_STARTUP_POLL_INTERVAL).await;
    }
}

/// The stored keys if they are still valid, else new ones.
async fn load_or_create_keys(
    layout: &DevClusterLayout,
    admin: &AdminClient,
    keep: bool,
) -> anyhow::Result<DevApiKeys> {
    let file = layout.key_file();
    if let Some(stored) = std::fs::read(&file)
        .ok()
        .and_then(|text| serde_json::from_slice::<DevApiKeys>(&text).ok())
    {
        let keys: ApiKeyList = admin.get("/v1/keys").await?;
        let is_active = |stored: &CreatedApiKey| {
            keys.keys
                .iter()
                .any(|k| k.id == stored.view.id && k.status == ApiKeyStatus::Active)
        };
        if is_active(&stored.bearer) && is_active(&stored.pair) {
            return Ok(stored);
        }
    }
    let unlimited = json!({ "calls_per_day": null, "requests_per_second": null });
    let bearer =
        json!({ "note": "izar dev", "roles": AdminRole::ALL, "policy": { "operations": null } });
    let pair = json!({ "note": "izar dev", "pair": true, "policy": unlimited });
    let created = DevApiKeys {
        bearer: admin.post("/v1/keys", &bearer).await?,
        pair: admin.post("/v1/keys", &pair).await?,
    };
    if keep {
        write_private(&file, &serde_json::to_vec_pretty(&created)?)?;
    }
    Ok(created)
}

/// Waits until a deployment has all its replicas. `notify` gets the reason if that takes long.
pub async fn wait_for_replicas(
    admin: &AdminClient,
    deployment: &DeploymentView,
    notify: impl Fn(&str),
) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut timeout = REPLICAS_READY_TIMEOUT;
    let mut printed = String::new();
    let mut quiet_since = Instant::now();
    loop {
        let listing: anyhow::Result<DeploymentList> = admin.get("/v1/deployments").await;
        let current = listing
            .as_ref()
            .ok()
            .and_then(|all| all.deployments.iter().find(|d| d.name == deployment.name));
        if current.is_some_and(|d| d.ready >= deployment.wanted) {
            return Ok(());
        }
        let text = match (&listing, current) {
            (Err(error), _) => format!("{error:#}"),
            (Ok(_), Some(d)) => describe_progress(d),
            (Ok(_), None) => format!("deployment {} no longer exists", deployment.name),
        };
        let workers = current.iter().flat_map(|d| &d.workers);
        let states: Vec<ReplicaState> = workers.map(|worker| worker.state).collect();
        let has_failed = |d: &DeploymentView| {
            (d.engine.is_some() || d.device != ComputeDevice::Cpu)
                && d.workers
                    .iter()
                    .any(|w| w.restarts >= MAX_CONSECUTIVE_CRASHES)
        };
        anyhow::ensure!(!current.is_some_and(has_failed), "{text}");
        let waited = began.elapsed();
        timeout = next_timeout(timeout, waited, &states);
        if waited > timeout {
            bail!(
                "{} was not ready within {} s: {text}",
                deployment.name,
                waited.as_secs()
            );
        }
        if text != printed && quiet_since.elapsed() > WAIT_NOTICE_DELAY {
            notify(&text);
            printed = text;
            quiet_since = Instant::now();
        }
        let is_slow = waited > WAIT_NOTICE_DELAY;
        tokio::time::sleep(if is_slow {
            SLOW_STARTUP_POLL_INTERVAL
        } else {
            FAST_STARTUP_POLL_INTERVAL
        })
        .await;
    }
}

/// The timeout of the wait for replicas, given the states of their workers after `waited`.
///
/// A loading worker extends it: compiling and checking kernels can take long, and the agent ends a
/// worker that hangs. A failed worker cancels the extension, so that restarts cannot prolong the wait
/// for ever.
fn next_timeout(timeout: Duration, waited: Duration, states: &[ReplicaState]) -> Duration {
    if states.contains(&ReplicaState::Backoff) {
        REPLICAS_READY_TIMEOUT
    } else if states.contains(&ReplicaState::Loading) {
        timeout.max(waited + WORKER_LOADING_GRACE_PERIOD)
    } else {
        timeout
    }
}

/// Why a deployment is not complete yet.
fn describe_progress(deployment: &DeploymentView) -> String {
    let mut text = format!(
        "{} of {} replicas of {} are ready",
        deployment.ready, deployment.wanted, deployment.name
    );
    for worker in deployment
        .workers
        .iter()
        .filter(|worker| worker.state != ReplicaState::Ready)
    {
        text += &format!("; {} on {}: {}", worker.worker, worker.agent, worker.state);
        if !worker.detail.is_empty() {
            text += &format!(" ({})", worker.detail);
        }
    }
    if deployment.unplaced > 0 {
        text += &format!("; {} not placed", deployment.unplaced);
    }
    if !deployment.blocked.is_empty() {
        text += &format!(" ({})", deployment.blocked);
    }
    text
}

/// Waits until a controller reports that it can answer requests.
async fn wait_for_readiness(
    layout: &DevClusterLayout,
    controller: &ControllerAddresses,
    key: &str,
) -> anyhow::Result<()> {
    let endpoint = ServerEndpoint::new(&controller.endpoint(), Some(&layout.ca_file()))?;
    let deadline = Instant::now() + CONTROLLER_START_TIMEOUT;
    loop {
        let problem = match endpoint
            .send(Method::GET, "/readyz", Some(key), Vec::new())
            .await
        {
            Ok(response) if response.status() == StatusCode::OK => return Ok(()),
            Ok(response) => anyhow!(
                "/readyz answers {}: {}",
                response.status(),
                read_error_message(response).await
            ),
            Err(error) => error,
        };
        if Instant::now() > deadline {
            return Err(problem.context(format!(
                "{} was not ready within {} s",
                controller.id,
                CONTROLLER_START_TIMEOUT.as_secs()
            )));
        }
        tokio::time::sleep(FAST_STARTUP_POLL_INTERVAL).await;
    }
}

/// The error message in a response, or its first characters.
async fn read_error_message(response: hyper::Response<izar_http::ResponseBody>) -> String {
    use http_body_util::{BodyExt, Limited};
    const MAX_ERROR_BODY_BYTES: usize = 64 << 10;
    let Ok(body) = Limited::new(response.into_body(), MAX_ERROR_BODY_BYTES)
        .collect()
        .await
    else {
        return String::new();
    };
    let bytes = body.to_bytes();
    let value: Value = serde_json::from_slice(&bytes).unwrap_or_default();
    let message = value["error"]["message"].as_str().map(str::to_owned);
    message.unwrap_or_else(|| String::from_utf8_lossy(&bytes).chars().take(200).collect())
}

#[cfg(test)]
mod tests {
    use ReplicaState::{AgentAway, Backoff, Loading, Ready};

    use super::*;

    /// The minute in which the wait ends, if it does within ten hours.
    fn gives_up(states_at: impl Fn(u64) -> Vec<ReplicaState>) -> Option<u64> {
        let mut limit = REPLICAS_READY_TIMEOUT;
        (0..600).find(|&minute| {
            let waited = Duration::from_secs(60 * minute);
            limit = next_timeout(limit, waited, &states_at(minute));
            waited > limit
        })
    }

    #[test]
    fn a_loading_worker_is_awaited_for_hours() {
        assert_eq!(gives_up(|_| vec![Ready, Loading]), None);
        let one_check_fails = |minute| if minute == 40 { vec![] } else { vec![Loading] };
        assert_eq!(gives_up(one_check_fails), None);
    }

    #[test]
    fn the_wait_ends_if_workers_fail_or_none_loads() {
        assert_eq!(gives_up(|_| vec![]), Some(16));
        let restarts = |minute| vec![if minute % 10 == 0 { Backoff } else { Loading }];
        assert_eq!(gives_up(restarts), Some(20));
        let agent_lost = |minute| vec![if minute < 40 { Loading } else { AgentAway }];
        assert_eq!(gives_up(agent_lost), Some(41));
    }
}
