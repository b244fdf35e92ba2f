//! The connections to guard services. `izar-inference` decides what is sent, and reads the verdicts.
//!
//! A guard is a neighbour, so calls use no proxy and follow no redirect. Each service has its own pool, and a
//! call occupies no thread while it waits.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use hyper::header::HeaderValue;
use hyper::{Request, Uri};
use izar_config::guards::Settings;
use izar_http::{Client, Connector, Route};
use tokio::net::TcpStream;

use crate::outbound;

/// A service in this controller's settings.
pub struct Service {
    pub settings: Settings,
    endpoint: Uri,
    key: Option<HeaderValue>,
    client: Client,
}

/// Reads the keys and CAs of all services. Nothing is connected yet.
pub fn services(all: &BTreeMap<String, Settings>) -> anyhow::Result<BTreeMap<String, Service>> {
    let open = |(name, settings): (&String, _)| {
        let service = Service::new(settings).with_context(|| format!("guards.{name}"))?;
        Ok((name.clone(), service))
    };
    all.iter().map(open).collect()
}

impl Service {
    fn new(settings: &Settings) -> anyhow::Result<Self> {
        let endpoint = settings.endpoint()?;
        let is_secure = endpoint.scheme_str() == Some("https");
        let tls = is_secure.then(|| outbound::tls(&settings.ca)).transpose()?;
        let key = settings.api_key_file.as_deref().map(|file| {
            HeaderValue::try_from(outbound::secret(file)?)
                .context("api_key_file must have one line")
        });
        Ok(Self {
            settings: settings.clone(),
            endpoint,
            key: key.transpose()?,
            client: Client::pooled(Connector::new(Route::Direct, tls)),
        })
    }

    /// How long a verdict may take. Callers enforce it.
    pub fn timeout(&self) -> Duration {
        Duration::from_millis(self.settings.timeout_ms)
    }

    /// Checks that something listens at its address, and sends nothing. Cancellation-safe.
    pub async fn connect(&self) -> anyhow::Result<()> {
        let is_secure = self.endpoint.scheme_str() == Some("https");
        let port = self
            .endpoint
            .port_u16()
            .unwrap_or(if is_secure { 443 } else { 80 });
        let address = format!("{}:{port}", self.endpoint.host().unwrap_or_default());
        let connected = tokio::time::timeout(self.timeout(), TcpStream::connect(address)).await;
        let connected = connected.unwrap_or_else(|late| Err(late.into()));
        connected.map(drop).context("the connection to it failed")
    }

    /// Sends JSON, and returns a reply of up to `limit` bytes. Cancellation-safe.
    ///
    /// Tenants may read an error's outermost message. Only its causes name the address.
    pub async fn post(&self, json: Vec<u8>, limit: usize) -> anyhow::Result<Bytes> {
        let mut request = Request::post(&self.endpoint).header("content-type", "application/json");
        if let Some(key) = &self.key {
            request = request.header("x-api-key", key);
        }
        let sent = self.client.send(request.body(izar_http::body(json))?);
        let response = sent.await.context("the connection to it failed")?;
        let status = response.status();
        ensure!(status.is_success(), "it answered {}", status.as_u16());
        izar_http::read(response.into_body(), limit)
            .await
            .context("its reply is too long or incomplete")
    }
}
