//! Decides which deleted items come back, under which ids and in which order. Pure.
//!
//! Items are copied in *units*: a file, a knowledge base with its settings, a document with its passages and
//! attributes, or an adapter with its tuning job. The item that owns the others is stored last, and nobody sees them
//! before. So a unit that exists is whole, no document is indexed again or found before its withdrawal, and no job is
//! run again.

mod documents;
mod selection;

use std::collections::{BTreeMap, BTreeSet};

use izar_admin_types::project_restore::{
    DeletedItem, DeletedItemKind, ItemDeletion, ItemRestoreOutcome, ItemSelection,
};
use izar_common::id::{ApiKeyId, DeploymentId, ItemId, ProjectId};
use izar_state::items::{CLIENT_LISTABLE_ITEM_CATEGORIES, ItemKind, ProjectItem};

use super::contents::DeletedContents;
use super::ids::{self, ItemFamily};
use super::running_site::RunningSite;
use selection::ResolvedSelection;

/// What the sealed label of a file, a document or a knowledge base says.
#[derive(Debug, Clone, Default)]
pub struct LabelFacts {
    pub name: Option<String>,
    pub lifetime_s: Option<u64>,
}

/// What the audit trail says about a project's items since the backup.
#[derive(Debug, Default)]
pub struct TrailFacts {
    pub removed_by: BTreeMap<ItemId, ApiKeyId>,
    /// When the whole project was erased, and by whom.
    pub wiped_by: Vec<(u64, String)>,
    /// The stored withdrawals and replacements.
    pub markers: Vec<DocumentMarker>,
    /// The files that were added to knowledge bases.
    pub knowledge_base_files: BTreeSet<ItemId>,
    /// The new ids from finished restores that an erasure of the whole project has followed. Such an erasure does not
    /// name the items that it covers.
    pub restored_and_wiped: BTreeSet<ItemId>,
}

/// An [`ItemKind::Withdrawal`] or an [`ItemKind::Replacement`]. It has no text, so its audit record says all about it.
#[derive(Debug, Clone)]
pub struct DocumentMarker {
    pub id: ItemId,
    pub kind: ItemKind,
    pub owners: Vec<ItemId>,
}

/// Everything that a plan is made from.
pub struct RestorePlanInput<'a> {
    pub site: &'a RunningSite,
    pub project: &'a ProjectId,
    pub contents: &'a DeletedContents,
    pub labels: &'a BTreeMap<ItemId, LabelFacts>,
    pub trail: &'a TrailFacts,
    pub now_ms: u64,
}

pub struct RestorePlan {
    /// In the order in which they must be stored.
    pub units: Vec<RestoreUnit>,
    /// The id that each of the backup's items has after the restore, if that is another one.
    pub new_ids: BTreeMap<ItemId, ItemId>,
}

pub struct RestoreUnit {
    pub entry: DeletedItem,
    /// False for a document that only follows its file or its knowledge base.
    pub is_listed: bool,
    /// In the order in which they must be stored. Empty unless the unit is restorable.
    pub copies: Vec<ItemCopy>,
}

pub struct ItemCopy {
    /// The item in the backup that has the texts. `None` for a marker.
    pub source: Option<ItemId>,
    pub item: ProjectItem,
}

struct RestorePlanner<'a> {
    input: &'a RestorePlanInput<'a>,
    selection: ResolvedSelection,
    /// The project's files, knowledge bases, jobs and adapters.
    existing: BTreeMap<ItemFamily, ItemId>,
    /// The items that are copied only with the knowledge base or the document that owns them.
    members: BTreeMap<ItemId, Vec<&'a ProjectItem>>,
    /// The files that have been in a knowledge base, before the backup or since.
    knowledge_base_files: BTreeSet<ItemId>,
    plan: RestorePlan,
}

impl RestorePlan {
    /// Fails if the selection names something that the backup does not have.
    pub fn new(input: &RestorePlanInput<'_>, selection: &ItemSelection) -> anyhow::Result<Self> {
        let existing = CLIENT_LISTABLE_ITEM_CATEGORIES
            .into_iter()
            .flat_map(|category| input.site.state.items(input.project, category, ..))
            .map(|item| (ItemFamily::of(item.id), item.id));
        let mut planner = RestorePlanner {
            input,
            selection: ResolvedSelection::new(input, selection)?,
            existing: existing.collect(),
            members: BTreeMap::new(),
            knowledge_base_files: input.trail.knowledge_base_files.clone(),
            plan: Self {
                units: Vec::new(),
                new_ids: BTreeMap::new(),
            },
        };
        let items = &input.contents.items;
        for item in items.values() {
            if let Some(owner) = unit_owner(item) {
                planner.members.entry(owner).or_default().push(item);
            }
            if let (ItemKind::Document, &[_, file]) | (ItemKind::KnowledgeBaseMark, &[.., file]) =
                (&item.kind, &item.owners[..])
            {
                planner.knowledge_base_files.insert(file);
            }
        }

        // Owners come first, whatever the clocks have put into their ids.
        for kind in [
            DeletedItemKind::KnowledgeBase,
            DeletedItemKind::File,
            DeletedItemKind::Adapter,
        ] {
            for item in items.values() {
                if kind_of(item) == Some(kind) {
                    planner.add_item(item, kind);
                }
            }
        }
        planner.add_documents();
        Ok(planner.plan)
    }

    pub fn copies(&self) -> impl Iterator<Item = &ItemCopy> {
        self.units.iter().flat_map(|unit| &unit.copies)
    }
}

impl RestorePlanner<'_> {
    /// Plans a file, a knowledge base or an adapter.
    fn add_item(&mut self, item: &ProjectItem, kind: DeletedItemKind) {
        let existing = self.existing.get(&ItemFamily::of(item.id)).copied();
        if existing == Some(item.id) {
            return;
        }
        self.plan.new_ids.extend(existing.map(|id| (item.id, id)));
        if !self.selection.is_wanted(item.id) {
            return;
        }

        let mut unit = self.new_unit(item, kind);
        let new_id = existing.unwrap_or(ids::next_generation(item.id));
        let decided = match existing {
            Some(_) => Err(ItemRestoreOutcome::Exists),
            None => self.check_item(item, new_id, &unit.entry).and_then(|()| {
                let copies = self.copy_item(item, new_id);
                copies.ok_or(ItemRestoreOutcome::Dependent)
            }),
        };
        unit.decide(decided, public_id(item, new_id));
        if !unit.copies.is_empty() {
            self.plan.new_ids.insert(item.id, new_id);
        }
        self.plan.units.push(unit);
    }

    /// Returns the reason why an item that the project lacks must not come back.
    fn check_item(
        &self,
        item: &ProjectItem,
        new_id: ItemId,
        entry: &DeletedItem,
    ) -> Result<(), ItemRestoreOutcome> {
        let RestorePlanInput {
            site,
            labels,
            trail,
            now_ms,
            ..
        } = self.input;
        let deleted_ms = entry.deletion.as_ref().map(|deletion| deletion.at_ms);
        // A clock that was set back must not revive a file.
        let latest_ms = deleted_ms.unwrap_or(0).max(*now_ms);
        let lifetime_s = labels.get(&item.id).and_then(|label| label.lifetime_s);
        let is_erased = |id| {
            site.state
                .item_erasure(&item.tenant, &item.project, id)
                .is_some()
        };
        // An adapter is deleted through its job.
        let new_job = item
            .owners
            .last()
            .filter(|_| entry.kind == DeletedItemKind::Adapter);

        if lifetime_s.is_some_and(|seconds| item.id.0.ms() + seconds * 1000 <= latest_ms) {
            Err(ItemRestoreOutcome::Expired)
        } else if is_erased(new_id)
            || new_job.is_some_and(|job| is_erased(ids::next_generation(*job)))
            || trail.restored_and_wiped.contains(&new_id)
        {
            Err(ItemRestoreOutcome::DeletedAgain)
        } else if self.selection.is_left_out(item) {
            Err(ItemRestoreOutcome::LeftOut)
        } else if deleted_ms.is_none() && site.may_get_partner_items {
            Err(ItemRestoreOutcome::NotDeleted)
        } else {
            Ok(())
        }
    }

    /// `None` if an owner is missing.
    fn copy_item(&self, item: &ProjectItem, new_id: ItemId) -> Option<Vec<ItemCopy>> {
        let (ItemKind::Adapter { .. }, &[file, job]) = (&item.kind, &item.owners[..]) else {
            // The output of a batch comes back as a file of its own.
            let mut copies = Vec::from_iter(self.knowledge_base_mark(item, new_id));
            copies.extend(self.copy_with_members(item, new_id, Vec::new()));
            return Some(copies);
        };
        let file = self.current_id(file)?;
        let job = self.input.contents.items.get(&job)?;
        let new_job = ids::next_generation(job.id);
        Some(vec![
            self.copy(item, new_id, vec![file, new_job]),
            self.copy(job, new_job, vec![file]),
        ])
    }

    /// The mark for the copy of a file that has been in a knowledge base. Its documents may not come back.
    fn knowledge_base_mark(&self, file: &ProjectItem, new_id: ItemId) -> Option<ItemCopy> {
        let kind = ItemKind::KnowledgeBaseMark;
        let site = self.input.site;
        if !self.knowledge_base_files.contains(&file.id) {
            return None;
        }
        let item = ProjectItem {
            id: ids::under_owners(file.id, &[new_id]),
            kind,
            owners: vec![new_id],
            site: site.state.site().clone(),
            parts: 1,
            bytes: 0,
            ..file.clone()
        };
        Some(ItemCopy { source: None, item })
    }

    /// Copies what an item owns, and then the item.
    fn copy_with_members(
        &self,
        root: &ProjectItem,
        new_id: ItemId,
        owners: Vec<ItemId>,
    ) -> Vec<ItemCopy> {
        let mut members = self.members.get(&root.id).cloned().unwrap_or_default();
        members.sort_by_key(|member| member.owners.len());
        let mut copies = vec![self.copy(root, new_id, owners)];
        for member in members {
            let is_parent = |copy: &&ItemCopy| copy.source.as_ref() == member.owners.last();
            if let Some(parent) = copies.iter().find(is_parent) {
                let owners = parent.item.lineage();
                copies.push(self.copy(member, ids::under_owners(member.id, &owners), owners));
            }
        }
        copies.reverse();
        copies
    }

    fn copy(&self, source: &ProjectItem, id: ItemId, owners: Vec<ItemId>) -> ItemCopy {
        let mut item = ProjectItem {
            id,
            owners,
            site: self.input.site.state.site().clone(),
            ..source.clone()
        };
        if let ItemKind::Adapter { name, .. } = &mut item.kind {
            *name = DeploymentId::new(&public_id(source, id)).expect("only digits have changed");
        }
        ItemCopy {
            source: Some(source.id),
            item,
        }
    }

    /// The id of one of the backup's items after the restore, unless the project will lack it.
    fn current_id(&self, id: ItemId) -> Option<ItemId> {
        let existing = || Some(self.input.site.state.item(self.input.project, id)?.id);
        self.plan.new_ids.get(&id).copied().or_else(existing)
    }

    fn new_unit(&self, item: &ProjectItem, kind: DeletedItemKind) -> RestoreUnit {
        let label = self.input.labels.get(&item.id);
        RestoreUnit {
            entry: DeletedItem {
                kind,
                id: public_id(item, item.id),
                name: label.and_then(|label| label.name.clone()),
                deletion: self.deletion_of(item),
                outcome: ItemRestoreOutcome::Restorable,
                new_id: None,
                lack: None,
            },
            is_listed: true,
            copies: Vec::new(),
        }
    }

    /// The erasure of the item, or else of one of its owners, or else of the project.
    fn deletion_of(&self, item: &ProjectItem) -> Option<ItemDeletion> {
        let RestorePlanInput {
            site,
            contents,
            trail,
            ..
        } = self.input;
        for id in item.lineage().into_iter().rev() {
            if let Some(erasure) = site.state.item_erasure(&item.tenant, &item.project, id) {
                return Some(ItemDeletion {
                    at_ms: erasure.at_ms,
                    with_project: false,
                    by: trail.removed_by.get(&id).map(ToString::to_string),
                });
            }
        }
        let at_ms = contents.project_wipes.first()?.at_ms;
        let acts = trail.wiped_by.iter();
        let act = acts.min_by_key(|(act_ms, _)| act_ms.abs_diff(at_ms));
        Some(ItemDeletion {
            at_ms,
            with_project: true,
            by: act.map(|(_, actor)| actor.clone()),
        })
    }
}

impl RestoreUnit {
    fn decide(&mut self, decided: Result<Vec<ItemCopy>, ItemRestoreOutcome>, new_id: String) {
        if matches!(decided, Ok(_) | Err(ItemRestoreOutcome::Exists)) {
            self.entry.new_id = Some(new_id);
        }
        match decided {
            Ok(copies) => self.copies = copies,
            Err(outcome) => self.entry.outcome = outcome,
        }
    }
}

/// `None` for an item that users do not see by itself.
pub fn kind_of(item: &ProjectItem) -> Option<DeletedItemKind> {
    match (&item.kind, &item.owners[..]) {
        (ItemKind::File { .. }, _) => Some(DeletedItemKind::File),
        (ItemKind::Store, _) => Some(DeletedItemKind::KnowledgeBase),
        (ItemKind::Document, [_, _]) => Some(DeletedItemKind::Document),
        (ItemKind::Adapter { .. }, _) => Some(DeletedItemKind::Adapter),
        _ => None,
    }
}

/// The knowledge base or the original document with which an item is copied.
fn unit_owner(item: &ProjectItem) -> Option<ItemId> {
    match (&item.kind, &item.owners[..]) {
        (ItemKind::Settings { .. }, &[owner])
        | (
            ItemKind::Document | ItemKind::Passages | ItemKind::Failure | ItemKind::Attributes,
            &[_, _, owner, ..],
        ) => Some(owner),
        _ => None,
    }
}

/// What the API would call an item if it had the id `id`.
fn public_id(item: &ProjectItem, id: ItemId) -> String {
    match (&item.kind, &item.owners[..]) {
        (ItemKind::Adapter { name, .. }, _) => {
            name.as_str().replace(&item.id.to_string(), &id.to_string())
        }
        (ItemKind::Document, &[base, file]) => document_id(base, file),
        (ItemKind::Store, _) => format!("vs_{id}"),
        _ => format!("file-{id}"),
    }
}

fn document_id(base: ItemId, file: ItemId) -> String {
    format!("vs_{base}/file-{file}")
}
