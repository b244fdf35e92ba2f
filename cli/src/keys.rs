//! `izar keys`: API keys.

mod named;

use anyhow::{Context, ensure};
use clap::Subcommand;
use izar_admin_types::access::Separation;
use izar_admin_types::{CreatedKey, KeyStatus, KeyView, Keys, Policy};
use izar_client::admin::{Admin, escape};
use izar_common::seal::Under;
use serde_json::json;

use crate::names::Kind;
use crate::{Common, policy, show};
pub use named::Named;

#[derive(Debug, Subcommand)]
pub enum Command {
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
        policy: Box<policy::Options>,
    },
    /// Let a pending key work; needs the audit role
    Approve {
        /// Key id or access key
        id: String,
        /// Allowed operations, separated by commas, or `any`
        #[arg(long, value_name = "LIST", value_parser = policy::names)]
        operations: serde_json::Value,
    },
    /// Show or set whether access to a project's data takes both the security and the audit role
    Separation {
        /// New setting; without it, the current one is shown
        #[arg(value_parser = ["on", "off"])]
        state: Option<String>,
    },
    /// Change the note, scopes and quotas of a key; options that are not given stay unchanged
    Set {
        /// Key id or access key
        id: String,
        /// Note about its purpose
        #[arg(long)]
        note: Option<String>,
        #[command(flatten)]
        policy: Box<policy::Options>,
    },
    /// Give a key pair a second secret key; both work until the older one is retired
    Rotate {
        /// Key id or access key
        id: String,
    },
    /// Withdraw the older secret key of a key pair
    Retire(Target),
    /// List keys, without their secrets
    List,
    /// Show the key that a secret belongs to
    Identify {
        /// Bearer key or secret key; `-` reads it from standard input
        secret: String,
    },
    /// Revoke a key permanently
    Revoke {
        /// Key id, access key or secret; `-` reads it from standard input
        id: String,
        /// Only show the key that would be affected
        #[arg(long)]
        dry_run: bool,
        /// Exit with 1 if the other site has not confirmed it; the key is revoked here in any case
        #[arg(long)]
        strict: bool,
    },
    /// Remove a revoked key from the list; the records of its requests remain
    #[command(visible_alias = "delete")]
    Remove(Target),
}

/// The key of a command that cannot be undone.
#[derive(Debug, clap::Args)]
pub struct Target {
    /// Key id or access key, as shown by `izar keys list`
    id: String,
    /// Only show the key that would be affected
    #[arg(long)]
    dry_run: bool,
}

pub async fn run(command: Command, common: &Common) -> anyhow::Result<()> {
    let admin = common.admin();
    let path = |id: &str, action: &str| format!("/v1/keys/{}/{action}", escape(id));
    match command {
        Command::Create {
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
                "pair": pair, "policy": policy.changes(), "roles": roles,
            });
            // An older controller refuses fields that it does not know.
            if pending {
                body["pending"] = true.into();
            }
            let created: CreatedKey = admin.post("/v1/keys", &body).await?;
            warn_if_unusable(&created.view, &admin).await;
            show::print(common.json, &created, secret)?;
            print_expiry(&created.view, common).await
        }
        Command::Approve { id, operations } => {
            let body = json!({"operations": operations});
            show::print(
                common.json,
                &admin.post(&path(&id, "approve"), &body).await?,
                describe,
            )
        }
        Command::Separation { state } => {
            let view = match state {
                Some(state) => {
                    admin
                        .put("/v1/separation", &json!({"enabled": state == "on"}))
                        .await?
                }
                None => admin.get("/v1/separation").await?,
            };
            show::print(common.json, &view, |view| {
                format!("separation is {}\n", separation(view))
            })
        }
        Command::Set { id, note, policy } => {
            let mut view: Option<KeyView> = None;
            if let Some(note) = note {
                view = Some(
                    admin
                        .put(&path(&id, "note"), &json!({"note": note}))
                        .await?,
                );
            }
            let changes = policy.changes();
            if changes != json!({}) {
                view = Some(admin.put(&path(&id, "policy"), &changes).await?);
            }
            let view = view.context("nothing to change; see: izar keys set --help")?;
            warn_if_unusable(&view, &admin).await;
            show::print(common.json, &view, |view| {
                format!("changed key {}\n{}", view.id, describe(view))
            })?;
            print_expiry(&view, common).await
        }
        Command::Rotate { id } => {
            let rotated = admin.post(&path(&id, "rotate"), &json!({})).await?;
            show::print(common.json, &rotated, secret)
        }
        Command::Identify { secret } => {
            let key = Named::read(&secret)?.find(&admin).await?;
            show::print(common.json, &key, describe)
        }
        Command::Retire(Target { id, dry_run })
        | Command::Revoke { id, dry_run, .. }
        | Command::Remove(Target { id, dry_run })
            if dry_run =>
        {
            let key = Named::read(&id)?.find(&admin).await?;
            show::print(common.json, &key, |key| {
                format!("{}\nNothing was changed.\n", describe(key))
            })
        }
        Command::Retire(Target { id, .. }) => {
            let view: KeyView = admin.post(&path(&id, "retire"), &json!({})).await?;
            show::print(common.json, &view, |v| {
                format!(
                    "the older secret of key {} is retired{}\n",
                    v.id,
                    pending(v)
                )
            })
        }
        Command::List => show::print(
            common.json,
            &admin.get::<Keys>(&common.listing("/v1/keys")).await?,
            |all| table(&all.keys),
        ),
        Command::Revoke { id, strict, .. } => {
            let view: KeyView = Named::read(&id)?.revoke(&admin).await?;
            show::print(common.json, &view, |v| {
                format!("key {} is revoked{}\n", v.id, pending(v))
            })?;
            ensure!(
                !strict || view.pending_at.is_none(),
                "the other site has not confirmed the revocation"
            );
            Ok(())
        }
        Command::Remove(Target { id, .. }) => {
            let view: KeyView = admin.delete(&format!("/v1/keys/{}", escape(&id))).await?;
            show::print(common.json, &view, |v| format!("key {} is deleted\n", v.id))
        }
    }
}

/// Says in one line whether separation is on, and what that leaves open.
pub fn separation(
    Separation {
        enabled,
        mixed_keys,
    }: &Separation,
) -> String {
    let state = match enabled {
        true => "on",
        false => {
            "off: the security role alone can make a key that reads any conversation, and new keys with roles can read their project's data"
        }
    };
    let keys: Vec<_> = mixed_keys.iter().map(|key| key.as_str()).collect();
    match keys.is_empty() {
        true => state.to_owned(),
        false => format!(
            "{state}; keys with both a role and access to data: {}",
            keys.join(", ")
        ),
    }
}

fn secret(CreatedKey { key, view }: &CreatedKey) -> String {
    let id = &view.id;
    match &view.access_key {
        None => format!("{key}\n\nThis is key {id}. It is not stored and cannot be shown again.\n"),
        Some(access) => format!(
            "access key  {access}\nsecret key  {key}\n\nThe secret key cannot be shown again.\n"
        ),
    }
}

/// Says when a key stops working: at its own expiry, or at its project's if that comes first.
async fn print_expiry(key: &KeyView, common: &Common) -> anyhow::Result<()> {
    if common.json {
        return Ok(());
    }
    let projects = Kind::PROJECT.list(&common.admin()).await;
    let project = projects.find(key.project.as_str());
    let project_ms = project.and_then(|project| project["policy"]["expires_ms"].as_u64());
    let own_ms = key.policy.expires_ms;
    let earlier_ms = project_ms.filter(|end_ms| own_ms.is_none_or(|own_ms| *end_ms < own_ms));
    show::write(&(policy::expiry("It", own_ms) + &policy::expiry("Its project", earlier_ms)))
}

async fn warn_if_unusable(key: &KeyView, admin: &Admin) {
    let id = &key.id;
    policy::warn(&key.policy, &format!("key {id}"), admin).await;
    if key.policy.is_pending() {
        eprintln!("key {id} can do nothing until an auditor runs: izar keys approve {id}");
    } else if let Some(own) = &key.policy.operations
        && let Some(project) = Kind::PROJECT.list(admin).await.find(key.project.as_str())
        && let Ok(allowed) = serde_json::from_value::<Policy>(project["policy"].clone())
        && key.roles.is_empty()
        && !own
            .iter()
            .chain(allowed.operations.iter().flatten())
            .any(|one| key.policy.allows(*one) && allowed.allows(*one))
    {
        eprintln!(
            "warning: key {id} can do nothing, because project {} allows none of its operations",
            key.project
        );
    }
}

fn pending(key: &KeyView) -> String {
    let warn = |site| {
        format!(
            " here, but pending at site {site}, which may still accept it; repeat this command there"
        )
    };
    key.pending_at.as_ref().map(warn).unwrap_or_default()
}

fn describe(key: &KeyView) -> String {
    table(std::slice::from_ref(key))
}

fn table(keys: &[KeyView]) -> String {
    let rows: Vec<Vec<String>> = keys
        .iter()
        .map(|k| {
            let status = match k.status {
                KeyStatus::Active if policy::is_expired(&k.policy) => "expired",
                KeyStatus::Active if k.policy.is_pending() => "pending",
                KeyStatus::Active if k.secrets > 1 => "rotating",
                KeyStatus::Active => "active",
                KeyStatus::Revoked => "revoked",
            };
            vec![
                k.access_key.clone().unwrap_or_else(|| k.id.to_string()),
                k.project.to_string(),
                status.to_owned(),
                k.max_concurrent.to_string(),
                show::time(k.created_ms),
                match k.pepper {
                    Under::Current => "",
                    Under::Next => "next",
                    Under::Previous => "previous",
                    Under::Unknown => "unknown",
                }
                .to_owned(),
                k.roles
                    .iter()
                    .map(|role| role.as_str())
                    .collect::<Vec<_>>()
                    .join(","),
                show::or_dash(k.last_used_ms.map(show::time).or(k.last_used_day.clone())),
                policy::summary(&k.policy),
                k.note.clone(),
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
