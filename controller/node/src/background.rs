//! A group of supervised tasks that a controller stops together.

use izar_common::tasks;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Its tasks are dropped at any point once `end` is cancelled, so they must be cancellation-safe.
#[derive(Clone, Default)]
pub struct Background {
    pub tasks: TaskTracker,
    pub end: CancellationToken,
}

impl Background {
    /// Starts a task whose end stops the process.
    pub fn vital(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let work = self.end.clone().run_until_cancelled_owned(Box::pin(work));
        self.tasks.spawn(tasks::vital(name, work));
    }

    /// Starts a loop that begins again, with a new copy of `parts`, after a panic.
    pub fn restarting<P, F>(
        &self,
        name: &'static str,
        parts: P,
        start: impl Fn(P) -> F + Send + 'static,
    ) where
        P: Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let end = self.end.clone();
        self.tasks
            .spawn(end.run_until_cancelled_owned(tasks::restarting(name, parts, start)));
    }

    /// Waits until all tasks have ended.
    pub async fn ended(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }
}
