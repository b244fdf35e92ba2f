//! What the audit trail shows of keys, tenants and projects, before and after an administrator's
//! command. It is a stored format, and has no secrets.

use izar_common::id::{ApiKeyId, ProjectId, TenantId};
use izar_common::wire::Extensible;
use serde_json::{Value, json};

use super::keys::ApiKeyCredential;
use crate::ReplicatedConfig;
use crate::base::names::RemovedTenantOrProjectId;

impl ReplicatedConfig {
    pub(crate) fn describe_key(&self, id: &ApiKeyId) -> Value {
        let Some(key) = self.keys.get(id) else {
            return Value::Null;
        };
        let secret_count = match &key.credential {
            ApiKeyCredential::Bearer { .. } => 1,
            ApiKeyCredential::Pair { secrets } => secrets.len(),
        };
        json!({
            "id": id, "project": key.project, "status": key.status, "secrets": secret_count,
            "max_concurrent": key.max_concurrent, "policy": key.policy, "note": key.note, "roles": key.roles,
        })
    }

    pub(crate) fn describe_tenant(&self, id: &TenantId) -> Value {
        json!(self.tenants.get(id))
    }

    pub(crate) fn describe_project(&self, id: &ProjectId) -> Value {
        json!(self.projects.get(id))
    }

    pub(crate) fn describe_removal(&self, removal: &RemovedTenantOrProjectId) -> Value {
        json!({"removed": self.removals.contains(removal)})
    }

    pub(crate) fn describe_filter(&self, project: &ProjectId) -> Value {
        json!({"word_list": self.filters.get(project).map(|filter| filter.version)})
    }

    pub(crate) fn describe_guard(&self, project: &ProjectId) -> Value {
        json!({"guard": self.external_services.guards.get(project)})
    }

    pub(crate) fn describe_provider_access(&self, project: &ProjectId, provider: &str) -> Value {
        json!({"access": self.provider_access_of(project, provider).map(Extensible)})
    }

    pub(crate) fn describe_safeguards(&self) -> Value {
        json!(self.safeguards)
    }
}
