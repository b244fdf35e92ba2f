//! Remembers faults that this process has survived, so that an alert can report them.
//!
//! A restarted task or a repaired file leaves nothing to measure, yet it points to a bug or a failing disk. The record
//! is global, like the process's log.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How long an incident is reported after it last happened. Several scrapes of metrics fit in.
const INCIDENT_RETENTION: Duration = Duration::from_secs(15 * 60);
/// The most incidents of one kind that are kept. A failed disk has one for every file.
const MAX_INCIDENTS_PER_KIND: usize = 16;

/// Tasks that have panicked.
pub static RECENT_TASK_PANICS: RecentIncidents = RecentIncidents::new();
/// Damage that any read has found.
pub static RECENT_DATA_DAMAGE_INCIDENTS: RecentIncidents = RecentIncidents::new();

/// Messages for operators, each with the time at which it was last recorded.
pub struct RecentIncidents(Mutex<BTreeMap<String, Instant>>);

/// Records that a stored file is damaged.
pub fn record_damage(path: &Path) {
    RECENT_DATA_DAMAGE_INCIDENTS.record(format!("damage was found in {}", path.display()));
}

impl RecentIncidents {
    const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    /// Records an incident. At the limit, it replaces another one.
    pub fn record(&self, message: String) {
        let now = Instant::now();
        let mut incidents = self.lock_and_expire(now);
        if incidents.len() >= MAX_INCIDENTS_PER_KIND && !incidents.contains_key(&message) {
            incidents.pop_last();
        }
        incidents.insert(message, now);
    }

    /// The messages of the incidents within [`INCIDENT_RETENTION`].
    pub fn recent(&self) -> Vec<String> {
        self.lock_and_expire(Instant::now())
            .keys()
            .cloned()
            .collect()
    }

    fn lock_and_expire(&self, now: Instant) -> MutexGuard<'_, BTreeMap<String, Instant>> {
        // No panic can leave the map half changed.
        let mut incidents = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        incidents.retain(|_, recorded_at| now.duration_since(*recorded_at) < INCIDENT_RETENTION);
        incidents
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incidents_are_limited_in_number_and_age_and_include_the_newest() {
        let incidents = RecentIncidents::new();
        (0..100).for_each(|number| incidents.record(number.to_string()));
        assert_eq!(incidents.recent().len(), MAX_INCIDENTS_PER_KIND);
        assert!(incidents.recent().contains(&"99".to_owned()));
        assert!(
            incidents
                .lock_and_expire(Instant::now() + INCIDENT_RETENTION)
                .is_empty()
        );
    }
}
