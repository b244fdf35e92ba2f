//! Opens connections for the pool: a Unix socket, or TCP with an optional tunnel and TLS.

use std::path::PathBuf;
use std::pin::Pin;
use std::task::{self, Poll};
use std::time::Duration;
use std::{fmt, io};

use anyhow::Context;
use hyper::Uri;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use izar_common::descriptors::ConnectionDirection;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::rustls::pki_types::ServerName;
use tower::{Service, ServiceExt};

use crate::error::RootCause;
use crate::{ClientTls, Error, HttpProxy};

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
    /// To this server, whatever the URL says.
    Server(ServerAddress),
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

    /// Opens a connection on the caller's runtime, outside of any pool.
    pub async fn connect(
        &self,
        server: &ServerAddress,
    ) -> Result<Box<dyn ConnectionStream>, Error> {
        let server = match &self.route {
            ConnectionRoute::Server(fixed_server) => fixed_server,
            _ => server,
        };
        let connecting = async {
            self.start_tls(self.open_transport(server).await?, server)
                .await
        };
        tokio::time::timeout(self.timeout, connecting)
            .await
            .map_err(|_| self.timeout_error(server))?
    }

    async fn open_transport(
        &self,
        server: &ServerAddress,
    ) -> Result<Box<dyn ConnectionStream>, Error> {
        match &self.route {
            ConnectionRoute::Socket(path) => match UnixStream::connect(path).await {
                Ok(stream) => Ok(Box::new(stream)),
                Err(error) => Err(Error::Socket(RootCause::of(error))),
            },
            ConnectionRoute::Proxy(proxy) if proxy.is_used_for(server) => {
                let stream = self.dial(&proxy.server).await?;
                let stream = self.start_tls(stream, &proxy.server).await?;
                let tunnel = proxy.tunnel(stream, server).await;
                tunnel.map_err(|error| Error::Proxy(RootCause::of(error)))
            }
            _ => self.dial(server).await,
        }
    }

    async fn dial(&self, server: &ServerAddress) -> Result<Box<dyn ConnectionStream>, Error> {
        let error = match self.connect_tcp(server).await {
            Ok(stream) => return Ok(Box::new(stream)),
            Err(error) => error,
        };
        match error.root_cause().downcast_ref().map(io::Error::kind) {
            Some(io::ErrorKind::TimedOut) => Err(self.timeout_error(server)),
            _ => Err(Error::Connect(server.clone(), RootCause::of(error))),
        }
    }

    async fn connect_tcp(&self, server: &ServerAddress) -> anyhow::Result<TcpStream> {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        // A host's addresses share this timeout, so that a dead one does not use it up.
        tcp.set_connect_timeout(Some(self.timeout));
        if self.dead_peer_timeout.is_some() {
            tcp.set_keepalive(Some(KEEPALIVE_INTERVAL));
            tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
            tcp.set_tcp_user_timeout(self.dead_peer_timeout);
        }
        // Such names are this machine (RFC 6761), but not every resolver knows that.
        let url = if server.host.ends_with(".localhost") {
            format!("http://localhost:{}", server.port)
        } else {
            format!("http://{server}")
        };
        let uri: Uri = url.parse()?;
        let stream = tcp.oneshot(uri).await?.into_inner();
        anyhow::ensure!(
            ConnectionDirection::Outgoing.has_capacity_for(&stream),
            "this process is near its limit of open files"
        );
        Ok(stream)
    }

    async fn start_tls(
        &self,
        stream: Box<dyn ConnectionStream>,
        server: &ServerAddress,
    ) -> Result<Box<dyn ConnectionStream>, Error> {
        if !server.is_encrypted {
            return Ok(stream);
        }
        let handshake = async {
            let ClientTls(tls) = self.tls.as_ref().context("no CA is trusted")?;
            anyhow::Ok(tls.connect(server.tls_name()?, stream).await?)
        };
        match handshake.await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) => Err(Error::Tls(server.clone(), RootCause::of(error))),
        }
    }

    fn timeout_error(&self, server: &ServerAddress) -> Error {
        Error::ConnectTimeout {
            server: server.clone(),
            limit: self.timeout,
        }
    }
}

impl Service<Uri> for ClientConnector {
    type Response = TokioIo<Box<dyn ConnectionStream>>;
    type Error = Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> Poll<Result<(), Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            connector
                .connect(&ServerAddress::of(&uri))
                .await
                .map(TokioIo::new)
        })
    }
}

impl Connection for Box<dyn ConnectionStream> {
    fn connected(&self) -> Connected {
        Connected::new()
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
