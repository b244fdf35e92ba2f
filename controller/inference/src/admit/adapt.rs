//! Rewrites what a model's prompt has no place for: late system messages, several messages of one role in a
//! row, the format of an answer that may also call tools, and a suffix. Pure.

use izar_common::chat::{Conversation, Grammar, Message, Role, ToolChoice};
use izar_text::Text;

use crate::error::Error;
use crate::input::{Options, Prompt};
use crate::parts::{self, prepend};

/// Follows the result of a tool, if the final answer has a format.
const REMINDER: &str = "If this answers the question, reply only with the final JSON.";

const BLANK_LINE: &str = "\n\n";

/// Adapts a conversation to a model.
pub fn chat(text: &Text, chat: &mut Conversation, options: &Options) {
    // Some templates keep only the last of several system messages.
    merge_runs(&mut chat.messages, is_system, text.part_separator());
    if !text.places_late_system() {
        chat.messages = without_late_system(std::mem::take(&mut chat.messages));
    }
    let may_call = !chat.tools.is_empty() && options.tool_choice == ToolChoice::Auto;
    if may_call && !chat.continues && !text.shows_format() {
        describe_format(chat, text.learned_tools());
    }
}

/// Joins a user's messages that follow each other, if the model's template would refuse them.
pub fn alternate(text: &Text, chat: &mut Conversation) {
    let is_user = |message: &Message| message.role == Role::User;
    let has_run = chat
        .messages
        .windows(2)
        .any(|pair| pair.iter().all(is_user));
    let two = || Conversation::from(vec![Message::new(Role::User, "a"); 2]);
    if has_run && text.encode_chat(&two()).is_err() {
        merge_runs(&mut chat.messages, is_user, text.part_separator());
    }
}

/// Puts the prompt and the suffix of a completion between the model's markers.
pub fn infill(text: &Text, prompt: &mut Prompt, options: &mut Options) -> Result<(), Error> {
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
    let Some((whole, ends)) = text.infill(prefix, &options.suffix) else {
        return refuse("this model has no fill-in-the-middle tokens");
    };
    *prefix = whole;
    if !options.ignore_eos {
        options.stop_tokens.extend(ends);
        options.stop_tokens.sort_unstable();
        options.stop_tokens.dedup();
    }
    Ok(())
}

fn is_system(message: &Message) -> bool {
    matches!(message.role, Role::System | Role::Developer)
}

fn merge_runs(messages: &mut Vec<Message>, is_joined: impl Fn(&Message) -> bool, separator: &str) {
    messages.dedup_by(|next, kept| {
        let is_run = is_joined(kept) && is_joined(next);
        if is_run {
            parts::put(kept, parts::take(next), separator);
        }
        is_run
    });
}

/// Joins each system message after the leading ones to the user's message or tool result beside it.
///
/// It becomes a user's message of its own only if there is none: many templates refuse two in a row,
/// and drop all thinking before the last one, which would change the cached prefix.
fn without_late_system(messages: Vec<Message>) -> Vec<Message> {
    let is_input = |message: &Message| matches!(message.role, Role::User | Role::Tool);
    let mut kept: Vec<Message> = Vec::with_capacity(messages.len());
    // The last message holds nothing but system text.
    let mut is_alone = false;
    for mut message in messages {
        match kept.last_mut() {
            Some(last) if is_system(&message) && !is_system(last) => {
                if message.content.is_empty() {
                    continue;
                }
                let text = message.content;
                if is_input(last) {
                    append(last, &text);
                } else {
                    kept.push(Message::new(Role::User, text));
                    is_alone = true;
                }
            }
            Some(last) if is_alone && is_input(&message) => {
                let before = std::mem::take(&mut last.content) + BLANK_LINE;
                prepend(&mut message, &before);
                *last = message;
                is_alone = false;
            }
            _ => {
                kept.push(message);
                is_alone = false;
            }
        }
    }
    kept
}

/// The grammar allows a call or JSON. A model that expects to answer in prose would keep calling.
fn describe_format(chat: &mut Conversation, learned_tools: bool) {
    let form = match &chat.format {
        Some(Grammar::JsonObject) => "a JSON object.".to_owned(),
        Some(Grammar::JsonSchema(schema)) => format!("JSON with this schema: {schema}"),
        _ => return,
    };
    if let Some(first) = chat.messages.first_mut() {
        append(
            first,
            &format!("First call the tools that you need. Then write your final answer as {form}"),
        );
    }
    // Other models repeat their call even so. Every result gets the reminder, to keep the prefix.
    if !learned_tools {
        let results = chat
            .messages
            .iter_mut()
            .filter(|message| message.role == Role::Tool);
        results.for_each(|result| append(result, REMINDER));
    }
}

fn append(message: &mut Message, text: &str) {
    message.content.push_str(BLANK_LINE);
    message.content.push_str(text);
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROLES: [Role; 5] = [
        Role::System,
        Role::Developer,
        Role::User,
        Role::Assistant,
        Role::Tool,
    ];

    #[test]
    fn in_any_conversation_late_system_text_keeps_its_order_and_the_prefix() {
        let of = |messages: &[Message], role| -> Vec<Message> {
            messages
                .iter()
                .filter(|message| message.role == role)
                .cloned()
                .collect()
        };
        for number in 0..5_usize.pow(6) {
            let message = |at| Message::new(ROLES[number / 5_usize.pow(at) % 5], at.to_string());
            let given: Vec<_> = (0..6).map(message).collect();
            let made = without_late_system(given.clone());

            let text: String = made.iter().map(|message| &*message.content).collect();
            assert_eq!(text.replace(BLANK_LINE, ""), "012345");
            assert!(made.is_sorted_by_key(|message| !ROLES[..2].contains(&message.role)));
            assert_eq!(of(&made, Role::Assistant), of(&given, Role::Assistant));
            assert_eq!(of(&made, Role::Tool).len(), of(&given, Role::Tool).len());
            for answer in (0..6).filter(|at| given[*at].role == Role::Assistant) {
                let earlier = without_late_system(given[..answer].to_vec());
                assert!(made.starts_with(&earlier), "{given:?}");
            }
        }
    }
}
