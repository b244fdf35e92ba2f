//! The leader's work in the store: it deletes what was dropped, and moves the parts that came through the log.
//!
//! A task stays in the replicated state until the store has confirmed it. The queues take turns, a page
//! each, so a folder is never written and deleted at the same time, and a task that keeps failing holds up
//! no other.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use izar_common::tasks::spawn_blocking;
use izar_state::items::Part;
use izar_state::items::objects::{Folder, Order, Queue, Task};
use tokio::time::sleep;

use super::health::Activity;
use super::{Bucket, Error, Objects};

const QUEUES: [Queue; 4] = [
    Queue::FileDeletions,
    Queue::Moves,
    Queue::ModelDeletions,
    Queue::Rechecks,
];
const PAGE: usize = 64;
/// Tasks at the same time. They leave half of the bucket's requests to clients.
const AT_ONCE: usize = 8;
/// Pause after a round that finished no task.
const PAUSE: Duration = Duration::from_secs(1);
/// A write that was given up is assumed to take effect within this many time limits, or never.
const RECHECK_AFTER_TIMEOUTS: u64 = 15;

impl Objects {
    /// Works whenever this controller leads.
    pub(super) async fn lead(&self, bucket: &Bucket) {
        let mut leadership = self.raft.leadership();
        while leadership.wait_for(|now| now.here).await.is_ok() {
            tokio::select! {
                _ = leadership.wait_for(|now| !now.here) => {}
                () = self.work(bucket) => {}
            }
            self.health.note(Activity::Tasks, Ok(()));
        }
    }

    async fn work(&self, bucket: &Bucket) {
        let mut cursors = QUEUES.map(|_| None);
        loop {
            let mut results = Vec::new();
            if self
                .raft
                .state()
                .read(|state| !state.unused_model_files().is_empty())
            {
                results.push(self.order(Order::DropModelFiles).await.map(|()| true));
            }
            for (queue, cursor) in QUEUES.into_iter().zip(&mut cursors) {
                let page = self.next_page(bucket, queue, cursor);
                let attempts = stream::iter(page).map(|task| self.attempt(bucket, task));
                results.extend(attempts.buffer_unordered(AT_ONCE).collect::<Vec<_>>().await);
            }

            let has_advanced = results.iter().any(|result| matches!(result, Ok(true)));
            let errors = results.into_iter().filter_map(Result::err);
            let worst = errors.max_by_key(|error| matches!(error, Error::Store(_)));
            if !matches!(worst, Some(Error::Store(_))) {
                self.health.note(Activity::Tasks, Ok(()));
            }
            if let Some(error) = worst {
                self.health.note(Activity::Tasks, Err(error));
            }
            if !has_advanced {
                sleep(PAUSE).await;
            }
        }
    }

    /// After the last task that is due, a queue starts again.
    fn next_page(&self, bucket: &Bucket, queue: Queue, cursor: &mut Option<Task>) -> Vec<Task> {
        let mut page = self
            .raft
            .state()
            .read(|state| state.object_tasks(queue, cursor.as_ref(), PAGE + 1));
        let wait_ms = 1000 * RECHECK_AFTER_TIMEOUTS * bucket.settings.timeout_s;
        let now_ms = self.raft.clock().now().ms();
        let has_passed = |ms| self.raft.state().read(|state| state.has_passed(ms, now_ms));
        page.retain(
            |task| !matches!(task, Task::Recheck(at_ms, _) if !has_passed(at_ms + wait_ms)),
        );
        *cursor = (page.len() > PAGE).then(|| page[PAGE - 1].clone());
        page.truncate(PAGE);
        page
    }

    /// Returns whether the task is finished.
    async fn attempt(&self, bucket: &Bucket, task: Task) -> Result<bool, Error> {
        self.health.check(Activity::Reading)?;
        match &task {
            Task::Move(project, id, index) => {
                let part = self.raft.state().read(|state| {
                    state
                        .part(project, *id, *index)
                        .filter(|part| state.belongs_in_store(&part.item))
                });
                if let Some(part) = part {
                    return self.move_text(part).await;
                }
            }
            Task::Delete(folder) | Task::Recheck(_, folder) => {
                if !self.delete(bucket, folder).await? {
                    return Ok(false);
                }
            }
        }
        self.order(Order::Done(task)).await.map(|()| true)
    }

    /// Returns false while the text waits to be mended.
    async fn move_text(&self, part: Part) -> Result<bool, Error> {
        self.check_writable()?;
        let (texts, id) = (self.raft.texts().clone(), part.text());
        let Ok(Ok(Some(sealed))) = spawn_blocking(move || texts.read(id)).await else {
            return Ok(false);
        };
        self.move_part(&part, &sealed).await.map(|()| true)
    }

    /// Returns false if objects remain in a space that is not adopted.
    async fn delete(&self, bucket: &Bucket, folder: &Folder) -> Result<bool, Error> {
        self.raft.read_index().await?;
        if self.raft.state().read(|state| state.needs_folder(folder)) {
            return Ok(true);
        }
        let mut is_gone = true;
        for space in self.spaces().into_iter().rev() {
            bucket.check_marker(space).await?;
            let path = format!("{space}/{folder}");
            if self.owns(space) {
                bucket.clear(&path).await?;
            } else {
                is_gone &= bucket.is_empty(&path).await?;
            }
        }
        Ok(is_gone)
    }
}
