//! The exchanges on disk, and their indexes. A context is read and changed as a whole, which its limit
//! of turns bounds. Nothing here hides what an unfinished erasure covers.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::{Mutex, MutexGuard};

use izar_common::id::{ContextId, ItemId, ProjectId, TenantId, TurnId};

use super::Exchange;
use crate::State;
use crate::base::journal::Step;
use crate::base::names::ContextName;
use crate::base::text::TextId;
use crate::bulk::sums::{Bucket, Class};
use crate::bulk::{Index, Key, Span};
use crate::items::storage::OVERHEAD_BYTES;

/// Contexts in the cache: about 12 MB if all have the most turns.
const CACHED: usize = 64;
/// Shorter contexts are read quickly enough without the cache.
const CACHED_FROM_TURNS: usize = if cfg!(test) { 3 } else { 16 };

/// The long contexts that were used last. Each turn reads its context several times.
#[derive(Debug, Default)]
pub(crate) struct Cache(Mutex<VecDeque<Vec<Exchange>>>);

impl Cache {
    fn get(&self, project: &ProjectId, id: ContextId) -> Option<Vec<Exchange>> {
        let chains = self.lock();
        let found = chains.iter().find(|chain| chain[0].is_in(project, id));
        found.cloned()
    }

    fn put(&self, project: &ProjectId, id: ContextId, chain: &[Exchange]) {
        let mut chains = self.lock();
        chains.retain(|other| !other[0].is_in(project, id));
        if chain.len() >= CACHED_FROM_TURNS {
            chains.push_front(chain.to_vec());
            chains.truncate(CACHED);
        }
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Vec<Exchange>>> {
        self.0.lock().expect("no panic while it is held")
    }
}

impl Exchange {
    /// What it adds to the digest that sites compare.
    pub(crate) fn summand(&self) -> (Bucket, u64) {
        let bucket = Class::Contexts.bucket(self.link.context.0.seed());
        (bucket, self.turn.seed())
    }

    fn is_in(&self, project: &ProjectId, id: ContextId) -> bool {
        self.link.context == id && self.project == *project
    }
}

impl State {
    /// The exchanges of a context, oldest first.
    pub(crate) fn chain(&self, project: &ProjectId, id: ContextId) -> Vec<Exchange> {
        self.chain_cache.get(project, id).unwrap_or_else(|| {
            let chain: Vec<_> = self.bulk.rows(key(project, id).all()).collect();
            self.chain_cache.put(project, id, &chain);
            chain
        })
    }

    /// A bound on the length of a context, from its last row alone.
    pub(crate) fn most_turns(&self, project: &ProjectId, id: ContextId) -> usize {
        let head: Option<Exchange> = self.bulk.rows(key(project, id).all()).next_back();
        head.map_or(0, |head| head.place as usize + 1)
    }

    /// The context that begins with a turn, or the tree that contains it.
    pub(crate) fn holding(&self, project: &ProjectId, turn: TurnId) -> Option<Vec<Exchange>> {
        let branch = self
            .bulk
            .entries(Index::Branch.key().id(turn.0).all())
            .next();
        let first = branch.map_or(turn, |entry| TurnId(entry.last_id()));
        Some(self.chain(project, ContextId(first))).filter(|chain| !chain.is_empty())
    }

    /// The contexts of all projects, in the order of their names.
    pub(crate) fn chains(
        &self,
        from: Bound<&ContextName>,
    ) -> impl Iterator<Item = Vec<Exchange>> + use<'_> {
        let all = Key::row::<Exchange>().all();
        self.chains_in(match from {
            Bound::Included((project, id)) => all.from(key(project, *id)),
            Bound::Excluded((project, id)) => all.after(key(project, *id)),
            Bound::Unbounded => all,
        })
    }

    /// The contexts of a project whose ids are `from` or higher.
    pub(crate) fn chains_of(
        &self,
        project: &ProjectId,
        from: u128,
    ) -> impl Iterator<Item = Vec<Exchange>> + use<'_> {
        let all = Key::row::<Exchange>().name(project.as_str());
        self.chains_in(all.clone().all().from(all.id(from)))
    }

    pub(crate) fn chains_in(&self, span: Span) -> impl Iterator<Item = Vec<Exchange>> + use<'_> {
        let mut rows = self.bulk.rows::<Exchange>(span).peekable();
        std::iter::from_fn(move || {
            let mut chain = vec![rows.next()?];
            let (project, id) = chain[0].context_name();
            while let Some(next) = rows.next_if(|next| next.is_in(&project, id)) {
                chain.push(next);
            }
            Some(chain)
        })
    }

    /// The contexts among `ids` that an erasure of their project may spare although their ids are older.
    pub(super) fn backdated_chains(
        &self,
        project: &ProjectId,
        ids: std::ops::Range<u128>,
    ) -> impl Iterator<Item = Vec<Exchange>> + use<'_> {
        let all = || Index::Backdated.key().name(project.as_str());
        let span = all().all().from(all().id(ids.start));
        let entries = self.bulk.entries(span.before(all().id(ids.end)));
        entries.map(|entry| self.chain(&entry.fields().name(), ContextId(TurnId(entry.last_id()))))
    }

    pub(crate) fn chain_count(&self, tenant: &TenantId, project: &ProjectId) -> usize {
        self.bulk.count(&counter(tenant, project)) as usize
    }

    /// The contexts that expire at `ms` or earlier, oldest first.
    pub(crate) fn contexts_ending_by(&self, ms: u64) -> impl Iterator<Item = ContextName> {
        let index = Index::ContextExpiry;
        let span = index.key().all().through(index.key().number(ms));
        self.bulk.entries(span).map(|entry| {
            let mut fields = entry.fields();
            fields.number();
            (fields.name(), ContextId(TurnId(fields.id())))
        })
    }

    /// The context of each turn that has passages of `source`, from the context with the id `from` on.
    pub(crate) fn citing(
        &self,
        project: &ProjectId,
        source: ItemId,
        from: u128,
    ) -> impl Iterator<Item = ContextId> + use<'_> {
        let all = Index::Citing.key().name(project.as_str()).id(source.0.0);
        let entries = self.bulk.entries(all.clone().all().from(all.id(from)));
        entries.map(|entry| {
            let mut fields = entry.fields();
            fields.name::<ProjectId>();
            fields.id();
            ContextId(TurnId(fields.id()))
        })
    }

    /// The first item from the id `from` on whose passages a turn has.
    pub(crate) fn next_cited(&self, project: &ProjectId, from: u128) -> Option<ItemId> {
        let all = Index::Citing.key().name(project.as_str());
        let entry = self
            .bulk
            .entries(all.clone().all().from(all.id(from)))
            .next()?;
        let mut fields = entry.fields();
        fields.name::<ProjectId>();
        Some(ItemId(TurnId(fields.id())))
    }

    /// Appends an exchange to its context, whose exchanges so far are `chain`.
    pub(super) fn add_exchange(
        &mut self,
        step: &mut Step,
        mut chain: Vec<Exchange>,
        exchange: Exchange,
        sealed: &[u8],
    ) {
        step.put_text(&exchange.tenant, TextId::exchange(exchange.turn), sealed);
        step.send(&exchange);
        chain.push(exchange);
        self.replace_chain(step, &chain[..chain.len() - 1], &chain);
    }

    /// Adds an exchange from the other site, whose parent is in `chain`. It becomes the head only if it
    /// continues the head.
    pub(crate) fn graft(&mut self, step: &mut Step, chain: &[Exchange], exchange: Exchange) {
        let head = chain.last().unwrap_or(&exchange);
        let first_place = head.place;
        let expires_ms = head.expires_ms.max(exchange.expires_ms);
        let mut new = chain.to_vec();
        let in_order = match new.pop() {
            Some(head) if exchange.link.parent == Some(head.turn) => vec![head, exchange],
            Some(head) => vec![exchange, head],
            None => vec![exchange],
        };
        for (place, exchange) in (first_place..).zip(in_order) {
            new.push(Exchange {
                place,
                expires_ms,
                ..exchange
            });
        }
        self.replace_chain(step, chain, &new);
    }

    /// Keeps a context at least until `expires_ms`.
    pub(crate) fn prolong(&mut self, step: &mut Step, chain: &[Exchange], expires_ms: u64) {
        self.replace_chain(step, chain, &prolonged(chain.to_vec(), expires_ms));
    }

    /// Removes a turn and all that follow from it, and returns them.
    pub(super) fn remove_exchanges(
        &mut self,
        step: &mut Step,
        project: &ProjectId,
        first: TurnId,
    ) -> BTreeSet<TurnId> {
        let chain = self.holding(project, first).unwrap_or_default();
        let turns = with_descendants(&chain, |exchange| exchange.turn == first);
        self.remove_from_chain(step, &chain, &turns);
        turns
    }

    pub(super) fn remove_from_chain(
        &mut self,
        step: &mut Step,
        chain: &[Exchange],
        turns: &BTreeSet<TurnId>,
    ) {
        for exchange in chain.iter().filter(|one| turns.contains(&one.turn)) {
            step.unsend(exchange);
            step.erase_text(TextId::exchange(exchange.turn));
        }
        self.replace_chain(step, chain, &without(chain.to_vec(), turns));
    }

    /// Indexes a stored row.
    pub(super) fn index_stored(&mut self, exchange: &Exchange) {
        self.index_exchange(exchange, 1);
        let span = key(&exchange.project, exchange.link.context).all();
        let first = self.bulk.rows::<Exchange>(span.clone()).next();
        if first.as_ref() == Some(exchange) {
            let head = self.bulk.rows::<Exchange>(span).next_back();
            self.index_context(exchange, head.as_ref().unwrap_or(exchange), 1);
        }
    }

    /// Writes what differs between two versions of a context.
    fn replace_chain(&mut self, step: &mut Step, old: &[Exchange], new: &[Exchange]) {
        let same = old.iter().zip(new).take_while(|(a, b)| a == b).count();
        let Some(any) = old.get(same).or(new.get(same)) else {
            return;
        };
        self.chain_cache.put(&any.project, any.link.context, new);
        for exchange in missing_from(new, &old[same..]) {
            self.bulk.delete(step, exchange);
            self.index_exchange(exchange, -1);
        }
        for exchange in missing_from(old, &new[same..]) {
            self.bulk.save(step, exchange);
            self.index_exchange(exchange, 1);
        }
        for (chain, sign) in [(old, -1), (new, 1)] {
            if let Some(head) = chain.last() {
                self.index_context(&chain[0], head, sign);
            }
        }
    }

    /// `sign` is 1 to add the entries of an exchange, and -1 to remove them.
    fn index_exchange(&mut self, exchange: &Exchange, sign: i64) {
        let (context, turn) = (exchange.link.context.0.0, exchange.turn.0);
        let cost = OVERHEAD_BYTES + i64::from(exchange.bytes);
        self.bulk.charge(&exchange.tenant, sign * cost);
        self.bulk.toggle(exchange.summand());
        if exchange.link.branches && exchange.link.parent.is_some() {
            let key = Index::Branch.key().id(turn).id(context);
            self.bulk.mark(key, sign > 0);
        }
        for source in &exchange.sources {
            let all = Index::Citing.key().name(exchange.project.as_str());
            let key = all.id(source.0.0).id(context).id(turn);
            self.bulk.mark(key, sign > 0);
        }
    }

    fn index_context(&mut self, first: &Exchange, head: &Exchange, sign: i64) {
        let ContextId(id) = first.link.context;
        let named = |key: Key| key.name(first.project.as_str()).id(id.0);
        let expiry = Index::ContextExpiry.key().number(head.expires_ms);
        self.bulk.mark(named(expiry), sign > 0);
        self.bulk.add(counter(&first.tenant, &first.project), sign);
        if first.after_erasure_ms > id.ms() {
            self.bulk.mark(named(Index::Backdated.key()), sign > 0);
        }
    }
}

/// The turns that `is_picked` picks, and all that follow from them.
pub fn with_descendants(
    chain: &[Exchange],
    is_picked: impl Fn(&Exchange) -> bool,
) -> BTreeSet<TurnId> {
    // A parent always precedes its children.
    let mut turns = BTreeSet::new();
    for exchange in chain {
        let parent = exchange.link.parent;
        if parent.is_some_and(|parent| turns.contains(&parent)) || is_picked(exchange) {
            turns.insert(exchange.turn);
        }
    }
    turns
}

/// What remains of a context. It keeps its expiry, which must be the same at both sites.
pub fn without(mut chain: Vec<Exchange>, turns: &BTreeSet<TurnId>) -> Vec<Exchange> {
    let expires_ms = chain.last().map_or(0, |head| head.expires_ms);
    chain.retain(|exchange| !turns.contains(&exchange.turn));
    prolonged(chain, expires_ms)
}

fn prolonged(mut chain: Vec<Exchange>, expires_ms: u64) -> Vec<Exchange> {
    if let Some(head) = chain.last_mut() {
        head.expires_ms = head.expires_ms.max(expires_ms);
    }
    chain
}

fn missing_from<'a>(
    chain: &'a [Exchange],
    some: &'a [Exchange],
) -> impl Iterator<Item = &'a Exchange> {
    some.iter().filter(|exchange| {
        let found = chain.binary_search_by_key(&exchange.place, |other| other.place);
        !found.is_ok_and(|at| chain[at] == **exchange)
    })
}

fn key(project: &ProjectId, id: ContextId) -> Key {
    Key::row::<Exchange>().name(project.as_str()).id(id.0.0)
}

fn counter(tenant: &TenantId, project: &ProjectId) -> Key {
    let all = Index::Contexts.key();
    all.name(project.as_str()).name(tenant.as_str())
}
