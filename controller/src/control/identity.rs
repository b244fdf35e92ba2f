//! Identifies callers of `/admin/v1`: by an API key that has roles, or by a token of the OIDC provider.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header;
use axum::middleware::Next;
use axum::response::Response;

use super::Control;
use super::error::Error;
use super::keys::KEY_PREFIX;
use super::oidc::Oidc;
use super::roles::Administrator;
use crate::gateway;

/// Adds the [`Administrator`] to a request, or refuses it.
pub(super) async fn authenticate(
    State((control, oidc)): State<(Arc<Control>, Option<Arc<Oidc>>)>,
    mut request: Request,
    next: Next,
) -> Result<Response, Error> {
    let value = request.headers().get(header::AUTHORIZATION);
    let words = value.and_then(|value| value.to_str().ok()?.split_once(' '));
    let Some((_, token)) = words.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")) else {
        return Err(Error::Token(
            "the key or token is missing; send `Authorization: Bearer <key or token>`".into(),
        ));
    };
    let token = token.trim();
    let caller = match oidc.filter(|_| !token.starts_with(KEY_PREFIX)) {
        Some(oidc) => {
            let (caller, hint) = oidc.identify(token).await?;
            request.extensions_mut().insert(hint);
            caller
        }
        None if token.starts_with(KEY_PREFIX) => by_key(
            &control,
            token,
            gateway::client_address(request.extensions()),
        )?,
        None => {
            return Err(Error::Token(format!(
                "this is not an API key, which begins with {KEY_PREFIX}; to accept tokens, configure [admin.oidc]"
            )));
        }
    };
    request.extensions_mut().insert(caller);
    Ok(next.run(request).await)
}

fn by_key(control: &Control, secret: &str, address: IpAddr) -> Result<Administrator, Error> {
    let found = control.parts.gateway.find_key(secret, address);
    let key = found.map_err(|error| match error.row().status.is_server_error() {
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
