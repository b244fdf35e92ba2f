//! The sweeps of a wipe: one round through a project's contexts, and one through its items.
//!
//! Ids do not say what is older than a wipe. So a round hides and removes everything of its tenant, except
//! for what is stored while it runs, which gets a mark. At its end, it removes these marks.

use izar_common::id::{ItemId, ProjectId, TenantId, TurnId};
use izar_common::wire::Tagged;

use crate::State;
use crate::base::journal::Step;
use crate::conversations::Exchange;
use crate::erasures::sweeps::{Place, Round, Target};
use crate::erasures::{Mark, Sweep, marks};

impl State {
    /// Removes the first batch, and returns the number of its turns or items.
    pub(super) fn begin_round(
        &mut self,
        step: &mut Step,
        tenant: &TenantId,
        project: &ProjectId,
        target: Target,
    ) -> u64 {
        let mut round = Round {
            tenant: tenant.clone(),
            project: project.clone(),
            target,
            number: 0,
            is_ending: false,
        };
        let mut place = Place {
            erasure: round.id(),
            ..Place::default()
        };
        if let Some(earlier) = self.stored_sweep(&place.erasure) {
            place.removed = earlier.0.removed;
            round.number = earlier.0.round.as_ref().map_or(0, |it| it.number + 1);
            self.bulk.delete(step, &earlier);
        }

        let is_done = self.advance_round(step, round, &mut place);
        let removed = std::mem::take(&mut place.removed);
        if !is_done {
            self.bulk.save(step, &Sweep(Tagged(place)));
            self.items.touch();
        }
        removed
    }

    /// Works until the step's budget is spent. Returns whether nothing is left.
    pub(super) fn advance_round(
        &mut self,
        step: &mut Step,
        mut round: Round,
        place: &mut Place,
    ) -> bool {
        if !round.is_ending {
            round.is_ending = match round.target {
                Target::Contexts => self.wipe_contexts(step, &round, place),
                Target::Items => self.wipe_items(step, &round, place),
            };
        }
        let is_done = round.is_ending && self.remove_marks(step, &round);
        place.round = Some(Tagged(round));
        is_done
    }

    fn wipe_contexts(&mut self, step: &mut Step, round: &Round, place: &mut Place) -> bool {
        loop {
            let from = u128::from_be_bytes(place.context);
            let Some(chain) = self.chains_of(&round.project, from).next() else {
                return true;
            };
            if step.budget == 0 {
                return false;
            }
            step.spend(chain.iter().map(Exchange::work).sum());
            let id = chain[0].link.context.0;
            if chain[0].tenant == round.tenant && !self.has_mark(&round.mark(id)) {
                let turns = chain.iter().map(|exchange| exchange.turn).collect();
                place.removed += self.remove_erased(step, &chain, &turns);
            }
            place.context = id.0.saturating_add(1).to_be_bytes();
        }
    }

    fn wipe_items(&mut self, step: &mut Step, round: &Round, place: &mut Place) -> bool {
        loop {
            let from = ItemId(TurnId(u128::from_be_bytes(place.item)));
            let Some(item) = self.stored_items(&round.project, from).next() else {
                return true;
            };
            if step.budget == 0 {
                return false;
            }
            step.spend(1);
            if item.tenant == round.tenant && !self.has_mark(&round.mark(item.id.0)) {
                step.spend(item.parts.into());
                place.removed += u64::from(self.drop_item(step, &item.name()));
            }
            place.item = item.id.0.0.saturating_add(1).to_be_bytes();
        }
    }

    fn remove_marks(&mut self, step: &mut Step, round: &Round) -> bool {
        let all = marks::spared(&round.id()).all();
        let batch: Vec<Mark> = self.bulk.rows(all.clone()).take(step.budget).collect();
        step.spend(batch.len());
        for mark in &batch {
            self.bulk.delete(step, mark);
        }
        self.bulk.entries(all).next().is_none()
    }
}
