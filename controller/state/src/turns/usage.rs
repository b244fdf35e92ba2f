//! How much was used: one tally for each day, key and model.
//!
//! When a turn opens, it reserves the most tokens that it can use, and it returns the rest when it closes. If its
//! controller dies, the reservation stays until the agents have reported how far it got (`release`). Totals of keys and
//! projects are derived from the tallies and never stored.
//!
//! Recent tallies are in memory. Older ones are in the [`archive`], and [`gaps`] knows what neither has. `months` adds
//! up both for budgets, and [`cached`] counts the prompt tokens that came from a cache.

pub mod archive;
pub mod cached;
pub mod gaps;
mod months;

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;

use izar_common::id::{ApiKeyId, DeploymentId, ProjectId, TenantId, TurnId};
use izar_common::wire::{WireMessage, level};
use serde::{Deserialize, Serialize};

use super::{TurnOpening, TurnOutcome, TurnRow};
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
pub use crate::base::names::{CalendarDay, MonthlyUsageId, QuotaAccountId, UsageTallyId};
use crate::base::names::{CrossSiteRowId, SiteLife};
use crate::base::rows::{self, ReplicatedRow};

/// Tallies in memory, about 100 MB: a year of 500 busy keys. Older ones are archived.
const MAX_USAGE_TALLIES_IN_MEMORY: usize = 200_000;
/// Days that always stay in memory. Across all time zones, three dates can be current at once, and
/// turns of the day before may still run.
const MIN_USAGE_DAYS_IN_MEMORY: usize = 4;

/// What one or more turns have used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UsageCounts {
    pub calls: u64,
    pub prompt_tokens: u64,
    pub completion_tokens: u64,
    /// What running turns may still use, and what lost ones may have used.
    pub reserved_tokens: u64,
}

/// A key's usage of a model on one day, at one site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DailyUsageTally {
    pub day: CalendarDay,
    pub tenant: TenantId,
    pub project: ProjectId,
    pub key: ApiKeyId,
    pub model: DeploymentId,
    /// The life of the site that writes it.
    pub life: SiteLife,
    /// Counts its changes. The higher one wins a merge.
    pub version: u64,
    pub spent: UsageCounts,
}

/// The version and the content of a tally.
pub type VersionedUsage = (u64, UsageCounts);

/// The part of a turn's usage that its provider has not reported. Only the audit trail has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnreportedProviderUsage {
    pub turn: TurnId,
    pub project: ProjectId,
    pub key: ApiKeyId,
    pub model: DeploymentId,
    /// The day that the turn is charged to.
    pub day: CalendarDay,
    pub tokens: u32,
}

/// What a turn has added to its tally.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TurnBill {
    pub spent: UsageCounts,
    pub life: SiteLife,
    /// An earlier attempt never reported how far it got.
    unreported: bool,
}

/// The tallies in memory, by day.
#[derive(Debug)]
pub(crate) struct UsageLedger {
    by_day: BTreeMap<CalendarDay, UsageLedgerDay>,
    /// [`MAX_USAGE_TALLIES_IN_MEMORY`], except in tests.
    pub capacity: usize,
    pub gaps: gaps::LostUsagePeriods,
    month_totals: months::MonthTotalCache,
}

/// The tallies of one day, and their totals by life and account.
#[derive(Debug, Default)]
struct UsageLedgerDay {
    tallies: BTreeMap<UsageTallyId, DailyUsageTally>,
    totals: BTreeMap<SiteLife, HashMap<QuotaAccountId, UsageCounts>>,
}

impl DailyUsageTally {
    /// A turn's part of its tally.
    fn of_bill(opening: &TurnOpening, bill: TurnBill) -> Self {
        Self {
            day: opening.admission_terms.day,
            tenant: opening.tenant.clone(),
            project: opening.project.clone(),
            key: opening.key.clone(),
            model: opening.deployment.clone(),
            life: bill.life,
            version: 0,
            spent: bill.spent,
        }
    }

    pub fn tally_key(&self) -> UsageTallyId {
        (self.key.clone(), self.model.clone(), self.life)
    }

    /// Of two copies of a tally, the one with the greater value is the newer.
    fn versioned(&self) -> VersionedUsage {
        (self.version, self.spent)
    }
}

impl UsageCounts {
    /// The tokens that are known to be used.
    pub fn used_tokens(&self) -> u64 {
        self.prompt_tokens + self.completion_tokens
    }

    /// The tokens that count against a quota.
    pub fn tokens(&self) -> u64 {
        self.used_tokens() + self.reserved_tokens
    }

    /// The sum of two parts.
    pub fn plus(mut self, other: Self) -> Self {
        self.replace(Self::default(), other);
        self
    }

    /// Replaces one part of a sum. The old part is missing if its day was dropped meanwhile.
    fn replace(&mut self, old: Self, new: Self) {
        let replace = |sum: &mut u64, old, new| *sum = sum.saturating_sub(old) + new;
        replace(&mut self.calls, old.calls, new.calls);
        replace(
            &mut self.prompt_tokens,
            old.prompt_tokens,
            new.prompt_tokens,
        );
        replace(
            &mut self.completion_tokens,
            old.completion_tokens,
            new.completion_tokens,
        );
        replace(
            &mut self.reserved_tokens,
            old.reserved_tokens,
            new.reserved_tokens,
        );
    }
}

impl TurnBill {
    /// The bill to continue with in `life`. What another life has paid does not count.
    pub fn for_life(self, life: SiteLife) -> Self {
        if self.life == life {
            self
        } else {
            Self {
                life,
                ..Self::default()
            }
        }
    }

    /// The bill of a turn that opens or resumes, and can use `max_tokens` in all.
    pub fn with_reservation(mut self, max_tokens: u64) -> Self {
        self.unreported = self.spent.reserved_tokens > 0;
        self.spent.calls = 1;
        self.spent.reserved_tokens = max_tokens.saturating_sub(self.spent.used_tokens());
        self
    }

    /// The bill of a turn that ends. Each attempt counts from the start of the answer, so the one
    /// that got furthest decides.
    pub fn with_outcome(mut self, outcome: &TurnOutcome) -> Self {
        let (usage, is_known) = match outcome {
            TurnOutcome::Finished { usage, .. } => (usage, true),
            TurnOutcome::Cancelled { usage, .. } | TurnOutcome::Failed { usage, .. } => {
                (usage, !self.unreported)
            }
            TurnOutcome::Abandoned => return self,
        };
        let max_tokens = self.spent.tokens();
        let spent = &mut self.spent;
        spent.prompt_tokens = spent.prompt_tokens.max(usage.prompt_tokens.into());
        spent.completion_tokens = spent.completion_tokens.max(usage.completion_tokens.into());
        spent.reserved_tokens = if is_known {
            0
        } else {
            max_tokens.saturating_sub(spent.used_tokens())
        };
        self
    }
}

impl UsageLedger {
    pub fn days(&self) -> impl Iterator<Item = CalendarDay> {
        self.by_day.keys().copied()
    }

    pub fn get(&self, day: CalendarDay, line: &UsageTallyId) -> Option<&DailyUsageTally> {
        self.by_day.get(&day)?.tallies.get(line)
    }

    /// What an account has used on a day in each life of the sites that has used it.
    pub fn spending_by_life(
        &self,
        account: &QuotaAccountId,
        day: CalendarDay,
    ) -> impl Iterator<Item = (SiteLife, UsageCounts)> {
        let lives = self.by_day.get(&day).into_iter();
        lives
            .flat_map(|ledger_day| &ledger_day.totals)
            .filter_map(move |(life, totals)| Some((*life, *totals.get(account)?)))
    }

    /// The accounts that were used on a day, once for each life and in no fixed order.
    pub fn accounts(&self, day: CalendarDay) -> impl Iterator<Item = &QuotaAccountId> {
        let lives = self.by_day.get(&day).into_iter();
        lives
            .flat_map(|ledger_day| ledger_day.totals.values())
            .flat_map(HashMap::keys)
    }

    fn tally_count(&self) -> usize {
        self.by_day
            .values()
            .map(|ledger_day| ledger_day.tallies.len())
            .sum()
    }

    /// Adds `part` to its tally and to the totals, in place of `old`.
    fn replace_usage(&mut self, old: UsageCounts, part: DailyUsageTally) -> &mut DailyUsageTally {
        let ledger_day = self.by_day.entry(part.day).or_default();
        let new = part.spent;
        let totals = ledger_day.totals.entry(part.life).or_default();
        for account in QuotaAccountId::key_and_project(&part.key, &part.project, &part.tenant) {
            totals.entry(account).or_default().replace(old, new);
        }
        ledger_day
            .tallies
            .entry(part.tally_key())
            .and_modify(|tally| tally.spent.replace(old, new))
            .or_insert(part)
    }

    /// Removes the oldest tally, unless its day may be current or is `day_in_use`.
    fn pop_oldest(&mut self, day_in_use: CalendarDay) -> Option<DailyUsageTally> {
        let old_days = self.by_day.len().saturating_sub(MIN_USAGE_DAYS_IN_MEMORY);
        let mut old = self.by_day.iter_mut().take(old_days);
        let (_, ledger_day) = old.find(|(day, _)| **day != day_in_use)?;
        let (_, tally) = ledger_day.tallies.pop_first()?;

        let totals = ledger_day.totals.entry(tally.life).or_default();
        for account in QuotaAccountId::key_and_project(&tally.key, &tally.project, &tally.tenant) {
            let total = totals.entry(account).or_default();
            total.replace(tally.spent, UsageCounts::default());
        }
        if ledger_day.tallies.is_empty() {
            self.by_day.remove(&tally.day);
        }
        Some(tally)
    }

    /// Drops the oldest days until `limit` tallies are left. Returns the last day that it dropped.
    fn drop_days(&mut self, journal: &mut ApplyJournal, limit: usize) -> Option<CalendarDay> {
        let mut count = self.tally_count();
        let mut dropped = None;
        while count > limit
            && self.by_day.len() > MIN_USAGE_DAYS_IN_MEMORY
            && let Some((day, oldest)) = self.by_day.pop_first()
        {
            count -= oldest.tallies.len();
            dropped = Some(day);
            self.month_totals = months::MonthTotalCache::default();
            for tally in oldest.tallies.values() {
                journal.delete(tally);
                journal.unqueue_for_partner(tally);
            }
        }
        dropped
    }
}

impl Default for UsageLedger {
    fn default() -> Self {
        Self {
            by_day: BTreeMap::new(),
            capacity: MAX_USAGE_TALLIES_IN_MEMORY,
            gaps: gaps::LostUsagePeriods::default(),
            month_totals: months::MonthTotalCache::default(),
        }
    }
}

impl ReplicatedState {
    /// Merges a tally from the other site: it replaces ours if it is newer.
    pub(crate) fn merge_tally(&mut self, journal: &mut ApplyJournal, theirs: &DailyUsageTally) {
        self.prepare_tally(journal, theirs);
        let ours = self.ledger.get(theirs.day, &theirs.tally_key());
        let ours = ours.map(DailyUsageTally::versioned);
        if ours < Some(theirs.versioned()) {
            self.update_month_totals(theirs);
            let tally = self
                .ledger
                .replace_usage(ours.unwrap_or_default().1, theirs.clone());
            tally.version = theirs.version;
            journal.save(tally);
        }
    }

    /// Replaces a turn's bill with what `change` makes of it.
    pub(super) fn change_turn_bill(
        &mut self,
        journal: &mut ApplyJournal,
        id: TurnId,
        change: impl FnOnce(TurnBill, &TurnOpening) -> TurnBill,
    ) {
        let Some(TurnRow { turn, bill, .. }) = self.turns.by_id.get_mut(&id) else {
            return;
        };
        let opening = &turn.opening;
        let new = change(*bill, opening);
        let old = std::mem::replace(bill, new);
        if old.spent == new.spent {
            return;
        }
        let part = DailyUsageTally::of_bill(opening, new);
        self.prepare_tally(journal, &part);
        let stored = self.ledger.get(part.day, &part.tally_key());
        let (version, mut spent) = stored.map(DailyUsageTally::versioned).unwrap_or_default();
        spent.replace(old.spent, new.spent);
        self.update_month_totals(&DailyUsageTally {
            version: version + 1,
            spent,
            ..part.clone()
        });
        let tally = self.ledger.replace_usage(old.spent, part);
        tally.version += 1;
        journal.save(tally);
        journal.queue_for_partner(&*tally);
    }

    /// Makes room in memory for a tally that is about to change, and brings it back if it was archived.
    fn prepare_tally(&mut self, journal: &mut ApplyJournal, tally: &DailyUsageTally) {
        if self.ledger.get(tally.day, &tally.tally_key()).is_some() {
            return;
        }
        let capacity = self.ledger.capacity;
        if self.shared_feature_level() >= level::FEATURE_LEVEL_3 {
            self.archive_oldest_tallies(journal, tally.day);
        } else if !self.ledger.by_day.contains_key(&tally.day) {
            if self.level() < level::FEATURE_LEVEL_3 {
                self.ledger.drop_days(journal, capacity);
            } else if let Some(day) = self.ledger.drop_days(journal, 2 * capacity) {
                // The other site cannot read sheets yet, and has had its time to upgrade.
                self.record_dropped_through(journal, day);
            }
        }
        if let Some(archived) = self.archived_tally(tally) {
            journal.save(self.ledger.replace_usage(UsageCounts::default(), archived));
        }
    }

    /// What a key or a project has used on a day, at both sites.
    pub fn account_usage(&self, account: &QuotaAccountId, day: CalendarDay) -> UsageCounts {
        self.ledger
            .spending_by_life(account, day)
            .map(|(_, spent)| spent)
            .fold(UsageCounts::default(), UsageCounts::plus)
    }

    /// The tallies of some days that are in memory, by day, key and model.
    pub fn tallies(
        &self,
        days: RangeInclusive<CalendarDay>,
    ) -> impl Iterator<Item = &DailyUsageTally> {
        let ledger_days = self
            .ledger
            .by_day
            .iter()
            .filter(move |(day, _)| days.contains(day));
        ledger_days.flat_map(|(_, ledger_day)| ledger_day.tallies.values())
    }
}

impl WireMessage for DailyUsageTally {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 16;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for DailyUsageTally {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        let key = self.key.as_str().as_bytes();
        let model = self.model.as_str().as_bytes();
        [
            &self.day.0.to_be_bytes(),
            key,
            &[0],
            model,
            &[0],
            &self.life.0.to_be_bytes(),
        ]
        .concat()
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state
            .tallies(CalendarDay(0)..=CalendarDay(u32::MAX))
            .for_each(visit);
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.ledger.replace_usage(UsageCounts::default(), self);
        Ok(())
    }
}

impl From<&DailyUsageTally> for CrossSiteRowId {
    fn from(tally: &DailyUsageTally) -> Self {
        Self::Tally(tally.day, tally.tally_key())
    }
}
