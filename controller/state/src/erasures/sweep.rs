//! Removes what an erasure covers in batches, from feature level 2 on.
//!
//! The entry that records an erasure removes the first batch, which is all for most. If more is left,
//! a [`Sweep`] remembers the place, and each `Expire` command continues there. While a project has a
//! sweep, every read checks its rows against the erasures, so they are hidden at once.

use std::collections::BTreeSet;

use izar_common::id::{ItemId, ProjectId, TenantId, TurnId};
use izar_common::wire::{self, Tagged, Wire};
use serde::{Deserialize, Serialize};

use super::rounds::{Round, Target};
use super::{ALL_ITEMS, Erasure, Scope};
use crate::audit::Event;
use crate::bulk::Key;
use crate::contexts::Exchange;
use crate::contexts::chains::{with_descendants, without};
use crate::items::Item;
use crate::rows::{self, Replicated};
use crate::{BATCH, State, Step};

/// How many sweeps take turns. Others wait until one of them ends.
const SWEEPS_AT_ONCE: usize = 16;

/// An erasure whose data is not all removed yet.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Sweep(pub(super) Tagged<Place>);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Place {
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

    /// Whether a stored item waits for its removal.
    pub(crate) fn is_hidden(&self, item: &Item) -> bool {
        self.is_erasing(&item.project) && (self.is_wiped_item(item) || self.covers_lineage(item))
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

    /// A context as it will be after all sweeps; `None` if nothing of it remains.
    pub(crate) fn visible(&self, mut chain: Vec<Exchange>) -> Option<Vec<Exchange>> {
        if self.is_erasing(&chain.first()?.project) {
            let hidden = self.hidden_turns(&chain);
            chain = without(chain, &hidden);
        }
        (!chain.is_empty()).then_some(chain)
    }

    /// Removes the hidden turns of the context that an exchange is about to join, whose places it may need.
    /// A context that it begins is newer than any running wipe.
    pub(crate) fn sweep_ahead(&mut self, step: &mut Step, joining: &Exchange) {
        if self.is_erasing(&joining.project) {
            let chain = self.chain(&joining.project, joining.link.context);
            self.prune(step, &chain);
            if joining.link.parent.is_none() {
                self.spare_context(step, joining);
            }
        }
    }

    /// Removes the first batch of a recorded erasure, and returns the number of its turns and items.
    pub(super) fn begin_sweep(&mut self, step: &mut Step, erasure: &Erasure) -> u64 {
        let mut place = Place {
            erasure: erasure.id().as_ref().to_vec(),
            ..Place::default()
        };
        // An erasure with a later time starts from the beginning.
        if let Some(earlier) = self.bulk.get::<Sweep>(&key(erasure)) {
            place.removed = earlier.0.removed;
            self.bulk.delete(step, &earlier);
        }
        let is_done = self.sweep(step, erasure, &mut place);
        let removed = std::mem::take(&mut place.removed);
        if is_done {
            return removed;
        }
        self.bulk.save(step, &Sweep(Tagged(place)));
        self.items.touch();

        let project = &erasure.project;
        let is_hidden = |parent: &TurnId| {
            let chain = self.holding(project, *parent).unwrap_or_default();
            self.hidden_turns(&chain).contains(parent)
        };
        let requests = self.backgrounds.of(project);
        let parents = requests.filter_map(|request| request.parent);
        let hidden = parents.filter(is_hidden).collect();
        removed + self.erase_backgrounds(step, project, &hidden)
    }

    /// Removes the next batch. It is smaller than the first, because every request may meet one.
    pub(crate) fn continue_sweeps(&mut self, step: &mut Step) {
        step.budget = step.budget.min(BATCH / 4);
        while step.budget > 0 {
            let Some(Sweep(Tagged(mut place))) = self.next_sweep(step.index) else {
                return;
            };
            let Some(event) = self.continue_sweep(step, &mut place) else {
                return self.bulk.save(step, &Sweep(Tagged(place)));
            };
            self.audit(step, event);
            // It counts as complete only when all that follows erasures has seen this entry.
            self.head.last_erasure = step.index;
            self.bulk.delete(step, &Sweep(Tagged(place)));
            step.spend(1);
        }
    }

    /// Returns the sweep's audit record if nothing is left.
    fn continue_sweep(&mut self, step: &mut Step, place: &mut Place) -> Option<Event> {
        if let Some(Tagged(round)) = place.round.take() {
            let is_done = self.advance_round(step, round.clone(), place);
            return is_done.then(|| round.target.event(&round.project, place.removed));
        }
        let erasure = self.bulk.get(&Key::row::<Erasure>().bytes(&place.erasure));
        let erasure: Erasure = erasure.expect("an erasure with a sweep never expires");
        self.sweep(step, &erasure, place).then_some(Event::Erased {
            project: erasure.project,
            turn: erasure.turn,
            count: place.removed,
        })
    }

    /// The turns of a stored context that wait for their removal.
    fn hidden_turns(&self, chain: &[Exchange]) -> BTreeSet<TurnId> {
        let is_wiped = chain
            .first()
            .is_some_and(|first| self.is_wiped_context(first));
        with_descendants(chain, |exchange| is_wiped || self.covers_exchange(exchange))
    }

    /// Sweeps take turns, so that a small erasure does not wait for hours behind a large one.
    fn next_sweep(&self, index: u64) -> Option<Sweep> {
        let sweeps = self.bulk.rows(Key::row::<Sweep>().all());
        let mut sweeps: Vec<Sweep> = sweeps.take(SWEEPS_AT_ONCE).collect();
        // The entries that continue sweeps may come at even distances, so their index alone would not do.
        let turn = (wire::checksum(&index.to_be_bytes()) as usize).checked_rem(sweeps.len())?;
        Some(sweeps.swap_remove(turn))
    }

    fn pending(&self, project: &ProjectId, scope: Scope) -> Option<Erasure> {
        let erasure = self.erasure(&(project.clone(), scope));
        erasure.filter(|erasure| self.bulk.has(&key(erasure)))
    }

    fn covers_lineage(&self, item: &Item) -> bool {
        let mut lineage = item.owners.iter().chain([&item.id]);
        lineage.any(|id| self.covers_item(&item.tenant, &item.project, *id))
    }

    /// Works until the step's budget is spent. Returns whether nothing is left.
    fn sweep(&mut self, step: &mut Step, erasure: &Erasure, place: &mut Place) -> bool {
        let project = &erasure.project;
        // Each item costs something, so the budget ends before a list that was cut short.
        let enough = step.budget + 1;
        let items: Vec<ItemId> = match erasure.turn {
            None => return self.sweep_contexts(step, erasure, place),
            Some(ALL_ITEMS) => {
                let first = self.next_item(project, u128::from_be_bytes(place.item));
                let next = |last: &ItemId| self.next_item(project, last.0.0.checked_add(1)?);
                std::iter::successors(first, next).take(enough).collect()
            }
            Some(id) => {
                let is_left = |id: &ItemId| self.next_item(project, id.0.0) == Some(*id);
                let named = Some(ItemId(id)).filter(is_left);
                let owned = self.owned_ids(project, ItemId(id));
                owned.chain(named).take(enough).collect()
            }
        };
        items
            .into_iter()
            .all(|id| self.sweep_item(step, project, id, place))
    }

    /// The first item from the id `from` on that is stored or cited. A turn from the other site can
    /// arrive before its sources.
    fn next_item(&self, project: &ProjectId, from: u128) -> Option<ItemId> {
        let stored = self.stored_items(project, ItemId(TurnId(from))).next();
        let cited = self.next_cited(project, from);
        stored.map(|item| item.id).into_iter().chain(cited).min()
    }

    fn sweep_contexts(&mut self, step: &mut Step, erasure: &Erasure, place: &mut Place) -> bool {
        let mut chains = Vec::new();
        let mut is_done = true;
        let rest = self.chains_of(&erasure.project, u128::from_be_bytes(place.context));
        for chain in rest.take_while(|chain| chain[0].link.context.0.ms() < erasure.at_ms) {
            if step.budget == 0 {
                place.context = chain[0].link.context.0.0.to_be_bytes();
                is_done = false;
                break;
            }
            step.spend(chain.iter().map(Exchange::work).sum());
            chains.push(chain);
        }
        for chain in chains.iter().filter(|chain| erasure.follows(&chain[0])) {
            let turns = chain.iter().map(|exchange| exchange.turn).collect();
            place.removed += self.remove_erased(step, chain, &turns);
        }
        if is_done {
            self.drop_erased_attachments(step, &erasure.project);
        }
        is_done
    }

    /// Removes the turns that cite an erased item, then the item: its owners say that they are erased.
    fn sweep_item(
        &mut self,
        step: &mut Step,
        project: &ProjectId,
        id: ItemId,
        place: &mut Place,
    ) -> bool {
        if place.item != id.0.0.to_be_bytes() {
            place.item = id.0.0.to_be_bytes();
            place.context = [0; 16];
        }
        loop {
            if step.budget == 0 {
                return false;
            }
            let from = u128::from_be_bytes(place.context);
            let Some(context) = self.citing(project, id, from).next() else {
                break;
            };
            let chain = self.chain(project, context);
            step.spend(chain.iter().map(Exchange::work).sum());
            place.removed += self.prune(step, &chain);
            place.context = context.0.0.saturating_add(1).to_be_bytes();
        }
        step.spend(1);
        let item = self.stored_item(project, id);
        if let Some(item) = item.filter(|item| self.covers_lineage(item)) {
            step.spend(item.parts.into());
            place.removed += u64::from(self.drop_item(step, &item.name()));
        }
        true
    }

    /// Removes the turns of a context that any erasure covers. Those that cite an erased item get
    /// erasures of their own, which cover what follows from them at the other site.
    fn prune(&mut self, step: &mut Step, chain: &[Exchange]) -> u64 {
        for exchange in chain {
            if let Some(source) = self.source_erasure(exchange) {
                let turn = Some(exchange.turn);
                let own = self.merged_erasure(&Erasure { turn, ..source });
                self.record_erasure(step, &own);
            }
        }
        let turns = self.hidden_turns(chain);
        self.remove_erased(step, chain, &turns)
    }

    /// Removes turns with their attachments and the requests that follow them.
    pub(super) fn remove_erased(
        &mut self,
        step: &mut Step,
        chain: &[Exchange],
        turns: &BTreeSet<TurnId>,
    ) -> u64 {
        let Some(Exchange { project, .. }) = chain.first() else {
            return 0;
        };
        self.remove_from_chain(step, chain, turns);
        for turn in turns {
            let owned: Vec<_> = self.owned_ids(project, ItemId(*turn)).collect();
            for id in owned {
                self.drop_item(step, &(project.clone(), id));
            }
        }
        turns.len() as u64 + self.erase_backgrounds(step, project, turns)
    }
}

fn key(erasure: &Erasure) -> Key {
    Key::row::<Sweep>().bytes(erasure.id().as_ref())
}

/// The lowest id that is made at a time.
fn first_id(ms: u64) -> u128 {
    u128::from(ms).saturating_mul(1 << 80)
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
