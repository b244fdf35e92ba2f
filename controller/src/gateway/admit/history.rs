//! Puts the earlier turns of a stored conversation before a request's own messages.
//!
//! If they do not all fit into the model's context, the system message stays, and whole turns are
//! left out, oldest first. They remain stored.

use std::sync::Arc;

use izar_common::chat::{Conversation, Message, Role};
use izar_common::id::ContextId;

use super::{Query, chat_bytes, tokenize};
use crate::gateway::Gateway;
use crate::gateway::contexts::{self, Past, Pending};
use crate::gateway::dialect::{Prompt, Store};
use crate::gateway::error::Error;
use crate::gateway::memory::Charge;
use crate::gateway::models::Served;
use crate::state::contexts::{BYTE_LIMIT, Link};
use crate::state::turns::Outcome;

/// More tokens than a chat template adds by itself, such as for a default system message.
const TEMPLATE_TOKENS: usize = 1024;

/// Completes the prompt of a turn that is to be stored, and returns what will be stored.
pub async fn recall(
    gateway: &Gateway,
    served: &Served,
    query: &mut Query,
    memory: &mut Charge,
) -> Result<Option<Pending>, Error> {
    let (Some(store), Prompt::Chat(own)) = (query.options.store, &query.prompt) else {
        return Ok(None);
    };
    let bytes = chat_bytes(own);
    if bytes > BYTE_LIMIT {
        let message = "a stored turn is limited to 1 MiB; shorten it";
        return Err(Error::invalid(query.prompt_field, message));
    }
    memory.grow(bytes)?;
    let (link, past) = find(gateway, query, store).await?;
    let messages = own.messages.clone();
    if !past.is_empty() {
        query.prompt = Prompt::Chat(fit(gateway, served, query, &past, &messages, memory).await?);
    }
    Ok(Some(Pending { link, messages }))
}

/// Finds the turn's place in its context, and the turns before it.
async fn find(gateway: &Gateway, query: &Query, store: Store) -> Result<(Link, Vec<Past>), Error> {
    let read = |context| contexts::read(gateway, &query.caller, context);
    if let Some(turn) = query.claim.turn() {
        // A repeated or resumed turn keeps its place, whatever has followed it since.
        let turn = gateway
            .raft
            .state()
            .read(|state| state.turn(&turn).cloned());
        let turn = turn
            .filter(|turn| turn.opening.key == query.caller.key.id)
            .ok_or(Error::UnknownStream)?;
        let link = turn.opening.terms.link.ok_or(Error::UnknownStream)?;
        let is_stored = matches!(turn.closed, Some((_, Outcome::Finished { .. })));
        if link.parent.is_none() && !is_stored {
            return Ok((link, Vec::new()));
        }
        let mut past = read(link.context)?;
        let parent = past.iter().position(|past| Some(past.turn) == link.parent);
        past.truncate(parent.map_or(0, |at| at + 1));
        return Ok((link, past));
    }
    let (context, past) = match store {
        Store::New => (ContextId(query.arrival.turn), Vec::new()),
        Store::Continue(context) => {
            // Another controller may have acknowledged the last turn a moment ago.
            gateway.raft.read_index().await?;
            (context, read(context)?)
        }
    };
    let parent = past.last().map(|past| past.turn);
    Ok((Link { context, parent }, past))
}

/// Keeps as many turns as leave room for the answer.
async fn fit(
    gateway: &Gateway,
    served: &Served,
    query: &Query,
    past: &[Past],
    own: &[Message],
    memory: &Charge,
) -> Result<Conversation, Error> {
    let context = u64::from(served.context);
    let answer = query
        .options
        .max_tokens
        .unwrap_or(context / 4)
        .min(context / 2);
    let room = (context - answer) as usize;

    // A token has at least one byte, so most conversations fit without counting.
    let whole = join(past, 0, own);
    if chat_bytes(&whole) + TEMPLATE_TOKENS <= room {
        return Ok(whole);
    }
    // The turns exist three times meanwhile: as they were read, joined, and in the candidate.
    let mut copies = memory.another();
    copies.grow(3 * chat_bytes(&whole))?;

    // A binary search for the number of turns to skip, which tries 0 first.
    let (mut low, mut high, mut skipped) = (0, past.len(), 0);
    while low < high {
        let prompt = Arc::new(Prompt::Chat(join(past, skipped, own)));
        let (field, key) = (query.prompt_field, &query.caller.key.id);
        match tokenize(gateway, served, &prompt, field, room, key, memory).await {
            Ok(tokens) if tokens.len() <= room => high = skipped,
            Ok(_) | Err(Error::PromptTooLong { .. }) => low = skipped + 1,
            Err(error) => return Err(error),
        }
        skipped = low.midpoint(high);
    }
    Ok(join(past, low, own))
}

/// Joins all turns but the first `skipped`. The latest turn with system messages provides them.
fn join(past: &[Past], skipped: usize, own: &[Message]) -> Conversation {
    let is_system = |message: &&Message| message.role == Role::System;
    let turns = || past.iter().map(|past| &past.messages[..]).chain([own]);
    let latest = turns().rfind(|messages| messages.iter().any(|message| is_system(&message)));
    let system = latest.into_iter().flatten().filter(is_system);
    let others = turns()
        .skip(skipped)
        .flatten()
        .filter(|message| !is_system(message));
    system.chain(others).cloned().collect::<Vec<_>>().into()
}

#[cfg(test)]
mod tests {
    use izar_common::id::TurnId;

    use super::*;

    #[test]
    fn the_latest_system_message_stays_when_its_turn_is_left_out() {
        let (system, user) = (
            |text| Message::new(Role::System, text),
            |text| Message::new(Role::User, text),
        );
        let turns = [
            vec![system("old"), user("a")],
            vec![system("new"), user("b")],
            vec![user("c")],
        ];
        let past = turns.map(|messages| Past {
            turn: TurnId(1),
            messages,
        });
        assert_eq!(
            join(&past, 2, &[user("d")]).messages,
            [system("new"), user("c"), user("d")]
        );
    }
}
