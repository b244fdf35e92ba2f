//! Turns across sites: the copy of the partner's audit trail, waiting for its acknowledgement, and
//! continuing a turn that it began.
//!
//! Records belong to the life that wrote them and are never merged. Their bytes are stored unchanged, in
//! envelopes between this site's own records, so backups, retention and new members cover them too. The
//! partner's recent turns are read from them.

use izar_common::clock::Hlc;
use izar_common::id::{ContextId, ProjectId, TurnId};
use izar_common::wire::Wire;
use serde::{Deserialize, Serialize};

use super::bugs::Bug;
use super::feed::Name;
use super::{Life, Refusal, Replication};
use crate::audit::{self, Event, Record};
use crate::rejection::Rejection;
use crate::rows::{self, Replicated};
use crate::turns::{Opening, Outcome, Remembered, Turn};
use crate::{State, Step, kept};

/// The age up to which a stream is continued without its record.
const UNRECORDED_MS: u64 = 3_600_000;

/// A turn of the partner, as a row.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PartnerTurn(Remembered);

impl State {
    /// The partner's open turns and its newest closed ones, oldest first.
    pub fn partner_turns(&self) -> impl DoubleEndedIterator<Item = &Turn> {
        self.sites.turns.iter().map(|remembered| &remembered.turn)
    }

    /// Whether a client waits for the partner to acknowledge an audit record.
    pub fn is_trail_awaited(&self) -> bool {
        self.partner()
            .is_some_and(|partner| partner.trail_acknowledged < self.sites.awaited.unwrap_or(0))
    }

    /// A record whose acknowledgement covers all turns that wait for the partner.
    pub fn awaited_record(&self) -> u64 {
        self.sites.awaited.unwrap_or(self.audit_seq())
    }

    /// Whether the partner may lack a turn's text, even if it has the turn's record.
    pub fn is_text_unsent(&self, id: TurnId) -> bool {
        // Nothing can be promised about a turn that has been forgotten.
        self.turn(&id).is_none()
            || self.is_queued(id, Name::Exchange)
            || self.is_queued(id, Name::Text)
            || self.has_queued_image(id)
    }

    fn has_queued_image(&self, id: TurnId) -> bool {
        let turn = self.turn(&id).filter(|_| self.lives().is_some());
        turn.is_some_and(|turn| {
            let mut parts = self.attachments(&turn.opening.project, id).flatten();
            parts.any(|part| self.is_unacknowledged(&Name::from(&part)))
        })
    }

    fn is_queued(&self, id: TurnId, name: fn(ProjectId, ContextId, TurnId) -> Name) -> bool {
        let name = self.turn(&id).and_then(|Turn { opening, .. }| {
            Some(name(
                opening.project.clone(),
                opening.terms.link?.context,
                id,
            ))
        });
        self.lives().is_some() && name.is_some_and(|name| self.is_unacknowledged(&name))
    }

    /// Whether turns wait for the partner now. If not, strict ones are refused.
    pub fn check_waiting(&self, replication: Replication) -> Result<bool, Refusal> {
        match self.partner().filter(|_| replication != Replication::Async) {
            Some(_) if self.is_partner_lost() => Ok(false),
            Some(partner) if !partner.is_behind => Ok(true),
            Some(_) if replication == Replication::Strict => Err(Refusal::Unacknowledged),
            _ => Ok(false),
        }
    }

    /// Marks a turn's newest record to be sent at once, or notes that the turn does not wait.
    pub(crate) fn await_record(&mut self, step: &mut Step, turn: TurnId) {
        let known = self.partner().and_then(|_| self.turns.get(&turn));
        let replication = known
            .map(|known| known.turn.opening.terms.replicated)
            .unwrap_or_default();
        if replication == Replication::Async {
            return;
        }
        self.sites.awaited = Some(self.audit_seq());
        match self.check_waiting(replication) {
            Ok(true) => step.applied.wakes_link = true,
            _ => self.audit(step, Event::TurnUnacknowledged { turn }),
        }
    }

    pub(super) fn stop_waiting(&mut self, step: &mut Step, turn: TurnId) -> Result<(), Refusal> {
        // One unreadable text says nothing about other turns.
        let is_behind = !self.is_queued(turn, Name::Text);
        self.partner_mut()?.is_behind |= is_behind;
        self.audit(step, Event::TurnUnacknowledged { turn });
        Ok(())
    }

    /// Continues a turn that the partner began. It is recorded and charged here as well, under the same id.
    pub(crate) fn adopt_turn(
        &mut self,
        step: &mut Step,
        opening: &Opening,
    ) -> Result<(), Rejection> {
        let Opening {
            turn: id,
            key,
            origin,
            ..
        } = opening;
        let once = match self.turn(id) {
            Some(known) if known.opening.key != *key => return Err(Rejection::UnknownTurn(*id)),
            Some(known) if known.is_finished() => return Ok(()),
            Some(known) => known
                .opening
                .once
                .filter(|once| self.turns.named(&once.name).is_none()),
            // The sealed event id proves that the turn exists.
            None if self.partner().is_some() && step.at.ms() < id.ms() + UNRECORDED_MS => None,
            None => return Err(Rejection::UnknownTurn(*id)),
        };
        if self.turns.get(id).is_some() {
            return self.resume_turn(step, *id, key, origin);
        }

        // Erasing a whole project leaves no row for each of its conversations.
        let all = self.project_erasure(&opening.tenant, &opening.project);
        if let Some(link) = opening.terms.link
            && link.parent.is_none()
            && (all.is_some_and(|all| id.ms() < all.at_ms)
                || self.may_precede_wipe(opening, step.at.ms()))
        {
            return Err(Rejection::UnknownContext(link.context));
        }
        self.open_turn(
            step,
            &Opening {
                once,
                ..opening.clone()
            },
        )?;
        self.audit(
            step,
            Event::TurnResumed {
                turn: *id,
                node: origin.node.clone(),
            },
        );
        Ok(())
    }

    /// Stores those of the partner's records that this site does not have yet.
    pub(super) fn copy_trail(
        &mut self,
        step: &mut Step,
        life: Life,
        packed: &[u8],
    ) -> Result<(), Refusal> {
        let all = audit::unpack(packed).map_err(|_| Refusal::Unreadable)?;
        let decoded = audit::frames(&all)
            .map(|frame| frame.and_then(|frame| Ok((frame.record()?, frame.bytes))));
        let decoded: Vec<_> = decoded
            .collect::<Result<_, _>>()
            .map_err(|_| Refusal::Unreadable)?;

        let mut frames = Vec::new();
        for (record, bytes) in decoded {
            let partner = self.partner_mut()?;
            if record.seq > partner.trail_received || Bug::RecordsCopiedTwice.is_planted() {
                let first = std::mem::replace(&mut partner.trail_received, record.seq) + 1;
                if (2..record.seq).contains(&first) {
                    // The missing records may have closed any turn.
                    self.abandon_partner_turns(step);
                    self.audit(
                        step,
                        Event::TrailGap {
                            life,
                            first,
                            last: record.seq - 1,
                        },
                    );
                }
                frames.extend_from_slice(bytes);
                let signed = self.head.audit.copies.entry(life).or_default();
                if let Event::Checkpoint(checkpoint) = &record.what {
                    *signed = checkpoint.last;
                }
                self.follow(step, record);
            }
        }
        if !frames.is_empty() {
            step.applied.audit.push(&Record {
                site: self.head.site.clone(),
                seq: self.audit_seq() + 1,
                at: step.at,
                what: Event::Envelope { life, frames },
            });
        }
        Ok(())
    }

    /// Closes the partner's open turns, because their ends may never arrive.
    pub(super) fn abandon_partner_turns(&mut self, step: &mut Step) {
        for turn in self.sites.turns.open_turns() {
            self.close_partner_turn(step, turn, Outcome::Abandoned, step.at);
        }
    }

    /// Repeats what a record says about a turn.
    fn follow(&mut self, step: &mut Step, record: Record) {
        match record.what {
            Event::TurnOpened { opening } => {
                let (turn, share) = (opening.turn, kept::share(self.config.tenants.len()));
                let forgotten = self.sites.turns.open_copy(opening, record.at, share);
                self.save_partner_turn(step, turn, forgotten);
            }
            Event::TurnClosed(end) | Event::TurnCorrected(end) => {
                self.close_partner_turn(step, end.turn, end.outcome, record.at)
            }
            Event::TurnResumed { turn, .. }
                if self
                    .sites
                    .turns
                    .get(&turn)
                    .is_some_and(|known| !known.turn.is_finished()) =>
            {
                self.sites.turns.reopen(turn);
                self.save_partner_turn(step, turn, Vec::new());
            }
            _ => {}
        }
    }

    fn close_partner_turn(&mut self, step: &mut Step, turn: TurnId, outcome: Outcome, at: Hlc) {
        self.head.closed_turns += 1;
        let times = self.turn_times(at);
        // A restored partner may report a turn as abandoned even though its earlier life finished it.
        if let Ok(forgotten) =
            self.sites
                .turns
                .close(turn, outcome, at, times, self.head.closed_turns)
        {
            self.save_partner_turn(step, turn, forgotten);
        }
    }

    fn save_partner_turn(&self, step: &mut Step, turn: TurnId, forgotten: Vec<Remembered>) {
        forgotten
            .into_iter()
            .for_each(|old| step.delete(&PartnerTurn(old)));
        if let Some(turn) = self.sites.turns.get(&turn) {
            step.save(&PartnerTurn(turn.clone()));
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
            .sites
            .turns
            .iter()
            .for_each(|turn| visit(&Self(turn.clone())));
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.sites.turns.restore(self.0);
        Ok(())
    }
}
