//! Makes the tags by which files are found (`state/items/tags`).
//!
//! The leader does this for every file that lacks them, whether that was uploaded, restored, sent by the
//! other site, or tagged under an earlier master key.

use std::collections::BTreeMap;
use std::time::Duration;

use izar_common::blob;
use izar_common::id::{Hash, ItemId, ProjectId, TenantId};
use izar_common::wire::{Tagged, level};
use izar_inference::Inference;
use izar_inference::error::Error;
use izar_inference::items::{self, File};
use izar_state::State;
use izar_state::command::Command;
use izar_state::items::tags::Tags;
use izar_state::items::{Order, Window};
use tokio::time::{Instant, sleep};

/// How often the leader looks for new files.
const INTERVAL: Duration = Duration::from_secs(1);

/// How long it leaves a project alone in which a label cannot be read, such as while its KMS is down.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// Identifies the key that [`digest`] uses.
pub fn key(inference: &Inference) -> u64 {
    inference.audit.key().public().short()
}

/// The tag for a name or a purpose with this SHA-256.
pub fn digest(inference: &Inference, tenant: &TenantId, sha256: Hash) -> u64 {
    inference.audit.key().digest(tenant, sha256).short()
}

/// Works whenever this controller leads, until it is dropped.
pub(crate) async fn run(inference: &Inference) {
    let state = inference.raft.state();
    let mut failed: BTreeMap<ProjectId, Instant> = BTreeMap::new();
    loop {
        sleep(INTERVAL).await;
        if !inference.leadership.borrow().here || state.read(State::usable_level) < level::SECOND {
            continue;
        }
        failed.retain(|_, at| at.elapsed() < RETRY_AFTER);
        for project in state.read(|state| state.untagged_projects(key(inference))) {
            if !failed.contains_key(&project)
                && let Err(error) = tag_project(inference, &project).await
            {
                log::debug!(project:%, error:%; "cannot tag a project's files yet");
                failed.insert(project, Instant::now());
            }
        }
    }
}

/// Goes from new files to old ones, so that it ends even while more arrive.
async fn tag_project(inference: &Inference, project: &ProjectId) -> Result<(), Error> {
    let mut window = Window {
        is_descending: true,
        ..Window::default()
    };
    let mut outcome = Ok(());
    loop {
        let page = inference
            .raft
            .state()
            .read(|state| state.untagged_page(project, key(inference), &window));
        if !window.advance(&page) {
            return outcome;
        }
        let mut all = Vec::new();
        for file in page {
            match tags(inference, project, file).await {
                Ok(tags) => all.push(Tagged(tags)),
                Err(Error::UnknownItem { .. }) => {}
                // One lost label must not hold up the others.
                Err(error @ Error::MissingText) => outcome = Err(error),
                Err(error) => return Err(error),
            }
        }
        if all.is_empty() {
            return outcome;
        }
        inference
            .raft
            .propose(Command::Items(Order::Tag(all)))
            .await?;
    }
}

async fn tags(inference: &Inference, project: &ProjectId, file: ItemId) -> Result<Tags, Error> {
    let item = items::find(inference, project, file, |_| true)?;
    let label: File = items::label(inference, &item).await?;
    let tag = |text: &str| digest(inference, &item.tenant, blob::hash(text.as_bytes()));
    Ok(Tags {
        project: project.clone(),
        file,
        key: key(inference),
        purpose: tag(&label.purpose),
        name: tag(&label.name),
    })
}
