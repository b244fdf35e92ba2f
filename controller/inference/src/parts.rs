//! The parts of a message: texts, and attachments between them. Pure.
//!
//! Dialects only note where each part begins. What stands between two texts depends on the model, so
//! [`join`] adds it later, the same for every dialect.

use izar_common::chat::Message;
use izar_common::image::Attachment;

/// One part of a message.
#[derive(Debug)]
pub enum Part {
    Text(String),
    Attachment(Attachment),
}

/// Adds a text as a part of its own.
pub fn push(message: &mut Message, text: &str) {
    if !message.content.is_empty() {
        message.seams.push(message.content.len());
    }
    message.content.push_str(text);
}

/// Adds all parts of another message.
pub fn extend(message: &mut Message, mut more: Message) {
    for part in take(&mut more) {
        match part {
            Part::Text(text) => push(message, &text),
            Part::Attachment(attachment) => attach(message, attachment),
        }
    }
}

/// Puts a text at the beginning of a message's first part.
pub fn prepend(message: &mut Message, text: &str) {
    message.content.insert_str(0, text);
    let attached = message.attachments.iter_mut().map(|one| &mut one.at);
    for place in message.seams.iter_mut().chain(attached) {
        *place += text.len();
    }
}

/// Puts `separator` between the texts of a message.
pub fn join(message: &mut Message, separator: &str) {
    if !message.seams.is_empty() {
        let parts = take(message);
        put(message, parts, separator);
    }
}

/// Replaces the attachments for which `replacement` has a text.
pub fn replace(
    message: &mut Message,
    separator: &str,
    mut replacement: impl FnMut(&Attachment) -> Option<String>,
) {
    if message.attachments.is_empty() {
        return;
    }
    let parts = take(message).into_iter().map(|part| match &part {
        Part::Attachment(attachment) => replacement(attachment).map_or(part, Part::Text),
        Part::Text(_) => part,
    });
    put(message, parts, separator);
}

/// Empties a message, and returns its parts. Empty texts count only among other texts, as they do for DeepSeek.
pub fn take(message: &mut Message) -> Vec<Part> {
    let content = std::mem::take(&mut message.content);
    let keeps_empty = message.attachments.is_empty() && !message.seams.is_empty();
    let seams = message.seams.drain(..).map(|at| (at, None));
    let attached = message.attachments.drain(..).map(|one| (one.at, Some(one)));
    let mut cuts: Vec<_> = seams.chain(attached).collect();
    cuts.sort_by_key(|(at, _)| *at);
    cuts.push((content.len(), None));

    let (mut parts, mut done) = (Vec::new(), 0);
    for (at, attachment) in cuts {
        if at > done || keeps_empty {
            parts.push(Part::Text(content[done..at].to_owned()));
            done = at;
        }
        parts.extend(attachment.map(Part::Attachment));
    }
    parts
}

/// Adds parts to a message. An attachment separates the texts around it by itself.
pub fn put(message: &mut Message, parts: impl IntoIterator<Item = Part>, separator: &str) {
    for part in parts {
        match part {
            Part::Text(text) => {
                let text_begins = message.attachments.last().map_or(0, |last| last.at);
                if message.content.len() > text_begins {
                    message.content.push_str(separator);
                }
                message.content.push_str(&text);
            }
            Part::Attachment(attachment) => attach(message, attachment),
        }
    }
}

fn attach(message: &mut Message, attachment: Attachment) {
    let at = message.content.len();
    message.attachments.push(Attachment { at, ..attachment });
}

#[cfg(test)]
pub(crate) mod tests {
    use izar_common::chat::Role;
    use izar_common::image::Source;

    use super::*;

    /// A user's message with an image in place of each `@`, and a new part at each `|`.
    pub fn illustrated(text: &str) -> Message {
        let mut message = Message::new(Role::User, "");
        for character in text.chars() {
            let at = message.content.len();
            match character {
                '@' => message.attachments.push(Attachment {
                    at,
                    field: format!("f{}", message.attachments.len() + 1),
                    source: Source::Data(Default::default()),
                }),
                '|' => message.seams.push(at),
                other => message.content.push(other),
            }
        }
        message
    }

    #[test]
    fn texts_never_run_together_and_images_keep_their_places() {
        let mut message = Message::new(Role::User, "");
        for text in ["120", "80|问", "@", "b", "c@d", "@e", ""] {
            extend(&mut message, illustrated(text));
        }
        join(&mut message, "++");
        let places: Vec<_> = message.attachments.iter().map(|one| one.at).collect();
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
        replace(&mut message, "\n", |one| {
            (one.field != "f3").then(|| one.field.clone())
        });
        assert_eq!(message.content, "é\nf1\n问\nf2a\nb");
        assert_eq!(message.attachments[0].at, "é\nf1\n问\nf2".len());
    }
}
