//! `/v1/batches`: files of requests that are answered when workers have room.
//!
//! Any controller stores a batch (`stored`), and the leader runs it (`runner`). It reads the file (`input`,
//! `reader`), has each `line` answered, and saves the `results`, which finally become the `output`.

use std::collections::BTreeMap;

use axum::Router;
use axum::routing::MethodFilter;
use izar_common::id::ItemId;
use izar_gateway::front::client_address;
use izar_gateway::request::Taken;
use izar_gateway::{Gateway, body};
use izar_inference::error::Error;
use izar_inference::items::{self, File};
use izar_state::State;
use izar_state::command::Rejection;
use izar_state::items::batches::UNFINISHED_LIMIT;
use izar_state::items::{Class, Item, Kind};
use izar_state::policy::Operation;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::objects::{self, Answered, BATCH_JOB, FILE, Page, Routes, answer};
pub use runner::run;
use stored::{End, Order, Progress, Saved, Stop};

mod buffered;
mod input;
mod job;
mod line;
mod output;
mod reader;
mod results;
mod runner;
mod stored;

pub const ROUTE: &str = "/v1/batches";

/// The purpose of a file of requests.
pub const INPUT: &str = "batch";

/// The only `completion_window` of OpenAI's API.
const WINDOW: &str = "24h";

/// The longest request to create a batch: enough for the largest `metadata`, with every character escaped.
const CREATION_BYTES: usize = 128 << 10;

#[derive(Deserialize)]
struct Creation {
    input_file_id: String,
    endpoint: String,
    completion_window: String,
    metadata: Option<BTreeMap<String, String>>,
    output_expires_after: Option<IgnoredAny>,
}

pub fn routes(router: Router<Gateway>) -> Router<Gateway> {
    Routes(router, Operation::Files)
        .add(MethodFilter::POST, ROUTE, create)
        .add(MethodFilter::GET, ROUTE, list)
        .add(MethodFilter::GET, "/v1/batches/{id}", show)
        .add(MethodFilter::DELETE, "/v1/batches/{id}", delete)
        .add(MethodFilter::POST, "/v1/batches/{id}/cancel", cancel)
        .0
}

/// Refuses batches while a controller of either site may not know them.
pub fn check_level(gateway: &Gateway) -> Result<(), Error> {
    let needed = Kind::BatchJob.level();
    let level = gateway.inference.raft.state().read(State::usable_level);
    if level < needed {
        let reason = Rejection::Level { needed, level }.to_string();
        return Err(Error::unsupported("batch", &reason));
    }
    Ok(())
}

async fn create(gateway: Gateway, taken: Taken) -> Answered {
    check_level(&gateway)?;
    if taken.body.len() > CREATION_BYTES {
        return Err(Error::LargeBody {
            limit: CREATION_BYTES,
        });
    }
    let creation: Creation = body::parse(&taken.body)?;
    if creation.completion_window != WINDOW {
        let message = format!("`completion_window` must be `{WINDOW}`");
        return Err(Error::invalid("completion_window", message));
    }
    if creation.output_expires_after.is_some() {
        return Err(Error::unsupported(
            "output_expires_after",
            "files stay until they are deleted",
        ));
    }
    if let Some(pairs) = &creation.metadata {
        objects::check_pairs("metadata", pairs.iter().map(|(key, value)| (key, &**value)))?;
    }
    let file = objects::find(&gateway, &taken, FILE, &creation.input_file_id)?;
    if items::label::<File>(&gateway.inference, &file)
        .await?
        .purpose
        != INPUT
    {
        return Err(Error::invalid(
            "input_file_id",
            "upload the input file with the purpose batch",
        ));
    }

    let item = items::new(
        &gateway.inference,
        &taken.caller,
        Kind::BatchJob,
        Vec::new(),
    );
    let order = Order {
        input: file.id,
        endpoint: creation.endpoint,
        metadata: creation.metadata,
        address: client_address(&taken.ctx),
        expires_ms: gateway
            .inference
            .raft
            .state()
            .read(|state| state.start_ms(item.id.0.ms()))
            .saturating_add(gateway.inference.limits.batch_window_ms),
        line_bytes: gateway.inference.limits.body_bytes,
        image_line_bytes: gateway.inference.limits.image_body_bytes,
    };
    job::check_access(&taken.caller, &order)?;
    match items::put(&gateway.inference, item, &order, &[]).await {
        Ok(item) => answer(&object(&gateway, &item).await?),
        // The state is full of this project's batches.
        Err(Error::Overloaded) => Err(Error::QueueFull {
            reason: format!(
                "this project is at its limit of {UNFINISHED_LIMIT} unfinished batches"
            ),
            retry_after_s: 10,
        }),
        Err(error) => Err(error),
    }
}

async fn list(gateway: Gateway, taken: Taken) -> Answered {
    let (gateway, mut page) = (&gateway, Page::of(&taken)?);
    // As in OpenAI's API. A batch with its metadata and errors can have 50 KB.
    page.limit = page.limit.map(|limit| limit.min(100));
    let all = objects::all(&taken, Class::BatchJob);
    let write = |item: Item| async move { object(gateway, &item).await.map(Some) };
    page.list(gateway, &taken, BATCH_JOB, all, write).await
}

async fn show(gateway: Gateway, taken: Taken) -> Answered {
    answer(&object(&gateway, &named(&gateway, &taken)?).await?)
}

async fn cancel(gateway: Gateway, taken: Taken) -> Answered {
    let item = named(&gateway, &taken)?;
    let stop = items::new(
        &gateway.inference,
        &taken.caller,
        Kind::BatchStop,
        item.lineage(),
    );
    let stored = items::put(&gateway.inference, stop, &Stop::Cancelled, &[]).await;
    let object = object(&gateway, &item).await?;
    match (stored, object["status"].as_str()) {
        // A client may repeat a request whose answer it lost.
        (Ok(_), _) | (_, Some("cancelling" | "cancelled")) => answer(&object),
        (Err(Error::Invalid { .. }), Some(status)) => Err(Error::Invalid {
            field: None,
            message: format!("the batch cannot be cancelled, because its status is `{status}`"),
        }),
        (Err(error), _) => Err(error),
    }
}

/// OpenAI does not have this route. Without it, a batch's metadata could not be erased.
async fn delete(gateway: Gateway, taken: Taken) -> Answered {
    let item = named(&gateway, &taken)?;
    items::remove(&gateway.inference, &taken.caller, item.id).await?;
    objects::deleted(objects::segment(&taken, 1), "batch")
}

fn named(gateway: &Gateway, taken: &Taken) -> Result<Item, Error> {
    objects::find(gateway, taken, BATCH_JOB, objects::segment(taken, 1))
}

async fn object(gateway: &Gateway, item: &Item) -> Result<Value, Error> {
    let order: Order = items::label(&gateway.inference, item).await?;
    let progress = progress(gateway, item).await?;
    let stop = stored::mark::<Stop>(gateway, item, Kind::BatchStop).await?;
    let end = stored::mark::<End>(gateway, item, Kind::BatchEnd).await?;
    let progress = end.as_ref().map_or(progress, |(_, end)| end.progress);

    let file = |id: ItemId| format!("{FILE}{id}");
    let tokens = progress.tokens;
    let mut object = json!({
        "id": format!("{BATCH_JOB}{}", item.id), "object": "batch", "endpoint": order.endpoint,
        "input_file_id": file(order.input), "completion_window": WINDOW, "metadata": order.metadata,
        "status": match &stop {
            Some((_, Stop::Cancelled)) => "cancelling",
            _ if progress.began_s.is_none() => "validating",
            None if !progress.is_complete() => "in_progress",
            _ => "finalizing",
        },
        "errors": null, "output_file_id": null, "error_file_id": null,
        "created_at": objects::created(item), "expires_at": order.expires_ms / 1000,
        "in_progress_at": progress.began_s, "finalizing_at": progress.complete_s, "completed_at": null,
        "failed_at": null, "expired_at": null, "cancelling_at": null, "cancelled_at": null,
        "request_counts": {"total": progress.total, "completed": progress.completed, "failed": progress.failed},
    });
    object["usage"] = json!({
        "input_tokens": tokens.input, "input_tokens_details": {"cached_tokens": tokens.cached},
        "output_tokens": tokens.output, "output_tokens_details": {"reasoning_tokens": tokens.reasoning},
        "total_tokens": tokens.input + tokens.output,
    });
    if let Some((at_s, Stop::Cancelled)) = stop {
        object["cancelling_at"] = at_s.into();
    }
    let Some((at_s, end)) = end else {
        return Ok(object);
    };

    let status = end.stop.as_ref().map_or("completed", Stop::status);
    object["status"] = status.into();
    object[format!("{status}_at")] = at_s.into();
    object["output_file_id"] = end.output.map(file).into();
    object["error_file_id"] = end.errors.map(file).into();
    if let Some(Stop::Failed(faults)) = end.stop {
        object["errors"] = json!({"object": "list", "data": faults});
    }
    Ok(object)
}

/// How far a batch is, as long as it has no end.
async fn progress(gateway: &Gateway, batch: &Item) -> Result<Progress, Error> {
    let newest = gateway
        .inference
        .raft
        .state()
        .read(|state| state.owned(batch, Class::BatchResults).next_back());
    let Some(newest) = newest else {
        return Ok(Progress::default());
    };
    match items::label::<Saved<IgnoredAny>>(&gateway.inference, &newest).await {
        // It has just ended.
        Err(Error::UnknownItem { .. }) => Ok(Progress::default()),
        saved => Ok(saved?.progress),
    }
}
