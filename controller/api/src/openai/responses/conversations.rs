//! `/v1/conversations`: stored turns that a client continues by one id (`izar_inference::contexts::entries`).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use axum::Router;
use axum::routing::{get, post};
use izar_common::chat::{ChatMessage, MessageRole};
use izar_common::id::TurnId;
use izar_gateway::request::{AuthorizedRequest, AuthorizingRouteHandler};
use izar_gateway::{Gateway, body, headers};
use izar_inference::InferenceService;
use izar_inference::budget::MemoryAndThreadBudget;
use izar_inference::contexts::entries::{ConversationMetadataUpdate, NewConversationEntry};
use izar_inference::contexts::{ConversationStore, StoredExchange};
use izar_inference::error::Error;
use izar_inference::input::GenerationOptions;
use izar_inference::memory::{BODY_COPIES_IN_MEMORY, MemoryReservation};
use izar_state::access::policy::ApiOperationScope;
use izar_state::conversations::ConversationExchange;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, Deserializer, MapAccess, Visitor};
use serde_json::{Value, json};

use super::ResponsesDialect;
use super::input::{self, Item};
use super::output::ResponseOutputBuilder;
use crate::content::TextOrParts;
use crate::openai::objects::{self, HandlerResult, PageQuery, json_response, path_segment};

pub const CONVERSATIONS_ROUTE: &str = "/v1/conversations";

const CONVERSATION_ID_PREFIX: &str = "conv_";

type ConversationMetadata = BTreeMap<String, String>;

/// The dependencies of the `/v1/conversations` routes.
pub struct ConversationRouteDeps {
    pub inference: Arc<InferenceService>,
    pub contexts: Arc<ConversationStore>,
    pub budget: Arc<MemoryAndThreadBudget>,
}

/// The field `conversation` of a request: an id, or an object that has it.
#[derive(Debug, JsonSchema)]
#[schemars(schema_with = "crate::openapi::object_or::<String>")]
pub struct ConversationRef(pub String);

#[derive(Default, Deserialize)]
struct Change {
    items: Option<Vec<Item>>,
    metadata: Option<ConversationMetadata>,
}

/// The entries of a conversation, with the memory reservation for them.
struct LoadedConversation {
    id: TurnId,
    entries: Vec<(ConversationExchange, StoredExchange)>,
    _memory: MemoryReservation,
}

pub fn routes(router: Router<Gateway>, deps: Arc<ConversationRouteDeps>) -> Router<Gateway> {
    // Routes that change a conversation open a turn, which already counts as a request.
    let operation = ApiOperationScope::Chat;
    let deps = &deps;
    router
        .route(
            CONVERSATIONS_ROUTE,
            post(
                AuthorizingRouteHandler::new(&ResponsesDialect, operation, deps, create)
                    .accepting_images(),
            ),
        )
        .route(
            "/v1/conversations/{id}",
            get(
                AuthorizingRouteHandler::new(&ResponsesDialect, operation, deps, show)
                    .rate_limited(),
            )
            .post(AuthorizingRouteHandler::new(
                &ResponsesDialect,
                operation,
                deps,
                update,
            ))
            .delete(
                AuthorizingRouteHandler::new(&ResponsesDialect, operation, deps, erase)
                    .rate_limited(),
            ),
        )
        .route(
            "/v1/conversations/{id}/items",
            get(
                AuthorizingRouteHandler::new(&ResponsesDialect, operation, deps, list_items)
                    .rate_limited(),
            )
            .post(
                AuthorizingRouteHandler::new(&ResponsesDialect, operation, deps, add_items)
                    .accepting_images(),
            ),
        )
        .route(
            "/v1/conversations/{id}/items/{item}",
            get(
                AuthorizingRouteHandler::new(&ResponsesDialect, operation, deps, show_item)
                    .rate_limited(),
            )
            .delete(
                AuthorizingRouteHandler::new(
                    &ResponsesDialect,
                    operation,
                    deps,
                    refuse_item_deletion,
                )
                .rate_limited(),
            ),
        )
}

/// Parses the id of a conversation.
pub fn parse_conversation_id(id: &str) -> Result<TurnId, Error> {
    let digits = id
        .strip_prefix(CONVERSATION_ID_PREFIX)
        .ok_or(Error::UnknownContext)?;
    super::parse_response_id(&format!("resp_{digits}"))
}

async fn create(deps: Arc<ConversationRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let change: Change = if request.body.is_empty() {
        Change::default()
    } else {
        body::parse_json(&request.body)?
    };
    let metadata = change.metadata.clone().unwrap_or_default();
    store_change(&deps, &request, None, change, |_| {
        conversation_object(request.ctx.turn_id, &metadata)
    })
    .await
}

async fn show(deps: Arc<ConversationRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let LoadedConversation { id, entries, .. } = &load_conversation(&deps, &request).await?;
    let mut newest_first = entries.iter().rev();
    let metadata = newest_first.find_map(|(_, stored)| stored.entry.as_ref()?.metadata.clone());
    json_response(&conversation_object(*id, &metadata.unwrap_or_default()))
}

async fn update(deps: Arc<ConversationRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let id = parse_conversation_id(path_segment(&request, 1))?;
    let Change { metadata, .. } = body::parse_json(&request.body)?;
    let metadata = metadata.ok_or_else(|| Error::required("metadata"))?;
    let change = Change {
        items: None,
        metadata: Some(metadata.clone()),
    };
    store_change(&deps, &request, Some(id), change, |_| {
        conversation_object(id, &metadata)
    })
    .await
}

async fn erase(deps: Arc<ConversationRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let id = parse_conversation_id(path_segment(&request, 1))?;
    // The conversation's text need not be readable. Conversations of the signed API are not trees, so this route cannot
    // erase them.
    if deps.contexts.find_tree(&request.caller, id)?[0].turn != id {
        return Err(Error::UnknownContext);
    }
    deps.contexts.erase(&request.caller, id).await?;
    objects::deleted_response(path_segment(&request, 1), "conversation.deleted")
}

async fn add_items(deps: Arc<ConversationRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let id = parse_conversation_id(path_segment(&request, 1))?;
    let Change { items, .. } = body::parse_json(&request.body)?;
    if items.as_ref().is_none_or(Vec::is_empty) {
        return Err(Error::invalid(
            "items",
            "`items` must have at least one item",
        ));
    }
    let to_item_list = |stored: &StoredExchange| {
        let data = entry_items(request.ctx.turn_id, stored);
        let [first, last] =
            [data.first(), data.last()].map(|item| item.map(|item| item["id"].clone()));
        json!({"object": "list", "data": data, "first_id": first, "last_id": last, "has_more": false})
    };
    store_change(
        &deps,
        &request,
        Some(id),
        Change {
            items,
            metadata: None,
        },
        to_item_list,
    )
    .await
}

async fn list_items(deps: Arc<ConversationRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let page = PageQuery::from_request(&request)?;
    let conversation = load_conversation(&deps, &request).await?;
    let items = conversation.items();
    let ids = items.iter().filter_map(|item| item["id"].as_str());
    let index_by_id: BTreeMap<_, _> = ids.map(str::to_owned).zip(0_usize..).collect();
    page.paginate(items, "", |id| index_by_id.get(id).copied())
}

async fn show_item(deps: Arc<ConversationRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let conversation = load_conversation(&deps, &request).await?;
    let id = path_segment(&request, 3);
    let item = conversation
        .items()
        .into_iter()
        .find(|item| item["id"] == id);
    json_response(&item.ok_or_else(|| Error::UnknownItem {
        id: format!("{id:.100}"),
    })?)
}

async fn refuse_item_deletion(
    _: Arc<ConversationRouteDeps>,
    _: AuthorizedRequest,
) -> HandlerResult {
    let detail = "later answers may repeat an item, so it cannot be deleted alone; delete its response, which takes \
                  all later items along, or the conversation";
    Err(Error::unsupported("item_id", detail))
}

/// Stores a change, and responds with the JSON that `to_json` builds from the stored exchange.
async fn store_change(
    deps: &ConversationRouteDeps,
    request: &AuthorizedRequest,
    conversation: Option<TurnId>,
    Change { items, metadata }: Change,
    to_json: impl FnOnce(&StoredExchange) -> Value,
) -> HandlerResult {
    if let Some(metadata) = &metadata {
        objects::check_metadata_limits(
            "metadata",
            metadata.iter().map(|(key, value)| (key, &**value)),
        )?;
    }
    let mut options = GenerationOptions::default();
    let messages = match items.filter(|items| !items.is_empty()) {
        Some(items) => input::parse_messages(
            "items",
            conversation.is_some(),
            Some(TextOrParts::Parts(items)),
            &mut options,
        )?,
        None => Vec::new(),
    };
    let mut new_entry = NewConversationEntry {
        conversation,
        messages,
        options,
        entry: ConversationMetadataUpdate { metadata },
    };
    let audited_body = deps.inference.audited_body(&request.caller, &request.body);
    let stored = deps
        .inference
        .add_conversation_entry(&request.caller, &request.ctx, audited_body, &mut new_entry)
        .await?;

    let mut response = json_response(&to_json(&stored))?;
    headers::write_omitted(&new_entry.options.omissions, response.headers_mut());
    Ok(response)
}

async fn load_conversation(
    deps: &ConversationRouteDeps,
    request: &AuthorizedRequest,
) -> Result<LoadedConversation, Error> {
    let id = parse_conversation_id(path_segment(request, 1))?;
    let caller = &request.caller;
    let mut memory = deps.budget.new_reservation(&caller.tenant, &caller.key.id);
    let entries = deps.contexts.read_entries(caller, id, &mut memory).await?;
    // Reserve memory for the JSON items that the entries become.
    memory.grow(
        entries
            .iter()
            .map(|(exchange, _)| BODY_COPIES_IN_MEMORY * exchange.bytes as usize)
            .sum(),
    )?;
    Ok(LoadedConversation {
        id,
        entries,
        _memory: memory,
    })
}

impl LoadedConversation {
    fn items(&self) -> Vec<Value> {
        let entries = self.entries.iter();
        entries
            .flat_map(|(exchange, stored)| entry_items(exchange.turn, stored))
            .collect()
    }
}

fn conversation_object(id: TurnId, metadata: &ConversationMetadata) -> Value {
    json!({
        "id": format!("{CONVERSATION_ID_PREFIX}{:032x}", id.0), "object": "conversation", "created_at": id.ms() / 1000,
        "metadata": metadata,
    })
}

/// The items of an entry: the client's messages, and then the answer with the same ids as in its response.
fn entry_items(turn: TurnId, stored: &StoredExchange) -> Vec<Value> {
    let mut items: Vec<_> = stored.messages.iter().flat_map(message_items).collect();
    for (number, item) in items.iter_mut().enumerate() {
        item["id"] = format!("item_{:032x}_{number}", turn.0).into();
        item["status"] = "completed".into();
    }
    if let Some((answer_metadata, ending, _)) = &stored.receipt {
        let mut output = ResponseOutputBuilder::new(answer_metadata);
        stored
            .answer
            .to_choice()
            .pieces()
            .for_each(|piece| output.push(piece));
        output.end(ending);
        items.extend(output.items_json());
    }
    items
}

/// The items of a message as the model saw it: with the text of its files, and without its images.
fn message_items(message: &ChatMessage) -> Vec<Value> {
    let text = &message.content;
    let input = |role| json!({"type": "message", "role": role, "content": [{"type": "input_text", "text": text}]});
    match message.role {
        MessageRole::System | MessageRole::Developer => vec![input("system")],
        MessageRole::User => vec![input("user")],
        MessageRole::Tool => vec![
            json!({"type": "function_call_output", "call_id": message.call_id, "output": text}),
        ],
        MessageRole::Assistant => {
            let reasoning = message.reasoning.iter().map(|text| {
                json!({"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": text}]})
            });
            let part = json!({"type": "output_text", "text": text, "annotations": []});
            let answer = (!text.is_empty())
                .then(|| json!({"type": "message", "role": "assistant", "content": [part]}));
            let calls = message.calls.iter().map(|call| {
                json!({"type": "function_call", "call_id": call.id, "name": call.name, "arguments": call.arguments})
            });
            reasoning.chain(answer).chain(calls).collect()
        }
    }
}

/// Written by hand, because the errors of an untagged enum would not name the path of the invalid value.
impl<'de> Deserialize<'de> for ConversationRef {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Object {
            id: String,
        }
        struct ConversationRefVisitor;
        impl<'de> Visitor<'de> for ConversationRefVisitor {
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
        deserializer
            .deserialize_any(ConversationRefVisitor)
            .map(Self)
    }
}
