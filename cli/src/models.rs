//! `izar models`: registered models and their deployments.

pub mod bases;
mod check;
mod compare;
mod deploy;
pub mod import;
mod logs;
mod plan;
mod prune;
mod pull;
mod scaling;
mod trial;
mod wait;

use std::path::PathBuf;

use anyhow::Context;
use clap::Subcommand;
use izar_admin_types::{Deployments, ModelView, Models, Sampling};
use izar_client::admin::{Admin, escape};
use izar_common::wire::agent::Threads;
use serde_json::{Value, json};

use crate::names::Kind;
use crate::{Common, show};
use izar_client::programs;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Download a model from Hugging Face or ModelScope and register it; run it again to resume
    Pull(pull::Pull),
    /// Check a model's files, copy them to the controller and register them
    Import(import::Import),
    /// Calculate what fits on which GPUs, with how much context and how many requests
    Plan(plan::Plan),
    /// Deploy a model, or change a deployment; options that are not given stay unchanged
    Deploy(deploy::Deploy),
    /// Change only the number of replicas of a deployment, or its minimum if it scales with the load
    Scale {
        /// Name of the deployment
        name: String,
        /// Number of replicas, spread over the agents; 0 stops serving but keeps the deployment
        replicas: u32,
    },
    /// Change the options of a deployment, without restarting its workers
    #[command(group = clap::ArgGroup::new("option").required(true).multiple(true).args(scaling::Scaling::FLAGS))]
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
        #[arg(long, value_name = "TIME", group = "option", value_parser = deploy::idle_seconds)]
        idle_after: Option<u32>,
        /// Cut texts that are too long for this embedding model, instead of refusing them; the answer names each one
        #[arg(long, value_name = "BOOL", group = "option")]
        truncate_inputs: Option<bool>,
        #[command(flatten)]
        scaling: scaling::Scaling,
    },
    /// Check that a deployment computes its model correctly, by itself or against a reference
    Check(check::Options),
    /// Ask two models your own questions, and compare their answers
    Compare(compare::Options),
    /// Show the last lines that a deployment's workers have logged, and why they restarted
    Logs(logs::Options),
    /// Remove a deployment
    Undeploy {
        /// Name of the deployment
        name: String,
    },
    /// Give a deployment another name, or move an alias to another deployment
    Alias {
        /// Additional name for requests
        alias: String,
        /// Name of the deployment
        deployment: String,
    },
    /// Remove an alias
    Unalias {
        /// Alias to remove; its deployment stays
        alias: String,
    },
    /// Remove an unused model revision, and its files from every controller and agent
    Remove {
        /// Name of a model with a single revision, or the first digits of a revision
        model: String,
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

pub async fn run(command: Command, common: &Common) -> anyhow::Result<()> {
    let admin = common.admin();
    match command {
        Command::Pull(options) => pull::run(options, common).await,
        Command::Import(options) => import::run(&options, common).await,
        Command::Prune => prune::run(common).await,
        Command::Plan(asked) => plan::run(&asked, common).await,
        Command::Deploy(order) => deploy::run(&order, common).await,
        Command::Scale { name, replicas } => deploy::scale(&name, replicas, common).await,
        Command::Set {
            name,
            max_answer_tokens,
            exact_prompt,
            idle_after,
            truncate_inputs,
            scaling,
        } => {
            let path = format!("/v1/deployments/{}/options", escape(&name));
            let mut body = json!({ "max_answer_tokens": max_answer_tokens, "exact_prompt": exact_prompt, "idle_after_s": idle_after });
            // Earlier controllers refuse the field even if it is null.
            if let Some(truncates) = truncate_inputs {
                body["truncate_inputs"] = truncates.into();
            }
            scaling.add_to(&mut body);
            let set: Value = admin.put(&path, &body).await?;
            let options = serde_json::from_value(set["options"].clone())?;
            let scales = scaling
                .is_given()
                .then(|| format!("{name} {}\n", scaling::rule(&options)));
            let limit = max_answer_tokens.map(|tokens| match tokens {
                0 => format!("answers of {name} are limited only by its context\n"),
                tokens => format!("answers of {name} end after {tokens} tokens\n"),
            });
            let prompt = exact_prompt.map(|exact| match exact {
                true => format!("prompts of {name} are exactly the vendor's\n"),
                false => format!("prompts of {name} are adapted to agents\n"),
            });
            let idle = idle_after.map(|seconds| format!("{name} {}\n", deploy::idling(seconds)));
            let inputs = truncate_inputs.map(|truncates| match truncates {
                true => format!("texts that are too long for {name} are cut\n"),
                false => format!("texts that are too long for {name} are refused\n"),
            });
            let changes: String = [limit, prompt, idle, inputs, scales]
                .into_iter()
                .flatten()
                .collect();
            show::print(common.json, &set, |_| changes.clone())
        }
        Command::Check(options) => Box::pin(check::run(options, common)).await,
        Command::Compare(options) => Box::pin(compare::run(options, common)).await,
        Command::Logs(options) => logs::run(options, common).await,
        Command::Undeploy { name } => {
            let gone: Value = admin
                .delete(&format!("/v1/deployments/{}", escape(&name)))
                .await?;
            bases::warn(&admin, |base| base.model.as_str() == name).await;
            show::print(common.json, &gone, |_| format!("{name} is removed\n"))
        }
        Command::Alias { alias, deployment } => {
            let body = json!({ "deployment": deployment });
            let before = Kind::ALIAS.list(&admin).await;
            let set: Value = admin
                .put(&format!("/v1/aliases/{}", escape(&alias)), &body)
                .await?;
            before.warn_if_similar(&alias);
            if let Some(warning) = set["warning"].as_str() {
                deploy::warn(warning);
            }
            let was = before.find(&alias).and_then(|row| row["name"].as_str());
            show::print(common.json, &set, |_| match was {
                None => format!("{alias} is an alias of {deployment}\n"),
                Some(was) if was == deployment => {
                    format!("nothing changed: {alias} is an alias of {deployment}\n")
                }
                Some(was) => {
                    format!("{alias} is an alias of {deployment}, and no longer of {was}\n")
                }
            })
        }
        Command::Unalias { alias } => {
            let gone: Value = admin
                .delete(&format!("/v1/aliases/{}", escape(&alias)))
                .await?;
            show::print(common.json, &gone, |_| {
                format!("alias {alias} is removed\n")
            })
        }
        Command::Remove { model } => {
            let gone: ModelView = admin
                .delete(&format!("/v1/models/{}", escape(&model)))
                .await?;
            bases::warn(&admin, |base| base.revision == gone.revision).await;
            show::print(common.json, &gone, |m| {
                let (revision, size) = (show::short(&m.revision), show::bytes(m.bytes));
                format!(
                    "{} (revision {revision}) is removed, and so are its files on every controller and agent ({size})\n",
                    m.name
                )
            })
        }
        Command::List => list(&admin, common).await,
        Command::Inspect { path } => inspect(&admin, path, common.json).await,
    }
}

async fn list(admin: &Admin, common: &Common) -> anyhow::Result<()> {
    let models: Models = admin.get(&common.listing("/v1/models")).await?;
    let deployments: Deployments = admin.get(&common.listing("/v1/deployments")).await?;
    if common.json {
        let both = json!({ "models": models.models, "deployments": deployments.deployments });
        return show::print(true, &both, |_| String::new());
    }
    show::print(false, &(), |()| {
        human_models(&models) + "\n" + &human_deployments(&deployments)
    })
}

fn human_models(models: &Models) -> String {
    let rows: Vec<Vec<String>> = models
        .models
        .iter()
        .map(|m| {
            vec![
                m.name.clone(),
                show::short(&m.revision),
                m.architecture.clone(),
                m.context.to_string(),
                show::bytes(m.bytes),
                match m.here {
                    true => "yes".to_owned(),
                    false => format!("{} %", 100 * m.bytes_here / m.bytes.max(1)),
                },
                show::time(m.registered_ms),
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

fn human_threads(threads: Option<Threads>) -> String {
    match threads {
        None => String::new(),
        Some(Threads { count: 1, .. }) => ", 1 thread".to_owned(),
        Some(Threads { count, shared }) if shared => format!(", up to {count} threads"),
        Some(Threads { count, .. }) => format!(", {count} threads"),
    }
}

fn human_deployments(deployments: &Deployments) -> String {
    let mut rows = Vec::new();
    for d in &deployments.deployments {
        let reached = format!(
            "{} of {}{}",
            d.ready,
            d.wanted_now(),
            deploy::limited_to(&d.constraints.sites)
        );
        let cache = match d.cache_bytes {
            0 => format!("{} cache in the rest of the card", d.cache_type),
            bytes => format!("{} cache of {} MiB", d.cache_type, bytes >> 20),
        };
        let split = if d.split > 1 {
            format!(" in {} parts", d.split)
        } else {
            String::new()
        };
        let draft = d.draft.as_ref();
        let draft = draft.map_or_else(String::new, |draft| format!(", draft {draft}"));
        let how = match d.engine {
            Some(_) => format!("{}, batches of {}", d.computed_by(), d.max_batch),
            None => format!(
                "{}{split}: {}, {} kernels, {cache}, batches of {}{draft}",
                d.device, d.quant, d.kernels, d.max_batch
            ),
        };
        rows.push(vec![
            d.name.to_string(),
            show::short(&d.revision),
            if d.asleep {
                "asleep".to_owned()
            } else {
                reached
            },
            how,
        ]);
        for w in d.workers.iter().flat_map(|w| w.parts()) {
            let place = format!(
                "on {}: {}{}",
                w.place(),
                w.state,
                match (w.outdated, w.retiring) {
                    (true, _) => ", outdated",
                    (_, true) => ", retiring",
                    _ => "",
                }
            );
            let detail = match w.numerics {
                Some(numerics) if w.detail.is_empty() => {
                    format!("numerics {numerics}{}", human_threads(w.threads))
                }
                _ => w.detail.clone(),
            };
            let revision = if w.revision == d.revision {
                String::new()
            } else {
                show::short(&w.revision)
            };
            rows.push(vec![format!("  {}", w.worker), revision, place, detail]);
        }
        if d.sampling != Sampling::default() {
            let sampling = serde_json::to_string(&d.sampling).expect("numbers are JSON");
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
        if let Some(tokens) = d.options.max_answer_tokens {
            let limit = format!("answers end after {tokens} tokens");
            rows.push(vec![String::new(), String::new(), String::new(), limit]);
        }
        if d.options.exact_prompt == Some(true) {
            let exact = "prompts are exactly the vendor's".to_owned();
            rows.push(vec![String::new(), String::new(), String::new(), exact]);
        }
        if d.options.truncate_inputs == Some(true) {
            let cut = "texts that are too long are cut".to_owned();
            rows.push(vec![String::new(), String::new(), String::new(), cut]);
        }
        if let Some(seconds) = d.options.idle_after_s {
            rows.push(vec![
                String::new(),
                String::new(),
                String::new(),
                deploy::idling(seconds),
            ]);
        }
        for line in scaling::details(d) {
            rows.push(vec![String::new(), String::new(), String::new(), line]);
        }
        if let Some(failure) = deploy::failed_change(d) {
            rows.push(vec![String::new(), String::new(), String::new(), failure]);
        } else if d.unplaced > 0 {
            let why = if d.unmet.is_empty() {
                format!("{} not placed", d.unplaced)
            } else {
                d.unmet.clone()
            };
            rows.push(vec![String::new(), String::new(), String::new(), why]);
        }
        if !d.aliases.is_empty() {
            let names: Vec<&str> = d.aliases.iter().map(|alias| alias.as_str()).collect();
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

/// Replaces this process with `izar-agent inspect`, because only the agent reads weights.
async fn inspect(admin: &Admin, path: PathBuf, json: bool) -> anyhow::Result<()> {
    use std::os::unix::process::CommandExt;
    let program = programs::beside("izar-agent")?;
    let mut command = std::process::Command::new(&program);
    let path = izar_hub::gguf_in(&path).unwrap_or(path);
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
