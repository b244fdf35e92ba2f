//! The counts of one hour, by model, project and five minutes. Pure.
//!
//! Only what occurred is stored, as integers of variable length: about 25 bytes for a request that shares its
//! counters with no other.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use izar_admin_types::history::OTHERS;

pub const HOUR_MS: u64 = 3_600_000;
/// The resolution of the history.
pub const SLOT_MS: u64 = 300_000;
/// The counters of one hour. While they are being changed, they take about 8 MiB.
const COUNTER_LIMIT: usize = 150_000;

/// An index into the names of its hour. An empty name means that it is unknown.
pub type Name = u32;

/// What a counter counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Measure {
    Requests,
    Failed,
    /// Generated tokens.
    Tokens,
    /// Refusals with this error code.
    Refused(Name),
    /// These three count the requests in one bucket of a distribution.
    WaitMs(u32),
    FirstTokenMs(u32),
    TokensIn100S(u32),
}

/// An hour as it is read.
#[derive(Debug, PartialEq)]
pub struct Hour {
    pub names: Vec<String>,
    pub series: Vec<Series>,
}

/// The requests of one project for one model.
#[derive(Debug, PartialEq)]
pub struct Series {
    pub model: Name,
    pub project: Name,
    /// The slot within the hour, what is counted, and the count.
    pub counters: Vec<(u8, Measure, u64)>,
}

/// An hour while it is counted.
#[derive(Default)]
pub struct Draft {
    names: HashMap<String, Name>,
    /// By model, project, slot and measure.
    counters: BTreeMap<(Name, Name, u8, Measure), u64>,
}

impl Hour {
    pub fn name(&self, name: Name) -> &str {
        &self.names[name as usize]
    }

    /// Counts the quieter half of the projects as [`OTHERS`]; once none is left, that of the models. Totals
    /// stay exact. Returns false if there is nothing to fold.
    pub fn fold(&mut self) -> bool {
        let projects = self.quieter_half(|series| series.project);
        let models = match projects.is_empty() {
            true => self.quieter_half(|series| series.model),
            false => BTreeSet::new(),
        };
        let others = self.names.len() as Name;
        self.names.push(OTHERS.to_owned());
        for series in &mut self.series {
            if projects.contains(&series.project) {
                series.project = others;
            }
            if models.contains(&series.model) {
                series.model = others;
            }
        }
        let mut draft = Draft::default();
        draft.include(self);
        *self = draft.into_hour();
        !(projects.is_empty() && models.is_empty())
    }

    fn quieter_half(&self, name_of: fn(&Series) -> Name) -> BTreeSet<Name> {
        let mut requests = BTreeMap::<Name, u64>::new();
        for series in &self.series {
            if self.name(name_of(series)) != OTHERS {
                *requests.entry(name_of(series)).or_default() += series.requests();
            }
        }
        let mut names: Vec<Name> = requests.keys().copied().collect();
        names.sort_by_key(|name| requests[name]);
        names.truncate(names.len().div_ceil(2));
        names.into_iter().collect()
    }

    fn counters(&self) -> usize {
        self.series.iter().map(|series| series.counters.len()).sum()
    }
}

impl Series {
    pub fn requests(&self) -> u64 {
        let counters = self.counters.iter();
        let requests = counters.filter(|(_, measure, _)| *measure == Measure::Requests);
        requests.map(|(_, _, count)| count).sum()
    }
}

impl Draft {
    pub fn counters(&self) -> usize {
        self.counters.len()
    }

    pub fn name(&mut self, text: &str) -> Name {
        if let Some(name) = self.names.get(text) {
            return *name;
        }
        let name = self.names.len() as Name;
        self.names.insert(text.to_owned(), name);
        name
    }

    /// Returns a function that adds to the counters of one series at a time within this hour.
    pub fn at(&mut self, ms: u64, model: &str, project: &str) -> impl FnMut(Measure, u64) {
        let (model, project) = (self.name(model), self.name(project));
        let slot = (ms % HOUR_MS / SLOT_MS) as u8;
        move |measure, count| {
            if count > 0 {
                let key = (model, project, slot, measure);
                *self.counters.entry(key).or_default() += count;
            }
        }
    }

    pub fn include(&mut self, hour: &Hour) {
        for series in &hour.series {
            let model = self.name(hour.name(series.model));
            let project = self.name(hour.name(series.project));
            for &(slot, mut measure, count) in &series.counters {
                if let Measure::Refused(code) = &mut measure {
                    *code = self.name(hour.name(*code));
                }
                let key = (model, project, slot, measure);
                *self.counters.entry(key).or_default() += count;
            }
        }
    }

    /// Folds it if it has too many counters.
    pub fn finish(self) -> Hour {
        let mut hour = self.into_hour();
        while hour.counters() > COUNTER_LIMIT && hour.fold() {}
        hour
    }

    fn into_hour(self) -> Hour {
        let mut names = vec![String::new(); self.names.len()];
        for (text, name) in self.names {
            names[name as usize] = text;
        }
        let mut series = Vec::<Series>::new();
        for ((model, project, slot, measure), count) in self.counters {
            let counter = (slot, measure, count);
            match series.last_mut() {
                Some(last) if (last.model, last.project) == (model, project) => {
                    last.counters.push(counter)
                }
                _ => series.push(Series {
                    model,
                    project,
                    counters: vec![counter],
                }),
            }
        }
        Hour { names, series }
    }
}
