//! What each project and tenant has used in a month, for its budget.
//!
//! A month's tallies can be in memory, in the archive or in both, and the newer copy counts. Adding them up reads the
//! disk, so a month is summed when it is first asked for, and then follows each change. The sums are never stored, and
//! are the same whenever they are computed.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Mutex, MutexGuard};

use super::{DailyUsageTally, UsageCounts, VersionedUsage};
use crate::ReplicatedState;
use crate::base::names::{CalendarDay, CalendarMonth, QuotaAccountId, SiteLife};

/// The months that were asked for.
#[derive(Debug, Default)]
pub(super) struct MonthTotalCache(Mutex<BTreeMap<CalendarMonth, MonthTotals>>);

#[derive(Debug, Default)]
struct MonthTotals(HashMap<QuotaAccountId, BTreeMap<SiteLife, UsageCounts>>);

impl ReplicatedState {
    /// What a project or a tenant has used in a month, in each life of the sites that has used it.
    pub(crate) fn month_spending_by_life(
        &self,
        account: &QuotaAccountId,
        month: CalendarMonth,
    ) -> BTreeMap<SiteLife, UsageCounts> {
        let mut months = self.ledger.month_totals.lock();
        let totals = months.entry(month).or_insert_with(|| self.sum_month(month));
        totals.0.get(account).cloned().unwrap_or_default()
    }

    /// Counts a copy of a tally that is about to be stored, in memory or in its sheet.
    pub(super) fn update_month_totals(&self, tally: &DailyUsageTally) {
        if let Some(totals) = self.ledger.month_totals.lock().get_mut(&tally.day.month()) {
            let archived = self.archived_tally(tally).map(|old| old.versioned());
            totals.count_if_newer(tally, self.resident_usage(tally).max(archived));
        }
    }

    fn sum_month(&self, month: CalendarMonth) -> MonthTotals {
        let mut totals = MonthTotals::default();
        for tally in self.tallies(CalendarDay(month.0 * 100)..=month.last_day_number()) {
            totals.count_if_newer(tally, None);
        }
        for sheet in self.usage_sheets(month, None) {
            for tally in sheet.tallies() {
                totals.count_if_newer(&tally, self.resident_usage(&tally));
            }
        }
        totals
    }

    fn resident_usage(&self, tally: &DailyUsageTally) -> Option<VersionedUsage> {
        let resident = self.ledger.get(tally.day, &tally.tally_key());
        resident.map(DailyUsageTally::versioned)
    }
}

impl MonthTotalCache {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<CalendarMonth, MonthTotals>> {
        self.0.lock().expect("no panic while the totals are held")
    }
}

impl MonthTotals {
    /// Counts a tally in place of the copy that is `counted` so far, unless that is newer.
    fn count_if_newer(&mut self, tally: &DailyUsageTally, counted: Option<VersionedUsage>) {
        if counted >= Some(tally.versioned()) {
            return;
        }
        let (_, old) = counted.unwrap_or_default();
        for account in QuotaAccountId::project_and_tenant(&tally.project, &tally.tenant) {
            let by_life = self.0.entry(account).or_default();
            by_life
                .entry(tally.life)
                .or_default()
                .replace(old, tally.spent);
        }
    }
}
