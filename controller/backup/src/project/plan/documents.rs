//! Plans the documents of knowledge bases. One comes back if its knowledge base and its file exist after the restore.
//!
//! A document that was withdrawn or replaced stays so, even if that happened after the backup: the audit trail has
//! those markers.

use std::collections::BTreeMap;

use izar_admin_types::project_restore::{DeletedItemKind, ItemRestoreOutcome};
use izar_common::id::ItemId;
use izar_state::items::{ItemKind, ItemKindDiscriminant, ProjectItem};

use super::{DocumentMarker, ItemCopy, RestorePlanner, document_id, ids, kind_of};

/// The markers of each file in each knowledge base, oldest first. Both sites may have added a file, and a withdrawal
/// covers both documents. Restored copies of the file and the knowledge base count as the originals.
type MarkersByFile = BTreeMap<[ids::ItemFamily; 2], BTreeMap<ItemId, DocumentMarker>>;

impl RestorePlanner<'_> {
    pub(super) fn add_documents(&mut self) {
        let items = &self.input.contents.items;
        let markers = self.collect_markers();
        let no_markers = BTreeMap::new();
        // The newest come first, so that a document's successor is there before it.
        for document in items.values().rev() {
            if let (Some(DeletedItemKind::Document), &[base, file]) =
                (kind_of(document), &document.owners[..])
                // A deleted file also returns to the knowledge bases that had it.
                && (self.selection.is_wanted(document.id) || items.contains_key(&file) && self.selection.is_wanted(file))
            {
                let families = [base, file].map(ids::ItemFamily::of);
                let of_file = markers.get(&families).unwrap_or(&no_markers);
                // A later document of the file, such as a restored copy, may have been withdrawn in this one's place.
                let applicable = of_file.values().filter(|marker| {
                    let marked = marker.owners[2];
                    items.contains_key(&marked) || marked > document.id
                });
                self.add_document(document, &Vec::from_iter(applicable));
            }
        }
    }

    fn collect_markers(&self) -> MarkersByFile {
        let items = &self.input.contents.items;
        let stored = items
            .values()
            .filter(|item| {
                matches!(
                    item.kind,
                    ItemKind::Withdrawal { .. } | ItemKind::Replacement
                )
            })
            .map(|item| DocumentMarker {
                id: item.id,
                kind: item.kind.clone(),
                owners: item.owners.clone(),
            });
        let mut markers = MarkersByFile::new();
        for marker in stored.chain(self.input.trail.markers.iter().cloned()) {
            if let [base, file, _document, ..] = marker.owners[..] {
                let families = [base, file].map(ids::ItemFamily::of);
                let of_file = markers.entry(families).or_default();
                of_file.insert(marker.id, marker);
            }
        }
        markers
    }

    fn add_document(&mut self, document: &ProjectItem, markers: &[&DocumentMarker]) {
        let live = &self.input.site.state;
        let project = self.input.project;
        let mut unit = self.new_unit(document, DeletedItemKind::Document);
        unit.is_listed = live
            .item_erasure(&document.tenant, project, document.id)
            .is_some();
        let owners = document.owners.iter().map(|id| self.current_id(*id));
        let Some(owners) = owners.collect::<Option<Vec<_>>>() else {
            unit.entry.outcome = ItemRestoreOutcome::Dependent;
            unit.is_listed &= self.selection.is_wanted(document.id);
            self.plan.units.push(unit);
            return;
        };

        let existing = live.item(project, owners[1]).and_then(|file| {
            let mut documents = live.owned_items(&file, ItemKindDiscriminant::Document);
            documents.find(|other| other.owners == owners)
        });
        let derived_id = ids::under_owners(document.id, &owners);
        let new_id = existing.as_ref().map_or(derived_id, |other| other.id);
        let decided = match existing {
            Some(_) => Err(ItemRestoreOutcome::Exists),
            None => self
                .check_item(document, new_id, &unit.entry)
                .and_then(|()| {
                    let copies = self.copy_with_members(document, new_id, owners.clone());
                    self.with_markers(document, markers, copies)
                }),
        };
        let has_new_owner = owners.iter().any(|id| live.item(project, *id).is_none());
        unit.is_listed |= match decided {
            Ok(_) => !has_new_owner,
            Err(outcome) => outcome != ItemRestoreOutcome::Exists,
        };
        unit.decide(decided, document_id(owners[0], owners[1]));
        if unit.entry.new_id.is_some() {
            self.plan.new_ids.insert(document.id, new_id);
        }
        self.plan.units.push(unit);
    }

    /// Puts a document's markers before its `copies`, of which it is the last.
    fn with_markers(
        &self,
        document: &ProjectItem,
        markers: &[&DocumentMarker],
        copies: Vec<ItemCopy>,
    ) -> Result<Vec<ItemCopy>, ItemRestoreOutcome> {
        let copy = &copies.last().expect("it has the document").item;
        let copy_marker = |marker: &DocumentMarker, successor: &[ItemId]| {
            let owners = [&copy.lineage()[..], successor].concat();
            let item = ProjectItem {
                id: ids::under_owners(marker.id, &owners),
                kind: marker.kind.clone(),
                owners,
                parts: 1,
                bytes: 0,
                ..copy.clone()
            };
            ItemCopy { source: None, item }
        };

        let mut marker_copies = Vec::new();
        for marker in markers {
            match (&marker.kind, &marker.owners[..]) {
                (ItemKind::Replacement, &[_, _, old, new_file, new]) if old == document.id => {
                    match self.current_id(new_file).zip(self.current_id(new)) {
                        Some((file, new)) => marker_copies.push(copy_marker(marker, &[file, new])),
                        // Searches would find the outdated version again.
                        None if self.has_passages(new) => {
                            return Err(ItemRestoreOutcome::Dependent);
                        }
                        None => {}
                    }
                }
                (ItemKind::Withdrawal { .. }, _) => marker_copies.push(copy_marker(marker, &[])),
                _ => {}
            }
        }
        marker_copies.extend(copies);
        Ok(marker_copies)
    }

    fn has_passages(&self, document: ItemId) -> bool {
        let mut members = self.members.get(&document).into_iter().flatten();
        members.any(|member| member.kind == ItemKind::Passages)
    }
}
