//! Releases the tokens that a closed turn still reserves although it cannot have computed them.
//!
//! A turn whose controller never reported keeps its whole reservation at first. The leader then asks
//! the agents how far it got. That part stays reserved, because nobody knows what its client received.

use izar_common::id::TurnId;
use serde::{Deserialize, Serialize};

use super::{TurnRecord, TurnRow};
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::rejection::CommandRejection;

/// Lowers a closed turn's reservation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TurnTokenReservationRelease {
    pub turn: TurnId,
    /// The number of the turn's closing. It changes if the turn is resumed, and may compute more.
    pub closing: u64,
    /// The most tokens that it can have used, including its prompt.
    pub most_tokens: u64,
}

impl TurnRow {
    /// Whether it is closed, and still has its whole reservation.
    pub(super) fn is_unsettled(&self) -> bool {
        let spent = &self.bill.spent;
        spent.reserved_tokens > 0
            && self.turn.closed.is_some()
            && spent.tokens() >= self.turn.opening.admission_terms.tokens
    }
}

impl ReplicatedState {
    /// The closed turns that still have their whole reservations, with the numbers of their closings.
    pub fn unsettled_turns(&self) -> impl Iterator<Item = (u64, &TurnRecord)> {
        let turns = self
            .turns
            .unsettled
            .iter()
            .filter_map(|id| self.turns.get(id));
        // The tallies of an earlier life never change.
        turns
            .filter(|row| row.bill.life == self.charged_life())
            .map(|row| (row.order, &row.turn))
    }

    /// Whether a turn has lost a part of its reservation without a report of its end.
    pub fn is_released(&self, id: &TurnId) -> bool {
        self.turns.get(id).is_some_and(|row| {
            row.turn.closed.is_some() && row.bill.spent.reserved_tokens > 0 && !row.is_unsettled()
        })
    }

    pub(crate) fn release_tokens(
        &mut self,
        journal: &mut ApplyJournal,
        release: &TurnTokenReservationRelease,
    ) -> Result<(), CommandRejection> {
        let id = release.turn;
        let matches_release = |row: &TurnRow| {
            row.is_unsettled()
                && row.order == release.closing
                && row.bill.life == self.charged_life()
        };
        if !self.turns.get(&id).is_some_and(matches_release) {
            return Err(CommandRejection::UnknownTurn(id));
        }
        self.change_turn_bill(journal, id, |mut bill, _| {
            let unreported = release.most_tokens.saturating_sub(bill.spent.used_tokens());
            bill.spent.reserved_tokens = bill.spent.reserved_tokens.min(unreported);
            bill
        });
        if let Some(turn) = self.turns.by_id.get(&id).filter(|row| !row.is_unsettled()) {
            journal.save(turn);
            self.turns.unsettled.remove(&id);
        }
        Ok(())
    }
}
