//! What `izar-migration` needs from inside the state. A running controller never calls this.

use izar_common::clock::Hlc;

use crate::base::journal::ApplyJournal;
use crate::base::names::SettingId;
use crate::base::trail;
use crate::command::Command;
use crate::turns::ControllerIncarnation;
use crate::{ReplicatedConfig, ReplicatedState};

impl ReplicatedState {
    /// The rows of the configuration, without what a snapshot computes from them.
    pub fn config_rows(&self) -> &ReplicatedConfig {
        &self.config
    }

    /// Applies one command of the entry at `index`, and returns its audit records.
    pub fn replay(
        &mut self,
        index: u64,
        at: Hlc,
        proposer: &ControllerIncarnation,
        command: &Command,
    ) -> trail::AuditFrameBuffer {
        let mut journal = ApplyJournal::new(index, at, self.head.latest_change_time);
        // A log also holds the commands that were rejected.
        let _ = self.dispatch(&mut journal, proposer, command);
        journal.output.audit
    }

    /// Gives every setting a version. A second site receives only settings that have one.
    pub fn assign_setting_versions(&mut self) {
        let config = &self.config;
        let mut settings = Vec::new();
        settings.extend(config.tenants.keys().cloned().map(SettingId::Tenant));
        settings.extend(config.projects.keys().cloned().map(SettingId::Project));
        settings.extend(config.keys.keys().cloned().map(SettingId::Key));
        settings.extend(config.models.keys().copied().map(SettingId::Model));
        settings.extend(
            config
                .deployments
                .keys()
                .cloned()
                .map(SettingId::Deployment),
        );
        settings.extend(config.aliases.keys().cloned().map(SettingId::Alias));

        let mut journal = ApplyJournal::new(
            self.applied_index,
            self.head.latest_change_time,
            self.head.latest_change_time,
        );
        for setting in settings {
            self.record_setting_change(&mut journal, setting);
        }
    }
}
