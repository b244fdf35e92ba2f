//! Stored conversations. A context is a chain of exchanges, or a tree if its turns may branch. Their
//! texts are on disk (`text_of`).
//!
//! An open turn locks its chain. One command closes the turn and appends its exchange, so a
//! finished turn is in the context exactly once, and a failed one leaves no trace there. When a limit
//! is reached, new turns are refused; nothing is dropped before it expires.

pub mod background;
pub(crate) mod chains;
mod deadlines;
mod erasure_coverage;
mod users;

use std::collections::BTreeSet;

use izar_common::id::{ContextId, ItemId, ProjectId, TenantId, TurnId};
use izar_common::wire::WireMessage;
use serde::{Deserialize, Serialize};

use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::CrossSiteRowId;
pub use crate::base::names::{QualifiedConversationId, TurnConversationLink};
use crate::base::rejection::CommandRejection;
use crate::base::rows::{self, ReplicatedRow};
use crate::base::text::SealedTextId;
use crate::items::ProjectItem;
use crate::turns::{ConversationLocks, TurnEndReportEffect, TurnOpening, TurnOutcome};

/// A context takes no further turn once it has this many, or this many bytes. Every turn decrypts
/// all earlier ones, and agents repeat long lists of tools in each.
pub const MAX_TURNS_PER_CONVERSATION: usize = 1000;
/// See [`MAX_TURNS_PER_CONVERSATION`].
pub const MAX_BYTES_PER_CONVERSATION: usize = 16 << 20;

/// What a client said in one turn, and the answer. It never changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConversationExchange {
    pub tenant: TenantId,
    pub project: ProjectId,
    pub link: TurnConversationLink,
    pub turn: TurnId,
    /// Orders the exchanges of a context at this site. The last one is its head.
    pub place: u32,
    /// When the context expires if no exchange follows, by the site's date (`site_date`).
    pub expires_ms: u64,
    /// The size of its sealed text.
    pub bytes: u32,
    /// The time of the project's latest erasure that was known when the context began. That erasure does
    /// not cover it, whatever the clocks said.
    pub after_erasure_ms: u64,
    /// The items whose passages the exchange contains, and its end user (`users`). It is erased with any of them.
    pub sources: Vec<ItemId>,
}

impl ConversationExchange {
    pub fn qualified_context_id(&self) -> QualifiedConversationId {
        (self.project.clone(), self.link.context)
    }

    /// How many rows its removal counts against the budget of an entry.
    pub(crate) fn removal_cost(&self) -> usize {
        1 + self.sources.len()
    }
}

/// The exchanges that lead to the head of a context, then the other branches. A site that adds them in this order ends
/// up with the same head.
pub fn head_branch_first(
    chain: &[ConversationExchange],
) -> impl Iterator<Item = &ConversationExchange> {
    let mut next = chain.last().map(|head| head.turn);
    let (main, others): (Vec<_>, Vec<_>) = chain.iter().rev().partition(|exchange| {
        let is_ancestor = next == Some(exchange.turn);
        if is_ancestor {
            next = exchange.link.parent;
        }
        is_ancestor
    });
    others.into_iter().chain(main).rev()
}

impl CrossSiteRowId {
    pub fn text_of(exchange: &ConversationExchange) -> Self {
        Self::Text(
            exchange.project.clone(),
            exchange.link.context,
            exchange.turn,
        )
    }
}

impl ReplicatedState {
    /// The exchanges of a context, oldest first, unless it has expired.
    pub fn context(
        &self,
        project: &ProjectId,
        id: ContextId,
        now_ms: u64,
    ) -> Option<Vec<ConversationExchange>> {
        let chain = self.visible_chain(self.chain(project, id))?;
        (self.is_context_unexpired(chain.last()?, now_ms) && self.is_readable(&chain))
            .then_some(chain)
    }

    /// The tree that contains a turn, unless it has expired.
    pub fn context_tree(
        &self,
        project: &ProjectId,
        turn: TurnId,
        now_ms: u64,
    ) -> Option<Vec<ConversationExchange>> {
        let chain = self.visible_chain_containing(project, turn)?;
        (chain[0].link.branches
            && self.is_context_unexpired(chain.last()?, now_ms)
            && self.is_readable(&chain))
        .then_some(chain)
    }

    /// Like `chain_containing`, without what is erased.
    pub(crate) fn visible_chain_containing(
        &self,
        project: &ProjectId,
        turn: TurnId,
    ) -> Option<Vec<ConversationExchange>> {
        let chain = self.visible_chain(self.chain_containing(project, turn)?)?;
        let is_named = |exchange: &ConversationExchange| {
            exchange.turn == turn || exchange.link.context.0 == turn
        };
        chain.iter().any(is_named).then_some(chain)
    }

    /// Whether a context belongs to its project's tenant. If both sites create a project with the same name,
    /// the tenant that keeps the name must not read the other tenant's conversations.
    pub fn is_readable(&self, chain: &[ConversationExchange]) -> bool {
        self.tenant_owns_project(&chain[0].tenant, &chain[0].project)
    }

    /// Why [`ReplicatedState::context`] found nothing. A stream shows the id before the first exchange is stored.
    pub fn missing_context_rejection(
        &self,
        project: &ProjectId,
        id: ContextId,
    ) -> CommandRejection {
        match self.turn(&id.0) {
            Some(first) if first.closed.is_none() && first.opening.project == *project => {
                CommandRejection::ContextBusy
            }
            _ => CommandRejection::UnknownContext(id),
        }
    }

    /// The contexts of a project that follow `after`, oldest first. None is empty.
    pub fn contexts(
        &self,
        project: &ProjectId,
        after: Option<ContextId>,
    ) -> impl Iterator<Item = Vec<ConversationExchange>> + use<'_> {
        self.candidate_contexts(project, after)
            .filter_map(|chain| self.visible_chain(chain))
    }

    /// Like `contexts`, including turns that an erasure may hide.
    pub(crate) fn candidate_contexts(
        &self,
        project: &ProjectId,
        after: Option<ContextId>,
    ) -> impl Iterator<Item = Vec<ConversationExchange>> + use<'_> {
        let project_row = self.config.projects.get(project);
        let hidden_below = project_row
            .and_then(|project_row| self.hidden_contexts_below(&project_row.tenant, project));
        let from = after.map_or(0, |id| id.0.0).saturating_add(1);
        self.candidate_chains(project, from, hidden_below.unwrap_or(0))
    }

    /// The contexts from the id `from` on. Does not read those that are known to be hidden.
    pub(crate) fn candidate_chains(
        &self,
        project: &ProjectId,
        from: u128,
        hidden_below: u128,
    ) -> impl Iterator<Item = Vec<ConversationExchange>> + use<'_> {
        self.backdated_chains(project, from..hidden_below)
            .chain(self.chains_of(project, from.max(hidden_below)))
    }

    /// Checks that a turn may begin in its context.
    pub(crate) fn check_context(&self, opening: &TurnOpening) -> Result<(), CommandRejection> {
        let Some(link) = opening.admission_terms.link else {
            return Ok(());
        };
        let chain = self.check_link(&opening.project, opening.turn, link)?;
        let bytes: usize = chain.iter().map(|exchange| exchange.bytes as usize).sum();
        if chain.len() >= MAX_TURNS_PER_CONVERSATION || bytes >= MAX_BYTES_PER_CONVERSATION {
            return Err(CommandRejection::ContextFull);
        }
        // A request in the background was checked when it was accepted.
        match self.background_request(&opening.project, opening.turn) {
            Some(_) => Ok(()),
            None => self.check_storage(&opening.tenant),
        }
    }

    /// Like `check_successor`, and also refuses a turn that was erased or stopped.
    fn check_link(
        &self,
        project: &ProjectId,
        turn: TurnId,
        link: TurnConversationLink,
    ) -> Result<Vec<ConversationExchange>, CommandRejection> {
        let is_stopped = self
            .background_request(project, turn)
            .is_some_and(|request| request.stop.is_some());
        if is_stopped || self.has_erasure(project, turn) {
            return Err(CommandRejection::UnknownContext(link.context));
        }
        let chain = self
            .visible_chain(self.chain(project, link.context))
            .unwrap_or_default();
        check_successor(&self.context_locks, &chain, turn, link)?;
        if chain.iter().any(|exchange| exchange.turn == turn) {
            return Err(CommandRejection::TurnExists(turn));
        }
        Ok(chain)
    }

    /// Closes a finished turn and appends its exchange. Several controllers may have read the answer
    /// for a client that retried; the first report counts.
    pub(crate) fn append_turn(
        &mut self,
        journal: &mut ApplyJournal,
        id: TurnId,
        outcome: &TurnOutcome,
        sealed: &[u8],
    ) -> Result<(), CommandRejection> {
        let turn = self.turn(&id).ok_or(CommandRejection::UnknownTurn(id))?;
        let end = match turn.closed {
            None => TurnEndReportEffect::First,
            Some((_, TurnOutcome::Finished { .. })) => return Ok(()),
            Some(_) => TurnEndReportEffect::Correction,
        };
        let opening = &turn.opening;
        let link = opening
            .admission_terms
            .link
            .ok_or(CommandRejection::UnknownTurn(id))?;
        let chain = match self.check_link(&opening.project, id, link) {
            // The other site has finished the same turn. Its text may not have arrived.
            Err(CommandRejection::TurnExists(_)) if end == TurnEndReportEffect::First => {
                journal.put_text(&opening.tenant, SealedTextId::exchange(id), sealed);
                return self.close_turn(journal, id, outcome.clone(), end);
            }
            chain => chain?,
        };
        let head = chain.last();
        let erased_ms = self
            .project_erasure(&opening.tenant, &opening.project)
            .map_or(0, |erasure| erasure.at_ms);
        let exchange = ConversationExchange {
            tenant: opening.tenant.clone(),
            project: opening.project.clone(),
            link,
            turn: id,
            place: head.map_or(0, |head| head.place + 1),
            expires_ms: self
                .new_expiry_ms(journal, &opening.tenant)
                .max(head.map_or(0, |head| head.expires_ms)),
            after_erasure_ms: head.map_or(erased_ms, |head| head.after_erasure_ms),
            bytes: sealed.len() as u32,
            sources: self.sources_with_user(opening),
        };
        let is_removed = |id: &&ItemId| self.item(&exchange.project, **id).is_none();
        if let Some(removed) = opening.details.sources.iter().find(is_removed) {
            return Err(CommandRejection::UnknownItem(*removed));
        }
        if end == TurnEndReportEffect::Correction {
            // The turn has released its lock, and perhaps its reservation.
            let key = opening.key.clone();
            let origin = opening.origin.clone();
            self.resume_turn(journal, id, &key, &origin)?;
        }
        self.close_turn(journal, id, outcome.clone(), end)?;
        let project = exchange.project.clone();
        let deadline_ms = self.new_expiry_ms(journal, &exchange.tenant);
        self.record_provisional_deadline(journal, &project, link.context.0, deadline_ms);
        self.remove_background_request(journal, (project.clone(), id));
        self.sweep_before_append(journal, &exchange);
        self.add_exchange(journal, chain, exchange, sealed);
        self.claim_attachments(&project, id);
        Ok(())
    }

    /// Restores an exchange from its tenant's backup, unless it was erased, has expired, or its conversation has
    /// continued differently since. If only its text is lost, that is replaced.
    pub(crate) fn import_exchange(
        &mut self,
        journal: &mut ApplyJournal,
        exchange: &ConversationExchange,
        sealed: &[u8],
    ) -> Result<(), CommandRejection> {
        let ConversationExchange {
            tenant,
            project,
            link,
            turn,
            ..
        } = exchange;
        if !self.tenant_owns_project(tenant, project) {
            return Err(CommandRejection::UnknownProject(format!(
                "{project} of tenant {tenant}"
            )));
        }
        self.sweep_before_append(journal, exchange);
        let chain = self.chain(project, link.context);
        if chain.iter().any(|known| known.turn == *turn) {
            journal.put_text(tenant, SealedTextId::exchange(*turn), sealed);
            journal.queue_for_partner(CrossSiteRowId::text_of(exchange));
            return Ok(());
        }

        if self.is_exchange_erased(exchange) || self.check_link(project, *turn, *link).is_err() {
            return Ok(());
        }
        let Some(expires_ms) = self.imported_deadline_ms(journal, exchange.expires_ms) else {
            return Ok(());
        };
        self.check_storage(tenant)?;
        let mut exchange = exchange.clone();
        exchange.expires_ms = expires_ms;
        if let Some(head) = chain.last() {
            exchange.place = head.place + 1;
            exchange.expires_ms = exchange.expires_ms.max(head.expires_ms);
        }
        self.remove_background_request(journal, (project.clone(), *turn));
        self.add_exchange(journal, chain, exchange, sealed);
        self.claim_attachments(project, *turn);
        Ok(())
    }

    /// Removes a turn and all that follow from it, with their images. Returns the turns.
    pub(crate) fn remove_turns(
        &mut self,
        journal: &mut ApplyJournal,
        project: &ProjectId,
        first: TurnId,
    ) -> BTreeSet<TurnId> {
        let removed = self.remove_exchanges(journal, project, first);
        for turn in &removed {
            for item in self.attachments_where(project, *turn, ProjectItem::is_image) {
                self.drop_item(journal, &item.qualified_id());
            }
        }
        removed
    }
}

/// Checks that a turn can follow the exchanges of its context.
fn check_successor(
    locks: &ConversationLocks,
    chain: &[ConversationExchange],
    turn: TurnId,
    link: TurnConversationLink,
) -> Result<(), CommandRejection> {
    let is_parent = |other: &ConversationExchange| {
        Some(other.turn) == link.parent && other.link.branches == link.branches
    };
    if link.parent.is_some() && !chain.iter().rev().any(is_parent) {
        return Err(CommandRejection::UnknownContext(link.context));
    }
    let is_locked = locks.running_turns(link.context).any(|other| other != turn);
    // While a turn runs, only the other site can move the head. The turn then forks the context.
    let follows_head =
        chain.last().map(|head| head.turn) == link.parent || locks.is_held_by(link.context, turn);
    if !link.branches && (is_locked || !follows_head) {
        return Err(CommandRejection::ContextBusy);
    }
    Ok(())
}

impl WireMessage for ConversationExchange {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 19;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for ConversationExchange {
    const IS_CONFIG_ROW: bool = false;
    const IS_BULK_ROW: bool = true;
    const TEXT_REF_OF_ROW: Option<fn(&Self) -> rows::SealedTextRef> = Some(|row| {
        (
            row.tenant.clone(),
            SealedTextId::exchange(row.turn),
            row.bytes,
        )
    });

    fn id(&self) -> impl AsRef<[u8]> {
        let ContextId(TurnId(context)) = self.link.context;
        [
            self.project.as_str().as_bytes(),
            &[0],
            &context.to_be_bytes(),
            &self.place.to_be_bytes(),
        ]
        .concat()
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.index_stored_exchange(&self);
        Ok(())
    }
}

impl From<&ConversationExchange> for CrossSiteRowId {
    fn from(exchange: &ConversationExchange) -> Self {
        Self::Exchange(
            exchange.project.clone(),
            exchange.link.context,
            exchange.turn,
        )
    }
}
