//! Optimistic concurrency control: what a handler has read before it proposes a change, so that `apply` can compare it
//! at commit.
//!
//! Most commands replace a whole row. If that row was computed from an earlier one, the command would undo whatever was
//! committed in between. `Command::IfUnchanged` refuses it instead, and its handler retries.

use izar_common::id::{ApiKeyId, DeploymentId, ItemId, LegalHoldId, ProjectId, TenantId};
use izar_common::wire::Extensible;
use izar_common::wire::level::{FEATURE_LEVEL_5, FEATURE_LEVEL_6};
use serde::{Deserialize, Serialize};

use crate::ReplicatedState;
use crate::access::external_services::ProjectGuardRule;
use crate::access::policy::Policy;
use crate::access::tenants::{Project, Tenant};
use crate::audit::LegalHold;
use crate::base::names::RemovedTenantOrProjectId;
use crate::deployments::Deployment;
use crate::deployments::options::ServingOptions;
use crate::deployments::routes::ModelRoute;
use crate::items::{self, ProjectItem};

/// How often a handler attempts a change. Each failed attempt means that another change has succeeded, so this
/// many simultaneous changes to one row all succeed.
pub const MAX_ATTEMPTS_ON_CONFLICT: usize = 64;

/// A value that must still be the current one. `None` means that there was none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandPrecondition {
    Tenant(TenantId, Option<Box<Tenant>>),
    Project(ProjectId, Option<Box<Project>>),
    Policy(ApiKeyId, Box<Policy>),
    Deployment(DeploymentId, Option<Box<Deployment>>),
    Options(DeploymentId, Extensible<ServingOptions>),
    /// An alias counts as a route with one target.
    Route(DeploymentId, Extensible<ModelRoute>),
    /// A tenant has no projects, or a project has neither active keys nor data.
    Empty(RemovedTenantOrProjectId),
    NoSafeguards,
    /// The item that has the label of a knowledge base.
    StoreSettings(items::QualifiedItemId, ItemId),
    /// The item that has the changed attributes of a document.
    Attributes(items::QualifiedItemId, Option<ItemId>),
    /// A knowledge base has no document of this file.
    NoDocument(items::QualifiedItemId, ItemId),
    Guard(ProjectId, Option<Extensible<ProjectGuardRule>>),
    Hold(LegalHoldId, Option<LegalHold>),
}

impl CommandPrecondition {
    /// The feature level that a reader needs.
    pub fn level(&self) -> u16 {
        match self {
            Self::Guard(..) | Self::Hold(..) => FEATURE_LEVEL_6,
            _ => FEATURE_LEVEL_5,
        }
    }
}

impl ReplicatedState {
    pub(crate) fn is_precondition_met(&self, precondition: &CommandPrecondition) -> bool {
        let config = &self.config;
        match precondition {
            CommandPrecondition::Tenant(id, was) => config.tenants.get(id) == was.as_deref(),
            CommandPrecondition::Project(id, was) => config.projects.get(id) == was.as_deref(),
            CommandPrecondition::Policy(id, was) => {
                config.keys.get(id).is_some_and(|key| key.policy == **was)
            }
            CommandPrecondition::Deployment(id, was) => {
                config.deployments.get(id) == was.as_deref()
            }
            CommandPrecondition::Options(id, was) => config.options_of(id) == *was,
            CommandPrecondition::Route(name, was) => {
                config.route_or_alias(name).as_ref() == Some(&was.0)
            }
            CommandPrecondition::Empty(RemovedTenantOrProjectId::Tenant(id)) => {
                config.any_remaining_project(id).is_none()
            }
            CommandPrecondition::Empty(RemovedTenantOrProjectId::Project(id)) => {
                let has_conversations =
                    |project: &Project| self.count_erasable(&project.tenant, id) > 0;
                config.any_active_key(id).is_none()
                    && !self.has_items(id)
                    && !config.projects.get(id).is_some_and(has_conversations)
            }
            CommandPrecondition::NoSafeguards => config.safeguards.is_none(),
            CommandPrecondition::StoreSettings(store, was) => self
                .is_item_gone_or(store, |store| {
                    self.knowledge_base_settings(store).id == *was
                }),
            CommandPrecondition::Attributes(document, was) => self
                .is_item_gone_or(document, |document| {
                    self.newest_attributes(document).map(|item| item.id) == *was
                }),
            CommandPrecondition::NoDocument(store, file) => self.is_item_gone_or(store, |store| {
                self.original_documents(store, *file).is_empty()
            }),
            CommandPrecondition::Guard(id, was) => config.guard_of(id) == was.as_deref(),
            CommandPrecondition::Hold(id, was) => config.legal_holds.get(id) == was.as_ref(),
        }
    }

    /// Whether an item is gone or satisfies `predicate`. If the item was erased, the command itself must be refused, so
    /// that its text is purged from the log.
    fn is_item_gone_or(
        &self,
        (project, id): &items::QualifiedItemId,
        predicate: impl FnOnce(&ProjectItem) -> bool,
    ) -> bool {
        self.item(project, *id).as_ref().is_none_or(predicate)
    }
}
