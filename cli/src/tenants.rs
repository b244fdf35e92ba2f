//! `izar tenants` and `izar projects`: who keys belong to, and the settings of their requests.

mod intent;

use std::path::PathBuf;

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use izar_admin_types::storage::{RestoredItemCounts, TenantRestoreResult};
use izar_admin_types::{Project, ProjectList, TenantList, TenantView, WithDisplayName};
use izar_backup::tenant;
use izar_client::admin::percent_encode;
use izar_common::chat::PriorityClass;
use izar_common::clock::wall_ms;
use izar_common::id::TenantId;
use izar_store::location::{BackupLocation, CompletedUpload};
use izar_terminal::progress::start_transfer;
use serde_json::{Value, json};

use crate::backup::download;
use crate::consent::{ConsentArgs, Recoverable};
use crate::duration::{MS_PER_HOUR, parse_units};
use crate::names::ResourceKind;
use crate::{GlobalArgs, erase, policy, project_restore, show};
use intent::Intent;

/// The values of `--replicated`, in the order of `PartnerReplicationMode`.
const REPLICATION_MODE_NAMES: [&str; 3] = ["async", "available", "strict"];
/// The values of `--cache`, in the order of `AnswerCacheMode`.
const ANSWER_CACHE_MODE_NAMES: [&str; 3] = ["off", "repeatable", "all"];

#[derive(Debug, Args)]
pub struct TenantArgs {
    /// Name of the tenant
    name: String,
    /// Name for bills and the console, in any script, of up to 100 characters; "" removes it
    #[arg(long, value_name = "TEXT")]
    display_name: Option<String>,
    /// Share of scarce capacity, relative to other tenants: 1 to 1000 [default: unchanged, or 1
    /// for a new tenant]
    #[arg(long)]
    weight: Option<u32>,
    /// Time zone in which its days and months begin, such as Asia/Shanghai [default: UTC]
    #[arg(long)]
    time_zone: Option<String>,
    /// Hours to keep a conversation after its last turn, or a duration such as 30d [default: 24]
    #[arg(long, value_parser = parse_units::<MS_PER_HOUR, u32>)]
    context_hours: Option<u32>,
    /// Space for its conversations and files on each controller, in MiB [default: 1024]
    #[arg(long)]
    context_mib: Option<u32>,
    /// Folder for its conversations and files, the same on every controller; `default` is the data
    /// directory. A custom folder is excluded from `izar backup`: use `izar tenants backup`
    #[arg(long, value_name = "DIR")]
    storage: Option<String>,
    /// Like `projects set --replicated`, for all turns of its stored conversations [default: async]
    #[arg(long, value_parser = REPLICATION_MODE_NAMES)]
    replicated: Option<String>,
    /// Key in the KMS that protects its conversations and audited texts from now on; `none` is the
    /// master key [default: none]
    #[arg(long, value_name = "LABEL")]
    kms_key: Option<String>,
    /// Let its projects share one prefix cache. A hit then tells one project that another has sent
    /// the same prompt [default: false]
    #[arg(long, value_name = "BOOL")]
    share_prefix_cache: Option<bool>,
    /// Prompt and answer tokens per calendar month, for all its projects together, or `unlimited`
    #[arg(long, value_name = "N", value_parser = policy::parse_limit)]
    tokens_per_month: Option<Value>,
    #[command(flatten)]
    consent: ConsentArgs,
}

#[derive(Debug, Subcommand)]
pub enum TenantsCommand {
    /// Create a tenant, or change it; options that are not given stay unchanged
    Set(TenantArgs),
    /// Create a tenant; changing one that exists needs --yes
    Create(TenantArgs),
    /// Remove a tenant that has no projects; its usage and audit records stay, and `set` brings it back
    Remove {
        /// Name of the tenant
        name: String,
    },
    /// List tenants
    List,
    /// Create an encrypted backup of a tenant's conversations and files
    Backup {
        /// Name of the tenant
        name: TenantId,
        /// Where to store it: a folder, or s3://BUCKET/PREFIX
        #[arg(long, value_name = "PLACE")]
        to: String,
    },
    /// Add the conversations and files in a tenant's backup to the running cluster, except for erased ones
    Restore {
        /// Name of the tenant
        name: TenantId,
        /// File that `izar tenants backup` wrote
        file: PathBuf,
    },
    /// Erase a tenant's conversations, files, batches, knowledge bases, tuning jobs, adapters and audited texts
    Erase {
        /// Name of the tenant
        name: TenantId,
        /// Only count what would be erased
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        consent: ConsentArgs,
    },
}

#[derive(Debug, Args)]
pub struct ProjectArgs {
    /// Name of the project
    name: String,
    /// Name for bills and the console, in any script, of up to 100 characters; "" removes it
    #[arg(long, value_name = "TEXT")]
    display_name: Option<String>,
    /// Tenant of a new project [default: default]
    #[arg(long)]
    tenant: Option<String>,
    /// Most urgent class that requests may have: urgent, interactive or batch [default:
    /// interactive]
    #[arg(long)]
    class: Option<String>,
    /// Deadline for answers, in milliseconds or such as 30s; 0 means none [default: 0]
    #[arg(long, value_parser = parse_units::<1, u32>)]
    deadline_ms: Option<u32>,
    /// Answer even while the cluster has no quorum, and record the requests later [default:
    /// false]
    #[arg(long)]
    available: Option<bool>,
    /// Whether answers wait until the other site has their record; without that site, `available` continues
    /// and `strict` answers 503 [default: async]
    #[arg(long, value_parser = REPLICATION_MODE_NAMES)]
    replicated: Option<String>,
    /// Which requests use the answer cache; `repeatable` means those with temperature 0 or a seed
    /// [default: off]
    #[arg(long, value_parser = ANSWER_CACHE_MODE_NAMES)]
    cache: Option<String>,
    /// Keep its requests and answers in the audit trail, encrypted [default: false]
    #[arg(long)]
    audit_texts: Option<bool>,
    /// Prompt and answer tokens per calendar month, for all its keys together, or `unlimited`
    #[arg(long, value_name = "N", value_parser = policy::parse_limit, help_heading = "Scopes and quotas")]
    tokens_per_month: Option<Value>,
    #[command(flatten)]
    consent: ConsentArgs,
    #[command(flatten)]
    policy: Box<policy::AccessPolicyArgs>,
}

#[derive(Debug, Subcommand)]
pub enum ProjectsCommand {
    /// Create a project, or change it; options that are not given stay unchanged
    Set(ProjectArgs),
    /// Create a project; changing one that exists needs --yes
    Create(ProjectArgs),
    /// Remove a project that has no data and only revoked keys; its usage and audit records stay, and `set` brings it back
    Remove {
        /// Name of the project
        name: String,
    },
    /// Erase a project's conversations, files, batches, knowledge bases, tuning jobs, adapters and audited texts
    Erase {
        /// Name of the project
        name: String,
        /// Only count what would be erased
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        consent: ConsentArgs,
    },
    /// List a project's deleted files, knowledge bases and adapters that a backup has, and bring them back under new
    /// ids; needs the security and audit roles
    Restore(project_restore::ProjectRestoreArgs),
    /// List projects
    List,
}

pub async fn run_tenants(command: TenantsCommand, globals: &GlobalArgs) -> anyhow::Result<()> {
    const TENANT_TABLE_HEADERS: [&str; 8] = [
        "TENANT",
        "WEIGHT",
        "TIME ZONE",
        "CONVERSATIONS",
        "REPLICATED",
        "STORAGE",
        "KMS KEY",
        "DISPLAY NAME",
    ];
    let row = |TenantView { named: tenant, .. }: &TenantView| {
        let t = &tenant.settings;
        vec![
            t.id.to_string(),
            t.weight.to_string(),
            t.time_zone.clone(),
            format!("{} h, up to {} MiB", t.context_hours, t.context_mib),
            REPLICATION_MODE_NAMES[t.replicated as usize].to_owned(),
            show::or_dash(t.storage.as_ref()),
            show::or_dash(t.kms_key.as_ref()),
            tenant.display_name.clone().unwrap_or_default(),
        ]
    };
    let table = |tenants: &[TenantView]| {
        let rows: Vec<_> = tenants.iter().map(row).collect();
        let mut text = show::table(&TENANT_TABLE_HEADERS, &rows);
        for tenant in tenants.iter().filter(|tenant| tenant.share_prefix_cache) {
            let id = &tenant.named.settings.id;
            text += &format!("the projects of tenant {id} share one prefix cache\n");
        }
        for TenantView { named, .. } in tenants {
            if let Some(tokens) = named.tokens_per_month {
                let id = &named.settings.id;
                text += &format!("tenant {id} may use {tokens} tokens/month\n");
            }
        }
        text
    };
    let intent = match command {
        TenantsCommand::Create(_) => Intent::Create,
        _ => Intent::CreateOrChange,
    };
    match command {
        TenantsCommand::Set(args) | TenantsCommand::Create(args) => {
            let TenantArgs {
                name,
                display_name,
                weight,
                time_zone,
                context_hours,
                context_mib,
                storage,
                replicated,
                kms_key,
                share_prefix_cache,
                tokens_per_month,
                consent,
            } = args;
            let body = json!({
                "weight": weight, "time_zone": time_zone,
                "context_hours": context_hours, "context_mib": context_mib, "storage": storage,
                "replicated": replicated, "kms_key": kms_key,
            });
            let mut body = with_optional_fields(body, display_name, tokens_per_month);
            if let Some(is_shared) = share_prefix_cache {
                body["share_prefix_cache"] = is_shared.into();
            }
            let path = format!("/v1/tenants/{}", percent_encode(&name));
            let tenants_before = ResourceKind::TENANT.read(&globals.admin()).await?;
            intent
                .check(&name, &body, &tenants_before, consent, globals.json)
                .await?;
            let tenant: TenantView = globals.admin().put(&path, &body).await?;
            show::print(globals.json, &tenant, |t| {
                tenants_before.describe_outcome(&name, t) + &table(std::slice::from_ref(t))
            })
        }
        TenantsCommand::Backup { name, to } => backup(&name, &to, globals).await,
        TenantsCommand::Restore { name, file } => restore(&name, file, globals).await,
        TenantsCommand::Erase {
            name,
            dry_run,
            consent,
        } => {
            let path = |dry_run| format!("/v1/tenants/{name}/contexts?dry_run={dry_run}");
            erase::run(path, dry_run, consent, Recoverable::Nothing, globals).await
        }
        TenantsCommand::Remove { name } => remove("tenant", &name, globals).await,
        TenantsCommand::List => {
            let tenants: TenantList = globals.get_listing("/v1/tenants").await?;
            show::print(globals.json, &tenants, |list| table(&list.tenants))
        }
    }
}

/// Adds the fields that must be left out of a request unless they are given.
fn with_optional_fields(
    mut body: Value,
    display_name: Option<String>,
    tokens_per_month: Option<Value>,
) -> Value {
    if let Some(name) = display_name {
        body["display_name"] = name.into();
    }
    if let Some(tokens) = tokens_per_month {
        body["tokens_per_month"] = tokens;
    }
    body
}

async fn remove(kind: &str, name: &str, globals: &GlobalArgs) -> anyhow::Result<()> {
    let removed: Value = globals
        .admin()
        .delete(&format!("/v1/{kind}s/{}", percent_encode(name)))
        .await?;
    show::print(globals.json, &removed, |_| {
        format!("{kind} {name} is removed\n")
    })
}

async fn backup(name: &TenantId, to: &str, globals: &GlobalArgs) -> anyhow::Result<()> {
    let path = format!("/v1/tenants/{name}/backup");
    let file = tenant::file_name(name, wall_ms());
    let CompletedUpload { kept_as, bytes } =
        download(&globals.admin(), &path, &BackupLocation::parse(to)?, &file).await?;
    show::print(
        globals.json,
        &json!({"kept_as": kept_as, "bytes": bytes}),
        |_| format!("{kept_as} ({})\n", show::bytes(bytes)),
    )
}

async fn restore(name: &TenantId, path: PathBuf, globals: &GlobalArgs) -> anyhow::Result<()> {
    let file = tokio::fs::File::open(&path)
        .await
        .with_context(|| format!("open {}", path.display()))?;
    let progress = start_transfer("restoring");
    let counter = progress.clone();
    let uploaded = globals
        .admin()
        .upload(&format!("/v1/tenants/{name}/backup"), file, move |bytes| {
            counter.inc(bytes as u64)
        })
        .await;
    // The connection may still hold the counter.
    progress.finish_and_clear();
    let result = uploaded.with_context(|| format!("restore {}", path.display()))?;
    show::print(globals.json, &result, format_restore_result)
}

fn format_restore_result(result: &TenantRestoreResult) -> String {
    let mut text = format!(
        "turns restored: {}; skipped as erased, expired or replaced: {}\n",
        result.restored, result.skipped
    );
    if let Some(RestoredItemCounts { restored, skipped }) = result.items {
        text += &format!(
            "files, batches, knowledge bases, tuning jobs and adapters restored: {restored}; skipped as erased: {skipped}\n"
        );
    }
    text
}

fn class_name(class: PriorityClass) -> &'static str {
    match class {
        PriorityClass::Urgent => "urgent",
        PriorityClass::Interactive => "interactive",
        PriorityClass::Batch => "batch",
    }
}

fn project_row(named: &WithDisplayName<Project>) -> Vec<String> {
    let project = &named.settings;
    let deadline = if project.deadline_ms == 0 {
        "none".to_owned()
    } else {
        format!("{} ms", project.deadline_ms)
    };
    vec![
        project.id.to_string(),
        project.tenant.to_string(),
        class_name(project.class).to_owned(),
        deadline,
        if project.available {
            "answer"
        } else {
            "refuse"
        }
        .to_owned(),
        REPLICATION_MODE_NAMES[project.replicated as usize].to_owned(),
        ANSWER_CACHE_MODE_NAMES[project.cache as usize].to_owned(),
        if project.audit_texts {
            "texts"
        } else {
            "digests"
        }
        .to_owned(),
        policy::summary(&project.policy, named.tokens_per_month),
        named.display_name.clone().unwrap_or_default(),
    ]
}

pub async fn run_projects(command: ProjectsCommand, globals: &GlobalArgs) -> anyhow::Result<()> {
    const PROJECT_TABLE_HEADERS: [&str; 10] = [
        "PROJECT",
        "TENANT",
        "CLASS",
        "DEADLINE",
        "WITHOUT A QUORUM",
        "REPLICATED",
        "CACHE",
        "AUDIT",
        "LIMITS",
        "DISPLAY NAME",
    ];
    let intent = match command {
        ProjectsCommand::Create(_) => Intent::Create,
        _ => Intent::CreateOrChange,
    };
    match command {
        ProjectsCommand::Set(args) | ProjectsCommand::Create(args) => {
            let ProjectArgs {
                name,
                display_name,
                tenant,
                class,
                deadline_ms,
                available,
                replicated,
                cache,
                audit_texts,
                tokens_per_month,
                consent,
                policy,
            } = args;
            let is_known_class = |class: &String| {
                [
                    PriorityClass::Urgent,
                    PriorityClass::Interactive,
                    PriorityClass::Batch,
                ]
                .map(class_name)
                .contains(&&**class)
            };
            if let Some(class) = class.as_ref().filter(|class| !is_known_class(class)) {
                ensure!(false, "--class {class}: use urgent, interactive or batch");
            }
            let body = json!({
                "tenant": tenant, "class": class, "deadline_ms": deadline_ms, "available": available,
                "policy": policy.into_changes(), "replicated": replicated, "cache": cache, "audit_texts": audit_texts,
            });
            let body = with_optional_fields(body, display_name, tokens_per_month);
            let path = format!("/v1/projects/{}", percent_encode(&name));
            let projects_before = ResourceKind::PROJECT.read(&globals.admin()).await?;
            intent
                .check(&name, &body, &projects_before, consent, globals.json)
                .await?;
            let project: WithDisplayName<Project> = globals.admin().put(&path, &body).await?;
            policy::warn_about_scopes(
                &project.settings.policy,
                &format!("project {name}"),
                &globals.admin(),
            )
            .await;
            show::print(globals.json, &project, |project| {
                projects_before.describe_outcome(&name, project)
                    + &show::table(&PROJECT_TABLE_HEADERS, &[project_row(project)])
                    + &policy::describe_expiry("It", project.settings.policy.expires_ms)
            })
        }
        ProjectsCommand::Erase {
            name,
            dry_run,
            consent,
        } => {
            let path = |dry_run| {
                format!(
                    "/v1/projects/{}/data?dry_run={dry_run}",
                    percent_encode(&name)
                )
            };
            erase::run(path, dry_run, consent, Recoverable::Items, globals).await
        }
        ProjectsCommand::Restore(args) => project_restore::run(args, globals).await,
        ProjectsCommand::Remove { name } => remove("project", &name, globals).await,
        ProjectsCommand::List => {
            let projects: ProjectList = globals.get_listing("/v1/projects").await?;
            let rows = |projects: &ProjectList| {
                projects
                    .projects
                    .iter()
                    .map(project_row)
                    .collect::<Vec<_>>()
            };
            show::print(globals.json, &projects, |projects| {
                show::table(&PROJECT_TABLE_HEADERS, &rows(projects))
            })
        }
    }
}
