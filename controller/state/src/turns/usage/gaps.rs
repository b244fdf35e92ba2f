//! Usage that is lost for good, so that a report can say that it is incomplete.
//!
//! Below feature level 3, old days are dropped without a trace. Whether that has happened is inferred from what is
//! left, and the result is stored when the level rises.

use izar_common::wire::{Extensible, WireMessage, level};
use serde::{Deserialize, Serialize};

use super::MIN_USAGE_DAYS_IN_MEMORY;
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::{CalendarDay, CrossSiteRowId};
use crate::base::rows::{self, ReplicatedRow};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LostUsagePeriods {
    /// Days up to this number may have been dropped. It need not be a date. The higher one wins a merge.
    pub dropped_through: Option<CalendarDay>,
    /// For each restore without a partner, in Unix milliseconds: the time of the backup, and when the site ran
    /// again. Only operators add to it.
    pub restores: Vec<(u64, Option<u64>)>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct LostUsageRow(Extensible<LostUsagePeriods>);

impl ReplicatedState {
    /// The last day that may have been dropped.
    pub(crate) fn usage_dropped_through(&self) -> Option<CalendarDay> {
        if self.level() >= level::FEATURE_LEVEL_3 {
            return self.ledger.gaps.dropped_through;
        }
        // Dropping stops as soon as the rest fits, so it leaves memory nearly full.
        let ledger_days = &self.ledger.by_day;
        let count = self.ledger.tally_count();
        if count <= self.ledger.capacity / 2 || ledger_days.len() <= MIN_USAGE_DAYS_IN_MEMORY {
            return None;
        }
        // A single site has counted its turns, some of them twice.
        let tallies = ledger_days
            .values()
            .flat_map(|ledger_day| ledger_day.tallies.values());
        let calls: u64 = tallies.map(|tally| tally.spent.calls).sum();
        let turns = self.head.closed_turns + self.open_turn_count() as u64;
        if self.partner().is_none() && calls >= turns {
            return None;
        }
        // A late turn or a wrong clock can have put a few tallies on a dropped day.
        let max_stray_tallies = count / ledger_days.len() / 10;
        let (first, _) = ledger_days
            .iter()
            .find(|(_, ledger_day)| ledger_day.tallies.len() > max_stray_tallies)?;
        Some(CalendarDay(first.0.saturating_sub(1)))
    }

    pub(crate) fn record_dropped_through(&mut self, journal: &mut ApplyJournal, day: CalendarDay) {
        let gaps = &mut self.ledger.gaps;
        if gaps.dropped_through < Some(day) {
            gaps.dropped_through = Some(day);
            journal.save(&LostUsageRow(Extensible(gaps.clone())));
            journal.queue_for_partner(CrossSiteRowId::DroppedDays);
        }
    }

    /// Notes that the usage since this batch's time is lost, unless a partner can bring it back.
    pub(crate) fn begin_usage_gap(&mut self, journal: &mut ApplyJournal) {
        let is_alone = self.partner().is_none() || self.is_partner_lost();
        if is_alone && self.level() >= level::FEATURE_LEVEL_3 {
            self.end_usage_gap(journal);
            self.ledger
                .gaps
                .restores
                .push((journal.proposed_at.ms(), None));
            journal.save(&LostUsageRow(Extensible(self.ledger.gaps.clone())));
        }
    }

    /// Notes that a restored site runs again.
    pub(crate) fn end_usage_gap(&mut self, journal: &mut ApplyJournal) {
        let gaps = &mut self.ledger.gaps;
        if let Some((from_ms, until_ms @ None)) = gaps.restores.last_mut() {
            *until_ms = Some(journal.proposed_at.ms().max(*from_ms));
            journal.save(&LostUsageRow(Extensible(gaps.clone())));
        }
    }
}

impl WireMessage for LostUsageRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 54;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for LostUsageRow {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        [0_u8; 0]
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        if state.ledger.gaps != LostUsagePeriods::default() {
            visit(&Self(Extensible(state.ledger.gaps.clone())));
        }
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.ledger.gaps = self.0.0;
        Ok(())
    }
}
