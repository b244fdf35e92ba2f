//! When conversations expire, by the site's date and the provisional deadlines of `ageing`.

use izar_common::id::{ContextId, ProjectId, TenantId, TurnId};

use super::Exchange;
use crate::State;
use crate::ageing::{Date, HOUR_MS};
use crate::base::journal::{BATCH, Step};
use crate::base::names::ContextName;

impl State {
    /// When the context with this head expires, in Unix milliseconds.
    pub fn calendar_expiry_ms(&self, head: &Exchange) -> u64 {
        let ms = self.deadline_ms(head);
        self.ageing
            .date
            .as_ref()
            .map_or(ms, |date| date.calendar(ms))
    }

    /// About when the context that expires first was last written, and when it expires.
    pub fn oldest_context_ms(&self) -> Option<(u64, u64)> {
        let (project, id) = self.contexts_ending_by(u64::MAX).next()?;
        let head = self.chain(&project, id).pop()?;
        let written_ms = head.expires_ms.saturating_sub(HOUR_MS);
        Some((written_ms.min(head.turn.ms()), head.expires_ms))
    }

    /// How many contexts would expire at once if the date were `next`. Reads `limit` of them at most.
    pub fn count_expiring(&self, next: &Date, limit: usize) -> usize {
        let candidates = self.contexts_ending_by(next.ms).take(limit);
        candidates
            .filter(|(project, id)| self.provisional_ms(project, id.0).is_none())
            .count()
    }

    /// Whether the context with this head may still be read.
    pub(super) fn is_current(&self, head: &Exchange, clock_ms: u64) -> bool {
        let Some(date) = &self.ageing.date else {
            let local = self.date();
            let now_ms = local.map_or(clock_ms, |date| self.hidden_by_ms(date, clock_ms));
            return head.expires_ms > now_ms.min(clock_ms);
        };
        head.expires_ms > self.hidden_by_ms(date, clock_ms)
            || self.provisional_ms(&head.project, head.link.context.0) > Some(date.now_ms(clock_ms))
    }

    /// When the context with this head expires.
    fn deadline_ms(&self, head: &Exchange) -> u64 {
        let provisional = self.provisional_ms(&head.project, head.link.context.0);
        head.expires_ms.max(provisional.unwrap_or(0))
    }

    pub(crate) fn settle_deadlines(&mut self, step: &mut Step) {
        let rows: Vec<_> = self.unsettled(step.at.ms()).take(BATCH).collect();
        for row in rows {
            self.settle_deadline(step, &row.project, row.turn);
        }
    }

    /// Writes a provisional deadline back, and returns it. While the date may be behind, it stays provisional.
    pub(crate) fn settle_deadline(
        &mut self,
        step: &mut Step,
        project: &ProjectId,
        turn: TurnId,
    ) -> Option<u64> {
        let ms = self.take_deadline(step, project, turn)?;
        let chain = self.chain(project, ContextId(turn));
        self.prolong(step, &chain, ms);
        self.backgrounds.prolong(step, (project.clone(), turn), ms);
        if self.ageing.date.as_ref().is_some_and(|date| ms > date.ms) {
            self.note_deadline(step, project, turn, ms);
        }
        Some(ms)
    }

    /// When something expires that a tenant stores now.
    pub(crate) fn expiry_ms(&self, step: &Step, tenant: &TenantId) -> u64 {
        let hours = self
            .config
            .tenants
            .get(tenant)
            .map_or(0, |tenant| tenant.context_hours);
        self.ageing.stamp_ms(step) + u64::from(hours) * 3_600_000
    }

    /// The contexts that have expired and have no open turn, oldest first.
    pub(crate) fn expired_contexts(&self, now_ms: u64) -> impl Iterator<Item = ContextName> {
        self.contexts_ending_by(now_ms)
            .filter(|(_, id)| self.locks.running(*id).next().is_none())
    }
}
