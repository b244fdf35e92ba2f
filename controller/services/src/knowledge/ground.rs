//! Puts the passages that fit a question before it, numbered so that the answer can cite them.
//!
//! Izar always searches, instead of offering the model a tool. So it works with every model.

use izar_common::chat::{Conversation, Role};
use izar_inference::attached::prepend;
use izar_inference::auth::Caller;
use izar_inference::error::Error;
use izar_inference::input::Retrieval;
use izar_inference::models::Served;
use izar_inference::output::{Grounds, Source};
use izar_inference::request_context::RequestContext;
use izar_inference::screening::Screening;
use serde_json::Value;

use super::ingest::count;
use super::{Knowledge, failed, search};

const INSTRUCTION: &str = "Answer from the sources above, in the language of the question. Cite a source by its number, like [1]. If the sources do not have the answer, say so.";

/// Searches for the user's last message, and adds as many passages to it as fit into half of the model's
/// context.
///
/// The result is shown and stored, so the project's word list applies to it. The message keeps its terms,
/// because `admit` masks and counts them with those of the other messages.
pub async fn ground(
    knowledge: &Knowledge,
    caller: &Caller,
    ctx: &RequestContext,
    model: &str,
    wanted: &Retrieval,
    chat: &mut Conversation,
) -> Result<Grounds, Error> {
    let served = knowledge.models.find(caller, model)?;
    // A request that only returns the result of a tool has no question.
    let Some(question) = chat
        .messages
        .iter_mut()
        .rfind(|message| message.role == Role::User)
    else {
        return Ok(Grounds::default());
    };
    if question.content.trim().is_empty() && !question.attachments.is_empty() {
        return Ok(Grounds::default());
    }
    let mut screening = knowledge.inference.screening(&caller.project.id).await?;
    let mut masked = question.clone();
    if let Some(screening) = &mut screening {
        screening.message(&mut masked);
    }
    let mut query = masked.content;
    if screening.as_ref().and_then(Screening::stop).is_some() {
        return Ok(Grounds {
            query,
            sources: Vec::new(),
        });
    }
    let found = search(knowledge, caller, ctx, wanted, &query).await?;

    let quoted = knowledge.budget.compute(&caller.key.id, None, move || {
        let (text, mut sources) = quote(found, &served);
        if let Some(screening) = screening {
            let shown = sources.iter_mut().flat_map(texts).chain([&mut query]);
            shown.for_each(|text| screening.quotation(text));
        }
        (text, Grounds { query, sources })
    });
    let (text, grounds) = quoted.await?.ok_or_else(|| failed("the search failed"))?;
    question.seams.clear();
    prepend(question, &format!("{text}{INSTRUCTION}\n\nQuestion: "));
    Ok(grounds)
}

/// Writes the passages that fit, and returns them.
fn quote(found: Vec<Source>, served: &Served) -> (String, Vec<Source>) {
    let (mut text, mut sources, mut room) =
        (String::new(), Vec::new(), served.context as usize / 2);
    for source in found {
        let entry = format!(
            "[{}] {}\n{}\n\n",
            sources.len() + 1,
            source.filename,
            source.passage.titled()
        );
        let Some(rest) = room.checked_sub(count(served, &entry)) else {
            break;
        };
        room = rest;
        text.push_str(&entry);
        sources.push(source);
    }
    if sources.is_empty() {
        text.push_str("No source was found.\n\n");
    }
    (text, sources)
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
    attributes.chain([
        &mut source.filename,
        &mut source.passage.heading,
        &mut source.passage.text,
    ])
}
