//! A group of supervised tasks that a controller stops together.

use izar_common::tasks;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Its tasks are dropped at any point once `shutdown_token` is cancelled, so they must be cancellation-safe.
#[derive(Clone, Default)]
pub struct BackgroundTasks {
    pub tasks: TaskTracker,
    pub shutdown_token: CancellationToken,
}

impl BackgroundTasks {
    /// Starts a task whose end stops the process.
    pub fn spawn_vital(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let work = self
            .shutdown_token
            .clone()
            .run_until_cancelled_owned(Box::pin(work));
        self.tasks.spawn(tasks::process_critical(name, work));
    }

    /// Starts a loop that begins again, with a new clone of `deps`, after a panic.
    pub fn spawn_restarting<P, F>(
        &self,
        name: &'static str,
        deps: P,
        start: impl Fn(P) -> F + Send + 'static,
    ) where
        P: Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let shutdown_token = self.shutdown_token.clone();
        self.tasks
            .spawn(shutdown_token.run_until_cancelled_owned(tasks::restarting(name, deps, start)));
    }

    /// Waits until all tasks have ended.
    pub async fn join(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }
}
