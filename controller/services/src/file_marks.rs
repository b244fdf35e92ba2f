//! Marks the files of documents that were stored before feature level 5 (`state/items/knowledge_bases/membership`).
//!
//! A new document's file gets its mark when it is added. The leader looks for the others when it begins to lead, and
//! again from time to time, because an old backup of a tenant can bring more. Until then, their documents protect them.

use std::time::Duration;

use izar_common::id::ProjectId;
use izar_consensus::raft::RaftHandle;
use izar_inference::error::Error;
use izar_inference::items::ProjectItemStore;
use izar_state::items::PaginationWindow;
use izar_state::partner::leaves::SiteAdmission;
use tokio::time::{Instant, sleep};

/// How often a controller checks whether a pass is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The time between two passes, each of which reads the index entries of all files.
const PASS_INTERVAL: Duration = Duration::from_secs(3600);

/// The time until the next pass if a mark could not be stored, such as while a KMS is down.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Marks files whenever this controller leads, until the future is dropped.
pub async fn run(raft: &RaftHandle, items: &ProjectItemStore) {
    let mut next_pass = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        if !may_mark(raft) {
            next_pass = Instant::now();
        } else if next_pass <= Instant::now() {
            let config = raft.config().borrow().clone();
            let mut interval = PASS_INTERVAL;
            for project in config.projects.keys() {
                if let Err(error) = mark_project(raft, items, project).await {
                    log::debug!(project:%, error:%; "cannot mark a project's files yet");
                    interval = RETRY_INTERVAL;
                }
            }
            next_pass = Instant::now() + interval;
        }
    }
}

/// A site that hands over to its partner must not store anything more.
fn may_mark(raft: &RaftHandle) -> bool {
    let is_leader = raft.leadership().borrow().is_leader;
    is_leader
        && raft
            .state()
            .read(|state| state.site_admission() == SiteAdmission::Open)
}

/// Goes from new files to old ones, so that it ends even while more arrive.
async fn mark_project(
    raft: &RaftHandle,
    items: &ProjectItemStore,
    project: &ProjectId,
) -> Result<(), Error> {
    let mut window = PaginationWindow {
        is_descending: true,
        ..PaginationWindow::default()
    };
    while let Some(files) = raft
        .state()
        .read(|state| state.next_unmarked_files(project, &mut window))
    {
        for file in files {
            if !may_mark(raft) {
                return Ok(());
            }
            items.mark_knowledge_base_file(project, file).await?;
        }
        tokio::task::yield_now().await;
    }
    Ok(())
}
