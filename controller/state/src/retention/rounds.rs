//! The sweeps of a wipe: one round through a project's contexts, and one through its items.
//!
//! Ids do not say what is older than a wipe. So a round hides and removes everything of its tenant, except
//! for what is stored while it runs, which gets a mark. At its end, it removes these marks.

use izar_common::id::{ItemId, ProjectId, TenantId, TurnId};
use izar_common::wire::Extensible;

use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::conversations::ConversationExchange;
use crate::erasures::sweeps::{ErasureSweepCursor, ProjectWipePass, WipeRoundDataKind};
use crate::erasures::{ErasureBookkeepingEntry, ErasureSweep, marks};

impl ReplicatedState {
    /// Begins a round and removes its first batch. Returns the number of removed turns or items.
    pub(super) fn begin_round(
        &mut self,
        journal: &mut ApplyJournal,
        tenant: &TenantId,
        project: &ProjectId,
        target: WipeRoundDataKind,
    ) -> u64 {
        let mut round = ProjectWipePass {
            tenant: tenant.clone(),
            project: project.clone(),
            target,
            number: 0,
            is_ending: false,
        };
        let mut cursor = ErasureSweepCursor {
            erasure: round.id(),
            ..ErasureSweepCursor::default()
        };
        if let Some(earlier) = self.stored_sweep(&cursor.erasure) {
            cursor.removed = earlier.0.removed;
            round.number = earlier
                .0
                .round
                .as_ref()
                .map_or(0, |earlier_round| earlier_round.number + 1);
            self.bulk.delete(journal, &earlier);
        }

        let is_done = self.advance_round(journal, round, &mut cursor);
        let removed = std::mem::take(&mut cursor.removed);
        if !is_done {
            self.bulk.save(journal, &ErasureSweep(Extensible(cursor)));
            self.items.increment();
        }
        removed
    }

    /// Works until the batch's budget is spent. Returns whether nothing is left.
    pub(super) fn advance_round(
        &mut self,
        journal: &mut ApplyJournal,
        mut round: ProjectWipePass,
        cursor: &mut ErasureSweepCursor,
    ) -> bool {
        if !round.is_ending {
            round.is_ending = match round.target {
                WipeRoundDataKind::Contexts => self.wipe_contexts(journal, &round, cursor),
                WipeRoundDataKind::Items => self.wipe_items(journal, &round, cursor),
            };
        }
        let is_done = round.is_ending && self.remove_marks(journal, &round);
        cursor.round = Some(Extensible(round));
        is_done
    }

    fn wipe_contexts(
        &mut self,
        journal: &mut ApplyJournal,
        round: &ProjectWipePass,
        cursor: &mut ErasureSweepCursor,
    ) -> bool {
        loop {
            let from = u128::from_be_bytes(cursor.context);
            let Some(chain) = self.chains_of(&round.project, from).next() else {
                return true;
            };
            if journal.removal_budget == 0 {
                return false;
            }
            journal
                .spend_removal_budget(chain.iter().map(ConversationExchange::removal_cost).sum());
            let id = chain[0].link.context.0;
            if chain[0].tenant == round.tenant && !self.has_erasure_mark(&round.spared_mark(id)) {
                let turns = chain.iter().map(|exchange| exchange.turn).collect();
                cursor.removed += self.remove_erased_turns(journal, &chain, &turns);
            }
            cursor.context = id.0.saturating_add(1).to_be_bytes();
        }
    }

    fn wipe_items(
        &mut self,
        journal: &mut ApplyJournal,
        round: &ProjectWipePass,
        cursor: &mut ErasureSweepCursor,
    ) -> bool {
        loop {
            let from = ItemId(TurnId(u128::from_be_bytes(cursor.item)));
            let Some(item) = self.stored_items(&round.project, from).next() else {
                return true;
            };
            if journal.removal_budget == 0 {
                return false;
            }
            journal.spend_removal_budget(1);
            if item.tenant == round.tenant && !self.has_erasure_mark(&round.spared_mark(item.id.0))
            {
                journal.spend_removal_budget(item.parts.into());
                cursor.removed += u64::from(self.drop_item(journal, &item.qualified_id()));
            }
            cursor.item = item.id.0.0.saturating_add(1).to_be_bytes();
        }
    }

    fn remove_marks(&mut self, journal: &mut ApplyJournal, round: &ProjectWipePass) -> bool {
        let mark_range = marks::spared_prefix(&round.id()).prefix_range();
        let batch: Vec<ErasureBookkeepingEntry> = self
            .bulk
            .rows(mark_range.clone())
            .take(journal.removal_budget)
            .collect();
        journal.spend_removal_budget(batch.len());
        for mark in &batch {
            self.bulk.delete(journal, mark);
        }
        self.bulk.entries(mark_range).next().is_none()
    }
}
