//! Certificates and keys in files, reloaded while the process runs.
//!
//! The files are not watched. A handshake checks them, at most once every few seconds, so an idle
//! node does nothing; the daemon can also check at once (`renewal`). If new files do not load, that
//! is logged once and the old certificate stays in use.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, ensure};
use arc_swap::ArcSwap;
use rustls::RootCertStore;
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::{SharedRootStore, crypto_provider, identity_of};
use crate::seal::read_private;

/// The shortest interval between checks. A replaced certificate takes effect soon, and many
/// handshakes cost only one `stat` in this time.
const CERTIFICATE_RELOAD_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Files younger than this wait for the next check, because a certificate and its key are not
/// written in one step.
const MIN_CERTIFICATE_RELOAD_FILE_AGE: Duration = Duration::from_secs(2);

/// A value that is loaded from files, and reloaded when they change.
pub(super) struct ReloadableFromFiles<T> {
    paths: Vec<PathBuf>,
    load: fn(&[PathBuf], Option<&T>) -> anyhow::Result<T>,
    value: ArcSwap<T>,
    last_check: Mutex<LastTlsReloadCheck>,
}

struct LastTlsReloadCheck {
    checked_at: Instant,
    /// The stamps of the files in use, or of those that failed to load.
    file_stamps: Vec<Option<FileStamp>>,
}

/// Tells whether a file has changed, without reading it.
#[derive(PartialEq, Eq)]
struct FileStamp {
    modified: SystemTime,
    bytes: u64,
}

impl<T> ReloadableFromFiles<T> {
    /// Loads the files. An error here prevents the daemon from starting.
    pub(super) fn new(
        paths: Vec<PathBuf>,
        load: fn(&[PathBuf], Option<&T>) -> anyhow::Result<T>,
    ) -> anyhow::Result<Self> {
        let last_check = LastTlsReloadCheck {
            checked_at: Instant::now(),
            file_stamps: read_file_stamps(&paths),
        };
        let value = ArcSwap::from_pointee(load(&paths, None)?);
        Ok(Self {
            paths,
            load,
            value,
            last_check: Mutex::new(last_check),
        })
    }

    /// Returns the value, after checking the files if the last check was long ago.
    pub(super) fn get(&self) -> Arc<T> {
        // If another thread is checking the files, the current value is good enough.
        if let Ok(mut last_check) = self.last_check.try_lock()
            && last_check.checked_at.elapsed() >= CERTIFICATE_RELOAD_CHECK_INTERVAL
        {
            last_check.checked_at = Instant::now();
            self.reload_if_changed(&mut last_check, MIN_CERTIFICATE_RELOAD_FILE_AGE);
        }
        self.value.load_full()
    }

    /// Loads the current files without using the result yet. Other callers do not try these files
    /// again until they change.
    pub(super) fn load_now(&self) -> anyhow::Result<T> {
        // No panic can leave this half changed.
        let mut last_check = self
            .last_check
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        *last_check = LastTlsReloadCheck {
            checked_at: Instant::now(),
            file_stamps: read_file_stamps(&self.paths),
        };
        (self.load)(&self.paths, Some(&self.value.load()))
    }

    /// Uses this value from now on.
    pub(super) fn set(&self, value: T) {
        self.value.store(Arc::new(value));
    }

    /// The file that names the value in messages.
    pub(super) fn path(&self) -> &Path {
        &self.paths[0]
    }

    /// Checks the files now, regardless of the last check.
    #[cfg(test)]
    pub(super) fn check_now(&self) {
        self.reload_if_changed(&mut self.last_check.lock().unwrap(), Duration::ZERO);
    }

    fn reload_if_changed(&self, last_check: &mut LastTlsReloadCheck, min_age: Duration) {
        let stamps = read_file_stamps(&self.paths);
        let newest = stamps.iter().flatten().map(|stamp| stamp.modified).max();
        // A modification time in the future has no age, so such files are loaded at once.
        let is_too_new = newest
            .and_then(|time| time.elapsed().ok())
            .is_some_and(|age| age < min_age);
        if stamps == last_check.file_stamps || is_too_new {
            return;
        }
        last_check.file_stamps = stamps;
        let file = self.paths[0].display();
        match (self.load)(&self.paths, Some(&self.value.load())) {
            Ok(value) => {
                self.value.store(Arc::new(value));
                log::info!(file:% = file; "certificate renewed");
            }
            Err(error) => {
                log::warn!(file:% = file, reason:% = format!("{error:#}"); "renewed certificate is unusable")
            }
        }
    }
}

impl<T> std::fmt::Debug for ReloadableFromFiles<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("ReloadableFromFiles")
            .field(&self.paths)
            .finish()
    }
}

fn read_file_stamps(paths: &[PathBuf]) -> Vec<Option<FileStamp>> {
    let stamp_of = |path: &PathBuf| {
        let meta = std::fs::metadata(path).ok()?;
        Some(FileStamp {
            modified: meta.modified().ok()?,
            bytes: meta.len(),
        })
    };
    paths.iter().map(stamp_of).collect()
}

/// A certificate chain and its private key.
pub(super) struct TlsKeypair {
    pub(super) certified_key: Arc<CertifiedKey>,
    /// The bytes of the private key, from which other secrets are derived.
    pub(super) private_key_der: Vec<u8>,
    /// When the first certificate of the chain expires, in Unix seconds.
    pub(super) expires: i64,
}

impl TlsKeypair {
    /// `paths`: the certificate and its key. A new certificate must have the identity that the node
    /// started with.
    pub(super) fn load(paths: &[PathBuf], old: Option<&Self>) -> anyhow::Result<Self> {
        let [cert, key] = paths else {
            unreachable!("a certificate and a key make two paths")
        };
        let chain = read_certs(cert)?;
        let private = PrivateKeyDer::from_pem_slice(&read_private(key)?).map_err(|error| {
            anyhow::anyhow!("the key {} does not parse: {error}", key.display())
        })?;
        if let Some(old) = old
            && let Ok(old_identity) = identity_of(&old.certified_key.cert[0])
        {
            let new_identity = identity_of(&chain[0])?;
            ensure!(
                new_identity == old_identity,
                "the new certificate names {new_identity}, this node is {old_identity}"
            );
        }
        let private_key_der = private.secret_der().to_vec();
        let expires = earliest_expiry(&chain);
        let certified =
            CertifiedKey::from_der(chain, private, &crypto_provider()).with_context(|| {
                format!(
                    "the certificate {} and the key {}",
                    cert.display(),
                    key.display()
                )
            })?;
        Ok(Self {
            certified_key: Arc::new(certified),
            private_key_der,
            expires,
        })
    }
}

impl ResolvesServerCert for ReloadableFromFiles<TlsKeypair> {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.get().certified_key.clone())
    }
}

impl ResolvesClientCert for ReloadableFromFiles<TlsKeypair> {
    fn resolve(
        &self,
        _hints: &[&[u8]],
        _schemes: &[rustls::SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        Some(self.get().certified_key.clone())
    }
    fn has_certs(&self) -> bool {
        true
    }
}

/// The trusted CAs.
pub(super) struct TrustedCas {
    pub(super) roots: SharedRootStore,
    pub(super) certificates: Vec<CertificateDer<'static>>,
    /// When the first of them expires, in Unix seconds.
    pub(super) expires: i64,
}

impl TrustedCas {
    pub(super) fn load(paths: &[PathBuf], _old: Option<&Self>) -> anyhow::Result<Self> {
        let [ca] = paths else {
            unreachable!("trust has one path")
        };
        let certificates = read_certs(ca)?;
        Ok(Self {
            roots: Arc::new(read_roots(ca)?),
            expires: earliest_expiry(&certificates),
            certificates,
        })
    }
}

/// Reads the CAs of a PEM file.
pub(super) fn read_roots(path: &Path) -> anyhow::Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for cert in read_certs(path)? {
        roots
            .add(cert)
            .with_context(|| format!("use the CA {}", path.display()))?;
    }
    Ok(roots)
}

/// Reads the certificates of a PEM file, which must contain at least one.
pub(super) fn read_certs(path: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let pem =
        std::fs::read(path).with_context(|| format!("read the certificate {}", path.display()))?;
    let certs: Vec<_> = CertificateDer::pem_slice_iter(&pem)
        .collect::<Result<_, _>>()
        .map_err(|error| {
            anyhow::anyhow!("the certificate {} does not parse: {error}", path.display())
        })?;
    ensure!(
        !certs.is_empty(),
        "{} contains no certificate",
        path.display()
    );
    Ok(certs)
}

/// When the first of these certificates expires, in Unix seconds. Certificates that do not parse
/// are ignored here and refused elsewhere.
pub(super) fn earliest_expiry(certs: &[CertificateDer<'_>]) -> i64 {
    use x509_parser::prelude::{FromDer as _, X509Certificate};
    let parsed = certs
        .iter()
        .filter_map(|cert| X509Certificate::from_der(cert).ok());
    parsed
        .map(|(_, cert)| cert.validity().not_after.timestamp())
        .min()
        .unwrap_or(i64::MAX)
}
