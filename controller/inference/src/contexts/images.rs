//! The images of stored turns. A photo does not fit into a command, so each is an item that its turn owns,
//! and the turn's text only names it. An uploaded file is named, not copied.

use izar_common::id::{ItemId, TurnId};
use izar_common::image::{Attachment, Source};
use izar_state::conversations::Link;
use izar_state::items::Kind;
use izar_state::items::attachments::owners;
use serde::{Deserialize, Serialize};

use super::Stored;
use crate::auth::Caller;
use crate::error::Error;
use crate::{Inference, evidence, items};

/// What errors and omissions call an image of an earlier turn.
const FIELD: &str = "history";

/// An image in the text of an exchange.
#[derive(Debug, Serialize, Deserialize)]
pub struct Kept {
    /// The index of its message, and its place in that.
    message: usize,
    at: usize,
    item: ItemId,
}

impl Stored {
    /// Stores the files of the attachments. They expire if the exchange does not follow.
    pub(crate) async fn keep_images(
        &mut self,
        inference: &Inference,
        caller: &Caller,
        turn: TurnId,
        link: Link,
    ) -> Result<(), Error> {
        for (index, message) in self.messages.iter().enumerate() {
            for attachment in &message.attachments {
                let item = match &attachment.source {
                    Source::File(_) => items::item_id(attachment).ok_or(Error::MissingText)?,
                    Source::Data(file) => {
                        let digest = evidence::file_digest(inference, &caller.tenant, file);
                        let kind = Kind::Image { digest };
                        let item = inference.items.describe(caller, kind, owners(turn, link));
                        inference.items.put(item, &(), file).await?.id
                    }
                };
                self.images.push(Kept {
                    message: index,
                    at: attachment.at,
                    item,
                });
            }
        }
        Ok(())
    }

    /// Gives the messages their attachments back.
    pub(super) fn attach_images(&mut self) {
        for Kept { message, at, item } in self.images.drain(..) {
            self.messages[message].attachments.push(Attachment {
                at,
                field: FIELD.to_owned(),
                source: Source::File(format!("{}{item}", items::FILE_PREFIX)),
            });
        }
    }
}
