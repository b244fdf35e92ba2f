//! What a dialect knows about the attachments of a request that matters only once the model is known. Pure.
//!
//! Coding agents send their whole history with every request, so a refusal of something old would end the conversation
//! for good. Therefore only an attachment of the last question ([`question_range`]) is refused if the model cannot get
//! it. Any other is replaced by a note.

use std::collections::HashMap;
use std::ops::Range;

use bytes::Bytes;
use izar_common::chat::{ChatMessage, MessageRole};
use izar_common::image::{AttachmentSource, MessageAttachment};

use crate::error::Error;
use crate::omissions::OmittedRequestFields;

/// The kinds and errors of a request's attachments, by their fields. An attachment that is not listed is an image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AttachmentKindsAndErrors {
    kinds: HashMap<String, AttachmentKind>,
    /// Why an attachment has no content.
    errors: HashMap<String, Error>,
}

/// What a client says that it has attached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AttachmentKind {
    Image,
    /// With its name, which may be empty.
    File(String),
    /// Audio or video, with that word.
    Other(&'static str),
}

/// Why an attachment is left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttachmentOmissionReason {
    Unsupported,
    Unreadable,
}

impl AttachmentKindsAndErrors {
    /// Adds an attachment at the end of a message.
    pub fn add(
        &mut self,
        message: &mut ChatMessage,
        field: String,
        kind: AttachmentKind,
        source: Result<AttachmentSource, Error>,
    ) {
        if kind != AttachmentKind::Image {
            self.kinds.insert(field.clone(), kind);
        }
        let source = source.unwrap_or_else(|error| {
            self.errors.insert(field.clone(), error);
            AttachmentSource::Data(Bytes::new())
        });
        message.attachments.push(MessageAttachment {
            offset: message.content.len(),
            field,
            source,
        });
    }

    /// Adds a content part that is neither text, image nor file. Refuses a type that means nothing.
    pub fn add_other(
        &mut self,
        message: &mut ChatMessage,
        field: String,
        part_type: Option<&str>,
    ) -> Result<(), Error> {
        let type_field = format!("{field}.type");
        let part_type = part_type.ok_or_else(|| Error::required(&type_field))?;
        let detail = format!("it is `{part_type:.40}`, and not a text, an image or a file");
        let refusal = Error::unsupported(&type_field, &detail);
        let media_type = match part_type {
            "audio_url" | "input_audio" => "audio",
            "video_url" => "video",
            _ => return Err(refusal),
        };
        self.add(
            message,
            field,
            AttachmentKind::Other(media_type),
            Err(refusal),
        );
        Ok(())
    }

    pub fn kind_of(&self, attachment: &MessageAttachment) -> &AttachmentKind {
        self.kinds
            .get(&attachment.field)
            .unwrap_or(&AttachmentKind::Image)
    }

    /// Whether there is nothing but images.
    pub fn has_only_images(&self) -> bool {
        self.kinds.is_empty()
    }

    /// Checks that an attachment has content.
    pub fn check_has_content(&self, attachment: &MessageAttachment) -> Result<(), Error> {
        self.errors
            .get(&attachment.field)
            .cloned()
            .map_or(Ok(()), Err)
    }
}

/// The indexes of the user's last message, and of all messages since the answer before it.
pub fn question_range(messages: &[ChatMessage]) -> Range<usize> {
    let last = messages
        .iter()
        .rposition(|message| message.role == MessageRole::User);
    let end = last.map_or(0, |last| last + 1);
    let answer = messages[..end]
        .iter()
        .rposition(|message| message.role == MessageRole::Assistant);
    answer.map_or(0, |answer| answer + 1)..end
}

/// For each message, whether nothing of it may be left out.
pub fn required_messages(messages: &[ChatMessage]) -> Vec<bool> {
    let question = question_range(messages);
    let is_required = |(at, message): (usize, &ChatMessage)| {
        message.role == MessageRole::User && question.contains(&at)
    };
    messages.iter().enumerate().map(is_required).collect()
}

/// Reports an attachment as omitted, and returns the note that the model reads instead.
pub fn omission_note(
    attachment: &MessageAttachment,
    media_type: &str,
    reason: AttachmentOmissionReason,
    omissions: &mut OmittedRequestFields,
) -> String {
    omissions.add(&attachment.field, media_type);
    match reason {
        AttachmentOmissionReason::Unsupported => {
            format!("[{media_type} omitted: this model reads only text]")
        }
        AttachmentOmissionReason::Unreadable => {
            format!("[{media_type} omitted: it cannot be read]")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_question_is_all_that_the_user_said_since_the_last_answer() {
        let marked = |roles: &str| -> String {
            let role = |letter| match letter {
                's' => MessageRole::System,
                'u' => MessageRole::User,
                'a' => MessageRole::Assistant,
                _ => MessageRole::Tool,
            };
            let messages: Vec<_> = roles
                .chars()
                .map(|it| ChatMessage::new(role(it), ""))
                .collect();
            let mark = |(letter, is_needed)| if is_needed { 'U' } else { letter };
            roles
                .chars()
                .zip(required_messages(&messages))
                .map(mark)
                .collect()
        };
        for expected in ["", "s", "sUU", "uaUsU", "uaUUatat", "uatU", "UUa", "t"] {
            assert_eq!(marked(&expected.to_lowercase()), expected);
        }
    }
}
