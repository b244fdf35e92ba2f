//! How a client connects: to a Unix socket, or over TCP with an optional proxy and TLS.

use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::Duration;
use std::{fmt, io};

use anyhow::Context;
use hyper::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use izar_common::descriptors::ConnectionDirection;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;
use tower::util::MapResultLayer;
use tower::{BoxError, ServiceExt};

use crate::{CaBundle, ClientTls, Error, HttpProxy, RootCause};

/// A resolver takes 5 s to try its second name server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// How a client connects.
#[derive(Clone)]
pub struct ClientConnector {
    pub route: ConnectionRoute,
    /// Without TLS settings, connecting to an HTTPS server fails.
    pub tls: Option<ClientTls>,
    /// Includes resolving the name, the tunnel and the TLS handshake.
    pub timeout: Duration,
    /// Turns on TCP keep-alives: the server counts as gone if its kernel is silent for this long.
    pub dead_peer_timeout: Option<Duration>,
}

/// Where connections go.
#[derive(Clone)]
pub enum ConnectionRoute {
    /// To the server in each request's URL.
    Direct,
    /// The same through a proxy, except for the hosts in `NO_PROXY`.
    Proxy(HttpProxy),
    /// To this Unix socket, whatever the URL says.
    Socket(PathBuf),
}

/// The address of a server. It is displayed as `host:port`.
#[derive(Debug, Clone)]
pub struct ServerAddress {
    /// Without the brackets of an IPv6 address.
    pub host: String,
    pub port: u16,
    pub is_encrypted: bool,
}

/// The byte stream of a connection.
pub trait ConnectionStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ConnectionStream for T {}

/// The system's resolver, which also knows that every name under `.localhost` is this machine (RFC 6761).
struct LocalhostResolver;

impl ClientConnector {
    /// Creates a connector with the default timeout, and no keep-alives.
    pub fn new(route: ConnectionRoute, tls: Option<ClientTls>) -> Self {
        Self {
            route,
            tls,
            timeout: CONNECT_TIMEOUT,
            dead_peer_timeout: None,
        }
    }

    /// Sets up reqwest to connect in this way.
    pub(crate) fn client_builder(&self) -> reqwest::ClientBuilder {
        let builder = reqwest::Client::builder()
            .tls_backend_preconfigured(self.tls_config())
            .dns_resolver(LocalhostResolver)
            .connector_layer(MapResultLayer::new(keep_descriptor_reserve))
            .connect_timeout(self.timeout)
            .tcp_keepalive(self.keepalive_interval())
            .tcp_keepalive_interval(self.keepalive_interval())
            .tcp_keepalive_retries(None)
            .tcp_user_timeout(self.dead_peer_timeout)
            .no_proxy();
        match &self.route {
            ConnectionRoute::Direct => builder,
            ConnectionRoute::Proxy(proxy) => builder.proxy(proxy.for_reqwest()),
            ConnectionRoute::Socket(path) => builder.unix_socket(path.as_path()),
        }
    }

    /// Opens a bare connection straight to `server`, on the caller's runtime. The load generator needs one, and
    /// reqwest hands out none.
    pub async fn connect_directly(
        &self,
        server: &ServerAddress,
    ) -> Result<Box<dyn ConnectionStream>, Error> {
        let connecting = async {
            let stream = self.connect_tcp(server).await;
            let stream =
                stream.map_err(|error| Error::Connect(server.clone(), RootCause::of(error)))?;
            let stream = self.start_tls(stream, server).await;
            stream.map_err(|error| Error::Tls(server.clone(), RootCause::of(error)))
        };
        tokio::time::timeout(self.timeout, connecting)
            .await
            .map_err(|_| self.timeout_error(server))?
    }

    async fn connect_tcp(&self, server: &ServerAddress) -> anyhow::Result<TcpStream> {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        // A host's addresses share this timeout, so that a dead one does not use it up.
        tcp.set_connect_timeout(Some(self.timeout));
        tcp.set_keepalive(self.keepalive_interval());
        tcp.set_keepalive_interval(self.keepalive_interval());
        tcp.set_tcp_user_timeout(self.dead_peer_timeout);
        let host = server.url_host();
        let uri: Uri = format!("http://{}:{}", name_to_resolve(&host), server.port).parse()?;
        Ok(tcp.oneshot(uri).await?.into_inner())
    }

    async fn start_tls(
        &self,
        stream: TcpStream,
        server: &ServerAddress,
    ) -> anyhow::Result<Box<dyn ConnectionStream>> {
        if !server.is_encrypted {
            return Ok(Box::new(stream));
        }
        let ClientTls(config) = self.tls.clone().context("no CA is trusted")?;
        let handshake = TlsConnector::from(config).connect(server.tls_name()?, stream);
        Ok(Box::new(handshake.await?))
    }

    /// Without settings of its own, reqwest would trust the system's CAs.
    fn tls_config(&self) -> ClientConfig {
        let trust_nobody = || ClientTls::for_web(CaBundle::default());
        let ClientTls(config) = self.tls.clone().unwrap_or_else(trust_nobody);
        ClientConfig::clone(&config)
    }

    fn keepalive_interval(&self) -> Option<Duration> {
        self.dead_peer_timeout.map(|_| KEEPALIVE_INTERVAL)
    }

    pub(crate) fn timeout_error(&self, server: &ServerAddress) -> Error {
        Error::ConnectTimeout {
            server: server.clone(),
            limit: self.timeout,
        }
    }
}

impl Resolve for LocalhostResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let host = name_to_resolve(name.as_str()).to_owned();
        Box::pin(async move {
            let addresses: Addrs = Box::new(tokio::net::lookup_host((host, 0)).await?);
            Ok(addresses)
        })
    }
}

impl ServerAddress {
    /// The server that a URL names.
    pub fn of(uri: &Uri) -> Self {
        let host = uri.host().unwrap_or_default();
        let is_encrypted = uri.scheme_str() == Some("https");
        let default_port = if is_encrypted { 443 } else { 80 };
        Self {
            host: host.trim_matches(['[', ']']).to_owned(),
            port: uri.port_u16().unwrap_or(default_port),
            is_encrypted,
        }
    }

    /// The name that the server's certificate must have. Fails if the host is neither a DNS name nor an IP address.
    pub fn tls_name(&self) -> anyhow::Result<ServerName<'static>> {
        Ok(self.host.clone().try_into()?)
    }

    /// The host as a URL has it.
    pub fn url_host(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]", self.host)
        } else {
            self.host.clone()
        }
    }
}

impl fmt::Display for ServerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.url_host(), self.port)
    }
}

fn name_to_resolve(host: &str) -> &str {
    if host.ends_with(".localhost") {
        "localhost"
    } else {
        host
    }
}

/// Closes a new connection if only the descriptors that storage needs are left. reqwest hides the socket, so the
/// next free descriptor shows how many are in use.
fn keep_descriptor_reserve<C>(connected: Result<C, BoxError>) -> Result<C, BoxError> {
    let connection = connected?;
    let next_free = io::stderr().as_fd().try_clone_to_owned();
    if !next_free.is_ok_and(|next| ConnectionDirection::Outgoing.has_capacity_for(&next)) {
        return Err("this process is near its limit of open files".into());
    }
    Ok(connection)
}
