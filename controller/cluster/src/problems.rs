//! What is wrong on this controller: outside services that it cannot reach, and its alarms.
//!
//! A component registers a function that describes its trouble. Alerts, the metric `izar_alarm` and
//! the doctor all read those, so they agree.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use izar_admin_types::alerts::Alarm;

/// The alarms that are raised, with their causes. By name, because another version may know more.
pub type Alarms = BTreeMap<String, String>;

/// The problems of this controller, each as a sentence for operators. Cheap to clone.
#[derive(Clone, Default)]
pub struct Problems(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    services: BTreeMap<String, String>,
    sources: Vec<(Alarm, Source)>,
}

type Source = Arc<dyn Fn() -> Vec<String> + Send + Sync>;

/// Causes that are listed for each source. A failed disk has one for every file.
const CAUSES: usize = 8;

impl Problems {
    /// Notes how the last call to a service went. Only changes are logged.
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

    /// The problems of outside services, in the order of the services.
    pub fn list(&self) -> Vec<String> {
        self.inner().services.values().cloned().collect()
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
        drop(sources);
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
