//! `[objects]`: the object store. Backups to a bucket use the same rules for URLs.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use izar_common::tls::MinTlsVersion;
use schemars::JsonSchema;
use serde::Deserialize;

/// The beginning of a bucket's URL.
pub const S3_URL_SCHEME: &str = "s3://";

/// The object store, the same for all controllers of a site.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "ObjectStoreSettings")]
pub struct Settings {
    /// `s3://BUCKET/PREFIX`. The bucket must exist.
    pub url: String,
    /// The store's address, such as `https://store.example:9000`.
    pub endpoint: String,
    /// The id of the access key.
    pub access_key_id: String,
    /// The file with its secret.
    #[schemars(extend("format" = "path"))]
    pub secret_file: PathBuf,
    /// Default `us-east-1`.
    #[serde(default = "Settings::default_region")]
    pub region: String,
    /// The store's CA. Default: the system's.
    #[serde(default = "crate::system_ca")]
    #[schemars(extend("format" = "path"))]
    pub ca: PathBuf,
    /// `1.3` (default) or `1.2`.
    #[serde(default)]
    pub min_tls: MinTlsVersion,
    /// Allows plain HTTP beyond loopback. Default false.
    #[serde(default)]
    pub allow_http: bool,
    /// Puts the bucket into the host name. Default false.
    #[serde(default)]
    pub virtual_host: bool,
    /// Whether model files move there too. Default true.
    #[serde(default = "Settings::default_models")]
    pub models: bool,
    /// Seconds for one request of at most 8 MiB. Default 20, from 1 to 120.
    #[serde(default = "Settings::default_timeout_s")]
    pub timeout_s: u64,
    /// Set for a drill; it is not a setting.
    #[serde(skip)]
    pub is_read_only: bool,
}

impl Settings {
    fn default_region() -> String {
        "us-east-1".to_owned()
    }

    fn default_models() -> bool {
        true
    }

    fn default_timeout_s() -> u64 {
        20
    }

    /// Checks the values, but not the files that they name.
    pub fn check(&self) -> anyhow::Result<()> {
        let Self {
            endpoint,
            timeout_s,
            ..
        } = self;
        ensure!(
            (1..=120).contains(timeout_s),
            "objects.timeout_s: {timeout_s} is not in 1..=120"
        );
        ensure!(
            endpoint.starts_with("https://") || self.allow_http || is_loopback_url(endpoint),
            "objects.endpoint: {endpoint} does not use https; objects.allow_http = true allows this"
        );
        split_bucket_url(&self.url).context("objects.url")?;
        Ok(())
    }
}

/// Whether a URL has a loopback address.
pub fn is_loopback_url(url: &str) -> bool {
    let host = url
        .parse::<http::Uri>()
        .ok()
        .and_then(|uri| uri.host().map(str::to_owned))
        .unwrap_or_default();
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

/// Splits `s3://bucket/prefix`.
pub fn split_bucket_url(url: &str) -> anyhow::Result<(&str, &str)> {
    let rest = url
        .strip_prefix(S3_URL_SCHEME)
        .with_context(|| format!("`{url}` does not begin with {S3_URL_SCHEME}"))?;
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    ensure!(
        !bucket.is_empty(),
        "`{url}` has no bucket name; use s3://BUCKET/PREFIX"
    );
    Ok((bucket, prefix.trim_matches('/')))
}
