//! Sends notifications by SMTP. The connection is always encrypted, with TLS 1.3.

use std::io::{self, ErrorKind};
use std::path::PathBuf;

use anyhow::{Context, anyhow, bail, ensure};
use lettre::address::Envelope;
use lettre::message::Mailbox;
use lettre::message::header::ContentType;
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{
    Certificate, CertificateStore, Tls, TlsParameters, TlsVersion,
};
use lettre::{Message, SmtpTransport, Transport};
use serde::Deserialize;

use super::TIMEOUT;
use super::notification::Notification;
use crate::config::secret;
use crate::outbound;

/// `[alerts.mail.NAME]` in the configuration.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// The SMTP server, by the name in its certificate.
    pub host: String,
    /// Default: 587, or 465 with `implicit_tls`.
    pub port: Option<u16>,
    /// Whether the connection starts with TLS, instead of STARTTLS. Default: only on port 465.
    pub implicit_tls: Option<bool>,
    /// Certificates of the CAs that may vouch for the server. Default: Debian's bundle.
    #[serde(default = "outbound::system_ca")]
    pub ca: PathBuf,
    /// Default: no authentication.
    pub user: Option<String>,
    pub password_file: Option<PathBuf>,
    pub from: String,
    pub to: Vec<String>,
}

/// The port of SMTP over TLS, and that of submission with STARTTLS (RFC 8314).
const TLS_PORT: u16 = 465;
const STARTTLS_PORT: u16 = 587;

/// A mail receiver.
pub struct Mail {
    transport: SmtpTransport,
    server: String,
    from: Mailbox,
    to: Vec<Mailbox>,
}

impl Mail {
    /// Reads the files that the settings name. Does not connect.
    pub fn new(settings: &Settings) -> anyhow::Result<Self> {
        let is_implicit = settings
            .implicit_tls
            .unwrap_or(settings.port == Some(TLS_PORT));
        let (tls, port) = match is_implicit {
            true => (Tls::Wrapper(tls(settings)?), TLS_PORT),
            false => (Tls::Required(tls(settings)?), STARTTLS_PORT),
        };
        let port = settings.port.unwrap_or(port);
        let builder = SmtpTransport::builder_dangerous(&settings.host)
            .port(port)
            .tls(tls)
            .timeout(Some(TIMEOUT));
        let builder = match (&settings.user, &settings.password_file) {
            (Some(user), Some(file)) => {
                builder.credentials(Credentials::new(user.clone(), secret(file)?))
            }
            (None, None) => builder,
            _ => bail!("set both user and password_file, or neither"),
        };

        let mailbox = |text: &String| {
            text.parse()
                .with_context(|| format!("`{text}` is not a mail address"))
        };
        ensure!(!settings.to.is_empty(), "to: add at least one address");
        Ok(Self {
            transport: builder.build(),
            server: format!("{}:{port}", settings.host),
            from: mailbox(&settings.from)?,
            to: settings.to.iter().map(mailbox).collect::<Result<_, _>>()?,
        })
    }

    /// Blocks until the server has accepted the mail. Returns a warning if it refused some addresses.
    ///
    /// Each address gets its own transaction, because lettre gives up at the first one that is refused.
    pub fn send(&self, notification: &Notification) -> anyhow::Result<Option<String>> {
        let id = format!("<{}@{}>", notification.id(), self.from.email.domain());
        let mut message = Message::builder()
            .message_id(Some(id))
            .from(self.from.clone())
            .subject(notification.subject())
            .header(ContentType::TEXT_PLAIN);
        for to in &self.to {
            message = message.to(to.clone());
        }
        let message = message.body(notification.body())?.formatted();

        let mut refused = Vec::new();
        for to in &self.to {
            let envelope = Envelope::new(Some(self.from.email.clone()), vec![to.email.clone()])?;
            match self.transport.send_raw(&envelope, &message) {
                Ok(_) => {}
                Err(error) if error.is_permanent() && refused.len() + 1 < self.to.len() => {
                    refused.push(format!("{} ({error})", to.email));
                }
                Err(error) => return Err(self.explain(&error)),
            }
        }
        let warning = format!(
            "{} refused {}; correct or remove it",
            self.server,
            refused.join(", ")
        );
        Ok(Some(warning).filter(|_| !refused.is_empty()))
    }

    fn explain(&self, error: &lettre::transport::smtp::Error) -> anyhow::Error {
        let server = &self.server;
        match error.status() {
            Some(_) => anyhow!(
                "{server} refused the mail ({error}); check user, password_file, from and to"
            ),
            None if is_timeout(error) => anyhow!(
                "{server} did not answer within {} s; check the server, port and implicit_tls",
                TIMEOUT.as_secs()
            ),
            None => anyhow!(
                "cannot talk to {server} ({error}); check host, port and ca, and that the server supports TLS 1.3"
            ),
        }
    }
}

/// On Linux, lettre's own `is_timeout` misses a read that timed out (`findings/lettre_misses_read_timeouts.sh`).
fn is_timeout(error: &lettre::transport::smtp::Error) -> bool {
    let source =
        std::error::Error::source(error).and_then(|source| source.downcast_ref::<io::Error>());
    source
        .is_some_and(|source| matches!(source.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock))
}

fn tls(settings: &Settings) -> anyhow::Result<TlsParameters> {
    let read = || -> anyhow::Result<_> {
        let parameters = TlsParameters::builder(settings.host.clone())
            .certificate_store(CertificateStore::None)
            .add_root_certificate(Certificate::from_pem(&std::fs::read(&settings.ca)?)?)
            .set_min_tls_version(TlsVersion::Tlsv13);
        Ok(parameters.build_rustls()?)
    };
    read().with_context(|| format!("read {}", settings.ca.display()))
}
