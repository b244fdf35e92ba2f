//! The rows of erasures whose data is still being removed, and which ids they hide meanwhile.
//!
//! `retention` advances them.

use izar_common::id::{ItemId, ProjectId, TenantId, TurnId};
use izar_common::wire::{Extensible, WireMessage};
use izar_tables::EncodedTableKey;
use serde::{Deserialize, Serialize};

use super::{ERASE_ALL_ITEMS_ID, ErasureBookkeepingEntry, ErasureRecord, marks};
use crate::base::names::ErasureKeyScope;
use crate::base::rows::{self, ReplicatedRow};
use crate::{AuditEvent, ReplicatedState};

/// An erasure whose data is not all removed yet.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ErasureSweep(pub Extensible<ErasureSweepCursor>);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ErasureSweepCursor {
    /// The id of the erasure's row, or of the round.
    pub erasure: Vec<u8>,
    /// The ids of the item and of the context to continue at.
    pub item: [u8; 16],
    pub context: [u8; 16],
    /// The turns and items that were removed and that no audit record counts yet.
    pub removed: u64,
    /// Set if a wipe began the sweep.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub round: Option<Extensible<ProjectWipePass>>,
}

/// The data that a wipe's round scans. Attachments belong to both kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WipeRoundDataKind {
    Contexts,
    Items,
}

/// The sweep of a wipe: one pass through a project's contexts or items.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ProjectWipePass {
    pub tenant: TenantId,
    pub project: ProjectId,
    pub target: WipeRoundDataKind,
    /// Grows if another wipe restarts the round, which invalidates its earlier marks.
    pub number: u64,
    /// Only marks are left to remove.
    pub is_ending: bool,
}

impl WipeRoundDataKind {
    /// The audit record for `count` removed turns or items.
    pub(crate) fn audit_event(self, project: &ProjectId, count: u64) -> AuditEvent {
        AuditEvent::Erased {
            project: project.clone(),
            turn: (self == Self::Items).then_some(ERASE_ALL_ITEMS_ID),
            count,
        }
    }
}

impl ProjectWipePass {
    pub(crate) fn id(&self) -> Vec<u8> {
        round_id(&self.tenant, &self.project, self.target)
    }

    pub(crate) fn spared_mark(&self, id: TurnId) -> ErasureBookkeepingEntry {
        ErasureBookkeepingEntry::Spared(self.id(), self.number, id)
    }
}

impl ReplicatedState {
    /// Whether erased data is hidden but not yet removed.
    pub fn has_pending_erasures(&self) -> bool {
        self.bulk
            .entries(EncodedTableKey::row::<ErasureSweep>().prefix_range())
            .next()
            .is_some()
    }

    /// Whether erased data of one project is hidden but not yet removed.
    pub(crate) fn is_erasing(&self, project: &ProjectId) -> bool {
        let sweeps = EncodedTableKey::row::<ErasureSweep>()
            .name(project.as_str())
            .prefix_range();
        self.bulk.entries(sweeps).next().is_some()
    }

    /// The id through which all items of a project's tenant wait for their removal.
    pub(crate) fn hidden_items_through(&self, project: &ProjectId) -> Option<ItemId> {
        let tenant = &self.config.projects.get(project)?.tenant;
        let by_time = self
            .pending_erasure(project, ErasureKeyScope::Turn(ERASE_ALL_ITEMS_ID))
            .filter(|erasure| erasure.tenant == *tenant)
            .map(|erasure| lowest_id_at(erasure.at_ms.saturating_add(1)));
        let below = by_time.max(self.wiped_below(tenant, project, WipeRoundDataKind::Items))?;
        Some(ItemId(TurnId(below.checked_sub(1)?)))
    }

    /// The id below which a tenant's contexts wait for their removal, unless they are backdated.
    pub(crate) fn hidden_contexts_below(
        &self,
        tenant: &TenantId,
        project: &ProjectId,
    ) -> Option<u128> {
        let erasure = self.pending_erasure(project, ErasureKeyScope::All(tenant.clone()));
        let by_time = erasure.map(|erasure| lowest_id_at(erasure.at_ms));
        by_time.max(self.wiped_below(tenant, project, WipeRoundDataKind::Contexts))
    }

    fn pending_erasure(
        &self,
        project: &ProjectId,
        scope: ErasureKeyScope,
    ) -> Option<ErasureRecord> {
        let erasure = self.erasure(&(project.clone(), scope));
        erasure.filter(|erasure| self.bulk.has(&sweep_key(erasure)))
    }

    /// The id below which a round spares nothing.
    fn wiped_below(
        &self,
        tenant: &TenantId,
        project: &ProjectId,
        target: WipeRoundDataKind,
    ) -> Option<u128> {
        let round = self.active_wipe_round(tenant, project, target)?;
        let spared = marks::spared_prefix(&round.id()).number(round.number);
        let first = self.bulk.entries(spared.prefix_range()).next();
        Some(first.map_or(u128::MAX, |mark| mark.last_id()))
    }

    /// A round that has data left to remove.
    pub(crate) fn active_wipe_round(
        &self,
        tenant: &TenantId,
        project: &ProjectId,
        target: WipeRoundDataKind,
    ) -> Option<ProjectWipePass> {
        let ErasureSweep(Extensible(cursor)) =
            self.stored_sweep(&round_id(tenant, project, target))?;
        Some(cursor.round?.0).filter(|round| !round.is_ending)
    }

    pub(crate) fn stored_sweep(&self, id: &[u8]) -> Option<ErasureSweep> {
        self.bulk
            .get(&EncodedTableKey::row::<ErasureSweep>().bytes(id))
    }
}

pub(crate) fn sweep_key(erasure: &ErasureRecord) -> EncodedTableKey {
    EncodedTableKey::row::<ErasureSweep>().bytes(erasure.id().as_ref())
}

/// The lowest id that can be created at the time `ms`.
fn lowest_id_at(ms: u64) -> u128 {
    u128::from(ms).saturating_mul(1 << 80)
}

/// The id of a wipe's round. Like the id of any sweep, it begins with the project. No erasure's id has the rest.
fn round_id(tenant: &TenantId, project: &ProjectId, target: WipeRoundDataKind) -> Vec<u8> {
    let reserved = EncodedTableKey(Vec::new())
        .name(project.as_str())
        .id(u128::MAX);
    reserved.bytes(&[target as u8]).name(tenant.as_str()).0
}

impl WireMessage for ErasureSweep {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 39;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for ErasureSweep {
    const IS_CONFIG_ROW: bool = false;
    const IS_BULK_ROW: bool = true;

    fn id(&self) -> impl AsRef<[u8]> {
        &self.0.erasure
    }

    fn load(self, _: &mut ReplicatedState) -> Result<(), rows::Error> {
        Ok(())
    }
}
