//! Rewrites what a model's chat template cannot express: late system messages, consecutive messages of one role, the
//! format of an answer that may also call tools, and a fill-in-the-middle suffix. Pure.

use izar_common::chat::{ChatMessage, Conversation, MessageRole, OutputGrammar, ToolChoice};
use izar_text::ModelTokenizer;

use crate::error::Error;
use crate::input::{GenerationOptions, Prompt};
use crate::parts::{self, prepend};

/// Appended to a tool's result if the final answer has a format.
const JSON_ANSWER_REMINDER: &str = "If this answers the question, reply only with the final JSON.";

const PARAGRAPH_SEPARATOR: &str = "\n\n";

/// Adapts a conversation to a model.
pub fn adapt_chat(
    tokenizer: &ModelTokenizer,
    chat: &mut Conversation,
    options: &GenerationOptions,
) {
    // Some templates keep only the last of several system messages.
    merge_consecutive(&mut chat.messages, is_system, tokenizer.part_separator());
    if !tokenizer.supports_late_system_message() {
        chat.messages = merge_late_system_messages(std::mem::take(&mut chat.messages));
    }
    let may_call = !chat.tools.is_empty() && options.tool_choice == ToolChoice::Auto;
    if may_call && !chat.continues_last_message && !tokenizer.prompts_include_format() {
        describe_format(chat, tokenizer.is_trained_for_tools());
    }
}

/// Merges consecutive user messages if the model's chat template would refuse them.
pub fn merge_user_messages(tokenizer: &ModelTokenizer, chat: &mut Conversation) {
    let is_user = |message: &ChatMessage| message.role == MessageRole::User;
    let has_consecutive = chat
        .messages
        .windows(2)
        .any(|pair| pair.iter().all(is_user));
    let two_user_messages =
        || Conversation::from(vec![ChatMessage::new(MessageRole::User, "a"); 2]);
    if has_consecutive && tokenizer.encode_chat(&two_user_messages()).is_err() {
        merge_consecutive(&mut chat.messages, is_user, tokenizer.part_separator());
    }
}

/// Puts the prompt and the suffix of a completion between the model's fill-in-the-middle markers.
pub fn apply_infill(
    tokenizer: &ModelTokenizer,
    prompt: &mut Prompt,
    options: &mut GenerationOptions,
) -> Result<(), Error> {
    if options.suffix.is_empty() {
        return Ok(());
    }
    let refuse = |detail| Err(Error::unsupported("suffix", detail));
    let Prompt::Text(prefix) = prompt else {
        return refuse("`prompt` must be text, not tokens");
    };
    if options.echo || options.truncation.is_some() {
        return refuse("it cannot be combined with `echo` or `truncate_prompt_tokens`");
    }
    let Some((infill_prompt, end_tokens)) = tokenizer.infill_prompt(prefix, &options.suffix) else {
        return refuse("this model has no fill-in-the-middle tokens");
    };
    *prefix = infill_prompt;
    if !options.ignore_eos {
        options.stop_tokens.extend(end_tokens);
        options.stop_tokens.sort_unstable();
        options.stop_tokens.dedup();
    }
    Ok(())
}

fn is_system(message: &ChatMessage) -> bool {
    matches!(message.role, MessageRole::System | MessageRole::Developer)
}

fn merge_consecutive(
    messages: &mut Vec<ChatMessage>,
    is_mergeable: impl Fn(&ChatMessage) -> bool,
    separator: &str,
) {
    messages.dedup_by(|next, previous| {
        let should_merge = is_mergeable(previous) && is_mergeable(next);
        if should_merge {
            parts::append_joined(previous, parts::take(next), separator);
        }
        should_merge
    });
}

/// Joins each system message after the leading ones to the user's message or tool result beside it.
///
/// It becomes a user message of its own only if there is no such neighbour. Many templates refuse two user messages in
/// a row, and drop all thinking before the last one, which would change the cached prefix.
fn merge_late_system_messages(messages: Vec<ChatMessage>) -> Vec<ChatMessage> {
    let is_input =
        |message: &ChatMessage| matches!(message.role, MessageRole::User | MessageRole::Tool);
    let mut merged: Vec<ChatMessage> = Vec::with_capacity(messages.len());
    // The last message holds nothing but system text.
    let mut last_is_system_text = false;
    for mut message in messages {
        match merged.last_mut() {
            Some(last) if is_system(&message) && !is_system(last) => {
                if message.content.is_empty() {
                    continue;
                }
                let text = message.content;
                if is_input(last) {
                    append_paragraph(last, &text);
                } else {
                    merged.push(ChatMessage::new(MessageRole::User, text));
                    last_is_system_text = true;
                }
            }
            Some(last) if last_is_system_text && is_input(&message) => {
                let before = std::mem::take(&mut last.content) + PARAGRAPH_SEPARATOR;
                prepend(&mut message, &before);
                *last = message;
                last_is_system_text = false;
            }
            _ => {
                merged.push(message);
                last_is_system_text = false;
            }
        }
    }
    merged
}

/// Describes the answer's format in the prompt. The grammar allows a tool call or JSON, so a model that expects to
/// answer in prose would keep calling tools.
fn describe_format(chat: &mut Conversation, is_trained_for_tools: bool) {
    let description = match &chat.output_grammar {
        Some(OutputGrammar::JsonObject) => "a JSON object.".to_owned(),
        Some(OutputGrammar::JsonSchema(schema)) => format!("JSON with this schema: {schema}"),
        _ => return,
    };
    if let Some(first) = chat.messages.first_mut() {
        append_paragraph(
            first,
            &format!(
                "First call the tools that you need. Then write your final answer as {description}"
            ),
        );
    }
    // Models that were not trained for tools repeat their call even so. Every result gets the reminder, to keep the
    // cached prefix.
    if !is_trained_for_tools {
        let results = chat
            .messages
            .iter_mut()
            .filter(|message| message.role == MessageRole::Tool);
        results.for_each(|result| append_paragraph(result, JSON_ANSWER_REMINDER));
    }
}

fn append_paragraph(message: &mut ChatMessage, text: &str) {
    message.content.push_str(PARAGRAPH_SEPARATOR);
    message.content.push_str(text);
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROLES: [MessageRole; 5] = [
        MessageRole::System,
        MessageRole::Developer,
        MessageRole::User,
        MessageRole::Assistant,
        MessageRole::Tool,
    ];

    #[test]
    fn in_any_conversation_late_system_text_keeps_its_order_and_the_prefix() {
        let of = |messages: &[ChatMessage], role| -> Vec<ChatMessage> {
            messages
                .iter()
                .filter(|message| message.role == role)
                .cloned()
                .collect()
        };
        for number in 0..5_usize.pow(6) {
            let message =
                |at| ChatMessage::new(ROLES[number / 5_usize.pow(at) % 5], at.to_string());
            let given: Vec<_> = (0..6).map(message).collect();
            let made = merge_late_system_messages(given.clone());

            let text: String = made.iter().map(|message| &*message.content).collect();
            assert_eq!(text.replace(PARAGRAPH_SEPARATOR, ""), "012345");
            assert!(made.is_sorted_by_key(|message| !ROLES[..2].contains(&message.role)));
            assert_eq!(
                of(&made, MessageRole::Assistant),
                of(&given, MessageRole::Assistant)
            );
            assert_eq!(
                of(&made, MessageRole::Tool).len(),
                of(&given, MessageRole::Tool).len()
            );
            for answer in (0..6).filter(|at| given[*at].role == MessageRole::Assistant) {
                let earlier = merge_late_system_messages(given[..answer].to_vec());
                assert!(made.starts_with(&earlier), "{given:?}");
            }
        }
    }
}
