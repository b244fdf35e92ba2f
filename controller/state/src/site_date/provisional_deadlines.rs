//! Deadlines that were set while the clocks and the date disagreed.
//!
//! After a long downtime, the date is behind until an operator confirms it. That clock jump must make data older if it
//! was stored before the downtime, but not if it was stored since. So the latter gets a row here, whose deadline moves
//! with every jump. Once the date is trusted, `Expire` writes the deadlines back, a batch at a time.

use izar_common::id::{ProjectId, TurnId};
use izar_common::wire::{Extensible, WireMessage};
use izar_tables::EncodedTableKey;
use serde::{Deserialize, Serialize};

use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::rows::{self, ReplicatedRow};

#[derive(Serialize, Deserialize)]
pub(crate) struct UnconfirmedClockExpiryRow {
    pub project: ProjectId,
    /// The first turn of a context, or a background request.
    pub turn: TurnId,
    deadline: Extensible<UnconfirmedClockExpiryTime>,
}

#[derive(Serialize, Deserialize)]
struct UnconfirmedClockExpiryTime {
    ms: u64,
    /// The date's sum of clock jumps when the deadline was set.
    leapt_ms: u64,
}

impl ReplicatedState {
    /// Records a deadline that this batch has computed as provisional, if the date may be behind.
    pub(crate) fn record_provisional_deadline(
        &mut self,
        journal: &mut ApplyJournal,
        project: &ProjectId,
        turn: TurnId,
        ms: u64,
    ) {
        if let Some(date) = &self.site_date.date
            && !date.agrees_with_clock(journal.proposed_at.ms())
            && self.provisional_deadline_ms(project, turn) < Some(ms)
        {
            let leapt_ms = date.leapt_ms;
            let row = UnconfirmedClockExpiryRow {
                project: project.clone(),
                turn,
                deadline: Extensible(UnconfirmedClockExpiryTime { ms, leapt_ms }),
            };
            self.bulk.save(journal, &row);
        }
    }

    pub(crate) fn provisional_deadline_ms(&self, project: &ProjectId, turn: TurnId) -> Option<u64> {
        self.provisional_deadline(project, turn).map(|(_, ms)| ms)
    }

    /// The provisional deadlines that a command with this clock would write back.
    pub(crate) fn deadlines_to_settle(
        &self,
        clock_ms: u64,
    ) -> impl Iterator<Item = UnconfirmedClockExpiryRow> {
        let date = self.site_date.date.iter();
        date.filter(move |date| date.agrees_with_clock(clock_ms))
            .flat_map(|_| {
                self.bulk
                    .rows(EncodedTableKey::row::<UnconfirmedClockExpiryRow>().prefix_range())
            })
    }

    /// Removes a provisional deadline, and returns it.
    pub(crate) fn take_provisional_deadline(
        &mut self,
        journal: &mut ApplyJournal,
        project: &ProjectId,
        turn: TurnId,
    ) -> Option<u64> {
        let (row, ms) = self.provisional_deadline(project, turn)?;
        self.bulk.delete(journal, &row);
        Some(ms)
    }

    fn provisional_deadline(
        &self,
        project: &ProjectId,
        turn: TurnId,
    ) -> Option<(UnconfirmedClockExpiryRow, u64)> {
        let date = self.site_date.date.as_ref()?;
        let key = EncodedTableKey::row::<UnconfirmedClockExpiryRow>().bytes(&row_id(project, turn));
        let row: UnconfirmedClockExpiryRow = self.bulk.get(&key)?;
        let jumped_ms = date.leapt_ms - row.deadline.leapt_ms;
        let ms = row.deadline.ms.saturating_add(jumped_ms);
        Some((row, ms))
    }
}

fn row_id(project: &ProjectId, turn: TurnId) -> Vec<u8> {
    [&turn.0.to_be_bytes(), project.as_str().as_bytes()].concat()
}

impl WireMessage for UnconfirmedClockExpiryRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 49;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for UnconfirmedClockExpiryRow {
    const IS_CONFIG_ROW: bool = false;
    const IS_BULK_ROW: bool = true;

    fn id(&self) -> impl AsRef<[u8]> {
        row_id(&self.project, self.turn)
    }

    fn load(self, _: &mut ReplicatedState) -> Result<(), rows::Error> {
        Ok(())
    }
}
