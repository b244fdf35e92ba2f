//! Writes an answer: as one object, or as a line for each piece and a last one with the totals.

use bytes::{BufMut, BytesMut};
use izar_common::chat::{Finish, Usage};
use izar_common::clock::wall_ms;
use izar_inference::cursor::Cursor;
use izar_inference::error::Error;
use izar_inference::generation::Piece;
use izar_inference::output::{self, Answer, Call, Choice, Ending, Events, Head};
use izar_state::calendar::format_time;
use izar_text::reply::Kind;
use serde_json::{Value, json};

use crate::openai::logprobs;

/// Which route an answer is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    Chat,
    Generate,
}

/// Writes one answer, which has one choice.
pub struct Writer {
    form: Form,
    head: Head,
    /// A call with its number. It is sent once it is whole.
    call: Option<(u32, Call)>,
    ending: Ending,
    /// When the first piece of a stream came, in Unix milliseconds.
    first_ms: Option<u64>,
}

/// The answer to a request without a prompt.
pub fn loaded(form: Form, model: &str) -> Vec<u8> {
    let mut object = content(form, model, wall_ms() / 1000, &Choice::default());
    object["done"] = true.into();
    object["done_reason"] = "load".into();
    object.to_string().into_bytes()
}

impl Writer {
    pub fn new(form: Form, head: &Head) -> Self {
        Self {
            form,
            head: head.clone(),
            call: None,
            ending: Finish::Stop.into(),
            first_ms: None,
        }
    }

    pub fn whole(mut self, answer: &Answer) -> Vec<u8> {
        let choice = &answer.choices[0];
        self.ending = choice.ending.clone();
        let mut object = self.object(choice, (0..).zip(&choice.calls));
        self.complete(&mut object, answer.usage);
        object.to_string().into_bytes()
    }

    /// A call that was cut off is left out; `done_reason` says why.
    fn object<'a>(&self, choice: &Choice, calls: impl Iterator<Item = (u32, &'a Call)>) -> Value {
        let mut object = content(self.form, &self.head.repeated, self.head.created, choice);
        let write = |(index, call): (u32, &Call)| {
            let arguments = match call.arguments.trim() {
                "" if self.ending.finish == Finish::Stop => json!({}),
                text => serde_json::from_str(text).ok().filter(Value::is_object)?,
            };
            let function = json!({"index": index, "name": call.name, "arguments": arguments});
            Some(json!({"id": output::call_id(self.head.turn, 0, index), "function": function}))
        };
        let calls: Vec<_> = calls.filter_map(write).collect();
        if self.form == Form::Chat && !calls.is_empty() {
            object["message"]["tool_calls"] = calls.into();
        }
        object
    }

    /// Adds what only the last object has. Durations are in nanoseconds, and never 0, since clients divide by them.
    fn complete(&self, object: &mut Value, usage: Usage) {
        let (began_ms, now_ms) = (self.head.turn.ms(), wall_ms());
        let first_ms = self.first_ms.unwrap_or(began_ms);
        let nanoseconds = |from_ms: u64, to_ms: u64| {
            to_ms
                .saturating_sub(from_ms)
                .max(1)
                .saturating_mul(1_000_000)
        };
        object["done"] = true.into();
        object["done_reason"] = match self.ending.finish {
            _ if self.ending.filtered => "content_filter",
            Finish::Stop => "stop",
            Finish::Length => "length",
        }
        .into();
        object["total_duration"] = nanoseconds(began_ms, now_ms).into();
        object["load_duration"] = 0.into();
        object["prompt_eval_count"] = usage.prompt_tokens.into();
        object["prompt_eval_duration"] =
            nanoseconds(began_ms, self.first_ms.unwrap_or(now_ms)).into();
        object["eval_count"] = usage.completion_tokens.into();
        object["eval_duration"] = nanoseconds(first_ms, now_ms).into();
        if self.form == Form::Generate {
            // A client that sends this back is refused. Without it, the model would silently forget each turn.
            object["context"] = json!([0]);
        }
    }

    /// Writes a line. A client can resume after it, if there is an `id`.
    fn line(
        &self,
        choice: &Choice,
        call: Option<(u32, Call)>,
        id: Option<&Cursor>,
        out: &mut BytesMut,
    ) {
        let mut object = self.object(choice, call.iter().map(|(index, call)| (*index, call)));
        if let Some(id) = id {
            let mut text = BytesMut::new();
            id.write(&mut text);
            object["event_id"] = String::from_utf8_lossy(&text).into();
        }
        put(&object, out);
    }
}

impl Events for Writer {
    fn begin(&mut self, _: u32, _: &mut BytesMut) {}

    fn text(&mut self, _: u32, id: Option<&Cursor>, piece: Piece<'_>, out: &mut BytesMut) {
        self.first_ms.get_or_insert_with(wall_ms);
        let mut choice = Choice {
            scored: piece.scored.to_vec(),
            ..Choice::default()
        };
        let mut ended = None;
        match (piece.kind, &mut self.call) {
            (Kind::Arguments(_), Some((_, call))) => call.arguments.push_str(piece.text),
            (Kind::Arguments(_), None) => {}
            (Kind::Call(index), _) => {
                let call = Call {
                    name: piece.text.to_owned(),
                    arguments: String::new(),
                };
                ended = self.call.replace((index, call));
            }
            (Kind::Text, _) => choice.text = piece.text.to_owned(),
            (Kind::Reasoning, _) => choice.reasoning = piece.text.to_owned(),
        }
        if ended.is_some() || choice != Choice::default() {
            self.line(&choice, ended, id, out);
        }
    }

    fn end(&mut self, _: u32, id: Option<&Cursor>, ending: &Ending, out: &mut BytesMut) {
        self.ending = ending.clone();
        if let Some(call) = self.call.take() {
            self.line(&Choice::default(), Some(call), id, out);
        }
    }

    fn finish(&mut self, usage: Usage, out: &mut BytesMut) {
        let mut object = self.object(&Choice::default(), std::iter::empty());
        self.complete(&mut object, usage);
        put(&object, out);
    }

    fn fail(&mut self, error: &Error, out: &mut BytesMut) {
        put(&json!({"error": error.to_string()}), out);
    }

    fn keep_alive(&mut self, _: u32, out: &mut BytesMut) {
        self.line(&Choice::default(), None, None, out);
    }
}

/// An object with a choice's text and thinking.
fn content(form: Form, model: &str, created: u64, choice: &Choice) -> Value {
    let mut object = json!({"model": model, "created_at": format_time(1000 * created)});
    let holder = match form {
        Form::Chat => {
            object["message"] = json!({"role": "assistant", "content": choice.text});
            &mut object["message"]
        }
        Form::Generate => {
            object["response"] = choice.text.as_str().into();
            &mut object
        }
    };
    if !choice.reasoning.is_empty() {
        holder["thinking"] = choice.reasoning.as_str().into();
    }
    if !choice.scored.is_empty() {
        object["logprobs"] = logprobs::tokens(&choice.scored);
    }
    object["done"] = false.into();
    object
}

fn put(object: &Value, out: &mut BytesMut) {
    out.put_slice(format!("{object}\n").as_bytes());
}
