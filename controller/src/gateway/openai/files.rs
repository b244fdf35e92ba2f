//! `/v1/files`: the uploads of a project.

use axum::Router;
use axum::routing::MethodFilter;
use izar_common::blob;
use serde_json::{Value, json};

use super::objects::{self, Answered, FILE, Page, Routes, answer};
use crate::gateway::admit::compute;
use crate::gateway::error::Error;
use crate::gateway::form::Form;
use crate::gateway::items::{self, File};
use crate::gateway::request::Taken;
use crate::gateway::tuning::dataset;
use crate::gateway::{Gateway, body, typed};
use crate::state::items::{Item, Kind};
use crate::state::policy::Operation;

/// The purpose of a training file.
pub const TRAINING: &str = "fine-tune";

const PURPOSES: [&str; 3] = ["assistants", "user_data", TRAINING];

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
            "`purpose` must be assistants, user_data or fine-tune",
        ));
    }
    if form.get("expires_after").is_some() {
        return Err(Error::unsupported(
            "expires_after",
            "files stay until they are deleted",
        ));
    }

    let (file, is_training) = (form.file.clone(), purpose == TRAINING);
    let read = compute(&gateway, &caller.key.id, None, move || {
        let checked = is_training.then(|| dataset::check(&file)).transpose();
        checked.map(|_| blob::hash(&file))
    });
    let digest = gateway
        .audit
        .key()
        .digest(&caller.tenant, read.await?.ok_or(Error::Stopping)??);
    let label = File {
        name: form.filename,
        purpose,
    };
    let item = items::new(&gateway, caller, Kind::File { digest }, Vec::new());
    answer(&object(
        &items::put(&gateway, item, &label, &form.file).await?,
        &label,
    ))
}

async fn list(gateway: Gateway, taken: Taken) -> Answered {
    let (page, gateway) = (&Page::of(&taken)?, &gateway);
    let all = objects::all(gateway, &taken, |kind| matches!(kind, Kind::File { .. }));
    let write = |item: Item| async move {
        let label: File = items::label(gateway, &item).await?;
        let is_wanted = page
            .purpose
            .as_ref()
            .is_none_or(|purpose| *purpose == label.purpose);
        Ok(is_wanted.then(|| object(&item, &label)))
    };
    page.list(FILE, all, 10_000, write).await
}

async fn show(gateway: Gateway, taken: Taken) -> Answered {
    let item = named(&gateway, &taken)?;
    answer(&object(&item, &items::label(&gateway, &item).await?))
}

async fn download(gateway: Gateway, taken: Taken) -> Answered {
    send(&gateway, &taken, &named(&gateway, &taken)?).await
}

/// Answers with the content of an item.
pub async fn send(gateway: &Gateway, taken: &Taken, item: &Item) -> Answered {
    let mut memory = gateway
        .memory
        .open(&taken.caller.tenant, &taken.caller.key.id);
    memory.grow(item.bytes as usize)?;
    let content = items::content(gateway, item).await?;
    Ok(typed(
        "application/octet-stream",
        body::charged(content.into(), memory),
    ))
}

/// An adapter holds traces of its training file, so it would go with it. That must not happen by accident.
async fn delete(gateway: Gateway, taken: Taken) -> Answered {
    let item = named(&gateway, &taken)?;
    let adapter = gateway.raft.state().read(|state| {
        state.owned(&item).find_map(|owned| match &owned.kind {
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
    items::remove(&gateway, &taken.caller, item.id).await?;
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
