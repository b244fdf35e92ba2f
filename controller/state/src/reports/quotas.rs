//! How much of each daily quota is used today.

use izar_common::id::{ApiKeyId, ProjectId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ReplicatedState;
use crate::access::keys::ApiKeyStatus;
use crate::base::names::{QuotaAccountId, QuotaUnit};
use crate::calendar::ZonedDayCache;

/// One daily quota of a project or of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DailyQuotaUsage {
    pub project: ProjectId,
    /// Null for the quota that all keys of the project share.
    pub key: Option<ApiKeyId>,
    /// `calls` or `tokens`.
    pub unit: String,
    /// At both sites, including what running requests have reserved.
    pub used: u64,
    pub limit: u64,
    /// When the tenant's day ends, in Unix milliseconds.
    pub resets_ms: u64,
}

/// The quotas of all projects, and then those of all active keys.
pub fn list_quotas(
    state: &ReplicatedState,
    calendar: &ZonedDayCache,
    now_ms: u64,
) -> Vec<DailyQuotaUsage> {
    let config = &state.config;
    let projects = config.projects.values();
    let projects = projects
        .filter(|project| project.policy.has_quota() && !config.is_project_removed(&project.id))
        .map(|project| (&project.tenant, &project.id, None, &project.policy));
    let keys = config.keys.values();
    let keys = keys
        .filter(|key| key.policy.has_quota() && key.status == ApiKeyStatus::Active)
        .map(|key| (&key.tenant, &key.project, Some(&key.id), &key.policy));

    let mut quotas = Vec::new();
    for (tenant, project, key, policy) in projects.chain(keys) {
        let Some(tenant) = config.tenants.get(tenant) else {
            continue;
        };
        let today = calendar.today(&tenant.time_zone, now_ms);
        let account = match key {
            Some(key) => QuotaAccountId::Key(key.clone()),
            None => QuotaAccountId::Project(project.clone(), tenant.id.clone()),
        };
        let spent = state.account_usage(&account, today.day);
        for (unit, unit_name) in [(QuotaUnit::Calls, "calls"), (QuotaUnit::Tokens, "tokens")] {
            quotas.extend(unit.daily_limit(policy).map(|limit| DailyQuotaUsage {
                project: project.clone(),
                key: key.cloned(),
                unit: unit_name.to_owned(),
                used: unit.amount_in(spent),
                limit,
                resets_ms: today.span_ms.end,
            }));
        }
    }
    quotas
}
