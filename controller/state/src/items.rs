//! What projects store besides conversations: files, knowledge bases, tuning jobs, adapters and batches.
//!
//! All of these are items. An item is immutable, so two sites merge theirs as a union. A change of an item's state is
//! another item that it owns: a document is indexed once its passages exist, and a job has failed once its failure item
//! exists. Removing an item is an erasure, which also covers all that the item owns, and wins over every later copy
//! from the other site or from a backup.
//!
//! An item is stored in parts, each a sealed text (`text`). The first part is its label, which has
//! everything that could be personal, such as a file's name. Nobody sees an item before all its parts are
//! here.
//!
//! The rows and all that is derived from them are on disk (`bulk`).

pub mod attachments;
mod backlog;
pub mod batches;
mod index;
mod kind;
pub mod knowledge_bases;
mod lifetimes;
mod lists;
pub mod objects;
pub(crate) mod storage;
pub mod tags;
mod visibility;

use std::collections::BTreeSet;

use izar_common::id::{ApiKeyId, ItemId, ProjectId, SiteId, TenantId, TurnId};
use izar_common::wire::peer::raw_bytes;
use izar_common::wire::{Extensible, WireMessage, level};
use serde::{Deserialize, Serialize};

use crate::base::journal::ApplyJournal;
use crate::base::names;
use crate::base::rejection::CommandRejection;
use crate::base::rows::{self, ReplicatedRow};
use crate::base::text::SealedTextId;
use crate::erasures::WipesAppliedByCopySource;
use crate::{AuditEvent, ReplicatedState};
pub use kind::{AdapterProvenance, ItemKind, ItemKindDiscriminant};
pub use lifetimes::FileExpiry;
pub use lists::{CLIENT_LISTABLE_ITEM_CATEGORIES, PaginationWindow};
use storage::STORAGE_CHARGE_PER_ROW_BYTES;

/// The most bytes of content in a part.
pub const MAX_ITEM_PART_BYTES: usize = 1 << 20;

/// How long the parts of an unfinished item are kept: longer than a link between sites is usually down.
const UNFINISHED_ITEM_RETENTION_MS: u64 = 24 * 3_600_000;

/// Something that a project has stored, such as a file, a knowledge base or an adapter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectItem {
    pub tenant: TenantId,
    pub project: ProjectId,
    pub id: ItemId,
    pub kind: ItemKind,
    /// The item is removed with any of these. The last one is its parent.
    pub owners: Vec<ItemId>,
    /// Who stored it, and where.
    pub key: ApiKeyId,
    pub site: SiteId,
    /// The number of its parts, including the label.
    pub parts: u16,
    /// The size of its content.
    pub bytes: u64,
}

/// A part of an item.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectItemPart {
    pub item: ProjectItem,
    pub index: u16,
    /// The size of its sealed text.
    pub bytes: u32,
    /// When it arrived at this site, in Unix milliseconds.
    pub at_ms: u64,
}

/// The commands about items.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ItemCommand {
    /// Stores a part with its sealed text.
    Put(ProjectItemPart, #[serde(with = "raw_bytes")] Vec<u8>),
    /// Like `Put`, from a tenant's backup. It has no effect if the item was removed since.
    Import(ProjectItemPart, #[serde(with = "raw_bytes")] Vec<u8>),
    /// Drops the parts of an item that will not be finished.
    Abandon(ProjectId, ItemId),
    /// Erases an item and all that it owns.
    Remove {
        key: ApiKeyId,
        project: ProjectId,
        item: ItemId,
    },
    /// Stores the tags of some files.
    Tag(Vec<Extensible<tags::FileMetadataDigests>>),
}

/// Identifies an item.
pub type QualifiedItemId = (ProjectId, ItemId);

/// Counts the changes to items in this process.
#[derive(Debug, Default)]
pub(crate) struct ItemChangeCounter {
    version: u64,
}

impl ItemKind {
    /// The feature level that knows it.
    pub fn level(&self) -> u16 {
        match self {
            Self::File { .. }
            | Self::Store
            | Self::Document
            | Self::Batch
            | Self::Passages
            | Self::Job
            | Self::Progress
            | Self::Checkpoint
            | Self::Adapter { .. }
            | Self::Failure
            | Self::BatchJob
            | Self::BatchResults
            | Self::BatchStop
            | Self::BatchEnd
            | Self::Image { .. }
            | Self::Request
            | Self::Attributes
            | Self::Replacement
            | Self::Settings { .. }
            | Self::Withdrawal { .. }
            | Self::KnowledgeBaseMark => level::FEATURE_LEVEL_5,
        }
    }

    /// Whether such an item is stored even at the storage limit. Otherwise, its parent would be retried forever, a
    /// wrong document would stay in searches, or an original would lose its protection.
    pub fn ignores_storage_limit(&self) -> bool {
        matches!(
            self,
            Self::Failure
                | Self::BatchStop
                | Self::BatchEnd
                | Self::Withdrawal { is_withdrawn: true }
                | Self::KnowledgeBaseMark
        )
    }

    /// Whether such an item completes its parent.
    fn completes_parent(&self) -> bool {
        matches!(self, Self::Passages | Self::Adapter { .. } | Self::Failure)
    }

    /// Whether such an item goes to the other site and into a tenant's backup.
    fn is_exported(&self) -> bool {
        !self.is_scratch() && *self != Self::Request
    }

    /// Whether such an item replaces the previous one of its parent, and stays at its site.
    fn is_scratch(&self) -> bool {
        matches!(self, Self::Progress | Self::Checkpoint)
    }
}

impl ProjectItem {
    pub fn qualified_id(&self) -> QualifiedItemId {
        (self.project.clone(), self.id)
    }

    /// The item's owners and the item itself: the owners of any item that it owns.
    pub fn lineage(&self) -> Vec<ItemId> {
        [&self.owners[..], &[self.id]].concat()
    }
}

impl ProjectItemPart {
    pub fn text_id(&self) -> SealedTextId {
        SealedTextId::part(self.item.id, self.index)
    }

    fn charged_bytes(&self) -> i64 {
        STORAGE_CHARGE_PER_ROW_BYTES + i64::from(self.bytes)
    }
}

impl ItemCommand {
    /// The feature level that knows it.
    pub(crate) fn level(&self) -> u16 {
        match self {
            Self::Put(part, _) | Self::Import(part, _) => part.item.kind.level(),
            Self::Abandon(..) | Self::Remove { .. } | Self::Tag(_) => level::FEATURE_LEVEL_5,
        }
    }

    /// The sealed text that it carries, if any.
    pub(crate) fn sealed_text(&self) -> Option<&[u8]> {
        match self {
            Self::Put(_, sealed) | Self::Import(_, sealed) => Some(sealed),
            Self::Abandon(..) | Self::Remove { .. } | Self::Tag(_) => None,
        }
    }
}

impl ItemChangeCounter {
    pub fn increment(&mut self) {
        self.version += 1;
    }
}

impl ReplicatedState {
    /// A complete item of a project. One from the other site is hidden until its owners have arrived.
    pub fn item(&self, project: &ProjectId, id: ItemId) -> Option<ProjectItem> {
        self.complete_item(project, id).filter(|item| {
            self.tenant_owns_project(&item.tenant, project)
                && item
                    .owning_items()
                    .iter()
                    .all(|id| self.is_item_complete(project, *id))
                && !self.is_hidden(item)
        })
    }

    /// The items of one class that an item owns, directly or not, oldest first.
    pub fn owned_items<'a>(
        &'a self,
        owner: &'a ProjectItem,
        category: ItemKindDiscriminant,
    ) -> impl DoubleEndedIterator<Item = ProjectItem> {
        // Otherwise, all that a removed store still owns would be read in vain.
        let ids = (!self.is_hidden(owner))
            .then(|| self.owned_ids_in_category(&owner.project, owner.id, category));
        ids.into_iter()
            .flatten()
            .filter_map(|id| self.item(&owner.project, id))
    }

    /// Grows with every change to items. It means nothing to another process.
    pub fn items_version(&self) -> u64 {
        self.items.version
    }

    /// Whether a part goes to the other site and into a tenant's backup.
    pub fn is_part_exported(&self, part: &ProjectItemPart) -> bool {
        let item = &part.item;
        item.kind.is_exported()
            && self.is_item_complete(&item.project, item.id)
            && !self.is_hidden(item)
    }

    /// All parts that go to the other site and into backups. It reads every row, so do not hold the state's lock for
    /// it.
    pub fn exported_parts(&self) -> impl Iterator<Item = ProjectItemPart> {
        self.parts(None).filter(|part| self.is_part_exported(part))
    }

    /// Like `exported_parts`, for one project.
    pub fn exported_parts_of(
        &self,
        project: &ProjectId,
    ) -> impl Iterator<Item = ProjectItemPart> + use<'_> {
        self.parts_in(project)
            .filter(|part| self.is_part_exported(part))
    }

    /// The unfinished items that have waited too long for their next part, and unclaimed attachments.
    pub(crate) fn expired_items(&self, now_ms: u64) -> impl Iterator<Item = QualifiedItemId> {
        let latest_ms = now_ms.checked_sub(UNFINISHED_ITEM_RETENTION_MS);
        latest_ms
            .into_iter()
            .flat_map(|ms| self.pending_items_since(ms))
    }

    /// Drops an item whose upload did not finish.
    pub(crate) fn abandon_item(
        &mut self,
        journal: &mut ApplyJournal,
        project: &ProjectId,
        id: ItemId,
    ) {
        if !self.is_item_complete(project, id) {
            self.drop_item(journal, &(project.clone(), id));
        }
    }

    pub(crate) fn import_part(
        &mut self,
        journal: &mut ApplyJournal,
        source_wipes: &WipesAppliedByCopySource,
        part: &ProjectItemPart,
        sealed: &[u8],
    ) -> Result<(), CommandRejection> {
        let item = &part.item;
        let ProjectItem {
            tenant, project, ..
        } = item;
        if !self.tenant_owns_project(tenant, project) {
            return Err(CommandRejection::UnknownProject(format!(
                "{project} of tenant {tenant}"
            )));
        }
        // A backup has the exchanges first. The images of refused exchanges are refused, too.
        let is_refused = self.is_unclaimed(item) || self.is_copy_wiped(&item.into(), source_wipes);
        if !is_refused && self.merge_part(journal, part, sealed) {
            journal.queue_for_partner(part);
        }
        Ok(())
    }

    pub(crate) fn put_part(
        &mut self,
        journal: &mut ApplyJournal,
        part: &ProjectItemPart,
        sealed: &[u8],
    ) -> Result<(), CommandRejection> {
        let item = &part.item;
        let parent = item.owners.last().copied();
        if let Some(missing) = item
            .owning_items()
            .iter()
            .find(|id| self.item(&item.project, **id).is_none())
        {
            return Err(CommandRejection::UnknownItem(*missing));
        }
        // The label is written first. If it is missing, a wipe has removed it during the upload.
        if part.index > 0
            && self.part(&item.project, item.id, 0).is_none()
            && !self.applied_wipes(&item.tenant, &item.project).is_empty()
        {
            return Err(CommandRejection::UnknownItem(item.id));
        }
        let is_result = item.kind.completes_parent() || item.kind.is_scratch();
        if is_result && parent.is_some_and(|id| !self.is_in_backlog(&item.project, id)) {
            return Err(CommandRejection::Finished);
        }
        self.check_batch(item)?;
        // The storage limit was checked for an image when its turn began.
        if !item.kind.ignores_storage_limit() && !self.is_batch_output(item) && !item.is_image() {
            self.check_storage(&item.tenant)?;
        }
        if !self.merge_part(journal, part, sealed) {
            return Err(CommandRejection::UnknownItem(item.id));
        }
        if !self.is_item_complete(&item.project, item.id) {
            return Ok(());
        }

        if item.kind.is_scratch() {
            self.drop_siblings(journal, item, item.kind.category());
        }
        if !item.kind.is_exported() {
            return Ok(());
        }
        self.parts_of(&item.project, item.id)
            .for_each(|part| journal.queue_for_partner(&part));
        // Each line of a batch is already recorded as a turn, and a mark says no more than its document's record.
        if matches!(
            item.kind,
            ItemKind::BatchResults | ItemKind::KnowledgeBaseMark
        ) {
            return Ok(());
        }
        let project = item.project.clone();
        let key = item.key.clone();
        let kind = item.kind.clone();
        let owners = item.owners.clone();
        self.audit(
            journal,
            AuditEvent::ItemStored {
                project,
                key,
                item: item.id,
                kind,
                owners,
                bytes: item.bytes,
            },
        );
        Ok(())
    }

    /// Adds a part, unless an erasure covers it. An empty text is one that the sender could not read.
    pub(crate) fn merge_part(
        &mut self,
        journal: &mut ApplyJournal,
        part: &ProjectItemPart,
        sealed: &[u8],
    ) -> bool {
        let item = &part.item;
        if item
            .lineage()
            .iter()
            .any(|id| self.is_item_erased(&item.tenant, &item.project, *id))
        {
            return false;
        }
        if self.is_late_result(item)
            || self.is_erased_attachment(item)
            || !self.spare_item(journal, item)
        {
            return false;
        }
        if !sealed.is_empty() {
            journal.put_text(&item.tenant, part.text_id(), sealed);
            self.on_part_arrived(journal, part);
        } else {
            journal.expect_text(&item.tenant, part.text_id());
        }
        if self.part(&item.project, item.id, part.index).is_none() {
            let part = ProjectItemPart {
                at_ms: self.site_date.deadline_base_ms(journal),
                ..part.clone()
            };
            self.bulk.save(journal, &part);
            self.index_part(&part);
        }
        self.drop_replaced_results(journal, item);

        if item.kind.completes_parent() && self.is_item_complete(&item.project, item.id) {
            self.drop_siblings(journal, item, ItemKindDiscriminant::Checkpoint);
        }
        true
    }

    /// Drops the other complete items of a class that have the same parent.
    fn drop_siblings(
        &mut self,
        journal: &mut ApplyJournal,
        item: &ProjectItem,
        category: ItemKindDiscriminant,
    ) {
        let Some(&parent) = item.owners.last() else {
            return;
        };
        let others = self
            .children(&item.project, parent, category)
            .filter(|other| other.id != item.id);
        for other in others.collect::<Vec<_>>() {
            self.drop_item(journal, &other.qualified_id());
        }
    }

    /// The items of a project that an erasure covers, complete or not.
    pub(crate) fn erased_items(&self, project: &ProjectId) -> Vec<ItemId> {
        let items = self.stored_items(project, ItemId(TurnId(0)));
        let erased = items.filter(|item| self.is_item_erased(&item.tenant, project, item.id));
        erased.map(|item| item.id).collect()
    }

    /// Drops an item and all that it owns, and returns them.
    pub(crate) fn drop_with_owned(
        &mut self,
        journal: &mut ApplyJournal,
        project: &ProjectId,
        id: ItemId,
    ) -> BTreeSet<ItemId> {
        let mut dropped: BTreeSet<ItemId> = self.owned_ids(project, id).chain([id]).collect();
        dropped.retain(|id| self.drop_item(journal, &(project.clone(), *id)));
        dropped
    }

    /// Removes an item's parts. Returns whether there was such an item.
    pub(crate) fn drop_item(
        &mut self,
        journal: &mut ApplyJournal,
        qualified_id: &QualifiedItemId,
    ) -> bool {
        let parts: Vec<ProjectItemPart> = self.parts_of(&qualified_id.0, qualified_id.1).collect();
        let Some(ProjectItemPart { item, .. }) = parts.first() else {
            return false;
        };
        for part in &parts {
            self.bulk.delete(journal, part);
            journal.unqueue_for_partner(part);
            journal.erase_text(part.text_id());
            self.bulk.charge(&part.item.tenant, -part.charged_bytes());
        }
        self.unindex_item(item);
        self.drop_tags(journal, item);
        self.on_item_dropped(journal, item);
        true
    }
}

impl WireMessage for ProjectItemPart {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 34;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for ProjectItemPart {
    const IS_CONFIG_ROW: bool = false;
    const IS_BULK_ROW: bool = true;
    const TEXT_REF_OF_ROW: Option<fn(&Self) -> rows::SealedTextRef> =
        Some(|row| (row.item.tenant.clone(), row.text_id(), row.bytes));

    fn id(&self) -> impl AsRef<[u8]> {
        let ProjectItem { project, id, .. } = &self.item;
        [
            project.as_str().as_bytes(),
            &[0],
            &id.0.0.to_be_bytes(),
            &self.index.to_be_bytes(),
        ]
        .concat()
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.index_part(&self);
        Ok(())
    }
}

impl From<&ProjectItemPart> for names::CrossSiteRowId {
    fn from(part: &ProjectItemPart) -> Self {
        Self::Part(part.item.project.clone(), part.item.id, part.index)
    }
}
