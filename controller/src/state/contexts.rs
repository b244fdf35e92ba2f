//! Stored conversations. A context is a chain of exchanges, each sealed under its tenant's key.
//!
//! An open turn locks its context. One command closes the turn and appends its exchange, so a
//! finished turn is in the context exactly once, and a failed one leaves no trace there. When a limit
//! is reached, new turns are refused; nothing is dropped before it expires.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;

use izar_common::id::{ContextId, ProjectId, TenantId, TurnId};
use izar_common::wire::Wire;
use serde::{Deserialize, Serialize};

use super::command::Rejection;
use super::rows::{self, Replicated};
use super::turns::{End, Opening, Outcome};
use super::{State, Step, audit};

/// A context takes no further turn once it has this many, or this many bytes. Every turn decrypts
/// all earlier ones, and a megabyte is more than most models can read.
pub const TURN_LIMIT: usize = 1000;
/// See [`TURN_LIMIT`].
pub const BYTE_LIMIT: usize = 1 << 20;
/// The memory of an exchange and its index entries, without its text.
const OVERHEAD_BYTES: u64 = 400;

/// The place of a turn in a context.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    pub context: ContextId,
    /// The turn that it follows; `None` if it begins the context.
    pub parent: Option<TurnId>,
}

/// What a client said in one turn, and the answer. It never changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exchange {
    pub tenant: TenantId,
    pub project: ProjectId,
    pub link: Link,
    pub turn: TurnId,
    /// How many exchanges precede it.
    pub place: u32,
    /// When the context expires if no exchange follows, in Unix milliseconds.
    pub expires_ms: u64,
    /// The messages, encrypted.
    pub sealed: Vec<u8>,
}

/// All contexts. Everything but `chains` is derived.
#[derive(Debug, Default)]
pub(super) struct Contexts {
    chains: BTreeMap<(ProjectId, ContextId), Vec<Exchange>>,
    by_expiry: BTreeSet<(u64, ProjectId, ContextId)>,
    bytes: HashMap<TenantId, u64>,
    /// The open turn of each context that has one.
    pub locks: BTreeMap<ContextId, TurnId>,
}

impl Exchange {
    fn bytes(&self) -> u64 {
        OVERHEAD_BYTES + self.sealed.len() as u64
    }

    fn expiry(&self) -> (u64, ProjectId, ContextId) {
        (self.expires_ms, self.project.clone(), self.link.context)
    }
}

impl Contexts {
    /// Checks that a turn is the next one of its context. Returns the exchanges before it.
    pub fn check_next(&self, opening: &Opening, link: Link) -> Result<&[Exchange], Rejection> {
        let chain = self.chains.get(&(opening.project.clone(), link.context));
        let chain = chain.map_or(&[][..], Vec::as_slice);
        if chain.is_empty() && link.parent.is_some() {
            return Err(Rejection::UnknownContext(link.context));
        }
        if self
            .locks
            .get(&link.context)
            .is_some_and(|turn| *turn != opening.turn)
        {
            return Err(Rejection::ContextBusy);
        }
        if chain.last().map(|head| head.turn) != link.parent {
            return Err(Rejection::ContextBusy);
        }
        Ok(chain)
    }

    /// The contexts that have expired and have no open turn, oldest first.
    pub fn expired(&self, now_ms: u64) -> impl Iterator<Item = (ProjectId, ContextId)> {
        self.by_expiry
            .iter()
            .take_while(move |(expires_ms, ..)| *expires_ms <= now_ms)
            .filter(|(.., id)| !self.locks.contains_key(id))
            .map(|(_, project, id)| (project.clone(), *id))
    }

    pub fn remove(&mut self, step: &mut Step, name: &(ProjectId, ContextId)) {
        for exchange in self.chains.remove(name).into_iter().flatten() {
            step.delete(&exchange);
            self.by_expiry.remove(&exchange.expiry());
            *self.bytes.entry(exchange.tenant.clone()).or_default() -= exchange.bytes();
        }
    }

    fn push(&mut self, exchange: Exchange) {
        let name = (exchange.project.clone(), exchange.link.context);
        // Most contexts never get a second turn.
        let chain = self
            .chains
            .entry(name)
            .or_insert_with(|| Vec::with_capacity(1));
        if let Some(head) = chain.last() {
            self.by_expiry.remove(&head.expiry());
        }
        self.by_expiry.insert(exchange.expiry());
        *self.bytes.entry(exchange.tenant.clone()).or_default() += exchange.bytes();
        chain.push(exchange);
    }
}

impl State {
    /// The exchanges of a context, oldest first, unless it has expired.
    pub fn context(&self, project: &ProjectId, id: ContextId, now_ms: u64) -> Option<&[Exchange]> {
        let chain = self.contexts.chains.get(&(project.clone(), id))?;
        (chain.last()?.expires_ms > now_ms).then_some(chain)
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

    /// The memory that a tenant's contexts take.
    pub fn context_bytes(&self, tenant: &TenantId) -> u64 {
        self.contexts.bytes.get(tenant).copied().unwrap_or(0)
    }

    /// Checks that a turn may begin in its context.
    pub(super) fn check_context(&self, opening: &Opening) -> Result<(), Rejection> {
        let Some(link) = opening.terms.link else {
            return Ok(());
        };
        let chain = self.contexts.check_next(opening, link)?;
        let bytes: usize = chain.iter().map(|exchange| exchange.sealed.len()).sum();
        if chain.len() >= TURN_LIMIT || bytes >= BYTE_LIMIT {
            return Err(Rejection::ContextFull);
        }
        let tenant = self.config.tenants.get(&opening.tenant);
        let mib = tenant.map_or(0, |tenant| tenant.context_mib);
        if self.context_bytes(&opening.tenant) >= u64::from(mib) << 20 {
            return Err(Rejection::StorageFull { mib });
        }
        Ok(())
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
        let place = self.contexts.check_next(opening, link)?.len() as u32;
        let tenant = self.config.tenants.get(&opening.tenant);
        let hours = tenant.map_or(0, |tenant| tenant.context_hours);
        let exchange = Exchange {
            tenant: opening.tenant.clone(),
            project: opening.project.clone(),
            link,
            turn: id,
            place,
            expires_ms: step.at.ms() + u64::from(hours) * 3_600_000,
            sealed: sealed.to_vec(),
        };
        if end == End::Correction {
            // The turn has given up its lock, and perhaps its reservation.
            let (key, origin) = (opening.key.clone(), opening.origin.clone());
            self.resume_turn(step, id, &key, &origin)?;
        }
        self.close_turn(step, id, outcome.clone(), end)?;
        step.save(&exchange);
        self.contexts.push(exchange);
        Ok(())
    }

    /// Deletes one context of a project, or all of them. A turn that is continuing one will fail.
    pub(super) fn delete_contexts(
        &mut self,
        step: &mut Step,
        project: &ProjectId,
        context: Option<ContextId>,
    ) -> Result<(), Rejection> {
        let ids = match context {
            None => self
                .contexts(project, None)
                .map(|chain| chain[0].link.context)
                .collect(),
            Some(id) if self.context(project, id, 0).is_some() => vec![id],
            Some(id) => return Err(self.missing_context(project, id)),
        };
        for id in &ids {
            self.contexts.remove(step, &(project.clone(), *id));
        }
        let event = audit::Event::ContextsDeleted {
            project: project.clone(),
            context,
            count: ids.len() as u64,
        };
        self.audit(step, event);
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
        state.contexts.push(self);
        Ok(())
    }
}
