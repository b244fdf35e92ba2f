//! The thread that computes the steps of training. It starts with the first one.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use izar_kernels::cpu::{memory, pool};
use izar_kernels::gradients::Pause;
use izar_models::LAYERS;
use izar_models::adapter::Base;
use nix::unistd::{Pid, gettid};

use super::task::{Frozen, Outcome, Task, failed};
use crate::WATCH;
use crate::executor::guarded;
use crate::split;

/// How long the frozen weights stay in memory without a step.
const KEPT: Duration = Duration::from_secs(60);

/// How often a paused step checks whether it may go on.
const LOOK: Duration = Duration::from_millis(10);

/// A task, with the flag that aborts it.
type Work = (Base, Task, Arc<AtomicBool>);

/// A handle to the thread, which takes one step at a time.
pub struct Trainer {
    model: split::Load,
    wake: Arc<dyn Fn() + Send + Sync>,
    is_paused: Arc<AtomicBool>,
    stop: Arc<AtomicBool>,
    channels: Option<(SyncSender<Work>, Receiver<Outcome>)>,
    thread: Arc<OnceLock<Pid>>,
    /// How long the thread had run at the last look.
    ran: Duration,
}

impl Trainer {
    pub fn new(model: split::Load, wake: Arc<dyn Fn() + Send + Sync>) -> Self {
        Self {
            model,
            wake,
            is_paused: Arc::default(),
            stop: Arc::default(),
            channels: None,
            thread: Arc::default(),
            ran: Duration::ZERO,
        }
    }

    pub fn submit(&mut self, base: Base, task: Task) {
        self.stop.store(false, Relaxed);
        let (steps, _) = self.channels.get_or_insert_with(|| {
            let ((steps, submitted), (say, outcomes)) = (sync_channel(1), sync_channel(1));
            let (model, wake, is_paused) = (
                self.model.clone(),
                self.wake.clone(),
                self.is_paused.clone(),
            );
            let pause: Pause = Arc::new(move || {
                while is_paused.load(Relaxed) {
                    std::thread::sleep(LOOK);
                }
                LAYERS.fetch_add(1, Relaxed);
            });
            let say = move |outcome| {
                // If the planner has ended, nobody needs the outcome.
                let _ = say.send(outcome);
                wake();
            };
            let thread = self.thread.clone();
            std::thread::Builder::new()
                .name("trainer".into())
                .spawn(move || {
                    thread.get_or_init(gettid);
                    work(&model, &pause, &submitted, say)
                })
                .expect("a thread can be started");
            (steps, outcomes)
        });
        steps
            .send((base, task, self.stop.clone()))
            .expect("the thread catches every panic");
    }

    /// Gives up the current step, and with it its run.
    pub fn abort(&self) {
        self.stop.store(true, Relaxed);
    }

    pub fn poll(&self) -> Option<Outcome> {
        self.channels.as_ref()?.1.try_recv().ok()
    }

    /// Whether the thread has wanted a processor since the last call, which was [`WATCH`] ago, but had one
    /// for less than half of that time. Neither a deadlock nor an endless loop looks like this.
    pub fn is_starved(&mut self) -> bool {
        let Some((total, is_runnable)) = self.thread.get().copied().and_then(activity) else {
            return false;
        };
        let ran = total.saturating_sub(std::mem::replace(&mut self.ran, total));
        ran < WATCH / 2 && (is_runnable || !ran.is_zero())
    }

    pub fn pause(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Relaxed);
    }
}

fn work(model: &split::Load, pause: &Pause, steps: &Receiver<Work>, say: impl Fn(Outcome)) {
    pool::use_idle_time();
    let mut frozen = Frozen::new(model, pause);
    loop {
        match steps.recv_timeout(KEPT) {
            Ok((base, task, stop)) => {
                let outcome = guarded(|| frozen.compute(&base, task, &stop));
                say(outcome.unwrap_or_else(|panic| {
                    Err(failed(format!("training panicked: {panic}"), false))
                }));
            }
            Err(RecvTimeoutError::Timeout) => {
                frozen = Frozen::new(model, pause);
                memory::keep(0);
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// How long a thread has run, and whether it wants to run now.
fn activity(thread: Pid) -> Option<(Duration, bool)> {
    let read = |file: &str| std::fs::read_to_string(format!("/proc/self/task/{thread}/{file}"));
    let ran_ns = read("schedstat").ok()?.split(' ').next()?.parse().ok()?;
    let is_runnable = read("stat").ok()?.contains(") R ");
    Some((Duration::from_nanos(ran_ns), is_runnable))
}
