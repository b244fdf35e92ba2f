//! The supervisor of both daemons: it decides what the end of a task means, so that none ends unseen.
//!
//! | kind | for | after a panic |
//! | --- | --- | --- |
//! | [`process_critical`], [`thread`] | what the daemon cannot work without | the process ends, and systemd starts it again |
//! | [`restarting`] | every other loop | it starts again after a delay |
//! | [`reporting_panic`], [`catching_panic`] | one request, connection or document | only that work fails |
//!
//! Every panic is logged, and one that the process survives raises an alert. These functions wrap a
//! future instead of spawning it, because its component knows when to stop it and in which order. A
//! test of the conventions refuses a `spawn` without one of them.

use std::any::Any;
use std::future::{pending, poll_fn};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{Context, Poll};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::backoff::ExponentialBackoff;
use crate::{events, incidents};

/// The backoff before a loop restarts. It doubles while the loop keeps failing.
const MIN_TASK_RESTART_BACKOFF: Duration = Duration::from_secs(1);
const MAX_TASK_RESTART_BACKOFF: Duration = Duration::from_secs(60);

/// For tests: a task panics when it finds a file with its name in this folder, and removes the file.
static PLANTED_PANICS_DIR: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| std::env::var_os("IZAR_TEST_PANICS").map(PathBuf::from));

static IS_DAEMON_SERVING: AtomicBool = AtomicBool::new(false);

/// A job has panicked. The panic's message is left out, because it may quote a user's text.
#[derive(Debug, thiserror::Error)]
#[error("internal error; the server's log has the details")]
pub struct TaskPanicked;

/// A daemon holds this until it begins to stop. Meanwhile, no process-critical task may return.
pub struct DaemonServingGuard(());

impl DaemonServingGuard {
    pub fn begin() -> Self {
        IS_DAEMON_SERVING.store(true, SeqCst);
        Self(())
    }
}

impl Drop for DaemonServingGuard {
    fn drop(&mut self) {
        IS_DAEMON_SERVING.store(false, SeqCst);
    }
}

/// Ends the process if `work` panics, or returns while the daemon serves. Its owner may drop it.
pub async fn process_critical(name: &'static str, work: impl Future) {
    process_critical_until_done(name, work).await;
    if IS_DAEMON_SERVING.load(SeqCst) {
        abort_process(name, "it returned");
    }
}

/// Like [`process_critical`], for work that has a regular end, such as watching one worker.
pub async fn process_critical_until_done(name: &'static str, work: impl Future) {
    if catch_future_panic(name, work).await.is_err() {
        abort_process(name, "it panicked");
    }
}

/// Starts a thread whose panic ends the process.
pub fn thread(
    name: &'static str,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new()
        .name(name.into())
        .spawn(move || {
            if catch_panic(name, work).is_err() {
                abort_process(name, "it panicked");
            }
        })
}

/// Runs a loop on a clone of `deps`, and again after each panic. A loop that returns has no more work.
pub async fn restarting<P: Clone, F: Future>(name: &'static str, deps: P, start: impl Fn(P) -> F) {
    let mut backoff = ExponentialBackoff::new(MIN_TASK_RESTART_BACKOFF, MAX_TASK_RESTART_BACKOFF);
    loop {
        let started = Instant::now();
        let work = start(deps.clone());
        let Err(panic) = catch_future_panic(name, work).await else {
            return;
        };
        if is_poisoned(&panic) {
            abort_process(name, "an earlier panic has left its data half changed");
        }
        report_panic(name);
        if started.elapsed() > MAX_TASK_RESTART_BACKOFF {
            backoff.reset();
        }
        sleep(backoff.next_delay()).await;
    }
}

/// Reports a panic of `work`, and passes it on to whoever joins the task.
pub fn reporting_panic<F: Future>(name: &'static str, work: F) -> impl Future<Output = F::Output> {
    // No `async` block, which would hold a second copy of a large future.
    let mut work = Box::pin(work);
    poll_fn(move |context| {
        poll_catching_panic(name, work.as_mut(), context)
            .map(|ended| ended.unwrap_or_else(|panic| report_and_resume(name, panic)))
    })
}

/// Reports a panic of `work`, and returns it as an error, so that the caller can record the failure.
pub fn catching_panic<F: Future>(
    name: &'static str,
    work: F,
) -> impl Future<Output = Result<F::Output, TaskPanicked>> {
    let mut work = Box::pin(work);
    poll_fn(move |context| {
        poll_catching_panic(name, work.as_mut(), context).map_err(|_| report_panic(name))
    })
}

/// [`catching_panic`] for work that blocks its thread.
pub fn catching_panic_blocking<T>(
    name: &'static str,
    work: impl FnOnce() -> T,
) -> Result<T, TaskPanicked> {
    catch_panic(name, work).map_err(|_| report_panic(name))
}

/// Runs blocking work on another thread. Its panic continues in the calling task.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let error = match tokio::task::spawn_blocking(work).await {
        Ok(done) => return done,
        Err(error) => error,
    };
    match error.try_into_panic() {
        Ok(panic) => resume_unwind(panic),
        // The runtime is stopping, and drops the caller next.
        Err(_) => pending().await,
    }
}

/// Tokio's function of this name, which also reports a panic, under the name of the caller's file.
#[track_caller]
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    let name = std::panic::Location::caller().file();
    tokio::task::spawn_blocking(move || {
        catch_panic(name, work).unwrap_or_else(|panic| report_and_resume(name, panic))
    })
}

type PanicPayload = Box<dyn Any + Send>;

fn catch_future_panic<F: Future>(
    name: &'static str,
    work: F,
) -> impl Future<Output = Result<F::Output, PanicPayload>> {
    let mut work = Box::pin(work);
    poll_fn(move |context| poll_catching_panic(name, work.as_mut(), context))
}

fn poll_catching_panic<T>(
    name: &str,
    work: Pin<&mut (dyn Future<Output = T> + '_)>,
    context: &mut Context<'_>,
) -> Poll<Result<T, PanicPayload>> {
    catch_panic(name, || work.poll(context))?.map(Ok)
}

fn catch_panic<T>(name: &str, work: impl FnOnce() -> T) -> Result<T, PanicPayload> {
    catch_unwind(AssertUnwindSafe(|| {
        panic_if_planted(name);
        work()
    }))
}

fn panic_if_planted(name: &str) {
    if let Some(folder) = &*PLANTED_PANICS_DIR
        && std::fs::remove_file(folder.join(name)).is_ok()
    {
        panic!("a test has planted this panic in {name}");
    }
}

/// Whether the panic came from a poisoned lock, which stays poisoned however often the loop starts.
fn is_poisoned(panic: &PanicPayload) -> bool {
    let message = panic.downcast_ref::<String>();
    message.is_some_and(|message| message.ends_with(": PoisonError { .. }"))
}

fn report_panic(task: &str) -> TaskPanicked {
    log::error!(message_id = events::TASK_FAILED, task; "a task panicked; the process continues");
    incidents::RECENT_TASK_PANICS.record(format!("the task {task} panicked"));
    TaskPanicked
}

fn report_and_resume(task: &str, panic: PanicPayload) -> ! {
    report_panic(task);
    resume_unwind(panic)
}

fn abort_process(task: &str, reason: &str) -> ! {
    log::error!(message_id = events::TASK_FAILED, task, reason; "a vital task has ended, so the process ends");
    log::logger().flush();
    std::process::abort()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::process::Command;
    use std::sync::Mutex;

    use super::*;

    fn was_reported(name: &str) -> bool {
        incidents::RECENT_TASK_PANICS
            .recent()
            .contains(&format!("the task {name} panicked"))
    }

    /// Runs `work` in a second process of the calling test, and returns whether that aborted.
    async fn aborts(work: impl Future) -> bool {
        if std::env::var_os("IZAR_TEST_CHILD").is_some() {
            crate::secrecy::disable_core_dumps();
            work.await;
            std::process::exit(0);
        }
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", std::thread::current().name().unwrap()]);
        child
            .env("IZAR_TEST_CHILD", "1")
            .output()
            .unwrap()
            .status
            .code()
            .is_none()
    }

    #[tokio::test]
    async fn a_vital_task_may_return_only_when_the_daemon_stops() {
        process_critical("stopping", async {}).await;
        let serving = async {
            let _serving = DaemonServingGuard::begin();
            process_critical("serving", async {}).await;
        };
        assert!(aborts(serving).await);
    }

    #[tokio::test]
    async fn a_loop_with_a_poisoned_lock_ends_the_process() {
        let lock = Mutex::new(());
        let poisoning = restarting("poisoning", &lock, async |lock: &Mutex<()>| {
            let _held = lock.lock().expect("no panic while it is held");
            panic!("a bug");
        });
        assert!(aborts(tokio::time::timeout(MAX_TASK_RESTART_BACKOFF, poisoning)).await);
    }

    #[tokio::test]
    async fn a_loop_starts_again_after_a_panic_and_not_after_it_has_returned() {
        let starts = &Cell::new(0);
        restarting("loop", (), |()| async move {
            assert_ne!(starts.replace(starts.get() + 1), 0);
        })
        .await;
        assert_eq!(starts.get(), 2);
        assert!(was_reported("loop"));
    }

    #[tokio::test]
    async fn a_panic_fails_its_job_also_from_another_thread() {
        let bug = || blocking::<()>(|| panic!("a bug"));
        assert!(
            tokio::spawn(reporting_panic("joined", bug()))
                .await
                .unwrap_err()
                .is_panic()
        );
        assert!(catching_panic("attempted", bug()).await.is_err());
        assert_eq!(catching_panic("sound", async { 7 }).await.unwrap(), 7);
        assert_eq!(
            ["joined", "attempted", "sound"].map(was_reported),
            [true, true, false]
        );
    }
}
