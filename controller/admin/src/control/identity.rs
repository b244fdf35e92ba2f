//! Identifies callers of `/admin/v1`: by an API key that has roles, or by a token of the OIDC provider.
//!
//! A key is checked after this controller has caught up, again while its body arrives, and once more
//! before anything that was read is sent. Every route passes here.

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, stream};
use izar_admin_types::access::Administrator;
use izar_common::clock::wall_ms;
use izar_common::key_text::BEARER_PREFIX;
use izar_state::access::authority::Authority;
use izar_state::{Key, KeyStatus};

use super::Control;
use super::error::Error;
use super::oidc::Oidc;
use super::visits::Visit;

/// Adds the [`Administrator`] and its [`Authority`] to a request, or refuses it.
pub(super) async fn authenticate(
    State((control, oidc)): State<(Arc<Control>, Option<Arc<Oidc>>)>,
    request: Request,
    next: Next,
) -> Response {
    let (mut head, body) = request.into_parts();
    let visit = Visit::begin(&mut head);
    let caller = identify(&control, oidc, &mut head, visit.address).await;
    let key = bearer(&head.headers).and_then(|secret| control.parts.keys.named(secret));

    let is_stranger = !caller.as_ref().is_ok_and(|caller| !caller.roles.is_empty());
    let response = match caller {
        Ok(caller) => {
            head.extensions.insert(caller);
            answer(&control, head, body, next).await
        }
        Err(error) => error.into_response(),
    };
    visit.end(&control, key.as_ref(), is_stranger, response.status());
    response
}

async fn identify(
    control: &Control,
    oidc: Option<Arc<Oidc>>,
    head: &mut Parts,
    address: IpAddr,
) -> Result<Administrator, Error> {
    let Some(token) = bearer(&head.headers) else {
        return Err(Error::Token(
            "the key or token is missing or malformed; send `Authorization: Bearer <key or token>`"
                .into(),
        ));
    };
    let (caller, key) = if token.starts_with(BEARER_PREFIX) {
        let Key { id, roles, .. } = by_key(control, token, address, is_diagnosis(head)).await?;
        let name = format!("key:{id}");
        (Administrator { name, roles }, Some(id))
    } else if let Some(oidc) = oidc {
        let (caller, hint) = oidc.identify(token).await?;
        head.extensions.insert(hint);
        (caller, None)
    } else {
        return Err(Error::Token(format!(
            "this is not an API key, which begins with {BEARER_PREFIX}; to accept tokens, configure [admin.oidc]"
        )));
    };
    head.extensions.insert(Authority {
        key,
        operation: None,
        address,
    });
    Ok(caller)
}

/// Runs the handler for as long as the key stays valid.
async fn answer(control: &Control, head: Parts, body: Body, next: Next) -> Response {
    let caller: Authority = head
        .extensions
        .get()
        .cloned()
        .expect("`identify` has added it");
    let state = control.parts.raft.state().clone();
    let check = move || state.read(|state| state.check_authority(&caller, wall_ms()));

    // The client decides when its body ends, so an empty piece checks that moment too.
    let pieces = body
        .into_data_stream()
        .chain(stream::iter([Ok(Default::default())]));
    let check_piece = check.clone();
    let pieces = pieces.map(move |piece| check_piece().map_err(axum::Error::new).and(piece));

    let is_read = head.method.is_safe();
    let response = next
        .run(Request::from_parts(head, Body::from_stream(pieces)))
        .await;
    match check() {
        // A change that succeeded may have revoked its own key.
        Err(rejection) if is_read || !response.status().is_success() => {
            refusal(rejection.into()).into_response()
        }
        _ => response,
    }
}

/// Whether a call only looks at the cluster, which must stay possible when the quorum is lost.
fn is_diagnosis(head: &Parts) -> bool {
    let path = head.uri.path();
    head.method == Method::GET && !path.starts_with("/v1/backup") && !path.ends_with("/backup")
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

async fn by_key(
    control: &Control,
    secret: &str,
    address: IpAddr,
    is_diagnosis: bool,
) -> Result<Key, Error> {
    let keys = &control.parts.keys;
    let status = keys.named(secret).map(|key| key.status);
    let is_decided = match status {
        Some(KeyStatus::Revoked) => true,
        Some(KeyStatus::Active) if is_diagnosis && control.parts.raft.has_caught_up() => {
            keys.catch_up().await.is_ok()
        }
        _ => control.parts.raft.read_index().await.is_ok(),
    };
    if !is_decided {
        return Err(Error::Unconfirmed);
    }

    let key = keys.find_key(secret, address).map_err(refusal)?;
    if key.roles.is_empty() {
        return Err(Error::Role(
            "this API key has no administrator role; create one that has, with: izar keys create --roles system".into(),
        ));
    }
    Ok(key)
}

fn refusal(error: izar_inference::error::Error) -> Error {
    match error.row().status >= 500 {
        true => Error::Unavailable(error.to_string()),
        false => Error::Token(error.to_string()),
    }
}
