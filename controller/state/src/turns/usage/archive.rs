//! Tallies that have left memory: one row on disk, a sheet, for each month, key, model and life.
//!
//! A sheet keeps each day with its version, because a sum would count a day twice when it arrives again: from the other
//! site, after a restore, or from a late turn. Wherever two copies of a day meet, the higher version wins. So the sites
//! need not agree on when they archive, and no clock is needed. Sheets are never deleted.

use std::collections::BTreeMap;

use izar_common::blob;
use izar_common::id::ProjectId;
use izar_common::wire::{self, WireMessage};
use izar_tables::EncodedTableKey;
use izar_tables::sums::{AntiEntropyBucket, CrossSiteRowCategory};
use serde::{Deserialize, Serialize};

use super::{DailyUsageTally, VersionedUsage};
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::{CalendarDay, CalendarMonth, CrossSiteRowId, MonthlyUsageId};
use crate::base::rows::{self, ReplicatedRow};

/// Tallies that are archived for each new one. So an excess shrinks, but no log entry moves a whole day.
const USAGE_TALLIES_ARCHIVED_PER_INSERT: usize = 2;

/// The tallies of one key, model and life in one month. Like [`DailyUsageTally`], it can never gain a field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MonthlyUsageSheet {
    pub name: MonthlyUsageId,
    pub days: BTreeMap<CalendarDay, VersionedUsage>,
}

impl MonthlyUsageSheet {
    /// Copies the days that are new, or newer, from another sheet of the same name.
    pub(crate) fn merge(&mut self, other: &Self) {
        for (day, theirs) in &other.days {
            let ours = self.days.entry(*day).or_default();
            *ours = (*ours).max(*theirs);
        }
    }

    pub(super) fn tallies(&self) -> impl Iterator<Item = DailyUsageTally> {
        let (key, model, life) = &self.name.line;
        self.days
            .iter()
            .map(|(day, (version, spent))| DailyUsageTally {
                day: *day,
                tenant: self.name.tenant.clone(),
                project: self.name.project.clone(),
                key: key.clone(),
                model: model.clone(),
                life: *life,
                version: *version,
                spent: *spent,
            })
    }

    fn digest_term(&self) -> (AntiEntropyBucket, u64) {
        let hash = blob::hash(&wire::to_bytes(self));
        (self.name.bucket(), hash.short())
    }
}

impl MonthlyUsageId {
    /// Sheets share their feed, and the resync that repairs them, with conversations.
    pub(crate) fn bucket(&self) -> AntiEntropyBucket {
        CrossSiteRowCategory::Contexts.bucket_by_name(self)
    }

    /// The key of the row of kind `R` with this name.
    pub(super) fn key<R: WireMessage>(&self) -> EncodedTableKey {
        let (key, model, life) = &self.line;
        sheet_prefix::<R>(self.month, Some(&self.project))
            .name(self.tenant.as_str())
            .name(key.as_str())
            .name(model.as_str())
            .number(life.0)
    }
}

impl ReplicatedState {
    /// The months that have sheets, oldest first.
    pub(crate) fn archived_months(&self) -> impl Iterator<Item = CalendarMonth> {
        let first_from = |month| {
            let range = EncodedTableKey::row::<MonthlyUsageSheet>()
                .prefix_range()
                .from(sheet_prefix::<MonthlyUsageSheet>(month, None));
            let first: Option<MonthlyUsageSheet> = self.bulk.rows(range).next();
            first.map(|sheet| sheet.name.month)
        };
        std::iter::successors(first_from(CalendarMonth(0)), move |last| {
            first_from(CalendarMonth(last.0 + 1))
        })
    }

    /// A month's sheets of one project, or of all.
    pub(crate) fn usage_sheets(
        &self,
        month: CalendarMonth,
        project: Option<&ProjectId>,
    ) -> impl Iterator<Item = MonthlyUsageSheet> {
        self.bulk
            .rows(sheet_prefix::<MonthlyUsageSheet>(month, project).prefix_range())
    }

    pub(crate) fn usage_sheet(&self, name: &MonthlyUsageId) -> Option<MonthlyUsageSheet> {
        self.bulk.get(&name.key::<MonthlyUsageSheet>())
    }

    /// Merges a sheet from the other site, and sends back what that site lacks.
    pub(crate) fn merge_sheet(&mut self, journal: &mut ApplyJournal, theirs: &MonthlyUsageSheet) {
        for tally in theirs.tallies() {
            self.update_month_totals(&tally);
        }
        if self.store_sheet(journal, theirs.clone()) != *theirs {
            journal.queue_for_partner(theirs);
        }
    }

    /// Moves a few tallies to their sheets if memory is full, but none of `day_in_use`.
    pub(super) fn archive_oldest_tallies(
        &mut self,
        journal: &mut ApplyJournal,
        day_in_use: CalendarDay,
    ) {
        let capacity = if cfg!(feature = "small-ledger") {
            8
        } else {
            self.ledger.capacity
        };
        for _ in 0..USAGE_TALLIES_ARCHIVED_PER_INSERT {
            if self.ledger.tally_count() >= capacity
                && let Some(tally) = self.ledger.pop_oldest(day_in_use)
            {
                journal.delete(&tally);
                journal.unqueue_for_partner(&tally);
                let sheet = self.store_sheet(journal, MonthlyUsageSheet::from(&tally));
                journal.queue_for_partner(&sheet);
            }
        }
    }

    /// The archived tally with the same day, key, model and life.
    pub(super) fn archived_tally(&self, tally: &DailyUsageTally) -> Option<DailyUsageTally> {
        let sheet = self.usage_sheet(&MonthlyUsageId::from(tally))?;
        let (version, spent) = *sheet.days.get(&tally.day)?;
        Some(DailyUsageTally {
            version,
            spent,
            ..tally.clone()
        })
    }

    /// Merges a sheet into the stored one, and returns the result.
    fn store_sheet(
        &mut self,
        journal: &mut ApplyJournal,
        mut sheet: MonthlyUsageSheet,
    ) -> MonthlyUsageSheet {
        if let Some(old) = self.usage_sheet(&sheet.name) {
            sheet.merge(&old);
            if sheet == old {
                return sheet;
            }
            self.bulk.toggle_digest_hash(old.digest_term());
        }
        self.bulk.toggle_digest_hash(sheet.digest_term());
        self.bulk.save(journal, &sheet);
        sheet
    }
}

pub(super) fn sheet_prefix<R: WireMessage>(
    month: CalendarMonth,
    project: Option<&ProjectId>,
) -> EncodedTableKey {
    let key = EncodedTableKey::row::<R>().bytes(&month.0.to_be_bytes());
    match project {
        Some(project) => key.name(project.as_str()),
        None => key,
    }
}

impl From<&DailyUsageTally> for MonthlyUsageId {
    fn from(tally: &DailyUsageTally) -> Self {
        Self {
            month: tally.day.month(),
            project: tally.project.clone(),
            tenant: tally.tenant.clone(),
            line: tally.tally_key(),
        }
    }
}

impl From<&DailyUsageTally> for MonthlyUsageSheet {
    fn from(tally: &DailyUsageTally) -> Self {
        Self {
            name: tally.into(),
            days: [(tally.day, tally.versioned())].into(),
        }
    }
}

impl From<&MonthlyUsageSheet> for CrossSiteRowId {
    fn from(sheet: &MonthlyUsageSheet) -> Self {
        Self::Sheet(sheet.name.clone())
    }
}

impl WireMessage for MonthlyUsageSheet {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 53;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for MonthlyUsageSheet {
    const IS_CONFIG_ROW: bool = false;
    const IS_BULK_ROW: bool = true;

    fn id(&self) -> impl AsRef<[u8]> {
        self.name.key::<Self>().0.split_off(1)
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.bulk.toggle_digest_hash(self.digest_term());
        Ok(())
    }
}
