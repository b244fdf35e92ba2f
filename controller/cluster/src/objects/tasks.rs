//! The leader's work in the store: it deletes what was dropped, and moves the parts that came through the log.
//!
//! A task stays in the replicated state until the store has confirmed it. The queues are served round-robin, a page
//! each, so a folder is never written and deleted at the same time, and a task that keeps failing holds up no other.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use izar_common::tasks::spawn_blocking;
use izar_state::items::ProjectItemPart;
use izar_state::items::objects::{
    ObjectStoreCommand, ObjectStoreFolder, ObjectStoreTask, ObjectStoreTaskKind,
};
use tokio::time::sleep;

use super::health::ObjectStoreActivityKind;
use super::{Error, ObjectStore, S3Bucket};

const OBJECT_TASK_QUEUES: [ObjectStoreTaskKind; 4] = [
    ObjectStoreTaskKind::FileDeletions,
    ObjectStoreTaskKind::Moves,
    ObjectStoreTaskKind::ModelDeletions,
    ObjectStoreTaskKind::Rechecks,
];
const OBJECT_STORE_TASKS_PER_PAGE: usize = 64;
/// Tasks at the same time. They leave half of the bucket's requests to clients.
const MAX_CONCURRENT_OBJECT_TASKS: usize = 8;
/// Pause after a round that finished no task.
const OBJECT_STORE_TASK_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A write that was given up is assumed to take effect within this many timeouts, or never.
const ABANDONED_S3_WRITE_TIMEOUT_MULTIPLIER: u64 = 15;

impl ObjectStore {
    /// Works whenever this controller leads.
    pub(super) async fn run_while_leader(&self, bucket: &S3Bucket) {
        let mut leadership = self.raft.leadership();
        while leadership
            .wait_for(|current| current.is_leader)
            .await
            .is_ok()
        {
            tokio::select! {
                _ = leadership.wait_for(|current| !current.is_leader) => {}
                () = self.process_queues(bucket) => {}
            }
            self.health.record(ObjectStoreActivityKind::Tasks, Ok(()));
        }
    }

    async fn process_queues(&self, bucket: &S3Bucket) {
        let mut cursors = OBJECT_TASK_QUEUES.map(|_| None);
        loop {
            let mut results = Vec::new();
            if self
                .raft
                .state()
                .read(|state| !state.unused_model_files().is_empty())
            {
                results.push(
                    self.propose(ObjectStoreCommand::DropModelFiles)
                        .await
                        .map(|()| true),
                );
            }
            for (queue, cursor) in OBJECT_TASK_QUEUES.into_iter().zip(&mut cursors) {
                let page = self.next_page(bucket, queue, cursor);
                let attempts = stream::iter(page).map(|task| self.attempt_task(bucket, task));
                results.extend(
                    attempts
                        .buffer_unordered(MAX_CONCURRENT_OBJECT_TASKS)
                        .collect::<Vec<_>>()
                        .await,
                );
            }

            let has_advanced = results.iter().any(|result| matches!(result, Ok(true)));
            let errors = results.into_iter().filter_map(Result::err);
            let worst = errors.max_by_key(|error| matches!(error, Error::Store(_)));
            if !matches!(worst, Some(Error::Store(_))) {
                self.health.record(ObjectStoreActivityKind::Tasks, Ok(()));
            }
            if let Some(error) = worst {
                self.health
                    .record(ObjectStoreActivityKind::Tasks, Err(error));
            }
            if !has_advanced {
                sleep(OBJECT_STORE_TASK_POLL_INTERVAL).await;
            }
        }
    }

    /// After the last task that is due, a queue starts again.
    fn next_page(
        &self,
        bucket: &S3Bucket,
        queue: ObjectStoreTaskKind,
        cursor: &mut Option<ObjectStoreTask>,
    ) -> Vec<ObjectStoreTask> {
        let mut page = self.raft.state().read(|state| {
            state.object_tasks(queue, cursor.as_ref(), OBJECT_STORE_TASKS_PER_PAGE + 1)
        });
        let wait_ms = 1000 * ABANDONED_S3_WRITE_TIMEOUT_MULTIPLIER * bucket.settings.timeout_s;
        let now_ms = self.raft.clock().now().ms();
        let has_passed = |ms| {
            self.raft
                .state()
                .read(|state| state.has_deadline_passed(ms, now_ms))
        };
        page.retain(
            |task| !matches!(task, ObjectStoreTask::Recheck(at_ms, _) if !has_passed(at_ms + wait_ms)),
        );
        *cursor = (page.len() > OBJECT_STORE_TASKS_PER_PAGE)
            .then(|| page[OBJECT_STORE_TASKS_PER_PAGE - 1].clone());
        page.truncate(OBJECT_STORE_TASKS_PER_PAGE);
        page
    }

    /// Returns whether the task is finished.
    async fn attempt_task(&self, bucket: &S3Bucket, task: ObjectStoreTask) -> Result<bool, Error> {
        self.health.check(ObjectStoreActivityKind::Reading)?;
        match &task {
            ObjectStoreTask::Move(project, id, index) => {
                let part = self.raft.state().read(|state| {
                    state
                        .part(project, *id, *index)
                        .filter(|part| state.belongs_in_object_store(&part.item))
                });
                if let Some(part) = part {
                    return self.move_text(part).await;
                }
            }
            ObjectStoreTask::Delete(folder) | ObjectStoreTask::Recheck(_, folder) => {
                if !self.delete_folder(bucket, folder).await? {
                    return Ok(false);
                }
            }
        }
        self.propose(ObjectStoreCommand::Done(task))
            .await
            .map(|()| true)
    }

    /// Returns false while the text waits to be repaired.
    async fn move_text(&self, part: ProjectItemPart) -> Result<bool, Error> {
        self.check_writable()?;
        let texts = self.raft.text_store().clone();
        let id = part.text_id();
        let Ok(Ok(Some(sealed))) = spawn_blocking(move || texts.read(id)).await else {
            return Ok(false);
        };
        self.move_part(&part, &sealed).await.map(|()| true)
    }

    /// Returns false if objects remain in a space that is not adopted.
    async fn delete_folder(
        &self,
        bucket: &S3Bucket,
        folder: &ObjectStoreFolder,
    ) -> Result<bool, Error> {
        self.raft.read_index().await?;
        if self.raft.state().read(|state| state.needs_folder(folder)) {
            return Ok(true);
        }
        let mut is_gone = true;
        for space in self.space_ids().into_iter().rev() {
            bucket.check_marker(space).await?;
            let path = format!("{space}/{folder}");
            if self.owns(space) {
                bucket.clear_folder(&path).await?;
            } else {
                is_gone &= bucket.is_empty(&path).await?;
            }
        }
        Ok(is_gone)
    }
}
