//! Sends this site's records to a syslog server while this controller leads (RFC 5424, 5425 and 6587).
//!
//! Records are read from the trail, so a slow or absent server delays no request and misses nothing.
//! Syslog has no acknowledgements. A position counts as delivered once the connection has stayed open for
//! a while after it, and after a failure everything since then is sent again.

use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use izar_admin_types::alerts::ExternalServiceKind;
use izar_admin_types::audit::{AuditSearchEntry, cef};
use izar_common::tasks::spawn_blocking;
use izar_common::tls;
use izar_config::audit::syslog::{Settings, SyslogFraming, SyslogPayloadFormat};
use izar_consensus::raft::RaftHandle;
use izar_state::audit::AuditCommand;
use izar_state::calendar;
use izar_state::command::Command;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::search;
use crate::problems::ProblemRegistry;

/// The pause when there is nothing new, and after a failure.
const SYSLOG_POLL_INTERVAL: Duration = Duration::from_millis(250);
const SYSLOG_RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// How long connecting or one write may take.
const SYSLOG_IO_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a connection must stay open before what was written counts as delivered.
const SYSLOG_ASSUME_DELIVERED_AFTER: Duration = Duration::from_secs(10);
const MAX_SYSLOG_BATCH_RECORDS: usize = 10_000;
/// Writes are small, so that a slow server does not seem to have stopped.
const MAX_SYSLOG_WRITE_BYTES: usize = 16 << 10;
/// Facility 13 (log audit), severity 6 (informational).
const SYSLOG_PRIORITY: u8 = 13 * 8 + 6;

/// Runs for ever. Cancellation-safe.
pub(super) async fn forward(settings: &Settings, raft: &RaftHandle, problems: &ProblemRegistry) {
    let forwarder = SyslogForwarder {
        settings,
        raft,
        problems,
    };
    loop {
        let failure = if forwarder.is_leader() {
            forwarder.connect_and_send().await.err()
        } else {
            None
        };
        let describe = |error| format!("cannot send audit records to {}: {error:#}", settings.host);
        problems.set_service_outage(
            ExternalServiceKind::Syslog,
            &settings.host,
            failure.map(describe),
        );
        sleep(SYSLOG_RETRY_BACKOFF).await;
    }
}

struct SyslogForwarder<'a> {
    settings: &'a Settings,
    raft: &'a RaftHandle,
    problems: &'a ProblemRegistry,
}

impl SyslogForwarder<'_> {
    fn is_leader(&self) -> bool {
        self.raft.leadership().borrow().is_leader
    }

    async fn connect_and_send(&self) -> anyhow::Result<()> {
        let Settings {
            host,
            port,
            ca,
            min_tls,
            ..
        } = self.settings;
        let stream = timeout(
            SYSLOG_IO_TIMEOUT,
            TcpStream::connect((host.as_str(), *port)),
        )
        .await??;
        let Some(ca) = ca else {
            return self.send(stream).await;
        };
        let connector = tokio_rustls::TlsConnector::from(tls::service_client_config(ca, *min_tls)?);
        let handshake = connector.connect(host.clone().try_into()?, stream);
        let explain = |error| anyhow!("{error}{}", min_tls.handshake_hint("min_tls = \"1.2\""));
        self.send(
            timeout(SYSLOG_IO_TIMEOUT, handshake)
                .await?
                .map_err(explain)?,
        )
        .await
    }

    /// Returns when this controller no longer leads.
    async fn send(&self, mut stream: impl AsyncRead + AsyncWrite + Unpin) -> anyhow::Result<()> {
        let state = self.raft.state();
        let mut sent = state.read(|state| state.audit_progress().forwarded);
        let mut delivered = sent;
        let mut unconfirmed = (sent, Instant::now());
        while self.is_leader() {
            let disk = self.raft.disk_reader();
            let read = move || search::own_page(&disk, sent, MAX_SYSLOG_BATCH_RECORDS);
            let page = spawn_blocking(read).await??;
            let messages: String = page
                .records
                .iter()
                .map(|entry| self.format_message(entry))
                .collect();
            for piece in messages.as_bytes().chunks(MAX_SYSLOG_WRITE_BYTES) {
                let write = async {
                    stream.write_all(piece).await?;
                    stream.flush().await
                };
                timeout(SYSLOG_IO_TIMEOUT, write)
                    .await
                    .context("the server does not read")??;
            }
            sent = page.next_position().unwrap_or(sent.max(page.end));

            let pause = if page.is_full {
                Duration::ZERO
            } else {
                SYSLOG_POLL_INTERVAL
            };
            if timeout(pause, stream.read(&mut [0])).await.is_ok() {
                bail!("the server has closed the connection");
            }
            self.problems.set_service_outage(
                ExternalServiceKind::Syslog,
                &self.settings.host,
                None,
            );
            if unconfirmed.1.elapsed() >= SYSLOG_ASSUME_DELIVERED_AFTER {
                let command = Command::Audit(AuditCommand::Forwarded(unconfirmed.0));
                if unconfirmed.0 > delivered && self.raft.propose(command).await.is_ok() {
                    delivered = unconfirmed.0;
                }
                unconfirmed = (sent, Instant::now());
            }
        }
        Ok(())
    }

    /// Formats a record as a syslog message, with its framing.
    fn format_message(&self, entry: &AuditSearchEntry) -> String {
        let body = match self.settings.format {
            SyslogPayloadFormat::Json => entry.record.get().to_owned(),
            SyslogPayloadFormat::Cef => cef::format_line(entry),
        };
        let time = calendar::format_time(entry.at_ms);
        let node = &self.raft.origin().node;
        let message = format!(
            "<{SYSLOG_PRIORITY}>1 {time} {node} izar - {} - {body}",
            entry.event
        );
        add_framing(self.settings.framing, &message)
    }
}

fn add_framing(framing: SyslogFraming, message: &str) -> String {
    match framing {
        SyslogFraming::OctetCounting => format!("{} {message}", message.len()),
        // These are CEF's escapes. A record in JSON has no line break.
        SyslogFraming::Newline => message.replace('\n', r"\n").replace('\r', r"\r") + "\n",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_break_in_a_record_starts_no_message() {
        assert_eq!(
            add_framing(SyslogFraming::Newline, "病\r\nb"),
            "病\\r\\nb\n"
        );
        assert_eq!(
            add_framing(SyslogFraming::OctetCounting, "病\r\nb"),
            "6 病\r\nb"
        );
    }
}
