//! The daemon's side of systemd: it reports that it is ready, alive, reloading or stopping, and
//! receives sockets.
//!
//! Without systemd (`izar dev`, a terminal) no notification is sent. Nothing here makes decisions.
//! A notification that cannot be sent is dropped, since that is no reason to stop serving.

use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::Context;
use listenfd::ListenFd;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use sd_notify::NotifyState;
use tokio::task::JoinSet;

use crate::tls::DaemonCertificates;
use crate::{events, tasks, watchdog};

/// How much more time a slow start or stop requests at once; it asks again well before that time is
/// over.
const SYSTEMD_TIMEOUT_EXTENSION: Duration = Duration::from_secs(15);
const SYSTEMD_TIMEOUT_EXTENSION_INTERVAL: Duration = Duration::from_secs(5);

/// How long a start or stop may keep requesting more time. Reading a large state takes minutes, and
/// the longest drain is shorter. Anything longer hangs, and the service manager should end it.
const MAX_START_STOP_DURATION: Duration = Duration::from_secs(600);

/// How often the running start or stop may still request more time; 0 if none runs.
static SYSTEMD_TIMEOUT_EXTENSIONS_LEFT: AtomicU64 = AtomicU64::new(0);
const MAX_SYSTEMD_TIMEOUT_EXTENSIONS: u64 =
    MAX_START_STOP_DURATION.as_secs() / SYSTEMD_TIMEOUT_EXTENSION_INTERVAL.as_secs();

/// The watchdog timeout without a service manager. The systemd units set the same.
const DEFAULT_WATCHDOG_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether a service manager expects notifications.
pub fn is_managed() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Whether systemd runs this process as a service. Both variables are needed: sessions that systemd
/// started inherit the first, and tests that stand in for it set the second.
pub fn is_unit() -> bool {
    is_managed() && std::env::var_os("INVOCATION_ID").is_some()
}

/// Reports that the daemon has started.
pub fn notify_ready() {
    notify(&[NotifyState::Ready]);
}

/// Sets the status line that `systemctl status` shows.
pub fn set_status(status: &str) {
    notify(&[NotifyState::Status(status)]);
}

/// Reads the certificates again after SIGHUP. Reports to the service manager when that is done, and
/// logs the result.
pub fn reload_certificates(certificates: &DaemonCertificates) {
    // `Type=notify-reload` needs the time of the reload; older versions ignore it.
    let mut states = vec![NotifyState::Reloading];
    states.extend(NotifyState::monotonic_usec_now().ok());
    notify(&states);
    match certificates.reload() {
        Ok(()) => log::info!("certificates reloaded"),
        Err(error) => {
            log::error!(message_id = events::RELOAD_REFUSED, reason = format!("{error:#}"); "certificates not reloaded, the old ones stay in use");
        }
    }
    notify(&[NotifyState::Ready]);
}

/// Reports that the daemon is stopping, and what it is doing meanwhile.
pub fn notify_stopping(status: &str) {
    notify(&[NotifyState::Stopping, NotifyState::Status(status)]);
}

/// Runs a start or stop that may take long, and requests more time until it ends. A separate task
/// sends the requests, because a start may read from disk without yielding its thread.
pub async fn with_extended_timeout<T>(work: impl Future<Output = T>) -> T {
    let mut extension_task = JoinSet::new();
    if is_managed() {
        SYSTEMD_TIMEOUT_EXTENSIONS_LEFT.store(MAX_SYSTEMD_TIMEOUT_EXTENSIONS, Relaxed);
        extension_task.spawn(tasks::reporting_panic("start-timeout", async {
            while SYSTEMD_TIMEOUT_EXTENSIONS_LEFT
                .try_update(Relaxed, Relaxed, |left| left.checked_sub(1))
                .is_ok()
            {
                notify(&[NotifyState::ExtendTimeoutUsec(
                    SYSTEMD_TIMEOUT_EXTENSION.as_micros() as u32,
                )]);
                tokio::time::sleep(SYSTEMD_TIMEOUT_EXTENSION_INTERVAL).await;
            }
        }));
    }
    let output = work.await;
    extension_task.abort_all();
    SYSTEMD_TIMEOUT_EXTENSIONS_LEFT.store(0, Relaxed);
    output
}

/// Shows the progress of a slow start, and renews its timeout. Does nothing once the start has ended.
pub fn report_progress(line: &str) {
    if SYSTEMD_TIMEOUT_EXTENSIONS_LEFT.load(Relaxed) > 0 {
        SYSTEMD_TIMEOUT_EXTENSIONS_LEFT.store(MAX_SYSTEMD_TIMEOUT_EXTENSIONS, Relaxed);
        set_status(line);
    }
}

/// Watches the loops of this process, and feeds the service manager's watchdog, if there is one, while they send
/// heartbeats. Must be called within a tokio runtime.
pub fn start_watchdog() {
    match sd_notify::watchdog_enabled().filter(|timeout| !timeout.is_zero()) {
        Some(timeout) => watchdog::start(timeout, || notify(&[NotifyState::Watchdog])),
        None => watchdog::start(DEFAULT_WATCHDOG_TIMEOUT, || {}),
    }
    tokio::spawn(tasks::process_critical(
        "runtime",
        watchdog::watch_runtime(),
    ));
}

/// Takes the Unix socket that systemd bound for this process, if there is one; more than one is a
/// mistake in the unit. Call it once, before any thread starts: it changes the environment, so that
/// no child process takes the socket as well.
pub fn inherited_socket() -> anyhow::Result<Option<UnixListener>> {
    let mut inherited = ListenFd::from_env();
    anyhow::ensure!(
        inherited.len() <= 1,
        "systemd passed {} sockets, one is expected",
        inherited.len()
    );
    inherited
        .take_unix_listener(0)
        .context("take the socket that systemd passed: it must be a Unix stream socket")
}

/// Starts this program again in the same process, so that it needs no service manager. `socket` is
/// what [`inherited_socket`] returned. Returns only if that fails.
pub fn restart(socket: Option<&UnixListener>) -> anyhow::Result<()> {
    let program = std::env::current_exe().context("find this program")?;
    let mut command = std::process::Command::new(&program);
    let mut arguments = std::env::args_os();
    command.arg0(arguments.next().unwrap_or_default());
    command.args(arguments);
    if let Some(socket) = socket {
        fcntl(socket, FcntlArg::F_SETFD(FdFlag::empty())).context("keep systemd's socket open")?;
        command.env("LISTEN_FDS", "1");
        command.env("LISTEN_PID", std::process::id().to_string());
    }
    log::logger().flush();
    let error = command.exec();
    anyhow::bail!("cannot run {}: {error}; start it again", program.display())
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        log::debug!(error:%; "cannot notify the service manager");
    }
}
