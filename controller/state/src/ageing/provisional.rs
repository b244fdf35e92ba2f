//! Deadlines that were set while the clocks and the date disagreed.
//!
//! After a long stop, the date is behind until an operator confirms it. That leap must age what was stored
//! before the stop, but not what was stored since. So the latter gets a row here, whose deadline moves
//! with every leap. Once the date is trusted, `Expire` writes the deadlines back, a batch at a time.

use izar_common::id::{ProjectId, TurnId};
use izar_common::wire::{Tagged, Wire};
use serde::{Deserialize, Serialize};

use crate::State;
use crate::base::journal::Step;
use crate::base::rows::{self, Replicated};
use crate::bulk::Key;

#[derive(Serialize, Deserialize)]
pub(crate) struct Provisional {
    pub project: ProjectId,
    /// The first turn of a context, or a background request.
    pub turn: TurnId,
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

    pub(crate) fn provisional_ms(&self, project: &ProjectId, turn: TurnId) -> Option<u64> {
        self.provisional(project, turn).map(|(_, ms)| ms)
    }

    /// The rows that a command with this clock would settle.
    pub(crate) fn unsettled(&self, clock_ms: u64) -> impl Iterator<Item = Provisional> {
        let date = self.ageing.date.iter();
        date.filter(move |date| date.accepts(clock_ms))
            .flat_map(|_| self.bulk.rows(Key::row::<Provisional>().all()))
    }

    /// Removes a provisional deadline, and returns it.
    pub(crate) fn take_deadline(
        &mut self,
        step: &mut Step,
        project: &ProjectId,
        turn: TurnId,
    ) -> Option<u64> {
        let (row, ms) = self.provisional(project, turn)?;
        self.bulk.delete(step, &row);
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
