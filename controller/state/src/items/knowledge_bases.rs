//! What is derived about a knowledge base: its files by status, its totals, and what can be searched.
//!
//! A file's first document is its *original*. Indexing the file again adds a document that the original owns. The
//! newest one that has passages is the *current* document.

mod changes;
mod membership;
mod versions;

use izar_common::id::{ItemId, ProjectId};
use izar_tables::{EncodedTableKey, SecondaryIndexKind};

use super::index::{self, item_id, item_key, last_id, pack, unpack};
use super::{ItemKind, ItemKindDiscriminant, PaginationWindow, ProjectItem};
use crate::ReplicatedState;
pub use changes::{KnowledgeBaseChange, KnowledgeBaseChangeCursor};
pub use membership::KnowledgeBaseMembership;

/// How far the indexing of a document is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DocumentStatus {
    InProgress,
    Completed,
    Failed,
}

/// What a search finds of one file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SearchableFile {
    pub document: ProjectItem,
    pub passages: ProjectItem,
    /// Later attributes, which replace the document's own.
    pub attributes: Option<ProjectItem>,
}

/// The counters of a knowledge base.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KnowledgeBaseTotals {
    /// Its originals, by status.
    pub in_progress: u64,
    pub completed: u64,
    pub failed: u64,
    /// The size of the passages of all its documents.
    pub bytes: u64,
    /// The number of its [`SearchableFile`] files, and the size of their passages.
    pub searchable: u64,
    pub searchable_bytes: u64,
    pub cursor: KnowledgeBaseChangeCursor,
}

/// The numbers of a knowledge base's counters. They follow those of the statuses.
const PASSAGE_BYTES_COUNTER_ID: u8 = 3;
const SEARCHABLE_FILES_COUNTER_ID: u8 = 4;
const SEARCHABLE_BYTES_COUNTER_ID: u8 = 5;

/// What one file adds to the totals of its knowledge base.
#[derive(Debug, Default, PartialEq)]
struct KnowledgeFileTotals {
    /// Its originals by status. There are two if both sites have added the file at the same time.
    status_counts: [i64; 3],
    /// [`SearchableFile::id`], and the id of its passages. A withdrawn file has none.
    searchable: Option<[ItemId; 2]>,
    searchable_bytes: i64,
}

impl DocumentStatus {
    pub const ALL: [Self; 3] = [Self::InProgress, Self::Completed, Self::Failed];

    /// The status of a document with this [`ReplicatedState::result_or_failure`].
    pub fn of(result: Option<&ProjectItem>) -> Self {
        match result.map(|item| &item.kind) {
            None => Self::InProgress,
            Some(ItemKind::Failure) => Self::Failed,
            Some(_) => Self::Completed,
        }
    }
}

impl SearchableFile {
    /// Identifies its document together with its attributes, so that an index notices a change of either.
    pub fn id(&self) -> ItemId {
        self.attributes
            .as_ref()
            .map_or(self.document.id, |item| xor_ids(self.document.id, item.id))
    }
}

impl KnowledgeFileTotals {
    fn from_value(value: &[u8]) -> Self {
        let [counts @ .., id, passages, bytes] = unpack::<6>(value);
        Self {
            status_counts: counts.map(|count| count as i64),
            searchable: (passages != 0).then(|| [id, passages].map(item_id)),
            searchable_bytes: bytes as i64,
        }
    }

    fn to_value(&self) -> Vec<u8> {
        let ids = self.searchable.map_or([0; 2], |ids| ids.map(|id| id.0.0));
        [
            pack(self.status_counts.map(|count| count as u128)),
            pack(ids),
            pack([self.searchable_bytes as u128]),
        ]
        .concat()
    }
}

impl ReplicatedState {
    pub fn knowledge_base_totals(&self, knowledge_base: &ProjectItem) -> KnowledgeBaseTotals {
        let count = |counter| {
            self.bulk.count(&counter_key(
                &knowledge_base.project,
                knowledge_base.id,
                counter,
            ))
        };
        KnowledgeBaseTotals {
            in_progress: count(DocumentStatus::InProgress as u8),
            completed: count(DocumentStatus::Completed as u8),
            failed: count(DocumentStatus::Failed as u8),
            bytes: count(PASSAGE_BYTES_COUNTER_ID),
            searchable: count(SEARCHABLE_FILES_COUNTER_ID),
            searchable_bytes: count(SEARCHABLE_BYTES_COUNTER_ID),
            cursor: self.change_log_cursor(knowledge_base),
        }
    }

    /// The next page of a knowledge base's files.
    pub fn knowledge_base_page(
        &self,
        knowledge_base: &ProjectItem,
        status: Option<DocumentStatus>,
        window: &PaginationWindow,
    ) -> Vec<ItemId> {
        let project = &knowledge_base.project;
        if self.is_hidden(knowledge_base) {
            return Vec::new();
        }
        let prefix = match status {
            Some(status) => status_prefix(project, knowledge_base.id, status),
            None => item_key(
                SecondaryIndexKind::KnowledgeBaseFiles,
                project,
                knowledge_base.id,
            ),
        };
        self.index_page(project, prefix, window)
    }

    /// The originals of a file in a knowledge base, oldest first, without those that were replaced.
    pub fn original_documents(
        &self,
        knowledge_base: &ProjectItem,
        file: ItemId,
    ) -> Vec<ProjectItem> {
        let entries = self.bulk.entries(
            originals_prefix(&knowledge_base.project, knowledge_base.id, file).prefix_range(),
        );
        entries
            .filter_map(|entry| self.item(&knowledge_base.project, last_id(entry)))
            .filter(|original| !self.is_retired(original))
            .collect()
    }

    /// The latest change of a document's attributes.
    pub fn newest_attributes(&self, original: &ProjectItem) -> Option<ProjectItem> {
        self.children(
            &original.project,
            original.id,
            ItemKindDiscriminant::Attributes,
        )
        .next_back()
    }

    /// The latest [`ItemKind::Withdrawal`] of a file in a knowledge base. It also covers an original that the other
    /// site has added meanwhile.
    pub fn newest_withdrawal(&self, originals: &[ProjectItem]) -> Option<ProjectItem> {
        let newest = |original: &ProjectItem| {
            self.children(
                &original.project,
                original.id,
                ItemKindDiscriminant::Withdrawal,
            )
            .next_back()
        };
        originals
            .iter()
            .filter_map(newest)
            .max_by_key(|item| item.id)
    }

    /// Whether searches leave out the file with these [`ReplicatedState::original_documents`].
    pub fn is_withdrawn(&self, originals: &[ProjectItem]) -> bool {
        self.newest_withdrawal(originals)
            .is_some_and(|item| item.kind == ItemKind::Withdrawal { is_withdrawn: true })
    }

    /// The item with the current label of a knowledge base.
    pub fn knowledge_base_settings(&self, knowledge_base: &ProjectItem) -> ProjectItem {
        let newest = self
            .owned_items(knowledge_base, ItemKindDiscriminant::Settings)
            .next_back();
        newest.unwrap_or_else(|| knowledge_base.clone())
    }

    /// The document that counts: the newest with passages, or else the original.
    pub fn current_document(&self, original: &ProjectItem) -> ProjectItem {
        self.children(
            &original.project,
            original.id,
            ItemKindDiscriminant::Document,
        )
        .rfind(|document| {
            DocumentStatus::of(self.result_or_failure(document).as_ref())
                == DocumentStatus::Completed
        })
        .unwrap_or_else(|| original.clone())
    }

    /// What can be searched in a knowledge base, by the ids of its files.
    pub fn searchable_files<'a>(
        &'a self,
        knowledge_base: &'a ProjectItem,
        after_file: Option<ItemId>,
    ) -> impl Iterator<Item = SearchableFile> {
        let project = &knowledge_base.project;
        let completed = status_prefix(project, knowledge_base.id, DocumentStatus::Completed);
        let is_visible = self.item(project, knowledge_base.id).is_some();
        let files = self
            .bulk
            .entries(index::id_range(completed, .., after_file));
        files
            .take_while(move |_| is_visible)
            .filter_map(move |file| {
                let summary = self.stored_file_summary(project, knowledge_base.id, last_id(file));
                self.find_searchable(project, summary.searchable?)
            })
    }

    /// Finds a searchable file by its id and that of its passages, unless one of its items is gone.
    pub fn find_searchable(
        &self,
        project: &ProjectId,
        [id, passages]: [ItemId; 2],
    ) -> Option<SearchableFile> {
        let passages = self.complete_item(project, passages)?;
        let document = self.item(project, *passages.owners.last()?)?;
        let attributes = if id == document.id {
            None
        } else {
            Some(self.complete_item(project, xor_ids(id, document.id))?)
        };
        Some(SearchableFile {
            document,
            passages,
            attributes,
        })
    }

    pub(super) fn index_in_knowledge_base(&mut self, item: &ProjectItem, is_present: bool) {
        let project = &item.project;
        match (&item.kind, &item.owners[..]) {
            (ItemKind::Store, _) => self.clear_unused_changes(project, item.id),
            (ItemKind::File { .. }, _) => {
                let documents = self.children(project, item.id, ItemKindDiscriminant::Document);
                for knowledge_base in documents
                    .map(|document| document.owners[0])
                    .collect::<Vec<_>>()
                {
                    self.refresh_file_summaries(project, knowledge_base, item.id);
                }
            }
            (ItemKind::Document, &[knowledge_base, file]) => {
                self.bulk.set_presence(
                    originals_prefix(project, knowledge_base, file).id(item.id.0.0),
                    is_present,
                );
                self.refresh_file_summaries(project, knowledge_base, file);
            }
            (
                ItemKind::Document | ItemKind::Passages | ItemKind::Failure,
                &[knowledge_base, file, _, ..],
            ) => {
                if item.kind == ItemKind::Passages {
                    let bytes = item.bytes as i64;
                    self.bulk.add_to_counter(
                        counter_key(project, knowledge_base, PASSAGE_BYTES_COUNTER_ID),
                        if is_present { bytes } else { -bytes },
                    );
                }
                self.refresh_file_summaries(project, knowledge_base, file);
            }
            (
                ItemKind::Attributes | ItemKind::Replacement | ItemKind::Withdrawal { .. },
                &[knowledge_base, file, ..],
            ) => {
                self.refresh_file_summary(project, knowledge_base, file);
            }
            _ => {}
        }
    }

    /// Refreshes the summary of a file, and then those of the files that it replaces, so that no search misses both.
    fn refresh_file_summaries(
        &mut self,
        project: &ProjectId,
        knowledge_base: ItemId,
        file: ItemId,
    ) {
        for file in [vec![file], self.replaced_files(project, file)].concat() {
            self.refresh_file_summary(project, knowledge_base, file);
        }
    }

    fn refresh_file_summary(&mut self, project: &ProjectId, knowledge_base: ItemId, file: ItemId) {
        let old = self.stored_file_summary(project, knowledge_base, file);
        let new = self.summarize_file(project, knowledge_base, file);
        if old == new {
            return;
        }
        let key = item_key(
            SecondaryIndexKind::KnowledgeBaseFiles,
            project,
            knowledge_base,
        )
        .id(file.0.0);
        if new == KnowledgeFileTotals::default() {
            self.bulk.unset(key)
        } else {
            self.bulk.set(key, &new.to_value())
        }
        for status in DocumentStatus::ALL {
            let [before, now] = [&old, &new].map(|summary| summary.status_counts[status as usize]);
            if before != now {
                self.bulk.set_presence(
                    status_prefix(project, knowledge_base, status).id(file.0.0),
                    now > 0,
                );
                self.bulk.add_to_counter(
                    counter_key(project, knowledge_base, status as u8),
                    now - before,
                );
            }
        }
        if old.searchable != new.searchable {
            let files = i64::from(new.searchable.is_some()) - i64::from(old.searchable.is_some());
            let bytes = new.searchable_bytes - old.searchable_bytes;
            self.bulk.add_to_counter(
                counter_key(project, knowledge_base, SEARCHABLE_FILES_COUNTER_ID),
                files,
            );
            self.bulk.add_to_counter(
                counter_key(project, knowledge_base, SEARCHABLE_BYTES_COUNTER_ID),
                bytes,
            );
            self.log_change(
                project,
                knowledge_base,
                file,
                old.searchable,
                new.searchable,
            );
        }
    }

    fn stored_file_summary(
        &self,
        project: &ProjectId,
        knowledge_base: ItemId,
        file: ItemId,
    ) -> KnowledgeFileTotals {
        let value = self.bulk.value(
            &item_key(
                SecondaryIndexKind::KnowledgeBaseFiles,
                project,
                knowledge_base,
            )
            .id(file.0.0),
        );
        value
            .map(|value| KnowledgeFileTotals::from_value(&value))
            .unwrap_or_default()
    }

    /// Of several originals, searches use the first one that is completed.
    fn summarize_file(
        &self,
        project: &ProjectId,
        knowledge_base: ItemId,
        file: ItemId,
    ) -> KnowledgeFileTotals {
        let mut summary = KnowledgeFileTotals::default();
        if !self.is_item_complete(project, file) {
            return summary;
        }
        let entries = self
            .bulk
            .entries(originals_prefix(project, knowledge_base, file).prefix_range());
        let all_originals = entries.filter_map(|entry| self.complete_item(project, last_id(entry)));
        let current = Vec::from_iter(all_originals.filter(|original| !self.is_retired(original)));
        let is_withdrawn = self.is_withdrawn(&current);
        for original in current {
            let document = self.current_document(&original);
            let result = self.result_or_failure(&document);
            let status = DocumentStatus::of(result.as_ref());
            summary.status_counts[status as usize] += 1;
            if let (DocumentStatus::Completed, Some(passages), None) =
                (status, result, summary.searchable)
                && !is_withdrawn
            {
                let searchable = SearchableFile {
                    document,
                    passages,
                    attributes: self.newest_attributes(&original),
                };
                summary.searchable = Some([searchable.id(), searchable.passages.id]);
                summary.searchable_bytes = searchable.passages.bytes as i64;
            }
        }
        summary
    }
}

fn xor_ids(one: ItemId, other: ItemId) -> ItemId {
    item_id(one.0.0 ^ other.0.0)
}

fn originals_prefix(project: &ProjectId, knowledge_base: ItemId, file: ItemId) -> EncodedTableKey {
    item_key(
        SecondaryIndexKind::OriginalDocuments,
        project,
        knowledge_base,
    )
    .id(file.0.0)
}

fn status_prefix(
    project: &ProjectId,
    knowledge_base: ItemId,
    status: DocumentStatus,
) -> EncodedTableKey {
    item_key(
        SecondaryIndexKind::KnowledgeBaseFilesByStatus,
        project,
        knowledge_base,
    )
    .bytes(&[status as u8])
}

fn counter_key(project: &ProjectId, knowledge_base: ItemId, counter: u8) -> EncodedTableKey {
    item_key(
        SecondaryIndexKind::KnowledgeBaseCounters,
        project,
        knowledge_base,
    )
    .bytes(&[counter])
}
