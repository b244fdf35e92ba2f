//! What projects store besides conversations: files, knowledge bases, tuning jobs, adapters and batches.
//!
//! All of these are items. An item never changes, so two sites merge theirs as a union. What happens to one
//! is another item that it owns: a document is indexed once its passages exist, and a job has failed once
//! its failure does. Removing an item is an erasure, which also covers all that the item owns, and wins
//! over every later copy from the other site or from a backup.
//!
//! An item is stored in parts, each a sealed text (`text`). The first part is its label, which has
//! everything that could be personal, such as a file's name. Nobody sees an item before all its parts are
//! here.
//!
//! The rows and all that is derived from them are on disk (`bulk`).

pub mod attachments;
mod backlog;
pub mod batches;
mod erased;
mod index;
mod kind;
mod lifetimes;
mod lists;
pub mod objects;
pub(crate) mod storage;
pub mod stores;
pub mod tags;

use std::collections::BTreeSet;

use izar_common::id::{ItemId, KeyId, ProjectId, SiteId, TenantId, TurnId};
use izar_common::wire::peer::raw;
use izar_common::wire::{Tagged, Wire, level};
use serde::{Deserialize, Serialize};

use crate::base::journal::Step;
use crate::base::names;
use crate::base::rejection::Rejection;
use crate::base::rows::{self, Replicated};
use crate::base::text::TextId;
use crate::erasures::Source;
use crate::{Event, State};
pub use kind::{Class, Kind, Training};
pub use lifetimes::Expiry;
pub use lists::{LISTED, Window};
use storage::OVERHEAD_BYTES;

/// The most bytes of content in a part.
pub const PART_BYTES: usize = 1 << 20;

/// How long the parts of an unfinished item are kept: longer than a link between sites is usually down.
const PATIENCE_MS: u64 = 24 * 3_600_000;

/// Something that a project has stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    pub tenant: TenantId,
    pub project: ProjectId,
    pub id: ItemId,
    pub kind: Kind,
    /// It is removed with any of these. The last one is its parent.
    pub owners: Vec<ItemId>,
    /// Who stored it, and where.
    pub key: KeyId,
    pub site: SiteId,
    /// The number of its parts, including the label.
    pub parts: u16,
    /// The size of its content.
    pub bytes: u64,
}

/// A part of an item.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    pub item: Item,
    pub index: u16,
    /// The size of its sealed text.
    pub bytes: u32,
    /// When it arrived at this site, in Unix milliseconds.
    pub at_ms: u64,
}

/// The commands about items.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// Stores a part with its sealed text.
    Put(Part, #[serde(with = "raw")] Vec<u8>),
    /// The same from a tenant's backup. It has no effect if the item was removed since.
    Import(Part, #[serde(with = "raw")] Vec<u8>),
    /// Drops the parts of an item that will not be finished.
    Abandon(ProjectId, ItemId),
    /// Erases an item and all that it owns.
    Remove {
        key: KeyId,
        project: ProjectId,
        item: ItemId,
    },
    /// Stores the tags of some files.
    Tag(Vec<Tagged<tags::Tags>>),
}

/// Identifies an item.
pub type Name = (ProjectId, ItemId);

/// Counts the changes to items in this process.
#[derive(Debug, Default)]
pub(crate) struct Items {
    version: u64,
}

impl Kind {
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
            | Self::Failure => level::FIRST,
            Self::BatchJob
            | Self::BatchResults
            | Self::BatchStop
            | Self::BatchEnd
            | Self::Image { .. }
            | Self::Request => level::SECOND,
            Self::Attributes | Self::Replacement | Self::Settings { .. } => level::THIRD,
            Self::Withdrawal { .. } => level::FOURTH,
        }
    }

    /// Whether it is stored even if there is no room. Otherwise, its parent would be tried forever, or a
    /// wrong document would stay in searches.
    pub fn needs_no_room(&self) -> bool {
        matches!(
            self,
            Self::Failure
                | Self::BatchStop
                | Self::BatchEnd
                | Self::Withdrawal { is_withdrawn: true }
        )
    }

    /// Whether it ends its parent.
    fn is_ending(&self) -> bool {
        matches!(self, Self::Passages | Self::Adapter { .. } | Self::Failure)
    }

    /// Whether it goes to the other site and into a tenant's backup.
    fn is_lasting(&self) -> bool {
        !self.is_scratch() && *self != Self::Request
    }

    /// Whether it replaces the previous one of its parent, and stays at its site.
    fn is_scratch(&self) -> bool {
        matches!(self, Self::Progress | Self::Checkpoint)
    }
}

impl Item {
    pub fn name(&self) -> Name {
        (self.project.clone(), self.id)
    }

    /// The owners of an item that this one owns.
    pub fn lineage(&self) -> Vec<ItemId> {
        [&self.owners[..], &[self.id]].concat()
    }
}

impl Part {
    pub fn text(&self) -> TextId {
        TextId::part(self.item.id, self.index)
    }

    fn cost(&self) -> i64 {
        OVERHEAD_BYTES + i64::from(self.bytes)
    }
}

impl Order {
    /// The feature level that knows it.
    pub(crate) fn level(&self) -> u16 {
        match self {
            Self::Put(part, _) | Self::Import(part, _) => part.item.kind.level(),
            Self::Abandon(..) | Self::Remove { .. } => level::FIRST,
            Self::Tag(_) => level::SECOND,
        }
    }

    /// The sealed text that it carries, if any.
    pub(crate) fn text(&self) -> Option<&[u8]> {
        match self {
            Self::Put(_, sealed) | Self::Import(_, sealed) => Some(sealed),
            Self::Abandon(..) | Self::Remove { .. } | Self::Tag(_) => None,
        }
    }
}

impl Items {
    pub fn touch(&mut self) {
        self.version += 1;
    }
}

impl State {
    /// A whole item of a project. One from the other site is hidden until its owners have arrived.
    pub fn item(&self, project: &ProjectId, id: ItemId) -> Option<Item> {
        self.whole_item(project, id).filter(|item| {
            self.owns(&item.tenant, project)
                && item
                    .owning_items()
                    .iter()
                    .all(|id| self.is_whole(project, *id))
                && !self.is_hidden(item)
        })
    }

    /// The items of one class that an item owns, directly or not, oldest first.
    pub fn owned<'a>(
        &'a self,
        owner: &'a Item,
        class: Class,
    ) -> impl DoubleEndedIterator<Item = Item> {
        // Otherwise, all that a removed store still owns would be read in vain.
        let ids =
            (!self.is_hidden(owner)).then(|| self.owned_ids_of(&owner.project, owner.id, class));
        ids.into_iter()
            .flatten()
            .filter_map(|id| self.item(&owner.project, id))
    }

    /// Grows with every change to items. It means nothing to another process.
    pub fn items_version(&self) -> u64 {
        self.items.version
    }

    /// Whether a part goes to the other site and into a tenant's backup.
    pub fn is_lasting(&self, part: &Part) -> bool {
        let item = &part.item;
        item.kind.is_lasting() && self.is_whole(&item.project, item.id) && !self.is_hidden(item)
    }

    /// All such parts. It reads every row, so do not hold the state's lock for it.
    pub fn lasting_parts(&self) -> impl Iterator<Item = Part> {
        self.parts(None).filter(|part| self.is_lasting(part))
    }

    /// The same for one project.
    pub fn lasting_parts_of(&self, project: &ProjectId) -> impl Iterator<Item = Part> + use<'_> {
        self.parts_in(project).filter(|part| self.is_lasting(part))
    }

    /// The unfinished items that have waited too long for their next part, and unclaimed attachments.
    pub(crate) fn expired_items(&self, now_ms: u64) -> impl Iterator<Item = Name> {
        let latest_ms = now_ms.checked_sub(PATIENCE_MS);
        latest_ms.into_iter().flat_map(|ms| self.waiting_since(ms))
    }

    /// Drops an item whose upload did not finish.
    pub(crate) fn abandon_item(&mut self, step: &mut Step, project: &ProjectId, id: ItemId) {
        if !self.is_whole(project, id) {
            self.drop_item(step, &(project.clone(), id));
        }
    }

    pub(crate) fn import_part(
        &mut self,
        step: &mut Step,
        source: &Source,
        part: &Part,
        sealed: &[u8],
    ) -> Result<(), Rejection> {
        let item = &part.item;
        let Item {
            tenant, project, ..
        } = item;
        if !self.owns(tenant, project) {
            return Err(Rejection::UnknownProject(format!(
                "{project} of tenant {tenant}"
            )));
        }
        // A backup has the exchanges first. Images of those that were refused stay away, too.
        let is_refused = self.is_unclaimed(item) || self.covers_copy(&item.into(), source);
        if !is_refused && self.merge_part(step, part, sealed) {
            step.send(part);
        }
        Ok(())
    }

    pub(crate) fn put_part(
        &mut self,
        step: &mut Step,
        part: &Part,
        sealed: &[u8],
    ) -> Result<(), Rejection> {
        let item = &part.item;
        let parent = item.owners.last().copied();
        if let Some(gone) = item
            .owning_items()
            .iter()
            .find(|id| self.item(&item.project, **id).is_none())
        {
            return Err(Rejection::UnknownItem(*gone));
        }
        // The label is written first, so a wipe has removed it during the upload.
        if part.index > 0
            && self.part(&item.project, item.id, 0).is_none()
            && !self.wipes(&item.tenant, &item.project).is_empty()
        {
            return Err(Rejection::UnknownItem(item.id));
        }
        let is_result = item.kind.is_ending() || item.kind.is_scratch();
        if is_result && parent.is_some_and(|id| !self.is_in_backlog(&item.project, id)) {
            return Err(Rejection::Finished);
        }
        self.check_batch(item)?;
        // The room for an image was checked when its turn began.
        if !item.kind.needs_no_room() && !self.is_batch_output(item) && !item.is_image() {
            self.check_storage(&item.tenant)?;
        }
        if !self.merge_part(step, part, sealed) {
            return Err(Rejection::UnknownItem(item.id));
        }
        if !self.is_whole(&item.project, item.id) {
            return Ok(());
        }

        if item.kind.is_scratch() {
            self.drop_siblings(step, item, item.kind.class());
        }
        if !item.kind.is_lasting() {
            return Ok(());
        }
        self.parts_of(&item.project, item.id)
            .for_each(|part| step.send(&part));
        // Each line is on record as a turn.
        if item.kind == Kind::BatchResults {
            return Ok(());
        }
        let (project, key) = (item.project.clone(), item.key.clone());
        let (kind, owners) = (item.kind.clone(), item.owners.clone());
        self.audit(
            step,
            Event::ItemStored {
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
    pub(crate) fn merge_part(&mut self, step: &mut Step, part: &Part, sealed: &[u8]) -> bool {
        let item = &part.item;
        if item
            .lineage()
            .iter()
            .any(|id| self.covers_item(&item.tenant, &item.project, *id))
        {
            return false;
        }
        if self.is_late_result(item)
            || self.is_erased_attachment(item)
            || !self.spare_item(step, item)
        {
            return false;
        }
        if !sealed.is_empty() {
            step.put_text(&item.tenant, part.text(), sealed);
            self.note_arrived(step, part);
        } else {
            step.expect_text(&item.tenant, part.text());
        }
        if self.part(&item.project, item.id, part.index).is_none() {
            let part = Part {
                at_ms: self.ageing.stamp_ms(step),
                ..part.clone()
            };
            self.bulk.save(step, &part);
            self.index_part(&part);
        }
        self.drop_replaced_results(step, item);

        if item.kind.is_ending() && self.is_whole(&item.project, item.id) {
            self.drop_siblings(step, item, Class::Checkpoint);
        }
        true
    }

    /// Drops the other whole items of a class that have the same parent.
    fn drop_siblings(&mut self, step: &mut Step, item: &Item, class: Class) {
        let Some(&parent) = item.owners.last() else {
            return;
        };
        let others = self
            .children(&item.project, parent, class)
            .filter(|other| other.id != item.id);
        for other in others.collect::<Vec<_>>() {
            self.drop_item(step, &other.name());
        }
    }

    /// The items of a project that an erasure covers, whole or not.
    pub(crate) fn erased_items(&self, project: &ProjectId) -> Vec<ItemId> {
        let items = self.stored_items(project, ItemId(TurnId(0)));
        let erased = items.filter(|item| self.covers_item(&item.tenant, project, item.id));
        erased.map(|item| item.id).collect()
    }

    /// Drops an item and all that it owns, and returns them.
    pub(crate) fn drop_with_owned(
        &mut self,
        step: &mut Step,
        project: &ProjectId,
        id: ItemId,
    ) -> BTreeSet<ItemId> {
        let mut all: BTreeSet<ItemId> = self.owned_ids(project, id).chain([id]).collect();
        all.retain(|id| self.drop_item(step, &(project.clone(), *id)));
        all
    }

    /// Returns whether there was such an item.
    pub(crate) fn drop_item(&mut self, step: &mut Step, name: &Name) -> bool {
        let parts: Vec<Part> = self.parts_of(&name.0, name.1).collect();
        let Some(Part { item, .. }) = parts.first() else {
            return false;
        };
        for part in &parts {
            self.bulk.delete(step, part);
            step.unsend(part);
            step.erase_text(part.text());
            self.bulk.charge(&part.item.tenant, -part.cost());
        }
        self.unindex_item(item);
        self.drop_tags(step, item);
        self.note_dropped(step, item);
        true
    }
}

impl Wire for Part {
    const TYPE: u16 = rows::FIRST_TYPE + 34;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Part {
    const IS_CONFIG: bool = false;
    const IS_BULK: bool = true;
    const NAMED_TEXT: Option<fn(&Self) -> rows::NamedText> =
        Some(|row| (row.item.tenant.clone(), row.text(), row.bytes));

    fn id(&self) -> impl AsRef<[u8]> {
        let Item { project, id, .. } = &self.item;
        [
            project.as_str().as_bytes(),
            &[0],
            &id.0.0.to_be_bytes(),
            &self.index.to_be_bytes(),
        ]
        .concat()
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.index_part(&self);
        Ok(())
    }
}

impl From<&Part> for names::Name {
    fn from(part: &Part) -> Self {
        Self::Part(part.item.project.clone(), part.item.id, part.index)
    }
}
