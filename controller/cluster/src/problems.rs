//! What is wrong on this controller: neighbours that it cannot use, and its alarms.
//!
//! A component notes its trouble here, or registers a function that describes it. Alerts, metrics, the
//! doctor and the console all read those, so they agree. Whoever reports a neighbour must also try it
//! again without waiting for a request, or one failure at night would look like an outage.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use izar_admin_types::alerts::{Alarm, Neighbour};
use serde::{Deserialize, Serialize};

/// The alarms that are raised, with their causes. By name, because another version may know more.
pub type Alarms = BTreeMap<String, String>;

/// A neighbour that this controller cannot use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outage {
    /// A [`Neighbour::name`], because another version may know more.
    pub kind: String,
    /// Tells it from others of its kind.
    pub name: String,
    /// A sentence for operators, without users' text.
    pub cause: String,
}

/// The problems of this controller, each as a sentence for operators. Cheap to clone.
#[derive(Clone, Default)]
pub struct Problems(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    services: BTreeMap<String, String>,
    sources: Vec<(Alarm, Source)>,
    outages: BTreeMap<(Neighbour, String), String>,
    neighbours: Vec<(Neighbour, OutageSource)>,
}

type Source = Arc<dyn Fn() -> Vec<String> + Send + Sync>;
type OutageSource = Arc<dyn Fn() -> Vec<(String, String)> + Send + Sync>;

/// Causes that are listed for each source. A failed disk has one for every file.
const CAUSES: usize = 8;
/// Outages that are listed for each kind. A failed KMS has one for every tenant.
const OUTAGES: usize = 64;

impl Outage {
    pub fn new(kind: Neighbour, name: String, cause: String) -> Self {
        Self {
            kind: kind.name().to_owned(),
            name,
            cause,
        }
    }
}

impl Problems {
    /// Notes how the last call to a neighbour went. Only changes are logged.
    pub fn note_neighbour(&self, kind: Neighbour, name: &str, problem: Option<String>) {
        let key = (kind, name.to_owned());
        let all = &mut self.inner().outages;
        match problem {
            Some(problem) => {
                if all.insert(key, problem.clone()).is_none() {
                    log::warn!(service = kind.name(), problem; "something that this controller needs has a problem");
                }
            }
            None => drop(all.remove(&key)),
        }
    }

    /// Reports the neighbours that `down` returns, as names and causes. It is called every few seconds,
    /// and must not block.
    pub fn watch_neighbours<C: IntoIterator<Item = (String, String)>>(
        &self,
        kind: Neighbour,
        down: impl Fn() -> C + Send + Sync + 'static,
    ) {
        let source = move || Vec::from_iter(down());
        self.inner().neighbours.push((kind, Arc::new(source)));
    }

    /// The neighbours that are down now.
    pub fn outages(&self) -> Vec<Outage> {
        let mut all = self.inner().outages.clone();
        // Sources take locks of their own.
        let sources = self.inner().neighbours.clone();
        for (kind, down) in sources {
            all.extend(
                down()
                    .into_iter()
                    .map(|(name, cause)| ((kind, name), cause)),
            );
        }
        let mut counts = BTreeMap::new();
        all.retain(|(kind, _), _| {
            let count = counts.entry(*kind).or_insert(0);
            *count += 1;
            *count <= OUTAGES
        });
        all.into_iter()
            .map(|((kind, name), cause)| Outage::new(kind, name, cause))
            .collect()
    }

    /// Notes a problem that is only listed, and has no alert of its own. Only changes are logged.
    pub fn note(&self, service: &str, problem: Option<String>) {
        let all = &mut self.inner().services;
        match problem {
            Some(problem) => {
                if all.insert(service.to_owned(), problem.clone()).is_none() {
                    log::warn!(service, problem; "something that this controller needs has a problem");
                }
            }
            None => drop(all.remove(service)),
        }
    }

    /// The causes of outages, and the problems that were noted.
    pub fn list(&self) -> Vec<String> {
        let mut all: Vec<_> = self.outages().into_iter().map(|one| one.cause).collect();
        all.extend(self.inner().services.values().cloned());
        all
    }

    /// Raises an alarm whenever `causes` returns any. It is called every few seconds, and must not block.
    pub fn watch<C: IntoIterator<Item = String>>(
        &self,
        alarm: Alarm,
        causes: impl Fn() -> C + Send + Sync + 'static,
    ) {
        let source = move || causes().into_iter().take(CAUSES).collect();
        self.inner().sources.push((alarm, Arc::new(source)));
    }

    /// Every alarm that is watched, with its causes if it is raised.
    pub fn watched(&self) -> BTreeMap<&'static str, Vec<String>> {
        // Sources take locks of their own.
        let sources = self.inner().sources.clone();
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for (alarm, causes) in sources {
            all.entry(alarm.name()).or_default().extend(causes());
        }
        all
    }

    /// The alarms that are raised now.
    pub fn alarms(&self) -> Alarms {
        let raised = self
            .watched()
            .into_iter()
            .filter(|(_, causes)| !causes.is_empty());
        raised
            .map(|(name, causes)| (name.to_owned(), causes.join("; ")))
            .collect()
    }

    /// Drops the sources when the daemon stops. They hold components that in turn hold this.
    pub fn close(&self) {
        let sources = std::mem::take(&mut self.inner().sources);
        let neighbours = std::mem::take(&mut self.inner().neighbours);
        drop((sources, neighbours));
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().expect("no panic while problems are held")
    }
}

impl std::fmt::Debug for Problems {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.list().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_outages_of_one_kind_hide_no_other() {
        let problems = Problems::default();
        problems.watch_neighbours(Neighbour::Guard, || {
            (0..1000).map(|number| (format!("g{number}"), "late".to_owned()))
        });
        problems.note_neighbour(Neighbour::Kms, "models", Some("locked".into()));
        assert_eq!(problems.list()[OUTAGES..], ["locked"]);

        problems.note_neighbour(Neighbour::Kms, "models", None);
        assert_eq!(problems.outages().len(), OUTAGES);
    }
}
