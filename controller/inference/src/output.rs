//! An answer and its events, in terms that every API shares.

use std::sync::Arc;

use bytes::BytesMut;
use izar_common::chat::{Finish, Token, Usage};
use izar_common::id::{ContextId, DeploymentId, ItemId, NumericsId, TurnId};
use izar_documents::document::Warning;
use izar_documents::passage::Passage;
use izar_state::conversations::background::Stop;
use izar_text::reply::Kind;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::cursor::Cursor;
use crate::error::Error;
use crate::generation::{Piece, Scored};
use crate::input::Reasoning;

/// What a dialect knows of a request when it writes the answer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Head {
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
    pub event_ids: EventIds,
    pub temperature: f32,
    pub top_p: f32,
    pub reasoning: Reasoning,
    pub repeated: Arc<str>,
    pub grounds: Option<Arc<Grounds>>,
}

impl Head {
    /// The first request ever, for tests.
    pub fn sample() -> Self {
        Self {
            turn: TurnId(1),
            context: None,
            background: false,
            created: 1,
            model: DeploymentId::new("m").expect("a valid name"),
            prompt_tokens: 1,
            include_usage: false,
            event_ids: EventIds::Line,
            temperature: 1.0,
            top_p: 1.0,
            reasoning: Reasoning::Apart,
            repeated: Arc::default(),
            grounds: None,
        }
    }
}

/// A whole answer with all its choices.
#[derive(Debug, Clone, PartialEq)]
pub struct Answer {
    pub choices: Vec<Choice>,
    pub usage: Usage,
    /// Identifies what computed it, if the worker has said so.
    pub numerics: Option<NumericsId>,
}

/// One of the answers to a request.
#[derive(Debug, Clone, PartialEq)]
pub struct Choice {
    pub text: String,
    /// What the model thought before it answered.
    pub reasoning: String,
    /// The tools that it calls.
    pub calls: Vec<Call>,
    /// Its tokens with their log-probabilities, if the client asked for them.
    pub scored: Vec<Scored>,
    /// A vector for each input, if the client asked for them instead of text.
    pub vectors: Vec<Vec<f32>>,
    /// The tokens of a transcript, with its timestamps.
    pub tokens: Vec<Token>,
    pub ending: Ending,
}

impl Choice {
    /// Appends a piece of the answer.
    pub fn push(&mut self, piece: Piece<'_>) {
        match piece.kind {
            Kind::Text => self.text.push_str(piece.text),
            Kind::Reasoning => self.reasoning.push_str(piece.text),
            Kind::Call(_) => self.calls.push(Call {
                name: piece.text.to_owned(),
                arguments: String::new(),
            }),
            Kind::Arguments(index) => {
                if let Some(call) = self.calls.get_mut(index as usize) {
                    call.arguments.push_str(piece.text);
                }
            }
        }
        self.scored.extend_from_slice(piece.scored);
    }

    /// The pieces of a whole answer.
    pub fn pieces(&self) -> impl Iterator<Item = Piece<'_>> {
        let piece = |kind, text| Piece {
            kind,
            text,
            scored: &[],
        };
        let reasoning = Some(piece(Kind::Reasoning, &*self.reasoning));
        let text = Some(Piece {
            scored: &self.scored,
            ..piece(Kind::Text, &*self.text)
        });
        let calls = (0..).zip(&self.calls).flat_map(move |(index, call)| {
            [
                piece(Kind::Call(index), &*call.name),
                piece(Kind::Arguments(index), &*call.arguments),
            ]
        });
        let is_something = |piece: &Piece<'_>| !piece.text.is_empty() || !piece.scored.is_empty();
        reasoning
            .into_iter()
            .chain(text)
            .chain(calls)
            .filter(is_something)
    }
}

/// A choice that is still empty.
impl Default for Choice {
    fn default() -> Self {
        Self {
            text: String::new(),
            reasoning: String::new(),
            calls: Vec::new(),
            scored: Vec::new(),
            vectors: Vec::new(),
            tokens: Vec::new(),
            ending: Finish::Stop.into(),
        }
    }
}

/// A tool that the model calls.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    pub name: String,
    /// A JSON object as text. Incomplete if the answer was cut.
    pub arguments: String,
}

/// The id of a tool call. It depends on nothing but the call's place, so an answer that moves to
/// another controller keeps it. Nine letters and digits, because Mistral's templates refuse other
/// ids. The last two count the calls, because DeepSeek-V4's encoder sorts calls by their ids.
pub fn call_id(turn: TurnId, choice: u32, index: u32) -> String {
    const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    const COUNTED: u64 = 62 * 62;
    let place = u64::from(choice) << 32 | (u64::from(index) / COUNTED);
    // An odd factor: different places have different products.
    let hash = turn.seed() ^ (place + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let number = hash % 62_u64.pow(7) * COUNTED + u64::from(index) % COUNTED;
    (0..9)
        .rev()
        .map(|digit| char::from(DIGITS[(number / 62_u64.pow(digit) % 62) as usize]))
        .collect()
}

/// How a choice ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ending {
    pub finish: Finish,
    /// The model waits for the results of the tools that it called.
    pub calls: bool,
    /// The stop string that ended it, if one did.
    pub stop: Option<String>,
    /// The project's word list has ended it.
    pub filtered: bool,
}

impl From<Finish> for Ending {
    fn from(finish: Finish) -> Self {
        Self {
            finish,
            calls: false,
            stop: None,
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
pub trait Events: Send + Sync {
    /// Begins a choice.
    fn begin(&mut self, choice: u32, out: &mut BytesMut);

    /// Adds text to a choice.
    fn text(&mut self, choice: u32, id: Option<&Cursor>, piece: Piece<'_>, out: &mut BytesMut);

    /// Ends a choice.
    fn end(&mut self, choice: u32, id: Option<&Cursor>, ending: &Ending, out: &mut BytesMut);

    /// Ends the answer after all its choices have ended.
    fn finish(&mut self, usage: Usage, out: &mut BytesMut);

    /// Ends the answer early.
    fn fail(&mut self, error: &Error, out: &mut BytesMut);

    /// Keeps the connection from looking dead. `choice` has not ended.
    fn keep_alive(&mut self, choice: u32, out: &mut BytesMut);
}

/// Events that one choice can have in addition to those with text: its beginning and end, usage,
/// the end of the answer, an error, a keep-alive.
pub const OTHER_EVENTS: usize = 8;

/// Where a client expects the ids of events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum EventIds {
    /// In a field of the event's JSON. Many clients cannot read `id:` lines.
    #[default]
    Field,
    /// In the event's own `id:` line.
    Line,
    /// In both: the client resumes a stream but has not said where it looks.
    Both,
}

/// What was searched for a prompt, and the passages that it got.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Grounds {
    pub query: String,
    pub sources: Vec<Source>,
}

/// A passage that was found.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Source {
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
    /// If the search named a reranker, whether that could read the passages and gave the score.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reranked: Option<bool>,
    /// Those of its document that may concern its page. Responses that version 0.3.0 stored lack them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warnings: Option<Vec<Warning>>,
}

/// Why a background request has no answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Progress {
    Queued,
    Running,
    Stopped(Stop),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_sort_in_the_order_of_their_calls() {
        assert!(
            (0..200)
                .map(|index| call_id(TurnId(7), 0, index))
                .is_sorted()
        );
    }
}
