//! Administrators and their roles. Every role can look at the cluster, and none can do another's work.
//!
//! `socket` identifies callers of the admin socket, and `identity` those of `/admin/v1`. From here on, both are treated
//! alike.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use axum::{Extension, Json};
use izar_admin_types::access::AdminIdentity;
use izar_common::secret_scan::{has_secret, redact};
use izar_config::admin::Groups;
use izar_consensus::raft::on_behalf_of;
pub use izar_state::access::keys::AdminRole;
use izar_state::audit::acts::AdminCallActorAndRequest;
use izar_state::command::AdminCallEffect;

use super::ControlApi;
use super::error::Error;
use super::proposals::{AdminCallContext, CURRENT_ADMIN_CALL};

/// Why a caller may lack a role. It is added to a refusal, but not to its audit record.
#[derive(Debug, Clone)]
pub(super) struct MissingRoleHint(pub String);

/// The roles of a person.
pub(super) fn roles_of(groups: &Groups, is_member: impl Fn(&str) -> bool) -> BTreeSet<AdminRole> {
    AdminRole::ALL
        .into_iter()
        .zip([&groups.system, &groups.security, &groups.audit])
        .filter(|(_, group)| is_member(group))
        .map(|(role, _)| role)
        .collect()
}

/// Middleware that lets a call through if its caller has `required_role`; `None` means any role. What the handler
/// proposes takes effect only while the caller's key is valid.
pub(super) async fn authorize(
    State((control, required_role)): State<(Arc<ControlApi>, Option<AdminRole>)>,
    Extension(AdminIdentity { name, roles }): Extension<AdminIdentity>,
    request: Request,
    next: Next,
) -> Result<Response, Error> {
    let target = request
        .uri()
        .path_and_query()
        .map_or("", |target| target.as_str());
    let call_context = AdminCallContext {
        call: AdminCallActorAndRequest {
            actor: name.clone(),
            request: format!("{:.10} {:.300}", request.method().as_str(), redact(target)),
        },
        authority: request.extensions().get().cloned(),
        act_recorded: request.extensions().get().cloned().unwrap_or_default(),
    };
    if required_role.map_or(!roles.is_empty(), |role| roles.contains(&role)) {
        if has_secret(target.as_bytes()) {
            return Err(Error::Invalid(
                "the URL contains the secret of an API key; name a key by its id, or send the secret in the body of POST /v1/keys/revoke or /v1/keys/identify".into(),
            ));
        }
        let handling = on_behalf_of(call_context.authority.clone(), next.run(request));
        return Ok(CURRENT_ADMIN_CALL.scope(call_context, handling).await);
    }

    control.refused_callers.fetch_add(1, Relaxed);
    let role = required_role.map_or("system, security or audit", AdminRole::as_str);
    let reason = format!("this needs the {role} role, which {name} does not have");
    // Anyone at a company may be able to get a token. They must not be able to fill the audit trail.
    if !roles.is_empty() {
        CURRENT_ADMIN_CALL
            .scope(
                call_context,
                control.try_record_act(AdminCallEffect::Refused(reason.clone())),
            )
            .await;
    }
    Err(Error::MissingRole(match request.extensions().get() {
        Some(MissingRoleHint(hint)) => format!("{reason}: {hint}"),
        None => reason,
    }))
}

/// `GET /v1/whoami`.
pub(super) async fn whoami(Extension(caller): Extension<AdminIdentity>) -> Json<AdminIdentity> {
    Json(caller)
}
