//! Puts the images of a conversation into its prompt.
//!
//! The chat template gets an image as a part of a message, and writes one marker for it. After the
//! prompt is encoded, each marker is replaced by the placeholders of its image and the tokens between
//! them.
//!
//! Templates may leave out images or whole messages, or move them, and a marker does not say which
//! image it stands for. So the template first sees each image as a private character in the text, which
//! shows where it ends up.

use izar_common::chat::{Conversation, TokenId};
use izar_common::image::{PreprocessedImage, is_placeholder};
use izar_vision::ImageProcessor;
use tokenizers::Tokenizer;

use crate::special::{self, SpecialTokenEscaper};
use crate::{Error, template};

/// How a model's prompts show images.
pub(super) struct ImagePromptFormat {
    pub processor: ImageProcessor,
    pub image_token: TokenId,
}

/// A conversation whose messages have a private-use character in the place of each image.
pub(super) struct ImageMarkedChat {
    pub chat: Conversation,
    /// The private-use characters, in the order of the images.
    marks: Vec<char>,
}

pub(super) fn count(chat: &Conversation) -> usize {
    let messages = chat.messages.iter();
    messages.map(|message| message.attachments.len()).sum()
}

impl ImagePromptFormat {
    pub(super) fn new(
        processor: &ImageProcessor,
        tokenizer: &Tokenizer,
        escaper: &SpecialTokenEscaper,
    ) -> Result<Self, Error> {
        let name = processor.marker();
        // The marker must be a control token. Otherwise a message could contain it.
        let marker = tokenizer.token_to_id(name);
        let marker = marker.filter(|token| escaper.is_marker(*token));
        Ok(Self {
            processor: processor.clone(),
            image_token: marker.ok_or_else(|| {
                Error::Tokenizer(format!("it lacks `{name}`, the special token for images"))
            })?,
        })
    }

    /// Returns the prompt with one marker for each image. `render` runs the template, and turns the
    /// characters that it is given into image parts.
    pub(super) fn render(
        &self,
        marked: &ImageMarkedChat,
        render: impl Fn(&[char]) -> Result<String, Error>,
    ) -> Result<String, Error> {
        let marks = &marked.marks[..];
        let as_text = render(&[])?;
        let rendered_marks = as_text.chars().filter(|c| marks.contains(c));
        if !rendered_marks.eq(marks.iter().copied()) {
            return Err(Error::Image(
                "the chat template leaves out, repeats or moves a message that has one; put images \
                 into messages of the user",
            ));
        }
        match render(marks) {
            Ok(prompt) if prompt.matches(self.processor.marker()).count() == marks.len() => {
                Ok(prompt)
            }
            Err(refusal @ Error::Refused(_)) => Err(refusal),
            // The template expects only text in some role, such as a tool's.
            _ => Ok(as_text.replace(marks, self.processor.template_text())),
        }
    }

    /// Replaces the marker of each image in an encoded prompt.
    pub(super) fn expand(
        &self,
        tokenizer: &Tokenizer,
        prompt: &[TokenId],
        chat: &Conversation,
    ) -> Result<Vec<TokenId>, Error> {
        let markers = prompt.iter().filter(|t| **t == self.image_token).count();
        if count(chat) != chat.images.len() || markers != chat.images.len() {
            return Err(Error::Image("the prompt has no place for one of them"));
        }

        let mut texts = prompt.split(|token| *token == self.image_token);
        let mut tokens = texts.next().unwrap_or_default().to_vec();
        for (image, text) in chat.images.iter().zip(texts) {
            tokens.extend(self.image_tokens(tokenizer, image)?);
            tokens.extend(text);
        }
        Ok(tokens)
    }

    /// Undoes [`Self::expand`].
    pub(super) fn collapse(
        &self,
        tokenizer: &Tokenizer,
        mut prompt: &[TokenId],
        images: &[PreprocessedImage],
    ) -> Option<Vec<TokenId>> {
        let first = |tokens: &[TokenId]| tokens.iter().copied().position(is_placeholder);
        let mut tokens = Vec::new();
        for image in images {
            let expanded = self.image_tokens(tokenizer, image).ok()?;
            let start = first(prompt)?.checked_sub(first(&expanded)?)?;
            tokens.extend(&prompt[..start]);
            tokens.push(self.image_token);
            prompt = prompt[start..].strip_prefix(&expanded[..])?;
        }
        tokens.extend(prompt);
        first(prompt).is_none().then_some(tokens)
    }

    /// The placeholders of an image, with the tokens around and between them.
    fn image_tokens(
        &self,
        tokenizer: &Tokenizer,
        image: &PreprocessedImage,
    ) -> Result<Vec<TokenId>, Error> {
        let encoding = tokenizer.encode_fast(self.processor.expand_marker(image), false);
        let encoding = encoding.map_err(|e| Error::Encode(e.to_string()))?;
        let mut tokens = encoding.get_ids().to_vec();
        let markers: Vec<_> = tokens
            .iter_mut()
            .filter(|t| **t == self.image_token)
            .collect();
        if markers.len() != image.tokens as usize {
            return Err(Error::Image("one was prepared for another model"));
        }
        for (marker, placeholder) in markers.into_iter().zip(image.placeholders()) {
            *marker = placeholder;
        }
        Ok(tokens)
    }
}

impl ImageMarkedChat {
    pub(super) fn new(chat: &Conversation) -> Result<Self, Error> {
        let texts = template::client_texts(chat);
        let mut unused_chars = special::unused_private_chars(texts.iter().map(|text| &**text));

        let mut chat = chat.clone();
        let mut marks = Vec::new();
        for message in &mut chat.messages {
            let text = std::mem::take(&mut message.content);
            let mut consumed = 0;
            for attachment in &message.attachments {
                let before = text.get(consumed..attachment.offset);
                message.content += before.ok_or(Error::Image("one is outside its message"))?;
                let mark = unused_chars
                    .next()
                    .ok_or_else(special::no_private_chars_left)?;
                message.content.push(mark);
                marks.push(mark);
                consumed = attachment.offset;
            }
            message.content += &text[consumed..];
        }
        Ok(Self { chat, marks })
    }
}
