//! The counts of one hour, by model, project and five minutes. Pure.
//!
//! Only what occurred is stored, as integers of variable length: about 30 bytes for a request that shares its
//! counters with no other.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use izar_admin_types::history::OTHER_TRAFFIC_GROUP_NAME;

pub const HOUR_MS: u64 = 3_600_000;
/// The resolution of the history.
pub const TIME_SLOT_MS: u64 = 300_000;
/// The most counters of one hour. While they are being changed, they take about 8 MiB.
const MAX_COUNTERS_PER_HOUR: usize = 150_000;

/// An index into the names of its hour. An empty name means that it is unknown.
pub type InternedNameId = u32;

/// What a counter counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CounterKind {
    Requests,
    Failed,
    /// Generated tokens.
    Tokens,
    /// Refusals with this error code.
    Refused(InternedNameId),
    /// These three count the requests in one bucket of a distribution.
    WaitMs(u32),
    FirstTokenMs(u32),
    TokensIn100S(u32),
    /// Prompt tokens of answers that workers found in their prefix caches, and those that they had to prefill.
    PrefixHitTokens,
    PrefixMissTokens,
}

/// The unpacked counters of one hour, as queries read them.
#[derive(Debug, PartialEq)]
pub struct HourCounters {
    pub names: Vec<String>,
    pub series: Vec<TrafficSeries>,
}

/// The requests of one project for one model.
#[derive(Debug, PartialEq)]
pub struct TrafficSeries {
    pub model: InternedNameId,
    pub project: InternedNameId,
    pub counters: Vec<TimeSlotCount>,
}

/// One count of a series in one time slot.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct TimeSlotCount {
    /// The slot within the hour.
    pub slot: u8,
    pub kind: CounterKind,
    pub count: u64,
}

/// The counters of one hour while counts are added to them.
#[derive(Default)]
pub struct HourCountersBuilder {
    names: HashMap<String, InternedNameId>,
    counters: BTreeMap<CounterKey, u64>,
}

/// Ordered by model and project first, so the counters of a series are adjacent.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CounterKey {
    model: InternedNameId,
    project: InternedNameId,
    slot: u8,
    kind: CounterKind,
}

impl HourCounters {
    pub fn name(&self, name: InternedNameId) -> &str {
        &self.names[name as usize]
    }

    /// Merges the quieter half of the projects into [`OTHER_TRAFFIC_GROUP_NAME`]; once no project is left, the quieter half of
    /// the models. Totals stay exact. Returns false if there is nothing to fold.
    pub fn fold(&mut self) -> bool {
        let projects = self.quieter_half(|series| series.project);
        let models = if projects.is_empty() {
            self.quieter_half(|series| series.model)
        } else {
            BTreeSet::new()
        };
        let others = self.names.len() as InternedNameId;
        self.names.push(OTHER_TRAFFIC_GROUP_NAME.to_owned());
        for series in &mut self.series {
            if projects.contains(&series.project) {
                series.project = others;
            }
            if models.contains(&series.model) {
                series.model = others;
            }
        }
        let mut builder = HourCountersBuilder::default();
        builder.merge(self);
        *self = builder.into_hour();
        !(projects.is_empty() && models.is_empty())
    }

    fn quieter_half(
        &self,
        name_of: fn(&TrafficSeries) -> InternedNameId,
    ) -> BTreeSet<InternedNameId> {
        let mut requests = BTreeMap::<InternedNameId, u64>::new();
        for series in &self.series {
            if self.name(name_of(series)) != OTHER_TRAFFIC_GROUP_NAME {
                *requests.entry(name_of(series)).or_default() += series.requests();
            }
        }
        let mut names: Vec<InternedNameId> = requests.keys().copied().collect();
        names.sort_by_key(|name| requests[name]);
        names.truncate(names.len().div_ceil(2));
        names.into_iter().collect()
    }

    fn counter_count(&self) -> usize {
        self.series.iter().map(|series| series.counters.len()).sum()
    }
}

impl TrafficSeries {
    pub fn requests(&self) -> u64 {
        let counters = self.counters.iter();
        let requests = counters.filter(|counter| counter.kind == CounterKind::Requests);
        requests.map(|counter| counter.count).sum()
    }
}

impl HourCountersBuilder {
    pub fn counter_count(&self) -> usize {
        self.counters.len()
    }

    pub fn intern(&mut self, text: &str) -> InternedNameId {
        if let Some(name) = self.names.get(text) {
            return *name;
        }
        let name = self.names.len() as InternedNameId;
        self.names.insert(text.to_owned(), name);
        name
    }

    /// Returns a function that adds to the counters of one series at a time within this hour.
    pub fn series_adder(
        &mut self,
        ms: u64,
        model: &str,
        project: &str,
    ) -> impl FnMut(CounterKind, u64) {
        let model = self.intern(model);
        let project = self.intern(project);
        let slot = (ms % HOUR_MS / TIME_SLOT_MS) as u8;
        move |kind, count| {
            if count > 0 {
                let key = CounterKey {
                    model,
                    project,
                    slot,
                    kind,
                };
                *self.counters.entry(key).or_default() += count;
            }
        }
    }

    pub fn merge(&mut self, hour: &HourCounters) {
        for series in &hour.series {
            let model = self.intern(hour.name(series.model));
            let project = self.intern(hour.name(series.project));
            for counter in &series.counters {
                let mut kind = counter.kind;
                if let CounterKind::Refused(code) = &mut kind {
                    *code = self.intern(hour.name(*code));
                }
                let key = CounterKey {
                    model,
                    project,
                    slot: counter.slot,
                    kind,
                };
                *self.counters.entry(key).or_default() += counter.count;
            }
        }
    }

    /// Builds the hour, and folds it while it has too many counters.
    pub fn finish(self) -> HourCounters {
        let mut hour = self.into_hour();
        while hour.counter_count() > MAX_COUNTERS_PER_HOUR && hour.fold() {}
        hour
    }

    fn into_hour(self) -> HourCounters {
        let mut names = vec![String::new(); self.names.len()];
        for (text, name) in self.names {
            names[name as usize] = text;
        }
        let mut series = Vec::<TrafficSeries>::new();
        for (key, count) in self.counters {
            let CounterKey {
                model,
                project,
                slot,
                kind,
            } = key;
            let counter = TimeSlotCount { slot, kind, count };
            match series.last_mut() {
                Some(last) if (last.model, last.project) == (model, project) => {
                    last.counters.push(counter)
                }
                _ => series.push(TrafficSeries {
                    model,
                    project,
                    counters: vec![counter],
                }),
            }
        }
        HourCounters { names, series }
    }
}
