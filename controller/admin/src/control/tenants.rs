//! Creates and changes tenants and projects.

use axum::Json;
use axum::extract::{Path, State};
use izar_admin_types::{TenantView, WithDisplayName};
use izar_cluster::kms;
use izar_common::chat::PriorityClass;
use izar_common::id::{ProjectId, TenantId};
use izar_state::access::caching::AnswerCacheMode;
use izar_state::access::policy::Policy;
use izar_state::access::tenants::{
    DEFAULT_TENANT_AND_PROJECT, DisplayNameOwner, MAX_REQUEST_DEADLINE_MS, MAX_TENANT_WEIGHT,
};
use izar_state::command::Command;
use izar_state::preconditions::CommandPrecondition;
use izar_state::sites::PartnerReplicationMode;
use izar_state::turns::usage::QuotaAccountId;
use izar_state::{Project, ReplicatedConfig, Tenant, calendar};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer};

use super::error::Error;
use super::policy::{self, AccessPolicyPatch};
use super::proposals::{UnreadJsonBody, check_range, read_json, retry_on_conflict};
use super::{ControlApi, ControlApiState};

/// The longest time that conversations can be kept: ten years.
const MAX_CONVERSATION_RETENTION_HOURS: u32 = 87_600;

// A patch: fields that are left out keep their values, whereas `Command::PutTenant` has the whole row. Errors about the
// body quote the name of this type.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PutTenant {
    /// A name for people, in any script, of up to 100 characters. An empty one removes it.
    display_name: Option<String>,
    weight: Option<u32>,
    time_zone: Option<String>,
    context_hours: Option<u32>,
    context_mib: Option<u32>,
    /// An absolute path, or `default` for the data directory.
    storage: Option<String>,
    replicated: Option<PartnerReplicationMode>,
    /// The label of a key in the KMS, or `none`.
    kms_key: Option<String>,
    /// Whether its projects share one prefix cache, and so can tell what the others have asked.
    share_prefix_cache: Option<bool>,
    /// Prompt and answer tokens in a calendar month, for all its projects together. Null lifts the limit.
    #[serde(default, deserialize_with = "given")]
    #[schemars(with = "Option<u64>")]
    tokens_per_month: BudgetChange,
}

/// Missing fields stay unchanged, or get their default in a new project.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PutProject {
    /// A name for people, in any script, of up to 100 characters. An empty one removes it.
    display_name: Option<String>,
    tenant: Option<TenantId>,
    class: Option<PriorityClass>,
    deadline_ms: Option<u32>,
    available: Option<bool>,
    replicated: Option<PartnerReplicationMode>,
    cache: Option<AnswerCacheMode>,
    audit_texts: Option<bool>,
    /// Prompt and answer tokens in a calendar month, for all its keys together. Null lifts the limit.
    #[serde(default, deserialize_with = "given")]
    #[schemars(with = "Option<u64>")]
    tokens_per_month: BudgetChange,
    #[serde(default)]
    #[schemars(with = "Policy")]
    policy: AccessPolicyPatch,
}

/// `None` leaves a budget as it is, and `Some(None)` lifts it.
type BudgetChange = Option<Option<u64>>;

pub async fn put_tenant(
    State(control): ControlApiState,
    Path(name): Path<String>,
    body: UnreadJsonBody<PutTenant>,
) -> Result<Json<TenantView>, Error> {
    let id = TenantId::new(&name).map_err(|e| Error::Invalid(format!("name: {e}")))?;
    let request = read_json(body).await?;
    control.check_replication_mode(request.replicated)?;
    let tenant = retry_on_conflict(|| change_tenant(&control, id.clone(), request.clone())).await?;
    log::info!(tenant:% = tenant.id, weight = tenant.weight; "tenant changed");
    Ok(Json(control.tenant_view(&tenant)))
}

async fn change_tenant(
    control: &ControlApi,
    id: TenantId,
    request: PutTenant,
) -> Result<Tenant, Error> {
    let old = control
        .linearizable_config()
        .await?
        .tenants
        .get(&id)
        .cloned();
    let preconditions = vec![CommandPrecondition::Tenant(
        id.clone(),
        old.clone().map(Box::new),
    )];
    let mut tenant = old.unwrap_or_else(|| Tenant::new(id));
    if let Some(weight) = request.weight {
        tenant.weight = check_range("weight", weight, 1, MAX_TENANT_WEIGHT)?;
    }
    if let Some(zone) = request.time_zone {
        let unknown = format!("time_zone: `{zone}` is unknown; use a name such as Asia/Shanghai");
        tenant.time_zone = calendar::canonical_zone_name(&zone).ok_or(Error::Invalid(unknown))?;
    }
    if let Some(hours) = request.context_hours {
        tenant.context_hours =
            check_range("context_hours", hours, 1, MAX_CONVERSATION_RETENTION_HOURS)?;
    }
    if let Some(mib) = request.context_mib {
        tenant.context_mib = mib;
    }
    if let Some(storage) = request.storage {
        tenant.storage = tokio::task::block_in_place(|| check_storage(storage))?;
    }
    if let Some(label) = request.kms_key {
        check_range(
            "the length of kms_key",
            label.len() as u32,
            1,
            kms::MAX_KMS_KEY_LABEL_BYTES as u32,
        )?;
        tenant.kms_key = (label != "none").then_some(label);
        if let Some(label) = &tenant.kms_key {
            control.deps.keyring.check_key(label).await?;
        }
    }
    tenant.replicated = request.replicated.unwrap_or(tenant.replicated);
    let owner = DisplayNameOwner::Tenant(tenant.id.clone());
    let display_name_command =
        control.display_name_command(owner, request.display_name.as_deref())?;
    control
        .propose_if_unchanged(preconditions, Command::PutTenant(tenant.clone()))
        .await?;
    if let Some(command) = display_name_command {
        control.propose(command).await?;
    }
    let account = QuotaAccountId::Tenant(tenant.id.clone());
    control
        .change_budget(account, request.tokens_per_month)
        .await?;
    if let Some(is_shared) = request.share_prefix_cache
        && is_shared != control.tenant_view(&tenant).share_prefix_cache
    {
        let tenant = tenant.id.clone();
        control
            .propose(Command::SharePrefixCache { tenant, is_shared })
            .await?;
    }
    Ok(tenant)
}

pub async fn put_project(
    State(control): ControlApiState,
    Path(name): Path<String>,
    body: UnreadJsonBody<PutProject>,
) -> Result<Json<WithDisplayName<Project>>, Error> {
    let id = ProjectId::new(&name).map_err(|e| Error::Invalid(format!("name: {e}")))?;
    let request = read_json(body).await?;
    control.check_replication_mode(request.replicated)?;
    let project = retry_on_conflict(|| change_project(&control, id.clone(), &request)).await?;
    log::info!(project:% = project.id; "project changed");
    Ok(Json(control.project_view(&project)))
}

async fn change_project(
    control: &ControlApi,
    id: ProjectId,
    request: &PutProject,
) -> Result<Project, Error> {
    let config = control.linearizable_config().await?;
    let old_project = config.projects.get(&id).cloned().map(Box::new);
    let preconditions = vec![CommandPrecondition::Project(id.clone(), old_project)];
    let project = build_project(id, request, &config)?;
    let owner = DisplayNameOwner::Project(project.id.clone(), project.tenant.clone());
    let display_name_command =
        control.display_name_command(owner, request.display_name.as_deref())?;
    control
        .propose_if_unchanged(preconditions, Command::PutProject(project.clone()))
        .await?;
    if let Some(command) = display_name_command {
        control.propose(command).await?;
    }
    let account = QuotaAccountId::Project(project.id.clone(), project.tenant.clone());
    control
        .change_budget(account, request.tokens_per_month)
        .await?;
    Ok(project)
}

impl ControlApi {
    pub(super) fn monthly_budget(&self, account: &QuotaAccountId) -> Option<u64> {
        let state = self.deps.raft.state();
        state.read(|state| state.config_rows().monthly_budgets.get(account).copied())
    }

    async fn change_budget(
        &self,
        account: QuotaAccountId,
        change: BudgetChange,
    ) -> Result<(), Error> {
        match change {
            Some(tokens) if tokens != self.monthly_budget(&account) => {
                self.propose(Command::SetMonthlyBudget { account, tokens })
                    .await
            }
            _ => Ok(()),
        }
    }
}

/// Tells a field that is null from one that is left out.
fn given<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BudgetChange, D::Error> {
    Option::deserialize(deserializer).map(Some)
}

fn check_storage(storage: String) -> Result<Option<String>, Error> {
    if storage == "default" {
        return Ok(None);
    }
    if !storage.starts_with('/') {
        return Err(Error::Invalid(
            "storage: use an absolute path, or `default`".into(),
        ));
    }
    izar_consensus::texts::check_storage(storage.as_ref()).map_err(|error| Error::Invalid(format!("storage: cannot write to {storage}: {error}; create it for the controller's user on every controller, and add it to ReadWritePaths= of the unit")))?;
    Ok(Some(storage))
}

fn build_project(
    id: ProjectId,
    request: &PutProject,
    config: &ReplicatedConfig,
) -> Result<Project, Error> {
    let default = || TenantId::new(DEFAULT_TENANT_AND_PROJECT).expect("a valid name");
    let tenant = || request.tenant.clone().unwrap_or_else(default);
    let mut project = config
        .projects
        .get(&id)
        // A name that passes to another tenant begins with the defaults.
        .filter(|old| request.tenant.as_ref().is_none_or(|new| old.tenant == *new))
        .cloned()
        .unwrap_or_else(|| Project::new(id, tenant()));
    if let Some(class) = request.class {
        project.class = class;
    }
    if let Some(deadline_ms) = request.deadline_ms {
        project.deadline_ms = check_range("deadline_ms", deadline_ms, 0, MAX_REQUEST_DEADLINE_MS)?;
    }
    if let Some(available) = request.available {
        project.available = available;
    }
    project.replicated = request.replicated.unwrap_or(project.replicated);
    project.cache = request.cache.unwrap_or(project.cache);
    project.audit_texts = request.audit_texts.unwrap_or(project.audit_texts);
    project.policy = policy::apply_patch(&project.policy, &request.policy)?;
    Ok(project)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::proposals::parse_json;

    #[test]
    fn missing_fields_leave_a_project_unchanged() {
        let mut config = ReplicatedConfig::default();
        let change = |json: &str, config: &ReplicatedConfig| {
            build_project(
                "desk".parse().unwrap(),
                &parse_json(json.as_bytes()).unwrap(),
                config,
            )
        };
        let new = change(r#"{"class":"urgent","deadline_ms":200}"#, &config).unwrap();
        assert_eq!(
            (
                new.tenant.as_str(),
                new.class,
                new.deadline_ms,
                new.available
            ),
            ("default", PriorityClass::Urgent, 200, false)
        );
        config.projects.insert(new.id.clone(), new.clone());
        assert_eq!(
            change(r#"{"available":true}"#, &config).unwrap(),
            Project {
                available: true,
                ..new
            }
        );
        let error = change(r#"{"deadline_ms":99999999}"#, &config)
            .unwrap_err()
            .to_string();
        assert!(error.contains("deadline_ms: 99999999"), "{error}");
    }
}
