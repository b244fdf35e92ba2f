//! Picks free ports. They are below the range that the kernel uses for outgoing
//! connections, so a port is still free when a daemon binds it, and after a restart. An abstract
//! Unix socket marks each port as taken, so that two `izar dev` that start at the same time pick
//! different ports. The marks disappear with the process.

use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};

use anyhow::{Context, ensure};
use rand::RngExt;

/// Ports to choose from. The kernel's range for outgoing connections begins at 32768.
const PORT_RANGE: std::ops::Range<u16> = 20_000..32_000;

/// Attempts before giving up. Even if half of all ports were in use, one would be found.
const MAX_PORT_ATTEMPTS: usize = 200;

/// What a port must be free for: on loopback, unless there is an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortProtocol {
    Tcp,
    TcpOn(IpAddr),
    Udp,
}

/// Keeps the picked ports reserved until it is dropped.
#[derive(Debug, Default)]
pub struct PortReservations {
    markers: Vec<UnixListener>,
}

impl PortReservations {
    /// Takes `port`, unless it is in use or reserved by another run.
    pub fn try_reserve(&mut self, protocol: PortProtocol, port: u16) -> bool {
        let marker = bind_marker(port).ok().filter(|_| is_free(protocol, port));
        let is_reserved = marker.is_some();
        self.markers.extend(marker);
        is_reserved
    }

    /// Takes any free port.
    pub fn reserve_any(&mut self, protocol: PortProtocol) -> anyhow::Result<u16> {
        let mut random = rand::rng();
        (0..MAX_PORT_ATTEMPTS)
            .map(|_| random.random_range(PORT_RANGE))
            .find(|&port| self.try_reserve(protocol, port))
            .with_context(|| {
                format!(
                    "no free port between {} and {}",
                    PORT_RANGE.start, PORT_RANGE.end
                )
            })
    }

    /// Takes the port of an earlier run if it is still free, else any.
    pub fn reserve_preferred(
        &mut self,
        protocol: PortProtocol,
        earlier: Option<u16>,
    ) -> anyhow::Result<u16> {
        match earlier {
            Some(port) if self.try_reserve(protocol, port) => Ok(port),
            _ => self.reserve_any(protocol),
        }
    }

    /// Takes exactly this port, or returns an error if it is in use.
    pub fn reserve_exact(&mut self, protocol: PortProtocol, port: u16) -> anyhow::Result<u16> {
        ensure!(
            self.try_reserve(protocol, port),
            "port {port} is in use; choose another with --api-port, or 0 for any"
        );
        Ok(port)
    }
}

/// Reserves a port among all runs. Fails if it is reserved already.
fn bind_marker(port: u16) -> std::io::Result<UnixListener> {
    UnixListener::bind_addr(&SocketAddr::from_abstract_name(format!(
        "izar-dev-port-{port}"
    ))?)
}

fn is_free(protocol: PortProtocol, port: u16) -> bool {
    let address = (Ipv4Addr::LOCALHOST, port);
    match protocol {
        PortProtocol::Tcp => TcpListener::bind(address).is_ok(),
        PortProtocol::TcpOn(host) => TcpListener::bind((host, port)).is_ok(),
        PortProtocol::Udp => UdpSocket::bind(address).is_ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_in_use_or_reserved_are_not_picked() {
        let mut ports = PortReservations::default();
        let first = ports.reserve_any(PortProtocol::Tcp).unwrap();
        assert!(PORT_RANGE.contains(&first));
        assert!(!ports.try_reserve(PortProtocol::Tcp, first));
        assert!(
            !PortReservations::default().try_reserve(PortProtocol::Tcp, first),
            "another run cannot take it either, although nothing listens there yet"
        );
        let held = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = held.local_addr().unwrap().port();
        assert!(
            ports
                .reserve_exact(PortProtocol::Tcp, port)
                .unwrap_err()
                .to_string()
                .contains("in use")
        );
        assert_ne!(
            ports
                .reserve_preferred(PortProtocol::Tcp, Some(port))
                .unwrap(),
            port
        );
        drop(ports);
        assert!(
            PortReservations::default().try_reserve(PortProtocol::Tcp, first),
            "it is free again after the first run ended"
        );
    }
}
