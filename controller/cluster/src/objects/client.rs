//! Makes the object store's client from `[objects]`.

use anyhow::Context;
use izar_config::objects::Settings;
use izar_s3::{S3Client, S3ConnectionSettings, S3SettingNames};

use crate::outbound;

/// Few, because clients and background work repeat their requests too.
const MAX_S3_RETRIES: usize = 2;

const S3_SETTING_NAMES: S3SettingNames = S3SettingNames {
    endpoint: "objects.endpoint",
    region: "objects.region",
    key_id: "objects.access_key_id",
    secret: "objects.secret_file",
    ca: "objects.ca",
    tls_12: "objects.min_tls = \"1.2\"",
    virtual_host: "objects.virtual_host = true",
};

/// Checks the settings and reads their files, without connecting to the store.
pub fn build_client(settings: &Settings) -> anyhow::Result<S3Client> {
    settings.check()?;
    let access = S3ConnectionSettings {
        endpoint: settings.endpoint.clone(),
        region: settings.region.clone(),
        key_id: settings.access_key_id.clone(),
        secret: outbound::read_secret(&settings.secret_file).context(S3_SETTING_NAMES.secret)?,
        token: None,
        ca: Some(settings.ca.clone()),
        min_tls: settings.min_tls,
        is_virtual_hosted: settings.virtual_host,
        setting_names: &S3_SETTING_NAMES,
    };
    S3Client::new(&settings.url, access, MAX_S3_RETRIES)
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
        let client = |settings| build_client(&serde_json::from_value(settings).unwrap());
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
