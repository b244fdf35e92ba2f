//! Creates, changes, revokes and deletes bearer keys and key pairs.

use std::collections::BTreeSet;

use axum::extract::{Path, State as Extract};
use axum::{Extension, Json};
use izar_admin_types::access::Administrator;
use izar_admin_types::{CreatedKey, KeyView};
use izar_common::id::{KeyId, ProjectId, SiteId};
use izar_common::key_text::{BEARER_PREFIX, PAIR_PREFIX};
use izar_state::access::keys::{self, Credential};
use izar_state::access::policy::Policy;
use izar_state::access::tenants::DEFAULT;
use izar_state::command::{Command, Rejection};
use izar_state::expected::Expected;
use izar_state::{Key, KeyStatus};
use rand::Rng;
use schemars::JsonSchema;
use serde::Deserialize;

use super::error::Error;
use super::orders::{JsonBody, in_range, read, repeating};
use super::policy::{self, Changes};
use super::roles::Role;
use super::separation::{WITHOUT_DATA, opens_data, pending};
use super::{Control, Shared};

/// How many requests of one key may run at the same time, for each controller: the default and the
/// largest value.
const DEFAULT_CONCURRENT: u32 = 256;
const MAX_CONCURRENT: u32 = 100_000;

/// Longest note.
const NOTE_BYTES: usize = 256;

/// Random characters in a key after the prefix: 62^40 is 238 bits.
pub(super) const KEY_CHARACTERS: usize = 40;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "admin.control.keys.CreateKey")]
pub struct CreateKey {
    #[serde(default)]
    note: String,
    max_concurrent: Option<u32>,
    project: Option<String>,
    #[serde(default)]
    pair: bool,
    #[serde(default)]
    #[schemars(with = "Policy")]
    policy: Changes,
    #[serde(default)]
    roles: BTreeSet<Role>,
    /// The key can do nothing until the audit role approves it.
    #[serde(default)]
    pending: bool,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "admin.control.keys.Approval")]
pub struct Approval {
    /// As in a policy: null allows all.
    operations: serde_json::Value,
}

pub async fn create_key(
    Extract(control): Shared,
    Extension(caller): Extension<Administrator>,
    body: JsonBody<CreateKey>,
) -> Result<Json<CreatedKey>, Error> {
    let order = read(body).await?;
    check_roles(&order, &caller)?;
    let id = new_key_id();
    let (secret, credential, mut defaults) = if order.pair {
        let (secret, sealed) = new_signing_secret(&control, &id);
        let secrets = vec![sealed];
        (secret, Credential::Pair { secrets }, Policy::of_new_pair())
    } else {
        control
            .parts
            .keys
            .check_shared_pepper()
            .map_err(Error::Conflict)?;
        let (secret, pepper) = (new_secret(BEARER_PREFIX), &control.parts.pepper);
        let credential = Credential::Bearer {
            secret_hash: pepper.keyed_hash(&secret),
            pepper: pepper.name(),
        };
        (secret, credential, Policy::default())
    };
    let at = control.parts.raft.clock().now();
    let (config, project) = (
        control.current().await?,
        check_project(order.project.as_deref())?,
    );
    let owner = config
        .projects
        .get(&project)
        .ok_or_else(|| Rejection::UnknownProject(project.to_string()))?;
    control.separate_new_cluster().await?;
    if order.pending {
        defaults.operations = pending().operations;
    } else if !order.roles.is_empty() && control.is_separated() {
        defaults.operations = Some(WITHOUT_DATA.into());
    }
    let key = Key {
        id,
        tenant: owner.tenant.clone(),
        project,
        credential,
        policy: policy::changed(&defaults, &order.policy)?,
        max_concurrent: check_concurrent(order.max_concurrent)?,
        status: KeyStatus::Active,
        created: at,
        note: check_note(order.note)?,
        roles: order.roles,
    };
    check_access(&control, &caller, &pending(), &key.policy).await?;
    let view = control.key_view(&key);
    control.order(Command::CreateKey(key)).await?;
    log::info!(key:% = view.id; "key created");
    Ok(Json(CreatedKey { key: secret, view }))
}

/// Administrators can only pass on their own roles. Otherwise, the security role would include all others.
fn check_roles(order: &CreateKey, caller: &Administrator) -> Result<(), Error> {
    if order.pair && !order.roles.is_empty() {
        return Err(Error::Invalid(
            "roles: only bearer keys can have roles".into(),
        ));
    }
    if order.pending && (!order.roles.is_empty() || order.policy.contains_key("operations")) {
        return Err(Error::Invalid(
            "pending: such a key has no roles, and gets its operations when it is approved".into(),
        ));
    }
    match order.roles.difference(&caller.roles).next() {
        Some(role) => Err(Error::Role(format!(
            "{} cannot grant the {} role without having it; ask root to create this key",
            caller.name,
            role.as_str()
        ))),
        None => Ok(()),
    }
}

/// Checks that the caller may hand out the access that `after` adds to `before`.
async fn check_access(
    control: &Control,
    caller: &Administrator,
    before: &Policy,
    after: &Policy,
) -> Result<(), Error> {
    if !opens_data(before, after) {
        return Ok(());
    }
    let advice = "create a key with --pending, and have an auditor run: izar keys approve";
    control
        .require_both_roles(caller, "giving access to a project's data", advice)
        .await
}

/// Gives a pending key its operations. The auditor never sees its secret.
pub async fn approve(
    Extract(control): Shared,
    Path(id): Path<String>,
    body: JsonBody<Approval>,
) -> Result<Json<KeyView>, Error> {
    let Approval { operations } = read(body).await?;
    let changes = Changes::from_iter([("operations".to_owned(), operations)]);
    repeating(|| async {
        let key = find(&control, &id).await?;
        if !key.policy.is_pending() {
            return Err(Error::Conflict(format!("key {} is not pending", key.id)));
        }
        let policy = policy::changed(&key.policy, &changes)?;
        store_policy(&control, key, policy).await
    })
    .await
}

pub async fn set_policy(
    Extract(control): Shared,
    Extension(caller): Extension<Administrator>,
    Path(id): Path<String>,
    body: JsonBody<Changes>,
) -> Result<Json<KeyView>, Error> {
    let changes = read(body).await?;
    repeating(|| async {
        let key = find(&control, &id).await?;
        let policy = policy::changed(&key.policy, &changes)?;
        check_access(&control, &caller, &key.policy, &policy).await?;
        store_policy(&control, key, policy).await
    })
    .await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "admin.control.keys.SetNote")]
pub struct SetNote {
    note: String,
}

pub async fn set_note(
    Extract(control): Shared,
    Path(id): Path<String>,
    body: JsonBody<SetNote>,
) -> Result<Json<KeyView>, Error> {
    let note = check_note(read(body).await?.note)?;
    let key = find(&control, &id).await?;
    control
        .order(Command::SetNote {
            key: key.id.clone(),
            note: note.clone(),
        })
        .await?;
    Ok(Json(KeyView { note, ..key }))
}

async fn store_policy(
    control: &Control,
    key: KeyView,
    policy: Policy,
) -> Result<Json<KeyView>, Error> {
    let expected = vec![Expected::Policy(key.id.clone(), key.policy.clone().into())];
    let command = Command::SetPolicy {
        key: key.id.clone(),
        policy: policy.clone(),
    };
    control.order_if(expected, command).await?;
    log::info!(key:% = key.id; "key changed");
    Ok(Json(KeyView { policy, ..key }))
}

pub async fn rotate(
    Extract(control): Shared,
    Extension(caller): Extension<Administrator>,
    Path(id): Path<String>,
) -> Result<Json<CreatedKey>, Error> {
    let key = find(&control, &id).await?;
    // A new secret is as good as a new key.
    check_access(&control, &caller, &pending(), &key.policy).await?;
    let (secret, sealed) = new_signing_secret(&control, &key.id);
    control
        .order(Command::AddSecret {
            key: key.id.clone(),
            sealed,
        })
        .await?;
    log::info!(key:% = key.id; "secret added");
    let view = KeyView { secrets: 2, ..key };
    Ok(Json(CreatedKey { key: secret, view }))
}

pub async fn retire(
    Extract(control): Shared,
    Path(id): Path<String>,
) -> Result<Json<KeyView>, Error> {
    let key = find(&control, &id).await?;
    control.order(Command::RetireSecret(key.id.clone())).await?;
    log::info!(key:% = key.id; "secret retired");
    Ok(Json(KeyView {
        secrets: key.secrets - 1,
        pending_at: pending_at(&control, &key.id).await,
        ..key
    }))
}

pub async fn revoke_key(
    Extract(control): Shared,
    Path(id): Path<String>,
) -> Result<Json<KeyView>, Error> {
    let key = find(&control, &id).await?;
    revoke(&control, key).await
}

pub(super) async fn revoke(control: &Control, key: KeyView) -> Result<Json<KeyView>, Error> {
    control.order(Command::RevokeKey(key.id.clone())).await?;
    log::info!(key:% = key.id; "key revoked");
    Ok(Json(KeyView {
        status: KeyStatus::Revoked,
        pending_at: pending_at(control, &key.id).await,
        ..key
    }))
}

pub async fn delete_key(
    Extract(control): Shared,
    Path(id): Path<String>,
) -> Result<Json<KeyView>, Error> {
    let key = find(&control, &id).await?;
    control.order(Command::DeleteKey(key.id.clone())).await?;
    log::info!(key:% = key.id; "key deleted");
    Ok(Json(key))
}

/// Waits briefly for the other site to confirm a change to a key. Returns its name if it has not.
async fn pending_at(control: &Control, key: &KeyId) -> Option<SiteId> {
    let is_pending = control.parts.sites.confirm_key(key).await;
    control.partner().ok().filter(|_| is_pending)
}

/// Finds a key by its id or its access key.
async fn find(control: &Control, name: &str) -> Result<KeyView, Error> {
    let id = match keys::id_of(name) {
        Some(id) => id,
        None => KeyId::new(name).map_err(|e| Error::Invalid(format!("id: {e}")))?,
    };
    let config = control.current().await?;
    let key = config
        .keys
        .get(&id)
        .ok_or_else(|| Error::NotFound(format!("there is no key {name}")))?;
    Ok(control.key_view(key))
}

/// Returns a secret key for a pair, and the same sealed.
fn new_signing_secret(control: &Control, id: &KeyId) -> (String, Vec<u8>) {
    let (secret, place) = (new_secret(PAIR_PREFIX), keys::access_key(id));
    let sealed = control
        .parts
        .master_key
        .seal(place.as_bytes(), secret.as_bytes());
    (secret, sealed)
}

fn new_secret(prefix: &str) -> String {
    let random = rand::rng()
        .sample_iter(rand::distr::Alphanumeric)
        .take(KEY_CHARACTERS)
        .map(char::from);
    prefix.chars().chain(random).collect()
}

fn new_key_id() -> KeyId {
    let random: u64 = rand::random();
    KeyId::new(&format!("key-{random:016x}")).expect("`key-` and hexadecimal digits are a name")
}

fn check_project(project: Option<&str>) -> Result<ProjectId, Error> {
    ProjectId::new(project.unwrap_or(DEFAULT)).map_err(|e| Error::Invalid(format!("project: {e}")))
}

fn check_concurrent(wanted: Option<u32>) -> Result<u32, Error> {
    in_range(
        "max_concurrent",
        wanted.unwrap_or(DEFAULT_CONCURRENT),
        1,
        MAX_CONCURRENT,
    )
}

fn check_note(note: String) -> Result<String, Error> {
    if note.len() > NOTE_BYTES {
        return Err(Error::Invalid(format!(
            "note: {} bytes; use at most {NOTE_BYTES}",
            note.len()
        )));
    }
    if note.chars().any(char::is_control) {
        return Err(Error::Invalid(
            "note: control characters are not allowed".into(),
        ));
    }
    Ok(note)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_long_random_and_recognizable() {
        let (a, b) = (new_secret(BEARER_PREFIX), new_secret(BEARER_PREFIX));
        assert_ne!(a, b);
        assert_eq!(a.len(), BEARER_PREFIX.len() + KEY_CHARACTERS);
        assert!(
            a.strip_prefix(BEARER_PREFIX)
                .unwrap()
                .bytes()
                .all(|c| c.is_ascii_alphanumeric())
        );
    }

    #[test]
    fn notes_and_limits_are_checked() {
        assert!(check_note("x".repeat(NOTE_BYTES)).is_ok());
        assert!(
            check_note("x".repeat(NOTE_BYTES + 1))
                .unwrap_err()
                .to_string()
                .contains("note")
        );
        assert!(check_note("a\nb".into()).is_err());
        assert_eq!(check_concurrent(None).unwrap(), DEFAULT_CONCURRENT);
        assert!(
            check_concurrent(Some(0))
                .unwrap_err()
                .to_string()
                .contains("max_concurrent: 0")
        );
        assert!(
            check_project(Some("No"))
                .unwrap_err()
                .to_string()
                .contains("project")
        );
    }
}
