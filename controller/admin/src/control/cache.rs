//! Empties the answer cache, and nothing else.

use axum::Json;
use axum::extract::{Path, State};
use izar_admin_types::storage::AnswerCacheClearResult;
use izar_common::id::TenantId;
use izar_state::command::Command;

use super::error::Error;
use super::{ControlApi, ControlApiState, storage};

/// `DELETE /v1/cache`.
pub(super) async fn clear_all(
    State(control): ControlApiState,
) -> Result<Json<AnswerCacheClearResult>, Error> {
    clear(&control, None).await
}

/// `DELETE /v1/tenants/{name}/cache`.
pub(super) async fn clear_tenant(
    State(control): ControlApiState,
    Path(name): Path<String>,
) -> Result<Json<AnswerCacheClearResult>, Error> {
    let (tenant, _) = storage::find_tenant(&control, &name).await?;
    clear(&control, Some(tenant)).await
}

async fn clear(
    control: &ControlApi,
    tenant: Option<TenantId>,
) -> Result<Json<AnswerCacheClearResult>, Error> {
    control.propose(Command::ClearCache(tenant.clone())).await?;
    let state = control.deps.raft.state();
    Ok(Json(AnswerCacheClearResult {
        tenant,
        has_other_site: state.read(|state| state.partner().is_some()),
    }))
}
