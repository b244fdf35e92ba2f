//! Starts or attaches an engine, and notices when it is gone.

use std::env;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, anyhow};
use izar_common::service;
use izar_common::wire::external::Kind;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::dialect::{self, Launch};
use crate::ending::Ending;
use crate::http::{Complaint, Server};
use crate::processes::{is_stopped, was_signalled};
use crate::settings::Settings;

const POLL: Duration = Duration::from_millis(100);
const UNHEALTHY_POLLS: u32 = 20;

pub fn start(settings: &Settings, launch: &Launch<'_>) -> anyhow::Result<(Child, Server)> {
    let (mut command, own_flags) = prepare(settings)?;
    if launch.engine.nodes() == 1 {
        // PyTorch's processes would otherwise listen for each other on the network.
        command
            .env("GLOO_SOCKET_IFNAME", "lo")
            .env("NCCL_SOCKET_IFNAME", "lo");
    } else if env::var_os("GLOO_SOCKET_IFNAME").is_none()
        && let Some(interface) = settings.address.and_then(interface_of)
    {
        // Gloo would offer the address of the host's name, which is often a loopback address.
        command.env("GLOO_SOCKET_IFNAME", interface);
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
        .stdout(std::io::stderr())
        .spawn()
        .with_context(|| format!("start {}", settings.command[0]))?;
    Ok((child, server))
}

/// Whether vLLM's help lists a flag. One that it lacks would end it.
pub async fn knows_flag(settings: &Settings, flag: &str) -> anyhow::Result<bool> {
    let (mut command, _) = prepare(settings)?;
    command.arg("--help=all").envs(&settings.env);
    let help = command.output().await;
    let help = help.with_context(|| format!("start {}", settings.command[0]))?;
    // If it gives no help, the start itself says what is wrong.
    Ok(!help.status.success() || String::from_utf8_lossy(&help.stdout).contains(flag))
}

/// The engine's program in its environment, and the flags that the operator has put after `serve`.
fn prepare(settings: &Settings) -> anyhow::Result<(Command, &[String])> {
    let (program, arguments) = settings
        .command
        .split_first()
        .context("the engine has no command")?;
    // vLLM wants its model right after `serve`.
    let serve = arguments.iter().rposition(|word| word == "serve");
    let (arguments, own_flags) = arguments.split_at(serve.map_or(arguments.len(), |at| at + 1));
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null());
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
    // The agent's own has no compiler, and SGLang would prefer it to the one in its packages.
    if env::var_os("CUDA_PATH").is_some_and(|path| !Path::new(&path).join("bin/nvcc").exists()) {
        command.env_remove("CUDA_PATH");
    }
    // Engines run the tools that are installed beside them, such as ninja.
    let beside = Path::new(program).parent();
    if let Some(folder) = beside.filter(|folder| folder.is_absolute()) {
        let inherited = env::var_os("PATH").unwrap_or_default();
        let folders = std::iter::once(PathBuf::from(folder)).chain(env::split_paths(&inherited));
        command.env("PATH", env::join_paths(folders)?);
    }
    Ok((command, own_flags))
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
pub async fn ended(mut child: Child, kind: Kind) -> anyhow::Error {
    let mut stops = 0;
    // A profiler may stop the process for a moment.
    while stops < 4 {
        match timeout(POLL, child.wait()).await {
            Ok(Ok(status)) => {
                let ending = if was_signalled(status) {
                    Ending::by_signal(kind)
                } else {
                    Ending::Failed
                };
                return ending.explain(anyhow!("the engine ended ({status})"));
            }
            Ok(Err(error)) => return error.into(),
            Err(_) if child.id().is_some_and(is_stopped) => stops += 1,
            Err(_) => stops = 0,
        }
    }
    Ending::Signalled.explain(anyhow!("the engine was stopped by a signal"))
}

/// Returns when an attached server no longer takes connections.
pub async fn detached(server: &Server) -> anyhow::Error {
    loop {
        sleep(10 * POLL).await;
        if let Err(error) = server.call("/v1/models", None).await {
            return Ending::Vanished.explain(error);
        }
    }
}

/// Waits until a started engine listens. The agent limits the time of loading.
pub async fn listening(server: &Server, kind: Kind) -> anyhow::Result<()> {
    let mut complaints = 0;
    while let Err(error) = server.call("/health", None).await {
        // The others answer 503 while they load, but vLLM listens only afterwards.
        complaints += u32::from(kind == Kind::Vllm && error.is::<Complaint>());
        if complaints == UNHEALTHY_POLLS {
            return Err(error.context("the engine has started, but is not healthy"));
        }
        sleep(POLL).await;
    }
    Ok(())
}

/// The network interface that has this address.
fn interface_of(address: IpAddr) -> Option<String> {
    nix::ifaddrs::getifaddrs().ok()?.find_map(|interface| {
        let own = interface.address?;
        let has_it = match address {
            IpAddr::V4(address) => own.as_sockaddr_in()?.ip() == address,
            IpAddr::V6(address) => own.as_sockaddr_in6()?.ip() == address,
        };
        has_it.then_some(interface.interface_name)
    })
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
    use super::{interface_of, visible};

    #[test]
    fn an_address_names_its_interface() {
        assert_eq!(interface_of([127, 0, 0, 1].into()).as_deref(), Some("lo"));
        assert_eq!(interface_of([224, 0, 0, 1].into()), None);
    }

    #[test]
    fn an_engine_sees_only_its_cards() {
        assert_eq!(visible(0..0, None), "");
        assert_eq!(visible(2..4, None), "2,3");
        assert_eq!(visible(1..3, Some("7,GPU-a,4,5")), "GPU-a,4");
    }
}
