//! Remembers faults that this process has survived, so that an alert can report them.
//!
//! A restarted task or a mended file leaves nothing to measure, yet it points to a bug or a failing
//! disk. A process has one such memory, just as it has one log.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How long an incident is reported after it last happened. Several scrapes of metrics fit in.
const REMEMBER: Duration = Duration::from_secs(15 * 60);
/// Incidents of one kind that are kept. A failed disk has one for every file.
const LIMIT: usize = 16;

/// Tasks that have panicked.
pub static PANICS: Incidents = Incidents::new();
/// Damage that any read has found.
pub static DAMAGE: Incidents = Incidents::new();

/// Sentences for operators, each with the time at which it was last noted.
pub struct Incidents(Mutex<BTreeMap<String, Instant>>);

/// Notes that a stored file is damaged.
pub fn damaged(path: &Path) {
    DAMAGE.note(format!("damage was found in {}", path.display()));
}

impl Incidents {
    const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    /// Notes an incident. At the limit, it replaces another one.
    pub fn note(&self, sentence: String) {
        let now = Instant::now();
        let mut all = self.at(now);
        if all.len() >= LIMIT && !all.contains_key(&sentence) {
            all.pop_last();
        }
        all.insert(sentence, now);
    }

    /// What has happened lately.
    pub fn recent(&self) -> Vec<String> {
        self.at(Instant::now()).keys().cloned().collect()
    }

    fn at(&self, now: Instant) -> MutexGuard<'_, BTreeMap<String, Instant>> {
        // No panic can leave the map half changed.
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, noted| now.duration_since(*noted) < REMEMBER);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incidents_are_limited_in_number_and_age_and_include_the_newest() {
        let incidents = Incidents::new();
        (0..100).for_each(|number| incidents.note(number.to_string()));
        assert_eq!(incidents.recent().len(), LIMIT);
        assert!(incidents.recent().contains(&"99".to_owned()));
        assert!(incidents.at(Instant::now() + REMEMBER).is_empty());
    }
}
