//! Reloads all certificates of a daemon together, and warns before they expire.
//!
//! A reload replaces all certificates or none: if one does not fit the others, the old ones stay in
//! use. Existing connections keep the certificates they started with, so no stream is interrupted;
//! new handshakes use the new ones.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::ensure;
use rustls::RootCertStore;
use tokio::sync::Notify;

use super::verify::check_own_chain;
use super::{ApiTls, NodeTls};
use crate::{clock, events};

/// How often the expiry dates are checked, and how many days before expiry the warnings begin:
/// renewal needs people, and people take holidays.
const CERTIFICATE_EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(24 * 3600);
const CERTIFICATE_EXPIRY_WARNING_DAYS: i64 = 30;

/// From this many days before expiry, the warning is an error.
const CERTIFICATE_EXPIRY_ERROR_DAYS: i64 = 7;

const SECONDS_PER_DAY: i64 = 24 * 3600;

/// The certificates of this daemon.
#[derive(Debug)]
pub struct DaemonCertificates {
    node: NodeTls,
    api: Option<ApiTls>,
    renewed: Notify,
}

impl DaemonCertificates {
    pub fn new(node: NodeTls, api: Option<ApiTls>) -> Self {
        Self {
            node,
            api,
            renewed: Notify::new(),
        }
    }

    /// Reads all files again, and uses either all of them or none.
    pub fn reload(&self) -> anyhow::Result<()> {
        let keypair = self.node.keypair.load_now()?;
        let trusted_cas = self.node.trusted_cas.load_now()?;
        self.node.check_keypair(&keypair, &trusted_cas)?;
        let mut renewed_api = None;
        if let Some(api) = &self.api {
            let keypair = api.keypair.load_now()?;
            ensure!(
                keypair.expires > now_s(),
                "the certificate {} has expired",
                api.keypair.path().display()
            );
            renewed_api = Some((api, keypair));
        }
        self.node.keypair.set(keypair);
        self.node.trusted_cas.set(trusted_cas);
        if let Some((api, keypair)) = renewed_api {
            api.keypair.set(keypair);
        }
        self.renewed.notify_one();
        Ok(())
    }

    /// The cluster's CA that issued the API's current certificate, in DER. `None` if another CA did.
    pub fn api_issuer(&self) -> Option<Vec<u8>> {
        let keypair = self.api.as_ref()?.keypair.get();
        let trusted_cas = self.node.trusted_cas.get();
        // There are two while one replaces the other.
        for ca in &trusted_cas.certificates {
            let mut roots = RootCertStore::empty();
            if roots.add(ca.clone()).is_ok()
                && check_own_chain(&keypair.certified_key.cert, &roots).is_ok()
            {
                return Some(ca.to_vec());
            }
        }
        None
    }

    /// Warns about certificates that expire soon: at once, every day, and after a reload. Runs
    /// until it is dropped.
    pub async fn watch_expiry(&self) {
        loop {
            for (file, expires) in self.expiries() {
                let days = expires.saturating_sub(now_s()).div_euclid(SECONDS_PER_DAY);
                if days < 0 {
                    log::error!(message_id = events::CERTIFICATE_EXPIRES, file:% = file.display(), days; "a certificate has expired");
                } else if let Some(level) = expiry_log_level(days) {
                    log::log!(level, message_id = events::CERTIFICATE_EXPIRES, file:% = file.display(), days; "a certificate expires soon");
                }
            }
            tokio::select! {
                () = tokio::time::sleep(CERTIFICATE_EXPIRY_CHECK_INTERVAL) => {}
                () = self.renewed.notified() => {}
            }
        }
    }

    /// Each certificate file, and when the first of its certificates in use expires, in Unix
    /// seconds.
    pub fn expiries(&self) -> Vec<(PathBuf, i64)> {
        let keypair = &self.node.keypair;
        let trusted_cas = &self.node.trusted_cas;
        let mut expiries = vec![
            (keypair.path().to_owned(), keypair.get().expires),
            (trusted_cas.path().to_owned(), trusted_cas.get().expires),
        ];
        expiries.extend(
            self.api
                .iter()
                .map(|api| (api.keypair.path().to_owned(), api.keypair.get().expires)),
        );
        expiries
    }
}

/// Unix seconds.
fn now_s() -> i64 {
    i64::try_from(clock::wall_ms() / 1000).unwrap_or(i64::MAX)
}

/// The log level for a certificate with this many days left, if it is worth a record.
fn expiry_log_level(days: i64) -> Option<log::Level> {
    match days {
        ..CERTIFICATE_EXPIRY_ERROR_DAYS => Some(log::Level::Error),
        CERTIFICATE_EXPIRY_ERROR_DAYS..CERTIFICATE_EXPIRY_WARNING_DAYS => Some(log::Level::Warn),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::Pki;
    use super::*;

    #[test]
    fn expiry_is_a_warning_a_month_before_and_an_error_in_the_last_week() {
        let told = |days| expiry_log_level(days);
        assert_eq!(
            (told(30), told(29), told(7)),
            (None, Some(log::Level::Warn), Some(log::Level::Warn))
        );
        assert_eq!(
            (told(6), told(-1)),
            (Some(log::Level::Error), Some(log::Level::Error))
        );
    }

    #[test]
    fn the_dates_of_every_file_are_known() {
        let pki = Pki::new("dev");
        let node = pki.node("izar://dev/local/controller/c1");
        let certificates = DaemonCertificates::new(node, Some(pki.api()));
        let days: Vec<_> = certificates
            .expiries()
            .iter()
            .map(|(_, end)| (end - now_s()) / SECONDS_PER_DAY)
            .collect();
        assert!(
            days[0] > 800 && days[1] > 3_600 && days[2] > 800,
            "{days:?}"
        );
    }

    #[test]
    fn the_issuer_of_the_apis_certificate_is_found_among_the_clusters_cas() {
        use super::super::pki::{fingerprint, read_fingerprint};
        let [old, new] = [Pki::new("dev"), Pki::new("dev")];
        let node = old.node("izar://dev/local/controller/c1");
        let certificates = DaemonCertificates::new(node, Some(new.api()));
        assert_eq!(certificates.api_issuer(), None);

        let both = [&old, &new].map(|pki| std::fs::read(pki.path("ca.pem")).unwrap());
        std::fs::write(old.path("ca.pem"), both.concat()).unwrap();
        certificates.reload().unwrap();
        assert_eq!(
            fingerprint(&certificates.api_issuer().unwrap()),
            read_fingerprint(&new.path("ca.pem")).unwrap()
        );
    }

    #[test]
    fn a_reload_replaces_all_certificates_or_none() {
        let pki = Pki::new("dev");
        let uri = "izar://dev/local/controller/c1";
        let certificates = DaemonCertificates::new(pki.node(uri), Some(pki.api()));
        let used = |certificates: &DaemonCertificates| {
            let api = certificates
                .api
                .as_ref()
                .unwrap()
                .keypair
                .get()
                .certified_key
                .cert[0]
                .clone();
            (
                certificates.node.keypair.get().certified_key.cert[0].clone(),
                api,
            )
        };
        let first = used(&certificates);
        // The node's new certificate is valid, the API's is garbage.
        pki.node(uri);
        std::fs::write(pki.path("api.pem"), "rubbish").unwrap();
        let refused = format!("{:#}", certificates.reload().unwrap_err());
        assert!(refused.contains("api.pem"), "{refused}");
        assert_eq!(used(&certificates), first, "neither has changed");
        // The CA file now contains another CA than the one that signed this node's certificate.
        pki.api();
        std::fs::copy(Pki::new("dev").path("ca.pem"), pki.path("ca.pem")).unwrap();
        let refused = format!("{:#}", certificates.reload().unwrap_err());
        assert!(refused.contains("was not issued by the CA"), "{refused}");
        assert_eq!(used(&certificates), first);
    }

    #[test]
    fn a_valid_reload_replaces_all_certificates_at_once() {
        let pki = Pki::new("dev");
        let uri = "izar://dev/local/controller/c1";
        let certificates = DaemonCertificates::new(pki.node(uri), Some(pki.api()));
        let node = certificates.node.keypair.get().certified_key.cert[0].clone();
        let api = certificates
            .api
            .as_ref()
            .unwrap()
            .keypair
            .get()
            .certified_key
            .cert[0]
            .clone();
        pki.node(uri);
        pki.api();
        certificates.reload().unwrap();
        assert_ne!(certificates.node.keypair.get().certified_key.cert[0], node);
        assert_ne!(
            certificates
                .api
                .as_ref()
                .unwrap()
                .keypair
                .get()
                .certified_key
                .cert[0],
            api
        );
    }
}
