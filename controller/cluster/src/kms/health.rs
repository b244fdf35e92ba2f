//! Tries the KMS's keys regularly. A model's key is only needed when a worker starts, so without this,
//! a failure would stay unseen until then, and a recovery until the next request.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use izar_admin_types::alerts::ExternalServiceKind;
use izar_state::ReplicatedConfig;
use tokio::sync::watch;

use super::{Error, Keyring};

/// How often a failing key is tried.
const FAILING_KMS_KEY_PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// The other keys are tried once in this many rounds, because an HSM logs every call.
const ROUNDS_PER_FULL_KMS_CHECK: u64 = 30;

impl Keyring {
    /// Why keys have failed at their last use.
    pub fn failures(&self) -> Vec<String> {
        self.cache().failures.values().cloned().collect()
    }

    /// Tries the keys that are in use, for ever. Cancellation-safe.
    pub async fn run_health_checks(self, config: watch::Receiver<Arc<ReplicatedConfig>>) {
        for round in 1_u64.. {
            tokio::time::sleep(FAILING_KMS_KEY_PROBE_INTERVAL).await;
            let in_use = self.labels_in_use(&config.borrow());
            let failing: BTreeSet<_> = self.cache().failures.keys().cloned().collect();
            let is_full_round = round.is_multiple_of(ROUNDS_PER_FULL_KMS_CHECK);
            for label in in_use.union(&failing) {
                if is_full_round && !in_use.contains(label) {
                    self.record_result(label, None);
                } else if is_full_round || failing.contains(label) {
                    let result = self.check_key(label).await;
                    self.record_result(label, result.as_ref().err());
                }
            }
        }
    }

    /// Records the result of a key's last use.
    pub(super) fn record_result(&self, label: &str, error: Option<&Error>) {
        let problem = error.map(Error::to_string);
        match problem.clone() {
            Some(problem) => self.cache().failures.insert(label.to_owned(), problem),
            None => self.cache().failures.remove(label),
        };
        self.0
            .problems
            .set_service_outage(ExternalServiceKind::Kms, label, problem);
    }

    fn labels_in_use(&self, config: &ReplicatedConfig) -> BTreeSet<String> {
        let of_models = self.0.kms.iter().map(|(settings, _)| settings.key.clone());
        let of_tenants = config
            .tenants
            .values()
            .filter_map(|tenant| tenant.kms_key.clone());
        of_models.chain(of_tenants).collect()
    }
}
