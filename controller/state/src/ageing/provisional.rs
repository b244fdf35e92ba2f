//! Deadlines that were set while the clocks and the date disagreed.
//!
//! After a long stop, the date is behind until an operator confirms it. That leap must age what was stored
//! before the stop, but not what was stored since. So the latter gets a row here, whose deadline moves
//! with every leap. Once the date is trusted, `Expire` writes the deadlines back, a batch at a time.

use izar_common::id::{ContextId, ProjectId, TurnId};
use izar_common::wire::{Tagged, Wire};
use serde::{Deserialize, Serialize};

use crate::bulk::Key;
use crate::contexts::Exchange;
use crate::rows::{self, Replicated};
use crate::{BATCH, State, Step};

#[derive(Serialize, Deserialize)]
pub(crate) struct Provisional {
    project: ProjectId,
    /// The first turn of a context, or a background request.
    turn: TurnId,
    deadline: Tagged<Deadline>,
}

#[derive(Serialize, Deserialize)]
struct Deadline {
    ms: u64,
    /// The date's sum of leaps when it was set.
    leapt_ms: u64,
}

impl State {
    /// Notes a deadline that this step has computed, if the date may be behind.
    pub(crate) fn note_deadline(
        &mut self,
        step: &mut Step,
        project: &ProjectId,
        turn: TurnId,
        ms: u64,
    ) {
        if let Some(date) = &self.ageing.date
            && !date.accepts(step.at.ms())
            && self.provisional_ms(project, turn) < Some(ms)
        {
            let leapt_ms = date.leapt_ms;
            let row = Provisional {
                project: project.clone(),
                turn,
                deadline: Tagged(Deadline { ms, leapt_ms }),
            };
            self.bulk.save(step, &row);
        }
    }

    /// When the context with this head expires.
    pub(crate) fn deadline_ms(&self, head: &Exchange) -> u64 {
        let provisional = self.provisional_ms(&head.project, head.link.context.0);
        head.expires_ms.max(provisional.unwrap_or(0))
    }

    pub(crate) fn provisional_ms(&self, project: &ProjectId, turn: TurnId) -> Option<u64> {
        self.provisional(project, turn).map(|(_, ms)| ms)
    }

    /// The rows that a command with this clock would settle.
    pub(crate) fn unsettled(&self, clock_ms: u64) -> impl Iterator<Item = Provisional> {
        let date = self.ageing.date.iter();
        date.filter(move |date| date.accepts(clock_ms))
            .flat_map(|_| self.bulk.rows(Key::row::<Provisional>().all()))
    }

    pub(crate) fn settle_deadlines(&mut self, step: &mut Step) {
        let rows: Vec<_> = self.unsettled(step.at.ms()).take(BATCH).collect();
        for row in rows {
            self.settle_deadline(step, &row.project, row.turn);
        }
    }

    /// Makes a provisional deadline final, and returns it.
    pub(crate) fn settle_deadline(
        &mut self,
        step: &mut Step,
        project: &ProjectId,
        turn: TurnId,
    ) -> Option<u64> {
        let (row, ms) = self.provisional(project, turn)?;
        self.bulk.delete(step, &row);
        let chain = self.chain(project, ContextId(turn));
        self.prolong(step, &chain, ms);
        self.prolong_background(step, (row.project, turn), ms);
        Some(ms)
    }

    fn provisional(&self, project: &ProjectId, turn: TurnId) -> Option<(Provisional, u64)> {
        let date = self.ageing.date.as_ref()?;
        let key = Key::row::<Provisional>().bytes(&id(project, turn));
        let row: Provisional = self.bulk.get(&key)?;
        let leapt_ms = date.leapt_ms - row.deadline.leapt_ms;
        let ms = row.deadline.ms.saturating_add(leapt_ms);
        Some((row, ms))
    }
}

fn id(project: &ProjectId, turn: TurnId) -> Vec<u8> {
    [&turn.0.to_be_bytes(), project.as_str().as_bytes()].concat()
}

impl Wire for Provisional {
    const TYPE: u16 = rows::FIRST_TYPE + 49;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Provisional {
    const IS_CONFIG: bool = false;
    const IS_BULK: bool = true;

    fn id(&self) -> impl AsRef<[u8]> {
        id(&self.project, self.turn)
    }

    fn load(self, _: &mut State) -> Result<(), rows::Error> {
        Ok(())
    }
}
