//! The server-sent events (SSE) of a streamed answer, in OpenAI's format.
//!
//! The events of an answer differ only in their text, so everything around it is prepared once for
//! each request and then copied. Tests compare the result with what serde would write.
//!
//! Many clients parse event streams only roughly. So by default a stream has no `id:` lines and no
//! comments, only blocks of one `data:` line with JSON: an event's id is a field of that JSON, and
//! a chunk without text keeps the connection alive.

use std::fmt::Write as _;

use bytes::{BufMut, BytesMut};
use izar_common::chat::TokenUsage;
use izar_common::id::TurnId;
use izar_inference::cursor::StreamCursor;
use izar_inference::error::Error;
use izar_inference::generation::StreamEventContent;
use izar_inference::output::{
    self, AnswerMetadata, ChoiceEnding, EventIdPlacement, StreamEventWriter,
};
use izar_text::answer_parser;
use serde_json::Value;

use super::stores::search;
use super::{CompletionKind, OpenAiUsageOut, error, finish_reason, logprobs, system_fingerprint};

/// Space to reserve for an event id and its field name. Enough for most answers, which have one
/// choice.
const SSE_EVENT_ID_RESERVED_BYTES: usize = 128;

/// The JSON that follows the text of a chat's event.
const CHAT_DELTA_SUFFIX: &str = r#""},"logprobs":null,"finish_reason":null}"#;
/// The JSON that follows the name of a tool, or its arguments.
const TOOL_CALL_DELTA_SUFFIX: &str = r#""}}]},"logprobs":null,"finish_reason":null}"#;

/// The id of an answer.
pub fn completion_id(kind: CompletionKind, metadata: &AnswerMetadata) -> String {
    let prefix = match kind {
        CompletionKind::Chat => "chatcmpl",
        CompletionKind::Completion => "cmpl",
    };
    format!("{prefix}-{:032x}", metadata.turn.0)
}

/// Writes the events of one answer.
#[derive(Debug)]
pub struct OpenAiChunkWriter {
    kind: CompletionKind,
    turn: TurnId,
    /// From `data: ` to the opening bracket of `choices`.
    chunk_prefix: String,
    /// From the closing bracket of `choices` to the end of the event.
    chunk_suffix: &'static str,
    include_usage: bool,
    event_ids: EventIdPlacement,
    /// The passages that the model was given. The first event has them.
    sources: Option<Value>,
}

impl OpenAiChunkWriter {
    pub fn new(kind: CompletionKind, metadata: &AnswerMetadata) -> Self {
        let object = match kind {
            CompletionKind::Chat => "chat.completion.chunk",
            CompletionKind::Completion => "text_completion",
        };
        let mut prefix = String::with_capacity(160);
        let id = completion_id(kind, metadata);
        let model = Value::from(metadata.model.as_str());
        let _ = write!(
            prefix,
            r#"data: {{"id":"{id}","object":"{object}","created":{},"model":{model},"choices":["#,
            metadata.created
        );
        let chunk_suffix = if metadata.include_usage {
            ",\"usage\":null}\n\n"
        } else {
            "}\n\n"
        };
        Self {
            kind,
            turn: metadata.turn,
            chunk_prefix: prefix,
            chunk_suffix,
            include_usage: metadata.include_usage,
            event_ids: metadata.event_ids,
            sources: metadata
                .passages
                .as_ref()
                .map(|passages| search::numbered_sources(&passages.sources)),
        }
    }

    /// Writes an event of one choice. `before` and `after` are the JSON around `text`, which is
    /// escaped here.
    fn write_chunk(
        &self,
        choice: u32,
        cursor: Option<&StreamCursor>,
        out: &mut BytesMut,
        before: &str,
        text: &str,
        after: &str,
    ) {
        self.write_chunk_without_suffix(choice, cursor, out, before, text, after);
        out.put_slice(self.chunk_suffix.as_bytes());
    }

    fn write_chunk_without_suffix(
        &self,
        choice: u32,
        cursor: Option<&StreamCursor>,
        out: &mut BytesMut,
        before: &str,
        text: &str,
        after: &str,
    ) {
        out.reserve(
            self.chunk_prefix.len()
                + before.len()
                + text.len()
                + after.len()
                + self.chunk_suffix.len()
                + SSE_EVENT_ID_RESERVED_BYTES,
        );
        if let (Some(cursor), EventIdPlacement::Line | EventIdPlacement::Both) =
            (cursor, self.event_ids)
        {
            out.put_slice(b"id: ");
            cursor.write_event_id(out);
            out.put_slice(b"\n");
        }
        out.put_slice(self.chunk_prefix.as_bytes());
        let _ = write!(out, r#"{{"index":{choice},"#);
        out.put_slice(before.as_bytes());
        write_json_escaped(text, out);
        out.put_slice(after.as_bytes());
        out.put_slice(b"]");
        if let (Some(cursor), EventIdPlacement::Field | EventIdPlacement::Both) =
            (cursor, self.event_ids)
        {
            out.put_slice(b",\"event_id\":\"");
            cursor.write_event_id(out);
            out.put_slice(b"\"");
        }
    }
}

impl StreamEventWriter for OpenAiChunkWriter {
    /// In chats, the first event of each choice has the role. Completions have no such event.
    fn begin_choice(&mut self, choice: u32, out: &mut BytesMut) {
        if self.kind == CompletionKind::Chat {
            let before = r#""delta":{"role":"assistant","content":""#;
            self.write_chunk_without_suffix(choice, None, out, before, "", CHAT_DELTA_SUFFIX);
            if let Some(sources) = self.sources.take() {
                let _ = write!(out, r#","sources":{sources}"#);
            }
            out.put_slice(self.chunk_suffix.as_bytes());
        }
    }

    fn write_piece(
        &mut self,
        choice: u32,
        cursor: Option<&StreamCursor>,
        piece: StreamEventContent<'_>,
        out: &mut BytesMut,
    ) {
        let mut call_prefix = String::new();
        let (before, after) = match (self.kind, piece.kind) {
            (CompletionKind::Completion, _) => {
                (r#""text":""#, r#"","logprobs":null,"finish_reason":null}"#)
            }
            (CompletionKind::Chat, answer_parser::AnswerPartKind::Text) => {
                (r#""delta":{"content":""#, CHAT_DELTA_SUFFIX)
            }
            (CompletionKind::Chat, answer_parser::AnswerPartKind::Reasoning) => {
                (r#""delta":{"reasoning_content":""#, CHAT_DELTA_SUFFIX)
            }
            (CompletionKind::Chat, answer_parser::AnswerPartKind::Call(index)) => {
                let call_id = output::tool_call_id(self.turn, choice, index);
                let _ = write!(
                    call_prefix,
                    r#""delta":{{"tool_calls":[{{"index":{index},"id":"{call_id}","type":"function","function":{{"arguments":"","name":""#
                );
                (&*call_prefix, TOOL_CALL_DELTA_SUFFIX)
            }
            (CompletionKind::Chat, answer_parser::AnswerPartKind::Arguments(index)) => {
                let _ = write!(
                    call_prefix,
                    r#""delta":{{"tool_calls":[{{"index":{index},"function":{{"arguments":""#
                );
                (&*call_prefix, TOOL_CALL_DELTA_SUFFIX)
            }
        };
        if piece.scored_tokens.is_empty() {
            return self.write_chunk(choice, cursor, out, before, piece.text, after);
        }
        let logprobs = logprobs::to_json(self.kind, piece.scored_tokens).to_string();
        self.write_chunk(
            choice,
            cursor,
            out,
            before,
            piece.text,
            &after.replacen("null", &logprobs, 1),
        );
    }

    fn end_choice(
        &mut self,
        choice: u32,
        cursor: Option<&StreamCursor>,
        ending: &ChoiceEnding,
        out: &mut BytesMut,
    ) {
        let before = match self.kind {
            CompletionKind::Chat => r#""delta":{},"logprobs":null,"finish_reason":""#,
            CompletionKind::Completion => r#""text":"","logprobs":null,"finish_reason":""#,
        };
        let reason = finish_reason(ending);
        self.write_chunk_without_suffix(choice, cursor, out, before, reason, r#""}"#);
        if let Some(numerics) = cursor.and_then(|cursor| cursor.numerics) {
            let _ = write!(
                out,
                r#","system_fingerprint":"{}""#,
                system_fingerprint(numerics)
            );
        }
        out.put_slice(self.chunk_suffix.as_bytes());
    }

    fn finish(&mut self, usage: TokenUsage, out: &mut BytesMut) {
        if self.include_usage {
            out.put_slice(self.chunk_prefix.as_bytes());
            let usage =
                serde_json::to_string(&OpenAiUsageOut::from(usage)).expect("numbers are JSON");
            out.put_slice(b"],\"usage\":");
            out.put_slice(usage.as_bytes());
            out.put_slice(b"}\n\n");
        }
        out.put_slice(b"data: [DONE]\n\n");
    }

    fn fail(&mut self, error: &Error, out: &mut BytesMut) {
        out.put_slice(b"data: ");
        out.put_slice(&error::to_json(error));
        out.put_slice(b"\n\n");
    }

    /// Comments break widespread clients. Some take the blank line after a comment for an event
    /// without data (`openai` for Python once it has seen an id, older versions for Go always).
    /// Others read a comment without a blank line and the next event as one block, and skip both
    /// (Dify). A chunk without text is safe for all of them. A client that asks for `id:` lines
    /// parses the format properly: it gets a comment, without the blank line.
    fn keep_alive(&mut self, choice: u32, out: &mut BytesMut) {
        match self.event_ids {
            EventIdPlacement::Field => self.write_piece(
                choice,
                None,
                StreamEventContent {
                    kind: answer_parser::AnswerPartKind::Text,
                    text: "",
                    scored_tokens: &[],
                },
                out,
            ),
            EventIdPlacement::Line | EventIdPlacement::Both => out.put_slice(b": keep-alive\n"),
        }
    }
}

/// Appends a text as the inside of a JSON string.
fn write_json_escaped(text: &str, out: &mut BytesMut) {
    let bytes = text.as_bytes();
    // Characters that need no escape are copied in runs. The current run begins here.
    let mut run_start = 0;
    for (i, &byte) in bytes.iter().enumerate() {
        if byte >= 0x20 && byte != b'"' && byte != b'\\' {
            continue;
        }
        out.put_slice(&bytes[run_start..i]);
        run_start = i + 1;
        match byte {
            b'"' => out.put_slice(b"\\\""),
            b'\\' => out.put_slice(b"\\\\"),
            b'\n' => out.put_slice(b"\\n"),
            b'\r' => out.put_slice(b"\\r"),
            b'\t' => out.put_slice(b"\\t"),
            0x08 => out.put_slice(b"\\b"),
            0x0c => out.put_slice(b"\\f"),
            control => {
                let hex = b"0123456789abcdef";
                out.put_slice(b"\\u00");
                out.put_slice(&[
                    hex[usize::from(control >> 4)],
                    hex[usize::from(control & 15)],
                ]);
            }
        }
    }
    out.put_slice(&bytes[run_start..]);
}

#[cfg(test)]
mod tests {
    use izar_common::chat::FinishReason;
    use izar_common::id::{DeploymentId, TurnId};
    use izar_inference::generation::TokenWithLogprobs;
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    const ID: &str = "000000000000000000000000000000ab-0000000000000002-0000000000000003-4";

    fn events(kind: CompletionKind, include_usage: bool) -> OpenAiChunkWriter {
        events_with(kind, include_usage, EventIdPlacement::Field)
    }

    fn events_with(
        kind: CompletionKind,
        include_usage: bool,
        ids: EventIdPlacement,
    ) -> OpenAiChunkWriter {
        let metadata = AnswerMetadata {
            turn: TurnId(0xab),
            created: 17,
            model: DeploymentId::new("m").unwrap(),
            prompt_tokens: 3,
            include_usage,
            event_ids: ids,
            ..AnswerMetadata::example()
        };
        OpenAiChunkWriter::new(kind, &metadata)
    }

    fn id() -> StreamCursor {
        ID.parse().unwrap()
    }

    fn piece(text: &str) -> StreamEventContent<'_> {
        StreamEventContent {
            kind: answer_parser::AnswerPartKind::Text,
            text,
            scored_tokens: &[],
        }
    }

    /// The JSON of each event that `write` wrote.
    fn written(write: impl FnOnce(&mut BytesMut)) -> Vec<Value> {
        let mut out = BytesMut::new();
        write(&mut out);
        let text = String::from_utf8(out.to_vec()).unwrap();
        let events = text.strip_suffix("\n\n").unwrap().split("\n\n");
        let data = events.map(|event| event.strip_prefix("data: ").unwrap());
        data.map(|data| {
            if data == "[DONE]" {
                json!(data)
            } else {
                serde_json::from_str(data).unwrap()
            }
        })
        .collect()
    }

    fn chunk(choices: Value) -> Value {
        let id = format!("chatcmpl-{:032x}", 0xab);
        json!({"id": id, "object": "chat.completion.chunk", "created": 17, "model": "m", "choices": choices})
    }

    /// A chunk from which a client can resume.
    fn chunk_with_id(choices: Value) -> Value {
        let mut chunk = chunk(choices);
        chunk["event_id"] = json!(ID);
        chunk
    }

    #[test]
    fn a_chat_begins_with_the_role_and_ends_with_done() {
        let mut events = events(CompletionKind::Chat, false);
        let usage = TokenUsage {
            prompt_tokens: 2,
            cached_tokens: 0,
            completion_tokens: 3,
            ..TokenUsage::default()
        };
        let written = written(|out| {
            events.begin_choice(0, out);
            events.write_piece(0, Some(&id()), piece("hi"), out);
            events.end_choice(0, Some(&id()), &FinishReason::Stop.into(), out);
            events.finish(usage, out);
        });
        let choice = |delta: Value, finish: Value| json!([{"index": 0, "delta": delta, "logprobs": null, "finish_reason": finish}]);
        let mut last = chunk_with_id(choice(json!({}), json!("stop")));
        last["system_fingerprint"] = json!("fp_0000000000000003");
        let expected = [
            chunk(choice(
                json!({"role": "assistant", "content": ""}),
                Value::Null,
            )),
            chunk_with_id(choice(json!({"content": "hi"}), Value::Null)),
            last,
            json!("[DONE]"),
        ];
        assert_eq!(written, expected);
    }

    #[test]
    fn usage_comes_last_in_an_event_without_choices_and_is_null_before() {
        let mut events = events(CompletionKind::Chat, true);
        let usage = TokenUsage {
            prompt_tokens: 2,
            cached_tokens: 0,
            completion_tokens: 3,
            ..TokenUsage::default()
        };
        let written = written(|out| {
            events.write_piece(0, Some(&id()), piece("hi"), out);
            events.end_choice(0, Some(&id()), &FinishReason::Length.into(), out);
            events.finish(usage, out);
        });
        assert_eq!(written[0]["usage"], Value::Null);
        assert!(written[0].as_object().unwrap().contains_key("usage"));
        assert_eq!(written[1]["choices"][0]["finish_reason"], "length");
        let mut expected = chunk(json!([]));
        expected["usage"] = json!({"prompt_tokens": 2, "prompt_tokens_details": {"cached_tokens": 0}, "completion_tokens": 3,
            "completion_tokens_details": {"reasoning_tokens": 0},
            "total_tokens": 5, "prompt_cache_hit_tokens": 0, "prompt_cache_miss_tokens": 2});
        assert_eq!(written[2..], [expected, json!("[DONE]")]);
    }

    #[test]
    fn a_completion_has_text_and_no_role() {
        let mut events = events(CompletionKind::Completion, false);
        let mut none = BytesMut::new();
        events.begin_choice(0, &mut none);
        assert!(none.is_empty());
        let written = written(|out| events.write_piece(0, Some(&id()), piece("hi"), out));
        assert_eq!(written[0]["object"], "text_completion");
        assert_eq!(
            written[0]["choices"],
            json!([{"index": 0, "text": "hi", "logprobs": null, "finish_reason": null}])
        );
        assert!(written[0]["id"].as_str().unwrap().starts_with("cmpl-"));
    }

    #[test]
    fn every_event_has_the_index_of_its_choice_and_the_requested_log_probabilities() {
        let scored = [TokenWithLogprobs {
            token: b"null".to_vec(),
            logprob: Some(-0.5),
            top_logprobs: Vec::new(),
            char_offset: 0,
        }];
        for (kind, place) in [
            (CompletionKind::Chat, "/choices/0/logprobs/content/0/token"),
            (CompletionKind::Completion, "/choices/0/logprobs/tokens/0"),
        ] {
            let mut events = events(kind, false);
            let written = written(|out| {
                events.write_piece(
                    7,
                    Some(&id()),
                    StreamEventContent {
                        kind: answer_parser::AnswerPartKind::Text,
                        text: "null",
                        scored_tokens: &scored,
                    },
                    out,
                );
                events.end_choice(7, Some(&id()), &FinishReason::Stop.into(), out);
            });
            assert_eq!(written[0].pointer(place).unwrap(), "null", "{written:?}");
            assert!(
                written
                    .iter()
                    .all(|event| event["choices"][0]["index"] == 7),
                "{written:?}"
            );
            assert_eq!(written[1]["choices"][0]["logprobs"], Value::Null);
        }
    }

    #[test]
    fn a_failed_answer_ends_with_an_error_event() {
        let written =
            written(|out| events(CompletionKind::Chat, false).fail(&Error::ShuttingDown, out));
        assert_eq!(written[0]["error"]["code"], "stopping");
    }

    #[test]
    fn an_event_id_is_where_the_client_expects_it() {
        let event = |ids| {
            let mut out = BytesMut::new();
            events_with(CompletionKind::Chat, true, ids).write_piece(
                0,
                Some(&id()),
                piece("hi"),
                &mut out,
            );
            String::from_utf8(out.to_vec()).unwrap()
        };
        let line = format!("id: {ID}\ndata: {{");
        let field = format!(r#"}}],"event_id":"{ID}","usage":null}}"#);
        let plain = event(EventIdPlacement::Field);
        let lines = event(EventIdPlacement::Line);
        let both = event(EventIdPlacement::Both);
        assert!(
            plain.starts_with("data: {") && plain.contains(&field),
            "{plain}"
        );
        assert!(
            lines.starts_with(&line) && !lines.contains("event_id"),
            "{lines}"
        );
        assert!(both.starts_with(&line) && both.contains(&field), "{both}");
    }

    #[test]
    fn by_default_a_stream_has_only_data_lines_with_json() {
        for (kind, place) in [
            (CompletionKind::Chat, "/choices/0/delta/content"),
            (CompletionKind::Completion, "/choices/0/text"),
        ] {
            let mut events = events(kind, true);
            let written = written(|out| {
                events.begin_choice(0, out);
                events.keep_alive(1, out);
                events.write_piece(0, Some(&id()), piece("hi"), out);
            });
            let alive = &written[written.len() - 2];
            assert_eq!(
                (alive.pointer(place), &alive["choices"][0]["index"]),
                (Some(&json!("")), &json!(1))
            );
            assert!(
                alive.get("event_id").is_none(),
                "a client cannot resume from a keep-alive: {alive}"
            );
        }
        let mut out = BytesMut::new();
        events_with(CompletionKind::Chat, false, EventIdPlacement::Line).keep_alive(0, &mut out);
        assert_eq!(
            out, ": keep-alive\n",
            "some clients would take a blank line after an id for an event without data"
        );
    }

    fn check_escape(text: &str) {
        let mut out = BytesMut::new();
        write_json_escaped(text, &mut out);
        assert_eq!(
            format!("\"{}\"", std::str::from_utf8(&out).unwrap()),
            serde_json::to_string(text).unwrap()
        );
    }

    #[test]
    fn special_characters_are_escaped_as_serde_does() {
        for text in [
            "",
            "\"",
            "\\",
            "a\"b\\c",
            "\n\r\t\u{8}\u{c}",
            "\0\u{1f}\u{7f}",
            "é\u{2028}😀\u{fffd}",
            "</script>",
        ] {
            check_escape(text);
        }
    }

    proptest! {
        #[test]
        fn any_text_is_escaped_as_serde_does(text in any::<String>()) {
            check_escape(&text);
        }
    }
}
