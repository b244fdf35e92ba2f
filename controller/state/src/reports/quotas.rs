//! How much of each quota is used in its current day or month.

use izar_common::id::{ApiKeyId, ProjectId, TenantId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ReplicatedState;
use crate::access::keys::ApiKeyStatus;
use crate::base::names::{QuotaAccountId, QuotaUnit};
use crate::calendar::ZonedDayCache;

/// One quota of a tenant, a project or a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct QuotaUsage {
    #[serde(default)]
    pub tenant: Option<TenantId>,
    /// Null for the budget that all projects of the tenant share.
    pub project: Option<ProjectId>,
    /// Null for the quota that all keys of the project share.
    pub key: Option<ApiKeyId>,
    /// `calls` or `tokens`.
    pub unit: String,
    /// `day` or `month`.
    #[serde(default = "daily")]
    pub period: String,
    /// At both sites, including what running requests have reserved.
    pub used: u64,
    pub limit: u64,
    /// When the period ends in the tenant's time zone, in Unix milliseconds.
    pub resets_ms: u64,
}

/// The quotas of all tenants, then those of all projects, and then those of all active keys.
pub fn list_quotas(
    state: &ReplicatedState,
    calendar: &ZonedDayCache,
    now_ms: u64,
) -> Vec<QuotaUsage> {
    let config = &state.config;
    let has_budget = |account: QuotaAccountId| config.monthly_budgets.contains_key(&account);
    let tenants = config.tenants.keys();
    let tenants = tenants
        .filter(|&id| {
            has_budget(QuotaAccountId::Tenant(id.clone())) && !config.is_tenant_removed(id)
        })
        .map(|id| (id, None, None));
    let projects = config.projects.values().filter(|project| {
        let account = QuotaAccountId::Project(project.id.clone(), project.tenant.clone());
        (project.policy.has_quota() || has_budget(account))
            && !config.is_project_removed(&project.id)
    });
    let projects = projects.map(|project| (&project.tenant, Some(&project.id), None));
    let keys = config.keys.values();
    let keys = keys
        .filter(|key| key.policy.has_quota() && key.status == ApiKeyStatus::Active)
        .map(|key| (&key.tenant, Some(&key.project), Some(&key.id)));

    let mut quotas = Vec::new();
    for (tenant, project, key) in tenants.chain(projects).chain(keys) {
        let Some(tenant) = config.tenants.get(tenant) else {
            continue;
        };
        let today = calendar.today(&tenant.time_zone, now_ms);
        let account = match (key, project) {
            (Some(key), _) => QuotaAccountId::Key(key.clone()),
            (None, Some(project)) => QuotaAccountId::Project(project.clone(), tenant.id.clone()),
            (None, None) => QuotaAccountId::Tenant(tenant.id.clone()),
        };
        for unit in QuotaUnit::ALL {
            let balance = state.quota_balance(&account, unit, today.day);
            quotas.extend(balance.map(|balance| {
                QuotaUsage {
                    tenant: Some(tenant.id.clone()),
                    project: project.cloned(),
                    key: key.cloned(),
                    unit: if unit.counts_tokens() {
                        "tokens"
                    } else {
                        "calls"
                    }
                    .to_owned(),
                    period: if unit.is_monthly() { "month" } else { "day" }.to_owned(),
                    used: balance.taken(),
                    limit: balance.limit,
                    resets_ms: today.reset_ms(unit),
                }
            }));
        }
    }
    quotas
}

/// Controllers of version 0.5.0 name no period.
fn daily() -> String {
    "day".to_owned()
}
