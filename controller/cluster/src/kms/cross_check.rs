//! Shows that two sites have the same keys in their KMSs: each unwraps a sample that the other has wrapped.
//!
//! A sample is a data key that protects nothing. An HSM logs every call, so samples and results are reused for as long
//! as the caller allows, and checks that overlap share them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use izar_common::seal::{DataKey, WrappedKey};

use super::health::FAILING_KMS_KEY_PROBE_INTERVAL;
use super::{Error, Keyring};

/// One check starts no further call to wrap after this time. With many keys, the next check continues.
const SAMPLE_WRAP_TIME_BUDGET: Duration = Duration::from_secs(1);
/// The same for unwrapping. It is longer, so that the other site keeps up with new samples.
const SAMPLE_UNWRAP_TIME_BUDGET: Duration = Duration::from_secs(3);
/// An older result proves nothing, and is dropped.
const UNWRAP_RESULT_TTL: Duration = Duration::from_secs(900);

/// What a controller has wrapped under one label.
#[derive(Debug, Clone, Default)]
pub struct KmsKeySample {
    /// The latest sample. It outlasts a failure of this site's KMS, when the other site is needed most.
    pub wrapped: Option<WrappedKey>,
    /// Why the latest attempt to wrap one failed.
    pub failure: Option<Error>,
    tried_at: Option<Instant>,
    /// The other site could not unwrap it.
    is_refused: bool,
}

#[derive(Debug, Default)]
pub(super) struct KmsCrossCheckCache {
    samples: BTreeMap<String, KmsKeySample>,
    unwraps: HashMap<WrappedKey, (Instant, Result<(), Error>)>,
}

impl Keyring {
    /// A sample for each label. Those that are older than `max_age` are wrapped anew, as time allows.
    pub async fn wrap_samples(
        &self,
        labels: &BTreeSet<String>,
        max_age: Duration,
    ) -> BTreeMap<String, KmsKeySample> {
        let began = Instant::now();
        let known = |label: &String| {
            let cache = self.cache();
            let sample = cache.cross_check.samples.get(label);
            sample.cloned().unwrap_or_default()
        };
        let is_sample_due = |label: &String| {
            let sample = known(label);
            let has_failed = sample.is_refused || sample.failure.is_some();
            is_due(sample.tried_at, has_failed, max_age, began)
        };
        let mut oldest_first: Vec<_> = labels.iter().collect();
        oldest_first.sort_by_cached_key(|label| known(label).tried_at);
        for label in oldest_first {
            if !is_sample_due(label) {
                continue;
            }
            let _permit = self.0.cross_check_permit.acquire().await;
            if !is_sample_due(label) {
                continue;
            }
            if began.elapsed() > SAMPLE_WRAP_TIME_BUDGET {
                break;
            }
            let key = DataKey::generate();
            let result = self
                .call_between_others(label, self.wrap(label, &key))
                .await;
            let mut sample = known(label);
            sample.tried_at = Some(Instant::now());
            sample.is_refused = false;
            sample.failure = result.clone().err();
            sample.wrapped = result.ok().or(sample.wrapped);
            let samples = &mut self.cache().cross_check.samples;
            samples.insert(label.clone(), sample);
        }
        let samples = labels.iter().map(|label| (label.clone(), known(label)));
        samples.collect()
    }

    /// Has a new sample wrapped soon. The other site has refused this one, and the key may be replaced here.
    pub fn renew_sample(&self, label: &str) {
        if let Some(sample) = self.cache().cross_check.samples.get_mut(label) {
            sample.is_refused = true;
        }
    }

    /// Whether this controller unwraps each of these keys, or `None` if there was no time to try it yet. Results that
    /// are older than `max_age` are renewed, as time allows.
    pub async fn try_unwrapping(
        &self,
        keys: &[WrappedKey],
        max_age: Duration,
    ) -> Vec<Option<Result<(), Error>>> {
        let began = Instant::now();
        let is_recent = |at: &Instant| at.elapsed() < UNWRAP_RESULT_TTL;
        self.cache()
            .cross_check
            .unwraps
            .retain(|_, (at, _)| is_recent(at));
        let known = |key: &WrappedKey| self.cache().cross_check.unwraps.get(key).cloned();
        let is_key_due = |key: &WrappedKey| {
            let (tried_at, result) = known(key).unzip();
            is_due(tried_at, matches!(result, Some(Err(_))), max_age, began)
        };
        let mut oldest_first: Vec<_> = keys.iter().collect();
        oldest_first.sort_by_cached_key(|key| known(key).map(|(at, _)| at));
        for key in oldest_first {
            if !is_key_due(key) {
                continue;
            }
            let _permit = self.0.cross_check_permit.acquire().await;
            if !is_key_due(key) {
                continue;
            }
            if began.elapsed() > SAMPLE_UNWRAP_TIME_BUDGET {
                break;
            }
            let result = self.try_unwrap(key).await;
            let unwraps = &mut self.cache().cross_check.unwraps;
            unwraps.insert(key.clone(), (Instant::now(), result));
        }
        keys.iter().map(|key| Some(known(key)?.1)).collect()
    }

    pub(super) async fn try_unwrap(&self, key: &WrappedKey) -> Result<(), Error> {
        let label = key.kms_key.as_deref().ok_or(Error::Damaged)?;
        let unwrapped = self.call_between_others(label, self.unwrap(label, &key.bytes));
        unwrapped.await.map(drop)
    }

    /// Runs a call while no other one does. Neither its wait nor theirs counts against a time limit.
    async fn call_between_others<T>(
        &self,
        label: &str,
        call: impl Future<Output = anyhow::Result<T>>,
    ) -> Result<T, Error> {
        let _gate = self.0.cross_check_gate.write().await;
        self.call_with_timeout(label, call).await
    }
}

/// Ages count until the check `began`, so a slow KMS does not outdate the results that a check has waited for.
fn is_due(tried_at: Option<Instant>, has_failed: bool, max_age: Duration, began: Instant) -> bool {
    tried_at.is_none_or(|at| {
        let age = began.saturating_duration_since(at);
        age >= max_age || (has_failed && age >= FAILING_KMS_KEY_PROBE_INTERVAL)
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use izar_common::seal::MasterKey;

    use super::*;
    use crate::kms::KMS_CALL_TIMEOUT;
    use crate::problems::ProblemRegistry;

    #[tokio::test]
    async fn a_check_and_a_request_do_not_use_up_each_others_time() {
        let slow_call = || async {
            tokio::time::sleep(KMS_CALL_TIMEOUT * 51 / 100).await;
            anyhow::Ok(())
        };
        let master_key = Arc::new(MasterKey::generate());
        let [one, other] =
            [(); 2].map(|()| Keyring::new(master_key.clone(), None, ProblemRegistry::default()));
        let results = tokio::try_join!(
            one.call_between_others("ward", slow_call()),
            one.call_and_record("ward", None, slow_call()),
            other.call_and_record("ward", None, slow_call()),
            other.call_between_others("ward", slow_call()),
        );
        assert!(results.is_ok(), "{results:?}");
    }
}
