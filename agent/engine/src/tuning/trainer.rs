//! The thread that computes training tasks. It starts with the first one.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use izar_kernels::cpu::{memory, pool};
use izar_kernels::gradients::TrainingThrottleHook;
use izar_models::LAYER_PROGRESS_COUNTER;
use izar_models::adapter::LoraBaseModel;
use nix::unistd::{Pid, gettid};

use super::task::{TrainingTaskResult, TrainingTaskRunner, TuningWorkerRequest, failed_event};
use crate::LONG_STEP_HEARTBEAT_INTERVAL;
use crate::executor::catch_faults;
use crate::split;

/// How long the frozen weights stay in memory without a step.
const FROZEN_MODEL_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// How often a paused step checks whether it may go on.
const TRAINING_PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A task, with the flag that aborts it.
struct QueuedTrainingTask {
    base: LoraBaseModel,
    task: TuningWorkerRequest,
    abort_flag: Arc<AtomicBool>,
}

/// What the kernel reports about a thread.
struct ThreadCpuStats {
    /// How long it has run.
    cpu_time: Duration,
    /// Whether it wants to run now.
    is_runnable: bool,
}

/// A handle to the training thread, which takes one task at a time.
pub struct LoraTrainer {
    spec: split::ModelLoadSpec,
    wake: Arc<dyn Fn() + Send + Sync>,
    is_paused: Arc<AtomicBool>,
    abort_flag: Arc<AtomicBool>,
    channels: Option<(SyncSender<QueuedTrainingTask>, Receiver<TrainingTaskResult>)>,
    thread_id: Arc<OnceLock<Pid>>,
    /// The CPU time of the thread at the last check.
    last_cpu_time: Duration,
}

impl LoraTrainer {
    pub fn new(spec: split::ModelLoadSpec, wake: Arc<dyn Fn() + Send + Sync>) -> Self {
        Self {
            spec,
            wake,
            is_paused: Arc::default(),
            abort_flag: Arc::default(),
            channels: None,
            thread_id: Arc::default(),
            last_cpu_time: Duration::ZERO,
        }
    }

    pub fn submit(&mut self, base: LoraBaseModel, task: TuningWorkerRequest) {
        self.abort_flag.store(false, Relaxed);
        let (task_sender, _) = self.channels.get_or_insert_with(|| {
            let (task_sender, task_receiver) = sync_channel(1);
            let (result_sender, result_receiver) = sync_channel(1);
            let spec = self.spec.clone();
            let wake = self.wake.clone();
            let is_paused = self.is_paused.clone();
            let throttle: TrainingThrottleHook = Arc::new(move || {
                while is_paused.load(Relaxed) {
                    std::thread::sleep(TRAINING_PAUSE_POLL_INTERVAL);
                }
                LAYER_PROGRESS_COUNTER.fetch_add(1, Relaxed);
            });
            let send_result = move |result| {
                // If the main thread has ended, nobody needs the result.
                let _ = result_sender.send(result);
                wake();
            };
            let thread_id = self.thread_id.clone();
            std::thread::Builder::new()
                .name("trainer".into())
                .spawn(move || {
                    thread_id.get_or_init(gettid);
                    run_trainer(&spec, &throttle, &task_receiver, send_result)
                })
                .expect("a thread can be started");
            (task_sender, result_receiver)
        });
        task_sender
            .send(QueuedTrainingTask {
                base,
                task,
                abort_flag: self.abort_flag.clone(),
            })
            .expect("the thread catches every panic");
    }

    /// Gives up the current step, and with it its run.
    pub fn abort(&self) {
        self.abort_flag.store(true, Relaxed);
    }

    pub fn poll(&self) -> Option<TrainingTaskResult> {
        let (_, result_receiver) = self.channels.as_ref()?;
        result_receiver.try_recv().ok()
    }

    /// Whether the thread has wanted a processor since the last call, which was [`LONG_STEP_HEARTBEAT_INTERVAL`] ago, but
    /// had one for less than half of that time. Neither a deadlock nor an endless loop looks like this.
    pub fn is_starved(&mut self) -> bool {
        let Some(ThreadCpuStats {
            cpu_time,
            is_runnable,
        }) = self.thread_id.get().copied().and_then(thread_activity)
        else {
            return false;
        };
        let recent_cpu_time =
            cpu_time.saturating_sub(std::mem::replace(&mut self.last_cpu_time, cpu_time));
        recent_cpu_time < LONG_STEP_HEARTBEAT_INTERVAL / 2
            && (is_runnable || !recent_cpu_time.is_zero())
    }

    pub fn set_paused(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Relaxed);
    }
}

fn run_trainer(
    spec: &split::ModelLoadSpec,
    throttle: &TrainingThrottleHook,
    tasks: &Receiver<QueuedTrainingTask>,
    send_result: impl Fn(TrainingTaskResult),
) {
    pool::use_idle_priority();
    let mut runner = TrainingTaskRunner::new(spec, throttle);
    loop {
        match tasks.recv_timeout(FROZEN_MODEL_IDLE_TIMEOUT) {
            Ok(QueuedTrainingTask {
                base,
                task,
                abort_flag,
            }) => {
                let outcome = catch_faults(|| runner.run_task(&base, task, &abort_flag));
                send_result(outcome.unwrap_or_else(|panic| {
                    Err(failed_event(format!("training panicked: {panic}"), false))
                }));
            }
            Err(RecvTimeoutError::Timeout) => {
                runner = TrainingTaskRunner::new(spec, throttle);
                memory::set_reuse_budget(0);
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

fn thread_activity(thread: Pid) -> Option<ThreadCpuStats> {
    let read = |file: &str| std::fs::read_to_string(format!("/proc/self/task/{thread}/{file}"));
    let ran_ns = read("schedstat").ok()?.split(' ').next()?.parse().ok()?;
    let is_runnable = read("stat").ok()?.contains(") R ");
    Some(ThreadCpuStats {
        cpu_time: Duration::from_nanos(ran_ns),
        is_runnable,
    })
}
