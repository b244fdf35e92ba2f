//! The endpoint of an S3 store, and the credentials for it.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use izar_common::tls::MinTlsVersion;
use izar_config::objects::is_loopback_url;

/// The address of the store, and the credentials for it.
pub struct S3ConnectionSettings {
    pub endpoint: String,
    pub region: String,
    pub key_id: String,
    pub secret: String,
    pub token: Option<String>,
    pub ca: Option<PathBuf>,
    pub min_tls: MinTlsVersion,
    /// Whether the bucket's name goes before the host's name, instead of into the path.
    pub is_virtual_hosted: bool,
    pub setting_names: &'static S3SettingNames,
}

/// The names of the settings, as error messages spell them.
#[derive(Debug)]
pub struct S3SettingNames {
    pub endpoint: &'static str,
    pub region: &'static str,
    pub key_id: &'static str,
    pub secret: &'static str,
    pub ca: &'static str,
    /// These two include their value.
    pub tls_12: &'static str,
    pub virtual_host: &'static str,
}

const ENVIRONMENT_VARIABLE_NAMES: S3SettingNames = S3SettingNames {
    endpoint: "AWS_ENDPOINT_URL",
    region: "AWS_REGION",
    key_id: "AWS_ACCESS_KEY_ID",
    secret: "AWS_SECRET_ACCESS_KEY",
    ca: "SSL_CERT_FILE",
    tls_12: "IZAR_S3_MIN_TLS=1.2",
    virtual_host: "IZAR_S3_ADDRESSING=virtual",
};

impl S3ConnectionSettings {
    /// Reads the endpoint and the credentials from a command's environment.
    pub fn from_environment() -> anyhow::Result<Self> {
        Self::from_variables(|name| std::env::var(name).ok())
    }

    /// Reads the environment variables. An empty one counts as unset, because a line in an
    /// environment file may be left empty.
    fn from_variables(variable: impl Fn(&str) -> Option<String>) -> anyhow::Result<Self> {
        let get = |name: &str| variable(name).filter(|value| !value.is_empty());
        let require = |name: &str| {
            get(name).with_context(|| {
                format!("{name} is not set: the access key of the store comes from the environment")
            })
        };
        let region = get("AWS_REGION")
            .or_else(|| get("AWS_DEFAULT_REGION"))
            .unwrap_or_else(|| "us-east-1".to_owned());
        let endpoint = get("AWS_ENDPOINT_URL_S3").or_else(|| get("AWS_ENDPOINT_URL"));
        let endpoint = endpoint.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let allows_http = get("AWS_ALLOW_HTTP").is_some_and(|value| value == "true")
            || is_loopback_url(&endpoint);
        ensure!(
            endpoint.starts_with("https://") || allows_http && endpoint.starts_with("http://"),
            "AWS_ENDPOINT_URL: {endpoint} does not use https. AWS_ALLOW_HTTP=true allows this: backups are still encrypted, but others on the network could destroy them or use the access key"
        );
        let min_tls = match get("IZAR_S3_MIN_TLS").as_deref() {
            None | Some("1.3") => MinTlsVersion::Tls13,
            Some("1.2") => MinTlsVersion::Tls12,
            Some(other) => bail!("IZAR_S3_MIN_TLS is {other:?}; use 1.2 or 1.3"),
        };
        let is_virtual_hosted = match get("IZAR_S3_ADDRESSING").as_deref() {
            None | Some("path") => false,
            Some("virtual") => true,
            Some(other) => bail!("IZAR_S3_ADDRESSING is {other:?}; use path or virtual"),
        };
        Ok(Self {
            setting_names: &ENVIRONMENT_VARIABLE_NAMES,
            min_tls,
            is_virtual_hosted,
            region,
            key_id: require("AWS_ACCESS_KEY_ID")?,
            secret: require("AWS_SECRET_ACCESS_KEY")?,
            token: get("AWS_SESSION_TOKEN"),
            ca: get("SSL_CERT_FILE").map(PathBuf::from),
            endpoint,
        })
    }
}

/// The address of a bucket that is a virtual host of its store.
pub(crate) fn virtual_host_url(
    endpoint: &str,
    bucket: &str,
    names: &S3SettingNames,
) -> anyhow::Result<String> {
    let uri: hyper::Uri = endpoint.parse().context(names.endpoint)?;
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    ensure!(
        host.parse::<IpAddr>().is_err(),
        "{} needs a host name in {}, not the address {host}",
        names.virtual_host,
        names.endpoint
    );
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.');
    ensure!(
        bucket.bytes().all(is_allowed),
        "bucket {bucket:?} cannot be a part of a host name; do not set {}",
        names.virtual_host
    );
    Ok(endpoint
        .trim_end_matches('/')
        .replacen("://", &format!("://{bucket}."), 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> anyhow::Result<S3ConnectionSettings> {
        S3ConnectionSettings::from_variables(|name| {
            variables
                .iter()
                .find(|(n, _)| *n == name)
                .map(|(_, value)| (*value).to_owned())
        })
    }

    const KEY: [(&str, &str); 2] = [
        ("AWS_ACCESS_KEY_ID", "id"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
    ];

    #[test]
    fn only_this_machine_is_used_without_tls_unless_allowed() {
        let allowed = |endpoint: &str, allow_http: &str| {
            read(&[
                KEY[0],
                KEY[1],
                ("AWS_ENDPOINT_URL", endpoint),
                ("AWS_ALLOW_HTTP", allow_http),
            ])
            .is_ok()
        };
        for endpoint in [
            "https://minio.example:9000",
            "http://127.0.0.1:9000",
            "http://[::1]:9000",
            "http://localhost",
        ] {
            assert!(allowed(endpoint, ""), "{endpoint}");
        }
        for endpoint in [
            "http://10.0.0.1:9000",
            "http://127.0.0.1.example",
            "http://localhost.example:1",
        ] {
            assert!(
                !allowed(endpoint, "") && allowed(endpoint, "true"),
                "{endpoint}"
            );
        }
        assert!(!allowed("ftp://127.0.0.1", "true"));
    }

    #[test]
    fn a_missing_variable_is_named_and_others_have_defaults() {
        let error = read(&[KEY[0], ("AWS_SECRET_ACCESS_KEY", "")])
            .err()
            .unwrap()
            .to_string();
        assert!(
            error.contains("AWS_SECRET_ACCESS_KEY is not set"),
            "{error}"
        );
        let access = read(&[KEY[0], KEY[1], ("AWS_REGION", "eu-central-1")]).unwrap();
        assert_eq!(access.endpoint, "https://s3.eu-central-1.amazonaws.com");
    }

    #[test]
    fn a_virtual_host_has_the_bucket_before_the_name_of_the_store() {
        let address = virtual_host_url(
            "https://obs.example:9000/",
            "obs",
            &ENVIRONMENT_VARIABLE_NAMES,
        )
        .unwrap();
        assert_eq!(address, "https://obs.obs.example:9000");
        assert!(virtual_host_url("https://[::1]:9000", "b", &ENVIRONMENT_VARIABLE_NAMES).is_err());
        assert!(
            virtual_host_url("https://obs.example", "a_b", &ENVIRONMENT_VARIABLE_NAMES).is_err()
        );
        assert!(read(&[KEY[0], KEY[1], ("IZAR_S3_ADDRESSING", "true")]).is_err());
    }
}
