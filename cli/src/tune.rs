//! `izar tune`: trains adapters for the project that an API key belongs to, and moves them between
//! institutions.

mod follow;
mod merge;
mod peft;
mod transfer;

use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::api::{Api, Refused, table, text};
use crate::chat::Access;
use crate::{erase, show};
use follow::follow;

const JOBS: &str = "/v1/fine_tuning/jobs";
const ADAPTERS: &str = "/v1/fine_tuning/adapters";

/// The fields of a job that name files.
const FILES: [&str; 2] = ["training_file", "validation_file"];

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
    /// List the adapters, trained and imported
    Adapters,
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
    /// Erase an adapter for good, together with its job and its training and validation files
    Remove {
        /// Name of the adapter, or id of a job that failed or was cancelled
        adapter: String,
        /// Keep the training and validation files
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
    /// File of held-out examples, whose loss is shown before training and after each epoch
    #[arg(long, visible_alias = "validation-file", value_name = "FILE")]
    validation_data: Option<PathBuf>,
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
                ("ESTIMATED FINISH (UTC)", "/estimated_finish"),
            ];
            show::print(as_json, &api()?.list(JOBS).await?, |jobs| {
                let mut jobs = jobs.to_vec();
                for job in &mut jobs {
                    job["estimated_finish"] = follow::estimated_finish(job).into();
                }
                table(&jobs, &columns)
            })
        }
        Command::Adapters => {
            let columns = [
                ("ADAPTER", "/id"),
                ("BASE", "/parent"),
                ("EXAMPLES", "/examples"),
            ];
            show::print(as_json, &api()?.list(ADAPTERS).await?, |all| {
                table(all, &columns)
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
            if let Some(job) = jobs.iter().find(|job| job["id"] == adapter) {
                check_removable(job, &jobs, keep_data)?;
                if consent.is_needed(as_json) {
                    erase::confirm(&format!("{adapter} with its training and validation files"))
                        .await?;
                }
                remove_files(&api, job, &jobs).await?;
                let deleted = json!({"id": adapter, "object": job["object"], "deleted": true});
                return show::print(as_json, &deleted, |_| format!("removed {adapter}\n"));
            }
            if consent.is_needed(as_json) {
                let data = if keep_data {
                    ""
                } else {
                    ", and its training and validation files unless another job uses them"
                };
                erase::confirm(&format!("{adapter} with its job{data}")).await?;
            }
            let deleted = api.delete(&format!("/v1/models/{adapter}")).await?;
            let job = jobs.iter().find(|job| job["fine_tuned_model"] == adapter);
            if let Some(job) = job.filter(|_| !keep_data) {
                remove_files(&api, job, &jobs).await?;
            }
            show::print(as_json, &deleted, |_| format!("removed {adapter}\n"))
        }
        Command::Export { adapter, folder } => {
            let model = transfer::export(&api()?, &adapter, &folder).await?;
            show::print(as_json, &model, |_| format!("wrote {}\n", folder.display()))
        }
        Command::Import {
            folder,
            model,
            suffix,
        } => {
            let suffix = suffix.unwrap_or_default();
            let imported = transfer::import(&api()?, &folder, &model, &suffix).await?;
            show::print(as_json, &imported, |model| ready(&model["id"]))
        }
        Command::Merge(options) => merge::run(&options, as_json),
    }
}

/// A job without an adapter is erased by deleting its training file.
fn check_removable(job: &Value, jobs: &[Value], keep_data: bool) -> anyhow::Result<()> {
    if let Some(adapter) = job["fine_tuned_model"].as_str() {
        bail!("this job has succeeded; remove its adapter, {adapter}");
    }
    ensure!(
        matches!(job["status"].as_str(), Some("failed" | "cancelled")),
        "this job has not ended; stop it first with izar tune cancel"
    );
    let file = text(&job["training_file"]);
    ensure!(
        !keep_data && !is_shared(&file, job, jobs),
        "this job can go only with its training file {file}, which --keep-data or another job keeps"
    );
    Ok(())
}

fn is_shared(file: &str, job: &Value, jobs: &[Value]) -> bool {
    let mut others = jobs.iter().filter(|other| *other != job);
    others.any(|other| FILES.iter().any(|field| other[*field] == file))
}

/// Deletes the files of a job, unless another one of `jobs` uses them.
async fn remove_files(api: &Api, job: &Value, jobs: &[Value]) -> anyhow::Result<()> {
    for field in FILES {
        let Some(file) = job[field].as_str() else {
            continue;
        };
        let name = field.replace('_', " ");
        if is_shared(file, job, jobs) {
            eprintln!("the {name} stays, because another job uses it");
        } else if let Err(error) = api.delete(&format!("/v1/files/{file}")).await
            && !matches!(error.downcast_ref(), Some(Refused { status: 404, .. }))
        {
            return Err(error.context(format!("the {name} {file} is not removed")));
        }
    }
    Ok(())
}

async fn start(api: &Api, start: Start, as_json: bool) -> anyhow::Result<()> {
    let hyperparameters = json!({
        "n_epochs": start.epochs, "batch_size": start.batch_size, "rank": start.rank,
        "learning_rate_multiplier": start.learning_rate_multiplier,
    });
    let mut body = json!({
        "model": start.model, "suffix": start.suffix, "seed": start.seed, "hyperparameters": hyperparameters,
    });
    let create = async {
        let paths = std::iter::once(&start.data).chain(&start.validation_data);
        for (field, path) in FILES.into_iter().zip(paths) {
            let file = api.upload(path, "fine-tune").await;
            body[field] = file.with_context(|| path.display().to_string())?.into();
        }
        api.post(JOBS, &body).await
    };
    let job: anyhow::Result<Value> = create.await;
    if job.is_err() {
        for file in FILES
            .map(|field| body[field].as_str())
            .into_iter()
            .flatten()
        {
            // The first error is the one to report.
            let _ = api.delete(&format!("/v1/files/{file}")).await;
        }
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

fn ready(name: &Value) -> String {
    format!(
        "the adapter is ready; try it with: izar chat --model {}\n",
        text(name)
    )
}
