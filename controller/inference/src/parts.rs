//! The parts of a message: texts, and attachments between them. Pure.
//!
//! Dialects only note where each part begins. What stands between two texts depends on the model, so
//! [`join`] adds it later, the same for every dialect.

use izar_common::chat::{ChatMessage, MessageRole};
use izar_common::image::MessageAttachment;

use crate::input::is_blank;

/// One part of a message.
#[derive(Debug)]
pub enum MessagePart {
    Text(String),
    Attachment(MessageAttachment),
}

/// Adds a text as a part of its own.
pub fn push_text(message: &mut ChatMessage, text: &str) {
    if !message.content.is_empty() {
        message.part_offsets.push(message.content.len());
    }
    message.content.push_str(text);
}

/// Adds all parts of another message.
pub fn extend(message: &mut ChatMessage, mut other: ChatMessage) {
    for part in take(&mut other) {
        match part {
            MessagePart::Text(text) => push_text(message, &text),
            MessagePart::Attachment(attachment) => attach(message, attachment),
        }
    }
}

/// Puts a text at the beginning of a message's first part.
pub fn prepend(message: &mut ChatMessage, text: &str) {
    message.content.insert_str(0, text);
    let attachment_offsets = message
        .attachments
        .iter_mut()
        .map(|attachment| &mut attachment.offset);
    for offset in message.part_offsets.iter_mut().chain(attachment_offsets) {
        *offset += text.len();
    }
}

/// Puts the name of who speaks before a message, because few chat templates have a place for it. The name of a tool's
/// result only repeats that of its call.
pub fn name_speaker(message: &mut ChatMessage, name: Option<&str>) {
    if let Some(name) = name.filter(|name| !name.is_empty())
        && message.role != MessageRole::Tool
        && !is_blank(message)
    {
        prepend(message, &format!("{name}: "));
    }
}

/// Puts `separator` between the texts of a message.
pub fn join(message: &mut ChatMessage, separator: &str) {
    if !message.part_offsets.is_empty() {
        let parts = take(message);
        append_joined(message, parts, separator);
    }
}

/// Replaces the attachments for which `replacement` has a text.
pub fn replace_attachments(
    message: &mut ChatMessage,
    separator: &str,
    mut replacement: impl FnMut(&MessageAttachment) -> Option<String>,
) {
    if message.attachments.is_empty() {
        return;
    }
    let parts = take(message).into_iter().map(|part| match &part {
        MessagePart::Attachment(attachment) => {
            replacement(attachment).map_or(part, MessagePart::Text)
        }
        MessagePart::Text(_) => part,
    });
    append_joined(message, parts, separator);
}

/// Empties a message, and returns its parts. Empty texts count only among other texts, as they do for DeepSeek.
pub fn take(message: &mut ChatMessage) -> Vec<MessagePart> {
    let content = std::mem::take(&mut message.content);
    let keeps_empty = message.attachments.is_empty() && !message.part_offsets.is_empty();
    let text_boundaries = message.part_offsets.drain(..).map(|at| (at, None));
    let attached = message
        .attachments
        .drain(..)
        .map(|attachment| (attachment.offset, Some(attachment)));
    let mut boundaries: Vec<_> = text_boundaries.chain(attached).collect();
    boundaries.sort_by_key(|(at, _)| *at);
    boundaries.push((content.len(), None));

    let mut parts = Vec::new();
    let mut text_start = 0;
    for (at, attachment) in boundaries {
        if at > text_start || keeps_empty {
            parts.push(MessagePart::Text(content[text_start..at].to_owned()));
            text_start = at;
        }
        parts.extend(attachment.map(MessagePart::Attachment));
    }
    parts
}

/// Adds parts to a message. An attachment separates the texts around it by itself.
pub fn append_joined(
    message: &mut ChatMessage,
    parts: impl IntoIterator<Item = MessagePart>,
    separator: &str,
) {
    for part in parts {
        match part {
            MessagePart::Text(text) => {
                let text_start = message.attachments.last().map_or(0, |last| last.offset);
                if message.content.len() > text_start {
                    message.content.push_str(separator);
                }
                message.content.push_str(&text);
            }
            MessagePart::Attachment(attachment) => attach(message, attachment),
        }
    }
}

fn attach(message: &mut ChatMessage, attachment: MessageAttachment) {
    let offset = message.content.len();
    message.attachments.push(MessageAttachment {
        offset,
        ..attachment
    });
}

#[cfg(test)]
pub(crate) mod tests {
    use izar_common::chat::MessageRole;
    use izar_common::image::AttachmentSource;

    use super::*;

    /// A user's message with an image in place of each `@`, and a new part at each `|`.
    pub fn illustrated(text: &str) -> ChatMessage {
        let mut message = ChatMessage::new(MessageRole::User, "");
        for character in text.chars() {
            let offset = message.content.len();
            match character {
                '@' => message.attachments.push(MessageAttachment {
                    offset,
                    field: format!("f{}", message.attachments.len() + 1),
                    source: AttachmentSource::Data(Default::default()),
                }),
                '|' => message.part_offsets.push(offset),
                other => message.content.push(other),
            }
        }
        message
    }

    #[test]
    fn texts_never_run_together_and_images_keep_their_places() {
        let mut message = ChatMessage::new(MessageRole::User, "");
        for text in ["120", "80|问", "@", "b", "c@d", "@e", ""] {
            extend(&mut message, illustrated(text));
        }
        join(&mut message, "++");
        let places: Vec<_> = message.attachments.iter().map(|one| one.offset).collect();
        assert_eq!(message.content, "120++80++问b++cde");
        assert_eq!(places, [12, 16, 17]);

        let mut message = illustrated("a||b");
        join(&mut message, "+");
        assert_eq!(message.content, "a++b");
    }

    #[test]
    fn a_replaced_attachment_becomes_a_part_in_its_place() {
        let mut message = illustrated("@问|@@a|b");
        prepend(&mut message, "é");
        replace_attachments(&mut message, "\n", |one| {
            (one.field != "f3").then(|| one.field.clone())
        });
        assert_eq!(message.content, "é\nf1\n问\nf2a\nb");
        assert_eq!(message.attachments[0].offset, "é\nf1\n问\nf2".len());
    }
}
