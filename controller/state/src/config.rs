//! Computes the configuration that agents and gateways follow, from the rows of several subjects.

use std::collections::BTreeMap;

use izar_common::id::DeploymentId;

use crate::access::keys::KeyStatus;
use crate::access::tenants::Project;
use crate::deployments::Deployment;
use crate::{Config, State};

impl Config {
    /// The first kind of shared setting in which the rows of two sites differ. The simulations ask this, because
    /// digests only compare what was marked as shared.
    pub fn shared_difference(&self, other: &Self) -> Option<&'static str> {
        // There is no `..`, so a new setting does not compile until it is sorted in here.
        let Self {
            tenants,
            projects,
            removals,
            filters,
            controls,
            holds,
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
            standings: _,
            gpus: _,
            repairs: _,
            revoked: _,
            master_keys: _,
            plan: _,
            members: _,
            elsewhere: _,
            reverted: _,
            is_catching_up: _,
            rolling: _,
            applied: _,
            incarnation: _,
        } = self;
        let kinds = [
            ("tenants", *tenants == other.tenants),
            ("projects", *projects == other.projects),
            ("removals", *removals == other.removals),
            ("filters", *filters == other.filters),
            ("controls", *controls == other.controls),
            ("holds", *holds == other.holds),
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

impl State {
    /// Copies the configuration for its readers.
    pub fn config_snapshot(&self) -> Config {
        let is_served = |(_, deployment): &(DeploymentId, Deployment)| {
            let sites = &deployment.constraints.sites;
            (sites.is_empty() || sites.contains(self.site()))
                && self.config.models.contains_key(&deployment.revision)
        };
        let (deployments, elsewhere): (BTreeMap<_, _>, _) = self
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

        let mut snapshot = Config {
            deployments,
            elsewhere,
            aliases,
            routes,
            is_catching_up: self.is_catching_up(),
            applied: self.head.config_index,
            incarnation: self.head.incarnation,
            ..self.config.clone()
        };
        snapshot.revert_failed_changes();
        snapshot.rolling = snapshot.rolling();
        snapshot
    }

    /// Describes the rows that have no effect, because of changes at the other site or rows still in flight.
    pub fn dangling(&self) -> impl Iterator<Item = String> {
        let config = &self.config;
        let projects = config
            .projects
            .values()
            .filter(|project| !config.tenants.contains_key(&project.tenant));
        let keys = config
            .keys
            .values()
            .filter(|key| key.status == KeyStatus::Active && config.project_of(key).is_none());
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
            .chain(self.kept_deployments().map(|id| {
                format!("deployment {id}: it was removed, but stays while a route or an alias leads to it")
            }))
    }

    fn dangling_routes(&self) -> Vec<String> {
        let (config, mut found) = (&self.config, Vec::new());
        for (name, route) in &config.routes {
            if config.deployments.contains_key(name) {
                found.push(format!("route {name}: a deployment has the same name"));
            }
            if config.aliases.contains_key(name) {
                found.push(format!("alias {name}: a route has the same name"));
            }
            let missing = route
                .deployments()
                .filter(|id| !config.deployments.contains_key(*id));
            found.extend(missing.map(|id| format!("route {name}: deployment {id} is missing")));
        }
        found
    }
}
