//! What projects have used and stored. Operators can list and delete conversations, but not read them.

use axum::Json;
use axum::extract::{Path, State as Extract};
use izar_admin_types::{DeletedContexts, Quotas, Usage};
use izar_cluster::audit::estimates;
use izar_common::id::{ContextId, ProjectId};
use izar_common::tasks::spawn_blocking;
use izar_common::wire::level;
use izar_state::command::{Command, Rejection};
use izar_state::erasures::{ALL_ITEMS, Erasure};
use izar_state::items::Class;
use izar_state::reports::{self, ContextPage, Interval, Period};
use izar_state::turns::facts::provider_of;
use izar_state::{Config, State};
use schemars::JsonSchema;
use serde::Deserialize;

use super::Shared;
use super::error::Error;
use super::listings::{Asked, Reading, query};

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct UsageQuery {
    project: Option<String>,
    from: Option<String>,
    to: Option<String>,
    by: Option<Interval>,
    stale: bool,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct PageQuery {
    after: Option<String>,
    stale: bool,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct DeleteQuery {
    /// `None`: all contexts of the project.
    context: Option<String>,
    dry_run: bool,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct EraseQuery {
    dry_run: bool,
}

pub async fn usage(
    Extract(control): Shared,
    asked: Asked<UsageQuery>,
) -> Result<Json<Usage>, Error> {
    let asked = query(asked)?;
    let config = control.config(asked.stale).await?;
    let project = asked
        .project
        .map(|name| project(&config, name))
        .transpose()?;
    let period = Period {
        from: asked.from,
        to: asked.to,
        by: asked.by.unwrap_or_default(),
    };
    let state = control.parts.raft.state().clone();
    let now_ms = control.parts.raft.clock().now().ms();
    let within = estimates::Scope::new(project.as_ref(), &period);
    let mut report =
        spawn_blocking(move || reports::usage(&state, project.as_ref(), &period, now_ms))
            .await
            .map_err(|error| Error::Internal(error.to_string()))?
            .map_err(|error| Error::Invalid(error.to_string()))?;
    // Only hosted models have estimates.
    if report
        .lines
        .iter()
        .any(|line| provider_of(&line.model).is_some())
    {
        let (disk, indexes) = (
            control.trail(asked.stale).await?,
            control.parts.audit.indexes(),
        );
        let mut lines = std::mem::take(&mut report.lines);
        let mark = move || {
            // A damaged trail has its own alert, and must not keep anybody from the bill.
            if let Err(error) = estimates::mark(&disk, &indexes, &within, &mut lines) {
                log::warn!(error:%; "cannot mark the estimates in a usage report");
            }
            Ok(lines)
        };
        report.lines = super::audit::blocking(mark).await?;
    }
    let tenants = config
        .projects
        .values()
        .map(|project| (project.id.to_string(), project.tenant.to_string()))
        .collect();
    Ok(Json(Usage {
        usage: report.lines,
        tenants,
        incomplete: report.incomplete,
        tenant_names: control.tenant_names(&config),
        project_names: control.project_names(&config),
    }))
}

pub async fn quotas(
    Extract(control): Shared,
    asked: Asked<Reading>,
) -> Result<Json<Quotas>, Error> {
    control.config(query(asked)?.stale).await?;
    let raft = &control.parts.raft;
    let now_ms = raft.clock().now().ms();
    let quotas = raft
        .state()
        .read(|state| reports::quotas(state, &control.calendar, now_ms));
    Ok(Json(Quotas { quotas }))
}

pub async fn contexts(
    Extract(control): Shared,
    Path(name): Path<String>,
    asked: Asked<PageQuery>,
) -> Result<Json<ContextPage>, Error> {
    let asked = query(asked)?;
    let project = project(&*control.config(asked.stale).await?, name)?;
    let after = context_id(asked.after)?;
    let stored = control.parts.raft.state().read(State::detached);
    let page = spawn_blocking(move || reports::contexts(&stored, &project, after)).await;
    page.map(Json)
        .map_err(|error| Error::Internal(error.to_string()))
}

pub async fn delete_contexts(
    Extract(control): Shared,
    Path(name): Path<String>,
    asked: Asked<DeleteQuery>,
) -> Result<Json<DeletedContexts>, Error> {
    let DeleteQuery { context, dry_run } = query(asked)?;
    let config = control.current().await?;
    let project = project(&config, name)?;
    let context = context_id(context)?;
    let contexts = control.parts.raft.state().read(|state| match context {
        Some(id) => usize::from(state.context(&project, id, 0).is_some()),
        None => state.erasable(&config.projects[&project].tenant, &project),
    });
    let mut deleted = DeletedContexts {
        contexts,
        dry_run,
        ..Default::default()
    };
    if context.is_none() {
        control
            .parts
            .raft
            .state()
            .read(|state| note_audit_texts(state, &config, &project, &mut deleted));
    }
    if !dry_run {
        control
            .order(Command::Erase {
                project,
                turn: context.map(|id| id.0),
            })
            .await?;
    }
    Ok(Json(deleted))
}

/// Erases the conversations and the items of one project.
pub async fn erase_project(
    Extract(control): Shared,
    Path(name): Path<String>,
    asked: Asked<EraseQuery>,
) -> Result<Json<DeletedContexts>, Error> {
    let EraseQuery { dry_run } = query(asked)?;
    let config = control.current().await?;
    let project = project(&config, name)?;
    let mut deleted = DeletedContexts {
        dry_run,
        ..Default::default()
    };
    control.parts.raft.state().read(|state| {
        deleted.contexts = state.erasable(&config.projects[&project].tenant, &project);
        count_items(state, &project, &mut deleted);
        note_audit_texts(state, &config, &project, &mut deleted);
    });
    if !dry_run {
        let order = izar_state::retention::Order::Project(project);
        control.order(Command::Erasures(order)).await?;
    }
    Ok(Json(deleted))
}

/// Erases the conversations and the items of all of a tenant's projects.
pub async fn erase_tenant(
    Extract(control): Shared,
    Path(name): Path<String>,
    asked: Asked<EraseQuery>,
) -> Result<Json<DeletedContexts>, Error> {
    let EraseQuery { dry_run } = query(asked)?;
    let (tenant, own) = super::storage::find(&control, &name).await?;
    let config = control.current().await?;
    let mut deleted = DeletedContexts {
        dry_run,
        ..Default::default()
    };
    for project in &own {
        control.parts.raft.state().read(|state| {
            count_items(state, project, &mut deleted);
            note_audit_texts(state, &config, project, &mut deleted);
        });
    }
    // Before level 3, each project that this site knows is erased by its own commands.
    let is_one_command = control.parts.raft.state().read(State::usable_level) >= level::THIRD;
    let is_by_project = !dry_run && !is_one_command;
    for project in config.projects.keys().cloned() {
        let erasable = control
            .parts
            .raft
            .state()
            .read(|state| state.erasable(&tenant, &project));
        deleted.contexts += erasable;
        let command = if own.contains(&project) {
            Command::Erase {
                project,
                turn: None,
            }
        } else if erasable > 0 {
            // The other site has given this project name to another tenant.
            Command::RepeatErasures(vec![Erasure {
                tenant: tenant.clone(),
                project,
                turn: None,
                at_ms: control.parts.raft.clock().now().ms(),
                expires_ms: u64::MAX,
            }])
        } else {
            continue;
        };
        if is_by_project {
            control.order(command).await?;
        }
    }
    for project in own.into_iter().filter(|_| is_by_project) {
        // After an erasure under a clock that was ahead, ids have that time.
        let raft = &control.parts.raft;
        let earliest_ms = raft.state().read(|state| state.earliest_item_ms(&project));
        let items = Erasure {
            tenant: tenant.clone(),
            project,
            turn: Some(ALL_ITEMS),
            at_ms: raft.clock().now().ms().max(earliest_ms),
            expires_ms: u64::MAX,
        };
        control.order(Command::RepeatErasures(vec![items])).await?;
    }
    if !dry_run && is_one_command {
        control
            .order(Command::Erasures(izar_state::retention::Order::Tenant(
                tenant,
            )))
            .await?;
    }
    Ok(Json(deleted))
}

fn count_items(state: &State, project: &ProjectId, deleted: &mut DeletedContexts) {
    let count = |class| state.item_count(project, class) as usize;
    deleted.files += count(Class::File);
    deleted.knowledge_bases += count(Class::Store);
    deleted.tuning_jobs += count(Class::Job);
    deleted.adapters += count(Class::Adapter);
    deleted.batch_jobs += count(Class::BatchJob);
}

fn note_audit_texts(
    state: &State,
    config: &Config,
    project: &ProjectId,
    deleted: &mut DeletedContexts,
) {
    if config.text_keys.values().any(|key| key.project == *project) {
        deleted.audit_texts.push(project.clone());
    }
    if state.check_unheld(project).is_err() {
        deleted.held.push(project.clone());
    }
}

fn project(config: &Config, name: String) -> Result<ProjectId, Rejection> {
    let found = config.projects.get(name.as_str());
    found
        .map(|project| project.id.clone())
        .ok_or(Rejection::UnknownProject(name))
}

fn context_id(text: Option<String>) -> Result<Option<ContextId>, Error> {
    let id = text.map(|text| text.parse::<ContextId>()).transpose();
    id.map_err(|error| Error::Invalid(error.to_string()))
}
