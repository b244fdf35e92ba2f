//! Turns: the record of every request, opened before the first byte of its answer and closed once.
//!
//! All open turns stay in the state. Of the closed ones, it remembers the newest, for `izar turns
//! list` and so that a turn id is never used twice. It remembers abandoned turns separately, because
//! their real end may still be reported, and turns with an idempotency key for a day, each tenant's
//! apart (`kept`).

pub mod facts;
pub mod kept;
pub mod last_use;
mod lifecycle;
pub mod quota;
pub mod release;
pub(crate) mod remote;
pub mod rights;
pub mod usage;
pub mod user;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use izar_common::chat::{Finish, Usage};
use izar_common::clock::Hlc;
use izar_common::id::{
    ContextId, DeploymentId, Hash, ItemId, KeyId, NodeId, NumericsId, ProjectId, TenantId, TurnId,
};
use izar_common::wire::Wire;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::State;
use crate::ageing::TurnTimes;
use crate::base::names::{Day, Link, Nonce, Replication};
use crate::base::rejection::Rejection;
use crate::base::rows::{self, Replicated};
use crate::filter::Hit;
use kept::{KEPT_MS, Kept};
use usage::Bill;

/// Turns that may be open at once in a site: far more than its agents can run, so only a bug that
/// never closes turns reaches it.
pub const OPEN_LIMIT: usize = 100_000;
/// Closed turns without an idempotency key that stay in the state: about 6 MiB of memory, and a few
/// seconds of full load.
pub const REMEMBERED: usize = 20_000;
/// Abandoned turns without an idempotency key that stay for a day: more than the open turns of
/// several failed controllers.
pub const ABANDONED: usize = 20_000;
/// Longest recorded reason of a failed turn, in bytes; the rest is cut off.
pub const REASON_BYTES: usize = 512;

/// A controller process: the node, and how often it has started on its data directory.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Origin {
    pub node: NodeId,
    pub incarnation: u64,
}

/// What is known when a turn begins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Opening {
    pub turn: TurnId,
    pub tenant: TenantId,
    pub project: ProjectId,
    pub key: KeyId,
    pub deployment: DeploymentId,
    pub revision: Hash,
    pub prompt_tokens: u32,
    pub max_tokens: u32,
    pub stream: bool,
    pub origin: Origin,
    /// Set if the request has an idempotency key, so that the client may repeat it.
    pub once: Option<Once>,
    /// Whether it was answered while there was no quorum, and is recorded afterwards.
    pub provisional: bool,
    pub terms: Terms,
    pub details: Box<Details>,
}

/// Where a request came from, and what the word filter and the cache did with it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "state.turns.Details")]
pub struct Details {
    /// The client's address. Behind a proxy that is not trusted, that is the proxy's.
    pub address: Option<IpAddr>,
    pub route: String,
    /// Sampling parameters and the end user's digest, as `name=value`, separated by spaces.
    pub parameters: String,
    /// The keyed digest of its body.
    pub request_digest: Option<Hash>,
    /// The version of the project's word list, and what it found in the prompt.
    pub filter: Option<Hash>,
    pub hits: Vec<Hit>,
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
pub struct Terms {
    /// The day that it is charged to.
    pub day: Day,
    /// When that day began, in Unix milliseconds.
    pub day_began_ms: u64,
    /// Its time for rate limits (`Clock::moving_ms`).
    pub rate_ms: u64,
    /// The most tokens that it can use: its prompt and all its choices.
    pub tokens: u64,
    /// Set if the request is signed.
    pub nonce: Option<Nonce>,
    /// Set if the turn belongs to a stored conversation.
    pub link: Option<Link>,
    /// Whether it waits for the other site.
    pub replicated: Replication,
}

/// A request that gets one answer, however often the client repeats it. Both fields are keyed
/// hashes, so neither the idempotency key nor the request can be guessed from them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Once {
    /// Hash of the API key's id and the idempotency key.
    pub name: Hash,
    /// Hash of the route and the body.
    pub request: Hash,
}

/// How an answer came about.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Course {
    /// The keyed digest of each choice's text, as far as it was computed.
    pub answers: Vec<Hash>,
    /// What the word filter found in it.
    pub hits: Vec<Hit>,
    /// Times since the request arrived.
    pub first_token_ms: Option<u32>,
    pub total_ms: u32,
    /// The agents that worked on it, and how often it moved to another worker.
    pub agents: Vec<NodeId>,
    pub moves: u32,
}

/// How a turn ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    Finished {
        finish: Finish,
        usage: Usage,
        /// Whether a part was computed with other numerics than the beginning. The answer is valid,
        /// but may differ from that of an uninterrupted run.
        inexact: bool,
        /// The numerics that computed it, if known; `NumericsId::SEVERAL` if they changed.
        numerics: Option<NumericsId>,
        course: Box<Course>,
    },
    /// The client disconnected; `usage` is what was computed until then.
    Cancelled { usage: Usage, course: Box<Course> },
    Failed {
        reason: String,
        /// The HTTP status of its error, even if a stream had already begun with 200.
        status: u16,
        usage: Usage,
        course: Box<Course>,
    },
    /// Its controller failed, or could not be reached for so long that it seemed to have failed. If
    /// that controller still reports how the turn ended, its report replaces this.
    Abandoned,
}

/// What a report of a turn's end changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// It closes the turn.
    First,
    /// It replaces the end of a turn that was closed as abandoned.
    Correction,
}

/// A turn as it is remembered and listed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Turn {
    pub opening: Opening,
    pub opened: Hlc,
    /// `None` while it runs.
    pub closed: Option<(Hlc, Outcome)>,
}

/// A turn and its place among the closed ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Remembered {
    pub turn: Turn,
    /// Counts the closed turns in the order of the log; 0 while the turn is open. The smallest is
    /// forgotten first.
    pub order: u64,
    pub bill: Bill,
}

impl Turn {
    pub fn is_finished(&self) -> bool {
        matches!(self.closed, Some((_, Outcome::Finished { .. })))
    }
}

impl Wire for Remembered {
    const TYPE: u16 = rows::FIRST_TYPE + 7;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Remembered {
    const IS_CONFIG: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        self.turn.opening.turn.0.to_be_bytes()
    }
    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        state.turns.iter().for_each(visit);
    }
    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        if self.turn.closed.is_none() {
            state.occupy(&self.turn.opening);
        }
        state.turns.restore(self);
        Ok(())
    }
}

/// All turns that the state knows.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    by_id: BTreeMap<TurnId, Remembered>,
    /// Closed turns without an idempotency key, by their order.
    closed: BTreeMap<u64, TurnId>,
    /// Abandoned turns, whose controllers may still report how they ended.
    abandoned: BTreeMap<u64, TurnId>,
    /// Turns with an idempotency key, by `Once::name`.
    once: BTreeMap<Hash, TurnId>,
    /// The closed ones among them.
    kept: Kept,
    /// Closed turns that still have their whole reservations.
    unsettled: BTreeSet<TurnId>,
}

impl Turns {
    pub fn get(&self, id: &TurnId) -> Option<&Remembered> {
        self.by_id.get(id)
    }
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Remembered> {
        self.by_id.values()
    }
    pub fn open_count(&self) -> usize {
        self.by_id.len() - self.closed.len() - self.abandoned.len() - self.kept.len()
    }
    /// Puts back a stored turn.
    pub fn restore(&mut self, remembered: Remembered) {
        let id = remembered.turn.opening.turn;
        if let Some(once) = remembered.turn.opening.once {
            self.once.insert(once.name, id);
        }
        self.by_id.insert(id, remembered);
        self.line_up(id);
    }
    fn forget(&mut self, ids: Vec<TurnId>) -> Vec<Remembered> {
        let forgotten: Vec<_> = ids.iter().filter_map(|id| self.by_id.remove(id)).collect();
        for remembered in &forgotten {
            self.unsettled.remove(&remembered.turn.opening.turn);
            if let Some(once) = remembered.turn.opening.once {
                self.once.remove(&once.name);
            }
        }
        forgotten
    }
    /// The turn that a request of this name opened.
    pub fn named(&self, name: &Hash) -> Option<&Turn> {
        self.by_id
            .get(self.once.get(name)?)
            .map(|remembered| &remembered.turn)
    }
    /// Checks that no other turn has an opening's idempotency key.
    fn check_name(&self, opening: &Opening) -> Result<(), Rejection> {
        let first = opening.once.and_then(|once| self.named(&once.name));
        match first
            .map(|first| &first.opening)
            .filter(|first| first.turn != opening.turn)
        {
            None => Ok(()),
            Some(first) if first.once == opening.once => Err(Rejection::Repeats(first.turn)),
            Some(first) => Err(Rejection::OtherRequest(first.turn)),
        }
    }

    /// Like `open`, for a turn that the other site has already accepted.
    pub fn open_copy(&mut self, opening: Opening, at: Hlc, share: usize) -> Vec<Remembered> {
        if self.by_id.contains_key(&opening.turn) {
            return Vec::new();
        }
        let mut oldest = Vec::new();
        if let Some(once) = opening.once {
            if let Some(&earlier) = self.once.get(&once.name) {
                // The other site has forgotten it.
                self.reopen(earlier);
                oldest.push(earlier);
            }
            oldest.extend(
                self.kept
                    .make_room(&opening.tenant, at, share, kept::FREE)
                    .unwrap_or_default(),
            );
        }
        let forgotten = self.forget(oldest);
        self.insert(opening, at);
        forgotten
    }

    fn insert(&mut self, opening: Opening, opened: Hlc) {
        if let Some(once) = opening.once {
            self.once.insert(once.name, opening.turn);
        }
        let turn = Turn {
            opening,
            opened,
            closed: None,
        };
        self.by_id.insert(
            turn.opening.turn,
            Remembered {
                turn,
                order: 0,
                bill: Bill::default(),
            },
        );
    }

    /// Opens a turn; returns the turns that were forgotten to make room for its idempotency key.
    /// `share` is the number of such keys that a tenant may have.
    pub fn open(
        &mut self,
        opening: Opening,
        at: Hlc,
        share: usize,
    ) -> Result<Vec<Remembered>, Rejection> {
        let id = opening.turn;
        if self.by_id.contains_key(&id) {
            return Err(Rejection::TurnExists(id));
        }
        self.check_name(&opening)?;
        if self.open_count() >= OPEN_LIMIT {
            return Err(Rejection::Full {
                what: "open turns".into(),
                limit: OPEN_LIMIT as u64,
            });
        }
        let mut forgotten = Vec::new();
        if opening.once.is_some() {
            let oldest = self
                .kept
                .make_room(&opening.tenant, at, share, kept::FREE)?;
            forgotten = self.forget(oldest);
        }
        self.insert(opening, at);
        Ok(forgotten)
    }
    /// Hands an unfinished turn to another controller, and reopens it if it was closed. Returns
    /// whether anything changed: a turn that finished stays as it was recorded.
    pub fn resume(&mut self, id: TurnId, key: &KeyId, origin: &Origin) -> Result<bool, Rejection> {
        let remembered = self
            .by_id
            .get_mut(&id)
            .filter(|r| r.turn.opening.key == *key);
        let remembered = remembered.ok_or(Rejection::UnknownTurn(id))?;
        if remembered.turn.is_finished() {
            return Ok(false);
        }
        remembered.turn.opening.origin = origin.clone();
        self.reopen(id);
        Ok(true)
    }
    pub fn reopen(&mut self, id: TurnId) {
        let Some(remembered) = self.by_id.get_mut(&id) else {
            return;
        };
        let order = std::mem::take(&mut remembered.order);
        remembered.turn.closed = None;
        self.closed.remove(&order);
        self.abandoned.remove(&order);
        self.unsettled.remove(&id);
        self.kept.remove(&remembered.turn.opening.tenant, order);
    }
    /// Returns what a report of `proposer` changes about a turn's end; `None` if it is ignored.
    ///
    /// A controller that could not be reached may have lost the turn to another one; then its report
    /// is ignored. If the turn was only closed as abandoned meanwhile, the report is right.
    pub fn end_by(&self, id: &TurnId, proposer: &Origin, outcome: &Outcome) -> Option<End> {
        let Turn {
            opening: Opening { origin, .. },
            closed,
            ..
        } = &self.by_id.get(id)?.turn;
        // After a restart, a controller reports the ends that it had written to its disk before.
        if origin.node != proposer.node || origin.incarnation > proposer.incarnation {
            return None;
        }
        match closed {
            None => Some(End::First),
            Some((_, Outcome::Abandoned)) if *outcome != Outcome::Abandoned => {
                Some(End::Correction)
            }
            Some(_) => None,
        }
    }
    /// Closes an open turn, or one that was closed as abandoned; returns the turns that are forgotten
    /// now.
    pub fn close(
        &mut self,
        id: TurnId,
        outcome: Outcome,
        at: Hlc,
        times: TurnTimes,
        order: u64,
    ) -> Result<Vec<Remembered>, Rejection> {
        if self
            .by_id
            .get(&id)
            .is_some_and(|r| matches!(r.turn.closed, Some((_, Outcome::Abandoned))))
        {
            self.reopen(id);
        }
        let remembered = self
            .by_id
            .get_mut(&id)
            .filter(|r| r.order == 0)
            .ok_or(Rejection::UnknownTurn(id))?;
        let goes_by_age = remembered.turn.opening.once.is_some() || outcome == Outcome::Abandoned;
        let at = if goes_by_age { times.closed } else { at };
        remembered.turn.closed = Some((at, outcome));
        remembered.order = order;
        self.line_up(id);
        let mut forgotten = self.kept.expire(times.now);
        forgotten.extend(self.expire_abandoned(times.now));
        if self.closed.len() > REMEMBERED {
            forgotten.extend(self.closed.pop_first().map(|(_, id)| id));
        }
        Ok(self.forget(forgotten))
    }
    /// Puts a closed turn into the list from which it is forgotten one day.
    fn line_up(&mut self, id: TurnId) {
        let Some(remembered @ Remembered { turn, order, .. }) = self.by_id.get(&id) else {
            return;
        };
        if remembered.is_unsettled() {
            self.unsettled.insert(id);
        }
        match &turn.closed {
            None => {}
            Some((at, _)) if turn.opening.once.is_some() => {
                self.kept.insert(&turn.opening.tenant, *order, *at, id)
            }
            Some((_, Outcome::Abandoned)) => drop(self.abandoned.insert(*order, id)),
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
        let over = closed
            .as_ref()
            .is_none_or(|(at, _)| at.ms() + KEPT_MS <= now.ms());
        (over || self.abandoned.len() > ABANDONED)
            .then(|| self.abandoned.pop_first())?
            .map(|(_, id)| id)
    }
    /// Every open turn, in the order of their ids.
    pub fn open_turns(&self) -> Vec<TurnId> {
        self.by_id
            .values()
            .filter(|r| r.order == 0)
            .map(|r| r.turn.opening.turn)
            .collect()
    }
    /// Turns that earlier incarnations of a controller left open, in the order of their ids.
    pub fn orphans(&self, node: &NodeId, before_incarnation: u64) -> Vec<TurnId> {
        let left = |r: &&Remembered| {
            let origin = &r.turn.opening.origin;
            r.order == 0 && origin.node == *node && origin.incarnation < before_incarnation
        };
        self.by_id
            .values()
            .filter(left)
            .map(|r| r.turn.opening.turn)
            .collect()
    }
}

impl Outcome {
    pub fn course(&self) -> Option<&Course> {
        match self {
            Self::Finished { course, .. }
            | Self::Cancelled { course, .. }
            | Self::Failed { course, .. } => Some(course),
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
    pub(crate) fn bounded(mut self) -> Self {
        if let Outcome::Failed { reason, .. } = &mut self {
            let mut end = REASON_BYTES.min(reason.len());
            while !reason.is_char_boundary(end) {
                end -= 1;
            }
            reason.truncate(end);
        }
        self
    }
}

impl State {
    /// Open turns and the newest closed ones, oldest first (ids sort by time).
    pub fn turns(&self) -> impl DoubleEndedIterator<Item = &Turn> {
        self.turns.iter().map(|remembered| &remembered.turn)
    }

    /// A turn of either site.
    pub fn turn(&self, id: &TurnId) -> Option<&Turn> {
        let turns = if self.is_own_turn(id) {
            &self.turns
        } else {
            &self.remote.turns
        };
        turns.get(id).map(|remembered| &remembered.turn)
    }

    /// Whether this site has a record of a turn, unless it broke off here and the partner finished it.
    pub fn is_own_turn(&self, id: &TurnId) -> bool {
        let has_moved = || {
            self.remote
                .turns
                .get(id)
                .is_some_and(|theirs| theirs.turn.is_finished())
        };
        self.turns
            .get(id)
            .is_some_and(|own| own.turn.closed.is_none() || own.turn.is_finished() || !has_moved())
    }

    /// The turn that a request with this idempotency key opened, at either site.
    pub fn named_turn(&self, name: &Hash) -> Option<&Turn> {
        let first = self
            .turns
            .named(name)
            .or_else(|| self.remote.turns.named(name))?;
        let continued = self.turn(&first.opening.turn);
        continued
            .filter(|turn| turn.opening.once == first.opening.once)
            .or(Some(first))
    }

    pub fn open_turns(&self) -> usize {
        self.turns.open_count()
    }

    /// How many open turns a controller has.
    pub fn open_turns_of(&self, node: &NodeId) -> usize {
        self.turns.orphans(node, u64::MAX).len()
    }
}

/// The end of a turn. It repeats whose turn it was, so that a search needs only this record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Closing {
    pub turn: TurnId,
    pub project: ProjectId,
    pub key: KeyId,
    /// See [`Outcome::status`].
    pub status: u16,
    pub outcome: Outcome,
}

/// The open turns that belong to a context. It is derived.
#[derive(Debug, Default)]
pub(crate) struct Locks(BTreeSet<(ContextId, TurnId)>);

impl Locks {
    /// Whether this turn of a context is open.
    pub fn holds(&self, id: ContextId, turn: TurnId) -> bool {
        self.0.contains(&(id, turn))
    }

    /// The turns of a context that are open.
    pub fn running(&self, id: ContextId) -> impl Iterator<Item = TurnId> {
        self.0
            .range((id, TurnId(0))..=(id, TurnId(u128::MAX)))
            .map(|(_, turn)| *turn)
    }
}
