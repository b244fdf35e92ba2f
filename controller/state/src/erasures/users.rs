//! Erasures of an end user's stored turns, from feature level 3 on.
//!
//! An exchange lists its user among its sources, under a reserved id, and the [`ErasureRecord`] names that id. So
//! the index, the sweep, the feeds and the lists next to backups treat a user like a cited file.
//!
//! Unlike a file, a user can return. The erasure's `at_ms` therefore serves as a version, which grows with
//! each erasure. A later exchange has a second reserved source: the version that its site had applied. Only
//! a higher version covers it.

use izar_common::id::{ItemId, ProjectId, TurnId};

use super::{ErasureKeyScope, ErasureRecord};
use crate::ReplicatedState;
use crate::turns::user::EndUserDigest;

/// The first two bytes of the reserved ids. No timestamp reaches them, and those of wipes are higher.
const ERASURE_VERSION_LINK_ID_PREFIX: u16 = 0xfffd;
const END_USER_ERASURE_LINK_ID_PREFIX: u16 = 0xfffe;

/// What one of an exchange's sources stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExchangeErasureLink {
    Item(ItemId),
    User(EndUserDigest),
    Version(u64),
}

/// Whether an id is reserved for end users or wipes. Only an exchange that names a user has one among its sources.
pub fn is_reserved_id(id: TurnId) -> bool {
    id.0 >> 112 >= u128::from(ERASURE_VERSION_LINK_ID_PREFIX)
}

impl ExchangeErasureLink {
    pub(crate) fn decode(id: ItemId) -> Self {
        let ItemId(TurnId(bits)) = id;
        match (bits >> 112) as u16 {
            END_USER_ERASURE_LINK_ID_PREFIX => Self::User(EndUserDigest::from_bits(bits)),
            ERASURE_VERSION_LINK_ID_PREFIX => Self::Version(bits as u64),
            _ => Self::Item(id),
        }
    }

    pub(crate) fn id(self) -> ItemId {
        let reserved = |kind: u16, bits: u128| ItemId(TurnId(u128::from(kind) << 112 | bits));
        match self {
            Self::Item(id) => id,
            Self::User(user) => reserved(END_USER_ERASURE_LINK_ID_PREFIX, user.bits()),
            Self::Version(version) => reserved(ERASURE_VERSION_LINK_ID_PREFIX, version.into()),
        }
    }

    pub(crate) fn user(self) -> Option<EndUserDigest> {
        match self {
            Self::User(user) => Some(user),
            _ => None,
        }
    }

    pub(crate) fn version(self) -> Option<u64> {
        match self {
            Self::Version(version) => Some(version),
            _ => None,
        }
    }
}

impl ReplicatedState {
    /// The latest erasure of a user.
    pub(crate) fn user_erasure(
        &self,
        project: &ProjectId,
        user: EndUserDigest,
    ) -> Option<ErasureRecord> {
        self.erasure(&(
            project.clone(),
            ErasureKeyScope::Turn(ExchangeErasureLink::User(user).id().0),
        ))
    }
}
