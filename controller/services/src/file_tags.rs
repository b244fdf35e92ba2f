//! Makes the tags by which files are found, and by which they expire (`state/items/tags`).
//!
//! The leader does this for every file and document that lacks them, whether that was added, restored,
//! sent by the other site, or tagged under an earlier master key.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use izar_cluster::audit::Audit;
use izar_common::blob;
use izar_common::id::{Hash, ItemId, ProjectId, TenantId};
use izar_common::wire::{Tagged, level};
use izar_consensus::raft::Raft;
use izar_documents::attribute;
use izar_inference::Handles;
use izar_inference::error::Error;
use izar_inference::items::{File, Items};
use izar_state::State;
use izar_state::command::Command;
use izar_state::items::tags::Tags;
use izar_state::items::{Kind, Order, Window};
use serde_json::{Map, Value};
use tokio::time::{Instant, sleep};

use crate::knowledge::Document;

/// The items that one command tags. Each writes up to 17 entries of indexes under the state's lock.
const BATCH: usize = 64;

/// How often the leader looks for new files.
const INTERVAL: Duration = Duration::from_secs(1);

/// How long it leaves a project alone in which a label cannot be read, such as while its KMS is down.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// Computes tags, and adds the missing ones.
pub struct FileTags {
    raft: Raft,
    audit: Audit,
    items: Arc<Items>,
}

impl FileTags {
    pub fn new(handles: &Handles, raft: Raft, audit: Audit) -> Arc<Self> {
        Arc::new(Self {
            raft,
            audit,
            items: handles.items.clone(),
        })
    }

    /// Identifies the key that [`Self::digest`] uses.
    pub fn key(&self) -> u64 {
        self.audit.key().public().short()
    }

    /// The tag for a name, a purpose or an attribute with this SHA-256.
    pub fn digest(&self, tenant: &TenantId, sha256: Hash) -> u64 {
        self.audit.key().digest(tenant, sha256).short()
    }

    /// Whether the leader is going to tag files in this part of a list. Before an upgrade is final, it is not.
    pub fn are_pending(&self, project: &ProjectId, window: &Window) -> bool {
        let key = self.key();
        self.raft.state().read(|state| {
            state.usable_level() >= level::SECOND
                && !state.untagged_page(project, key, window).is_empty()
        })
    }

    /// Works whenever this controller leads, until it is dropped.
    pub(crate) async fn run(&self) {
        let state = self.raft.state();
        let mut failed: BTreeMap<ProjectId, Instant> = BTreeMap::new();
        loop {
            sleep(INTERVAL).await;
            if !self.raft.leadership().borrow().here
                || state.read(State::usable_level) < level::SECOND
            {
                continue;
            }
            failed.retain(|_, at| at.elapsed() < RETRY_AFTER);
            for project in state.read(|state| state.untagged_projects(self.key())) {
                if !failed.contains_key(&project)
                    && let Err(error) = self.tag_project(&project).await
                {
                    log::debug!(project:%, error:%; "cannot tag a project's files yet");
                    failed.insert(project, Instant::now());
                }
            }
        }
    }

    /// Goes from new files to old ones, so that it ends even while more arrive.
    async fn tag_project(&self, project: &ProjectId) -> Result<(), Error> {
        let state = self.raft.state();
        let mut window = Window {
            is_descending: true,
            ..Window::default()
        };
        let mut outcome = Ok(());
        loop {
            let page = state.read(|state| state.untagged_page(project, self.key(), &window));
            if !window.advance(&page) {
                return outcome;
            }
            let mut all = Vec::new();
            let untagged =
                |file| state.read(|state| state.untagged_items(project, self.key(), file));
            for item in page.into_iter().flat_map(untagged) {
                match self.tags(project, item).await {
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
            for batch in all.chunks(BATCH) {
                let command = Command::Items(Order::Tag(batch.to_vec()));
                self.raft.propose(command).await?;
            }
        }
    }

    async fn tags(&self, project: &ProjectId, id: ItemId) -> Result<Tags, Error> {
        let item = self.items.find(project, id, |_| true)?;
        let tag = |sha256| self.digest(&item.tenant, sha256);
        let mut tags = Tags {
            key: self.key(),
            ..Tags::of(&item)
        };
        match item.kind {
            Kind::Document => {
                let label: Document = self.items.label(&item).await?;
                tags.attributes = attribute_hashes(&label.attributes).map(tag).collect();
            }
            Kind::Attributes => {
                let attributes = self.items.label(&item).await?;
                tags.attributes = attribute_hashes(&attributes).map(tag).collect();
            }
            _ => {
                let label: File = self.items.label(&item).await?;
                tags.purpose = tag(blob::hash(label.purpose.as_bytes()));
                tags.name = tag(blob::hash(label.name.as_bytes()));
                tags.lifetime_ms = label.lifetime_s.map(|seconds| seconds * 1000);
            }
        }
        Ok(tags)
    }
}

/// The hashes by which a document with these attributes is found.
pub fn attribute_hashes(attributes: &Map<String, Value>) -> impl Iterator<Item = Hash> {
    attributes
        .iter()
        .map(|(key, value)| attribute::hash(key, value))
}
