//! How much was used: one tally for each day, key and model.
//!
//! A turn reserves the most tokens that it can use when it opens, and returns the rest when it
//! closes. If its controller dies, the reservation stays until the agents have told how far it got
//! (`release`). Totals of keys and projects are derived from the tallies and never stored.
//!
//! Recent tallies are in memory. Older ones are in the [`archive`], and [`gaps`] knows what neither has.

pub mod archive;
pub mod gaps;

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;

use izar_common::id::{DeploymentId, KeyId, ProjectId, TenantId, TurnId};
use izar_common::wire::{Wire, level};
use serde::{Deserialize, Serialize};

use super::{Opening, Outcome, Remembered};
use crate::State;
use crate::base::journal::Step;
pub use crate::base::names::{Account, Day, Line};
use crate::base::names::{Life, Name};
use crate::base::rows::{self, Replicated};

/// Tallies in memory, about 100 MB: a year of 500 busy keys. Older ones are archived.
const TALLIES: usize = 200_000;
/// Days that always stay in memory. Across all time zones, three dates can be current at once, and
/// turns of the day before may still run.
const CURRENT_DAYS: usize = 4;

/// What one or more turns have used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Spent {
    pub calls: u64,
    pub prompt_tokens: u64,
    pub completion_tokens: u64,
    /// What running turns may still use, and what lost ones may have used.
    pub reserved_tokens: u64,
}

/// A key's usage of a model on one day, at one site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    pub day: Day,
    pub tenant: TenantId,
    pub project: ProjectId,
    pub key: KeyId,
    pub model: DeploymentId,
    /// The life of the site that writes it.
    pub life: Life,
    /// Counts its changes. The higher one wins a merge.
    pub version: u64,
    pub spent: Spent,
}

/// The part of a turn's usage that its provider has not reported. Only the audit trail has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Estimate {
    pub turn: TurnId,
    pub project: ProjectId,
    pub key: KeyId,
    pub model: DeploymentId,
    /// The day that the turn is charged to.
    pub day: Day,
    pub tokens: u32,
}

/// What a turn has added to its tally.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Bill {
    pub spent: Spent,
    pub life: Life,
    /// An earlier attempt never reported how far it got.
    unreported: bool,
}

/// The tallies in memory, by day.
#[derive(Debug)]
pub(crate) struct Ledger {
    pages: BTreeMap<Day, Page>,
    /// [`TALLIES`], except in tests.
    pub capacity: usize,
    pub gaps: gaps::Gaps,
}

#[derive(Debug, Default)]
struct Page {
    tallies: BTreeMap<Line, Tally>,
    totals: BTreeMap<Life, HashMap<Account, Spent>>,
}

impl Tally {
    pub fn line(&self) -> Line {
        (self.key.clone(), self.model.clone(), self.life)
    }
}

impl Spent {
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

impl Bill {
    /// The bill to continue with in `life`. What another life has paid does not count.
    pub fn under(self, life: Life) -> Self {
        if self.life == life {
            self
        } else {
            Self {
                life,
                ..Self::default()
            }
        }
    }

    /// The bill of a turn that opens or resumes, and can use `most` tokens in all.
    pub fn running(mut self, most: u64) -> Self {
        self.unreported = self.spent.reserved_tokens > 0;
        self.spent.calls = 1;
        self.spent.reserved_tokens = most.saturating_sub(self.spent.used_tokens());
        self
    }

    /// The bill of a turn that ends. Each attempt counts from the start of the answer, so the one
    /// that got furthest decides.
    pub fn ended(mut self, outcome: &Outcome) -> Self {
        let (usage, is_known) = match outcome {
            Outcome::Finished { usage, .. } => (usage, true),
            Outcome::Cancelled { usage, .. } | Outcome::Failed { usage, .. } => {
                (usage, !self.unreported)
            }
            Outcome::Abandoned => return self,
        };
        let (most, spent) = (self.spent.tokens(), &mut self.spent);
        spent.prompt_tokens = spent.prompt_tokens.max(usage.prompt_tokens.into());
        spent.completion_tokens = spent.completion_tokens.max(usage.completion_tokens.into());
        spent.reserved_tokens = if is_known {
            0
        } else {
            most.saturating_sub(spent.used_tokens())
        };
        self
    }
}

impl Ledger {
    pub fn days(&self) -> impl Iterator<Item = Day> {
        self.pages.keys().copied()
    }

    pub fn get(&self, day: Day, line: &Line) -> Option<&Tally> {
        self.pages.get(&day)?.tallies.get(line)
    }

    /// What an account has used on a day in one life of a site.
    pub fn spent_by(&self, life: Life, account: &Account, day: Day) -> Spent {
        let totals = self.pages.get(&day).and_then(|page| page.totals.get(&life));
        totals
            .and_then(|totals| totals.get(account).copied())
            .unwrap_or_default()
    }

    fn count(&self) -> usize {
        self.pages.values().map(|page| page.tallies.len()).sum()
    }

    /// Adds `part` to its tally and to the totals, in place of `old`.
    fn replace(&mut self, old: Spent, part: Tally) -> &mut Tally {
        let (page, new) = (self.pages.entry(part.day).or_default(), part.spent);
        let totals = page.totals.entry(part.life).or_default();
        for account in Account::both(&part.key, &part.project, &part.tenant) {
            totals.entry(account).or_default().replace(old, new);
        }
        page.tallies
            .entry(part.line())
            .and_modify(|tally| tally.spent.replace(old, new))
            .or_insert(part)
    }

    /// Removes the oldest tally, unless its day may be current or is `in_use`.
    fn take_oldest(&mut self, in_use: Day) -> Option<Tally> {
        let old_days = self.pages.len().saturating_sub(CURRENT_DAYS);
        let mut old = self.pages.iter_mut().take(old_days);
        let (_, page) = old.find(|(day, _)| **day != in_use)?;
        let (_, tally) = page.tallies.pop_first()?;

        let totals = page.totals.entry(tally.life).or_default();
        for account in Account::both(&tally.key, &tally.project, &tally.tenant) {
            let total = totals.entry(account).or_default();
            total.replace(tally.spent, Spent::default());
        }
        if page.tallies.is_empty() {
            self.pages.remove(&tally.day);
        }
        Some(tally)
    }

    /// Drops the oldest days until `limit` tallies are left. Returns the last day that it dropped.
    fn drop_days(&mut self, step: &mut Step, limit: usize) -> Option<Day> {
        let mut count = self.count();
        let mut dropped = None;
        while count > limit
            && self.pages.len() > CURRENT_DAYS
            && let Some((day, oldest)) = self.pages.pop_first()
        {
            count -= oldest.tallies.len();
            dropped = Some(day);
            for tally in oldest.tallies.values() {
                step.delete(tally);
                step.unsend(tally);
            }
        }
        dropped
    }
}

impl Default for Ledger {
    fn default() -> Self {
        Self {
            pages: BTreeMap::new(),
            capacity: TALLIES,
            gaps: gaps::Gaps::default(),
        }
    }
}

impl State {
    /// Takes a tally from the other site, if it is newer.
    pub(crate) fn merge_tally(&mut self, step: &mut Step, theirs: &Tally) {
        self.prepare_tally(step, theirs);
        let ours = self.ledger.get(theirs.day, &theirs.line());
        let ours = ours.map(|ours| (ours.version, ours.spent));
        if ours < Some((theirs.version, theirs.spent)) {
            let tally = self
                .ledger
                .replace(ours.unwrap_or_default().1, theirs.clone());
            tally.version = theirs.version;
            step.save(tally);
        }
    }

    /// Replaces a turn's bill with what `change` makes of it.
    pub(super) fn change_bill(
        &mut self,
        step: &mut Step,
        id: TurnId,
        change: impl FnOnce(Bill, &Opening) -> Bill,
    ) {
        let Some(Remembered { turn, bill, .. }) = self.turns.by_id.get_mut(&id) else {
            return;
        };
        let opening = &turn.opening;
        let new = change(*bill, opening);
        let old = std::mem::replace(bill, new);
        if old.spent == new.spent {
            return;
        }
        let part = Tally {
            day: opening.terms.day,
            tenant: opening.tenant.clone(),
            project: opening.project.clone(),
            key: opening.key.clone(),
            model: opening.deployment.clone(),
            life: new.life,
            version: 0,
            spent: new.spent,
        };
        self.prepare_tally(step, &part);
        let tally = self.ledger.replace(old.spent, part);
        tally.version += 1;
        step.save(tally);
        step.send(&*tally);
    }

    /// Makes room in memory for a tally that is about to change, and brings it back if it was archived.
    fn prepare_tally(&mut self, step: &mut Step, tally: &Tally) {
        if self.ledger.get(tally.day, &tally.line()).is_some() {
            return;
        }
        let capacity = self.ledger.capacity;
        if self.usable_level() >= level::THIRD {
            self.archive_oldest(step, tally.day);
        } else if !self.ledger.pages.contains_key(&tally.day) {
            if self.level() < level::THIRD {
                self.ledger.drop_days(step, capacity);
            } else if let Some(day) = self.ledger.drop_days(step, 2 * capacity) {
                // The other site cannot read sheets yet, and has had its time to upgrade.
                self.note_dropped_through(step, day);
            }
        }
        if let Some(archived) = self.archived_tally(tally) {
            step.save(self.ledger.replace(Spent::default(), archived));
        }
    }

    /// What a key or a project has used on a day, at both sites.
    pub fn spent(&self, account: &Account, day: Day) -> Spent {
        let page = self.ledger.pages.get(&day);
        let lives = page.into_iter().flat_map(|page| page.totals.values());
        lives
            .filter_map(|totals| totals.get(account).copied())
            .fold(Spent::default(), Spent::plus)
    }

    /// The tallies of some days that are in memory, by day, key and model.
    pub fn tallies(&self, days: RangeInclusive<Day>) -> impl Iterator<Item = &Tally> {
        let pages = self
            .ledger
            .pages
            .iter()
            .filter(move |(day, _)| days.contains(day));
        pages.flat_map(|(_, page)| page.tallies.values())
    }
}

impl Wire for Tally {
    const TYPE: u16 = rows::FIRST_TYPE + 16;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Tally {
    const IS_CONFIG: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        let (key, model) = (self.key.as_str().as_bytes(), self.model.as_str().as_bytes());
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

    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        state.tallies(Day(0)..=Day(u32::MAX)).for_each(visit);
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.ledger.replace(Spent::default(), self);
        Ok(())
    }
}

impl From<&Tally> for Name {
    fn from(tally: &Tally) -> Self {
        Self::Tally(tally.day, tally.line())
    }
}
