//! The output items of a response: the model's reasoning, its text, and its tool calls.
//!
//! Whole and streamed responses are built from the same pieces by this code, so they have the same
//! items.

use izar_common::chat::{FinishReason, TokenUsage};
use izar_inference::generation::{StreamEventContent, TokenWithLogprobs};
use izar_inference::input::ReasoningPlacement;
use izar_inference::output::{self, AnswerMetadata, ChoiceEnding, UnansweredBackgroundStatus};
use izar_state::conversations::background::BackgroundRequestStopReason;
use izar_text::answer_parser::AnswerPartKind;
use serde_json::{Value, json};

use super::tools::{self, ClientFacingToolName, ClientToolsByName};
use crate::openai::logprobs;
use crate::openai::stores::search;

/// Builds the output items of a response from the pieces of an answer.
#[derive(Debug)]
pub struct ResponseOutputBuilder {
    metadata: AnswerMetadata,
    items: Vec<ResponseOutputItem>,
    /// Parsed when the model first calls a tool.
    client_tools: Option<ClientToolsByName>,
}

/// One output item: consecutive pieces of the same kind.
#[derive(Debug)]
pub struct ResponseOutputItem {
    /// The arguments of a call belong to `AnswerPartKind::Call`.
    pub kind: AnswerPartKind,
    pub id: String,
    /// What the model thinks or says, or the arguments of a call.
    pub text: String,
    /// The tool that is called.
    pub tool: ClientFacingToolName,
    call_id: String,
    scored: Vec<TokenWithLogprobs>,
    /// The answer reached its token limit, or was filtered, in this item.
    pub is_incomplete: bool,
}

impl ResponseOutputBuilder {
    pub fn new(metadata: &AnswerMetadata) -> Self {
        Self {
            metadata: metadata.clone(),
            items: Vec::new(),
            client_tools: None,
        }
    }

    /// Whether a piece of this kind begins a new item.
    pub fn starts_new_item(&self, kind: AnswerPartKind) -> bool {
        self.items
            .last()
            .is_none_or(|last| last.kind != item_kind(kind))
    }

    /// Begins an item. `tool_name` is only used for a tool call.
    fn begin_item(&mut self, kind: AnswerPartKind, tool_name: &str) {
        let kind = item_kind(kind);
        let (prefix, call_id) = match kind {
            AnswerPartKind::Text => ("msg", String::new()),
            AnswerPartKind::Reasoning => ("rs", String::new()),
            AnswerPartKind::Call(number) | AnswerPartKind::Arguments(number) => {
                ("fc", output::tool_call_id(self.metadata.turn, 0, number))
            }
        };
        let id = format!(
            "{prefix}_{:032x}_{}",
            self.metadata.turn.0,
            self.items.len()
        );
        let tool = match kind {
            AnswerPartKind::Call(_) => {
                let parse_tools =
                    || ClientToolsByName::from_echoed_fields(&self.metadata.echoed_fields);
                self.client_tools
                    .get_or_insert_with(parse_tools)
                    .find(tool_name)
            }
            _ => ClientFacingToolName::default(),
        };
        self.items.push(ResponseOutputItem {
            kind,
            id,
            text: String::new(),
            tool,
            call_id,
            scored: Vec::new(),
            is_incomplete: false,
        });
    }

    /// Adds a piece, and begins an item if it belongs to a new one.
    pub fn push(&mut self, piece: StreamEventContent<'_>) {
        if self.starts_new_item(piece.kind) {
            let is_call = matches!(piece.kind, AnswerPartKind::Call(_));
            self.begin_item(piece.kind, if is_call { piece.text } else { "" });
        }
        if let Some(item) = self.items.last_mut() {
            if !matches!(piece.kind, AnswerPartKind::Call(_)) {
                item.text.push_str(piece.text);
            }
            item.scored.extend_from_slice(piece.scored_tokens);
        }
    }

    /// Ends the last item. An empty answer gets an empty message, because programs read the first
    /// item without checking that there is one.
    pub fn end(&mut self, ending: &ChoiceEnding) {
        if self.items.is_empty() {
            self.begin_item(AnswerPartKind::Text, "");
        }
        if let Some(last) = self.items.last_mut() {
            last.is_incomplete = ending.finish == FinishReason::Length || ending.filtered;
        }
    }

    /// The last item of the model, with its index.
    pub fn last_item(&self) -> Option<(usize, &ResponseOutputItem)> {
        let search_items = usize::from(self.metadata.passages.is_some());
        self.items
            .last()
            .map(|item| (search_items + self.items.len() - 1, item))
    }

    /// The model's items as JSON.
    pub fn items_json(&self) -> impl Iterator<Item = Value> {
        self.items.iter().map(|item| self.item_json(item, true))
    }

    /// The `file_search_call` item, which comes before all others.
    pub fn file_search_item(&self) -> Option<Value> {
        let passages = self.metadata.passages.as_ref()?;
        Some(json!({
            "id": format!("fs_{:032x}", self.metadata.turn.0), "type": "file_search_call", "status": "completed",
            "queries": [passages.query], "results": search::numbered_sources(&passages.sources),
        }))
    }

    /// Whether the client reads the thinking as a summary.
    pub fn is_summarized(&self) -> bool {
        self.metadata.reasoning == ReasoningPlacement::Summary
    }

    /// An item as JSON: complete, or as it is when it begins.
    pub fn item_json(&self, item: &ResponseOutputItem, is_complete: bool) -> Value {
        let status = match (is_complete, item.is_incomplete) {
            (false, _) => "in_progress",
            (true, false) => "completed",
            (true, true) => "incomplete",
        };
        let id = item.id.as_str();
        match item.kind {
            AnswerPartKind::Text => {
                let content = if is_complete {
                    vec![self.part_json(item, true)]
                } else {
                    Vec::new()
                };
                json!({"id": id, "type": "message", "status": status, "role": "assistant",
                    "content": content})
            }
            AnswerPartKind::Reasoning => {
                let parts = if is_complete {
                    vec![self.part_json(item, true)]
                } else {
                    Vec::new()
                };
                if self.is_summarized() {
                    json!({"id": id, "type": "reasoning", "summary": parts})
                } else {
                    json!({"id": id, "type": "reasoning", "summary": [], "content": parts})
                }
            }
            AnswerPartKind::Call(_) | AnswerPartKind::Arguments(_) => {
                let (kind, field, text) = if item.tool.is_custom {
                    (
                        "custom_tool_call",
                        "input",
                        tools::unwrap_custom_input(&item.text),
                    )
                } else {
                    ("function_call", "arguments", item.text.clone())
                };
                let mut call = json!({"id": id, "type": kind, "status": status, "call_id": item.call_id, "name": item.tool.name, field: text});
                if let Some(namespace) = &item.tool.namespace {
                    call["namespace"] = namespace.as_str().into();
                }
                call
            }
        }
    }

    /// The only content part of a message or of a reasoning item: complete, or empty.
    pub fn part_json(&self, item: &ResponseOutputItem, is_complete: bool) -> Value {
        let text = if is_complete { item.text.as_str() } else { "" };
        let passages = self.metadata.passages.as_ref().filter(|_| is_complete);
        let sources = passages.map_or(&[][..], |passages| &passages.sources);
        match (item.kind, self.is_summarized()) {
            (AnswerPartKind::Reasoning, true) => json!({"type": "summary_text", "text": text}),
            (AnswerPartKind::Reasoning, false) => json!({"type": "reasoning_text", "text": text}),
            _ => {
                json!({"type": "output_text", "text": text, "annotations": search::citations(text, sources),
                "logprobs": if is_complete { logprobs::to_token_list(&item.scored) } else { json!([]) }})
            }
        }
    }

    /// The whole response as JSON. Without an `ending`, it has just begun.
    pub fn response_json(&self, ending: Option<(&ChoiceEnding, TokenUsage)>) -> String {
        self.with_echoed_fields(&self.response_fields(ending))
    }

    /// A background response without an answer, as JSON.
    pub fn unanswered_json(&self, background_status: &UnansweredBackgroundStatus) -> String {
        let mut fields = self.response_fields(None);
        let status = match background_status {
            UnansweredBackgroundStatus::Queued => "queued",
            UnansweredBackgroundStatus::Running => "in_progress",
            UnansweredBackgroundStatus::Stopped(BackgroundRequestStopReason::Cancelled) => {
                "cancelled"
            }
            UnansweredBackgroundStatus::Stopped(BackgroundRequestStopReason::Failed { reason }) => {
                fields["error"] = json!({"code": "server_error", "message": reason});
                "failed"
            }
        };
        fields["status"] = status.into();
        self.with_echoed_fields(&fields)
    }

    fn response_fields(&self, ending: Option<(&ChoiceEnding, TokenUsage)>) -> Value {
        let (status, incomplete) = match ending {
            None => ("in_progress", Value::Null),
            Some((ending, _)) if ending.filtered => {
                ("incomplete", json!({"reason": "content_filter"}))
            }
            Some((ending, _)) if ending.finish == FinishReason::Length => {
                ("incomplete", json!({"reason": "max_output_tokens"}))
            }
            Some(_) => ("completed", Value::Null),
        };
        let search = self
            .file_search_item()
            .filter(|_| ending.is_some() || !self.items.is_empty());
        let items = search.into_iter().chain(self.items_json());
        let metadata = &self.metadata;
        json!({
            "id": super::response_id(metadata.turn),
            "object": "response",
            "created_at": metadata.created,
            "completed_at": null,
            "status": status,
            "error": null,
            "incomplete_details": incomplete,
            "model": metadata.model.as_str(),
            "output": items.collect::<Vec<_>>(),
            "usage": ending.map(|(_, usage)| usage_json(usage)),
            "temperature": shortest_number(metadata.temperature),
            "top_p": shortest_number(metadata.top_p),
            "background": metadata.background,
            "store": metadata.context.is_some(),
            "service_tier": "default",
            "max_tool_calls": null,
        })
    }

    /// Joins the response's own fields and the fields that it echoes from the request into one JSON object.
    fn with_echoed_fields(&self, response: &Value) -> String {
        let response = response.to_string();
        match self.metadata.echoed_fields.strip_prefix('{') {
            Some(fields) => format!("{},{fields}", response.trim_end_matches('}')),
            None => response,
        }
    }
}

/// The kind of the item that a piece belongs to.
fn item_kind(kind: AnswerPartKind) -> AnswerPartKind {
    match kind {
        AnswerPartKind::Arguments(number) => AnswerPartKind::Call(number),
        kind => kind,
    }
}

/// The shortest number that means the same: 0.7 instead of 0.699999988.
fn shortest_number(value: f32) -> Value {
    value
        .to_string()
        .parse::<f64>()
        .map_or(Value::Null, Value::from)
}

fn usage_json(usage: TokenUsage) -> Value {
    json!({
        "input_tokens": usage.prompt_tokens,
        "input_tokens_details": {"cached_tokens": usage.cached_tokens, "cache_write_tokens": 0},
        "output_tokens": usage.completion_tokens,
        "output_tokens_details": {"reasoning_tokens": usage.reasoning_tokens},
        "total_tokens": usage.prompt_tokens + usage.completion_tokens,
    })
}
