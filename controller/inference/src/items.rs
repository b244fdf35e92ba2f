//! A project's items (`state/items`), such as files, batches and adapters. They are sealed before they are replicated,
//! and opened when they are read. Part 0 of an item is its label, a JSON description; its content follows.

use std::sync::Arc;
use std::time::{Duration, Instant};

use izar_cluster::audit::AuditTrail;
use izar_cluster::kms::Keyring;
use izar_cluster::objects::ObjectStore;
use izar_cluster::sites::PartnerSiteLink;
use izar_common::clock::wall_ms;
use izar_common::id::{DeploymentId, Hash, ItemId, ProjectId, SiteId, TenantId};
use izar_common::image::{AttachmentSource, MessageAttachment};
use izar_common::tasks;
use izar_consensus::raft::RaftHandle;
use izar_state::base::text::SealedTextId;
use izar_state::command::{Command, CommandReply};
use izar_state::items::knowledge_bases::KnowledgeBaseMembership;
use izar_state::items::{
    ItemCommand, ItemKind, ItemKindDiscriminant, MAX_ITEM_PART_BYTES, PaginationWindow,
    ProjectItem, ProjectItemPart,
};
use izar_state::preconditions::{CommandPrecondition, MAX_ATTEMPTS_ON_CONFLICT};
use izar_state::{ReplicatedConfig, ReplicatedState};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use crate::auth::ApiCaller;
use crate::budget::MemoryAndThreadBudget;
use crate::error::Error;
use crate::sealed_texts::StoredTextCipher;

/// What the id of an uploaded file begins with.
pub const FILE_ID_PREFIX: &str = "file-";

/// A larger part waits for its tenant's share of the Raft log.
const ITEM_PART_THROTTLE_THRESHOLD_BYTES: usize = 64 << 10;
/// While other tenants are active, such a part is followed by a pause of this many times its commit time. A request
/// commits twice, and would otherwise wait behind a part both times.
const UPLOAD_PAUSE_TO_COMMIT_RATIO: u32 = 4;
/// Limits that pause, to keep an upload moving on a slow disk.
const MAX_UPLOAD_THROTTLE_DELAY: Duration = Duration::from_millis(100);
/// How long the last part of a cancelled upload may take to reach the leader. A later one expires.
const CANCELLED_UPLOAD_CLEANUP_DELAY: Duration = Duration::from_secs(1);
/// A tenant is active if one of this many newest turns is its own, and began within a second.
const TENANT_ACTIVITY_WINDOW_TURNS: usize = 64;

/// The label of a [`ItemKind::File`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UploadedFileMetadata {
    pub name: String,
    pub purpose: String,
    /// How long it is kept, if it expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lifetime_s: Option<u64>,
    /// Set in the copy of a deleted file, whose lifetime does not begin again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_restored: bool,
}

/// The label of a [`ItemKind::Failure`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum IngestOrTuningFailureReason {
    Cancelled,
    /// Something is wrong with the file or the settings.
    Invalid(String),
    Server(String),
}

/// The item that has the file of an attachment.
pub fn attachment_item_id(attachment: &MessageAttachment) -> Option<ItemId> {
    match &attachment.source {
        AttachmentSource::File(id) => id.strip_prefix(FILE_ID_PREFIX)?.parse().ok(),
        AttachmentSource::Data(_) => None,
    }
}

/// Makes a new item newer than the one that it follows, whatever the clock shows.
pub fn ordered_after(previous: &ProjectItem, new: ProjectItem) -> ProjectItem {
    let id = new.id.max(ItemId::random(previous.id.0.ms() + 1));
    ProjectItem { id, ..new }
}

/// Runs `attempt`, which reads and then calls [`ProjectItemStore::put_if_unchanged`], until no other change comes in between.
pub async fn retry_on_conflict<T, F: Future<Output = Result<T, Error>>>(
    attempt: impl Fn() -> F,
) -> Result<T, Error> {
    for _ in 1..MAX_ATTEMPTS_ON_CONFLICT {
        match attempt().await {
            Err(Error::ConcurrentModification) => {}
            result => return result,
        }
    }
    attempt().await
}

/// Stores, finds, reads and erases items.
pub struct ProjectItemStore {
    pub(crate) raft: RaftHandle,
    pub(crate) partner_link: PartnerSiteLink,
    pub(crate) config: watch::Receiver<Arc<ReplicatedConfig>>,
    pub(crate) keyring: Keyring,
    pub(crate) audit: AuditTrail,
    pub(crate) objects: Arc<ObjectStore>,
    pub(crate) sealed_texts: Arc<StoredTextCipher>,
    pub(crate) budget: Arc<MemoryAndThreadBudget>,
    pub(crate) tasks: TaskTracker,
}

impl ProjectItemStore {
    /// Creates the descriptor of a new item in the caller's project. Nothing is stored yet.
    pub fn new_item(&self, caller: &ApiCaller, kind: ItemKind, owners: Vec<ItemId>) -> ProjectItem {
        ProjectItem {
            tenant: caller.tenant.clone(),
            project: caller.project.id.clone(),
            id: self.new_id(&caller.project.id),
            kind,
            owners,
            key: caller.key.id.clone(),
            site: self.raft.state().read(|state| state.site().clone()),
            parts: 0,
            bytes: 0,
        }
    }

    /// Creates the descriptor of a new item that belongs to another one.
    pub fn new_child_item(&self, parent: &ProjectItem, kind: ItemKind) -> ProjectItem {
        ProjectItem {
            id: self.new_id(&parent.project),
            kind,
            owners: parent.lineage(),
            site: self.raft.state().read(|state| state.site().clone()),
            ..parent.clone()
        }
    }

    /// Stores a new item, whole or not at all. Cancellation-safe.
    pub async fn put(
        &self,
        item: ProjectItem,
        label: &impl Serialize,
        content: &[u8],
    ) -> Result<ProjectItem, Error> {
        let mut writer = ProjectItemWriter::begin(self, item, label, content.len()).await?;
        for part in content.chunks(MAX_ITEM_PART_BYTES) {
            writer.write(part).await?;
        }
        Ok(writer.item.clone())
    }

    /// Stores an item that has only a label, unless the state from which the label was computed has changed.
    pub async fn put_if_unchanged(
        &self,
        preconditions: Vec<CommandPrecondition>,
        item: ProjectItem,
        label: &impl Serialize,
    ) -> Result<ProjectItem, Error> {
        let writer =
            ProjectItemWriter::begin_if_unchanged(self, preconditions, item, label, 0).await?;
        Ok(writer.item.clone())
    }

    /// See [`PartnerSiteLink::confirm_item`].
    pub async fn confirm_replication(&self, item: &ProjectItem) -> Option<SiteId> {
        self.partner_link.confirm_item(item).await
    }

    /// Erases an item, all that it owns, and the stored responses that used any of it.
    pub async fn remove(&self, caller: &ApiCaller, item: ItemId) -> Result<(), Error> {
        let key = caller.key.id.clone();
        let project = caller.project.id.clone();
        // Just after an upgrade, the leader may not have marked these files yet. A failure must not hold up an erasure.
        let unmarked = self
            .raft
            .state()
            .read(|state| state.unmarked_files_left_by(&project, item));
        for file in unmarked {
            if let Err(error) = self.mark_knowledge_base_file(&project, file).await {
                log::warn!(project:%, error:%; "cannot record that a file was in a knowledge base");
                break;
            }
        }
        propose_item_command(&self.raft, ItemCommand::Remove { key, project, item }).await
    }

    /// Records for good that a file has been in a knowledge base. Does nothing if the file is gone.
    pub async fn mark_knowledge_base_file(
        &self,
        project: &ProjectId,
        file: ItemId,
    ) -> Result<(), Error> {
        let kind = ItemKind::KnowledgeBaseMark;
        let unmarked = self.raft.state().read(|state| {
            let is_due = !state.has_knowledge_base_mark(project, file);
            state.item(project, file).filter(|_| is_due)
        });
        let Some(file) = unmarked else {
            return Ok(());
        };
        match Box::pin(self.put(self.new_child_item(&file, kind), &(), &[])).await {
            Ok(_) | Err(Error::UnknownItem { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Finds an item, as far as this controller has applied the log.
    pub fn find(
        &self,
        project: &ProjectId,
        id: ItemId,
        is_wanted: impl Fn(&ItemKind) -> bool,
    ) -> Result<ProjectItem, Error> {
        let found = self.raft.state().read(|state| state.item(project, id));
        found
            .filter(|item| is_wanted(&item.kind))
            .ok_or_else(|| unknown_item_error(id))
    }

    /// The items of one kind that an item owns, oldest first.
    pub fn owned_items(&self, owner: &ProjectItem, kind: &ItemKind) -> Vec<ProjectItem> {
        let of_kind = |state: &ReplicatedState| {
            state
                .owned_items(owner, kind.category())
                .filter(|item| item.kind == *kind)
                .collect()
        };
        self.raft.state().read(of_kind)
    }

    /// See [`ReplicatedState::knowledge_bases_with`].
    pub fn knowledge_bases_with(&self, file: &ProjectItem) -> Vec<ItemId> {
        let state = self.raft.state();
        Vec::from_iter(state.read(|state| state.knowledge_bases_with(file)))
    }

    /// See [`ReplicatedState::result_or_failure`].
    pub fn result_or_failure(&self, item: &ProjectItem) -> Option<ProjectItem> {
        self.raft
            .state()
            .read(|state| state.result_or_failure(item))
    }

    pub async fn read_label<T: DeserializeOwned + Send + 'static>(
        &self,
        item: &ProjectItem,
    ) -> Result<T, Error> {
        let opened = self
            .sealed_texts
            .open(&item.tenant, vec![SealedTextId::part(item.id, 0)])
            .await;
        opened
            .map(|mut labels| labels.remove(0))
            .map_err(|error| self.unknown_if_removed(item, error))
    }

    pub async fn read_content(&self, item: &ProjectItem) -> Result<Vec<u8>, Error> {
        let mut content = Vec::with_capacity(item.bytes as usize);
        for index in 1..item.parts {
            content.extend(self.read_part(item, index).await?);
        }
        Ok(content)
    }

    /// Reads a part of the content. The first has the index 1.
    pub async fn read_part(&self, item: &ProjectItem, index: u16) -> Result<Vec<u8>, Error> {
        let opened = self
            .sealed_texts
            .open_with(&item.tenant, vec![SealedTextId::part(item.id, index)], Some)
            .await;
        let text = opened
            .map_err(|error| self.unknown_if_removed(item, error))?
            .remove(0);
        let content = Box::pin(self.objects.resolve_content(item, index, text)).await;
        content.map_err(|error| self.unknown_if_removed(item, error.into()))
    }

    /// The ids that one of the state's indexes has in a window.
    pub fn list_ids(
        &self,
        window: &PaginationWindow,
        index: impl FnOnce(&ReplicatedState, &PaginationWindow) -> Vec<ItemId>,
    ) -> Vec<ItemId> {
        self.raft.state().read(|state| index(state, window))
    }

    /// The name of an adapter that was trained on a file, if there is one.
    pub fn adapter_trained_on(&self, file: &ProjectItem) -> Option<DeploymentId> {
        self.raft.state().read(|state| {
            state
                .owned_items(file, ItemKindDiscriminant::Adapter)
                .find_map(|owned| match &owned.kind {
                    ItemKind::Adapter { name, .. } => Some(name.clone()),
                    _ => None,
                })
        })
    }

    /// Whether a file is or was in a knowledge base.
    pub fn knowledge_base_membership(&self, file: &ProjectItem) -> KnowledgeBaseMembership {
        self.raft
            .state()
            .read(|state| state.knowledge_base_membership(file))
    }

    /// The keyed digest by which a tenant's content with this SHA-256 is known.
    pub fn digest(&self, tenant: &TenantId, sha256: Hash) -> Hash {
        self.audit.key().digest(tenant, sha256)
    }

    /// Whether the object store fails as a whole.
    pub fn is_object_store_failing(&self) -> bool {
        self.objects.problem().is_some()
    }

    fn new_id(&self, project: &ProjectId) -> ItemId {
        let state = self.raft.state();
        ItemId::random(wall_ms().max(state.read(|state| state.earliest_item_ms(project))))
    }

    /// Replaces a read error by "unknown item" if the item has been removed since it was found.
    fn unknown_if_removed(&self, item: &ProjectItem, error: Error) -> Error {
        self.find(&item.project, item.id, |_| true)
            .err()
            .unwrap_or(error)
    }

    fn has_other_active_tenants(&self, tenant: &TenantId) -> bool {
        let since_ms = wall_ms().saturating_sub(1000);
        self.raft.state().read(|state| {
            let mut newest = state.turns().rev().take(TENANT_ACTIVITY_WINDOW_TURNS);
            newest.any(|turn| turn.opening.tenant != *tenant && turn.opening.turn.ms() >= since_ms)
        })
    }

    fn config(&self) -> Arc<ReplicatedConfig> {
        self.config.borrow().clone()
    }
}

/// Stores an item part by part. If it is dropped before the last one, the others are removed; without a
/// quorum, they expire later.
pub struct ProjectItemWriter<'a> {
    items: &'a ProjectItemStore,
    item: ProjectItem,
    parts_written: u16,
    /// Set while a part of the content is being committed.
    is_proposing: bool,
    /// The state that the label depends on.
    preconditions: Vec<CommandPrecondition>,
}

impl<'a> ProjectItemWriter<'a> {
    /// Stores the label of an item whose content has `bytes`.
    pub async fn begin(
        items: &'a ProjectItemStore,
        item: ProjectItem,
        label: &impl Serialize,
        bytes: usize,
    ) -> Result<Self, Error> {
        Self::begin_if_unchanged(items, Vec::new(), item, label, bytes).await
    }

    async fn begin_if_unchanged(
        items: &'a ProjectItemStore,
        preconditions: Vec<CommandPrecondition>,
        mut item: ProjectItem,
        label: &impl Serialize,
        bytes: usize,
    ) -> Result<Self, Error> {
        if items.objects.should_store(&item) {
            items.objects.check_writable()?;
        }
        let label = serde_json::to_vec(label).expect("strings and numbers are JSON");
        item.bytes = bytes as u64;
        item.parts =
            u16::try_from(1 + bytes.div_ceil(MAX_ITEM_PART_BYTES)).expect("no content has 64 GiB");
        let mut writer = Self {
            items,
            item,
            parts_written: 0,
            is_proposing: false,
            preconditions,
        };
        writer.write(&label).await?;
        Ok(writer)
    }

    /// The item, with its size.
    pub fn item(&self) -> &ProjectItem {
        &self.item
    }

    /// Stores the next [`MAX_ITEM_PART_BYTES`] of the content, or its rest.
    pub async fn write(&mut self, plaintext: &[u8]) -> Result<(), Error> {
        let items = self.items;
        let item = &self.item;
        if self.parts_written > 0 && items.objects.should_store(item) {
            Box::pin(items.objects.put_part(item, self.parts_written, plaintext)).await?;
            self.parts_written += 1;
            return Ok(());
        }
        let permit = if plaintext.len() > ITEM_PART_THROTTLE_THRESHOLD_BYTES {
            Some(
                items
                    .budget
                    .pools
                    .upload_parts
                    .acquire(&item.tenant)
                    .await?,
            )
        } else {
            None
        };
        let config = items.config();
        let tenant = config
            .tenants
            .get(&item.tenant)
            .ok_or(Error::InvalidApiKey)?;
        let storage_reservation = if item.kind.ignores_storage_limit() {
            None
        } else {
            Some(
                Box::pin(
                    items
                        .raft
                        .reserve_disk_space(Some(&item.tenant), plaintext.len()),
                )
                .await?,
            )
        };
        let id = SealedTextId::part(item.id, self.parts_written);
        let sealed = Box::pin(items.keyring.seal(tenant, &id.0, plaintext)).await?;
        let part = ProjectItemPart {
            item: item.clone(),
            index: self.parts_written,
            bytes: sealed.len() as u32,
            at_ms: 0,
        };
        let preconditions = std::mem::take(&mut self.preconditions);
        let command =
            Command::Items(ItemCommand::Put(part, sealed)).with_preconditions(preconditions);
        let started_at = Instant::now();
        self.is_proposing = self.parts_written > 0;
        let proposed = propose(&items.raft, command).await;
        self.is_proposing = false;
        proposed?;
        drop(storage_reservation);
        self.parts_written += 1;
        if permit.is_some()
            && self.parts_written < item.parts
            && items.has_other_active_tenants(&item.tenant)
        {
            tokio::time::sleep(
                (UPLOAD_PAUSE_TO_COMMIT_RATIO * started_at.elapsed())
                    .min(MAX_UPLOAD_THROTTLE_DELAY),
            )
            .await;
        }
        Ok(())
    }
}

impl Drop for ProjectItemWriter<'_> {
    fn drop(&mut self) {
        if self.parts_written < self.item.parts {
            let raft = self.items.raft.clone();
            let abandon = ItemCommand::Abandon(self.item.project.clone(), self.item.id);
            let is_proposing = self.is_proposing;
            self.items
                .tasks
                .spawn(tasks::reporting_panic("abandoned-upload", async move {
                    if is_proposing {
                        // This command may overtake the part on its way to the leader, so it is proposed twice.
                        let _ = propose_item_command(&raft, abandon.clone()).await;
                        tokio::time::sleep(CANCELLED_UPLOAD_CLEANUP_DELAY).await;
                    }
                    propose_item_command(&raft, abandon).await
                }));
        }
    }
}

async fn propose_item_command(raft: &RaftHandle, command: ItemCommand) -> Result<(), Error> {
    propose(raft, Command::Items(command)).await
}

async fn propose(raft: &RaftHandle, command: Command) -> Result<(), Error> {
    match raft.propose(command).await? {
        CommandReply::Done => Ok(()),
        CommandReply::Rejected(rejection) => Err(rejection.into()),
    }
}

fn unknown_item_error(id: ItemId) -> Error {
    Error::UnknownItem { id: id.to_string() }
}
