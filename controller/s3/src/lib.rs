//! The client for S3-compatible stores, for backups and for a controller's objects.
//!
//! Uses `izar-common`, `izar-config` and `izar-http`. The caller always gives the access key and the
//! endpoint, so no metadata service is ever asked.
#![forbid(unsafe_code)]

mod access;
mod error;
mod transport;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::{StreamExt, TryStreamExt};
use hyper::body::Bytes;
use izar_common::tls::MinTlsVersion;
use izar_config::objects::split_bucket_url;
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::path::Path;
use object_store::{BackoffConfig, MultipartUpload, ObjectStore, ObjectStoreExt, RetryConfig};

pub use access::{S3ConnectionSettings, S3SettingNames};
pub use error::Error;
use transport::S3Transport;

/// A failing request is not repeated after this time.
const S3_RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_RETRY_BACKOFF: Duration = Duration::from_secs(5);

/// A client for the objects under one prefix of a bucket. Their names may have slashes.
#[derive(Debug, Clone)]
pub struct S3Client {
    /// For multipart uploads and streams.
    pub store: Arc<AmazonS3>,
    /// Like `store`, but each part of an upload has a checksum.
    checksummed_store: Arc<AmazonS3>,
    pub bucket: String,
    pub prefix: Path,
    endpoint: String,
    region: String,
    min_tls: MinTlsVersion,
    setting_names: &'static S3SettingNames,
}

impl S3Client {
    /// Parses `s3://bucket/prefix`, without connecting to the store.
    pub fn new(url: &str, access: S3ConnectionSettings, retries: usize) -> anyhow::Result<Self> {
        let (bucket, prefix) = split_bucket_url(url)?;
        let setting_names = access.setting_names;
        let endpoint = if access.is_virtual_hosted {
            access::virtual_host_url(&access.endpoint, bucket, setting_names)?
        } else {
            access.endpoint
        };
        let transport = S3Transport::new(&endpoint, access.ca.as_deref(), access.min_tls)
            .with_context(|| {
                format!(
                    "see {}, and {} for its CA",
                    setting_names.endpoint, setting_names.ca
                )
            })?;
        // The library panics if these do not fit into a URL or a header.
        let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte);
        anyhow::ensure!(
            bucket.bytes().all(is_name),
            "{bucket:?} is not the name of a bucket"
        );
        for (name, value) in [
            (setting_names.key_id, &access.key_id),
            (setting_names.region, &access.region),
        ] {
            anyhow::ensure!(
                !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_graphic()),
                "{name} must be ASCII without spaces, and not empty"
            );
        }

        let retry = RetryConfig {
            backoff: BackoffConfig {
                max_backoff: MAX_RETRY_BACKOFF,
                ..BackoffConfig::default()
            },
            max_retries: retries,
            retry_timeout: S3_RETRY_TIMEOUT,
        };
        let mut builder = AmazonS3Builder::new()
            .with_endpoint(&endpoint)
            .with_virtual_hosted_style_request(access.is_virtual_hosted)
            .with_region(&access.region)
            .with_bucket_name(bucket)
            .with_access_key_id(access.key_id)
            .with_secret_access_key(access.secret)
            .with_retry(retry)
            // Some stores do not support bulk deletes.
            .with_disable_bulk_delete(true)
            .with_http_connector(transport);
        if let Some(token) = access.token {
            builder = builder.with_token(token);
        }
        let build = |builder: AmazonS3Builder| builder.build().with_context(|| url.to_owned());
        Ok(Self {
            store: Arc::new(build(builder.clone())?),
            checksummed_store: Arc::new(build(builder.with_checksum_algorithm(Checksum::SHA256))?),
            bucket: bucket.to_owned(),
            prefix: Path::parse(prefix)?,
            endpoint,
            region: access.region,
            min_tls: access.min_tls,
            setting_names,
        })
    }

    /// Stores or replaces an object. Returns whether the store keeps the versions that are replaced or deleted.
    pub async fn put(&self, name: &str, content: Bytes) -> Result<bool, Error> {
        let stored = self.store.put(&self.path(name), content.into()).await;
        let version = stored.map_err(|error| self.explain(error))?.version;
        Ok(version.is_some_and(|id| id != "null"))
    }

    /// Begins a multipart upload. Its parts carry checksums, which AWS demands under object lock, unless the store
    /// refuses them.
    pub async fn begin_multipart_upload(
        &self,
        path: &Path,
    ) -> object_store::Result<Box<dyn MultipartUpload>> {
        let is_unsupported = |error: &object_store::Error| {
            let text = error.to_string().to_lowercase();
            text.contains("checksum") || text.contains("notimplemented")
        };
        match self.checksummed_store.put_multipart(path).await {
            Err(error) if is_unsupported(&error) => self.store.put_multipart(path).await,
            begun => begun,
        }
    }

    /// Reads a whole object. `None` if there is no such object, or if it has more than `limit` bytes.
    pub async fn get_whole(&self, name: &str, limit: u64) -> Result<Option<Bytes>, Error> {
        let found = self.none_if_missing(self.store.get(&self.path(name)).await)?;
        match found.filter(|found| found.meta.size <= limit) {
            Some(found) => self.none_if_missing(found.bytes().await),
            None => Ok(None),
        }
    }

    /// Reads a range of an object. `None` if there is no such object.
    ///
    /// The range must not go beyond the object's end: Aliyun OSS would then send the whole object.
    pub async fn get_range(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>, Error> {
        self.none_if_missing(self.store.get_range(&self.path(name), range).await)
    }

    /// The last parts of the names of at most `limit` objects in a folder.
    pub async fn list(&self, folder: &str, limit: usize) -> Result<Vec<String>, Error> {
        let objects = self.store.list(Some(&self.path(folder))).take(limit);
        let names =
            objects.map_ok(|object| object.location.filename().unwrap_or_default().to_owned());
        names
            .try_collect()
            .await
            .map_err(|error| self.explain(error))
    }

    /// Deletes an object, if it exists.
    pub async fn delete(&self, name: &str) -> Result<(), Error> {
        self.none_if_missing(self.store.delete(&self.path(name)).await)
            .map(drop)
    }

    fn path(&self, name: &str) -> Path {
        name.split('/').fold(self.prefix.clone(), Path::join)
    }

    fn none_if_missing<T>(&self, result: object_store::Result<T>) -> Result<Option<T>, Error> {
        match result.map_err(|error| self.explain(error)) {
            Err(error) if error.is_missing => Ok(None),
            other => other.map(Some),
        }
    }
}
