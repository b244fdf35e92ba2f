//! Sends notifications by SMTP. The connection is always encrypted.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use izar_cluster::outbound::read_secret;
use izar_common::tls::MinTlsVersion;
use izar_config::alerts::mail::Settings;
use lettre::Message;
use lettre::address::{Address, AddressError, Envelope};
use lettre::message::header::{self, ContentType};
use lettre::message::{Mailbox, Mailboxes, MessageBuilder};
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{
    Certificate, CertificateStore, SmtpConnection, TlsParameters, TlsVersion,
};
use lettre::transport::smtp::extension::ClientId;

use super::notification::AlertNotification;
use super::{ALERT_RECEIVER_RESPONSE_TIMEOUT, lock};

/// The port of SMTP over TLS, and that of submission with STARTTLS (RFC 8314).
const SMTP_TLS_PORT: u16 = 465;
const SMTP_STARTTLS_PORT: u16 = 587;

/// How long a refused password is not used. A directory locks an account after a few failed logins, and
/// usually forgets them within this time.
const REFUSED_SMTP_LOGIN_BACKOFF: Duration = Duration::from_secs(30 * 60);

/// Sends notifications to the addresses of one mail receiver.
pub struct MailSender {
    host: String,
    port: u16,
    tls: TlsParameters,
    min_tls: MinTlsVersion,
    is_implicit_tls: bool,
    hello_name: ClientId,
    login: Option<SmtpLogin>,
    refused_login: Mutex<Option<RefusedSmtpLogin>>,
    from: Mailbox,
    to: Vec<Mailbox>,
}

struct SmtpLogin {
    user: String,
    /// It is read for each login.
    password_file: PathBuf,
}

/// The last login, if the server refused it.
struct RefusedSmtpLogin {
    password: String,
    at: Instant,
    message: String,
}

impl MailSender {
    /// Reads the files that the settings name. Does not connect.
    pub fn new(settings: &Settings) -> anyhow::Result<Self> {
        let is_implicit_tls = settings
            .implicit_tls
            .unwrap_or(settings.port == Some(SMTP_TLS_PORT));
        let default_port = if is_implicit_tls {
            SMTP_TLS_PORT
        } else {
            SMTP_STARTTLS_PORT
        };
        let login = match (&settings.user, &settings.password_file) {
            (Some(user), Some(file)) => {
                read_secret(file)?;
                Some(SmtpLogin {
                    user: user.clone(),
                    password_file: file.clone(),
                })
            }
            (None, None) => None,
            _ => bail!("set both user and password_file, or neither"),
        };

        let mailbox = |text: &String| {
            parse_mailbox(text).with_context(|| format!("`{text}` is not a mail address"))
        };
        ensure!(!settings.to.is_empty(), "to: add at least one address");
        let from: Mailbox = mailbox(&settings.from)?;
        let system = nix::sys::utsname::uname().context("read this host's name")?;
        let host_name = system.nodename().to_string_lossy();
        Ok(Self {
            host: settings.host.clone(),
            port: settings.port.unwrap_or(default_port),
            tls: tls_parameters(settings)?,
            min_tls: settings.min_tls,
            is_implicit_tls,
            hello_name: choose_hello_name(
                settings.hello_name.as_deref(),
                &host_name,
                from.email.domain(),
            )?,
            login,
            refused_login: Mutex::default(),
            from,
            to: settings.to.iter().map(mailbox).collect::<Result<_, _>>()?,
        })
    }

    /// Blocks until the server has accepted the mail. Returns a warning if it refused some addresses.
    ///
    /// Each address gets its own connection, because lettre closes it at the first one that is refused.
    pub fn send(&self, notification: &AlertNotification) -> anyhow::Result<Option<String>> {
        let id = format!("<{}@{}>", notification.id(), self.from.email.domain());
        let message = Message::builder()
            .message_id(Some(id))
            .subject(notification.subject())
            .header(ContentType::TEXT_PLAIN);
        let message = format_message(message, &self.from, &self.to, notification.body())?;

        let mut refused = Vec::new();
        for to in &self.to {
            let envelope = Envelope::new(Some(self.from.email.clone()), vec![to.email.clone()])?;
            let mut connection = self.connect_and_log_in(notification.alerts.is_empty())?;
            match connection.send(&envelope, &message) {
                // This says QUIT, and ignores a failure: the mail is accepted.
                Ok(_) => connection.abort(),
                Err(error) if error.is_permanent() && refused.len() + 1 < self.to.len() => {
                    refused.push(format!("{} ({error})", to.email));
                }
                Err(error) => return Err(self.explain_error(&error)),
            }
        }
        let warning = format!(
            "{} refused {}; correct or remove it",
            self.server_address(),
            refused.join(", ")
        );
        Ok((!refused.is_empty()).then_some(warning))
    }

    /// Connects and logs in. A test tries even a password that was just refused.
    fn connect_and_log_in(&self, is_test: bool) -> anyhow::Result<SmtpConnection> {
        let Some(SmtpLogin {
            user,
            password_file,
        }) = &self.login
        else {
            return self.connect();
        };
        let password = read_secret(password_file)?;
        if let Some(refusal) = &*lock(&self.refused_login)
            && !is_test
            && refusal.password == password
            && refusal.at.elapsed() < REFUSED_SMTP_LOGIN_BACKOFF
        {
            bail!("{}", refusal.message);
        }

        let mut connection = self.connect()?;
        let credentials = Credentials::new(user.clone(), password.clone());
        match connection.auth(DEFAULT_MECHANISMS, &credentials) {
            Ok(_) => {
                *lock(&self.refused_login) = None;
                Ok(connection)
            }
            Err(error) if error.is_permanent() => {
                connection.abort();
                let message = format!(
                    "{} refused the login ({error}); check user, password_file and the account. This password is tried only every {} minutes, and by `izar alerts test`",
                    self.server_address(),
                    REFUSED_SMTP_LOGIN_BACKOFF.as_secs() / 60
                );
                *lock(&self.refused_login) = Some(RefusedSmtpLogin {
                    password,
                    at: Instant::now(),
                    message: message.clone(),
                });
                Err(anyhow!(message))
            }
            Err(error) if error.is_client() => bail!(
                "cannot log in at {} ({error}); enable AUTH PLAIN or LOGIN there, or remove user and password_file",
                self.server_address()
            ),
            Err(error) => Err(self.explain_error(&error)),
        }
    }

    fn connect(&self) -> anyhow::Result<SmtpConnection> {
        let address = (self.host.as_str(), self.port);
        let implicit = self.is_implicit_tls.then_some(&self.tls);
        let mut connection = SmtpConnection::connect(
            address,
            Some(ALERT_RECEIVER_RESPONSE_TIMEOUT),
            &self.hello_name,
            implicit,
            None,
        )
        .map_err(|error| self.explain_error(&error))?;
        if !self.is_implicit_tls {
            connection
                .starttls(&self.tls, &self.hello_name)
                .map_err(|error| self.explain_error(&error))?;
        }
        Ok(connection)
    }

    fn server_address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    fn explain_error(&self, error: &lettre::transport::smtp::Error) -> anyhow::Error {
        let server = self.server_address();
        match error.status() {
            Some(_) => anyhow!(
                "{server} refused the mail ({error}); check user, password_file, from, to and hello_name"
            ),
            None if is_timeout(error) => anyhow!(
                "{server} did not answer within {} s; check the server, port and implicit_tls",
                ALERT_RECEIVER_RESPONSE_TIMEOUT.as_secs()
            ),
            None => anyhow!(
                "cannot talk to {server} ({error}); check host, port and ca{}",
                self.min_tls.handshake_hint("min_tls = \"1.2\"")
            ),
        }
    }
}

/// Also accepts `_` in the domain. Internal domains may have one, but lettre refuses it.
fn parse_mailbox(text: &str) -> Result<Mailbox, AddressError> {
    let Some((start, end)) = text.rsplit_once('@').filter(|(_, end)| end.contains('_')) else {
        return text.parse();
    };
    let checked: Mailbox = format!("{start}@{}", end.replace('_', "x")).parse()?;
    let domain = end
        .trim_start()
        .get(..checked.email.domain().len())
        .filter(|domain| domain.replace('_', "x") == checked.email.domain())
        .ok_or(AddressError::InvalidDomain)?;
    let address = Address::new_dangerous(checked.email.user(), domain);
    Ok(Mailbox::new(checked.name, address))
}

/// Sets the addresses last, because the builder parses its headers again, more strictly than [`parse_mailbox`].
fn format_message(
    builder: MessageBuilder,
    from: &Mailbox,
    to: &[Mailbox],
    body: String,
) -> anyhow::Result<Vec<u8>> {
    let placeholder: Mailbox = "izar@localhost".parse()?;
    let mut message = builder
        .from(placeholder.clone())
        .to(placeholder)
        .body(body)?;
    let headers = message.headers_mut();
    headers.set(header::From::from(Mailboxes::from(from.clone())));
    headers.set(header::To::from(Mailboxes::from(to.to_vec())));
    Ok(message.formatted())
}

/// The name for SMTP's EHLO. Strict relays refuse a greeting without a fully qualified name.
fn choose_hello_name(
    configured: Option<&str>,
    host: &str,
    domain: &str,
) -> anyhow::Result<ClientId> {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let is_name = |name: &str| name.len() <= 253 && name.split('.').all(is_label);
    if let Some(name) = configured {
        ensure!(is_name(name), "hello_name: {name:?} is not a host name");
        return Ok(ClientId::Domain(name.to_owned()));
    }
    let names = [
        host.to_owned(),
        format!("{host}.{domain}"),
        domain.to_owned(),
    ];
    let name = names
        .into_iter()
        .find(|name| name.contains('.') && is_name(name));
    Ok(name.map(ClientId::Domain).unwrap_or_default())
}

/// On Linux, lettre's own `is_timeout` misses a read that timed out (`tests/upstream/lettre_misses_read_timeouts.sh`).
fn is_timeout(error: &lettre::transport::smtp::Error) -> bool {
    let source =
        std::error::Error::source(error).and_then(|source| source.downcast_ref::<io::Error>());
    source
        .is_some_and(|source| matches!(source.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock))
}

fn tls_parameters(settings: &Settings) -> anyhow::Result<TlsParameters> {
    let read = || -> anyhow::Result<_> {
        let parameters = TlsParameters::builder(settings.host.clone())
            .certificate_store(CertificateStore::None)
            .add_root_certificate(Certificate::from_pem(&std::fs::read(&settings.ca)?)?)
            .set_min_tls_version(match settings.min_tls {
                MinTlsVersion::Tls12 => TlsVersion::Tlsv12,
                MinTlsVersion::Tls13 => TlsVersion::Tlsv13,
            });
        Ok(parameters.build_rustls()?)
    };
    read().with_context(|| format!("read {}", settings.ca.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_greeting_is_a_qualified_name() {
        let greet = |host| {
            choose_hello_name(None, host, "example.org")
                .unwrap()
                .to_string()
        };
        assert_eq!(greet("c1.example.net"), "c1.example.net");
        assert_eq!(greet("c1"), "c1.example.org");
        assert_eq!(greet("(none)"), "example.org");
        assert!(choose_hello_name(Some("two\r\nlines"), "c1", "example.org").is_err());
    }

    #[test]
    fn a_domain_may_have_an_underscore() {
        let from = parse_mailbox("Izar <izar@gpu_1.example.org>").unwrap();
        let to = ["a_b@it_ops.example.org", "c@example.org"].map(|to| parse_mailbox(to).unwrap());
        let message = format_message(Message::builder(), &from, &to, "text".to_owned()).unwrap();
        let message = String::from_utf8(message).unwrap();
        for line in [
            "From: Izar <izar@gpu_1.example.org>\r\n",
            "To: a_b@it_ops.example.org, c@example.org\r\n",
        ] {
            assert!(message.contains(line), "{message}");
        }
        assert!(!message.contains("localhost"), "{message}");
        assert!(parse_mailbox("a@b_c\r\nDATA").is_err());
    }
}
