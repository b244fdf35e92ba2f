//! Puts the passages that fit a question before it, numbered so that the answer can cite them.
//!
//! Izar always searches, instead of offering the model a tool. So it works with every model.

use izar_common::chat::{Conversation, Message, Role};
use izar_inference::admit::history;
use izar_inference::auth::Caller;
use izar_inference::error::Error;
use izar_inference::gate::{Gate, Purpose, Reach};
use izar_inference::input::{Options, Retrieval};
use izar_inference::models::Served;
use izar_inference::output::{Grounds, Source};
use izar_inference::parts::{self, prepend};
use izar_inference::request_context::RequestContext;
use serde_json::Value;

use super::follow_up::QUESTIONS;
use super::ingest::count;
use super::{Knowledge, failed, search};

const INSTRUCTION: &str = "Answer from the sources above, in the language of the question. Cite a source by its number, like [1]. If the sources do not have the answer, say so.\n\nQuestion: ";

/// Searches for the user's last message, with the subject of the earlier ones, and adds as many passages to it as
/// fit into half of the model's context.
///
/// The search stays on site, so it uses the real text. The result is shown and stored, so the project's word list
/// and guard apply to it. The message keeps its terms, because `admit` masks and counts them with all others.
pub async fn ground(
    knowledge: &Knowledge,
    caller: &Caller,
    ctx: &RequestContext,
    served: Served,
    wanted: &Retrieval,
    chat: &mut Conversation,
    options: &mut Options,
) -> Result<Grounds, Error> {
    for message in &mut chat.messages {
        parts::join(message, served.text.part_separator());
    }
    // A request that only returns the result of a tool has no question.
    let is_question = |message: &Message| message.role == Role::User;
    let Some(last) = chat.messages.iter().rposition(is_question) else {
        return Ok(Grounds::default());
    };
    let (before, [question, ..]) = chat.messages.split_at_mut(last) else {
        unreachable!("it was just found");
    };
    if question.content.trim().is_empty() && !question.attachments.is_empty() {
        return Ok(Grounds::default());
    }
    let reach = Reach::of(&served);
    let model = Some(served.deployment.as_str());
    let gate = knowledge
        .inference
        .gate(caller, ctx.turn, model, Purpose::Chat(reach))
        .await?;
    if gate.stops(question) {
        return Ok(Grounds {
            query: "*".to_owned(),
            sources: Vec::new(),
        });
    }
    let past = match options.store {
        Some(stored) => {
            history::recent(&knowledge.inference, caller, ctx.turn, stored, QUESTIONS).await?
        }
        None => Vec::new(),
    };
    let earlier = questions(past.iter().chain(&*before), &gate);
    drop(past);
    let mut query = question.content.clone();
    let found = search(knowledge, caller, ctx, wanted, &query, &earlier, reach).await?;

    let fitted = knowledge
        .budget
        .compute(&caller.key.id, None, move || fitting(found, &served));
    let mut sources = fitted.await?.ok_or_else(|| failed("the search failed"))?;
    let mut passages: Vec<_> = sources.iter().map(passage).collect();
    gate.withhold(&mut passages, options);
    let mut shown: Vec<_> = sources.iter_mut().flat_map(texts).collect();
    shown.push(&mut query);
    gate.quotations(shown).await?;

    let mut text: String = (1..)
        .zip(&passages)
        .map(|(number, one)| entry(number, one))
        .collect();
    if text.is_empty() {
        text.push_str("No source was found.\n\n");
    }
    prepend(question, &format!("{text}{INSTRUCTION}"));
    Ok(Grounds { query, sources })
}

/// The last few questions, newest first, without those that are withheld. A stored one still has its passages
/// before it.
fn questions<'a>(
    messages: impl DoubleEndedIterator<Item = &'a Message>,
    gate: &Gate,
) -> Vec<String> {
    let asked = messages.rev().filter(|message| message.role == Role::User);
    asked
        .filter_map(|message| message.content.rsplit(INSTRUCTION).next())
        .filter(|text| !text.trim().is_empty())
        .take(QUESTIONS)
        .map(|text| Message::new(Role::User, text))
        .filter(|question| !gate.stops(question))
        .map(|question| question.content)
        .collect()
}

/// The first sources that fit into half of the model's context.
fn fitting(found: Vec<Source>, served: &Served) -> Vec<Source> {
    let (mut sources, mut room) = (Vec::new(), served.context as usize / 2);
    for source in found {
        let tokens = count(served, &entry(sources.len() + 1, &passage(&source)));
        let Some(rest) = room.checked_sub(tokens) else {
            break;
        };
        room = rest;
        sources.push(source);
    }
    sources
}

/// All that the model reads of a source.
fn passage(source: &Source) -> String {
    let (name, text) = (&source.filename, source.passage.titled());
    match source.passage.subject.as_deref() {
        None | Some("") => format!("{name}\n{text}"),
        Some(subject) => format!("{name} (document: {subject})\n{text}"),
    }
}

fn entry(number: usize, passage: &str) -> String {
    format!("[{number}] {passage}\n\n")
}

/// All that a client reads of a source.
fn texts(source: &mut Source) -> impl Iterator<Item = &mut String> {
    let attributes = source
        .attributes
        .values_mut()
        .filter_map(|value| match value {
            Value::String(text) => Some(text),
            _ => None,
        });
    attributes.chain(&mut source.passage.subject).chain([
        &mut source.filename,
        &mut source.passage.heading,
        &mut source.passage.text,
    ])
}
