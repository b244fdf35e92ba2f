//! Turns `--objects` and the `AWS_*` variables into a controller's settings.

use std::path::Path;

use anyhow::ensure;
use izar_common::tls::MinTlsVersion;
use izar_s3::S3ConnectionSettings;
use serde_json::json;

use crate::ready_file::write_private;

/// Writes the secret into `dir`, and returns the `[objects]` table. Each site gets a prefix of its own.
pub fn settings_toml(url: &str, site: &str, dir: &Path) -> anyhow::Result<String> {
    izar_config::objects::split_bucket_url(url)?;
    let access = S3ConnectionSettings::from_environment()?;
    ensure!(
        access.token.is_none(),
        "AWS_SESSION_TOKEN is set, but controllers need a permanent access key"
    );
    let secret_file = dir.join("objects.secret");
    write_private(&secret_file, access.secret.as_bytes())?;

    let mut settings = vec![
        (
            "url",
            json!(format!("{}/{site}", url.trim_end_matches('/'))),
        ),
        ("endpoint", json!(access.endpoint)),
        ("allow_http", json!(access.endpoint.starts_with("http://"))),
        ("region", json!(access.region)),
        ("access_key_id", json!(access.key_id)),
        ("secret_file", json!(secret_file.to_string_lossy())),
        ("virtual_host", json!(access.is_virtual_hosted)),
    ];
    if access.min_tls == MinTlsVersion::Tls12 {
        settings.push(("min_tls", json!("1.2")));
    }
    if let Some(ca) = access.ca {
        settings.push(("ca", json!(std::path::absolute(ca)?.to_string_lossy())));
    }
    let mut text = "\n[objects]\n".to_owned();
    for (name, value) in settings {
        // These JSON values are TOML too.
        text += &format!("{name} = {value}\n");
    }
    Ok(text)
}
