//! Documents that replace each other.
//!
//! A replaced document stays stored, because removing it would erase the conversations that cited it. It
//! is *retired*: no list and no search has it. That follows from the items alone, so it happens in the step
//! that makes its successor searchable, at both sites and in whichever order the items arrive.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::id::{ItemId, ProjectId};

use super::DocumentStatus;
use crate::ReplicatedState;
use crate::items::{ItemKindDiscriminant, ProjectItem};

/// The owners of a [`ItemKindDiscriminant::Replacement`].
struct DocumentReplacement {
    old_file: ItemId,
    old_document: ItemId,
    new_file: ItemId,
    new_document: ItemId,
}

impl ReplicatedState {
    /// The documents that a document or a file has replaced, directly or not, newest first.
    pub fn earlier_versions(&self, item: &ProjectItem) -> Vec<ProjectItem> {
        let project = &item.project;
        let mut versions = Vec::new();
        let mut visited = BTreeSet::from([item.id]);
        let mut successors = vec![item.id];
        while let Some(id) = successors.pop() {
            for replacement in self.replacements(project, id) {
                if (replacement.new_document == id || replacement.new_file == id)
                    && self.is_document_completed(project, replacement.new_document)
                    && visited.insert(replacement.old_document)
                {
                    versions.extend(self.item(project, replacement.old_document));
                    successors.push(replacement.old_document);
                }
            }
        }
        versions
    }

    /// The ids of all replacements in a knowledge base, for [`Self::file_left_by_replacement`].
    pub fn replacement_ids(&self, knowledge_base: &ProjectItem) -> Vec<ItemId> {
        let category = ItemKindDiscriminant::Replacement;
        self.owned_ids_in_category(&knowledge_base.project, knowledge_base.id, category)
            .collect()
    }

    /// The file that a replacement has made an earlier version, unless anything else needs it.
    pub fn file_left_by_replacement(&self, project: &ProjectId, id: ItemId) -> Option<ItemId> {
        let [knowledge_base, old_file, ..] = self.item(project, id)?.owners[..] else {
            return None;
        };
        let file = self.item(project, old_file)?;
        let retired: Vec<_> = self
            .owned_items(&file, ItemKindDiscriminant::Document)
            .filter(|document| document.owners[0] == knowledge_base && self.is_retired(document))
            .collect();
        self.files_used_only_by(&retired).pop().map(|file| file.id)
    }

    /// The knowledge bases that have a file, even as a withdrawn document or an earlier version.
    pub fn knowledge_bases_with(&self, file: &ProjectItem) -> BTreeSet<ItemId> {
        self.owned_items(file, ItemKindDiscriminant::Document)
            .map(|document| document.owners[0])
            .collect()
    }

    /// The files of some documents, except those that another knowledge base has, or that an adapter was trained on.
    pub(crate) fn files_used_only_by(&self, documents: &[ProjectItem]) -> Vec<ProjectItem> {
        let ids = BTreeSet::from_iter(documents.iter().map(|document| document.id));
        // A reindexed document is owned by its original.
        let is_listed = |one: ProjectItem| {
            ids.contains(&one.id) || one.owners.iter().any(|id| ids.contains(id))
        };
        let files: BTreeMap<_, _> = documents
            .iter()
            .filter_map(|document| self.item(&document.project, *document.owners.get(1)?))
            .map(|file| (file.id, file))
            .collect();
        let is_unused = |file: &ProjectItem| {
            let mut adapters = self.owned_items(file, ItemKindDiscriminant::Adapter);
            let mut documents = self.owned_items(file, ItemKindDiscriminant::Document);
            adapters.next().is_none() && documents.all(is_listed)
        };
        files.into_values().filter(is_unused).collect()
    }

    pub(super) fn is_retired(&self, original: &ProjectItem) -> bool {
        let project = &original.project;
        self.replacements(project, original.id).any(|replacement| {
            replacement.old_document == original.id
                && self.is_document_completed(project, replacement.new_document)
        })
    }

    /// The files whose documents a file is to replace, in any knowledge base.
    pub(super) fn replaced_files(&self, project: &ProjectId, file: ItemId) -> Vec<ItemId> {
        let replacements = self.replacements(project, file);
        replacements
            .filter(|replacement| replacement.new_file == file)
            .map(|replacement| replacement.old_file)
            .collect()
    }

    fn is_document_completed(&self, project: &ProjectId, original: ItemId) -> bool {
        self.complete_item(project, original)
            .is_some_and(|original| {
                let ending = self.result_or_failure(&self.current_document(&original));
                DocumentStatus::of(ending.as_ref()) == DocumentStatus::Completed
            })
    }

    /// The replacements in which an item takes part, on either side.
    fn replacements<'a>(
        &'a self,
        project: &'a ProjectId,
        owner: ItemId,
    ) -> impl Iterator<Item = DocumentReplacement> {
        self.owned_ids_in_category(project, owner, ItemKindDiscriminant::Replacement)
            .filter_map(
                move |id| match self.complete_item(project, id)?.owners[..] {
                    [_store, old_file, old_document, new_file, new_document] => {
                        Some(DocumentReplacement {
                            old_file,
                            old_document,
                            new_file,
                            new_document,
                        })
                    }
                    _ => None,
                },
            )
    }
}
