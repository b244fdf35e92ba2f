//! `/v1/fine_tuning`: jobs that train LoRA adapters, and the import and export of adapters.

mod events;

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::routing::MethodFilter;
use izar_common::clock::wall_ms;
use izar_common::tune::MAX_LORA_RANK;
use izar_gateway::request::{AuthorizedRequest, AuthorizingRouteHandler, parse_query};
use izar_gateway::{Gateway, body, form};
use izar_inference::budget::MemoryAndThreadBudget;
use izar_inference::error::Error;
use izar_inference::file_access::FileUse;
use izar_inference::items::{IngestOrTuningFailureReason, ProjectItemStore, UploadedFileMetadata};
use izar_inference::models::ModelResolver;
use izar_services::file_tags::FileLookupTagIndexer;
use izar_services::tuning::import::{AdapterOrigin, PeftConfig};
use izar_services::tuning::{
    MAX_TRAINING_BATCH_SIZE, MAX_TRAINING_STEPS, TuningJobProgress, TuningJobSpec, TuningService,
    dataset, plan, validation,
};
use izar_state::access::policy::ApiOperationScope;
use izar_state::items::{ItemKind, ItemKindDiscriminant, ProjectItem};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::files::{self, TRAINING_FILE_PURPOSE};
use super::objects::{
    self, FILE_ID_PREFIX, HandlerResult, PageQuery, ScopedRouteBuilder, TUNING_JOB_ID_PREFIX,
    json_response,
};

/// The LoRA rank of an adapter, unless the client sets it.
const DEFAULT_LORA_RANK: usize = 8;

/// The memory to reserve for each training step while the events of a job are listed.
const TUNING_EVENT_LIST_BYTES_PER_STEP: usize = 1536;

/// The longest suffix of an adapter's name.
const MAX_ADAPTER_SUFFIX_BYTES: usize = 64;

/// The fields of an import besides its file.
const ADAPTER_IMPORT_FIELDS: [&str; 5] = [
    "model",
    "config",
    "suffix",
    "base_model_name_or_path",
    "layers_to_transform",
];

#[derive(Deserialize)]
struct Creation {
    model: String,
    training_file: String,
    suffix: Option<String>,
    seed: Option<i64>,
    metadata: Option<BTreeMap<String, String>>,
    method: Option<Method>,
    /// The deprecated location of `method.supervised.hyperparameters`.
    hyperparameters: Option<TuningHyperparameters>,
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
    hyperparameters: Option<TuningHyperparameters>,
}

/// The hyperparameters of a tuning job. Each is a number or `auto`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct TuningHyperparameters {
    n_epochs: Option<Box<RawValue>>,
    batch_size: Option<Box<RawValue>>,
    learning_rate_multiplier: Option<Box<RawValue>>,
    /// The LoRA rank. OpenAI does not have this field.
    rank: Option<Box<RawValue>>,
}

/// A condition that a job's metadata must meet for the job to be listed.
enum TuningJobMetadataFilter {
    Has { key: String, value: String },
    Empty,
}

/// The dependencies of the `/v1/fine_tuning` routes.
pub struct TuningRouteDeps {
    pub items: Arc<ProjectItemStore>,
    pub budget: Arc<MemoryAndThreadBudget>,
    pub models: Arc<ModelResolver>,
    pub tags: Arc<FileLookupTagIndexer>,
    pub tuning: Arc<TuningService>,
}

pub fn routes(router: Router<Gateway>, deps: Arc<TuningRouteDeps>) -> Router<Gateway> {
    ScopedRouteBuilder::new(router, ApiOperationScope::Tuning, deps)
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
            list_events,
        )
        .add(MethodFilter::GET, "/v1/fine_tuning/adapters", list_adapters)
        .add_upload(
            "/v1/fine_tuning/adapters",
            AuthorizingRouteHandler::accepting_adapters,
            import_adapter,
        )
        .add(
            MethodFilter::GET,
            "/v1/fine_tuning/adapters/{name}/content",
            export_adapter,
        )
        .add(MethodFilter::DELETE, "/v1/models/{*id}", delete_adapter)
        .router
}

async fn create(deps: Arc<TuningRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let caller = &request.caller;
    let params = body::parse_json::<Creation>(&request.body)?;
    if params.integrations.is_some_and(|all| !all.is_empty()) {
        return Err(Error::unsupported(
            "integrations",
            "nothing about a job leaves the cluster",
        ));
    }
    let hyperparameters = match params.method {
        Some(method) if method.r#type != "supervised" => {
            return Err(Error::unsupported("method.type", "use `supervised`"));
        }
        method => method.and_then(|method| method.supervised?.hyperparameters),
    };
    let hyperparameters = hyperparameters
        .or(params.hyperparameters)
        .unwrap_or_default();
    check_suffix(params.suffix.as_deref())?;
    let pairs = params.metadata.clone().unwrap_or_default();
    objects::check_metadata_limits("metadata", pairs.iter().map(|(key, value)| (key, &**value)))?;
    let base_model = deps.tuning.find_base_model(caller, &params.model)?;

    let (file, examples) = check_dataset_file(&deps, &request, &params.training_file).await?;
    let mut validation_file = None;
    if let Some(id) = &params.validation_file {
        let checked = check_dataset_file(&deps, &request, id).await;
        validation_file = Some(
            checked
                .map_err(validation::attribute_to_validation_file)?
                .0
                .id,
        );
    }

    let item = deps.items.new_item(caller, ItemKind::Job, vec![file.id]);
    // A small file is repeated until the model has seen 100 examples.
    let epochs =
        parse_integer_hyperparameter("n_epochs", hyperparameters.n_epochs.as_deref(), 1000)?
            .unwrap_or(100_usize.div_ceil(examples).clamp(3, 25));
    let default_batch_size = (examples / 200)
        .clamp(1, 32)
        .max((examples * epochs).div_ceil(MAX_TRAINING_STEPS));
    let job = TuningJobSpec {
        model: base_model.deployment,
        suffix: params.suffix,
        seed: params
            .seed
            .map_or(item.id.0.seed() >> 33, i64::unsigned_abs),
        epochs,
        batch: parse_integer_hyperparameter(
            "batch_size",
            hyperparameters.batch_size.as_deref(),
            MAX_TRAINING_BATCH_SIZE,
        )?
        .unwrap_or(default_batch_size),
        multiplier: parse_hyperparameter(
            "learning_rate_multiplier",
            hyperparameters.learning_rate_multiplier.as_deref(),
            1000,
        )?
        .unwrap_or(1.0) as f32,
        rank: parse_integer_hyperparameter("rank", hyperparameters.rank.as_deref(), MAX_LORA_RANK)?
            .unwrap_or(DEFAULT_LORA_RANK) as u32,
        metadata: params.metadata,
        validation_file,
    };
    plan::check_size(examples, &job)?;
    deps.tuning.check_queue_limit(caller)?;
    json_response(&job_object(&deps, &deps.items.put(item, &job, &[]).await?).await?)
}

/// Finds a file of the caller's project, applies the current word list, and counts its examples.
async fn check_dataset_file(
    deps: &TuningRouteDeps,
    request: &AuthorizedRequest,
    id: &str,
) -> Result<(ProjectItem, usize), Error> {
    let caller = &request.caller;
    let file = objects::find_file(&deps.items, request, id, FileUse::Training)?;
    if deps
        .items
        .read_label::<UploadedFileMetadata>(&file)
        .await?
        .purpose
        != TRAINING_FILE_PURPOSE
    {
        return Err(Error::invalid(
            "training_file",
            "upload the training file with the purpose fine-tune",
        ));
    }
    let mut memory = deps.budget.new_reservation(&caller.tenant, &caller.key.id);
    memory.grow_for_file(file.bytes as usize)?;
    let content = deps.items.read_content(&file).await?;
    let file_filter = deps.tuning.training_file_filter(&caller.project.id).await?;
    let example_count = deps.budget.run_blocking(&caller.key.id, None, move || {
        dataset::validate(&content, file_filter, memory)
    });
    Ok((file, example_count.await?.ok_or(Error::ShuttingDown)??))
}

/// Reads a hyperparameter. `None` means `auto`.
fn parse_hyperparameter(
    field: &str,
    value: Option<&RawValue>,
    max: usize,
) -> Result<Option<f64>, Error> {
    let Some(json) = value.map(RawValue::get) else {
        return Ok(None);
    };
    match serde_json::from_str::<f64>(json).ok() {
        Some(number) if number > 0.0 && number <= max as f64 => Ok(Some(number)),
        None if json == r#""auto""# => Ok(None),
        _ => Err(Error::invalid(
            field,
            format!("`{field}` must be `auto`, or above 0 and at most {max}"),
        )),
    }
}

fn parse_integer_hyperparameter(
    field: &str,
    value: Option<&RawValue>,
    max: usize,
) -> Result<Option<usize>, Error> {
    Ok(parse_hyperparameter(field, value, max)?.map(|number| number.ceil() as usize))
}

fn check_suffix(suffix: Option<&str>) -> Result<(), Error> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if suffix
        .is_none_or(|text| text.len() <= MAX_ADAPTER_SUFFIX_BYTES && text.bytes().all(is_allowed))
    {
        return Ok(());
    }
    Err(Error::invalid(
        "suffix",
        format!(
            "`suffix` can have up to {MAX_ADAPTER_SUFFIX_BYTES} ASCII letters, digits, `.`, `_` and `-`"
        ),
    ))
}

async fn list(deps: Arc<TuningRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let next_ids = objects::ids_in_category(&request, ItemKindDiscriminant::Job);
    let deps = &deps;
    let filters = &parse_metadata_filters(&request)?;
    let to_object = |item: ProjectItem| async move {
        let job = job_object(deps, &item).await?;
        let metadata = &job["metadata"];
        let matches_filters = filters.iter().all(|filter| match filter {
            TuningJobMetadataFilter::Has { key, value } => metadata[key] == *value,
            TuningJobMetadataFilter::Empty => {
                metadata.as_object().is_none_or(|pairs| pairs.is_empty())
            }
        });
        Ok(matches_filters.then_some(job))
    };
    PageQuery::from_request(&request)?
        .list(
            &deps.items,
            &deps.tags,
            &request,
            TUNING_JOB_ID_PREFIX,
            next_ids,
            to_object,
        )
        .await
}

/// Parses the metadata filters of a list. An invalid filter is refused and not ignored, because scripts cancel the jobs
/// that they list.
fn parse_metadata_filters(
    request: &AuthorizedRequest,
) -> Result<Vec<TuningJobMetadataFilter>, Error> {
    let query: Vec<(String, String)> = parse_query(&request.http_head.uri)?;
    let parse_filter = |(name, value): (String, String)| {
        let key = name
            .strip_prefix("metadata[")
            .and_then(|rest| rest.strip_suffix(']'));
        match key.map(str::to_owned) {
            Some(key) => Ok(TuningJobMetadataFilter::Has { key, value }),
            // Some clients write null as an empty value.
            None if name == "metadata" && matches!(&*value, "null" | "") => {
                Ok(TuningJobMetadataFilter::Empty)
            }
            None => Err(Error::invalid(
                "metadata",
                "filter with `metadata[key]=value` or `metadata=null`",
            )),
        }
    };
    query
        .into_iter()
        .filter(|(name, _)| name.starts_with("metadata"))
        .map(parse_filter)
        .collect()
}

async fn show(deps: Arc<TuningRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    json_response(&job_object(&deps, &job_from_path(&deps, &request)?).await?)
}

async fn cancel(deps: Arc<TuningRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let item = job_from_path(&deps, &request)?;
    let cancellation = deps
        .items
        .new_item(&request.caller, ItemKind::Failure, item.lineage());
    deps.items
        .put(cancellation, &IngestOrTuningFailureReason::Cancelled, &[])
        .await?;
    json_response(&job_object(&deps, &item).await?)
}

/// Lists the events of a job, newest first.
async fn list_events(deps: Arc<TuningRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let page = PageQuery::from_request(&request)?;
    let item = job_from_path(&deps, &request)?;
    let log = read_log(&deps, &item).await?;
    let key_id = &request.caller.key.id;
    let memory = TUNING_EVENT_LIST_BYTES_PER_STEP * log.steps.len();
    let response = deps.budget.run_blocking(key_id, Some(memory), move || {
        events::list(&item, &log, &page)
    });
    response.await?.ok_or(Error::ShuttingDown)?
}

/// Imports PEFT's `adapter_model.safetensors`. Without a `config`, its `lora_alpha` must be twice the rank.
async fn import_adapter(
    deps: Arc<TuningRouteDeps>,
    mut request: AuthorizedRequest,
) -> HandlerResult {
    let body = request
        .streaming_body
        .take()
        .expect("the route is for adapters");
    let tuning = &deps.tuning;
    let caller = &request.caller;
    let mut reader = form::MultipartReader::new(&request.http_head.headers, body)?;
    let mut import = tuning.begin_import(caller).await?;
    let read_fields = |form: &form::MultipartForm| {
        check_suffix(form.get("suffix"))?;
        let base_model = form
            .get("model")
            .map(|model| tuning.find_base_model(caller, model));
        // An empty `config` is a mistake, such as a file that was read already, and must not mean the default scale.
        let has_config = form.field_names().any(|name| name == "config");
        let peft_config =
            has_config.then(|| PeftConfig::parse(form.get("config").unwrap_or_default()));
        Ok::<_, Error>((base_model.transpose()?, peft_config.transpose()?))
    };

    let mut next_chunk = reader.next_file_chunk().await?;
    // A mistake in the fields before the file need not wait for its upload.
    read_fields(&reader.form)?;
    while let Some(chunk) = next_chunk {
        import.write(&chunk).await?;
        next_chunk = reader.next_file_chunk().await?;
    }
    let form = reader.form;
    let (base_model, peft_config) = read_fields(&form)?;
    let base_model = base_model.ok_or_else(|| Error::required("model"))?;
    let configured_base = peft_config
        .as_ref()
        .and_then(|config| config.base_model.clone());
    let origin = AdapterOrigin {
        trained_for: configured_base
            .as_deref()
            .or(form.get("base_model_name_or_path")),
        selects_layers: peft_config
            .as_ref()
            .is_some_and(|config| config.selects_layers)
            || form.get("layers_to_transform") == Some("true"),
    };
    let ignored = form
        .field_names()
        .filter(|name| !ADAPTER_IMPORT_FIELDS.contains(name));
    let mut warnings: Vec<_> = ignored
        .map(|name| {
            format!("the field `{name:.40}` was ignored; adapter_config.json belongs in `config`")
        })
        .collect();

    let (item, adapter_warnings) = import
        .finish(&base_model, form.get("suffix"), peft_config, origin)
        .await?;
    warnings.extend(adapter_warnings);
    let mut model = json!(super::models::adapter_object(&deps.models.config(), &item));
    model["warnings"] = json!(warnings);
    json_response(&model)
}

/// Unlike `/v1/models`, this includes the adapters whose base model is not deployed.
async fn list_adapters(deps: Arc<TuningRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let describe = |item: ProjectItem| match item.kind {
        ItemKind::Adapter {
            name,
            base,
            training,
        } => Some(json!({
            "id": name, "object": "model", "created": item.id.0.ms() / 1000, "owned_by": "izar",
            "parent": base, "examples": training.map(|training| training.examples),
        })),
        _ => None,
    };
    let all = deps.models.list_adapters(&request.caller.project.id);
    let data: Vec<_> = all.filter_map(describe).collect();
    json_response(&json!({"object": "list", "data": data, "has_more": false}))
}

async fn export_adapter(deps: Arc<TuningRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    files::send_content(
        &deps.items,
        &deps.budget,
        &request,
        &adapter_from_path(&deps, &request, 2)?,
    )
    .await
}

/// Deletes an adapter together with its job.
async fn delete_adapter(deps: Arc<TuningRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let adapter = adapter_from_path(&deps, &request, 1)?;
    deps.items
        .remove(
            &request.caller,
            *adapter.owners.last().unwrap_or(&adapter.id),
        )
        .await?;
    objects::deleted_response(objects::path_segment(&request, 1), "model")
}

fn job_from_path(
    deps: &TuningRouteDeps,
    request: &AuthorizedRequest,
) -> Result<ProjectItem, Error> {
    objects::find(
        &deps.items,
        request,
        TUNING_JOB_ID_PREFIX,
        objects::path_segment(request, 2),
    )
}

fn adapter_from_path(
    deps: &TuningRouteDeps,
    request: &AuthorizedRequest,
    segment: usize,
) -> Result<ProjectItem, Error> {
    let name = objects::path_segment(request, segment);
    deps.models
        .find_adapter(&request.caller, name)
        .ok_or_else(|| Error::UnknownItem {
            id: format!("{name:.101}"),
        })
}

async fn read_log(deps: &TuningRouteDeps, job: &ProjectItem) -> Result<TuningJobProgress, Error> {
    loop {
        let adapter = deps
            .items
            .result_or_failure(job)
            .filter(|item| item.kind != ItemKind::Failure);
        let Some(item) = adapter.or_else(|| deps.items.owned_items(job, &ItemKind::Progress).pop())
        else {
            return Ok(TuningJobProgress::default());
        };
        match deps.items.read_label(&item).await {
            // A newer progress report has just replaced this item.
            Err(Error::UnknownItem { .. }) => {}
            log => return log,
        }
    }
}

async fn job_object(deps: &TuningRouteDeps, item: &ProjectItem) -> Result<Value, Error> {
    let job: TuningJobSpec = deps.items.read_label(item).await?;
    let hyperparameters = json!({
        "n_epochs": job.epochs, "batch_size": job.batch, "learning_rate_multiplier": job.multiplier, "rank": job.rank,
    });
    let result = deps.items.result_or_failure(item);
    let has_started = !deps.items.owned_items(item, &ItemKind::Progress).is_empty();
    let mut object = json!({
        "id": format!("{TUNING_JOB_ID_PREFIX}{}", item.id), "object": "fine_tuning.job", "created_at": objects::created_at(item),
        "model": job.model, "organization_id": item.tenant, "training_file": format!("{FILE_ID_PREFIX}{}", item.owners[0]),
        "validation_file": job.validation_file.map(|id| format!("{FILE_ID_PREFIX}{id}")),
        "result_files": [], "seed": job.seed, "metadata": job.metadata,
        "hyperparameters": hyperparameters,
        "method": {"type": "supervised", "supervised": {"hyperparameters": hyperparameters}},
        "status": if has_started { "running" } else { "queued" }, "finished_at": result.as_ref().map(objects::created_at),
        "error": null, "fine_tuned_model": null, "trained_tokens": null, "estimated_finish": null,
    });
    let failed = |code: &str, message: String| {
        (
            "failed",
            json!({"code": code, "message": message, "param": null}),
        )
    };
    let (status, error) = match &result {
        None => {
            // The estimate counts from now, so that it moves on while the job waits. A lost progress report must not
            // hide the job.
            let remaining_s = read_log(deps, item).await.unwrap_or_default().remaining_s;
            object["estimated_finish"] = remaining_s.map(|rest| wall_ms() / 1000 + rest).into();
            return Ok(object);
        }
        Some(ProjectItem {
            kind: ItemKind::Adapter { name, training, .. },
            ..
        }) => {
            object["fine_tuned_model"] = name.as_str().into();
            object["trained_tokens"] = training.as_ref().map(|training| training.tokens).into();
            ("succeeded", Value::Null)
        }
        Some(failure) => match deps.items.read_label(failure).await? {
            IngestOrTuningFailureReason::Cancelled => ("cancelled", Value::Null),
            IngestOrTuningFailureReason::Invalid(message) => failed("invalid_job", message),
            IngestOrTuningFailureReason::Server(message) => failed("server_error", message),
        },
    };
    object["status"] = status.into();
    object["error"] = error;
    Ok(object)
}
