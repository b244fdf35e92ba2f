//! Runs the daemons as child processes, restarts them when they die, and stops them without leaving
//! any process behind.
//!
//! Each child has its own process group, so that Ctrl-C in the terminal reaches only `izar dev`.
//! Each child also reads from a pipe, which closes if `izar dev` is killed, and then the child
//! exits. `izar dev` is the subreaper of its descendants: it adopts the workers of an agent that
//! died, and waits for them.

use std::fs::OpenOptions;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context;
use izar_common::backoff::ExponentialBackoff;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::faults::InjectedFaults;
use crate::ready_file::ProcessRole;

/// The backoff before a child is restarted. It doubles each time, up to the maximum.
const INITIAL_RESTART_BACKOFF: Duration = Duration::from_millis(200);
const MAX_RESTART_BACKOFF: Duration = Duration::from_secs(5);

/// A child that ran for this long is healthy, and the count of its crashes starts again.
const MIN_HEALTHY_UPTIME: Duration = Duration::from_secs(10);

/// How long a child may take to stop before it is killed. A controller's drain is shorter.
const DAEMON_STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// How long the workers of an ended agent may take to exit, which they do when the agent's socket
/// closes.
const ORPHAN_EXIT_TIMEOUT: Duration = Duration::from_secs(3);

/// A daemon to run.
#[derive(Debug, Clone)]
pub struct DaemonSpec {
    pub id: String,
    pub site: &'static str,
    pub role: ProcessRole,
    pub program: PathBuf,
    pub config: PathBuf,
    pub log: PathBuf,
}

/// The state of a child.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DaemonProcessState {
    pub id: String,
    pub site: &'static str,
    pub role: ProcessRole,
    /// `None` unless it is running.
    pub pid: Option<u32>,
    /// Crashes since its last healthy run.
    pub crashes: u32,
}

/// The running children.
#[derive(Debug)]
pub struct ChildDaemons {
    states: watch::Sender<Vec<DaemonProcessState>>,
    supervisors: Vec<DaemonSupervisor>,
}

/// The task that keeps one child running.
#[derive(Debug)]
struct DaemonSupervisor {
    role: ProcessRole,
    stop: CancellationToken,
    task: TaskTracker,
}

impl ChildDaemons {
    /// Starts all daemons.
    pub fn start(
        specs: Vec<DaemonSpec>,
        faults: watch::Receiver<InjectedFaults>,
    ) -> anyhow::Result<Self> {
        nix::sys::prctl::set_child_subreaper(true)
            .context("become the subreaper of orphaned workers")?;
        let state = |spec: &DaemonSpec| DaemonProcessState {
            id: spec.id.clone(),
            site: spec.site,
            role: spec.role,
            pid: None,
            crashes: 0,
        };
        let states = watch::Sender::new(specs.iter().map(state).collect::<Vec<_>>());
        let supervisor = |(index, spec): (usize, DaemonSpec)| {
            let role = spec.role;
            let stop = CancellationToken::new();
            let task = TaskTracker::new();
            task.spawn(supervise(
                index,
                spec,
                states.clone(),
                faults.clone(),
                stop.clone(),
            ));
            task.close();
            DaemonSupervisor { role, stop, task }
        };
        let supervisors = specs.into_iter().enumerate().map(supervisor).collect();
        Ok(Self {
            states,
            supervisors,
        })
    }

    pub fn states(&self) -> watch::Receiver<Vec<DaemonProcessState>> {
        self.states.subscribe()
    }

    /// Stops all children. Returns when none of their processes is left.
    ///
    /// Agents stop first, which ends running answers. Controllers then stop one after the other, so
    /// that a quorum can still record how the turns ended.
    pub async fn stop(&self) {
        let (controllers, agents): (Vec<_>, Vec<_>) = self
            .supervisors
            .iter()
            .partition(|s| s.role == ProcessRole::Controller);
        agents.iter().for_each(|agent| agent.stop.cancel());
        for controller in controllers {
            controller.stop.cancel();
            controller.task.wait().await;
        }
        for agent in agents {
            agent.task.wait().await;
        }
    }
}

/// Keeps one daemon running until `stop` is cancelled.
async fn supervise(
    index: usize,
    spec: DaemonSpec,
    states: watch::Sender<Vec<DaemonProcessState>>,
    mut faults: watch::Receiver<InjectedFaults>,
    stop: CancellationToken,
) {
    let is_off = |faults: &InjectedFaults| faults.off.as_deref() == Some(spec.site);
    let mut backoff = ExponentialBackoff::new(INITIAL_RESTART_BACKOFF, MAX_RESTART_BACKOFF);
    loop {
        let started = Instant::now();
        let exit_description = match spawn(&spec) {
            Err(error) => format!("did not start ({error:#})"),
            Ok(mut child) => {
                let pid = child.id();
                states.send_modify(|s| s[index].pid = pid);
                // `wait` would close standard input, and then the daemon would exit.
                let lifeline = child.stdin.take();
                let status = tokio::select! {
                    status = child.wait() => Some(status),
                    true = async { faults.wait_for(is_off).await.is_ok() } => {
                        let _ = child.start_kill();
                        Some(child.wait().await)
                    }
                    () = stop.cancelled() => None,
                };
                if status.is_none() {
                    terminate(&mut child).await;
                }
                drop(lifeline);
                states.send_modify(|s| s[index].pid = None);
                reap_orphans(&states).await;
                match status {
                    None => return,
                    Some(Ok(status)) => format!("ended ({})", describe_exit(status)),
                    Some(Err(error)) => format!("was lost ({error})"),
                }
            }
        };
        if is_off(&faults.borrow()) {
            match stop
                .run_until_cancelled(faults.wait_for(|faults| !is_off(faults)))
                .await
            {
                Some(_) => continue,
                None => return,
            }
        }
        if started.elapsed() >= MIN_HEALTHY_UPTIME {
            backoff.reset();
        }
        states.send_modify(|s| {
            s[index].crashes = if started.elapsed() >= MIN_HEALTHY_UPTIME {
                1
            } else {
                s[index].crashes + 1
            }
        });
        let delay = backoff.next_delay();
        eprintln!(
            "izar dev: {} {exit_description}; restarting it in {} ms",
            spec.id,
            delay.as_millis()
        );
        if stop
            .run_until_cancelled(tokio::time::sleep(delay))
            .await
            .is_none()
        {
            return;
        }
    }
}

fn spawn(spec: &DaemonSpec) -> anyhow::Result<Child> {
    let log = OpenOptions::new().create(true).append(true).open(&spec.log);
    let log = log.with_context(|| format!("open {}", spec.log.display()))?;
    let errors = log.try_clone().context("share the log file")?;
    Command::new(&spec.program)
        .arg("--config")
        .arg(&spec.config)
        .arg("--stdin-lifeline")
        // If this program logs to the journal, the child would inherit that, but its output goes to
        // a file.
        .env_remove("JOURNAL_STREAM")
        .stdin(Stdio::piped())
        .stdout(log)
        .stderr(errors)
        .process_group(0)
        .spawn()
        .with_context(|| format!("start {}", spec.program.display()))
}

/// Stops a child: SIGTERM first, SIGKILL if that takes too long.
async fn terminate(child: &mut Child) {
    let Some(pid) = child.id() else { return };
    // If it has exited already, `wait` below returns its status.
    let _ = kill(as_pid(pid), Signal::SIGTERM);
    if tokio::time::timeout(DAEMON_STOP_TIMEOUT, child.wait())
        .await
        .is_err()
    {
        eprintln!(
            "izar dev: process {pid} did not stop within {} s; killing it",
            DAEMON_STOP_TIMEOUT.as_secs()
        );
        let _ = child.kill().await;
    }
}

/// Waits for the orphaned processes of a child that ended, and kills them after a while.
async fn reap_orphans(states: &watch::Sender<Vec<DaemonProcessState>>) {
    let begun = Instant::now();
    loop {
        // There is no await between spawning a child and storing its pid, so every unknown process
        // is an orphan.
        let daemon_pids: Vec<u32> = states.borrow().iter().filter_map(|s| s.pid).collect();
        let mut has_live_orphans = false;
        for orphan in children_of(std::process::id())
            .into_iter()
            .filter(|pid| !daemon_pids.contains(pid))
            .map(as_pid)
        {
            if waitpid(orphan, Some(WaitPidFlag::WNOHANG)) == Ok(WaitStatus::StillAlive) {
                has_live_orphans = true;
                if begun.elapsed() >= ORPHAN_EXIT_TIMEOUT {
                    let _ = kill(orphan, Signal::SIGKILL);
                }
            }
        }
        if !has_live_orphans {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// The child processes of `parent`, including zombies.
fn children_of(parent: u32) -> Vec<u32> {
    let Ok(entries) = std::fs::read_dir("/proc") else {
        return Vec::new();
    };
    let is_child = |pid: &u32| {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok();
        // The command name in parentheses may contain anything. After it come the state and the
        // parent.
        let parent_of = |stat: String| {
            stat.rsplit_once(')')?
                .1
                .split_whitespace()
                .nth(1)?
                .parse::<u32>()
                .ok()
        };
        stat.and_then(parent_of) == Some(parent)
    };
    entries
        .flatten()
        .filter_map(|e| e.file_name().to_str()?.parse().ok())
        .filter(is_child)
        .collect()
}

fn as_pid(pid: u32) -> Pid {
    Pid::from_raw(pid.cast_signed())
}

fn describe_exit(status: ExitStatus) -> String {
    use std::os::unix::process::ExitStatusExt;
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit status {code}"),
        (_, Some(signal)) => match Signal::try_from(signal) {
            Ok(name) => format!("killed by {name}"),
            Err(_) => format!("killed by signal {signal}"),
        },
        _ => "for an unknown reason".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    /// A shell script as a daemon, which has a child process.
    fn script(dir: &std::path::Path, text: &str) -> DaemonSpec {
        let program = dir.join("daemon");
        std::fs::write(&program, format!("#!/bin/sh\n{text}\n")).unwrap();
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
        DaemonSpec {
            site: "local",
            id: "d".into(),
            role: ProcessRole::Agent,
            program,
            config: dir.join("c"),
            log: dir.join("log"),
        }
    }

    /// Waits until a file has `count` lines, and returns the numbers in them.
    async fn wait_for_lines(path: &std::path::Path, count: usize) -> Vec<u32> {
        let begun = Instant::now();
        loop {
            let text = std::fs::read_to_string(path).unwrap_or_default();
            if text.matches('\n').count() >= count {
                return text.lines().map(|line| line.parse().unwrap()).collect();
            }
            assert!(begun.elapsed() < Duration::from_secs(180), "{text}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    #[tokio::test]
    async fn dead_children_restart_and_stopping_leaves_no_process() {
        let dir = tempfile::tempdir().unwrap();
        let spec = script(dir.path(), "sleep 1000 &\necho $!\nread line");
        let log = spec.log.clone();
        let children =
            ChildDaemons::start(vec![spec], watch::channel(InjectedFaults::default()).1).unwrap();
        let mut states = children.states();
        let limit = Duration::from_secs(180);
        let first = tokio::time::timeout(limit, states.wait_for(|s| s[0].pid.is_some()))
            .await
            .unwrap()
            .unwrap()[0]
            .pid;
        wait_for_lines(&log, 1).await;
        kill(as_pid(first.unwrap()), Signal::SIGKILL).unwrap();
        let again = states.wait_for(|s| s[0].pid.is_some() && s[0].pid != first);
        let again = tokio::time::timeout(limit, again).await.unwrap().unwrap()[0].clone();
        assert_eq!(again.crashes, 1);
        // Both scripts wrote the pid of their sleeping child. None of these processes may remain.
        let sleepers = wait_for_lines(&log, 2).await;
        tokio::time::timeout(limit, children.stop()).await.unwrap();
        for pid in [first.unwrap(), again.pid.unwrap()]
            .into_iter()
            .chain(sleepers)
        {
            assert!(!std::path::Path::new(&format!("/proc/{pid}")).exists());
        }
    }

    #[test]
    fn ends_are_described() {
        use std::os::unix::process::ExitStatusExt;
        assert_eq!(describe_exit(ExitStatus::from_raw(9)), "killed by SIGKILL");
        assert_eq!(describe_exit(ExitStatus::from_raw(1 << 8)), "exit status 1");
    }
}
