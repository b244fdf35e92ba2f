//! `izar-agent`: the daemon on each server that runs models. The subcommand `worker` is one of its
//! child processes, `inspect` describes a model file, `bench` measures the engine, and
//! `repair-helper` does the parts of a GPU repair that need root.
#![forbid(unsafe_code)]

use std::io::Read;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{Parser, Subcommand};
use izar_agent::config::Config;
use izar_agent::config_report::config_report;
use izar_agent::daemon::AgentDaemon;
use izar_common::{descriptors, logging, secrecy, service};
use izar_external::worker::EXTERNAL_WORKER_SETUP_ENV;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

/// The daemon's runtime gets one thread for every `CORES_PER_RUNTIME_THREAD` cores, up to `MAX_RUNTIME_THREADS`. It
/// only forwards frames, and the cores belong to the workers. With few threads, the thread that
/// receives a frame usually forwards it too, without waking another one.
const MAX_RUNTIME_THREADS: usize = 4;
const CORES_PER_RUNTIME_THREAD: usize = 4;

/// Runs the workers that the controllers assign to this server.
#[derive(Debug, Parser)]
#[command(version, args_conflicts_with_subcommands = true)]
struct AgentArgs {
    /// The configuration file.
    #[arg(long)]
    config: Option<PathBuf>,
    /// Check the configuration and exit; names certificates that cannot be used yet.
    #[arg(long)]
    check_config: bool,
    /// With --check-config: print the configuration as JSON (for izar doctor).
    #[arg(long, requires = "check_config", hide = true)]
    json: bool,
    /// Check the configuration and the certificates, and exit; status 1 if a start or a reload
    /// would fail.
    #[arg(long)]
    check_files: bool,
    /// Stop when standard input ends (used by `izar dev`, so that no child outlives it).
    #[arg(long, hide = true)]
    stdin_lifeline: bool,
    /// Print the schema of the settings, which the manual's reference is generated from.
    #[arg(long, hide = true)]
    print_schemas: bool,
    #[command(subcommand)]
    command: Option<AgentSubcommand>,
}

#[derive(Debug, Subcommand)]
enum AgentSubcommand {
    /// Run one replica. Only the agent starts it; standard input is a socket to the agent.
    #[command(hide = true)]
    Worker {
        /// The replica's name, for process lists.
        #[arg(long)]
        name: Option<String>,
        #[arg(long)]
        log_level: Option<String>,
    },
    /// Compute one part of a split model (started by a worker).
    #[command(hide = true)]
    Shard,
    /// Calibrate a split model with the cores of all its parts (started by a worker).
    #[command(hide = true)]
    Calibrate,
    /// End an external engine once its worker has died (started by that worker).
    #[command(hide = true)]
    Reap { worker: u32 },
    /// Describe a model file or folder.
    Inspect {
        /// A .gguf file, or a folder in Hugging Face format.
        path: PathBuf,
        /// The usable memory of an agent, in bytes; repeat it for each agent.
        #[arg(long)]
        agent_memory: Vec<u64>,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Carry out one request that needs root; standard input is the socket of the agent's request
    /// (izar-gpu@.service).
    #[command(hide = true)]
    RepairHelper(izar_agent::repair_helper::RepairHelperArgs),
    /// Test a device with questions whose answers are known.
    Probe(izar_agent::probe::DeviceProbeArgs),
    /// Print the NVIDIA cards that workers can use, or why they cannot, as JSON.
    Cards,
    /// Measure the engine.
    #[command(subcommand)]
    Bench(izar_agent::bench::BenchCommand),
}

impl AgentSubcommand {
    /// Whether this process supervises an external engine, which inherits its environment.
    fn is_external_worker(&self) -> bool {
        matches!(self, Self::Worker { .. }) && std::env::var_os(EXTERNAL_WORKER_SETUP_ENV).is_some()
    }
}

fn main() {
    secrecy::disable_core_dumps();
    izar_kernels::cuda::exit::run_and_exit(|| run(AgentArgs::parse()))
}

fn run(mut args: AgentArgs) -> anyhow::Result<()> {
    izar_kernels::startup::timeout()?;
    izar_kernels::startup::allows_graphs()?;
    // The daemon has no subcommand, and its environment reaches external engines too.
    if let Some(command) = &args.command
        && !command.is_external_worker()
    {
        izar_kernels::cuda::set_environment();
    }
    match args.command.take() {
        Some(AgentSubcommand::Worker { log_level, .. }) => {
            let agent = connect_to_parent(log_level.as_deref())?;
            match std::env::var(EXTERNAL_WORKER_SETUP_ENV) {
                Ok(setup) => izar_external::worker::run(agent, &setup),
                Err(_) => izar_engine::serve::run(agent),
            }
        }
        Some(AgentSubcommand::Reap { worker }) => izar_external::processes::run_reaper(worker),
        Some(AgentSubcommand::Shard) => connect_to_parent(None).and_then(izar_engine::split::run),
        Some(AgentSubcommand::Calibrate) => {
            connect_to_parent(None).and_then(izar_engine::calibration::run_child)
        }
        Some(AgentSubcommand::Inspect {
            path,
            agent_memory,
            json,
        }) => izar_agent::inspect::run(&path, &agent_memory, json),
        Some(AgentSubcommand::RepairHelper(args)) => izar_agent::repair_helper::run(&args),
        Some(AgentSubcommand::Probe(args)) => izar_agent::probe::run(&args),
        Some(AgentSubcommand::Cards) => izar_agent::cuda_inventory::print(),
        Some(AgentSubcommand::Bench(command)) => izar_agent::bench::run(command),
        None if args.print_schemas => {
            let schemas = serde_json::json!({"settings": schemars::schema_for!(Config)});
            serde_json::to_writer(std::io::stdout(), &schemas).context("print the schemas")
        }
        None => match &args.config {
            Some(config) => run_daemon(config, &args),
            None => Err(anyhow::anyhow!("--config FILE is needed")),
        },
    }
}

/// Starts logging, and returns the socket to the process that started this one.
fn connect_to_parent(log_level: Option<&str>) -> anyhow::Result<UnixStream> {
    logging::init(log_level);
    let stdin = std::io::stdin()
        .as_fd()
        .try_clone_to_owned()
        .context("take standard input")?;
    let stream = UnixStream::from(stdin);
    stream
        .peer_addr()
        .context("standard input is not the agent's socket; workers are started by the agent")?;
    Ok(stream)
}

fn run_daemon(config: &Path, args: &AgentArgs) -> anyhow::Result<()> {
    let path = config;
    let config = Config::load(path)?;
    if args.json {
        println!(
            "{}",
            serde_json::to_string(&config_report(config))
                .context("write the configuration as JSON")?
        );
        return Ok(());
    }
    if args.check_config || args.check_files {
        let certificate_problem = izar_agent::daemon::certificate_problem(&config);
        if let Some(reason) = certificate_problem.as_ref().filter(|_| args.check_files) {
            anyhow::bail!("{reason}");
        }
        println!("{}: ok", path.display());
        certificate_problem
            .iter()
            .for_each(|reason| println!("not usable yet: {reason}"));
        return Ok(());
    }
    secrecy::forbid_debuggers();
    logging::init_daemon(config.log.level.as_deref());
    // Workers inherit the limit. The worker of an external engine has a connection for each job.
    descriptors::raise_limit(0);
    let threads = std::thread::available_parallelism().map_or(1, |cores| {
        (cores.get() / CORES_PER_RUNTIME_THREAD).clamp(1, MAX_RUNTIME_THREADS)
    });
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .enable_all()
        .build()
        .context("start the runtime")?;
    runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
        let mut interrupt = signal(SignalKind::interrupt()).context("listen for SIGINT")?;
        let stdin_end = args.stdin_lifeline.then(watch_stdin_end);
        let lifeline = async {
            match stdin_end {
                Some(end) => drop(end.await),
                None => std::future::pending().await,
            }
        };
        let mut hangup = signal(SignalKind::hangup()).context("listen for SIGHUP")?;
        let daemon = service::with_extended_timeout(AgentDaemon::start(config)).await?;
        let mut starting = true;
        {
            let first_session = service::with_extended_timeout(daemon.wait_for_first_session());
            tokio::pin!(lifeline, first_session);
            loop {
                tokio::select! {
                    _ = terminate.recv() => break,
                    _ = interrupt.recv() => break,
                    () = &mut lifeline => break,
                    _ = hangup.recv() => daemon.reload(),
                    () = &mut first_session, if starting => {
                        starting = false;
                        service::notify_ready();
                    }
                }
            }
        }
        service::notify_stopping("drains");
        service::with_extended_timeout(daemon.stop()).await;
        Ok(())
    })
}

/// Resolves when standard input ends. Nothing joins the thread, because a read of standard input
/// cannot be cancelled.
fn watch_stdin_end() -> oneshot::Receiver<()> {
    let (tx, rx) = oneshot::channel();
    izar_common::tasks::thread("lifeline", move || {
        let mut stdin = std::io::stdin().lock();
        let mut buffer = [0; 256];
        while stdin.read(&mut buffer).is_ok_and(|bytes| bytes > 0) {}
        let _ = tx.send(());
    })
    .expect("a thread starts");
    rx
}
