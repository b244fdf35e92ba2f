//! Routes identical lines of a batch to one worker until one of them has finished. They start together, and could
//! otherwise crash every replica before the first crash is known. Pure, and soft state.
//!
//! Identical requests of other classes are spread over the workers, because people are waiting for them.

use std::collections::BTreeMap;

use izar_common::chat::PriorityClass;
use izar_common::id::WorkerId;
use izar_common::wire::faults::RequestRetryFingerprint;

/// Far more batch lines than run at a time. At this limit, all are forgotten.
const MAX_BATCH_LINE_AFFINITY_ENTRIES: usize = 8_192;

/// The worker that got the first of each recent set of identical batch lines, or `None` once one of them has finished.
#[derive(Debug, Default)]
pub struct DuplicateBatchLineAffinity(BTreeMap<u64, Option<WorkerId>>);

impl DuplicateBatchLineAffinity {
    /// The worker that a request should join.
    pub fn preferred_worker(&self, request: &RequestRetryFingerprint) -> Option<WorkerId> {
        self.0.get(&request.work)?.clone()
    }

    pub fn record_routed(
        &mut self,
        request: &RequestRetryFingerprint,
        class: PriorityClass,
        worker: &WorkerId,
    ) {
        if class != PriorityClass::Batch || self.0.contains_key(&request.work) {
            return;
        }
        if self.0.len() == MAX_BATCH_LINE_AFFINITY_ENTRIES {
            self.0.clear();
        }
        self.0.insert(request.work, Some(worker.clone()));
    }

    pub fn record_finished(&mut self, request: &RequestRetryFingerprint) {
        if let Some(worker) = self.0.get_mut(&request.work) {
            *worker = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_are_spread_once_one_has_finished() {
        let mut duplicates = DuplicateBatchLineAffinity::default();
        let worker = "m.0".parse().unwrap();
        for work in 0..2 * MAX_BATCH_LINE_AFFINITY_ENTRIES as u64 {
            let request = RequestRetryFingerprint { work, body: None };
            duplicates.record_routed(&request, PriorityClass::Batch, &worker);
            assert_eq!(
                duplicates.preferred_worker(&request).as_ref(),
                Some(&worker)
            );
            duplicates.record_finished(&request);
            duplicates.record_routed(&request, PriorityClass::Batch, &worker);
            assert_eq!(duplicates.preferred_worker(&request), None);
            assert!(duplicates.0.len() <= MAX_BATCH_LINE_AFFINITY_ENTRIES);
        }
    }
}
