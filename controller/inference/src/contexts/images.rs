//! The images of stored turns. A photo does not fit into a command, so each is an item that its turn owns,
//! and the turn's text only names it. An uploaded file is named, not copied.

use izar_common::id::{ItemId, TurnId};
use izar_common::image::{AttachmentSource, MessageAttachment};
use izar_state::conversations::TurnConversationLink;
use izar_state::items::ItemKind;
use izar_state::items::attachments::owners;
use serde::{Deserialize, Serialize};

use super::StoredExchange;
use crate::auth::ApiCaller;
use crate::error::Error;
use crate::{InferenceService, audit_content, items};

/// What errors and omissions call an image of an earlier turn.
const EARLIER_IMAGE_FIELD_NAME: &str = "history";

/// A reference to an image in the text of an exchange.
#[derive(Debug, Serialize, Deserialize)]
pub struct StoredImageRef {
    /// The index of its message. `at` is its byte offset in that message.
    message: usize,
    at: usize,
    item: ItemId,
}

impl StoredExchange {
    /// Stores the files of the attachments. They expire if the exchange does not follow.
    pub(crate) async fn store_images(
        &mut self,
        inference: &InferenceService,
        caller: &ApiCaller,
        turn: TurnId,
        link: TurnConversationLink,
    ) -> Result<(), Error> {
        for (index, message) in self.messages.iter().enumerate() {
            for attachment in &message.attachments {
                let item = match &attachment.source {
                    AttachmentSource::File(_) => {
                        items::attachment_item_id(attachment).ok_or(Error::StorageUnreadable)?
                    }
                    AttachmentSource::Data(file) => {
                        let digest = audit_content::file_digest(inference, &caller.tenant, file);
                        let kind = ItemKind::Image { digest };
                        let item = inference.items.new_item(caller, kind, owners(turn, link));
                        inference.items.put(item, &(), file).await?.id
                    }
                };
                self.images.push(StoredImageRef {
                    message: index,
                    at: attachment.offset,
                    item,
                });
            }
        }
        Ok(())
    }

    /// Gives the messages their attachments back.
    pub(super) fn attach_images(&mut self) {
        for StoredImageRef {
            message,
            at: offset,
            item,
        } in self.images.drain(..)
        {
            self.messages[message].attachments.push(MessageAttachment {
                offset,
                field: EARLIER_IMAGE_FIELD_NAME.to_owned(),
                source: AttachmentSource::File(format!("{}{item}", items::FILE_ID_PREFIX)),
            });
        }
    }
}
