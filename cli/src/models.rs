//! `izar models`: registered models and their deployments.

mod calling;
mod check;
mod compare;
pub mod dependents;
mod deploy;
mod evaluation;
pub mod import;
mod logs;
mod origins;
mod plan;
mod planned_pull;
mod prune;
mod pull;
mod removal;
mod scaling;
mod source;
mod wait;

use std::path::PathBuf;

use anyhow::Context;
use clap::Subcommand;
use izar_admin_types::{DeploymentList, DeploymentView, ModelList, SamplingDefaultsView};
use izar_client::admin::{AdminClient, percent_encode};
use izar_common::wire::agent::WorkerThreadAllotment;
use serde_json::{Value, json};

use crate::consent::ConsentArgs;
use crate::names::ResourceKind;
use crate::{GlobalArgs, show};
use dependents::require_consent_for_alias;
use izar_client::programs;

#[derive(Debug, Subcommand)]
pub enum ModelsCommand {
    /// Download a model from Hugging Face or ModelScope and register it; run it again to resume
    Pull(pull::ModelPullArgs),
    /// Check a model's files, copy them to the controller and register them
    Import(import::ModelImportArgs),
    /// Calculate what fits on which GPUs, with how much context and how many requests
    Plan(plan::ModelPlanArgs),
    /// Deploy a model, pulling it if necessary, or change a deployment; options that are not given stay unchanged
    Deploy(Box<deploy::DeployArgs>),
    /// Change only the number of replicas of a deployment, or its minimum if it scales with the load
    Scale {
        /// Name of the deployment
        name: String,
        /// Number of replicas, spread over the agents; 0 stops serving but keeps the deployment
        replicas: u32,
    },
    /// Change the options of a deployment, without restarting its workers
    #[command(group = clap::ArgGroup::new("option").required(true).multiple(true).args(scaling::AutoscalingArgs::FLAG_IDS))]
    Set {
        /// Name of the deployment
        name: String,
        /// End every answer after this many tokens, whatever the request asks for; 0 removes the limit
        #[arg(long, value_name = "TOKENS", group = "option")]
        max_answer_tokens: Option<u32>,
        /// Build prompts exactly as the model's vendor does, even if a late system message then begins the answer or defeats the prefix cache
        #[arg(long, value_name = "BOOL", group = "option")]
        exact_prompt: Option<bool>,
        /// Unload the model after this long without requests, such as 10m; 0 keeps it loaded
        #[arg(long, value_name = "TIME", group = "option", value_parser = deploy::parse_idle_seconds)]
        idle_after: Option<u32>,
        /// Leave out a long conversation's oldest messages, and the end of a long text to embed, instead of refusing them; NAME may be a route
        #[arg(long, value_name = "BOOL", group = "option")]
        truncate_inputs: Option<bool>,
        /// Embed the token ids that clients send; only if all of them use this model's tokenizer
        #[arg(long, value_name = "BOOL", group = "option")]
        trust_token_ids: Option<bool>,
        #[command(flatten)]
        scaling: scaling::AutoscalingArgs,
    },
    /// Check that a deployment computes its model correctly, by itself or against a reference
    Check(check::ModelCheckArgs),
    /// Ask two models your own questions, and compare their answers
    Compare(compare::ModelCompareArgs),
    /// Show the last lines that a deployment's workers have logged, and why they restarted
    Logs(logs::WorkerLogsArgs),
    /// Remove a deployment
    Undeploy {
        /// Name of the deployment
        name: String,
        #[command(flatten)]
        consent: ConsentArgs,
    },
    /// Give a deployment another name, or move an alias to another deployment
    Alias {
        /// Additional name for requests
        alias: String,
        /// Name of the deployment
        deployment: String,
        #[command(flatten)]
        consent: ConsentArgs,
    },
    /// Remove an alias
    Unalias {
        /// Alias to remove; its deployment stays
        alias: String,
        #[command(flatten)]
        consent: ConsentArgs,
    },
    /// Remove an unused model revision, and its files from every controller and agent
    Remove {
        /// Name of a model with a single revision, or the first digits of a revision
        model: String,
        #[command(flatten)]
        consent: ConsentArgs,
    },
    /// Free disk space: delete the model files that agents no longer use, and unfinished imports
    Prune,
    /// List models and their deployments
    List,
    /// Describe a model's files on this machine, and which agents it fits if a cluster is running
    Inspect {
        /// A .gguf file, or a folder in Hugging Face format
        path: PathBuf,
    },
}

pub async fn run(command: ModelsCommand, globals: &GlobalArgs) -> anyhow::Result<()> {
    let admin = globals.admin();
    match command {
        ModelsCommand::Pull(options) => pull::run(options, globals).await,
        ModelsCommand::Import(options) => import::run(&options, globals).await,
        ModelsCommand::Prune => prune::run(globals).await,
        ModelsCommand::Plan(plan_args) => plan::run(&plan_args, globals).await,
        ModelsCommand::Deploy(deploy_args) => Box::pin(deploy::run(&deploy_args, globals)).await,
        ModelsCommand::Scale { name, replicas } => deploy::scale(&name, replicas, globals).await,
        ModelsCommand::Set {
            name,
            max_answer_tokens,
            exact_prompt,
            idle_after,
            truncate_inputs,
            trust_token_ids,
            scaling,
        } => {
            let path = format!("/v1/deployments/{}/options", percent_encode(&name));
            let mut body = json!({ "max_answer_tokens": max_answer_tokens, "exact_prompt": exact_prompt, "idle_after_s": idle_after });
            if let Some(truncates) = truncate_inputs {
                body["truncate_inputs"] = truncates.into();
            }
            if let Some(trusts) = trust_token_ids {
                body["trust_token_ids"] = trusts.into();
            }
            scaling.add_to(&mut body);
            let updated: Value = admin.put(&path, &body).await?;
            let options = serde_json::from_value(updated["options"].clone())?;
            let scales = scaling
                .has_any_flag()
                .then(|| format!("{name} {}\n", scaling::describe_rule(&options)));
            let limit = max_answer_tokens.map(|tokens| match tokens {
                0 => format!("answers of {name} are limited only by its context\n"),
                tokens => format!("answers of {name} end after {tokens} tokens\n"),
            });
            let prompt = exact_prompt.map(|exact| {
                if exact {
                    format!("prompts of {name} are exactly the vendor's\n")
                } else {
                    format!("prompts of {name} are adapted to agents\n")
                }
            });
            let idle = idle_after
                .map(|seconds| format!("{name} {}\n", deploy::describe_idle_timeout(seconds)));
            let inputs = match truncate_inputs {
                Some(is_on) => {
                    Some(crate::routes::describe_truncation(&admin, &name, is_on).await?)
                }
                None => None,
            };
            let token_ids = trust_token_ids.map(|trusts| {
                let outcome = if trusts { "embedded" } else { "refused" };
                format!("token ids for {name} are {outcome}\n")
            });
            let changes: String = [limit, prompt, idle, inputs, token_ids, scales]
                .into_iter()
                .flatten()
                .collect();
            show::print(globals.json, &updated, |_| changes.clone())
        }
        ModelsCommand::Check(options) => Box::pin(check::run(options, globals)).await,
        ModelsCommand::Compare(options) => Box::pin(compare::run(options, globals)).await,
        ModelsCommand::Logs(options) => logs::run(options, globals).await,
        ModelsCommand::Undeploy { name, consent } => {
            removal::undeploy(&name, consent, globals).await
        }
        ModelsCommand::Alias {
            alias,
            deployment,
            consent,
        } => {
            let previous_aliases = ResourceKind::ALIAS.read(&admin).await?;
            let previous_target = previous_aliases
                .find(&alias)
                .and_then(|row| row["name"].as_str());
            if let Some(loss) = previous_aliases.loss_by_typo(&alias) {
                consent.require(loss, globals.json).await?;
            }
            if previous_target != Some(deployment.as_str()) {
                require_consent_for_alias(&alias, "moves", consent, globals).await?;
            }
            let body = json!({ "deployment": deployment });
            let updated: Value = admin
                .put(&format!("/v1/aliases/{}", percent_encode(&alias)), &body)
                .await?;
            if let Some(warning) = updated["warning"].as_str() {
                deploy::print_warning(warning);
            }
            show::print(globals.json, &updated, |_| match previous_target {
                None => format!("{alias} is an alias of {deployment}\n"),
                Some(previous_target) if previous_target == deployment => {
                    format!("nothing changed: {alias} is an alias of {deployment}\n")
                }
                Some(previous_target) => {
                    format!(
                        "{alias} is an alias of {deployment}, and no longer of {previous_target}\n"
                    )
                }
            })
        }
        ModelsCommand::Unalias { alias, consent } => {
            require_consent_for_alias(&alias, "removes", consent, globals).await?;
            let removed: Value = admin
                .delete(&format!("/v1/aliases/{}", percent_encode(&alias)))
                .await?;
            show::print(globals.json, &removed, |_| {
                format!("alias {alias} is removed\n")
            })
        }
        ModelsCommand::Remove { model, consent } => removal::remove(&model, consent, globals).await,
        ModelsCommand::List => list(globals).await,
        ModelsCommand::Inspect { path } => inspect(&admin, path, globals.json).await,
    }
}

async fn list(globals: &GlobalArgs) -> anyhow::Result<()> {
    let models: ModelList = globals.get_listing("/v1/models").await?;
    let deployments: DeploymentList = globals.get_listing("/v1/deployments").await?;
    if globals.json {
        let both = json!({ "models": models.models, "deployments": deployments.deployments });
        return show::print(true, &both, |_| String::new());
    }
    show::print(false, &(), |()| {
        format_models(&models) + "\n" + &format_deployments(&deployments)
    })
}

fn format_models(models: &ModelList) -> String {
    let rows: Vec<Vec<String>> = models
        .models
        .iter()
        .map(|model| {
            vec![
                model.name.clone(),
                show::short_hash(&model.revision),
                model.architecture.clone(),
                model.context.to_string(),
                show::bytes(model.bytes),
                if model.here {
                    "yes".to_owned()
                } else {
                    format!("{} %", 100 * model.bytes_here / model.bytes.max(1))
                },
                show::time(model.registered_ms),
            ]
        })
        .collect();
    show::table(
        &[
            "MODEL",
            "REVISION",
            "KIND",
            "CONTEXT",
            "SIZE",
            "HERE",
            "REGISTERED (UTC)",
        ],
        &rows,
    )
}

fn format_threads(threads: Option<WorkerThreadAllotment>) -> String {
    match threads {
        None => String::new(),
        Some(WorkerThreadAllotment { count: 1, .. }) => ", 1 thread".to_owned(),
        Some(WorkerThreadAllotment { count, shared }) if shared => {
            format!(", up to {count} threads")
        }
        Some(WorkerThreadAllotment { count, .. }) => format!(", {count} threads"),
    }
}

/// `1 of 2`. A worker with old settings counts until its replacement is ready, because it answers requests.
fn format_ready(deployment: &DeploymentView) -> String {
    let outdated = deployment.serving_outdated();
    format!(
        "{} of {}{}",
        deployment.ready + outdated,
        deployment.desired_replicas(),
        show::outdated_note(outdated)
    )
}

fn format_deployments(deployments: &DeploymentList) -> String {
    let mut rows = Vec::new();
    for deployment in &deployments.deployments {
        let readiness = format!(
            "{}{}",
            format_ready(deployment),
            deploy::describe_site_limit(&deployment.constraints.sites)
        );
        let kv_cache = match deployment.cache_bytes {
            0 => format!("{} cache in the rest of the card", deployment.cache_type),
            bytes => format!("{} cache of {} MiB", deployment.cache_type, bytes >> 20),
        };
        let split = if deployment.split > 1 {
            format!(" in {} parts", deployment.split)
        } else {
            String::new()
        };
        let draft = deployment.draft.as_ref();
        let draft = draft.map_or_else(String::new, |draft| format!(", draft {draft}"));
        let weights = match deployment.rounding {
            Some(rounding) => format!("{}, {rounding} rounding", deployment.quant),
            None => deployment.quant.to_string(),
        };
        let setup = match deployment.engine {
            Some(_) => format!(
                "{}, batches of {}",
                deployment.describe_engine(),
                deployment.max_batch
            ),
            None => format!(
                "{}{split}: {weights}, {} kernels, {kv_cache}, batches of {}{draft}",
                deployment.device, deployment.kernels, deployment.max_batch
            ),
        };
        rows.push(vec![
            deployment.name.to_string(),
            show::short_hash(&deployment.revision),
            if deployment.asleep {
                "asleep".to_owned()
            } else {
                readiness
            },
            setup,
        ]);
        for worker in deployment.workers.iter().flat_map(|worker| worker.parts()) {
            let location = format!(
                "on {}: {}{}",
                worker.describe_location(),
                worker.state,
                match (worker.outdated, worker.retiring) {
                    (true, _) => ", outdated",
                    (_, true) => ", retiring",
                    _ => "",
                }
            );
            let detail = match worker.numerics {
                Some(numerics) if worker.detail.is_empty() => {
                    format!("numerics {numerics}{}", format_threads(worker.threads))
                }
                _ => detail_after(&location, &worker.detail).to_owned(),
            };
            let revision = if worker.revision == deployment.revision {
                String::new()
            } else {
                show::short_hash(&worker.revision)
            };
            rows.push(vec![
                format!("  {}", worker.worker),
                revision,
                location,
                detail,
            ]);
        }
        if deployment.sampling != SamplingDefaultsView::default() {
            let sampling = serde_json::to_string(&deployment.sampling).expect("numbers are JSON");
            let sampling = sampling
                .replace(['{', '}', '"'], "")
                .replace(':', " ")
                .replace(',', ", ");
            rows.push(vec![
                String::new(),
                String::new(),
                String::new(),
                format!("sampling: {sampling}"),
            ]);
        }
        if let Some(tokens) = deployment.options.max_answer_tokens {
            let limit = format!("answers end after {tokens} tokens");
            rows.push(vec![String::new(), String::new(), String::new(), limit]);
        }
        if deployment.options.exact_prompt == Some(true) {
            let exact = "prompts are exactly the vendor's".to_owned();
            rows.push(vec![String::new(), String::new(), String::new(), exact]);
        }
        if deployment.options.truncate_inputs == Some(true) {
            let cut = "texts that are too long are cut".to_owned();
            rows.push(vec![String::new(), String::new(), String::new(), cut]);
        }
        if deployment.options.trust_token_ids == Some(true) {
            let trusted = "token ids are embedded".to_owned();
            rows.push(vec![String::new(), String::new(), String::new(), trusted]);
        }
        if let Some(seconds) = deployment.options.idle_after_s {
            rows.push(vec![
                String::new(),
                String::new(),
                String::new(),
                deploy::describe_idle_timeout(seconds),
            ]);
        }
        for line in scaling::detail_lines(deployment) {
            rows.push(vec![String::new(), String::new(), String::new(), line]);
        }
        if let Some(failure) = deploy::describe_failed_change(deployment) {
            rows.push(vec![String::new(), String::new(), String::new(), failure]);
        } else if deployment.unplaced > 0 {
            let why = if deployment.unmet.is_empty() {
                format!("{} not placed", deployment.unplaced)
            } else {
                deployment.unmet.clone()
            };
            rows.push(vec![String::new(), String::new(), String::new(), why]);
        }
        if !deployment.aliases.is_empty() {
            let names: Vec<&str> = deployment
                .aliases
                .iter()
                .map(|alias| alias.as_str())
                .collect();
            rows.push(vec![
                String::new(),
                String::new(),
                String::new(),
                format!("also named {}", names.join(", ")),
            ]);
        }
    }
    show::table(&["DEPLOYMENT", "REVISION", "READY", "DETAIL"], &rows)
}

/// A worker's detail, without the "loading" that the column before it ends with.
fn detail_after<'a>(location: &str, detail: &'a str) -> &'a str {
    detail
        .strip_prefix("loading ")
        .filter(|_| location.ends_with(": loading"))
        .unwrap_or(detail)
}

/// Replaces this process with `izar-agent inspect`, because only the agent reads weights.
async fn inspect(admin: &AdminClient, path: PathBuf, json: bool) -> anyhow::Result<()> {
    use std::os::unix::process::CommandExt;
    let program = programs::find_sibling("izar-agent")?;
    let mut command = std::process::Command::new(&program);
    let path = izar_hub::find_gguf(&path).unwrap_or(path);
    command.arg("inspect").arg(path);
    // Without a cluster, the summary does not say where the model fits.
    let fleet: Value = admin.get("/v1/agents?stale=true").await.unwrap_or_default();
    for agent in fleet["agents"].as_array().into_iter().flatten() {
        command.args(agent["memory_bytes"].as_u64().map(plan::agent_memory_flag));
    }
    if json {
        command.arg("--json");
    }
    Err(command.exec()).with_context(|| format!("run {}", program.display()))
}

#[cfg(test)]
mod tests {
    use super::detail_after;

    #[test]
    fn a_loading_worker_says_loading_once() {
        let step = "loading the n-gram tables: 0 of 378 MiB";
        let rest = "the n-gram tables: 0 of 378 MiB";
        assert_eq!(detail_after("on a1: loading", step), rest);
        assert_eq!(detail_after("on a1: loading, outdated", step), step);
        assert_eq!(detail_after("on a1: loading", "calibrating"), "calibrating");
    }
}
