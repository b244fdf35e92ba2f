//! Stores an item whose content comes in pieces of any size.

use izar_inference::error::Error;
use izar_inference::items;
use izar_inference::items::ProjectItemStore;
use izar_state::items::{MAX_ITEM_PART_BYTES, ProjectItem};
use serde::Serialize;

pub struct BufferedItemWriter<'a> {
    writer: items::ProjectItemWriter<'a>,
    /// The beginning of the next part.
    part: Vec<u8>,
    /// The bytes of content that have not come yet.
    remaining_bytes: usize,
}

impl<'a> BufferedItemWriter<'a> {
    /// Stores the label of an item whose content has `bytes`.
    pub async fn begin(
        items: &'a ProjectItemStore,
        item: ProjectItem,
        label: &impl Serialize,
        bytes: usize,
    ) -> Result<Self, Error> {
        Ok(Self {
            writer: items::ProjectItemWriter::begin(items, item, label, bytes).await?,
            part: Vec::with_capacity(bytes.min(MAX_ITEM_PART_BYTES)),
            remaining_bytes: bytes,
        })
    }

    /// Appends to the content. The item is complete once it has all its bytes.
    pub async fn write(&mut self, mut piece: &[u8]) -> Result<(), Error> {
        while !piece.is_empty() {
            let (fitting, rest) =
                piece.split_at(piece.len().min(MAX_ITEM_PART_BYTES - self.part.len()));
            self.part.extend_from_slice(fitting);
            self.remaining_bytes -= fitting.len();
            piece = rest;
            if self.part.len() == MAX_ITEM_PART_BYTES || self.remaining_bytes == 0 {
                self.writer.write(&self.part).await?;
                self.part.clear();
            }
        }
        Ok(())
    }
}
