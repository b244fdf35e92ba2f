//! What `izar-migration` needs from inside the state. A running controller never calls this.

use izar_common::clock::Hlc;

use crate::base::journal::Step;
use crate::base::names::Subject;
use crate::base::trail;
use crate::command::Command;
use crate::turns::Origin;
use crate::{Config, State};

impl State {
    /// The rows of the configuration, without what a snapshot computes from them.
    pub fn config_rows(&self) -> &Config {
        &self.config
    }

    /// Applies one command of the entry at `index`, and returns its audit records.
    pub fn replay(
        &mut self,
        index: u64,
        at: Hlc,
        proposer: &Origin,
        command: &Command,
    ) -> trail::Frames {
        let mut step = Step::new(index, at, self.head.latest);
        // A log also holds the commands that were rejected.
        let _ = self.dispatch(&mut step, proposer, command);
        step.applied.audit
    }

    /// Gives every setting a version. A second site receives only settings that have one.
    pub fn version_settings(&mut self) {
        let config = &self.config;
        let mut subjects = Vec::new();
        subjects.extend(config.tenants.keys().cloned().map(Subject::Tenant));
        subjects.extend(config.projects.keys().cloned().map(Subject::Project));
        subjects.extend(config.keys.keys().cloned().map(Subject::Key));
        subjects.extend(config.models.keys().copied().map(Subject::Model));
        subjects.extend(config.deployments.keys().cloned().map(Subject::Deployment));
        subjects.extend(config.aliases.keys().cloned().map(Subject::Alias));

        let mut step = Step::new(self.applied, self.head.latest, self.head.latest);
        for subject in subjects {
            self.decide(&mut step, subject);
        }
    }
}
