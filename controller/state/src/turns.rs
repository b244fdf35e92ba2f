//! Turns: the record of every request, opened before the first byte of its answer and closed once.
//!
//! All open turns stay in the state. Of the closed ones, it remembers the newest, for `izar turns list` and so that a
//! turn id is never used twice. It remembers abandoned turns separately, because their real end may still be reported,
//! and turns with an idempotency key for a day, each tenant's apart (`idempotency`).

pub mod balances;
pub mod facts;
pub mod idempotency;
pub mod last_use;
mod lifecycle;
pub mod overdrafts;
pub mod quota;
pub mod quota_shares;
pub mod release;
pub(crate) mod remote;
pub mod shortage;
pub mod usage;
pub mod user;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use izar_common::chat::{FinishReason, TokenUsage};
use izar_common::clock::Hlc;
use izar_common::id::{
    ApiKeyId, ContextId, DeploymentId, Hash, ItemId, NodeId, NumericsId, ProjectId, TenantId,
    TurnId,
};
use izar_common::wire::WireMessage;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ReplicatedState;
use crate::base::names::{CalendarDay, PartnerReplicationMode, RequestNonce, TurnConversationLink};
use crate::base::rejection::CommandRejection;
use crate::base::rows::{self, ReplicatedRow};
use crate::filter::CategoryHitCount;
use crate::site_date::IdempotencyExpiryClocks;
use idempotency::{IDEMPOTENCY_TTL_MS, IdempotentTurnQueue};
use usage::TurnBill;

/// Turns that may be open at once in a site: far more than its agents can run, so only a bug that
/// never closes turns reaches it.
pub const MAX_OPEN_TURNS: usize = 100_000;
/// Closed turns without an idempotency key that stay in the state: about 6 MiB of memory, and a few
/// seconds of full load.
pub const MAX_RETAINED_CLOSED_TURNS: usize = 20_000;
/// Abandoned turns without an idempotency key that stay for a day: more than the open turns of
/// several failed controllers.
pub const MAX_RETAINED_ABANDONED_TURNS: usize = 20_000;
/// Longest recorded reason of a failed turn, in bytes; the rest is cut off.
pub const MAX_FAILURE_REASON_BYTES: usize = 512;

/// A controller process: the node, and how often it has started on its data directory.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ControllerIncarnation {
    pub node: NodeId,
    pub incarnation: u64,
}

/// What is known when a turn begins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TurnOpening {
    pub turn: TurnId,
    pub tenant: TenantId,
    pub project: ProjectId,
    pub key: ApiKeyId,
    pub deployment: DeploymentId,
    pub revision: Hash,
    pub prompt_tokens: u32,
    pub max_tokens: u32,
    pub stream: bool,
    pub origin: ControllerIncarnation,
    /// Set if the request has an idempotency key, so that the client may repeat it.
    #[serde(rename = "once")]
    pub idempotency: Option<IdempotencyHashes>,
    /// Whether it was answered while there was no quorum, and is recorded afterwards.
    pub provisional: bool,
    #[serde(rename = "terms")]
    pub admission_terms: TurnQuotaCheckInputs,
    pub details: Box<TurnRequestAuditDetails>,
}

/// Where a request came from, and what the word filter and the cache did with it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TurnRequestAuditDetails {
    /// The client's address. Behind a proxy that is not trusted, that is the proxy's.
    pub address: Option<IpAddr>,
    pub route: String,
    /// Sampling parameters and the end user's digest, as `name=value`, separated by spaces.
    pub parameters: String,
    /// The keyed digest of its body.
    pub request_digest: Option<Hash>,
    /// The version of the project's word list, and what it found in the prompt.
    pub filter: Option<Hash>,
    pub hits: Vec<CategoryHitCount>,
    /// Whether the answer came from the cache.
    pub cached: bool,
    /// Its seed, if the cache has chosen one.
    pub cache_seed: Option<u64>,
    /// The adapter that answered.
    pub adapter: Option<ItemId>,
    /// The knowledge bases that were searched, and the files and documents whose passages the prompt had.
    pub sources: Vec<ItemId>,
}

/// What decides whether a turn may open.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TurnQuotaCheckInputs {
    /// The day that it is charged to.
    pub day: CalendarDay,
    /// When that day began, in Unix milliseconds.
    pub day_began_ms: u64,
    /// Its time for rate limits (`Clock::rate_time_ms`).
    pub rate_ms: u64,
    /// The most tokens that it can use: its prompt and all its choices.
    pub tokens: u64,
    /// Set if the request is signed.
    pub nonce: Option<RequestNonce>,
    /// Set if the turn belongs to a stored conversation.
    pub link: Option<TurnConversationLink>,
    /// Whether it waits for the other site.
    pub replicated: PartnerReplicationMode,
}

/// Identifies a request with an idempotency key, which gets one answer however often the client repeats it. Both fields
/// are keyed hashes, so neither the idempotency key nor the request can be guessed from them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyHashes {
    /// Hash of the API key's id and the idempotency key.
    #[serde(rename = "name")]
    pub key_hash: Hash,
    /// Hash of the route and the body.
    pub request: Hash,
}

/// How an answer was produced: its digests, its latency and its agents.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TurnAnswerAuditDetails {
    /// The keyed digest of each choice's text, as far as it was computed.
    #[serde(rename = "answers")]
    pub answer_digests: Vec<Hash>,
    /// What the word filter found in it.
    pub hits: Vec<CategoryHitCount>,
    /// Times since the request arrived.
    pub first_token_ms: Option<u32>,
    pub total_ms: u32,
    /// The agents that worked on it, and how often it failed over to another worker.
    pub agents: Vec<NodeId>,
    #[serde(rename = "moves")]
    pub failovers: u32,
}

/// How a turn ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TurnOutcome {
    Finished {
        finish: FinishReason,
        usage: TokenUsage,
        /// Whether a part was computed with other numerics than the beginning. The answer is valid,
        /// but may differ from that of an uninterrupted run.
        inexact: bool,
        /// The numerics that computed it, if known; `NumericsId::NOT_REPRODUCIBLE` if they changed.
        numerics: Option<NumericsId>,
        #[serde(rename = "course")]
        details: Box<TurnAnswerAuditDetails>,
    },
    /// The client disconnected; `usage` is what was computed until then.
    Cancelled {
        usage: TokenUsage,
        #[serde(rename = "course")]
        details: Box<TurnAnswerAuditDetails>,
    },
    Failed {
        reason: String,
        /// The HTTP status of its error, even if a stream had already begun with 200.
        status: u16,
        usage: TokenUsage,
        #[serde(rename = "course")]
        details: Box<TurnAnswerAuditDetails>,
    },
    /// Its controller failed, or could not be reached for so long that it seemed to have failed. If
    /// that controller still reports how the turn ended, its report replaces this.
    Abandoned,
}

/// What a report of a turn's end changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TurnEndReportEffect {
    /// It closes the turn.
    First,
    /// It replaces the end of a turn that was closed as abandoned.
    Correction,
}

/// A turn as it is remembered and listed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TurnRecord {
    pub opening: TurnOpening,
    pub opened: Hlc,
    /// `None` while it runs.
    pub closed: Option<(Hlc, TurnOutcome)>,
}

/// The row of a turn: its record, its position among the closed turns, and what it was charged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TurnRow {
    pub turn: TurnRecord,
    /// Counts the closed turns in the order of the log; 0 while the turn is open. The smallest is
    /// forgotten first.
    pub order: u64,
    pub bill: TurnBill,
    /// Whether its newest record was applied while turns waited for the partner, and so without the mark
    /// `TurnUnacknowledged`. It is not stored, so no command may depend on it.
    #[serde(skip)]
    pub is_unmarked: bool,
}

impl TurnRecord {
    pub fn is_finished(&self) -> bool {
        matches!(self.closed, Some((_, TurnOutcome::Finished { .. })))
    }
}

impl WireMessage for TurnRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 7;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for TurnRow {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        self.turn.opening.turn.0.to_be_bytes()
    }
    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state.turns.iter().for_each(visit);
    }
    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        if self.turn.closed.is_none() {
            state.mark_running(&self.turn.opening);
        }
        state.turns.restore(self);
        Ok(())
    }
}

/// All turns that the state knows.
#[derive(Debug, Default)]
pub(crate) struct TurnTable {
    by_id: BTreeMap<TurnId, TurnRow>,
    /// Closed turns without an idempotency key, by their order.
    closed: BTreeMap<u64, TurnId>,
    /// Abandoned turns, whose controllers may still report how they ended.
    abandoned: BTreeMap<u64, TurnId>,
    /// Turns with an idempotency key, by `IdempotencyHashes::key_hash`.
    by_idempotency_key: BTreeMap<Hash, TurnId>,
    /// The closed turns with an idempotency key.
    idempotent: IdempotentTurnQueue,
    /// Closed turns that still have their whole reservations.
    unsettled: BTreeSet<TurnId>,
}

impl TurnTable {
    pub fn get(&self, id: &TurnId) -> Option<&TurnRow> {
        self.by_id.get(id)
    }
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &TurnRow> {
        self.by_id.values()
    }
    pub fn open_count(&self) -> usize {
        self.by_id.len() - self.closed.len() - self.abandoned.len() - self.idempotent.len()
    }
    /// Puts back a stored turn.
    pub fn restore(&mut self, row: TurnRow) {
        let id = row.turn.opening.turn;
        if let Some(idempotency) = row.turn.opening.idempotency {
            self.by_idempotency_key.insert(idempotency.key_hash, id);
        }
        self.by_id.insert(id, row);
        self.queue_for_expiry(id);
    }
    fn forget(&mut self, ids: Vec<TurnId>) -> Vec<TurnRow> {
        let forgotten: Vec<_> = ids.iter().filter_map(|id| self.by_id.remove(id)).collect();
        for row in &forgotten {
            self.unsettled.remove(&row.turn.opening.turn);
            if let Some(idempotency) = row.turn.opening.idempotency {
                self.by_idempotency_key.remove(&idempotency.key_hash);
            }
        }
        forgotten
    }
    /// The turn that a request with this idempotency key opened.
    pub fn find_by_idempotency_key(&self, key_hash: &Hash) -> Option<&TurnRecord> {
        self.by_id
            .get(self.by_idempotency_key.get(key_hash)?)
            .map(|row| &row.turn)
    }
    /// Checks that no other turn has an opening's idempotency key.
    fn check_idempotency_key(&self, opening: &TurnOpening) -> Result<(), CommandRejection> {
        let first = opening
            .idempotency
            .and_then(|idempotency| self.find_by_idempotency_key(&idempotency.key_hash));
        match first
            .map(|first| &first.opening)
            .filter(|first| first.turn != opening.turn)
        {
            None => Ok(()),
            Some(first) if first.idempotency == opening.idempotency => {
                Err(CommandRejection::Repeats(first.turn))
            }
            Some(first) => Err(CommandRejection::OtherRequest(first.turn)),
        }
    }

    /// Like `open`, for a turn that the other site has already accepted.
    pub fn open_from_partner(
        &mut self,
        opening: TurnOpening,
        at: Hlc,
        share: usize,
    ) -> Vec<TurnRow> {
        if self.by_id.contains_key(&opening.turn) {
            return Vec::new();
        }
        let mut oldest = Vec::new();
        if let Some(idempotency) = opening.idempotency {
            if let Some(&earlier) = self.by_idempotency_key.get(&idempotency.key_hash) {
                // The other site has forgotten it.
                self.reopen(earlier);
                oldest.push(earlier);
            }
            oldest.extend(
                self.idempotent
                    .evict_for_new_key(
                        &opening.tenant,
                        at,
                        share,
                        idempotency::IDEMPOTENCY_KEY_BORROWING_THRESHOLD,
                    )
                    .unwrap_or_default(),
            );
        }
        let forgotten = self.forget(oldest);
        self.insert(opening, at);
        forgotten
    }

    fn insert(&mut self, opening: TurnOpening, opened: Hlc) {
        if let Some(idempotency) = opening.idempotency {
            self.by_idempotency_key
                .insert(idempotency.key_hash, opening.turn);
        }
        let turn = TurnRecord {
            opening,
            opened,
            closed: None,
        };
        self.by_id.insert(
            turn.opening.turn,
            TurnRow {
                turn,
                order: 0,
                bill: TurnBill::default(),
                is_unmarked: false,
            },
        );
    }

    /// Opens a turn; returns the turns that were forgotten to make room for its idempotency key.
    /// `share` is the number of such keys that a tenant may have.
    pub fn open(
        &mut self,
        opening: TurnOpening,
        at: Hlc,
        share: usize,
    ) -> Result<Vec<TurnRow>, CommandRejection> {
        let id = opening.turn;
        if self.by_id.contains_key(&id) {
            return Err(CommandRejection::TurnExists(id));
        }
        self.check_idempotency_key(&opening)?;
        if self.open_count() >= MAX_OPEN_TURNS {
            return Err(CommandRejection::Full {
                what: "open turns".into(),
                limit: MAX_OPEN_TURNS as u64,
            });
        }
        let mut forgotten = Vec::new();
        if opening.idempotency.is_some() {
            let oldest = self.idempotent.evict_for_new_key(
                &opening.tenant,
                at,
                share,
                idempotency::IDEMPOTENCY_KEY_BORROWING_THRESHOLD,
            )?;
            forgotten = self.forget(oldest);
        }
        self.insert(opening, at);
        Ok(forgotten)
    }
    /// Hands an unfinished turn to another controller, and reopens it if it was closed. Returns
    /// whether anything changed: a turn that finished stays as it was recorded.
    pub fn resume(
        &mut self,
        id: TurnId,
        key: &ApiKeyId,
        origin: &ControllerIncarnation,
    ) -> Result<bool, CommandRejection> {
        let row = self
            .by_id
            .get_mut(&id)
            .filter(|candidate| candidate.turn.opening.key == *key);
        let row = row.ok_or(CommandRejection::UnknownTurn(id))?;
        if row.turn.is_finished() {
            return Ok(false);
        }
        row.turn.opening.origin = origin.clone();
        self.reopen(id);
        Ok(true)
    }
    pub fn reopen(&mut self, id: TurnId) {
        let Some(row) = self.by_id.get_mut(&id) else {
            return;
        };
        let order = std::mem::take(&mut row.order);
        row.turn.closed = None;
        self.closed.remove(&order);
        self.abandoned.remove(&order);
        self.unsettled.remove(&id);
        self.idempotent.remove(&row.turn.opening.tenant, order);
    }
    /// Returns what a report of `proposer` changes about a turn's end; `None` if it is ignored.
    ///
    /// A controller that could not be reached may have lost the turn to another one; then its report
    /// is ignored. If the turn was only closed as abandoned meanwhile, the report is right.
    pub fn close_kind(
        &self,
        id: &TurnId,
        proposer: &ControllerIncarnation,
        outcome: &TurnOutcome,
    ) -> Option<TurnEndReportEffect> {
        let TurnRecord {
            opening: TurnOpening { origin, .. },
            closed,
            ..
        } = &self.by_id.get(id)?.turn;
        // After a restart, a controller reports the ends that it had written to its disk before.
        if origin.node != proposer.node || origin.incarnation > proposer.incarnation {
            return None;
        }
        match closed {
            None => Some(TurnEndReportEffect::First),
            Some((_, TurnOutcome::Abandoned)) if *outcome != TurnOutcome::Abandoned => {
                Some(TurnEndReportEffect::Correction)
            }
            Some(_) => None,
        }
    }
    /// Closes an open turn, or one that was closed as abandoned; returns the turns that are forgotten
    /// now.
    pub fn close(
        &mut self,
        id: TurnId,
        outcome: TurnOutcome,
        at: Hlc,
        times: IdempotencyExpiryClocks,
        order: u64,
    ) -> Result<Vec<TurnRow>, CommandRejection> {
        if self
            .by_id
            .get(&id)
            .is_some_and(|known| matches!(known.turn.closed, Some((_, TurnOutcome::Abandoned))))
        {
            self.reopen(id);
        }
        let row = self
            .by_id
            .get_mut(&id)
            .filter(|known| known.order == 0)
            .ok_or(CommandRejection::UnknownTurn(id))?;
        let expires_by_age =
            row.turn.opening.idempotency.is_some() || outcome == TurnOutcome::Abandoned;
        let at = if expires_by_age { times.closed } else { at };
        row.turn.closed = Some((at, outcome));
        row.order = order;
        self.queue_for_expiry(id);
        let mut forgotten = self.idempotent.expire(times.now);
        forgotten.extend(self.expire_abandoned(times.now));
        if self.closed.len() > MAX_RETAINED_CLOSED_TURNS {
            forgotten.extend(self.closed.pop_first().map(|(_, id)| id));
        }
        Ok(self.forget(forgotten))
    }
    /// Puts a closed turn into the queue from which it is eventually forgotten.
    fn queue_for_expiry(&mut self, id: TurnId) {
        let Some(row @ TurnRow { turn, order, .. }) = self.by_id.get(&id) else {
            return;
        };
        if row.is_unsettled() {
            self.unsettled.insert(id);
        }
        match &turn.closed {
            None => {}
            Some((at, _)) if turn.opening.idempotency.is_some() => {
                self.idempotent
                    .insert(&turn.opening.tenant, *order, *at, id)
            }
            Some((_, TurnOutcome::Abandoned)) => drop(self.abandoned.insert(*order, id)),
            Some(_) => drop(self.closed.insert(*order, id)),
        }
    }
    /// Removes the oldest abandoned turn if its day is over or there are too many.
    fn expire_abandoned(&mut self, now: Hlc) -> Option<TurnId> {
        let closed = &self
            .by_id
            .get(self.abandoned.first_key_value()?.1)?
            .turn
            .closed;
        let has_expired = closed
            .as_ref()
            .is_none_or(|(at, _)| at.ms() + IDEMPOTENCY_TTL_MS <= now.ms());
        (has_expired || self.abandoned.len() > MAX_RETAINED_ABANDONED_TURNS)
            .then(|| self.abandoned.pop_first())?
            .map(|(_, id)| id)
    }
    /// Every open turn, in the order of their ids.
    pub fn open_turn_ids(&self) -> Vec<TurnId> {
        self.by_id
            .values()
            .filter(|row| row.order == 0)
            .map(|row| row.turn.opening.turn)
            .collect()
    }
    /// Turns that earlier incarnations of a controller left open, in the order of their ids.
    pub fn orphans(&self, node: &NodeId, before_incarnation: u64) -> Vec<TurnId> {
        let is_orphan = |row: &&TurnRow| {
            let origin = &row.turn.opening.origin;
            row.order == 0 && origin.node == *node && origin.incarnation < before_incarnation
        };
        self.by_id
            .values()
            .filter(is_orphan)
            .map(|row| row.turn.opening.turn)
            .collect()
    }
}

impl TurnOutcome {
    pub fn answer_details(&self) -> Option<&TurnAnswerAuditDetails> {
        match self {
            Self::Finished {
                details: answer_details,
                ..
            }
            | Self::Cancelled {
                details: answer_details,
                ..
            }
            | Self::Failed {
                details: answer_details,
                ..
            } => Some(answer_details),
            Self::Abandoned => None,
        }
    }

    /// Its HTTP status. As in nginx's logs, 499 means that the client left.
    pub fn status(&self) -> u16 {
        match self {
            Self::Finished { .. } => 200,
            Self::Cancelled { .. } => 499,
            Self::Failed { status, .. } => *status,
            Self::Abandoned => 500,
        }
    }

    /// Cuts off a reason that is too long to store.
    pub(crate) fn truncate_reason(mut self) -> Self {
        if let TurnOutcome::Failed { reason, .. } = &mut self {
            let mut end = MAX_FAILURE_REASON_BYTES.min(reason.len());
            while !reason.is_char_boundary(end) {
                end -= 1;
            }
            reason.truncate(end);
        }
        self
    }
}

impl ReplicatedState {
    /// Open turns and the newest closed ones, oldest first (ids sort by time).
    pub fn turns(&self) -> impl DoubleEndedIterator<Item = &TurnRecord> {
        self.turns.iter().map(|row| &row.turn)
    }

    /// A turn of either site.
    pub fn turn(&self, id: &TurnId) -> Option<&TurnRecord> {
        let turns = if self.is_own_turn(id) {
            &self.turns
        } else {
            &self.partner_turns.turns
        };
        turns.get(id).map(|row| &row.turn)
    }

    /// Whether this site has a record of a turn, unless it broke off here and the partner finished it.
    pub fn is_own_turn(&self, id: &TurnId) -> bool {
        let has_moved = || {
            self.partner_turns
                .turns
                .get(id)
                .is_some_and(|theirs| theirs.turn.is_finished())
        };
        self.turns.get(id).is_some_and(|own_row| {
            own_row.turn.closed.is_none() || own_row.turn.is_finished() || !has_moved()
        })
    }

    /// The turn that a request with this idempotency key opened, at either site.
    pub fn turn_by_idempotency_key(&self, key_hash: &Hash) -> Option<&TurnRecord> {
        let first = self
            .turns
            .find_by_idempotency_key(key_hash)
            .or_else(|| self.partner_turns.turns.find_by_idempotency_key(key_hash))?;
        let continued = self.turn(&first.opening.turn);
        continued
            .filter(|turn| turn.opening.idempotency == first.opening.idempotency)
            .or(Some(first))
    }

    pub fn open_turn_count(&self) -> usize {
        self.turns.open_count()
    }

    /// How many open turns a controller has.
    pub fn open_turn_count_of(&self, node: &NodeId) -> usize {
        self.turns.orphans(node, u64::MAX).len()
    }
}

/// The end of a turn. It repeats the turn's project and key, so that a search needs only this record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TurnClosing {
    pub turn: TurnId,
    pub project: ProjectId,
    pub key: ApiKeyId,
    /// See [`TurnOutcome::status`].
    pub status: u16,
    pub outcome: TurnOutcome,
}

/// The open turns of each context, which lock it. It is derived.
#[derive(Debug, Default)]
pub(crate) struct ConversationLocks(BTreeSet<(ContextId, TurnId)>);

impl ConversationLocks {
    /// Whether this turn of a context is open.
    pub fn is_held_by(&self, id: ContextId, turn: TurnId) -> bool {
        self.0.contains(&(id, turn))
    }

    /// The turns of a context that are open.
    pub fn running_turns(&self, id: ContextId) -> impl Iterator<Item = TurnId> {
        self.0
            .range((id, TurnId(0))..=(id, TurnId(u128::MAX)))
            .map(|(_, turn)| *turn)
    }
}
