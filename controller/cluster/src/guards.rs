//! The connections to guard services. `izar-inference` decides what is sent, and reads the verdicts.
//!
//! A guard runs in the operator's own network, so calls use no proxy and follow no redirect. Each service has its own
//! connection pool, and a call occupies no thread while it waits.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use hyper::header::HeaderValue;
use hyper::{Request, Uri};
use izar_config::guards::Settings;
use izar_http::{ClientConnector, ConnectionRoute, HttpClient};
use tokio::net::TcpStream;

use crate::outbound;

/// The client for one guard service in this controller's settings.
pub struct GuardServiceClient {
    pub settings: Settings,
    endpoint: Uri,
    api_key: Option<HeaderValue>,
    client: HttpClient,
}

/// Reads the keys and CAs of all services. Nothing is connected yet.
pub fn build_clients(
    settings_by_name: &BTreeMap<String, Settings>,
) -> anyhow::Result<BTreeMap<String, GuardServiceClient>> {
    let open = |(name, settings): (&String, _)| {
        let service =
            GuardServiceClient::new(settings).with_context(|| format!("guards.{name}"))?;
        Ok((name.clone(), service))
    };
    settings_by_name.iter().map(open).collect()
}

impl GuardServiceClient {
    fn new(settings: &Settings) -> anyhow::Result<Self> {
        let endpoint = settings.endpoint()?;
        let is_secure = endpoint.scheme_str() == Some("https");
        let tls = is_secure
            .then(|| outbound::load_tls(&settings.ca))
            .transpose()?;
        let key = settings.api_key_file.as_deref().map(|file| {
            // As text, a header value must be ASCII.
            HeaderValue::from_bytes(outbound::read_secret(file)?.as_bytes())
                .context("api_key_file must have one line")
        });
        Ok(Self {
            settings: settings.clone(),
            endpoint,
            api_key: key.transpose()?,
            client: HttpClient::pooled(ClientConnector::new(ConnectionRoute::Direct, tls)),
        })
    }

    /// How long a verdict may take. Callers enforce it.
    pub fn timeout(&self) -> Duration {
        Duration::from_millis(self.settings.timeout_ms)
    }

    /// Checks that something listens at its address, and sends nothing. Cancellation-safe.
    pub async fn check_reachable(&self) -> anyhow::Result<()> {
        let is_secure = self.endpoint.scheme_str() == Some("https");
        let port = self
            .endpoint
            .port_u16()
            .unwrap_or(if is_secure { 443 } else { 80 });
        let address = format!("{}:{port}", self.endpoint.host().unwrap_or_default());
        let connected = tokio::time::timeout(self.timeout(), TcpStream::connect(address)).await;
        let connected = connected.unwrap_or_else(|elapsed| Err(elapsed.into()));
        connected.map(drop).context("the connection to it failed")
    }

    /// Sends JSON, and returns a response body of up to `max_bytes`. Cancellation-safe.
    ///
    /// Tenants may read an error's outermost message. Only its causes name the address.
    pub async fn post(&self, json: Vec<u8>, max_bytes: usize) -> anyhow::Result<Bytes> {
        let mut request = Request::post(&self.endpoint).header("content-type", "application/json");
        if let Some(key) = &self.api_key {
            request = request.header("x-api-key", key);
        }
        let sent = self.client.send(request.body(json.into())?);
        let response = sent.await.context("the connection to it failed")?;
        let status = response.status();
        ensure!(status.is_success(), "it answered {}", status.as_u16());
        izar_http::read_body(response.into_body(), max_bytes)
            .await
            .context("its reply is too long or incomplete")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_any_one_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let settings = serde_json::json!({"url": "http://127.0.0.1", "api_key_file": file.path()});
        let settings: Settings = serde_json::from_value(settings).unwrap();

        std::fs::write(file.path(), "密钥\n").unwrap();
        let client = GuardServiceClient::new(&settings).unwrap();
        assert_eq!(client.api_key.unwrap(), "密钥");

        std::fs::write(file.path(), "two\nlines\n").unwrap();
        assert!(GuardServiceClient::new(&settings).is_err());
    }
}
