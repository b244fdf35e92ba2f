//! Watches whether the store works.
//!
//! While it does not, requests that need it fail at once. Otherwise they would hold the memory that chats
//! need, until their time is up. A full store still serves reads.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use izar_state::items::PART_BYTES;
use izar_state::items::objects::Queue;
use tokio::time::{sleep, timeout};

use super::bucket::NO_MARKER;
use super::{Bucket, Error, Objects};
use crate::metrics::{Kind, Metrics};

/// The shortest time between two probes, and what is added to it while nothing fails.
const PAUSE: Duration = Duration::from_secs(1);
const QUIET_PAUSE: Duration = Duration::from_secs(10);

/// What can fail by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Activity {
    Reading,
    Writing,
    Tasks,
    Models,
}

/// The activities whose last attempt failed.
#[derive(Default)]
pub(super) struct Health(Mutex<BTreeMap<Activity, izar_s3::Error>>);

impl Health {
    /// Only changes are logged.
    pub fn note(&self, activity: Activity, result: Result<(), Error>) {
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
    pub fn note_markers_found(&self) {
        self.failing().retain(|_, error| error.reason != NO_MARKER);
    }

    pub fn check(&self, activity: Activity) -> Result<(), izar_s3::Error> {
        self.failing().get(&activity).cloned().map_or(Ok(()), Err)
    }

    fn failing(&self) -> MutexGuard<'_, BTreeMap<Activity, izar_s3::Error>> {
        self.0.lock().expect("no panic while the failures are held")
    }
}

impl Objects {
    /// What is wrong with the store, for operators.
    pub fn problem(&self) -> Option<String> {
        let error = match self.bucket() {
            Ok(_) => self.health.failing().values().next().cloned(),
            Err(unconfigured) => (!self.spaces().is_empty()).then_some(unconfigured),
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
        self.health.check(Activity::Reading)?;
        Ok(self.health.check(Activity::Writing)?)
    }

    /// Adds the metrics of the store.
    pub fn measure(self: Arc<Self>, metrics: &Metrics) {
        let state = self.raft.state().clone();
        let help = "Removed files whose objects are not deleted yet.";
        metrics.number(
            "izar_object_store_pending_deletions",
            help,
            Kind::Gauge,
            move || state.read(|state| state.count_object_tasks(Queue::FileDeletions)) as f64,
        );
        let help = "1 if the object store keeps old versions, so that erased data remains there.";
        let objects = self.clone();
        metrics.number(
            "izar_object_store_versioned",
            help,
            Kind::Gauge,
            move || f64::from(u8::from(objects.has_versions())),
        );
        let help = "1 if this controller cannot use its site's object store.";
        metrics.number("izar_object_store_failing", help, Kind::Gauge, move || {
            f64::from(u8::from(self.problem().is_some()))
        });
    }

    /// Reads a marker now and then. Writes only at the start and after failures.
    pub(super) async fn watch(&self, bucket: &Bucket) {
        let mut is_suspect = true;
        loop {
            if let Some(newest) = self.spaces().pop() {
                let found = bucket.has_marker(newest).await;
                is_suspect |= !matches!(found, Ok(true));
                self.health
                    .note(Activity::Reading, found.map(drop).map_err(Error::from));
            }
            if is_suspect && self.is_active() && self.health.check(Activity::Reading).is_ok() {
                let written = self.probe(bucket).await;
                is_suspect = written.is_err();
                self.health.note(Activity::Writing, written);
            }
            sleep(PAUSE).await;
            if !is_suspect {
                is_suspect = timeout(QUIET_PAUSE, bucket.failed.notified()).await.is_ok();
            }
        }
    }

    /// Writes, reads, lists and deletes an object that is as large as a part.
    async fn probe(&self, bucket: &Bucket) -> Result<(), Error> {
        let space = self.own_space().await?;
        bucket.check_marker(space).await?;
        let folder = format!("{space}/probes/{}", self.raft.origin().node);
        let name = format!("{folder}/probe");
        // Random, so that no cache on the way can answer with an earlier one.
        let content = Bytes::from(rand::random::<[u8; 16]>().repeat(PART_BYTES / 16));
        bucket.put(&name, content.clone()).await?;

        // Files are read whole, and models in ranges.
        let whole = bucket.get_whole(&name, PART_BYTES).await?;
        let range = bucket.get(&name, 1..17).await?;
        if whole.as_ref() != Some(&content) || range != Some(content.slice(1..17)) {
            return Err(bucket
                .fault("it does not return what was written", &name)
                .into());
        }
        if bucket.is_empty(&folder).await? {
            return Err(bucket
                .fault("it does not list what was written", &name)
                .into());
        }
        Ok(bucket.clear(&folder).await?)
    }
}
