//! `/v1/files`: the uploads of a project.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderValue, header};
use axum::routing::MethodFilter;
use futures_util::stream;
use izar_common::blob;
use izar_gateway::Gateway;
use izar_gateway::form::Form;
use izar_gateway::request::{Endpoint, Taken, query};
use izar_gateway::response::typed;
use izar_inference::budget::Budget;
use izar_inference::error::Error;
use izar_inference::items::{File, Items};
use izar_inference::memory::{Charge, charged};
use izar_services::batches::Batches;
use izar_services::file_tags::FileTags;
use izar_services::tuning::{Tuning, dataset};
use izar_state::State;
use izar_state::access::policy::Operation;
use izar_state::items::tags::Tag;
use izar_state::items::{Class, Item, Kind, PART_BYTES, Window};
use serde::Deserialize;
use serde_json::{Value, json};

use super::objects::{self, Answered, FILE, Page, READERS, Routes, answer};
use super::{batches, lifetime};

/// The purpose of a training file.
pub const TRAINING: &str = "fine-tune";

const IMAGE: &str = "vision";
const PURPOSES: [&str; 5] = ["assistants", "user_data", IMAGE, batches::INPUT, TRAINING];

/// Larger items are sent part by part. The output of a batch can exceed the whole memory budget.
const WHOLE_BYTES: u64 = 8 << 20;

/// What these routes may use.
pub struct Handles {
    pub items: Arc<Items>,
    pub budget: Arc<Budget>,
    pub tags: Arc<FileTags>,
    pub batches: Arc<Batches>,
    pub tuning: Arc<Tuning>,
}

/// OpenAI does not have this.
#[derive(Deserialize)]
struct Filters {
    /// Lists only the files that no knowledge base has.
    #[serde(default)]
    unused: bool,
}

pub fn routes(router: Router<Gateway>, handles: Arc<Handles>) -> Router<Gateway> {
    Routes::new(router, Operation::Files, handles)
        .upload("/v1/files", Endpoint::for_uploads, create)
        .add(MethodFilter::GET, "/v1/files", list)
        .read(READERS, "/v1/files/{id}", show)
        .add(MethodFilter::DELETE, "/v1/files/{id}", delete)
        .read(READERS, "/v1/files/{id}/content", download)
        .router
}

async fn create(handles: Arc<Handles>, taken: Taken) -> Answered {
    let (caller, form) = (
        &taken.caller,
        Form::read(&taken.head.headers, taken.body.clone()).await?,
    );
    let purpose = form.need("purpose")?.to_owned();
    if !PURPOSES.contains(&&*purpose) {
        return Err(Error::invalid(
            "purpose",
            "`purpose` must be assistants, user_data, vision, batch or fine-tune",
        ));
    }
    if purpose == batches::INPUT {
        handles.batches.check_level()?;
    }
    if purpose == IMAGE {
        let checked = izar_documents::image::check_start(&form.file);
        checked.map_err(|error| Error::invalid("file", format!("`file`: {error}")))?;
    }
    let lifetime_s = lifetime::read(
        &handles.items,
        "expires_after",
        form.object("expires_after"),
    )?;
    if lifetime_s.is_some() && purpose == TRAINING {
        return Err(Error::unsupported(
            "expires_after",
            "a training file cannot expire, because the models that were trained on it would go with it",
        ));
    }

    let (file, is_training) = (form.file.clone(), purpose == TRAINING);
    let screen = match is_training {
        true => handles.tuning.screen(&caller.project.id).await?,
        false => None,
    };
    let memory = handles.budget.open(&caller.tenant, &caller.key.id);
    let read = handles.budget.compute(&caller.key.id, None, move || {
        let checked = is_training
            .then(|| dataset::check(&file, screen, memory))
            .transpose();
        checked.map(|_| blob::hash(&file))
    });
    let digest = handles
        .items
        .digest(&caller.tenant, read.await?.ok_or(Error::Stopping)??);
    let label = File {
        name: form.filename,
        purpose,
        lifetime_s,
    };
    let item = handles
        .items
        .describe(caller, Kind::File { digest }, Vec::new());
    answer(&object(
        &handles.items.put(item, &label, &form.file).await?,
        &label,
    ))
}

async fn list(handles: Arc<Handles>, taken: Taken) -> Answered {
    let mut page = Page::of(&taken)?;
    page.limit.get_or_insert(objects::PAGE_LIMIT);
    let (page, handles, caller) = (&page, &handles, &taken.caller);
    let key = handles.tags.key();
    let purpose = page.purpose.as_ref().map(|purpose| {
        handles
            .tags
            .digest(&caller.tenant, blob::hash(purpose.as_bytes()))
    });
    let ids = |state: &State, window: &Window| match purpose {
        Some(purpose) => state.tagged_page(&caller.project.id, key, Tag::Purpose(purpose), window),
        None => state.item_page(&caller.project.id, Class::File, window),
    };
    let Filters { unused } = query(&taken.head.uri)?;
    let write = |item: Item| async move {
        if unused && handles.items.is_in_a_store(&item) {
            return Ok(None);
        }
        let label: File = handles.items.label(&item).await?;
        let is_wanted = page
            .purpose
            .as_ref()
            .is_none_or(|purpose| *purpose == label.purpose);
        let mut object = object(&item, &label);
        if unused {
            // So that a client can tell that the filter was understood.
            object["unused"] = true.into();
        }
        Ok(is_wanted.then_some(object))
    };
    page.list(&handles.items, &handles.tags, &taken, FILE, ids, write)
        .await
}

async fn show(handles: Arc<Handles>, taken: Taken) -> Answered {
    let item = named(&handles, &taken)?;
    answer(&object(&item, &handles.items.label(&item).await?))
}

async fn download(handles: Arc<Handles>, taken: Taken) -> Answered {
    let item = named(&handles, &taken)?;
    let mut response = send(&handles.items, &handles.budget, &taken, &item).await?;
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

/// Answers with the content of an item.
pub async fn send(items: &Arc<Items>, budget: &Budget, taken: &Taken, item: &Item) -> Answered {
    let mut memory = budget.open(&taken.caller.tenant, &taken.caller.key.id);
    if item.bytes > WHOLE_BYTES {
        return send_parts(items, item, memory).await;
    }
    memory.grow(item.bytes as usize)?;
    let content = items.content(item).await?;
    Ok(typed(
        "application/octet-stream",
        charged(content.into(), memory),
    ))
}

/// If a later part cannot be read, the connection breaks before the announced length.
async fn send_parts(items: &Arc<Items>, item: &Item, mut memory: Charge) -> Answered {
    // One part is on its way while the next one is read and opened.
    memory.grow(3 * PART_BYTES)?;
    // Storage that is unavailable still gets its own status.
    items.part(item, 1).await?;
    let first = (items.clone(), item.clone(), memory, 1);
    let parts = stream::try_unfold(first, |(items, item, memory, index)| async move {
        if index == item.parts {
            return Ok::<_, Error>(None);
        }
        let part = items.part(&item, index).await?;
        Ok(Some((part, (items, item, memory, index + 1))))
    });
    let mut response = typed("application/octet-stream", Body::from_stream(parts));
    response
        .headers_mut()
        .insert(header::CONTENT_LENGTH, item.bytes.into());
    Ok(response)
}

/// An adapter holds traces of its training file, so it would go with it. That must not happen by accident.
async fn delete(handles: Arc<Handles>, taken: Taken) -> Answered {
    let item = named(&handles, &taken)?;
    if let Some(name) = handles.items.adapter_trained_on(&item) {
        let message = format!(
            "the model `{name}` was trained on this file and holds traces of it; delete that model first"
        );
        return Err(Error::Invalid {
            field: None,
            message,
        });
    }
    handles.items.remove(&taken.caller, item.id).await?;
    objects::deleted(objects::segment(&taken, 1), "file")
}

/// For [`READERS`], a file that no knowledge base has does not exist.
fn named(handles: &Handles, taken: &Taken) -> Result<Item, Error> {
    let id = objects::segment(taken, 1);
    let file = objects::find(&handles.items, taken, FILE, id)?;
    if taken.caller.may(Operation::Files) || handles.items.is_in_a_store(&file) {
        return Ok(file);
    }
    Err(Error::UnknownItem { id: id.to_owned() })
}

fn object(item: &Item, label: &File) -> Value {
    json!({
        "id": format!("{FILE}{}", item.id), "object": "file", "bytes": item.bytes,
        "created_at": objects::created(item), "filename": label.name, "purpose": label.purpose,
        "status": "processed",
        "expires_at": label.lifetime_s.map(|seconds| objects::created(item) + seconds),
    })
}
