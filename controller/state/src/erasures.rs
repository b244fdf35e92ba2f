//! Remembers what was erased. Items and conversations consult these records to hide data; `retention`
//! removes it.
//!
//! Older backups still hold what was erased. So each erasure leaves a row, until the conversation would
//! have expired anyway. These rows are stored next to the backups, and every restore applies them.
//!
//! From feature level 3 on, a whole project or tenant is erased by a wipe (`wipes`). Older records of such erasures
//! cover data by the time in its id, and keep this meaning.

pub(crate) mod copies;
pub(crate) mod marks;
mod records;
pub(crate) mod sweeps;
mod target;
pub mod users;
pub(crate) mod wipes;

use izar_common::id::{ProjectId, TenantId, TurnId};
use izar_common::wire::{self, WireMessage};
use serde::{Deserialize, Serialize};

use crate::ReplicatedState;
use crate::base::names;
pub use crate::base::names::{ErasureId, ErasureKeyScope};
use crate::base::rows::{self, ReplicatedRow};
pub(crate) use copies::WipesAppliedByCopySource;
pub(crate) use marks::ErasureBookkeepingEntry;
pub(crate) use sweeps::ErasureSweep;
pub use target::ErasureTarget;
pub use wipes::WipeScope;

const DAY_MS: u64 = 86_400_000;
/// How much longer a site with a partner remembers an erasure. During a partition, the partner can keep
/// the conversation alive, and so can its backups.
const PARTNERED_ERASURE_EXTRA_RETENTION_MS: u64 = 400 * DAY_MS;

/// A reserved id that stands for all items that were created until the time of the erasure.
pub const ERASE_ALL_ITEMS_ID: TurnId = TurnId(u128::MAX);

/// The record of an erasure. It says nothing about what the texts were.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureRecord {
    pub tenant: TenantId,
    pub project: ProjectId,
    /// The stored form of its [`ErasureTarget`].
    pub turn: Option<TurnId>,
    pub at_ms: u64,
    pub expires_ms: u64,
}

impl ErasureRecord {
    pub fn erasure_id(&self) -> ErasureId {
        let scope = self.turn.map_or_else(
            || ErasureKeyScope::All(self.tenant.clone()),
            ErasureKeyScope::Turn,
        );
        (self.project.clone(), scope)
    }
}

/// Whether a stored row is needed to tell which of a tenant's items an unfinished erasure hides.
pub fn is_item_erasure_row(frame: &[u8], tenant: &TenantId) -> Result<bool, wire::Error> {
    Ok(match wire::type_of(frame)? {
        ErasureRecord::MESSAGE_TYPE => {
            let (erasure, _) = wire::decode::<ErasureRecord>(frame)?;
            erasure.tenant == *tenant && erasure.expires_ms == u64::MAX
        }
        ErasureSweep::MESSAGE_TYPE | ErasureBookkeepingEntry::MESSAGE_TYPE => true,
        _ => false,
    })
}

impl ReplicatedState {
    /// Index of the entry with the latest erasure; 0 if there was none.
    pub fn last_erasure_index(&self) -> u64 {
        self.head.last_erasure_index
    }

    pub(crate) fn merged_erasure(&self, new: &ErasureRecord) -> ErasureRecord {
        let old = self
            .erasure(&new.erasure_id())
            .unwrap_or_else(|| new.clone());
        ErasureRecord {
            tenant: (&old.tenant).max(&new.tenant).clone(),
            at_ms: old.at_ms.max(new.at_ms),
            expires_ms: old.expires_ms.max(new.expires_ms),
            ..new.clone()
        }
    }

    /// The erasures that can be forgotten, oldest first.
    pub(crate) fn expired_erasures(&self, now_ms: u64) -> impl Iterator<Item = ErasureId> {
        let extra_ms = self
            .partner()
            .map_or(0, |_| PARTNERED_ERASURE_EXTRA_RETENTION_MS);
        self.erasures_expiring_by(now_ms.saturating_sub(extra_ms))
            .map(|erasure| erasure.erasure_id())
    }
}

impl WireMessage for ErasureRecord {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 20;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for ErasureRecord {
    const IS_CONFIG_ROW: bool = false;
    const IS_BULK_ROW: bool = true;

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

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.index_erasure(&self, 1);
        Ok(())
    }
}

impl From<&ErasureRecord> for names::CrossSiteRowId {
    fn from(erasure: &ErasureRecord) -> Self {
        Self::Erasure(erasure.erasure_id())
    }
}
