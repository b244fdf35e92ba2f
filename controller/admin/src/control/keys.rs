//! Creates, changes, revokes and deletes bearer keys and key pairs.

use std::collections::BTreeSet;

use axum::extract::{Path, State};
use axum::{Extension, Json};
use izar_admin_types::access::AdminIdentity;
use izar_admin_types::{ApiKeyView, CreatedApiKey};
use izar_common::id::{ApiKeyId, ProjectId, SiteId};
use izar_common::secret_scan::{BEARER_KEY_PREFIX, KEY_PAIR_SECRET_PREFIX};
use izar_state::access::keys::{self, ApiKeyCredential};
use izar_state::access::policy::Policy;
use izar_state::access::tenants::DEFAULT_TENANT_AND_PROJECT;
use izar_state::command::{Command, CommandRejection};
use izar_state::preconditions::CommandPrecondition;
use izar_state::{ApiKey, ApiKeyStatus};
use rand::RngExt;
use schemars::JsonSchema;
use serde::Deserialize;

use super::error::Error;
use super::policy::{self, AccessPolicyPatch};
use super::proposals::{UnreadJsonBody, check_range, read_json, retry_on_conflict};
use super::roles::AdminRole;
use super::separation::{API_SCOPES_WITHOUT_DATA_ACCESS, grants_data_access, pending_policy};
use super::{ControlApi, ControlApiState};

/// How many requests of one key may run at the same time, for each controller: the default and the
/// largest value.
const DEFAULT_KEY_CONCURRENCY: u32 = 256;
const MAX_KEY_CONCURRENCY: u32 = 100_000;

/// Longest note.
const MAX_KEY_NOTE_BYTES: usize = 256;

/// Random characters in a key after the prefix: 62^40 is 238 bits.
pub(super) const KEY_SECRET_RANDOM_CHARS: usize = 40;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateKey {
    #[serde(default)]
    note: String,
    max_concurrent: Option<u32>,
    project: Option<String>,
    #[serde(default)]
    pair: bool,
    #[serde(default)]
    #[schemars(with = "Policy")]
    policy: AccessPolicyPatch,
    #[serde(default)]
    roles: BTreeSet<AdminRole>,
    /// The key can do nothing until the audit role approves it.
    #[serde(default)]
    pending: bool,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Approval {
    /// As in a policy: null allows all.
    operations: serde_json::Value,
}

pub async fn create_key(
    State(control): ControlApiState,
    Extension(caller): Extension<AdminIdentity>,
    body: UnreadJsonBody<CreateKey>,
) -> Result<Json<CreatedApiKey>, Error> {
    let request = read_json(body).await?;
    check_roles(&request, &caller)?;
    let id = new_key_id();
    let (secret, credential, mut defaults) = if request.pair {
        let (secret, sealed) = new_signing_secret(&control, &id);
        let secrets = vec![sealed];
        (
            secret,
            ApiKeyCredential::Pair { secrets },
            Policy::for_new_key_pair(),
        )
    } else {
        control
            .deps
            .keys
            .check_shared_pepper()
            .map_err(Error::Conflict)?;
        let secret = new_secret(BEARER_KEY_PREFIX);
        let pepper = &control.deps.pepper;
        let credential = ApiKeyCredential::Bearer {
            secret_hash: pepper.keyed_hash(&secret),
            pepper: pepper.fingerprint(),
        };
        (secret, credential, Policy::default())
    };
    let created_at = control.deps.raft.clock().now();
    let config = control.linearizable_config().await?;
    let project = parse_project_or_default(request.project.as_deref())?;
    let owning_project = config
        .projects
        .get(&project)
        .ok_or_else(|| CommandRejection::UnknownProject(project.to_string()))?;
    control.enable_separation_if_new().await?;
    if request.pending {
        defaults.operations = pending_policy().operations;
    } else if !request.roles.is_empty() && control.has_duty_separation() {
        defaults.operations = Some(API_SCOPES_WITHOUT_DATA_ACCESS.into());
    }
    let key = ApiKey {
        id,
        tenant: owning_project.tenant.clone(),
        project,
        credential,
        policy: policy::apply_patch(&defaults, &request.policy)?,
        max_concurrent: check_max_concurrent(request.max_concurrent)?,
        status: ApiKeyStatus::Active,
        created: created_at,
        note: check_note(request.note)?,
        roles: request.roles,
    };
    check_may_grant_access(&control, &caller, &pending_policy(), &key.policy).await?;
    let view = control.key_view(&key);
    control.propose(Command::CreateKey(key)).await?;
    log::info!(key:% = view.id; "key created");
    Ok(Json(CreatedApiKey { key: secret, view }))
}

/// Administrators can only pass on their own roles. Otherwise, the security role would include all others.
fn check_roles(request: &CreateKey, caller: &AdminIdentity) -> Result<(), Error> {
    if request.pair && !request.roles.is_empty() {
        return Err(Error::Invalid(
            "roles: only bearer keys can have roles".into(),
        ));
    }
    if request.pending && (!request.roles.is_empty() || request.policy.contains_key("operations")) {
        return Err(Error::Invalid(
            "pending: such a key has no roles, and gets its operations when it is approved".into(),
        ));
    }
    match request.roles.difference(&caller.roles).next() {
        Some(role) => Err(Error::MissingRole(format!(
            "{} cannot grant the {} role without having it; ask root to create this key",
            caller.name,
            role.as_str()
        ))),
        None => Ok(()),
    }
}

/// Checks that the caller may hand out the access that `after` adds to `before`.
async fn check_may_grant_access(
    control: &ControlApi,
    caller: &AdminIdentity,
    before: &Policy,
    after: &Policy,
) -> Result<(), Error> {
    if !grants_data_access(before, after) {
        return Ok(());
    }
    let advice = "create a key with --pending, and have an auditor run: izar keys approve";
    control
        .require_both_roles(caller, "giving access to a project's data", advice)
        .await
}

/// Gives a pending key its operations. The auditor never sees its secret.
pub async fn approve(
    State(control): ControlApiState,
    Path(id): Path<String>,
    body: UnreadJsonBody<Approval>,
) -> Result<Json<ApiKeyView>, Error> {
    let Approval { operations } = read_json(body).await?;
    let changes = AccessPolicyPatch::from_iter([("operations".to_owned(), operations)]);
    retry_on_conflict(|| async {
        let key = find_key(&control, &id).await?;
        if !key.policy.is_pending() {
            return Err(Error::Conflict(format!("key {} is not pending", key.id)));
        }
        let policy = policy::apply_patch(&key.policy, &changes)?;
        propose_policy(&control, key, policy).await
    })
    .await
}

pub async fn set_policy(
    State(control): ControlApiState,
    Extension(caller): Extension<AdminIdentity>,
    Path(id): Path<String>,
    body: UnreadJsonBody<AccessPolicyPatch>,
) -> Result<Json<ApiKeyView>, Error> {
    let changes = read_json(body).await?;
    retry_on_conflict(|| async {
        let key = find_key(&control, &id).await?;
        let policy = policy::apply_patch(&key.policy, &changes)?;
        check_may_grant_access(&control, &caller, &key.policy, &policy).await?;
        propose_policy(&control, key, policy).await
    })
    .await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetNote {
    note: String,
}

pub async fn set_note(
    State(control): ControlApiState,
    Path(id): Path<String>,
    body: UnreadJsonBody<SetNote>,
) -> Result<Json<ApiKeyView>, Error> {
    let note = check_note(read_json(body).await?.note)?;
    let key = find_key(&control, &id).await?;
    control
        .propose(Command::SetNote {
            key: key.id.clone(),
            note: note.clone(),
        })
        .await?;
    Ok(Json(ApiKeyView { note, ..key }))
}

async fn propose_policy(
    control: &ControlApi,
    key: ApiKeyView,
    policy: Policy,
) -> Result<Json<ApiKeyView>, Error> {
    let preconditions = vec![CommandPrecondition::Policy(
        key.id.clone(),
        key.policy.clone().into(),
    )];
    let command = Command::SetPolicy {
        key: key.id.clone(),
        policy: policy.clone(),
    };
    control.propose_if_unchanged(preconditions, command).await?;
    log::info!(key:% = key.id; "key changed");
    Ok(Json(ApiKeyView { policy, ..key }))
}

pub async fn rotate(
    State(control): ControlApiState,
    Extension(caller): Extension<AdminIdentity>,
    Path(id): Path<String>,
) -> Result<Json<CreatedApiKey>, Error> {
    let key = find_key(&control, &id).await?;
    // A new secret is as good as a new key.
    check_may_grant_access(&control, &caller, &pending_policy(), &key.policy).await?;
    let (secret, sealed) = new_signing_secret(&control, &key.id);
    control
        .propose(Command::AddSecret {
            key: key.id.clone(),
            sealed,
        })
        .await?;
    log::info!(key:% = key.id; "secret added");
    let view = ApiKeyView { secrets: 2, ..key };
    Ok(Json(CreatedApiKey { key: secret, view }))
}

pub async fn retire(
    State(control): ControlApiState,
    Path(id): Path<String>,
) -> Result<Json<ApiKeyView>, Error> {
    let key = find_key(&control, &id).await?;
    control
        .propose(Command::RetireSecret(key.id.clone()))
        .await?;
    log::info!(key:% = key.id; "secret retired");
    Ok(Json(ApiKeyView {
        secrets: key.secrets - 1,
        pending_at: wait_for_partner_ack(&control, &key.id).await,
        ..key
    }))
}

pub async fn revoke_key(
    State(control): ControlApiState,
    Path(id): Path<String>,
) -> Result<Json<ApiKeyView>, Error> {
    let key = find_key(&control, &id).await?;
    revoke(&control, key).await
}

pub(super) async fn revoke(
    control: &ControlApi,
    key: ApiKeyView,
) -> Result<Json<ApiKeyView>, Error> {
    control.propose(Command::RevokeKey(key.id.clone())).await?;
    log::info!(key:% = key.id; "key revoked");
    Ok(Json(ApiKeyView {
        status: ApiKeyStatus::Revoked,
        pending_at: wait_for_partner_ack(control, &key.id).await,
        ..key
    }))
}

pub async fn delete_key(
    State(control): ControlApiState,
    Path(id): Path<String>,
) -> Result<Json<ApiKeyView>, Error> {
    let key = find_key(&control, &id).await?;
    control.propose(Command::DeleteKey(key.id.clone())).await?;
    log::info!(key:% = key.id; "key deleted");
    Ok(Json(key))
}

/// Waits briefly for the other site to confirm a change to a key. Returns the site's name if it has not.
async fn wait_for_partner_ack(control: &ControlApi, key: &ApiKeyId) -> Option<SiteId> {
    let is_pending = control.deps.partner_link.confirm_key(key).await;
    control.partner_site().ok().filter(|_| is_pending)
}

/// Finds a key by its id or its access key.
async fn find_key(control: &ControlApi, name: &str) -> Result<ApiKeyView, Error> {
    let id = match keys::id_of_access_key(name) {
        Some(id) => id,
        None => ApiKeyId::new(name).map_err(|e| Error::Invalid(format!("id: {e}")))?,
    };
    let config = control.linearizable_config().await?;
    let key = config
        .keys
        .get(&id)
        .ok_or_else(|| Error::NotFound(format!("there is no key {name}")))?;
    Ok(control.key_view(key))
}

/// Returns a new secret key for a pair, in plain text and sealed.
fn new_signing_secret(control: &ControlApi, id: &ApiKeyId) -> (String, Vec<u8>) {
    let secret = new_secret(KEY_PAIR_SECRET_PREFIX);
    let access_key = keys::access_key(id);
    let sealed = control
        .deps
        .master_key
        .seal(access_key.as_bytes(), secret.as_bytes());
    (secret, sealed)
}

fn new_secret(prefix: &str) -> String {
    let random = rand::rng()
        .sample_iter(rand::distr::Alphanumeric)
        .take(KEY_SECRET_RANDOM_CHARS)
        .map(char::from);
    prefix.chars().chain(random).collect()
}

fn new_key_id() -> ApiKeyId {
    let random: u64 = rand::random();
    ApiKeyId::new(&format!("key-{random:016x}")).expect("`key-` and hexadecimal digits are a name")
}

fn parse_project_or_default(project: Option<&str>) -> Result<ProjectId, Error> {
    ProjectId::new(project.unwrap_or(DEFAULT_TENANT_AND_PROJECT))
        .map_err(|e| Error::Invalid(format!("project: {e}")))
}

fn check_max_concurrent(requested: Option<u32>) -> Result<u32, Error> {
    check_range(
        "max_concurrent",
        requested.unwrap_or(DEFAULT_KEY_CONCURRENCY),
        1,
        MAX_KEY_CONCURRENCY,
    )
}

fn check_note(note: String) -> Result<String, Error> {
    if note.len() > MAX_KEY_NOTE_BYTES {
        return Err(Error::Invalid(format!(
            "note: {} bytes; use at most {MAX_KEY_NOTE_BYTES}",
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
        let a = new_secret(BEARER_KEY_PREFIX);
        let b = new_secret(BEARER_KEY_PREFIX);
        assert_ne!(a, b);
        assert_eq!(a.len(), BEARER_KEY_PREFIX.len() + KEY_SECRET_RANDOM_CHARS);
        assert!(
            a.strip_prefix(BEARER_KEY_PREFIX)
                .unwrap()
                .bytes()
                .all(|c| c.is_ascii_alphanumeric())
        );
    }

    #[test]
    fn notes_and_limits_are_checked() {
        assert!(check_note("x".repeat(MAX_KEY_NOTE_BYTES)).is_ok());
        assert!(
            check_note("x".repeat(MAX_KEY_NOTE_BYTES + 1))
                .unwrap_err()
                .to_string()
                .contains("note")
        );
        assert!(check_note("a\nb".into()).is_err());
        assert_eq!(check_max_concurrent(None).unwrap(), DEFAULT_KEY_CONCURRENCY);
        assert!(
            check_max_concurrent(Some(0))
                .unwrap_err()
                .to_string()
                .contains("max_concurrent: 0")
        );
        assert!(
            parse_project_or_default(Some("No"))
                .unwrap_err()
                .to_string()
                .contains("project")
        );
    }
}
