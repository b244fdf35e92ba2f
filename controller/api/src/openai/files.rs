//! `/v1/files`: the uploads of a project.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderValue, header};
use axum::routing::MethodFilter;
use futures_util::stream;
use izar_common::blob;
use izar_gateway::Gateway;
use izar_gateway::form::MultipartForm;
use izar_gateway::request::{AuthorizedRequest, AuthorizingRouteHandler, parse_query};
use izar_gateway::response::typed_response;
use izar_inference::budget::MemoryAndThreadBudget;
use izar_inference::error::Error;
use izar_inference::file_access::FileUse;
use izar_inference::items::{ProjectItemStore, UploadedFileMetadata};
use izar_inference::memory::{MemoryReservation, attach_reservation};
use izar_services::file_tags::FileLookupTagIndexer;
use izar_services::tuning::{TuningService, dataset};
use izar_state::ReplicatedState;
use izar_state::access::policy::ApiOperationScope;
use izar_state::items::knowledge_bases::KnowledgeBaseMembership;
use izar_state::items::tags::FileLookupTag;
use izar_state::items::{
    ItemKind, ItemKindDiscriminant, MAX_ITEM_PART_BYTES, PaginationWindow, ProjectItem,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::objects::{
    self, DOCUMENT_READ_PERMISSIONS, FILE_ID_PREFIX, HandlerResult, PageQuery, ScopedRouteBuilder,
    VECTOR_STORE_ID_PREFIX, json_response,
};
use super::{batches, lifetime};

/// The purpose of a training file.
pub const TRAINING_FILE_PURPOSE: &str = "fine-tune";

const VISION_FILE_PURPOSE: &str = "vision";
const FILE_PURPOSES: [&str; 5] = [
    "assistants",
    "user_data",
    VISION_FILE_PURPOSE,
    batches::BATCH_FILE_PURPOSE,
    TRAINING_FILE_PURPOSE,
];

/// The longest name of a file together with its folder.
const MAX_FILE_PATH_BYTES: usize = 1024;

/// Larger items are streamed part by part. The output of a batch can exceed the whole memory budget.
const MAX_BUFFERED_DOWNLOAD_BYTES: u64 = 8 << 20;

/// The dependencies of the `/v1/files` routes.
pub struct FileRouteDeps {
    pub items: Arc<ProjectItemStore>,
    pub budget: Arc<MemoryAndThreadBudget>,
    pub tags: Arc<FileLookupTagIndexer>,
    pub tuning: Arc<TuningService>,
}

/// Izar's own query parameters for `GET /v1/files`. OpenAI does not have them.
#[derive(Deserialize)]
struct FileListFilters {
    /// Lists only the files that no knowledge base has.
    #[serde(default)]
    unused: bool,
}

pub fn routes(router: Router<Gateway>, deps: Arc<FileRouteDeps>) -> Router<Gateway> {
    ScopedRouteBuilder::new(router, ApiOperationScope::Files, deps)
        .add_upload(
            "/v1/files",
            AuthorizingRouteHandler::accepting_uploads,
            create,
        )
        .add(MethodFilter::GET, "/v1/files", list)
        .add_readable_by(DOCUMENT_READ_PERMISSIONS, "/v1/files/{id}", show)
        .add(MethodFilter::DELETE, "/v1/files/{id}", delete)
        .add_readable_by(
            DOCUMENT_READ_PERMISSIONS,
            "/v1/files/{id}/content",
            download,
        )
        .router
}

async fn create(deps: Arc<FileRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let caller = &request.caller;
    let form = MultipartForm::parse(&request.http_head.headers, request.body.clone()).await?;
    let purpose = form.require("purpose")?.to_owned();
    if !FILE_PURPOSES.contains(&&*purpose) {
        return Err(Error::invalid(
            "purpose",
            "`purpose` must be assistants, user_data, vision, batch or fine-tune",
        ));
    }
    if purpose == VISION_FILE_PURPOSE {
        let checked = izar_documents::image::check_start(&form.file);
        checked.map_err(|error| Error::invalid("file", format!("`file`: {error}")))?;
    }
    let lifetime_s = lifetime::parse("expires_after", form.get_object("expires_after"))?;
    if lifetime_s.is_some() && purpose == TRAINING_FILE_PURPOSE {
        return Err(Error::unsupported(
            "expires_after",
            "a training file cannot expire, because the models that were trained on it would go with it",
        ));
    }
    let name = name_with_folder(&form)?;

    let file = form.file.clone();
    let is_training = purpose == TRAINING_FILE_PURPOSE;
    let file_filter = if is_training {
        deps.tuning.training_file_filter(&caller.project.id).await?
    } else {
        None
    };
    let memory = deps.budget.new_reservation(&caller.tenant, &caller.key.id);
    let hashing = deps.budget.run_blocking(&caller.key.id, None, move || {
        let checked = is_training
            .then(|| dataset::validate_upload(&file, file_filter, memory))
            .transpose();
        checked.map(|_| blob::hash(&file))
    });
    let digest = deps
        .items
        .digest(&caller.tenant, hashing.await?.ok_or(Error::ShuttingDown)??);
    let label = UploadedFileMetadata {
        name,
        purpose,
        lifetime_s,
        is_restored: false,
    };
    let item = deps
        .items
        .new_item(caller, ItemKind::File { digest }, Vec::new());
    json_response(&file_object(
        &deps.items.put(item, &label, &form.file).await?,
        &label,
    ))
}

/// A file's name, after its `folder` if the form has one. OpenAI does not have that field, and browsers and older
/// programs send whole local paths as names, so folders in the name itself are dropped.
fn name_with_folder(form: &MultipartForm) -> Result<String, Error> {
    let Some(folder) = form.get("folder") else {
        return Ok(form.filename.clone());
    };
    let name = format!("{folder}/{}", form.filename);
    let is_relative_path = folder
        .split('/')
        .all(|part| !matches!(part, "" | "." | ".."))
        && !folder.contains(|c: char| c == '\\' || c.is_control());
    if !is_relative_path || name.len() > MAX_FILE_PATH_BYTES {
        let message = format!(
            "`folder` must be a relative path such as retail/2027, of at most {MAX_FILE_PATH_BYTES} bytes with the file's name"
        );
        return Err(Error::invalid("folder", message));
    }
    Ok(name)
}

async fn list(deps: Arc<FileRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let mut page = PageQuery::from_request(&request)?;
    page.limit.get_or_insert(objects::MAX_PAGE_SIZE);
    let page = &page;
    let deps = &deps;
    let caller = &request.caller;
    let key = deps.tags.key_id();
    let purpose = page.purpose.as_ref().map(|purpose| {
        deps.tags
            .digest(&caller.tenant, blob::hash(purpose.as_bytes()))
    });
    let next_ids = |state: &ReplicatedState, window: &PaginationWindow| match purpose {
        Some(purpose) => state.tagged_page(
            &caller.project.id,
            key,
            FileLookupTag::Purpose(purpose),
            window,
        ),
        None => state.item_page(&caller.project.id, ItemKindDiscriminant::File, window),
    };
    let FileListFilters { unused } = parse_query(&request.http_head.uri)?;
    let to_object = |item: ProjectItem| async move {
        if unused && deps.items.knowledge_base_membership(&item) == KnowledgeBaseMembership::Current
        {
            return Ok(None);
        }
        let label: UploadedFileMetadata = deps.items.read_label(&item).await?;
        let has_purpose = page
            .purpose
            .as_ref()
            .is_none_or(|purpose| *purpose == label.purpose);
        let mut object = file_object(&item, &label);
        if unused {
            // So that a client can tell that the filter was understood.
            object["unused"] = true.into();
        }
        Ok(has_purpose.then_some(object))
    };
    page.list(
        &deps.items,
        &deps.tags,
        &request,
        FILE_ID_PREFIX,
        next_ids,
        to_object,
    )
    .await
}

async fn show(deps: Arc<FileRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let item = file_from_path(&deps, &request)?;
    let mut object = file_object(&item, &deps.items.read_label(&item).await?);
    let knowledge_bases = deps.items.knowledge_bases_with(&item).into_iter();
    object["vector_store_ids"] = knowledge_bases
        .map(|id| format!("{VECTOR_STORE_ID_PREFIX}{id}"))
        .collect();
    json_response(&object)
}

async fn download(deps: Arc<FileRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let item = file_from_path(&deps, &request)?;
    let mut response = send_content(&deps.items, &deps.budget, &request, &item).await?;
    // The console has this origin, and a proxy may add the key for a browser. No upload may run there.
    for (name, value) in [
        (header::CONTENT_DISPOSITION, "attachment"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ] {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    Ok(response)
}

/// Responds with the content of an item.
pub async fn send_content(
    items: &Arc<ProjectItemStore>,
    budget: &MemoryAndThreadBudget,
    request: &AuthorizedRequest,
    item: &ProjectItem,
) -> HandlerResult {
    let mut memory = budget.new_reservation(&request.caller.tenant, &request.caller.key.id);
    if item.bytes > MAX_BUFFERED_DOWNLOAD_BYTES {
        return stream_parts(items, item, memory).await;
    }
    memory.grow(item.bytes as usize)?;
    let content = items.read_content(item).await?;
    Ok(typed_response(
        "application/octet-stream",
        attach_reservation(content.into(), memory),
    ))
}

/// Streams a large item. If a later part cannot be read, the connection breaks before the announced length.
async fn stream_parts(
    items: &Arc<ProjectItemStore>,
    item: &ProjectItem,
    mut memory: MemoryReservation,
) -> HandlerResult {
    // One part is being sent while the next one is read and decrypted.
    memory.grow(3 * MAX_ITEM_PART_BYTES)?;
    // Read the first part before the headers are sent, so that unavailable storage still gets its own HTTP status.
    items.read_part(item, 1).await?;
    let initial_state = (items.clone(), item.clone(), memory, 1);
    let parts = stream::try_unfold(initial_state, |(items, item, memory, index)| async move {
        if index == item.parts {
            return Ok::<_, Error>(None);
        }
        let part = items.read_part(&item, index).await?;
        Ok(Some((part, (items, item, memory, index + 1))))
    });
    let mut response = typed_response("application/octet-stream", Body::from_stream(parts));
    response
        .headers_mut()
        .insert(header::CONTENT_LENGTH, item.bytes.into());
    Ok(response)
}

/// Deletes a file, unless an adapter was trained on it. The adapter holds traces of the file, so it would be deleted
/// too, and that must not happen by accident.
async fn delete(deps: Arc<FileRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let item = file_from_path(&deps, &request)?;
    if let Some(name) = deps.items.adapter_trained_on(&item) {
        let message = format!(
            "the model `{name}` was trained on this file and holds traces of it; delete that model first"
        );
        return Err(Error::Invalid {
            field: None,
            message,
        });
    }
    deps.items.remove(&request.caller, item.id).await?;
    objects::deleted_response(objects::path_segment(&request, 1), "file")
}

fn file_from_path(deps: &FileRouteDeps, request: &AuthorizedRequest) -> Result<ProjectItem, Error> {
    let id = objects::path_segment(request, 1);
    objects::find_file(&deps.items, request, id, FileUse::Download)
}

fn file_object(item: &ProjectItem, label: &UploadedFileMetadata) -> Value {
    json!({
        "id": format!("{FILE_ID_PREFIX}{}", item.id), "object": "file", "bytes": item.bytes,
        "created_at": objects::created_at(item), "filename": label.name, "purpose": label.purpose,
        "status": "processed",
        "expires_at": label.lifetime_s.map(|seconds| objects::created_at(item) + seconds),
    })
}
