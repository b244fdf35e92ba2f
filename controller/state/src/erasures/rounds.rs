//! The sweeps of a wipe: one round through a project's contexts, and one through its items.
//!
//! Ids do not say what is older than a wipe. So a round hides and removes everything of its tenant, except
//! for what is stored while it runs, which gets a mark. At its end, it removes these marks.

use izar_common::id::{ItemId, ProjectId, TenantId, TurnId};
use izar_common::wire::Tagged;
use serde::{Deserialize, Serialize};

use super::ALL_ITEMS;
use super::marks::{self, Mark};
use super::sweep::{Place, Sweep};
use crate::audit::Event;
use crate::bulk::Key;
use crate::contexts::Exchange;
use crate::items::Item;
use crate::{State, Step};

/// What a round goes through. Attachments belong to both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Target {
    Contexts,
    Items,
}

/// What makes a [`Sweep`] a round.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Round {
    tenant: TenantId,
    pub project: ProjectId,
    pub target: Target,
    /// Grows if another wipe starts the round again, which voids its earlier marks.
    number: u64,
    /// Only marks are left to remove.
    is_ending: bool,
}

impl Target {
    /// The audit record for `count` removed turns or items.
    pub(super) fn event(self, project: &ProjectId, count: u64) -> Event {
        Event::Erased {
            project: project.clone(),
            turn: (self == Self::Items).then_some(ALL_ITEMS),
            count,
        }
    }
}

impl Round {
    fn id(&self) -> Vec<u8> {
        sweep_id(&self.tenant, &self.project, self.target)
    }

    fn mark(&self, id: TurnId) -> Mark {
        Mark::Spared(self.id(), self.number, id)
    }
}

impl State {
    /// Whether a stored context waits for a round.
    pub(super) fn is_wiped_context(&self, exchange: &Exchange) -> bool {
        let round = self.round(&exchange.tenant, &exchange.project, Target::Contexts);
        round.is_some_and(|round| !self.has_mark(&round.mark(exchange.link.context.0)))
    }

    /// The same for a stored item.
    pub(super) fn is_wiped_item(&self, item: &Item) -> bool {
        let rounds = self.rounds_through(item);
        rounds
            .iter()
            .any(|round| !self.has_mark(&round.mark(item.id.0)))
    }

    /// The id below which a round spares nothing.
    pub(super) fn wiped_below(
        &self,
        tenant: &TenantId,
        project: &ProjectId,
        target: Target,
    ) -> Option<u128> {
        let round = self.round(tenant, project, target)?;
        let spared = marks::spared(&round.id()).number(round.number);
        let first = self.bulk.entries(spared.all()).next();
        Some(first.map_or(u128::MAX, |mark| mark.last_id()))
    }

    /// Protects the context that an exchange is about to begin. No hidden turn of it may be stored.
    pub(super) fn spare_context(&mut self, step: &mut Step, first: &Exchange) {
        if let Some(round) = self.round(&first.tenant, &first.project, Target::Contexts) {
            self.bulk.save(step, &round.mark(first.link.context.0));
        }
    }

    /// Protects an item that is about to get a part. Returns false if it has parts from before a wipe.
    pub(crate) fn spare_item(&mut self, step: &mut Step, item: &Item) -> bool {
        if !self.is_wiped_item(item) {
            return true;
        }
        if self.stored_item(&item.project, item.id).is_some() {
            return false;
        }
        for round in self.rounds_through(item) {
            self.bulk.save(step, &round.mark(item.id.0));
        }
        true
    }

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

    fn rounds_through(&self, item: &Item) -> Vec<Round> {
        let of_contexts = item.is_attachment().then_some(Target::Contexts);
        let targets = of_contexts.into_iter().chain([Target::Items]);
        targets
            .filter_map(|target| self.round(&item.tenant, &item.project, target))
            .collect()
    }

    /// A round that has data left to remove.
    fn round(&self, tenant: &TenantId, project: &ProjectId, target: Target) -> Option<Round> {
        let Sweep(Tagged(place)) = self.stored_sweep(&sweep_id(tenant, project, target))?;
        Some(place.round?.0).filter(|round| !round.is_ending)
    }

    fn stored_sweep(&self, id: &[u8]) -> Option<Sweep> {
        self.bulk.get(&Key::row::<Sweep>().bytes(id))
    }
}

/// Like the id of any sweep, it begins with the project. No erasure has the rest.
fn sweep_id(tenant: &TenantId, project: &ProjectId, target: Target) -> Vec<u8> {
    let reserved = Key(Vec::new()).name(project.as_str()).id(u128::MAX);
    reserved.bytes(&[target as u8]).name(tenant.as_str()).0
}
