//! Requests to the store, limited in number and time, and the markers of spaces.
//!
//! A marker shows that a space is in this bucket. Without that, a controller with a wrong setting would
//! write where the others cannot read, and take an empty listing for a finished erasure.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use izar_config::drill;
use izar_config::objects::Settings;
use izar_s3::{Error, S3Client};
use izar_state::items::objects::ObjectStoreNamespaceId;
use tokio::sync::{Notify, Semaphore};

/// Requests at the same time. Each has its own connection; others wait, within their time limit.
const MAX_CONCURRENT_S3_REQUESTS: usize = 64;
/// How many objects of a folder are deleted concurrently, and how many are listed at a time.
const MAX_CONCURRENT_OBJECT_DELETES: usize = 4;
const OBJECT_LISTING_PAGE_SIZE: usize = 1000;
const BUCKET_MARKER_OBJECT_CONTENT: &[u8] =
    b"Izar keeps objects in this folder. Do not change it.\n";
/// The reason of the error for a missing marker.
pub(super) const MISSING_BUCKET_MARKER_REASON: &str = "it lacks this site's objects";

/// The configured bucket. All requests are cancellation-safe, but may still take effect.
#[derive(Debug)]
pub struct S3Bucket {
    pub(super) settings: Settings,
    /// Notified whenever a request fails.
    pub(super) request_failed: Notify,
    /// Whether the store gave the last object a version.
    pub(super) has_versions: AtomicBool,
    client: S3Client,
    request_permits: Semaphore,
}

impl S3Bucket {
    /// Does not connect to the store.
    pub fn new(settings: Settings) -> anyhow::Result<Self> {
        Ok(Self {
            client: super::build_client(&settings)?,
            settings,
            request_failed: Notify::new(),
            has_versions: AtomicBool::new(false),
            request_permits: Semaphore::new(MAX_CONCURRENT_S3_REQUESTS),
        })
    }

    pub(super) async fn put(&self, name: &str, content: Bytes) -> Result<(), Error> {
        self.check_may_write()?;
        let has_versions = self
            .with_limits(Box::pin(self.client.put(name, content)))
            .await?;
        if has_versions && !self.has_versions.load(Relaxed) {
            log::warn!(url = self.settings.url; "the object store keeps old versions, so erased data remains there");
        }
        self.has_versions.store(has_versions, Relaxed);
        Ok(())
    }

    /// See [`S3Client::get_whole`].
    pub(super) async fn get_whole(
        &self,
        name: &str,
        max_bytes: usize,
    ) -> Result<Option<Bytes>, Error> {
        self.with_limits(Box::pin(self.client.get_whole(name, max_bytes as u64)))
            .await
    }

    /// See [`S3Client::get_range`].
    pub(super) async fn get(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>, Error> {
        self.with_limits(Box::pin(self.client.get_range(name, range)))
            .await
    }

    pub(super) async fn is_empty(&self, folder: &str) -> Result<bool, Error> {
        Ok(self
            .with_limits(Box::pin(self.client.list(folder, 1)))
            .await?
            .is_empty())
    }

    /// Deletes objects in a folder until a listing shows none.
    pub(super) async fn clear_folder(&self, folder: &str) -> Result<(), Error> {
        let mut deleted = Vec::new();
        loop {
            let names = self
                .with_limits(Box::pin(self.client.list(folder, OBJECT_LISTING_PAGE_SIZE)))
                .await?;
            if names.is_empty() {
                return Ok(());
            }
            if names == deleted {
                let detail = format!(
                    "the store still lists deleted objects in {}",
                    self.object_url(folder)
                );
                return Err(Error::new("it does not delete objects", detail));
            }
            for batch in names.chunks(MAX_CONCURRENT_OBJECT_DELETES) {
                try_join_all(
                    batch
                        .iter()
                        .map(|name| self.delete(format!("{folder}/{name}"))),
                )
                .await?;
            }
            deleted = names;
        }
    }

    pub(super) async fn write_marker(&self, space: ObjectStoreNamespaceId) -> Result<(), Error> {
        self.put(&marker_name(space), BUCKET_MARKER_OBJECT_CONTENT.into())
            .await
    }

    pub(super) async fn delete_marker(&self, space: ObjectStoreNamespaceId) -> Result<(), Error> {
        self.delete(marker_name(space)).await
    }

    pub(super) async fn has_marker(&self, space: ObjectStoreNamespaceId) -> Result<bool, Error> {
        Ok(self.get(&marker_name(space), 0..1).await?.is_some())
    }

    pub(super) async fn check_marker(&self, space: ObjectStoreNamespaceId) -> Result<(), Error> {
        if self.has_marker(space).await? {
            return Ok(());
        }
        let detail = format!(
            "{} is missing; check objects.url and objects.endpoint. If the store has lost its objects, run: izar objects adopt --lost",
            self.object_url(&marker_name(space))
        );
        Err(Error::new(MISSING_BUCKET_MARKER_REASON, detail))
    }

    /// The error for an object that should exist.
    pub(super) fn damaged_error(&self, name: &str) -> Error {
        let detail = format!(
            "{} is missing or damaged; see docs/backup.md#object-store",
            self.object_url(name)
        );
        Error::new("an object is missing or damaged", detail)
    }

    /// The error for a store that accepts an object, but then misbehaves.
    pub(super) fn misbehavior_error(&self, reason: &str, name: &str) -> Error {
        let detail = format!(
            "{reason} ({}); check the access key's permissions, and any proxy before the store",
            self.object_url(name)
        );
        Error::new(reason, detail)
    }

    fn object_url(&self, name: &str) -> String {
        format!("{}/{name}", self.settings.url.trim_end_matches('/'))
    }

    async fn delete(&self, name: String) -> Result<(), Error> {
        self.check_may_write()?;
        self.with_limits(Box::pin(self.client.delete(&name))).await
    }

    fn check_may_write(&self) -> Result<(), Error> {
        if self.settings.is_read_only {
            return Err(Error::new(
                "a drill only reads it",
                drill::RESTORE_DRILL_REFUSAL_MESSAGE,
            ));
        }
        Ok(())
    }

    async fn with_limits<T>(&self, request: BoxFuture<'_, Result<T, Error>>) -> Result<T, Error> {
        let Settings {
            endpoint,
            timeout_s,
            ..
        } = &self.settings;
        let timed_request = tokio::time::timeout(Duration::from_secs(*timeout_s), async {
            let _permit = self.request_permits.acquire().await;
            request.await
        });
        let timeout_error = |_| {
            let message = format!("did not answer within {timeout_s} s");
            Error::new(
                format!("it {message}"),
                format!("the store at {endpoint} {message}"),
            )
        };
        let result = timed_request.await.map_err(timeout_error).flatten();
        result.inspect_err(|_| self.request_failed.notify_one())
    }
}

fn marker_name(space: ObjectStoreNamespaceId) -> String {
    format!("{space}/marker")
}
