//! The change log of a knowledge base: the latest changes to what can be searched, which a search index follows.
//!
//! This log is local: it begins anew when the indexes are rebuilt, and `apply` decides nothing by it. A cursor has a
//! fingerprint of the knowledge base's contents, so one from another log is recognized.

use izar_common::blob;
use izar_common::id::{ItemId, ProjectId};
use izar_tables::SecondaryIndexKind;
use serde::{Deserialize, Serialize};

use super::{SEARCHABLE_FILES_COUNTER_ID, SearchableFile, counter_key};
use crate::ReplicatedState;
use crate::items::ProjectItem;
use crate::items::index::{item_id, item_key, pack, unpack};

/// A knowledge base keeps as many changes as it has searchable files, within these limits. A reader that has missed
/// more compares the whole list, which then costs less than applying what it missed.
const MIN_RETAINED_KNOWLEDGE_BASE_CHANGES: u64 = if cfg!(test) { 8 } else { 256 };
const MAX_RETAINED_KNOWLEDGE_BASE_CHANGES: u64 = 65_536;

/// A position in the change log of a knowledge base. The default stands for an empty knowledge base.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnowledgeBaseChangeCursor {
    /// The number of changes before it.
    pub sequence: u64,
    /// A fingerprint of all that was searchable then.
    pub sum: u64,
}

/// A change to what can be searched. A file's new document, or a change of its attributes, is a removal followed by an
/// addition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KnowledgeBaseChange {
    Added(Box<SearchableFile>),
    /// With its [`SearchableFile::id`].
    Removed {
        file: ItemId,
        id: ItemId,
    },
}

/// Which changes a log has. Each is an entry under the sequence of the cursor before it.
struct KnowledgeBaseChangeLogBounds {
    first: u64,
    end: KnowledgeBaseChangeCursor,
}

impl KnowledgeBaseChangeCursor {
    fn advance(&mut self, id: u128, passages: u128) {
        self.sequence += 1;
        self.sum ^= blob::hash(&pack([id, passages])).short();
    }
}

impl ReplicatedState {
    /// Up to `limit` changes after a cursor, and the cursor after them; `None` if it is not valid here.
    /// Additions of what is gone by now are left out.
    pub fn knowledge_base_changes(
        &self,
        knowledge_base: &ProjectItem,
        since: KnowledgeBaseChangeCursor,
        limit: usize,
    ) -> Option<(Vec<KnowledgeBaseChange>, KnowledgeBaseChangeCursor)> {
        let project = &knowledge_base.project;
        let end = self.change_log_cursor(knowledge_base);
        let mut changes = Vec::new();
        let mut cursor = since;
        for _ in 0..limit {
            if cursor == end {
                break;
            }
            let key = item_key(
                SecondaryIndexKind::KnowledgeBaseChanges,
                project,
                knowledge_base.id,
            )
            .number(cursor.sequence);
            let [sum, is_added, file, id, passages] = unpack(&self.bulk.value(&key)?);
            if sum != u128::from(cursor.sum) {
                return None;
            }
            cursor.advance(id, passages);
            if is_added == 0 {
                changes.push(KnowledgeBaseChange::Removed {
                    file: item_id(file),
                    id: item_id(id),
                });
            } else if let Some(added) = self.find_searchable(project, [id, passages].map(item_id)) {
                changes.push(KnowledgeBaseChange::Added(Box::new(added)));
            }
        }
        Some((changes, cursor))
    }

    pub(super) fn change_log_cursor(
        &self,
        knowledge_base: &ProjectItem,
    ) -> KnowledgeBaseChangeCursor {
        self.change_log_bounds(&knowledge_base.project, knowledge_base.id)
            .end
    }

    /// Logs that a file has another searchable document with its passages, or none.
    pub(super) fn log_change(
        &mut self,
        project: &ProjectId,
        knowledge_base: ItemId,
        file: ItemId,
        old: Option<[ItemId; 2]>,
        new: Option<[ItemId; 2]>,
    ) {
        let prefix = item_key(
            SecondaryIndexKind::KnowledgeBaseChanges,
            project,
            knowledge_base,
        );
        let KnowledgeBaseChangeLogBounds { mut first, mut end } =
            self.change_log_bounds(project, knowledge_base);
        for (is_added, ids) in [(0, old), (1, new)] {
            if let Some([id, passages]) = ids {
                let value = pack([end.sum.into(), is_added, file.0.0, id.0.0, passages.0.0]);
                self.bulk.set(prefix.clone().number(end.sequence), &value);
                end.advance(id.0.0, passages.0.0);
            }
        }

        let files = self.bulk.count(&counter_key(
            project,
            knowledge_base,
            SEARCHABLE_FILES_COUNTER_ID,
        ));
        while end.sequence - first
            > files.clamp(
                MIN_RETAINED_KNOWLEDGE_BASE_CHANGES,
                MAX_RETAINED_KNOWLEDGE_BASE_CHANGES,
            )
        {
            self.bulk.unset(prefix.clone().number(first));
            first += 1;
        }
        self.bulk.set(
            prefix,
            &pack([first, end.sequence, end.sum].map(u128::from)),
        );
        self.clear_unused_changes(project, knowledge_base);
    }

    /// Removes the log once the knowledge base and its files are gone. It has shrunk with them.
    pub(super) fn clear_unused_changes(&mut self, project: &ProjectId, knowledge_base: ItemId) {
        if self.is_item_complete(project, knowledge_base)
            || self.bulk.count(&counter_key(
                project,
                knowledge_base,
                SEARCHABLE_FILES_COUNTER_ID,
            )) > 0
        {
            return;
        }
        let prefix = item_key(
            SecondaryIndexKind::KnowledgeBaseChanges,
            project,
            knowledge_base,
        );
        let log = self.change_log_bounds(project, knowledge_base);
        for sequence in log.first..log.end.sequence {
            self.bulk.unset(prefix.clone().number(sequence));
        }
        self.bulk.unset(prefix);
    }

    fn change_log_bounds(
        &self,
        project: &ProjectId,
        knowledge_base: ItemId,
    ) -> KnowledgeBaseChangeLogBounds {
        let value = self.bulk.value(&item_key(
            SecondaryIndexKind::KnowledgeBaseChanges,
            project,
            knowledge_base,
        ));
        let numbers = value.map_or([0; 3], |value| unpack(&value));
        let [first, sequence, sum] = numbers.map(|number| number as u64);
        KnowledgeBaseChangeLogBounds {
            first,
            end: KnowledgeBaseChangeCursor { sequence, sum },
        }
    }
}
