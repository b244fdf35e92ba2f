//! The items of a response: what the model thinks, what it says, and the tools that it calls.
//!
//! Whole and streamed responses are built from the same pieces by this code, so they have the same
//! items.

use izar_common::chat::{Finish, Usage};
use izar_inference::generation::{Piece, Scored};
use izar_inference::input::Reasoning;
use izar_inference::output::{self, Ending, Head, Progress};
use izar_state::conversations::background::Stop;
use izar_text::reply::Kind;
use serde_json::{Value, json};

use super::tools::{self, Called, Names};
use crate::openai::logprobs;
use crate::openai::stores::search;

/// A response that grows.
#[derive(Debug)]
pub struct Output {
    head: Head,
    items: Vec<Item>,
    /// Read at the first call.
    names: Option<Names>,
}

/// Consecutive pieces of one kind.
#[derive(Debug)]
pub struct Item {
    /// The arguments of a call belong to `Kind::Call`.
    pub kind: Kind,
    pub id: String,
    /// What the model thinks or says, or the arguments of a call.
    pub text: String,
    /// The tool that is called.
    pub tool: Called,
    call_id: String,
    scored: Vec<Scored>,
    /// The answer reached its limit in this item.
    pub is_cut: bool,
}

impl Output {
    pub fn new(head: &Head) -> Self {
        Self {
            head: head.clone(),
            items: Vec::new(),
            names: None,
        }
    }

    /// Whether a piece begins an item.
    pub fn begins(&self, kind: Kind) -> bool {
        self.items
            .last()
            .is_none_or(|last| last.kind != owner(kind))
    }

    /// Begins an item. `name` is that of a called tool.
    fn begin(&mut self, kind: Kind, name: &str) {
        let kind = owner(kind);
        let (prefix, call_id) = match kind {
            Kind::Text => ("msg", String::new()),
            Kind::Reasoning => ("rs", String::new()),
            Kind::Call(number) | Kind::Arguments(number) => {
                ("fc", output::call_id(self.head.turn, 0, number))
            }
        };
        let id = format!("{prefix}_{:032x}_{}", self.head.turn.0, self.items.len());
        let tool = match kind {
            Kind::Call(_) => {
                let read = || Names::of(&self.head.repeated);
                self.names.get_or_insert_with(read).find(name)
            }
            _ => Called::default(),
        };
        self.items.push(Item {
            kind,
            id,
            text: String::new(),
            tool,
            call_id,
            scored: Vec::new(),
            is_cut: false,
        });
    }

    /// Adds a piece, and begins an item if it belongs to a new one.
    pub fn push(&mut self, piece: Piece<'_>) {
        if self.begins(piece.kind) {
            let is_call = matches!(piece.kind, Kind::Call(_));
            self.begin(piece.kind, if is_call { piece.text } else { "" });
        }
        if let Some(item) = self.items.last_mut() {
            if !matches!(piece.kind, Kind::Call(_)) {
                item.text.push_str(piece.text);
            }
            item.scored.extend_from_slice(piece.scored);
        }
    }

    /// Ends the last item. An empty answer gets an empty message, because programs read the first
    /// item without checking that there is one.
    pub fn end(&mut self, ending: &Ending) {
        if self.items.is_empty() {
            self.begin(Kind::Text, "");
        }
        if let Some(last) = self.items.last_mut() {
            last.is_cut = ending.finish == Finish::Length || ending.filtered;
        }
    }

    /// The last item of the model, with its index.
    pub fn last(&self) -> Option<(usize, &Item)> {
        let before = usize::from(self.head.grounds.is_some());
        self.items
            .last()
            .map(|item| (before + self.items.len() - 1, item))
    }

    /// The model's items as JSON.
    pub fn items(&self) -> impl Iterator<Item = Value> {
        self.items.iter().map(|item| self.item(item, true))
    }

    /// The item of the search, which comes before all others.
    pub fn search(&self) -> Option<Value> {
        let grounds = self.head.grounds.as_ref()?;
        Some(json!({
            "id": format!("fs_{:032x}", self.head.turn.0), "type": "file_search_call", "status": "completed",
            "queries": [grounds.query], "results": search::numbered(&grounds.sources),
        }))
    }

    /// Whether the client reads the thinking as a summary.
    pub fn is_summarized(&self) -> bool {
        self.head.reasoning == Reasoning::Summary
    }

    /// An item as JSON: complete, or as it is when it begins.
    pub fn item(&self, item: &Item, complete: bool) -> Value {
        let status = match (complete, item.is_cut) {
            (false, _) => "in_progress",
            (true, false) => "completed",
            (true, true) => "incomplete",
        };
        let id = item.id.as_str();
        match item.kind {
            Kind::Text => {
                let content = if complete {
                    vec![self.part(item, true)]
                } else {
                    Vec::new()
                };
                json!({"id": id, "type": "message", "status": status, "role": "assistant",
                    "content": content})
            }
            Kind::Reasoning => {
                let parts = if complete {
                    vec![self.part(item, true)]
                } else {
                    Vec::new()
                };
                match self.is_summarized() {
                    true => json!({"id": id, "type": "reasoning", "summary": parts}),
                    false => {
                        json!({"id": id, "type": "reasoning", "summary": [], "content": parts})
                    }
                }
            }
            Kind::Call(_) | Kind::Arguments(_) => {
                let (kind, field, text) = match item.tool.is_custom {
                    true => ("custom_tool_call", "input", tools::custom_input(&item.text)),
                    false => ("function_call", "arguments", item.text.clone()),
                };
                let mut call = json!({"id": id, "type": kind, "status": status, "call_id": item.call_id, "name": item.tool.name, field: text});
                if let Some(namespace) = &item.tool.namespace {
                    call["namespace"] = namespace.as_str().into();
                }
                call
            }
        }
    }

    /// The only part of a message or of thinking: complete, or empty.
    pub fn part(&self, item: &Item, complete: bool) -> Value {
        let text = if complete { item.text.as_str() } else { "" };
        let grounds = self.head.grounds.as_ref().filter(|_| complete);
        let sources = grounds.map_or(&[][..], |grounds| &grounds.sources);
        match (item.kind, self.is_summarized()) {
            (Kind::Reasoning, true) => json!({"type": "summary_text", "text": text}),
            (Kind::Reasoning, false) => json!({"type": "reasoning_text", "text": text}),
            _ => {
                json!({"type": "output_text", "text": text, "annotations": search::annotations(text, sources),
                "logprobs": if complete { logprobs::tokens(&item.scored) } else { json!([]) }})
            }
        }
    }

    /// The whole response as JSON. Without an `ending`, it has just begun.
    pub fn response(&self, ending: Option<(&Ending, Usage)>) -> String {
        self.with_repeated(&self.fields(ending))
    }

    /// A background response without an answer, as JSON.
    pub fn unanswered(&self, progress: &Progress) -> String {
        let mut fields = self.fields(None);
        let status = match progress {
            Progress::Queued => "queued",
            Progress::Running => "in_progress",
            Progress::Stopped(Stop::Cancelled) => "cancelled",
            Progress::Stopped(Stop::Failed { reason }) => {
                fields["error"] = json!({"code": "server_error", "message": reason});
                "failed"
            }
        };
        fields["status"] = status.into();
        self.with_repeated(&fields)
    }

    fn fields(&self, ending: Option<(&Ending, Usage)>) -> Value {
        let (status, incomplete) = match ending {
            None => ("in_progress", Value::Null),
            Some((ending, _)) if ending.filtered => {
                ("incomplete", json!({"reason": "content_filter"}))
            }
            Some((ending, _)) if ending.finish == Finish::Length => {
                ("incomplete", json!({"reason": "max_output_tokens"}))
            }
            Some(_) => ("completed", Value::Null),
        };
        let search = self
            .search()
            .filter(|_| ending.is_some() || !self.items.is_empty());
        let items = search.into_iter().chain(self.items());
        let head = &self.head;
        json!({
            "id": super::id(head.turn),
            "object": "response",
            "created_at": head.created,
            "completed_at": null,
            "status": status,
            "error": null,
            "incomplete_details": incomplete,
            "model": head.model.as_str(),
            "output": items.collect::<Vec<_>>(),
            "usage": ending.map(|(_, usage)| usage_json(usage)),
            "temperature": number(head.temperature),
            "top_p": number(head.top_p),
            "background": head.background,
            "store": head.context.is_some(),
            "service_tier": "default",
            "max_tool_calls": null,
        })
    }

    /// Joins two objects into one.
    fn with_repeated(&self, own: &Value) -> String {
        let own = own.to_string();
        match self.head.repeated.strip_prefix('{') {
            Some(fields) => format!("{},{fields}", own.trim_end_matches('}')),
            None => own,
        }
    }
}

/// The kind of the item that a piece belongs to.
fn owner(kind: Kind) -> Kind {
    match kind {
        Kind::Arguments(number) => Kind::Call(number),
        kind => kind,
    }
}

/// The shortest number that means the same: 0.7 instead of 0.699999988.
fn number(value: f32) -> Value {
    value
        .to_string()
        .parse::<f64>()
        .map_or(Value::Null, Value::from)
}

fn usage_json(usage: Usage) -> Value {
    json!({
        "input_tokens": usage.prompt_tokens,
        "input_tokens_details": {"cached_tokens": usage.cached_tokens, "cache_write_tokens": 0},
        "output_tokens": usage.completion_tokens,
        "output_tokens_details": {"reasoning_tokens": usage.reasoning_tokens},
        "total_tokens": usage.prompt_tokens + usage.completion_tokens,
    })
}
