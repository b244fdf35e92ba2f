//! Computes the configuration that agents and gateways follow, from the rows of several subjects.

use std::collections::BTreeMap;

use izar_common::id::DeploymentId;

use crate::access::keys::ApiKeyStatus;
use crate::access::tenants::Project;
use crate::deployments::Deployment;
use crate::{ReplicatedConfig, ReplicatedState};

impl ReplicatedConfig {
    /// The first kind of shared setting in which the rows of two sites differ. The simulations check this, because
    /// digests only compare what was marked as shared.
    pub fn first_shared_difference(&self, other: &Self) -> Option<&'static str> {
        // There is no `..`, so a new setting does not compile until it is classified here.
        let Self {
            tenants,
            projects,
            removals,
            monthly_budgets,
            filters,
            external_services,
            legal_holds,
            text_keys,
            keys,
            models,
            deployments,
            options,
            aliases,
            routes,
            safeguards,
            // Each site has its own.
            asleep: _,
            scaled: _,
            rollouts: _,
            cordon_states: _,
            gpus: _,
            repairs: _,
            revoked: _,
            master_keys: _,
            plan: _,
            members: _,
            unserved_deployments: _,
            reverted_deployments: _,
            is_catching_up: _,
            admission: _,
            rolling_deployments: _,
            applied: _,
            life_number: _,
        } = self;
        let kinds = [
            ("tenants", *tenants == other.tenants),
            ("projects", *projects == other.projects),
            ("removals", *removals == other.removals),
            ("budgets", *monthly_budgets == other.monthly_budgets),
            ("filters", *filters == other.filters),
            ("controls", *external_services == other.external_services),
            ("holds", *legal_holds == other.legal_holds),
            ("text_keys", *text_keys == other.text_keys),
            ("keys", *keys == other.keys),
            ("models", *models == other.models),
            ("deployments", *deployments == other.deployments),
            ("options", *options == other.options),
            ("aliases", *aliases == other.aliases),
            ("routes", *routes == other.routes),
            ("safeguards", *safeguards == other.safeguards),
        ];
        kinds
            .into_iter()
            .find_map(|(kind, is_equal)| (!is_equal).then_some(kind))
    }
}

impl ReplicatedState {
    /// Copies the configuration for its readers.
    pub fn config_snapshot(&self) -> ReplicatedConfig {
        let is_served = |(_, deployment): &(DeploymentId, Deployment)| {
            let sites = &deployment.constraints.sites;
            (sites.is_empty() || sites.contains(self.site()))
                && self.config.models.contains_key(&deployment.revision)
        };
        let (deployments, unserved_deployments): (BTreeMap<_, _>, _) = self
            .config
            .deployments
            .clone()
            .into_iter()
            .partition(is_served);
        let mut aliases = self.config.aliases.clone();
        aliases.retain(|alias, to| {
            deployments.contains_key(to)
                && !self.config.deployments.contains_key(alias)
                && !self.config.routes.contains_key(alias)
        });
        let mut routes = self.config.routes.clone();
        routes.retain(|name, _| !self.config.deployments.contains_key(name));

        let mut snapshot = ReplicatedConfig {
            deployments,
            unserved_deployments,
            aliases,
            routes,
            is_catching_up: self.is_catching_up(),
            admission: self.site_admission(),
            applied: self.head.config_index,
            life_number: self.head.life_number,
            ..self.config.clone()
        };
        snapshot.revert_failed_changes();
        snapshot.rolling_deployments = snapshot.rolling_deployments();
        snapshot
    }

    /// Describes the rows that have no effect, because of changes at the other site or rows still in flight.
    pub fn dangling_references(&self) -> impl Iterator<Item = String> {
        let config = &self.config;
        let projects = config
            .projects
            .values()
            .filter(|project| !config.tenants.contains_key(&project.tenant));
        let keys = config
            .keys
            .values()
            .filter(|key| key.status == ApiKeyStatus::Active && config.project_of(key).is_none());
        let deployments = config.deployments.values().filter(|deployment| {
            deployment
                .revisions()
                .any(|revision| !config.models.contains_key(&revision))
        });
        let aliases = config
            .aliases
            .iter()
            .filter(|(_, to)| !config.deployments.contains_key(*to));
        let hidden = config
            .aliases
            .keys()
            .filter(|alias| config.deployments.contains_key(*alias));

        projects
            .map(|Project { id, tenant, .. }| format!("project {id}: tenant {tenant} is missing"))
            .chain(keys.map(|key| {
                format!(
                    "key {}: tenant {} has no project {}",
                    key.id, key.tenant, key.project
                )
            }))
            .chain(
                deployments
                    .map(|Deployment { id, .. }| format!("deployment {id}: its model is missing")),
            )
            .chain(aliases.map(|(alias, to)| format!("alias {alias}: deployment {to} is missing")))
            .chain(hidden.map(|alias| format!("alias {alias}: a deployment has the same name")))
            .chain(self.dangling_routes())
            .chain(self.removed_but_served_deployments().map(|id| {
                format!("deployment {id}: it was removed, but stays while a route or an alias leads to it")
            }))
    }

    fn dangling_routes(&self) -> Vec<String> {
        let config = &self.config;
        let mut problems = Vec::new();
        for (name, route) in &config.routes {
            if config.deployments.contains_key(name) {
                problems.push(format!("route {name}: a deployment has the same name"));
            }
            if config.aliases.contains_key(name) {
                problems.push(format!("alias {name}: a route has the same name"));
            }
            let missing = route
                .deployments()
                .filter(|id| !config.deployments.contains_key(*id));
            problems.extend(missing.map(|id| format!("route {name}: deployment {id} is missing")));
        }
        problems
    }
}
