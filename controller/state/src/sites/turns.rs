//! Turns across sites: the copy of the partner's audit trail, waiting for its acknowledgement, and
//! continuing a turn that it began.
//!
//! Records belong to the life that wrote them and are never merged. Their bytes are stored unchanged, in
//! envelopes between this site's own records, so backups, retention and new members cover them too. The
//! partner's recent turns are read from them.

use izar_common::id::{ContextId, ProjectId, TurnId};

use crate::base::journal::ApplyJournal;
use crate::base::names::{CrossSiteRowId, SiteLife};
use crate::base::rejection::{CommandRejection, CrossSiteRejection};
use crate::base::trail::{self, AuditRecord};
use crate::partner::bugs::PlantedSiteBug;
use crate::turns::{TurnOpening, TurnRecord};
use crate::{AuditEvent, ReplicatedState};

/// The age up to which a stream is continued without its record.
const MAX_UNRECORDED_RESUME_AGE_MS: u64 = 3_600_000;

impl ReplicatedState {
    /// Whether the partner may lack a turn's text, even if it has the turn's record.
    pub fn is_text_unsent(&self, id: TurnId) -> bool {
        // Nothing can be promised about a turn that has been forgotten.
        self.turn(&id).is_none()
            || self.is_turn_row_queued(id, CrossSiteRowId::Exchange)
            || self.is_turn_row_queued(id, CrossSiteRowId::Text)
            || self.has_queued_image(id)
    }

    fn has_queued_image(&self, id: TurnId) -> bool {
        let turn = self.turn(&id).filter(|_| self.lives().is_some());
        turn.is_some_and(|turn| {
            let mut parts = self.attachments(&turn.opening.project, id).flatten();
            parts.any(|part| self.is_unacknowledged(&CrossSiteRowId::from(&part)))
        })
    }

    fn is_turn_row_queued(
        &self,
        id: TurnId,
        name: fn(ProjectId, ContextId, TurnId) -> CrossSiteRowId,
    ) -> bool {
        let name = self.turn(&id).and_then(|TurnRecord { opening, .. }| {
            Some(name(
                opening.project.clone(),
                opening.admission_terms.link?.context,
                id,
            ))
        });
        self.lives().is_some() && name.is_some_and(|name| self.is_unacknowledged(&name))
    }

    pub(super) fn stop_waiting_for_partner(
        &mut self,
        journal: &mut ApplyJournal,
        turn: TurnId,
    ) -> Result<(), CrossSiteRejection> {
        // One unreadable text says nothing about other turns.
        let is_behind = !self.is_turn_row_queued(turn, CrossSiteRowId::Text);
        self.partner_mut()?.is_behind |= is_behind;
        self.audit(journal, AuditEvent::TurnUnacknowledged { turn });
        Ok(())
    }

    /// Continues a turn that the partner began. It is recorded and charged here as well, under the same id.
    pub(crate) fn adopt_turn(
        &mut self,
        journal: &mut ApplyJournal,
        opening: &TurnOpening,
    ) -> Result<(), CommandRejection> {
        let TurnOpening {
            turn: id,
            key,
            origin,
            ..
        } = opening;
        let idempotency = match self.turn(id) {
            Some(known) if known.opening.key != *key => {
                return Err(CommandRejection::UnknownTurn(*id));
            }
            Some(known) if known.is_finished() => return Ok(()),
            Some(known) => known.opening.idempotency.filter(|idempotency| {
                self.turns
                    .find_by_idempotency_key(&idempotency.key_hash)
                    .is_none()
            }),
            // The sealed event id proves that the turn exists.
            None if self.partner().is_some()
                && journal.proposed_at.ms() < id.ms() + MAX_UNRECORDED_RESUME_AGE_MS =>
            {
                None
            }
            None => return Err(CommandRejection::UnknownTurn(*id)),
        };
        if self.turns.get(id).is_some() {
            return self.resume_turn(journal, *id, key, origin);
        }

        // Erasing a whole project leaves no row for each of its conversations.
        let project_erasure = self.project_erasure(&opening.tenant, &opening.project);
        if let Some(link) = opening.admission_terms.link
            && link.parent.is_none()
            && (project_erasure.is_some_and(|project_erasure| id.ms() < project_erasure.at_ms)
                || self.may_precede_wipe(opening, journal.proposed_at.ms()))
        {
            return Err(CommandRejection::UnknownContext(link.context));
        }
        self.open_turn(
            journal,
            &TurnOpening {
                idempotency,
                ..opening.clone()
            },
        )?;
        self.audit(
            journal,
            AuditEvent::TurnResumed {
                turn: *id,
                node: origin.node.clone(),
            },
        );
        Ok(())
    }

    /// Stores those of the partner's records that this site does not have yet.
    pub(super) fn copy_partner_trail(
        &mut self,
        journal: &mut ApplyJournal,
        life: SiteLife,
        packed: &[u8],
    ) -> Result<(), CrossSiteRejection> {
        let unpacked =
            trail::decompress_frames(packed).map_err(|_| CrossSiteRejection::Unreadable)?;
        let decoded = trail::frames(&unpacked)
            .map(|frame| frame.and_then(|frame| Ok((frame.record()?, frame.bytes))));
        let decoded: Vec<_> = decoded
            .collect::<Result<_, _>>()
            .map_err(|_| CrossSiteRejection::Unreadable)?;

        let mut frames = Vec::new();
        for (record, bytes) in decoded {
            let partner = self.partner_mut()?;
            if record.seq > partner.trail_received
                || PlantedSiteBug::RecordsCopiedTwice.is_planted()
            {
                let first = std::mem::replace(&mut partner.trail_received, record.seq) + 1;
                // Often, only the site that merges first sees both values.
                if let AuditEvent::Conflict {
                    subject: setting_id,
                    conflict,
                } = &record.what
                {
                    self.remember_conflict(journal, setting_id, conflict, record.at.ms());
                }
                if (2..record.seq).contains(&first) {
                    // The missing records may have closed any turn.
                    self.abandon_partner_turns(journal);
                    self.record_trail_gap(journal, life, first, record.seq - 1);
                }
                frames.extend_from_slice(bytes);
                let signed = self.head.audit.copies.entry(life).or_default();
                if let AuditEvent::Checkpoint(checkpoint) = &record.what {
                    *signed = checkpoint.last;
                }
                self.replay_partner_record(journal, record);
            }
        }
        if !frames.is_empty() {
            journal.output.audit.push(&AuditRecord {
                site: self.head.site.clone(),
                seq: self.audit_seq() + 1,
                at: journal.proposed_at,
                what: AuditEvent::Envelope { life, frames },
            });
        }
        Ok(())
    }
}
