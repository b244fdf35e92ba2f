//! Leaves out the oldest of a request's own messages until its prompt fits, if the client or an operator
//! has asked for that.
//!
//! System messages, the question and the newest results of tools always stay, and no result loses its call.

use std::ops::Range;
use std::sync::Arc;

use izar_common::chat::{ChatMessage, Conversation, MessageRole};
use izar_hosted::estimate::TokenEstimate;

use super::PromptAwaitingAdmission;
use super::tokenize::{chat_bytes, tokenize};
use crate::error::Error;
use crate::input::{GenerationOptions, Prompt};
use crate::memory::MemoryReservation;
use crate::models::ResolvedModel;
use crate::offload::offload_if_large;
use crate::{InferenceService, attachments};

/// More tokens than a chat template adds by itself, such as for a default system message.
const MAX_CHAT_TEMPLATE_OVERHEAD_TOKENS: usize = 1024;

/// Shortens the prompt, and reports that as an omission.
pub async fn trim_to_fit(
    inference: &InferenceService,
    model: &ResolvedModel,
    request: &mut PromptAwaitingAdmission,
    memory: &MemoryReservation,
) -> Result<(), Error> {
    let Prompt::Chat(chat) = &request.prompt else {
        return Ok(());
    };
    let groups = droppable_groups(&chat.messages);
    let candidate = |dropped: usize| without_ranges(chat, &groups[..dropped]);
    let dropped =
        first_fitting_candidate(inference, model, request, groups.len(), candidate, memory).await?;
    if dropped > 0 {
        request.prompt = Prompt::Chat(candidate(dropped));
        request
            .options
            .omissions
            .add(request.prompt_field, "truncated");
    }
    Ok(())
}

/// The most tokens of a prompt that leave room for the answer.
pub fn prompt_token_limit(model: &ResolvedModel, options: &GenerationOptions) -> usize {
    let max_context = u64::from(model.context_len);
    let answer_tokens = options.max_tokens.unwrap_or(max_context / 4).max(1);
    (max_context - answer_tokens.min(max_context / 2)) as usize
}

/// Returns the index of the first of ever shorter candidates that leaves room for the answer, or else `last`.
pub async fn first_fitting_candidate(
    inference: &InferenceService,
    model: &ResolvedModel,
    request: &PromptAwaitingAdmission,
    last: usize,
    candidate: impl Fn(usize) -> Conversation + Sync,
    memory: &MemoryReservation,
) -> Result<usize, Error> {
    let max_prompt_tokens = prompt_token_limit(model, &request.options);
    if let Some(hosted_model) = &model.hosted {
        let bytes = chat_bytes(&candidate(0));
        let mut copy_memory = memory.new_for_same_key();
        copy_memory.grow(3 * bytes)?;
        let is_too_long = |cut: &usize| {
            let estimate =
                TokenEstimate::of_chat(&candidate(*cut), hosted_model.settings.image_tokens);
            estimate.tokens_with_margin() as usize > max_prompt_tokens
        };
        return Ok(offload_if_large(bytes, || {
            Vec::from_iter(0..last).partition_point(is_too_long)
        }));
    }
    // A token has at least one byte, so most conversations fit without counting.
    let full_chat = candidate(0);
    if full_chat.images.is_empty()
        && chat_bytes(&full_chat) + MAX_CHAT_TEMPLATE_OVERHEAD_TOKENS <= max_prompt_tokens
    {
        return Ok(0);
    }
    // The messages exist three times meanwhile: as they were read, joined, and in the candidate.
    let mut copy_memory = memory.new_for_same_key();
    copy_memory.grow(3 * chat_bytes(&full_chat))?;

    // A binary search that tries 0 first.
    let mut low = 0;
    let mut high = last;
    let mut probe = 0;
    while low < high {
        let prompt = Arc::new(Prompt::Chat(candidate(probe)));
        let field = request.prompt_field;
        let key_id = &request.caller.key.id;
        match tokenize(inference, model, &prompt, field, max_prompt_tokens, key_id).await {
            Ok(tokens) if tokens.len() <= max_prompt_tokens => high = probe,
            Ok(_) | Err(Error::PromptTooLong { .. }) => low = probe + 1,
            Err(error) => return Err(error),
        }
        probe = low.midpoint(high);
    }
    Ok(low)
}

/// What may be left out, oldest first: each exchange before the question, then each call with its results.
fn droppable_groups(messages: &[ChatMessage]) -> Vec<Range<usize>> {
    let question = attachments::question_range(messages);
    let begins = |at: &usize, role| messages[*at].role == role && messages[at - 1].role != role;
    let exchanges = (1..question.start).filter(|at| begins(at, MessageRole::User));
    // A result between the last answer and the question belongs to that answer.
    let first_user_message = question
        .clone()
        .find(|at| messages[*at].role == MessageRole::User);
    let before: Vec<_> = [0]
        .into_iter()
        .chain(exchanges)
        .chain(first_user_message)
        .collect();
    let calls =
        (question.end.max(1)..messages.len()).filter(|at| begins(at, MessageRole::Assistant));
    let after: Vec<_> = calls.collect();
    let pairs = before.windows(2).chain(after.windows(2));
    let ranges = pairs.map(|pair| pair[0]..pair[1]);
    ranges
        .filter(|range| !messages[range.clone()].iter().all(is_system))
        .collect()
}

fn without_ranges(chat: &Conversation, dropped: &[Range<usize>]) -> Conversation {
    let mut is_dropped = vec![false; chat.messages.len()];
    dropped
        .iter()
        .for_each(|range| is_dropped[range.clone()].fill(true));

    let mut messages = Vec::new();
    let mut images = Vec::new();
    let mut all_images = chat.images.iter();
    for (message, is_dropped) in chat.messages.iter().zip(is_dropped) {
        let message_images: Vec<_> = all_images
            .by_ref()
            .take(message.attachments.len())
            .collect();
        if !is_dropped || is_system(message) {
            messages.push(message.clone());
            images.extend(message_images.into_iter().cloned());
        }
    }
    Conversation {
        messages,
        images,
        ..chat.clone()
    }
}

fn is_system(message: &ChatMessage) -> bool {
    matches!(message.role, MessageRole::System | MessageRole::Developer)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each ever shorter form of a conversation, with a letter for each message.
    fn steps(roles: &str) -> Vec<String> {
        let message = |letter: char| {
            let role = match letter {
                's' => MessageRole::System,
                'u' => MessageRole::User,
                'a' => MessageRole::Assistant,
                _ => MessageRole::Tool,
            };
            ChatMessage::new(role, letter)
        };
        let chat = Conversation::from(roles.chars().map(message).collect::<Vec<_>>());
        let groups = droppable_groups(&chat.messages);
        let step = |count| {
            without_ranges(&chat, &groups[..count])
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
