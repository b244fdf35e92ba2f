//! Answers a query from the book. Pure.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use izar_admin_types::history::{
    ChangeKind, Figures, OTHERS, ServingChange, Share, Step, TrafficReport,
};
use izar_admin_types::overview::Table;

use crate::WEEK_MS;
use crate::book::Book;
use crate::distribution::Distribution;
use crate::hour::{HOUR_MS, Hour, Measure, Name, SLOT_MS, Series};

/// The lengths of a step, in slots: from five minutes to a day.
const STEPS: [u64; 8] = [1, 3, 6, 12, 36, 72, 144, 288];
/// The busiest models and projects that a report lists. Each takes up to 11 KiB while it is made.
const ROW_LIMIT: usize = 100;

/// Which requests a report is about.
#[derive(Debug, Clone)]
pub struct Query {
    pub since_ms: u64,
    /// Excluded.
    pub until_ms: u64,
    pub model: Option<String>,
    pub project: Option<String>,
    /// About how many steps the period may have.
    pub steps: u64,
}

/// The sums of some counters.
#[derive(Default)]
struct Tally {
    requests: u64,
    failed: u64,
    tokens: u64,
    refusals: BTreeMap<String, u64>,
    wait_ms: Distribution,
    first_token_ms: Distribution,
    tokens_in_100_s: Distribution,
}

/// The tallies of the busiest models or projects.
struct Busiest {
    /// By name.
    places: HashMap<String, usize>,
    tallies: Vec<(String, Tally)>,
    total: usize,
}

impl Query {
    /// Widens the period to whole slots, within the last week.
    fn aligned(&self, now_ms: u64) -> Self {
        let since_ms = self.since_ms.clamp(now_ms.saturating_sub(WEEK_MS), now_ms);
        let since_ms = since_ms - since_ms % SLOT_MS;
        let until_ms = self.until_ms.clamp(since_ms, now_ms + 1);
        Self {
            since_ms,
            until_ms: until_ms.next_multiple_of(SLOT_MS),
            ..self.clone()
        }
    }

    fn covers(&self, ms: u64) -> bool {
        (self.since_ms..self.until_ms).contains(&ms)
    }
}

impl Book {
    pub fn report(&self, asked: &Query, now_ms: u64, is_complete: bool) -> TrafficReport {
        let query = asked.aligned(now_ms);
        let slots = ((query.until_ms - query.since_ms) / SLOT_MS).saturating_sub(1);
        let fitting = STEPS.into_iter().find(|step| step * query.steps >= slots);
        let step_ms = fitting.unwrap_or(STEPS[STEPS.len() - 1]) * SLOT_MS;
        let first_step = query.since_ms / step_ms;
        let numbers = first_step..query.until_ms.div_ceil(step_ms);

        let (mut models, mut projects) = self.busiest(&query);
        let mut steps: Vec<Tally> = numbers.clone().map(|_| Tally::default()).collect();
        let mut is_folded = false;
        for (begin_ms, hour) in self.selected(&query) {
            let slots = (begin_ms..begin_ms + HOUR_MS).step_by(SLOT_MS as usize);
            let step_of_slot: Vec<u64> = slots.map(|ms| ms / step_ms).collect();
            is_folded |= hour.names.iter().any(|name| name == OTHERS);
            for series in &hour.series {
                for &(slot, measure, count) in &series.counters {
                    let step = step_of_slot[usize::from(slot)] - first_step;
                    steps[step as usize].add(&hour, measure, count);
                }
            }
            models.add(&hour, |series| series.model);
            projects.add(&hour, |series| series.project);
        }
        let mut total = Tally::default();
        steps.iter().for_each(|step| total.include(step));

        let end_ms = query.until_ms.min(now_ms + 1);
        let step = |(number, tally): (u64, Tally)| {
            let at_ms = (number * step_ms).max(query.since_ms);
            let length_ms = ((number + 1) * step_ms).min(end_ms) - at_ms;
            Step {
                at_ms,
                figures: tally.figures(length_ms),
            }
        };
        let length_ms = end_ms - query.since_ms;
        TrafficReport {
            since_ms: query.since_ms,
            until_ms: query.until_ms,
            step_ms,
            total: total.figures(length_ms),
            steps: numbers.zip(steps).map(step).collect(),
            models: models.table(length_ms),
            projects: projects.table(length_ms),
            changes: self.changes(asked, now_ms),
            is_complete,
            is_folded,
        }
    }

    /// Newest first. Any route may have sent requests to the query's model.
    pub fn changes(&self, query: &Query, now_ms: u64) -> Vec<ServingChange> {
        let query = query.aligned(now_ms);
        let is_wanted = |change: &&ServingChange| {
            let is_other = query.model.as_ref().is_some_and(|it| *it != change.name);
            query.covers(change.at_ms) && (change.kind == ChangeKind::Route || !is_other)
        };
        let newest = self.notes.changes.iter().rev();
        let mut changes: Vec<ServingChange> = newest.filter(is_wanted).cloned().collect();
        // Those of the other site may have arrived late.
        changes.sort_by_key(|change| Reverse(change.at_ms));
        changes
    }

    fn busiest(&self, query: &Query) -> (Busiest, Busiest) {
        let (mut models, mut projects) = (HashMap::new(), HashMap::new());
        for (_, hour) in self.selected(query) {
            count_requests(&mut models, &hour, |series| series.model);
            count_requests(&mut projects, &hour, |series| series.project);
        }
        (Busiest::among(models), Busiest::among(projects))
    }

    /// The hours of a query, each with its beginning, and with only the counters that match.
    fn selected(&self, query: &Query) -> impl Iterator<Item = (u64, Hour)> {
        let numbers = query.since_ms / HOUR_MS..query.until_ms.div_ceil(HOUR_MS);
        self.hours.range(numbers).map(move |(number, packed)| {
            let begin_ms = number * HOUR_MS;
            let Hour { names, mut series } = packed.unpack();
            let is = |wanted: &Option<String>, name: Name| {
                wanted.as_ref().is_none_or(|it| *it == names[name as usize])
            };
            series.retain_mut(|one| {
                one.counters
                    .retain(|(slot, ..)| query.covers(begin_ms + u64::from(*slot) * SLOT_MS));
                !one.counters.is_empty()
                    && is(&query.model, one.model)
                    && is(&query.project, one.project)
            });
            (begin_ms, Hour { names, series })
        })
    }
}

impl Busiest {
    fn among(requests: HashMap<String, u64>) -> Self {
        let ranked = requests.into_iter().map(|(name, sum)| (Reverse(sum), name));
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort();
        let total = ranked.len();
        let first = ranked.into_iter().take(ROW_LIMIT);
        let tallies: Vec<_> = first.map(|(_, name)| (name, Tally::default())).collect();
        let places = tallies
            .iter()
            .map(|(name, _)| name.clone())
            .zip(0usize..)
            .collect();
        Self {
            places,
            tallies,
            total,
        }
    }

    fn add(&mut self, hour: &Hour, name_of: fn(&Series) -> Name) {
        let places: Vec<_> = hour.names.iter().map(|it| self.places.get(it)).collect();
        for series in &hour.series {
            if let Some(&place) = places[name_of(series) as usize] {
                for &(_, measure, count) in &series.counters {
                    self.tallies[place].1.add(hour, measure, count);
                }
            }
        }
    }

    fn table(self, length_ms: u64) -> Table<Share> {
        let row = |(name, tally): (String, Tally)| Share {
            name: Some(name).filter(|name| !name.is_empty()),
            figures: tally.figures(length_ms),
        };
        Table {
            rows: self.tallies.into_iter().map(row).collect(),
            total: self.total,
        }
    }
}

impl Tally {
    fn add(&mut self, hour: &Hour, measure: Measure, count: u64) {
        match measure {
            Measure::Requests => self.requests += count,
            Measure::Failed => self.failed += count,
            Measure::Tokens => self.tokens += count,
            Measure::Refused(code) => {
                *self.refusals.entry(hour.name(code).to_owned()).or_default() += count
            }
            Measure::WaitMs(ms) => self.wait_ms.add(ms.into(), count),
            Measure::FirstTokenMs(ms) => self.first_token_ms.add(ms.into(), count),
            Measure::TokensIn100S(tokens) => self.tokens_in_100_s.add(tokens.into(), count),
        }
    }

    fn include(&mut self, other: &Self) {
        self.requests += other.requests;
        self.failed += other.failed;
        self.tokens += other.tokens;
        for (code, count) in &other.refusals {
            *self.refusals.entry(code.clone()).or_default() += count;
        }
        self.wait_ms.include(&other.wait_ms);
        self.first_token_ms.include(&other.first_token_ms);
        self.tokens_in_100_s.include(&other.tokens_in_100_s);
    }

    fn figures(self, length_ms: u64) -> Figures {
        let per_second = |in_100_s: u64| in_100_s as f64 / 100.0;
        Figures {
            requests: self.requests,
            failed: self.failed,
            refused: self.refusals.values().sum(),
            refusals: self.refusals,
            wait_p50_ms: self.wait_ms.quantile(0.5),
            wait_p95_ms: self.wait_ms.quantile(0.95),
            first_token_p50_ms: self.first_token_ms.quantile(0.5),
            first_token_p95_ms: self.first_token_ms.quantile(0.95),
            tokens: self.tokens,
            tokens_per_s: per_second(self.tokens.saturating_mul(100_000) / length_ms.max(1)),
            answer_tokens_per_s_p50: self.tokens_in_100_s.quantile(0.5).map(per_second),
        }
    }
}

/// Looks each name up once, however many series have it.
fn count_requests(sums: &mut HashMap<String, u64>, hour: &Hour, name_of: fn(&Series) -> Name) {
    let mut requests: Vec<Option<u64>> = vec![None; hour.names.len()];
    for series in &hour.series {
        *requests[name_of(series) as usize].get_or_insert(0) += series.requests();
    }
    for (name, count) in hour.names.iter().zip(requests) {
        if let Some(count) = count {
            *sums.entry(name.clone()).or_default() += count;
        }
    }
}
