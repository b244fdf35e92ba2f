//! Chooses the UDP port from which a peer is dialled.
//!
//! A NAT, such as a Kubernetes Service, remembers where a flow went for as long as packets follow it. If the peer has
//! moved, only another source port reaches it. A firewall without connection tracking passes only the listening port.
//! So while an address is silent, its dials alternate between an ephemeral port and the listening one, and they stay
//! with the port that gets a response.
//!
//! Ports alternate by time, not with each dial: several callers dial one address at once, and some give up early.

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::Instant;

use super::settings;

/// After this time without a response, the next dial uses another port. It is shorter than a dial's timeout, and long
/// enough for two retransmissions.
const DIAL_PORT_SWITCH_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The port choice for an address expires if it is not dialled for this long. Linux forgets a flow by then.
const DIAL_SOURCE_PORT_TTL: Duration = Duration::from_secs(180);
/// The most ephemeral ports, each with a descriptor and up to 3 MiB of buffers. That is several for each controller of
/// a site. Further dials use the listening port.
const MAX_OPEN_EPHEMERAL_PORTS: usize = 32;
/// The most addresses that are remembered. Further ones are dialled from the listening port.
const MAX_REMEMBERED_DIAL_ADDRESSES: usize = 256;

/// A socket that can dial.
pub(super) type QuicDialEndpoint = Arc<quinn::Endpoint>;

/// The listening port of an endpoint, and the ephemeral ones, which accept no connections.
pub(super) struct SourcePortPool {
    listening: QuicDialEndpoint,
    ephemeral: Vec<QuicDialEndpoint>,
    /// The addresses that have not responded yet, or have responded on an ephemeral port.
    choices: BTreeMap<SocketAddr, SourcePortChoice>,
    config: quinn::EndpointConfig,
    quinn_runtime: Arc<dyn quinn::Runtime>,
    /// Drives the listening port. A caller's own runtime may have a lower priority.
    runtime: Handle,
    is_closed: bool,
}

struct SourcePortChoice {
    port: QuicDialEndpoint,
    /// The first dial from this port since the last response.
    silent_since: Option<Instant>,
    last_dial: Instant,
}

impl SourcePortPool {
    pub(super) fn new(
        listening: quinn::Endpoint,
        config: quinn::EndpointConfig,
        quinn_runtime: Arc<dyn quinn::Runtime>,
    ) -> Self {
        Self {
            listening: Arc::new(listening),
            ephemeral: Vec::new(),
            choices: BTreeMap::new(),
            config,
            quinn_runtime,
            runtime: Handle::current(),
            is_closed: false,
        }
    }

    /// Returns the port for a dial that starts now.
    pub(super) fn choose(&mut self, peer: SocketAddr, now: Instant) -> QuicDialEndpoint {
        self.release_unused(now);

        let (port, silent_since) = match self.choices.remove(&peer) {
            None => (self.listening.clone(), now),
            Some(choice) => match choice.silent_since {
                Some(since) if now - since >= DIAL_PORT_SWITCH_TIMEOUT => {
                    (self.alternative_to(&choice.port), now)
                }
                since => (choice.port, since.unwrap_or(now)),
            },
        };
        if self.choices.len() < MAX_REMEMBERED_DIAL_ADDRESSES {
            let choice = SourcePortChoice {
                port: port.clone(),
                silent_since: Some(silent_since),
                last_dial: now,
            };
            self.choices.insert(peer, choice);
        }
        port
    }

    /// Records that a dial from this port got a response, even if that was a refusal.
    pub(super) fn record_response(&mut self, peer: SocketAddr, port: QuicDialEndpoint) {
        if Arc::ptr_eq(&port, &self.listening) {
            self.choices.remove(&peer);
        } else if let Some(choice) = self.choices.get_mut(&peer) {
            choice.port = port;
            choice.silent_since = None;
        }
    }

    /// Returns all ports, for the caller to close. No more are opened.
    pub(super) fn stop(&mut self) -> Vec<QuicDialEndpoint> {
        self.is_closed = true;
        let mut ports = self.ephemeral.clone();
        ports.push(self.listening.clone());
        ports
    }

    fn release_unused(&mut self, now: Instant) {
        self.choices
            .retain(|_, choice| now - choice.last_dial < DIAL_SOURCE_PORT_TTL);
        self.ephemeral
            .retain(|port| Arc::strong_count(port) > 1 || port.open_connections() > 0);
    }

    fn alternative_to(&mut self, silent: &QuicDialEndpoint) -> QuicDialEndpoint {
        let may_open = !self.is_closed && self.ephemeral.len() < MAX_OPEN_EPHEMERAL_PORTS;
        if may_open && Arc::ptr_eq(silent, &self.listening) {
            match self.open_ephemeral() {
                Ok(port) => return port,
                Err(error) => log::debug!(error:%; "cannot open a fresh UDP port"),
            }
        }
        self.listening.clone()
    }

    fn open_ephemeral(&mut self) -> std::io::Result<QuicDialEndpoint> {
        // Firewalls know this node by the address that it listens on.
        let mut address = self.listening.local_addr()?;
        address.set_port(0);
        let socket = UdpSocket::bind(address)?;
        settings::enlarge_buffers(&socket);

        let _runtime_guard = self.runtime.enter();
        let runtime = self.quinn_runtime.clone();
        let endpoint = quinn::Endpoint::new(self.config.clone(), None, socket, runtime)?;
        let port = Arc::new(endpoint);
        self.ephemeral.push(port.clone());
        Ok(port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(port: usize) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port as u16))
    }

    fn ports() -> SourcePortPool {
        let listening = quinn::Endpoint::client(address(0)).unwrap();
        let runtime = Arc::new(quinn::TokioRuntime);
        SourcePortPool::new(listening, quinn::EndpointConfig::default(), runtime)
    }

    #[tokio::test]
    async fn a_silent_address_is_dialled_from_fresh_ports_and_the_listening_one_in_turn() {
        let mut ports = ports();
        let start = Instant::now();
        let mut chosen = Vec::new();
        for turn in 0..4 {
            let now = start + DIAL_PORT_SWITCH_TIMEOUT * turn;
            let port = ports.choose(address(1), now);
            let concurrent = ports.choose(address(1), now + DIAL_PORT_SWITCH_TIMEOUT / 2);
            assert!(Arc::ptr_eq(&port, &concurrent));
            assert_eq!(Arc::ptr_eq(&port, &ports.listening), turn % 2 == 0);
            assert_eq!(port.local_addr().unwrap().ip(), address(0).ip());
            chosen.push(port);
        }
        assert!(!Arc::ptr_eq(&chosen[1], &chosen[3]));
    }

    #[tokio::test]
    async fn dials_stay_with_the_port_that_got_an_answer() {
        for turn in 0..2 {
            let mut ports = ports();
            let start = Instant::now();
            let tried =
                [start, start + DIAL_PORT_SWITCH_TIMEOUT].map(|now| ports.choose(address(1), now));
            ports.record_response(address(1), tried[turn].clone());
            let later = ports.choose(address(1), start + DIAL_PORT_SWITCH_TIMEOUT * 10);
            assert!(Arc::ptr_eq(&later, &tried[turn]));
        }
    }

    #[tokio::test]
    async fn ports_and_addresses_are_limited_and_released() {
        let mut ports = ports();
        let start = Instant::now();
        for now in [start, start + DIAL_PORT_SWITCH_TIMEOUT] {
            for peer in 0..=MAX_REMEMBERED_DIAL_ADDRESSES {
                ports.choose(address(peer), now);
            }
        }
        assert_eq!(ports.ephemeral.len(), MAX_OPEN_EPHEMERAL_PORTS);
        assert_eq!(ports.choices.len(), MAX_REMEMBERED_DIAL_ADDRESSES);

        ports.choose(
            address(1),
            start + DIAL_PORT_SWITCH_TIMEOUT + DIAL_SOURCE_PORT_TTL,
        );
        assert_eq!((ports.ephemeral.len(), ports.choices.len()), (0, 1));
    }

    #[tokio::test]
    async fn a_closed_endpoint_opens_no_port() {
        let mut ports = ports();
        let start = Instant::now();
        ports.choose(address(1), start);
        ports.stop();
        ports.choose(address(1), start + DIAL_PORT_SWITCH_TIMEOUT);
        assert!(ports.ephemeral.is_empty());
    }
}
