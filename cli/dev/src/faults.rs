//! Faults for trying out two sites. `izar dev` follows `DIR/faults.json`, and relays all traffic between
//! the sites, so that it can be delayed, lost or cut.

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
const LOOK: Duration = Duration::from_millis(20);
/// Larger than any datagram of the controllers.
const DATAGRAM_BYTES: usize = 2048;
/// The limit on datagrams in flight in one direction. Any more are dropped, as in a router.
const QUEUE: usize = 8192;
/// The most senders that a relay serves. A site has up to five controllers.
const SENDERS: usize = 16;

/// The content of `faults.json`. No file means no faults.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Faults {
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
pub struct Relay {
    pub from: &'static str,
    pub faults: watch::Receiver<Faults>,
}

/// Datagrams, and when they arrive.
type Line = mpsc::Sender<(Instant, Vec<u8>)>;

impl Faults {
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
pub async fn follow(file: PathBuf, sites: &[&str], faults: watch::Sender<Faults>) {
    let _ = std::fs::remove_file(&file);
    let mut known = String::new();
    loop {
        let bytes = std::fs::read(&file).unwrap_or_else(|_| "{}".into());
        let text = String::from_utf8_lossy(&bytes).into_owned();
        // It is empty while a shell writes it.
        if text != known && !text.is_empty() {
            match Faults::parse(&text, sites) {
                Ok(new) => drop(faults.send_replace(new)),
                Err(error) => eprintln!("izar dev: ignoring {}: {error}", file.display()),
            }
            known = text;
        }
        sleep(LOOK).await;
    }
}

impl Relay {
    /// Forwards from one port on loopback to another.
    pub async fn start(self, port: u16, target: u16) -> io::Result<()> {
        tokio::spawn(self.forward(bind(port).await?, (Ipv4Addr::LOCALHOST, target).into()));
        Ok(())
    }

    async fn forward(self, near: Arc<UdpSocket>, target: SocketAddr) -> io::Result<()> {
        let (mut lines, mut buffer) = (HashMap::new(), [0; DATAGRAM_BYTES]);
        loop {
            let (length, sender) = near.recv_from(&mut buffer).await?;
            if lines.len() < SENDERS
                && let Entry::Vacant(new) = lines.entry(sender)
            {
                let far = bind(0).await?;
                new.insert(line(far.clone(), target));
                tokio::spawn(self.clone().answer(far, line(near.clone(), sender)));
            }
            if let Some(line) = lines.get(&sender) {
                self.pass(&buffer[..length], line, true);
            }
        }
    }

    async fn answer(self, far: Arc<UdpSocket>, back: Line) {
        let mut buffer = [0; DATAGRAM_BYTES];
        while let Ok(length) = far.recv(&mut buffer).await {
            self.pass(&buffer[..length], &back, false);
        }
    }

    /// `is_outward`: the datagram comes from the site `from`, not from the other one.
    fn pass(&self, datagram: &[u8], line: &Line, is_outward: bool) {
        let faults = self.faults.borrow();
        let is_lost = faults.cut
            || faults.firewalled.as_deref() == Some(self.from)
            || faults
                .muted
                .as_deref()
                .is_some_and(|site| (site == self.from) == is_outward)
            || rand::random::<f64>() < faults.loss;
        if !is_lost {
            let arrives = Instant::now() + Duration::from_millis(faults.round_trip_ms.into()) / 2;
            let _ = line.try_send((arrives, datagram.to_vec()));
        }
    }
}

async fn bind(port: u16) -> io::Result<Arc<UdpSocket>> {
    UdpSocket::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .map(Arc::new)
}

fn line(socket: Arc<UdpSocket>, to: SocketAddr) -> Line {
    let (line, mut under_way): (Line, _) = mpsc::channel(QUEUE);
    tokio::spawn(async move {
        while let Some((arrives, datagram)) = under_way.recv().await {
            if arrives > Instant::now() {
                sleep_until(arrives).await;
            }
            let _ = socket.send_to(&datagram, to).await;
        }
    });
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_that_cannot_happen_is_refused() {
        let parse = |text| Faults::parse(text, &["a", "b"]);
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
