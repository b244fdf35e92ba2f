//! Decodes what an erasure is about. Its record is a frozen format with one optional id, so reserved ids stand
//! for everything but a turn or an item. Reserve no more: another target needs an extensible successor.

use izar_common::id::{ItemId, TurnId};
use izar_common::wire::level;

use super::users::ExchangeErasureLink;
use super::wipes::WipeScope;
use super::{ERASE_ALL_ITEMS_ID, ErasureRecord};
use crate::turns::user::EndUserDigest;

/// What an erasure covers in its project. It also decides whether `ErasureRecord::at_ms` is a time or a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErasureTarget {
    /// A turn and all that follow from it, or an item and all that it owns.
    TurnOrItem(TurnId),
    /// The conversations that began before its time.
    EarlierConversations,
    /// The items that were created until its time.
    EarlierItems,
    /// What a site stored for an end user before it applied this version (`users`).
    User(EndUserDigest),
    /// All that a site stored before it applied this version (`wipes`).
    Wipe(WipeScope),
}

impl ErasureTarget {
    /// Decodes the `turn` of an [`ErasureRecord`], or of its audit record.
    pub fn decode(turn: Option<TurnId>) -> Self {
        let id = match turn {
            None => return Self::EarlierConversations,
            Some(ERASE_ALL_ITEMS_ID) => return Self::EarlierItems,
            Some(id) => id,
        };
        let user = || {
            ExchangeErasureLink::decode(ItemId(id))
                .user()
                .map(Self::User)
        };
        [
            WipeScope::Conversations,
            WipeScope::Tenant,
            WipeScope::Project,
        ]
        .into_iter()
        .find(|scope| *scope as u64 == (id.0 >> 64) as u64)
        .map(Self::Wipe)
        .or_else(user)
        .unwrap_or(Self::TurnOrItem(id))
    }
}

impl ErasureRecord {
    pub fn target(&self) -> ErasureTarget {
        ErasureTarget::decode(self.turn)
    }

    /// Whether it erases one turn or item, and not a whole project, tenant or end user.
    pub fn targets_one_id(&self) -> bool {
        matches!(self.target(), ErasureTarget::TurnOrItem(_))
    }

    /// The feature level that knows its meaning.
    pub fn level(&self) -> u16 {
        match self.target() {
            ErasureTarget::TurnOrItem(_)
            | ErasureTarget::EarlierConversations
            | ErasureTarget::EarlierItems
            | ErasureTarget::User(_)
            | ErasureTarget::Wipe(_) => level::FEATURE_LEVEL_5,
        }
    }
}
