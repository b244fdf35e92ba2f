//! `/v1/fine_tuning`: jobs that train adapters, and adapters that come from or go to other places.

mod events;

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::routing::MethodFilter;
use izar_common::clock::wall_ms;
use izar_common::tune::RANK_LIMIT;
use izar_common::wire::level;
use izar_gateway::request::{Endpoint, Taken, query};
use izar_gateway::{Gateway, body, form};
use izar_inference::budget::Budget;
use izar_inference::error::Error;
use izar_inference::items::{Failure, File, Items};
use izar_inference::models::Models;
use izar_services::file_tags::FileTags;
use izar_services::tuning::import::Settings;
use izar_services::tuning::{BATCH_LIMIT, Job, Log, STEP_LIMIT, Tuning, dataset, plan, validation};
use izar_state::access::policy::Operation;
use izar_state::items::{Class, Item, Kind};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::files::{self, TRAINING};
use super::objects::{self, Answered, FILE, JOB, Page, Routes, answer};

/// The rank of an adapter, unless the client decides.
const RANK: usize = 8;

/// Memory for each step while the events of a job are listed.
const EVENT_BYTES: usize = 1536;

/// The longest suffix of an adapter's name.
const SUFFIX_BYTES: usize = 64;

/// The fields of an import besides its file.
const IMPORT_FIELDS: [&str; 4] = ["model", "config", "suffix", "base_model_name_or_path"];

#[derive(Deserialize)]
struct Creation {
    model: String,
    training_file: String,
    suffix: Option<String>,
    seed: Option<i64>,
    metadata: Option<BTreeMap<String, String>>,
    method: Option<Method>,
    /// The older place of `method.supervised.hyperparameters`.
    hyperparameters: Option<Hyperparameters>,
    validation_file: Option<String>,
    integrations: Option<Vec<IgnoredAny>>,
}

#[derive(Deserialize)]
struct Method {
    r#type: String,
    supervised: Option<Supervised>,
}

#[derive(Deserialize)]
struct Supervised {
    hyperparameters: Option<Hyperparameters>,
}

/// Each is a number or `auto`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Hyperparameters {
    n_epochs: Option<Box<RawValue>>,
    batch_size: Option<Box<RawValue>>,
    learning_rate_multiplier: Option<Box<RawValue>>,
    /// OpenAI does not have this one.
    rank: Option<Box<RawValue>>,
}

/// What a list demands of a job's metadata.
enum Condition {
    Has { key: String, value: String },
    Empty,
}

/// What these routes may use.
pub struct Handles {
    pub items: Arc<Items>,
    pub budget: Arc<Budget>,
    pub models: Arc<Models>,
    pub tags: Arc<FileTags>,
    pub tuning: Arc<Tuning>,
}

pub fn routes(router: Router<Gateway>, handles: Arc<Handles>) -> Router<Gateway> {
    Routes::new(router, Operation::Tuning, handles)
        .add(MethodFilter::POST, "/v1/fine_tuning/jobs", create)
        .add(MethodFilter::GET, "/v1/fine_tuning/jobs", list)
        .add(MethodFilter::GET, "/v1/fine_tuning/jobs/{id}", show)
        .add(
            MethodFilter::POST,
            "/v1/fine_tuning/jobs/{id}/cancel",
            cancel,
        )
        .add(
            MethodFilter::GET,
            "/v1/fine_tuning/jobs/{id}/events",
            events,
        )
        .add(MethodFilter::GET, "/v1/fine_tuning/adapters", list_adapters)
        .upload("/v1/fine_tuning/adapters", Endpoint::for_adapters, import)
        .add(
            MethodFilter::GET,
            "/v1/fine_tuning/adapters/{name}/content",
            export,
        )
        .add(MethodFilter::DELETE, "/v1/models/{*id}", delete)
        .router
}

async fn create(handles: Arc<Handles>, taken: Taken) -> Answered {
    let (caller, creation) = (&taken.caller, body::parse::<Creation>(&taken.body)?);
    if creation.integrations.is_some_and(|all| !all.is_empty()) {
        return Err(Error::unsupported(
            "integrations",
            "nothing about a job leaves the cluster",
        ));
    }
    let given = match creation.method {
        Some(method) if method.r#type != "supervised" => {
            return Err(Error::unsupported("method.type", "use `supervised`"));
        }
        method => method.and_then(|method| method.supervised?.hyperparameters),
    };
    let given = given.or(creation.hyperparameters).unwrap_or_default();
    check_suffix(creation.suffix.as_deref())?;
    let pairs = creation.metadata.clone().unwrap_or_default();
    objects::check_pairs("metadata", pairs.iter().map(|(key, value)| (key, &**value)))?;
    let served = handles.tuning.base(caller, &creation.model)?;

    let (file, examples) = check_file(&handles, &taken, &creation.training_file).await?;
    let mut validation_file = None;
    if let Some(id) = &creation.validation_file {
        // An older leader would run the job without it.
        handles
            .items
            .check_level("validation_file", level::FOURTH)?;
        let checked = check_file(&handles, &taken, id).await;
        validation_file = Some(checked.map_err(validation::blame)?.0.id);
    }

    let item = handles.items.describe(caller, Kind::Job, vec![file.id]);
    // A small file is repeated until the model has seen 100 examples.
    let epochs = count("n_epochs", given.n_epochs.as_deref(), 1000)?
        .unwrap_or(100_usize.div_ceil(examples).clamp(3, 25));
    let batch = (examples / 200)
        .clamp(1, 32)
        .max((examples * epochs).div_ceil(STEP_LIMIT));
    let job = Job {
        model: served.deployment,
        suffix: creation.suffix,
        seed: creation
            .seed
            .map_or(item.id.0.seed() >> 33, i64::unsigned_abs),
        epochs,
        batch: count("batch_size", given.batch_size.as_deref(), BATCH_LIMIT)?.unwrap_or(batch),
        multiplier: number(
            "learning_rate_multiplier",
            given.learning_rate_multiplier.as_deref(),
            1000,
        )?
        .unwrap_or(1.0) as f32,
        rank: count("rank", given.rank.as_deref(), RANK_LIMIT)?.unwrap_or(RANK) as u32,
        metadata: creation.metadata,
        validation_file,
    };
    plan::check_size(examples, &job)?;
    handles.tuning.check_queue(caller)?;
    answer(&object(&handles, &handles.items.put(item, &job, &[]).await?).await?)
}

/// Finds a file of the caller's project, applies the current word list, and counts its examples.
async fn check_file(handles: &Handles, taken: &Taken, id: &str) -> Result<(Item, usize), Error> {
    let caller = &taken.caller;
    let file = objects::find(&handles.items, taken, FILE, id)?;
    if handles.items.label::<File>(&file).await?.purpose != TRAINING {
        return Err(Error::invalid(
            "training_file",
            "upload the training file with the purpose fine-tune",
        ));
    }
    let mut memory = handles.budget.open(&caller.tenant, &caller.key.id);
    memory.reserve(file.bytes as usize)?;
    let content = handles.items.content(&file).await?;
    let screen = handles.tuning.screen(&caller.project.id).await?;
    let counted = handles.budget.compute(&caller.key.id, None, move || {
        dataset::check(&content, screen, memory)
    });
    Ok((file, counted.await?.ok_or(Error::Stopping)??))
}

/// Reads a hyperparameter. `None` means `auto`.
fn number(field: &str, value: Option<&RawValue>, most: usize) -> Result<Option<f64>, Error> {
    let Some(json) = value.map(RawValue::get) else {
        return Ok(None);
    };
    match serde_json::from_str::<f64>(json).ok() {
        Some(number) if number > 0.0 && number <= most as f64 => Ok(Some(number)),
        None if json == r#""auto""# => Ok(None),
        _ => Err(Error::invalid(
            field,
            format!("`{field}` must be `auto`, or above 0 and at most {most}"),
        )),
    }
}

fn count(field: &str, value: Option<&RawValue>, most: usize) -> Result<Option<usize>, Error> {
    Ok(number(field, value, most)?.map(|number| number.ceil() as usize))
}

fn check_suffix(suffix: Option<&str>) -> Result<(), Error> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if suffix.is_none_or(|text| text.len() <= SUFFIX_BYTES && text.bytes().all(is_allowed)) {
        return Ok(());
    }
    Err(Error::invalid(
        "suffix",
        format!("`suffix` can have up to {SUFFIX_BYTES} ASCII letters, digits, `.`, `_` and `-`"),
    ))
}

async fn list(handles: Arc<Handles>, taken: Taken) -> Answered {
    let (all, handles) = (objects::all(&taken, Class::Job), &handles);
    let conditions = &conditions(&taken)?;
    let write = |item: Item| async move {
        let job = object(handles, &item).await?;
        let metadata = &job["metadata"];
        let is_wanted = conditions.iter().all(|condition| match condition {
            Condition::Has { key, value } => metadata[key] == *value,
            Condition::Empty => metadata.as_object().is_none_or(|pairs| pairs.is_empty()),
        });
        Ok(is_wanted.then_some(job))
    };
    Page::of(&taken)?
        .list(&handles.items, &handles.tags, &taken, JOB, all, write)
        .await
}

/// Reads the filter of a list. One that cannot be read is refused, because scripts cancel what they list.
fn conditions(taken: &Taken) -> Result<Vec<Condition>, Error> {
    let query: Vec<(String, String)> = query(&taken.head.uri)?;
    let read = |(name, value): (String, String)| {
        let key = name
            .strip_prefix("metadata[")
            .and_then(|rest| rest.strip_suffix(']'));
        match key.map(str::to_owned) {
            Some(key) => Ok(Condition::Has { key, value }),
            // Some clients write null as an empty value.
            None if name == "metadata" && matches!(&*value, "null" | "") => Ok(Condition::Empty),
            None => Err(Error::invalid(
                "metadata",
                "filter with `metadata[key]=value` or `metadata=null`",
            )),
        }
    };
    query
        .into_iter()
        .filter(|(name, _)| name.starts_with("metadata"))
        .map(read)
        .collect()
}

async fn show(handles: Arc<Handles>, taken: Taken) -> Answered {
    answer(&object(&handles, &named(&handles, &taken)?).await?)
}

async fn cancel(handles: Arc<Handles>, taken: Taken) -> Answered {
    let item = named(&handles, &taken)?;
    let ending = handles
        .items
        .describe(&taken.caller, Kind::Failure, item.lineage());
    handles.items.put(ending, &Failure::Cancelled, &[]).await?;
    answer(&object(&handles, &item).await?)
}

/// Lists what has happened, newest first.
async fn events(handles: Arc<Handles>, taken: Taken) -> Answered {
    let (page, item) = (Page::of(&taken)?, named(&handles, &taken)?);
    let log = log(&handles, &item).await?;
    let key = &taken.caller.key.id;
    let memory = (
        handles.budget.open(&item.tenant, key),
        EVENT_BYTES * log.steps.len(),
    );
    let listed = handles
        .budget
        .compute(key, Some(memory), move || events::list(&item, &log, &page));
    listed.await?.ok_or(Error::Stopping)?
}

/// Imports PEFT's `adapter_model.safetensors`. Without a `config`, its `lora_alpha` must be twice the rank.
async fn import(handles: Arc<Handles>, mut taken: Taken) -> Answered {
    let body = taken.unread.take().expect("the route is for adapters");
    let (tuning, caller) = (&handles.tuning, &taken.caller);
    let mut reader = form::Reader::new(&taken.head.headers, body)?;
    let mut import = tuning.import(caller).await?;
    let read_fields = |form: &form::Form| {
        check_suffix(form.get("suffix"))?;
        let served = form.get("model").map(|model| tuning.base(caller, model));
        // An empty one is a mistake, such as a file that was read already, and must not mean the default scale.
        let has_config = form.names().any(|name| name == "config");
        let settings = has_config.then(|| Settings::parse(form.get("config").unwrap_or_default()));
        Ok::<_, Error>((served.transpose()?, settings.transpose()?))
    };

    let mut next = reader.piece().await?;
    // A mistake in the fields before the file need not wait for its upload.
    read_fields(&reader.form)?;
    while let Some(piece) = next {
        import.write(&piece).await?;
        next = reader.piece().await?;
    }
    let form = reader.form;
    let (served, settings) = read_fields(&form)?;
    let served = served.ok_or_else(|| Error::required("model"))?;
    let stated = settings.as_ref().and_then(|stated| stated.base.as_deref());
    let trained_for = stated.or(form.get("base_model_name_or_path"));
    let warning = trained_for.and_then(|name| tuning.base_warning(&served, name));
    let ignored = form.names().filter(|name| !IMPORT_FIELDS.contains(name));
    let warnings: Vec<_> = ignored
        .map(|name| {
            format!("the field `{name:.40}` was ignored; adapter_config.json belongs in `config`")
        })
        .chain(warning)
        .collect();

    let item = import.finish(&served, form.get("suffix"), settings).await?;
    let mut model = json!(super::models::adapter(&handles.models.config(), &item));
    model["warnings"] = json!(warnings);
    answer(&model)
}

/// Unlike `/v1/models`, this includes the adapters whose base model is not deployed.
async fn list_adapters(handles: Arc<Handles>, taken: Taken) -> Answered {
    let describe = |item: Item| match item.kind {
        Kind::Adapter {
            name,
            base,
            training,
        } => Some(json!({
            "id": name, "object": "model", "created": item.id.0.ms() / 1000, "owned_by": "izar",
            "parent": base, "examples": training.map(|training| training.examples),
        })),
        _ => None,
    };
    let all = handles.models.adapters(&taken.caller.project.id);
    let data: Vec<_> = all.filter_map(describe).collect();
    answer(&json!({"object": "list", "data": data, "has_more": false}))
}

async fn export(handles: Arc<Handles>, taken: Taken) -> Answered {
    files::send(
        &handles.items,
        &handles.budget,
        &taken,
        &named_adapter(&handles, &taken, 2)?,
    )
    .await
}

/// Deletes an adapter together with its job.
async fn delete(handles: Arc<Handles>, taken: Taken) -> Answered {
    let adapter = named_adapter(&handles, &taken, 1)?;
    handles
        .items
        .remove(&taken.caller, *adapter.owners.last().unwrap_or(&adapter.id))
        .await?;
    objects::deleted(objects::segment(&taken, 1), "model")
}

fn named(handles: &Handles, taken: &Taken) -> Result<Item, Error> {
    objects::find(&handles.items, taken, JOB, objects::segment(taken, 2))
}

fn named_adapter(handles: &Handles, taken: &Taken, segment: usize) -> Result<Item, Error> {
    let name = objects::segment(taken, segment);
    handles
        .models
        .adapter(&taken.caller, name)
        .ok_or_else(|| Error::UnknownItem {
            id: format!("{name:.101}"),
        })
}

async fn log(handles: &Handles, job: &Item) -> Result<Log, Error> {
    loop {
        let adapter = handles
            .items
            .ending(job)
            .filter(|item| item.kind != Kind::Failure);
        let Some(item) = adapter.or_else(|| handles.items.owned(job, &Kind::Progress).pop()) else {
            return Ok(Log::default());
        };
        match handles.items.label(&item).await {
            // A newer report has just replaced it.
            Err(Error::UnknownItem { .. }) => {}
            log => return log,
        }
    }
}

async fn object(handles: &Handles, item: &Item) -> Result<Value, Error> {
    let job: Job = handles.items.label(item).await?;
    let hyperparameters = json!({
        "n_epochs": job.epochs, "batch_size": job.batch, "learning_rate_multiplier": job.multiplier, "rank": job.rank,
    });
    let ending = handles.items.ending(item);
    let has_begun = !handles.items.owned(item, &Kind::Progress).is_empty();
    let mut object = json!({
        "id": format!("{JOB}{}", item.id), "object": "fine_tuning.job", "created_at": objects::created(item),
        "model": job.model, "organization_id": item.tenant, "training_file": format!("{FILE}{}", item.owners[0]),
        "validation_file": job.validation_file.map(|id| format!("{FILE}{id}")),
        "result_files": [], "seed": job.seed, "metadata": job.metadata,
        "hyperparameters": hyperparameters,
        "method": {"type": "supervised", "supervised": {"hyperparameters": hyperparameters}},
        "status": if has_begun { "running" } else { "queued" }, "finished_at": ending.as_ref().map(objects::created),
        "error": null, "fine_tuned_model": null, "trained_tokens": null, "estimated_finish": null,
    });
    let failed = |code: &str, message: String| {
        (
            "failed",
            json!({"code": code, "message": message, "param": null}),
        )
    };
    let (status, error) = match &ending {
        None => {
            // Counted from now, so that it moves on while the job waits. A lost report must not hide the job.
            let remaining_s = log(handles, item).await.unwrap_or_default().remaining_s;
            object["estimated_finish"] = remaining_s.map(|rest| wall_ms() / 1000 + rest).into();
            return Ok(object);
        }
        Some(Item {
            kind: Kind::Adapter { name, training, .. },
            ..
        }) => {
            object["fine_tuned_model"] = name.as_str().into();
            object["trained_tokens"] = training.as_ref().map(|training| training.tokens).into();
            ("succeeded", Value::Null)
        }
        Some(failure) => match handles.items.label(failure).await? {
            Failure::Cancelled => ("cancelled", Value::Null),
            Failure::Invalid(message) => failed("invalid_job", message),
            Failure::Server(message) => failed("server_error", message),
        },
    };
    object["status"] = status.into();
    object["error"] = error;
    Ok(object)
}
