//! The agent's configuration: one TOML file, read once and checked completely before anything else
//! is opened.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use izar_common::controllers::KnownControllers;
use izar_common::health::gpu::MAX_GPUS_PER_SERVER;
use izar_common::id::{ClusterId, NodeId, SiteId};
use izar_common::{config, tls};
use izar_external::settings::Settings;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::gpu;

/// A site has up to five controllers, and the file may still name some that are being replaced.
const MAX_CONTROLLERS: usize = 16;

/// Limits for the number of labels, and for each key or value. Every report carries the labels.
const MAX_AGENT_LABELS: usize = 32;
const MAX_AGENT_LABEL_BYTES: usize = 63;

const MAX_EXTERNAL_ENGINES: usize = 32;

/// The agent's settings. Which models it runs is not among them: the controllers decide that.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Name of the cluster, as in this node's certificate.
    pub cluster: ClusterId,
    /// Name of the site, as in this node's certificate.
    pub site: SiteId,
    /// This agent's name, unique within the site.
    pub node: NodeId,
    /// Holds fetched model files, the id of the last GPU repair, and the list of revoked
    /// certificates. Created with mode 0700 if missing. It may be deleted while the agent is
    /// stopped and no repair is open (`izar gpus`).
    #[schemars(extend("format" = "path"))]
    pub data_dir: PathBuf,
    /// An existing folder for model files, which get a subfolder there. Default: they are in `data_dir`.
    #[serde(default)]
    #[schemars(extend("format" = "path"))]
    pub models_dir: Option<PathBuf>,
    /// This node's certificate for QUIC, issued by the cluster's CA (`izar pki issue`).
    pub tls: tls::Files,
    /// The QUIC addresses of every controller of the site. 1 to 16.
    pub controllers: Vec<SocketAddr>,
    /// Properties of the server that deployments can require, such as `rack = "r7"`. At most 32;
    /// keys and values have at most 63 bytes each.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    #[serde(default)]
    pub engine: EngineSettings,
    /// External engines, by the names that deployments use; a name with a dot needs quotes. At most 32.
    #[serde(default)]
    pub engines: BTreeMap<String, Settings>,
    #[serde(default)]
    pub stop: ShutdownSettings,
    #[serde(default)]
    pub gpu: gpu::GpuSettings,
    #[serde(default)]
    pub log: LogSettings,
    /// How stored files are checked in the background.
    #[serde(default)]
    pub scrub: izar_common::scrub::DiskScrubSettings,
    #[serde(default)]
    pub spread: izar_spread::SpreadSettings,
}

/// How the agent stops.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ShutdownSettings {
    /// How many milliseconds running answers get to finish when the agent stops. After that they
    /// continue on another agent, or wait for one. Default 10,000, at most 170,000 (the unit's
    /// `TimeoutStopSec=` is 180 s).
    pub drain_ms: u64,
}

impl Default for ShutdownSettings {
    fn default() -> Self {
        Self { drain_ms: 10_000 }
    }
}

const MAX_SHUTDOWN_DRAIN_MS: u64 = 170_000;

/// How workers compute, unless the deployment says otherwise.
#[derive(Debug, Clone, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct EngineSettings {
    /// Threads per worker. With the default, 0, a worker uses all physical cores, and shares them while others
    /// are busy. At most 1024.
    pub threads: u32,
    /// The CPUs to bind worker threads to, one thread each, as Linux numbers them: `"0-7,16"`. A
    /// worker takes free ones, from one NUMA node if it can. If too few are free, its threads are not
    /// bound. Default: threads are only bound to NUMA nodes. The threads of a worker on cards share all of its CPUs.
    /// Workers on CPUs without a number of threads share the whole list.
    pub cpus: Option<CpuList>,
    /// How many seconds an NVIDIA card may take for one step, of starting up or of computing. 1 to
    /// 86,400. Default: the environment variable `IZAR_CARD_TIMEOUT_S`, or 50.
    pub card_timeout_s: Option<u64>,
    /// Whether workers on NVIDIA cards replay decode steps as CUDA graphs. Without them, decoding is slower and gives
    /// the same results. Default: true, unless the environment variable `IZAR_CARD_GRAPHS` is 0.
    pub card_graphs: Option<bool>,
    /// The saved output of `izar-agent probe --kernels`, for support bundles. Default: `/var/log/izar-kernels.txt`.
    pub kernel_report: Option<PathBuf>,
}

/// A list of CPUs without duplicates, in the order given.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
pub struct CpuList(pub Vec<u32>);

/// The highest CPU number that Linux accepts in an affinity call.
const MAX_CPU_NUMBER: u32 = 1023;

impl TryFrom<String> for CpuList {
    type Error = String;
    fn try_from(list: String) -> Result<Self, String> {
        let mut cpus = Vec::new();
        for part in list.split(',') {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let [first, last] = [first, last].map(|number| number.trim().parse::<u32>());
            let (Ok(first), Ok(last)) = (first, last) else {
                return Err(format!(
                    "`{part}` is not a CPU or a range of them, as in 0-7,16"
                ));
            };
            if first > last || last > MAX_CPU_NUMBER {
                return Err(format!(
                    "`{part}` is not a range between 0 and {MAX_CPU_NUMBER}"
                ));
            }
            if let Some(duplicate) = (first..=last).find(|cpu| cpus.contains(cpu)) {
                return Err(format!("CPU {duplicate} is listed twice"));
            }
            cpus.extend(first..=last);
        }
        Ok(Self(cpus))
    }
}

/// What is logged.
#[derive(Debug, Clone, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct LogSettings {
    /// `error`, `warn`, `info` (default), `debug` or `trace`; workers log at the same level.
    pub level: Option<String>,
}

impl Config {
    /// Reads and checks the file. Relative paths start at the file's folder, and `credential:NAME`
    /// names a credential from systemd.
    pub fn load(path: &Path) -> anyhow::Result<Self> {
        let mut config: Self = config::load(path)?;
        let base = path.parent().unwrap_or(Path::new("."));
        let credentials = config::credentials_dir();
        for file in [
            &mut config.data_dir,
            &mut config.tls.ca,
            &mut config.tls.cert,
            &mut config.tls.key,
        ]
        .into_iter()
        .chain(&mut config.models_dir)
        .chain(
            config
                .engines
                .values_mut()
                .flat_map(|engine| &mut engine.api_key_file),
        ) {
            *file = config::resolve_path(base, file, credentials.as_deref());
        }
        let gpu = &mut config.gpu;
        for file in [
            &mut gpu.nvml,
            &mut gpu.kernel_log,
            &mut gpu.helper,
            &mut gpu.probe,
        ]
        .into_iter()
        .flatten()
        {
            *file = base.join(&*file);
        }
        config
            .check()
            .with_context(|| format!("check {}", path.display()))?;
        Ok(config)
    }

    fn check(&self) -> anyhow::Result<()> {
        let count = self.controllers.len();
        ensure!(
            (1..=MAX_CONTROLLERS).contains(&count),
            "controllers: {count} addresses; 1 to {MAX_CONTROLLERS} are needed"
        );
        for (i, address) in self.controllers.iter().enumerate() {
            ensure!(
                !self.controllers[..i].contains(address),
                "controllers: {address} is listed twice"
            );
            ensure!(address.port() != 0, "controllers: {address} has no port");
        }
        ensure!(
            self.labels.len() <= MAX_AGENT_LABELS,
            "labels: {} labels, at most {MAX_AGENT_LABELS} are allowed",
            self.labels.len()
        );
        for (key, value) in &self.labels {
            for word in [key, value] {
                let is_valid = !word.is_empty()
                    && word.len() <= MAX_AGENT_LABEL_BYTES
                    && !word.contains(|c: char| c.is_control());
                ensure!(
                    is_valid,
                    "labels: `{key} = {value:?}` is empty, longer than {MAX_AGENT_LABEL_BYTES} bytes or not printable"
                );
            }
        }
        ensure!(
            self.engines.len() <= MAX_EXTERNAL_ENGINES,
            "engines: at most {MAX_EXTERNAL_ENGINES} are allowed"
        );
        for (name, engine) in &self.engines {
            NodeId::new(name).context("engines")?;
            ensure!(
                name != "izar",
                "engines: izar is the name of the built-in engine"
            );
            engine
                .check()
                .map_err(|error| anyhow::anyhow!("engines.{name}.{error:#}"))?;
        }
        let drain = self.stop.drain_ms;
        ensure!(
            drain <= MAX_SHUTDOWN_DRAIN_MS,
            "stop.drain_ms: {drain} is more than {MAX_SHUTDOWN_DRAIN_MS}; systemd would cut it short"
        );
        ensure!(
            self.engine.threads <= 1024,
            "engine.threads: {} is more than 1024",
            self.engine.threads
        );
        if let Some(seconds) = self.engine.card_timeout_s {
            let allowed = izar_kernels::startup::STARTUP_TIMEOUT_RANGE_S;
            ensure!(
                allowed.contains(&seconds),
                "engine.card_timeout_s: {seconds} is not between 1 and {}",
                allowed.end()
            );
        }
        let expected = self.gpu.expected.unwrap_or(0);
        ensure!(
            expected as usize <= MAX_GPUS_PER_SERVER,
            "gpu.expected: {expected} is more than {MAX_GPUS_PER_SERVER}"
        );
        if let Some(probe) = &self.gpu.probe {
            let is_executable = probe
                .metadata()
                .is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0);
            ensure!(
                is_executable,
                "gpu.probe: {} is not an executable file",
                probe.display()
            );
        }
        self.gpu
            .limits
            .check()
            .map_err(|error| anyhow::anyhow!("gpu.limits.{error}"))?;
        Ok(())
    }

    /// The configured controllers, and those that an earlier process has learned of.
    pub fn known_controllers(&self) -> KnownControllers {
        KnownControllers::open(&self.controllers, self.data_dir.join("controllers.json"))
    }

    /// The address of the agent's own UDP socket: any free port, on loopback if all controllers are
    /// on loopback.
    pub fn bind_address(&self) -> SocketAddr {
        let any = |test: fn(&SocketAddr) -> bool| self.controllers.iter().any(test);
        let address = match (
            any(SocketAddr::is_ipv6),
            any(|address| !address.ip().is_loopback()),
        ) {
            (false, false) => "127.0.0.1:0",
            (false, true) => "0.0.0.0:0",
            (true, _) => "[::]:0",
        };
        address
            .parse()
            .expect("the literals above are valid addresses")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = r#"
        cluster = "dev"
        site = "local"
        node = "a1"
        data_dir = "data"
        controllers = ["127.0.0.1:7001", "127.0.0.1:7002"]
        [tls]
        ca = "ca.pem"
        cert = "/etc/a1.pem"
        key = "a1.key"
    "#;

    fn load(text: &str) -> anyhow::Result<Config> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("agent.toml");
        std::fs::write(&path, text)?;
        Config::load(&path)
    }

    fn check(from: &str, to: &str, expected: &str) {
        let error = format!("{:#}", load(&GOOD.replace(from, to)).unwrap_err());
        assert!(error.contains(expected), "{error}");
    }

    #[test]
    fn relative_paths_start_at_the_files_folder() {
        let config = load(GOOD).unwrap();
        assert!(config.data_dir.is_absolute() && config.data_dir.ends_with("data"));
        assert_eq!(config.tls.cert, Path::new("/etc/a1.pem"));
        assert_eq!(
            (
                config.engine.threads,
                config.bind_address().to_string().as_str()
            ),
            (0, "127.0.0.1:0")
        );
    }

    #[test]
    fn cpus_are_numbers_and_ranges() {
        let config = load(&GOOD.replace("[tls]", "[engine]\ncpus = \"2, 4-6\"\n[tls]")).unwrap();
        assert_eq!(config.engine.cpus, Some(CpuList(vec![2, 4, 5, 6])));
    }

    #[test]
    fn mistakes_are_named() {
        check("[tls]", "[engine]\nthreds = 2\n[tls]", "threds");
        check(
            "7002",
            "7001",
            "controllers: 127.0.0.1:7001 is listed twice",
        );
        check("7002", "0", "controllers: 127.0.0.1:0 has no port");
        check(
            r#"["127.0.0.1:7001", "127.0.0.1:7002"]"#,
            "[]",
            "controllers: 0 addresses",
        );
        check(
            "[tls]",
            "[engine]\ncpus = \"0-3,x\"\n[tls]",
            "`x` is not a CPU",
        );
        check(
            "[tls]",
            "[engine]\ncpus = \"3-1\"\n[tls]",
            "`3-1` is not a range between 0 and 1023",
        );
        check(
            "[tls]",
            "[engine]\ncpus = \"0-3,2\"\n[tls]",
            "CPU 2 is listed twice",
        );
        check(
            "[tls]",
            "[engine]\nthreads = 5000\n[tls]",
            "engine.threads: 5000",
        );
        check(
            "[tls]",
            "[gpu]\nexpected = 65\n[tls]",
            "gpu.expected: 65 is more than 64",
        );
        check("[tls]", "[gpu]\nmode = \"acts\"\n[tls]", "acts");
        check(
            "[tls]",
            "[gpu]\nprobe = \"agent.toml\"\n[tls]",
            "agent.toml is not an executable file",
        );
        check("[tls]", "[gpu]\nnmvl = \"/x\"\n[tls]", "nmvl");
        check(
            "[tls]",
            "[gpu.limits]\nhot_celcius = 80\n[tls]",
            "hot_celcius",
        );
        check(
            "[tls]",
            "[gpu.limits]\nhot_celcius = 80\n[tls]",
            "agent.toml:8:1: ",
        );
        let hot = "gpu.limits.hot_celsius: 850 is not between 40 and 120";
        check("[tls]", "[gpu.limits]\nhot_celsius = 850\n[tls]", hot);
        check(
            "[tls]",
            "[gpu.limits]\nprobation_minutes = 0\n[tls]",
            "gpu.limits.probation_minutes: 0 is not",
        );
    }
}
