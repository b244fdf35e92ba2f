//! Sealed texts on their way from the log to the disk (`izar_consensus::texts`). The state keeps only their ids
//! and sizes.
//!
//! The log must not keep them either, or erasing a text would leave a copy there. So the leader has the
//! log purged once every member has the entries with texts.

use bytes::Bytes;
use izar_common::id::{ItemId, TenantId, TurnId};

use crate::ReplicatedState;

/// Identifies a sealed text: its turn, then which of the turn's two texts it is. For a part of an item: the item, then
/// the part's index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SealedTextId(pub [u8; 17]);

/// A text, encrypted under its tenant's key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedText {
    pub tenant: TenantId,
    pub id: SealedTextId,
    pub sealed: Bytes,
}

/// What an entry does to the texts on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SealedTextChange {
    Put(SealedText),
    Erase(SealedTextId),
    /// The text's row came from the other site without it. The text counts as missing until it is put.
    Expect(TenantId, SealedTextId),
}

impl SealedTextId {
    /// What was said and answered in a finished turn.
    pub fn exchange(turn: TurnId) -> Self {
        Self::new(turn, 0)
    }

    /// The request of a turn that runs in the background.
    pub fn request(turn: TurnId) -> Self {
        Self::new(turn, 1)
    }

    /// A part of an item. Ids are random, so changing their last byte does not collide with another id.
    pub fn part(item: ItemId, index: u16) -> Self {
        let [high, low] = index.to_be_bytes();
        Self::new(TurnId(item.0.0 ^ u128::from(high)), low)
    }

    fn new(turn: TurnId, part: u8) -> Self {
        let mut id = [part; 17];
        id[..16].copy_from_slice(&turn.0.to_be_bytes());
        Self(id)
    }
}

impl ReplicatedState {
    /// Index through which the log must be purged from every disk.
    pub fn purged_index(&self) -> u64 {
        self.head.purged
    }

    /// Whether entries with texts are still in the log.
    pub fn log_has_texts(&self) -> bool {
        self.head.last_text_index > self.head.purged
    }
}
