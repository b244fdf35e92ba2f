//! Remembers what was erased. Items and conversations consult these records to hide data; `retention`
//! removes it.
//!
//! Older backups still hold what was erased. So each erasure leaves a row, until the conversation would
//! have expired anyway. These rows are stored next to the backups, and every restore applies them.
//!
//! From feature level 3 on, a whole project or tenant is erased by a wipe (`wipes`). The older records for
//! that cover data by the time in its id, and keep this meaning.

pub(crate) mod copies;
pub(crate) mod marks;
mod records;
pub(crate) mod sweeps;
mod target;
pub mod users;
pub(crate) mod wipes;

use izar_common::id::{ProjectId, TenantId, TurnId};
use izar_common::wire::Wire;
use serde::{Deserialize, Serialize};

use crate::State;
use crate::base::names;
pub use crate::base::names::{ErasureName as Name, Scope};
use crate::base::rows::{self, Replicated};
pub(crate) use copies::Source;
pub(crate) use marks::Mark;
pub(crate) use sweeps::Sweep;
pub use target::ErasureTarget;
pub use wipes::Extent;

const DAY_MS: u64 = 86_400_000;
/// How much longer a site with a partner remembers an erasure. During a partition, the partner can keep
/// the conversation alive, and so can its backups.
const PARTNER_MS: u64 = 400 * DAY_MS;

/// In place of an id: all items that were created until the time of the erasure.
pub const ALL_ITEMS: TurnId = TurnId(u128::MAX);

/// The record of an erasure. It says nothing about what the texts were.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Erasure {
    pub tenant: TenantId,
    pub project: ProjectId,
    /// The stored form of its [`ErasureTarget`].
    pub turn: Option<TurnId>,
    pub at_ms: u64,
    pub expires_ms: u64,
}

impl Erasure {
    pub fn name(&self) -> Name {
        let scope = self
            .turn
            .map_or_else(|| Scope::All(self.tenant.clone()), Scope::Turn);
        (self.project.clone(), scope)
    }
}

impl State {
    /// Index of the entry with the latest erasure; 0 if there was none.
    pub fn last_erasure(&self) -> u64 {
        self.head.last_erasure
    }

    pub(crate) fn merged_erasure(&self, new: &Erasure) -> Erasure {
        let old = self.erasure(&new.name()).unwrap_or_else(|| new.clone());
        Erasure {
            tenant: (&old.tenant).max(&new.tenant).clone(),
            at_ms: old.at_ms.max(new.at_ms),
            expires_ms: old.expires_ms.max(new.expires_ms),
            ..new.clone()
        }
    }

    /// The erasures that can be forgotten, oldest first.
    pub(crate) fn expired_erasures(&self, now_ms: u64) -> impl Iterator<Item = Name> {
        let longer_ms = self.partner().map_or(0, |_| PARTNER_MS);
        self.erasures_ending_by(now_ms.saturating_sub(longer_ms))
            .map(|erasure| erasure.name())
    }
}

impl Wire for Erasure {
    const TYPE: u16 = rows::FIRST_TYPE + 20;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Erasure {
    const IS_CONFIG: bool = false;
    const IS_BULK: bool = true;

    fn id(&self) -> impl AsRef<[u8]> {
        let turn = self.turn.map_or(0, |turn| turn.0);
        let tenant = self.turn.map_or(self.tenant.as_str(), |_| "");
        [
            self.project.as_str().as_bytes(),
            &[0],
            &turn.to_be_bytes(),
            tenant.as_bytes(),
        ]
        .concat()
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.index_erasure(&self, 1);
        Ok(())
    }
}

impl From<&Erasure> for names::Name {
    fn from(erasure: &Erasure) -> Self {
        Self::Erasure(erasure.name())
    }
}
