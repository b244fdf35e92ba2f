//! The commands of a planned stop. `izar_cluster::sites` decides when a step is due, and proposes it.
//!
//! Both sites can never be out of service by leaving: a site goes beyond its announcement only when the partner has
//! merged that, and merging it ends the partner's own announcement.

use izar_common::id::NodeId;
use serde::{Deserialize, Serialize};

use crate::base::journal::ApplyJournal;
use crate::base::names::{CrossSiteRowId, DeclaredSiteOutage};
use crate::base::rejection::CrossSiteRejection;
use crate::partner::leaves::{SiteHandOver, SiteLeave, SiteLeavePhase, SiteLeaveReports};
use crate::{AuditEvent, ReplicatedState};

/// A step of this site's leave. Each can be repeated, and one that comes too late has no effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteLeaveStep {
    /// Begins a leave, or gives another grace period to one that has not closed the site yet.
    Begin { grace_s: u32 },
    /// Goes on to the next phase, if the leave is still in phase `from`.
    Advance { number: u64, from: SiteLeavePhase },
    /// A controller's last request has ended.
    NoteIdle { number: u64, node: NodeId },
    /// A controller was started during the leave. When most of the `members` were, the site returns.
    NoteStart {
        number: u64,
        node: NodeId,
        members: u32,
    },
    /// Takes the site back into service.
    Return,
}

impl ReplicatedState {
    pub(super) fn apply_leave_step(
        &mut self,
        journal: &mut ApplyJournal,
        step: &SiteLeaveStep,
    ) -> Result<(), CrossSiteRejection> {
        let current = self.own_leave().map(|leave| (leave.number, leave.phase));
        match (step, current) {
            (SiteLeaveStep::Begin { grace_s }, None) => return self.begin_leave(journal, *grace_s),
            (SiteLeaveStep::Begin { .. }, Some((_, SiteLeavePhase::Returning))) => {
                return Err(CrossSiteRejection::CannotLeave);
            }
            (SiteLeaveStep::Begin { grace_s }, Some((_, phase)))
                if phase < SiteLeavePhase::Closed =>
            {
                self.change_grace(journal, *grace_s);
            }
            (SiteLeaveStep::Advance { number, from }, _) if current == Some((*number, *from)) => {
                self.advance_leave(journal, *from);
            }
            (SiteLeaveStep::NoteIdle { number, node }, _)
                if current == Some((*number, SiteLeavePhase::Closed)) =>
            {
                self.update_standing(journal, |notes| {
                    notes.leave_reports.idle.insert(node.clone());
                });
            }
            (
                SiteLeaveStep::NoteStart {
                    number,
                    node,
                    members,
                },
                Some((current_number, _)),
            ) if current_number == *number => {
                self.update_standing(journal, |notes| {
                    notes.leave_reports.started.insert(node.clone());
                    // If the whole site was started, all must say so before the leave goes on.
                    notes.leave_reports.idle.clear();
                });
                if self.leave_reports().started.len() > *members as usize / 2 {
                    self.begin_return(journal);
                }
            }
            (SiteLeaveStep::Return, _) => self.begin_return(journal),
            _ => {}
        }
        Ok(())
    }

    pub(super) fn merge_leave(&mut self, journal: &mut ApplyJournal, leave: &SiteLeave) {
        if self.store_leave(journal, leave)
            && self.partner_leave().is_some()
            && self.own_leave().map(|own| own.phase) == Some(SiteLeavePhase::Announced)
        {
            self.set_leave_phase(journal, SiteLeavePhase::Over);
        }
    }

    /// Moves this site's leave, if it has one, forward to a phase.
    pub(super) fn set_leave_phase(&mut self, journal: &mut ApplyJournal, phase: SiteLeavePhase) {
        if let Some(leave) = self.own_leave().cloned() {
            self.publish_leave(journal, SiteLeave { phase, ..leave });
        }
    }

    fn begin_leave(
        &mut self,
        journal: &mut ApplyJournal,
        grace_s: u32,
    ) -> Result<(), CrossSiteRejection> {
        let lives = self.check_may_leave().ok().and(self.lives());
        let previous = self.leaves.get(self.site());
        let leave = SiteLeave {
            site: self.site().clone(),
            life: lives.ok_or(CrossSiteRejection::CannotLeave)?.from,
            number: previous.map_or(1, |previous| previous.number + 1),
            phase: SiteLeavePhase::Announced,
            grace_s,
            hand_over: None,
        };
        self.clear_leave_reports(journal);
        self.publish_leave(journal, leave);
        Ok(())
    }

    /// The next number lets the row win the merge at the partner, and begins the grace period again.
    fn change_grace(&mut self, journal: &mut ApplyJournal, grace_s: u32) {
        let outdated = self.own_leave().filter(|leave| leave.grace_s != grace_s);
        if let Some(mut leave) = outdated.cloned() {
            leave.number += 1;
            leave.grace_s = grace_s;
            self.publish_leave(journal, leave);
        }
    }

    fn advance_leave(&mut self, journal: &mut ApplyJournal, from: SiteLeavePhase) {
        match from {
            SiteLeavePhase::Announced if !self.is_leave_acknowledged() => {}
            SiteLeavePhase::Announced => self.set_leave_phase(journal, SiteLeavePhase::Draining),
            SiteLeavePhase::Draining => self.set_leave_phase(journal, SiteLeavePhase::Closed),
            SiteLeavePhase::Closed => self.hand_over_site(journal),
            SiteLeavePhase::Returning => self.set_leave_phase(journal, SiteLeavePhase::Over),
            SiteLeavePhase::Away | SiteLeavePhase::Over => {}
        }
    }

    /// Begins this site's own outage, which the partner treats like a declared loss.
    fn hand_over_site(&mut self, journal: &mut ApplyJournal) {
        let Some(leave) = self.own_leave().cloned() else {
            return;
        };
        // An outage is known by its beginning, and the clock may have gone back since the last one.
        let earlier = self.losses().filter(|loss| loss.site == leave.site);
        let from_ms = earlier.fold(journal.proposed_at.ms(), |ms, loss| {
            ms.max(loss.from_ms + 1)
        });
        let outage = DeclaredSiteOutage {
            site: leave.site.clone(),
            from_ms,
            until_ms: None,
        };
        let hand_over = SiteHandOver {
            from_ms,
            last_record: self.audit_seq(),
        };

        // The leave travels first. Otherwise the partner would end the outage of a site that still answers.
        self.publish_leave(
            journal,
            SiteLeave {
                phase: SiteLeavePhase::Away,
                hand_over: Some(hand_over),
                ..leave
            },
        );
        journal.queue_for_partner(&outage);
        self.merge_loss(journal, &outage);
        self.clear_leave_reports(journal);
    }

    fn begin_return(&mut self, journal: &mut ApplyJournal) {
        let has_handed_over = self
            .own_leave()
            .is_some_and(|leave| leave.hand_over.is_some());
        let phase = if has_handed_over {
            SiteLeavePhase::Returning
        } else {
            SiteLeavePhase::Over
        };
        self.set_leave_phase(journal, phase);
    }

    fn publish_leave(&mut self, journal: &mut ApplyJournal, leave: SiteLeave) {
        if self.store_leave(journal, &leave) {
            journal.queue_for_partner(CrossSiteRowId::Leave(leave.site.clone()));
            self.audit(journal, AuditEvent::SiteLeave { leave });
        }
    }

    fn clear_leave_reports(&mut self, journal: &mut ApplyJournal) {
        self.update_standing(journal, |notes| {
            notes.leave_reports = SiteLeaveReports::default();
        });
    }
}
