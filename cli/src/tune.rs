//! `izar tune`: trains adapters for the project that an API key belongs to, and moves them between
//! institutions.

mod merge;
mod peft;

use std::collections::HashSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use izar_formats::adapter::Adapter;
use serde_json::{Value, json};

use crate::api::{Api, Refused, table, text};
use crate::chat::Access;
use crate::{erase, show};
use peft::Folder;

const JOBS: &str = "/v1/fine_tuning/jobs";

/// How often to ask for progress, and for how long the API may be unreachable meanwhile.
const LOOK: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    access: Access,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Train an adapter, and show its loss until it is ready
    #[command(visible_alias = "start")]
    Create(Start),
    /// List the jobs
    List,
    /// Show the loss of a job until it ends
    Follow {
        /// Id of the job, from `izar tune list`
        job: String,
    },
    /// Stop a job
    Cancel {
        /// Id of the job, from `izar tune list`
        job: String,
    },
    /// Erase an adapter for good, together with its job and its training file
    Remove {
        /// Name of the adapter
        adapter: String,
        /// Keep the training file
        #[arg(long)]
        keep_data: bool,
        #[command(flatten)]
        consent: erase::Consent,
    },
    /// Write an adapter to a new folder, in the format of PEFT
    Export {
        /// Name of the adapter
        adapter: String,
        /// Folder to create
        folder: PathBuf,
    },
    /// Serve an adapter from a folder in the format of PEFT
    Import {
        /// Folder with adapter_config.json and the adapter's weights
        folder: PathBuf,
        /// Its base model
        #[arg(long)]
        model: String,
        /// Part of its name
        #[arg(long)]
        suffix: Option<String>,
    },
    /// Average exported adapters of several institutions; needs no cluster
    Merge(merge::Options),
}

#[derive(Debug, Args)]
struct Start {
    /// Base model
    #[arg(long)]
    model: String,
    /// Training file of conversations or texts, as JSON Lines or a JSON array
    #[arg(long)]
    data: PathBuf,
    /// Part of the adapter's name
    #[arg(long)]
    suffix: Option<String>,
    /// Passes over the file [default: 3, or up to 25 for a small file]
    #[arg(long)]
    epochs: Option<u32>,
    /// Examples in a step [default: 1 to 32, by the size of the file]
    #[arg(long)]
    batch_size: Option<u32>,
    /// Factor for the learning rate of 0.0005 [default: 1]
    #[arg(long)]
    learning_rate_multiplier: Option<f64>,
    /// Rank of the adapter [default: 8]
    #[arg(long)]
    rank: Option<u32>,
    /// Decides the order of the examples [default: random]
    #[arg(long)]
    seed: Option<u32>,
    /// Print the job's id and exit; the job goes on
    #[arg(long)]
    detach: bool,
}

pub async fn run(options: Options, common: &crate::Common) -> anyhow::Result<()> {
    let as_json = common.json;
    let api = || Api::new(&options.access, common);
    match options.command {
        Command::Create(start) => self::start(&api()?, start, as_json).await,
        Command::List => {
            let columns = [
                ("JOB", "/id"),
                ("BASE", "/model"),
                ("STATUS", "/status"),
                ("ADAPTER", "/fine_tuned_model"),
            ];
            show::print(as_json, &api()?.list(JOBS).await?, |jobs| {
                table(jobs, &columns)
            })
        }
        Command::Follow { job } => follow(&api()?, &job, as_json).await,
        Command::Cancel { job } => {
            let cancelled = api()?
                .post(&format!("{JOBS}/{job}/cancel"), &json!({}))
                .await?;
            show::print(as_json, &cancelled, |_| format!("cancelled {job}\n"))
        }
        Command::Remove {
            adapter,
            keep_data,
            consent,
        } => {
            let api = api()?;
            let jobs = api.list(JOBS).await?;
            if consent.is_needed(as_json) {
                let data = if keep_data {
                    ""
                } else {
                    ", and its training file unless another job uses it"
                };
                erase::confirm(&format!("{adapter} with its job{data}")).await?;
            }
            let deleted = api.delete(&format!("/v1/models/{adapter}")).await?;
            let is_shared = |job: &Value| {
                jobs.iter()
                    .any(|other| other != job && other["training_file"] == job["training_file"])
            };
            let job = jobs
                .iter()
                .find(|job| job["fine_tuned_model"] == adapter && !keep_data);
            if job.is_some_and(is_shared) {
                eprintln!("the training file stays, because another job uses it");
            } else if let Some(job) = job {
                let path = format!("/v1/files/{}", text(&job["training_file"]));
                api.delete(&path)
                    .await
                    .context("the adapter is removed, but not its training file")?;
            }
            show::print(as_json, &deleted, |_| format!("removed {adapter}\n"))
        }
        Command::Export { adapter, folder } => {
            let api = api()?;
            let content = api
                .download(&format!("/v1/fine_tuning/adapters/{adapter}/content"))
                .await?;
            let model = api.get(&format!("/v1/models/{adapter}")).await?;
            let (base, examples) = (text(&model["parent"]), model["examples"].as_u64());
            Folder {
                adapter: Adapter::from_bytes(content.into())?,
                base,
                examples,
            }
            .write(&folder, Value::Null)?;
            show::print(as_json, &model, |_| format!("wrote {}\n", folder.display()))
        }
        Command::Import {
            folder,
            model,
            suffix,
        } => {
            let content = Folder::read(&folder)?.adapter.to_bytes();
            let fields = [
                ("model", &*model),
                ("suffix", suffix.as_deref().unwrap_or_default()),
            ];
            let imported = api()?
                .form("/v1/fine_tuning/adapters", &fields, peft::WEIGHTS, &content)
                .await
                .map_err(|error| explain_size(error, content.len()))?;
            show::print(as_json, &imported, |model| ready(&model["id"]))
        }
        Command::Merge(options) => merge::run(&options, as_json),
    }
}

/// Names the setting that lets an adapter in, if it was too large.
fn explain_size(error: anyhow::Error, bytes: usize) -> anyhow::Error {
    match error.downcast_ref() {
        Some(Refused { status: 413, .. }) => error.context(format!(
            "the adapter has {} MiB as f32; it may have a tenth of the controllers' limits.memory_bytes, up to 1 GiB, and must pass any proxy",
            bytes.div_ceil(1 << 20)
        )),
        _ => error,
    }
}

async fn start(api: &Api, start: Start, as_json: bool) -> anyhow::Result<()> {
    let file = api
        .upload(&start.data, "fine-tune")
        .await
        .with_context(|| start.data.display().to_string())?;
    let hyperparameters = json!({
        "n_epochs": start.epochs, "batch_size": start.batch_size, "rank": start.rank,
        "learning_rate_multiplier": start.learning_rate_multiplier,
    });
    let body = json!({
        "model": start.model, "training_file": file, "suffix": start.suffix, "seed": start.seed,
        "hyperparameters": hyperparameters,
    });
    let job = api.post(JOBS, &body).await;
    if job.is_err() {
        // The first error is the one to report.
        let _ = api.delete(&format!("/v1/files/{file}")).await;
    }
    let job = job?;
    if start.detach {
        return show::print(as_json, &job, |job| format!("{}\n", text(&job["id"])));
    }
    eprintln!(
        "started {}; it goes on if you press Ctrl-C",
        text(&job["id"])
    );
    follow(api, &text(&job["id"]), as_json).await
}

/// Prints new events to standard error. A controller may fail meanwhile.
async fn follow(api: &Api, id: &str, as_json: bool) -> anyhow::Result<()> {
    let (mut shown, mut answered) = (HashSet::new(), Instant::now());
    loop {
        let look = async {
            let job = api.get(&format!("{JOBS}/{id}")).await?;
            anyhow::Ok((
                job,
                api.get(&format!("{JOBS}/{id}/events?limit=100")).await?,
            ))
        };
        let is_final = |error: &anyhow::Error| {
            error
                .downcast_ref::<Refused>()
                .is_some_and(|refused| refused.status < 429)
        };
        match look.await {
            Err(error) if is_final(&error) || answered.elapsed() > PATIENCE => return Err(error),
            Err(_) => {}
            Ok((job, events)) => {
                answered = Instant::now();
                let events = events["data"].as_array().into_iter().flatten().rev();
                events
                    .filter(|event| shown.insert(text(&event["id"])))
                    .for_each(|event| eprintln!("{}", text(&event["message"])));
                match &*text(&job["status"]) {
                    "succeeded" => {
                        return show::print(as_json, &job, |job| ready(&job["fine_tuned_model"]));
                    }
                    "failed" => bail!("the job failed: {}", text(&job["error"]["message"])),
                    "cancelled" => bail!("the job was cancelled"),
                    _ => {}
                }
            }
        }
        tokio::time::sleep(LOOK).await;
    }
}

fn ready(name: &Value) -> String {
    format!(
        "the adapter is ready; try it with: izar chat --model {}\n",
        text(name)
    )
}
