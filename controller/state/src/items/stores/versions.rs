//! Documents that replace each other.
//!
//! A replaced document stays stored, because removing it would erase the conversations that cited it. It
//! is *retired*: no list and no search has it. That follows from the items alone, so it happens in the step
//! that makes its successor searchable, at both sites and in whichever order the items arrive.

use std::collections::BTreeSet;

use izar_common::id::{ItemId, ProjectId};

use super::Status;
use crate::State;
use crate::items::{Class, Item};

/// The owners of a [`Class::Replacement`].
struct Replacement {
    old_file: ItemId,
    old: ItemId,
    new_file: ItemId,
    new: ItemId,
}

impl State {
    /// The documents that a document or a file has replaced, directly or not, newest first.
    pub fn earlier_versions(&self, item: &Item) -> Vec<Item> {
        let project = &item.project;
        let (mut versions, mut seen) = (Vec::new(), BTreeSet::from([item.id]));
        let mut successors = vec![item.id];
        while let Some(id) = successors.pop() {
            for one in self.replacements(project, id) {
                if (one.new == id || one.new_file == id)
                    && self.is_completed(project, one.new)
                    && seen.insert(one.old)
                {
                    versions.extend(self.item(project, one.old));
                    successors.push(one.old);
                }
            }
        }
        versions
    }

    pub(super) fn is_retired(&self, original: &Item) -> bool {
        let project = &original.project;
        self.replacements(project, original.id)
            .any(|one| one.old == original.id && self.is_completed(project, one.new))
    }

    /// The files whose documents a file is to replace, in any store.
    pub(super) fn replaced_files(&self, project: &ProjectId, file: ItemId) -> Vec<ItemId> {
        let all = self.replacements(project, file);
        all.filter(|one| one.new_file == file)
            .map(|one| one.old_file)
            .collect()
    }

    fn is_completed(&self, project: &ProjectId, original: ItemId) -> bool {
        self.whole_item(project, original).is_some_and(|original| {
            let ending = self.ending(&self.current_reading(&original));
            Status::of(ending.as_ref()) == Status::Completed
        })
    }

    /// Those in which an item takes part, on either side.
    fn replacements<'a>(
        &'a self,
        project: &'a ProjectId,
        owner: ItemId,
    ) -> impl Iterator<Item = Replacement> {
        self.owned_ids_of(project, owner, Class::Replacement)
            .filter_map(move |id| match self.whole_item(project, id)?.owners[..] {
                [_store, old_file, old, new_file, new] => Some(Replacement {
                    old_file,
                    old,
                    new_file,
                    new,
                }),
                _ => None,
            })
    }
}
