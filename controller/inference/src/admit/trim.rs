//! Leaves out the oldest of a request's own messages until its prompt fits, if the client allows that.
//!
//! System messages, the question and the newest results of tools always stay, and no result loses its call.

use std::ops::Range;
use std::sync::Arc;

use izar_common::chat::{Conversation, Message, Role};
use izar_hosted::estimate::Estimate;

use super::Query;
use super::tokenize::{chat_bytes, tokenize};
use crate::aside::at_length;
use crate::error::Error;
use crate::input::Prompt;
use crate::memory::Charge;
use crate::models::Served;
use crate::{Inference, attached};

/// More tokens than a chat template adds by itself, such as for a default system message.
const TEMPLATE_TOKENS: usize = 1024;

/// Shortens the prompt, and names that as an omission.
pub async fn trim(
    inference: &Inference,
    served: &Served,
    query: &mut Query,
    memory: &Charge,
) -> Result<(), Error> {
    let Prompt::Chat(chat) = &query.prompt else {
        return Ok(());
    };
    let groups = groups(&chat.messages);
    let candidate = |dropped: usize| without(chat, &groups[..dropped]);
    let dropped = fewest(inference, served, query, groups.len(), candidate, memory).await?;
    if dropped > 0 {
        query.prompt = Prompt::Chat(candidate(dropped));
        query.options.omitted.add(query.prompt_field, "truncated");
    }
    Ok(())
}

/// The most tokens of a prompt that leave room for the answer.
pub fn room(served: &Served, query: &Query) -> usize {
    let context = u64::from(served.context);
    let answer = query.options.max_tokens.unwrap_or(context / 4);
    (context - answer.min(context / 2)) as usize
}

/// Finds the first of ever shorter candidates that leaves room for the answer, or else the `last` one.
pub async fn fewest(
    inference: &Inference,
    served: &Served,
    query: &Query,
    last: usize,
    candidate: impl Fn(usize) -> Conversation + Sync,
    memory: &Charge,
) -> Result<usize, Error> {
    let room = room(served, query);
    if let Some(model) = &served.hosted {
        let bytes = chat_bytes(&candidate(0));
        let mut copies = memory.another();
        copies.grow(3 * bytes)?;
        let is_long = |cut: &usize| {
            let estimate = Estimate::of_chat(&candidate(*cut), model.settings.image_tokens);
            estimate.cautious_tokens() as usize > room
        };
        return Ok(at_length(bytes, || {
            Vec::from_iter(0..last).partition_point(is_long)
        }));
    }
    // A token has at least one byte, so most conversations fit without counting.
    let whole = candidate(0);
    if whole.images.is_empty() && chat_bytes(&whole) + TEMPLATE_TOKENS <= room {
        return Ok(0);
    }
    // The messages exist three times meanwhile: as they were read, joined, and in the candidate.
    let mut copies = memory.another();
    copies.grow(3 * chat_bytes(&whole))?;

    // A binary search that tries 0 first.
    let (mut low, mut high, mut tried) = (0, last, 0);
    while low < high {
        let prompt = Arc::new(Prompt::Chat(candidate(tried)));
        let (field, key) = (query.prompt_field, &query.caller.key.id);
        match tokenize(inference, served, &prompt, field, room, key, memory).await {
            Ok(tokens) if tokens.len() <= room => high = tried,
            Ok(_) | Err(Error::PromptTooLong { .. }) => low = tried + 1,
            Err(error) => return Err(error),
        }
        tried = low.midpoint(high);
    }
    Ok(low)
}

/// What may be left out, oldest first: each exchange before the question, then each call with its results.
fn groups(messages: &[Message]) -> Vec<Range<usize>> {
    let question = attached::question(messages);
    let begins = |at: &usize, role| messages[*at].role == role && messages[at - 1].role != role;
    let exchanges = (1..question.start).filter(|at| begins(at, Role::User));
    // A result between the last answer and the question belongs to that answer.
    let asked = question.clone().find(|at| messages[*at].role == Role::User);
    let before: Vec<_> = [0].into_iter().chain(exchanges).chain(asked).collect();
    let calls = (question.end.max(1)..messages.len()).filter(|at| begins(at, Role::Assistant));
    let after: Vec<_> = calls.collect();
    let pairs = before.windows(2).chain(after.windows(2));
    let ranges = pairs.map(|pair| pair[0]..pair[1]);
    ranges
        .filter(|range| !messages[range.clone()].iter().all(is_system))
        .collect()
}

fn without(chat: &Conversation, dropped: &[Range<usize>]) -> Conversation {
    let mut is_dropped = vec![false; chat.messages.len()];
    dropped
        .iter()
        .for_each(|range| is_dropped[range.clone()].fill(true));

    let (mut messages, mut images) = (Vec::new(), Vec::new());
    let mut all_images = chat.images.iter();
    for (message, is_dropped) in chat.messages.iter().zip(is_dropped) {
        let own: Vec<_> = all_images
            .by_ref()
            .take(message.attachments.len())
            .collect();
        if !is_dropped || is_system(message) {
            messages.push(message.clone());
            images.extend(own.into_iter().cloned());
        }
    }
    Conversation {
        messages,
        images,
        ..chat.clone()
    }
}

fn is_system(message: &Message) -> bool {
    matches!(message.role, Role::System | Role::Developer)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each ever shorter form of a conversation, with a letter for each message.
    fn steps(roles: &str) -> Vec<String> {
        let message = |letter: char| {
            let role = match letter {
                's' => Role::System,
                'u' => Role::User,
                'a' => Role::Assistant,
                _ => Role::Tool,
            };
            Message::new(role, letter)
        };
        let chat = Conversation::from(roles.chars().map(message).collect::<Vec<_>>());
        let groups = groups(&chat.messages);
        let step = |count| {
            without(&chat, &groups[..count])
                .messages
                .into_iter()
                .map(|one| one.content)
                .collect()
        };
        (1..=groups.len()).map(step).collect()
    }

    #[test]
    fn the_system_message_the_question_and_the_newest_result_stay() {
        assert_eq!(steps("suauuatauu"), ["suuatauu", "suu"]);
        assert_eq!(steps("suatattat"), ["suattat", "suat"]);
        assert_eq!(steps("uattu"), ["u"]);
        for whole in ["", "s", "su", "uu", "uat", "ua"] {
            assert!(steps(whole).is_empty(), "{whole}");
        }
    }
}
