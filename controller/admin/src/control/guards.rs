//! `/v1/guards`: which service guards a project. Services are only named here; their addresses are settings.

use axum::Json;
use axum::extract::{Path, State};
use izar_admin_types::guards::{GuardListing, GuardTestResult, ProjectGuard, PutGuard, TestGuard};
use izar_common::id::ProjectId;
use izar_common::wire::Extensible;
use izar_inference::guards::GuardVerdict;
use izar_state::access::external_services::ProjectGuardRule;
use izar_state::command::Command;
use izar_state::preconditions::CommandPrecondition;

use super::error::Error;
use super::filters::{FilterOrGuardRemovalResponse, parse_project_id};
use super::listings::{QueryParams, StaleReadQuery, parse_query};
use super::proposals::{UnreadJsonBody, read_json, retry_on_conflict};
use super::{ControlApi, ControlApiState};

pub(super) async fn list(
    State(control): ControlApiState,
    query: QueryParams<StaleReadQuery>,
) -> Result<Json<GuardListing>, Error> {
    let config = control.read_config(parse_query(query)?.stale).await?;
    let guards = config.external_services.guards.iter();
    Ok(Json(GuardListing {
        services: control.deps.guards.names(),
        guards: guards
            .map(|(project, guard)| guard_view(project, &guard.0))
            .collect(),
    }))
}

pub(super) async fn put(
    State(control): ControlApiState,
    Path(name): Path<String>,
    body: UnreadJsonBody<PutGuard>,
) -> Result<Json<ProjectGuard>, Error> {
    let project = parse_project_id(&name)?;
    let request = read_json(body).await?;
    check_service(&control, &request.service)?;
    let view = retry_on_conflict(|| async {
        let config = control.linearizable_config().await?;
        let old = config.guard_of(&project);
        let did_check_answers = old.is_some_and(|old| old.checks_answers);
        let did_fail_open = old.is_some_and(|old| old.fails_open);
        let guard = ProjectGuardRule {
            service: request.service.clone(),
            checks_answers: request.checks_answers.unwrap_or(did_check_answers),
            fails_open: request.fails_open.unwrap_or(did_fail_open),
        };
        let view = guard_view(&project, &guard);
        let unchanged = CommandPrecondition::Guard(project.clone(), old.cloned().map(Extensible));
        let command = Command::SetGuard {
            project: project.clone(),
            guard: Some(Extensible(guard)),
        };
        control
            .propose_if_unchanged(vec![unchanged], command)
            .await?;
        Ok(view)
    })
    .await?;
    log::info!(project:% = view.project, guard:% = view.service; "guard set");
    Ok(Json(view))
}

pub(super) async fn remove(
    State(control): ControlApiState,
    Path(name): Path<String>,
) -> Result<Json<FilterOrGuardRemovalResponse>, Error> {
    let project = parse_project_id(&name)?;
    if control
        .linearizable_config()
        .await?
        .guard_of(&project)
        .is_none()
    {
        return Err(Error::NotFound(format!("project {project} has no guard")));
    }
    control
        .propose(Command::SetGuard {
            project,
            guard: None,
        })
        .await?;
    log::info!(project:% = name; "guard removed");
    Ok(Json(FilterOrGuardRemovalResponse { removed: name }))
}

/// `POST /v1/guard-test`. It stores nothing.
pub(super) async fn test(
    State(control): ControlApiState,
    body: UnreadJsonBody<TestGuard>,
) -> Result<Json<GuardTestResult>, Error> {
    let TestGuard { service, mut text } = read_json(body).await?;
    check_service(&control, &service)?;
    let outcome = control.deps.guards.test_text(&service, &mut text).await;
    let outcome = outcome.map_err(|error| Error::NoGuardVerdict(format!("{error:#}")))?;
    let verdict = outcome.name().to_owned();
    let (text, reason) = match outcome {
        GuardVerdict::Blocked { reason } => (String::new(), reason),
        _ => (text, String::new()),
    };
    Ok(Json(GuardTestResult {
        verdict,
        text,
        reason,
    }))
}

fn check_service(control: &ControlApi, service: &str) -> Result<(), Error> {
    let names = control.deps.guards.names();
    let advice = match &names[..] {
        _ if names.iter().any(|name| name == service) => return Ok(()),
        [] => "add it on every controller".to_owned(),
        _ => format!("available: {}", names.join(", ")),
    };
    Err(Error::Invalid(format!(
        "service: this controller's settings have no [guards.{service:.64}]; {advice}"
    )))
}

fn guard_view(project: &ProjectId, guard: &ProjectGuardRule) -> ProjectGuard {
    ProjectGuard {
        project: project.clone(),
        service: guard.service.clone(),
        checks_answers: guard.checks_answers,
        fails_open: guard.fails_open,
    }
}
