//! The planner's part of speculative decoding: it leaves room for proposals, and takes several tokens of an
//! answer from one step. Pure.
//!
//! Proposals are never among a sequence's tokens. Only what the model has drawn counts as computed, so a
//! rejected one cannot get into the name of a block or into a checkpoint.

use izar_common::chat::JobEvent;
use izar_common::draft::Drafted;
use izar_common::wire::Tagged;
use izar_models::draft::MOST_ROWS;

use super::{Batcher, URGENT_PLACES, add};
use crate::draft::Report;
use crate::pace::Work;
use crate::sequence::SequenceId;
use crate::step::{Drawn, Room, Step};

/// What the planner knows about drafting.
#[derive(Debug, Default)]
pub(super) struct Drafts {
    /// Whether each proposal takes the state slot of a sequence.
    is_recurrent: bool,
    /// Whether the executor has asked for room.
    is_wanted: bool,
    /// The sequences of the current step, if it has room, each with the number of its proposals.
    checked: Vec<(SequenceId, usize)>,
}

impl Batcher {
    /// Makes it leave room for proposals when a [`Report`] asks for that.
    pub fn with_drafts(mut self, is_recurrent: bool) -> Self {
        self.drafts = Some(Drafts {
            is_recurrent,
            ..Drafts::default()
        });
        self
    }

    /// Takes the report of the current step, before [`Batcher::finish`].
    pub fn take_report(&mut self, report: &Report) {
        if let Some(drafts) = &mut self.drafts {
            drafts.is_wanted = report.wants_room;
            let ids = self.stepping.iter().map(|(id, _)| *id);
            drafts.checked = ids.zip(report.proposed.iter().copied()).collect();
        }
    }

    /// Whether the current step or the next one should have room.
    pub(super) fn wants_room(&self) -> bool {
        self.drafts.as_ref().is_some_and(|drafts| drafts.is_wanted)
    }

    /// Fills an empty step with the next token of each sequence and room after it, if that is wanted and
    /// all are decoding. Prompts make better use of a step's rows.
    pub(super) fn plan_room(&mut self, step: &mut Step) -> bool {
        let count = self.running.len();
        let Some(drafts) = self.drafts.as_ref().filter(|drafts| drafts.is_wanted) else {
            return false;
        };
        // The slots of urgent sequences are free, and one that arrives finds them free again.
        let rows = match drafts.is_recurrent {
            true => MOST_ROWS.min(self.max_batch + URGENT_PLACES),
            false => MOST_ROWS,
        };
        let is_decoding = self.running.iter().all(|sequence| sequence.is_decoding());
        if !is_decoding || self.has_urgent() || !(1..rows).contains(&count) {
            return false;
        }

        self.stepping.clear();
        self.under_way = Work::default();
        let mut each = Vec::new();
        for sequence in &mut self.running {
            self.under_way.add_answer(sequence.computed());
            self.stepping.push((sequence.id, sequence.computed()));
            each.push(sequence.room_for_proposals(&mut self.blocks, count, &self.limits));
            let share = sequence.share(1, 0, &self.limits);
            add(step, None, sequence, share);
            let chunk = step.batch.chunks.last_mut().expect("it was just added");
            chunk.blocks = sequence.blocks().to_vec();
        }
        let total = rows - count;
        step.room = Some(Room { each, total });
        true
    }

    /// Takes all of `drawn` if the step had room.
    pub(super) fn take_checked(
        &mut self,
        drawn: &mut Vec<Drawn>,
        events: &mut Vec<(u64, JobEvent)>,
    ) {
        let checked = self
            .drafts
            .as_mut()
            .map(|drafts| std::mem::take(&mut drafts.checked));
        for (id, proposed) in checked.unwrap_or_default() {
            let own: Vec<_> = drawn.extract_if(.., |(of, _)| *of == id).collect();
            if let Some(at) = self.running.iter().position(|s| s.id == id) {
                self.take_own(at, proposed, own, events);
            }
        }
    }

    /// Takes the tokens of one sequence. All but the last were proposed, and so are computed.
    fn take_own(
        &mut self,
        at: usize,
        proposed: usize,
        drawn: Vec<Drawn>,
        events: &mut Vec<(u64, JobEvent)>,
    ) {
        let sequence = &mut self.running[at];
        let (job, start) = (sequence.job, sequence.computed() - 1);
        let (mut own, mut accepted) = (Vec::new(), 0);
        for (index, (_, drawn)) in drawn.into_iter().enumerate() {
            if index > 0 {
                sequence.compute(1);
                accepted += 1;
            }
            match drawn {
                Ok(drawn) => {
                    let advance = sequence.advance(drawn.token, drawn.logprobs, &self.limits);
                    own.extend(advance.events);
                }
                Err(failure) => own.push(failure.into()),
            }
            if own.last().is_some_and(JobEvent::is_last) {
                break;
            }
        }
        sequence.keep_accepted(&mut self.blocks, start, proposed > 0);
        if own.last().is_some_and(JobEvent::is_last) {
            self.close(at);
        }

        let rejected = proposed as u32 - accepted;
        let drafted = Drafted { accepted, rejected }.any();
        let drafted = drafted.map(|drafted| JobEvent::Drafted(Tagged(drafted)));
        events.extend(drafted.into_iter().chain(own).map(|event| (job, event)));
    }
}
