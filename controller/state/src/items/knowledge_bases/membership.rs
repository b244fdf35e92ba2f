//! Whether a file is or was in a knowledge base.
//!
//! A document is erased with its knowledge base, but its file stays. So the file also gets a
//! [`ItemKind::KnowledgeBaseMark`], which only the file owns. Like any item, the mark goes to the other site and into
//! backups. Documents from before feature level 5 have none until the leader adds it.

use izar_common::id::{ItemId, ProjectId};

use crate::ReplicatedState;
use crate::items::{ItemKind, ItemKindDiscriminant, PaginationWindow, ProjectItem};

/// The most documents of a knowledge base that are read before its removal, which must stay quick.
const MAX_DOCUMENTS_READ_BEFORE_REMOVAL: usize = 256;

/// How a file relates to the knowledge bases of its project.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KnowledgeBaseMembership {
    Never,
    /// A knowledge base has it, even if it is withdrawn or an earlier version.
    Current,
    Former,
}

impl ReplicatedState {
    pub fn knowledge_base_membership(&self, file: &ProjectItem) -> KnowledgeBaseMembership {
        let mut documents = self.owned_items(file, ItemKindDiscriminant::Document);
        if documents.next().is_some() {
            KnowledgeBaseMembership::Current
        } else if self.has_knowledge_base_mark(&file.project, file.id)
            // The document is being erased, or its knowledge base has not arrived from the other site.
            || self.owns_any(&file.project, file.id, ItemKindDiscriminant::Document)
        {
            KnowledgeBaseMembership::Former
        } else {
            KnowledgeBaseMembership::Never
        }
    }

    pub fn has_knowledge_base_mark(&self, project: &ProjectId, file: ItemId) -> bool {
        self.owns_any(project, file, ItemKindDiscriminant::KnowledgeBaseMark)
    }

    /// The files in the next page of a project's files that have a document but no mark. `None` after the last page.
    pub fn next_unmarked_files(
        &self,
        project: &ProjectId,
        window: &mut PaginationWindow,
    ) -> Option<Vec<ItemId>> {
        let mut files = self.item_page(project, ItemKindDiscriminant::File, window);
        if !window.advance(&files) {
            return None;
        }
        files.retain(|file| {
            self.owns_any(project, *file, ItemKindDiscriminant::Document)
                && !self.has_knowledge_base_mark(project, *file)
        });
        Some(files)
    }

    /// The files without a mark that would stay behind if an item were removed. Of a large knowledge base, only the
    /// oldest are found.
    pub fn unmarked_files_left_by(&self, project: &ProjectId, id: ItemId) -> Vec<ItemId> {
        let Some(item) = self.item(project, id) else {
            return Vec::new();
        };
        let documents: Vec<ProjectItem> = match item.kind {
            ItemKind::Store => self
                .owned_items(&item, ItemKindDiscriminant::Document)
                .take(MAX_DOCUMENTS_READ_BEFORE_REMOVAL)
                .collect(),
            ItemKind::Document => [self.earlier_versions(&item), vec![item]].concat(),
            ItemKind::File { .. } => self.earlier_versions(&item),
            _ => Vec::new(),
        };
        documents
            .iter()
            .filter_map(|document| document.owners.get(1).copied())
            .filter(|file| !self.has_knowledge_base_mark(project, *file))
            .collect()
    }

    /// Hidden items count too.
    fn owns_any(&self, project: &ProjectId, owner: ItemId, category: ItemKindDiscriminant) -> bool {
        self.owned_ids_in_category(project, owner, category)
            .next()
            .is_some()
    }
}
