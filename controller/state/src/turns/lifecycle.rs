//! Opens, resumes and closes turns: the order of their checks, and what each reserves and pays.

use izar_common::clock::Hlc;
use izar_common::id::{ApiKeyId, NodeId, TurnId};

use super::{
    ControllerIncarnation, TurnEndReportEffect, TurnOpening, TurnOutcome, TurnRow, idempotency,
};
use crate::base::journal::ApplyJournal;
use crate::base::rejection::{CommandRejection, QuotaExceeded};
use crate::{AuditEvent, ReplicatedState, turns};

impl ReplicatedState {
    /// Checks whether a turn could open now. Gateways ask this first, so that most refusals cost
    /// neither a write nor a worker's time.
    pub fn check_opening(&self, opening: &TurnOpening, at: Hlc) -> Result<(), CommandRejection> {
        self.check_key_active(&opening.key)?;
        // A new leader may begin a background request whose opening it has not applied yet. That must not
        // count against the quota that the same turn has used.
        if self.turns.get(&opening.turn).is_some() {
            return Err(CommandRejection::TurnExists(opening.turn));
        }
        if let Some(nonce) = opening.admission_terms.nonce {
            self.nonces.check(nonce, at)?;
        }
        // A repeated request is referred to the first one, which may have used the last call.
        if self
            .turns
            .check_idempotency_key(opening)
            .and(self.partner_turns.turns.check_idempotency_key(opening))
            .is_err()
        {
            return Ok(());
        }
        self.check_partner_wait(opening.admission_terms.replicated)?;
        self.check_context(opening)?;
        let rate = self.check_rate(&opening.key, opening.admission_terms.rate_ms);
        match self.check_quota(opening, 1, opening.admission_terms.tokens) {
            // The other site is not asked on behalf of a request that is refused anyway.
            share @ Err(QuotaExceeded::Share(_)) => Ok(rate.and(share)?),
            quota => Ok(quota.and(rate)?),
        }
    }

    pub(crate) fn open_turn(
        &mut self,
        journal: &mut ApplyJournal,
        opening: &TurnOpening,
    ) -> Result<(), CommandRejection> {
        // A provisional turn was already answered. It is recorded even if its key has been revoked
        // since.
        if !opening.provisional {
            self.check_opening(opening, journal.proposed_at)?;
        }
        self.partner_turns.turns.check_idempotency_key(opening)?;
        let share = idempotency::keys_per_tenant(self.config.tenants.len());
        let forgotten = self
            .turns
            .open(opening.clone(), journal.proposed_at, share)?;
        self.consume_rate(journal, &opening.key, opening.admission_terms.rate_ms);
        if let Some(nonce) = opening.admission_terms.nonce {
            self.nonces.remember(journal, nonce);
        }
        self.record_key_use(journal, &opening.key, journal.proposed_at);
        self.mark_running(opening);
        self.charge_to_own_life(opening.turn);
        self.reserve_tokens(journal, opening.turn);
        self.save_turn(journal, opening.turn, &forgotten);
        self.audit(
            journal,
            AuditEvent::TurnOpened {
                opening: opening.clone(),
            },
        );
        self.await_partner_ack(journal, opening.turn);
        Ok(())
    }

    /// Handles a controller's report of how a turn ended.
    pub(crate) fn handle_turn_report(
        &mut self,
        journal: &mut ApplyJournal,
        proposer: &ControllerIncarnation,
        turn: TurnId,
        outcome: &TurnOutcome,
    ) -> Result<(), CommandRejection> {
        let close_kind = self
            .turns
            .close_kind(&turn, proposer, outcome)
            .ok_or(CommandRejection::UnknownTurn(turn))?;
        self.close_turn(journal, turn, outcome.clone(), close_kind)
    }

    pub(crate) fn close_turn(
        &mut self,
        journal: &mut ApplyJournal,
        turn: TurnId,
        outcome: TurnOutcome,
        close_kind: TurnEndReportEffect,
    ) -> Result<(), CommandRejection> {
        let outcome = outcome.truncate_reason();
        let order = self.head.closed_turns + 1;
        let row = self
            .turns
            .get(&turn)
            .ok_or(CommandRejection::UnknownTurn(turn))?;
        let closing = turns::TurnClosing {
            turn,
            project: row.turn.opening.project.clone(),
            key: row.turn.opening.key.clone(),
            status: outcome.status(),
            outcome: outcome.clone(),
        };
        self.settle_turn(journal, turn, &outcome);
        let times = self.site_date.turn_retention_times(journal.proposed_at);
        let forgotten = self
            .turns
            .close(turn, outcome, journal.proposed_at, times, order)?;
        self.head.closed_turns = order;
        self.save_turn(journal, turn, &forgotten);
        let event = match close_kind {
            TurnEndReportEffect::First => AuditEvent::TurnClosed(closing),
            TurnEndReportEffect::Correction => AuditEvent::TurnCorrected(closing),
        };
        self.audit(journal, event);
        self.await_partner_ack(journal, turn);
        Ok(())
    }

    /// Lets another controller continue a turn.
    pub(crate) fn resume_turn(
        &mut self,
        journal: &mut ApplyJournal,
        turn: TurnId,
        key: &ApiKeyId,
        origin: &ControllerIncarnation,
    ) -> Result<(), CommandRejection> {
        let reopened = self.check_reopening(turn, key)?;
        let is_same_tally = |row: &TurnRow| row.bill.life == self.charged_life();
        if reopened.is_some() && self.turns.get(&turn).is_some_and(is_same_tally) {
            // Its next end counts them again.
            self.count_cached_tokens(journal, turn, 0, 0);
        }
        if self.turns.resume(turn, key, origin)? {
            if let Some(opening) = reopened {
                self.mark_running(&opening);
                self.charge_to_own_life(turn);
            }
            self.reserve_tokens(journal, turn);
            self.save_turn(journal, turn, &[]);
            let node = origin.node.clone();
            self.audit(journal, AuditEvent::TurnResumed { turn, node });
            self.await_partner_ack(journal, turn);
        }
        Ok(())
    }

    /// Closes as abandoned the turns that earlier incarnations of a controller left open.
    pub(crate) fn close_orphans(
        &mut self,
        journal: &mut ApplyJournal,
        node: &NodeId,
        before_incarnation: u64,
    ) -> Result<(), CommandRejection> {
        for turn in self.turns.orphans(node, before_incarnation) {
            self.close_turn(
                journal,
                turn,
                TurnOutcome::Abandoned,
                TurnEndReportEffect::First,
            )?;
        }
        Ok(())
    }

    /// Checks that a turn that ended without an answer fits its quotas and its context again. Returns its opening, or
    /// `None` for any other turn.
    fn check_reopening(
        &self,
        id: TurnId,
        key: &ApiKeyId,
    ) -> Result<Option<TurnOpening>, CommandRejection> {
        let Some(TurnRow { turn, bill, .. }) = self.turns.get(&id) else {
            return Ok(None);
        };
        let opening = &turn.opening;
        if opening.key != *key
            || matches!(turn.closed, None | Some((_, TurnOutcome::Finished { .. })))
        {
            return Ok(None);
        }
        self.check_key_active(key)?;
        self.check_context(opening)?;
        let paid = bill.for_life(self.charged_life()).spent;
        self.check_quota(
            opening,
            1 - paid.calls,
            opening.admission_terms.tokens.saturating_sub(paid.tokens()),
        )?;
        Ok(Some(opening.clone()))
    }

    /// Counts a turn as running, and locks its context.
    pub(super) fn mark_running(&mut self, opening: &TurnOpening) {
        self.meters.count_running(opening, 1);
        if let Some(link) = opening.admission_terms.link {
            self.context_locks.0.insert((link.context, opening.turn));
        }
    }

    /// Charges a turn to this site's current life from now on.
    fn charge_to_own_life(&mut self, id: TurnId) {
        let life = self.charged_life();
        if let Some(TurnRow { bill, .. }) = self.turns.by_id.get_mut(&id) {
            *bill = bill.for_life(life);
        }
    }

    /// Reserves all the tokens that a turn can still use.
    fn reserve_tokens(&mut self, journal: &mut ApplyJournal, id: TurnId) {
        self.change_turn_bill(journal, id, |bill, opening| {
            bill.with_reservation(opening.admission_terms.tokens)
        });
        self.take_missing_shares(journal, id);
    }

    /// Undoes `mark_running` and `reserve_tokens` for a turn that is about to close, and charges what it used.
    fn settle_turn(&mut self, journal: &mut ApplyJournal, id: TurnId, outcome: &TurnOutcome) {
        let mut new_prompt_tokens = 0;
        self.change_turn_bill(journal, id, |old, _| {
            let new = old.with_outcome(outcome);
            new_prompt_tokens = new.spent.prompt_tokens - old.spent.prompt_tokens;
            new
        });
        self.count_cached_tokens(journal, id, outcome.cached_tokens(), new_prompt_tokens);
        let Some(TurnRow { turn, .. }) = self.turns.by_id.get(&id) else {
            return;
        };
        if turn.closed.is_none() {
            self.meters.count_running(&turn.opening, -1);
            if let Some(link) = turn.opening.admission_terms.link {
                self.context_locks.0.remove(&(link.context, id));
            }
        }
    }

    fn save_turn(&self, journal: &mut ApplyJournal, turn: TurnId, forgotten: &[TurnRow]) {
        forgotten.iter().for_each(|old| journal.delete(old));
        if let Some(turn) = self.turns.get(&turn) {
            journal.save(turn);
        }
    }
}
