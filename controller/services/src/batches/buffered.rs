//! Stores an item whose content comes in pieces of any size.

use izar_inference::error::Error;
use izar_inference::items;
use izar_inference::items::Items;
use izar_state::items::{Item, PART_BYTES};
use serde::Serialize;

pub struct Buffered<'a> {
    writer: items::Writer<'a>,
    /// The beginning of the next part.
    part: Vec<u8>,
    /// The bytes of content that have not come yet.
    left: usize,
}

impl<'a> Buffered<'a> {
    /// Stores the label of an item whose content has `bytes`.
    pub async fn begin(
        items: &'a Items,
        item: Item,
        label: &impl Serialize,
        bytes: usize,
    ) -> Result<Self, Error> {
        Ok(Self {
            writer: items::Writer::begin(items, item, label, bytes).await?,
            part: Vec::with_capacity(bytes.min(PART_BYTES)),
            left: bytes,
        })
    }

    /// Adds to the content. The item is whole once it has all its bytes.
    pub async fn write(&mut self, mut piece: &[u8]) -> Result<(), Error> {
        while !piece.is_empty() {
            let (fitting, rest) = piece.split_at(piece.len().min(PART_BYTES - self.part.len()));
            self.part.extend_from_slice(fitting);
            self.left -= fitting.len();
            piece = rest;
            if self.part.len() == PART_BYTES || self.left == 0 {
                self.writer.write(&self.part).await?;
                self.part.clear();
            }
        }
        Ok(())
    }
}
