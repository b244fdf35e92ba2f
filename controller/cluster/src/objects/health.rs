//! Watches whether the store works.
//!
//! While it does not, requests that need it fail at once. Otherwise they would hold the memory that chats
//! need, until their time is up. A full store still serves reads.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use izar_state::items::MAX_ITEM_PART_BYTES;
use izar_state::items::objects::ObjectStoreTaskKind;
use tokio::time::{sleep, timeout};

use super::bucket::MISSING_BUCKET_MARKER_REASON;
use super::{Error, ObjectStore, S3Bucket};
use crate::metrics::{ControllerMetrics, MetricKind};

/// The shortest time between two probes, and what is added to it while nothing fails.
const MIN_OBJECT_STORE_PROBE_INTERVAL: Duration = Duration::from_secs(1);
const HEALTHY_OBJECT_STORE_PROBE_DELAY: Duration = Duration::from_secs(10);

/// The uses of the store that can fail independently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ObjectStoreActivityKind {
    Reading,
    Writing,
    Tasks,
    Models,
}

/// The activities whose last attempt failed.
#[derive(Default)]
pub(super) struct ObjectStoreHealth(Mutex<BTreeMap<ObjectStoreActivityKind, izar_s3::Error>>);

impl ObjectStoreHealth {
    /// Records the result of an attempt. Only changes are logged.
    pub fn record(&self, activity: ObjectStoreActivityKind, result: Result<(), Error>) {
        match result {
            Ok(()) => {
                if self.failing().remove(&activity).is_some() {
                    log::info!(activity:?; "the object store works again");
                }
            }
            Err(Error::Store(error)) => {
                if self.failing().insert(activity, error.clone()).is_none() {
                    log::warn!(activity:?, error:%; "the object store fails");
                }
            }
            // A lost quorum and a failing KMS are reported elsewhere.
            Err(error) => log::debug!(activity:?, error:%; "work on objects has to wait"),
        }
    }

    /// Forgets the failures that a missing marker caused.
    pub fn clear_marker_failures(&self) {
        self.failing()
            .retain(|_, error| error.reason != MISSING_BUCKET_MARKER_REASON);
    }

    pub fn check(&self, activity: ObjectStoreActivityKind) -> Result<(), izar_s3::Error> {
        self.failing().get(&activity).cloned().map_or(Ok(()), Err)
    }

    fn failing(&self) -> MutexGuard<'_, BTreeMap<ObjectStoreActivityKind, izar_s3::Error>> {
        self.0.lock().expect("no panic while the failures are held")
    }
}

impl ObjectStore {
    /// What is wrong with the store, for operators.
    pub fn problem(&self) -> Option<String> {
        let error = match self.bucket() {
            Ok(_) => self.health.failing().values().next().cloned(),
            Err(unconfigured) => (!self.space_ids().is_empty()).then_some(unconfigured),
        };
        error.map(|error| error.detail)
    }

    /// Whether the bucket keeps old versions, which no erasure reaches.
    pub fn has_versions(&self) -> bool {
        let bucket = self.bucket();
        bucket.is_ok_and(|bucket| bucket.has_versions.load(Relaxed))
    }

    /// Fails if the store is known to take no objects now.
    pub fn check_writable(&self) -> Result<(), Error> {
        self.health.check(ObjectStoreActivityKind::Reading)?;
        Ok(self.health.check(ObjectStoreActivityKind::Writing)?)
    }

    /// Adds the metrics of the store.
    pub fn register_metrics(self: Arc<Self>, metrics: &ControllerMetrics) {
        let state = self.raft.state().clone();
        let help = "Removed files whose objects are not deleted yet.";
        metrics.register_scalar(
            "izar_object_store_pending_deletions",
            help,
            MetricKind::Gauge,
            move || {
                state.read(|state| state.count_object_tasks(ObjectStoreTaskKind::FileDeletions))
                    as f64
            },
        );
        let help = "1 if the object store keeps old versions, so that erased data remains there.";
        let objects = self.clone();
        metrics.register_scalar(
            "izar_object_store_versioned",
            help,
            MetricKind::Gauge,
            move || f64::from(u8::from(objects.has_versions())),
        );
        let help = "1 if this controller cannot use its site's object store.";
        metrics.register_scalar(
            "izar_object_store_failing",
            help,
            MetricKind::Gauge,
            move || f64::from(u8::from(self.problem().is_some())),
        );
    }

    /// Reads a marker now and then. Writes only at the start and after failures.
    pub(super) async fn run_health_checks(&self, bucket: &S3Bucket) {
        let mut is_suspect = true;
        loop {
            if let Some(newest) = self.space_ids().pop() {
                let found = bucket.has_marker(newest).await;
                is_suspect |= !matches!(found, Ok(true));
                self.health.record(
                    ObjectStoreActivityKind::Reading,
                    found.map(drop).map_err(Error::from),
                );
            }
            if is_suspect
                && self.is_active()
                && self.health.check(ObjectStoreActivityKind::Reading).is_ok()
            {
                let written = self.probe(bucket).await;
                is_suspect = written.is_err();
                self.health
                    .record(ObjectStoreActivityKind::Writing, written);
            }
            sleep(MIN_OBJECT_STORE_PROBE_INTERVAL).await;
            if !is_suspect {
                is_suspect = timeout(
                    HEALTHY_OBJECT_STORE_PROBE_DELAY,
                    bucket.request_failed.notified(),
                )
                .await
                .is_ok();
            }
        }
    }

    /// Writes, reads, lists and deletes an object that is as large as a part.
    async fn probe(&self, bucket: &S3Bucket) -> Result<(), Error> {
        let space = self.own_space().await?;
        bucket.check_marker(space).await?;
        let folder = format!("{space}/probes/{}", self.raft.origin().node);
        let name = format!("{folder}/probe");
        // Random, so that no cache on the way can answer with an earlier one.
        let content = Bytes::from(rand::random::<[u8; 16]>().repeat(MAX_ITEM_PART_BYTES / 16));
        bucket.put(&name, content.clone()).await?;

        // Files are read whole, and models in ranges.
        let whole = bucket.get_whole(&name, MAX_ITEM_PART_BYTES).await?;
        let range = bucket.get(&name, 1..17).await?;
        if whole.as_ref() != Some(&content) || range != Some(content.slice(1..17)) {
            return Err(bucket
                .misbehavior_error("it does not return what was written", &name)
                .into());
        }
        if bucket.is_empty(&folder).await? {
            return Err(bucket
                .misbehavior_error("it does not list what was written", &name)
                .into());
        }
        Ok(bucket.clear_folder(&folder).await?)
    }
}
