//! The word lists of projects. `crate::filter` reads and applies them.

use std::sync::Arc;

use izar_common::blob;
use izar_common::id::{Hash, ProjectId};
use izar_common::wire::WireMessage;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::base::journal::ApplyJournal;
use crate::base::rejection::{CommandRejection, check_capacity};
use crate::base::rows::{self, ReplicatedRow};
use crate::{AuditEvent, ReplicatedState};

/// Word lists per site. Each takes up to 512 KiB in the state, and a few megabytes once it is used.
const MAX_WORD_LISTS: usize = 256;

/// A project's word list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProjectWordList {
    pub project: ProjectId,
    /// The SHA-256 of the text.
    pub version: Hash,
    /// The file that the operator wrote. The controller that took it has checked it.
    pub text: Arc<str>,
}

impl ProjectWordList {
    pub fn new(project: ProjectId, text: &str) -> Self {
        Self {
            project,
            version: blob::hash(text.as_bytes()),
            text: text.into(),
        }
    }
}

impl ReplicatedState {
    /// Sets or replaces a project's word list.
    pub(crate) fn put_filter(
        &mut self,
        journal: &mut ApplyJournal,
        filter: &ProjectWordList,
    ) -> Result<(), CommandRejection> {
        if !self.config.projects.contains_key(&filter.project) {
            return Err(CommandRejection::UnknownProject(filter.project.to_string()));
        }
        let filters = &mut self.config.filters;
        match filters.get(&filter.project) {
            Some(same) if same == filter => return Ok(()),
            Some(_) => {}
            None => check_capacity(filters.len(), MAX_WORD_LISTS, "word lists")?,
        }
        journal.save(filter);
        filters.insert(filter.project.clone(), filter.clone());
        let filter = filter.clone();
        self.audit(journal, AuditEvent::FilterSet { filter });
        Ok(())
    }

    pub(crate) fn remove_filter(
        &mut self,
        journal: &mut ApplyJournal,
        project: &ProjectId,
    ) -> Result<(), CommandRejection> {
        let removed = self.config.filters.remove(project);
        journal.delete(&removed.ok_or_else(|| CommandRejection::UnknownFilter(project.clone()))?);
        let project = project.clone();
        self.audit(journal, AuditEvent::FilterRemoved { project });
        Ok(())
    }
}

impl WireMessage for ProjectWordList {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 30;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for ProjectWordList {
    fn id(&self) -> impl AsRef<[u8]> {
        self.project.as_str()
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state.config.filters.values().for_each(visit);
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.config.filters.insert(self.project.clone(), self);
        Ok(())
    }
}
