//! HTTP proxies: which one the environment names, which hosts it serves, and the tunnel through it.
//!
//! One proxy serves every scheme, always with `CONNECT`. hyper-util's matcher reads the variables in
//! another order and has no wildcards, so it would reroute the traffic of existing installations.

use std::net::IpAddr;

use anyhow::{Context, bail, ensure};
use hyper::{Request, Uri};
use hyper_util::rt::TokioIo;
use ipnet::IpNet;

use crate::{Body, Io, Server, USER_AGENT, basic, credentials};

/// The first of these with a valid address counts.
const VARIABLES: &str = "ALL_PROXY all_proxy HTTPS_PROXY https_proxy HTTP_PROXY http_proxy";

/// A proxy. It is not `Debug`, because it may contain a password.
#[derive(Clone)]
pub struct Proxy {
    /// SOCKS is not supported: such a proxy serves no host.
    pub is_socks: bool,
    pub(crate) server: Server,
    authorization: Option<String>,
    /// The value of `NO_PROXY`, in lower case.
    exceptions: String,
}

impl Proxy {
    /// Parses `[SCHEME://][USER:PASSWORD@]HOST[:PORT]`. `NO_PROXY` does not apply.
    pub fn new(address: &str) -> anyhow::Result<Self> {
        const INVALID: &str = "invalid proxy url";
        let uri = address.parse::<Uri>().ok();
        let uri = uri.filter(|uri| uri.host().is_some()).context(INVALID)?;
        let is_socks = match &*uri.scheme_str().unwrap_or("http").to_ascii_lowercase() {
            "http" | "https" => false,
            "socks" | "socks4" | "socks4a" | "socks5" | "socks5h" => true,
            _ => bail!(INVALID),
        };
        Ok(Self {
            is_socks,
            server: Server::of(&uri),
            authorization: credentials(&uri).map(basic),
            exceptions: String::new(),
        })
    }

    /// Signs in to the proxy with basic authentication.
    pub fn with_password(mut self, user: &str, password: &str) -> Self {
        self.authorization = Some(basic(format!("{user}:{password}")));
        self
    }

    /// The proxy that `HTTPS_PROXY` or a similar variable names.
    pub fn from_environment() -> Option<Self> {
        Self::read(|name| std::env::var(name).ok())
    }

    pub(crate) fn read(variable: impl Fn(&str) -> Option<String>) -> Option<Self> {
        let mut addresses = VARIABLES.split(' ').filter_map(&variable);
        let mut proxy = addresses.find_map(|address| Self::new(&address).ok())?;
        let exceptions = ["no_proxy", "NO_PROXY"]
            .into_iter()
            .filter_map(&variable)
            .find(|list| !list.is_empty());
        proxy.exceptions = exceptions.unwrap_or_default().to_ascii_lowercase();
        Some(proxy)
    }

    pub(crate) fn serves(&self, server: &Server) -> bool {
        let host = server.host.trim_end_matches('.').to_ascii_lowercase();
        let mut entries = self.exceptions.split([',', ' ', '\t']);
        !self.is_socks && !entries.any(|entry| covers(entry, &host))
    }

    /// Turns a connection to the proxy into one to `server`.
    pub(crate) async fn tunnel(
        &self,
        stream: Box<dyn Io>,
        server: &Server,
    ) -> anyhow::Result<Box<dyn Io>> {
        let mut request = Request::connect(server.to_string())
            .header("host", server.to_string())
            .header("user-agent", USER_AGENT)
            .header("proxy-connection", "Keep-Alive");
        if let Some(authorization) = &self.authorization {
            request = request.header("proxy-authorization", authorization);
        }
        let (mut sender, connection) = hyper::client::conn::http1::Builder::new()
            .title_case_headers(true)
            .handshake(TokioIo::new(stream))
            .await?;

        let upgrade = async {
            let response = sender.send_request(request.body(Body::default())?).await?;
            let status = response.status().as_u16();
            ensure!(status == 200, "proxy server responded {status}");
            Ok(hyper::upgrade::on(response).await?)
        };
        let drive = async { Ok(connection.with_upgrades().await?) };
        let (tunnel, ()) = tokio::try_join!(upgrade, drive)?;
        Ok(Box::new(TokioIo::new(tunnel)))
    }
}

/// Whether an entry of `NO_PROXY` names a host. As in curl, a name covers its subdomains, an address or a network
/// covers only addresses, and no name is resolved. `*.example`, `10.*` and `10.` work too.
fn covers(entry: &str, host: &str) -> bool {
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
