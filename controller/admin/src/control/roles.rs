//! Administrators and their roles. Every role can look at the cluster, and none can do another's work.
//!
//! `peer` identifies callers of the admin socket, and `identity` those of `/admin/v1`. From here on, both
//! are treated alike.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use axum::{Extension, Json};
use izar_admin_types::access::Administrator;
use izar_common::key_text::{has_secret, redact};
use izar_config::admin::Groups;
use izar_consensus::raft::on_behalf_of;
pub use izar_state::access::keys::Role;
use izar_state::audit::acts::Call;
use izar_state::command::Effect;

use super::Control;
use super::error::Error;
use super::orders::{Acting, CALL};

/// Why a caller may lack a role. It is added to a refusal, but not to its audit record.
#[derive(Debug, Clone)]
pub(super) struct Hint(pub String);

/// The roles of a person.
pub(super) fn roles_of(groups: &Groups, is_member: impl Fn(&str) -> bool) -> BTreeSet<Role> {
    Role::ALL
        .into_iter()
        .zip([&groups.system, &groups.security, &groups.audit])
        .filter(|(_, group)| is_member(group))
        .map(|(role, _)| role)
        .collect()
}

/// Lets a call through if its caller has the `needed` role; `None` means any role. What its handler
/// proposes takes effect only while the caller's key is valid.
pub(super) async fn guard(
    State((control, needed)): State<(Arc<Control>, Option<Role>)>,
    Extension(Administrator { name, roles }): Extension<Administrator>,
    request: Request,
    next: Next,
) -> Result<Response, Error> {
    let target = request
        .uri()
        .path_and_query()
        .map_or("", |target| target.as_str());
    let call = Acting {
        call: Call {
            actor: name.clone(),
            request: format!("{:.10} {:.300}", request.method().as_str(), redact(target)),
        },
        authority: request.extensions().get().cloned(),
        has_act: request.extensions().get().cloned().unwrap_or_default(),
    };
    if needed.map_or(!roles.is_empty(), |role| roles.contains(&role)) {
        if has_secret(target.as_bytes()) {
            return Err(Error::Invalid(
                "the URL contains the secret of an API key; name a key by its id, or send the secret in the body of POST /v1/keys/revoke or /v1/keys/identify".into(),
            ));
        }
        let answer = on_behalf_of(call.authority.clone(), next.run(request));
        return Ok(CALL.scope(call, answer).await);
    }

    control.refused.fetch_add(1, Relaxed);
    let role = needed.map_or("system, security or audit", Role::as_str);
    let reason = format!("this needs the {role} role, which {name} does not have");
    // Anyone at a company may be able to get a token. They must not be able to fill the audit trail.
    if !roles.is_empty() {
        CALL.scope(call, control.note(Effect::Refused(reason.clone())))
            .await;
    }
    Err(Error::Role(match request.extensions().get() {
        Some(Hint(hint)) => format!("{reason}: {hint}"),
        None => reason,
    }))
}

/// `GET /v1/whoami`.
pub(super) async fn whoami(Extension(caller): Extension<Administrator>) -> Json<Administrator> {
    Json(caller)
}
