//! `/v1/conversations`: stored turns that a client continues by one id (`izar_inference::contexts::entries`).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use axum::Router;
use axum::routing::{get, post};
use izar_common::chat::{Message, Role};
use izar_common::id::TurnId;
use izar_gateway::request::{Endpoint, Taken};
use izar_gateway::{Gateway, body, headers};
use izar_inference::Inference;
use izar_inference::budget::Budget;
use izar_inference::contexts::entries::{Addition, Entry};
use izar_inference::contexts::{Contexts, Stored};
use izar_inference::error::Error;
use izar_inference::input::Options;
use izar_inference::memory::{BODY_COPIES, Charge};
use izar_state::access::policy::Operation;
use izar_state::conversations::Exchange;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, Deserializer, MapAccess, Visitor};
use serde_json::{Value, json};

use super::Responses;
use super::input::{self, Item};
use super::output::Output;
use crate::content::Content;
use crate::openai::objects::{self, Answered, Page, answer, segment};

pub const ROUTE: &str = "/v1/conversations";

const PREFIX: &str = "conv_";

type Metadata = BTreeMap<String, String>;

/// What these routes may use.
pub struct Handles {
    pub inference: Arc<Inference>,
    pub contexts: Arc<Contexts>,
    pub budget: Arc<Budget>,
}

/// The field `conversation` of a request: an id, or an object that has it.
#[derive(Debug, JsonSchema)]
#[schemars(schema_with = "crate::openapi::object_or::<String>")]
pub struct Named(pub String);

#[derive(Default, Deserialize)]
struct Change {
    items: Option<Vec<Item>>,
    metadata: Option<Metadata>,
}

/// The entries of a conversation, with the charge for them.
struct Loaded {
    id: TurnId,
    entries: Vec<(Exchange, Stored)>,
    _memory: Charge,
}

pub fn routes(router: Router<Gateway>, handles: Arc<Handles>) -> Router<Gateway> {
    // A change is a turn, which counts by itself.
    let (operation, handles) = (Operation::Chat, &handles);
    router
        .route(
            ROUTE,
            post(Endpoint::new(&Responses, operation, handles, create).for_images()),
        )
        .route(
            "/v1/conversations/{id}",
            get(Endpoint::new(&Responses, operation, handles, show).counted())
                .post(Endpoint::new(&Responses, operation, handles, update))
                .delete(Endpoint::new(&Responses, operation, handles, erase).counted()),
        )
        .route(
            "/v1/conversations/{id}/items",
            get(Endpoint::new(&Responses, operation, handles, list_items).counted())
                .post(Endpoint::new(&Responses, operation, handles, add_items).for_images()),
        )
        .route(
            "/v1/conversations/{id}/items/{item}",
            get(Endpoint::new(&Responses, operation, handles, show_item).counted())
                .delete(Endpoint::new(&Responses, operation, handles, refuse_deletion).counted()),
        )
}

/// Reads the id of a conversation.
pub fn turn_of(id: &str) -> Result<TurnId, Error> {
    let digits = id.strip_prefix(PREFIX).ok_or(Error::UnknownContext)?;
    super::turn_of(&format!("resp_{digits}"))
}

async fn create(handles: Arc<Handles>, taken: Taken) -> Answered {
    let change: Change = match taken.body.is_empty() {
        true => Change::default(),
        false => body::parse(&taken.body)?,
    };
    let metadata = change.metadata.clone().unwrap_or_default();
    add(&handles, &taken, None, change, |_| {
        describe(taken.ctx.turn, &metadata)
    })
    .await
}

async fn show(handles: Arc<Handles>, taken: Taken) -> Answered {
    let Loaded { id, entries, .. } = &load(&handles, &taken).await?;
    let mut newest_first = entries.iter().rev();
    let metadata = newest_first.find_map(|(_, stored)| stored.entry.as_ref()?.metadata.clone());
    answer(&describe(*id, &metadata.unwrap_or_default()))
}

async fn update(handles: Arc<Handles>, taken: Taken) -> Answered {
    let id = turn_of(segment(&taken, 1))?;
    let Change { metadata, .. } = body::parse(&taken.body)?;
    let metadata = metadata.ok_or_else(|| Error::required("metadata"))?;
    let change = Change {
        items: None,
        metadata: Some(metadata.clone()),
    };
    add(&handles, &taken, Some(id), change, |_| {
        describe(id, &metadata)
    })
    .await
}

async fn erase(handles: Arc<Handles>, taken: Taken) -> Answered {
    let id = turn_of(segment(&taken, 1))?;
    // Its text need not be readable. The conversations of the signed API are no trees, and stay out of reach.
    if handles.contexts.tree(&taken.caller, id)?[0].turn != id {
        return Err(Error::UnknownContext);
    }
    handles.contexts.erase(&taken.caller, id).await?;
    objects::deleted(segment(&taken, 1), "conversation.deleted")
}

async fn add_items(handles: Arc<Handles>, taken: Taken) -> Answered {
    let id = turn_of(segment(&taken, 1))?;
    let Change { items, .. } = body::parse(&taken.body)?;
    if items.as_ref().is_none_or(Vec::is_empty) {
        return Err(Error::invalid(
            "items",
            "`items` must have at least one item",
        ));
    }
    let list = |stored: &Stored| {
        let data = items_of(taken.ctx.turn, stored);
        let [first, last] =
            [data.first(), data.last()].map(|item| item.map(|item| item["id"].clone()));
        json!({"object": "list", "data": data, "first_id": first, "last_id": last, "has_more": false})
    };
    add(
        &handles,
        &taken,
        Some(id),
        Change {
            items,
            metadata: None,
        },
        list,
    )
    .await
}

async fn list_items(handles: Arc<Handles>, taken: Taken) -> Answered {
    let page = Page::of(&taken)?;
    let loaded = load(&handles, &taken).await?;
    let items = loaded.items();
    let ids = items.iter().filter_map(|item| item["id"].as_str());
    let places: BTreeMap<_, _> = ids.map(str::to_owned).zip(0_usize..).collect();
    page.select(items, "", |id| places.get(id).copied())
}

async fn show_item(handles: Arc<Handles>, taken: Taken) -> Answered {
    let (loaded, id) = (load(&handles, &taken).await?, segment(&taken, 3));
    let item = loaded.items().into_iter().find(|item| item["id"] == id);
    answer(&item.ok_or_else(|| Error::UnknownItem {
        id: format!("{id:.100}"),
    })?)
}

async fn refuse_deletion(_: Arc<Handles>, _: Taken) -> Answered {
    let detail = "later answers may repeat an item, so it cannot be deleted alone; delete its response, which takes \
                  all later items along, or the conversation";
    Err(Error::unsupported("item_id", detail))
}

/// Stores a change, and answers with what `write` makes of it.
async fn add(
    handles: &Handles,
    taken: &Taken,
    conversation: Option<TurnId>,
    Change { items, metadata }: Change,
    write: impl FnOnce(&Stored) -> Value,
) -> Answered {
    if let Some(metadata) = &metadata {
        objects::check_pairs(
            "metadata",
            metadata.iter().map(|(key, value)| (key, &**value)),
        )?;
    }
    let mut options = Options::default();
    let messages = match items.filter(|items| !items.is_empty()) {
        Some(items) => input::messages(
            "items",
            conversation.is_some(),
            Some(Content::Parts(items)),
            &mut options,
        )?,
        None => Vec::new(),
    };
    let mut addition = Addition {
        conversation,
        messages,
        options,
        entry: Entry { metadata },
    };
    let asked = handles.inference.asked(&taken.caller, &taken.body);
    let stored = handles
        .inference
        .add_entry(&taken.caller, &taken.ctx, asked, &mut addition)
        .await?;

    let mut response = answer(&write(&stored))?;
    headers::write_omitted(&addition.options.omitted, response.headers_mut());
    Ok(response)
}

async fn load(handles: &Handles, taken: &Taken) -> Result<Loaded, Error> {
    let (id, caller) = (turn_of(segment(taken, 1))?, &taken.caller);
    let mut memory = handles.budget.open(&caller.tenant, &caller.key.id);
    let entries = handles.contexts.entries(caller, id, &mut memory).await?;
    // For the items that they become.
    memory.grow(
        entries
            .iter()
            .map(|(exchange, _)| BODY_COPIES * exchange.bytes as usize)
            .sum(),
    )?;
    Ok(Loaded {
        id,
        entries,
        _memory: memory,
    })
}

impl Loaded {
    fn items(&self) -> Vec<Value> {
        let entries = self.entries.iter();
        entries
            .flat_map(|(exchange, stored)| items_of(exchange.turn, stored))
            .collect()
    }
}

fn describe(id: TurnId, metadata: &Metadata) -> Value {
    json!({
        "id": format!("{PREFIX}{:032x}", id.0), "object": "conversation", "created_at": id.ms() / 1000,
        "metadata": metadata,
    })
}

/// What the client said in an entry, and then the answer with the ids that its response has.
fn items_of(turn: TurnId, stored: &Stored) -> Vec<Value> {
    let mut items: Vec<_> = stored.messages.iter().flat_map(said).collect();
    for (number, item) in items.iter_mut().enumerate() {
        item["id"] = format!("item_{:032x}_{number}", turn.0).into();
        item["status"] = "completed".into();
    }
    if let Some((head, ending, _)) = &stored.receipt {
        let mut output = Output::new(head);
        stored
            .answer
            .joined()
            .pieces()
            .for_each(|piece| output.push(piece));
        output.end(ending);
        items.extend(output.items());
    }
    items
}

/// A message as the model has read it: with the text of its files, and without its images.
fn said(message: &Message) -> Vec<Value> {
    let text = &message.content;
    let input = |role| json!({"type": "message", "role": role, "content": [{"type": "input_text", "text": text}]});
    match message.role {
        Role::System | Role::Developer => vec![input("system")],
        Role::User => vec![input("user")],
        Role::Tool => vec![
            json!({"type": "function_call_output", "call_id": message.call_id, "output": text}),
        ],
        Role::Assistant => {
            let thought = message.reasoning.iter().map(|text| {
                json!({"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": text}]})
            });
            let part = json!({"type": "output_text", "text": text, "annotations": []});
            let answer = (!text.is_empty())
                .then(|| json!({"type": "message", "role": "assistant", "content": [part]}));
            let calls = message.calls.iter().map(|call| {
                json!({"type": "function_call", "call_id": call.id, "name": call.name, "arguments": call.arguments})
            });
            thought.chain(answer).chain(calls).collect()
        }
    }
}

/// Written by hand, because the errors of an untagged enum would not name the path of the invalid value.
impl<'de> Deserialize<'de> for Named {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Object {
            id: String,
        }
        struct Either;
        impl<'de> Visitor<'de> for Either {
            type Value = String;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string or an object with `id`")
            }
            fn visit_str<E: de::Error>(self, id: &str) -> Result<String, E> {
                Ok(id.to_owned())
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<String, A::Error> {
                Ok(Object::deserialize(MapAccessDeserializer::new(map))?.id)
            }
        }
        deserializer.deserialize_any(Either).map(Self)
    }
}
