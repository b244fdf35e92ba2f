//! Datagrams between the machines. They can be lost, late or repeated, and a link can fail in one direction.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use rand::RngExt;

use super::threads::Event;
use super::{Errno, Kernel};

/// One way within a site, and between sites. Addresses of one site share their first two bytes.
const NEAR: Duration = Duration::from_micros(200);
const FAR: Duration = Duration::from_millis(5);
/// Datagrams that wait at a socket. Later ones are dropped.
const QUEUE: usize = 4096;

/// What a socket gets that asks for any port, as in Linux.
const EPHEMERAL_PORTS: std::ops::Range<u16> = 32_768..61_000;

pub const LOST: &str = "a datagram is lost";
pub const LATE: &str = "a datagram is late";
pub const REPEATED: &str = "a datagram is repeated";

/// The way from the first address to the second.
pub type Link = (Ipv4Addr, Ipv4Addr);

#[derive(Default)]
pub struct Network {
    /// Nothing passes these, not even what is already on its way.
    pub cuts: BTreeSet<Link>,
    pub(super) sockets: BTreeMap<SocketAddrV4, Socket>,
}

impl Network {
    pub fn cut(&mut self, links: &[Link]) {
        self.cuts.extend(links);
    }

    pub fn mend(&mut self, links: &[Link]) {
        self.cuts.retain(|link| !links.contains(link));
    }
}

/// What happens to the datagrams that one machine sends. Each chance is from 0 to 1.
#[derive(Debug, Clone, Copy, Default)]
pub struct Weather {
    pub loss: f64,
    pub repetition: f64,
    /// Each is delayed by up to this much.
    pub lateness: Duration,
}

pub struct Socket {
    /// The object to signal when something arrives.
    pub object: usize,
    pub arrived: VecDeque<Datagram>,
}

#[derive(Clone)]
pub struct Datagram {
    pub from: SocketAddrV4,
    pub to: SocketAddrV4,
    pub bytes: Vec<u8>,
}

impl Kernel {
    /// Returns the bound address, whose port is never 0.
    pub(super) fn bind(
        &mut self,
        mut address: SocketAddrV4,
        object: usize,
    ) -> Result<SocketAddrV4, Errno> {
        if *address.ip() != self.here().address {
            return Err(libc::EADDRNOTAVAIL);
        }
        if address.port() == 0 {
            // If it is taken, the call fails as if none were left.
            address.set_port(self.random.random_range(EPHEMERAL_PORTS));
        }
        if self.network.sockets.contains_key(&address) {
            return Err(libc::EADDRINUSE);
        }
        let arrived = VecDeque::new();
        self.network
            .sockets
            .insert(address, Socket { object, arrived });
        Ok(address)
    }

    pub(super) fn send(&mut self, datagram: Datagram) {
        self.absorb(&datagram.bytes);
        let from = *datagram.from.ip();
        let to = *datagram.to.ip();
        if self.network.cuts.contains(&(from, to)) {
            return;
        }
        let weather = self.here().troubles.weather;
        if self.random.random_bool(weather.loss) {
            return self.count(LOST);
        }
        if !weather.lateness.is_zero() {
            self.count(LATE);
        }

        let is_near = from.octets()[..2] == to.octets()[..2];
        let arrival = self.now + if is_near { NEAR } else { FAR } + self.up_to(weather.lateness);
        if self.random.random_bool(weather.repetition) {
            self.count(REPEATED);
            let again = arrival + self.up_to(Duration::from_secs(3));
            self.threads
                .schedule(again, Event::Arrival(datagram.clone()));
        }
        self.threads.schedule(arrival, Event::Arrival(datagram));
    }

    pub(super) fn deliver(&mut self, datagram: Datagram) {
        let link = (*datagram.from.ip(), *datagram.to.ip());
        if !self.network.cuts.contains(&link)
            && let Some(socket) = self.network.sockets.get_mut(&datagram.to)
            && socket.arrived.len() < QUEUE
        {
            socket.arrived.push_back(datagram);
            let object = socket.object;
            self.signal(object);
        }
    }
}
