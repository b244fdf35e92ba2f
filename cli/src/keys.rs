//! `izar keys`: API keys.

mod key_ref;

use anyhow::Context;
use clap::Subcommand;
use izar_admin_types::access::DutySeparationStatus;
use izar_admin_types::{ApiKeyList, ApiKeyStatus, ApiKeyView, CreatedApiKey, Policy};
use izar_client::admin::{AdminClient, percent_encode};
use izar_common::seal::PepperRotationSlot;
use serde_json::json;

use crate::consent::{ConsentArgs, Loss};
use crate::names::ResourceKind;
use crate::sites::require_revoked_everywhere;
use crate::{GlobalArgs, policy, show};
pub use key_ref::ApiKeyRef;

#[derive(Debug, Subcommand)]
pub enum KeysCommand {
    /// Create a key and print it; it cannot be shown again
    Create {
        /// Note about its purpose
        #[arg(long, default_value = "")]
        note: String,
        /// Maximum number of concurrent requests, per controller
        #[arg(long, default_value_t = 256)]
        max_concurrent: u32,
        /// Project that the key belongs to
        #[arg(long, default_value = "default")]
        project: String,
        /// Create an access key and a secret key for the signed API, instead of a bearer key
        #[arg(long)]
        pair: bool,
        /// Administrator roles for the console and /admin/v1; you can only grant your own
        #[arg(long, value_delimiter = ',', value_parser = ["system", "security", "audit"], conflicts_with = "pair")]
        roles: Vec<String>,
        /// The key can do nothing until an auditor runs `izar keys approve`
        #[arg(long, conflicts_with_all = ["roles", "operations"])]
        pending: bool,
        #[command(flatten)]
        policy: Box<policy::AccessPolicyArgs>,
    },
    /// Let a pending key work; needs the audit role
    Approve {
        /// Key id or access key
        id: String,
        /// Allowed operations, separated by commas, or `any`
        #[arg(long, value_name = "LIST", value_parser = policy::parse_names)]
        operations: serde_json::Value,
    },
    /// Show or set whether access to a project's data takes both the security and the audit role
    Separation {
        /// New setting; without it, the current one is shown
        #[arg(value_parser = ["on", "off"])]
        state: Option<String>,
        #[command(flatten)]
        consent: ConsentArgs,
    },
    /// Change the note, scopes and quotas of a key; options that are not given stay unchanged
    Set {
        /// Key id or access key
        id: String,
        /// Note about its purpose
        #[arg(long)]
        note: Option<String>,
        #[command(flatten)]
        policy: Box<policy::AccessPolicyArgs>,
    },
    /// Give a key pair a second secret key; both work until the older one is retired
    Rotate {
        /// Key id or access key
        id: String,
    },
    /// Withdraw the older secret key of a key pair
    Retire(IrreversibleApiKeyArgs),
    /// List keys, without their secrets
    List,
    /// Show the key that a secret belongs to
    Identify {
        /// Bearer key or secret key; `-` reads it from standard input
        secret: String,
    },
    /// Revoke a key permanently; fails if the other site does not confirm it, but the key is revoked here in any case
    Revoke {
        /// Key id, access key or secret; `-` reads it from standard input
        id: String,
        /// Only show the key that would be affected
        #[arg(long)]
        dry_run: bool,
        /// Has no effect, because every revocation is strict
        #[arg(long)]
        strict: bool,
    },
    /// Remove a revoked key from the list; the records of its requests remain
    Remove(IrreversibleApiKeyArgs),
}

/// The key of a command that cannot be undone.
#[derive(Debug, clap::Args)]
pub struct IrreversibleApiKeyArgs {
    /// Key id or access key, as shown by `izar keys list`
    id: String,
    /// Only show the key that would be affected
    #[arg(long)]
    dry_run: bool,
}

pub async fn run(command: KeysCommand, globals: &GlobalArgs) -> anyhow::Result<()> {
    let admin = globals.admin();
    let path = |id: &str, action: &str| format!("/v1/keys/{}/{action}", percent_encode(id));
    match command {
        KeysCommand::Create {
            note,
            max_concurrent,
            project,
            pair,
            roles,
            pending,
            policy,
        } => {
            let mut body = json!({
                "note": note, "max_concurrent": max_concurrent, "project": project,
                "pair": pair, "policy": policy.into_changes(), "roles": roles,
            });
            if pending {
                body["pending"] = true.into();
            }
            let created: CreatedApiKey = admin.post("/v1/keys", &body).await?;
            warn_if_unusable(&created.view, &admin).await;
            show::print(globals.json, &created, format_new_secret)?;
            print_expiry(&created.view, globals).await
        }
        KeysCommand::Approve { id, operations } => {
            let body = json!({"operations": operations});
            show::print(
                globals.json,
                &admin.post(&path(&id, "approve"), &body).await?,
                format_key,
            )
        }
        KeysCommand::Separation { state, consent } => {
            let mut view: DutySeparationStatus = admin.get("/v1/separation").await?;
            if let Some(state) = state {
                let enabled = state == "on";
                if view.enabled && !enabled {
                    let effect =
                        "lets the security role alone make a key that reads any conversation";
                    consent.require(Loss::new(effect), globals.json).await?;
                }
                view = admin
                    .put("/v1/separation", &json!({"enabled": enabled}))
                    .await?;
            }
            show::print(globals.json, &view, |view| {
                format!("separation is {}\n", describe_separation(view))
            })
        }
        KeysCommand::Set { id, note, policy } => {
            let mut view: Option<ApiKeyView> = None;
            let changes = policy.into_changes();
            if changes != json!({}) {
                view = Some(admin.put(&path(&id, "policy"), &changes).await?);
            }
            if let Some(note) = note {
                view = Some(
                    admin
                        .put(&path(&id, "note"), &json!({"note": note}))
                        .await?,
                );
            }
            let view = view.context("nothing to change; see: izar keys set --help")?;
            warn_if_unusable(&view, &admin).await;
            show::print(globals.json, &view, |view| {
                format!("changed key {}\n{}", view.id, format_key(view))
            })?;
            print_expiry(&view, globals).await
        }
        KeysCommand::Rotate { id } => {
            let rotated = admin.post(&path(&id, "rotate"), &json!({})).await?;
            show::print(globals.json, &rotated, format_new_secret)
        }
        KeysCommand::Identify { secret } => {
            let key = ApiKeyRef::from_argument(&secret)?.find(&admin).await?;
            show::print(globals.json, &key, format_key)
        }
        KeysCommand::Retire(IrreversibleApiKeyArgs { id, dry_run })
        | KeysCommand::Revoke { id, dry_run, .. }
        | KeysCommand::Remove(IrreversibleApiKeyArgs { id, dry_run })
            if dry_run =>
        {
            let key = ApiKeyRef::from_argument(&id)?.find(&admin).await?;
            show::print(globals.json, &key, |key| {
                format!("{}\nNothing was changed.\n", format_key(key))
            })
        }
        KeysCommand::Retire(IrreversibleApiKeyArgs { id, .. }) => {
            let view: ApiKeyView = admin.post(&path(&id, "retire"), &json!({})).await?;
            show::print(globals.json, &view, |v| {
                format!(
                    "the older secret of key {} is retired{}\n",
                    v.id,
                    pending_site_note(v)
                )
            })?;
            require_revoked_everywhere(view.pending_at.as_ref(), &admin).await
        }
        KeysCommand::List => show::print(
            globals.json,
            &globals.get_listing::<ApiKeyList>("/v1/keys").await?,
            |all| format_keys(&all.keys),
        ),
        KeysCommand::Revoke { id, .. } => {
            let view: ApiKeyView = ApiKeyRef::from_argument(&id)?.revoke(&admin).await?;
            show::print(globals.json, &view, |v| {
                format!("key {} is revoked{}\n", v.id, pending_site_note(v))
            })?;
            require_revoked_everywhere(view.pending_at.as_ref(), &admin).await
        }
        KeysCommand::Remove(IrreversibleApiKeyArgs { id, .. }) => {
            let view: ApiKeyView = admin
                .delete(&format!("/v1/keys/{}", percent_encode(&id)))
                .await?;
            show::print(globals.json, &view, |v| {
                format!("key {} is deleted\n", v.id)
            })
        }
    }
}

/// Says in one line whether separation is on, and what that leaves open.
pub fn describe_separation(
    DutySeparationStatus {
        enabled,
        mixed_keys,
    }: &DutySeparationStatus,
) -> String {
    let state = if *enabled {
        "on"
    } else {
        "off: the security role alone can make a key that reads any conversation, and new keys with roles can read their project's data"
    };
    let keys: Vec<_> = mixed_keys.iter().map(|key| key.as_str()).collect();
    if keys.is_empty() {
        state.to_owned()
    } else {
        format!(
            "{state}; keys with both a role and access to data: {}",
            keys.join(", ")
        )
    }
}

fn format_new_secret(CreatedApiKey { key, view }: &CreatedApiKey) -> String {
    let id = &view.id;
    match &view.access_key {
        None => format!("{key}\n\nThis is key {id}. It is not stored and cannot be shown again.\n"),
        Some(access_key) => format!(
            "access key  {access_key}\nsecret key  {key}\n\nThe secret key cannot be shown again.\n"
        ),
    }
}

/// Says when a key stops working: at its own expiry, or at its project's if that comes first.
async fn print_expiry(key: &ApiKeyView, globals: &GlobalArgs) -> anyhow::Result<()> {
    if globals.json {
        return Ok(());
    }
    let projects = ResourceKind::PROJECT.list(&globals.admin()).await;
    let project = projects.find(key.project.as_str());
    let project_ms = project.and_then(|project| project["policy"]["expires_ms"].as_u64());
    let key_ms = key.policy.expires_ms;
    let earlier_ms = project_ms.filter(|end_ms| key_ms.is_none_or(|key_ms| *end_ms < key_ms));
    show::write(
        &(policy::describe_expiry("It", key_ms)
            + &policy::describe_expiry("Its project", earlier_ms)),
    )
}

async fn warn_if_unusable(key: &ApiKeyView, admin: &AdminClient) {
    let id = &key.id;
    policy::warn_about_scopes(&key.policy, &format!("key {id}"), admin).await;
    if key.policy.is_pending() {
        eprintln!("key {id} can do nothing until an auditor runs: izar keys approve {id}");
    } else if let Some(key_operations) = &key.policy.operations
        && let Some(project) = ResourceKind::PROJECT
            .list(admin)
            .await
            .find(key.project.as_str())
        && let Ok(allowed) = serde_json::from_value::<Policy>(project["policy"].clone())
        && key.roles.is_empty()
        && !key_operations
            .iter()
            .chain(allowed.operations.iter().flatten())
            .any(|operation| key.policy.allows(*operation) && allowed.allows(*operation))
    {
        eprintln!(
            "warning: key {id} can do nothing, because project {} allows none of its operations",
            key.project
        );
    }
}

fn pending_site_note(key: &ApiKeyView) -> String {
    let warn = |site| {
        format!(
            " here, but pending at site {site}, which may still accept it; repeat this command there"
        )
    };
    key.pending_at.as_ref().map(warn).unwrap_or_default()
}

fn format_key(key: &ApiKeyView) -> String {
    format_keys(std::slice::from_ref(key))
}

fn format_keys(keys: &[ApiKeyView]) -> String {
    let rows: Vec<Vec<String>> = keys
        .iter()
        .map(|key| {
            let status = match key.status {
                ApiKeyStatus::Active if policy::is_expired(&key.policy) => "expired",
                ApiKeyStatus::Active if key.policy.is_pending() => "pending",
                ApiKeyStatus::Active if key.secrets > 1 => "rotating",
                ApiKeyStatus::Active => "active",
                ApiKeyStatus::Revoked => "revoked",
            };
            vec![
                key.access_key.clone().unwrap_or_else(|| key.id.to_string()),
                key.project.to_string(),
                status.to_owned(),
                key.max_concurrent.to_string(),
                show::time(key.created_ms),
                match key.pepper {
                    PepperRotationSlot::Current => "",
                    PepperRotationSlot::Next => "next",
                    PepperRotationSlot::Previous => "previous",
                    PepperRotationSlot::Unknown => "unknown",
                }
                .to_owned(),
                key.roles
                    .iter()
                    .map(|role| role.as_str())
                    .collect::<Vec<_>>()
                    .join(","),
                show::or_dash(
                    key.last_used_ms
                        .map(show::time)
                        .or(key.last_used_day.clone()),
                ),
                policy::summary(&key.policy, None),
                key.note.clone(),
            ]
        })
        .collect();
    show::table(
        &[
            "KEY",
            "PROJECT",
            "STATUS",
            "AT ONCE",
            "CREATED (UTC)",
            "PEPPER",
            "ROLES",
            "LAST USED (UTC)",
            "LIMITS",
            "NOTE",
        ],
        &rows,
    )
}
