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
use izar_common::descriptors::Direction;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::rustls::pki_types::ServerName;
use tower::{Service, ServiceExt};

use crate::error::Cause;
use crate::{Error, Proxy, Tls};

/// A resolver takes 5 s to try its second name server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// How a client connects.
#[derive(Clone)]
pub struct Connector {
    pub route: Route,
    /// Without it, connecting to an HTTPS server fails.
    pub tls: Option<Tls>,
    /// Includes resolving the name, the tunnel and the TLS handshake.
    pub timeout: Duration,
    /// Turns on TCP keep-alives: the server counts as gone if its kernel is silent for this long.
    pub silence: Option<Duration>,
}

/// Where connections go.
#[derive(Clone)]
pub enum Route {
    /// To the server in each request's URL.
    Direct,
    /// The same through a proxy, except for the hosts that it leaves out.
    Proxy(Proxy),
    /// To this server, whatever the URL says.
    Server(Server),
    /// To this Unix socket, whatever the URL says.
    Socket(PathBuf),
}

/// The address of a server. It is displayed as `host:port`.
#[derive(Debug, Clone)]
pub struct Server {
    /// Without the brackets of an IPv6 address.
    pub host: String,
    pub port: u16,
    pub is_encrypted: bool,
}

/// The byte stream of a connection.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

impl Connector {
    /// Has the usual timeout, and no keep-alives.
    pub fn new(route: Route, tls: Option<Tls>) -> Self {
        Self {
            route,
            tls,
            timeout: CONNECT_TIMEOUT,
            silence: None,
        }
    }

    /// Opens a connection on the caller's runtime, outside of any pool.
    pub async fn connect(&self, server: &Server) -> Result<Box<dyn Io>, Error> {
        let server = match &self.route {
            Route::Server(only) => only,
            _ => server,
        };
        let connecting = async { self.encrypt(self.reach(server).await?, server).await };
        tokio::time::timeout(self.timeout, connecting)
            .await
            .map_err(|_| self.timed_out(server))?
    }

    async fn reach(&self, server: &Server) -> Result<Box<dyn Io>, Error> {
        match &self.route {
            Route::Socket(path) => match UnixStream::connect(path).await {
                Ok(stream) => Ok(Box::new(stream)),
                Err(error) => Err(Error::Socket(Cause::of(error))),
            },
            Route::Proxy(proxy) if proxy.serves(server) => {
                let stream = self.dial(&proxy.server).await?;
                let stream = self.encrypt(stream, &proxy.server).await?;
                let tunnel = proxy.tunnel(stream, server).await;
                tunnel.map_err(|error| Error::Proxy(Cause::of(error)))
            }
            _ => self.dial(server).await,
        }
    }

    async fn dial(&self, server: &Server) -> Result<Box<dyn Io>, Error> {
        let error = match self.tcp(server).await {
            Ok(stream) => return Ok(Box::new(stream)),
            Err(error) => error,
        };
        match error.root_cause().downcast_ref().map(io::Error::kind) {
            Some(io::ErrorKind::TimedOut) => Err(self.timed_out(server)),
            _ => Err(Error::Connect(server.clone(), Cause::of(error))),
        }
    }

    async fn tcp(&self, server: &Server) -> anyhow::Result<TcpStream> {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        // A name's addresses share this time, so that a dead one does not use it up.
        tcp.set_connect_timeout(Some(self.timeout));
        if self.silence.is_some() {
            tcp.set_keepalive(Some(KEEPALIVE_INTERVAL));
            tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
            tcp.set_tcp_user_timeout(self.silence);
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
            Direction::Outgoing.has_room_for(&stream),
            "this process is near its limit of open files"
        );
        Ok(stream)
    }

    async fn encrypt(&self, stream: Box<dyn Io>, server: &Server) -> Result<Box<dyn Io>, Error> {
        if !server.is_encrypted {
            return Ok(stream);
        }
        let handshake = async {
            let Tls(tls) = self.tls.as_ref().context("no CA is trusted")?;
            anyhow::Ok(tls.connect(server.name()?, stream).await?)
        };
        match handshake.await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) => Err(Error::Tls(server.clone(), Cause::of(error))),
        }
    }

    fn timed_out(&self, server: &Server) -> Error {
        Error::ConnectTimeout {
            server: server.clone(),
            limit: self.timeout,
        }
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Io>>;
    type Error = Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> Poll<Result<(), Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { connector.connect(&Server::of(&uri)).await.map(TokioIo::new) })
    }
}

impl Connection for Box<dyn Io> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl Server {
    /// The server that a URL names.
    pub fn of(uri: &Uri) -> Self {
        let host = uri.host().unwrap_or_default();
        let is_encrypted = uri.scheme_str() == Some("https");
        let usual_port = if is_encrypted { 443 } else { 80 };
        Self {
            host: host.trim_matches(['[', ']']).to_owned(),
            port: uri.port_u16().unwrap_or(usual_port),
            is_encrypted,
        }
    }

    /// What its certificate must name. Fails if the host is neither a DNS name nor an IP address.
    pub fn name(&self) -> anyhow::Result<ServerName<'static>> {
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

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.url_host(), self.port)
    }
}
