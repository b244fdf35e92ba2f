//! Decides whether a caller may read an uploaded file. Every route that reads one by its id asks here.
//!
//! A search shows the ids of its files, but only their masked passages. The originals also have comments and withdrawn
//! text, so the id alone must not open them, not even after the file has left its knowledge base.

use izar_state::access::policy::ApiOperationScope;
use izar_state::items::ProjectItem;
use izar_state::items::knowledge_bases::KnowledgeBaseMembership;

use crate::auth::ApiCaller;
use crate::error::Error;
use crate::items::{FILE_ID_PREFIX, ProjectItemStore};

/// What a caller wants of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileUse {
    /// The file itself, or its name and size.
    Download,
    /// The file as a part of a message, or as the input of a batch or a knowledge base.
    Input,
    /// The file as the data of a tuning job.
    Training,
}

impl ProjectItemStore {
    /// Checks that a caller may read a file of its project. The route has already checked its own scope.
    pub fn check_file_access(
        &self,
        caller: &ApiCaller,
        file: &ProjectItem,
        file_use: FileUse,
    ) -> Result<(), Error> {
        let membership = self.knowledge_base_membership(file);
        let scopes = sufficient_scopes(membership, file_use);
        if scopes.iter().any(|scope| caller.is_allowed(*scope)) {
            return Ok(());
        }
        let id = format!("{FILE_ID_PREFIX}{}", file.id);
        Err(match file_use {
            // A key that may download only documents does not learn which other files exist.
            FileUse::Download => Error::UnknownItem { id },
            FileUse::Input if matches!(membership, KnowledgeBaseMembership::Never) => {
                Error::OutOfScope {
                    what: format!("the operation `chat` or `files`, which reading {id} needs"),
                }
            }
            FileUse::Input | FileUse::Training => Error::OutOfScope {
                what: format!(
                    "the operation `documents`, which {id} needs because it is or was in a knowledge base"
                ),
            },
        })
    }
}

/// A caller needs one of these. The scope `files` includes `documents`.
fn sufficient_scopes(
    membership: KnowledgeBaseMembership,
    file_use: FileUse,
) -> &'static [ApiOperationScope] {
    use ApiOperationScope::{Chat, Documents, Files, Tuning};
    use KnowledgeBaseMembership::{Current, Former, Never};
    match (membership, file_use) {
        (Current, _) | (Former, FileUse::Input | FileUse::Training) => &[Documents],
        (Never | Former, FileUse::Download) => &[Files],
        // `/tokenize` shows a file's text, and its own scope is only `models`.
        (Never, FileUse::Input) => &[Chat, Files],
        (Never, FileUse::Training) => &[Tuning],
    }
}
