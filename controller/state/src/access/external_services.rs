//! The external services that see a project's texts: its guard, and the hosted providers that it may use.
//!
//! Only their names are replicated. Addresses and secrets are in each controller's settings. Every permission has its
//! own `SettingId`, so that granting one at a site cannot undo the withdrawal of another at its partner.

use std::collections::BTreeMap;

use izar_common::id::ProjectId;
use izar_common::wire::{Extensible, WireMessage, level};
use serde::{Deserialize, Serialize};

use crate::base::journal::ApplyJournal;
use crate::base::rejection::CommandRejection;
use crate::base::rows::{self, ReplicatedRow};
use crate::{ReplicatedConfig, ReplicatedState};

/// The guards and provider permissions of all projects.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GuardAndProviderRules {
    pub guards: BTreeMap<ProjectId, Extensible<ProjectGuardRule>>,
    pub providers: BTreeMap<(ProjectId, String), Extensible<ProviderAccess>>,
}

/// The guard service that checks a project's texts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectGuardRule {
    /// The service's name in the controllers' settings.
    pub service: String,
    pub checks_answers: bool,
    /// Whether requests pass while the service returns no verdict.
    pub fails_open: bool,
}

/// A project's permission to send messages to a hosted provider.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProviderAccess {
    /// Whether the project may also send passages of knowledge bases, stored history, images and attachments.
    pub documents: bool,
    /// `Some(true)` if the provider may read the personal numbers that the project's word list lets through. Otherwise
    /// it gets placeholders.
    pub real_numbers: Option<bool>,
}

impl ProviderAccess {
    pub fn hides_numbers(&self) -> bool {
        self.real_numbers != Some(true)
    }

    /// The feature level that a reader needs.
    pub fn level(&self) -> u16 {
        match self.real_numbers {
            Some(_) => level::FEATURE_LEVEL_6,
            None => level::FEATURE_LEVEL_5,
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) enum GuardOrProviderRow {
    Guard(ProjectId, Extensible<ProjectGuardRule>),
    Access(ProjectId, String, Extensible<ProviderAccess>),
}

impl ReplicatedConfig {
    pub fn guard_of(&self, project: &ProjectId) -> Option<&ProjectGuardRule> {
        self.external_services
            .guards
            .get(project)
            .map(|guard| &guard.0)
    }

    pub fn provider_access_of(
        &self,
        project: &ProjectId,
        provider: &str,
    ) -> Option<&ProviderAccess> {
        let id = (project.clone(), provider.to_owned());
        self.external_services
            .providers
            .get(&id)
            .map(|access| &access.0)
    }

    /// Whether any provider of a project gets placeholders for its personal numbers.
    pub fn hides_numbers_from_a_provider(&self, project: &ProjectId) -> bool {
        let first = (project.clone(), String::new());
        let permissions = self.external_services.providers.range(first..);
        permissions
            .take_while(|((owner, _), _)| owner == project)
            .any(|(_, access)| access.hides_numbers())
    }

    /// Returns the rules, for a command that changes those of `project`. Fails if there is no such project.
    pub(crate) fn external_services_mut(
        &mut self,
        project: &ProjectId,
    ) -> Result<&mut GuardAndProviderRules, CommandRejection> {
        if self.projects.contains_key(project) {
            Ok(&mut self.external_services)
        } else {
            Err(CommandRejection::UnknownProject(project.to_string()))
        }
    }
}

impl GuardAndProviderRules {
    pub(crate) fn store_guard(
        &mut self,
        journal: &mut ApplyJournal,
        project: ProjectId,
        new: Option<Extensible<ProjectGuardRule>>,
    ) {
        if let Some(new) = new {
            self.guards.insert(project.clone(), new.clone());
            journal.save(&GuardOrProviderRow::Guard(project, new));
        } else if let Some(old) = self.guards.remove(&project) {
            journal.delete(&GuardOrProviderRow::Guard(project, old));
        }
    }

    pub(crate) fn store_provider_access(
        &mut self,
        journal: &mut ApplyJournal,
        project: ProjectId,
        provider: String,
        new: Option<Extensible<ProviderAccess>>,
    ) {
        let id = (project.clone(), provider.clone());
        if let Some(new) = new {
            self.providers.insert(id, new.clone());
            journal.save(&GuardOrProviderRow::Access(project, provider, new));
        } else if let Some(old) = self.providers.remove(&id) {
            journal.delete(&GuardOrProviderRow::Access(project, provider, old));
        }
    }
}

impl WireMessage for GuardOrProviderRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 50;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for GuardOrProviderRow {
    /// A space sorts before every character of a name, so ids have the order of the maps.
    fn id(&self) -> impl AsRef<[u8]> {
        match self {
            Self::Guard(project, _) => format!("guard {project}"),
            Self::Access(project, provider, _) => format!("provider {project} {provider}"),
        }
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        let GuardAndProviderRules { guards, providers } = state.config.external_services.clone();
        for (project, guard) in guards {
            visit(&Self::Guard(project, guard));
        }
        for ((project, provider), access) in providers {
            visit(&Self::Access(project, provider, access));
        }
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        let rules = &mut state.config.external_services;
        match self {
            Self::Guard(project, guard) => {
                rules.guards.insert(project, guard);
            }
            Self::Access(project, provider, access) => {
                rules.providers.insert((project, provider), access);
            }
        }
        Ok(())
    }
}
