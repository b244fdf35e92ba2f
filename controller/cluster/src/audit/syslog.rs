//! Sends this site's records to a syslog server while this controller leads (RFC 5424, 5425 and 6587).
//!
//! Records are read from the trail, so a slow or absent server delays no request and misses nothing.
//! Syslog has no acknowledgements. A position counts as delivered once the connection has stayed open for
//! a while after it, and after a failure everything since then is sent again.

use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use izar_admin_types::alerts::Neighbour;
use izar_admin_types::audit::{Entry, cef};
use izar_common::tasks::spawn_blocking;
use izar_common::tls;
use izar_config::audit::syslog::{Format, Framing, Settings};
use izar_consensus::raft::Raft;
use izar_state::audit::Order;
use izar_state::calendar;
use izar_state::command::Command;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::index::Indexes;
use super::search::{self, Query, Start};
use crate::problems::Problems;

/// The pause when there is nothing new, and after a failure.
const POLL: Duration = Duration::from_millis(250);
const RETRY: Duration = Duration::from_secs(1);
/// How long connecting or one write may take.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long a connection must stay open before what was written counts as delivered.
const SETTLE: Duration = Duration::from_secs(10);
const RECORDS_AT_ONCE: usize = 10_000;
/// Writes are small, so that a slow server does not seem to have stopped.
const WRITE_BYTES: usize = 16 << 10;
/// Facility 13 (log audit), severity 6 (informational).
const PRIORITY: u8 = 13 * 8 + 6;

/// Runs for ever. Cancellation-safe.
pub(super) async fn forward(
    settings: &Settings,
    raft: &Raft,
    indexes: &Indexes,
    problems: &Problems,
) {
    let forwarder = Forwarder {
        settings,
        raft,
        indexes,
        problems,
    };
    loop {
        let failure = match forwarder.leads() {
            true => forwarder.connect().await.err(),
            false => None,
        };
        let describe = |error| format!("cannot send audit records to {}: {error:#}", settings.host);
        problems.note_neighbour(Neighbour::Syslog, &settings.host, failure.map(describe));
        sleep(RETRY).await;
    }
}

struct Forwarder<'a> {
    settings: &'a Settings,
    raft: &'a Raft,
    indexes: &'a Indexes,
    problems: &'a Problems,
}

impl Forwarder<'_> {
    fn leads(&self) -> bool {
        self.raft.leadership().borrow().here
    }

    async fn connect(&self) -> anyhow::Result<()> {
        let Settings {
            host,
            port,
            ca,
            min_tls,
            ..
        } = self.settings;
        let stream = timeout(PATIENCE, TcpStream::connect((host.as_str(), *port))).await??;
        let Some(ca) = ca else {
            return self.send(stream).await;
        };
        let connector = tokio_rustls::TlsConnector::from(tls::service_client(ca, *min_tls)?);
        let handshake = connector.connect(host.clone().try_into()?, stream);
        let explain = |error| anyhow!("{error}{}", min_tls.advice("min_tls = \"1.2\""));
        self.send(timeout(PATIENCE, handshake).await?.map_err(explain)?)
            .await
    }

    /// Returns when this controller no longer leads.
    async fn send(&self, mut stream: impl AsyncRead + AsyncWrite + Unpin) -> anyhow::Result<()> {
        let state = self.raft.state();
        let (site, mut sent) =
            state.read(|state| (state.site().to_string(), state.audit_progress().forwarded));
        let (mut delivered, mut settling) = (sent, (sent, Instant::now()));
        while self.leads() {
            let (disk, indexes) = (self.raft.on_disk(), self.indexes.clone());
            let query = Query {
                site: Some(site.clone()),
                ..Query::default()
            };
            let read =
                move || search::page(&disk, &indexes, &query, Start::After(sent), RECORDS_AT_ONCE);
            let page = spawn_blocking(read).await??;
            let messages: String = page
                .records
                .iter()
                .map(|entry| self.message(entry))
                .collect();
            for piece in messages.as_bytes().chunks(WRITE_BYTES) {
                let write = async {
                    stream.write_all(piece).await?;
                    stream.flush().await
                };
                timeout(PATIENCE, write)
                    .await
                    .context("the server does not read")??;
            }
            sent = page.next().unwrap_or(sent.max(page.end));

            let pause = if page.is_full { Duration::ZERO } else { POLL };
            if timeout(pause, stream.read(&mut [0])).await.is_ok() {
                bail!("the server has closed the connection");
            }
            self.problems
                .note_neighbour(Neighbour::Syslog, &self.settings.host, None);
            if settling.1.elapsed() >= SETTLE {
                let order = Command::Audit(Order::Forwarded(settling.0));
                if settling.0 > delivered && self.raft.propose(order).await.is_ok() {
                    delivered = settling.0;
                }
                settling = (sent, Instant::now());
            }
        }
        Ok(())
    }

    /// A message in its frame.
    fn message(&self, entry: &Entry) -> String {
        let body = match self.settings.format {
            Format::Json => entry.record.get().to_owned(),
            Format::Cef => cef::line(entry),
        };
        let (time, node) = (calendar::format_time(entry.at_ms), &self.raft.origin().node);
        let message = format!(
            "<{PRIORITY}>1 {time} {node} izar - {} - {body}",
            entry.event
        );
        frame(self.settings.framing, &message)
    }
}

fn frame(framing: Framing, message: &str) -> String {
    match framing {
        Framing::OctetCounting => format!("{} {message}", message.len()),
        // These are CEF's escapes. A record in JSON has no line break.
        Framing::Newline => message.replace('\n', r"\n").replace('\r', r"\r") + "\n",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_break_in_a_record_starts_no_message() {
        assert_eq!(frame(Framing::Newline, "病\r\nb"), "病\\r\\nb\n");
        assert_eq!(frame(Framing::OctetCounting, "病\r\nb"), "6 病\r\nb");
    }
}
