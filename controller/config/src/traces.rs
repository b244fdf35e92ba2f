//! `[traces]`: the OpenTelemetry collector.

use std::path::PathBuf;

use anyhow::ensure;
use schemars::JsonSchema;
use serde::Deserialize;

/// `[traces]` in the configuration.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "TraceSettings")]
pub struct Settings {
    /// Where the collector takes OTLP over HTTP, such as `http://localhost:4318/v1/traces`.
    pub url: String,
    /// The share of requests without a `traceparent` that are traced, from 0 to 1. Default 1.
    #[serde(default = "default_sample_ratio")]
    pub sample_ratio: f64,
    /// Certificates of the CAs that may vouch for the collector. Default: Debian's bundle.
    #[serde(default = "crate::system_ca")]
    #[schemars(extend("format" = "path"))]
    pub ca: PathBuf,
    /// Allows `http://` for a collector on another host. Default: false.
    #[serde(default)]
    pub allow_http: bool,
}

fn default_sample_ratio() -> f64 {
    1.0
}

impl Settings {
    /// Checks the ratio. The exporter calls this, and checks the URL itself.
    pub fn check(&self) -> anyhow::Result<()> {
        let ratio = self.sample_ratio;
        ensure!(
            (0.0..=1.0).contains(&ratio),
            "sample_ratio: {ratio} is not between 0 and 1"
        );
        Ok(())
    }
}
