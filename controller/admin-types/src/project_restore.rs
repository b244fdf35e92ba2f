//! `/v1/projects/{name}/restore`: the deleted items that a backup has of a project, and what becomes of each.

use izar_common::id::Hash;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Which items to restore. Each entry is an id, a name, or one of `files`, `knowledge-bases` and `adapters`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ItemSelection {
    /// Empty means all.
    pub only: Vec<String>,
    pub except: Vec<String>,
}

/// The items that a backup has, and the project no longer has under their ids.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ProjectRestoreReport {
    /// The backup's file name.
    pub backup: String,
    pub taken_ms: u64,
    pub items: Vec<DeletedItem>,
    /// Identifies the items that would be restored. A restore that names it restores no others.
    pub listing: Hash,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DeletedItem {
    pub kind: DeletedItemKind,
    /// As the API shows it. That of a document is `KNOWLEDGE_BASE/FILE`.
    pub id: String,
    pub name: Option<String>,
    pub deletion: Option<ItemDeletion>,
    pub outcome: ItemRestoreOutcome,
    pub new_id: Option<String>,
    /// What is missing, if the outcome is `lacking`.
    pub lack: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DeletedItemKind {
    File,
    KnowledgeBase,
    /// A file's place in a knowledge base. It is listed only if no other entry explains what becomes of it.
    Document,
    Adapter,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ItemDeletion {
    pub at_ms: u64,
    /// Whether the whole project was erased.
    pub with_project: bool,
    /// The API key or the administrator, if the audit trail names one.
    pub by: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ItemRestoreOutcome {
    /// Only in a listing.
    Restorable,
    Restored,
    /// The project has it under `new_id`.
    Exists,
    /// It was restored before, and that copy was deleted too.
    DeletedAgain,
    Expired,
    LeftOut,
    /// It needs an item that is not restored: its file, its knowledge base or its newer version.
    Dependent,
    /// No deletion is known, so the other site may still have it.
    NotDeleted,
    /// The backup lacks a part of it.
    Lacking,
}

impl DeletedItemKind {
    /// The entry of an [`ItemSelection`] that stands for all items of this kind.
    pub fn selection_word(self) -> Option<&'static str> {
        match self {
            Self::File => Some("files"),
            Self::KnowledgeBase => Some("knowledge-bases"),
            Self::Adapter => Some("adapters"),
            Self::Document => None,
        }
    }
}

impl ProjectRestoreReport {
    pub fn with_outcome(&self, outcome: ItemRestoreOutcome) -> impl Iterator<Item = &DeletedItem> {
        self.items
            .iter()
            .filter(move |item| item.outcome == outcome)
    }
}
