//! The rows of erasures whose data is still being removed, and which ids they hide meanwhile.
//!
//! `retention` advances them.

use izar_common::id::{ItemId, ProjectId, TenantId, TurnId};
use izar_common::wire::{Tagged, Wire};
use serde::{Deserialize, Serialize};

use super::{ALL_ITEMS, Erasure, Mark, marks};
use crate::base::names::Scope;
use crate::base::rows::{self, Replicated};
use crate::bulk::Key;
use crate::{Event, State};

/// An erasure whose data is not all removed yet.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Sweep(pub Tagged<Place>);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Place {
    /// The id of the erasure's row, or of the round.
    pub erasure: Vec<u8>,
    /// The ids of the item and of the context to continue at.
    pub item: [u8; 16],
    pub context: [u8; 16],
    /// The turns and items that were removed and that no audit record counts yet.
    pub removed: u64,
    /// Set if a wipe began it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub round: Option<Tagged<Round>>,
}

/// What a round goes through. Attachments belong to both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Target {
    Contexts,
    Items,
}

/// What makes a [`Sweep`] a round.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Round {
    pub tenant: TenantId,
    pub project: ProjectId,
    pub target: Target,
    /// Grows if another wipe starts the round again, which voids its earlier marks.
    pub number: u64,
    /// Only marks are left to remove.
    pub is_ending: bool,
}

impl Target {
    /// The audit record for `count` removed turns or items.
    pub(crate) fn event(self, project: &ProjectId, count: u64) -> Event {
        Event::Erased {
            project: project.clone(),
            turn: (self == Self::Items).then_some(ALL_ITEMS),
            count,
        }
    }
}

impl Round {
    pub(crate) fn id(&self) -> Vec<u8> {
        sweep_id(&self.tenant, &self.project, self.target)
    }

    pub(crate) fn mark(&self, id: TurnId) -> Mark {
        Mark::Spared(self.id(), self.number, id)
    }
}

impl State {
    /// Whether erased data is hidden but not yet removed.
    pub fn has_pending_erasures(&self) -> bool {
        self.bulk
            .entries(Key::row::<Sweep>().all())
            .next()
            .is_some()
    }

    /// The same for one project.
    pub(crate) fn is_erasing(&self, project: &ProjectId) -> bool {
        let sweeps = Key::row::<Sweep>().name(project.as_str()).all();
        self.bulk.entries(sweeps).next().is_some()
    }

    /// The id through which all items of a project's tenant wait for their removal.
    pub(crate) fn hidden_items_through(&self, project: &ProjectId) -> Option<ItemId> {
        let tenant = &self.config.projects.get(project)?.tenant;
        let by_time = self
            .pending(project, Scope::Turn(ALL_ITEMS))
            .filter(|all| all.tenant == *tenant)
            .map(|all| first_id(all.at_ms.saturating_add(1)));
        let below = by_time.max(self.wiped_below(tenant, project, Target::Items))?;
        Some(ItemId(TurnId(below.checked_sub(1)?)))
    }

    /// The id below which a tenant's contexts wait for their removal, unless they are backdated.
    pub(crate) fn hidden_contexts_below(
        &self,
        tenant: &TenantId,
        project: &ProjectId,
    ) -> Option<u128> {
        let all = self.pending(project, Scope::All(tenant.clone()));
        let by_time = all.map(|all| first_id(all.at_ms));
        by_time.max(self.wiped_below(tenant, project, Target::Contexts))
    }

    fn pending(&self, project: &ProjectId, scope: Scope) -> Option<Erasure> {
        let erasure = self.erasure(&(project.clone(), scope));
        erasure.filter(|erasure| self.bulk.has(&key(erasure)))
    }

    /// The id below which a round spares nothing.
    fn wiped_below(&self, tenant: &TenantId, project: &ProjectId, target: Target) -> Option<u128> {
        let round = self.round(tenant, project, target)?;
        let spared = marks::spared(&round.id()).number(round.number);
        let first = self.bulk.entries(spared.all()).next();
        Some(first.map_or(u128::MAX, |mark| mark.last_id()))
    }

    /// A round that has data left to remove.
    pub(crate) fn round(
        &self,
        tenant: &TenantId,
        project: &ProjectId,
        target: Target,
    ) -> Option<Round> {
        let Sweep(Tagged(place)) = self.stored_sweep(&sweep_id(tenant, project, target))?;
        Some(place.round?.0).filter(|round| !round.is_ending)
    }

    pub(crate) fn stored_sweep(&self, id: &[u8]) -> Option<Sweep> {
        self.bulk.get(&Key::row::<Sweep>().bytes(id))
    }
}

pub(crate) fn key(erasure: &Erasure) -> Key {
    Key::row::<Sweep>().bytes(erasure.id().as_ref())
}

/// The lowest id that is made at a time.
fn first_id(ms: u64) -> u128 {
    u128::from(ms).saturating_mul(1 << 80)
}

/// Like the id of any sweep, it begins with the project. No erasure has the rest.
fn sweep_id(tenant: &TenantId, project: &ProjectId, target: Target) -> Vec<u8> {
    let reserved = Key(Vec::new()).name(project.as_str()).id(u128::MAX);
    reserved.bytes(&[target as u8]).name(tenant.as_str()).0
}

impl Wire for Sweep {
    const TYPE: u16 = rows::FIRST_TYPE + 39;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Sweep {
    const IS_CONFIG: bool = false;
    const IS_BULK: bool = true;

    fn id(&self) -> impl AsRef<[u8]> {
        &self.0.erasure
    }

    fn load(self, _: &mut State) -> Result<(), rows::Error> {
        Ok(())
    }
}
