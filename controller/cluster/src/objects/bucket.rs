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
use izar_s3::{Client, Error};
use izar_state::items::objects::SpaceId;
use tokio::sync::{Notify, Semaphore};

/// Requests at the same time. Each has its own connection; others wait, within their time limit.
const REQUESTS: usize = 64;
/// Objects of a folder that are listed, and then deleted, at a time.
const DELETED_AT_ONCE: usize = 4;
const LISTED: usize = 1000;
const MARKER: &[u8] = b"Izar keeps objects in this folder. Do not change it.\n";
/// The reason of the error for a missing marker.
pub(super) const NO_MARKER: &str = "it lacks this site's objects";

/// The configured bucket. All requests are cancellation-safe, but may still take effect.
#[derive(Debug)]
pub struct Bucket {
    pub(super) settings: Settings,
    /// Notified whenever a request fails.
    pub(super) failed: Notify,
    /// Whether the store gave the last object a version.
    pub(super) has_versions: AtomicBool,
    client: Client,
    running: Semaphore,
}

impl Bucket {
    /// Does not connect to the store.
    pub fn new(settings: Settings) -> anyhow::Result<Self> {
        Ok(Self {
            client: super::client(&settings)?,
            settings,
            failed: Notify::new(),
            has_versions: AtomicBool::new(false),
            running: Semaphore::new(REQUESTS),
        })
    }

    pub(super) async fn put(&self, name: &str, content: Bytes) -> Result<(), Error> {
        self.check_may_write()?;
        let has_versions = self
            .limited(Box::pin(self.client.put(name, content)))
            .await?;
        if has_versions && !self.has_versions.load(Relaxed) {
            log::warn!(url = self.settings.url; "the object store keeps old versions, so erased data remains there");
        }
        self.has_versions.store(has_versions, Relaxed);
        Ok(())
    }

    /// See [`Client::get_whole`].
    pub(super) async fn get_whole(&self, name: &str, limit: usize) -> Result<Option<Bytes>, Error> {
        self.limited(Box::pin(self.client.get_whole(name, limit as u64)))
            .await
    }

    /// See [`Client::get`].
    pub(super) async fn get(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>, Error> {
        self.limited(Box::pin(self.client.get(name, range))).await
    }

    pub(super) async fn is_empty(&self, folder: &str) -> Result<bool, Error> {
        Ok(self
            .limited(Box::pin(self.client.list(folder, 1)))
            .await?
            .is_empty())
    }

    /// Deletes objects in a folder until a listing shows none.
    pub(super) async fn clear(&self, folder: &str) -> Result<(), Error> {
        let mut deleted = Vec::new();
        loop {
            let names = self
                .limited(Box::pin(self.client.list(folder, LISTED)))
                .await?;
            if names.is_empty() {
                return Ok(());
            }
            if names == deleted {
                let detail = format!(
                    "the store still lists deleted objects in {}",
                    self.shown(folder)
                );
                return Err(Error::new("it does not delete objects", detail));
            }
            for some in names.chunks(DELETED_AT_ONCE) {
                try_join_all(
                    some.iter()
                        .map(|name| self.delete(format!("{folder}/{name}"))),
                )
                .await?;
            }
            deleted = names;
        }
    }

    pub(super) async fn mark(&self, space: SpaceId) -> Result<(), Error> {
        self.put(&marker(space), MARKER.into()).await
    }

    pub(super) async fn unmark(&self, space: SpaceId) -> Result<(), Error> {
        self.delete(marker(space)).await
    }

    pub(super) async fn has_marker(&self, space: SpaceId) -> Result<bool, Error> {
        Ok(self.get(&marker(space), 0..1).await?.is_some())
    }

    pub(super) async fn check_marker(&self, space: SpaceId) -> Result<(), Error> {
        if self.has_marker(space).await? {
            return Ok(());
        }
        let detail = format!(
            "{} is missing; check objects.url and objects.endpoint. If the store has lost its objects, run: izar objects adopt --lost",
            self.shown(&marker(space))
        );
        Err(Error::new(NO_MARKER, detail))
    }

    /// The error for an object that should exist.
    pub(super) fn damaged(&self, name: &str) -> Error {
        let detail = format!(
            "{} is missing or damaged; see docs/object-store.md",
            self.shown(name)
        );
        Error::new("an object is missing or damaged", detail)
    }

    /// The error for a store that accepts an object, but then misbehaves.
    pub(super) fn fault(&self, reason: &str, name: &str) -> Error {
        let detail = format!(
            "{reason} ({}); check the access key's permissions, and any proxy before the store",
            self.shown(name)
        );
        Error::new(reason, detail)
    }

    fn shown(&self, name: &str) -> String {
        format!("{}/{name}", self.settings.url.trim_end_matches('/'))
    }

    async fn delete(&self, name: String) -> Result<(), Error> {
        self.check_may_write()?;
        self.limited(Box::pin(self.client.delete(&name))).await
    }

    fn check_may_write(&self) -> Result<(), Error> {
        if self.settings.is_read_only {
            return Err(Error::new("a drill only reads it", drill::REFUSAL));
        }
        Ok(())
    }

    async fn limited<T>(&self, request: BoxFuture<'_, Result<T, Error>>) -> Result<T, Error> {
        let Settings {
            endpoint,
            timeout_s,
            ..
        } = &self.settings;
        let answered = tokio::time::timeout(Duration::from_secs(*timeout_s), async {
            let _place = self.running.acquire().await;
            request.await
        });
        let late = |_| {
            let what = format!("did not answer within {timeout_s} s");
            Error::new(
                format!("it {what}"),
                format!("the store at {endpoint} {what}"),
            )
        };
        let result = answered.await.map_err(late).flatten();
        result.inspect_err(|_| self.failed.notify_one())
    }
}

fn marker(space: SpaceId) -> String {
    format!("{space}/marker")
}
