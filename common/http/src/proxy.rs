//! HTTP proxies: which one the environment names, and which hosts it serves. reqwest does the rest.
//!
//! reqwest's own matcher cannot keep the manual's rules: it reads the variables in another order, and its `NO_PROXY`
//! has neither wildcards nor spaces as separators.

use std::net::IpAddr;

use anyhow::{Context, bail};
use ipnet::IpNet;
use reqwest::Url;

use crate::ServerAddress;

/// The first of these environment variables with a valid address counts.
const PROXY_ENV_VARIABLES: &str =
    "ALL_PROXY all_proxy HTTPS_PROXY https_proxy HTTP_PROXY http_proxy";

/// A proxy. It is not `Debug`, because it may contain a password.
#[derive(Clone)]
pub struct HttpProxy {
    /// SOCKS is not supported: such a proxy serves no host.
    pub is_socks: bool,
    pub(crate) server: ServerAddress,
    url: Url,
    /// The user and the password, if they are not in the URL.
    credentials: Option<(String, String)>,
    /// The value of `NO_PROXY`, in lower case.
    no_proxy: String,
}

impl HttpProxy {
    /// Parses `[SCHEME://][USER:PASSWORD@]HOST[:PORT]`. `NO_PROXY` does not apply.
    pub fn new(address: &str) -> anyhow::Result<Self> {
        const INVALID_PROXY_URL_MESSAGE: &str = "invalid proxy url";
        let url = if address.contains("://") {
            Url::parse(address)
        } else {
            Url::parse(&format!("http://{address}"))
        };
        let url = url.context(INVALID_PROXY_URL_MESSAGE)?;
        let is_socks = match url.scheme() {
            "http" | "https" => false,
            "socks" | "socks4" | "socks4a" | "socks5" | "socks5h" => true,
            _ => bail!(INVALID_PROXY_URL_MESSAGE),
        };
        let uri = url.as_str().parse().context(INVALID_PROXY_URL_MESSAGE)?;
        Ok(Self {
            is_socks,
            server: ServerAddress::of(&uri),
            url,
            credentials: None,
            no_proxy: String::new(),
        })
    }

    /// Signs in to the proxy with basic authentication.
    pub fn with_password(mut self, user: &str, password: &str) -> Self {
        self.credentials = Some((user.to_owned(), password.to_owned()));
        self
    }

    /// The proxy that `HTTPS_PROXY` or a similar variable names.
    pub fn from_environment() -> Option<Self> {
        Self::from_variables(|name| std::env::var(name).ok())
    }

    pub(crate) fn from_variables(variable: impl Fn(&str) -> Option<String>) -> Option<Self> {
        let mut addresses = PROXY_ENV_VARIABLES.split(' ').filter_map(&variable);
        let mut proxy = addresses.find_map(|address| Self::new(&address).ok())?;
        let exceptions = ["no_proxy", "NO_PROXY"]
            .into_iter()
            .filter_map(&variable)
            .find(|list| !list.is_empty());
        proxy.no_proxy = exceptions.unwrap_or_default().to_ascii_lowercase();
        Some(proxy)
    }

    pub(crate) fn is_used_for(&self, host: &str) -> bool {
        let host = host.trim_matches(['[', ']']).trim_end_matches('.');
        let host = host.to_ascii_lowercase();
        let mut entries = self.no_proxy.split([',', ' ', '\t']);
        !self.is_socks && !entries.any(|entry| no_proxy_matches(entry, &host))
    }

    pub(crate) fn for_reqwest(&self) -> reqwest::Proxy {
        let rules = self.clone();
        let proxy = reqwest::Proxy::custom(move |url| {
            let is_used = rules.is_used_for(url.host_str().unwrap_or_default());
            is_used.then(|| rules.url.clone())
        });
        match &self.credentials {
            Some((user, password)) => proxy.basic_auth(user, password),
            None => proxy,
        }
    }
}

/// Whether an entry of `NO_PROXY` names a host. As in curl, a name covers its subdomains, an address or a network
/// covers only addresses, and no name is resolved. `*.example`, `10.*` and `10.` work too.
fn no_proxy_matches(entry: &str, host: &str) -> bool {
    if let Some(end) = entry.strip_prefix('*') {
        return host.ends_with(end);
    }
    if let Some(start) = entry.strip_suffix('*') {
        return host.starts_with(start);
    }
    if let Ok(address) = host.parse::<IpAddr>() {
        return entry.trim_matches(['[', ']']).parse::<IpAddr>() == Ok(address)
            || entry
                .parse::<IpNet>()
                .is_ok_and(|network| network.contains(&address))
            || (entry.ends_with('.') && host.starts_with(entry));
    }
    let domain = entry.trim_matches('.');
    let rest = host.strip_suffix(domain).filter(|_| !domain.is_empty());
    rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}
