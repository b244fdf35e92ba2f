//! Counts the records of the trail, within the history's limits. Pure.
//!
//! Everything about a request is counted at the time of its arrival. A turn that is resumed after it was closed
//! counts with its first end.

use std::collections::{BTreeMap, VecDeque};

use izar_admin_types::history::ServingChange;
use izar_common::id::TurnId;
use izar_state::audit::refusals::Refusals;
use izar_state::audit::{Event, Frame, Heading};
use izar_state::turns::OPEN_LIMIT;
use serde::{Deserialize, Serialize};

use crate::distribution::bucket;
use crate::fields::{Closed, Opened};
use crate::hour::{Draft, HOUR_MS, Measure};
use crate::packed::Packed;
use crate::{WEEK_MS, changes};

/// The hours that are kept: a week, and some for records from a wrong clock.
const HOUR_LIMIT: usize = (WEEK_MS / HOUR_MS) as usize + 4;
/// What they may take together. Beyond that, the largest ones are folded.
const BYTES_LIMIT: usize = 36 << 20;
/// New counters that are collected before they are packed, which rewrites their hours.
const DRAFT_LIMIT: usize = 50_000;
/// The changes that are kept. Automatic ones are dropped first.
pub const CHANGE_LIMIT: usize = 1_000;
/// The latest counts of refusals whose ids are kept: minutes of them, while a repeat follows in seconds.
const ID_LIMIT: usize = 1_000;

/// What has been counted.
#[derive(Default)]
pub struct Book {
    /// By the hours since 1970. They lack the `drafts` until [`Book::settle`].
    pub hours: BTreeMap<u64, Packed>,
    drafts: BTreeMap<u64, Draft>,
    pub notes: Notes,
}

/// What a book holds besides its hours.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Notes {
    /// Oldest first.
    pub changes: VecDeque<ServingChange>,
    /// The model of each open turn, which the record of its end lacks.
    open: BTreeMap<TurnId, Box<str>>,
    refusal_ids: VecDeque<u64>,
}

impl Book {
    /// Counts the traffic of `site`. Changes count from both sites, because they share their deployments.
    pub fn add(&mut self, site: &str, frame: &Frame<'_>) -> Option<()> {
        let json = frame.payload();
        let heading = Heading::of(json)?;
        match heading.event {
            "administered" => self.change(changes::of(frame.record().ok()?)?),
            _ if heading.site != site => {}
            "turn_opened" => self.open(heading.ms, Opened::of(json)?),
            "turn_closed" => self.close(Closed::of(json)?),
            "scaled" => self.change(changes::of(frame.record().ok()?)?),
            "refusals_counted" => {
                if let Event::RefusalsCounted(refusals) = frame.record().ok()?.what {
                    self.refuse(refusals);
                }
            }
            _ => {}
        }
        Some(())
    }

    pub fn settle_if_due(&mut self, now_ms: u64) {
        let counters: usize = self.drafts.values().map(Draft::counters).sum();
        if counters > DRAFT_LIMIT || self.drafts.len() > HOUR_LIMIT {
            self.settle(now_ms);
        }
    }

    /// Packs the new counts, and applies the limits.
    pub fn settle(&mut self, now_ms: u64) {
        for (number, mut draft) in std::mem::take(&mut self.drafts) {
            if let Some(earlier) = self.hours.remove(&number) {
                draft.include(&earlier.unpack());
            }
            self.hours.insert(number, Packed::of(&draft.finish()));
        }
        // An hour goes only to make room for another, so a clock that jumps cannot empty the history.
        let mut numbers: Vec<u64> = self.hours.keys().copied().collect();
        numbers.sort_by_key(|number| number.abs_diff(now_ms / HOUR_MS));
        for number in numbers.iter().skip(HOUR_LIMIT) {
            self.hours.remove(number);
        }
        self.shrink_to(BYTES_LIMIT);
    }

    pub fn shrink_to(&mut self, bytes: usize) {
        while self.bytes() > bytes
            && let Some(largest) = self.hours.values_mut().max_by_key(|it| it.frame().len())
        {
            let mut hour = largest.unpack();
            if !hour.fold() {
                return;
            }
            *largest = Packed::of(&hour);
        }
    }

    pub fn bytes(&self) -> usize {
        self.hours.values().map(|hour| hour.frame().len()).sum()
    }

    fn open(&mut self, opened_ms: u64, opened: Opened<'_>) {
        let open = &mut self.notes.open;
        open.insert(opened.turn, opened.model.into());
        if open.len() > OPEN_LIMIT {
            open.pop_first();
        }

        let ms = opened.turn.ms();
        let mut add = self.draft(ms).at(ms, opened.model, opened.project);
        add(Measure::Requests, 1);
        if !opened.is_provisional {
            add(Measure::WaitMs(bucket(opened_ms.saturating_sub(ms))), 1);
        }
    }

    fn close(&mut self, closed: Closed<'_>) {
        let Some(model) = self.notes.open.remove(&closed.turn) else {
            return;
        };
        let ms = closed.turn.ms();
        let mut add = self.draft(ms).at(ms, &model, closed.project);
        add(Measure::Failed, u64::from(closed.status >= 500));
        add(Measure::Tokens, closed.tokens);
        if let Some(first_ms) = closed.first_token_ms {
            add(Measure::FirstTokenMs(bucket(first_ms)), 1);
            if closed.status == 200 && closed.tokens > 1 && closed.total_ms > first_ms {
                let speed = (closed.tokens - 1) * 100_000 / (closed.total_ms - first_ms);
                add(Measure::TokensIn100S(bucket(speed)), 1);
            }
        }
    }

    fn refuse(&mut self, refusals: Refusals) {
        let ids = &mut self.notes.refusal_ids;
        if ids.contains(&refusals.id) {
            return;
        }
        ids.push_front(refusals.id);
        ids.truncate(ID_LIMIT);

        for counted in refusals.counts {
            let kind = counted.of;
            let model = kind.model.as_ref().map_or("", |id| id.as_str());
            let project = kind.project.as_ref().map_or("", |id| id.as_str());
            let draft = self.draft(kind.minute_ms);
            let code = draft.name(&kind.code);
            let mut add = draft.at(kind.minute_ms, model, project);
            add(Measure::Refused(code), counted.count);
            if !kind.has_turn {
                add(Measure::Requests, counted.count);
            }
        }
    }

    fn change(&mut self, change: ServingChange) {
        let changes = &mut self.notes.changes;
        if changes.len() == CHANGE_LIMIT {
            let goes_first =
                |old: &ServingChange| old.actor.is_none() || old.at_ms + WEEK_MS < change.at_ms;
            let place = changes.iter().position(goes_first);
            changes.remove(place.unwrap_or(0));
        }
        changes.push_back(change);
    }

    fn draft(&mut self, ms: u64) -> &mut Draft {
        self.drafts.entry(ms / HOUR_MS).or_default()
    }
}
