//! Finds the client of each connection and request, and limits how many connections a client has.
//!
//! A proxy that sends `X-Forwarded-For` shares its connections among clients. So each running
//! request counts as a connection of its client, and the proxy's own connections do not count.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use axum::http::{HeaderName, HeaderValue, Request};
use izar_cluster::metrics::ControllerMetrics;
use izar_common::clock::wall_ms;
use izar_config::api::proxies::TrustedProxies;
use izar_gateway::middleware::RequestMiddleware;
use izar_inference::error::Error;
use izar_inference::permits::{KeyedSemaphore, Permit};
use tokio::net::TcpStream;

use super::proxy_header;
use super::source::ConnectionSource;

const FORWARDED_FOR_HEADER: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The paths that a proxy may request on its own behalf. They need no API key, and leave no record.
const HEALTH_PROBE_PATHS: [&str; 4] = ["/healthz", "/health", "/readyz", "/metrics"];

/// Limits the connections of each client address, across all listeners.
pub struct ClientConnectionLimiter {
    proxies: TrustedProxies,
    address_permits: KeyedSemaphore<IpAddr>,
    max_per_address: u32,
    proxy_header_timeout: Duration,
    metrics: Arc<ControllerMetrics>,
    /// The minute of the last warning. A misconfigured proxy fails with every connection.
    warned_minute: AtomicU64,
}

impl ClientConnectionLimiter {
    pub fn new(proxies: TrustedProxies, middleware: &RequestMiddleware) -> Self {
        Self {
            proxies,
            address_permits: KeyedSemaphore::new(usize::MAX),
            max_per_address: middleware.limits.connections_per_address,
            proxy_header_timeout: middleware.limits.handshake_timeout(),
            metrics: middleware.metrics.clone(),
            warned_minute: AtomicU64::new(0),
        }
    }

    /// Classifies a peer as a client or a proxy. If it is `UnresolvedProxy`, it must send a PROXY header first.
    pub fn classify_peer(&self, peer: IpAddr) -> ConnectionSource {
        ConnectionSource::classify(&self.proxies, peer)
    }

    /// Reads a PROXY header. `None` means that the connection must be closed.
    pub async fn read_proxy_header(
        &self,
        stream: &mut TcpStream,
        proxy: IpAddr,
    ) -> Option<ConnectionSource> {
        let header = tokio::time::timeout(
            self.proxy_header_timeout,
            proxy_header::read_client_address(stream),
        );
        let reason = match header.await {
            Ok(Ok(client_address)) => {
                return Some(ConnectionSource::from_proxy_header(
                    &self.proxies,
                    proxy,
                    client_address,
                ));
            }
            Ok(Err(error)) if error.kind() == ErrorKind::InvalidData => error.to_string(),
            // Some health checks only connect and leave.
            Ok(Err(_)) => return None,
            Err(_) => "it did not arrive within limits.handshake_ms".to_owned(),
        };
        self.metrics.refused.with_labels(&["proxy_header"]).add(1);
        let minute = wall_ms() / 60_000;
        if self.warned_minute.swap(minute, Relaxed) != minute {
            log::warn!(proxy:%, reason:%; "a trusted proxy sent no valid PROXY header");
        }
        None
    }

    /// Counts a connection of an address, unless it has too many.
    pub fn admit_connection(&self, address: IpAddr) -> Option<Permit<IpAddr>> {
        let permit = self
            .address_permits
            .try_acquire(&client_network(address), self.max_per_address);
        if permit.is_none() {
            self.metrics.refused.with_labels(&["address"]).add(1);
        }
        permit
    }

    /// Returns the client's address, and the permit that a forwarded request holds until its end.
    pub fn admit_request<B>(
        &self,
        source: ConnectionSource,
        request: &Request<B>,
    ) -> Result<(IpAddr, Option<Permit<IpAddr>>), Error> {
        if let ConnectionSource::Client(address) = source {
            return Ok((address, None));
        }
        let forwarded_for = request.headers().get_all(FORWARDED_FOR_HEADER);
        let address = match source.resolve_client(
            &self.proxies,
            forwarded_for.iter().map(HeaderValue::as_bytes),
        ) {
            Ok(address) => address,
            // Not the proxy's address, because `/readyz` reveals more to a key that is used from its allowed networks.
            Err(_) if HEALTH_PROBE_PATHS.contains(&request.uri().path()) => {
                return Ok((Ipv4Addr::UNSPECIFIED.into(), None));
            }
            Err(cause) => {
                return Err(Error::Invalid {
                    field: None,
                    message: format!(
                        "the client's address is unknown: {cause}; ask an operator to check the \
                         proxy and api.trusted_proxies"
                    ),
                });
            }
        };
        let limit = self.max_per_address;
        let permit = self
            .address_permits
            .try_acquire(&client_network(address), limit);
        let permit = permit.ok_or_else(|| Error::RateLimited {
            reason: format!("{address} is at its limit of {limit} concurrent requests"),
            retry_after_s: 1,
        })?;
        Ok((address, Some(permit)))
    }
}

/// The network that counts as one client: an IPv4 address, or an IPv6 /64, because a single
/// household or server usually has a whole /64.
pub fn client_network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
    }
}
