//! Tries the KMS's keys regularly. A model's key is only needed when a worker starts, so without this,
//! a failure would stay unseen until then, and a recovery until the next request.
//!
//! The self-test unwraps what it has just wrapped, which any key under that label passes. So a data key that could not
//! be unwrapped counts as a failure until that same key is unwrapped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use izar_admin_types::alerts::ExternalServiceKind;
use izar_common::seal::WrappedKey;
use izar_state::ReplicatedConfig;
use tokio::sync::watch;

use super::{Error, Keyring};

/// How often a failing key is tried.
pub(super) const FAILING_KMS_KEY_PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// The other keys are tried once in this many rounds, because an HSM logs every call.
const ROUNDS_PER_FULL_KMS_CHECK: u64 = 30;
/// The failures that are remembered for one label. Each is tried again in every round.
const MAX_FAILURES_PER_KMS_KEY: usize = 4;

/// Why calls with one label have failed, by the data key that was to be unwrapped. `None` stands for all other calls.
pub(super) type KmsKeyFailures = BTreeMap<Option<Vec<u8>>, String>;

impl Keyring {
    /// Why keys have failed, with one cause for each label.
    pub fn failures(&self) -> Vec<String> {
        let cache = self.cache();
        let labels = cache.failures.values();
        labels
            .filter_map(|failures| failures.values().next().cloned())
            .collect()
    }

    /// The data keys of stored data that could not be unwrapped under this label.
    pub fn unreadable_keys(&self, label: &str) -> Vec<WrappedKey> {
        let failures = self.cache().failures.get(label).cloned();
        let wrapped = failures.unwrap_or_default().into_keys().flatten();
        let with_label = |bytes| WrappedKey {
            kms_key: Some(label.to_owned()),
            bytes,
        };
        wrapped.map(with_label).collect()
    }

    /// Tries the keys that are in use, for ever. Cancellation-safe.
    pub async fn run_health_checks(self, config: watch::Receiver<Arc<ReplicatedConfig>>) {
        for round in 1..=u64::MAX {
            tokio::time::sleep(FAILING_KMS_KEY_PROBE_INTERVAL).await;
            let in_use = self.labels_in_use(&config.borrow());
            let failing: BTreeSet<_> = self.cache().failures.keys().cloned().collect();
            let is_full_round = round.is_multiple_of(ROUNDS_PER_FULL_KMS_CHECK);
            for label in in_use.union(&failing) {
                if is_full_round && !in_use.contains(label) {
                    self.change_failures(label, KmsKeyFailures::clear);
                } else if is_full_round || failing.contains(label) {
                    self.probe(label).await;
                }
            }
        }
    }

    /// Records the result of a call. `wrapped` is the data key that it was to unwrap.
    pub(super) fn record_result(&self, label: &str, wrapped: Option<&[u8]>, error: Option<&Error>) {
        let call = wrapped.map(<[u8]>::to_vec);
        self.change_failures(label, |failures| match error {
            Some(error) => {
                if failures.len() < MAX_FAILURES_PER_KMS_KEY || failures.contains_key(&call) {
                    failures.insert(call, error.to_string());
                }
            }
            // Any success shows that the KMS answers, but not that it unwraps other data keys.
            None => failures.retain(|failed, _| failed.is_some() && *failed != call),
        });
    }

    async fn probe(&self, label: &str) {
        let result = self.check_key(label).await;
        self.record_result(label, None, result.as_ref().err());
        if result.is_ok() {
            for key in self.unreadable_keys(label) {
                let result = self.try_unwrap(&key).await;
                self.record_result(label, Some(&key.bytes), result.as_ref().err());
            }
        }
    }

    fn change_failures(&self, label: &str, change: impl FnOnce(&mut KmsKeyFailures)) {
        let mut cache = self.cache();
        let mut failures = cache.failures.remove(label).unwrap_or_default();
        change(&mut failures);
        let problem = failures.values().next().cloned();
        if problem.is_some() {
            cache.failures.insert(label.to_owned(), failures);
        }
        let problems = &self.0.problems;
        problems.set_service_outage(ExternalServiceKind::Kms, label, problem);
    }

    fn labels_in_use(&self, config: &ReplicatedConfig) -> BTreeSet<String> {
        let for_imports = self.0.kms.iter().map(|settings| settings.key.clone());
        let of_models = config
            .models
            .values()
            .filter_map(|model| model.manifest.encryption.as_ref()?.kms_key.clone());
        let of_tenants = config
            .tenants
            .values()
            .filter_map(|tenant| tenant.kms_key.clone());
        for_imports.chain(of_models).chain(of_tenants).collect()
    }
}
