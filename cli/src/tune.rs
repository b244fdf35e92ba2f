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

use crate::api::{ApiErrorResponse, InferenceApiClient, json_table, json_text};
use crate::chat::ApiConnectionArgs;
use crate::consent::{ConsentArgs, Loss, Recoverable};
use crate::show;
use follow::follow;

const TUNING_JOBS_PATH: &str = "/v1/fine_tuning/jobs";
const ADAPTERS_API_PATH: &str = "/v1/fine_tuning/adapters";

/// The fields of a job that name files.
const TUNING_FILE_ID_FIELDS: [&str; 2] = ["training_file", "validation_file"];

#[derive(Debug, Args)]
pub struct TuneArgs {
    #[command(flatten)]
    access: ApiConnectionArgs,
    #[command(subcommand)]
    command: TuneCommand,
}

#[derive(Debug, Subcommand)]
enum TuneCommand {
    /// Train an adapter, and show its loss until it is ready
    Create(TuningJobArgs),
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
    /// Erase an adapter, together with its job and its training and validation files
    Remove {
        /// Name of the adapter, or id of a job that failed or was cancelled
        adapter: String,
        /// Keep the training and validation files
        #[arg(long)]
        keep_data: bool,
        #[command(flatten)]
        consent: ConsentArgs,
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
    Merge(merge::AdapterMergeArgs),
}

#[derive(Debug, Args)]
struct TuningJobArgs {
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

pub async fn run(args: TuneArgs, globals: &crate::GlobalArgs) -> anyhow::Result<()> {
    let as_json = globals.json;
    let api = || InferenceApiClient::new(&args.access, globals);
    match args.command {
        TuneCommand::Create(job_args) => self::create_job(&api()?, job_args, as_json).await,
        TuneCommand::List => {
            let columns = [
                ("JOB", "/id"),
                ("BASE", "/model"),
                ("STATUS", "/status"),
                ("ADAPTER", "/fine_tuned_model"),
                ("ESTIMATED FINISH (UTC)", "/estimated_finish"),
            ];
            show::print(as_json, &api()?.list_all(TUNING_JOBS_PATH).await?, |jobs| {
                let mut jobs = jobs.to_vec();
                for job in &mut jobs {
                    job["estimated_finish"] = follow::estimated_finish(job).into();
                }
                json_table(&jobs, &columns)
            })
        }
        TuneCommand::Adapters => {
            let columns = [
                ("ADAPTER", "/id"),
                ("BASE", "/parent"),
                ("EXAMPLES", "/examples"),
            ];
            show::print(
                as_json,
                &api()?.list_all(ADAPTERS_API_PATH).await?,
                |adapters| json_table(adapters, &columns),
            )
        }
        TuneCommand::Follow { job } => follow(&api()?, &job, as_json).await,
        TuneCommand::Cancel { job } => {
            let cancelled = api()?
                .post(&format!("{TUNING_JOBS_PATH}/{job}/cancel"), &json!({}))
                .await?;
            show::print(as_json, &cancelled, |_| format!("cancelled {job}\n"))
        }
        TuneCommand::Remove {
            adapter,
            keep_data,
            consent,
        } => {
            let api = api()?;
            let jobs = api.list_all(TUNING_JOBS_PATH).await?;
            if let Some(job) = jobs.iter().find(|job| job["id"] == adapter) {
                check_removable(job, &jobs, keep_data)?;
                let data = format!("{adapter} with its training and validation files");
                let loss = Loss::erasure(&data, Recoverable::Items);
                consent.require(loss, as_json).await?;
                remove_files(&api, job, &jobs).await?;
                let deleted = json!({"id": adapter, "object": job["object"], "deleted": true});
                return show::print(as_json, &deleted, |_| format!("removed {adapter}\n"));
            }
            let files = if keep_data {
                ""
            } else {
                ", and its training and validation files unless another job uses them"
            };
            let data = format!("{adapter} with its job{files}");
            let loss = Loss::erasure(&data, Recoverable::Items);
            consent.require(loss, as_json).await?;
            let deleted = api.delete(&format!("/v1/models/{adapter}")).await?;
            let job = jobs.iter().find(|job| job["fine_tuned_model"] == adapter);
            if let Some(job) = job.filter(|_| !keep_data) {
                remove_files(&api, job, &jobs).await?;
            }
            show::print(as_json, &deleted, |_| format!("removed {adapter}\n"))
        }
        TuneCommand::Export { adapter, folder } => {
            let model = transfer::export(&api()?, &adapter, &folder).await?;
            show::print(as_json, &model, |_| format!("wrote {}\n", folder.display()))
        }
        TuneCommand::Import {
            folder,
            model,
            suffix,
        } => {
            let suffix = suffix.unwrap_or_default();
            let imported = transfer::import(&api()?, &folder, &model, &suffix).await?;
            show::print(as_json, &imported, |model| {
                format_adapter_ready(&model["id"])
            })
        }
        TuneCommand::Merge(args) => merge::run(&args, as_json),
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
    let file = json_text(&job["training_file"]);
    ensure!(
        !keep_data && !is_used_by_other_job(&file, job, jobs),
        "this job can go only with its training file {file}, which --keep-data or another job keeps"
    );
    Ok(())
}

fn is_used_by_other_job(file: &str, job: &Value, jobs: &[Value]) -> bool {
    let mut others = jobs.iter().filter(|other| *other != job);
    others.any(|other| {
        TUNING_FILE_ID_FIELDS
            .iter()
            .any(|field| other[*field] == file)
    })
}

/// Deletes the files of a job, unless another one of `jobs` uses them.
async fn remove_files(api: &InferenceApiClient, job: &Value, jobs: &[Value]) -> anyhow::Result<()> {
    for field in TUNING_FILE_ID_FIELDS {
        let Some(file) = job[field].as_str() else {
            continue;
        };
        let name = field.replace('_', " ");
        if is_used_by_other_job(file, job, jobs) {
            eprintln!("the {name} stays, because another job uses it");
        } else if let Err(error) = api.delete(&format!("/v1/files/{file}")).await
            && !matches!(
                error.downcast_ref(),
                Some(ApiErrorResponse { status: 404, .. })
            )
        {
            return Err(error.context(format!("the {name} {file} is not removed")));
        }
    }
    Ok(())
}

async fn create_job(
    api: &InferenceApiClient,
    job_args: TuningJobArgs,
    as_json: bool,
) -> anyhow::Result<()> {
    let hyperparameters = json!({
        "n_epochs": job_args.epochs, "batch_size": job_args.batch_size, "rank": job_args.rank,
        "learning_rate_multiplier": job_args.learning_rate_multiplier,
    });
    let mut body = json!({
        "model": job_args.model, "suffix": job_args.suffix, "seed": job_args.seed, "hyperparameters": hyperparameters,
    });
    let create = async {
        let paths = std::iter::once(&job_args.data).chain(&job_args.validation_data);
        for (field, path) in TUNING_FILE_ID_FIELDS.into_iter().zip(paths) {
            let file = api.upload(path, "fine-tune").await;
            body[field] = file.with_context(|| path.display().to_string())?.into();
        }
        api.post(TUNING_JOBS_PATH, &body).await
    };
    let job: anyhow::Result<Value> = create.await;
    if job.is_err() {
        for file in TUNING_FILE_ID_FIELDS
            .map(|field| body[field].as_str())
            .into_iter()
            .flatten()
        {
            // The first error is the one to report.
            let _ = api.delete(&format!("/v1/files/{file}")).await;
        }
    }
    let job = job?;
    if job_args.detach {
        return show::print(as_json, &job, |job| format!("{}\n", json_text(&job["id"])));
    }
    eprintln!(
        "started {}; it goes on if you press Ctrl-C",
        json_text(&job["id"])
    );
    follow(api, &json_text(&job["id"]), as_json).await
}

fn format_adapter_ready(name: &Value) -> String {
    format!(
        "the adapter is ready; try it with: izar chat --model {}\n",
        json_text(name)
    )
}
