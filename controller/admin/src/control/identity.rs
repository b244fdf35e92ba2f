//! Identifies callers of `/admin/v1`: by an API key that has roles, or by a token of the OIDC provider.
//!
//! A key is checked after this controller has caught up, again while the request's body arrives, and once more before
//! anything that was read is sent. Every route passes through this middleware.

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, stream};
use izar_admin_types::access::AdminIdentity;
use izar_common::clock::wall_ms;
use izar_common::secret_scan::BEARER_KEY_PREFIX;
use izar_state::access::authority::CallerAndRequiredScope;
use izar_state::{ApiKey, ApiKeyStatus};

use super::ControlApi;
use super::call_audit::InFlightAdminCall;
use super::error::Error;
use super::oidc::OidcAuthenticator;

/// Adds the [`AdminIdentity`] and its [`CallerAndRequiredScope`] to a request, or refuses it.
pub(super) async fn authenticate(
    State((control, oidc)): State<(Arc<ControlApi>, Option<Arc<OidcAuthenticator>>)>,
    request: Request,
    next: Next,
) -> Response {
    let (mut head, body) = request.into_parts();
    let audited_call = InFlightAdminCall::begin(&mut head);
    let caller = identify(&control, oidc, &mut head, audited_call.address).await;
    let key =
        bearer_token(&head.headers).and_then(|secret| control.deps.keys.key_by_secret(secret));

    let has_no_role = !caller.as_ref().is_ok_and(|caller| !caller.roles.is_empty());
    let response = match caller {
        Ok(caller) => {
            head.extensions.insert(caller);
            run_while_authorized(&control, head, body, next).await
        }
        Err(error) => error.into_response(),
    };
    audited_call.end(&control, key.as_ref(), has_no_role, response.status());
    response
}

async fn identify(
    control: &ControlApi,
    oidc: Option<Arc<OidcAuthenticator>>,
    head: &mut Parts,
    address: IpAddr,
) -> Result<AdminIdentity, Error> {
    let Some(token) = bearer_token(&head.headers) else {
        return Err(Error::Unauthenticated(
            "the key or token is missing or malformed; send `Authorization: Bearer <key or token>`"
                .into(),
        ));
    };
    let (caller, key) = if token.starts_with(BEARER_KEY_PREFIX) {
        let ApiKey { id, roles, .. } =
            authenticate_key(control, token, address, is_diagnostic_read(head)).await?;
        let name = format!("key:{id}");
        (AdminIdentity { name, roles }, Some(id))
    } else if let Some(oidc) = oidc {
        let (caller, hint) = oidc.identify(token).await?;
        head.extensions.insert(hint);
        (caller, None)
    } else {
        return Err(Error::Unauthenticated(format!(
            "this is not an API key, which begins with {BEARER_KEY_PREFIX}; to accept tokens, configure [admin.oidc]"
        )));
    };
    head.extensions.insert(CallerAndRequiredScope {
        key,
        operation: None,
        address,
    });
    Ok(caller)
}

/// Runs the handler for as long as the key stays valid.
async fn run_while_authorized(
    control: &ControlApi,
    head: Parts,
    body: Body,
    next: Next,
) -> Response {
    let authority: CallerAndRequiredScope = head
        .extensions
        .get()
        .cloned()
        .expect("`identify` has added it");
    let state = control.deps.raft.state().clone();
    let check = move || state.read(|state| state.check_authority(&authority, wall_ms()));

    // The client decides when its body ends, so a final empty chunk checks the key at that moment too.
    let chunks = body
        .into_data_stream()
        .chain(stream::iter([Ok(Default::default())]));
    let check_chunk = check.clone();
    let chunks = chunks.map(move |chunk| check_chunk().map_err(axum::Error::new).and(chunk));

    let is_read = head.method.is_safe();
    let response = next
        .run(Request::from_parts(head, Body::from_stream(chunks)))
        .await;
    match check() {
        // A change that succeeded may have revoked its own key.
        Err(rejection) if is_read || !response.status().is_success() => {
            key_error(rejection.into()).into_response()
        }
        _ => response,
    }
}

/// Whether a call only reads the cluster's state, which must stay possible when the quorum is lost.
fn is_diagnostic_read(head: &Parts) -> bool {
    let path = head.uri.path();
    head.method == Method::GET && !path.starts_with("/v1/backup") && !path.ends_with("/backup")
}

fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers
        .get(header::AUTHORIZATION)?
        .to_str()
        .ok()?
        .split_once(' ')?;
    scheme
        .eq_ignore_ascii_case("bearer")
        .then_some(token.trim())
}

async fn authenticate_key(
    control: &ControlApi,
    secret: &str,
    address: IpAddr,
    is_diagnostic: bool,
) -> Result<ApiKey, Error> {
    let keys = &control.deps.keys;
    let status = keys.key_by_secret(secret).map(|key| key.status);
    let is_status_confirmed = match status {
        Some(ApiKeyStatus::Revoked) => true,
        Some(ApiKeyStatus::Active) if is_diagnostic && control.deps.raft.has_caught_up() => {
            keys.catch_up().await.is_ok()
        }
        _ => control.deps.raft.read_index().await.is_ok(),
    };
    if !is_status_confirmed {
        return Err(Error::KeyUnconfirmed);
    }

    let key = keys.find_valid_key(secret, address).map_err(key_error)?;
    if key.roles.is_empty() {
        return Err(Error::MissingRole(
            "this API key has no administrator role; create one that has, with: izar keys create --roles system".into(),
        ));
    }
    Ok(key)
}

fn key_error(error: izar_inference::error::Error) -> Error {
    if error.http_spec().status >= 500 {
        Error::Unavailable(error.to_string())
    } else {
        Error::Unauthenticated(error.to_string())
    }
}
