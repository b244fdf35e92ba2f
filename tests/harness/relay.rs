//! Relays between two processes. They either record every byte in both directions, or record
//! nothing and can be cut like a network link.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// If a relay records more than this, the story should send less.
const RECORD_LIMIT: usize = 256 << 20;
/// How often a relay checks whether to stop.
const LOOK: Duration = Duration::from_millis(50);
/// A client that is silent for this long is forgotten, because nodes keep trying fresh ports.
const FLOW_TIMEOUT: Duration = Duration::from_secs(15);
/// Larger than any UDP datagram.
const DATAGRAM: usize = 65_536;

/// A relay's address and what passed through it.
#[derive(Debug)]
pub struct Relay {
    pub name: String,
    pub address: SocketAddr,
    record: Arc<Record>,
}

#[derive(Debug, Default)]
struct Record {
    bytes: Mutex<Vec<u8>>,
    forgets: bool,
    cut: AtomicBool,
    lost: AtomicUsize,
    stopped: AtomicBool,
}

impl Record {
    fn keep(&self, bytes: &[u8]) {
        if self.forgets {
            return;
        }
        let mut kept = self
            .bytes
            .lock()
            .expect("no panic while the record is held");
        assert!(
            kept.len() + bytes.len() <= RECORD_LIMIT,
            "a relay passed more than {RECORD_LIMIT} bytes"
        );
        kept.extend_from_slice(bytes);
    }
    fn stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }
    /// Whether datagrams are being dropped.
    fn loses(&self) -> bool {
        let cut = self.cut.load(Ordering::Relaxed);
        if cut {
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
        cut
    }
}

impl Relay {
    /// Forwards TCP connections to `target`.
    pub fn tcp(name: &str, target: SocketAddr) -> Self {
        let listener =
            TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback has a free port");
        let address = listener
            .local_addr()
            .expect("a bound socket has an address");
        let record = Arc::new(Record::default());
        let shared = record.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if shared.stopped() {
                    return;
                }
                let Ok(server) = TcpStream::connect(target) else {
                    continue;
                };
                pass_tcp(&client, &server, &shared);
                pass_tcp(&server, &client, &shared);
            }
        });
        Self {
            name: name.to_owned(),
            address,
            record,
        }
    }

    /// Forwards datagrams to `target`, through a separate socket for each client, so that replies
    /// reach the right one.
    pub fn udp(name: &str, target: SocketAddr) -> Self {
        Self::datagrams(name, target, Record::default())
    }

    /// Like [`Relay::udp`], but records nothing, so it can run indefinitely.
    pub fn link(name: &str, target: SocketAddr) -> Self {
        Self::datagrams(
            name,
            target,
            Record {
                forgets: true,
                ..Record::default()
            },
        )
    }

    fn datagrams(name: &str, target: SocketAddr, record: Record) -> Self {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback has a free port");
        let address = socket.local_addr().expect("a bound socket has an address");
        let record = Arc::new(record);
        let shared = record.clone();
        std::thread::spawn(move || pass_udp(&socket, target, &shared));
        Self {
            name: name.to_owned(),
            address,
            record,
        }
    }

    /// Drops every datagram in both directions from now on, without any sign to either side.
    pub fn cut(&self) {
        self.record.cut.store(true, Ordering::Relaxed);
    }
    /// Forwards datagrams again.
    pub fn heal(&self) {
        self.record.cut.store(false, Ordering::Relaxed);
    }

    /// Number of dropped datagrams.
    pub fn lost(&self) -> usize {
        self.record.lost.load(Ordering::Relaxed)
    }

    /// Number of recorded bytes.
    pub fn len(&self) -> usize {
        self.record
            .bytes
            .lock()
            .expect("no panic while the record is held")
            .len()
    }
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
    /// Whether `needle` was sent in the clear.
    pub fn saw(&self, needle: &[u8]) -> bool {
        contains(
            &self
                .record
                .bytes
                .lock()
                .expect("no panic while the record is held"),
            needle,
        )
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.record.stopped.store(true, Ordering::Relaxed);
        // Wakes a relay that is waiting for a connection.
        let _ = TcpStream::connect(self.address);
    }
}

/// Whether `bytes` contains `needle`.
pub fn contains(bytes: &[u8], needle: &[u8]) -> bool {
    bytes.windows(needle.len()).any(|window| window == needle)
}

/// Starts a thread that forwards one direction until it ends.
fn pass_tcp(from: &TcpStream, to: &TcpStream, record: &Arc<Record>) {
    let (Ok(mut from), Ok(mut to)) = (from.try_clone(), to.try_clone()) else {
        return;
    };
    let record = record.clone();
    std::thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(n @ 1..) = from.read(&mut buffer) {
            record.keep(&buffer[..n]);
            if to.write_all(&buffer[..n]).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Write);
    });
}

/// Forwards datagrams until the relay is dropped.
fn pass_udp(socket: &UdpSocket, target: SocketAddr, record: &Arc<Record>) {
    socket
        .set_read_timeout(Some(LOOK))
        .expect("a time above zero is allowed");
    let mut clients: HashMap<SocketAddr, (Arc<UdpSocket>, Instant)> = HashMap::new();
    let mut buffer = vec![0; DATAGRAM];
    while !record.stopped() {
        let Ok((n, client)) = socket.recv_from(&mut buffer) else {
            continue;
        };
        if record.loses() {
            continue;
        }
        record.keep(&buffer[..n]);
        let now = Instant::now();
        clients.retain(|_, (_, last_used)| now - *last_used < FLOW_TIMEOUT);
        let (upstream, last_used) = clients.entry(client).or_insert_with(|| {
            let upstream =
                UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback has a free port");
            upstream
                .connect(target)
                .expect("a local address can be connected to");
            let upstream = Arc::new(upstream);
            let answers = upstream.clone();
            let back = socket.try_clone().expect("a socket has two ends");
            let record = record.clone();
            std::thread::spawn(move || pass_answers(&answers, &back, client, &record));
            (upstream, now)
        });
        *last_used = now;
        // If the target does not accept a datagram, it is lost, as on any network.
        let _ = upstream.send(&buffer[..n]);
    }
}

fn pass_answers(upstream: &Arc<UdpSocket>, back: &UdpSocket, client: SocketAddr, record: &Record) {
    upstream
        .set_read_timeout(Some(LOOK))
        .expect("a time above zero is allowed");
    let mut buffer = vec![0; DATAGRAM];
    while !record.stopped() && Arc::strong_count(upstream) > 1 {
        let Ok(n) = upstream.recv(&mut buffer) else {
            continue;
        };
        if record.loses() {
            continue;
        }
        record.keep(&buffer[..n]);
        let _ = back.send_to(&buffer[..n], client);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tcp_relay_forwards_and_records_both_directions() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let relay = Relay::tcp("test", server.local_addr().unwrap());
        let mut client = TcpStream::connect(relay.address).unwrap();
        client.write_all(b"question").unwrap();
        let (mut inner, _) = server.accept().unwrap();
        let mut question = [0; 8];
        inner.read_exact(&mut question).unwrap();
        inner.write_all(b"answer").unwrap();
        drop(inner);
        let mut answer = String::new();
        client.read_to_string(&mut answer).unwrap();
        assert_eq!(
            (&question[..], answer.as_str()),
            (&b"question"[..], "answer")
        );
        assert!(relay.saw(b"question") && relay.saw(b"answer") && !relay.saw(b"secret"));
    }

    #[test]
    fn a_udp_relay_returns_replies_to_the_right_client() {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let relay = Relay::udp("test", server.local_addr().unwrap());
        let clients = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        let mut buffer = [0; 64];
        for (i, client) in clients.iter().enumerate() {
            client
                .set_read_timeout(Some(crate::waiting::HANG_LIMIT))
                .unwrap();
            client
                .send_to(format!("hello {i}").as_bytes(), relay.address)
                .unwrap();
            let (n, from) = server.recv_from(&mut buffer).unwrap();
            server.send_to(&buffer[..n], from).unwrap();
            let (n, _) = client.recv_from(&mut buffer).unwrap();
            assert_eq!(&buffer[..n], format!("hello {i}").as_bytes());
        }
        assert!(relay.saw(b"hello 1"));
    }

    #[test]
    fn a_cut_link_drops_everything_until_it_is_restored() {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        server
            .set_read_timeout(Some(crate::waiting::HANG_LIMIT))
            .unwrap();
        let relay = Relay::link("test", server.local_addr().unwrap());
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        let mut buffer = [0; 64];
        relay.cut();
        client.send_to(b"lost", relay.address).unwrap();
        // The relay handles datagrams in order, so one that arrives after the link was restored proves that
        // the earlier ones were dropped.
        crate::waiting::until_true("the relay to take it", || relay.lost() == 1);
        relay.heal();
        client.send_to(b"heard", relay.address).unwrap();
        let (n, _) = server.recv_from(&mut buffer).unwrap();
        assert_eq!((&buffer[..n], relay.len()), (&b"heard"[..], 0));
    }
}
