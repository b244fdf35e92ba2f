//! Removes conversations and items when they are erased or expire, and keeps a tenant's backup from
//! bringing them back.
//!
//! It has no rows of its own: the records and the progress of its work are in `erasures`.

mod describe;
mod expiry;
mod order;
mod rounds;
mod sweep;
mod users;
mod wipes;

use std::collections::BTreeSet;

use izar_common::id::{ContextId, ItemId, KeyId, ProjectId, TenantId, TurnId};
use izar_common::wire::level;

use crate::base::journal::Step;
use crate::base::rejection::Rejection;
use crate::erasures::wipes::Extent;
use crate::erasures::{Erasure, ErasureTarget};
use crate::items::Item;
use crate::{Event, State};
pub use order::Order;

/// While a project is being erased, its newer conversations are counted one by one, up to this number.
const COUNT_LIMIT: usize = 1_000;

impl Item {
    /// The erasure that removes it. It never expires, because an old backup can hold the item.
    fn erasure(&self, at_ms: u64) -> Erasure {
        Erasure {
            tenant: self.tenant.clone(),
            project: self.project.clone(),
            turn: Some(self.id.0),
            at_ms,
            expires_ms: u64::MAX,
        }
    }
}

impl State {
    /// How many conversations and unanswered background requests a project has.
    pub fn erasable(&self, tenant: &TenantId, project: &ProjectId) -> usize {
        if self.hidden_contexts_below(tenant, project).is_some() {
            return self.first_turns(tenant, project).take(COUNT_LIMIT).count();
        }
        self.chain_count(tenant, project) + self.waiting(tenant, project).count()
    }

    /// Erases a turn and all that follow from it, or with `None` all conversations of a project.
    pub(crate) fn erase(
        &mut self,
        step: &mut Step,
        project: &ProjectId,
        turn: Option<TurnId>,
    ) -> Result<(), Rejection> {
        let owner = self.config.projects.get(project);
        let tenant = owner
            .ok_or_else(|| Rejection::UnknownProject(project.to_string()))?
            .tenant
            .clone();
        if turn.is_none() && self.usable_level() >= level::THIRD {
            self.check_unheld(project)?;
            self.begin_wipe(step, Extent::Conversations, &tenant, project);
            return Ok(());
        }
        let all = Erasure {
            tenant: tenant.clone(),
            project: project.clone(),
            turn: None,
            at_ms: step.at.ms().max(
                self.project_erasure(&tenant, project)
                    .map_or(0, |last| last.at_ms + 1),
            ),
            expires_ms: u64::MAX,
        };

        let mut count = 0;
        let turns = match turn {
            // A client may repeat a request whose answer it lost.
            Some(turn) if self.has_erasure(project, turn) => return Ok(()),
            Some(turn)
                if self
                    .visible_holding(project, turn)
                    .is_some_and(|chain| self.is_readable(&chain))
                    || self
                        .background(project, turn)
                        .is_some_and(|request| request.tenant == tenant) =>
            {
                vec![turn]
            }
            Some(turn) => return Err(self.missing_context(project, ContextId(turn))),
            None => {
                self.check_unheld(project)?;
                count += self.carry_out(step, &all);
                // What is left came from a clock that is ahead, or can still be answered.
                self.first_turns(&tenant, project)
                    .chain(self.unfinished(&tenant, project))
                    .collect()
            }
        };
        for turn in turns {
            let chain = self.holding(project, turn).unwrap_or_default();
            let stored = chain.iter().map(|exchange| exchange.expires_ms);
            let waiting = self
                .background(project, turn)
                .map(|request| request.expires_ms);
            let expires_ms = stored
                .chain(waiting)
                .fold(self.expiry_ms(step, &all.tenant), u64::max);
            count += self.carry_out(
                step,
                &Erasure {
                    turn: Some(turn),
                    expires_ms,
                    ..all.clone()
                },
            );
        }
        self.audit(
            step,
            Event::Erased {
                project: project.clone(),
                turn,
                count,
            },
        );
        Ok(())
    }

    /// Erases an item, all that it owns, and the turns that used it.
    pub(crate) fn remove_item(
        &mut self,
        step: &mut Step,
        key: &KeyId,
        project: &ProjectId,
        item: ItemId,
    ) -> Result<(), Rejection> {
        // A client may repeat a request whose answer it lost.
        if self.has_erasure(project, item.0) {
            return Ok(());
        }
        let found = self
            .item(project, item)
            .ok_or(Rejection::UnknownItem(item))?;
        let count = self.erase_with_earlier_versions(step, &found);
        let event = Event::ItemRemoved {
            project: project.clone(),
            key: key.clone(),
            item,
            count,
        };
        self.audit(step, event);
        Ok(())
    }

    /// The same for a file whose lifetime has ended.
    fn expire_file(&mut self, step: &mut Step, file: &Item) {
        let count = self.erase_with_earlier_versions(step, file);
        let event = Event::Erased {
            project: file.project.clone(),
            turn: Some(file.id.0),
            count,
        };
        self.audit(step, event);
    }

    /// Without their successor, the documents that it has replaced would be found again.
    fn erase_with_earlier_versions(&mut self, step: &mut Step, item: &Item) -> u64 {
        let mut count = 0;
        for erased in self.earlier_versions(item).iter().rev().chain([item]) {
            count += self.carry_out(step, &erased.erasure(step.at.ms()));
        }
        count
    }

    /// Repeats erasures that were made after the backup from which this state was restored.
    pub(crate) fn repeat_erasures(&mut self, step: &mut Step, erasures: &[Erasure]) {
        for erasure in erasures {
            self.merge_erasure(step, erasure);
            step.send(erasure);
        }
    }

    /// Carries out an erasure from the other site, or one stored next to a backup. The later times win.
    pub(crate) fn merge_erasure(&mut self, step: &mut Step, theirs: &Erasure) {
        if theirs.is_wipe() {
            return self.merge_wipe(step, theirs);
        }
        let merged = self.merged_erasure(theirs);
        let Erasure { project, turn, .. } = merged.clone();
        if self.erasure(&merged.name()).as_ref() == Some(&merged) {
            return;
        }
        let mut count = self.carry_out(step, &merged);
        if merged == *theirs {
            step.unsend(theirs);
        }

        if let ErasureTarget::User(user) = merged.target() {
            count += self.erase_unanswered(step, &merged, user);
        }
        if merged.target() == ErasureTarget::EarlierConversations {
            // First turns that are still running here would be stored later.
            let is_unstored = |first: &TurnId| {
                first.ms() < merged.at_ms && self.visible_holding(&project, *first).is_none()
            };
            let expires_ms = self.expiry_ms(step, &merged.tenant);
            for first in self
                .unfinished(&merged.tenant, &project)
                .filter(is_unstored)
                .collect::<Vec<_>>()
            {
                count += self.carry_out(
                    step,
                    &Erasure {
                        turn: Some(first),
                        expires_ms,
                        ..merged.clone()
                    },
                );
            }
        }
        self.audit(
            step,
            Event::Erased {
                project,
                turn,
                count,
            },
        );
    }

    /// The first turns of a project's contexts in which a turn can still be answered.
    fn unfinished(&self, tenant: &TenantId, project: &ProjectId) -> impl Iterator<Item = TurnId> {
        let running = self.turns().filter(move |turn| {
            !turn.is_finished()
                && turn.opening.project == *project
                && turn.opening.tenant == *tenant
        });
        running.filter_map(|turn| Some(turn.opening.terms.link?.context.0))
    }

    /// Removes what an erasure covers, and remembers it. Returns the number of removed turns. If a
    /// sweep is left to remove more, it records their number when it ends.
    fn carry_out(&mut self, step: &mut Step, erasure: &Erasure) -> u64 {
        let erasure = &self.merged_erasure(erasure);
        let project = &erasure.project;
        // An erasure that expires names a turn, so it covers one context at most.
        let is_swept = self.level() >= level::SECOND && erasure.expires_ms == u64::MAX;
        let firsts = match erasure.turn {
            Some(turn) => vec![turn],
            None if is_swept => self
                .waiting(&erasure.tenant, project)
                .filter(|turn| turn.ms() < erasure.at_ms)
                .collect(),
            None => self
                .first_turns(&erasure.tenant, project)
                .filter(|turn| match self.holding(project, *turn) {
                    Some(chain) => erasure.follows(&chain[0]),
                    None => turn.ms() < erasure.at_ms,
                })
                .collect(),
        };
        let mut removed = BTreeSet::new();
        for first in &firsts {
            removed.extend(self.remove_turns(step, project, *first));
        }
        let count = removed.len() as u64;
        removed.extend(firsts);
        let count = count + self.erase_backgrounds(step, project, &removed);

        self.record_erasure(step, erasure);
        self.begin_cache_epoch(step, &erasure.tenant);
        if erasure.target() == ErasureTarget::EarlierConversations {
            self.destroy_text_keys(step, erasure);
            self.interrupt_turns(step, erasure);
            self.drop_erased_attachments(step, project);
        }
        match is_swept {
            true => count + self.begin_sweep(step, erasure),
            false => count + self.erase_item(step, erasure),
        }
    }

    /// Removes the items that an erasure names, if any, and erases the turns that have their passages.
    fn erase_item(&mut self, step: &mut Step, erasure: &Erasure) -> u64 {
        let named = match erasure.target() {
            ErasureTarget::EarlierItems => self.erased_items(&erasure.project),
            _ => erasure.turn.map(ItemId).into_iter().collect(),
        };
        let removed: BTreeSet<_> = named
            .into_iter()
            .flat_map(|id| self.drop_with_owned(step, &erasure.project, id))
            .collect();
        if removed.is_empty() {
            return 0;
        }
        let project = &erasure.project;
        let contexts: BTreeSet<_> = removed
            .iter()
            .flat_map(|id| self.citing(project, *id, 0))
            .collect();
        let exchanges = contexts.iter().flat_map(|id| self.chain(project, *id));
        let citing =
            exchanges.filter(|exchange| exchange.sources.iter().any(|id| removed.contains(id)));
        let mut count = removed.len() as u64;
        for turn in citing
            .map(|exchange| Some(exchange.turn))
            .collect::<Vec<_>>()
        {
            count += self.carry_out(
                step,
                &Erasure {
                    turn,
                    ..erasure.clone()
                },
            );
        }
        count
    }

    /// The turns from which everything follows that a project has stored.
    fn first_turns(&self, tenant: &TenantId, project: &ProjectId) -> impl Iterator<Item = TurnId> {
        let hidden = self.hidden_contexts_below(tenant, project);
        self.spared_chains(project, 1, hidden.unwrap_or(0))
            .filter_map(|chain| self.visible(chain))
            .filter_map(move |chain| (chain[0].tenant == *tenant).then_some(chain[0].turn))
            .chain(self.waiting(tenant, project))
    }

    /// The background requests of a project that have no answer.
    fn waiting(&self, tenant: &TenantId, project: &ProjectId) -> impl Iterator<Item = TurnId> {
        let requests = self.backgrounds.of(project);
        requests.filter_map(move |request| (request.tenant == *tenant).then_some(request.turn))
    }
}
