//! What the audit trail shows of models, deployments and agents, before and after an administrator's
//! command. It is a stored format, and has no secrets.

use izar_common::id::{DeploymentId, GpuId, Hash, NodeId};
use serde_json::{Value, json};

use crate::ReplicatedConfig;

impl ReplicatedConfig {
    pub(crate) fn describe_model(&self, revision: Hash) -> Value {
        let model = self.models.get(&revision);
        json!(model.map(|model| json!({"name": model.manifest.name, "revision": revision})))
    }

    pub(crate) fn describe_deployment(&self, id: &DeploymentId) -> Value {
        json!(self.deployments.get(id))
    }

    pub(crate) fn describe_options(&self, id: &DeploymentId) -> Value {
        json!(self.options_of(id))
    }

    pub(crate) fn describe_rollout(&self, id: &DeploymentId) -> Value {
        json!({"change_failed": self.failed_change(id).is_some()})
    }

    pub(crate) fn describe_alias(&self, alias: &DeploymentId) -> Value {
        json!(self.aliases.get(alias))
    }

    /// A route, or the alias that it replaces.
    pub(crate) fn describe_route(&self, name: &DeploymentId) -> Value {
        let route = self.routes.get(name);
        route.map_or_else(|| self.describe_alias(name), |route| json!(route))
    }

    pub(crate) fn describe_cordon_state(&self, agent: &NodeId) -> Value {
        json!(self.cordon_states.get(agent))
    }

    pub(crate) fn describe_gpu(&self, gpu: &GpuId) -> Value {
        json!(self.gpus.get(gpu))
    }
}
