//! Turns started processes into a cluster that answers requests: waits for the controllers, imports
//! and deploys the model, creates an API key, and waits until every controller is ready.

use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use hyper::{Method, StatusCode};
use izar_admin_types::access::Role;
use izar_admin_types::{
    CreatedKey, DeploymentView, Deployments, KeyStatus, Keys, ModelView, ReplicaState, Status,
};
use izar_client::admin::{Admin, IMPORT_TIMEOUT};
use izar_client::http::Endpoint;
use izar_common::id::Hash;
use izar_common::wire::agent::{CACHE_BYTES, Device, Quant};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::children::{Children, State};
use super::layout::{Controller, Layout};
use super::model::Model;
use crate::ready::write_private;

/// Longest wait until every controller answers, knows a leader and is connected to the agents. An
/// election takes less than a second.
const START_LIMIT: Duration = Duration::from_secs(60);

/// Longest wait until all replicas are ready, unless a worker is still loading. Every agent has to
/// download the model, perhaps from a slow disk.
const SERVE_LIMIT: Duration = Duration::from_secs(900);

/// How long a worker counts as loading after it was last seen so. A busy controller may miss a check.
const LOADING_GRACE: Duration = Duration::from_secs(60);

/// Pause between two checks.
const PAUSE: Duration = Duration::from_millis(30);

/// Pause between two checks of a slow start, which needs the processor itself.
const LONG_PAUSE: Duration = Duration::from_millis(500);

/// After this time without progress, the reason is printed.
const SPEAK_AFTER: Duration = Duration::from_secs(10);

/// After this many deaths in a row, a daemon is considered broken.
const HOPELESS: u32 = 3;

/// Log lines to show for a broken daemon.
const TAIL_LINES: usize = 5;

/// The deployment to create.
#[derive(Debug)]
pub struct Wanted<'a> {
    pub model: &'a Model,
    pub replicas: u32,
    pub max_batch: Option<u32>,
    pub max_context: Option<u32>,
    pub quant: Option<Quant>,
    pub device: Device,
    pub engine: Option<&'a str>,
}

/// The keys of the cluster. Neither has a quota, and the bearer key has every administrator role.
#[derive(Debug, Serialize, Deserialize)]
pub struct DevKeys {
    pub bearer: CreatedKey,
    pub pair: CreatedKey,
}

/// Gets the cluster ready and returns its keys. `keep_key` stores them for the next run in
/// the same folder.
pub async fn run(
    layout: &Layout,
    wanted: &Wanted<'_>,
    children: &Children,
    keep_key: bool,
) -> anyhow::Result<DevKeys> {
    let deaths = async {
        let mut states = children.states();
        // The children outlive this wait, so the channel does not close.
        match states
            .wait_for(|states| states.iter().any(|s| s.deaths >= HOPELESS))
            .await
        {
            Ok(states) => states.iter().find(|s| s.deaths >= HOPELESS).cloned(),
            Err(_) => None,
        }
    };
    tokio::select! {
        key = steps(layout, wanted, keep_key) => key,
        dead = deaths => Err(hopeless(layout, dead)),
    }
}

fn hopeless(layout: &Layout, dead: Option<State>) -> anyhow::Error {
    let Some(dead) = dead else {
        return anyhow!("the daemons are gone");
    };
    let path = layout.log(&dead.id);
    let text = std::fs::read(&path)
        .map(|b| String::from_utf8_lossy(&b).into_owned())
        .unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    let tail = lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n  ");
    anyhow!(
        "{} ended {} times before it was ready; last lines of {}:\n  {tail}",
        dead.id,
        dead.deaths,
        path.display()
    )
}

async fn steps(layout: &Layout, wanted: &Wanted<'_>, keep_key: bool) -> anyhow::Result<DevKeys> {
    for controller in &layout.controllers {
        wait_for_nodes(controller, layout.agents.len() / layout.sites.len()).await?;
    }
    let first = layout
        .controllers
        .first()
        .context("the cluster has no controller")?;
    let admin = Admin::new(first.socket.clone());
    // Before the deployment, so that a second site has them when it is ready.
    let keys = keys(layout, &admin, keep_key)
        .await
        .context("create an API key")?;
    let order = wanted.model.import_order(wanted.engine)?;
    let model: ModelView = admin
        .post_within("/v1/models", &order, IMPORT_TIMEOUT)
        .await
        .context("import the model")?;
    let order = json!({
        "name": wanted.model.name(),
        "model": kept_revision(&admin, wanted).await?.unwrap_or(model.revision),
        "replicas": wanted.replicas,
        "max_batch": wanted.max_batch,
        "max_context": wanted.max_context,
        "quant": wanted.quant,
        "device": wanted.device,
        "engine": wanted.engine.unwrap_or("izar"),
        // The agents share one card, so none may take all of it.
        "cache_bytes": (wanted.device != Device::Cpu && wanted.engine.is_none()).then_some(CACHE_BYTES),
        // The default model is so small that 8-bit activations cost it correct answers, here as in
        // llama.cpp.
        "activations": wanted.engine.is_none().then_some("int16"),
        "sampling": wanted.model.sampling(),
    });
    let deployment: DeploymentView = admin
        .post("/v1/deployments", &order)
        .await
        .context("deploy the model")?;

    let say = |text: &str| eprintln!("izar dev: still waiting: {text}");
    for first in layout.first_controllers() {
        wait_for_replicas(&Admin::new(first.socket.clone()), &deployment, say).await?;
    }
    for controller in &layout.controllers {
        wait_for_readiness(layout, controller, &keys.bearer.key).await?;
    }
    Ok(keys)
}

/// The revision of the default model that a kept cluster already serves. Release 0.1.0 had other
/// weights under this name, to which the deployment's precision and its adapters belong.
async fn kept_revision(admin: &Admin, wanted: &Wanted<'_>) -> anyhow::Result<Option<Hash>> {
    if *wanted.model != Model::smollm2() || wanted.engine.is_some() {
        return Ok(None);
    }
    let all: Deployments = admin.get("/v1/deployments").await?;
    let kept = all
        .deployments
        .iter()
        .find(|d| d.name.as_str() == wanted.model.name() && d.engine.is_none());
    Ok(kept.map(|d| d.revision))
}

/// Waits until a controller knows a leader and all agents, so that replicas are spread over all
/// agents from the start.
async fn wait_for_nodes(controller: &Controller, agents: usize) -> anyhow::Result<()> {
    let admin = Admin::new(controller.socket.clone());
    let deadline = Instant::now() + START_LIMIT;
    loop {
        let seen = match admin.get::<Status>("/v1/status").await {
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
            return Err(seen.context(format!(
                "{} did not start within {} s",
                controller.id,
                START_LIMIT.as_secs()
            )));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The stored keys if they are still valid, else new ones.
async fn keys(layout: &Layout, admin: &Admin, keep: bool) -> anyhow::Result<DevKeys> {
    let file = layout.key_file();
    if let Some(kept) = std::fs::read(&file)
        .ok()
        .and_then(|text| serde_json::from_slice::<DevKeys>(&text).ok())
    {
        let keys: Keys = admin.get("/v1/keys").await?;
        let is_active = |kept: &CreatedKey| {
            keys.keys
                .iter()
                .any(|k| k.id == kept.view.id && k.status == KeyStatus::Active)
        };
        if is_active(&kept.bearer) && is_active(&kept.pair) {
            return Ok(kept);
        }
    }
    let unlimited = json!({ "calls_per_day": null, "requests_per_second": null });
    let bearer =
        json!({ "note": "izar dev", "roles": Role::ALL, "policy": { "operations": null } });
    let pair = json!({ "note": "izar dev", "pair": true, "policy": unlimited });
    let created = DevKeys {
        bearer: admin.post("/v1/keys", &bearer).await?,
        pair: admin.post("/v1/keys", &pair).await?,
    };
    if keep {
        write_private(&file, &serde_json::to_vec_pretty(&created)?)?;
    }
    Ok(created)
}

/// Waits until a deployment has all its replicas. `say` gets the reason if that takes long.
pub async fn wait_for_replicas(
    admin: &Admin,
    deployment: &DeploymentView,
    say: impl Fn(&str),
) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut limit = SERVE_LIMIT;
    let (mut printed, mut quiet_since) = (String::new(), Instant::now());
    loop {
        let seen: anyhow::Result<Deployments> = admin.get("/v1/deployments").await;
        let now = seen
            .as_ref()
            .ok()
            .and_then(|all| all.deployments.iter().find(|d| d.name == deployment.name));
        if now.is_some_and(|d| d.ready >= deployment.wanted) {
            return Ok(());
        }
        let text = match (&seen, now) {
            (Err(error), _) => format!("{error:#}"),
            (Ok(_), Some(d)) => progress(d),
            (Ok(_), None) => format!("deployment {} no longer exists", deployment.name),
        };
        let workers = now.iter().flat_map(|d| &d.workers);
        let states: Vec<ReplicaState> = workers.map(|worker| worker.state).collect();
        let has_failed = |d: &DeploymentView| {
            d.engine.is_some() && d.workers.iter().any(|w| w.restarts >= HOPELESS)
        };
        anyhow::ensure!(!now.is_some_and(has_failed), "{text}");
        let waited = began.elapsed();
        limit = next_limit(limit, waited, &states);
        if waited > limit {
            bail!(
                "{} was not ready within {} s: {text}",
                deployment.name,
                waited.as_secs()
            );
        }
        if text != printed && quiet_since.elapsed() > SPEAK_AFTER {
            say(&text);
            (printed, quiet_since) = (text, Instant::now());
        }
        let is_slow = waited > SPEAK_AFTER;
        tokio::time::sleep(if is_slow { LONG_PAUSE } else { PAUSE }).await;
    }
}

/// The limit of the wait for replicas, given the states of their workers after `waited`.
///
/// A loading worker extends it: compiling and checking kernels can take long, and the agent ends a
/// worker that hangs. A failed worker cancels the extension, so that restarts cannot prolong the wait
/// for ever.
fn next_limit(limit: Duration, waited: Duration, states: &[ReplicaState]) -> Duration {
    if states.contains(&ReplicaState::Backoff) {
        SERVE_LIMIT
    } else if states.contains(&ReplicaState::Loading) {
        limit.max(waited + LOADING_GRACE)
    } else {
        limit
    }
}

/// Why a deployment is not complete yet.
fn progress(d: &DeploymentView) -> String {
    let mut text = format!(
        "{} of {} replicas of {} are ready",
        d.ready, d.wanted, d.name
    );
    for w in d.workers.iter().filter(|w| w.state != ReplicaState::Ready) {
        text += &format!("; {} on {}: {}", w.worker, w.agent, w.state);
        if !w.detail.is_empty() {
            text += &format!(" ({})", w.detail);
        }
    }
    if d.unplaced > 0 {
        text += &format!("; {} not placed", d.unplaced);
    }
    text
}

/// Waits until a controller reports that it can answer requests.
async fn wait_for_readiness(
    layout: &Layout,
    controller: &Controller,
    key: &str,
) -> anyhow::Result<()> {
    let endpoint = Endpoint::new(&controller.endpoint(), Some(&layout.ca()))?;
    let deadline = Instant::now() + START_LIMIT;
    loop {
        let seen = match endpoint
            .send(Method::GET, "/readyz", Some(key), Vec::new())
            .await
        {
            Ok(response) if response.status() == StatusCode::OK => return Ok(()),
            Ok(response) => anyhow!(
                "/readyz answers {}: {}",
                response.status(),
                text(response).await
            ),
            Err(error) => error,
        };
        if Instant::now() > deadline {
            return Err(seen.context(format!(
                "{} was not ready within {} s",
                controller.id,
                START_LIMIT.as_secs()
            )));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The error message in an answer, or its first characters.
async fn text(response: hyper::Response<hyper::body::Incoming>) -> String {
    use http_body_util::{BodyExt, Limited};
    const LIMIT: usize = 64 << 10;
    let Ok(body) = Limited::new(response.into_body(), LIMIT).collect().await else {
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
        let mut limit = SERVE_LIMIT;
        (0..600).find(|&minute| {
            let waited = Duration::from_secs(60 * minute);
            limit = next_limit(limit, waited, &states_at(minute));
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
