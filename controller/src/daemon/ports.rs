//! The API's ports. They are bound early, so that a port in use stops the controller before it
//! acknowledges anything, and listened on late, so that clients use another controller meanwhile.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Context;
use izar_common::durable::{self, NewFileReadAccess};
use izar_config::Config;
use serde::Serialize;
use tokio::net::{TcpListener, TcpSocket};

/// Length of the queue of unaccepted connections, the same as tokio's default.
const LISTEN_BACKLOG: u32 = 1024;

/// Ports that are bound, and still refuse connections.
pub struct BoundApiPorts {
    https: BoundPort,
    plain: Option<BoundPort>,
}

/// Ports that accept connections.
pub struct ApiListeners {
    pub https: TcpListener,
    pub plain: Option<TcpListener>,
}

/// The addresses of this controller. They are written to `endpoints.json` in the data directory
/// once it listens.
#[derive(Debug, Clone, Serialize)]
pub struct ControllerEndpoints {
    pub quic: SocketAddr,
    pub api: SocketAddr,
    pub plaintext: Option<SocketAddr>,
    pub admin_socket: PathBuf,
}

struct BoundPort {
    socket: TcpSocket,
    /// Names the setting and the address in errors.
    error_context: String,
}

impl BoundApiPorts {
    pub fn bind(config: &Config) -> anyhow::Result<Self> {
        let bind_plain = |address| BoundPort::bind(address, "api.plaintext_listen");
        Ok(Self {
            https: BoundPort::bind(config.api.listen, "api.listen")?,
            plain: config.api.plaintext_listen.map(bind_plain).transpose()?,
        })
    }

    pub fn listen(self) -> anyhow::Result<ApiListeners> {
        Ok(ApiListeners {
            https: self.https.listen()?,
            plain: self.plain.map(BoundPort::listen).transpose()?,
        })
    }
}

impl ApiListeners {
    pub fn endpoints(
        &self,
        config: &Config,
        quic: SocketAddr,
    ) -> anyhow::Result<ControllerEndpoints> {
        let plaintext = self.plain.as_ref().map(TcpListener::local_addr);
        Ok(ControllerEndpoints {
            quic,
            api: self.https.local_addr()?,
            plaintext: plaintext.transpose()?,
            admin_socket: config.admin.socket.clone(),
        })
    }
}

impl ControllerEndpoints {
    /// The API's addresses, as the admin API reports them.
    pub fn urls(&self) -> izar_admin_types::ApiEndpoints {
        izar_admin_types::ApiEndpoints {
            endpoint: format!("https://{}", self.api),
            plaintext_endpoint: self.plaintext.map(|address| format!("http://{address}")),
        }
    }

    pub fn write(&self, data_dir: &Path) -> anyhow::Result<()> {
        let path = data_dir.join("endpoints.json");
        durable::write(
            &path,
            &serde_json::to_vec_pretty(self)?,
            NewFileReadAccess::Any,
        )
        .with_context(|| format!("write {}", path.display()))
    }
}

impl BoundPort {
    fn bind(address: SocketAddr, setting: &str) -> anyhow::Result<Self> {
        let bind_socket = || {
            let socket = if address.is_ipv4() {
                TcpSocket::new_v4()
            } else {
                TcpSocket::new_v6()
            }?;
            // The system gives a free port to several sockets that allow it and do not listen yet, and then
            // only one of them can.
            socket.set_reuseaddr(address.port() != 0)?;
            socket.bind(address)?;
            Ok::<_, std::io::Error>(socket)
        };
        let error_context = format!("{setting}: listen on {address}");
        let socket = bind_socket().context(error_context.clone())?;
        Ok(Self {
            socket,
            error_context,
        })
    }

    fn listen(self) -> anyhow::Result<TcpListener> {
        self.socket
            .listen(LISTEN_BACKLOG)
            .context(self.error_context)
    }
}
