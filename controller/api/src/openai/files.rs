//! `/v1/files`: the uploads of a project.

use axum::Router;
use axum::body::Body;
use axum::http::header;
use axum::routing::MethodFilter;
use futures_util::stream;
use izar_common::blob;
use izar_gateway::form::Form;
use izar_gateway::request::Taken;
use izar_gateway::response::typed;
use izar_gateway::{Gateway, body};
use izar_inference::compute::compute;
use izar_inference::error::Error;
use izar_inference::items::{self, File};
use izar_inference::memory::Charge;
use izar_services::file_tags;
use izar_services::tuning::dataset;
use izar_state::State;
use izar_state::items::tags::Tag;
use izar_state::items::{Class, Item, Kind, PART_BYTES, Window};
use izar_state::policy::Operation;
use serde_json::{Value, json};

use super::batches;
use super::objects::{self, Answered, FILE, Page, Routes, answer};

/// The purpose of a training file.
pub const TRAINING: &str = "fine-tune";

const IMAGE: &str = "vision";
const PURPOSES: [&str; 5] = ["assistants", "user_data", IMAGE, batches::INPUT, TRAINING];

/// Larger items are sent part by part. The output of a batch can exceed the whole memory budget.
const WHOLE_BYTES: u64 = 8 << 20;

pub fn routes(router: Router<Gateway>) -> Router<Gateway> {
    Routes(router, Operation::Files)
        .upload("/v1/files", create)
        .add(MethodFilter::GET, "/v1/files", list)
        .add(MethodFilter::GET, "/v1/files/{id}", show)
        .add(MethodFilter::DELETE, "/v1/files/{id}", delete)
        .add(MethodFilter::GET, "/v1/files/{id}/content", download)
        .0
}

async fn create(gateway: Gateway, taken: Taken) -> Answered {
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
        batches::check_level(&gateway)?;
    }
    if purpose == IMAGE {
        let checked = izar_documents::image::check_start(&form.file);
        checked.map_err(|error| Error::invalid("file", format!("`file`: {error}")))?;
    }
    if form.get("expires_after").is_some() {
        return Err(Error::unsupported(
            "expires_after",
            "files stay until they are deleted",
        ));
    }

    let (file, is_training) = (form.file.clone(), purpose == TRAINING);
    let memory = gateway
        .inference
        .memory
        .open(&caller.tenant, &caller.key.id);
    let read = compute(&gateway.inference, &caller.key.id, None, move || {
        let checked = is_training
            .then(|| dataset::check(&file, memory))
            .transpose();
        checked.map(|_| blob::hash(&file))
    });
    let digest = gateway
        .inference
        .audit
        .key()
        .digest(&caller.tenant, read.await?.ok_or(Error::Stopping)??);
    let label = File {
        name: form.filename,
        purpose,
    };
    let item = items::new(
        &gateway.inference,
        caller,
        Kind::File { digest },
        Vec::new(),
    );
    answer(&object(
        &items::put(&gateway.inference, item, &label, &form.file).await?,
        &label,
    ))
}

async fn list(gateway: Gateway, taken: Taken) -> Answered {
    let mut page = Page::of(&taken)?;
    page.limit.get_or_insert(objects::PAGE_LIMIT);
    let (page, gateway, caller) = (&page, &gateway, &taken.caller);
    let key = file_tags::key(&gateway.inference);
    let purpose = page.purpose.as_ref().map(|purpose| {
        file_tags::digest(
            &gateway.inference,
            &caller.tenant,
            blob::hash(purpose.as_bytes()),
        )
    });
    let ids = |state: &State, window: &Window| match purpose {
        Some(purpose) => state.tagged_page(&caller.project.id, key, Tag::Purpose(purpose), window),
        None => state.item_page(&caller.project.id, Class::File, window),
    };
    let write = |item: Item| async move {
        let label: File = items::label(&gateway.inference, &item).await?;
        let is_wanted = page
            .purpose
            .as_ref()
            .is_none_or(|purpose| *purpose == label.purpose);
        Ok(is_wanted.then(|| object(&item, &label)))
    };
    page.list(gateway, &taken, FILE, ids, write).await
}

async fn show(gateway: Gateway, taken: Taken) -> Answered {
    let item = named(&gateway, &taken)?;
    answer(&object(
        &item,
        &items::label(&gateway.inference, &item).await?,
    ))
}

async fn download(gateway: Gateway, taken: Taken) -> Answered {
    send(&gateway, &taken, &named(&gateway, &taken)?).await
}

/// Answers with the content of an item.
pub async fn send(gateway: &Gateway, taken: &Taken, item: &Item) -> Answered {
    let mut memory = gateway
        .inference
        .memory
        .open(&taken.caller.tenant, &taken.caller.key.id);
    if item.bytes > WHOLE_BYTES {
        return send_parts(gateway, item, memory).await;
    }
    memory.grow(item.bytes as usize)?;
    let content = items::content(&gateway.inference, item).await?;
    Ok(typed(
        "application/octet-stream",
        body::charged(content.into(), memory),
    ))
}

/// If a later part cannot be read, the connection breaks before the announced length.
async fn send_parts(gateway: &Gateway, item: &Item, mut memory: Charge) -> Answered {
    // One part is on its way while the next one is read and opened.
    memory.grow(3 * PART_BYTES)?;
    // Storage that is unavailable still gets its own status.
    items::part(&gateway.inference, item, 1).await?;
    let first = (gateway.clone(), item.clone(), memory, 1);
    let parts = stream::try_unfold(first, |(gateway, item, memory, index)| async move {
        if index == item.parts {
            return Ok::<_, Error>(None);
        }
        let part = items::part(&gateway.inference, &item, index).await?;
        Ok(Some((part, (gateway, item, memory, index + 1))))
    });
    let mut response = typed("application/octet-stream", Body::from_stream(parts));
    response
        .headers_mut()
        .insert(header::CONTENT_LENGTH, item.bytes.into());
    Ok(response)
}

/// An adapter holds traces of its training file, so it would go with it. That must not happen by accident.
async fn delete(gateway: Gateway, taken: Taken) -> Answered {
    let item = named(&gateway, &taken)?;
    let adapter = gateway.inference.raft.state().read(|state| {
        state
            .owned(&item, Class::Adapter)
            .find_map(|owned| match &owned.kind {
                Kind::Adapter { name, .. } => Some(name.clone()),
                _ => None,
            })
    });
    if let Some(name) = adapter {
        let message = format!(
            "the model `{name}` was trained on this file and holds traces of it; delete that model first"
        );
        return Err(Error::Invalid {
            field: None,
            message,
        });
    }
    items::remove(&gateway.inference, &taken.caller, item.id).await?;
    objects::deleted(objects::segment(&taken, 1), "file")
}

fn named(gateway: &Gateway, taken: &Taken) -> Result<Item, Error> {
    objects::find(gateway, taken, FILE, objects::segment(taken, 1))
}

fn object(item: &Item, label: &File) -> Value {
    json!({
        "id": format!("{FILE}{}", item.id), "object": "file", "bytes": item.bytes,
        "created_at": objects::created(item), "filename": label.name, "purpose": label.purpose,
        "status": "processed", "expires_at": null,
    })
}
