//! `[api.trusted_proxies]`: the proxies that may state their client's address.
//!
//! Each is trusted for one mechanism. A proxy that passes TLS through also passes a forged `X-Forwarded-For` through.

use std::net::IpAddr;

use anyhow::{anyhow, ensure};
use ipnet::IpNet;
use schemars::JsonSchema;
use serde::Deserialize;

/// The proxies whose word on a client's address counts, on both listeners. No address may be in
/// both lists.
#[derive(Debug, Clone, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TrustedProxies {
    /// Addresses or networks of proxies that decrypt requests, and put their client's address at
    /// the end of `X-Forwarded-For`. Default: none.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    forwarded_for: Vec<TrustedProxyCidr>,
    /// Addresses or networks of proxies that begin every connection with a header of the PROXY
    /// protocol, version 1 or 2. Default: none.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    proxy_protocol: Vec<TrustedProxyCidr>,
}

/// How a proxy passes on its client's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientAddressForwarding {
    ForwardedFor,
    ProxyProtocol,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(try_from = "String")]
struct TrustedProxyCidr(IpNet);

impl TrustedProxies {
    /// What an address is trusted for, if it is a proxy's.
    pub fn mechanism(&self, address: IpAddr) -> Option<ClientAddressForwarding> {
        let address = address.to_canonical();
        let is_in =
            |list: &[TrustedProxyCidr]| list.iter().any(|network| network.0.contains(&address));
        if is_in(&self.forwarded_for) {
            return Some(ClientAddressForwarding::ForwardedFor);
        }
        is_in(&self.proxy_protocol).then_some(ClientAddressForwarding::ProxyProtocol)
    }

    pub(super) fn check(&self) -> anyhow::Result<()> {
        for TrustedProxyCidr(forwarded) in &self.forwarded_for {
            for TrustedProxyCidr(proxied) in &self.proxy_protocol {
                ensure!(
                    !forwarded.contains(proxied) && !proxied.contains(forwarded),
                    "api.trusted_proxies: {forwarded} in forwarded_for overlaps {proxied} in \
                     proxy_protocol; trust each proxy for one mechanism only"
                );
            }
        }
        Ok(())
    }
}

impl TryFrom<String> for TrustedProxyCidr {
    type Error = anyhow::Error;

    fn try_from(text: String) -> anyhow::Result<Self> {
        let single = text.parse::<IpAddr>().map(IpNet::from);
        let network = single.or_else(|_| text.parse::<IpNet>()).map_err(|_| {
            anyhow!("`{text}` is not an IP address or a network such as 192.0.2.0/28")
        })?;
        let address = network.addr();
        let truncated = network.trunc();
        ensure!(
            network.prefix_len() > 0,
            "`{text}` would let every client choose its address; list only the proxies"
        );
        ensure!(
            address == address.to_canonical(),
            "`{text}` is a mapped IPv4 address; write it as IPv4"
        );
        ensure!(
            network == truncated,
            "`{text}` is ambiguous; write {address} for one proxy, or {truncated} for its network"
        );
        Ok(Self(network))
    }
}
