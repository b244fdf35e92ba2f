//! Finds and revokes a key by its secret, which is all that the finder of a leak has.
//!
//! These are the only routes whose body may hold a secret. No error quotes it.

use axum::Json;
use axum::extract::State;
use izar_admin_types::ApiKeyView;
use izar_common::blob;
use izar_common::secret_scan::{BEARER_KEY_PREFIX, KEY_PAIR_SECRET_PREFIX};
use izar_inference::auth;
use izar_state::access::keys::access_key;
use izar_state::{ApiKey, ApiKeyCredential};
use schemars::JsonSchema;
use serde::Deserialize;

use super::audit::read_blocking;
use super::error::Error;
use super::keys::{self, KEY_SECRET_RANDOM_CHARS};
use super::proposals::UnreadJsonBody;
use super::{ControlApi, ControlApiState};

/// Largest body. A secret has 48 characters.
const MAX_LEAKED_KEY_REPORT_BYTES: usize = 1 << 10;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Leaked {
    /// A bearer key, or a secret key of a pair.
    secret: String,
}

pub(super) async fn identify(
    State(control): ControlApiState,
    body: UnreadJsonBody<Leaked>,
) -> Result<Json<ApiKeyView>, Error> {
    let Leaked { secret } = read_secret_body(body).await?;
    Ok(Json(find_key_by_secret(&control, &secret).await?))
}

pub(super) async fn revoke(
    State(control): ControlApiState,
    body: UnreadJsonBody<Leaked>,
) -> Result<Json<ApiKeyView>, Error> {
    let Leaked { secret } = read_secret_body(body).await?;
    let key = find_key_by_secret(&control, &secret).await?;
    keys::revoke(&control, key).await
}

/// Unlike `read_json`, this accepts a secret, and its error never quotes the body.
async fn read_secret_body(body: UnreadJsonBody<Leaked>) -> Result<Leaked, Error> {
    let bytes = axum::body::to_bytes(body.0, MAX_LEAKED_KEY_REPORT_BYTES)
        .await
        .ok();
    let leaked = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
    leaked.ok_or_else(|| Error::Invalid(r#"the body must be {"secret": "…"}, with one key"#.into()))
}

async fn find_key_by_secret(control: &ControlApi, pasted: &str) -> Result<ApiKeyView, Error> {
    let random = extract_random_part(pasted)?;
    let config = control.linearizable_config().await?;
    let pepper = &control.deps.pepper;
    let bearer = auth::find_key_id(&format!("{BEARER_KEY_PREFIX}{random}"), pepper, &config);
    if let Some(key) = bearer.and_then(|id| config.keys.get(id)) {
        return Ok(control.key_view(key));
    }

    // Pairs have no index. They are compared by hash, so the timing reveals nothing about a secret.
    let keyring = control.deps.keyring.clone();
    let secret_hash = blob::hash(format!("{KEY_PAIR_SECRET_PREFIX}{random}").as_bytes());
    let has_secret = move |key: &&ApiKey| match &key.credential {
        ApiKeyCredential::Bearer { .. } => false,
        ApiKeyCredential::Pair { secrets } => secrets
            .iter()
            .filter_map(|sealed| keyring.open_pair_secret(&access_key(&key.id), sealed))
            .any(|secret| blob::hash(&secret) == secret_hash),
    };
    let pair = read_blocking(move || Ok(config.keys.values().find(has_secret).cloned())).await?;
    match (pair, control.deps.keys.misconfiguration()) {
        (Some(key), _) => Ok(control.key_view(&key)),
        (None, Some(reason)) => Err(Error::Conflict(format!(
            "the key may still work, so repeat this at another controller: {reason}"
        ))),
        (None, None) => Err(Error::NotFound(
            "no key has this secret; it may be retired, removed, or from another cluster".into(),
        )),
    }
}

/// Finds the secret in what was copied with it, such as quotes, `Bearer` or the name of a variable.
fn extract_random_part(pasted: &str) -> Result<&str, Error> {
    let words = pasted.split(|c: char| !c.is_ascii_alphanumeric());
    let found: Vec<&str> = words
        .filter(|word| word.len() == KEY_SECRET_RANDOM_CHARS)
        .collect();
    match found[..] {
        [one] => Ok(one),
        [] => Err(Error::Invalid(format!(
            "secret: it is incomplete; {KEY_SECRET_RANDOM_CHARS} letters and digits follow {BEARER_KEY_PREFIX} or {KEY_PAIR_SECRET_PREFIX}"
        ))),
        // Taking only the first of a list would leave the others working.
        _ => Err(Error::Invalid("secret: give one key at a time".into())),
    }
}
