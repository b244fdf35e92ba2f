//! Picks free ports on loopback. They are below the range that the kernel uses for outgoing
//! connections, so a port is still free when a daemon binds it, and after a restart. An abstract
//! Unix socket marks each port as taken, so that two `izar dev` that start at the same time pick
//! different ports. The marks disappear with the process.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};

use anyhow::{Context, ensure};
use rand::Rng;

/// Ports to choose from. The kernel's range for outgoing connections begins at 32768.
const RANGE: std::ops::Range<u16> = 20_000..32_000;

/// Attempts before giving up. Even if half of all ports were in use, one would be found.
const TRIES: usize = 200;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Tcp,
    Udp,
}

/// Keeps the picked ports reserved until it is dropped.
#[derive(Debug, Default)]
pub struct Ports {
    given: Vec<UnixListener>,
}

impl Ports {
    /// Takes `port`, unless it is in use or reserved by another run.
    pub fn claim(&mut self, kind: Kind, port: u16) -> bool {
        let taken = mark(port).ok().filter(|_| is_free(kind, port));
        let free = taken.is_some();
        self.given.extend(taken);
        free
    }

    /// Takes any free port.
    pub fn any(&mut self, kind: Kind) -> anyhow::Result<u16> {
        let mut random = rand::rng();
        (0..TRIES)
            .map(|_| random.random_range(RANGE))
            .find(|&port| self.claim(kind, port))
            .with_context(|| format!("no free port between {} and {}", RANGE.start, RANGE.end))
    }

    /// Takes the port of an earlier run if it is still free, else any.
    pub fn again(&mut self, kind: Kind, earlier: Option<u16>) -> anyhow::Result<u16> {
        match earlier {
            Some(port) if self.claim(kind, port) => Ok(port),
            _ => self.any(kind),
        }
    }

    /// Takes exactly this port, or returns an error if it is in use.
    pub fn exactly(&mut self, kind: Kind, port: u16) -> anyhow::Result<u16> {
        ensure!(
            self.claim(kind, port),
            "port {port} is in use; choose another with --api-port, or 0 for any"
        );
        Ok(port)
    }
}

/// Reserves a port among all runs. Fails if it is reserved already.
fn mark(port: u16) -> std::io::Result<UnixListener> {
    UnixListener::bind_addr(&SocketAddr::from_abstract_name(format!(
        "izar-dev-port-{port}"
    ))?)
}

fn is_free(kind: Kind, port: u16) -> bool {
    let address = (Ipv4Addr::LOCALHOST, port);
    match kind {
        Kind::Tcp => TcpListener::bind(address).is_ok(),
        Kind::Udp => UdpSocket::bind(address).is_ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_in_use_or_reserved_are_not_picked() {
        let mut ports = Ports::default();
        let first = ports.any(Kind::Tcp).unwrap();
        assert!(RANGE.contains(&first));
        assert!(!ports.claim(Kind::Tcp, first));
        assert!(
            !Ports::default().claim(Kind::Tcp, first),
            "another run cannot take it either, although nothing listens there yet"
        );
        let held = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = held.local_addr().unwrap().port();
        assert!(
            ports
                .exactly(Kind::Tcp, port)
                .unwrap_err()
                .to_string()
                .contains("in use")
        );
        assert_ne!(ports.again(Kind::Tcp, Some(port)).unwrap(), port);
        drop(ports);
        assert!(
            Ports::default().claim(Kind::Tcp, first),
            "it is free again after the first run ended"
        );
    }
}
