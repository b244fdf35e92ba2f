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

use std::collections::{BTreeMap, BTreeSet};

use izar_common::id::{ItemId, KeyId, ProjectId, SiteId, TenantId, TurnId};
use izar_common::wire::peer::raw;
use izar_common::wire::{Wire, level};
use serde::{Deserialize, Serialize};

use crate::audit::Event;
use crate::contexts::OVERHEAD_BYTES;
use crate::erasures::Erasure;
pub use crate::item_kind::{Kind, Training};
use crate::rejection::Rejection;
use crate::rows::{self, Replicated};
use crate::text::TextId;
use crate::{State, Step};

pub mod attachments;
pub mod batches;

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
}

/// Identifies an item.
pub type Name = (ProjectId, ItemId);

/// All items. Everything but `all` is derived.
#[derive(Debug, Default)]
pub(super) struct Items {
    all: BTreeMap<Name, Vec<Part>>,
    /// Each owner with each item that it owns.
    owned: BTreeSet<(ItemId, ItemId)>,
    /// Those that lack parts.
    partial: BTreeSet<Name>,
    /// Attachments whose exchange or request is not here.
    unclaimed: BTreeSet<Name>,
    /// Documents and jobs without a result or a failure.
    unfinished: BTreeSet<Name>,
    batches: batches::Index,
    /// Counts changes in this process.
    version: u64,
}

const FIRST: ItemId = ItemId(TurnId(0));
const LAST: ItemId = ItemId(TurnId(u128::MAX));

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
        }
    }

    /// Whether it is stored even if there is no room. Otherwise, its parent would be tried forever.
    pub fn needs_no_room(&self) -> bool {
        matches!(self, Self::Failure | Self::BatchStop | Self::BatchEnd)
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

    /// The erasure that removes it. An item has no expiry, so neither has that.
    fn erasure(&self, at_ms: u64) -> Erasure {
        Erasure {
            tenant: self.tenant.clone(),
            project: self.project.clone(),
            turn: Some(self.id.0),
            at_ms,
            expires_ms: u64::MAX,
        }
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
    /// The sealed text that it carries, if any.
    pub(super) fn text(&self) -> Option<&[u8]> {
        match self {
            Self::Put(_, sealed) | Self::Import(_, sealed) => Some(sealed),
            Self::Abandon(..) | Self::Remove { .. } => None,
        }
    }
}

impl Items {
    fn get(&self, name: &Name) -> Option<&Item> {
        whole(self.all.get(name)?)
    }

    fn of(&self, project: &ProjectId) -> impl DoubleEndedIterator<Item = &[Part]> + use<'_> {
        let names = (project.clone(), FIRST)..=(project.clone(), LAST);
        self.all.range(names).map(|(_, parts)| &parts[..])
    }

    fn owned_by(&self, owner: ItemId) -> impl DoubleEndedIterator<Item = ItemId> {
        self.owned
            .range((owner, FIRST)..=(owner, LAST))
            .map(|(_, id)| *id)
    }

    fn children(&self, (project, parent): Name) -> impl DoubleEndedIterator<Item = &Item> {
        let owned = self
            .owned_by(parent)
            .filter_map(move |id| self.get(&(project.clone(), id)));
        owned.filter(move |item| item.owners.last() == Some(&parent))
    }

    fn ending(&self, name: Name) -> Option<&Item> {
        let endings = self.children(name).filter(|item| item.kind.is_ending());
        endings.min_by_key(|item| item.kind == Kind::Failure)
    }

    /// Notes that other items are visible now.
    pub fn touch(&mut self) {
        self.version += 1;
    }

    /// Updates what is derived from an item that has changed.
    fn refresh(&mut self, item: &Item) {
        self.version += 1;
        self.refresh_batch(item);
        let name = item.name();
        match self.all.get(&name).map(|parts| whole(parts)) {
            Some(None) => self.partial.insert(name),
            _ => self.partial.remove(&name),
        };
        for id in item.owners.last().into_iter().chain([&item.id]) {
            let name = (item.project.clone(), *id);
            let is_work = self
                .get(&name)
                .is_some_and(|item| matches!(item.kind, Kind::Document | Kind::Job));
            match is_work && self.ending(name.clone()).is_none() {
                true => self.unfinished.insert(name),
                false => self.unfinished.remove(&name),
            };
        }
    }

    pub fn part(&self, project: &ProjectId, id: ItemId, index: u16) -> Option<&Part> {
        let parts = self.all.get(&(project.clone(), id))?;
        let at = parts.binary_search_by_key(&index, |part| part.index);
        Some(&parts[at.ok()?])
    }

    pub fn texts(&self) -> impl Iterator<Item = (&TenantId, TextId)> {
        self.all
            .values()
            .flatten()
            .map(|part| (&part.item.tenant, part.text()))
    }

    /// The unfinished items that have waited too long for their next part, and unclaimed attachments.
    pub fn expired(&self, now_ms: u64) -> impl Iterator<Item = Name> {
        let is_old = move |part: &Part| part.at_ms + PATIENCE_MS <= now_ms;
        self.partial
            .union(&self.unclaimed)
            .filter(move |name| self.all[name].iter().all(is_old))
            .cloned()
    }
}

fn whole(parts: &[Part]) -> Option<&Item> {
    let item = &parts.first()?.item;
    (parts.len() == usize::from(item.parts)).then_some(item)
}

impl State {
    /// A whole item of a project. One from the other site is hidden until its owners have arrived.
    pub fn item(&self, project: &ProjectId, id: ItemId) -> Option<&Item> {
        let find = |id: &ItemId| self.items.get(&(project.clone(), *id));
        find(&id).filter(|item| {
            self.owns(&item.tenant, project)
                && !self.is_hidden(item)
                && item.owning_items().iter().all(|id| find(id).is_some())
        })
    }

    /// The items of a project, oldest first.
    pub fn items<'a>(
        &'a self,
        project: &'a ProjectId,
    ) -> impl DoubleEndedIterator<Item = &'a Item> {
        self.items
            .of(project)
            .filter_map(|parts| self.item(project, parts[0].item.id))
    }

    /// The items that an item owns, directly or not, oldest first.
    pub fn owned<'a>(&'a self, owner: &'a Item) -> impl DoubleEndedIterator<Item = &'a Item> {
        self.items
            .owned_by(owner.id)
            .filter_map(|id| self.item(&owner.project, id))
    }

    /// The result of a document or a job, or else its failure.
    pub fn ending(&self, item: &Item) -> Option<&Item> {
        self.items.ending(item.name())
    }

    /// The documents and jobs that this site has to work on, by project, oldest first.
    pub fn unfinished_items(&self) -> impl Iterator<Item = &Item> {
        self.work_of_site(&self.items.unfinished)
    }

    /// Those of the named items that the other site does not work on.
    fn work_of_site<'a>(&'a self, names: &'a BTreeSet<Name>) -> impl Iterator<Item = &'a Item> {
        let all = names
            .iter()
            .filter_map(|(project, id)| self.item(project, *id));
        let is_elsewhere = |item: &Item| {
            self.partner()
                .is_some_and(|partner| partner.site == item.site)
                && !self.is_partner_lost()
        };
        all.filter(move |item| !is_elsewhere(item))
    }

    /// Grows with every change to items. It means nothing to another process.
    pub fn items_version(&self) -> u64 {
        self.items.version
    }

    /// The parts that go to the other site and into a tenant's backup.
    pub fn lasting_parts(&self) -> impl Iterator<Item = &Part> {
        let is_lasting =
            |parts: &&Vec<Part>| whole(parts).is_some_and(|item| item.kind.is_lasting());
        self.items.all.values().filter(is_lasting).flatten()
    }

    pub(crate) fn is_lasting_part(&self, part: &Part) -> bool {
        part.item.kind.is_lasting() && self.items.get(&part.item.name()).is_some()
    }

    /// An item, even if it is hidden or lacks parts.
    pub(crate) fn stored_item(&self, project: &ProjectId, id: ItemId) -> Option<Item> {
        Some(self.items.all.get(&(project.clone(), id))?[0].item.clone())
    }

    pub(crate) fn stored_items(
        &self,
        project: &ProjectId,
        from: ItemId,
    ) -> impl Iterator<Item = Item> {
        let names = (project.clone(), from)..=(project.clone(), LAST);
        self.items
            .all
            .range(names)
            .map(|(_, parts)| parts[0].item.clone())
    }

    pub(crate) fn owned_ids(
        &self,
        project: &ProjectId,
        owner: ItemId,
    ) -> impl Iterator<Item = ItemId> {
        self.items
            .owned_by(owner)
            .filter(|id| self.stored_item(project, *id).is_some())
    }

    pub(super) fn change_items(&mut self, step: &mut Step, order: &Order) -> Result<(), Rejection> {
        match order {
            Order::Put(part, sealed) => self.put_part(step, part, sealed)?,
            Order::Import(part, sealed) => {
                let Item {
                    tenant, project, ..
                } = &part.item;
                if !self.owns(tenant, project) {
                    return Err(Rejection::UnknownProject(format!(
                        "{project} of tenant {tenant}"
                    )));
                }
                // A backup has the exchanges first. Images of those that were refused stay away, too.
                if !self.is_unclaimed(&part.item) && self.merge_part(step, part, sealed) {
                    step.send(part);
                }
            }
            Order::Abandon(project, id) => {
                let name = (project.clone(), *id);
                if self.items.partial.contains(&name) {
                    self.drop_item(step, &name);
                }
            }
            // A client may repeat a request whose answer it lost.
            Order::Remove { project, item, .. } if self.has_erasure(project, item.0) => {}
            Order::Remove { key, project, item } => {
                let found = self
                    .item(project, *item)
                    .ok_or(Rejection::UnknownItem(*item))?;
                let erasure = found.erasure(step.at.ms());
                let count = self.carry_out(step, &erasure);
                let (project, key, item) = (project.clone(), key.clone(), *item);
                self.audit(
                    step,
                    Event::ItemRemoved {
                        project,
                        key,
                        item,
                        count,
                    },
                );
            }
        }
        Ok(())
    }

    fn put_part(&mut self, step: &mut Step, part: &Part, sealed: &[u8]) -> Result<(), Rejection> {
        let item = &part.item;
        let parent = item.owners.last().map(|id| (item.project.clone(), *id));
        if let Some(gone) = item
            .owning_items()
            .iter()
            .find(|id| self.item(&item.project, **id).is_none())
        {
            return Err(Rejection::UnknownItem(*gone));
        }
        let is_result = item.kind.is_ending() || item.kind.is_scratch();
        if is_result
            && parent
                .as_ref()
                .is_some_and(|name| !self.items.unfinished.contains(name))
        {
            return Err(Rejection::Finished);
        }
        self.items.check_batch(item)?;
        // The room for an image was checked when its turn began.
        if !item.kind.needs_no_room() && !self.items.is_batch_output(item) && !item.is_image() {
            self.check_storage(&item.tenant)?;
        }
        if !self.merge_part(step, part, sealed) {
            return Err(Rejection::UnknownItem(item.id));
        }
        if self.items.get(&item.name()).is_none() {
            return Ok(());
        }

        if let Some(parent) = parent.filter(|_| item.kind.is_scratch()) {
            let older = self
                .items
                .children(parent)
                .filter(|other| other.kind == item.kind && other.id != item.id);
            for name in older.map(Item::name).collect::<Vec<_>>() {
                self.drop_item(step, &name);
            }
        }
        if !item.kind.is_lasting() {
            return Ok(());
        }
        self.items.all[&item.name()]
            .iter()
            .for_each(|part| step.send(part));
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
    pub(super) fn merge_part(&mut self, step: &mut Step, part: &Part, sealed: &[u8]) -> bool {
        let item = &part.item;
        if item
            .lineage()
            .iter()
            .any(|id| self.covers_item(&item.tenant, &item.project, *id))
        {
            return false;
        }
        if self.items.is_late_result(item) || self.is_erased_attachment(item) {
            return false;
        }
        if !sealed.is_empty() {
            step.put_text(&item.tenant, part.text(), sealed);
        }
        if self
            .items
            .part(&item.project, item.id, part.index)
            .is_none()
        {
            let part = Part {
                at_ms: step.at.ms(),
                ..part.clone()
            };
            step.save(&part);
            self.add_part(part);
        }
        self.drop_replaced_results(step, item);

        let has_ended = item.kind.is_ending() && self.items.get(&item.name()).is_some();
        if let Some(parent) = item.owners.last().filter(|_| has_ended) {
            let children = self.items.children((item.project.clone(), *parent));
            let checkpoints = children.filter(|other| other.kind == Kind::Checkpoint);
            for name in checkpoints.map(Item::name).collect::<Vec<_>>() {
                self.drop_item(step, &name);
            }
        }
        true
    }

    /// The items of a project that an erasure covers, whole or not.
    pub(super) fn erased_items(&self, project: &ProjectId) -> Vec<ItemId> {
        let items = self.items.of(project).map(|parts| &parts[0].item);
        let erased = items.filter(|item| self.covers_item(&item.tenant, project, item.id));
        erased.map(|item| item.id).collect()
    }

    /// Drops an item and all that it owns, and returns them.
    pub(super) fn drop_with_owned(
        &mut self,
        step: &mut Step,
        project: &ProjectId,
        id: ItemId,
    ) -> BTreeSet<ItemId> {
        let mut all: BTreeSet<ItemId> = self.items.owned_by(id).chain([id]).collect();
        all.retain(|id| self.drop_item(step, &(project.clone(), *id)));
        all
    }

    /// Returns whether there was such an item.
    pub(super) fn drop_item(&mut self, step: &mut Step, name: &Name) -> bool {
        let Some(parts) = self.items.all.remove(name) else {
            return false;
        };
        for part in &parts {
            step.delete(part);
            step.unsend(part);
            step.erase_text(part.text());
            self.contexts.charge(&part.item.tenant, -part.cost());
        }
        self.items.unclaimed.remove(name);
        let item = &parts[0].item;
        for owner in &item.owners {
            self.items.owned.remove(&(*owner, item.id));
        }
        self.items.refresh(item);
        true
    }

    fn add_part(&mut self, part: Part) {
        self.contexts.charge(&part.item.tenant, part.cost());
        let item = part.item.clone();
        if self.is_unclaimed(&item) {
            self.items.unclaimed.insert(item.name());
        }
        self.items
            .owned
            .extend(item.owners.iter().map(|owner| (*owner, item.id)));
        let parts = self.items.all.entry(item.name()).or_default();
        parts.insert(
            parts.partition_point(|other| other.index < part.index),
            part,
        );
        self.items.refresh(&item);
    }
}

impl Wire for Part {
    const TYPE: u16 = rows::FIRST_TYPE + 34;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Part {
    const IS_CONFIG: bool = false;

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

    fn named_text(&self) -> Option<(TenantId, TextId, u32)> {
        Some((self.item.tenant.clone(), self.text(), self.bytes))
    }

    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        state.items.all.values().flatten().for_each(visit);
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.add_part(self);
        Ok(())
    }
}
