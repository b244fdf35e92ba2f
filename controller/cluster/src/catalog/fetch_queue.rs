//! Decides which file to fetch next: one at a time, models in order, and failed ones later. Pure:
//! the time is an argument.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use izar_common::id::Hash;
use izar_common::manifest::ManifestFileEntry;
use tokio::time::Instant;

/// The backoff after the first failure. It doubles up to the maximum.
const INITIAL_MODEL_FETCH_BACKOFF: Duration = Duration::from_millis(200);
const MAX_MODEL_FETCH_BACKOFF: Duration = Duration::from_secs(5);
/// After this many failures in a row, about 6 s, other models no longer wait for a model.
const MAX_FAILURES_UNDER_WAY: u32 = 6;

/// What to do now.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NextModelFetchAction {
    Fetch {
        revision: Hash,
        file: ManifestFileEntry,
    },
    WaitUntil(Instant),
    /// Nothing, until the models change.
    Idle,
}

#[derive(Debug)]
struct ModelFetchProgress {
    remaining: VecDeque<ManifestFileEntry>,
    /// Consecutive failed attempts.
    failures: u32,
    not_before: Option<Instant>,
    given_up: bool,
}

/// The files that are still to be fetched, by model.
#[derive(Debug, Default)]
pub(super) struct ModelFetchQueue(BTreeMap<Hash, ModelFetchProgress>);

impl ModelFetchQueue {
    /// Adds new models and drops removed ones. Returns whether anything changed.
    pub fn sync_models(&mut self, models: BTreeMap<Hash, Vec<ManifestFileEntry>>) -> bool {
        let before = self.0.len();
        self.0.retain(|revision, _| models.contains_key(revision));
        let mut changed = self.0.len() != before;
        for (revision, files) in models {
            self.0.entry(revision).or_insert_with(|| {
                changed = true;
                ModelFetchProgress {
                    remaining: files.into(),
                    failures: 0,
                    not_before: None,
                    given_up: false,
                }
            });
        }
        changed
    }
    /// Queues a file once more. Returns false if it is already waiting.
    pub fn requeue(&mut self, revision: &Hash, file: &ManifestFileEntry) -> bool {
        let Some(progress) = self
            .0
            .get_mut(revision)
            .filter(|progress| !progress.remaining.contains(file))
        else {
            return false;
        };
        progress.remaining.push_back(file.clone());
        true
    }
    /// Models with no file left to fetch.
    pub fn complete_models(&self) -> impl Iterator<Item = Hash> + '_ {
        self.0
            .iter()
            .filter(|(_, progress)| progress.remaining.is_empty())
            .map(|(revision, _)| *revision)
    }
    /// Whether a model has files left, and they can probably be had.
    pub fn is_under_way(&self, revision: &Hash) -> bool {
        self.0.get(revision).is_some_and(|progress| {
            !progress.remaining.is_empty() && progress.failures < MAX_FAILURES_UNDER_WAY
        })
    }
    pub fn next_action(&self, now: Instant) -> NextModelFetchAction {
        let mut earliest = None;
        for (revision, progress) in &self.0 {
            let Some(file) = progress.remaining.front().filter(|_| !progress.given_up) else {
                continue;
            };
            match progress.not_before.filter(|when| *when > now) {
                None => {
                    return NextModelFetchAction::Fetch {
                        revision: *revision,
                        file: file.clone(),
                    };
                }
                Some(when) => earliest = Some(earliest.map_or(when, |e: Instant| e.min(when))),
            }
        }
        earliest.map_or(NextModelFetchAction::Idle, NextModelFetchAction::WaitUntil)
    }
    /// Records that the model's next file was fetched. Returns whether it was the last one.
    pub fn record_success(&mut self, revision: &Hash) -> bool {
        let Some(progress) = self.0.get_mut(revision) else {
            return false;
        };
        progress.remaining.pop_front();
        progress.failures = 0;
        progress.not_before = None;
        progress.remaining.is_empty()
    }
    /// Records that the model's next file could not be fetched. Returns the number of consecutive
    /// failures.
    pub fn record_failure(&mut self, revision: &Hash, now: Instant) -> u32 {
        let Some(progress) = self.0.get_mut(revision) else {
            return 0;
        };
        let backoff = INITIAL_MODEL_FETCH_BACKOFF
            .saturating_mul(1 << progress.failures.min(10))
            .min(MAX_MODEL_FETCH_BACKOFF);
        progress.failures = progress.failures.saturating_add(1);
        progress.not_before = Some(now + backoff);
        progress.failures
    }
    /// Records that the model's next file is unusable. It is not tried again.
    pub fn give_up(&mut self, revision: &Hash) {
        if let Some(progress) = self.0.get_mut(revision) {
            progress.given_up = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(n: u8) -> ManifestFileEntry {
        ManifestFileEntry {
            name: format!("f{n}"),
            hash: Hash([n; 32]),
            bytes: 1,
        }
    }
    fn lane(models: &[(u8, &[u8])]) -> ModelFetchQueue {
        let mut lane = ModelFetchQueue::default();
        assert!(lane.sync_models(wanted(models)));
        lane
    }
    fn wanted(models: &[(u8, &[u8])]) -> BTreeMap<Hash, Vec<ManifestFileEntry>> {
        models
            .iter()
            .map(|(m, files)| (Hash([*m; 32]), files.iter().map(|f| file(*f)).collect()))
            .collect()
    }
    fn fetch(model: u8, n: u8) -> NextModelFetchAction {
        NextModelFetchAction::Fetch {
            revision: Hash([model; 32]),
            file: file(n),
        }
    }

    #[test]
    fn files_are_fetched_one_after_the_other() {
        let mut lane = lane(&[(1, &[11, 12]), (2, &[21])]);
        let now = Instant::now();
        assert_eq!(lane.next_action(now), fetch(1, 11));
        assert!(!lane.record_success(&Hash([1; 32])));
        assert_eq!(lane.next_action(now), fetch(1, 12));
        assert!(lane.record_success(&Hash([1; 32])));
        assert_eq!(lane.next_action(now), fetch(2, 21));
        assert!(lane.record_success(&Hash([2; 32])));
        assert_eq!(
            (lane.next_action(now), lane.complete_models().count()),
            (NextModelFetchAction::Idle, 2)
        );
    }

    #[test]
    fn a_failed_model_waits_longer_each_time_and_delays_no_other() {
        let mut lane = lane(&[(1, &[11]), (2, &[21])]);
        let mut now = Instant::now();
        assert_eq!(lane.record_failure(&Hash([1; 32]), now), 1);
        assert_eq!(lane.next_action(now), fetch(2, 21));
        lane.record_success(&Hash([2; 32]));
        for wait in [200, 400, 800, 1600, 3200, 5000, 5000] {
            let when = now + Duration::from_millis(wait);
            assert_eq!(lane.next_action(now), NextModelFetchAction::WaitUntil(when));
            now = when;
            assert_eq!(lane.next_action(now), fetch(1, 11));
            lane.record_failure(&Hash([1; 32]), now);
        }
    }

    #[test]
    fn a_model_given_up_is_not_tried_again() {
        let mut lane = lane(&[(1, &[11])]);
        lane.give_up(&Hash([1; 32]));
        assert_eq!(
            (
                lane.next_action(Instant::now()),
                lane.complete_models().count()
            ),
            (NextModelFetchAction::Idle, 0)
        );
    }

    #[test]
    fn models_are_added_and_removed() {
        let mut lane = lane(&[(1, &[11])]);
        assert!(!lane.sync_models(wanted(&[(1, &[11])])), "nothing changed");
        assert!(lane.sync_models(wanted(&[(2, &[21])])));
        assert_eq!(lane.next_action(Instant::now()), fetch(2, 21));
        assert!(
            !lane.record_success(&Hash([1; 32])),
            "a result for a removed model is ignored"
        );
    }
}
