//! The exchanges on disk, and their indexes. A context is read and changed as a whole; its limit of turns bounds that
//! work. Nothing here hides what an unfinished erasure covers.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::{Mutex, MutexGuard};

use izar_common::id::{ContextId, ItemId, ProjectId, TenantId, TurnId};
use izar_tables::sums::{AntiEntropyBucket, CrossSiteRowCategory};
use izar_tables::{EncodedTableKey, KeyRange, SecondaryIndexKind};

use super::ConversationExchange;
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::QualifiedConversationId;
use crate::base::text::SealedTextId;
use crate::items::storage::STORAGE_CHARGE_PER_ROW_BYTES;

/// Contexts in the cache: about 12 MB if all have the most turns.
const MAX_CACHED_CONVERSATIONS: usize = 64;
/// Shorter contexts are read quickly enough without the cache.
const MIN_TURNS_TO_CACHE_CONVERSATION: usize = if cfg!(test) { 3 } else { 16 };

/// The most recently used long contexts. Each turn reads its context several times.
#[derive(Debug, Default)]
pub(crate) struct ConversationExchangeCache(Mutex<VecDeque<Vec<ConversationExchange>>>);

impl ConversationExchangeCache {
    fn get(&self, project: &ProjectId, id: ContextId) -> Option<Vec<ConversationExchange>> {
        let chains = self.lock();
        let found = chains.iter().find(|chain| chain[0].is_in(project, id));
        found.cloned()
    }

    fn put(&self, project: &ProjectId, id: ContextId, chain: &[ConversationExchange]) {
        let mut chains = self.lock();
        chains.retain(|other| !other[0].is_in(project, id));
        if chain.len() >= MIN_TURNS_TO_CACHE_CONVERSATION {
            chains.push_front(chain.to_vec());
            chains.truncate(MAX_CACHED_CONVERSATIONS);
        }
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Vec<ConversationExchange>>> {
        self.0.lock().expect("no panic while it is held")
    }
}

impl ConversationExchange {
    /// What the exchange adds to the digest that sites compare.
    pub(crate) fn digest_contribution(&self) -> (AntiEntropyBucket, u64) {
        let bucket = CrossSiteRowCategory::Contexts.bucket(self.link.context.0.seed());
        (bucket, self.turn.seed())
    }

    fn is_in(&self, project: &ProjectId, id: ContextId) -> bool {
        self.link.context == id && self.project == *project
    }
}

impl ReplicatedState {
    /// The exchanges of a context, oldest first.
    pub(crate) fn chain(&self, project: &ProjectId, id: ContextId) -> Vec<ConversationExchange> {
        self.chain_cache.get(project, id).unwrap_or_else(|| {
            let chain: Vec<_> = self
                .bulk
                .rows(context_key(project, id).prefix_range())
                .collect();
            self.chain_cache.put(project, id, &chain);
            chain
        })
    }

    /// An upper bound for the length of a context, from its last row alone.
    pub(crate) fn turn_count_bound(&self, project: &ProjectId, id: ContextId) -> usize {
        let head: Option<ConversationExchange> = self
            .bulk
            .rows(context_key(project, id).prefix_range())
            .next_back();
        head.map_or(0, |head| head.place as usize + 1)
    }

    /// The context that begins with a turn, or the tree that contains it.
    pub(crate) fn chain_containing(
        &self,
        project: &ProjectId,
        turn: TurnId,
    ) -> Option<Vec<ConversationExchange>> {
        let branch = self
            .bulk
            .entries(
                SecondaryIndexKind::BranchTurns
                    .key()
                    .id(turn.0)
                    .prefix_range(),
            )
            .next();
        let first = branch.map_or(turn, |entry| TurnId(entry.last_id()));
        Some(self.chain(project, ContextId(first))).filter(|chain| !chain.is_empty())
    }

    /// The contexts of all projects, in the order of their qualified ids.
    pub(crate) fn chains(
        &self,
        from: Bound<&QualifiedConversationId>,
    ) -> impl Iterator<Item = Vec<ConversationExchange>> + use<'_> {
        let span = EncodedTableKey::row::<ConversationExchange>().prefix_range();
        self.chains_in(match from {
            Bound::Included((project, id)) => span.from(context_key(project, *id)),
            Bound::Excluded((project, id)) => span.after(context_key(project, *id)),
            Bound::Unbounded => span,
        })
    }

    /// The contexts of a project whose ids are `from` or higher.
    pub(crate) fn chains_of(
        &self,
        project: &ProjectId,
        from: u128,
    ) -> impl Iterator<Item = Vec<ConversationExchange>> + use<'_> {
        let prefix = EncodedTableKey::row::<ConversationExchange>().name(project.as_str());
        self.chains_in(prefix.clone().prefix_range().from(prefix.id(from)))
    }

    pub(crate) fn chains_in(
        &self,
        range: KeyRange,
    ) -> impl Iterator<Item = Vec<ConversationExchange>> + use<'_> {
        let mut rows = self.bulk.rows::<ConversationExchange>(range).peekable();
        std::iter::from_fn(move || {
            let mut chain = vec![rows.next()?];
            let (project, id) = chain[0].qualified_context_id();
            while let Some(next) = rows.next_if(|next| next.is_in(&project, id)) {
                chain.push(next);
            }
            Some(chain)
        })
    }

    /// The contexts among `ids` that an erasure of their project may spare, although their ids are older than it.
    pub(super) fn backdated_chains(
        &self,
        project: &ProjectId,
        ids: std::ops::Range<u128>,
    ) -> impl Iterator<Item = Vec<ConversationExchange>> + use<'_> {
        let prefix = || {
            SecondaryIndexKind::BackdatedContexts
                .key()
                .name(project.as_str())
        };
        let range = prefix().prefix_range().from(prefix().id(ids.start));
        let entries = self.bulk.entries(range.before(prefix().id(ids.end)));
        entries.map(|entry| self.chain(&entry.fields().name(), ContextId(TurnId(entry.last_id()))))
    }

    pub(crate) fn chain_count(&self, tenant: &TenantId, project: &ProjectId) -> usize {
        self.bulk.count(&context_counter_key(tenant, project)) as usize
    }

    /// The contexts that expire at `ms` or earlier, oldest first.
    pub(crate) fn contexts_expiring_by(
        &self,
        ms: u64,
    ) -> impl Iterator<Item = QualifiedConversationId> {
        let index = SecondaryIndexKind::ContextExpiry;
        let range = index.key().prefix_range().through(index.key().number(ms));
        self.bulk.entries(range).map(|entry| {
            let mut fields = entry.fields();
            fields.number();
            (fields.name(), ContextId(TurnId(fields.id())))
        })
    }

    /// The context of each turn that has passages of `source`, from the context with the id `from` on.
    pub(crate) fn contexts_citing(
        &self,
        project: &ProjectId,
        source: ItemId,
        from: u128,
    ) -> impl Iterator<Item = ContextId> + use<'_> {
        let prefix = SecondaryIndexKind::CitingTurns
            .key()
            .name(project.as_str())
            .id(source.0.0);
        let entries = self
            .bulk
            .entries(prefix.clone().prefix_range().from(prefix.id(from)));
        entries.map(|entry| {
            let mut fields = entry.fields();
            fields.name::<ProjectId>();
            fields.id();
            ContextId(TurnId(fields.id()))
        })
    }

    /// The first item, from the id `from` on, whose passages any turn contains.
    pub(crate) fn next_cited_item(&self, project: &ProjectId, from: u128) -> Option<ItemId> {
        let prefix = SecondaryIndexKind::CitingTurns.key().name(project.as_str());
        let entry = self
            .bulk
            .entries(prefix.clone().prefix_range().from(prefix.id(from)))
            .next()?;
        let mut fields = entry.fields();
        fields.name::<ProjectId>();
        Some(ItemId(TurnId(fields.id())))
    }

    /// Appends an exchange to its context, whose exchanges so far are `chain`.
    pub(super) fn add_exchange(
        &mut self,
        journal: &mut ApplyJournal,
        mut chain: Vec<ConversationExchange>,
        exchange: ConversationExchange,
        sealed: &[u8],
    ) {
        journal.put_text(
            &exchange.tenant,
            SealedTextId::exchange(exchange.turn),
            sealed,
        );
        journal.queue_for_partner(&exchange);
        chain.push(exchange);
        self.replace_chain(journal, &chain[..chain.len() - 1], &chain);
    }

    /// Adds an exchange from the other site, whose parent is in `chain`. It becomes the head only if it
    /// continues the head.
    pub(crate) fn add_partner_exchange(
        &mut self,
        journal: &mut ApplyJournal,
        chain: &[ConversationExchange],
        exchange: ConversationExchange,
    ) {
        let head = chain.last().unwrap_or(&exchange);
        let first_position = head.place;
        let expires_ms = head.expires_ms.max(exchange.expires_ms);
        let mut new = chain.to_vec();
        let in_order = match new.pop() {
            Some(head) if exchange.link.parent == Some(head.turn) => vec![head, exchange],
            Some(head) => vec![exchange, head],
            None => vec![exchange],
        };
        for (position, exchange) in (first_position..).zip(in_order) {
            new.push(ConversationExchange {
                place: position,
                expires_ms,
                ..exchange
            });
        }
        self.replace_chain(journal, chain, &new);
    }

    /// Keeps a context at least until `expires_ms`.
    pub(crate) fn extend_context_expiry(
        &mut self,
        journal: &mut ApplyJournal,
        chain: &[ConversationExchange],
        expires_ms: u64,
    ) {
        self.replace_chain(
            journal,
            chain,
            &with_extended_expiry(chain.to_vec(), expires_ms),
        );
    }

    /// Removes a turn and all that follow from it, and returns them.
    pub(super) fn remove_exchanges(
        &mut self,
        journal: &mut ApplyJournal,
        project: &ProjectId,
        first: TurnId,
    ) -> BTreeSet<TurnId> {
        let chain = self.chain_containing(project, first).unwrap_or_default();
        let turns = with_descendants(&chain, |exchange| exchange.turn == first);
        self.remove_from_chain(journal, &chain, &turns);
        turns
    }

    pub(super) fn remove_from_chain(
        &mut self,
        journal: &mut ApplyJournal,
        chain: &[ConversationExchange],
        turns: &BTreeSet<TurnId>,
    ) {
        for exchange in chain.iter().filter(|one| turns.contains(&one.turn)) {
            journal.unqueue_for_partner(exchange);
            journal.erase_text(SealedTextId::exchange(exchange.turn));
        }
        self.replace_chain(journal, chain, &without_turns(chain.to_vec(), turns));
    }

    /// Indexes a stored row.
    pub(super) fn index_stored_exchange(&mut self, exchange: &ConversationExchange) {
        self.index_exchange(exchange, 1);
        let range = context_key(&exchange.project, exchange.link.context).prefix_range();
        let first = self.bulk.rows::<ConversationExchange>(range.clone()).next();
        if first.as_ref() == Some(exchange) {
            let head = self.bulk.rows::<ConversationExchange>(range).next_back();
            self.index_context(exchange, head.as_ref().unwrap_or(exchange), 1);
        }
    }

    /// Writes what differs between two versions of a context.
    fn replace_chain(
        &mut self,
        journal: &mut ApplyJournal,
        old: &[ConversationExchange],
        new: &[ConversationExchange],
    ) {
        let common_len = old.iter().zip(new).take_while(|(a, b)| a == b).count();
        let Some(first_changed) = old.get(common_len).or(new.get(common_len)) else {
            return;
        };
        self.chain_cache
            .put(&first_changed.project, first_changed.link.context, new);
        for exchange in missing_from(new, &old[common_len..]) {
            self.bulk.delete(journal, exchange);
            self.index_exchange(exchange, -1);
        }
        for exchange in missing_from(old, &new[common_len..]) {
            self.bulk.save(journal, exchange);
            self.index_exchange(exchange, 1);
        }
        for (chain, sign) in [(old, -1), (new, 1)] {
            if let Some(head) = chain.last() {
                self.index_context(&chain[0], head, sign);
            }
        }
    }

    /// `sign` is 1 to add the entries of an exchange, and -1 to remove them.
    fn index_exchange(&mut self, exchange: &ConversationExchange, sign: i64) {
        let context = exchange.link.context.0.0;
        let turn = exchange.turn.0;
        let cost = STORAGE_CHARGE_PER_ROW_BYTES + i64::from(exchange.bytes);
        self.bulk.charge(&exchange.tenant, sign * cost);
        self.bulk.toggle_digest_hash(exchange.digest_contribution());
        if exchange.link.branches && exchange.link.parent.is_some() {
            let key = SecondaryIndexKind::BranchTurns.key().id(turn).id(context);
            self.bulk.set_presence(key, sign > 0);
        }
        for source in &exchange.sources {
            let prefix = SecondaryIndexKind::CitingTurns
                .key()
                .name(exchange.project.as_str());
            let key = prefix.id(source.0.0).id(context).id(turn);
            self.bulk.set_presence(key, sign > 0);
        }
    }

    fn index_context(
        &mut self,
        first: &ConversationExchange,
        head: &ConversationExchange,
        sign: i64,
    ) {
        let ContextId(id) = first.link.context;
        let with_context = |key: EncodedTableKey| key.name(first.project.as_str()).id(id.0);
        let expiry = SecondaryIndexKind::ContextExpiry
            .key()
            .number(head.expires_ms);
        self.bulk.set_presence(with_context(expiry), sign > 0);
        self.bulk
            .add_to_counter(context_counter_key(&first.tenant, &first.project), sign);
        if first.after_erasure_ms > id.ms() {
            self.bulk.set_presence(
                with_context(SecondaryIndexKind::BackdatedContexts.key()),
                sign > 0,
            );
        }
    }
}

/// The turns for which `is_selected` holds, and all their descendants.
pub fn with_descendants(
    chain: &[ConversationExchange],
    is_selected: impl Fn(&ConversationExchange) -> bool,
) -> BTreeSet<TurnId> {
    // A parent always precedes its children.
    let mut turns = BTreeSet::new();
    for exchange in chain {
        let parent = exchange.link.parent;
        if parent.is_some_and(|parent| turns.contains(&parent)) || is_selected(exchange) {
            turns.insert(exchange.turn);
        }
    }
    turns
}

/// What remains of a context without `turns`. It keeps its expiry, which must be the same at both sites.
pub fn without_turns(
    mut chain: Vec<ConversationExchange>,
    turns: &BTreeSet<TurnId>,
) -> Vec<ConversationExchange> {
    let expires_ms = chain.last().map_or(0, |head| head.expires_ms);
    chain.retain(|exchange| !turns.contains(&exchange.turn));
    with_extended_expiry(chain, expires_ms)
}

fn with_extended_expiry(
    mut chain: Vec<ConversationExchange>,
    expires_ms: u64,
) -> Vec<ConversationExchange> {
    if let Some(head) = chain.last_mut() {
        head.expires_ms = head.expires_ms.max(expires_ms);
    }
    chain
}

fn missing_from<'a>(
    chain: &'a [ConversationExchange],
    exchanges: &'a [ConversationExchange],
) -> impl Iterator<Item = &'a ConversationExchange> {
    exchanges.iter().filter(|exchange| {
        let found = chain.binary_search_by_key(&exchange.place, |other| other.place);
        !found.is_ok_and(|at| chain[at] == **exchange)
    })
}

fn context_key(project: &ProjectId, id: ContextId) -> EncodedTableKey {
    EncodedTableKey::row::<ConversationExchange>()
        .name(project.as_str())
        .id(id.0.0)
}

fn context_counter_key(tenant: &TenantId, project: &ProjectId) -> EncodedTableKey {
    let prefix = SecondaryIndexKind::ContextCount.key();
    prefix.name(project.as_str()).name(tenant.as_str())
}
