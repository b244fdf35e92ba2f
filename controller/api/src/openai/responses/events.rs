//! The events of a streamed response.
//!
//! Each item is announced, grows by deltas, and is repeated as a whole when it ends; the last event repeats the whole
//! response. Clients differ in which of these they read. An answer that was cut short ends with `response.incomplete`,
//! except for the clients of `always_completed`.

use std::fmt::Write as _;

use bytes::{BufMut, BytesMut};
use izar_common::chat::TokenUsage;
use izar_inference::cursor::StreamCursor;
use izar_inference::error::Error;
use izar_inference::generation::StreamEventContent;
use izar_inference::output::{AnswerMetadata, ChoiceEnding, EventIdPlacement, StreamEventWriter};
use izar_text::answer_parser::AnswerPartKind;
use serde_json::{Value, json};

use super::output::ResponseOutputBuilder;
use super::tools;
use crate::openai::logprobs;

/// Writes the events of one response.
pub struct ResponsesEventWriter {
    event_ids: EventIdPlacement,
    output: ResponseOutputBuilder,
    /// The `sequence_number` of the next event.
    next_sequence_number: u64,
    ending: Option<ChoiceEnding>,
    /// The name of the last event of an answer that was cut short.
    incomplete_event: &'static str,
}

impl ResponsesEventWriter {
    pub fn new(metadata: &AnswerMetadata) -> Self {
        Self {
            event_ids: metadata.event_ids,
            output: ResponseOutputBuilder::new(metadata),
            next_sequence_number: 0,
            ending: None,
            incomplete_event: "response.incomplete",
        }
    }

    /// Ends even an answer that was cut with `response.completed`.
    pub fn always_completed(self) -> Self {
        Self {
            incomplete_event: "response.completed",
            ..self
        }
    }

    /// Writes an event. A client can resume after it, if there is a `cursor`.
    fn write_event(
        &mut self,
        cursor: Option<&StreamCursor>,
        name: &str,
        data: &Value,
        out: &mut BytesMut,
    ) {
        self.next_sequence_number += 1;
        encode_event(
            self.next_sequence_number - 1,
            cursor.map(|cursor| (cursor, self.event_ids)),
            name,
            data,
            out,
        );
    }

    /// Writes an event with the whole response.
    fn write_response_event(
        &mut self,
        name: &str,
        ending: Option<(&ChoiceEnding, TokenUsage)>,
        out: &mut BytesMut,
    ) {
        let sequence = self.next_sequence_number;
        let response = self.output.response_json(ending);
        self.next_sequence_number += 1;
        let data =
            format!(r#"{{"type":"{name}","sequence_number":{sequence},"response":{response}}}"#);
        out.put_slice(format!("event: {name}\ndata: {data}\n\n").as_bytes());
    }

    /// Announces the item that has just begun. The `cursor` belongs to the last of its events.
    fn write_item_added(&mut self, cursor: Option<&StreamCursor>, out: &mut BytesMut) {
        let Some((index, item)) = self.output.last_item() else {
            return;
        };
        let kind = item.kind;
        let item_id = item.id.clone();
        let item_json = self.output.item_json(item, false);
        let part_json = self.output.part_json(item, false);
        let data = json!({"output_index": index, "item": item_json});
        self.write_event(cursor, "response.output_item.added", &data, out);
        let (name, index_field) = match kind {
            AnswerPartKind::Call(_) | AnswerPartKind::Arguments(_) => return,
            AnswerPartKind::Reasoning if self.output.is_summarized() => {
                ("response.reasoning_summary_part.added", "summary_index")
            }
            AnswerPartKind::Reasoning | AnswerPartKind::Text => {
                ("response.content_part.added", "content_index")
            }
        };
        let data =
            json!({"item_id": item_id, "output_index": index, index_field: 0, "part": part_json});
        self.write_event(None, name, &data, out);
    }

    /// Returns the name and data of the delta event that appends `text` to the last item.
    fn delta_event(&self, text: &str, logprobs: Value) -> Option<(&'static str, Value)> {
        let (index, item) = self.output.last_item()?;
        let mut data = json!({"item_id": item.id, "output_index": index});
        let name = match item.kind {
            AnswerPartKind::Text => {
                data["content_index"] = 0.into();
                data["logprobs"] = logprobs;
                "response.output_text.delta"
            }
            AnswerPartKind::Reasoning if self.output.is_summarized() => {
                data["summary_index"] = 0.into();
                "response.reasoning_summary_text.delta"
            }
            AnswerPartKind::Reasoning => {
                data["content_index"] = 0.into();
                "response.reasoning_text.delta"
            }
            // The model writes a custom tool's input inside JSON, which is unpacked when the call is complete.
            _ if item.tool.is_custom => {
                data["delta"] = "".into();
                return Some(("response.custom_tool_call_input.delta", data));
            }
            AnswerPartKind::Call(_) | AnswerPartKind::Arguments(_) => {
                "response.function_call_arguments.delta"
            }
        };
        data["delta"] = text.into();
        Some((name, data))
    }

    /// Repeats the last item as a whole. The `cursor` belongs to the last of its events.
    fn write_item_done(&mut self, cursor: Option<&StreamCursor>, out: &mut BytesMut) {
        let Some((index, item)) = self.output.last_item() else {
            return;
        };
        let item_fields = json!({"item_id": item.id, "output_index": index});
        let with_field = |name: &str, value: Value| {
            let mut data = item_fields.clone();
            data[name] = value;
            data
        };
        let text = item.text.as_str();
        let part = self.output.part_json(item, true);
        let events = match item.kind {
            AnswerPartKind::Text => {
                let mut done_data = with_field("content_index", 0.into());
                done_data["text"] = text.into();
                done_data["logprobs"] = part["logprobs"].clone();
                let mut part_data = with_field("content_index", 0.into());
                part_data["part"] = part;
                let annotations = part_data["part"]["annotations"]
                    .as_array()
                    .into_iter()
                    .flatten();
                let annotation_event = |(number, annotation): (usize, &Value)| {
                    let mut data = with_field("content_index", 0.into());
                    data["annotation_index"] = number.into();
                    data["annotation"] = annotation.clone();
                    ("response.output_text.annotation.added", data)
                };
                let mut events: Vec<_> = annotations.enumerate().map(annotation_event).collect();
                events.extend([
                    ("response.output_text.done", done_data),
                    ("response.content_part.done", part_data),
                ]);
                events
            }
            AnswerPartKind::Reasoning => {
                let (number, text_done, part_done) = if self.output.is_summarized() {
                    (
                        "summary_index",
                        "response.reasoning_summary_text.done",
                        "response.reasoning_summary_part.done",
                    )
                } else {
                    (
                        "content_index",
                        "response.reasoning_text.done",
                        "response.content_part.done",
                    )
                };
                let mut done_data = with_field(number, 0.into());
                done_data["text"] = text.into();
                let mut part_data = with_field(number, 0.into());
                part_data["part"] = part;
                vec![(text_done, done_data), (part_done, part_data)]
            }
            _ if item.tool.is_custom => {
                let input = Value::from(tools::unwrap_custom_input(text));
                vec![
                    (
                        "response.custom_tool_call_input.delta",
                        with_field("delta", input.clone()),
                    ),
                    (
                        "response.custom_tool_call_input.done",
                        with_field("input", input),
                    ),
                ]
            }
            AnswerPartKind::Call(_) | AnswerPartKind::Arguments(_) => {
                let mut done_data = with_field("name", item.tool.name.as_str().into());
                done_data["arguments"] = text.into();
                vec![("response.function_call_arguments.done", done_data)]
            }
        };
        let item = self.output.item_json(item, true);
        for (name, data) in events {
            self.write_event(None, name, &data, out);
        }
        let data = json!({"output_index": index, "item": item});
        self.write_event(cursor, "response.output_item.done", &data, out);
    }
}

impl StreamEventWriter for ResponsesEventWriter {
    fn keeps_answer(&self) -> bool {
        true
    }

    fn begin_choice(&mut self, _: u32, out: &mut BytesMut) {
        self.write_response_event("response.created", None, out);
        self.write_response_event("response.in_progress", None, out);
        if let Some(item) = self.output.file_search_item() {
            let item_fields = json!({"item_id": item["id"], "output_index": 0});
            let data = json!({"output_index": 0, "item": item});
            self.write_event(None, "response.output_item.added", &data, out);
            self.write_event(
                None,
                "response.file_search_call.completed",
                &item_fields,
                out,
            );
            self.write_event(None, "response.output_item.done", &data, out);
        }
    }

    fn write_piece(
        &mut self,
        _: u32,
        cursor: Option<&StreamCursor>,
        piece: StreamEventContent<'_>,
        out: &mut BytesMut,
    ) {
        let starts_item = self.output.starts_new_item(piece.kind);
        if starts_item {
            self.write_item_done(None, out);
        }
        self.output.push(piece);
        let is_call = matches!(piece.kind, AnswerPartKind::Call(_));
        if starts_item {
            self.write_item_added(cursor.filter(|_| is_call), out);
        }
        if is_call {
            return;
        }
        if let Some((name, data)) =
            self.delta_event(piece.text, logprobs::to_token_list(piece.scored_tokens))
        {
            self.write_event(cursor, name, &data, out);
        }
    }

    fn end_choice(
        &mut self,
        _: u32,
        cursor: Option<&StreamCursor>,
        ending: &ChoiceEnding,
        out: &mut BytesMut,
    ) {
        let is_empty = self.output.last_item().is_none();
        self.output.end(ending);
        if is_empty {
            self.write_item_added(None, out);
        }
        self.write_item_done(cursor, out);
        self.ending = Some(ending.clone());
    }

    fn finish(&mut self, usage: TokenUsage, out: &mut BytesMut) {
        let ending = self.ending.take();
        let ending = ending.as_ref().map(|ending| (ending, usage));
        let name = match self.output.last_item() {
            Some((_, item)) if item.is_incomplete => self.incomplete_event,
            _ => "response.completed",
        };
        self.write_response_event(name, ending, out);
    }

    /// The error's fields appear twice: the AI SDK and Open Responses read them in `error`, which also makes the
    /// `openai` package raise an exception; OpenAI's own events have them at the top level.
    fn fail(&mut self, error: &Error, out: &mut BytesMut) {
        let spec = error.http_spec();
        let mut data = json!({
            "code": spec.code,
            "message": error.to_string(),
            "param": error.field(),
        });
        let mut nested = data.clone();
        nested["type"] = spec.error_type.into();
        data["error"] = nested;
        self.write_event(None, "error", &data, out);
    }

    /// OpenAI's own event for this, `keepalive`, ends the stream in older clients. An empty delta is safe, and so is
    /// `response.in_progress` before the first item. The event repeats the previous sequence number, so that the
    /// numbers of all other events do not depend on timing.
    fn keep_alive(&mut self, _: u32, out: &mut BytesMut) {
        self.next_sequence_number -= 1;
        match self.delta_event("", json!([])) {
            Some((name, data)) => self.write_event(None, name, &data, out),
            None => self.write_response_event("response.in_progress", None, out),
        }
    }
}

fn encode_event(
    sequence_number: u64,
    cursor: Option<(&StreamCursor, EventIdPlacement)>,
    name: &str,
    data: &Value,
    out: &mut BytesMut,
) {
    let mut event_id = String::new();
    if let Some((cursor, ids)) = cursor {
        let mut text = BytesMut::new();
        cursor.write_event_id(&mut text);
        let text = String::from_utf8_lossy(&text);
        if ids != EventIdPlacement::Line {
            let _ = write!(event_id, r#""event_id":"{text}","#);
        }
        if ids != EventIdPlacement::Field {
            out.put_slice(format!("id: {text}\n").as_bytes());
        }
    }
    let data = data.to_string();
    let fields = data.strip_prefix('{').expect("every event is an object");
    out.put_slice(
        format!(
            "event: {name}\ndata: {{\"type\":\"{name}\",\"sequence_number\":{sequence_number},{event_id}{fields}\n\n"
        )
        .as_bytes(),
    );
}
