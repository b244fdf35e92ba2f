//! Reserves ports for programs that must know their address before they start.
//!
//! Any other test could be given a port that was merely free a moment ago. So this picks ports as
//! `izar dev` does: below the range from which the kernel assigns them, and marked by an abstract
//! Unix socket that all processes see.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixListener};

/// The kernel's range begins at 32768.
const RANGE: std::ops::Range<u16> = 20_000..32_000;

/// Even if half of all ports were in use, one of this many would be free.
const TRIES: usize = 200;

/// A port on loopback, for both TCP and UDP. No other story or `izar dev` picks it until it is
/// dropped.
#[derive(Debug)]
pub struct Port {
    pub address: SocketAddr,
    _mark: UnixListener,
}

impl Port {
    pub fn reserve() -> Self {
        (0..TRIES)
            .find_map(|_| Self::claim(rand::random_range(RANGE)))
            .expect("loopback has a free port")
    }

    fn claim(port: u16) -> Option<Self> {
        let name = net::SocketAddr::from_abstract_name(format!("izar-dev-port-{port}")).ok()?;
        let mark = UnixListener::bind_addr(&name).ok()?;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let is_free = TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok();
        is_free.then_some(Self {
            address,
            _mark: mark,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserved_port_is_not_given_again_although_nothing_listens_there() {
        let port = Port::reserve();
        assert!(Port::claim(port.address.port()).is_none());
    }
}
