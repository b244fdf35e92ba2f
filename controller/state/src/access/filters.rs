//! The word lists of projects. `crate::filter` reads and applies them.

use std::sync::Arc;

use izar_common::blob;
use izar_common::id::{Hash, ProjectId};
use izar_common::wire::{Wire, level};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::base::journal::Step;
use crate::base::rejection::{Rejection, check_room};
use crate::base::rows::{self, Replicated};
use crate::filter::{List, Verdict};
use crate::{Event, State};

/// Lists of a site. Each takes up to 512 KiB in the state, and a few megabytes once it is used.
const FILTER_LIMIT: usize = 256;

/// A project's word list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "state.filters.Filter")]
pub struct Filter {
    pub project: ProjectId,
    /// The SHA-256 of the text.
    pub version: Hash,
    /// The file that the operator wrote. The controller that took it has checked it.
    pub text: Arc<str>,
}

impl Filter {
    pub fn new(project: ProjectId, text: &str) -> Self {
        Self {
            project,
            version: blob::hash(text.as_bytes()),
            text: text.into(),
        }
    }

    /// The feature level that a controller needs to apply it.
    pub fn level(&self) -> u16 {
        if List::names_verdict(&self.text, Verdict::Pseudonymize) {
            return level::FOURTH;
        }
        match List::names_numbers(&self.text) {
            true => level::THIRD,
            false => level::FIRST,
        }
    }
}

impl State {
    /// Gives a project a list, or replaces its list.
    pub(crate) fn put_filter(&mut self, step: &mut Step, filter: &Filter) -> Result<(), Rejection> {
        if !self.config.projects.contains_key(&filter.project) {
            return Err(Rejection::UnknownProject(filter.project.to_string()));
        }
        let filters = &mut self.config.filters;
        match filters.get(&filter.project) {
            Some(same) if same == filter => return Ok(()),
            Some(_) => {}
            None => check_room(filters.len(), FILTER_LIMIT, "word lists")?,
        }
        step.save(filter);
        filters.insert(filter.project.clone(), filter.clone());
        let filter = filter.clone();
        self.audit(step, Event::FilterSet { filter });
        Ok(())
    }

    pub(crate) fn remove_filter(
        &mut self,
        step: &mut Step,
        project: &ProjectId,
    ) -> Result<(), Rejection> {
        let removed = self.config.filters.remove(project);
        step.delete(&removed.ok_or_else(|| Rejection::UnknownFilter(project.clone()))?);
        let project = project.clone();
        self.audit(step, Event::FilterRemoved { project });
        Ok(())
    }
}

impl Wire for Filter {
    const TYPE: u16 = rows::FIRST_TYPE + 30;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Filter {
    fn id(&self) -> impl AsRef<[u8]> {
        self.project.as_str()
    }

    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        state.config.filters.values().for_each(visit);
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.config.filters.insert(self.project.clone(), self);
        Ok(())
    }
}
