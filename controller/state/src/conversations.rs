//! Stored conversations. A context is a chain of exchanges, or a tree if its turns may branch. Their
//! texts are on disk (`text`).
//!
//! An open turn locks its chain. One command closes the turn and appends its exchange, so a
//! finished turn is in the context exactly once, and a failed one leaves no trace there. When a limit
//! is reached, new turns are refused; nothing is dropped before it expires.

pub mod background;
pub(crate) mod chains;
mod deadlines;
mod erased;
mod users;

use std::collections::BTreeSet;

use izar_common::id::{ContextId, ItemId, ProjectId, TenantId, TurnId};
use izar_common::wire::Wire;
use serde::{Deserialize, Serialize};

use crate::State;
use crate::base::journal::Step;
use crate::base::names::Name;
pub use crate::base::names::{ContextName, Link};
use crate::base::rejection::Rejection;
use crate::base::rows::{self, Replicated};
use crate::base::text::TextId;
use crate::items::Item;
use crate::turns::{End, Locks, Opening, Outcome};

/// A context takes no further turn once it has this many, or this many bytes. Every turn decrypts
/// all earlier ones, and agents repeat long lists of tools in each.
pub const TURN_LIMIT: usize = 1000;
/// See [`TURN_LIMIT`].
pub const BYTE_LIMIT: usize = 16 << 20;

/// What a client said in one turn, and the answer. It never changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exchange {
    pub tenant: TenantId,
    pub project: ProjectId,
    pub link: Link,
    pub turn: TurnId,
    /// Orders the exchanges of a context at this site. The last one is its head.
    pub place: u32,
    /// When the context expires if no exchange follows, by the site's date (`ageing`).
    pub expires_ms: u64,
    /// The size of its sealed text.
    pub bytes: u32,
    /// The time of the project's latest erasure that was known when the context began. That erasure does
    /// not cover it, whatever the clocks said.
    pub after_erasure_ms: u64,
    /// The items whose passages it has, and its end user (`users`). It is erased with any of them.
    pub sources: Vec<ItemId>,
}

impl Exchange {
    pub fn context_name(&self) -> ContextName {
        (self.project.clone(), self.link.context)
    }

    /// What its removal counts against a batch.
    pub(crate) fn work(&self) -> usize {
        1 + self.sources.len()
    }
}

/// The exchanges that lead to the head of a context, then the other branches. Whoever adds them in this
/// order ends up with the same head.
pub fn head_branch_first(chain: &[Exchange]) -> impl Iterator<Item = &Exchange> {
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

impl Name {
    pub fn text(of: &Exchange) -> Self {
        Self::Text(of.project.clone(), of.link.context, of.turn)
    }
}

impl State {
    /// The exchanges of a context, oldest first, unless it has expired.
    pub fn context(
        &self,
        project: &ProjectId,
        id: ContextId,
        now_ms: u64,
    ) -> Option<Vec<Exchange>> {
        let chain = self.visible(self.chain(project, id))?;
        (self.is_current(chain.last()?, now_ms) && self.is_readable(&chain)).then_some(chain)
    }

    /// The tree that contains a turn, unless it has expired.
    pub fn tree(&self, project: &ProjectId, turn: TurnId, now_ms: u64) -> Option<Vec<Exchange>> {
        let chain = self.visible_holding(project, turn)?;
        (chain[0].link.branches
            && self.is_current(chain.last()?, now_ms)
            && self.is_readable(&chain))
        .then_some(chain)
    }

    /// Like `holding`, without what is erased.
    pub(crate) fn visible_holding(
        &self,
        project: &ProjectId,
        turn: TurnId,
    ) -> Option<Vec<Exchange>> {
        let chain = self.visible(self.holding(project, turn)?)?;
        let is_named = |one: &Exchange| one.turn == turn || one.link.context.0 == turn;
        chain.iter().any(is_named).then_some(chain)
    }

    /// Whether a context belongs to its project's tenant. If both sites create a project with the same name,
    /// the tenant that keeps the name must not read the other tenant's conversations.
    pub fn is_readable(&self, chain: &[Exchange]) -> bool {
        self.owns(&chain[0].tenant, &chain[0].project)
    }

    /// Why [`State::context`] found nothing. A stream shows the id before the first exchange is stored.
    pub fn missing_context(&self, project: &ProjectId, id: ContextId) -> Rejection {
        match self.turn(&id.0) {
            Some(first) if first.closed.is_none() && first.opening.project == *project => {
                Rejection::ContextBusy
            }
            _ => Rejection::UnknownContext(id),
        }
    }

    /// The contexts of a project that follow `after`, oldest first. None is empty.
    pub fn contexts(
        &self,
        project: &ProjectId,
        after: Option<ContextId>,
    ) -> impl Iterator<Item = Vec<Exchange>> + use<'_> {
        self.candidate_contexts(project, after)
            .filter_map(|chain| self.visible(chain))
    }

    /// The same, with turns that an erasure may hide.
    pub(crate) fn candidate_contexts(
        &self,
        project: &ProjectId,
        after: Option<ContextId>,
    ) -> impl Iterator<Item = Vec<Exchange>> + use<'_> {
        let owner = self.config.projects.get(project);
        let hidden = owner.and_then(|owner| self.hidden_contexts_below(&owner.tenant, project));
        let from = after.map_or(0, |id| id.0.0).saturating_add(1);
        self.spared_chains(project, from, hidden.unwrap_or(0))
    }

    /// The contexts from the id `from` on. Does not read those that are known to be hidden.
    pub(crate) fn spared_chains(
        &self,
        project: &ProjectId,
        from: u128,
        hidden_below: u128,
    ) -> impl Iterator<Item = Vec<Exchange>> + use<'_> {
        self.backdated_chains(project, from..hidden_below)
            .chain(self.chains_of(project, from.max(hidden_below)))
    }

    /// Checks that a turn may begin in its context.
    pub(crate) fn check_context(&self, opening: &Opening) -> Result<(), Rejection> {
        let Some(link) = opening.terms.link else {
            return Ok(());
        };
        let chain = self.check_link(&opening.project, opening.turn, link)?;
        let bytes: usize = chain.iter().map(|exchange| exchange.bytes as usize).sum();
        if chain.len() >= TURN_LIMIT || bytes >= BYTE_LIMIT {
            return Err(Rejection::ContextFull);
        }
        // A request in the background was checked when it was accepted.
        match self.background(&opening.project, opening.turn) {
            Some(_) => Ok(()),
            None => self.check_storage(&opening.tenant),
        }
    }

    /// Like `check_next`, and refuses a turn that was erased or given up.
    fn check_link(
        &self,
        project: &ProjectId,
        turn: TurnId,
        link: Link,
    ) -> Result<Vec<Exchange>, Rejection> {
        let is_stopped = self
            .background(project, turn)
            .is_some_and(|request| request.stop.is_some());
        if is_stopped || self.has_erasure(project, turn) {
            return Err(Rejection::UnknownContext(link.context));
        }
        let chain = self
            .visible(self.chain(project, link.context))
            .unwrap_or_default();
        check_next(&self.locks, &chain, turn, link)?;
        if chain.iter().any(|exchange| exchange.turn == turn) {
            return Err(Rejection::TurnExists(turn));
        }
        Ok(chain)
    }

    /// Closes a finished turn and appends its exchange. Several controllers may have read the answer
    /// for a client that retried; the first report counts.
    pub(crate) fn append_turn(
        &mut self,
        step: &mut Step,
        id: TurnId,
        outcome: &Outcome,
        sealed: &[u8],
    ) -> Result<(), Rejection> {
        let turn = self.turn(&id).ok_or(Rejection::UnknownTurn(id))?;
        let end = match turn.closed {
            None => End::First,
            Some((_, Outcome::Finished { .. })) => return Ok(()),
            Some(_) => End::Correction,
        };
        let opening = &turn.opening;
        let link = opening.terms.link.ok_or(Rejection::UnknownTurn(id))?;
        let chain = match self.check_link(&opening.project, id, link) {
            // The other site has finished the same turn. Its text may not have arrived.
            Err(Rejection::TurnExists(_)) if end == End::First => {
                step.put_text(&opening.tenant, TextId::exchange(id), sealed);
                return self.close_turn(step, id, outcome.clone(), end);
            }
            chain => chain?,
        };
        let head = chain.last();
        let erased_ms = self
            .project_erasure(&opening.tenant, &opening.project)
            .map_or(0, |all| all.at_ms);
        let exchange = Exchange {
            tenant: opening.tenant.clone(),
            project: opening.project.clone(),
            link,
            turn: id,
            place: head.map_or(0, |head| head.place + 1),
            expires_ms: self
                .expiry_ms(step, &opening.tenant)
                .max(head.map_or(0, |head| head.expires_ms)),
            after_erasure_ms: head.map_or(erased_ms, |head| head.after_erasure_ms),
            bytes: sealed.len() as u32,
            sources: self.sources_with_user(opening),
        };
        let is_removed = |id: &&ItemId| self.item(&exchange.project, **id).is_none();
        if let Some(removed) = opening.details.sources.iter().find(is_removed) {
            return Err(Rejection::UnknownItem(*removed));
        }
        if end == End::Correction {
            // The turn has given up its lock, and perhaps its reservation.
            let (key, origin) = (opening.key.clone(), opening.origin.clone());
            self.resume_turn(step, id, &key, &origin)?;
        }
        self.close_turn(step, id, outcome.clone(), end)?;
        let project = exchange.project.clone();
        let deadline_ms = self.expiry_ms(step, &exchange.tenant);
        self.note_deadline(step, &project, link.context.0, deadline_ms);
        self.remove_background(step, (project.clone(), id));
        self.sweep_ahead(step, &exchange);
        self.add_exchange(step, chain, exchange, sealed);
        self.claim_attachments(&project, id);
        Ok(())
    }

    /// Brings back an exchange from its tenant's backup, unless it was erased, has expired, or its
    /// conversation has taken another course since. If only its text is lost, that is replaced.
    pub(crate) fn import_exchange(
        &mut self,
        step: &mut Step,
        exchange: &Exchange,
        sealed: &[u8],
    ) -> Result<(), Rejection> {
        let Exchange {
            tenant,
            project,
            link,
            turn,
            ..
        } = exchange;
        if !self.owns(tenant, project) {
            return Err(Rejection::UnknownProject(format!(
                "{project} of tenant {tenant}"
            )));
        }
        self.sweep_ahead(step, exchange);
        let chain = self.chain(project, link.context);
        if chain.iter().any(|known| known.turn == *turn) {
            step.put_text(tenant, TextId::exchange(*turn), sealed);
            step.send(Name::text(exchange));
            return Ok(());
        }

        if self.covers_exchange(exchange) || self.check_link(project, *turn, *link).is_err() {
            return Ok(());
        }
        let Some(expires_ms) = self.imported_deadline_ms(step, exchange.expires_ms) else {
            return Ok(());
        };
        self.check_storage(tenant)?;
        let mut exchange = exchange.clone();
        exchange.expires_ms = expires_ms;
        if let Some(head) = chain.last() {
            exchange.place = head.place + 1;
            exchange.expires_ms = exchange.expires_ms.max(head.expires_ms);
        }
        self.remove_background(step, (project.clone(), *turn));
        self.add_exchange(step, chain, exchange, sealed);
        self.claim_attachments(project, *turn);
        Ok(())
    }

    /// Removes a turn and all that follow from it, with their images. Returns the turns.
    pub(crate) fn remove_turns(
        &mut self,
        step: &mut Step,
        project: &ProjectId,
        first: TurnId,
    ) -> BTreeSet<TurnId> {
        let removed = self.remove_exchanges(step, project, first);
        for turn in &removed {
            for item in self.attachments_where(project, *turn, Item::is_image) {
                self.drop_item(step, &item.name());
            }
        }
        removed
    }
}

/// Checks that a turn can take its place after the exchanges of its context.
fn check_next(
    locks: &Locks,
    chain: &[Exchange],
    turn: TurnId,
    link: Link,
) -> Result<(), Rejection> {
    let is_parent =
        |other: &Exchange| Some(other.turn) == link.parent && other.link.branches == link.branches;
    if link.parent.is_some() && !chain.iter().rev().any(is_parent) {
        return Err(Rejection::UnknownContext(link.context));
    }
    let is_locked = locks.running(link.context).any(|other| other != turn);
    // While a turn runs, only the other site can move the head. The turn then forks the context.
    let follows_head =
        chain.last().map(|head| head.turn) == link.parent || locks.holds(link.context, turn);
    if !link.branches && (is_locked || !follows_head) {
        return Err(Rejection::ContextBusy);
    }
    Ok(())
}

impl Wire for Exchange {
    const TYPE: u16 = rows::FIRST_TYPE + 19;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Exchange {
    const IS_CONFIG: bool = false;
    const IS_BULK: bool = true;
    const NAMED_TEXT: Option<fn(&Self) -> rows::NamedText> =
        Some(|row| (row.tenant.clone(), TextId::exchange(row.turn), row.bytes));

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

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.index_stored(&self);
        Ok(())
    }
}

impl From<&Exchange> for Name {
    fn from(exchange: &Exchange) -> Self {
        Self::Exchange(
            exchange.project.clone(),
            exchange.link.context,
            exchange.turn,
        )
    }
}
