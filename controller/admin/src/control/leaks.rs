//! Finds and revokes a key by its secret, which is all that the finder of a leak has.
//!
//! These are the only routes whose body may hold a secret. No error quotes it.

use axum::Json;
use axum::body::Body;
use axum::extract::State as Extract;
use izar_admin_types::KeyView;
use izar_common::blob;
use izar_common::key_text::{BEARER_PREFIX, PAIR_PREFIX};
use izar_inference::auth;
use izar_state::keys::access_key;
use izar_state::{Credential, Key};
use serde::Deserialize;

use super::audit::blocking;
use super::error::Error;
use super::{Control, Shared, keys};

/// Largest body. A secret has 48 characters.
const BODY_LIMIT: usize = 1 << 10;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Leaked {
    /// A bearer key, or a secret key of a pair.
    secret: String,
}

pub(super) async fn identify(Extract(control): Shared, body: Body) -> Result<Json<KeyView>, Error> {
    let Leaked { secret } = read(body).await?;
    Ok(Json(find(&control, secret.trim()).await?))
}

pub(super) async fn revoke(Extract(control): Shared, body: Body) -> Result<Json<KeyView>, Error> {
    let Leaked { secret } = read(body).await?;
    let key = find(&control, secret.trim()).await?;
    keys::revoke(&control, key).await
}

async fn read(body: Body) -> Result<Leaked, Error> {
    let bytes = axum::body::to_bytes(body, BODY_LIMIT).await.ok();
    let leaked = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
    leaked.ok_or_else(|| Error::Invalid(r#"the body must be {"secret": "…"}, with one key"#.into()))
}

async fn find(control: &Control, secret: &str) -> Result<KeyView, Error> {
    let (config, pepper) = (control.current().await?, &control.parts.pepper);
    let key = if secret.starts_with(BEARER_PREFIX) {
        auth::id_of(secret, pepper, &config).and_then(|id| config.keys.get(id).cloned())
    } else if secret.starts_with(PAIR_PREFIX) {
        // Pairs have no index. Comparing hashes reveals nothing by its duration.
        let (keyring, wanted) = (control.parts.keyring.clone(), blob::hash(secret.as_bytes()));
        let has_secret = move |key: &&Key| match &key.credential {
            Credential::Bearer { .. } => false,
            Credential::Pair { secrets } => secrets
                .iter()
                .filter_map(|sealed| keyring.pair_secret(&access_key(&key.id), sealed))
                .any(|secret| blob::hash(&secret) == wanted),
        };
        blocking(move || Ok(config.keys.values().find(has_secret).cloned())).await?
    } else {
        return Err(Error::Invalid(format!(
            "secret: it must begin with {BEARER_PREFIX} or {PAIR_PREFIX}"
        )));
    };
    key.map(|key| KeyView::new(&key, pepper)).ok_or_else(|| {
        Error::NotFound(
            "no key has this secret; check that it is complete, or it may be retired, removed, or from another cluster".into(),
        )
    })
}
