//! HTTP proxies: which one the environment names, which hosts it serves, and the tunnel through it.
//!
//! One proxy serves every scheme, always with `CONNECT`. hyper-util's matcher reads the variables in
//! another order and has no wildcards, so it would reroute the traffic of existing installations.

use std::net::IpAddr;

use anyhow::{Context, bail, ensure};
use hyper::{Request, Uri};
use hyper_util::rt::TokioIo;
use ipnet::IpNet;

use crate::{
    ConnectionStream, RequestBody, ServerAddress, USER_AGENT, basic_auth_value, url_credentials,
};

/// The first of these environment variables with a valid address counts.
const PROXY_ENV_VARIABLES: &str =
    "ALL_PROXY all_proxy HTTPS_PROXY https_proxy HTTP_PROXY http_proxy";

/// A proxy. It is not `Debug`, because it may contain a password.
#[derive(Clone)]
pub struct HttpProxy {
    /// SOCKS is not supported: such a proxy serves no host.
    pub is_socks: bool,
    pub(crate) server: ServerAddress,
    authorization: Option<String>,
    /// The value of `NO_PROXY`, in lower case.
    no_proxy: String,
}

impl HttpProxy {
    /// Parses `[SCHEME://][USER:PASSWORD@]HOST[:PORT]`. `NO_PROXY` does not apply.
    pub fn new(address: &str) -> anyhow::Result<Self> {
        const INVALID_PROXY_URL_MESSAGE: &str = "invalid proxy url";
        let uri = address.parse::<Uri>().ok();
        let uri = uri
            .filter(|uri| uri.host().is_some())
            .context(INVALID_PROXY_URL_MESSAGE)?;
        let is_socks = match &*uri.scheme_str().unwrap_or("http").to_ascii_lowercase() {
            "http" | "https" => false,
            "socks" | "socks4" | "socks4a" | "socks5" | "socks5h" => true,
            _ => bail!(INVALID_PROXY_URL_MESSAGE),
        };
        Ok(Self {
            is_socks,
            server: ServerAddress::of(&uri),
            authorization: url_credentials(&uri).map(basic_auth_value),
            no_proxy: String::new(),
        })
    }

    /// Signs in to the proxy with basic authentication.
    pub fn with_password(mut self, user: &str, password: &str) -> Self {
        self.authorization = Some(basic_auth_value(format!("{user}:{password}")));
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

    pub(crate) fn is_used_for(&self, server: &ServerAddress) -> bool {
        let host = server.host.trim_end_matches('.').to_ascii_lowercase();
        let mut entries = self.no_proxy.split([',', ' ', '\t']);
        !self.is_socks && !entries.any(|entry| no_proxy_matches(entry, &host))
    }

    /// Turns a connection to the proxy into one to `server`.
    pub(crate) async fn tunnel(
        &self,
        stream: Box<dyn ConnectionStream>,
        server: &ServerAddress,
    ) -> anyhow::Result<Box<dyn ConnectionStream>> {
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
            let response = sender
                .send_request(request.body(RequestBody::default())?)
                .await?;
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
