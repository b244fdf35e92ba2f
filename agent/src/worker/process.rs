//! One worker process: starts it, talks to it over a pair of Unix sockets, and ends it.
//!
//! The child's end of the pair is its standard input, which it can inherit without unsafe code. If
//! the agent dies, the kernel closes the agent's end, and the worker exits.

use std::ffi::OsString;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream as StdStream;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use izar_common::draft::DraftModel;
use izar_common::health::Load;
use izar_common::id::{NumericsId, WorkerId};
use izar_common::logging;
use izar_common::manifest::{Kind, Manifest};
use izar_common::prefix::Sketch;
use izar_common::seal::DataKey;
use izar_common::tasks::spawn_blocking;
use izar_common::vitals::Vital;
use izar_common::wire::agent::EngineOptions;
use izar_common::wire::worker::{FromWorker, REPORTS, ToWorker, WARNINGS};
use izar_common::wire::{Reader, Tagged, Writer, pixels};
use izar_external::ending::Ending;
use izar_external::processes::{GRACE, end_group, is_stopped, was_signalled};
use izar_external::settings::Settings;
use izar_external::worker::{SETUP, Setup};
use izar_kernels::startup::TIMEOUT_VARIABLE;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tempfile::TempDir;
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::process::{Child, Command};

use super::crashes::Cause;
use super::files::Files;
use super::jobs::Jobs;
use super::pulse::Pulse;
use super::tail::Tail;

/// How long a model may take to load, plus a second for each `LOAD_RATE` bytes. One core converts about
/// 15 MB of FP4 weights to int4 in a second.
const LOAD_LIMIT: Duration = Duration::from_secs(30 * 60);
const LOAD_RATE: u64 = 10_000_000;

/// How long a worker may take to exit after its socket is closed, before it is killed.
const END_LIMIT: Duration = Duration::from_secs(2);

/// How often to check a worker with jobs, and one without. Two checks in a row must find a worker
/// stopped, so its jobs lose at most twice this time.
const WATCH: Duration = Duration::from_millis(200);
const WATCH_IDLE: Duration = Duration::from_secs(1);

/// What is added to the reason why a worker has hung while serving: on one card, and on several.
pub const CARD_HANGS: [&str; 2] = [
    "; the card did not answer within engine.card_timeout_s",
    "; a card or a sum over NCCL did not return within engine.card_timeout_s",
];

/// A worker that has loaded its model.
#[derive(Debug)]
pub struct Ready {
    pub numerics: NumericsId,
    /// Why it uses slower kernels, if it does.
    pub fall_backs: Vec<String>,
    /// The first of its warnings. Its log has the others.
    pub warning: Option<String>,
}

/// A running worker process.
pub struct Process {
    child: Child,
    /// The child forgets its id once it has been waited for.
    pid: Option<u32>,
    /// The socket and the files of an external engine.
    private: Option<TempDir>,
    /// Whether an external engine may have had a request.
    is_exposed: Arc<AtomicBool>,
    /// Whether the model computes in steps. The echo model only waits, for as long as configured,
    /// so its silence means nothing. The worker of an external engine watches that itself.
    steps: bool,
    engine: EngineOptions,
    card_timeout: Duration,
    rx: Reader<OwnedReadHalf>,
    tx: Writer<OwnedWriteHalf>,
}

impl Process {
    /// Starts `exe worker` in its own process group, so that Ctrl-C in a terminal reaches only the
    /// agent, which then stops the worker properly.
    pub fn spawn(
        exe: &Path,
        name: &WorkerId,
        log_level: Option<&str>,
        card_timeout: Duration,
        environment: Vec<(&str, OsString)>,
        tail: &Tail,
        external: Option<&Settings>,
    ) -> std::io::Result<Self> {
        let (ours, theirs) = StdStream::pair()?;
        ours.set_nonblocking(true)?;
        let mut command = Command::new(exe);
        command
            .arg("worker")
            .arg("--name")
            .arg(name.as_str())
            .process_group(0)
            .kill_on_drop(true);
        // By default CUDA numbers cards by speed, and `cuda:0` would not be the card that NVML
        // calls 0.
        command.env("CUDA_DEVICE_ORDER", "PCI_BUS_ID");
        command.env(REPORTS, "1").env(WARNINGS, "1");
        command.env(TIMEOUT_VARIABLE, card_timeout.as_secs().to_string());
        command.envs(environment);
        if logging::is_under_journald() {
            command.env(logging::JOURNAL_VARIABLE, "1");
        }
        let mut private = None;
        if let Some(settings) = external.cloned() {
            let folder = tempfile::Builder::new()
                .prefix("izar-")
                .permissions(PermissionsExt::from_mode(0o700))
                .tempdir()?;
            let private = private.insert(folder).path().to_owned();
            command.env(SETUP, serde_json::to_string(&Setup { settings, private })?);
        }
        if let Some(level) = log_level {
            command.arg("--log-level").arg(level);
        }
        let is_exposed = Arc::new(AtomicBool::new(false));
        command
            .stdin(Stdio::from(OwnedFd::from(theirs)))
            .stdout(Stdio::null())
            .stderr(tail.pipe(is_exposed.clone())?);
        let child = command.spawn()?;
        // The command still holds the child's end of the socket. As long as this process has it
        // open, the child's death would go unnoticed.
        drop(command);
        let (rx, tx) = UnixStream::from_std(ours)?.into_split();
        Ok(Self {
            pid: child.id(),
            child,
            private,
            is_exposed,
            steps: false,
            engine: EngineOptions::default(),
            card_timeout,
            rx: Reader::new(rx),
            tx: Writer::new(tx),
        })
    }

    pub fn pid(&self) -> Option<u32> {
        self.pid
    }

    /// Makes the next [`Process::load`] load a draft model too.
    pub fn add_draft(&mut self, draft: DraftModel) {
        self.tx.put(&ToWorker::DraftModel(Tagged(draft)));
    }

    /// Makes the worker load its model. Fails with the reason if it cannot. Calls `on_step` when a
    /// step of starting up begins.
    pub async fn load(
        &mut self,
        manifest: &Manifest,
        files: Files,
        key: Option<DataKey>,
        engine: EngineOptions,
        cpus: Vec<u32>,
        on_step: impl Fn(String),
    ) -> Result<Ready, String> {
        self.steps = engine.external.is_none() && !matches!(manifest.kind, Kind::Echo { .. });
        self.engine = engine.clone();
        // These engines also get requests that this agent does not see.
        let is_follower = engine.group().is_some_and(|group| group.rank > 0);
        self.is_exposed
            .store(is_follower || engine.is_attached(), SeqCst);
        let load = ToWorker::Load {
            manifest: manifest.clone(),
            files: files.model,
            text: files.text,
            key,
            engine,
            cpus,
        };
        if let Err(error) = self.tx.send(&load).await {
            return Err(format!("the worker died before it could load: {error}"));
        }
        let bytes: u64 = manifest.files.iter().map(|file| file.bytes).sum();
        let limit = LOAD_LIMIT + Duration::from_secs(bytes / LOAD_RATE);
        let (pid, limit) = (self.pid(), limit.max(self.card_timeout));
        tokio::select! {
            ready = self.until_ready(on_step) => ready,
            reason = until_stopped(pid, || WATCH_IDLE) => Err(reason),
            () = tokio::time::sleep(limit) => {
                Err(format!("the model was not loaded within {} s", limit.as_secs()))
            }
        }
    }

    async fn until_ready(&mut self, on_step: impl Fn(String)) -> Result<Ready, String> {
        let mut fall_backs = Vec::new();
        let mut warning = None;
        loop {
            let frame = self.rx.next::<FromWorker>().await;
            let frame = frame.map_err(|error| format!("the worker died while loading: {error}"))?;
            match frame.ok_or("the worker died while loading")? {
                FromWorker::Starting { step } => on_step(step),
                FromWorker::FellBack { reason } => fall_backs.push(reason),
                FromWorker::Warning(next) => warning = warning.or(Some(next.0.reason)),
                FromWorker::Ready { numerics } => {
                    return Ok(Ready {
                        numerics,
                        fall_backs,
                        warning,
                    });
                }
                FromWorker::Unloadable { reason } => {
                    return Err(format!("the model cannot be loaded: {reason}"));
                }
                FromWorker::Step { .. } | FromWorker::Sketch(_) => {
                    return Err("the worker answered before it was ready".into());
                }
            }
        }
    }

    /// Passes jobs to the worker and its events back, until the worker is lost; returns why. Calls
    /// `on_load` after each step, and `on_sketch` when the worker sends a sketch of its cached
    /// prompts.
    pub async fn carry(
        &mut self,
        jobs: &Jobs,
        on_load: impl Fn(Load),
        on_sketch: impl Fn(Sketch),
        on_fall_back: impl Fn(String),
    ) -> (String, Cause) {
        let (pid, steps) = (self.pid, self.steps);
        let earlier_kills = out_of_memory_kills();
        let pulse = Pulse::new(Instant::now(), self.engine.device, self.card_timeout);
        let cause = match self.engine.cards().len() {
            0 => "",
            1 => CARD_HANGS[0],
            _ => CARD_HANGS[1],
        };
        let (rx, tx) = (&mut self.rx, &mut self.tx);
        let frames = AtomicU64::new(0);
        let reading = async {
            loop {
                match rx.next::<FromWorker>().await {
                    Ok(Some(FromWorker::Step { events, load })) => {
                        frames.fetch_add(1, Relaxed);
                        jobs.deliver(events);
                        on_load(load);
                    }
                    // Not counted as progress: a worker whose step hangs still sends sketches.
                    Ok(Some(FromWorker::Sketch(sketch))) => on_sketch(sketch),
                    Ok(Some(FromWorker::Unloadable { reason })) => {
                        let cause = match Ending::of(&reason) {
                            Ending::Failed => Cause::Crashed,
                            Ending::Vanished => Cause::Vanished,
                            Ending::Signalled => Cause::Signalled,
                        };
                        return (reason, Some(cause));
                    }
                    Ok(Some(FromWorker::FellBack { reason })) => on_fall_back(reason),
                    Ok(Some(FromWorker::Starting { .. } | FromWorker::Warning(_))) => {}
                    Ok(Some(FromWorker::Ready { .. })) => {
                        let reason = "the worker reported twice that it is ready";
                        return (reason.to_owned(), Some(Cause::Crashed));
                    }
                    Ok(None) => return ("the worker died".to_owned(), None),
                    Err(error) => return (format!("the worker died: {error}"), None),
                }
            }
        };
        let writing = async {
            loop {
                let outgoing = jobs.outgoing().await;
                self.is_exposed.store(self.private.is_some(), SeqCst);
                if let Err(error) = write(tx, outgoing).await {
                    return format!("the worker died: {error}");
                }
            }
        };
        let (reason, known) = tokio::select! {
            ended = reading => ended,
            reason = writing => (reason, None),
            reason = until_stopped(pid, || gap(jobs)) => return (reason, Cause::Ended),
            reason = until_hung(jobs, &frames, pulse), if steps => return (reason + cause, Cause::Crashed),
        };
        jobs.suspend(Some(&reason));
        let cause = match known {
            Some(cause) => cause,
            None => match tokio::time::timeout(END_LIMIT, self.child.wait()).await {
                Ok(Ok(status)) if was_signalled(status) => Cause::Ended,
                Ok(_) => Cause::Crashed,
                Err(_) => Cause::Vanished,
            },
        };
        // The kernel sends the same signal as an operator.
        let is_out_of_memory = out_of_memory_kills() != earlier_kills;
        (
            reason,
            if is_out_of_memory {
                Cause::Crashed
            } else {
                cause
            },
        )
    }

    /// Closes the socket, waits for the process, and kills it if necessary. Returns its exit status
    /// in words, unless that is 0 and explains nothing.
    pub async fn end(self) -> Option<String> {
        let Self {
            mut child,
            pid,
            rx,
            tx,
            private,
            ..
        } = self;
        drop((rx, tx));
        // An external engine is in its worker's process group, and must end even if the worker was killed.
        let group = private
            .as_ref()
            .and(pid)
            .map(|pid| Pid::from_raw(pid as i32));
        let signal = |signal| group.map(|group| killpg(group, signal));
        signal(Signal::SIGCONT);
        let limit = group.map_or(END_LIMIT, |_| 4 * GRACE);
        let ended = match tokio::time::timeout(limit, child.wait()).await {
            Ok(ended) => ended,
            Err(_) => {
                // An error means that the process has just ended, and then `wait` returns.
                let _ = child.start_kill();
                child.wait().await
            }
        };
        if let Some(worker) = group.and(pid) {
            // Its successor needs the engine's cards and ports.
            let _ = spawn_blocking(move || end_group(worker)).await;
        }
        signal(Signal::SIGKILL);
        match ended {
            Ok(status) => (!status.success()).then(|| status.to_string()),
            Err(error) => Some(error.to_string()),
        }
    }
}

/// Sends frames to the worker, each job after the pixels of its images.
async fn write(tx: &mut Writer<OwnedWriteHalf>, frames: Vec<ToWorker>) -> std::io::Result<()> {
    for frame in frames {
        if let ToWorker::Submit { job, .. } = &frame {
            for part in job.task.images().iter().flat_map(pixels::parts) {
                tx.send(&ToWorker::Pixels(part)).await?;
            }
        }
        tx.put(&frame);
    }
    tx.flush().await
}

/// How many processes the kernel has killed for lack of memory: in this control group, or else on this server.
fn out_of_memory_kills() -> Option<u64> {
    let read = |path: &str| std::fs::read_to_string(path).ok();
    let of_group = read("/proc/self/cgroup").and_then(|groups| {
        let group = groups.lines().find_map(|line| line.strip_prefix("0::"))?;
        read(&format!("/sys/fs/cgroup{group}/memory.events"))
    });
    let counters = of_group.or_else(|| read("/proc/vmstat"))?;
    counters
        .lines()
        .find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok())
}

/// Time until the next check.
fn gap(jobs: &Jobs) -> Duration {
    if jobs.busy() { WATCH } else { WATCH_IDLE }
}

/// Returns when the worker has jobs but has finished no step for too long.
async fn until_hung(jobs: &Jobs, frames: &AtomicU64, mut pulse: Pulse) -> String {
    let mut seen = 0;
    loop {
        tokio::time::sleep(gap(jobs)).await;
        let now = frames.load(Relaxed);
        if let Some(silence) = pulse.check(Instant::now(), jobs.busy(), now != seen) {
            return format!("the worker hangs: no step for {} ms", silence.as_millis());
        }
        seen = now;
    }
}

/// Returns when a signal has stopped the process.
async fn until_stopped(pid: Option<u32>, gap: impl Fn() -> Duration) -> String {
    let vital = Vital::new("watch of a worker");
    let mut looks = 0;
    // Two checks in a row, because a debugger or profiler may stop the process for a moment.
    while looks < 2 {
        vital.promise(WATCH_IDLE);
        tokio::time::sleep(gap()).await;
        looks = if pid.is_some_and(is_stopped) {
            looks + 1
        } else {
            0
        };
    }
    "the worker was stopped by a signal".to_owned()
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    use izar_common::id::Hash;
    use izar_common::manifest::File;
    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;

    use super::*;

    #[tokio::test]
    async fn a_worker_stopped_while_loading_is_given_up() {
        let dir = tempfile::tempdir().unwrap();
        let exe = dir.path().join("worker");
        // It never answers.
        std::fs::write(&exe, "#!/bin/sh\nexec sleep 600\n").unwrap();
        std::fs::set_permissions(&exe, Permissions::from_mode(0o700)).unwrap();
        let mut process = Process::spawn(
            &exe,
            &WorkerId::new("w.0").unwrap(),
            None,
            LOAD_LIMIT,
            Vec::new(),
            &Tail::default(),
            None,
        )
        .unwrap();
        let pid = process.pid().unwrap();
        kill(Pid::from_raw(pid as i32), Signal::SIGSTOP).unwrap();
        let text = File {
            name: "text.json".into(),
            hash: Hash([0; 32]),
            bytes: 0,
        };
        let manifest = Manifest {
            name: "m".into(),
            kind: Kind::Gguf,
            files: Vec::new(),
            text,
            context: 1,
            vocabulary: 1,
            architecture: "llama".into(),
            encryption: None,
        };
        let loaded = process
            .load(
                &manifest,
                Files {
                    model: Vec::new(),
                    text: None,
                },
                None,
                EngineOptions::default(),
                Vec::new(),
                drop,
            )
            .await;
        assert_eq!(loaded.unwrap_err(), "the worker was stopped by a signal");
        process.end().await;
        assert!(
            !Path::new(&format!("/proc/{pid}")).exists(),
            "it is not left behind"
        );
    }
}
