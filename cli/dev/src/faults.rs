//! Fault injection for two sites. `izar dev` watches `DIR/faults.json`, and relays all traffic between the sites, so
//! that it can be delayed, lost or cut.

use std::collections::{HashMap, hash_map::Entry};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use serde::Deserialize;
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

/// How often the file is read.
const FAULTS_FILE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Larger than any datagram of the controllers.
const MAX_DATAGRAM_BYTES: usize = 2048;
/// The limit on datagrams in flight in one direction. Any more are dropped, as in a router.
const MAX_DATAGRAMS_IN_FLIGHT: usize = 8192;
/// The most senders that a relay serves. A site has up to five controllers.
const MAX_RELAY_SENDERS: usize = 16;

/// The content of `faults.json`. No file means no faults.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct InjectedFaults {
    /// The link drops everything.
    cut: bool,
    /// This site cannot open connections to the other one.
    firewalled: Option<String>,
    /// Everything that this site sends is dropped, while it still receives.
    muted: Option<String>,
    round_trip_ms: u16,
    /// The share of datagrams that is lost, from 0 to 1.
    loss: f64,
    /// The processes of this site are killed, and not restarted.
    pub off: Option<String>,
}

/// Forwards the connections that the controllers of one site open to a controller of the other.
#[derive(Clone)]
pub struct SiteLinkRelay {
    pub from_site: &'static str,
    pub faults: watch::Receiver<InjectedFaults>,
}

/// Delivers datagrams in order, each at its time.
type DatagramDelayQueue = mpsc::Sender<DelayedDatagram>;

struct DelayedDatagram {
    deliver_at: Instant,
    payload: Vec<u8>,
}

impl InjectedFaults {
    fn parse(text: &str, sites: &[&str]) -> anyhow::Result<Self> {
        let faults: Self = serde_json::from_str(text.trim_start_matches('\u{feff}'))?;
        ensure!(
            (0.0..=1.0).contains(&faults.loss),
            "loss is a share from 0 to 1, not {}",
            faults.loss
        );
        let named = [&faults.firewalled, &faults.muted, &faults.off];
        for site in named.into_iter().flatten() {
            ensure!(
                sites.contains(&site.as_str()),
                "there is no site {site:?}; the sites are {}",
                sites.join(" and ")
            );
        }
        Ok(faults)
    }
}

/// Publishes the file's content whenever it changes. A file from an earlier run is removed.
pub async fn watch_file(file: PathBuf, sites: &[&str], faults: watch::Sender<InjectedFaults>) {
    let _ = std::fs::remove_file(&file);
    let mut last_text = String::new();
    loop {
        let bytes = std::fs::read(&file).unwrap_or_else(|_| "{}".into());
        let text = String::from_utf8_lossy(&bytes).into_owned();
        // The file is empty while a shell writes it.
        if text != last_text && !text.is_empty() {
            match InjectedFaults::parse(&text, sites) {
                Ok(new) => drop(faults.send_replace(new)),
                Err(error) => eprintln!("izar dev: ignoring {}: {error}", file.display()),
            }
            last_text = text;
        }
        sleep(FAULTS_FILE_POLL_INTERVAL).await;
    }
}

impl SiteLinkRelay {
    /// Forwards from one port on loopback to another.
    pub async fn start(self, port: u16, target: u16) -> io::Result<()> {
        tokio::spawn(
            self.forward_outbound(bind(port).await?, (Ipv4Addr::LOCALHOST, target).into()),
        );
        Ok(())
    }

    async fn forward_outbound(
        self,
        listen_socket: Arc<UdpSocket>,
        target: SocketAddr,
    ) -> io::Result<()> {
        let mut queues = HashMap::new();
        let mut buffer = [0; MAX_DATAGRAM_BYTES];
        loop {
            let (length, sender) = listen_socket.recv_from(&mut buffer).await?;
            if queues.len() < MAX_RELAY_SENDERS
                && let Entry::Vacant(new) = queues.entry(sender)
            {
                let upstream_socket = bind(0).await?;
                new.insert(spawn_delay_queue(upstream_socket.clone(), target));
                tokio::spawn(self.clone().forward_responses(
                    upstream_socket,
                    spawn_delay_queue(listen_socket.clone(), sender),
                ));
            }
            if let Some(queue) = queues.get(&sender) {
                self.relay_datagram(&buffer[..length], queue, true);
            }
        }
    }

    async fn forward_responses(
        self,
        upstream_socket: Arc<UdpSocket>,
        response_queue: DatagramDelayQueue,
    ) {
        let mut buffer = [0; MAX_DATAGRAM_BYTES];
        while let Ok(length) = upstream_socket.recv(&mut buffer).await {
            self.relay_datagram(&buffer[..length], &response_queue, false);
        }
    }

    /// Drops or delays a datagram, as the faults require. `is_outward`: it comes from `from_site`, not from the other
    /// site.
    fn relay_datagram(&self, datagram: &[u8], queue: &DatagramDelayQueue, is_outward: bool) {
        let faults = self.faults.borrow();
        let is_lost = faults.cut
            || faults.firewalled.as_deref() == Some(self.from_site)
            || faults
                .muted
                .as_deref()
                .is_some_and(|site| (site == self.from_site) == is_outward)
            || rand::random::<f64>() < faults.loss;
        if !is_lost {
            let deliver_at =
                Instant::now() + Duration::from_millis(faults.round_trip_ms.into()) / 2;
            let _ = queue.try_send(DelayedDatagram {
                deliver_at,
                payload: datagram.to_vec(),
            });
        }
    }
}

async fn bind(port: u16) -> io::Result<Arc<UdpSocket>> {
    UdpSocket::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .map(Arc::new)
}

fn spawn_delay_queue(socket: Arc<UdpSocket>, to: SocketAddr) -> DatagramDelayQueue {
    let (queue, mut in_flight) = mpsc::channel(MAX_DATAGRAMS_IN_FLIGHT);
    tokio::spawn(async move {
        while let Some(DelayedDatagram {
            deliver_at,
            payload,
        }) = in_flight.recv().await
        {
            if deliver_at > Instant::now() {
                sleep_until(deliver_at).await;
            }
            let _ = socket.send_to(&payload, to).await;
        }
    });
    queue
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_that_cannot_happen_is_refused() {
        let parse = |text| InjectedFaults::parse(text, &["a", "b"]);
        assert!(parse("\u{feff}{\"loss\": 1, \"muted\": \"a\", \"off\": \"b\"}").is_ok());
        for (text, reason) in [
            (r#"{"loss": 7}"#, "from 0 to 1"),
            (r#"{"loss": -0.1}"#, "from 0 to 1"),
            (r#"{"off": "B"}"#, "the sites are a and b"),
            (r#"{"muted": "c"}"#, "the sites are a and b"),
            (r#"{"firewalled": ""}"#, "the sites are a and b"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
