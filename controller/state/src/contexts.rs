//! Stored conversations. A context is a chain of exchanges, or a tree if its turns may branch. Their
//! texts are on disk (`text`).
//!
//! An open turn locks its chain. One command closes the turn and appends its exchange, so a
//! finished turn is in the context exactly once, and a failed one leaves no trace there. When a limit
//! is reached, new turns are refused; nothing is dropped before it expires.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;

use izar_common::id::{ContextId, ItemId, ProjectId, TenantId, TurnId};
use izar_common::wire::Wire;
use serde::{Deserialize, Serialize};

use crate::partner::Name;
use crate::rejection::Rejection;
use crate::rows::{self, Replicated};
use crate::text::TextId;
use crate::turns::{End, Opening, Outcome};
use crate::{State, Step};

/// A context takes no further turn once it has this many, or this many bytes. Every turn decrypts
/// all earlier ones, and agents repeat long lists of tools in each.
pub const TURN_LIMIT: usize = 1000;
/// See [`TURN_LIMIT`].
pub const BYTE_LIMIT: usize = 16 << 20;
/// The memory of an exchange and its index entries, without its text.
pub(super) const OVERHEAD_BYTES: i64 = 500;

/// Identifies a context.
pub type ContextName = (ProjectId, ContextId);

/// The place of a turn in a context.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    pub context: ContextId,
    /// The turn that it follows; `None` if it begins the context.
    pub parent: Option<TurnId>,
    /// Whether any turn of the context may be continued, by several requests at once.
    pub branches: bool,
}

/// What a client said in one turn, and the answer. It never changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exchange {
    pub tenant: TenantId,
    pub project: ProjectId,
    pub link: Link,
    pub turn: TurnId,
    /// Orders the exchanges of a context at this site. The last one is its head.
    pub place: u32,
    /// When the context expires if no exchange follows, in Unix milliseconds.
    pub expires_ms: u64,
    /// The size of its sealed text.
    pub bytes: u32,
    /// The time of the project's latest erasure that was known when the context began. That erasure does
    /// not cover it, whatever the clocks said.
    pub after_erasure_ms: u64,
    /// The items whose passages it has. It is erased with any of them.
    pub sources: Vec<ItemId>,
}

/// All contexts. Everything but `chains` is derived.
#[derive(Debug, Default)]
pub(super) struct Contexts {
    chains: BTreeMap<ContextName, Vec<Exchange>>,
    by_expiry: BTreeSet<(u64, ProjectId, ContextId)>,
    /// The context of each turn of a tree, except for the first, which names it.
    branches: BTreeMap<TurnId, ContextId>,
    bytes: HashMap<TenantId, u64>,
    /// The open turns that belong to a context.
    pub open: BTreeSet<(ContextId, TurnId)>,
}

impl Exchange {
    pub fn context_name(&self) -> ContextName {
        (self.project.clone(), self.link.context)
    }

    fn cost(&self) -> i64 {
        OVERHEAD_BYTES + i64::from(self.bytes)
    }

    fn expiry(&self) -> (u64, ProjectId, ContextId) {
        (self.expires_ms, self.project.clone(), self.link.context)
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

impl Contexts {
    /// Checks that a turn can take its place. Returns the exchanges of its context.
    fn check_next(
        &self,
        project: &ProjectId,
        turn: TurnId,
        link: Link,
    ) -> Result<&[Exchange], Rejection> {
        let chain = self.chains.get(&(project.clone(), link.context));
        let chain = chain.map_or(&[][..], Vec::as_slice);
        let is_parent = |other: &Exchange| {
            Some(other.turn) == link.parent && other.link.branches == link.branches
        };
        if link.parent.is_some() && !chain.iter().rev().any(is_parent) {
            return Err(Rejection::UnknownContext(link.context));
        }
        let is_locked = self.running(link.context).any(|other| other != turn);
        // While a turn runs, only the other site can move the head. The turn then forks the context.
        let follows_head = chain.last().map(|head| head.turn) == link.parent
            || self.open.contains(&(link.context, turn));
        if !link.branches && (is_locked || !follows_head) {
            return Err(Rejection::ContextBusy);
        }
        Ok(chain)
    }

    /// The context that begins with a turn, or the tree that contains it.
    pub fn holding(&self, project: &ProjectId, turn: TurnId) -> Option<&[Exchange]> {
        let id = self.branches.get(&turn).copied().unwrap_or(ContextId(turn));
        self.chains.get(&(project.clone(), id)).map(Vec::as_slice)
    }

    /// The contexts of all projects, in the order of their names.
    pub fn chains(&self, from: Bound<&ContextName>) -> impl Iterator<Item = &[Exchange]> + use<'_> {
        self.chains
            .range((from, Bound::Unbounded))
            .map(|(_, chain)| chain.as_slice())
    }

    pub fn texts(&self) -> impl Iterator<Item = (&TenantId, TextId)> {
        self.chains
            .values()
            .flatten()
            .map(|exchange| (&exchange.tenant, TextId::exchange(exchange.turn)))
    }

    /// Changes what a tenant has stored.
    pub fn charge(&mut self, tenant: &TenantId, bytes: i64) {
        let stored = self.bytes.entry(tenant.clone()).or_default();
        *stored = stored.saturating_add_signed(bytes);
    }

    /// The turns of a context that are open.
    fn running(&self, id: ContextId) -> impl Iterator<Item = TurnId> {
        self.open
            .range((id, TurnId(0))..=(id, TurnId(u128::MAX)))
            .map(|(_, turn)| *turn)
    }

    /// The contexts that have expired and have no open turn, oldest first.
    pub fn expired(&self, now_ms: u64) -> impl Iterator<Item = ContextName> {
        self.by_expiry
            .iter()
            .take_while(move |(expires_ms, ..)| *expires_ms <= now_ms)
            .filter(|(.., id)| self.running(*id).next().is_none())
            .map(|(_, project, id)| (project.clone(), *id))
    }

    /// Removes a turn and all that follow from it, and returns them.
    pub fn remove(
        &mut self,
        step: &mut Step,
        project: &ProjectId,
        first: TurnId,
    ) -> BTreeSet<TurnId> {
        let id = self
            .branches
            .get(&first)
            .copied()
            .unwrap_or(ContextId(first));
        let chain = self
            .chains
            .remove(&(project.clone(), id))
            .unwrap_or_default();
        let head = chain.last().cloned();
        if let Some(head) = &head {
            self.by_expiry.remove(&head.expiry());
        }
        // A parent always precedes its children.
        let mut removed = BTreeSet::new();
        for exchange in chain {
            self.charge(&exchange.tenant, -exchange.cost());
            if exchange.turn == first
                || exchange
                    .link
                    .parent
                    .is_some_and(|parent| removed.contains(&parent))
            {
                step.delete(&exchange);
                step.unsend(&exchange);
                step.erase_text(TextId::exchange(exchange.turn));
                self.branches.remove(&exchange.turn);
                removed.insert(exchange.turn);
            } else {
                self.push(exchange);
            }
        }
        // What remains must expire at the same time at both sites.
        if let Some(head) = head {
            self.prolong(step, &head);
        }
        removed
    }

    /// Adds an exchange from the other site, whose parent is here. It becomes the head only if it continues
    /// the head.
    pub fn graft(&mut self, step: &mut Step, exchange: Exchange) {
        let in_order = match self.pop(&exchange) {
            Some(head) if exchange.link.parent == Some(head.turn) => vec![head, exchange],
            Some(head) => vec![
                Exchange {
                    place: head.place,
                    ..exchange
                },
                head,
            ],
            None => vec![exchange],
        };
        let expires_ms = in_order
            .iter()
            .fold(0, |latest, one| one.expires_ms.max(latest));
        for (place, exchange) in (in_order[0].place..).zip(in_order) {
            let exchange = Exchange {
                place,
                expires_ms,
                ..exchange
            };
            step.save(&exchange);
            self.push(exchange);
        }
    }

    /// Keeps the context of an exchange at least as long as the exchange says.
    pub fn prolong(&mut self, step: &mut Step, exchange: &Exchange) {
        if let Some(mut head) = self.pop(exchange) {
            if head.expires_ms < exchange.expires_ms {
                head.expires_ms = exchange.expires_ms;
                step.save(&head);
            }
            self.push(head);
        }
    }

    /// Takes the head off the context of an exchange. The caller must `push` it back.
    fn pop(&mut self, of: &Exchange) -> Option<Exchange> {
        let head = self.chains.get_mut(&of.context_name())?.pop()?;
        self.by_expiry.remove(&head.expiry());
        self.charge(&head.tenant, -head.cost());
        Some(head)
    }

    fn add(&mut self, step: &mut Step, exchange: Exchange, sealed: &[u8]) {
        step.put_text(&exchange.tenant, TextId::exchange(exchange.turn), sealed);
        step.send(&exchange);
        step.save(&exchange);
        self.push(exchange);
    }

    fn push(&mut self, exchange: Exchange) {
        self.charge(&exchange.tenant, exchange.cost());
        if exchange.link.branches && exchange.link.parent.is_some() {
            self.branches.insert(exchange.turn, exchange.link.context);
        }
        let name = exchange.context_name();
        // Most contexts never get a second turn.
        let chain = self
            .chains
            .entry(name)
            .or_insert_with(|| Vec::with_capacity(1));
        if let Some(head) = chain.last() {
            self.by_expiry.remove(&head.expiry());
        }
        self.by_expiry.insert(exchange.expiry());
        chain.push(exchange);
    }
}

impl State {
    /// The exchanges of a context, oldest first, unless it has expired.
    pub fn context(&self, project: &ProjectId, id: ContextId, now_ms: u64) -> Option<&[Exchange]> {
        let chain = self.contexts.chains.get(&(project.clone(), id))?;
        (chain.last()?.expires_ms > now_ms && self.is_readable(chain)).then_some(chain)
    }

    /// The tree that contains a turn, unless it has expired.
    pub fn tree(&self, project: &ProjectId, turn: TurnId, now_ms: u64) -> Option<&[Exchange]> {
        let chain = self.contexts.holding(project, turn)?;
        (chain[0].link.branches && chain.last()?.expires_ms > now_ms && self.is_readable(chain))
            .then_some(chain)
    }

    /// Whether a context belongs to its project's tenant. If both sites create a project with the same name,
    /// the tenant that keeps the name must not read the other tenant's conversations.
    pub fn is_readable(&self, chain: &[Exchange]) -> bool {
        self.owns(&chain[0].tenant, &chain[0].project)
    }

    /// Whether a project belongs to a tenant.
    pub fn owns(&self, tenant: &TenantId, project: &ProjectId) -> bool {
        self.config
            .projects
            .get(project)
            .is_some_and(|project| project.tenant == *tenant)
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
    ) -> impl Iterator<Item = &[Exchange]> + use<'_> {
        let start = (project.clone(), after.unwrap_or(ContextId(TurnId(0))));
        let end = (project.clone(), ContextId(TurnId(u128::MAX)));
        self.contexts
            .chains
            .range((Bound::Excluded(start), Bound::Included(end)))
            .map(|(_, chain)| chain.as_slice())
    }

    /// What a tenant's conversations count against its limit.
    pub fn context_bytes(&self, tenant: &TenantId) -> u64 {
        let charged = self.contexts.bytes.get(tenant).copied().unwrap_or(0);
        charged.saturating_sub(self.refunded_bytes(tenant))
    }

    /// Checks that a turn may begin in its context.
    pub(super) fn check_context(&self, opening: &Opening) -> Result<(), Rejection> {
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

    /// Whether a tenant has used less than half of its limit.
    pub fn has_spare_storage(&self, tenant: &TenantId) -> bool {
        let mib = self
            .config
            .tenants
            .get(tenant)
            .map_or(0, |tenant| tenant.context_mib);
        2 * self.context_bytes(tenant) < u64::from(mib) << 20
    }

    /// Checks that a tenant may store more.
    pub(super) fn check_storage(&self, tenant: &TenantId) -> Result<(), Rejection> {
        let mib = self
            .config
            .tenants
            .get(tenant)
            .map_or(0, |tenant| tenant.context_mib);
        if self.context_bytes(tenant) >= u64::from(mib) << 20 {
            return Err(Rejection::StorageFull { mib });
        }
        Ok(())
    }

    /// When something expires that a tenant stores now.
    pub(super) fn expiry_ms(&self, step: &Step, tenant: &TenantId) -> u64 {
        let hours = self
            .config
            .tenants
            .get(tenant)
            .map_or(0, |tenant| tenant.context_hours);
        step.at.ms() + u64::from(hours) * 3_600_000
    }

    /// Like `check_next`, and refuses a turn that was erased or given up.
    fn check_link(
        &self,
        project: &ProjectId,
        turn: TurnId,
        link: Link,
    ) -> Result<&[Exchange], Rejection> {
        let is_stopped = self
            .background(project, turn)
            .is_some_and(|request| request.stop.is_some());
        if is_stopped || self.erasures.has(project, turn) {
            return Err(Rejection::UnknownContext(link.context));
        }
        let chain = self.contexts.check_next(project, turn, link)?;
        if chain.iter().any(|exchange| exchange.turn == turn) {
            return Err(Rejection::TurnExists(turn));
        }
        Ok(chain)
    }

    /// Closes a finished turn and appends its exchange. Several controllers may have read the answer
    /// for a client that retried; the first report counts.
    pub(super) fn append_turn(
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
        let head = match self.check_link(&opening.project, id, link) {
            // The other site has finished the same turn. Its text may not have arrived.
            Err(Rejection::TurnExists(_)) if end == End::First => {
                step.put_text(&opening.tenant, TextId::exchange(id), sealed);
                return self.close_turn(step, id, outcome.clone(), end);
            }
            chain => chain?.last(),
        };
        let erased_ms = self
            .erasures
            .of_project(&opening.tenant, &opening.project)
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
            sources: opening.details.sources.clone(),
        };
        let is_removed = |id: &&ItemId| self.item(&exchange.project, **id).is_none();
        if let Some(removed) = exchange.sources.iter().find(is_removed) {
            return Err(Rejection::UnknownItem(*removed));
        }
        if end == End::Correction {
            // The turn has given up its lock, and perhaps its reservation.
            let (key, origin) = (opening.key.clone(), opening.origin.clone());
            self.resume_turn(step, id, &key, &origin)?;
        }
        self.close_turn(step, id, outcome.clone(), end)?;
        let project = exchange.project.clone();
        self.remove_background(step, (project.clone(), id));
        self.contexts.add(step, exchange, sealed);
        self.claim_attachments(&project, id);
        Ok(())
    }

    /// Brings back an exchange from its tenant's backup, unless it was erased, has expired, or its
    /// conversation has taken another course since. If only its text is lost, that is replaced.
    pub(super) fn import_exchange(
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
        let chain = self
            .contexts
            .holding(project, link.context.0)
            .unwrap_or_default();
        if chain.iter().any(|known| known.turn == *turn) {
            step.put_text(tenant, TextId::exchange(*turn), sealed);
            step.send(Name::text(exchange));
            return Ok(());
        }

        if self.erasures.cover(exchange)
            || exchange.expires_ms <= step.at.ms()
            || self.check_link(project, *turn, *link).is_err()
        {
            return Ok(());
        }
        self.check_storage(tenant)?;
        let mut exchange = exchange.clone();
        if let Some(head) = chain.last() {
            exchange.place = head.place + 1;
            exchange.expires_ms = exchange.expires_ms.max(head.expires_ms);
        }
        self.remove_background(step, (project.clone(), *turn));
        self.contexts.add(step, exchange, sealed);
        self.claim_attachments(project, *turn);
        Ok(())
    }
}

impl Wire for Exchange {
    const TYPE: u16 = rows::FIRST_TYPE + 19;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Exchange {
    const IS_CONFIG: bool = false;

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

    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        state.contexts.chains.values().flatten().for_each(visit);
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        let (project, turn) = (self.project.clone(), self.turn);
        state.contexts.push(self);
        state.claim_attachments(&project, turn);
        Ok(())
    }
}
