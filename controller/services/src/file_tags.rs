//! Makes the tags by which files are found, and by which they expire (`state/items/tags`).
//!
//! The leader does this for every file and document that lacks them, whether that was added, restored,
//! sent by the other site, or tagged under an earlier master key.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use izar_cluster::audit::AuditTrail;
use izar_common::blob;
use izar_common::id::{Hash, ItemId, ProjectId, TenantId};
use izar_common::wire::Extensible;
use izar_consensus::raft::RaftHandle;
use izar_documents::attribute;
use izar_inference::InferenceHandles;
use izar_inference::error::Error;
use izar_inference::items::{ProjectItemStore, UploadedFileMetadata};
use izar_state::command::Command;
use izar_state::items::tags::FileMetadataDigests;
use izar_state::items::{ItemCommand, ItemKind, PaginationWindow};
use serde_json::{Map, Value};
use tokio::time::{Instant, sleep};

use crate::knowledge::DocumentMetadata;

/// The most items that one command tags. Each writes up to 17 index entries under the state's lock.
const MAX_ITEMS_PER_TAG_COMMAND: usize = 64;

/// How often the leader looks for new files.
const UNTAGGED_FILE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long the leader skips a project in which a label cannot be read, such as while its KMS is down.
const FILE_TAGGING_RETRY_BACKOFF: Duration = Duration::from_secs(60);

/// Computes tags, and adds the missing ones.
pub struct FileLookupTagIndexer {
    raft: RaftHandle,
    audit: AuditTrail,
    items: Arc<ProjectItemStore>,
}

impl FileLookupTagIndexer {
    pub fn new(handles: &InferenceHandles, raft: RaftHandle, audit: AuditTrail) -> Arc<Self> {
        Arc::new(Self {
            raft,
            audit,
            items: handles.items.clone(),
        })
    }

    /// Identifies the key that [`Self::digest`] uses.
    pub fn key_id(&self) -> u64 {
        self.audit.key().public_key().short()
    }

    /// The tag for a name, a purpose or an attribute with this SHA-256.
    pub fn digest(&self, tenant: &TenantId, sha256: Hash) -> u64 {
        self.audit.key().digest(tenant, sha256).short()
    }

    /// Whether the leader is going to tag files in this part of a list.
    pub fn has_pending_tags(&self, project: &ProjectId, window: &PaginationWindow) -> bool {
        let key = self.key_id();
        self.raft
            .state()
            .read(|state| !state.untagged_page(project, key, window).is_empty())
    }

    /// Tags files whenever this controller leads, until the future is dropped.
    pub(crate) async fn run(&self) {
        let state = self.raft.state();
        let mut failed_at: BTreeMap<ProjectId, Instant> = BTreeMap::new();
        loop {
            sleep(UNTAGGED_FILE_POLL_INTERVAL).await;
            if !self.raft.leadership().borrow().is_leader {
                continue;
            }
            failed_at.retain(|_, at| at.elapsed() < FILE_TAGGING_RETRY_BACKOFF);
            for project in state.read(|state| state.untagged_projects(self.key_id())) {
                if !failed_at.contains_key(&project)
                    && let Err(error) = self.tag_project(&project).await
                {
                    log::debug!(project:%, error:%; "cannot tag a project's files yet");
                    failed_at.insert(project, Instant::now());
                }
            }
        }
    }

    /// Goes from new files to old ones, so that it ends even while more arrive.
    async fn tag_project(&self, project: &ProjectId) -> Result<(), Error> {
        let state = self.raft.state();
        let mut window = PaginationWindow {
            is_descending: true,
            ..PaginationWindow::default()
        };
        let mut outcome = Ok(());
        loop {
            let page = state.read(|state| state.untagged_page(project, self.key_id(), &window));
            if !window.advance(&page) {
                return outcome;
            }
            let mut new_tags = Vec::new();
            let untagged =
                |file| state.read(|state| state.untagged_items(project, self.key_id(), file));
            for item in page.into_iter().flat_map(untagged) {
                match self.compute_tags(project, item).await {
                    Ok(tags) => new_tags.push(Extensible(tags)),
                    Err(Error::UnknownItem { .. }) => {}
                    // One lost label must not hold up the others.
                    Err(error @ Error::StorageUnreadable) => outcome = Err(error),
                    Err(error) => return Err(error),
                }
            }
            if new_tags.is_empty() {
                return outcome;
            }
            for batch in new_tags.chunks(MAX_ITEMS_PER_TAG_COMMAND) {
                let command = Command::Items(ItemCommand::Tag(batch.to_vec()));
                self.raft.propose(command).await?;
            }
        }
    }

    async fn compute_tags(
        &self,
        project: &ProjectId,
        id: ItemId,
    ) -> Result<FileMetadataDigests, Error> {
        let item = self.items.find(project, id, |_| true)?;
        let tag = |sha256| self.digest(&item.tenant, sha256);
        let mut tags = FileMetadataDigests {
            key: self.key_id(),
            ..FileMetadataDigests::empty_for(&item)
        };
        match item.kind {
            ItemKind::Document => {
                let label: DocumentMetadata = self.items.read_label(&item).await?;
                tags.attributes = attribute_hashes(&label.attributes).map(tag).collect();
            }
            ItemKind::Attributes => {
                let attributes = self.items.read_label(&item).await?;
                tags.attributes = attribute_hashes(&attributes).map(tag).collect();
            }
            _ => {
                let label: UploadedFileMetadata = self.items.read_label(&item).await?;
                tags.purpose = tag(blob::hash(label.purpose.as_bytes()));
                tags.name = tag(blob::hash(label.name.as_bytes()));
                tags.lifetime_ms = label.lifetime_s.map(|seconds| seconds * 1000);
                if label.is_restored {
                    let state = self.raft.state();
                    let remaining = |ms| state.read(|state| state.remaining_lifetime_ms(&item, ms));
                    tags.lifetime_ms = tags.lifetime_ms.map(remaining);
                }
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
