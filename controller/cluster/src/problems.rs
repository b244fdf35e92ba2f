//! What is wrong on this controller: external services that it cannot use, and its alarms.
//!
//! A component reports its problem here, or registers a function that describes it. Alerts, metrics, the doctor and the
//! console all read those, so they agree. Whoever reports an external service must also try it again without waiting
//! for a request, or one failure at night would look like an outage.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use izar_admin_types::alerts::{ControllerAlarm, ExternalServiceKind};
use serde::{Deserialize, Serialize};

/// The alarms that are raised, with their causes. By name, because another version may know more.
pub type RaisedAlarms = BTreeMap<String, String>;

/// An external service that this controller cannot use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceOutage {
    /// A [`ExternalServiceKind::name`], because another version may know more.
    pub kind: String,
    /// Distinguishes the service from others of its kind.
    pub name: String,
    /// A sentence for operators, without users' text.
    pub cause: String,
}

/// The problems of this controller, each as a sentence for operators. Cheap to clone.
#[derive(Clone, Default)]
pub struct ProblemRegistry(Arc<Mutex<ProblemRegistryState>>);

#[derive(Default)]
struct ProblemRegistryState {
    problems: BTreeMap<String, String>,
    alarm_sources: Vec<(ControllerAlarm, AlarmCausesFn)>,
    outages: BTreeMap<(ExternalServiceKind, String), String>,
    outage_sources: Vec<(ExternalServiceKind, ServiceOutagesFn)>,
}

type AlarmCausesFn = Arc<dyn Fn() -> Vec<String> + Send + Sync>;
type ServiceOutagesFn = Arc<dyn Fn() -> Vec<(String, String)> + Send + Sync>;

/// Causes that are listed for each source. A failed disk has one for every file.
const MAX_CAUSES_PER_ALARM_SOURCE: usize = 8;
/// Outages that are listed for each kind. A failed KMS has one for every tenant.
const MAX_OUTAGES_PER_KIND: usize = 64;

impl ServiceOutage {
    pub fn new(kind: ExternalServiceKind, name: String, cause: String) -> Self {
        Self {
            kind: kind.name().to_owned(),
            name,
            cause,
        }
    }
}

impl ProblemRegistry {
    /// Records the result of the last call to an external service. Only changes are logged.
    pub fn set_service_outage(
        &self,
        kind: ExternalServiceKind,
        name: &str,
        problem: Option<String>,
    ) {
        let key = (kind, name.to_owned());
        let outages = &mut self.lock().outages;
        match problem {
            Some(problem) => {
                if outages.insert(key, problem.clone()).is_none() {
                    log::warn!(service = kind.name(), problem; "something that this controller needs has a problem");
                }
            }
            None => drop(outages.remove(&key)),
        }
    }

    /// Reports the external services that `list_down` returns, as names and causes. It is called every few seconds, and
    /// must not block.
    pub fn add_outage_source<C: IntoIterator<Item = (String, String)>>(
        &self,
        kind: ExternalServiceKind,
        list_down: impl Fn() -> C + Send + Sync + 'static,
    ) {
        let source = move || Vec::from_iter(list_down());
        self.lock().outage_sources.push((kind, Arc::new(source)));
    }

    /// The external services that are down now.
    pub fn outages(&self) -> Vec<ServiceOutage> {
        let mut outages = self.lock().outages.clone();
        // Sources take locks of their own.
        let sources = self.lock().outage_sources.clone();
        for (kind, list_down) in sources {
            outages.extend(
                list_down()
                    .into_iter()
                    .map(|(name, cause)| ((kind, name), cause)),
            );
        }
        let mut counts = BTreeMap::new();
        outages.retain(|(kind, _), _| {
            let count = counts.entry(*kind).or_insert(0);
            *count += 1;
            *count <= MAX_OUTAGES_PER_KIND
        });
        outages
            .into_iter()
            .map(|((kind, name), cause)| ServiceOutage::new(kind, name, cause))
            .collect()
    }

    /// Sets or clears a problem that is only listed, and has no alert of its own. Only changes are logged.
    pub fn set_problem(&self, service: &str, problem: Option<String>) {
        let problems = &mut self.lock().problems;
        match problem {
            Some(problem) => {
                if problems
                    .insert(service.to_owned(), problem.clone())
                    .is_none()
                {
                    log::warn!(service, problem; "something that this controller needs has a problem");
                }
            }
            None => drop(problems.remove(service)),
        }
    }

    /// The causes of outages, and the problems that were set.
    pub fn list(&self) -> Vec<String> {
        let mut all: Vec<_> = self
            .outages()
            .into_iter()
            .map(|outage| outage.cause)
            .collect();
        all.extend(self.lock().problems.values().cloned());
        all
    }

    /// Raises an alarm whenever `causes` returns any. It is called every few seconds, and must not block.
    pub fn add_alarm_source<C: IntoIterator<Item = String>>(
        &self,
        alarm: ControllerAlarm,
        causes: impl Fn() -> C + Send + Sync + 'static,
    ) {
        let source = move || {
            causes()
                .into_iter()
                .take(MAX_CAUSES_PER_ALARM_SOURCE)
                .collect()
        };
        self.lock().alarm_sources.push((alarm, Arc::new(source)));
    }

    /// Every alarm that has a source, with its causes if it is raised.
    pub fn alarm_causes(&self) -> BTreeMap<&'static str, Vec<String>> {
        // Sources take locks of their own.
        let sources = self.lock().alarm_sources.clone();
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for (alarm, causes) in sources {
            all.entry(alarm.name()).or_default().extend(causes());
        }
        all
    }

    /// The alarms that are raised now.
    pub fn raised_alarms(&self) -> RaisedAlarms {
        let raised = self
            .alarm_causes()
            .into_iter()
            .filter(|(_, causes)| !causes.is_empty());
        raised
            .map(|(name, causes)| (name.to_owned(), causes.join("; ")))
            .collect()
    }

    /// Drops the sources when the daemon stops. They hold components that in turn hold this.
    pub fn close(&self) {
        let sources = std::mem::take(&mut self.lock().alarm_sources);
        let outage_sources = std::mem::take(&mut self.lock().outage_sources);
        drop((sources, outage_sources));
    }

    fn lock(&self) -> MutexGuard<'_, ProblemRegistryState> {
        self.0.lock().expect("no panic while problems are held")
    }
}

impl std::fmt::Debug for ProblemRegistry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.list().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_outages_of_one_kind_hide_no_other() {
        let problems = ProblemRegistry::default();
        problems.add_outage_source(ExternalServiceKind::Guard, || {
            (0..1000).map(|number| (format!("g{number}"), "late".to_owned()))
        });
        problems.set_service_outage(ExternalServiceKind::Kms, "models", Some("locked".into()));
        assert_eq!(problems.list()[MAX_OUTAGES_PER_KIND..], ["locked"]);

        problems.set_service_outage(ExternalServiceKind::Kms, "models", None);
        assert_eq!(problems.outages().len(), MAX_OUTAGES_PER_KIND);
    }
}
