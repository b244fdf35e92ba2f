//! `izar-controller`: runs the controller until SIGTERM or SIGINT, then exits with 0. SIGHUP
//! reloads certificates.
#![forbid(unsafe_code)]

use std::os::unix::net::UnixListener;
use std::path::PathBuf;

use anyhow::Context;
use clap::Parser;
use izar_cluster::kms::pkcs11;
use izar_common::descriptors::{self, ConnectionDirection};
use izar_common::{logging, secrecy, service};
use izar_config::Config;
use izar_consensus::raft::RaftOptions;
use izar_controller::daemon::{self, ControllerDaemon};
use izar_documents::reader;
use izar_node::ShutdownReason;
use tokio::signal::unix::{SignalKind, signal};

/// A request allocates on one thread and frees on others, which is slow with the C library's
/// allocator.
#[global_allocator]
static GLOBAL_ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Most threads of the runtime, which gets half of the cores. The other half is for Raft, which has
/// its own threads, and for other processes. Fewer threads also mean fewer wake-ups, because more
/// work stays on the same thread.
const MAX_RUNTIME_THREADS: usize = 16;

/// With a lower limit of open files, the reserve for storage would be too small.
const MIN_OPEN_FILE_LIMIT: u64 = 128;

/// Serve the API, keep the replicated state, and schedule requests across agents
#[derive(Debug, Parser)]
#[command(version)]
struct ControllerArgs {
    /// Configuration file
    #[arg(long)]
    config: PathBuf,
    /// Check the configuration and exit; also lists problems with keys and certificates
    #[arg(long)]
    check_config: bool,
    /// Check the configuration, certificates and secrets, and exit with 1 if one is unusable;
    /// only a start checks the order of the master keys
    #[arg(long)]
    check_files: bool,
    /// Stop when standard input ends (used by `izar dev`, so that no child process outlives it)
    #[arg(long, hide = true)]
    stdin_lifeline: bool,
}

fn main() -> std::process::ExitCode {
    secrecy::disable_core_dumps();
    secrecy::forbid_debuggers();
    let result = match std::env::args_os().next() {
        Some(name) if name == pkcs11::KMS_PROGRAM_NAME => pkcs11::main(),
        Some(name) if name == reader::READER_PROGRAM_NAME => reader::main(),
        _ if std::env::args_os().skip(1).eq(["--print-schemas"]) => print_schemas(),
        _ => run(&ControllerArgs::parse()),
    };
    let status = match result {
        Ok(()) => std::process::ExitCode::SUCCESS,
        Err(error) => {
            logging::print_line(format_args!("izar-controller: {error:#}"));
            std::process::ExitCode::FAILURE
        }
    };
    log::logger().flush();
    status
}

/// Prints what the manual's reference is generated from. Unlike `ControllerArgs`, this needs no `--config`.
fn print_schemas() -> anyhow::Result<()> {
    let schemas = serde_json::json!({
        "settings": schemars::schema_for!(Config),
        "admin": izar_admin::control::openapi_document(),
    });
    serde_json::to_writer(std::io::stdout(), &schemas).context("print the schemas")
}

fn run(arguments: &ControllerArgs) -> anyhow::Result<()> {
    let config = Config::load(&arguments.config)?;
    if arguments.check_config || arguments.check_files {
        let unusable = daemon::check_files(&config);
        if arguments.check_files && !unusable.is_empty() {
            anyhow::bail!("{}", unusable.join("\n"));
        }
        println!("{}: ok", arguments.config.display());
        unusable
            .iter()
            .for_each(|reason| println!("not usable yet: {reason}"));
        return Ok(());
    }
    // The original is kept for a restart.
    let inherited = service::inherited_socket()?;
    let admin = inherited
        .as_ref()
        .map(UnixListener::try_clone)
        .transpose()?;
    izar_migration::ensure_migrated(&RaftOptions::new(&config), &arguments.config)?;
    logging::init_daemon(config.log.level.as_deref());
    if config.reader.allow_unconfined {
        reader::allow_unconfined();
    }
    raise_open_files(config.limits.connections as u64)?;
    let threads = std::thread::available_parallelism()
        .map_or(1, |cores| (cores.get() / 2).clamp(1, MAX_RUNTIME_THREADS));
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .enable_all()
        .build()
        .context("start the runtime")?;
    let result = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
        let mut interrupt = signal(SignalKind::interrupt()).context("listen for SIGINT")?;
        let mut hangup = signal(SignalKind::hangup()).context("listen for SIGHUP")?;
        let lifeline = stdin_end();
        tokio::pin!(lifeline);
        // The start may wait for other members. It is safe to interrupt it at any point.
        let daemon = tokio::select! {
            started = service::with_extended_timeout(ControllerDaemon::start(config, admin)) => started?,
            _ = terminate.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
            () = &mut lifeline, if arguments.stdin_lifeline => return Ok(()),
        };
        service::notify_ready();
        let reason = loop {
            tokio::select! {
                reason = daemon.stop_required() => break reason,
                _ = terminate.recv() => break ShutdownReason::Requested,
                _ = interrupt.recv() => break ShutdownReason::Requested,
                () = &mut lifeline, if arguments.stdin_lifeline => break ShutdownReason::Requested,
                _ = hangup.recv() => daemon.reload(),
            }
        };
        let stopping_status = match reason {
            ShutdownReason::Requested => Some("draining"),
            ShutdownReason::Removed => Some("removed from its site"),
            ShutdownReason::NeedsSnapshot | ShutdownReason::RolledBack => None,
        };
        if let Some(status) = stopping_status {
            service::notify_stopping(status);
            return service::with_extended_timeout(daemon.stop(reason)).await;
        }
        daemon.stop(reason).await?;
        // The new program would not learn of a signal that has arrived meanwhile.
        tokio::select! {
            biased;
            _ = terminate.recv() => Ok(()),
            _ = interrupt.recv() => Ok(()),
            () = std::future::ready(()) => {
                log::info!("controller restarts to rejoin its site");
                service::set_status("restarting");
                service::restart(inherited.as_ref())
            }
        }
    });
    // A read of standard input cannot be cancelled; do not wait for it.
    runtime.shutdown_background();
    result
}

fn raise_open_files(connections: u64) -> anyhow::Result<()> {
    descriptors::raise_limit(connections);
    let limit = descriptors::open_file_limit();
    anyhow::ensure!(
        limit >= MIN_OPEN_FILE_LIMIT,
        "the limit of open files is {limit}, and at least {MIN_OPEN_FILE_LIMIT} are needed; raise it with LimitNOFILE or ulimit -Hn"
    );
    let room = ConnectionDirection::Incoming.capacity();
    if room < connections {
        log::warn!(limit, room, connections; "the hard limit of open files is too low for limits.connections; fewer are accepted");
    }
    Ok(())
}

/// Resolves when standard input ends.
async fn stdin_end() {
    let mut stdin = tokio::io::stdin();
    let _ = tokio::io::copy(&mut stdin, &mut tokio::io::sink()).await;
}
