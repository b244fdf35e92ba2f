//! Prompts that end inside the last message, so that the model continues it.
//!
//! A template writes whole messages. So a mark is added to the end of the last one, and the prompt
//! is cut there. These are the rules of transformers (`continue_final_message`).

use izar_common::chat::{Conversation, MessageRole};

use super::jinja2::strip;
use super::message::TemplateMessage;
use crate::Error;

/// Ends with a blank, because a template that trims messages also removes blanks before the mark.
const CONTINUATION_SENTINEL: &str = "IZAR_CONTINUES_HERE ";

/// Marks the end of the last message. Returns the text that the model continues: the content, or
/// the thinking if there is no content yet.
pub(super) fn mark_last_message(
    chat: &Conversation,
    messages: &mut [TemplateMessage<'_>],
) -> Result<String, Error> {
    let (Some(last), Some(last_rendered)) = (chat.messages.last(), messages.last_mut()) else {
        return Err(Error::Continue("there is none"));
    };
    if last.role != MessageRole::Assistant {
        return Err(Error::Continue("it is not the assistant's"));
    }
    if !last.calls.is_empty() {
        return Err(Error::Continue("it calls tools"));
    }
    let thoughts = [
        &mut last_rendered.reasoning_content,
        &mut last_rendered.thinking,
    ];
    let thoughts = thoughts
        .into_iter()
        .flatten()
        .filter(|text| !text.is_empty());
    let mut texts: Vec<_> = if last_rendered.content.is_empty() {
        thoughts.collect()
    } else {
        Vec::new()
    };
    if texts.is_empty() {
        texts.push(&mut last_rendered.content);
    }
    let continued_text = texts[0].clone().into_owned();
    for text in texts {
        text.to_mut().push_str(CONTINUATION_SENTINEL);
    }
    Ok(continued_text)
}

/// Ends a prompt at the mark.
pub(super) fn cut_at_mark(mut prompt: String, continued_text: &str) -> Result<String, Error> {
    let mark = prompt.rfind(CONTINUATION_SENTINEL.trim_end());
    let Some(end) = mark.filter(|_| prompt.contains(strip(continued_text, None, true, true)))
    else {
        return Err(Error::Continue(
            "the chat template changes it or leaves it out",
        ));
    };
    let is_trimmed = !prompt[end..].starts_with(CONTINUATION_SENTINEL);
    prompt.truncate(end);
    if is_trimmed {
        let end = strip(&prompt, None, false, true).len();
        prompt.truncate(end);
    }
    Ok(prompt)
}

#[cfg(test)]
mod tests {
    use izar_common::chat::ChatMessage;

    use super::super::prompt;
    use super::*;

    const CHATML: &str = "{% for m in messages %}<{{ m.role }}>{{ m.content }}</>{% endfor %}\
        {% if add_generation_prompt %}<assistant>{% endif %}";

    fn check(source: &str, last: ChatMessage, expected: &str) {
        let chat = Conversation {
            messages: vec![ChatMessage::new(MessageRole::User, "Count."), last],
            continues_last_message: true,
            ..Conversation::default()
        };
        let prompt = prompt(source, &chat).map_err(|error| error.to_string());
        match prompt {
            Ok(prompt) => assert_eq!(prompt, expected),
            Err(error) => assert!(error.ends_with(expected), "{error}"),
        }
    }
    fn said(text: &str) -> ChatMessage {
        ChatMessage::new(MessageRole::Assistant, text)
    }

    #[test]
    fn a_prompt_ends_where_the_last_message_does() {
        check(CHATML, said("One, "), "<user>Count.</><assistant>One, ");
        check(CHATML, said(""), "<user>Count.</><assistant>");
        let trims = CHATML.replace("m.content", "m.content | trim");
        check(&trims, said(" One, \n"), "<user>Count.</><assistant>One,");
    }

    #[test]
    fn thinking_is_continued_if_nothing_was_said_yet() {
        let thinks = CHATML.replace(
            "{{ m.content }}",
            "{% if m.reasoning_content %}<think>{{ m.reasoning_content }}</think>{% endif %}{{ m.content }}",
        );
        let thought = |text: &str| ChatMessage {
            reasoning: Some("Easy".into()),
            ..said(text)
        };
        check(
            &thinks,
            thought(""),
            "<user>Count.</><assistant><think>Easy",
        );
        let expected = "<user>Count.</><assistant><think>Easy</think>One";
        check(&thinks, thought("One"), expected);
    }

    #[test]
    fn what_cannot_be_continued_is_refused() {
        let last = "{{ messages[0].content }}";
        check(last, said("One"), "changes it or leaves it out");
        let user = ChatMessage::new(MessageRole::User, "One");
        check(CHATML, user, "it is not the assistant's");
    }
}
