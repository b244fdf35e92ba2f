//! Decodes what an erasure is about. Its record is a frozen format with one optional id, so reserved ids stand
//! for everything but a turn or an item. Reserve no more: another target needs a tagged successor.

use izar_common::id::{ItemId, TurnId};
use izar_common::wire::level;

use super::users::Cited;
use super::wipes::Extent;
use super::{ALL_ITEMS, Erasure};
use crate::turns::user::UserDigest;

/// What an erasure covers in its project. It also decides whether `Erasure::at_ms` is a time or a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErasureTarget {
    /// A turn and all that follow from it, or an item and all that it owns.
    One(TurnId),
    /// The conversations that began before its time.
    EarlierConversations,
    /// The items that were created until its time.
    EarlierItems,
    /// What a site stored for an end user before it applied this version (`users`).
    User(UserDigest),
    /// All that a site stored before it applied this version (`wipes`).
    Wipe(Extent),
}

impl ErasureTarget {
    /// Decodes the `turn` of an [`Erasure`], or of its audit record.
    pub fn of(turn: Option<TurnId>) -> Self {
        let id = match turn {
            None => return Self::EarlierConversations,
            Some(ALL_ITEMS) => return Self::EarlierItems,
            Some(id) => id,
        };
        let user = || Cited::of(ItemId(id)).user().map(Self::User);
        [Extent::Conversations, Extent::Tenant, Extent::Project]
            .into_iter()
            .find(|extent| *extent as u64 == (id.0 >> 64) as u64)
            .map(Self::Wipe)
            .or_else(user)
            .unwrap_or(Self::One(id))
    }
}

impl Erasure {
    pub fn target(&self) -> ErasureTarget {
        ErasureTarget::of(self.turn)
    }

    /// Whether it erases one turn or item, and not a whole project, tenant or end user.
    pub fn names_one_id(&self) -> bool {
        matches!(self.target(), ErasureTarget::One(_))
    }

    /// The feature level that knows its meaning.
    pub fn level(&self) -> u16 {
        match self.target() {
            ErasureTarget::One(_)
            | ErasureTarget::EarlierConversations
            | ErasureTarget::EarlierItems => level::FIRST,
            ErasureTarget::User(_) | ErasureTarget::Wipe(_) => level::THIRD,
        }
    }
}
