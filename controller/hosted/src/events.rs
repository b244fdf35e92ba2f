//! Reads a provider's stream of events. Pure.
//!
//! Providers split and interleave tool calls in different ways, so calls are collected, and passed on whole at
//! the end. An answer is complete only if the provider has said why it ended.

use std::mem::take;

use izar_common::chat::Usage;
use izar_text::reply::Kind;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::estimate::Estimate;

/// An answer may have this many bytes for each token of its limit. The longest tokens have about as many.
pub const TOKEN_BYTES: usize = 128;
/// The longest line. Some gateways send a whole answer as one event.
const LINE_BYTES: usize = 4 << 20;
/// The most tool calls of an answer.
const CALLS: usize = 128;
/// Parts of a `finish_reason` that mean that the answer is not whole.
const FAILURES: [&str; 6] = ["error", "abort", "cancel", "fail", "timeout", "interrupt"];

/// What an event adds to the answer.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Update {
    pub pieces: Vec<(Kind, String)>,
    /// How much the answer has grown, including the calls that are not passed on yet.
    pub bytes: usize,
    /// Set in the last one.
    pub end: Option<End>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    Stop,
    Length,
    /// By the provider's own content filter.
    Filtered,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("cut its stream before the answer was complete")]
    Cut,
    #[error("sent something other than a chat's stream of events")]
    Unreadable,
    #[error("ended its stream with an error")]
    Reported,
    #[error("broke the answer off, because it is overloaded")]
    Overloaded,
    #[error("sent a tool call without a name, or whose arguments are no JSON object")]
    BrokenCall,
    #[error("called a tool that the request does not offer")]
    UnknownTool,
    #[error("did not call the tool that `tool_choice` demands")]
    NoCall,
    #[error("sent an answer that does not conform to its schema")]
    OffSchema,
    #[error("sent a much longer answer than was asked for")]
    TooLarge,
}

/// Takes bytes in any pieces, and gives updates.
#[derive(Default)]
pub struct Reader {
    buffer: Vec<u8>,
    /// Where the next line begins, and how far its end has been looked for.
    line_at: usize,
    searched: usize,
    is_closed: bool,
    calls: Vec<Call>,
    end: Option<End>,
    /// What the provider has counted so far. A zero means that it has not said.
    reported: Usage,
    /// The part of the answer that has arrived since.
    unreported: Estimate,
    /// The event behind [`Error::Reported`]. It can quote the prompt.
    pub error: Vec<u8>,
}

#[derive(Default)]
struct Call {
    index: Option<u32>,
    id: Option<String>,
    name: String,
    arguments: String,
}

#[derive(Deserialize)]
struct Event {
    choices: Option<Vec<Choice>>,
    usage: Option<Value>,
    x_groq: Option<Value>,
    error: Option<IgnoredAny>,
    /// Some errors are not wrapped.
    code: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Choice {
    delta: Option<Delta>,
    finish_reason: Option<String>,
    usage: Option<Value>,
}

#[derive(Default, Deserialize)]
struct Delta {
    content: Option<String>,
    refusal: Option<String>,
    reasoning_content: Option<String>,
    reasoning: Option<String>,
    tool_calls: Option<Vec<CallDelta>>,
    usage: Option<Value>,
}

#[derive(Deserialize)]
struct CallDelta {
    index: Option<u32>,
    id: Option<String>,
    function: Option<Function>,
}

#[derive(Default, Deserialize)]
struct Function {
    name: Option<String>,
    arguments: Option<String>,
}

impl Reader {
    pub fn push(&mut self, bytes: &[u8]) {
        self.searched -= self.line_at;
        self.buffer.drain(..take(&mut self.line_at));
        self.buffer.extend_from_slice(bytes);
    }

    /// Notes that no more bytes will come. From then on, [`Self::update`] never returns `None`.
    pub fn close(&mut self) {
        self.is_closed = true;
    }

    /// Whether the answer is whole, so that at most its usage is missing.
    pub fn has_ended(&self) -> bool {
        self.end.is_some()
    }

    /// What the answer has used so far, and how many of these tokens are estimates.
    pub fn usage(&self, prompt: Estimate) -> (Usage, u32) {
        let mut usage = self.reported;
        let mut estimated = self.unreported.tokens();
        usage.completion_tokens = usage.completion_tokens.saturating_add(estimated);
        if usage.prompt_tokens == 0 {
            usage.prompt_tokens = prompt.tokens();
            estimated = estimated.saturating_add(usage.prompt_tokens);
        }
        (usage, estimated)
    }

    /// Returns the next update, or `None` if that needs more bytes.
    pub fn update(&mut self) -> Result<Option<Update>, Error> {
        while let Some(line) = self.line()? {
            if let Some(error) = line.strip_prefix(b"error:") {
                self.error = error.to_vec();
                return Err(Error::Reported);
            }
            let Some(data) = line.strip_prefix(b"data:") else {
                let ignored: [&[u8]; 4] = [b":", b"event:", b"id:", b"retry:"];
                if line.is_empty() || ignored.iter().any(|start| line.starts_with(start)) {
                    continue;
                }
                return Err(Error::Unreadable);
            };
            let update = match data.trim_ascii() {
                b"" => continue,
                b"[DONE]" => return self.finish().map(Some),
                json => self.event(json)?,
            };
            if update.bytes > 0 {
                return Ok(Some(update));
            }
        }
        self.is_closed.then(|| self.finish()).transpose()
    }

    fn line(&mut self) -> Result<Option<Vec<u8>>, Error> {
        let mut rest = self.buffer[self.searched..].iter();
        let found = rest.position(|byte| b"\r\n".contains(byte));
        self.searched = found.map_or(self.buffer.len(), |at| self.searched + at + 1);
        let line = &self.buffer[self.line_at..self.searched];
        if line.len() > LINE_BYTES {
            return Err(Error::TooLarge);
        }
        // A service that ignores `stream` sends JSON or a page, perhaps without a line break.
        if found.is_none() && !matches!(line.first(), Some(b'{' | b'<')) {
            return Ok(None);
        }
        self.line_at = self.searched;
        let line = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line);
        Ok(Some(line.trim_ascii().to_vec()))
    }

    fn event(&mut self, json: &[u8]) -> Result<Update, Error> {
        let event: Event = serde_json::from_slice(json).map_err(|_| Error::Unreadable)?;
        let mut choice = event.choices.into_iter().flatten().next();
        let is_error = event.error.is_some()
            || (event.code.is_some() && choice.is_none() && event.usage.is_none());
        let reports = [
            choice
                .as_mut()
                .and_then(|one| one.delta.as_mut()?.usage.take()),
            choice.as_mut().and_then(|one| one.usage.take()),
            event.x_groq.and_then(|more| more.get("usage").cloned()),
            event.usage,
        ];
        let update = if is_error {
            self.error = json.to_vec();
            Err(Error::Reported)
        } else {
            choice.map_or_else(|| Ok(Update::default()), |choice| self.choice(choice))
        };
        // A report includes the text of its own event.
        reports
            .iter()
            .flatten()
            .for_each(|report| self.note_usage(report));
        update
    }

    /// Takes the numbers that make sense. A report in another shape is no reason to fail the answer.
    fn note_usage(&mut self, report: &Value) {
        let count = |paths: &[&str]| {
            let mut given = paths
                .iter()
                .filter_map(|path| report.pointer(path)?.as_u64());
            let tokens = given.find(|tokens| *tokens > 0)?;
            Some(u32::try_from(tokens).unwrap_or(u32::MAX))
        };
        let usage = &mut self.reported;
        if let Some(tokens) = count(&["/prompt_tokens", "/input_tokens"]) {
            usage.prompt_tokens = tokens;
        }
        if let Some(tokens) = count(&["/completion_tokens", "/output_tokens"]) {
            usage.completion_tokens = tokens;
            self.unreported = Estimate::default();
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

    fn choice(&mut self, choice: Choice) -> Result<Update, Error> {
        let mut update = Update::default();
        let delta = choice.delta.unwrap_or_default();
        let texts = [
            (
                Kind::Reasoning,
                given(delta.reasoning_content).or(delta.reasoning),
            ),
            (Kind::Text, given(delta.content).or(delta.refusal)),
        ];
        for (kind, text) in texts {
            if let Some(text) = given(text) {
                update.bytes += text.len();
                self.unreported.add(&text);
                update.pieces.push((kind, text));
            }
        }
        for part in delta.tool_calls.into_iter().flatten() {
            update.bytes += self.add_to_call(part)?;
        }
        if let Some(reason) = given(choice.finish_reason) {
            self.end = Some(match reason.to_ascii_lowercase().as_str() {
                "tool_calls" if self.calls.is_empty() => return Err(Error::BrokenCall),
                "length" | "max_tokens" | "model_length" | "model_context_window_exceeded" => {
                    End::Length
                }
                "content_filter" | "sensitive" | "safety" => End::Filtered,
                "insufficient_system_resource" => return Err(Error::Overloaded),
                other if FAILURES.iter().any(|word| other.contains(word)) => {
                    return Err(Error::Reported);
                }
                // Servers have many names for an ordinary end.
                _ => End::Stop,
            });
        }
        Ok(update)
    }

    /// Returns how many bytes were added. Some providers tell calls apart only by their ids.
    fn add_to_call(&mut self, part: CallDelta) -> Result<usize, Error> {
        let Function { name, arguments } = part.function.unwrap_or_default();
        let (name, arguments) = (name.unwrap_or_default(), arguments.unwrap_or_default());
        let (index, id) = (part.index, given(part.id).filter(|_| !name.is_empty()));
        let mut bytes = arguments.len();

        let is_same = |call: &Call| {
            call.index == index && (id.is_none() || call.id.is_none() || call.id == id)
        };
        let at = self
            .calls
            .iter()
            .rposition(is_same)
            .unwrap_or(self.calls.len());
        if at == CALLS {
            return Err(Error::TooLarge);
        }
        if at == self.calls.len() {
            bytes += id.as_ref().map_or(0, String::len);
            self.calls.push(Call {
                index,
                id,
                ..Call::default()
            });
        }
        let call = &mut self.calls[at];
        // Some repeat the name with each part.
        if call.name != name {
            bytes += name.len();
            call.name += &name;
            self.unreported.add(&name);
        }
        call.arguments += &arguments;
        self.unreported.add(&arguments);
        Ok(bytes)
    }

    fn finish(&mut self) -> Result<Update, Error> {
        let end = self.end.ok_or(Error::Cut)?;
        let mut pieces = Vec::new();
        for (index, call) in (0..).zip(take(&mut self.calls)) {
            let has_none = call.arguments.is_empty() && end == End::Stop;
            let arguments = if has_none {
                "{}".into()
            } else {
                call.arguments
            };
            let is_object = arguments.trim_start().starts_with('{')
                && serde_json::from_str::<IgnoredAny>(&arguments).is_ok();
            if call.name.is_empty() || (end == End::Stop && !is_object) {
                return Err(Error::BrokenCall);
            }
            pieces.extend([
                (Kind::Call(index), call.name),
                (Kind::Arguments(index), arguments),
            ]);
        }
        Ok(Update {
            pieces,
            bytes: 0,
            end: Some(end),
        })
    }
}

fn given(text: Option<String>) -> Option<String> {
    text.filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::json;

    use super::*;

    fn read(stream: &[u8], step: usize) -> Result<Vec<(Kind, String)>, Error> {
        let (mut reader, mut chunks, mut pieces) =
            (Reader::default(), stream.chunks(step), Vec::new());
        loop {
            match reader.update()? {
                Some(update) if update.end.is_some() => return Ok([pieces, update.pieces].concat()),
                Some(update) => pieces.extend(update.pieces),
                None => match chunks.next() {
                    Some(chunk) => reader.push(chunk),
                    None => reader.close(),
                },
            }
        }
    }

    /// Ends with the line break that completes the answer.
    fn stream(deltas: impl IntoIterator<Item = Value>, newline: &str) -> String {
        let mut text = String::new();
        for delta in deltas {
            text += &format!(
                ": keep-alive\n\ndata: {}\n\n",
                json!({"choices": [{"delta": delta}]})
            );
        }
        text.replace('\n', newline) + "data:{\"choices\":[{\"finish_reason\":\"stop\"}]}\n"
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
            let expected: Vec<_> = texts.into_iter().map(|text| (Kind::Text, text)).collect();
            prop_assert_eq!(read(&bytes, step), Ok(expected));
            prop_assert_eq!(read(&bytes[..cut.index(bytes.len())], step), Err(Error::Cut));
        }

        #[test]
        fn other_bytes_are_no_answer(bytes: Vec<u8>, step in 1..9_usize) {
            prop_assert!(read(&bytes, step).is_err());
        }
    }

    #[test]
    fn calls_come_whole_however_they_were_split() {
        let part = |index: Option<u32>, id: &str, name: &str, arguments: &str| json!({"tool_calls": [{"index": index, "id": id, "function": {"name": name, "arguments": arguments}}]});
        let (first, second) = (Some(0), Some(1));
        let expected = [
            (Kind::Call(0), "get"),
            (Kind::Arguments(0), "{ }"),
            (Kind::Call(1), "put"),
            (Kind::Arguments(1), "{}"),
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
    fn an_endless_line_is_refused() {
        assert_eq!(
            read(&vec![b':'; LINE_BYTES + 1], 1 << 16),
            Err(Error::TooLarge)
        );
    }
}
