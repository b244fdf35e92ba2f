//! How many prompt tokens of each tally came from a cache. A tally can gain no field, so they have sheets of their own,
//! on disk.
//!
//! A day enters its sheet together with the first prompt tokens of its tally, from feature level 6 on. So a count is
//! complete or absent, and an absent one is unknown. A turn counts what its latest end reports, as its client was told.

use std::collections::BTreeMap;

use izar_common::id::{ProjectId, TurnId};
use izar_common::wire::{Extensible, WireMessage, level};
use izar_tables::EncodedTableKey;
use serde::{Deserialize, Serialize};

use super::DailyUsageTally;
use super::archive::sheet_prefix;
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::{CalendarDay, CalendarMonth, CrossSiteRowId, MonthlyUsageId};
use crate::base::rows::{self, ReplicatedRow};
use crate::turns::{TurnOutcome, TurnRow};

/// The cached tokens of one key, model and life in one month.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachedTokenSheet {
    pub name: MonthlyUsageId,
    /// Whether a provider has counted them. Its cache serves all tenants, so only operators may see them.
    pub is_hosted: bool,
    /// Each day's version and tokens. The higher version wins a merge.
    pub days: BTreeMap<CalendarDay, (u64, u64)>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct CachedTokenRow(pub Extensible<CachedTokenSheet>);

impl ReplicatedState {
    /// A month's sheets of one project, or of all.
    pub(crate) fn cached_token_sheets(
        &self,
        month: CalendarMonth,
        project: Option<&ProjectId>,
    ) -> impl Iterator<Item = CachedTokenSheet> {
        let range = sheet_prefix::<CachedTokenRow>(month, project).prefix_range();
        self.bulk.rows(range).map(|row: CachedTokenRow| row.0.0)
    }

    pub(crate) fn cached_token_sheet(&self, name: &MonthlyUsageId) -> Option<CachedTokenSheet> {
        let row: CachedTokenRow = self.bulk.get(&name.key::<CachedTokenRow>())?;
        Some(row.0.0)
    }

    pub(crate) fn cached_token_row_names(&self) -> impl Iterator<Item = CrossSiteRowId> {
        let range = EncodedTableKey::row::<CachedTokenRow>().prefix_range();
        let all = self.bulk.rows(range);
        all.map(|row: CachedTokenRow| CrossSiteRowId::CachedTokens(row.0.0.name))
    }

    /// Replaces the cached tokens of a turn's recorded end with `tokens`. Its bill has just grown by
    /// `new_prompt_tokens`.
    pub(in crate::turns) fn count_cached_tokens(
        &mut self,
        journal: &mut ApplyJournal,
        id: TurnId,
        tokens: u64,
        new_prompt_tokens: u64,
    ) {
        let Some(TurnRow { turn, bill, .. }) = self.turns.get(&id) else {
            return;
        };
        let counted = turn
            .closed
            .as_ref()
            .map_or(0, |(_, end)| end.cached_tokens());
        let part = DailyUsageTally::of_bill(&turn.opening, *bill);
        let tally = self.ledger.get(part.day, &part.tally_key());
        let is_first = new_prompt_tokens > 0
            && tally.is_some_and(|tally| tally.spent.prompt_tokens == new_prompt_tokens);
        if self.level() < level::FEATURE_LEVEL_6 || (tokens == counted && !is_first) {
            return;
        }

        let name = MonthlyUsageId::from(&part);
        let mut sheet = self.cached_token_sheet(&name).unwrap_or(CachedTokenSheet {
            name,
            is_hosted: false,
            days: BTreeMap::new(),
        });
        if is_first {
            sheet.days.entry(part.day).or_default();
        }
        let Some((version, sum)) = sheet.days.get_mut(&part.day) else {
            return;
        };
        *version += 1;
        *sum = sum.saturating_sub(counted) + tokens;
        sheet.is_hosted |= turn.opening.provider().is_some();
        journal.queue_for_partner(CrossSiteRowId::CachedTokens(sheet.name.clone()));
        self.bulk.save(journal, &CachedTokenRow(Extensible(sheet)));
    }

    /// Merges a sheet from the other site, and sends back what that site lacks.
    pub(crate) fn merge_cached_tokens(
        &mut self,
        journal: &mut ApplyJournal,
        theirs: &CachedTokenSheet,
    ) {
        let mut merged = theirs.clone();
        if let Some(ours) = self.cached_token_sheet(&theirs.name) {
            merged.is_hosted |= ours.is_hosted;
            for (day, count) in ours.days {
                let newest = merged.days.entry(day).or_default();
                *newest = count.max(*newest);
            }
        }
        if merged != *theirs {
            journal.queue_for_partner(CrossSiteRowId::CachedTokens(theirs.name.clone()));
        }
        self.bulk.save(journal, &CachedTokenRow(Extensible(merged)));
    }
}

impl TurnOutcome {
    /// The prompt tokens that came from a cache.
    pub(in crate::turns) fn cached_tokens(&self) -> u64 {
        match self {
            Self::Finished { usage, .. }
            | Self::Cancelled { usage, .. }
            | Self::Failed { usage, .. } => usage.cached_tokens.min(usage.prompt_tokens).into(),
            Self::Abandoned => 0,
        }
    }
}

impl WireMessage for CachedTokenRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 65;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for CachedTokenRow {
    const IS_CONFIG_ROW: bool = false;
    const IS_BULK_ROW: bool = true;

    fn id(&self) -> impl AsRef<[u8]> {
        self.0.name.key::<Self>().0.split_off(1)
    }

    fn load(self, _: &mut ReplicatedState) -> Result<(), rows::Error> {
        Ok(())
    }
}
