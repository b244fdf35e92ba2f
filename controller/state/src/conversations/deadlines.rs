//! When conversations expire, by the site's date and the provisional deadlines of `site_date`.

use izar_common::id::{ContextId, ProjectId, TenantId, TurnId};

use super::ConversationExchange;
use crate::ReplicatedState;
use crate::base::journal::{ApplyJournal, MAX_ROWS_REMOVED_PER_LOG_ENTRY};
use crate::base::names::QualifiedConversationId;
use crate::site_date::{HOUR_MS, ReplicatedSiteClock};

impl ReplicatedState {
    /// When the context with this head expires, in Unix milliseconds.
    pub fn context_expiry_unix_ms(&self, head: &ConversationExchange) -> u64 {
        let ms = self.context_deadline_ms(head);
        self.site_date
            .date
            .as_ref()
            .map_or(ms, |date| date.to_unix_ms(ms))
    }

    /// About when the context that expires first was last written, and when it expires.
    pub fn oldest_context_ms(&self) -> Option<(u64, u64)> {
        let (project, id) = self.contexts_expiring_by(u64::MAX).next()?;
        let head = self.chain(&project, id).pop()?;
        let written_ms = head.expires_ms.saturating_sub(HOUR_MS);
        Some((written_ms.min(head.turn.ms()), head.expires_ms))
    }

    /// How many contexts would expire at once if the date were `next`. Reads `limit` of them at most.
    pub fn count_expiring_contexts(&self, next: &ReplicatedSiteClock, limit: usize) -> usize {
        let candidates = self.contexts_expiring_by(next.ms).take(limit);
        candidates
            .filter(|(project, id)| self.provisional_deadline_ms(project, id.0).is_none())
            .count()
    }

    /// Whether the context with this head may still be read.
    pub(super) fn is_context_unexpired(&self, head: &ConversationExchange, clock_ms: u64) -> bool {
        let Some(date) = &self.site_date.date else {
            let local = self.date();
            let now_ms = local.map_or(clock_ms, |date| self.visibility_cutoff_ms(date, clock_ms));
            return head.expires_ms > now_ms.min(clock_ms);
        };
        head.expires_ms > self.visibility_cutoff_ms(date, clock_ms)
            || self.provisional_deadline_ms(&head.project, head.link.context.0)
                > Some(date.now_ms(clock_ms))
    }

    /// When the context with this head expires.
    fn context_deadline_ms(&self, head: &ConversationExchange) -> u64 {
        let provisional = self.provisional_deadline_ms(&head.project, head.link.context.0);
        head.expires_ms.max(provisional.unwrap_or(0))
    }

    pub(crate) fn settle_deadlines(&mut self, journal: &mut ApplyJournal) {
        let rows: Vec<_> = self
            .deadlines_to_settle(journal.proposed_at.ms())
            .take(MAX_ROWS_REMOVED_PER_LOG_ENTRY)
            .collect();
        for row in rows {
            self.settle_deadline(journal, &row.project, row.turn);
        }
    }

    /// Writes a provisional deadline back, and returns it. While the date may be behind, it stays provisional.
    pub(crate) fn settle_deadline(
        &mut self,
        journal: &mut ApplyJournal,
        project: &ProjectId,
        turn: TurnId,
    ) -> Option<u64> {
        let ms = self.take_provisional_deadline(journal, project, turn)?;
        let chain = self.chain(project, ContextId(turn));
        self.extend_context_expiry(journal, &chain, ms);
        self.background_requests
            .extend_expiry(journal, (project.clone(), turn), ms);
        if self
            .site_date
            .date
            .as_ref()
            .is_some_and(|date| ms > date.ms)
        {
            self.record_provisional_deadline(journal, project, turn, ms);
        }
        Some(ms)
    }

    /// The expiry of a conversation or a background request that a tenant stores now.
    pub(crate) fn new_expiry_ms(&self, journal: &ApplyJournal, tenant: &TenantId) -> u64 {
        let hours = self
            .config
            .tenants
            .get(tenant)
            .map_or(0, |tenant| tenant.context_hours);
        self.site_date.deadline_base_ms(journal) + u64::from(hours) * 3_600_000
    }

    /// The contexts that have expired and have no open turn, oldest first.
    pub(crate) fn expired_contexts(
        &self,
        now_ms: u64,
    ) -> impl Iterator<Item = QualifiedConversationId> {
        self.contexts_expiring_by(now_ms)
            .filter(|(_, id)| self.context_locks.running_turns(*id).next().is_none())
    }
}
