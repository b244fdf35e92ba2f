//! What a dialect knows about the attachments of a request that matters only once the model is known. Pure.
//!
//! Agents send their whole history with every request, so a refusal of something old would end the
//! conversation for good. Therefore only an attachment of the [`question`] is refused if the model cannot
//! get it. Any other leaves a note in its place.

use std::collections::HashMap;
use std::ops::Range;

use bytes::Bytes;
use izar_common::chat::{Message, Role};
use izar_common::image::{Attachment, Source};

use crate::error::Error;
use crate::omitted::Omitted;

/// The attachments of a request, by their fields. One that is not listed is an image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Attached {
    media: HashMap<String, Medium>,
    /// Why an attachment has no content.
    faults: HashMap<String, Error>,
}

/// What a client says that it has attached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Medium {
    Image,
    /// With its name, which may be empty.
    File(String),
    /// Sound or video, by that word.
    Other(&'static str),
}

/// Why an attachment is left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    Unsupported,
    Unreadable,
}

impl Attached {
    /// Adds an attachment at the end of a message.
    pub fn add(
        &mut self,
        message: &mut Message,
        field: String,
        medium: Medium,
        source: Result<Source, Error>,
    ) {
        if medium != Medium::Image {
            self.media.insert(field.clone(), medium);
        }
        let source = source.unwrap_or_else(|error| {
            self.faults.insert(field.clone(), error);
            Source::Data(Bytes::new())
        });
        message.attachments.push(Attachment {
            at: message.content.len(),
            field,
            source,
        });
    }

    /// Adds a content part that is neither text, image nor file. Refuses a type that means nothing.
    pub fn add_other(
        &mut self,
        message: &mut Message,
        field: String,
        part_type: Option<&str>,
    ) -> Result<(), Error> {
        let at = format!("{field}.type");
        let part_type = part_type.ok_or_else(|| Error::required(&at))?;
        let detail = format!("it is `{part_type:.40}`, and not a text, an image or a file");
        let refusal = Error::unsupported(&at, &detail);
        let word = match part_type {
            "audio_url" | "input_audio" => "audio",
            "video_url" => "video",
            _ => return Err(refusal),
        };
        self.add(message, field, Medium::Other(word), Err(refusal));
        Ok(())
    }

    pub fn medium(&self, attachment: &Attachment) -> &Medium {
        self.media.get(&attachment.field).unwrap_or(&Medium::Image)
    }

    /// Whether there is nothing but images.
    pub fn has_only_images(&self) -> bool {
        self.media.is_empty()
    }

    /// Checks that an attachment has content.
    pub fn check(&self, attachment: &Attachment) -> Result<(), Error> {
        self.faults
            .get(&attachment.field)
            .cloned()
            .map_or(Ok(()), Err)
    }
}

/// The indexes of the user's last message, and of all messages since the answer before it.
pub fn question(messages: &[Message]) -> Range<usize> {
    let last = messages.iter().rposition(|one| one.role == Role::User);
    let end = last.map_or(0, |last| last + 1);
    let answer = messages[..end]
        .iter()
        .rposition(|one| one.role == Role::Assistant);
    answer.map_or(0, |answer| answer + 1)..end
}

/// For each message, whether nothing of it may be left out.
pub fn needed(messages: &[Message]) -> Vec<bool> {
    let question = question(messages);
    let is_needed = |(at, one): (usize, &Message)| one.role == Role::User && question.contains(&at);
    messages.iter().enumerate().map(is_needed).collect()
}

/// Notes that an attachment is left out, and returns what the model reads in its place.
pub fn omit(attachment: &Attachment, word: &str, reason: Reason, omitted: &mut Omitted) -> String {
    omitted.add(&attachment.field, word);
    match reason {
        Reason::Unsupported => format!("[{word} omitted: this model reads only text]"),
        Reason::Unreadable => format!("[{word} omitted: it cannot be read]"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_question_is_all_that_the_user_said_since_the_last_answer() {
        let marked = |roles: &str| -> String {
            let role = |letter| match letter {
                's' => Role::System,
                'u' => Role::User,
                'a' => Role::Assistant,
                _ => Role::Tool,
            };
            let messages: Vec<_> = roles.chars().map(|it| Message::new(role(it), "")).collect();
            let mark = |(letter, is_needed)| if is_needed { 'U' } else { letter };
            roles.chars().zip(needed(&messages)).map(mark).collect()
        };
        for expected in ["", "s", "sUU", "uaUsU", "uaUUatat", "uatU", "UUa", "t"] {
            assert_eq!(marked(&expected.to_lowercase()), expected);
        }
    }
}
