//! Turns the attachments of a chat into images for its model, or leaves them out if it reads only text.

use std::collections::BTreeSet;

use bytes::Bytes;
use izar_common::chat::{ChatMessage, Conversation, MessageRole};
use izar_common::id::{Hash, ItemId};
use izar_common::image::{
    AttachmentSource, MAX_JOB_PIXEL_BYTES, MessageAttachment, PreprocessedImage,
};
use izar_state::items::{ItemKind, ProjectItem};
use izar_text::ImageProcessor;

use crate::attachments::AttachmentOmissionReason;
use crate::auth::ApiCaller;
use crate::contexts::PastTurn;
use crate::error::Error;
use crate::file_access::FileUse;
use crate::input::{GenerationOptions, ImagePixelLimits, Prompt};
pub use crate::items::attachment_item_id;
use crate::memory::MemoryReservation;
use crate::models::ResolvedModel;
use crate::omissions::OmittedRequestFields;
use crate::parts::{self, MessagePart};
use crate::{InferenceService, attachments, audit_content, image_cache};

/// The most images in a prompt. Each may need a reader process, and has its digest in the turn's record.
pub const MAX_PROMPT_IMAGES: usize = 64;

/// Reads the images of one request.
#[derive(Clone, Copy)]
pub struct ImageAttachmentReader<'a> {
    pub inference: &'a InferenceService,
    pub model: &'a ResolvedModel,
    pub caller: &'a ApiCaller,
    pub pixel_limits: ImagePixelLimits,
}

/// What the record of a turn says about the images in its request.
#[derive(Debug, Default)]
pub struct TurnImageProvenance {
    /// The keyed digest of each file.
    pub digests: Vec<Hash>,
    /// The images that were uploaded before.
    pub uploads: BTreeSet<ItemId>,
}

impl ImageAttachmentReader<'_> {
    /// Decodes the images of a request's own messages, and reserves `memory` for them.
    pub async fn read(
        self,
        prompt: &mut Prompt,
        options: &mut GenerationOptions,
        memory: &mut MemoryReservation,
    ) -> Result<TurnImageProvenance, Error> {
        match prompt {
            Prompt::Chat(chat) if all_attachments(&chat.messages).next().is_some() => {
                match self.model.tokenizer.image_processor() {
                    Some(_) => Box::pin(self.read_all(chat, options, memory)).await,
                    None => self
                        .omit_or_refuse(chat, options)
                        .map(|()| TurnImageProvenance::default()),
                }
            }
            _ => Ok(TurnImageProvenance::default()),
        }
    }

    /// Returns the images of the newest stored turns, turn by turn: of the last `required_turns`, and of as many before
    /// them as may fit beside `new_images` into `max_prompt_tokens`.
    pub async fn read_past_turns(
        self,
        past_turns: &[PastTurn],
        required_turns: usize,
        new_images: &[PreprocessedImage],
        max_prompt_tokens: usize,
        memory: &mut MemoryReservation,
    ) -> Result<Vec<Vec<PreprocessedImage>>, Error> {
        let mut images_by_turn = Vec::new();
        let mut all_images = new_images.to_vec();
        'turns: for turn in past_turns.iter().rev() {
            let mut images = Vec::new();
            for attachment in all_attachments(&turn.messages) {
                let item =
                    find_stored_file(self.inference, self.caller, attachment, |_| true).await;
                let item = item.map_err(|error| match error {
                    Error::OutOfScope { .. } => error,
                    // The image may still be on its way from the other site.
                    _ => Error::StorageUnreadable,
                })?;
                let image = match self.decode_item(&attachment.field, &item, memory).await {
                    // An earlier model of the conversation may have taken other shapes.
                    Err(Error::Invalid { .. }) if images_by_turn.len() >= required_turns => {
                        break 'turns;
                    }
                    image => image?,
                };
                all_images.push(image.clone());
                images.push(image);

                let checked = check_count(&attachment.field, all_images.len())
                    .and_then(|()| check_pixel_bytes(&attachment.field, &all_images));
                let tokens: usize = all_images.iter().map(|image| image.tokens as usize).sum();
                if images_by_turn.len() < required_turns {
                    checked?;
                } else if checked.is_err() || tokens > max_prompt_tokens {
                    break 'turns;
                }
            }
            images_by_turn.push(images);
        }
        images_by_turn.reverse();
        Ok(images_by_turn)
    }

    fn omit_or_refuse(
        self,
        chat: &mut Conversation,
        options: &mut GenerationOptions,
    ) -> Result<(), Error> {
        for (is_required, message) in attachments::required_messages(&chat.messages)
            .into_iter()
            .zip(&mut chat.messages)
        {
            if let Some(image) = message.attachments.first().filter(|_| is_required) {
                let name = self.model.name();
                let detail = format!("it is an image, and the model `{name}` reads only text");
                return Err(Error::unsupported(&image.field, &detail));
            }
            replace_with_notes(self.model, message, &mut options.omissions);
        }
        Ok(())
    }

    async fn read_all(
        self,
        chat: &mut Conversation,
        options: &mut GenerationOptions,
        memory: &mut MemoryReservation,
    ) -> Result<TurnImageProvenance, Error> {
        check_roles_and_count(&chat.messages)?;

        let mut sources = TurnImageProvenance::default();
        for (is_required, message) in attachments::required_messages(&chat.messages)
            .into_iter()
            .zip(&mut chat.messages)
        {
            let mut notes = Vec::new();
            for attachment in &message.attachments {
                let read = async {
                    options.attachments.check_has_content(attachment)?;
                    self.read_attachment(attachment, &mut sources, memory).await
                };
                notes.push(match read.await {
                    Err(Error::Invalid { .. } | Error::OutOfScope { .. }) if !is_required => {
                        Some(attachments::omission_note(
                            attachment,
                            "image",
                            AttachmentOmissionReason::Unreadable,
                            &mut options.omissions,
                        ))
                    }
                    image => {
                        chat.images.push(image?);
                        check_pixel_bytes(&attachment.field, &chat.images)?;
                        None
                    }
                });
            }
            let mut notes = notes.into_iter();
            parts::replace_attachments(message, self.model.tokenizer.part_separator(), |_| {
                notes.next()?
            });
            if let Some(processor @ ImageProcessor::DeepSeekOcr2(_)) =
                self.model.tokenizer.image_processor()
            {
                drop_markers(message, processor.marker());
            }
        }
        Ok(sources)
    }

    async fn read_attachment(
        self,
        attachment: &MessageAttachment,
        sources: &mut TurnImageProvenance,
        memory: &mut MemoryReservation,
    ) -> Result<PreprocessedImage, Error> {
        let field = &attachment.field;
        let (digest, image) = match &attachment.source {
            AttachmentSource::Data(file) => self.decode_inline(field, file, memory).await?,
            AttachmentSource::File(_) => {
                let is_upload = |kind: &ItemKind| matches!(kind, ItemKind::File { .. });
                let item =
                    find_stored_file(self.inference, self.caller, attachment, is_upload).await?;
                let image = self.decode_item(field, &item, memory).await?;
                sources.uploads.insert(item.id);
                (item_digest(&item)?, image)
            }
        };
        sources.digests.push(digest);
        Ok(image)
    }

    async fn decode_inline(
        self,
        field: &str,
        file: &Bytes,
        memory: &mut MemoryReservation,
    ) -> Result<(Hash, PreprocessedImage), Error> {
        let inference = self.inference;
        let tenant = &self.caller.tenant;
        let digest = audit_content::file_digest(inference, tenant, file);
        let file = std::future::ready(Ok(file));
        let image = image_cache::get_or_decode(
            inference,
            (self.model, self.pixel_limits),
            tenant,
            (field, digest),
            file,
            memory,
        );
        Ok((digest, image.await?))
    }

    async fn decode_item(
        self,
        field: &str,
        item: &ProjectItem,
        memory: &mut MemoryReservation,
    ) -> Result<PreprocessedImage, Error> {
        let mut read_memory = memory.new_for_same_key();
        let file = async {
            read_memory.grow_for_file(item.bytes as usize)?;
            self.inference.items.read_content(item).await
        };
        let field_and_digest = (field, item_digest(item)?);
        image_cache::get_or_decode(
            self.inference,
            (self.model, self.pixel_limits),
            &item.tenant,
            field_and_digest,
            file,
            memory,
        )
        .await
    }
}

/// Finds the stored file that an attachment names, if the caller may read it.
pub(super) async fn find_stored_file(
    inference: &InferenceService,
    caller: &ApiCaller,
    attachment: &MessageAttachment,
    matches_kind: fn(&ItemKind) -> bool,
) -> Result<ProjectItem, Error> {
    let project = &caller.project.id;
    let find = || {
        inference
            .items
            .find(project, attachment_item_id(attachment)?, matches_kind)
            .ok()
    };
    let mut found = find();
    if found.is_none() {
        // Another controller may have stored it a moment ago.
        inference.raft.read_index().await?;
        found = find();
    }
    let item = found.ok_or_else(|| {
        let field = &attachment.field;
        let message = format!("`{field}`: this project has no file with this id");
        Error::invalid(field, message)
    })?;
    inference
        .items
        .check_file_access(caller, &item, FileUse::Input)?;
    Ok(item)
}

/// Writes an image's pixels to a new file, for a provider. Metadata, thumbnails and further frames may hold text that
/// no word list has seen.
pub(super) async fn reencode(
    inference: &InferenceService,
    caller: &ApiCaller,
    field: &str,
    file: &[u8],
    memory: &mut MemoryReservation,
) -> Result<Bytes, Error> {
    let readers = &inference.budget.pools.image_readers;
    let _reader_permit = readers.acquire(&caller.tenant).await?;
    let reserve = |bytes| memory.grow(bytes).map_err(Error::from);
    match izar_documents::reader::reencode_image(file, reserve).await {
        Err(Error::Invalid { message, .. }) => {
            Err(Error::invalid(field, format!("`{field}`: {message}")))
        }
        encoded => encoded.map(Bytes::from),
    }
}

/// Replaces each image of a message by a note, for a model that reads only text.
pub(super) fn replace_with_notes(
    model: &ResolvedModel,
    message: &mut ChatMessage,
    omissions: &mut OmittedRequestFields,
) {
    parts::replace_attachments(message, model.tokenizer.part_separator(), |image| {
        Some(attachments::omission_note(
            image,
            "image",
            AttachmentOmissionReason::Unsupported,
            omissions,
        ))
    });
}

/// The vendor's prompts for OCR name each image by its marker. The template writes that already.
fn drop_markers(message: &mut ChatMessage, marker: &str) {
    let mut remaining = message.attachments.len();
    let mut message_parts = parts::take(message);
    for part in &mut message_parts {
        if let MessagePart::Text(text) = part {
            let count = text.matches(marker).count().min(remaining);
            *text = text.replacen(marker, "", count);
            remaining -= count;
        }
    }
    parts::append_joined(message, message_parts, "");
}

/// The attachments of all messages, in order.
pub fn all_attachments(messages: &[ChatMessage]) -> impl Iterator<Item = &MessageAttachment> {
    messages.iter().flat_map(|message| &message.attachments)
}

/// The memory of decoded images.
pub fn pixel_bytes(images: &[PreprocessedImage]) -> usize {
    images.iter().map(PreprocessedImage::byte_len).sum()
}

fn item_digest(item: &ProjectItem) -> Result<Hash, Error> {
    match item.kind {
        ItemKind::File { digest } | ItemKind::Image { digest } => Ok(digest),
        _ => Err(Error::StorageUnreadable),
    }
}

/// Checks what needs no decoding: the number of images, and the roles of their messages.
pub(super) fn check_roles_and_count(messages: &[ChatMessage]) -> Result<(), Error> {
    let misplaced = messages
        .iter()
        .filter(|message| !matches!(message.role, MessageRole::User | MessageRole::Tool))
        .find_map(|message| message.attachments.first());
    if let Some(image) = misplaced {
        let detail = "only a user's message or the result of a tool can have an image";
        return Err(Error::unsupported(&image.field, detail));
    }
    (1..)
        .zip(all_attachments(messages))
        .try_for_each(|(count, image)| check_count(&image.field, count))
}

fn check_count(field: &str, count: usize) -> Result<(), Error> {
    if count <= MAX_PROMPT_IMAGES {
        return Ok(());
    }
    let message = format!("`{field}`: a request may have at most {MAX_PROMPT_IMAGES} images");
    Err(Error::invalid(field, message))
}

fn check_pixel_bytes(field: &str, images: &[PreprocessedImage]) -> Result<(), Error> {
    if pixel_bytes(images) <= MAX_JOB_PIXEL_BYTES {
        return Ok(());
    }
    let message = format!(
        "`{field}`: scaled for this model, the images of the request have more than {} MiB of pixels; send fewer",
        MAX_JOB_PIXEL_BYTES >> 20
    );
    Err(Error::invalid(field, message))
}
