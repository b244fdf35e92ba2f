//! Parses a provider's stream of server-sent events (SSE). Pure.
//!
//! Providers split and interleave tool calls in different ways, so calls are collected, and passed on whole at
//! the end. An answer is complete only if the provider has said why it ended.
//!
//! The answer of a provider that is asked without streaming counts as a stream of one event.

use std::mem::take;

use izar_common::chat::TokenUsage;
use izar_http::events::EventParser;
use izar_text::answer_parser::AnswerPartKind;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::estimate::TokenEstimate;

/// An answer may have this many bytes for each token of its limit. The longest tokens have about as many.
pub const MAX_ANSWER_BYTES_PER_TOKEN: usize = 128;
/// The largest event. Some gateways send a whole answer as one event.
const MAX_EVENT_BYTES: usize = 4 << 20;
/// The most tool calls of an answer.
const MAX_TOOL_CALLS: usize = 128;
/// Parts of a `finish_reason` that mean that the answer is not whole.
const FAILED_FINISH_REASONS: [&str; 6] =
    ["error", "abort", "cancel", "fail", "timeout", "interrupt"];

/// What an event adds to the answer.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AnswerUpdate {
    pub pieces: Vec<(AnswerPartKind, String)>,
    /// How much the answer has grown, including the calls that are not passed on yet.
    pub bytes: usize,
    /// Set in the last update.
    pub finish_reason: Option<ProviderFinishReason>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProviderFinishReason {
    Stop,
    Length,
    /// By the provider's own content filter.
    Filtered,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("cut its stream before the answer was complete")]
    Truncated,
    #[error("sent something other than a chat's stream of events")]
    Unreadable,
    #[error("sent something other than a chat completion")]
    NoCompletion,
    #[error("ended its stream with an error")]
    ProviderFailed,
    #[error("broke the answer off, because it is overloaded")]
    Overloaded,
    #[error("sent a tool call without a name")]
    MalformedToolCall,
    #[error("called a strict or forced tool with arguments that are no JSON object")]
    BrokenArguments,
    #[error("called a tool with empty arguments, which does not conform to the tool's schema")]
    EmptyArguments,
    #[error("called a tool that the request does not offer")]
    UnknownTool,
    #[error("did not call the tool that `tool_choice` demands")]
    MissingToolCall,
    #[error("sent an answer that does not conform to its schema")]
    SchemaViolation,
    #[error("miscopied a placeholder, so its value cannot be put back")]
    DamagedPlaceholder,
    #[error("sent a much longer answer than was asked for")]
    TooLarge,
}

impl Error {
    /// Whether the answer has arrived whole, and the model has written something that the client must not get.
    pub fn is_model_mistake(self) -> bool {
        matches!(
            self,
            Self::BrokenArguments
                | Self::EmptyArguments
                | Self::UnknownTool
                | Self::MissingToolCall
                | Self::SchemaViolation
                | Self::DamagedPlaceholder
        )
    }
}

/// Whether the arguments of a call are a JSON object.
pub fn is_json_object(arguments: &str) -> bool {
    arguments.trim_start().starts_with('{') && serde_json::from_str::<IgnoredAny>(arguments).is_ok()
}

/// Takes the bytes of a stream in any pieces, and returns updates.
#[derive(Default)]
pub struct ChatStreamParser {
    /// The bytes so far, if they are one chat completion, and not events.
    whole_answer: Option<Vec<u8>>,
    events: EventParser<MAX_EVENT_BYTES>,
    /// The first byte of the stream that is no white space.
    first_byte: Option<u8>,
    is_closed: bool,
    calls: Vec<PartialToolCall>,
    finish_reason: Option<ProviderFinishReason>,
    /// What the provider has counted so far. A zero means that it has not said.
    pub reported_usage: TokenUsage,
    /// The tokens of the answer that have arrived since the last usage report.
    unreported_tokens: TokenEstimate,
    /// The event behind [`Error::ProviderFailed`]. It can quote the prompt.
    pub error_body: Vec<u8>,
}

#[derive(Default)]
struct PartialToolCall {
    index: Option<u32>,
    id: Option<String>,
    name: String,
    arguments: String,
}

#[derive(Deserialize)]
struct ChatCompletionChunk {
    choices: Option<Vec<ChunkChoice>>,
    usage: Option<Value>,
    x_groq: Option<Value>,
    error: Option<IgnoredAny>,
    /// Some errors are not wrapped.
    code: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct ChunkChoice {
    delta: Option<ChoiceDelta>,
    finish_reason: Option<String>,
    usage: Option<Value>,
}

#[derive(Default, Deserialize)]
struct ChoiceDelta {
    content: Option<String>,
    refusal: Option<String>,
    reasoning_content: Option<String>,
    reasoning: Option<String>,
    tool_calls: Option<Vec<ToolCallDelta>>,
    usage: Option<Value>,
}

#[derive(Deserialize)]
struct ToolCallDelta {
    index: Option<u32>,
    id: Option<String>,
    function: Option<FunctionCallDelta>,
}

#[derive(Default, Deserialize)]
struct FunctionCallDelta {
    name: Option<String>,
    arguments: Option<String>,
}

impl ChatStreamParser {
    /// A parser for an answer that was asked for without streaming. It returns one update, after [`Self::close`].
    pub fn for_whole_answer() -> Self {
        Self {
            whole_answer: Some(Vec::new()),
            ..Self::default()
        }
    }

    pub fn push(&mut self, bytes: &[u8]) {
        self.first_byte = self
            .first_byte
            .or(bytes.trim_ascii_start().first().copied());
        match &mut self.whole_answer {
            Some(body) => body.extend_from_slice(bytes),
            None => self.events.push(bytes),
        }
    }

    /// Notes that no more bytes will come. From then on, [`Self::next_update`] never returns `None`.
    pub fn close(&mut self) {
        self.is_closed = true;
    }

    /// Whether the answer is whole, so that at most its usage is missing.
    pub fn has_ended(&self) -> bool {
        self.finish_reason.is_some()
    }

    /// What the answer has used so far, and how many of these tokens are estimates.
    pub fn usage(&self, prompt: TokenEstimate) -> (TokenUsage, u32) {
        let mut usage = self.reported_usage;
        let mut estimated = self.unreported_tokens.tokens();
        usage.completion_tokens = usage.completion_tokens.saturating_add(estimated);
        if usage.prompt_tokens == 0 {
            usage.prompt_tokens = prompt.tokens();
            estimated = estimated.saturating_add(usage.prompt_tokens);
        }
        (usage, estimated)
    }

    /// Returns the next update, or `None` if that needs more bytes.
    pub fn next_update(&mut self) -> Result<Option<AnswerUpdate>, Error> {
        if let Some(body) = &self.whole_answer {
            if body.len() > MAX_EVENT_BYTES {
                return Err(Error::TooLarge);
            }
            return self.is_closed.then(|| self.parse_completion()).transpose();
        }
        // A service that ignores `stream` sends JSON or a page.
        if matches!(self.first_byte, Some(b'{' | b'<')) {
            return Err(Error::Unreadable);
        }
        while let Some(data) = self.events.next_data().map_err(|_| Error::TooLarge)? {
            let update = match data.as_bytes().trim_ascii() {
                b"" => continue,
                b"[DONE]" => return self.finish().map(Some),
                json => self.parse_event(json)?,
            };
            if update.bytes > 0 {
                return Ok(Some(update));
            }
        }
        self.is_closed.then(|| self.finish()).transpose()
    }

    fn parse_completion(&mut self) -> Result<AnswerUpdate, Error> {
        let body = self.whole_answer.take().unwrap_or_default();
        let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&body);
        let mut completion: Value = match serde_json::from_slice(body) {
            Ok(completion) => completion,
            Err(error) if error.is_eof() => return Err(Error::Truncated),
            Err(_) => return Err(Error::NoCompletion),
        };
        if let Some(Value::Object(choice)) = completion.pointer_mut("/choices/0")
            && let Some(Value::Object(mut message)) = choice.remove("message")
        {
            // Only their places tell these calls apart.
            if let Some(Value::Array(calls)) = message.get_mut("tool_calls") {
                let calls = calls.iter_mut().filter_map(Value::as_object_mut);
                for (index, call) in calls.enumerate() {
                    call.insert("index".to_owned(), json!(index));
                }
            }
            choice.insert("delta".to_owned(), Value::Object(message));
            // The JSON is complete, so the answer is too, even if it names no reason.
            self.finish_reason = Some(ProviderFinishReason::Stop);
        }

        let mut update = match self.parse_event(completion.to_string().as_bytes()) {
            Err(Error::Unreadable) => return Err(Error::NoCompletion),
            Ok(_) if !self.has_ended() => return Err(Error::NoCompletion),
            update => update?,
        };
        let end = self.finish()?;
        update.pieces.extend(end.pieces);
        update.finish_reason = end.finish_reason;
        Ok(update)
    }

    fn parse_event(&mut self, json: &[u8]) -> Result<AnswerUpdate, Error> {
        let event: ChatCompletionChunk =
            serde_json::from_slice(json).map_err(|_| Error::Unreadable)?;
        let mut choice = event.choices.into_iter().flatten().next();
        let is_error = event.error.is_some()
            || (event.code.is_some() && choice.is_none() && event.usage.is_none());
        let usage_reports = [
            choice
                .as_mut()
                .and_then(|one| one.delta.as_mut()?.usage.take()),
            choice.as_mut().and_then(|one| one.usage.take()),
            event.x_groq.and_then(|more| more.get("usage").cloned()),
            event.usage,
        ];
        let update = if is_error {
            self.error_body = json.to_vec();
            Err(Error::ProviderFailed)
        } else {
            choice.map_or_else(
                || Ok(AnswerUpdate::default()),
                |choice| self.apply_choice(choice),
            )
        };
        // A report includes the text of its own event.
        usage_reports
            .iter()
            .flatten()
            .for_each(|report| self.record_usage(report));
        update
    }

    /// Takes the numbers that make sense. A report in another shape is no reason to fail the answer.
    fn record_usage(&mut self, report: &Value) {
        let count = |paths: &[&str]| {
            let mut values = paths
                .iter()
                .filter_map(|path| report.pointer(path)?.as_u64());
            let tokens = values.find(|tokens| *tokens > 0)?;
            Some(u32::try_from(tokens).unwrap_or(u32::MAX))
        };
        let usage = &mut self.reported_usage;
        if let Some(tokens) = count(&["/prompt_tokens", "/input_tokens"]) {
            usage.prompt_tokens = tokens;
        }
        if let Some(tokens) = count(&["/completion_tokens", "/output_tokens"]) {
            usage.completion_tokens = tokens;
            self.unreported_tokens = TokenEstimate::default();
        }
        let cached = [
            "/prompt_tokens_details/cached_tokens",
            "/prompt_cache_hit_tokens",
            "/cached_tokens",
        ];
        if let Some(tokens) = count(&cached) {
            usage.cached_tokens = tokens;
        }
        if let Some(tokens) = count(&["/completion_tokens_details/reasoning_tokens"]) {
            usage.reasoning_tokens = tokens;
        }
    }

    fn apply_choice(&mut self, choice: ChunkChoice) -> Result<AnswerUpdate, Error> {
        let mut update = AnswerUpdate::default();
        let delta = choice.delta.unwrap_or_default();
        let texts = [
            (
                AnswerPartKind::Reasoning,
                non_empty(delta.reasoning_content).or(delta.reasoning),
            ),
            (
                AnswerPartKind::Text,
                non_empty(delta.content).or(delta.refusal),
            ),
        ];
        for (kind, text) in texts {
            if let Some(text) = non_empty(text) {
                update.bytes += text.len();
                self.unreported_tokens.add_text(&text);
                update.pieces.push((kind, text));
            }
        }
        for part in delta.tool_calls.into_iter().flatten() {
            update.bytes += self.add_to_call(part)?;
        }
        if let Some(reason) = non_empty(choice.finish_reason) {
            self.finish_reason = Some(match reason.to_ascii_lowercase().as_str() {
                "tool_calls" if self.calls.is_empty() => return Err(Error::MalformedToolCall),
                "length" | "max_tokens" | "model_length" | "model_context_window_exceeded" => {
                    ProviderFinishReason::Length
                }
                "content_filter" | "sensitive" | "safety" => ProviderFinishReason::Filtered,
                "insufficient_system_resource" => return Err(Error::Overloaded),
                other
                    if FAILED_FINISH_REASONS
                        .iter()
                        .any(|word| other.contains(word)) =>
                {
                    return Err(Error::ProviderFailed);
                }
                // Servers have many names for an ordinary end.
                _ => ProviderFinishReason::Stop,
            });
        }
        Ok(update)
    }

    /// Returns how many bytes were added. Some providers tell calls apart only by their ids.
    fn add_to_call(&mut self, delta: ToolCallDelta) -> Result<usize, Error> {
        let FunctionCallDelta { name, arguments } = delta.function.unwrap_or_default();
        let name = name.unwrap_or_default();
        let arguments = arguments.unwrap_or_default();
        let index = delta.index;
        let id = non_empty(delta.id).filter(|_| !name.is_empty());
        let mut bytes = arguments.len();

        let is_same = |call: &PartialToolCall| {
            call.index == index && (id.is_none() || call.id.is_none() || call.id == id)
        };
        let at = self
            .calls
            .iter()
            .rposition(is_same)
            .unwrap_or(self.calls.len());
        if at == MAX_TOOL_CALLS {
            return Err(Error::TooLarge);
        }
        if at == self.calls.len() {
            bytes += id.as_ref().map_or(0, String::len);
            self.calls.push(PartialToolCall {
                index,
                id,
                ..PartialToolCall::default()
            });
        }
        let call = &mut self.calls[at];
        // Some repeat the name with each part.
        if call.name != name {
            bytes += name.len();
            call.name += &name;
            self.unreported_tokens.add_text(&name);
        }
        call.arguments += &arguments;
        self.unreported_tokens.add_text(&arguments);
        Ok(bytes)
    }

    fn finish(&mut self) -> Result<AnswerUpdate, Error> {
        let end = self.finish_reason.ok_or(Error::Truncated)?;
        let mut pieces = Vec::new();
        for (index, call) in (0..).zip(take(&mut self.calls)) {
            let has_no_arguments =
                call.arguments.trim().is_empty() && end == ProviderFinishReason::Stop;
            let arguments = if has_no_arguments {
                "{}".into()
            } else {
                call.arguments
            };
            if call.name.is_empty() {
                return Err(Error::MalformedToolCall);
            }
            pieces.extend([
                (AnswerPartKind::Call(index), call.name),
                (AnswerPartKind::Arguments(index), arguments),
            ]);
        }
        Ok(AnswerUpdate {
            pieces,
            bytes: 0,
            finish_reason: Some(end),
        })
    }
}

fn non_empty(text: Option<String>) -> Option<String> {
    text.filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn read(stream: &[u8], step: usize) -> Result<Vec<(AnswerPartKind, String)>, Error> {
        read_with(ChatStreamParser::default(), stream, step)
    }

    fn read_whole(body: &[u8], step: usize) -> Result<Vec<(AnswerPartKind, String)>, Error> {
        read_with(ChatStreamParser::for_whole_answer(), body, step)
    }

    fn read_with(
        mut parser: ChatStreamParser,
        stream: &[u8],
        step: usize,
    ) -> Result<Vec<(AnswerPartKind, String)>, Error> {
        let mut chunks = stream.chunks(step);
        let mut pieces = Vec::new();
        loop {
            match parser.next_update()? {
                Some(update) if update.finish_reason.is_some() => {
                    return Ok([pieces, update.pieces].concat());
                }
                Some(update) => pieces.extend(update.pieces),
                None => match chunks.next() {
                    Some(chunk) => parser.push(chunk),
                    None => parser.close(),
                },
            }
        }
    }

    /// Ends with the empty line that completes the answer.
    fn stream(deltas: impl IntoIterator<Item = Value>, newline: &str) -> String {
        let mut text = String::new();
        for delta in deltas {
            text += &format!(
                ": keep-alive\n\ndata: {}\n\n",
                json!({"choices": [{"delta": delta}]})
            );
        }
        text.replace('\n', newline) + "data:{\"choices\":[{\"finish_reason\":\"stop\"}]}\n\n"
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn any_pieces_give_the_same_answer_and_any_cut_is_noticed(
            texts in prop::collection::vec("(?s).{1,9}", 0..6),
            newline in "\n|\r|\r\n",
            step in 1..60_usize,
            cut: prop::sample::Index,
        ) {
            let bytes = stream(texts.iter().map(|text| json!({"content": text})), &newline).into_bytes();
            let expected: Vec<_> = texts.into_iter().map(|text| (AnswerPartKind::Text, text)).collect();
            prop_assert_eq!(read(&bytes, step), Ok(expected));
            prop_assert_eq!(read(&bytes[..cut.index(bytes.len())], step), Err(Error::Truncated));
        }

        #[test]
        fn other_bytes_are_no_answer(bytes: Vec<u8>, step in 1..9_usize) {
            prop_assert!(read(&bytes, step).is_err());
            prop_assert!(read_whole(&bytes, step).is_err());
        }

        #[test]
        fn a_whole_answer_has_all_its_parts_and_any_cut_is_noticed(
            text in "(?s).{1,9}",
            step in 1..60_usize,
            cut: prop::sample::Index,
        ) {
            let call = json!({"type": "function", "function": {"name": "get", "arguments": "{}"}});
            let message = json!({"reasoning_content": "Hm.", "content": text, "tool_calls": [call, call]});
            let completion = json!({"choices": [{"message": message, "finish_reason": "tool_calls"}]});
            let bytes = format!("\n\n{completion:#}").into_bytes();
            let mut expected = vec![(AnswerPartKind::Reasoning, "Hm.".to_owned()), (AnswerPartKind::Text, text)];
            for index in 0..2 {
                expected.push((AnswerPartKind::Call(index), "get".to_owned()));
                expected.push((AnswerPartKind::Arguments(index), "{}".to_owned()));
            }
            prop_assert_eq!(read_whole(&bytes, step), Ok(expected));
            prop_assert_eq!(read_whole(&bytes[..cut.index(bytes.len())], step), Err(Error::Truncated));
        }
    }

    #[test]
    fn calls_come_whole_however_they_were_split() {
        let part = |index: Option<u32>, id: &str, name: &str, arguments: &str| json!({"tool_calls": [{"index": index, "id": id, "function": {"name": name, "arguments": arguments}}]});
        let first = Some(0);
        let second = Some(1);
        let expected = [
            (AnswerPartKind::Call(0), "get"),
            (AnswerPartKind::Arguments(0), "{ }"),
            (AnswerPartKind::Call(1), "put"),
            (AnswerPartKind::Arguments(1), "{}"),
        ];
        for parts in [
            [
                part(first, "a", "get", "{"),
                part(second, "b", "put", ""),
                part(first, "", "", " }"),
            ],
            [
                part(first, "a", "g", ""),
                part(first, "", "et", "{ }"),
                part(second, "b", "put", "{}"),
            ],
            [
                part(first, "a", "get", "{"),
                part(first, "a", "get", " }"),
                part(first, "b", "put", ""),
            ],
            [
                part(None, "a", "get", "{"),
                part(None, "", "", " }"),
                part(None, "b", "put", "{}"),
            ],
        ] {
            let pieces = read(stream(parts, "\n").as_bytes(), 7).unwrap();
            assert_eq!(pieces, expected.map(|(kind, text)| (kind, text.to_owned())));
        }
    }

    #[test]
    fn a_whole_answer_must_be_a_completion_of_limited_size() {
        let endless = " ".repeat(MAX_EVENT_BYTES + 1);
        for (body, error) in [
            ("<html>", Error::NoCompletion),
            (r#"{"choices": []}"#, Error::NoCompletion),
            (r#"{"choices": 1}"#, Error::NoCompletion),
            (r#"{"error": {"message": "No."}}"#, Error::ProviderFailed),
            (endless.as_str(), Error::TooLarge),
        ] {
            assert_eq!(read_whole(body.as_bytes(), 1 << 16), Err(error));
        }
    }

    #[test]
    fn a_stream_must_have_events_of_limited_size() {
        let endless = format!("data: {}", "x".repeat(MAX_EVENT_BYTES + 1));
        for (body, error) in [
            ("\n<html>", Error::Unreadable),
            (r#"{"choices": []}"#, Error::Unreadable),
            ("data: Hello\n\n", Error::Unreadable),
            (endless.as_str(), Error::TooLarge),
        ] {
            assert_eq!(read(body.as_bytes(), 1 << 16), Err(error));
        }
    }
}
