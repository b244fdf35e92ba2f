//! One worker process: starts it, talks to it over a pair of Unix sockets, and ends it.
//!
//! The child's end of the pair is its standard input, which it can inherit without unsafe code. If
//! the agent dies, the kernel closes the agent's end, and the worker exits.

mod baseline;
mod deadline;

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
use izar_common::health::WorkerLoad;
use izar_common::id::{NumericsId, WorkerId};
use izar_common::logging;
use izar_common::manifest::{ModelFormat, ModelManifest};
use izar_common::prefix::PrefixCacheSketch;
use izar_common::seal::DataKey;
use izar_common::tasks::spawn_blocking;
use izar_common::watchdog::WatchdogHandle;
use izar_common::wire::agent::EngineOptions;
use izar_common::wire::worker::{
    AgentToWorker, CalibrationFile, CalibrationProgress, LOADING_TABLES_STEP, WorkerToAgent,
};
use izar_common::wire::{Extensible, FrameReader, FrameWriter, pixels};
use izar_external::exit_cause::EngineExitCause;
use izar_external::processes::{ENGINE_SHUTDOWN_GRACE, is_stopped, terminate_group, was_signalled};
use izar_external::settings::Settings;
use izar_external::worker::{EXTERNAL_WORKER_SETUP_ENV, ExternalWorkerSetup};
use izar_kernels::startup::STARTUP_STAGE_TIMEOUT_ENV;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tempfile::TempDir;
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::process::{Child, Command};

use super::crashes::WorkerExitCause;
use super::files::ModelFilePaths;
use super::hang_detector::HangDetector;
use super::jobs::{MIN_COALESCED_ANSWERS, WorkerJobTable};
use super::tail::WorkerLogTail;
use deadline::StartupDeadline;

/// A worker that is faster than its agent always has another step ready, and reading those would leave no time to send
/// tokens and reports. So once the delivery of steps has taken this long in all, the reader pauses, which slows the worker.
const DELIVERY_TIME_BETWEEN_PAUSES: Duration = Duration::from_millis(2);
const PAUSE_PER_DELIVERY_TIME: u32 = 3;

/// Without these variables, a worker of 0.5.0 reports no steps of starting up, no warnings and no progress. They are set
/// only for a rollback: once that has replaced the program's file, a running agent starts workers of 0.5.0.
const ROLLED_BACK_WORKER_ENV: [(&str, &str); 3] = [
    ("IZAR_WORKER_REPORTS", "1"),
    ("IZAR_WORKER_WARNINGS", "1"),
    ("IZAR_WORKER_PROGRESS", "1"),
];

/// How long a worker may take to exit after its socket is closed, before it is killed.
const WORKER_EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// How often to check a worker with jobs, and one without. Two checks in a row must find a worker
/// stopped, so its jobs lose at most twice this time.
const BUSY_LIVENESS_CHECK_INTERVAL: Duration = Duration::from_millis(200);
const IDLE_LIVENESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What is added to the reason why a worker has hung while serving: on one GPU, and on several.
pub const GPU_HANG_REASON_SUFFIXES: [&str; 2] = [
    "; the card did not answer within engine.card_timeout_s",
    "; a card or a sum over NCCL did not return within engine.card_timeout_s; \
     PCIe ACS or the IOMMU can block sums between cards: turn them off, or set NCCL_P2P_DISABLE=1 for the agent",
];

/// Puts NCCL's warnings into a worker's log, unless the operator has set these. NCCL would write them to standard
/// output, which is discarded.
const NCCL_LOG_ENV_DEFAULTS: [(&str, &str); 2] =
    [("NCCL_DEBUG", "WARN"), ("NCCL_DEBUG_FILE", "/dev/stderr")];

/// What a worker reports while it starts.
#[derive(Debug)]
pub enum WorkerStartupStep {
    Began(String),
    Calibrating(CalibrationProgress),
    /// Says how far the n-gram tables are loaded.
    LoadingTables(String),
}

/// What a worker has reported by the time its model is loaded.
#[derive(Debug)]
pub struct WorkerStartupReport {
    pub numerics: NumericsId,
    /// Why it uses slower kernels, if it does.
    pub kernel_fallbacks: Vec<String>,
    /// The first of its warnings. Its log has the others.
    pub warning: Option<String>,
}

/// A running worker process.
pub struct WorkerProcess {
    child: Child,
    /// The child forgets its id once it has been waited for.
    pid: Option<u32>,
    /// The folder for the socket and the files of an external engine.
    private_dir: Option<TempDir>,
    /// Whether an external engine may have had a request.
    engine_saw_requests: Arc<AtomicBool>,
    /// Whether the model computes in steps. The echo model only waits, for as long as configured,
    /// so its silence means nothing. The worker of an external engine watches that itself.
    computes_in_steps: bool,
    engine: EngineOptions,
    gpu_timeout: Duration,
    rx: FrameReader<OwnedReadHalf>,
    tx: FrameWriter<OwnedWriteHalf>,
}

impl WorkerProcess {
    /// Starts `exe worker` in its own process group, so that Ctrl-C in a terminal reaches only the
    /// agent, which then stops the worker properly.
    pub fn spawn(
        exe: &Path,
        name: &WorkerId,
        log_level: Option<&str>,
        gpu_timeout: Duration,
        environment: Vec<(&str, OsString)>,
        log_tail: &WorkerLogTail,
        external: Option<&Settings>,
    ) -> std::io::Result<Self> {
        let (agent_end, worker_end) = StdStream::pair()?;
        agent_end.set_nonblocking(true)?;
        let mut command = Command::new(exe);
        command
            .arg("worker")
            .arg("--name")
            .arg(name.as_str())
            .process_group(0)
            .kill_on_drop(true);
        // By default CUDA numbers GPUs by speed, and `cuda:0` would not be the GPU that NVML
        // calls 0.
        command.env("CUDA_DEVICE_ORDER", "PCI_BUS_ID");
        command.envs(ROLLED_BACK_WORKER_ENV);
        command.env(STARTUP_STAGE_TIMEOUT_ENV, gpu_timeout.as_secs().to_string());
        if external.is_none() {
            let defaults = NCCL_LOG_ENV_DEFAULTS.into_iter();
            command.envs(defaults.filter(|(name, _)| std::env::var_os(name).is_none()));
        }
        command.envs(environment);
        if logging::is_under_journald() {
            command.env(logging::LOG_TO_JOURNAL_ENV, "1");
        }
        let mut private_dir = None;
        if let Some(settings) = external.cloned() {
            let folder = tempfile::Builder::new()
                .prefix("izar-")
                .permissions(PermissionsExt::from_mode(0o700))
                .tempdir()?;
            let private_dir = private_dir.insert(folder).path().to_owned();
            command.env(
                EXTERNAL_WORKER_SETUP_ENV,
                serde_json::to_string(&ExternalWorkerSetup {
                    settings,
                    private: private_dir,
                })?,
            );
        }
        if let Some(level) = log_level {
            command.arg("--log-level").arg(level);
        }
        let engine_saw_requests = Arc::new(AtomicBool::new(false));
        command
            .stdin(Stdio::from(OwnedFd::from(worker_end)))
            .stdout(Stdio::null())
            .stderr(log_tail.stderr_pipe(engine_saw_requests.clone())?);
        let child = command.spawn()?;
        // The command still holds the child's end of the socket. As long as this process has it
        // open, the child's death would go unnoticed.
        drop(command);
        let (rx, tx) = UnixStream::from_std(agent_end)?.into_split();
        Ok(Self {
            pid: child.id(),
            child,
            private_dir,
            engine_saw_requests,
            computes_in_steps: false,
            engine: EngineOptions::default(),
            gpu_timeout,
            rx: FrameReader::new(rx),
            tx: FrameWriter::new(tx),
        })
    }

    pub fn pid(&self) -> Option<u32> {
        self.pid
    }

    /// Makes the next [`WorkerProcess::load`] load a draft model too.
    pub fn add_draft_model(&mut self, draft: DraftModel) {
        self.tx
            .enqueue(&AgentToWorker::DraftModel(Extensible(draft)));
    }

    /// Makes the next [`WorkerProcess::load`] reuse or keep a calibration.
    pub fn add_calibration_file(&mut self, file: CalibrationFile) {
        self.tx
            .enqueue(&AgentToWorker::CalibrationFile(Extensible(file)));
    }

    /// Makes the worker load its model. Fails with the reason if it cannot. Calls `on_step` when a
    /// step of starting up begins or advances.
    pub async fn load(
        &mut self,
        manifest: &ModelManifest,
        files: ModelFilePaths,
        key: Option<DataKey>,
        engine_options: EngineOptions,
        cpus: Vec<u32>,
        on_step: impl Fn(WorkerStartupStep),
    ) -> Result<WorkerStartupReport, String> {
        self.computes_in_steps =
            engine_options.external.is_none() && !matches!(manifest.kind, ModelFormat::Echo { .. });
        self.engine = engine_options.clone();
        // These engines also get requests that this agent does not see.
        let is_follower = engine_options.group().is_some_and(|group| group.rank > 0);
        self.engine_saw_requests
            .store(is_follower || engine_options.is_attached(), SeqCst);
        let load = AgentToWorker::Load {
            manifest: manifest.clone(),
            files: files.model,
            text_bundle: files.tokenizer_bundle,
            key,
            engine_options,
            cpus,
        };
        if let Err(error) = self.tx.send(&load).await {
            return Err(format!("the worker died before it could load: {error}"));
        }
        let bytes: u64 = manifest.files.iter().map(|file| file.bytes).sum();
        let deadline = StartupDeadline::new(Instant::now(), bytes, self.gpu_timeout);
        let pid = self.pid();
        tokio::select! {
            ready = self.wait_until_ready(deadline, on_step) => ready,
            reason = until_stopped(pid, || IDLE_LIVENESS_CHECK_INTERVAL) => Err(reason),
        }
    }

    async fn wait_until_ready(
        &mut self,
        mut deadline: StartupDeadline,
        on_step: impl Fn(WorkerStartupStep),
    ) -> Result<WorkerStartupReport, String> {
        let mut kernel_fallbacks = Vec::new();
        let mut warning = None;
        loop {
            let time_left = deadline.time_left(Instant::now());
            let frame = tokio::time::timeout(time_left, self.rx.next::<WorkerToAgent>()).await;
            let frame = frame.map_err(|_| deadline.expiry_reason())?;
            let frame = frame.map_err(|error| format!("the worker died while loading: {error}"))?;
            match frame.ok_or("the worker died while loading")? {
                WorkerToAgent::Starting { step } if step.starts_with(LOADING_TABLES_STEP) => {
                    deadline.record_table_loading(Instant::now());
                    on_step(WorkerStartupStep::LoadingTables(step));
                }
                WorkerToAgent::Starting { step } => {
                    deadline.record_step(Instant::now());
                    on_step(WorkerStartupStep::Began(step));
                }
                WorkerToAgent::Calibrating(progress) => {
                    deadline.record_calibration(Instant::now());
                    on_step(WorkerStartupStep::Calibrating(progress.0));
                }
                WorkerToAgent::FellBack { reason } => kernel_fallbacks.push(reason),
                WorkerToAgent::Warning(next) => warning = warning.or(Some(next.0.reason)),
                WorkerToAgent::Ready { numerics } => {
                    return Ok(WorkerStartupReport {
                        numerics,
                        kernel_fallbacks,
                        warning,
                    });
                }
                WorkerToAgent::Unloadable { reason } => {
                    return Err(format!("the model cannot be loaded: {reason}"));
                }
                WorkerToAgent::Step { .. }
                | WorkerToAgent::Sketch(_)
                | WorkerToAgent::Progress(_) => {
                    return Err("the worker answered before it was ready".into());
                }
            }
        }
    }

    /// Passes jobs to the worker and its events back, until the worker is lost; returns why. Calls `on_load` after each
    /// step, and `on_sketch` when the worker sends a sketch of its prefix cache.
    pub async fn relay_jobs(
        &mut self,
        jobs: &WorkerJobTable,
        on_load: impl Fn(WorkerLoad),
        on_sketch: impl Fn(PrefixCacheSketch),
        on_fallback: impl Fn(String),
    ) -> (String, WorkerExitCause) {
        let pid = self.pid;
        let computes_in_steps = self.computes_in_steps;
        let earlier_oom_kills = out_of_memory_kills();
        let hang_detector = HangDetector::new(Instant::now(), self.engine.device, self.gpu_timeout);
        let hang_reason_suffix = match self.engine.gpus().len() {
            0 => "",
            1 => GPU_HANG_REASON_SUFFIXES[0],
            _ => GPU_HANG_REASON_SUFFIXES[1],
        };
        let rx = &mut self.rx;
        let tx = &mut self.tx;
        let step_count = AtomicU64::new(0);
        let reading = async {
            let mut delivery_time = Duration::ZERO;
            loop {
                match rx.next::<WorkerToAgent>().await {
                    Ok(Some(WorkerToAgent::Step { events, load })) => {
                        step_count.fetch_add(1, Relaxed);
                        let began = Instant::now();
                        let is_busy = events.len() >= MIN_COALESCED_ANSWERS;
                        jobs.deliver(events);
                        on_load(load);
                        if is_busy {
                            delivery_time += began.elapsed();
                        }
                        if delivery_time >= DELIVERY_TIME_BETWEEN_PAUSES {
                            let pause =
                                PAUSE_PER_DELIVERY_TIME * std::mem::take(&mut delivery_time);
                            tokio::time::sleep(pause).await;
                        }
                    }
                    Ok(Some(WorkerToAgent::Progress(progress))) => {
                        jobs.deliver_progress(progress.0)
                    }
                    // Not counted as progress: a worker whose step hangs still sends sketches.
                    Ok(Some(WorkerToAgent::Sketch(sketch))) => on_sketch(sketch),
                    Ok(Some(WorkerToAgent::Unloadable { reason })) => {
                        let cause = match EngineExitCause::from_reason(&reason) {
                            EngineExitCause::Failed => WorkerExitCause::Crashed,
                            EngineExitCause::Vanished => WorkerExitCause::Vanished,
                            EngineExitCause::Signalled => WorkerExitCause::Signalled,
                        };
                        return (reason, Some(cause));
                    }
                    Ok(Some(WorkerToAgent::FellBack { reason })) => on_fallback(reason),
                    Ok(Some(
                        WorkerToAgent::Starting { .. }
                        | WorkerToAgent::Calibrating(_)
                        | WorkerToAgent::Warning(_),
                    )) => {}
                    Ok(Some(WorkerToAgent::Ready { .. })) => {
                        let reason = "the worker reported twice that it is ready";
                        return (reason.to_owned(), Some(WorkerExitCause::Crashed));
                    }
                    Ok(None) => return ("the worker died".to_owned(), None),
                    Err(error) => return (format!("the worker died: {error}"), None),
                }
            }
        };
        let writing = async {
            loop {
                let outgoing = jobs.take_outgoing().await;
                self.engine_saw_requests
                    .store(self.private_dir.is_some(), SeqCst);
                if let Err(error) = write_frames(tx, outgoing).await {
                    return format!("the worker died: {error}");
                }
            }
        };
        let (reason, known_cause) = tokio::select! {
            ended = reading => ended,
            reason = writing => (reason, None),
            never = jobs.release_held_tokens() => never,
            reason = until_stopped(pid, || check_interval(jobs)) => return (reason, WorkerExitCause::Terminated),
            reason = until_hung(jobs, &step_count, hang_detector), if computes_in_steps => return (reason + hang_reason_suffix, WorkerExitCause::Crashed),
        };
        jobs.set_probes_only(Some(&reason));
        let cause = match known_cause {
            Some(cause) => cause,
            None => match tokio::time::timeout(WORKER_EXIT_TIMEOUT, self.child.wait()).await {
                Ok(Ok(status)) if was_signalled(status) => WorkerExitCause::Terminated,
                Ok(_) => WorkerExitCause::Crashed,
                Err(_) => WorkerExitCause::Vanished,
            },
        };
        // The kernel's OOM killer sends the same signal as an operator.
        let is_out_of_memory = out_of_memory_kills() != earlier_oom_kills;
        if is_out_of_memory {
            (reason, WorkerExitCause::Crashed)
        } else {
            (reason, cause)
        }
    }

    /// Closes the socket, waits for the process, and kills it if necessary. Returns its exit status
    /// in words, unless that is 0 and explains nothing.
    pub async fn terminate(self) -> Option<String> {
        let Self {
            mut child,
            pid,
            rx,
            tx,
            private_dir,
            ..
        } = self;
        drop((rx, tx));
        // An external engine is in its worker's process group, and must end even if the worker was killed.
        let group = private_dir
            .as_ref()
            .and(pid)
            .map(|pid| Pid::from_raw(pid as i32));
        let signal = |signal| group.map(|group| killpg(group, signal));
        signal(Signal::SIGCONT);
        let exit_timeout = group.map_or(WORKER_EXIT_TIMEOUT, |_| 4 * ENGINE_SHUTDOWN_GRACE);
        let exit = match tokio::time::timeout(exit_timeout, child.wait()).await {
            Ok(exit) => exit,
            Err(_) => {
                // An error means that the process has just ended, and then `wait` returns.
                let _ = child.start_kill();
                child.wait().await
            }
        };
        if let Some(worker) = group.and(pid) {
            // The next worker needs the engine's GPUs and ports.
            let _ = spawn_blocking(move || terminate_group(worker)).await;
        }
        signal(Signal::SIGKILL);
        match exit {
            Ok(status) => (!status.success()).then(|| status.to_string()),
            Err(error) => Some(error.to_string()),
        }
    }
}

/// Sends frames to the worker, each job after the pixels of its images.
async fn write_frames(
    tx: &mut FrameWriter<OwnedWriteHalf>,
    frames: Vec<AgentToWorker>,
) -> std::io::Result<()> {
    for frame in frames {
        if let AgentToWorker::Submit { job, .. } = &frame {
            for chunk in job.task.images().iter().flat_map(pixels::chunks) {
                tx.send(&AgentToWorker::Pixels(chunk)).await?;
            }
        }
        tx.enqueue(&frame);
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

/// The time until the next liveness check.
fn check_interval(jobs: &WorkerJobTable) -> Duration {
    if jobs.is_busy() {
        BUSY_LIVENESS_CHECK_INTERVAL
    } else {
        IDLE_LIVENESS_CHECK_INTERVAL
    }
}

/// Returns when the worker has jobs but has finished no step for too long.
async fn until_hung(
    jobs: &WorkerJobTable,
    step_count: &AtomicU64,
    mut hang_detector: HangDetector,
) -> String {
    let mut last_count = 0;
    loop {
        tokio::time::sleep(check_interval(jobs)).await;
        let count = step_count.load(Relaxed);
        if let Some(silence) =
            hang_detector.check(Instant::now(), jobs.is_busy(), count != last_count)
        {
            return format!("the worker hangs: no step for {} ms", silence.as_millis());
        }
        last_count = count;
    }
}

/// Returns when a signal has stopped the process.
async fn until_stopped(pid: Option<u32>, interval: impl Fn() -> Duration) -> String {
    let watchdog = WatchdogHandle::new("watch of a worker");
    let mut stopped_checks = 0;
    // Two checks in a row, because a debugger or profiler may stop the process for a moment.
    while stopped_checks < 2 {
        watchdog.set_deadline(IDLE_LIVENESS_CHECK_INTERVAL);
        tokio::time::sleep(interval()).await;
        stopped_checks = if pid.is_some_and(is_stopped) {
            stopped_checks + 1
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
    use izar_common::manifest::ManifestFileEntry;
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
        let mut process = WorkerProcess::spawn(
            &exe,
            &WorkerId::new("w.0").unwrap(),
            None,
            Duration::from_secs(50),
            Vec::new(),
            &WorkerLogTail::default(),
            None,
        )
        .unwrap();
        let pid = process.pid().unwrap();
        kill(Pid::from_raw(pid as i32), Signal::SIGSTOP).unwrap();
        let text = ManifestFileEntry {
            name: "text.json".into(),
            hash: Hash([0; 32]),
            bytes: 0,
        };
        let manifest = ModelManifest {
            name: "m".into(),
            kind: ModelFormat::Gguf,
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
                ModelFilePaths {
                    model: Vec::new(),
                    tokenizer_bundle: None,
                },
                None,
                EngineOptions::default(),
                Vec::new(),
                drop,
            )
            .await;
        assert_eq!(loaded.unwrap_err(), "the worker was stopped by a signal");
        process.terminate().await;
        assert!(
            !Path::new(&format!("/proc/{pid}")).exists(),
            "it is not left behind"
        );
    }
}
