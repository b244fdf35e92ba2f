//! Keeps the equal lines of a batch on one worker until one of them has finished. They start together, and could
//! otherwise crash every replica before the first crash is known. Pure, and soft state.
//!
//! Equal requests of other classes are spread, because people are waiting for them.

use std::collections::BTreeMap;

use izar_common::chat::Class;
use izar_common::id::WorkerId;
use izar_common::wire::faults::Fingerprint;

/// Far more lines than run at a time. At this limit, all are forgotten.
const REMEMBERED: usize = 8_192;

/// The worker of each recent line's first copy, or `None` once a copy has finished.
#[derive(Debug, Default)]
pub struct Copies(BTreeMap<u64, Option<WorkerId>>);

impl Copies {
    /// The worker that a request should join.
    pub fn worker(&self, request: &Fingerprint) -> Option<WorkerId> {
        self.0.get(&request.work)?.clone()
    }

    pub fn placed(&mut self, request: &Fingerprint, class: Class, worker: &WorkerId) {
        if class != Class::Batch || self.0.contains_key(&request.work) {
            return;
        }
        if self.0.len() == REMEMBERED {
            self.0.clear();
        }
        self.0.insert(request.work, Some(worker.clone()));
    }

    pub fn finished(&mut self, request: &Fingerprint) {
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
        let (mut copies, worker) = (Copies::default(), "m.0".parse().unwrap());
        for work in 0..2 * REMEMBERED as u64 {
            let request = Fingerprint { work, body: None };
            copies.placed(&request, Class::Batch, &worker);
            assert_eq!(copies.worker(&request).as_ref(), Some(&worker));
            copies.finished(&request);
            copies.placed(&request, Class::Batch, &worker);
            assert_eq!(copies.worker(&request), None);
            assert!(copies.0.len() <= REMEMBERED);
        }
    }
}
