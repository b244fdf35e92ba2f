//! Puts the passages that fit a question before it, numbered so that the answer can cite them.
//!
//! The gateway always searches, instead of offering the model a tool. So it works with every model.

use std::fmt::Write;

use izar_common::chat::{Conversation, Role};

use super::search;
use crate::gateway::Gateway;
use crate::gateway::auth::Caller;
use crate::gateway::dialect::{Grounds, Retrieval};
use crate::gateway::error::Error;
use crate::gateway::front::Arrival;
use crate::gateway::models;

const INSTRUCTION: &str = "Answer from the sources above, in the language of the question. Cite a source by its number, like [1]. If the sources do not have the answer, say so.";

/// Searches for the user's last message, and adds as many passages to it as fit into half of the model's
/// context.
pub async fn ground(
    gateway: &Gateway,
    caller: &Caller,
    arrival: &Arrival,
    model: &str,
    wanted: &Retrieval,
    chat: &mut Conversation,
) -> Result<Grounds, Error> {
    let served = models::find(gateway, caller, model)?;
    // A request that only returns the result of a tool has no question.
    let Some(question) = chat
        .messages
        .iter_mut()
        .rfind(|message| message.role == Role::User)
    else {
        return Ok(Grounds::default());
    };
    let query = question.content.clone();
    let found = search(gateway, caller, arrival, wanted, &query).await?;

    let (mut text, mut sources, mut room) =
        (String::new(), Vec::new(), served.context as usize / 2);
    for source in found {
        let entry = format!(
            "[{}] {}\n{}\n\n",
            sources.len() + 1,
            source.filename,
            source.passage.titled()
        );
        let tokens = served
            .text
            .encode_part(&entry)
            .map_or(entry.len(), |tokens| tokens.len());
        let Some(rest) = room.checked_sub(tokens) else {
            break;
        };
        room = rest;
        text.push_str(&entry);
        sources.push(source);
    }
    if sources.is_empty() {
        text.push_str("No source was found.\n\n");
    }
    write!(text, "{INSTRUCTION}\n\nQuestion: {query}").expect("writing to a string succeeds");
    (question.content, question.seams) = (text, Vec::new());
    Ok(Grounds { query, sources })
}
