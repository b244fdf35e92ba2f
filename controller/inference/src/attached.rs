//! What a dialect knows about the images of a request that matters only once the model is known. Pure.
//!
//! Agents send their whole history with every request. So a model without vision refuses only an image
//! in the user's newest message, and leaves out the others, whatever is wrong with them.

use std::collections::HashSet;

use bytes::Bytes;
use izar_common::chat::Message;
use izar_common::image::{Attachment, Source};

use crate::error::Error;
use crate::omitted::Omitted;

/// By default, every image is needed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Attached {
    /// The fields of the images that may be left out.
    optional: HashSet<String>,
    /// Why the first image without a file has none.
    fault: Option<Error>,
}

impl Attached {
    /// Adds an image at the end of a message.
    pub fn add(
        &mut self,
        message: &mut Message,
        field: String,
        source: Result<Source, Error>,
        is_needed: bool,
    ) {
        if !is_needed {
            self.optional.insert(field.clone());
        }
        let source = source.unwrap_or_else(|error| {
            self.fault.get_or_insert(error);
            Source::Data(Bytes::new())
        });
        message.attachments.push(Attachment {
            at: message.content.len(),
            field,
            source,
        });
    }

    pub fn is_needed(&self, attachment: &Attachment) -> bool {
        !self.optional.contains(&attachment.field)
    }

    /// Checks that every image has a file.
    pub fn check(&self) -> Result<(), Error> {
        self.fault.clone().map_or(Ok(()), Err)
    }
}

/// Replaces each image of a message with a line that says so.
pub fn omit(message: &mut Message, omitted: &mut Omitted) {
    let attachments = std::mem::take(&mut message.attachments);
    let notes: Vec<_> = attachments
        .iter()
        .filter_map(|image| Some((image.at, omitted.medium(&image.field, "image")?)))
        .collect();
    for (at, mut note) in notes.into_iter().rev() {
        let (before, after) = message.content.split_at(at);
        if !before.is_empty() && !before.ends_with('\n') {
            note.insert(0, '\n');
        }
        if !after.is_empty() && !after.starts_with('\n') {
            note.push('\n');
        }
        message.content.insert_str(at, &note);
        for seam in message.seams.iter_mut().filter(|seam| **seam > at) {
            *seam += note.len();
        }
    }
}

/// Puts a text before all parts and images of a message.
pub fn prepend(message: &mut Message, text: &str) {
    message.content.insert_str(0, text);
    let images = message.attachments.iter_mut().map(|image| &mut image.at);
    for place in message.seams.iter_mut().chain(images) {
        *place += text.len();
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use izar_common::chat::Role;

    use super::*;

    /// A user's message with an image in place of each `@`.
    pub fn illustrated(text: &str) -> Message {
        let mut message = Message::new(Role::User, "");
        for (number, piece) in text.split('@').enumerate() {
            if number > 0 {
                let source = Ok(Source::Data(Bytes::new()));
                Attached::default().add(&mut message, format!("f{number}"), source, true);
            }
            message.content.push_str(piece);
        }
        message
    }

    #[test]
    fn an_omitted_image_leaves_a_line_in_its_place() {
        let (mut message, mut omitted) = (illustrated("@问@@a\n@b"), Omitted::default());
        message.seams = vec![3, 4];
        prepend(&mut message, "é");
        omit(&mut message, &mut omitted);

        let note = "[image omitted: this model reads only text]";
        let parts = message.parts().join("|").replace(note, "N");
        assert_eq!(parts, "é\nN\n问|\nN\nN\na|\nN\nb");
        assert_eq!(
            omitted.entries(),
            ["f1=image", "f2=image", "f3=image", "f4=image"]
        );
    }
}
