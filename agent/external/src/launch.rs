//! Starts or attaches an engine, and makes sure that it answers.

use std::env;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use izar_common::chat::{Class, Job, JobEvent, Sampling, Task};
use izar_common::id::{DeploymentId, Hash, TurnId};
use izar_common::service;
use izar_common::wire::external::Kind;
use serde_json::json;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::dialect::{self, Launch};
use crate::http::{Complaint, Server};
use crate::job::Engine;
use crate::processes::is_stopped;
use crate::settings::Settings;

const POLL: Duration = Duration::from_millis(100);
/// Words that no two tokenizers number alike.
const SAMPLE: &str = "The hospital opens today";

pub fn start(settings: &Settings, launch: &Launch<'_>) -> anyhow::Result<(Child, Server)> {
    let (program, arguments) = settings
        .command
        .split_first()
        .context("the engine has no command")?;
    // vLLM wants its model right after `serve`.
    let serve = arguments.iter().rposition(|word| word == "serve");
    let (arguments, own_flags) = arguments.split_at(serve.map_or(arguments.len(), |at| at + 1));
    let mut command = Command::new(program);
    command
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(std::io::stderr());
    for name in [
        "HF_HUB_OFFLINE",
        "HF_HUB_DISABLE_TELEMETRY",
        "DO_NOT_TRACK",
        "PYTHONUNBUFFERED",
    ] {
        command.env(name, "1");
    }
    for name in [
        "NOTIFY_SOCKET",
        "CREDENTIALS_DIRECTORY",
        "VLLM_API_KEY",
        "LLAMA_API_KEY",
    ] {
        command.env_remove(name);
    }
    // Engines keep compiled kernels in their home, and a service can write only to its own folders.
    if let Some(cache) = env::var_os("XDG_CACHE_HOME").filter(|_| service::is_unit()) {
        command.env("HOME", cache);
    }
    if launch.engine.nodes() == 1 {
        // PyTorch's processes would otherwise listen for each other on the network.
        command
            .env("GLOO_SOCKET_IFNAME", "lo")
            .env("NCCL_SOCKET_IFNAME", "lo");
    }
    let inherited = env::var("CUDA_VISIBLE_DEVICES").ok();
    command.env(
        "CUDA_VISIBLE_DEVICES",
        visible(launch.engine.cards(), inherited.as_deref()),
    );

    let server = dialect::of(settings.kind).launch(launch, &mut command)?;
    command.args(own_flags);
    for (name, value) in launch
        .engine
        .external
        .iter()
        .flat_map(|external| &external.options)
    {
        command
            .arg(format!("--{name}"))
            .args((!value.is_empty()).then_some(value));
    }
    let child = command
        .envs(&settings.env)
        .spawn()
        .with_context(|| format!("start {program}"))?;
    Ok((child, server))
}

pub fn attach(settings: &Settings, url: &str) -> anyhow::Result<Server> {
    let mut key = None;
    if let Some(file) = &settings.api_key_file {
        let text =
            std::fs::read_to_string(file).with_context(|| format!("read {}", file.display()))?;
        key = Some(text.trim_start_matches('\u{feff}').trim().to_owned());
    }
    Ok(Server {
        address: url.parse()?,
        key,
    })
}

/// Returns when the engine's process has ended or was stopped.
pub async fn ended(mut child: Child) -> anyhow::Error {
    let mut stops = 0;
    // A profiler may stop the process for a moment.
    while stops < 4 {
        match timeout(POLL, child.wait()).await {
            Ok(Ok(status)) => return anyhow!("the engine ended ({status})"),
            Ok(Err(error)) => return error.into(),
            Err(_) if child.id().is_some_and(is_stopped) => stops += 1,
            Err(_) => stops = 0,
        }
    }
    anyhow!("the engine was stopped by a signal")
}

/// Returns when an attached server no longer takes connections.
pub async fn detached(server: &Server) -> anyhow::Error {
    loop {
        sleep(10 * POLL).await;
        if let Err(error) = server.call("/v1/models", None).await {
            return error;
        }
    }
}

/// Waits until a started engine listens. The agent limits the time of loading.
pub async fn listening(server: &Server) {
    while server.call("/health", None).await.is_err() {
        sleep(POLL).await;
    }
}

/// Returns an attached server's name for the model, if it has the deployment's context.
pub async fn served_name(
    server: &Server,
    wanted: Option<&str>,
    context: u32,
) -> anyhow::Result<String> {
    let listed = server.call("/v1/models", None).await?.json().await?;
    let mut models = listed["data"].as_array().into_iter().flatten();
    let model = models.find(|model| wanted.is_none_or(|wanted| model["id"] == wanted));
    let model = model.context("the server does not list the model; check `model` in agent.toml")?;
    if let Some(tokens) = model["max_model_len"]
        .as_u64()
        .or(model["meta"]["n_ctx"].as_u64())
    {
        ensure!(
            tokens >= context.into(),
            "the server's context is shorter than {context} tokens; deploy with --max-context {tokens}"
        );
    }
    Ok(model["id"].as_str().unwrap_or_default().to_owned())
}

/// With another model behind a URL, every token id would mean another word.
pub async fn check_tokenizer(engine: &Engine) -> anyhow::Result<()> {
    let body = match engine.kind {
        Kind::LlamaCpp => json!({ "model": engine.model, "content": SAMPLE }),
        Kind::Vllm | Kind::Sglang => {
            json!({ "model": engine.model, "prompt": SAMPLE, "add_special_tokens": false })
        }
    };
    let reply = match engine.server.call("/tokenize", Some(&body)).await {
        Err(error) if matches!(error.downcast_ref(), Some(Complaint { status: 404, .. })) => {
            return Ok(());
        }
        reply => reply?.json().await?,
    };
    let tokens = reply["tokens"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|token| token.as_u64());
    let spelled: Vec<u8> = tokens
        .flat_map(|token| engine.text.token_bytes(token as u32))
        .copied()
        .collect();
    ensure!(
        spelled.ends_with(SAMPLE.as_bytes()),
        "the server has another tokenizer; import the model that it serves"
    );
    Ok(())
}

/// Asks for one token. An engine that hangs still says that it is healthy.
pub async fn try_out(engine: &Engine) -> anyhow::Result<()> {
    let job = Job {
        turn: TurnId(0),
        choice: 0,
        attempt: 0,
        deployment: DeploymentId::new("trial")?,
        revision: Hash([0; 32]),
        task: Task::Answer,
        prompt: engine.text.encode("The")?,
        delivered: Vec::new(),
        sampling: Sampling {
            max_tokens: 1,
            temperature: 0.0,
            ..Sampling::default()
        },
        cache_salt: [0; 16],
        numerics: None,
        class: Class::default(),
        capsule: Vec::new(),
    };
    let (outbox, _token) = tokio::sync::mpsc::channel(1);
    match engine.answer(0, &job, &outbox).await {
        JobEvent::Failed { reason, .. } | JobEvent::Refused { reason } => {
            bail!("a first request failed: {reason}")
        }
        _ => Ok(()),
    }
}

/// Names a worker's cards. Their numbers count within the list that the agent itself was given.
fn visible(cards: std::ops::Range<u16>, inherited: Option<&str>) -> String {
    let name = |card: u16| match inherited {
        Some(list) => list.split(',').nth(card.into()).map(str::to_owned),
        None => Some(card.to_string()),
    };
    Vec::from_iter(cards.filter_map(name)).join(",")
}

#[cfg(test)]
mod tests {
    use super::visible;

    #[test]
    fn an_engine_sees_only_its_cards() {
        assert_eq!(visible(0..0, None), "");
        assert_eq!(visible(2..4, None), "2,3");
        assert_eq!(visible(1..3, Some("7,GPU-a,4,5")), "GPU-a,4");
    }
}
