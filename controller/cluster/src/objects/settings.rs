//! The `[objects]` table of the configuration.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use izar_common::tls::MinVersion;
use izar_s3::{Access, Client, Names};
use serde::Deserialize;

use crate::outbound;

/// Few, because clients and background work repeat their requests too.
const RETRIES: usize = 2;

const NAMES: Names = Names {
    endpoint: "objects.endpoint",
    region: "objects.region",
    key_id: "objects.access_key_id",
    secret: "objects.secret_file",
    ca: "objects.ca",
    tls_12: "objects.min_tls = \"1.2\"",
    virtual_host: "objects.virtual_host = true",
};

/// The object store, the same for all controllers of a site.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// `s3://BUCKET/PREFIX`. The bucket must exist.
    pub url: String,
    /// The store's address, such as `https://store.example:9000`.
    pub endpoint: String,
    /// The id of the access key.
    pub access_key_id: String,
    /// The file with its secret.
    pub secret_file: PathBuf,
    /// Default `us-east-1`.
    #[serde(default = "Settings::region")]
    pub region: String,
    /// The store's CA. Default: the system's.
    #[serde(default = "outbound::system_ca")]
    pub ca: PathBuf,
    /// `1.3` (default) or `1.2`.
    #[serde(default)]
    pub min_tls: MinVersion,
    /// Allows plain HTTP beyond loopback. Default false.
    #[serde(default)]
    pub allow_http: bool,
    /// Puts the bucket into the host name. Default false.
    #[serde(default)]
    pub virtual_host: bool,
    /// Whether model files move there too. Default true.
    #[serde(default = "Settings::models")]
    pub models: bool,
    /// Seconds for one request of at most 8 MiB. Default 20, from 1 to 120.
    #[serde(default = "Settings::timeout_s")]
    pub timeout_s: u64,
    /// Set for a drill; it is not a setting.
    #[serde(skip)]
    pub is_read_only: bool,
}

impl Settings {
    fn region() -> String {
        "us-east-1".to_owned()
    }

    fn models() -> bool {
        true
    }

    fn timeout_s() -> u64 {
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
            endpoint.starts_with("https://")
                || self.allow_http
                || izar_s3::on_this_machine(endpoint),
            "objects.endpoint: {endpoint} does not use https; objects.allow_http = true allows this"
        );
        izar_s3::split(&self.url).context("objects.url")?;
        Ok(())
    }

    /// Checks the settings and reads their files, without connecting to the store.
    pub fn client(&self) -> anyhow::Result<Client> {
        self.check()?;
        let access = Access {
            endpoint: self.endpoint.clone(),
            region: self.region.clone(),
            key_id: self.access_key_id.clone(),
            secret: outbound::secret(&self.secret_file).context(NAMES.secret)?,
            token: None,
            ca: Some(self.ca.clone()),
            min_tls: self.min_tls,
            is_virtual: self.virtual_host,
            names: &NAMES,
        };
        Client::new(&self.url, access, RETRIES)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_wrong_setting_is_named_before_anything_connects() {
        let secret = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&secret, "secret").unwrap();
        let good = json!({"url": "s3://b/p", "endpoint": "http://127.0.0.1:1", "access_key_id": "k", "secret_file": secret.path()});
        let client = |settings| {
            serde_json::from_value::<Settings>(settings)
                .unwrap()
                .client()
        };
        client(good.clone()).unwrap();
        for (name, value) in [
            ("url", json!("b/p")),
            ("endpoint", json!("http://store.example")),
            ("endpoint", json!("http://127.0.0.1:1/bucket")),
            ("endpoint", json!("http://127.0.0.1:99999")),
            ("access_key_id", json!("")),
            ("region", json!("a\nb")),
            ("secret_file", json!("/dev/null")),
            ("virtual_host", json!(true)),
            ("timeout_s", json!(0)),
        ] {
            let mut settings = good.clone();
            settings[name] = value;
            let error = format!("{:#}", client(settings).unwrap_err());
            assert!(error.contains(&format!("objects.{name}")), "{error}");
        }
    }
}
