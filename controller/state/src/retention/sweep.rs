//! Removes what an erasure covers in batches, from feature level 2 on.
//!
//! The entry that records an erasure removes the first batch, which completes most erasures. If more is left, a sweep's
//! row keeps a cursor, and each `Expire` command continues there. While a project has a sweep, every read checks its
//! rows against the erasures, so they are hidden at once.

use izar_common::id::{ItemId, ProjectId, TurnId};
use izar_common::wire::{self, Extensible};
use izar_tables::EncodedTableKey;

use crate::base::journal::{ApplyJournal, MAX_ROWS_REMOVED_PER_LOG_ENTRY};
use crate::base::rows::ReplicatedRow;
use crate::conversations::ConversationExchange;
use crate::erasures::sweeps::{ErasureSweepCursor, sweep_key};
use crate::erasures::{ERASE_ALL_ITEMS_ID, ErasureRecord, ErasureSweep};
use crate::{AuditEvent, ReplicatedState};

/// How many sweeps are interleaved. Others wait until one of them ends.
const MAX_INTERLEAVED_ERASURE_SWEEPS: usize = 16;

impl ReplicatedState {
    /// Removes the first batch of a recorded erasure, and returns the number of its turns and items.
    pub(super) fn begin_sweep(
        &mut self,
        journal: &mut ApplyJournal,
        erasure: &ErasureRecord,
    ) -> u64 {
        let mut cursor = ErasureSweepCursor {
            erasure: erasure.id().as_ref().to_vec(),
            ..ErasureSweepCursor::default()
        };
        // An erasure with a later time starts from the beginning.
        if let Some(earlier) = self.bulk.get::<ErasureSweep>(&sweep_key(erasure)) {
            cursor.removed = earlier.0.removed;
            self.bulk.delete(journal, &earlier);
        }
        let is_done = self.advance_sweep(journal, erasure, &mut cursor);
        let removed = std::mem::take(&mut cursor.removed);
        if is_done {
            return removed;
        }
        self.bulk.save(journal, &ErasureSweep(Extensible(cursor)));
        self.items.increment();

        let project = &erasure.project;
        let is_hidden = |parent: &TurnId| {
            let chain = self.chain_containing(project, *parent).unwrap_or_default();
            self.hidden_turns(&chain).contains(parent)
        };
        let requests = self.background_requests.of_project(project);
        let parents = requests.filter_map(|request| request.parent);
        let hidden = parents.filter(is_hidden).collect();
        removed + self.erase_background_requests(journal, project, &hidden)
    }

    /// Removes the next batch. It is smaller than the first, because any request may have to wait behind one.
    pub(super) fn continue_sweeps(&mut self, journal: &mut ApplyJournal) {
        journal.removal_budget = journal
            .removal_budget
            .min(MAX_ROWS_REMOVED_PER_LOG_ENTRY / 4);
        while journal.removal_budget > 0 {
            let Some(ErasureSweep(Extensible(mut cursor))) = self.next_sweep(journal.index) else {
                return;
            };
            let Some(event) = self.continue_sweep(journal, &mut cursor) else {
                return self.bulk.save(journal, &ErasureSweep(Extensible(cursor)));
            };
            self.audit(journal, event);
            // The erasure counts as complete only when every task that follows erasures has seen this entry.
            self.head.last_erasure_index = journal.index;
            self.bulk.delete(journal, &ErasureSweep(Extensible(cursor)));
            journal.spend_removal_budget(1);
        }
    }

    /// Returns the sweep's audit record if nothing is left.
    fn continue_sweep(
        &mut self,
        journal: &mut ApplyJournal,
        cursor: &mut ErasureSweepCursor,
    ) -> Option<AuditEvent> {
        if let Some(Extensible(round)) = cursor.round.take() {
            let is_done = self.advance_round(journal, round.clone(), cursor);
            return is_done.then(|| round.target.audit_event(&round.project, cursor.removed));
        }
        let erasure = self
            .bulk
            .get(&EncodedTableKey::row::<ErasureRecord>().bytes(&cursor.erasure));
        let erasure: ErasureRecord = erasure.expect("an erasure with a sweep never expires");
        self.advance_sweep(journal, &erasure, cursor)
            .then_some(AuditEvent::Erased {
                project: erasure.project,
                turn: erasure.turn,
                count: cursor.removed,
            })
    }

    /// Picks one of the sweeps, so that a small erasure does not wait for hours behind a large one.
    fn next_sweep(&self, index: u64) -> Option<ErasureSweep> {
        let sweeps = self
            .bulk
            .rows(EncodedTableKey::row::<ErasureSweep>().prefix_range());
        let mut sweeps: Vec<ErasureSweep> = sweeps.take(MAX_INTERLEAVED_ERASURE_SWEEPS).collect();
        // The entries that continue sweeps may come at regular intervals, so their index is hashed.
        let chosen = (wire::checksum(&index.to_be_bytes()) as usize).checked_rem(sweeps.len())?;
        Some(sweeps.swap_remove(chosen))
    }

    /// Works until the batch's budget is spent. Returns whether nothing is left.
    fn advance_sweep(
        &mut self,
        journal: &mut ApplyJournal,
        erasure: &ErasureRecord,
        cursor: &mut ErasureSweepCursor,
    ) -> bool {
        let project = &erasure.project;
        // Each item costs at least 1, so the budget runs out before the end of a truncated list.
        let max_items = journal.removal_budget + 1;
        let items: Vec<ItemId> = match erasure.turn {
            None => return self.sweep_contexts(journal, erasure, cursor),
            Some(ERASE_ALL_ITEMS_ID) => {
                let first =
                    self.next_stored_or_cited_item(project, u128::from_be_bytes(cursor.item));
                let next = |last: &ItemId| {
                    self.next_stored_or_cited_item(project, last.0.0.checked_add(1)?)
                };
                std::iter::successors(first, next).take(max_items).collect()
            }
            Some(id) => {
                let is_left =
                    |id: &ItemId| self.next_stored_or_cited_item(project, id.0.0) == Some(*id);
                let named = Some(ItemId(id)).filter(is_left);
                let owned = self.owned_ids(project, ItemId(id));
                owned.chain(named).take(max_items).collect()
            }
        };
        items
            .into_iter()
            .all(|id| self.sweep_item(journal, project, id, cursor))
    }

    /// The first item from the id `from` on that is stored or cited. A turn from the other site can
    /// arrive before its sources.
    fn next_stored_or_cited_item(&self, project: &ProjectId, from: u128) -> Option<ItemId> {
        let stored = self.stored_items(project, ItemId(TurnId(from))).next();
        let cited = self.next_cited_item(project, from);
        stored.map(|item| item.id).into_iter().chain(cited).min()
    }

    fn sweep_contexts(
        &mut self,
        journal: &mut ApplyJournal,
        erasure: &ErasureRecord,
        cursor: &mut ErasureSweepCursor,
    ) -> bool {
        let mut chains = Vec::new();
        let mut is_done = true;
        let rest = self.chains_of(&erasure.project, u128::from_be_bytes(cursor.context));
        for chain in rest.take_while(|chain| chain[0].link.context.0.ms() < erasure.at_ms) {
            if journal.removal_budget == 0 {
                cursor.context = chain[0].link.context.0.0.to_be_bytes();
                is_done = false;
                break;
            }
            journal
                .spend_removal_budget(chain.iter().map(ConversationExchange::removal_cost).sum());
            chains.push(chain);
        }
        for chain in chains
            .iter()
            .filter(|chain| erasure.covers_context_of(&chain[0]))
        {
            let turns = chain.iter().map(|exchange| exchange.turn).collect();
            cursor.removed += self.remove_erased_turns(journal, chain, &turns);
        }
        if is_done {
            self.drop_erased_attachments(journal, &erasure.project);
        }
        is_done
    }

    /// Removes the turns that cite an erased item, and only then the item, because its owners show that these turns are
    /// erased.
    fn sweep_item(
        &mut self,
        journal: &mut ApplyJournal,
        project: &ProjectId,
        id: ItemId,
        cursor: &mut ErasureSweepCursor,
    ) -> bool {
        if cursor.item != id.0.0.to_be_bytes() {
            cursor.item = id.0.0.to_be_bytes();
            cursor.context = [0; 16];
        }
        loop {
            if journal.removal_budget == 0 {
                return false;
            }
            let from = u128::from_be_bytes(cursor.context);
            let Some(context) = self.contexts_citing(project, id, from).next() else {
                break;
            };
            let chain = self.chain(project, context);
            journal
                .spend_removal_budget(chain.iter().map(ConversationExchange::removal_cost).sum());
            cursor.removed += self.prune_context(journal, &chain);
            cursor.context = context.0.0.saturating_add(1).to_be_bytes();
        }
        journal.spend_removal_budget(1);
        let item = self.stored_item(project, id);
        if let Some(item) = item.filter(|item| self.covers_item_or_owner(item)) {
            journal.spend_removal_budget(item.parts.into());
            cursor.removed += u64::from(self.drop_item(journal, &item.qualified_id()));
        }
        true
    }
}
