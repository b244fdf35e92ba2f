//! Writes an answer: as one object, or as a line for each piece and a last one with the totals.

use bytes::{BufMut, BytesMut};
use izar_common::chat::{FinishReason, TokenUsage};
use izar_common::clock::wall_ms;
use izar_inference::cursor::StreamCursor;
use izar_inference::error::Error;
use izar_inference::generation::StreamEventContent;
use izar_inference::output::{
    self, AnswerChoice, AnswerMetadata, AnswerToolCall, ChoiceEnding, CompleteAnswer,
    StreamEventWriter,
};
use izar_state::calendar::format_time;
use izar_text::answer_parser::{AnswerPartKind, arguments_object};
use serde_json::{Value, json};

use crate::openai::logprobs;

/// Which route an answer is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OllamaRouteKind {
    Chat,
    Generate,
}

/// Writes one answer, which has one choice.
pub struct OllamaAnswerWriter {
    route_kind: OllamaRouteKind,
    metadata: AnswerMetadata,
    /// The current tool call. It is sent once it is complete.
    pending_call: Option<IndexedToolCall>,
    ending: ChoiceEnding,
    /// When the first piece of a stream came, in Unix milliseconds.
    first_piece_ms: Option<u64>,
}

/// A tool call, and its index among those of the answer.
struct IndexedToolCall {
    index: u32,
    call: AnswerToolCall,
}

/// The response to a request without a prompt, which says that the model is loaded.
pub fn model_loaded_json(route_kind: OllamaRouteKind, model: &str) -> Vec<u8> {
    let mut object = content_json(
        route_kind,
        model,
        wall_ms() / 1000,
        &AnswerChoice::default(),
    );
    object["done"] = true.into();
    object["done_reason"] = "load".into();
    object.to_string().into_bytes()
}

impl OllamaAnswerWriter {
    pub fn new(route_kind: OllamaRouteKind, metadata: &AnswerMetadata) -> Self {
        Self {
            route_kind,
            metadata: metadata.clone(),
            pending_call: None,
            ending: FinishReason::Stop.into(),
            first_piece_ms: None,
        }
    }

    pub fn write_complete(mut self, answer: &CompleteAnswer) -> Vec<u8> {
        let choice = &answer.choices[0];
        self.ending = choice.ending.clone();
        let mut object = self.choice_json(choice, (0..).zip(&choice.tool_calls));
        self.add_final_fields(&mut object, answer.usage);
        object.to_string().into_bytes()
    }

    /// Builds the JSON object for a choice. A tool call that was cut off is left out; `done_reason` says why.
    fn choice_json<'a>(
        &self,
        choice: &AnswerChoice,
        calls: impl Iterator<Item = (u32, &'a AnswerToolCall)>,
    ) -> Value {
        let mut object = content_json(
            self.route_kind,
            &self.metadata.echoed_fields,
            self.metadata.created,
            choice,
        );
        let call_json = |(index, call): (u32, &AnswerToolCall)| {
            let arguments = if self.ending.finish == FinishReason::Stop && !self.ending.filtered {
                arguments_object(&call.arguments)
            } else {
                serde_json::from_str(&call.arguments)
                    .ok()
                    .filter(Value::is_object)?
            };
            let function = json!({"index": index, "name": call.name, "arguments": arguments});
            Some(
                json!({"id": output::tool_call_id(self.metadata.turn, 0, index), "function": function}),
            )
        };
        let calls: Vec<_> = calls.filter_map(call_json).collect();
        if self.route_kind == OllamaRouteKind::Chat && !calls.is_empty() {
            object["message"]["tool_calls"] = calls.into();
        }
        object
    }

    /// Adds what only the last object has. Durations are in nanoseconds, and never 0, since clients divide by them.
    fn add_final_fields(&self, object: &mut Value, usage: TokenUsage) {
        let began_ms = self.metadata.turn.ms();
        let now_ms = wall_ms();
        let first_ms = self.first_piece_ms.unwrap_or(began_ms);
        let nanoseconds = |from_ms: u64, to_ms: u64| {
            to_ms
                .saturating_sub(from_ms)
                .max(1)
                .saturating_mul(1_000_000)
        };
        object["done"] = true.into();
        object["done_reason"] = match self.ending.finish {
            _ if self.ending.filtered => "content_filter",
            FinishReason::Stop => "stop",
            FinishReason::Length => "length",
        }
        .into();
        object["total_duration"] = nanoseconds(began_ms, now_ms).into();
        object["load_duration"] = 0.into();
        object["prompt_eval_count"] = usage.prompt_tokens.into();
        object["prompt_eval_duration"] =
            nanoseconds(began_ms, self.first_piece_ms.unwrap_or(now_ms)).into();
        object["eval_count"] = usage.completion_tokens.into();
        object["eval_duration"] = nanoseconds(first_ms, now_ms).into();
        if self.route_kind == OllamaRouteKind::Generate {
            // A client that sends this back is refused. Without it, the model would silently forget the earlier
            // messages.
            object["context"] = json!([0]);
        }
    }

    /// Writes a line. A client can resume after it, if there is an `id`.
    fn write_chunk(
        &self,
        choice: &AnswerChoice,
        call: Option<IndexedToolCall>,
        id: Option<&StreamCursor>,
        out: &mut BytesMut,
    ) {
        let calls = call.iter().map(|indexed| (indexed.index, &indexed.call));
        let mut object = self.choice_json(choice, calls);
        if let Some(id) = id {
            let mut text = BytesMut::new();
            id.write_event_id(&mut text);
            object["event_id"] = String::from_utf8_lossy(&text).into();
        }
        write_json_line(&object, out);
    }
}

impl StreamEventWriter for OllamaAnswerWriter {
    fn begin_choice(&mut self, _: u32, _: &mut BytesMut) {}

    fn write_piece(
        &mut self,
        _: u32,
        id: Option<&StreamCursor>,
        piece: StreamEventContent<'_>,
        out: &mut BytesMut,
    ) {
        self.first_piece_ms.get_or_insert_with(wall_ms);
        let mut choice = AnswerChoice {
            scored_tokens: piece.scored_tokens.to_vec(),
            ..AnswerChoice::default()
        };
        let mut completed_call = None;
        match (piece.kind, &mut self.pending_call) {
            (AnswerPartKind::Arguments(_), Some(pending)) => {
                pending.call.arguments.push_str(piece.text)
            }
            (AnswerPartKind::Arguments(_), None) => {}
            (AnswerPartKind::Call(index), _) => {
                let call = AnswerToolCall {
                    name: piece.text.to_owned(),
                    arguments: String::new(),
                };
                completed_call = self.pending_call.replace(IndexedToolCall { index, call });
            }
            (AnswerPartKind::Text, _) => choice.text = piece.text.to_owned(),
            (AnswerPartKind::Reasoning, _) => choice.reasoning = piece.text.to_owned(),
        }
        if completed_call.is_some() || choice != AnswerChoice::default() {
            self.write_chunk(&choice, completed_call, id, out);
        }
    }

    fn end_choice(
        &mut self,
        _: u32,
        id: Option<&StreamCursor>,
        ending: &ChoiceEnding,
        out: &mut BytesMut,
    ) {
        self.ending = ending.clone();
        if let Some(call) = self.pending_call.take() {
            self.write_chunk(&AnswerChoice::default(), Some(call), id, out);
        }
    }

    fn finish(&mut self, usage: TokenUsage, out: &mut BytesMut) {
        let mut object = self.choice_json(&AnswerChoice::default(), std::iter::empty());
        self.add_final_fields(&mut object, usage);
        write_json_line(&object, out);
    }

    fn fail(&mut self, error: &Error, out: &mut BytesMut) {
        write_json_line(&json!({"error": error.to_string()}), out);
    }

    fn keep_alive(&mut self, _: u32, out: &mut BytesMut) {
        self.write_chunk(&AnswerChoice::default(), None, None, out);
    }
}

/// An object with a choice's text and thinking.
fn content_json(
    route_kind: OllamaRouteKind,
    model: &str,
    created: u64,
    choice: &AnswerChoice,
) -> Value {
    let mut object = json!({"model": model, "created_at": format_time(1000 * created)});
    let thinking_parent = match route_kind {
        OllamaRouteKind::Chat => {
            object["message"] = json!({"role": "assistant", "content": choice.text});
            &mut object["message"]
        }
        OllamaRouteKind::Generate => {
            object["response"] = choice.text.as_str().into();
            &mut object
        }
    };
    if !choice.reasoning.is_empty() {
        thinking_parent["thinking"] = choice.reasoning.as_str().into();
    }
    if !choice.scored_tokens.is_empty() {
        object["logprobs"] = logprobs::to_token_list(&choice.scored_tokens);
    }
    object["done"] = false.into();
    object
}

fn write_json_line(object: &Value, out: &mut BytesMut) {
    out.put_slice(format!("{object}\n").as_bytes());
}
