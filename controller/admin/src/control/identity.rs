//! Identifies callers of `/admin/v1`: by an API key that has roles, or by a token of the OIDC provider.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{MatchedPath, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use izar_admin_types::access::Administrator;
use izar_gateway::front;
use izar_state::audit::Call;

use super::Control;
use super::error::Error;
use super::keys::KEY_PREFIX;
use super::oidc::Oidc;

/// Adds the [`Administrator`] to a request, or refuses it.
pub(super) async fn authenticate(
    State((control, oidc)): State<(Arc<Control>, Option<Arc<Oidc>>)>,
    request: Request,
    next: Next,
) -> Result<Response, Error> {
    let (mut head, body) = request.into_parts();
    let caller = identify(&control, oidc, &mut head).await;
    let caller = caller.inspect_err(|error| note_refusal(&control, &head, error.status()))?;
    // `roles::guard` records only the refusals of those who have some role.
    let stranger = caller.roles.is_empty().then(|| head.clone());
    head.extensions.insert(caller);
    let response = next.run(Request::from_parts(head, body)).await;
    if let Some(head) = stranger.filter(|_| response.status() == StatusCode::FORBIDDEN) {
        note_refusal(&control, &head, response.status());
    }
    Ok(response)
}

async fn identify(
    control: &Control,
    oidc: Option<Arc<Oidc>>,
    head: &mut Parts,
) -> Result<Administrator, Error> {
    let Some(token) = bearer(&head.headers) else {
        return Err(Error::Token(
            "the key or token is missing or malformed; send `Authorization: Bearer <key or token>`"
                .into(),
        ));
    };
    match oidc.filter(|_| !token.starts_with(KEY_PREFIX)) {
        Some(oidc) => {
            let (caller, hint) = oidc.identify(token).await?;
            head.extensions.insert(hint);
            Ok(caller)
        }
        None if token.starts_with(KEY_PREFIX) => by_key(
            control,
            token,
            front::client_address(&front::context(&head.extensions)),
        ),
        None => Err(Error::Token(format!(
            "this is not an API key, which begins with {KEY_PREFIX}; to accept tokens, configure [admin.oidc]"
        ))),
    }
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers
        .get(header::AUTHORIZATION)?
        .to_str()
        .ok()?
        .split_once(' ')?;
    scheme
        .eq_ignore_ascii_case("bearer")
        .then_some(token.trim())
}

/// Records a refused call like one of the API, within the same limits. It names even a revoked key.
fn note_refusal(control: &Control, head: &Parts, status: StatusCode) {
    // The path itself can hold anything.
    let Some(route) = head.extensions.get::<MatchedPath>() else {
        return;
    };
    let config = control.parts.raft.config().borrow().clone();
    let key = bearer(&head.headers).and_then(|secret| {
        let mut peppers = control.parts.pepper.accepted();
        let id = peppers.find_map(|pepper| config.keys.with_hash(&pepper.keyed_hash(secret)))?;
        config.keys.get(id)
    });
    let route = route.as_str().trim_start_matches("/admin");
    let call = Call {
        turn: front::context(&head.extensions).turn,
        address: front::client_address(&front::context(&head.extensions)).to_canonical(),
        project: key.map(|key| key.project.clone()),
        key: key.map(|key| key.id.clone()),
        request: format!("{:.10} /admin{route}", head.method.as_str()),
        status: status.as_u16(),
        code: None,
    };
    control
        .parts
        .audit
        .note(key.map(|key| key.tenant.clone()), call);
}

fn by_key(control: &Control, secret: &str, address: IpAddr) -> Result<Administrator, Error> {
    let found = control.parts.inference.find_key(secret, address);
    let key = found.map_err(|error| match error.row().status >= 500 {
        true => Error::Unavailable(error.to_string()),
        false => Error::Token(error.to_string()),
    })?;
    if key.roles.is_empty() {
        return Err(Error::Role(
            "this API key has no administrator role; create one that has, with: izar keys create --roles system".into(),
        ));
    }
    Ok(Administrator {
        name: format!("key:{}", key.id),
        roles: key.roles,
    })
}
