//! The other site's recent turns, which are read from its audit records, and the record of this site
//! that it must acknowledge next.

use izar_common::clock::Hlc;
use izar_common::id::{KeyId, TurnId};
use izar_common::wire::Wire;
use serde::{Deserialize, Serialize};

use super::{Outcome, Remembered, Turn, Turns, kept};
use crate::base::journal::Step;
use crate::base::names::Replication;
use crate::base::rows::{self, Replicated};
use crate::base::trail::Record;
use crate::{Event, State};

/// What this site knows about turns at the other one.
#[derive(Debug, Default)]
pub(crate) struct Remote {
    /// The partner's turns, from its audit records.
    pub(super) turns: Turns,
    /// The last audit record of a turn that waits for the partner. It is not stored.
    awaited: Option<u64>,
}

/// A turn of the partner, as a row.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PartnerTurn(Remembered);

impl Remote {
    fn save_turn(&self, step: &mut Step, turn: TurnId, forgotten: Vec<Remembered>) {
        forgotten
            .into_iter()
            .for_each(|old| step.delete(&PartnerTurn(old)));
        if let Some(turn) = self.turns.get(&turn) {
            step.save(&PartnerTurn(turn.clone()));
        }
    }
}

impl State {
    /// The partner's open turns and its newest closed ones, oldest first.
    pub fn partner_turns(&self) -> impl DoubleEndedIterator<Item = &Turn> {
        self.remote.turns.iter().map(|remembered| &remembered.turn)
    }

    /// Whether a client waits for the partner to acknowledge an audit record.
    pub fn is_trail_awaited(&self) -> bool {
        self.partner()
            .is_some_and(|partner| partner.trail_acknowledged < self.remote.awaited.unwrap_or(0))
    }

    /// A record whose acknowledgement covers all turns that wait for the partner.
    pub fn awaited_record(&self) -> u64 {
        self.remote.awaited.unwrap_or(self.audit_seq())
    }

    /// Marks a turn's newest record to be sent at once, or notes that the turn does not wait.
    pub(super) fn await_record(&mut self, step: &mut Step, turn: TurnId) {
        let known = self.partner().and_then(|_| self.turns.get(&turn));
        let replication = known
            .map(|known| known.turn.opening.terms.replicated)
            .unwrap_or_default();
        if replication == Replication::Async {
            return;
        }
        self.remote.awaited = Some(self.audit_seq());
        match self.check_waiting(replication) {
            Ok(true) => step.applied.wakes_link = true,
            _ => self.audit(step, Event::TurnUnacknowledged { turn }),
        }
    }

    /// Closes the partner's open turns, because their ends may never arrive.
    pub(crate) fn abandon_partner_turns(&mut self, step: &mut Step) {
        for turn in self.remote.turns.open_turns() {
            self.close_partner_turn(step, turn, Outcome::Abandoned, step.at);
        }
    }

    /// Repeats what a record says about a turn, or about the use of a key.
    pub(crate) fn follow_partner_turn(&mut self, step: &mut Step, record: Record) {
        match record.what {
            Event::Called { call, .. } => {
                self.note_call(step, call.key.as_ref(), call.status, record.at)
            }
            Event::Administered { act } if act.refused.is_none() => {
                if let Some(Ok(key)) = act.call.actor.strip_prefix("key:").map(KeyId::new) {
                    self.note_use(step, &key, record.at);
                }
            }
            Event::TurnOpened { opening } => {
                self.note_use(step, &opening.key, record.at);
                let (turn, share) = (opening.turn, kept::share(self.config.tenants.len()));
                let forgotten = self.remote.turns.open_copy(opening, record.at, share);
                self.remote.save_turn(step, turn, forgotten);
            }
            Event::TurnClosed(end) | Event::TurnCorrected(end) => {
                self.close_partner_turn(step, end.turn, end.outcome, record.at)
            }
            Event::TurnResumed { turn, .. }
                if self
                    .remote
                    .turns
                    .get(&turn)
                    .is_some_and(|known| !known.turn.is_finished()) =>
            {
                self.remote.turns.reopen(turn);
                self.remote.save_turn(step, turn, Vec::new());
            }
            _ => {}
        }
    }

    fn close_partner_turn(&mut self, step: &mut Step, turn: TurnId, outcome: Outcome, at: Hlc) {
        self.head.closed_turns += 1;
        let times = self.ageing.turn_times(at);
        // A restored partner may report a turn as abandoned even though its earlier life finished it.
        if let Ok(forgotten) =
            self.remote
                .turns
                .close(turn, outcome, at, times, self.head.closed_turns)
        {
            self.remote.save_turn(step, turn, forgotten);
        }
    }
}

impl Wire for PartnerTurn {
    const TYPE: u16 = rows::FIRST_TYPE + 27;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for PartnerTurn {
    const IS_CONFIG: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        self.0.id()
    }

    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        state
            .remote
            .turns
            .iter()
            .for_each(|turn| visit(&Self(turn.clone())));
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.remote.turns.restore(self.0);
        Ok(())
    }
}
