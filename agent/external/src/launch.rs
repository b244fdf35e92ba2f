//! Starts or attaches an engine, and notices when it is gone.

use std::env;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, anyhow};
use izar_common::service;
use izar_common::wire::external::ExternalEngineKind;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::dialect::{self, EngineLaunchConfig};
use crate::exit_cause::EngineExitCause;
use crate::http::{EngineApiError, EngineClient};
use crate::processes::{is_stopped, was_signalled};
use crate::settings::Settings;

const ENGINE_POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_VLLM_STARTUP_UNHEALTHY_POLLS: u32 = 20;

const GLOO_INTERFACE_ENV: &str = "GLOO_SOCKET_IFNAME";
const NCCL_INTERFACE_ENV: &str = "NCCL_SOCKET_IFNAME";
const LOOPBACK_INTERFACE: &str = "lo";

/// An address of this server, and the network interface that has it.
struct LocalAddress {
    interface: String,
    address: IpAddr,
}

pub fn start(
    settings: &Settings,
    launch: &EngineLaunchConfig<'_>,
) -> anyhow::Result<(Child, EngineClient)> {
    let (mut command, operator_flags) = base_command(settings)?;
    if launch.options.nodes() == 1 {
        // PyTorch's processes would otherwise listen for each other on the network.
        command
            .env(GLOO_INTERFACE_ENV, LOOPBACK_INTERFACE)
            .env(NCCL_INTERFACE_ENV, LOOPBACK_INTERFACE);
    } else if let Some(address) = settings.address {
        // Gloo would offer the address of the host's name, which is often a loopback address. NCCL would take the
        // first interface that it finds, which may be on another network.
        let variables = interface_variables(address, &local_addresses()).into_iter();
        command.envs(variables.filter(|(name, _)| env::var_os(name).is_none()));
    }
    let inherited = env::var("CUDA_VISIBLE_DEVICES").ok();
    command.env(
        "CUDA_VISIBLE_DEVICES",
        visible_devices(launch.options.gpus(), inherited.as_deref()),
    );

    let client = dialect::for_kind(settings.kind).configure_launch(launch, &mut command)?;
    command.args(operator_flags);
    for (name, value) in launch
        .options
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
    Ok((child, client))
}

/// Whether vLLM's help lists a flag. One that it lacks would end it.
pub async fn supports_flag(settings: &Settings, flag: &str) -> anyhow::Result<bool> {
    let (mut command, _) = base_command(settings)?;
    command.arg("--help=all").envs(&settings.env);
    let help = command.output().await;
    let help = help.with_context(|| format!("start {}", settings.command[0]))?;
    // If it gives no help, the start itself says what is wrong.
    Ok(!help.status.success() || String::from_utf8_lossy(&help.stdout).contains(flag))
}

/// The engine's program in its environment, and the flags that the operator has put after `serve`.
fn base_command(settings: &Settings) -> anyhow::Result<(Command, &[String])> {
    let (program, arguments) = settings
        .command
        .split_first()
        .context("the engine has no command")?;
    // vLLM wants its model right after `serve`.
    let serve = arguments.iter().rposition(|word| word == "serve");
    let (arguments, operator_flags) =
        arguments.split_at(serve.map_or(arguments.len(), |at| at + 1));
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
    // The agent's own `CUDA_PATH` has no compiler, and SGLang would prefer it to the one in its packages.
    if env::var_os("CUDA_PATH").is_some_and(|path| !Path::new(&path).join("bin/nvcc").exists()) {
        command.env_remove("CUDA_PATH");
    }
    // Engines run the tools that are installed beside them, such as ninja.
    let program_folder = Path::new(program).parent();
    if let Some(folder) = program_folder.filter(|folder| folder.is_absolute()) {
        let inherited = env::var_os("PATH").unwrap_or_default();
        let folders = std::iter::once(PathBuf::from(folder)).chain(env::split_paths(&inherited));
        command.env("PATH", env::join_paths(folders)?);
    }
    Ok((command, operator_flags))
}

pub fn attach(settings: &Settings, url: &str) -> anyhow::Result<EngineClient> {
    let mut api_key = None;
    if let Some(file) = &settings.api_key_file {
        let text =
            std::fs::read_to_string(file).with_context(|| format!("read {}", file.display()))?;
        api_key = Some(text.trim_start_matches('\u{feff}').trim().to_owned());
    }
    Ok(EngineClient::new(url.parse()?, api_key))
}

/// Returns when the engine's process has ended or was stopped.
pub async fn wait_for_exit(mut child: Child, kind: ExternalEngineKind) -> anyhow::Error {
    let mut stopped_polls = 0;
    // A profiler may stop the process for a moment.
    while stopped_polls < 4 {
        match timeout(ENGINE_POLL_INTERVAL, child.wait()).await {
            Ok(Ok(status)) => {
                let cause = if was_signalled(status) {
                    EngineExitCause::for_signal(kind)
                } else {
                    EngineExitCause::Failed
                };
                return cause.add_to_error(anyhow!("the engine ended ({status})"));
            }
            Ok(Err(error)) => return error.into(),
            Err(_) if child.id().is_some_and(is_stopped) => stopped_polls += 1,
            Err(_) => stopped_polls = 0,
        }
    }
    EngineExitCause::Signalled.add_to_error(anyhow!("the engine was stopped by a signal"))
}

/// Returns when an attached server no longer takes connections.
pub async fn wait_for_disconnect(client: &EngineClient) -> anyhow::Error {
    loop {
        sleep(10 * ENGINE_POLL_INTERVAL).await;
        if let Err(error) = client.call("/v1/models", None).await {
            return EngineExitCause::Vanished.add_to_error(error);
        }
    }
}

/// Waits until a started engine listens. The agent limits the time of loading.
pub async fn wait_until_healthy(
    client: &EngineClient,
    kind: ExternalEngineKind,
) -> anyhow::Result<()> {
    let mut unhealthy_polls = 0;
    while let Err(error) = client.call("/health", None).await {
        // The others answer 503 while they load, but vLLM listens only afterwards.
        unhealthy_polls +=
            u32::from(kind == ExternalEngineKind::Vllm && error.is::<EngineApiError>());
        if unhealthy_polls == MAX_VLLM_STARTUP_UNHEALTHY_POLLS {
            return Err(error.context("the engine has started, but is not healthy"));
        }
        sleep(ENGINE_POLL_INTERVAL).await;
    }
    Ok(())
}

/// The variables that make Gloo and NCCL use the interface that has `address`. Empty if no interface has it.
fn interface_variables(
    address: IpAddr,
    local_addresses: &[LocalAddress],
) -> Vec<(&'static str, String)> {
    let Some(own) = local_addresses
        .iter()
        .find(|local| local.address == address)
    else {
        return Vec::new();
    };
    let name = &own.interface;
    // NCCL reads a name as a prefix, so `eth1` would include `eth10`, unless `=` stands before it.
    let is_ambiguous = local_addresses
        .iter()
        .any(|other| other.interface != *name && other.interface.starts_with(name.as_str()));
    let exact_mark = if is_ambiguous { "=" } else { "" };
    vec![
        (GLOO_INTERFACE_ENV, name.clone()),
        (NCCL_INTERFACE_ENV, format!("{exact_mark}{name}")),
    ]
}

fn local_addresses() -> Vec<LocalAddress> {
    let entries = nix::ifaddrs::getifaddrs().into_iter().flatten();
    entries
        .filter_map(|entry| {
            let socket_address = entry.address?;
            let v4 = socket_address
                .as_sockaddr_in()
                .map(|v4| IpAddr::V4(v4.ip()));
            let v6 = socket_address
                .as_sockaddr_in6()
                .map(|v6| IpAddr::V6(v6.ip()));
            Some(LocalAddress {
                address: v4.or(v6)?,
                interface: entry.interface_name,
            })
        })
        .collect()
}

/// Names a worker's GPUs. Their numbers count within the list that the agent itself was given.
fn visible_devices(gpus: std::ops::Range<u16>, inherited: Option<&str>) -> String {
    let name = |gpu: u16| match inherited {
        Some(list) => list.split(',').nth(gpu.into()).map(str::to_owned),
        None => Some(gpu.to_string()),
    };
    Vec::from_iter(gpus.filter_map(name)).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interfaces(address: &str, local_addresses: &[LocalAddress]) -> Vec<String> {
        let variables = interface_variables(address.parse().unwrap(), local_addresses);
        variables.into_iter().map(|(_, value)| value).collect()
    }

    #[test]
    fn an_address_names_its_interface() {
        assert_eq!(interfaces("127.0.0.1", &local_addresses())[0], "lo");
        assert!(interfaces("224.0.0.1", &local_addresses()).is_empty());
    }

    #[test]
    fn nccl_gets_an_exact_name_if_another_interface_begins_with_it() {
        let server = [
            ("eth1", "10.0.1.1"),
            ("eth10", "10.0.10.1"),
            ("eth10", "fd00::1"),
        ];
        let server = server.map(|(interface, address)| LocalAddress {
            interface: interface.to_owned(),
            address: address.parse().unwrap(),
        });
        assert_eq!(interfaces("10.0.1.1", &server), ["eth1", "=eth1"]);
        assert_eq!(interfaces("10.0.10.1", &server), ["eth10", "eth10"]);
        assert_eq!(interfaces("fd00::1", &server), ["eth10", "eth10"]);
    }

    #[test]
    fn an_engine_sees_only_its_gpus() {
        assert_eq!(visible_devices(0..0, None), "");
        assert_eq!(visible_devices(2..4, None), "2,3");
        assert_eq!(visible_devices(1..3, Some("7,GPU-a,4,5")), "GPU-a,4");
    }
}
