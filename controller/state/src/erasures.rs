//! Erasing conversations and items, and remembering that they were erased.
//!
//! Older backups still hold what was erased. So each erasure leaves a row, until the conversation would
//! have expired anyway. These rows are stored next to the backups, and every restore applies them.
//!
//! From feature level 3 on, a whole project or tenant is erased by a wipe (`wipes`). The older records for
//! that cover data by the time in its id, and keep this meaning.

use std::collections::BTreeSet;

use izar_common::id::{ContextId, ItemId, ProjectId, TenantId, TurnId};
use izar_common::wire::{Wire, level};
use serde::{Deserialize, Serialize};

use crate::contexts::Exchange;
use crate::rejection::Rejection;
use crate::rows::{self, Replicated};
use crate::{State, Step, audit};

mod copies;
mod discarded;
mod marks;
mod order;
mod records;
mod rounds;
mod sweep;
mod wipes;

pub use crate::references::{ErasureName as Name, Scope};
pub(crate) use copies::Source;
pub(crate) use marks::Mark;
pub use order::{Order, import_exchanges, import_part};
pub(crate) use sweep::Sweep;

/// While a project is being erased, its newer conversations are counted one by one, up to this number.
const COUNT_LIMIT: usize = 1_000;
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
    /// This turn and all that follow from it, or the item with this id; `None`: every conversation that began before `at_ms`.
    /// [`ALL_ITEMS`] and the ids of wipes are reserved.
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

    /// Whether the context of an exchange is this tenant's, and began before this erasure.
    fn follows(&self, exchange: &Exchange) -> bool {
        exchange.tenant == self.tenant
            && exchange.link.context.0.ms().max(exchange.after_erasure_ms) < self.at_ms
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

    /// Index of the entry with the latest erasure; 0 if there was none.
    pub fn last_erasure(&self) -> u64 {
        self.head.last_erasure
    }

    /// Erases a turn and all that follow from it, or with `None` all conversations of a project.
    pub(super) fn erase(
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
            self.begin_wipe(step, wipes::Extent::Conversations, &tenant, project);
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
            audit::Event::Erased {
                project: project.clone(),
                turn,
                count,
            },
        );
        Ok(())
    }

    /// Repeats erasures that were made after the backup from which this state was restored.
    pub(super) fn repeat_erasures(&mut self, step: &mut Step, erasures: &[Erasure]) {
        for erasure in erasures {
            self.merge_erasure(step, erasure);
            step.send(erasure);
        }
    }

    /// Carries out an erasure from the other site, or one stored next to a backup. The later times win.
    pub(super) fn merge_erasure(&mut self, step: &mut Step, theirs: &Erasure) {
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

        if turn.is_none() {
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
            audit::Event::Erased {
                project,
                turn,
                count,
            },
        );
    }

    fn merged_erasure(&self, new: &Erasure) -> Erasure {
        let old = self.erasure(&new.name()).unwrap_or_else(|| new.clone());
        Erasure {
            tenant: (&old.tenant).max(&new.tenant).clone(),
            at_ms: old.at_ms.max(new.at_ms),
            expires_ms: old.expires_ms.max(new.expires_ms),
            ..new.clone()
        }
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

    /// The erasures that can be forgotten, oldest first.
    pub(super) fn expired_erasures(&self, now_ms: u64) -> impl Iterator<Item = Name> {
        let longer_ms = self.partner().map_or(0, |_| PARTNER_MS);
        self.erasures_ending_by(now_ms.saturating_sub(longer_ms))
            .map(|erasure| erasure.name())
    }

    /// Removes what an erasure covers, and remembers it. Returns the number of removed turns. If a
    /// sweep is left to remove more, it records their number when it ends.
    pub(super) fn carry_out(&mut self, step: &mut Step, erasure: &Erasure) -> u64 {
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
        if erasure.turn.is_none() {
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
        let named = match erasure.turn {
            Some(ALL_ITEMS) => self.erased_items(&erasure.project),
            turn => turn.map(ItemId).into_iter().collect(),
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
