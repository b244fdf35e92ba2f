//! What projects have used and stored. Operators can list and delete conversations, but not read them.

use axum::Json;
use axum::extract::{Path, State};
use izar_admin_types::{ErasureSummary, QuotaList, UsageReport};
use izar_cluster::audit::estimates;
use izar_common::id::{ContextId, ProjectId};
use izar_common::tasks::spawn_blocking;
use izar_state::command::{Command, CommandRejection};
use izar_state::items::ItemKindDiscriminant;
use izar_state::reports::{self, ConversationListPage, UsageGranularity, UsageReportRange};
use izar_state::turns::facts::provider_of;
use izar_state::{ReplicatedConfig, ReplicatedState};
use schemars::JsonSchema;
use serde::Deserialize;

use super::ControlApiState;
use super::error::Error;
use super::listings::{QueryParams, StaleReadQuery, parse_query};

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct UsageReportQuery {
    project: Option<String>,
    from: Option<String>,
    to: Option<String>,
    by: Option<UsageGranularity>,
    stale: bool,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ConversationListQuery {
    after: Option<String>,
    stale: bool,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct DeleteConversationsQuery {
    /// `None`: all contexts of the project.
    context: Option<String>,
    dry_run: bool,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct DataErasureQuery {
    dry_run: bool,
}

pub async fn usage(
    State(control): ControlApiState,
    query: QueryParams<UsageReportQuery>,
) -> Result<Json<UsageReport>, Error> {
    let query = parse_query(query)?;
    let config = control.read_config(query.stale).await?;
    let project = query
        .project
        .map(|name| find_project(&config, name))
        .transpose()?;
    let period = UsageReportRange {
        from: query.from,
        to: query.to,
        by: query.by.unwrap_or_default(),
    };
    let state = control.deps.raft.state().clone();
    let now_ms = control.deps.raft.clock().now().ms();
    let scope = estimates::UsageReportAuditFilter::new(project.as_ref(), &period);
    let mut report =
        spawn_blocking(move || reports::usage_report(&state, project.as_ref(), &period, now_ms))
            .await
            .map_err(|error| Error::Internal(error.to_string()))?
            .map_err(|error| Error::Invalid(error.to_string()))?;
    // Only hosted models have estimates.
    if report
        .lines
        .iter()
        .any(|line| provider_of(&line.model).is_some())
    {
        let store_reader = control.audit_reader(query.stale).await?;
        let indexes = control.deps.audit.indexes();
        let mut lines = std::mem::take(&mut report.lines);
        let mark = move || {
            // A damaged audit trail has its own alert, and must not block a usage report, which billing needs.
            if let Err(error) =
                estimates::add_estimated_tokens(&store_reader, &indexes, &scope, &mut lines)
            {
                log::warn!(error:%; "cannot mark the estimates in a usage report");
            }
            Ok(lines)
        };
        report.lines = super::audit::read_blocking(mark).await?;
    }
    let tenants = config
        .projects
        .values()
        .map(|project| (project.id.to_string(), project.tenant.to_string()))
        .collect();
    Ok(Json(UsageReport {
        usage: report.lines,
        tenants,
        incomplete: report.incomplete,
        tenant_names: control.tenant_display_names(&config),
        project_names: control.project_display_names(&config),
    }))
}

pub async fn quotas(
    State(control): ControlApiState,
    query: QueryParams<StaleReadQuery>,
) -> Result<Json<QuotaList>, Error> {
    control.read_config(parse_query(query)?.stale).await?;
    let raft = &control.deps.raft;
    let now_ms = raft.clock().now().ms();
    let quotas = raft
        .state()
        .read(|state| reports::list_quotas(state, &control.calendar, now_ms));
    Ok(Json(QuotaList { quotas }))
}

pub async fn contexts(
    State(control): ControlApiState,
    Path(name): Path<String>,
    query: QueryParams<ConversationListQuery>,
) -> Result<Json<ConversationListPage>, Error> {
    let query = parse_query(query)?;
    let project = find_project(&*control.read_config(query.stale).await?, name)?;
    let after = parse_context_id(query.after)?;
    let state_copy = control
        .deps
        .raft
        .state()
        .read(ReplicatedState::detached_copy);
    let page = spawn_blocking(move || reports::list_contexts(&state_copy, &project, after)).await;
    page.map(Json)
        .map_err(|error| Error::Internal(error.to_string()))
}

pub async fn delete_contexts(
    State(control): ControlApiState,
    Path(name): Path<String>,
    query: QueryParams<DeleteConversationsQuery>,
) -> Result<Json<ErasureSummary>, Error> {
    let DeleteConversationsQuery { context, dry_run } = parse_query(query)?;
    let config = control.linearizable_config().await?;
    let project = find_project(&config, name)?;
    let context = parse_context_id(context)?;
    let contexts = control.deps.raft.state().read(|state| match context {
        Some(id) => usize::from(state.context(&project, id, 0).is_some()),
        None => state.count_erasable(&config.projects[&project].tenant, &project),
    });
    let mut summary = ErasureSummary {
        contexts,
        dry_run,
        ..Default::default()
    };
    if context.is_none() {
        control
            .deps
            .raft
            .state()
            .read(|state| add_audit_texts_and_holds(state, &config, &project, &mut summary));
    }
    if !dry_run {
        control
            .propose(Command::Erase {
                project,
                turn: context.map(|id| id.0),
            })
            .await?;
    }
    Ok(Json(summary))
}

/// Erases the conversations and the items of one project.
pub async fn erase_project(
    State(control): ControlApiState,
    Path(name): Path<String>,
    query: QueryParams<DataErasureQuery>,
) -> Result<Json<ErasureSummary>, Error> {
    let DataErasureQuery { dry_run } = parse_query(query)?;
    let config = control.linearizable_config().await?;
    let project = find_project(&config, name)?;
    let mut summary = ErasureSummary {
        dry_run,
        ..Default::default()
    };
    control.deps.raft.state().read(|state| {
        summary.contexts = state.count_erasable(&config.projects[&project].tenant, &project);
        count_items(state, &project, &mut summary);
        add_audit_texts_and_holds(state, &config, &project, &mut summary);
    });
    if !dry_run {
        let request = izar_state::retention::ErasureCommand::Project(project);
        control.propose(Command::Erasures(request)).await?;
    }
    Ok(Json(summary))
}

/// Erases the conversations and the items of all of a tenant's projects.
pub async fn erase_tenant(
    State(control): ControlApiState,
    Path(name): Path<String>,
    query: QueryParams<DataErasureQuery>,
) -> Result<Json<ErasureSummary>, Error> {
    let DataErasureQuery { dry_run } = parse_query(query)?;
    let (tenant, tenant_projects) = super::storage::find_tenant(&control, &name).await?;
    let config = control.linearizable_config().await?;
    let mut summary = ErasureSummary {
        dry_run,
        ..Default::default()
    };
    for project in &tenant_projects {
        control.deps.raft.state().read(|state| {
            count_items(state, project, &mut summary);
            add_audit_texts_and_holds(state, &config, project, &mut summary);
        });
    }
    for project in config.projects.keys() {
        let state = control.deps.raft.state();
        summary.contexts += state.read(|state| state.count_erasable(&tenant, project));
    }
    if !dry_run {
        control
            .propose(Command::Erasures(
                izar_state::retention::ErasureCommand::Tenant(tenant),
            ))
            .await?;
    }
    Ok(Json(summary))
}

fn count_items(state: &ReplicatedState, project: &ProjectId, summary: &mut ErasureSummary) {
    let count = |category| state.item_count(project, category) as usize;
    summary.files += count(ItemKindDiscriminant::File);
    summary.knowledge_bases += count(ItemKindDiscriminant::Store);
    summary.tuning_jobs += count(ItemKindDiscriminant::Job);
    summary.adapters += count(ItemKindDiscriminant::Adapter);
    summary.batch_jobs += count(ItemKindDiscriminant::BatchJob);
}

fn add_audit_texts_and_holds(
    state: &ReplicatedState,
    config: &ReplicatedConfig,
    project: &ProjectId,
    summary: &mut ErasureSummary,
) {
    if config.text_keys.values().any(|key| key.project == *project) {
        summary.audit_texts.push(project.clone());
    }
    if state.check_no_legal_hold(project).is_err() {
        summary.held.push(project.clone());
    }
}

fn find_project(config: &ReplicatedConfig, name: String) -> Result<ProjectId, CommandRejection> {
    let found = config.projects.get(name.as_str());
    found
        .map(|project| project.id.clone())
        .ok_or(CommandRejection::UnknownProject(name))
}

fn parse_context_id(text: Option<String>) -> Result<Option<ContextId>, Error> {
    let id = text.map(|text| text.parse::<ContextId>()).transpose();
    id.map_err(|error| Error::Invalid(error.to_string()))
}
