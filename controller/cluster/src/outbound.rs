//! The HTTP client for services that operators configure: an OIDC provider, webhooks, a trace collector.
//!
//! Calls block, so callers use a thread for them. Each call has a time limit.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use ureq::config::ConfigBuilder;
use ureq::http::Uri;
use ureq::tls::{PemItem, RootCerts, TlsConfig};
use ureq::typestate::AgentScope;

/// The longest answer that is read.
const ANSWER_BYTES: u64 = 1 << 20;

/// A client that trusts the CAs in one file.
#[derive(Debug, Clone)]
pub struct Client(ureq::Agent);

/// The answer to a POST.
#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub body: Vec<u8>,
}

/// The system's bundle of CAs, the default of every `ca` setting. Without one, errors name Debian's.
pub fn system_ca() -> PathBuf {
    const DEBIAN: &str = "/etc/ssl/certs/ca-certificates.crt";
    const RED_HAT: &str = "/etc/pki/tls/certs/ca-bundle.crt";
    let found = [DEBIAN, RED_HAT]
        .into_iter()
        .find(|path| Path::new(path).exists());
    found.unwrap_or(DEBIAN).into()
}

impl Client {
    /// A client for HTTPS only.
    pub fn new(ca: &Path, timeout: Duration) -> anyhow::Result<Self> {
        let mut roots = Vec::new();
        let pem = std::fs::read(ca).with_context(|| format!("read {}", ca.display()))?;
        for item in ureq::tls::parse_pem(&pem) {
            if let PemItem::Certificate(certificate) = item? {
                roots.push(certificate);
            }
        }
        ensure!(
            !roots.is_empty(),
            "{} contains no certificate",
            ca.display()
        );
        let tls = TlsConfig::builder()
            .root_certs(RootCerts::new_with_certs(&roots))
            .unversioned_rustls_crypto_provider(izar_common::tls::provider());
        let config = settings(timeout).tls_config(tls.build()).https_only(true);
        Ok(Self(config.build().into()))
    }

    /// A client for plain HTTP to a neighbour, so it uses no proxy.
    pub fn plain(timeout: Duration) -> Self {
        Self(settings(timeout).proxy(None).build().into())
    }

    /// A client for one URL, which may use plain HTTP if it is on this machine. Errors do not repeat the
    /// URL, because it can contain a token.
    pub fn for_url(url: &str, ca: &Path, timeout: Duration) -> anyhow::Result<Self> {
        let uri: Uri = url.parse().context("the URL is not valid")?;
        match (uri.scheme_str(), uri.host()) {
            (Some("https"), Some(_)) => Self::new(ca, timeout),
            (Some("http"), Some("localhost" | "127.0.0.1" | "[::1]")) => Ok(Self::plain(timeout)),
            _ => anyhow::bail!("the URL must begin with https://, unless its host is localhost"),
        }
    }

    /// Returns the body of a successful answer.
    pub fn get(&self, url: &str) -> anyhow::Result<Vec<u8>> {
        read(self.0.get(url).call()?.into_body())
    }

    /// Returns the answer, whatever its status. Redirects are not followed, because they would drop the body.
    pub fn post(&self, url: &str, headers: &[(&str, &str)], body: &[u8]) -> anyhow::Result<Answer> {
        let config = self.0.post(url).config();
        let mut request = config.http_status_as_error(false).max_redirects(0).build();
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = request.send(body)?;
        Ok(Answer {
            status: response.status().as_u16(),
            body: read(response.into_body())?,
        })
    }
}

fn settings(timeout: Duration) -> ConfigBuilder<AgentScope> {
    ureq::Agent::config_builder()
        .max_idle_connections(0)
        .timeout_global(Some(timeout))
}

fn read(mut body: ureq::Body) -> anyhow::Result<Vec<u8>> {
    Ok(body.with_config().limit(ANSWER_BYTES).read_to_vec()?)
}

/// Reads a password, a token or a URL from its file.
pub fn secret(file: &Path) -> anyhow::Result<String> {
    let text = std::fs::read_to_string(file).with_context(|| format!("read {}", file.display()))?;
    let text = text.trim_end_matches(['\r', '\n']);
    ensure!(!text.is_empty(), "{} is empty", file.display());
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_http_stays_on_this_machine() {
        let client = |url| Client::for_url(url, Path::new("missing"), Duration::from_secs(1));
        assert!(client("http://127.0.0.1:4318/v1/traces").is_ok());
        for url in ["http://example.org/token", "example.org", "ftp://localhost"] {
            let error = client(url).unwrap_err().to_string();
            assert!(error.contains("https://"), "{url}: {error}");
        }
    }
}
