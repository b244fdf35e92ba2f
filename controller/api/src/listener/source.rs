//! Decides who the client is, by following trusted proxies back to the first untrusted address.
//!
//! If a proxy fails to name its client, the request has no client address. Falling back on the proxy's address would
//! give every client the rights of the proxy's network.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use izar_config::api::proxies::{ClientAddressForwarding, TrustedProxies};

/// Where a connection comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionSource {
    Client(IpAddr),
    /// A proxy that names the client of each request in `X-Forwarded-For`.
    ForwardingProxy(IpAddr),
    /// A proxy that has not named the client in a PROXY header.
    UnresolvedProxy(IpAddr),
}

/// Why a request has no client. Anybody may read this, so it shows no internal addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ClientAddressError {
    #[error("a trusted proxy did not add it to X-Forwarded-For")]
    MissingForwardedFor,
    #[error("a trusted proxy's entry in X-Forwarded-For is not an IP address")]
    MalformedForwardedFor,
    #[error("a trusted proxy did not pass it on by the PROXY protocol")]
    MissingProxyHeader,
}

impl ConnectionSource {
    /// Classifies an address as a client or a trusted proxy, before any header is read.
    pub fn classify(proxies: &TrustedProxies, address: IpAddr) -> Self {
        let address = address.to_canonical();
        match proxies.mechanism(address) {
            None => Self::Client(address),
            Some(ClientAddressForwarding::ForwardedFor) => Self::ForwardingProxy(address),
            Some(ClientAddressForwarding::ProxyProtocol) => Self::UnresolvedProxy(address),
        }
    }

    /// The source of a connection for which the PROXY header of `proxy` has named `client_address`.
    pub fn from_proxy_header(
        proxies: &TrustedProxies,
        proxy: IpAddr,
        client_address: Option<IpAddr>,
    ) -> Self {
        match client_address {
            // A program on the proxy's own host.
            Some(address) if address.to_canonical() == proxy => Self::Client(proxy),
            Some(address) => Self::classify(proxies, address),
            None => Self::UnresolvedProxy(proxy),
        }
    }

    /// Finds the client of a request with these lines of `X-Forwarded-For`.
    ///
    /// Entries to the left of the client's are the client's own claim, and are not even parsed.
    pub fn resolve_client<'a>(
        self,
        proxies: &TrustedProxies,
        lines: impl DoubleEndedIterator<Item = &'a [u8]>,
    ) -> Result<IpAddr, ClientAddressError> {
        let mut hops = lines
            .rev()
            .flat_map(|line| line.rsplit(|byte| *byte == b','));
        let mut source = self;
        let mut named_by = None;
        loop {
            let proxy = match source {
                Self::Client(address) => return Ok(address),
                Self::UnresolvedProxy(_) => return Err(ClientAddressError::MissingProxyHeader),
                Self::ForwardingProxy(proxy) => proxy,
            };
            source = match hops.next() {
                Some(hop) => Self::classify(
                    proxies,
                    parse_hop(hop).ok_or(ClientAddressError::MalformedForwardedFor)?,
                ),
                // A program on the proxy's own host.
                None if named_by == Some(proxy) => return Ok(proxy),
                None => return Err(ClientAddressError::MissingForwardedFor),
            };
            named_by = Some(proxy);
        }
    }
}

/// Parses an address, which some proxies write with a port or in brackets.
fn parse_hop(hop: &[u8]) -> Option<IpAddr> {
    let hop = std::str::from_utf8(hop.trim_ascii()).ok()?;
    if let Some(inner) = hop.strip_prefix('[').and_then(|hop| hop.strip_suffix(']')) {
        return inner.parse::<Ipv6Addr>().ok().map(IpAddr::from);
    }
    let with_port = || hop.parse::<SocketAddr>().ok().map(|socket| socket.ip());
    hop.parse().ok().or_else(with_port)
}
