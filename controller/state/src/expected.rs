//! What a handler has read before it proposes a change, so that `apply` can compare it at commit.
//!
//! Most commands replace a whole row. If that row was computed from an earlier one, the command would undo
//! whatever was committed in between. `Command::IfUnchanged` refuses it instead, and its handler starts again.

use izar_common::id::{DeploymentId, ItemId, KeyId, ProjectId, TenantId};
use izar_common::wire::Tagged;
use serde::{Deserialize, Serialize};

use crate::State;
use crate::access::policy::Policy;
use crate::access::tenants::{Project, Tenant};
use crate::base::names::Removal;
use crate::deployments::Deployment;
use crate::deployments::options::Options;
use crate::deployments::routes::Route;
use crate::items::{self, Item};

/// How often a handler attempts a change. Each failed attempt means that another change has succeeded, so this
/// many simultaneous changes to one row all succeed.
pub const ATTEMPTS: usize = 64;

/// A value that must still be the current one. `None` means that there was none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expected {
    Tenant(TenantId, Option<Box<Tenant>>),
    Project(ProjectId, Option<Box<Project>>),
    Policy(KeyId, Box<Policy>),
    Deployment(DeploymentId, Option<Box<Deployment>>),
    Options(DeploymentId, Tagged<Options>),
    /// An alias counts as a route with one target.
    Route(DeploymentId, Tagged<Route>),
    /// A tenant has no projects, or a project has neither active keys nor data.
    Empty(Removal),
    NoSafeguards,
    /// The item that has the label of a knowledge base.
    StoreSettings(items::Name, ItemId),
    /// The item that has the changed attributes of a document.
    Attributes(items::Name, Option<ItemId>),
    /// A knowledge base has no document of this file.
    NoDocument(items::Name, ItemId),
}

impl State {
    pub(crate) fn is_as_expected(&self, expected: &Expected) -> bool {
        let config = &self.config;
        match expected {
            Expected::Tenant(id, was) => config.tenants.get(id) == was.as_deref(),
            Expected::Project(id, was) => config.projects.get(id) == was.as_deref(),
            Expected::Policy(id, was) => config.keys.get(id).is_some_and(|key| key.policy == **was),
            Expected::Deployment(id, was) => config.deployments.get(id) == was.as_deref(),
            Expected::Options(id, was) => config.options_of(id) == *was,
            Expected::Route(name, was) => config.route_or_alias(name).as_ref() == Some(&was.0),
            Expected::Empty(Removal::Tenant(id)) => config.any_project_of(id).is_none(),
            Expected::Empty(Removal::Project(id)) => {
                let has_conversations = |project: &Project| self.erasable(&project.tenant, id) > 0;
                config.any_key_of(id).is_none()
                    && !self.has_items(id)
                    && !config.projects.get(id).is_some_and(has_conversations)
            }
            Expected::NoSafeguards => config.safeguards.is_none(),
            Expected::StoreSettings(store, was) => {
                self.is_gone_or(store, |store| self.store_settings(store).id == *was)
            }
            Expected::Attributes(document, was) => self.is_gone_or(document, |document| {
                self.newest_attributes(document).map(|item| item.id) == *was
            }),
            Expected::NoDocument(store, file) => {
                self.is_gone_or(store, |store| self.originals(store, *file).is_empty())
            }
        }
    }

    /// If an item was erased, the command itself must be refused, so that its text is purged from the log.
    fn is_gone_or(&self, (project, id): &items::Name, holds: impl FnOnce(&Item) -> bool) -> bool {
        self.item(project, *id).as_ref().is_none_or(holds)
    }
}
