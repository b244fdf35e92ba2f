//! The events of a streamed answer in Anthropic's format.
//!
//! An answer consists of content blocks, which are numbered as they come. Consecutive pieces of one
//! kind form a block: what the model thinks, what it says, or one call of a tool.

use bytes::{BufMut, BytesMut};
use izar_common::chat::TokenUsage;
use izar_inference::cursor::StreamCursor;
use izar_inference::error::Error;
use izar_inference::generation::StreamEventContent;
use izar_inference::output::{
    self, AnswerMetadata, ChoiceEnding, EventIdPlacement, StreamEventWriter,
};
use izar_text::answer_parser::AnswerPartKind;
use serde_json::{Value, json};

use super::{AnthropicMessageOut, error_json, stop_reason, thinking_signature, usage_json};

/// Writes the events of one answer, which has one choice.
pub struct AnthropicEventWriter {
    metadata: AnswerMetadata,
    /// How many blocks have begun.
    block_count: u32,
    /// The kind of the last block, until it ends. A call's arguments belong to `AnswerPartKind::Call`.
    open_block: Option<AnswerPartKind>,
    /// How the text ended. It is sent later, together with the usage.
    ending: Option<ChoiceEnding>,
}

/// Writes an event whose name is also its `type`.
fn write_event(name: &str, mut data: Value, out: &mut BytesMut) {
    data["type"] = name.into();
    out.put_slice(format!("event: {name}\ndata: {data}\n\n").as_bytes());
}

impl AnthropicEventWriter {
    pub fn new(metadata: &AnswerMetadata) -> Self {
        Self {
            metadata: metadata.clone(),
            block_count: 0,
            open_block: None,
            ending: None,
        }
    }

    /// Writes an event after which a client can resume, if there is an `id`.
    fn write_resumable_event(
        &self,
        id: Option<&StreamCursor>,
        name: &str,
        mut data: Value,
        out: &mut BytesMut,
    ) {
        if let Some(id) = id {
            let mut text = BytesMut::new();
            id.write_event_id(&mut text);
            let text = String::from_utf8_lossy(&text);
            if self.metadata.event_ids != EventIdPlacement::Line {
                data["event_id"] = text.as_ref().into();
            }
            if self.metadata.event_ids != EventIdPlacement::Field {
                out.put_slice(format!("id: {text}\n").as_bytes());
            }
        }
        write_event(name, data, out);
    }

    /// The number of the open block.
    fn open_block_index(&self) -> u32 {
        self.block_count.saturating_sub(1)
    }

    /// Begins a block, and ends the one before it.
    fn begin_block(
        &mut self,
        kind: AnswerPartKind,
        id: Option<&StreamCursor>,
        block: Value,
        out: &mut BytesMut,
    ) {
        self.end_block(None, out);
        self.block_count += 1;
        self.open_block = Some(kind);
        let data = json!({"index": self.open_block_index(), "content_block": block});
        self.write_resumable_event(id, "content_block_start", data, out);
    }

    /// Ends the open block, if there is one.
    fn end_block(&mut self, id: Option<&StreamCursor>, out: &mut BytesMut) {
        let Some(kind) = self.open_block.take() else {
            return;
        };
        if kind == AnswerPartKind::Reasoning {
            let delta =
                json!({"type": "signature_delta", "signature": thinking_signature(&self.metadata)});
            self.write_delta(None, delta, out);
        }
        self.write_resumable_event(
            id,
            "content_block_stop",
            json!({"index": self.open_block_index()}),
            out,
        );
    }

    fn write_delta(&self, id: Option<&StreamCursor>, delta: Value, out: &mut BytesMut) {
        let data = json!({"index": self.open_block_index(), "delta": delta});
        self.write_resumable_event(id, "content_block_delta", data, out);
    }
}

impl StreamEventWriter for AnthropicEventWriter {
    fn begin_choice(&mut self, _: u32, out: &mut BytesMut) {
        let usage = TokenUsage {
            prompt_tokens: self.metadata.prompt_tokens,
            ..TokenUsage::default()
        };
        let message = AnthropicMessageOut::new(&self.metadata, Vec::new(), None, usage);
        write_event("message_start", json!({"message": message}), out);
    }

    fn write_piece(
        &mut self,
        choice: u32,
        id: Option<&StreamCursor>,
        piece: StreamEventContent<'_>,
        out: &mut BytesMut,
    ) {
        let text = piece.text;
        match piece.kind {
            AnswerPartKind::Text => {
                if self.open_block != Some(AnswerPartKind::Text) {
                    let block = json!({"type": "text", "text": ""});
                    self.begin_block(AnswerPartKind::Text, None, block, out);
                }
                self.write_delta(id, json!({"type": "text_delta", "text": text}), out);
            }
            AnswerPartKind::Reasoning => {
                if self.open_block != Some(AnswerPartKind::Reasoning) {
                    let block = json!({"type": "thinking", "thinking": "", "signature": ""});
                    self.begin_block(AnswerPartKind::Reasoning, None, block, out);
                }
                self.write_delta(id, json!({"type": "thinking_delta", "thinking": text}), out);
            }
            AnswerPartKind::Call(number) => {
                let call_id = output::tool_call_id(self.metadata.turn, choice, number);
                let block = json!({"type": "tool_use", "id": call_id, "name": text, "input": {}});
                self.begin_block(piece.kind, id, block, out);
            }
            AnswerPartKind::Arguments(_) => {
                let delta = json!({"type": "input_json_delta", "partial_json": text});
                self.write_delta(id, delta, out);
            }
        }
    }

    fn end_choice(
        &mut self,
        _: u32,
        id: Option<&StreamCursor>,
        ending: &ChoiceEnding,
        out: &mut BytesMut,
    ) {
        // Programs read the first block without checking that there is one.
        if self.block_count == 0 {
            let block = json!({"type": "text", "text": ""});
            self.begin_block(AnswerPartKind::Text, None, block, out);
        }
        self.end_block(id, out);
        self.ending = Some(ending.clone());
    }

    fn finish(&mut self, usage: TokenUsage, out: &mut BytesMut) {
        let ending = self.ending.as_ref();
        let delta = json!({
            "stop_reason": ending.map(stop_reason),
            "stop_sequence": ending.and_then(|ending| ending.stop_string.as_deref()),
        });
        let data = json!({"delta": delta, "usage": usage_json(usage)});
        write_event("message_delta", data, out);
        write_event("message_stop", json!({}), out);
    }

    fn fail(&mut self, error: &Error, out: &mut BytesMut) {
        write_event("error", error_json(error), out);
    }

    fn keep_alive(&mut self, _: u32, out: &mut BytesMut) {
        write_event("ping", json!({}), out);
    }
}
