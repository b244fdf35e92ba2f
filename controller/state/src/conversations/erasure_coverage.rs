//! Which exchanges an erasure covers. Reads hide them, and they are removed from a context before it grows.

use std::collections::BTreeSet;

use izar_common::id::{ItemId, TurnId};

use super::ConversationExchange;
use super::chains::{with_descendants, without_turns};
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::erasures::ErasureRecord;
use crate::erasures::copies::DataOwner;
use crate::erasures::sweeps::WipeRoundDataKind;

impl ErasureRecord {
    /// Whether the context of an exchange belongs to this erasure's tenant, and began before this erasure.
    pub(crate) fn covers_context_of(&self, exchange: &ConversationExchange) -> bool {
        exchange.tenant == self.tenant
            && exchange.link.context.0.ms().max(exchange.after_erasure_ms) < self.at_ms
    }
}

impl ReplicatedState {
    /// A context as it will be after all sweeps; `None` if nothing of it remains.
    pub(crate) fn visible_chain(
        &self,
        mut chain: Vec<ConversationExchange>,
    ) -> Option<Vec<ConversationExchange>> {
        if self.is_erasing(&chain.first()?.project) {
            let hidden = self.hidden_turns(&chain);
            chain = without_turns(chain, &hidden);
        }
        (!chain.is_empty()).then_some(chain)
    }

    /// Removes the hidden turns of the context that an exchange is about to join, because it may need their positions.
    /// A context that the exchange begins is newer than any running wipe.
    pub(crate) fn sweep_before_append(
        &mut self,
        journal: &mut ApplyJournal,
        joining: &ConversationExchange,
    ) {
        if self.is_erasing(&joining.project) {
            let chain = self.chain(&joining.project, joining.link.context);
            self.prune_context(journal, &chain);
            if joining.link.parent.is_none() {
                self.spare_context(journal, joining);
            }
        }
    }

    /// The turns of a stored context that wait for their removal.
    pub(crate) fn hidden_turns(&self, chain: &[ConversationExchange]) -> BTreeSet<TurnId> {
        let is_wiped = chain
            .first()
            .is_some_and(|first| self.is_wiped_context(first));
        with_descendants(chain, |exchange| {
            is_wiped || self.is_exchange_erased(exchange)
        })
    }

    /// Removes the turns of a context that any erasure covers. Turns that cite an erased item get erasures of their
    /// own, which cover their descendants at the other site.
    pub(crate) fn prune_context(
        &mut self,
        journal: &mut ApplyJournal,
        chain: &[ConversationExchange],
    ) -> u64 {
        for exchange in chain {
            if let Some(source) = self.source_erasure(exchange) {
                let turn = Some(exchange.turn);
                let turn_erasure = self.merged_erasure(&ErasureRecord { turn, ..source });
                self.record_erasure(journal, &turn_erasure);
            }
        }
        let turns = self.hidden_turns(chain);
        self.remove_erased_turns(journal, chain, &turns)
    }

    /// Removes turns with their attachments and the requests that follow them.
    pub(crate) fn remove_erased_turns(
        &mut self,
        journal: &mut ApplyJournal,
        chain: &[ConversationExchange],
        turns: &BTreeSet<TurnId>,
    ) -> u64 {
        let Some(ConversationExchange { project, .. }) = chain.first() else {
            return 0;
        };
        self.remove_from_chain(journal, chain, turns);
        for turn in turns {
            let owned: Vec<_> = self.owned_ids(project, ItemId(*turn)).collect();
            for id in owned {
                self.drop_item(journal, &(project.clone(), id));
            }
        }
        turns.len() as u64 + self.erase_background_requests(journal, project, turns)
    }

    /// Whether an exchange, its parent, one of its sources or its whole context was erased.
    pub(crate) fn is_exchange_erased(&self, exchange: &ConversationExchange) -> bool {
        let ConversationExchange {
            tenant,
            project,
            link,
            turn,
            ..
        } = exchange;
        let project_erasure = self.project_erasure(tenant, project);
        let mut turns = [*turn, link.context.0].into_iter().chain(link.parent);
        project_erasure.is_some_and(|project_erasure| project_erasure.covers_context_of(exchange))
            || turns.any(|turn| self.has_erasure(project, turn))
            || exchange
                .cited_items()
                .any(|id| self.is_item_erased(tenant, project, id))
            || self.later_user_erasure(exchange).is_some()
            || (self.is_erasing(project) && self.source_erasure(exchange).is_some())
    }

    /// An erasure of one of an exchange's sources, or of an item that owns one.
    fn source_erasure(&self, exchange: &ConversationExchange) -> Option<ErasureRecord> {
        let lineage = |id: ItemId| {
            let stored = self.stored_item(&exchange.project, id);
            stored.map_or(vec![id], |item| item.lineage())
        };
        let mut ids = exchange.cited_items().flat_map(lineage);
        ids.find_map(|id| self.item_erasure(&exchange.tenant, &exchange.project, id))
            .or_else(|| self.later_user_erasure(exchange))
    }

    /// Whether a stored context waits for the round of a wipe to remove it.
    fn is_wiped_context(&self, exchange: &ConversationExchange) -> bool {
        let round = self.active_wipe_round(
            &exchange.tenant,
            &exchange.project,
            WipeRoundDataKind::Contexts,
        );
        round.is_some_and(|round| {
            !self.has_erasure_mark(&round.spared_mark(exchange.link.context.0))
        })
    }

    /// Protects the context that an exchange is about to begin from a running wipe. No hidden turn of it may be stored.
    fn spare_context(&mut self, journal: &mut ApplyJournal, first: &ConversationExchange) {
        if let Some(round) =
            self.active_wipe_round(&first.tenant, &first.project, WipeRoundDataKind::Contexts)
        {
            self.bulk
                .save(journal, &round.spared_mark(first.link.context.0));
        }
    }
}

impl From<&ConversationExchange> for DataOwner {
    fn from(exchange: &ConversationExchange) -> Self {
        Self {
            tenant: exchange.tenant.clone(),
            project: exchange.project.clone(),
            is_conversation_data: true,
        }
    }
}
