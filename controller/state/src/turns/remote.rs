//! The other site's recent turns, which are read from its audit records, and the record of this site
//! that it must acknowledge next.

use izar_common::clock::Hlc;
use izar_common::id::{ApiKeyId, TurnId};
use izar_common::wire::WireMessage;
use serde::{Deserialize, Serialize};

use super::{TurnOutcome, TurnRecord, TurnRow, TurnTable, idempotency};
use crate::base::journal::ApplyJournal;
use crate::base::names::PartnerReplicationMode;
use crate::base::rows::{self, ReplicatedRow};
use crate::base::trail::AuditRecord;
use crate::{AuditEvent, ReplicatedState};

/// What this site knows about turns at the other one.
#[derive(Debug, Default)]
pub(crate) struct PartnerTurnMirror {
    /// The partner's turns, from its audit records.
    pub(super) turns: TurnTable,
    /// The last audit record of a turn that waits for the partner. It is not stored.
    awaited_seq: Option<u64>,
}

/// A turn of the partner, as a row.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PartnerTurnRow(TurnRow);

impl PartnerTurnMirror {
    fn save_turn(&self, journal: &mut ApplyJournal, turn: TurnId, forgotten: Vec<TurnRow>) {
        forgotten
            .into_iter()
            .for_each(|old| journal.delete(&PartnerTurnRow(old)));
        if let Some(turn) = self.turns.get(&turn) {
            journal.save(&PartnerTurnRow(turn.clone()));
        }
    }
}

impl ReplicatedState {
    /// The partner's open turns and its newest closed ones, oldest first.
    pub fn partner_turns(&self) -> impl DoubleEndedIterator<Item = &TurnRecord> {
        self.partner_turns.turns.iter().map(|row| &row.turn)
    }

    /// Whether a client waits for the partner to acknowledge an audit record.
    pub fn is_trail_awaited(&self) -> bool {
        self.partner().is_some_and(|partner| {
            partner.trail_acknowledged < self.partner_turns.awaited_seq.unwrap_or(0)
        })
    }

    /// A record whose acknowledgement covers all turns that wait for the partner.
    pub fn awaited_record(&self) -> u64 {
        self.partner_turns.awaited_seq.unwrap_or(self.audit_seq())
    }

    /// Whether a turn's newest record still needs its mark if the partner does not acknowledge it.
    pub fn is_turn_unmarked(&self, turn: TurnId) -> bool {
        self.turns.get(&turn).is_some_and(|row| row.is_unmarked)
    }

    /// Marks a turn's newest record to be sent at once if the turn waits, and notes if it may stay unacknowledged.
    pub(super) fn await_partner_ack(&mut self, journal: &mut ApplyJournal, turn: TurnId) {
        // Also after the partner was retired, so that the trail shows which answers have no second copy.
        let row = self.partner.as_ref().and_then(|_| self.turns.get(&turn));
        let replication = row
            .map(|row| row.turn.opening.admission_terms.replicated)
            .unwrap_or_default();
        if replication == PartnerReplicationMode::Async {
            return;
        }
        self.partner_turns.awaited_seq = Some(self.audit_seq());
        let must_wait = self.check_partner_wait(replication);
        // A strict turn that has begun also waits for a partner that is behind, but is marked in advance.
        journal.output.wakes_partner_link |= must_wait != Ok(false);
        if let Some(row) = self.turns.by_id.get_mut(&turn) {
            row.is_unmarked = must_wait == Ok(true);
        }
        if must_wait != Ok(true) {
            self.audit(journal, AuditEvent::TurnUnacknowledged { turn });
        }
    }

    /// Closes the partner's open turns, because their ends may never arrive.
    pub(crate) fn abandon_partner_turns(&mut self, journal: &mut ApplyJournal) {
        for turn in self.partner_turns.turns.open_turn_ids() {
            self.close_partner_turn(journal, turn, TurnOutcome::Abandoned, journal.proposed_at);
        }
    }

    /// Applies what an audit record of the partner says about a turn, or about the use of a key.
    pub(crate) fn replay_partner_record(
        &mut self,
        journal: &mut ApplyJournal,
        record: AuditRecord,
    ) {
        match record.what {
            AuditEvent::Called { call, .. } => {
                self.record_call_key_use(journal, call.key.as_ref(), call.status, record.at)
            }
            AuditEvent::Administered { act } if act.refused.is_none() => {
                if let Some(Ok(key)) = act.call.actor.strip_prefix("key:").map(ApiKeyId::new) {
                    self.record_key_use(journal, &key, record.at);
                }
            }
            AuditEvent::TurnOpened { opening } => {
                self.record_key_use(journal, &opening.key, record.at);
                let turn = opening.turn;
                let share = idempotency::keys_per_tenant(self.config.tenants.len());
                let forgotten = self
                    .partner_turns
                    .turns
                    .open_from_partner(opening, record.at, share);
                self.partner_turns.save_turn(journal, turn, forgotten);
            }
            AuditEvent::TurnClosed(closing) | AuditEvent::TurnCorrected(closing) => {
                self.close_partner_turn(journal, closing.turn, closing.outcome, record.at)
            }
            AuditEvent::TurnResumed { turn, .. }
                if self
                    .partner_turns
                    .turns
                    .get(&turn)
                    .is_some_and(|row| !row.turn.is_finished()) =>
            {
                self.partner_turns.turns.reopen(turn);
                self.partner_turns.save_turn(journal, turn, Vec::new());
            }
            _ => {}
        }
    }

    fn close_partner_turn(
        &mut self,
        journal: &mut ApplyJournal,
        turn: TurnId,
        outcome: TurnOutcome,
        at: Hlc,
    ) {
        self.head.closed_turns += 1;
        let times = self.site_date.turn_retention_times(at);
        // A restored partner may report a turn as abandoned even though its earlier life finished it.
        if let Ok(forgotten) =
            self.partner_turns
                .turns
                .close(turn, outcome, at, times, self.head.closed_turns)
        {
            self.partner_turns.save_turn(journal, turn, forgotten);
        }
    }
}

impl WireMessage for PartnerTurnRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 27;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for PartnerTurnRow {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        self.0.id()
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state
            .partner_turns
            .turns
            .iter()
            .for_each(|turn| visit(&Self(turn.clone())));
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.partner_turns.turns.restore(self.0);
        Ok(())
    }
}
