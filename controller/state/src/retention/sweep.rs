//! Removes what an erasure covers in batches, from feature level 2 on.
//!
//! The entry that records an erasure removes the first batch, which is all for most. If more is left,
//! a [`Sweep`] remembers the place, and each `Expire` command continues there. While a project has a
//! sweep, every read checks its rows against the erasures, so they are hidden at once.

use izar_common::id::{ItemId, ProjectId, TurnId};
use izar_common::wire::{self, Tagged};

use crate::base::journal::{BATCH, Step};
use crate::base::rows::Replicated;
use crate::bulk::Key;
use crate::conversations::Exchange;
use crate::erasures::sweeps::{Place, key};
use crate::erasures::{ALL_ITEMS, Erasure, Sweep};
use crate::{Event, State};

/// How many sweeps take turns. Others wait until one of them ends.
const SWEEPS_AT_ONCE: usize = 16;

impl State {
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
    pub(super) fn continue_sweeps(&mut self, step: &mut Step) {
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

    /// Sweeps take turns, so that a small erasure does not wait for hours behind a large one.
    fn next_sweep(&self, index: u64) -> Option<Sweep> {
        let sweeps = self.bulk.rows(Key::row::<Sweep>().all());
        let mut sweeps: Vec<Sweep> = sweeps.take(SWEEPS_AT_ONCE).collect();
        // The entries that continue sweeps may come at even distances, so their index alone would not do.
        let turn = (wire::checksum(&index.to_be_bytes()) as usize).checked_rem(sweeps.len())?;
        Some(sweeps.swap_remove(turn))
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
}
