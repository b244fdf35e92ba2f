//! An answer and its events, in terms that every API shares.

use std::sync::Arc;

use bytes::BytesMut;
use izar_common::chat::{FinishReason, TokenId, TokenUsage};
use izar_common::id::{ContextId, DeploymentId, ItemId, NumericsId, TurnId};
use izar_documents::document::DocumentWarning;
use izar_documents::passage::Passage;
use izar_state::conversations::background::BackgroundRequestStopReason;
use izar_text::answer_parser::AnswerPartKind;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::cursor::StreamCursor;
use crate::error::Error;
use crate::generation::{StreamEventContent, TokenWithLogprobs};
use crate::input::ReasoningPlacement;

/// What a dialect needs to know about a request to write its answer: ids, the model, and the parameters that the
/// response repeats.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AnswerMetadata {
    pub turn: TurnId,
    /// The stored conversation that the turn belongs to.
    pub context: Option<ContextId>,
    pub background: bool,
    /// When the turn began, in Unix seconds.
    pub created: u64,
    pub model: DeploymentId,
    /// 0 if there are several prompts, because these are tokenized one after the other.
    pub prompt_tokens: u32,
    /// A streamed answer ends with its usage.
    pub include_usage: bool,
    pub event_ids: EventIdPlacement,
    pub temperature: f32,
    pub top_p: f32,
    pub reasoning: ReasoningPlacement,
    #[serde(rename = "repeated")]
    pub echoed_fields: Arc<str>,
    #[serde(rename = "grounds")]
    pub passages: Option<Arc<RetrievedPassages>>,
}

impl AnswerMetadata {
    /// An example with fixed values, for tests.
    pub fn example() -> Self {
        Self {
            turn: TurnId(1),
            context: None,
            background: false,
            created: 1,
            model: DeploymentId::new("m").expect("a valid name"),
            prompt_tokens: 1,
            include_usage: false,
            event_ids: EventIdPlacement::Line,
            temperature: 1.0,
            top_p: 1.0,
            reasoning: ReasoningPlacement::Apart,
            echoed_fields: Arc::default(),
            passages: None,
        }
    }
}

/// A whole answer with all its choices.
#[derive(Debug, Clone, PartialEq)]
pub struct CompleteAnswer {
    pub choices: Vec<AnswerChoice>,
    pub usage: TokenUsage,
    /// The numerics id of the worker that computed it, if the worker has reported one.
    pub numerics: Option<NumericsId>,
}

/// One of the answers to a request.
#[derive(Debug, Clone, PartialEq)]
pub struct AnswerChoice {
    pub text: String,
    /// What the model thought before it answered.
    pub reasoning: String,
    /// The tools that it calls.
    pub tool_calls: Vec<AnswerToolCall>,
    /// Its tokens with their log-probabilities, if the client asked for them.
    pub scored_tokens: Vec<TokenWithLogprobs>,
    /// A vector for each input, if the client asked for them instead of text.
    pub vectors: Vec<Vec<f32>>,
    /// The tokens of a transcript, with its timestamps.
    pub transcript_tokens: Vec<TokenId>,
    pub ending: ChoiceEnding,
}

impl AnswerChoice {
    /// Appends a piece of the answer.
    pub fn push(&mut self, piece: StreamEventContent<'_>) {
        match piece.kind {
            AnswerPartKind::Text => self.text.push_str(piece.text),
            AnswerPartKind::Reasoning => self.reasoning.push_str(piece.text),
            AnswerPartKind::Call(_) => self.tool_calls.push(AnswerToolCall {
                name: piece.text.to_owned(),
                arguments: String::new(),
            }),
            AnswerPartKind::Arguments(index) => {
                if let Some(call) = self.tool_calls.get_mut(index as usize) {
                    call.arguments.push_str(piece.text);
                }
            }
        }
        self.scored_tokens.extend_from_slice(piece.scored_tokens);
    }

    /// The pieces of a whole answer.
    pub fn pieces(&self) -> impl Iterator<Item = StreamEventContent<'_>> {
        let piece = |kind, text| StreamEventContent {
            kind,
            text,
            scored_tokens: &[],
        };
        let reasoning = Some(piece(AnswerPartKind::Reasoning, &*self.reasoning));
        let text = Some(StreamEventContent {
            scored_tokens: &self.scored_tokens,
            ..piece(AnswerPartKind::Text, &*self.text)
        });
        let calls = (0..).zip(&self.tool_calls).flat_map(move |(index, call)| {
            [
                piece(AnswerPartKind::Call(index), &*call.name),
                piece(AnswerPartKind::Arguments(index), &*call.arguments),
            ]
        });
        let has_content = |piece: &StreamEventContent<'_>| {
            !piece.text.is_empty() || !piece.scored_tokens.is_empty()
        };
        reasoning
            .into_iter()
            .chain(text)
            .chain(calls)
            .filter(has_content)
    }
}

/// A choice that is still empty.
impl Default for AnswerChoice {
    fn default() -> Self {
        Self {
            text: String::new(),
            reasoning: String::new(),
            tool_calls: Vec::new(),
            scored_tokens: Vec::new(),
            vectors: Vec::new(),
            transcript_tokens: Vec::new(),
            ending: FinishReason::Stop.into(),
        }
    }
}

/// A tool that the model calls.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AnswerToolCall {
    pub name: String,
    /// A JSON object as text. Incomplete if the answer was cut.
    pub arguments: String,
}

/// The id of a tool call. It depends only on the turn, the choice and the call's index, so an answer that moves to
/// another controller keeps it. Nine letters and digits, because Mistral's templates refuse other ids. The last two
/// count the calls, because DeepSeek-V4's encoder sorts calls by their ids.
pub fn tool_call_id(turn: TurnId, choice: u32, index: u32) -> String {
    const BASE62_DIGITS: &[u8; 62] =
        b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    const CALL_ID_COUNTER_MODULUS: u64 = 62 * 62;
    let position = u64::from(choice) << 32 | (u64::from(index) / CALL_ID_COUNTER_MODULUS);
    // The factor is odd, so different positions have different products.
    let hash = turn.seed() ^ (position + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let number =
        hash % 62_u64.pow(7) * CALL_ID_COUNTER_MODULUS + u64::from(index) % CALL_ID_COUNTER_MODULUS;
    (0..9)
        .rev()
        .map(|digit| char::from(BASE62_DIGITS[(number / 62_u64.pow(digit) % 62) as usize]))
        .collect()
}

/// How a choice ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChoiceEnding {
    pub finish: FinishReason,
    /// The model waits for the results of the tools that it called.
    #[serde(rename = "calls")]
    pub has_tool_calls: bool,
    /// The stop string that ended it, if one did.
    #[serde(rename = "stop")]
    pub stop_string: Option<String>,
    /// The project's word list has ended it.
    pub filtered: bool,
}

impl From<FinishReason> for ChoiceEnding {
    fn from(finish: FinishReason) -> Self {
        Self {
            finish,
            has_tool_calls: false,
            stop_string: None,
            filtered: false,
        }
    }
}

/// Writes the events of one streamed answer, whose choices are numbered from 0.
///
/// `id` is the position of a client that has received the event; a client can resume from it. If
/// several events are written at once, it belongs to the last of them. The methods are called for
/// the whole answer, even if the client resumes in the middle: then the events that it already has
/// are written without an `id` and dropped. So a writer may number events and keep text.
pub trait StreamEventWriter: Send + Sync {
    /// Begins a choice.
    fn begin_choice(&mut self, choice: u32, out: &mut BytesMut);

    /// Adds text to a choice.
    fn write_piece(
        &mut self,
        choice: u32,
        id: Option<&StreamCursor>,
        piece: StreamEventContent<'_>,
        out: &mut BytesMut,
    );

    /// Ends a choice.
    fn end_choice(
        &mut self,
        choice: u32,
        id: Option<&StreamCursor>,
        ending: &ChoiceEnding,
        out: &mut BytesMut,
    );

    /// Ends the answer after all its choices have ended.
    fn finish(&mut self, usage: TokenUsage, out: &mut BytesMut);

    /// Ends the answer early.
    fn fail(&mut self, error: &Error, out: &mut BytesMut);

    /// Keeps the connection from looking dead. `choice` has not ended.
    fn keep_alive(&mut self, choice: u32, out: &mut BytesMut);

    /// Whether the writer keeps the whole answer in memory.
    fn keeps_answer(&self) -> bool {
        false
    }
}

/// Events that one choice can have in addition to those with text: its beginning and end, usage,
/// the end of the answer, an error, a keep-alive.
pub const NON_TEXT_EVENTS_PER_CHOICE: usize = 8;

/// Where a client expects the ids of events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum EventIdPlacement {
    /// In a field of the event's JSON. Many clients cannot read `id:` lines.
    #[default]
    Field,
    /// In the event's own `id:` line.
    Line,
    /// In both: the client resumes a stream but has not said where it looks.
    Both,
}

/// The query with which knowledge bases were searched for a prompt, and the passages that were found.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct RetrievedPassages {
    pub query: String,
    pub sources: Vec<PassageSearchHit>,
}

/// A passage that a search has found, with its file and its score.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PassageSearchHit {
    pub file: ItemId,
    pub document: ItemId,
    pub filename: String,
    pub attributes: Map<String, Value>,
    /// From 0 to 1.
    pub score: f32,
    pub passage: Passage,
    /// Whether the text that clients get begins with the headings.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_titled: bool,
    /// If the search named a reranker: whether it could read the passages, and so gave the score.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reranked: Option<bool>,
    /// The warnings of its document that may concern its page. Responses that version 0.3.0 stored lack them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warnings: Option<Vec<DocumentWarning>>,
}

/// Why a background request has no answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UnansweredBackgroundStatus {
    Queued,
    Running,
    Stopped(BackgroundRequestStopReason),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_sort_in_the_order_of_their_calls() {
        assert!(
            (0..200)
                .map(|index| tool_call_id(TurnId(7), 0, index))
                .is_sorted()
        );
    }
}
